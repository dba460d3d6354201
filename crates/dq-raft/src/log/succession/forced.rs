//! Forced recovery: gives a directory new members and a new cluster id.
//!
//! Every run assigns a newer id and a later [generation], even with the same members. The other
//! members may have used the index of its entry for a different one, so they must never take this directory for one of
//! their own cluster.
//!
//! The directory's members and owner are [recorded](Record) first. Until the log grows, another run adds to that
//! record. The directory cannot tell whether copies of it have run in the meantime, so both the old members and those
//! of the earlier attempts count as clusters that may be running.

use std::collections::BTreeSet;

use dq_wire::{Configuration, Server};

use super::record::{Members, Record};
use super::{ENDED_FILE, LEFT_OUT_FILE, RENEW_FILE, left_out_members, read};
use crate::disk::{self, Disk, DiskError};
use crate::log::data_dir::DataDir;
use crate::log::generation;
use crate::log::identity::{self, ClusterId};
use crate::log::recover::{RecoverError, RecoverOptions, analyze};
use crate::types::Recovered;

/// Returns the addresses of the nodes that a recovery with these `members` may affect.
///
/// # Errors
/// Any disk error.
pub fn affected_addresses<D: Disk>(
    disk: &D,
    recovered: &Recovered,
    members: &Configuration,
) -> Result<BTreeSet<String>, DiskError> {
    let origin = origin(disk, recovered)?;
    // A test cluster must not go back to an address of the cluster that it came from.
    let goes_back =
        |new: &Server| !origin.members.has(new) && origin.earlier.contains(&new.address);
    let mut addresses = origin.replaced_addresses();
    if members.servers.iter().any(goes_back) {
        addresses.extend(origin.earlier);
    }
    Ok(addresses)
}

/// Returns the addresses of the clusters that this directory's cluster was recovered from.
///
/// # Errors
/// Any disk error.
pub fn earlier_addresses<D: Disk>(
    disk: &D,
    recovered: &Recovered,
) -> Result<BTreeSet<String>, DiskError> {
    if let Some(record) = read_record(disk)? {
        return Ok(record.into_addresses());
    }
    // If an earlier release did the recovery, or this node joined after it, only the log may still name them.
    let is_recovered = ClusterId::read(disk)?.is_some_and(ClusterId::is_after_recovery);
    let in_log = is_recovered.then(|| identity::all_addresses(recovered));
    Ok(in_log.unwrap_or_default())
}

/// Returns the survivor that these `members` would get, if a replaced cluster does not know it but knows another of
/// them. A cluster id names only one, so the operator has to rule out that that cluster's nodes return.
///
/// # Errors
/// Any disk error.
pub fn doubtful_survivor<'a, D: Disk>(
    disk: &D,
    recovered: &Recovered,
    members: &'a Configuration,
) -> Result<Option<&'a Server>, DiskError> {
    let origin = origin(disk, recovered)?;
    let is_passed_over = |old: &Members, survivor: &Server| {
        !old.has(survivor) && members.servers.iter().any(|other| old.has(other))
    };
    let survivor = survivor(&origin, members);
    Ok(survivor.filter(|survivor| origin.may_return().any(|old| is_passed_over(old, survivor))))
}

/// Replaces the cluster's membership as [`DataDir::force_configuration`] does, in a later generation and with a new
/// cluster id, which tells the members left out that they have been superseded. `random` distinguishes this recovery
/// from any other.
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
    recover(dir, members, random, options, false)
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
    recover(dir, members, random, options, true)
}

