//! Finds the intact pages of each B-tree in a file whose damaged pages are known.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;

use dq_vfs::{PAGE_SIZE, PENDING_BYTE_PAGE};
use dq_wire::sqlite_header::MAGIC;

use crate::backup::format::{Cell, Keys, Node, PageBytes, u32_at};

/// Offsets in the database header.
const RESERVED_BYTES: usize = 20;
const FIRST_TRUNK: usize = 32;
const FREE_PAGES: usize = 36;
pub(super) const AUTO_VACUUM: usize = 52;

/// How many pages decide the usable size if the header is damaged.
const SAMPLED_PAGES: usize = 32;

/// SQLite reads no deeper tree.
const DEPTH_MAX: u32 = 20;

pub(super) type Rowids = RangeInclusive<i64>;
pub(super) const ALL_ROWIDS: Rowids = i64::MIN..=i64::MAX;

/// The exported file.
pub(super) struct Source {
    file: File,
    page_count: u32,
    /// The size of a page without its reserved bytes.
    usable: usize,
    damaged: BTreeSet<u32>,
    /// By page number, whether the purpose of a page is known. Intact overflow pages are not recorded.
    is_placed: Vec<bool>,
    /// If this is false, a page that nothing refers to may be a free one, with deleted rows.
    pub(super) knows_free_pages: bool,
}

/// What is left of a B-tree.
pub(super) struct Tree {
    pub(super) keys: Keys,
    /// In the order of the keys, except for those that were added to a gap.
    pub(super) pieces: Vec<Piece>,
    pub(super) gaps: Vec<Gap>,
}

/// Intact records: those of a leaf, or one of an interior page of an index.
pub(super) struct Piece {
    pub(super) first_rowid: i64,
    pub(super) page: u32,
    cell: Option<u16>,
}

/// A place in a tree whose page cannot be used.
pub(super) struct Gap {
    pub(super) page: u32,
    /// The bounds that the parent gives.
    pub(super) rowids: Rowids,
    /// Set if it is known to be a leaf, because another one is just as deep.
    pub(super) is_leaf: bool,
    /// Set once a child has been found.
    pub(super) is_bridged: bool,
    depth: u32,
}

/// An intact page that no known page refers to.
pub(super) struct Orphan {
    pub(super) page: u32,
    pub(super) keys: Keys,
    /// Its first key, if that is a rowid.
    pub(super) rowid: i64,
}

impl Tree {
    pub(super) fn new(keys: Keys) -> Tree {
        let (pieces, gaps) = (Vec::new(), Vec::new());
        Tree { keys, pieces, gaps }
    }
}

impl Source {
    pub(super) fn new(file: File, damaged: BTreeSet<u32>) -> io::Result<Source> {
        let page_count = (file.metadata()?.len() / PAGE_SIZE as u64) as u32;
        let mut source = Source {
            file,
            page_count,
            usable: PAGE_SIZE,
            damaged,
            is_placed: vec![false; page_count as usize + 1],
            knows_free_pages: false,
        };
        let first = source.page(1)?;
        let stated = PAGE_SIZE - usize::from(first[RESERVED_BYTES]);
        source.usable = if source.is_intact(1) {
            stated
        } else {
            source.usable_of_intact_pages(stated)?
        };
        if first.starts_with(MAGIC) {
            source.place_free_pages(&first)?;
        }
        if source.is_intact(1) && u32_at(&first, AUTO_VACUUM) != 0 {
            // A page of the pointer map could pass for an interior page.
            for number in (2..=page_count).step_by(source.usable / 5 + 1) {
                source.place(number + u32::from(number == PENDING_BYTE_PAGE.0));
            }
        }
        Ok(source)
    }

