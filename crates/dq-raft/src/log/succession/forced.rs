//! Forced recovery: gives a directory new members and a new cluster id.
//!
//! Every run assigns a newer id and a later [generation], even with the same members. The other
//! members may have used the index of its entry for a different one, so they must never take this directory for one of
//! their own cluster.

use std::collections::BTreeSet;

use dq_wire::{Configuration, Server};

use super::{ENDED_FILE, RENEW_FILE};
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
    let current = identity::configuration(recovered).unwrap_or_default();
    let earlier = earlier_addresses(disk, recovered)?;
    let stays = |new: &Server| {
        current
            .server(new.id)
            .is_some_and(|old| old.address == new.address)
    };
    // A test cluster must not go back to an address of the cluster that it came from.
    let goes_back = |new: &Server| !stays(new) && earlier.contains(&new.address);
    let mut addresses: BTreeSet<_> = current.servers.iter().map(|s| s.address.clone()).collect();
    if members.servers.iter().any(goes_back) {
        addresses.extend(earlier);
    }
    Ok(addresses)
}

/// Returns the addresses of the clusters that this directory's cluster was recovered from, as far as its log still names
/// them.
///
/// # Errors
/// Any disk error.
pub fn earlier_addresses<D: Disk>(
    disk: &D,
    recovered: &Recovered,
) -> Result<BTreeSet<String>, DiskError> {
    let is_recovered = ClusterId::read(disk)?.is_some_and(ClusterId::is_after_recovery);
    let in_log = is_recovered.then(|| identity::all_addresses(recovered));
    Ok(in_log.unwrap_or_default())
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
    let disk = dir.disk();
    let current_term = analyze(disk, options)?.recovered.term;
    let term = generation::skip_ahead(current_term, random);
    let entry = dir.force_configuration_in_term(members, term, options)?;
    ClusterId::after_recovery(ClusterId::read(disk)?, random).write(disk)?;
    for name in [RENEW_FILE, ENDED_FILE] {
        disk::remove_durably(disk, name)?;
    }
    Ok(entry)
}

#[cfg(test)]
mod tests;
