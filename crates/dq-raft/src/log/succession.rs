//! Forced recovery, and the marker files that prevent split brain afterwards.
//!
//! A forced recovery gives a new membership to a cluster that has lost quorum. The members it leaves out may still be
//! running, or may come back and form a quorum of their own, and nothing in Raft stops them. Similarly, a node that
//! lost its directory may bootstrap a cluster of its own if it starts before the others. C dqlite ignores these files.
//!
//! `docs/DESIGN.md` describes when each file is written and what it does.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dq_wire::disk::names::FileName;
use dq_wire::{Configuration, Server};

use super::data_dir::DataDir;
use super::identity::{self, CLUSTER_FILE, ClusterId};
use super::lost::LOST_LOG_FILE;
use super::recover::{RecoverError, RecoverOptions, analyze};
use crate::disk::{self, Disk, DiskError, Listed};
use crate::types::Recovered;

/// The file that fences a directory off. It holds the reason why no node may start there.
pub const ENDED_FILE: &str = "dq-ended";

/// The file that lists the ids of the members left out by a recovery, one per line.
const LEFT_OUT_FILE: &str = "dq-left-out";

/// An intent marker that exists while the log is being set aside, so that the next start finishes the job after a
/// crash. Earlier releases wrote it while the node was running.
const RENEW_FILE: &str = "dq-renew";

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

/// Returns the members that a recovery left out.
///
/// # Errors
/// Any disk error.
pub fn left_out<D: Disk>(disk: &D) -> Result<BTreeSet<u64>, DiskError> {
    let text = read(disk, LEFT_OUT_FILE)?.unwrap_or_default();
    Ok(text.lines().filter_map(|id| id.parse().ok()).collect())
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

/// Makes the next start set the log aside.
///
/// # Errors
/// Any disk error.
#[deprecated = "use `set_log_aside`"]
pub fn renew_at_next_start<D: Disk>(disk: &D) -> Result<(), DiskError> {
    disk::replace(disk, RENEW_FILE, b"\n")
}

/// Like [`finish_setting_aside`], at the current time.
///
/// # Errors
/// Any disk error.
#[deprecated = "use `finish_setting_aside`"]
pub fn renew<D: Disk>(disk: &D) -> Result<bool, DiskError> {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    finish_setting_aside(disk, u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
}

/// Completes an interrupted [`set_log_aside`]. Returns whether there was one.
///
/// # Errors
/// Any disk error. The next start resumes the job.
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

/// Replaces the cluster's membership as [`DataDir::force_configuration`] does, and assigns a new cluster id, which
/// tells the members left out that they have been superseded. `random` distinguishes this recovery from any other.
///
/// Returns the index and term of the new entry.
///
/// # Errors
/// See [`RecoverError`]. It is safe to retry.
pub fn replace_members<D: Disk>(
    dir: &DataDir<D>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
) -> Result<(u64, u64), RecoverError> {
    recover(dir, members, random, options, true)
}

/// Like [`replace_members`], for a directory whose cluster is still working. The new cluster id does not name a
/// survivor, so that the result cannot be mistaken for that cluster's successor.
///
/// # Errors
/// See [`RecoverError`]. It is safe to retry.
pub fn fork_cluster<D: Disk>(
    dir: &DataDir<D>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
) -> Result<(u64, u64), RecoverError> {
    recover(dir, members, random, options, false)
}

/// Removes the survivor from the cluster id if a recovered node is alone, and starts for the first time at another
/// `address` than the one it was recovered with. It then never takes the member's place, and may be a copy for testing.
///
/// # Errors
/// Any disk error.
pub fn note_first_address<D: Disk>(
    disk: &D,
    members: &Configuration,
    address: &str,
) -> Result<(), DiskError> {
    // A recovery removes the node id, and the next start writes it.
    if let [only] = &members.servers[..]
        && only.address != address
        && identity::read(disk)?.is_none()
        && let Some(cluster) = ClusterId::read(disk)?
        && cluster.has_survivor(only)
    {
        cluster.without_survivor().write(disk)?;
    }
    Ok(())
}

/// Returns the addresses of the nodes that a recovery with these `members` may affect: the current members, and for each
/// new member's address, those that last shared a configuration with it. The two differ if the directory has been
/// recovered before.
///
/// # Errors
/// Any disk error.
pub fn affected_addresses<D: Disk>(
    disk: &D,
    recovered: &Recovered,
    members: &Configuration,
) -> Result<BTreeSet<String>, DiskError> {
    // Every recovery writes this file first, even if it is empty.
    let was_recovered = read(disk, LEFT_OUT_FILE)?.is_some();
    let is_earlier_attempt = |old: &Configuration| {
        was_recovered
            && old.servers.len() == members.servers.len()
            && members.servers.iter().all(|new| contains(old, new))
    };
    let last_with = |new: &Server| {
        identity::configurations(recovered).find(|old| {
            !is_earlier_attempt(old) && old.servers.iter().any(|old| old.address == new.address)
        })
    };
    let earlier = members.servers.iter().filter_map(last_with);
    let all = earlier.chain(identity::configuration(recovered));
    let servers = all.flat_map(|old| old.servers);
    Ok(servers.map(|server| server.address).collect())
}

/// Returns whether a configuration has this member's id at this member's address.
fn contains(configuration: &Configuration, member: &Server) -> bool {
    let found = configuration.server(member.id);
    found.is_some_and(|found| found.address == member.address)
}

/// Returns the new member that the cluster id is to name as the survivor. The members that are left out can only
/// recognise one that keeps its id and address. That is normally the directory's `owner`. An earlier attempt has removed
/// that record, and may have added new members to the log, so the longest-standing member comes next.
fn survivor<'a>(
    recovered: &Recovered,
    owner: Option<u64>,
    members: &'a Configuration,
) -> Option<&'a Server> {
    let history: Vec<Configuration> = identity::configurations(recovered).collect();
    members.servers.iter().min_by_key(|member| {
        let age = history.iter().rposition(|old| contains(old, member));
        (age.is_none(), owner != Some(member.id), Reverse(age))
    })
}

