//! The contents of a node's database, normalised so that C dqlite and dq can be compared.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::program::Run;
use dq_client::internals::DatabaseFile;

/// Returns a database's pages from a node's dump, or `None` if there is no such database. A dump from C dqlite 1.11.1
/// includes a WAL, which is first checkpointed with the `sqlite3` shell.
///
/// # Panics
/// If a temporary directory cannot be created or `sqlite3` cannot be started.
pub fn pages(files: &[DatabaseFile]) -> Option<Vec<u8>> {
    let main = files.first()?;
    let log = files.iter().skip(1).find(|file| !file.data.is_empty());
    let Some(log) = log else {
        return (!main.data.is_empty()).then(|| main.data.clone());
    };
    let dir = tempfile::tempdir().expect("a directory can be made");
    let path = dir.path().join("database");
    fs::write(&path, &main.data).expect("it can be written");
    fs::write(dir.path().join("database-wal"), &log.data).expect("it can be written");
    sqlite3(&path, "PRAGMA wal_checkpoint(TRUNCATE)");
    Some(fs::read(&path).expect("it is there"))
}

/// Returns the result of `PRAGMA integrity_check` in the sqlite3 program.
pub(super) fn integrity(database: &[u8]) -> String {
    let dir = tempfile::tempdir().expect("a directory can be made");
    let path = dir.path().join("database");
    fs::write(&path, database).expect("it can be written");
    sqlite3(&path, "PRAGMA integrity_check")
}

fn sqlite3(path: &Path, sql: &str) -> String {
    let (_, text) = Command::new("sqlite3").arg(path).arg(sql).outcome();
    text.trim().to_owned()
}
