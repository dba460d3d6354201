//! A connection in a rollback mode. Its writes to the database become frames of the private WAL.
//!
//! ```text
//! read    SHARED (pin)  probe  read..  unlock (release)
//! write   SHARED (pin)  probe  RESERVED (upgrade)  write..  [sync]  [end of the journal]  SHARED  unlock (release)
//! ```
//!
//! A commit differs from a rollback in that it raises the change counter in page 1. It is stored at the first of three
//! calls: the sync, the end of the journal, and the return to SHARED.
//!
//! With `locking_mode=EXCLUSIVE`, SQLite may make none of the three, and its reads would go stale. The probe reveals that
//! mode before the first read. It shows SQLite a journal beside an empty database, which SQLite deletes under RESERVED.
//! Only in the normal locking mode does it then return to SHARED.

use std::collections::HashMap;

use dq_sqlite_vfs::{Error, Mounted, PAGE_SIZE};
use dq_wire::sqlite_header::{CHANGE_COUNTER, FORMAT, PAGE_COUNT, VALID_FOR};
use dq_wire::wal::{FRAME_HEADER_SIZE, FRAME_SIZE, WAL_HEADER_SIZE};

use crate::connection::{Failure, refusal, unknown_locking};

const ROLLBACK_FORMAT: u8 = 1;
const WAL_FORMAT: u8 = 2;

/// Written by itself, it ends the name of a super-journal.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The largest gap that SQLite leaves in a journal.
const SECTOR_SIZE_MAX: usize = 1 << 16;

type Page = [u8; PAGE_SIZE];

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// SQLite still holds the lock under which it deleted the WAL, and needs only page 1.
    LeavingWal,
    Unlocked,
    Probing,
    Probed,
    Reading,
    Writing,
    Committed,
    Failed,
}

pub(crate) struct Rollback {
    state: State,
    /// The change counter that SQLite sees. It keeps its cache while that stays the same.
    counter: u32,
    /// Whether writes were discarded. Without a journal, SQLite cannot undo them in its cache.
    is_cache_suspect: bool,
    journal: Option<Vec<u8>>,
    /// The frame of each page that this transaction has written.
    written: HashMap<u32, usize>,
    /// The same for earlier transactions under this snapshot, which an open cursor keeps alive.
    committed: HashMap<u32, usize>,
    committed_frames: usize,
    highest_written: u32,
    pub(crate) returns_to_wal: bool,
}

impl Rollback {
    pub(crate) fn new() -> Rollback {
        Rollback {
            state: State::LeavingWal,
            // Far from the stored counter, which SQLite has seen in WAL mode.
            counter: 1 << 31,
            is_cache_suspect: false,
            journal: None,
            written: HashMap::new(),
            committed: HashMap::new(),
            committed_frames: 0,
            highest_written: 0,
            returns_to_wal: false,
        }
    }

    pub(crate) fn size(&self, database: &Mounted) -> u64 {
        if self.state == State::Probing {
            return 0;
        }
        u64::from(database.page_count().max(self.highest_written)) * PAGE_SIZE as u64
    }

    pub(crate) fn lock_shared(&mut self, database: &mut Mounted) -> Result<(), Failure> {
        match self.state {
            State::Unlocked => {
                self.pin(database)?;
                (self.state, self.journal) = (State::Probing, Some(vec![0]));
            }
            State::LeavingWal | State::Probing => {}
            _ => {
                // SQLite does not always check the result of this call.
                self.commit(database).map_err(Failure::Fatal)?;
                self.discard(database);
                self.state = State::Reading;
            }
        }
        Ok(())
    }

    fn pin(&mut self, database: &mut Mounted) -> Result<(), Error> {
        let before = database.header();
        database.begin()?;
        if database.header() != before {
            self.invalidate_cache();
        }
        Ok(())
    }

    fn invalidate_cache(&mut self) {
        // A failed commit may have left the next value in SQLite's cache.
        self.counter = self.counter.wrapping_add(2);
    }

    pub(crate) fn lock_reserved(&mut self, database: &mut Mounted) -> Result<(), Error> {
        match self.state {
            State::Probing => {}
            State::Reading => {
                database.lock_write()?;
                self.state = State::Writing;
            }
            _ => return Err(unknown_locking()),
        }
        Ok(())
    }

    pub(crate) fn unlock(&mut self, database: &mut Mounted) -> Result<(), Failure> {
        let is_lost = self.pending_commit(database) != Ok(None);
        self.abandon(database);
        if is_lost {
            Err(Failure::Fatal(unknown_locking()))
        } else {
            Ok(())
        }
    }