/// Updates the survivor of a recovered node that is alone and about to run at `address`. Returns the new cluster id if
/// it has changed.
///
/// Such a node can start anywhere, so its actual address counts, and not the one that was given to the recovery. If it
/// first runs elsewhere it may be a copy for testing, but once it runs at its old address it has taken the member's
/// place. A later move never takes away a survivor that a replaced cluster would recognise.
///
/// # Errors
/// Any disk error.
pub fn update_survivor<D: Disk>(
    disk: &D,
    members: &Configuration,
    last_index: u64,
    address: &str,
) -> Result<Option<ClusterId>, DiskError> {
    let [only] = &members.servers[..] else {
        return Ok(None);
    };
    let (Some(record), Some(cluster)) = (read_record(disk)?, ClusterId::read(disk)?) else {
        return Ok(None);
    };
    let actual = Server {
        address: address.to_owned(),
        ..only.clone()
    };
    let is_needed = record.may_return().any(|old| old.has_survivor_of(cluster));
    let is_known = record.replaced().any(|old| old.has(&actual));
    let has_returned = only.address != address && is_known && !is_needed;
    let updated = cluster.with_survivor(&actual);
    let applies = !record.is_fork && (!record.is_behind(last_index) || has_returned);
    if !applies || updated == cluster || !updated.has_survivor(&actual) {
        return Ok(None);
    }
    updated.write(disk)?;
    Ok(Some(updated))
}

fn read_record<D: Disk>(disk: &D) -> Result<Option<Record>, DiskError> {
    Ok(read(disk, LEFT_OUT_FILE)?.and_then(|text| Record::decode(&text)))
}

/// Returns the state that a recovery starts from: the recorded one if the log has not grown since the previous
/// recovery, or else the directory's current state.
fn origin<D: Disk>(disk: &D, recovered: &Recovered) -> Result<Record, DiskError> {
    let (last_index, _) = recovered.last_entry();
    let entry = last_index + 1;
    let (previous, owner) = (read_record(disk)?, identity::read(disk)?);
    let was_fork = previous.as_ref().is_some_and(|record| record.is_fork);
    let current = Members::of(&identity::configuration(recovered).unwrap_or_default());
    if let Some(mut record) = previous.filter(|record| !record.is_behind(last_index)) {
        record.entry = entry;
        record.owner = owner.or(record.owner);
        if !record.attempts.contains(&current) {
            record.attempts.push(current);
        }
        return Ok(record);
    }
    Ok(Record {
        entry,
        owner,
        is_fork: false,
        was_fork,
        members: current,
        attempts: Vec::new(),
        earlier: earlier_addresses(disk, recovered)?,
    })
}

/// Returns the new member that the cluster id is to name. Members that are left out can only recognise one whose id and
/// address they know. The old cluster comes first, and then the attempts in their order.
fn survivor<'a>(origin: &Record, members: &'a Configuration) -> Option<&'a Server> {
    members.servers.iter().min_by_key(|member| {
        let is_unknown: Vec<bool> = origin.may_return().map(|old| !old.has(member)).collect();
        (is_unknown, origin.owner != Some(member.id))
    })
}

fn recover<D: Disk>(
    dir: &DataDir<D>,
    members: &Configuration,
    random: u64,
    options: &RecoverOptions,
    is_fork: bool,
) -> Result<(u64, u64), RecoverError> {
    let disk = dir.disk();
    let recovered = analyze(disk, options)?.recovered;
    let mut origin = origin(disk, &recovered)?;
    let current = identity::configuration(&recovered).unwrap_or_default();
    let term = generation::skip_ahead(recovered.term, random);
    drop(recovered);
    // A fork that is alone and stays where it is has not asked the original cluster again, and remains a fork.
    let is_kept = |new| origin.members.has(new);
    let stays = origin.members.0.len() == 1 && members.servers.iter().any(is_kept);
    origin.is_fork = is_fork || origin.was_fork && stays;

    let mut out = left_out_members(disk)?;
    out.replace(&current, members);
    disk::replace(disk, LEFT_OUT_FILE, origin.encode(&out).as_bytes())?;
    let entry = dir.force_configuration_in_term(members, term, options)?;
    let cluster = ClusterId::after_recovery(ClusterId::read(disk)?, random);
    let survivor = survivor(&origin, members).filter(|_| !origin.is_fork);
    let cluster = survivor.map_or(cluster, |survivor| cluster.with_survivor(survivor));
    cluster.write(disk)?;
    disk::remove_durably(disk, RENEW_FILE)?;
    disk::remove_durably(disk, ENDED_FILE)?;
    Ok(entry)
}

#[cfg(test)]
mod tests;
