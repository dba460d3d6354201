//! The files that stand in for replicated databases, for programs that check whether their database exists.
//!
//! Before the program starts, each database gets a small stub in the directory, which SQLite without the extension refuses to open. If
//! the cluster does not respond within 5 s, that process cannot use existing databases that had no stub. A preloaded program cannot
//! read, delete or rename a stub. If another process has copied or renamed one, it is refused.

use crate::{Error, codes};
use dq_client::internals::pages::{PageClient, Reads};
use dq_client::{Config, NodeStore, Rights};
use dq_wire::sqlite_header;
use nix::libc;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// Not empty, so that a SQLite without this VFS refuses the file instead of starting a database in it. A stub that
/// dq 0.1 has stored ends here, without a name.
const NOTICE: &str = "This database is replicated by dq. Open it with libdq_sqlite.so.\n\
    This file holds no data: copying it is not a backup, and deleting it deletes nothing.\n";

/// What precedes the name of the database, after the notice.
const LABEL: &str = "Database: ";

/// The flag with which dq itself reads a stub, and which the preloaded library lets pass. It has no effect on `open`.
pub const OWN_READ: i32 = libc::O_ASYNC;

/// Returns the size of the stub of a database whose name has this length.
pub const fn size(name_length: usize) -> usize {
    NOTICE.len() + LABEL.len() + name_length + 1
}

/// How the names of dq's own databases begin. They get no files.
const HIDDEN: &str = ".dq-";

/// Returns the file names of the databases whose names start with `prefix`. `rights` are those of the client.
///
/// # Errors
/// There is no leader, it cannot list databases, or it refuses the client.
pub fn list(
    config: Config,
    nodes: impl NodeStore + 'static,
    rights: &Rights,
    prefix: &str,
    reads: Reads,
) -> dq_client::Result<Vec<String>> {
    let names = if reads == Reads::Local {
        PageClient::new(config, nodes).local_database_names()?
    } else {
        // A new leader lists only what it has applied so far. A read of any database waits until it has caught up.
        let readable = rights.databases().next().unwrap_or(HIDDEN.as_bytes());
        let pool = config.connect_named(nodes, readable)?;
        pool.query("PRAGMA schema_version", (), |_| Ok(()))?;
        pool.cluster().database_names()?
    };
    Ok(names
        .iter()
        .filter_map(|name| str::from_utf8(name).ok()?.strip_prefix(prefix))
        .filter(|name| !matches!(*name, "" | "." | ".."))
        .filter(|name| name.len() <= 255 && !name.contains('/') && !name.starts_with(HIDDEN))
        .map(str::to_owned)
        .collect())
}

/// Makes `path` the stub of `database` if it is missing, empty or a stub without a name. Root gives its stubs to the
/// directory's owner.
///
/// # Errors
/// The file cannot be written.
pub fn create(path: &Path, database: &str) -> io::Result<()> {
    let start = start_of(path);
    if start.is_empty() || start == NOTICE.as_bytes() {
        let mut options = OpenOptions::new();
        // Processes that race here write the same bytes. `read` keeps a file safe that only seemed empty.
        options.read(true).write(true).create(true).truncate(false);
        let text = format!("{NOTICE}{LABEL}{database}\n");
        options.open(path)?.write_all(text.as_bytes())?;
    }
    if nix::unistd::geteuid().is_root() {
        // Most programs can use the stub either way.
        let _ = hand_over(path);
    }
    Ok(())
}

/// Lets the directory's owner write to a stub of root's, and its group if that may write to the directory. Programs that
/// drop their privileges check this, and would turn read-only.
fn hand_over(path: &Path) -> io::Result<()> {
    let directory = path.with_file_name(".").metadata()?;
    // The directory's owner must not gain another file by putting it, or a link to it, in the stub's place.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | OWN_READ;
    let mut file = File::options().read(true).custom_flags(flags).open(path)?;
    let (stub, mut start) = (file.metadata()?, [0; NOTICE.len()]);
    file.read_exact(&mut start)?;
    if stub.uid() == 0 && stub.nlink() == 1 && start == NOTICE.as_bytes() {
        let group = directory.mode() & 0o020;
        file.set_permissions(Permissions::from_mode(stub.mode() | group | group << 1))?;
        fchown(file, Some(directory.uid()), Some(directory.gid()))?;
    }
    Ok(())
}

/// Fails if opening `database` through `path` would show other data than the program expects there. Otherwise
/// returns whether `path` is already its stub.
pub(crate) fn check(path: &Path, database: &str) -> Result<bool, Error> {
    let start = start_of(path);
    let text = String::from_utf8_lossy(&start);
    let named = text
        .strip_prefix(NOTICE)
        .and_then(|rest| rest.strip_prefix(LABEL)?.strip_suffix('\n'));
    let message = match named {
        Some(named) if named != database => format!(
            "{} is the stub of database {named:?}, not of {database:?}. Renaming or copying a stub moves no data: \
             use `dq-server backup` and `restore` for that, and delete this file to open {database:?}",
            path.display()
        ),
        None if start.starts_with(sqlite_header::MAGIC) => not_replicated(path),
        _ => return Ok(named.is_some()),
    };
    Err(Error::new(codes::CANTOPEN, message))
}

/// Returns whether `path` is a stub.
pub fn is_stub(path: &Path) -> bool {
    start_of(path).starts_with(NOTICE.as_bytes())
}

/// Returns whether `path` is an ordinary SQLite file.
pub fn is_ordinary_database(path: &Path) -> bool {
    // The smallest database has one page of this size. The check also spares the program's lock files.
    let is_large = path.metadata().is_ok_and(|file| file.len() >= 512);
    is_large && start_of(path).starts_with(sqlite_header::MAGIC)
}

/// Returns the ordinary SQLite files directly in `directory`, sorted. It opens and closes them, which releases any
/// locks that this process has on them.
///
/// # Errors
/// The directory cannot be read.
pub fn ordinary_databases(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if is_ordinary_database(&path) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the message about an ordinary SQLite file among the stubs.
fn not_replicated(path: &Path) -> String {
    format!(
        "{} is an ordinary SQLite file, which is not replicated: adopt it with `dq-server exec --import`. \
         A program with its own copy of SQLite needs `dq-server exec --mount`",
        path.display()
    )
}

/// Returns enough of a file to hold any stub, or nothing if it cannot be read.
fn start_of(path: &Path) -> Vec<u8> {
    let mut start = Vec::with_capacity(4096);
    // Opening a FIFO would block.
    if path.is_file() {
        let file = File::options().read(true).custom_flags(OWN_READ).open(path);
        // A file that cannot be read counts as empty.
        let _ = file.and_then(|file| file.take(4096).read_to_end(&mut start));
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stub_without_a_name_opens_and_gains_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        fs::write(&path, NOTICE).unwrap();
        check(&path, "db").unwrap();
        create(&path, "db").unwrap();
        create(&path, "other").unwrap();
        check(&path, "db").unwrap();
        assert_eq!(check(&path, "other").unwrap_err().code, 14);
    }
}
