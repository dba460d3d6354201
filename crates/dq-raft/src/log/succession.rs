//! Directories whose cluster goes on without them.
//!
//! A recovery gives new members to a cluster that has lost its majority. The members that it leaves out may still run, or
//! come back, and they have a majority among themselves: nothing in raft ends them. In the same way, a node whose
//! directory was lost may begin a cluster of its own if it starts before the others. C dqlite ignores the files here.
//!
//! The table in `docs/DESIGN.md` says when each of them is written, and what it does.

use std::collections::BTreeSet;

use dq_wire::Configuration;
use dq_wire::disk::names::FileName;

use super::data_dir::DataDir;
use super::identity::{self, CLUSTER_FILE, ClusterId};
use super::lost::LOST_LOG_FILE;
use super::recover::{RecoverError, RecoverOptions, analyze};
use crate::disk::{self, Disk, DiskError, Listed};

/// The file with the reason why no node starts on the directory.
pub const ENDED_FILE: &str = "dq-ended";

/// The file with the ids of the members that a recovery has left out, one a line.
const LEFT_OUT_FILE: &str = "dq-left-out";

/// The file that says that the log is being set aside, so that a start after a crash completes it. Earlier releases
/// wrote it while the node was running.
const RENEW_FILE: &str = "dq-renew";

/// Returns a small text file; `None` without one. What cannot be read as text is replaced.
fn read<D: Disk>(disk: &D, name: &str) -> Result<Option<String>, DiskError> {
    match disk.read(name, 1 << 20) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.is_too_large() => Ok(Some(String::new())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the reason why no node starts on the directory; `None` if one may.
///
/// # Errors
/// The disk's.
pub fn end<D: Disk>(disk: &D) -> Result<Option<String>, DiskError> {
    read(disk, ENDED_FILE)
}

/// Lets no node start on the directory again, for this reason.
///
/// # Errors
/// The disk's.
pub fn set_end<D: Disk>(disk: &D, why: &str) -> Result<(), DiskError> {
    disk::replace(disk, ENDED_FILE, format!("{why}\n").as_bytes())
}

/// Returns the members that a recovery has left out.
///
/// # Errors
/// The disk's.
pub fn left_out<D: Disk>(disk: &D) -> Result<BTreeSet<u64>, DiskError> {
    let text = read(disk, LEFT_OUT_FILE)?.unwrap_or_default();
    Ok(text.lines().filter_map(|id| id.parse().ok()).collect())
}

/// Sets the log aside, with its metadata, its snapshots and all that describes its cluster. The files get the prefix
/// `aside-NANOS-`, and the node starts as on an empty directory, with its id.
///
/// # Errors
/// The disk's. [`finish_setting_aside`] completes the work.
pub fn set_log_aside<D: Disk>(disk: &D, now_nanos: u64) -> Result<(), DiskError> {
    disk::replace(disk, RENEW_FILE, b"\n")?;
    finish_setting_aside(disk, now_nanos).map(drop)
}

/// Completes [`set_log_aside`] if it has begun. Returns whether it had.
///
/// # Errors
/// The disk's. The next start continues.
pub fn finish_setting_aside<D: Disk>(disk: &D, now_nanos: u64) -> Result<bool, DiskError> {
    if read(disk, RENEW_FILE)?.is_none() {
        return Ok(false);
    }
    let markers = [CLUSTER_FILE, ENDED_FILE, LEFT_OUT_FILE, LOST_LOG_FILE];
    for Listed { name, .. } in disk.list()? {
        if FileName::parse(&name).is_some() || markers.contains(&name.as_str()) {
            disk.rename(&name, &format!("aside-{now_nanos}-{name}"))?;
        }
    }
    disk.sync_directory()?;
    disk::remove_durably(disk, RENEW_FILE)?;
    Ok(true)
}

/// Gives new members to the cluster of a directory, as [`DataDir::force_configuration`] does, and another identity, from
/// which the members that are left out learn of their end. `random` makes it differ from that of another recovery.
///
/// Returns index and term of the entry.
///
/// # Errors
/// See [`RecoverError`]. The recovery can be repeated.
pub fn replace_members<D: Disk>(
    dir: &DataDir<D>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
) -> Result<(u64, u64), RecoverError> {
    let disk = dir.disk();
    let mut out = left_out(disk)?;
    let former = identity::configuration(&analyze(disk, options)?.recovered);
    let former = former.iter().flat_map(|former| &former.servers);
    out.extend(former.map(|server| server.id));
    out.retain(|id| members.server(*id).is_none());
    let lines: String = out.iter().map(|id| format!("{id}\n")).collect();
    disk::replace(disk, LEFT_OUT_FILE, lines.as_bytes())?;
    let entry = dir.force_configuration(members, options)?;
    let cluster = ClusterId::after_recovery(ClusterId::read(disk)?, random);
    cluster.write(disk)?;
    disk::remove_durably(disk, RENEW_FILE)?;
    disk::remove_durably(disk, ENDED_FILE)?;
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use dq_wire::Role;

    use super::*;
    use crate::kit::configuration;
    use crate::sim_disk::SimDisk;

    #[test]
    fn a_recovery_leaves_out_the_other_members_and_names_the_cluster() {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        let options = RecoverOptions::default();
        dir.bootstrap(1, "1", &options).unwrap();
        let recover = |ids: &[u64], random| {
            let voters: Vec<_> = ids.iter().map(|id| (*id, Role::Voter)).collect();
            replace_members(&dir, &configuration(&voters), random, &options).unwrap();
            let cluster = ClusterId::read(&disk).unwrap().expect("it has a name");
            (left_out(&disk).unwrap(), cluster)
        };
        set_end(&disk, "of no moment").unwrap();
        let (out, first) = recover(&[1, 2, 3], 1 << 20);
        assert_eq!(out, BTreeSet::new());
        assert_eq!(end(&disk), Ok(None));
        let (out, second) = recover(&[1], 2 << 20);
        assert_eq!(out, BTreeSet::from([2, 3]));
        assert!(second.succeeds(first));
        let (out, third) = recover(&[1, 3], 3 << 20);
        assert_eq!(out, BTreeSet::from([2]));
        assert!(third.succeeds(first) && third.succeeds(second));
    }

    #[test]
    fn the_renew_marker_sets_the_log_aside_and_deletes_nothing() {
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