    pub(crate) fn abandon(&mut self, database: &mut Mounted) {
        self.discard(database);
        database.unlock_read();
        if std::mem::take(&mut self.is_cache_suspect) {
            self.invalidate_cache();
        }
        (self.state, self.journal) = (State::Unlocked, None);
        (self.committed, self.committed_frames) = (HashMap::new(), 0);
    }

    fn discard(&mut self, database: &mut Mounted) {
        if matches!(self.state, State::Writing | State::Failed) {
            database.abandon_write();
        }
        self.is_cache_suspect |= !self.written.is_empty();
        (self.written, self.highest_written) = (HashMap::new(), 0);
    }

    pub(crate) fn read(
        &mut self,
        database: &mut Mounted,
        offset: usize,
        buffer: &mut [u8],
    ) -> Result<bool, Error> {
        let (number, start) = (page_number(offset)?, offset % PAGE_SIZE);
        match self.state {
            State::LeavingWal if number == 1 => self.pin(database)?,
            State::LeavingWal | State::Unlocked | State::Probing | State::Probed => {
                return Err(unknown_locking());
            }
            _ => {}
        }
        let mut page = [0; PAGE_SIZE];
        if let Some(&frame) = self
            .written
            .get(&number)
            .filter(|_| self.state == State::Writing)
        {
            database.read_wal(page_offset(frame), &mut page)?;
        } else if !self.read_committed(database, number, &mut page)? {
            return Ok(false);
        } else if number == 1 {
            page[FORMAT].fill(ROLLBACK_FORMAT);
            set_counter(&mut page, self.counter);
            set_field(&mut page, PAGE_COUNT, database.page_count());
        }
        buffer.copy_from_slice(
            page.get(start..start + buffer.len())
                .ok_or_else(wrong_page_size)?,
        );
        Ok(true)
    }

    fn read_committed(
        &self,
        database: &mut Mounted,
        number: u32,
        page: &mut Page,
    ) -> Result<bool, Error> {
        match self.committed.get(&number) {
            _ if number > database.page_count() => Ok(false),
            Some(&frame) => database.read_wal(page_offset(frame), page),
            None => database.read(u64::from(number - 1) * PAGE_SIZE as u64, page),
        }
    }

    pub(crate) fn write(
        &mut self,
        database: &mut Mounted,
        offset: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        match self.state {
            State::Writing => self
                .write_page(database, offset, data)
                .inspect_err(|_| self.state = State::Failed),
            // SQLite is restoring pages that were never stored. A new change counter would be another commit.
            State::Failed
                if offset > 0
                    || data.get(CHANGE_COUNTER..PAGE_COUNT)
                        == Some(&self.counter.to_be_bytes()) =>
            {
                Ok(())
            }
            _ => Err(unknown_locking()),
        }
    }

    fn write_page(
        &mut self,
        database: &mut Mounted,
        offset: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        let number = page_number(offset)?;
        if !offset.is_multiple_of(PAGE_SIZE) || data.len() != PAGE_SIZE {
            return Err(wrong_page_size());
        }
        if let Some(&frame) = self.written.get(&number) {
            return database.write_wal(page_offset(frame), data);
        }
        self.append(database, number, 0, data).map(drop)
    }

    /// Appends a frame, which commits unless `page_count` is zero. Returns its index.
    fn append(
        &mut self,
        database: &mut Mounted,
        number: u32,
        page_count: u32,
        page: &[u8],
    ) -> Result<usize, Error> {
        let frame = self.committed_frames + self.written.len();
        if frame == 0 {
            database.write_wal(0, &[0; WAL_HEADER_SIZE])?;
        }
        let mut header = [0; FRAME_HEADER_SIZE];
        set_field(&mut header, 0, number);
        set_field(&mut header, 4, page_count);
        database.write_wal(page_offset(frame) - FRAME_HEADER_SIZE, &header)?;
        database.write_wal(page_offset(frame), page)?;
        self.written.insert(number, frame);
        self.highest_written = self.highest_written.max(number);
        Ok(frame)
    }

    /// Page 1, if SQLite has written it for a commit that is not stored yet.
    fn pending_commit(&self, database: &mut Mounted) -> Result<Option<Page>, Error> {
        let (State::Writing, Some(&frame)) = (self.state, self.written.get(&1)) else {
            return Ok(None);
        };
        let mut page = [0; PAGE_SIZE];
        database.read_wal(page_offset(frame), &mut page)?;
        Ok((field(&page, CHANGE_COUNTER) != self.counter).then_some(page))
    }

