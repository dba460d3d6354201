//! The settings of a VFS.

use std::sync::Arc;
use std::time::Duration;

use dq_server::Node;

use crate::source::NodeProvider;
use crate::{Error, Reads, api_routines};

/// The settings of every connection that is opened through a VFS. A parameter in a connection's URI overrides them.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
/// # let node = dq_server::Node::builder(dir.path()).address(address).start()?;
/// use dq_sqlite::{Options, Reads};
///
/// Options::new().group_commit(true).immediate(true).reads(Reads::Local).register(&node)?;
/// let writer = rusqlite::Connection::open("file:notes?vfs=dq")?;
/// let current = rusqlite::Connection::open("file:notes?vfs=dq&mode=ro&dq_reads=linearizable")?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "the options take effect when they are registered"]
pub struct Options {
    pub(crate) reads: Reads,
    pub(crate) is_immediate: bool,
    pub(crate) has_group_commit: bool,
    pub(crate) is_returning_strict: bool,
    pub(crate) timeout: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            reads: Reads::default(),
            is_immediate: false,
            has_group_commit: false,
            is_returning_strict: true,
            timeout: Duration::from_secs(30),
        }
    }
}

impl Options {
    /// Returns the defaults: linearizable reads, deferred transactions, no group commit, strict `RETURNING`, and a timeout of 30 s.
    pub fn new() -> Options {
        Options::default()
    }

    /// Chooses which version a read starts from. The URI parameter is `dq_reads`.
    ///
    /// With [`Reads::Local`], reads take this node's version without asking the leader, so they can miss the latest writes
    /// of other instances. `COMMIT` then also waits until this node has applied the transaction.
    pub fn reads(mut self, reads: Reads) -> Options {
        self.reads = reads;
        self
    }

    /// Makes every `BEGIN` take the write lock at its first read. The URI parameter is `dq_immediate`.
    ///
    /// A transaction that reads and then writes will wait for other writers instead of failing with `SQLITE_BUSY`.
    /// Transactions that only read wait too, and hold the lock, unless their connection was opened read-only or has set
    /// `PRAGMA query_only`.
    pub fn immediate(mut self, on: bool) -> Options {
        self.is_immediate = on;
        self
    }

    /// Lets the waiting writers of this process run one after another, and commit together. The URI parameter is
    /// `dq_group_commit`.
    ///
    /// `COMMIT` still returns only once a quorum has the transaction on disk. But a transaction that holds the write lock
    /// can read this process's commits before they are durable. If a fault loses those, it has seen rows that never
    /// existed, and its `COMMIT` fails, normally with [`NOT_DONE`](crate::NOT_DONE). SQLite allows no such error for a transaction
    /// that only reads and has the lock because of [`Options::immediate`], so run those on a read-only connection.
    ///
    /// Inside a transaction, read through that transaction's own connection. A read through another connection of the driver is correct, but
    /// has to wait for the pending commits. A read through `Node::reader` or another process misses them, so writing its result back can undo an update.
    /// Reads without the lock never see a pending commit, unless their connection still has a query open that began under the lock.
    ///
    /// A group has at most one transaction of each connection, so a pool of one writer gains nothing. A connection with attached databases always commits alone.
    pub fn group_commit(mut self, on: bool) -> Options {
        self.has_group_commit = on;
        self
    }

    /// Refuses a statement with `RETURNING` outside a transaction, with code 3 (`SQLITE_PERM`), and logs what to write
    /// instead. This is on by default.
    ///
    /// SQLite returns its rows before it commits. sqlx's `fetch_one`, rusqlite's `query_row` and Diesel's `get_result`
    /// then ignore a commit that fails, so after a fault they report a row that was never stored. Fetching all rows is
    /// safe, but is refused too, because dq cannot know in advance that the caller will.
    ///
    /// If this is off, a commit whose error the driver would ignore waits for its outcome without a time limit, unless it is part of
    /// a [group](Options::group_commit). If it fails, dq ends the process with status 1, and says why on standard error.
    pub fn strict_returning(mut self, on: bool) -> Options {
        self.is_returning_strict = on;
        self
    }

    /// Sets how long a statement waits for the cluster before it fails. The default is 30 s.
    ///
    /// It limits each wait: for a read to be confirmed, for a leader, and for a commit. The time for which another writer
    /// holds the lock counts towards the connection's busy timeout instead. A commit that runs out of time can fail with
    /// [`OUTCOME_UNKNOWN`](crate::OUTCOME_UNKNOWN), so allow a few seconds for a failover. A commit gets half a second more for each megabyte.
    /// An interrupt does not end these waits.
    pub fn timeout(mut self, timeout: Duration) -> Options {
        // `Duration::MAX` cannot be added to a time.
        self.timeout = timeout.min(Duration::from_secs(u32::MAX.into()));
        self
    }

    /// Like [`register`](crate::register), with these options.
    ///
    /// # Errors
    /// As that function.
    pub fn register(self, node: &Node) -> Result<(), Error> {
        self.register_as(node, "dq")
    }

    /// Like [`register_as`](crate::register_as), with these options.
    ///
    /// # Errors
    /// As that function.
    pub fn register_as(self, node: &Node, vfs: &str) -> Result<(), Error> {
        let provider = Arc::new(NodeProvider::new(node, self));
        // SAFETY: the table is a static of the linked SQLite.
        unsafe { dq_sqlite_vfs::register(api_routines()?.cast(), vfs, provider) }
    }
}
