//! One SQLite connection: turns its file locks, reads and writes into transactions. Knows nothing of FUSE.
//!
//! Every connection starts in WAL mode, because its WAL exists. It leaves that mode by deleting the WAL.

use dq_sqlite_vfs::{Error, Mounted, PAGE_SIZE, Source};
use dq_wire::codes::IOERR_LOCK;
use dq_wire::wal::WAL_HEADER_SIZE;

use crate::inode::Part;
use crate::rollback::Rollback;
use crate::shared_memory::{self, Header};

// The bytes that SQLite locks in a database.
pub(crate) const PENDING: u64 = 1 << 30;
const RESERVED: u64 = PENDING + 1;
pub(crate) const SHARED: u64 = PENDING + 2;
// Those in a WAL index.
const WRITER: u64 = 120;
const CHECKPOINTER: u64 = 121;
const FIRST_READER: u64 = 123;
const LAST_READER: u64 = 127;
const IN_USE: u64 = 128;

/// The size of the header, which SQLite reads without a lock when it opens a database.
pub(crate) const DATABASE_HEADER_SIZE: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    Shared,
    Exclusive,
    None,
}

#[derive(Debug)]
pub(crate) enum Failure {
    /// SQLite passes it on to the program.
    Reported(Error),
    /// SQLite would ignore it, and acknowledge a transaction that may be lost.
    Fatal(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Reported(error)
    }
}

pub(crate) fn refusal(message: &str) -> Error {
    Error::new(IOERR_LOCK, message)
}

pub(crate) fn unknown_locking() -> Error {
    refusal(
        "refused a connection that does not lock for each transaction: remove locking_mode=EXCLUSIVE, nolock, \
             immutable or a VFS other than unix from its settings",
    )
}

pub(crate) struct Connection {
    database: Mounted,
    /// `None` in WAL mode.
    rollback: Option<Rollback>,
    read_slot: Option<u64>,
    is_writing: bool,
    is_checkpointing: bool,
    /// Whether SQLite has finished opening the WAL index.
    pub(crate) uses_index: bool,
    /// Whether SQLite has held the write lock in this snapshot, and so maintains the header of the WAL index itself.
    has_written: bool,
}

impl Connection {
    pub(crate) fn new(source: Box<dyn Source>) -> Connection {
        Connection {
            database: Mounted::new(source),
            rollback: None,
            read_slot: None,
            is_writing: false,
            is_checkpointing: false,
            uses_index: false,
            has_written: false,
        }
    }

    /// The header that SQLite must find in its WAL index, unless it maintains that itself at the moment.
    pub(crate) fn header(&mut self) -> Option<Header> {
        (!self.has_written && self.rollback.is_none()).then(|| self.database.header())
    }

    /// The size of a file, if it exists.
    pub(crate) fn size(&self, part: Part) -> Option<u64> {
        match (part, &self.rollback) {
            (Part::Database, None) => {
                Some(u64::from(self.database.page_count()) * PAGE_SIZE as u64)
            }
            (Part::Database, Some(rollback)) => Some(rollback.size(&self.database)),
            (Part::Journal, Some(rollback)) => rollback.journal_size(),
            // SQLite takes an empty file for a missing one.
            (Part::Wal, None) => Some(WAL_HEADER_SIZE as u64),
            (Part::Index, None) => Some(shared_memory::SIZE),
            _ => None,
        }
    }

    pub(crate) fn lock(&mut self, part: Part, start: u64, lock: Lock) -> Result<(), Failure> {
        let database = &mut self.database;
        match (part, &mut self.rollback, start, lock) {
            (Part::Index, None, ..) => self.lock_index(start, lock)?,
            // In the normal locking mode, SQLite takes this lock only to close the WAL.
            (Part::Database, None, _, Lock::Exclusive) if self.read_slot.is_some() => {
                return Err(unknown_locking().into());
            }
            // The checkpoint that follows takes no lock of its own.
            (Part::Database, None, PENDING..=SHARED, Lock::Exclusive) => database.checkpoint(),
            (Part::Database, Some(rollback), SHARED, Lock::Shared) => {
                rollback.lock_shared(database)?
            }
            (Part::Database, Some(rollback), RESERVED, Lock::Exclusive) => {
                rollback.lock_reserved(database)?
            }
            (Part::Database, Some(rollback), 0, Lock::None) => {
                rollback.unlock(database)?;
                self.rollback.take_if(|rollback| rollback.returns_to_wal);
            }
            (Part::Database, _, PENDING..=SHARED, _) | (.., Lock::None) => {}
            _ => return Err(unknown_locking().into()),
        }
        Ok(())
    }