    /// Stores the transaction, if SQLite has written a commit.
    pub(crate) fn commit(&mut self, database: &mut Mounted) -> Result<(), Error> {
        let pending = self.pending_commit(database);
        let Some(written) = pending.inspect_err(|_| self.state = State::Failed)? else {
            return Ok(());
        };
        self.state = State::Failed;
        let page_count = field(&written, PAGE_COUNT);
        if written[16..18] != (PAGE_SIZE as u16).to_be_bytes() {
            return Err(wrong_page_size());
        }
        // SQLite never writes the page that holds its locks, even if that is the last.
        if page_count == 0 || page_count - 1 > database.page_count().max(self.highest_written) {
            return Err(refusal("refused a commit that states a wrong size"));
        }
        // The journal mode and the counter belong to this connection.
        let (mut page, mut previous) = (written, [0; PAGE_SIZE]);
        self.read_committed(database, 1, &mut previous)?;
        set_counter(&mut page, field(&previous, CHANGE_COUNTER).wrapping_add(1));
        page[FORMAT].fill(WAL_FORMAT);
        self.committed_frames = self.append(database, 1, page_count, &page)? + 1;
        database.unlock_write()?;
        self.committed.extend(self.written.drain());
        self.counter = field(&written, CHANGE_COUNTER);
        self.returns_to_wal = written[FORMAT.start] == WAL_FORMAT;
        self.state = State::Committed;
        Ok(())
    }

    pub(crate) fn journal_size(&self) -> Option<u64> {
        self.journal.as_ref().map(|journal| journal.len() as u64)
    }

    pub(crate) fn create_journal(&mut self) -> Result<(), Error> {
        if self.state != State::Writing {
            return Err(unknown_locking());
        }
        self.journal = Some(Vec::new());
        Ok(())
    }

    pub(crate) fn read_journal(&self, offset: usize, length: usize) -> &[u8] {
        let rest = self
            .journal
            .as_ref()
            .and_then(|journal| journal.get(offset..))
            .unwrap_or_default();
        &rest[..length.min(rest.len())]
    }

    pub(crate) fn write_journal(
        &mut self,
        database: &mut Mounted,
        offset: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        if data == JOURNAL_MAGIC {
            return Err(refusal(
                "a transaction on several databases cannot be atomic: use journal_mode=WAL",
            ));
        }
        // This is how journal_mode=PERSIST ends a journal.
        if offset == 0 && data.iter().all(|byte| *byte == 0) {
            self.commit(database)?;
        }
        let journal = self
            .journal
            .as_mut()
            .filter(|journal| offset <= journal.len() + SECTOR_SIZE_MAX);
        let journal =
            journal.ok_or_else(|| refusal("refused an unexpected write to the journal"))?;
        let end = offset + data.len();
        if let Some(growth) = end.checked_sub(journal.len()) {
            journal
                .try_reserve(growth)
                .map_err(|_| refusal("the transaction does not fit into memory"))?;
            journal.resize(end, 0);
        }
        journal[offset..end].copy_from_slice(data);
        Ok(())
    }

    pub(crate) fn truncate_journal(
        &mut self,
        database: &mut Mounted,
        length: usize,
    ) -> Result<(), Error> {
        self.commit(database)?;
        if let Some(journal) = &mut self.journal {
            journal.truncate(length);
        }
        Ok(())
    }

    pub(crate) fn delete_journal(&mut self, database: &mut Mounted) -> Result<(), Error> {
        self.journal = None;
        if self.state == State::Probing {
            self.state = State::Probed;
        }
        self.commit(database)
    }
}

fn wrong_page_size() -> Error {
    refusal("a replicated database is read and written in pages of 4096 bytes")
}

fn page_number(offset: usize) -> Result<u32, Error> {
    u32::try_from(offset / PAGE_SIZE + 1)
        .map_err(|_| refusal("the offset is beyond the largest database"))
}

/// Where a frame's page is in the WAL.
fn page_offset(frame: usize) -> usize {
    WAL_HEADER_SIZE + frame * FRAME_SIZE + FRAME_HEADER_SIZE
}

fn field(page: &Page, at: usize) -> u32 {
    u32::from_be_bytes(page.as_chunks().0[at / 4])
}

fn set_field(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_be_bytes());
}

fn set_counter(page: &mut Page, counter: u32) {
    set_field(page, CHANGE_COUNTER, counter);
    set_field(page, VALID_FOR, counter);
}
