//! The pages of a commit, which need not all be in memory.

use std::ops::Range;

use dq_os::spill::Block;
use dq_wire::PAGE_SIZE;
use dq_wire::codes::IOERR_READ;

use super::{NumberedPage, PageError};

/// Where the content of a page is.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    /// In memory.
    Memory(&'a [u8; PAGE_SIZE]),
    /// In a spill file.
    Spilled(&'a Block),
}

impl<'a> Content<'a> {
    /// Returns the page, if that takes no read.
    pub fn in_memory(self) -> Option<&'a [u8; PAGE_SIZE]> {
        match self {
            Content::Memory(page) => Some(page),
            Content::Spilled(_) => None,
        }
    }

    /// Copies the page.
    ///
    /// # Errors
    /// Code 266 if the spill file does not return what was written to it.
    pub fn read(self, page: &mut [u8; PAGE_SIZE]) -> Result<(), PageError> {
        match self {
            Content::Memory(content) => *page = *content,
            Content::Spilled(block) => block.read(page).map_err(|error| PageError {
                code: IOERR_READ,
                message: format!("cannot read the transaction's temporary file in {error}"),
            })?,
        }
        Ok(())
    }
}

/// Numbered pages, in ascending order.
pub trait CommitPages {
    /// Returns how many there are.
    fn count(&self) -> usize;

    /// Returns the number and the content of the page at a position.
    fn page(&self, index: usize) -> (u32, Content<'_>);

    /// Returns whether their commit has to wait for its outcome beyond the timeout, because nobody would see its error.
    fn must_wait(&self) -> bool {
        false
    }

    /// Returns the pages at these positions. Those that have spilled are read into `buffer`.
    ///
    /// # Errors
    /// As [`Content::read`].
    fn load<'a>(
        &'a self,
        range: Range<usize>,
        buffer: &'a mut Vec<[u8; PAGE_SIZE]>,
    ) -> Result<Vec<NumberedPage<'a>>, PageError> {
        let pages = range.map(|index| self.page(index));
        let spilled = pages.clone().filter(|(_, it)| it.in_memory().is_none());
        buffer.resize(spilled.count(), [0; PAGE_SIZE]);
        let mut free = buffer.iter_mut();
        let mut loaded = Vec::with_capacity(pages.len());
        for (number, content) in pages {
            let page = match content {
                Content::Memory(page) => page,
                Content::Spilled(_) => {
                    let page = free.next().expect("the spilled pages were counted");
                    content.read(page)?;
                    page
                }
            };
            loaded.push((number, page));
        }
        Ok(loaded)
    }
}

impl CommitPages for Vec<(u32, Content<'_>)> {
    fn count(&self) -> usize {
        self.len()
    }

    fn page(&self, index: usize) -> (u32, Content<'_>) {
        self[index]
    }
}

impl CommitPages for Vec<NumberedPage<'_>> {
    fn count(&self) -> usize {
        self.len()
    }

    fn page(&self, index: usize) -> (u32, Content<'_>) {
        (self[index].0, Content::Memory(self[index].1))
    }
}

impl<const N: usize> CommitPages for [NumberedPage<'_>; N] {
    fn count(&self) -> usize {
        N
    }

    fn page(&self, index: usize) -> (u32, Content<'_>) {
        (self[index].0, Content::Memory(self[index].1))
    }
}
