//! Overwrites the unused parts of an SQLite file with zeros, since SQLite leaves deleted values there.
//!
//! Unlike `VACUUM`, this moves nothing, so rowids stay as they are. Gaps of up to three bytes between cells remain.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use dq_vfs::sqlite_file::SqliteFile;
use dq_vfs::{PAGE_SIZE, Vfs};
use dq_wire::sqlite_header;

use super::format::{Cell, Node, PageBytes, u32_at};
use crate::Result;

/// Offsets in the file's header.
const RESERVED_BYTES_AT: usize = 20;
const FIRST_TRUNK_AT: usize = 32;

/// Scrubs a file that has passed SQLite's check. If its structure is inconsistent after all, it is left as it is.
/// It takes the handle that has created the file, which the umask may have made read-only.
pub(super) fn scrub(path: &Path, file: &File) -> Result<()> {
    let roots = "SELECT rootpage FROM sqlite_schema WHERE rootpage > 0 UNION SELECT 1";
    let roots = SqliteFile::open(&Vfs::register()?, path)?.texts(roots)?;
    let roots = roots.iter().flatten().map(|root| root.parse());
    let roots = roots.collect::<Result<Vec<u32>, _>>()?;
    let leftovers = match Search::run(file, roots) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            log::warn!("the copy may contain deleted values, because {error}");
            return Ok(());
        }
        found => found?,
    };
    for (offset, length) in leftovers {
        file.write_all_at(&[0; PAGE_SIZE][..length], offset)?;
    }
    Ok(file.sync_all()?)
}

struct Search<'f> {
    file: &'f File,
    usable: usize,
    is_seen: Vec<bool>,
    /// The offsets and lengths of unused parts that are not zero.
    leftovers: Vec<(u64, usize)>,
}

impl Search<'_> {
    fn run(file: &File, mut nodes: Vec<u32>) -> io::Result<Vec<(u64, usize)>> {
        let pages = file.metadata()?.len() as usize / PAGE_SIZE;
        if pages == 0 {
            return Ok(Vec::new());
        }
        let mut header = [0; sqlite_header::SIZE];
        file.read_exact_at(&mut header, 0)?;
        let mut search = Search {
            file,
            usable: PAGE_SIZE - usize::from(header[RESERVED_BYTES_AT]),
            is_seen: vec![false; pages],
            leftovers: Vec::new(),
        };
        while let Some(number) = nodes.pop() {
            nodes.extend(search.node(number)?.into_iter().rev());
        }
        let mut trunk = u32_at(&header, FIRST_TRUNK_AT);
        while trunk != 0 {
            trunk = search.trunk(trunk)?;
        }
        Ok(search.leftovers)
    }

    /// Searches a page of a B-tree and its overflow pages, and returns its children.
    fn node(&mut self, number: u32) -> io::Result<Vec<u32>> {
        let page = self.visit(number)?;
        let node = Node::parse(number, &page[..self.usable]).filter(|it| it.is_whole);
        let node = node.ok_or_else(|| inconsistent(number))?;
        let header = if number == 1 { sqlite_header::SIZE } else { 0 };
        let u16_at = |at: usize| usize::from(u16::from_be_bytes([page[at], page[at + 1]]));
        let pointers = header + if node.right.is_some() { 12 } else { 8 };
        let mut end = u16_at(header + 5);
        self.unused(number, &page, pointers + 2 * node.cells.len()..end)?;
        // Free blocks form a list in ascending order. Each begins with the next one's offset and its own size.
        let mut block = u16_at(header + 1);
        while block != 0 {
            if block < end || block + 4 > self.usable {
                return Err(inconsistent(number));
            }
            end = block + u16_at(block + 2);
            self.unused(number, &page, block + 4..end)?;
            block = u16_at(block);
        }
        node.cells.iter().try_for_each(|cell| self.overflow(cell))?;
        Ok(node.children())
    }

    /// The end of a record's last page can be left over from that page's previous use.
    fn overflow(&mut self, cell: &Cell) -> io::Result<()> {
        let (mut number, mut left) = (cell.overflow, cell.size - cell.local.len());
        while left > 0 {
            let (page, here) = (self.visit(number)?, left.min(self.usable - 4));
            self.unused(number, &page, 4 + here..self.usable)?;
            (number, left) = (u32_at(&*page, 0), left - here);
        }
        Ok(())
    }

    /// Searches a page of the free list and the pages that it lists, and returns the next one.
    fn trunk(&mut self, number: u32) -> io::Result<u32> {
        let page = self.visit(number)?;
        let end = 8 + 4 * u32_at(&*page, 4) as usize;
        self.unused(number, &page, end..self.usable)?;
        for free in (8..end).step_by(4).map(|at| u32_at(&*page, at)) {
            let content = self.visit(free)?;
            self.unused(free, &content, 0..self.usable)?;
        }
        Ok(u32_at(&*page, 0))
    }

    /// Reads a page, which may have only one use.
    fn visit(&mut self, number: u32) -> io::Result<Box<PageBytes>> {
        match self.is_seen.get_mut((number as usize).wrapping_sub(1)) {
            Some(is_seen @ false) => *is_seen = true,
            _ => return Err(inconsistent(number)),
        }
        let mut page = Box::new([0; PAGE_SIZE]);
        self.file.read_exact_at(&mut *page, offset_of(number))?;
        Ok(page)
    }

    fn unused(&mut self, number: u32, page: &PageBytes, part: Range<usize>) -> io::Result<()> {
        let bytes = page[..self.usable].get(part.clone());
        if bytes
            .ok_or_else(|| inconsistent(number))?
            .iter()
            .any(|it| *it != 0)
        {
            (self.leftovers).push((offset_of(number) + part.start as u64, part.len()));
        }
        Ok(())
    }
}

fn offset_of(number: u32) -> u64 {
    u64::from(number - 1) * PAGE_SIZE as u64
}

fn inconsistent(number: u32) -> io::Error {
    let why = format!("its page {number} is inconsistent");
    io::Error::new(io::ErrorKind::InvalidData, why)
}
