//! Gives each definition its tree, and each page that a damaged one has cut off its place. A page whose table is not
//! certain gets none, because a row in the wrong table is a wrong value.

use std::io;

use super::schema::{Kind, Schema};
use super::source::{ALL_ROWIDS, Gap, Orphan, Source, Tree};
use crate::backup::format::Keys;

/// The intact pages of a database.
pub(super) struct Forest {
    /// The tree of each definition that has one.
    pub(super) trees: Vec<Option<Tree>>,
    /// The subtrees whose table is not known, by their top pages.
    pub(super) strays: Vec<(u32, Tree)>,
}

impl Forest {
    pub(super) fn find(source: &mut Source, schema: &Schema) -> io::Result<Forest> {
        let trees = schema.definitions.iter().map(|it| it.keys.map(Tree::new));
        let mut forest = Forest {
            trees: trees.collect(),
            strays: Vec::new(),
        };
        forest.attach_roots(source, schema)?;
        for tree in forest.trees.iter_mut().flatten() {
            follow_damaged_pages(source, tree)?;
        }
        for orphan in source.orphans()? {
            forest.adopt(source, schema, &orphan)?;
        }
        Ok(forest)
    }

    fn attach_roots(&mut self, source: &mut Source, schema: &Schema) -> io::Result<()> {
        let mut doubtful = Vec::new();
        for (definition, tree) in schema.definitions.iter().zip(&mut self.trees) {
            let Some(tree) = tree else { continue };
            if definition.is_doubtful {
                doubtful.push((definition.root, tree));
            } else {
                source.attach(tree, definition.root, ALL_ROWIDS)?;
            }
        }
        if doubtful.is_empty() {
            return Ok(());
        }
        // A damaged number could name the root of another table, or a page below it.
        let tops = source.orphans()?;
        let roots = Vec::from_iter(doubtful.iter().map(|(root, _)| *root));
        for (root, tree) in doubtful {
            let is_plausible = roots.iter().filter(|it| **it == root).count() == 1
                && (!source.is_intact(root) || tops.iter().any(|top| top.page == root));
            source.attach(tree, if is_plausible { root } else { 0 }, ALL_ROWIDS)?;
        }
        Ok(())
    }

    /// Places an orphan by elimination: it is from one of the trees that have a gap which it fits.
    fn adopt(&mut self, source: &mut Source, schema: &Schema, orphan: &Orphan) -> io::Result<()> {
        let all = schema.definitions.iter().zip(&mut self.trees);
        let mut candidates = Vec::from_iter(all.filter_map(|(definition, tree)| {
            let tree = tree.as_mut().filter(|tree| tree.keys == orphan.keys)?;
            let gap = tree.gaps.iter().position(|gap| fits(gap, orphan.rowid))?;
            Some((definition.kind, tree, gap))
        }));
        if !schema.is_damaged {
            if let ([(_, tree, gap)], true) = (&mut candidates[..], source.knows_free_pages) {
                return bridge(source, tree, *gap, orphan.page);
            }
            // It is a free page, or from an index that is rebuilt anyway.
            if candidates.iter().all(|(kind, ..)| *kind == Kind::Index) {
                return Ok(());
            }
        }
        let mut tree = Tree::new(orphan.keys);
        source.attach(&mut tree, orphan.page, ALL_ROWIDS)?;
        self.strays.push((orphan.page, tree));
        Ok(())
    }
}

/// Attaches the children that a damaged interior page still names, if they are intact, fit, and have no other place.
fn follow_damaged_pages(source: &mut Source, tree: &mut Tree) -> io::Result<()> {
    let mut at = 0;
    while let Some(gap) = tree.gaps.get(at) {
        let found = source.node_as_found(gap.page)?;
        let found = found.filter(|it| it.keys == tree.keys && !source.is_intact(gap.page));
        for child in found.map_or(Vec::new(), |node| node.children()) {
            let node = source.unplaced_node(child)?;
            let node = node.filter(|node| node.keys == tree.keys);
            let rowid = node.and_then(|node| Some(node.cells.first()?.rowid));
            if rowid.is_some_and(|rowid| fits(&tree.gaps[at], rowid)) {
                bridge(source, tree, at, child)?;
            }
        }
        at += 1;
    }
    Ok(())
}

fn fits(gap: &Gap, rowid: i64) -> bool {
    !gap.is_leaf && gap.rowids.contains(&rowid)
}

fn bridge(source: &mut Source, tree: &mut Tree, gap: usize, child: u32) -> io::Result<()> {
    // An interior page of a table without rowids has rows of its own, which stay lost.
    tree.gaps[gap].is_bridged = tree.keys == Keys::Rowids;
    source.attach(tree, child, tree.gaps[gap].rowids.clone())
}
