//! The main file and the WAL, as SQLite reads and writes them.

use std::ptr::NonNull;

use libsqlite3_sys as sqlite;

use super::{Code, Connection};
use crate::version::damaged_page_one;
use crate::wal::{Part, WAL_HEADER_SIZE, Wal, commit_size, frame_page_no};
use crate::{PAGE_SIZE, Page, PageNo, Version};

impl Connection {
    /// Returns the version that the main file shows.
    pub(crate) fn main(&self) -> Option<&Version> {
        self.pin
            .as_ref()
            .or_else(|| self.grant.as_ref().map(|grant| &grant.pin))
    }

    /// Returns a page of the main file as SQLite sees it.
    pub(crate) fn main_page(&self, page_no: PageNo) -> Option<&Page> {
        let version = self.main()?;
        if page_no == PageNo(1) && !version.has_sound_header() {
            Some(damaged_page_one())
        } else {
            version.page(page_no)
        }
    }

    /// Returns a pointer to the page at `offset`. SQLite returns it by `unfetch` before the version is unpinned.
    pub(crate) fn fetch(&mut self, offset: u64, amount: usize) -> Option<NonNull<u8>> {
        if amount > PAGE_SIZE || !offset.is_multiple_of(PAGE_SIZE as u64) {
            return None;
        }
        let page_no = u32::try_from(offset / PAGE_SIZE as u64)
            .ok()?
            .checked_add(1)?;
        let page = self.pin.as_ref()?.page(PageNo(page_no))?;
        self.fetched += 1;
        Some(NonNull::from(page.bytes()).cast())
    }

    pub(crate) fn unfetch(&mut self) {
        self.fetched = self.fetched.saturating_sub(1);
        if self.fetched == 0 {
            self.overdue.clear();
        }
    }

    /// `PRAGMA mmap_size`: sets the limit unless it is negative, and returns the previous one.
    pub(crate) fn set_mmap_size(&mut self, bytes: i64) -> i64 {
        let before = self.mmap_size;
        if bytes >= 0 {
            self.mmap_size = bytes;
        }
        before
    }

    pub(crate) fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Writes the WAL's header or the header of a frame.
    pub(crate) fn write_wal_header(&mut self, part: Part, bytes: &[u8]) -> Result<(), Code> {
        let written = self.write_header(part, bytes);
        // SQLite rolls the transaction back.
        self.committing &= written.is_ok();
        written
    }

    fn write_header(&mut self, part: Part, bytes: &[u8]) -> Result<(), Code> {
        let failed = Code(sqlite::SQLITE_IOERR_WRITE);
        match part {
            Part::WalHeader => {
                let header: [u8; WAL_HEADER_SIZE] = bytes.try_into().map_err(|_| failed)?;
                self.wal.set_header(header);
            }
            Part::FrameHeader(index) => {
                let header = bytes.try_into().map_err(|_| failed)?;
                // SQLite may correct the header of the old database. Other changes would be lost.
                if !self.replacement.is_empty() && frame_page_no(&header) != 1 {
                    return Err(failed);
                }
                // This is the only place where a commit can fail and roll back cleanly.
                if commit_size(&header) != 0 {
                    self.may_commit()?;
                }
                if !self
                    .wal
                    .stays_within(index, frame_page_no(&header), self.page_limit)
                {
                    self.over_page_limit = true;
                    return Err(Code(sqlite::SQLITE_FULL));
                }
                if self.writing.is_none() || !self.wal.set_frame_header(index, header) {
                    return Err(failed);
                }
            }
            Part::FramePage(_) => return Err(failed),
        }
        Ok(())
    }

    /// Writes the page of a frame.
    pub(crate) fn write_wal_page(&mut self, index: usize, page: Page) -> Result<(), Code> {
        if self.writing.is_some() && self.wal.set_frame_page(index, page) {
            Ok(())
        } else {
            Err(Code(sqlite::SQLITE_IOERR_WRITE))
        }
    }
}