    fn lock_index(&mut self, start: u64, lock: Lock) -> Result<(), Failure> {
        match (start, lock) {
            (FIRST_READER..=LAST_READER, Lock::Shared) => {
                self.database.keep_frames();
                self.database.lock_read()?;
                self.read_slot = Some(start);
            }
            (_, Lock::None) if self.read_slot == Some(start) => {
                self.read_slot = None;
                self.database.unlock_read();
            }
            (IN_USE, Lock::Shared) => self.uses_index = true,
            (CHECKPOINTER, _) => {
                self.is_checkpointing = lock == Lock::Exclusive;
                self.database.checkpoint();
            }
            // A checkpoint has nothing to do.
            (WRITER, _) if self.is_checkpointing => {}
            (WRITER, Lock::Exclusive) if !self.is_writing => {
                if self.read_slot.is_some() {
                    self.database.lock_write()?;
                } else {
                    // With SQLITE_ENABLE_SETLK_TIMEOUT, this lock precedes the read lock.
                    self.database.begin()?;
                    let locked = self.database.lock_write();
                    self.database.unlock_read();
                    locked?;
                }
                self.is_writing = true;
            }
            (WRITER, Lock::None) if self.is_writing => {
                self.is_writing = false;
                self.database.unlock_write().map_err(Failure::Fatal)?;
            }
            // The other locks protect the WAL index, which is private.
            (WRITER..=LAST_READER, _) | (_, Lock::None) => {}
            _ => return Err(unknown_locking().into()),
        }
        if self.is_writing == self.read_slot.is_some() {
            self.has_written = self.is_writing;
        }
        Ok(())
    }

    /// Ends the transaction of a process that has closed the file, or died.
    pub(crate) fn abandon(&mut self) {
        self.database.checkpoint();
        if let Some(rollback) = &mut self.rollback {
            rollback.abandon(&mut self.database);
        } else if self.is_writing || self.read_slot.is_some() {
            self.database.abandon_write();
            self.database.unlock_read();
            (self.read_slot, self.is_writing, self.has_written) = (None, false, false);
        }
    }

    pub(crate) fn read(
        &mut self,
        part: Part,
        offset: usize,
        length: usize,
    ) -> Result<Vec<u8>, Error> {
        let mut data = vec![0; length];
        let may_read = self.read_slot.is_some() || offset + length <= DATABASE_HEADER_SIZE;
        let is_found = match (part, &mut self.rollback) {
            (Part::Database, None) if may_read => self.database.read(offset as u64, &mut data)?,
            (Part::Wal, None) => self.database.read_wal(offset, &mut data)?,
            (Part::Database, Some(rollback)) => {
                rollback.read(&mut self.database, offset, &mut data)?
            }
            (Part::Journal, Some(rollback)) => {
                return Ok(rollback.read_journal(offset, length).to_vec());
            }
            _ => return Err(unknown_locking()),
        };
        Ok(if is_found { data } else { Vec::new() })
    }

    pub(crate) fn write(&mut self, part: Part, offset: usize, data: &[u8]) -> Result<(), Error> {
        match (part, &mut self.rollback) {
            (Part::Wal, None) if self.is_writing => self.database.write_wal(offset, data),
            (Part::Database, Some(rollback)) => rollback.write(&mut self.database, offset, data),
            (Part::Journal, Some(rollback)) => {
                rollback.write_journal(&mut self.database, offset, data)
            }
            _ => Err(unknown_locking()),
        }
    }

    pub(crate) fn sync(&mut self, part: Part) -> Result<(), Error> {
        match (part, &mut self.rollback) {
            (Part::Database, Some(rollback)) => rollback.commit(&mut self.database),
            _ => Ok(()),
        }
    }

    pub(crate) fn truncate(&mut self, part: Part, length: usize) -> Result<(), Error> {
        match (part, &mut self.rollback) {
            (Part::Journal, Some(rollback)) => {
                rollback.truncate_journal(&mut self.database, length)
            }
            // A commit states the size of the database.
            _ => Ok(()),
        }
    }

    pub(crate) fn create(&mut self, part: Part) -> Result<(), Error> {
        match (part, &mut self.rollback) {
            (Part::Journal, Some(rollback)) => rollback.create_journal(),
            _ => Err(unknown_locking()),
        }
    }

    pub(crate) fn delete(&mut self, part: Part) -> Result<(), Error> {
        match (part, &mut self.rollback) {
            (Part::Journal, Some(rollback)) => rollback.delete_journal(&mut self.database)?,
            (Part::Wal, None) if self.read_slot.is_none() && !self.is_writing => {
                self.database.checkpoint();
                self.rollback = Some(Rollback::new())
            }
            (Part::Index, None) => {}
            _ => {
                return Err(refusal(
                    "refused to delete a file that a connection is using",
                ));
            }
        }
        Ok(())
    }
}
