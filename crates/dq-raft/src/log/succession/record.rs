//! The content of `dq-left-out`: what the latest forced recovery replaced.
//!
//! The log cannot serve as this record. It is compacted, and a forced configuration looks like any other.
//!
//! ```text
//! 2                        a member that was left out
//! entry 57                 the index of the forced configuration
//! owner 3                  the former content of `dq-node`
//! fork                     the result is a separate cluster, not a successor
//! member 2 10.0.0.2:9000   a former member
//! attempt 4 10.0.0.4:9000  a member from a previous run, after which the log did not grow
//! earlier 10.0.0.1:9000    an address of a cluster that an earlier recovery replaced
//! ```
//!
//! Earlier releases write only the first kind of line, and ignore the others.

use std::collections::{BTreeMap, BTreeSet};

use dq_wire::{Role, Server};

use crate::log::identity::ClusterId;

/// The state of a directory before a recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) entry: u64,
    pub(super) owner: Option<u64>,
    pub(super) is_fork: bool,
    /// The members' addresses, by id.
    pub(super) members: BTreeMap<u64, String>,
    /// The ids and addresses that previous runs gave to this directory. Copies of it may have run with them.
    pub(super) attempts: BTreeSet<(u64, String)>,
    pub(super) earlier: BTreeSet<String>,
}

impl Record {
    /// Parses the file. Returns `None` if it is corrupt, or was written by an earlier release.
    pub(super) fn decode(text: &str) -> Option<Record> {
        let mut record = Record::default();
        for line in text.lines() {
            match line.split_once(' ').unwrap_or((line, "")) {
                ("entry", index) => record.entry = index.parse().ok()?,
                ("owner", id) => record.owner = Some(id.parse().ok()?),
                ("fork", _) => record.is_fork = true,
                ("member", text) => record.members.extend([decode_member(text)?]),
                ("attempt", text) => record.attempts.extend([decode_member(text)?]),
                ("earlier", address) => record.earlier.extend([address.to_owned()]),
                _ => {}
            }
        }
        (record.entry > 0).then_some(record)
    }

    /// Returns the content of the file.
    pub(super) fn encode(&self, left_out: &BTreeSet<u64>) -> String {
        let mut lines: Vec<String> = left_out.iter().map(|id| format!("{id}\n")).collect();
        lines.push(format!("entry {}\n", self.entry));
        lines.extend(self.owner.map(|id| format!("owner {id}\n")));
        lines.extend(self.is_fork.then(|| "fork\n".to_owned()));
        lines.extend((self.members.iter()).map(|(id, at)| format!("member {id} {at}\n")));
        lines.extend((self.attempts.iter()).map(|(id, at)| format!("attempt {id} {at}\n")));
        lines.extend(self.earlier.iter().map(|at| format!("earlier {at}\n")));
        lines.concat()
    }

    /// Returns whether a log that ends at `last_index` has grown since the recovery. That of a node that is alone does
    /// when it first runs, because every new leader appends an entry.
    pub(super) fn is_behind(&self, last_index: u64) -> bool {
        self.entry < last_index
    }

    /// Returns whether the former cluster had a member with this id at this address.
    pub(super) fn had(&self, member: &Server) -> bool {
        self.members.get(&member.id) == Some(&member.address)
    }

    /// Returns whether a previous attempt had a member with this id at this address.
    pub(super) fn tried(&self, member: &Server) -> bool {
        self.attempts.contains(&(member.id, member.address.clone()))
    }

    /// Returns whether the survivor of `cluster` is a former member, or one of a previous attempt.
    pub(super) fn knows_survivor(&self, cluster: ClusterId) -> bool {
        let attempts = self.attempts.iter().map(|(id, address)| (id, address));
        self.members.iter().chain(attempts).any(|(&id, address)| {
            let (address, role) = (address.clone(), Role::Voter);
            cluster.has_survivor(&Server { id, address, role })
        })
    }

    /// Returns the addresses of the former members, and of those of previous attempts.
    pub(super) fn replaced_addresses(&self) -> BTreeSet<String> {
        let attempts = self.attempts.iter().map(|(_, address)| address);
        self.members.values().chain(attempts).cloned().collect()
    }

    /// Returns the addresses of all clusters that recoveries of this directory have replaced.
    pub(super) fn into_addresses(self) -> BTreeSet<String> {
        let mut addresses = self.replaced_addresses();
        addresses.extend(self.earlier);
        addresses
    }
}

fn decode_member(text: &str) -> Option<(u64, String)> {
    let (id, address) = text.split_once(' ')?;
    Some((id.parse().ok()?, address.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_and_adds_no_ids() {
        let full = Record {
            entry: 57,
            owner: Some(3),
            is_fork: true,
            members: BTreeMap::from([(2, "@a b".to_owned()), (3, "9".to_owned())]),
            attempts: BTreeSet::from([(3, "7".to_owned()), (3, "70".to_owned())]),
            earlier: BTreeSet::from(["8".to_owned()]),
        };
        let minimal = Record {
            entry: 1,
            ..Record::default()
        };
        for record in [full, minimal] {
            let text = record.encode(&BTreeSet::from([2]));
            let ids: Vec<u64> = text.lines().filter_map(|id| id.parse().ok()).collect();
            assert_eq!(ids, [2], "an earlier release takes every number for an id");
            assert_eq!(Record::decode(&text), Some(record));
        }
    }

    #[test]
    fn old_or_corrupt_file_has_no_record() {
        for text in [
            "",
            "2\n3\n",
            "entry x",
            "entry 5\nmember 2",
            "entry 5\nowner x",
        ] {
            assert_eq!(Record::decode(text), None, "{text:?}");
        }
    }
}