fn recover<D: Disk>(
    dir: &DataDir<D>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
    is_successor: bool,
) -> Result<(u64, u64), RecoverError> {
    let disk = dir.disk();
    let mut out = left_out(disk)?;
    let recovered = analyze(disk, options)?.recovered;
    let former = identity::configuration(&recovered).unwrap_or_default();
    let survivor = survivor(&recovered, identity::read(disk)?, members).filter(|_| is_successor);
    drop(recovered);
    out.extend(former.servers.iter().map(|server| server.id));
    out.retain(|id| members.server(*id).is_none());
    let lines: String = out.iter().map(|id| format!("{id}\n")).collect();
    disk::replace(disk, LEFT_OUT_FILE, lines.as_bytes())?;
    let entry = dir.force_configuration(members, options)?;
    let cluster = ClusterId::after_recovery(ClusterId::read(disk)?, random);
    let cluster = survivor.map_or(cluster, |survivor| cluster.with_survivor(survivor));
    cluster.write(disk)?;
    disk::remove_durably(disk, RENEW_FILE)?;
    disk::remove_durably(disk, ENDED_FILE)?;
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use dq_wire::Role;

    use super::*;
    use crate::sim_disk::SimDisk;
    use crate::testutil::configuration;

    #[test]
    fn recovery_records_left_out_members_and_new_id() {
        let disk = SimDisk::new();
        let dir = DataDir::with_disk(disk.clone()).unwrap();
        let options = RecoverOptions::default();
        dir.bootstrap(1, "1", &options).unwrap();
        let recover = |ids: &[u64], random| {
            let voters: Vec<_> = ids.iter().map(|id| (*id, Role::Voter)).collect();
            replace_members(&dir, &configuration(&voters), random, &options).unwrap();
            let cluster = ClusterId::read(&disk)
                .unwrap()
                .expect("a recovery assigns an id");
            (left_out(&disk).unwrap(), cluster)
        };
        set_end(&disk, "any reason").unwrap();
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

    fn voters(ids: &[u64]) -> Configuration {
        configuration(&ids.iter().map(|id| (*id, Role::Voter)).collect::<Vec<_>>())
    }

    /// Returns the directory of node 3 in a cluster of nodes 2 and 3.
    fn directory_of_member() -> DataDir<SimDisk> {
        let dir = DataDir::with_disk(SimDisk::new()).unwrap();
        let options = RecoverOptions::default();
        dir.bootstrap(1, "1", &options).unwrap();
        dir.force_configuration(&voters(&[2, 3]), &options).unwrap();
        identity::write(dir.disk(), 3).unwrap();
        ClusterId::new([7 << 16, 9]).write(dir.disk()).unwrap();
        dir
    }

    fn survivor_of(dir: &DataDir<SimDisk>) -> Option<u64> {
        let cluster = ClusterId::read(dir.disk()).unwrap().expect("an id");
        let mut all = voters(&[1, 2, 3]).servers.into_iter();
        all.find(|server| cluster.has_survivor(server))
            .map(|server| server.id)
    }

    #[test]
    fn recovery_names_a_kept_member_even_if_repeated() {
        let (dir, options) = (directory_of_member(), RecoverOptions::default());
        // An attempt that failed before it wrote the cluster id.
        dir.force_configuration(&voters(&[4, 3]), &options).unwrap();
        for ids in [[4, 3], [4, 3], [3, 4]] {
            replace_members(&dir, &voters(&ids), 0, &options).unwrap();
            assert_eq!(survivor_of(&dir), Some(3));
        }
    }

    #[test]
    fn recovery_names_its_owner_before_an_older_member() {
        let (dir, options) = (directory_of_member(), RecoverOptions::default());
        replace_members(&dir, &voters(&[1, 2, 3]), 0, &options).unwrap();
        assert_eq!(survivor_of(&dir), Some(3));
    }

    #[test]
    fn corrected_recovery_still_knows_the_old_cluster() {
        let wanted = voters(&[3, 4, 5]);
        for typo in 0..3 {
            let (dir, options) = (directory_of_member(), RecoverOptions::default());
            let mut mistyped = wanted.clone();
            mistyped.servers[typo].address.push('0');
            replace_members(&dir, &mistyped, 0, &options).unwrap();
            if typo == 0 {
                let recovered = analyze(dir.disk(), &options).unwrap().recovered;
                let left_out = &voters(&[2]).servers[0].address;
                let affected = affected_addresses(dir.disk(), &recovered, &wanted).unwrap();
                assert!(affected.contains(left_out));
            }
            let mut reversed = wanted.clone();
            reversed.servers.reverse();
            replace_members(&dir, &reversed, 0, &options).unwrap();
            assert_eq!(survivor_of(&dir), Some(3));
        }
    }

    #[test]
    fn former_members_are_affected_only_if_a_recovery_left_them_out() {
        let (alone, options) = (voters(&[3]), RecoverOptions::default());
        let former = &voters(&[2]).servers[0].address;
        let is_affected = |dir: &DataDir<SimDisk>| {
            let recovered = analyze(dir.disk(), &options).unwrap().recovered;
            let affected = affected_addresses(dir.disk(), &recovered, &alone).unwrap();
            affected.contains(former)
        };
        // This leaves the same log as an ordinary removal.
        let dir = directory_of_member();
        dir.force_configuration(&alone, &options).unwrap();
        assert!(!is_affected(&dir));

        let dir = directory_of_member();
        replace_members(&dir, &alone, 0, &options).unwrap();
        assert!(is_affected(&dir));
    }

    #[test]
    fn fork_names_no_survivor() {
        let dir = directory_of_member();
        fork_cluster(&dir, &voters(&[3]), 0, &RecoverOptions::default()).unwrap();
        assert_eq!(survivor_of(&dir), None);
    }

    #[test]
    fn survivor_is_dropped_only_by_a_first_start_elsewhere() {
        for (has_run, expected) in [(true, Some(3)), (false, None)] {
            let (dir, alone) = (directory_of_member(), voters(&[3]));
            replace_members(&dir, &alone, 0, &RecoverOptions::default()).unwrap();
            note_first_address(dir.disk(), &alone, &alone.servers[0].address).unwrap();
            assert_eq!(survivor_of(&dir), Some(3));
            if has_run {
                identity::write(dir.disk(), 3).unwrap();
            }
            for _ in 0..2 {
                note_first_address(dir.disk(), &alone, "elsewhere").unwrap();
                assert_eq!(survivor_of(&dir), expected);
            }
        }
    }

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
