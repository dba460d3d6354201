//! Locks a node's data directory and determines the node's id before it starts.

use std::path::Path;
use std::time::Duration;

use dq_raft::log::identity;
use dq_raft::log::recover::analyze;
use dq_raft::{DataDir, FsDisk, OpenError, RecoverOptions};

use super::error::StartError;
use crate::io::disk::directory;
use crate::io::sys::clock;

/// The size of the in-memory log cache, in bytes. Older entries are only on disk.
pub(crate) const LOG_BYTES_MAX: u64 = 16 << 20;

/// How many bytes of log before the snapshot are loaded at startup, so that a leader need not send a snapshot to every
/// follower that lags slightly.
const TRAILING_BYTES_MAX: u64 = 64 << 20;

/// Number of attempts to lock a directory, and the pause between them.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Returns the recovery options for startup.
pub(crate) fn options(auto_recovery: bool) -> RecoverOptions {
    RecoverOptions {
        auto_recovery,
        trailing_bytes_max: TRAILING_BYTES_MAX,
        now_nanos: clock::wall_nanos(),
        ..RecoverOptions::default()
    }
}

/// Locks the directory. A node that has just been stopped may hold it for another moment.
pub(crate) fn open(path: &Path) -> Result<DataDir<FsDisk>, StartError> {
    let mut opened = directory::open(path);
    for _ in 0..LOCK_ATTEMPTS {
        if !matches!(opened, Err(OpenError::Locked)) {
            break;
        }
        std::thread::sleep(LOCK_PAUSE);
        opened = directory::open(path);
    }
    if matches!(opened, Err(OpenError::Locked)) {
        // The error cannot carry the path, because programs match this variant.
        log::error!("another node has locked the directory {}", path.display());
    }
    opened.map_err(StartError::directory)
}

/// Returns the id stored in a data directory, or a new random one if the directory is empty or does not exist.
pub(crate) fn id_in(path: &Path) -> Result<u64, StartError> {
    if !path.exists() {
        return Ok(fresh_id());
    }
    let disk = directory::look(path).map_err(StartError::directory)?;
    if let Some(id) = identity::read(&disk).map_err(StartError::disk)? {
        return Ok(id);
    }
    let options = RecoverOptions {
        trailing_bytes_max: 0,
        ..RecoverOptions::default()
    };
    let recovered = analyze(&disk, &options)?.recovered;
    match identity::configuration(&recovered).map(|configuration| configuration.servers) {
        None => Ok(fresh_id()),
        Some(servers) if servers.len() == 1 => Ok(servers[0].id),
        Some(servers) => Err(StartError::Foreign(format!(
            "this directory does not record which of its {} members it belongs to (C dqlite never does): \
             pass --id on the first start",
            servers.len()
        ))),
    }
}

/// Returns an id that no other node is likely to have: 32 bits, never 0 or 1.
fn fresh_id() -> u64 {
    2 + dq_os::random() % (u64::from(u32::MAX) - 1)
}
