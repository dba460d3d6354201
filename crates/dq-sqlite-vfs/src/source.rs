//! What the VFS needs from a cluster.

use crate::{CommitPages, PAGE_SIZE, Reads, VersionId};
use dq_client::internals::pages::PageError;
use std::fmt;
use std::path::Path;
use std::time::Duration;

/// The version that a read transaction sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pinned {
    /// The pinned version.
    pub version: VersionId,
    /// False if this version may not descend from the one that the source pinned or committed
    /// before. The database may then have been replaced, so an equal schema cookie proves nothing.
    pub is_descendant: bool,
}

/// A failure, with the code that SQLite reports for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Error {
    /// An extended SQLite result code.
    pub code: i32,
    /// The reason, for `PRAGMA dq_error` and SQLite's log.
    pub message: String,
}

impl Error {
    /// Creates an error.
    #[doc(hidden)]
    pub fn new(code: i32, message: impl Into<String>) -> Error {
        Error {
            code,
            message: message.into(),
        }
    }
}

pub(crate) fn convert(error: PageError) -> Error {
    Error::new(error.code, error.message)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (code {})", self.message, self.code)
    }
}

impl std::error::Error for Error {}

/// One SQLite connection's access to one replicated database.
pub trait Source: Send {
    /// The data directory of the node that runs in this process, if one does. Large transactions spill there first.
    fn node_directory(&self) -> Option<&Path> {
        None
    }

    /// Says whether the connection has attached databases. Called before it asks for the lock.
    fn set_has_attached(&mut self, _has_attached: bool) {}

    /// Starts a read transaction on the latest committed version. Retries through a failover, up to
    /// a timeout.
    fn pin(&mut self) -> Result<Pinned, Error>;

    /// Whether SQLite has to read the pages of the version again, even if it has cached them. Called once after each pin.
    fn must_reread(&mut self) -> bool {
        false
    }

    /// Queues for the write lock, and once it is granted pins the latest version. Called without a
    /// pin. Returns `None` if the lock was not granted within `wait`; the position in the queue is
    /// then kept for the next call, until [`unlock`](Self::unlock) or [`release`](Self::release).
    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error>;

    /// Takes the write lock without queueing. Called with a pin, which stays either way. `base` is
    /// the pinned version, or the last commit under this pin. Fails with 5 if the lock is held, and
    /// with 517 if `base` is not the latest version.
    fn upgrade(&mut self, base: VersionId) -> Result<(), Error>;

    /// Reads a page, numbered from 1, of the pinned version. A commit may or may not move the pin, so
    /// the pages that it wrote must not be read. SQLite finds them in its WAL until the read transaction ends.
    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error>;

    /// Commits, and gives up the lock whatever the result. `pages` is ascending and not empty. It
    /// holds every page above the size of `base` except the lock-byte page, and none above
    /// `page_count`.
    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error>;

    /// Whether a `COMMIT` that was not done leaves its transaction open, and reports `SQLITE_BUSY`.
    /// Some drivers never notice that SQLite has rolled back.
    fn keeps_failed_commit_open(&self) -> bool {
        true
    }

    /// Reports why a transaction could not begin. Most drivers show only "disk I/O error".
    fn begin_failed(&self, _error: &Error) {}

    /// Reports that this error has cost the connection its trace callback.
    fn trace_replaced(&self, _error: &Error) {}

    /// Decides on a statement that would return rows before it commits. Called before it takes the lock, perhaps twice,
    /// with `?` in place of its literals.
    fn allow_returning(&self, _sql: &str) -> Result<(), Error> {
        Ok(())
    }

    /// Reports a commit that has failed, here or before it got here. Some drivers ignore its result.
    fn commit_failed(&self, _error: &Error) {}

    /// Like [`unlock`](Self::unlock), at the end of a write transaction that has changed nothing. Fails if that
    /// transaction has read changes that were then lost, which fails its `COMMIT`.
    fn end_unchanged(&mut self) -> Result<(), Error> {
        self.unlock();
        Ok(())
    }

    /// Follows [`end_unchanged`](Self::end_unchanged) if the transaction commits. Fails unless its version is known to
    /// have been the latest. A rollback does not wait for that.
    fn confirm_unchanged(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Gives up the lock or the position in the queue, if any, and keeps the pin.
    fn unlock(&mut self);

    /// Gives up the pin, the lock and the position in the queue, if any.
    fn release(&mut self);
}

/// What a connection's URI has set, to override the provider's defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Parameters {
    /// `dq_reads`
    pub reads: Option<Reads>,
    /// `dq_immediate`
    pub is_immediate: Option<bool>,
    /// `dq_group_commit`
    pub has_group_commit: Option<bool>,
}

/// Creates the sources of a VFS.
pub trait Provider: Send + Sync + 'static {
    /// Returns a source for a new connection to `database`. The source should connect lazily.
    fn open(&self, database: &str, parameters: Parameters) -> Result<Box<dyn Source>, Error>;

    /// Whether the URI parameter `dq_group_commit` has any effect.
    fn supports_group_commit(&self) -> bool {
        false
    }

    /// The default of the URI parameter `dq_immediate`: whether every explicit transaction takes the
    /// write lock at its first read.
    fn is_immediate(&self) -> bool {
        false
    }

    /// What precedes the name of a file in the name of its database.
    fn prefix(&self) -> &str {
        ""
    }

    /// Reports why a file was not opened. There is no connection yet that could be asked.
    fn refused(&self, _error: &Error) {}

    /// Reports a URI parameter that has no effect.
    fn ignored(&self, _message: &str) {}
}
