//! The settings of a VFS, and the URI parameters that override them.

use std::sync::Arc;

use dq_server::Node;
use dq_sqlite_vfs::Parameter;
use libsqlite3_sys::SQLITE_CANTOPEN;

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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use = "the options take effect when they are registered"]
pub struct Options {
    pub(crate) reads: Reads,
    pub(crate) is_immediate: bool,
    pub(crate) has_group_commit: bool,
}

impl Options {
    /// Returns the defaults: linearizable reads, deferred transactions, and no group commit.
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
    /// Transactions that only read wait too, unless their connection is read-only.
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
    /// A connection with attached databases always commits alone.
    pub fn group_commit(mut self, on: bool) -> Options {
        self.has_group_commit = on;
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
        let provider = Arc::new(NodeProvider::new(node.readers().clone(), self));
        // SAFETY: the table is a static of the linked SQLite.
        unsafe { dq_sqlite_vfs::register(api_routines()?.cast(), vfs, provider) }
    }

    /// Returns the options of a connection with these URI parameters.
    pub(crate) fn overridden(mut self, parameters: &[Parameter]) -> Result<Options, Error> {
        for Parameter { name, value, flag } in parameters {
            let invalid = |why: String| Error::new(SQLITE_CANTOPEN, format!("{name} {why}"));
            let flag = || flag.ok_or_else(|| invalid(format!("must be 1 or 0, not {value:?}")));
            match name.as_str() {
                "dq_reads" => self.reads = value.parse().map_err(invalid)?,
                "dq_immediate" => self.is_immediate = flag()?,
                "dq_group_commit" => self.has_group_commit = flag()?,
                // As in SQLite, an unknown name does not fail the open, since the program may read the parameter itself.
                _ if name.starts_with("dq_") => log::error!(
                    "the URI parameter {name} is ignored: dq knows dq_reads, dq_immediate and dq_group_commit"
                ),
                _ => {}
            }
        }
        Ok(self)
    }
}