    /// Returns the usable size that the B-trees show, since SQLite fills each page from there downwards.
    fn usable_of_intact_pages(&self, stated: usize) -> io::Result<usize> {
        let mut pages = Vec::new();
        for number in self.numbers().filter(|it| self.is_intact(*it)) {
            let node = self.node_as_found(number)?;
            if node.is_some_and(|it| !it.cells.is_empty()) {
                pages.push((number, self.page(number)?));
            }
            if pages.len() == SAMPLED_PAGES {
                break;
            }
        }
        // The size of a long cell depends on the guess, so a single page can fit a wrong one.
        let fitting = |usable: usize| {
            let nodes = pages
                .iter()
                .filter_map(|(number, page)| Node::parse(*number, &page[..usable]));
            nodes
                .filter(|node| node.is_whole && node.end == usable)
                .count()
        };
        if !pages.is_empty() && fitting(stated) == pages.len() {
            return Ok(stated);
        }
        let sizes = PAGE_SIZE - usize::from(u8::MAX)..=PAGE_SIZE;
        Ok(sizes.max_by_key(|it| fitting(*it)).unwrap_or(PAGE_SIZE))
    }

    fn place_free_pages(&mut self, first: &PageBytes) -> io::Result<()> {
        let (mut trunk, mut free) = (u32_at(first, FIRST_TRUNK), BTreeSet::new());
        while self.is_intact(trunk) && free.insert(trunk) {
            let page = self.page(trunk)?;
            let leaves = page[8..]
                .as_chunks::<4>()
                .0
                .iter()
                .take(u32_at(&page, 4) as usize);
            free.extend(leaves.map(|leaf| u32_at(leaf, 0)));
            trunk = u32_at(&page, 0);
        }
        self.knows_free_pages = trunk == 0 && free.len() == u32_at(first, FREE_PAGES) as usize;
        // The count vouches for the list even if the header is damaged.
        if self.knows_free_pages || self.is_intact(1) {
            for number in free.into_iter().chain([trunk]) {
                self.place(number);
            }
        }
        Ok(())
    }

    pub(super) fn is_intact(&self, number: u32) -> bool {
        (1..=self.page_count).contains(&number) && !self.damaged.contains(&number)
    }

    /// Records that a page's purpose is known. Returns false if it was before, or if there is no such page.
    pub(super) fn place(&mut self, number: u32) -> bool {
        (self.is_placed.get_mut(number as usize)).is_some_and(|it| !std::mem::replace(it, true))
    }

    /// Returns whether the purpose of every damaged page is known.
    pub(super) fn has_placed_all_damage(&self) -> bool {
        (self.damaged.iter()).all(|number| self.is_placed.get(*number as usize) != Some(&false))
    }

    /// Returns a page as it is, or zeros if there is no such page.
    pub(super) fn page(&self, number: u32) -> io::Result<PageBytes> {
        let mut page = [0; PAGE_SIZE];
        if (1..=self.page_count).contains(&number) {
            let offset = u64::from(number - 1) * PAGE_SIZE as u64;
            self.file.read_exact_at(&mut page, offset)?;
        }
        Ok(page)
    }

    /// Parses a page even if it is damaged.
    pub(super) fn node_as_found(&self, number: u32) -> io::Result<Option<Node>> {
        Ok(Node::parse(number, &self.page(number)?[..self.usable]))
    }

    /// Returns a page that is an intact part of some B-tree, and has not been placed.
    pub(super) fn unplaced_node(&self, number: u32) -> io::Result<Option<Node>> {
        if !self.is_intact(number) || self.is_placed[number as usize] {
            return Ok(None);
        }
        Ok(self.node_as_found(number)?.filter(|node| node.is_whole))
    }

    pub(super) fn numbers(&self) -> RangeInclusive<u32> {
        1..=self.page_count
    }

