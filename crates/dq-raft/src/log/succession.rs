//! Forced recovery, and the marker files that prevent split brain afterwards.
//!
//! A forced recovery gives a new membership to a cluster that has lost quorum. The members it leaves out may still be
//! running, or may come back and form a quorum of their own, and nothing in Raft stops them. Similarly, a node that
//! lost its directory may bootstrap a cluster of its own if it starts before the others. C dqlite ignores these files.
//!
//! `proto-spec/identity.md` has the rules.

mod forced;

use dq_wire::disk::names::{FileName, PAGE_FILE};

use super::identity::CLUSTER_FILE;
use super::lost::LOST_LOG_FILE;
use super::synced::SYNCED_FILE;
use crate::disk::{self, Disk, DiskError, Listed};
pub use forced::{affected_addresses, earlier_addresses, replace_members};

/// The file that fences a directory off. It holds the reason why no node may start there.
pub const ENDED_FILE: &str = "dq-ended";

/// An intent marker that exists while the log is being set aside, so that the next start finishes the job after a
/// crash. In a directory of an earlier release, it may date from while the node was running.
pub(super) const RENEW_FILE: &str = "dq-renew";

/// Reads a small text file, replacing invalid UTF-8. Returns `None` if it does not exist.
fn read<D: Disk>(disk: &D, name: &str) -> Result<Option<String>, DiskError> {
    match disk.read(name, 1 << 20) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.is_too_large() => Ok(Some(String::new())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns why the directory is fenced off, or `None` if a node may start there.
///
/// # Errors
/// Any disk error.
pub fn end<D: Disk>(disk: &D) -> Result<Option<String>, DiskError> {
    read(disk, ENDED_FILE)
}

/// Fences the directory off, so that no node starts there again, and records the reason.
///
/// # Errors
/// Any disk error.
pub fn set_end<D: Disk>(disk: &D, why: &str) -> Result<(), DiskError> {
    disk::replace(disk, ENDED_FILE, format!("{why}\n").as_bytes())
}

/// Sets aside the log, metadata, snapshots and cluster marker files by giving them the prefix `aside-NANOS-`. The node
/// keeps its id but otherwise starts as if the directory were empty.
///
/// # Errors
/// Any disk error. [`finish_setting_aside`] completes the job.
pub fn set_log_aside<D: Disk>(disk: &D, now_nanos: u64) -> Result<(), DiskError> {
    disk::replace(disk, RENEW_FILE, b"\n")?;
    finish_setting_aside(disk, now_nanos).map(drop)
}

/// Completes an interrupted [`set_log_aside`]. Returns whether there was one.
///
/// # Errors
/// Any disk error. The next start resumes the job.
pub fn finish_setting_aside<D: Disk>(disk: &D, now_nanos: u64) -> Result<bool, DiskError> {
    if read(disk, RENEW_FILE)?.is_none() {
        return Ok(false);
    }
    let markers = [
        CLUSTER_FILE,
        ENDED_FILE,
        LOST_LOG_FILE,
        PAGE_FILE,
        SYNCED_FILE,
    ];
    for Listed { name, .. } in disk.list()? {
        if FileName::parse(&name).is_some() || markers.contains(&name.as_str()) {
            disk.rename(&name, &format!("aside-{now_nanos}-{name}"))?;
        }
    }
    disk.sync_directory()?;
    disk::remove_durably(disk, RENEW_FILE)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::data_dir::DataDir;
    use crate::log::identity::{self, ClusterId};
    use crate::log::recover::RecoverOptions;
    use crate::testing::sim_disk::SimDisk;

    #[test]
    fn renew_marker_sets_log_aside_without_deleting() {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        let options = RecoverOptions::default();
        dir.bootstrap(1, "1", &options).unwrap();
        identity::write(&disk, 1).unwrap();
        ClusterId([1, 2]).write(&disk).unwrap();
        let before = disk.files();
        assert_eq!(finish_setting_aside(&disk, 7), Ok(false));
        disk::replace(&disk, RENEW_FILE, b"\n").unwrap();
        assert_eq!(finish_setting_aside(&disk, 7), Ok(true));
        assert_eq!(finish_setting_aside(&disk, 8), Ok(false));
        let mut after = disk.files();
        for (name, content) in before {
            let stays = ["dq-node", "dqlite-lock"].contains(&name.as_str());
            let name = if stays {
                name
            } else {
                format!("aside-7-{name}")
            };
            assert_eq!(after.remove(&name), Some(content), "{name}");
        }
        assert!(after.is_empty(), "{:?}", after.keys());
    }
}
