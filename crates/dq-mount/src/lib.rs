//! A FUSE file system that presents replicated databases as SQLite files. The crate is empty except on Linux.
//!
//! The connections of one process share the locks of an inode, so the kernel would not see all their transactions
//! begin. A database is therefore a symbolic link that has a new target each time it is read:
//!
//! ```text
//! app.db -> .dq-17/app.db      a view: one connection's database, with its own -wal, -shm and -journal
//! .dq-copy/app.db              a snapshot, so that an archive of the directory has the data
//! notes.txt                    any other file is passed through to the directory underneath
//! ```
//!
//! SQLite resolves links before it names its other files, so each connection gets a private WAL, as in
//! `dq-sqlite-vfs`, whose transaction logic runs here too. A read lock pins the latest version, and the call that
//! completes a commit returns once a quorum has stored it.
//!
//! The mount fails closed. It refuses writes and locking modes in which it could miss a commit, and refuses SQLite on
//! files that are not replicated. If a commit fails, it ends the program, unless a disk is full and SQLite can report that.
//! A database that the credentials may not write is a read-only file.
//!
//! # Limits
//!
//! `docs/SQLITE-API.md` has the main ones. In addition:
//!
//! - A full disk and a failed read stay ordinary errors. After those, a driver can miss the error of a statement with
//!   `RETURNING`, as on a file. JDBC loses track of its transaction after any error, so a program that uses it is ended instead of
//!   storing that connection's next commit.
//! - Without root, only the user who runs `exec` can enter the directory.
//! - `VACUUM INTO` a file in the directory is refused, and so is reading a database in a subdirectory.
//! - Without a usual extension in its name, simultaneous opens of a new database can fail.
//! - Writers take turns. The busy timeout only runs while the queue stands still, so a writer can wait longer than that.
//!   A read straight after "database is locked" can wait for up to 1 s.
//! - `SQLITE_OPEN_NOFOLLOW` is refused, and so is a transaction that writes to several databases with journal files.
//! - With `synchronous=OFF` and the journal mode MEMORY or OFF, switching to exclusive locking in the middle of a
//!   transaction is noticed only at the close, and loses those commits.
//! - An absent or empty file with a usual database extension looks like a link, and needs the cluster.
//! - Databases belong to the owner of the directory. `chmod` and `chown` take effect in this directory, but give no access to anyone who
//!   may not write to it. They are kept in the file `.dq-access` underneath the mount. A database follows the directory to another owner.
//! - `cache=shared` and URI parameters for dq have no effect.
//! - No file can be created beside a database's resolved path. A symbolic link of your own that leads out of the directory is
//!   followed, and its target is not replicated.
//! - The kernel caches closed views until it needs the memory. The mount does not invalidate their names, because that
//!   waits for the directory's lock, which a program holds until the mount replies: killed at that moment, `exec` might
//!   never exit. It would also break `getcwd` in a database's resolved directory.
//! - The list of databases and their sizes can be a second old. Without `--prefix`, it includes every application's.

#![cfg(target_os = "linux")]

mod access;
mod archives;
mod blocking;
mod cluster;
mod connection;
mod copies;
mod driver;
mod filesystem;
#[doc(hidden)]
pub mod handles;
mod inode;
#[doc(hidden)]
pub mod local;
mod local_locks;
mod lock_reaper;
mod mount;
#[doc(hidden)]
pub mod reply;
mod rollback;
mod shared_memory;
mod source;
mod tree;
mod view;

#[doc(hidden)]
pub use access::RECORD as ACCESS_RECORD;
pub use copies::is_copy;
pub use mount::{Mount, Options, Supervisor, clean_up};
pub use mount::{REQUIREMENTS, config, mounts};

/// A request is served by the thread that receives it, unless too many are waiting for the cluster.
const THREADS: usize = 32;

type Result<T, E = fuser::Errno> = std::result::Result<T, E>;
