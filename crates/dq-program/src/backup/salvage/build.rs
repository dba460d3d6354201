//! Writes B-trees of records that are already encoded and in order. No value is interpreted, so none can change, and the
//! application's collations, functions and modules are not needed.

use std::fs::File;
use std::io;
use std::mem::take;
use std::os::unix::fs::FileExt;

use dq_vfs::{PAGE_SIZE, PENDING_BYTE_PAGE};
use dq_wire::sqlite_header::{self, PAGE_COUNT};

use crate::backup::format::{Keys, PageBytes, to_varint, u32_at};

pub(super) type Header = [u8; sqlite_header::SIZE];

/// The room for cells and their offsets, which is what an interior page has.
const ROOM: usize = PAGE_SIZE - 12;

/// A new database file. Page 1 is written last.
pub(super) struct Output<'f> {
    file: &'f File,
    last_page: u32,
}

/// A B-tree that is being written.
pub(super) struct Builder<'o, 'f> {
    output: &'o mut Output<'f>,
    keys: Keys,
    /// The cells of the rightmost page of each level, from the leaf up.
    levels: Vec<Vec<Vec<u8>>>,
    last_rowid: Option<i64>,
}

impl<'f> Output<'f> {
    pub(super) fn new(file: &'f File) -> Output<'f> {
        Output { file, last_page: 1 }
    }

    pub(super) fn tree(&mut self, keys: Keys) -> Builder<'_, 'f> {
        Builder {
            output: self,
            keys,
            levels: vec![Vec::new()],
            last_rowid: None,
        }
    }

    fn append(&mut self, page: &PageBytes) -> io::Result<u32> {
        self.last_page += 1;
        self.last_page += u32::from(self.last_page == PENDING_BYTE_PAGE.0);
        let offset = u64::from(self.last_page - 1) * PAGE_SIZE as u64;
        self.file.write_all_at(page, offset)?;
        Ok(self.last_page)
    }
}

impl Builder<'_, '_> {
    /// Adds a record, or returns false if its rowid is not above the one before. An index ignores the rowid.
    pub(super) fn add(&mut self, rowid: i64, record: &[u8]) -> io::Result<bool> {
        let mut cell = to_varint(record.len() as u64);
        if self.keys == Keys::Rowids {
            if Some(rowid) <= self.last_rowid {
                return Ok(false);
            }
            cell.extend(to_varint(rowid.cast_unsigned()));
        }
        let (local, rest) = record.split_at(self.keys.local_size(record.len(), PAGE_SIZE));
        cell.extend(local);
        // Each overflow page names the next, so the last comes first.
        let mut next = 0_u32;
        for part in rest.chunks(PAGE_SIZE - 4).rev() {
            let mut page = [0; PAGE_SIZE];
            page[..4].copy_from_slice(&next.to_be_bytes());
            page[4..][..part.len()].copy_from_slice(part);
            next = self.output.append(&page)?;
        }
        if next != 0 {
            cell.extend(next.to_be_bytes());
        }
        self.push(0, cell)?;
        self.last_rowid = Some(rowid);
        Ok(true)
    }

    fn push(&mut self, level: usize, cell: Vec<u8>) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        if size(&self.levels[level]) + size(std::slice::from_ref(&cell)) > ROOM {
            let mut cells = take(&mut self.levels[level]);
            // Only a table's leaf keeps its last key. Any other page hands it to its parent.
            let mut last = || cells.pop().expect("the page is full");
            let (right, key) = match (level, self.keys, self.last_rowid) {
                (0, Keys::Rowids, Some(rowid)) => (None, to_varint(rowid.cast_unsigned())),
                (0, ..) => (None, last()),
                _ => {
                    let last = last();
                    (Some(u32_at(&last, 0)), last[4..].to_vec())
                }
            };
            let number = self.output.append(&page(0, self.keys, &cells, right))?;
            self.push(level + 1, [&number.to_be_bytes()[..], &key].concat())?;
        }
        self.levels[level].push(cell);
        Ok(())
    }

    /// Returns the number of the root page.
    pub(super) fn finish(mut self) -> io::Result<u32> {
        let (cells, right) = self.write_below_root()?;
        self.output.append(&page(0, self.keys, &cells, right))
    }

    /// Finishes the tree of the schema, whose root shares page 1 with the header, and thereby the file.
    pub(super) fn finish_file(mut self, header: &Header) -> io::Result<()> {
        let (mut cells, mut right) = self.write_below_root()?;
        if size(&cells) > ROOM - header.len() {
            // SQLite also leaves page 1 without cells then.
            let root = page(0, self.keys, &take(&mut cells), right);
            right = Some(self.output.append(&root)?);
        }
        let mut first = page(header.len(), self.keys, &cells, right);
        first[..header.len()].copy_from_slice(header);
        first[PAGE_COUNT..][..4].copy_from_slice(&self.output.last_page.to_be_bytes());
        self.output.file.write_all_at(&first, 0)
    }

    /// Returns the cells and the last child of the root.
    fn write_below_root(&mut self) -> io::Result<(Vec<Vec<u8>>, Option<u32>)> {
        let (root, mut right) = (self.levels.pop().expect("there is a leaf"), None);
        for cells in &self.levels {
            right = Some(self.output.append(&page(0, self.keys, cells, right))?);
        }
        Ok((root, right))
    }
}

/// A cell takes at least four bytes, and its offset two.
fn size(cells: &[Vec<u8>]) -> usize {
    cells.iter().map(|cell| cell.len().max(4) + 2).sum()
}

/// Lays out a page whose B-tree header is at `start`.
fn page(start: usize, keys: Keys, cells: &[Vec<u8>], right: Option<u32>) -> PageBytes {
    let (mut page, mut content) = ([0; PAGE_SIZE], PAGE_SIZE);
    let mut header = vec![keys.page_type(right.is_none()), 0, 0];
    header.extend((cells.len() as u16).to_be_bytes());
    header.extend([0; 3]);
    header.extend(right.into_iter().flat_map(u32::to_be_bytes));
    for cell in cells {
        content -= cell.len().max(4);
        page[content..][..cell.len()].copy_from_slice(cell);
        header.extend((content as u16).to_be_bytes());
    }
    header[5..7].copy_from_slice(&(content as u16).to_be_bytes());
    page[start..][..header.len()].copy_from_slice(&header);
    page
}
