//! The versions of SQLite that a data directory's node has run with.
//!
//! A header that dq 0.11 has written names its SQLite, but not whether that was a node's or an application's own. Only an index
//! that a node has written may be [rebuilt](crate::node::leader::indexes), so such a header counts only if this file has its version.

use dq_raft::disk::{self, Disk};

/// One number on each line, as `sqlite3_libversion_number` returns it.
const FILE: &str = "dq-sqlite-versions";

const BYTES_MAX: u64 = 64 << 10;

/// Returns the recorded versions. Without the file, no index is rebuilt, so no error stops a start.
pub(super) fn read(disk: &impl Disk) -> Vec<u32> {
    let bytes = disk.read(FILE, BYTES_MAX).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(|it| it.parse().ok()).collect()
}

/// Adds this process's version.
pub(super) fn record(disk: &impl Disk) {
    let (mut versions, own) = (read(disk), dq_vfs::sqlite_version());
    if versions.contains(&own) {
        return;
    }
    versions.push(own);
    let text = String::from_iter(versions.iter().map(|it| format!("{it}\n")));
    if let Err(error) = disk::replace(disk, FILE, text.as_bytes()) {
        log::warn!("{error}: the next start tries again");
    }
}