    /// Returns the tops of the subtrees that have not been placed.
    pub(super) fn orphans(&self) -> io::Result<Vec<Orphan>> {
        let (mut orphans, mut children) = (Vec::new(), BTreeSet::new());
        for page in self.numbers() {
            if let Some(node) = self.unplaced_node(page)? {
                children.extend(node.children());
                let (keys, rowid) = (node.keys, node.cells.first().map_or(0, |it| it.rowid));
                orphans.push(Orphan { page, keys, rowid });
            }
        }
        orphans.retain(|orphan| !children.contains(&orphan.page));
        Ok(orphans)
    }

    /// Adds a page and all below it to a tree.
    pub(super) fn attach(&mut self, tree: &mut Tree, top: u32, rowids: Rowids) -> io::Result<()> {
        let (known, mut leaf_depth) = (tree.gaps.len(), None);
        self.descend(tree, top, rowids, 0, &mut leaf_depth)?;
        for gap in &mut tree.gaps[known..] {
            gap.is_leaf = Some(gap.depth) == leaf_depth;
        }
        Ok(())
    }

    fn descend(
        &mut self,
        tree: &mut Tree,
        page: u32,
        rowids: Rowids,
        depth: u32,
        leaf_depth: &mut Option<u32>,
    ) -> io::Result<()> {
        let node = self.unplaced_node(page)?;
        let node = node.filter(|node| node.keys == tree.keys && depth < DEPTH_MAX);
        if node.is_some() || !self.is_intact(page) {
            self.place(page);
        }
        let Some(node) = node else {
            tree.gaps.push(Gap {
                page,
                rowids,
                is_leaf: false,
                is_bridged: false,
                depth,
            });
            return Ok(());
        };
        let piece = |first_rowid, cell| Piece {
            first_rowid,
            page,
            cell,
        };
        let Some(right) = node.right else {
            *leaf_depth = Some(depth);
            (tree.pieces).extend(node.cells.first().map(|cell| piece(cell.rowid, None)));
            return Ok(());
        };
        let (mut low, high) = rowids.into_inner();
        for (position, cell) in (0..).zip(&node.cells) {
            if tree.keys == Keys::Rowids {
                self.descend(tree, cell.child, low..=cell.rowid, depth + 1, leaf_depth)?;
                low = cell.rowid.saturating_add(1);
            } else {
                self.descend(tree, cell.child, ALL_ROWIDS, depth + 1, leaf_depth)?;
                tree.pieces.push(piece(0, Some(position)));
            }
        }
        self.descend(tree, right, low..=high, depth + 1, leaf_depth)
    }

    pub(super) fn cells(&self, piece: &Piece) -> io::Result<Vec<Cell>> {
        let node = self.node_as_found(piece.page)?;
        let cells = (0..).zip(node.into_iter().flat_map(|node| node.cells));
        let wanted = cells.filter(|(at, _)| piece.cell.is_none_or(|only| only == *at));
        Ok(wanted.map(|(_, cell)| cell).collect())
    }

    /// Returns a cell's whole record, or `None` if a part of it is on a damaged page.
    pub(super) fn record(&mut self, cell: &Cell) -> io::Result<Option<Vec<u8>>> {
        let (record, damaged) = self.record_as_found(cell)?;
        if let Some(page) = damaged {
            self.place(page);
        }
        Ok(record.filter(|_| damaged.is_none()))
    }

    /// Returns a cell's record if its overflow pages add up, and the first of them that is damaged.
    pub(super) fn record_as_found(
        &self,
        cell: &Cell,
    ) -> io::Result<(Option<Vec<u8>>, Option<u32>)> {
        let (mut record, mut next, mut damaged) = (cell.local.clone(), cell.overflow, None);
        let mut visited = BTreeSet::new();
        while record.len() < cell.size && next != 0 && visited.insert(next) {
            damaged = damaged.or((!self.is_intact(next)).then_some(next));
            let page = self.page(next)?;
            record.extend(&page[4..self.usable.min(4 + cell.size - record.len())]);
            next = u32_at(&page, 0);
        }
        let is_whole = record.len() == cell.size && next == 0;
        Ok((is_whole.then_some(record), damaged))
    }
}
