//! The file that lists the databases whose indexes C dqlite has computed, and no leader has [checked](crate::node::leader::indexes) yet.
//!
//! Log entries show who has written them, but a snapshot of this node's own does not. So the file is updated before each one.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use dq_raft::disk::{self, Disk};

use crate::node::leader::indexes::WrittenByC;

/// Each line has the SQLite version in a database's header, and the database's name in hexadecimal.
const FILE: &str = "dq-written-by-c";

const BYTES_MAX: u64 = 256 << 20;

/// Returns the list, which is empty without the file.
pub(crate) fn read(disk: &impl Disk) -> WrittenByC {
    let bytes = disk.read(FILE, BYTES_MAX).unwrap_or_default();
    let parse = |line: &str| {
        let (version, name) = line.split_once(' ')?;
        let name = HEXLOWER.decode(name.as_bytes()).ok()?;
        Some((Bytes::from(name), version.parse().ok()?))
    };
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(parse).collect()
}

/// Replaces the list. A failure does not hold the snapshot back, which a full disk needs in order to delete its log.
pub(super) fn store(disk: &impl Disk, databases: &WrittenByC) {
    if read(disk) == *databases {
        return;
    }
    let stored = if databases.is_empty() {
        disk.remove(FILE)
    } else {
        let line = |(name, version): (&Bytes, _)| format!("{version} {}\n", HEXLOWER.encode(name));
        let text = String::from_iter(databases.iter().map(line));
        disk::replace(disk, FILE, text.as_bytes())
    };
    if let Err(error) = stored {
        log::warn!("{error}: the next snapshot tries again");
    }
}
