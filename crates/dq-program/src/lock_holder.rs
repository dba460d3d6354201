//! Names the process that has locked a data directory.

use std::path::Path;

use dq_raft::OpenError;
use dq_wire::disk::names::LOCK_FILE;

/// Returns the error for a directory that cannot be opened, with the process that uses it, if that is the cause.
pub(crate) fn locked(error: &OpenError, dir: &Path) -> String {
    let path = dir.display();
    match (error, holder(dir)) {
        (OpenError::Locked, Some(process)) => format!(
            "{error}: {path}/{LOCK_FILE} is locked by process {process}: stop that node first"
        ),
        (OpenError::Locked, None) => format!("{error}: {path}: stop the node there first"),
        _ => error.to_string(),
    }
}

/// Returns the process that has locked a directory, if the system reveals it.
#[cfg(not(target_os = "linux"))]
pub(crate) fn holder(_: &Path) -> Option<u32> {
    None
}

/// Returns the process that has locked a directory, if the system reveals it.
#[cfg(target_os = "linux")]
pub(crate) fn holder(dir: &Path) -> Option<u32> {
    use nix::sys::stat::{major, minor, stat};

    let lock = stat(&dir.join(LOCK_FILE)).ok()?;
    let file = format!(
        "{:02x}:{:02x}:{}",
        major(lock.st_dev),
        minor(lock.st_dev),
        lock.st_ino
    );
    let process_in = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            [_, "FLOCK", _, _, process, of, ..] if of == file => process.parse().ok(),
            _ => None,
        }
    };
    // The kernel resumes each read at a position in its list, and so skips a line if another lock is released meanwhile.
    (0..5).find_map(|_| {
        let locks = std::fs::read_to_string("/proc/locks").ok()?;
        locks.lines().find_map(process_in)
    })
}
