//! The content of `dq-left-out`: what the latest forced recovery replaced.
//!
//! The log cannot serve as this record. It is compacted, and a forced configuration looks like any other.
//!
//! ```text
//! 2                        a member that was left out
//! lost 2 10.0.0.2:9000     its address, which still identifies it if a new member has or gets its id
//! entry 57                 the index of the forced configuration
//! owner 3                  the former content of `dq-node`
//! fork                     the result is a separate cluster, not a successor
//! from-fork                so was the former cluster
//! member 2 10.0.0.2:9000   a former member
//! run                      starts the members of a previous run, after which the log did not grow
//! attempt 4 10.0.0.4:9000  one of those members
//! earlier 10.0.0.1:9000    an address of a cluster that an earlier recovery replaced
//! ```
//!
//! Earlier releases write only the first kind of line, and ignore the others.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use dq_wire::{Configuration, Role, Server};

use crate::log::identity::ClusterId;

/// The addresses of a cluster's members, by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Members(pub(super) BTreeMap<u64, String>);

impl Members {
    pub(super) fn of(configuration: &Configuration) -> Members {
        let servers = configuration.servers.iter();
        Members(servers.map(|s| (s.id, s.address.clone())).collect())
    }

    /// Returns whether there is a member with this id at this address.
    pub(super) fn has(&self, member: &Server) -> bool {
        self.0.get(&member.id) == Some(&member.address)
    }

    /// Returns whether `cluster` names one of these members as its survivor.
    pub(super) fn has_survivor_of(&self, cluster: ClusterId) -> bool {
        self.0.iter().any(|(&id, address)| {
            let (address, role) = (address.clone(), Role::Voter);
            cluster.has_survivor(&Server { id, address, role })
        })
    }

    fn add(&mut self, text: &str) -> Option<()> {
        let (id, address) = text.split_once(' ')?;
        self.0.insert(id.parse().ok()?, address.to_owned());
        Some(())
    }

    fn lines(&self, word: &'static str) -> impl Iterator<Item = String> {
        (self.0.iter()).map(move |(id, address)| format!("{word} {id} {address}\n"))
    }
}

/// The members that the recoveries of a directory have left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Their ids, except those that the latest recovery gave to a member.
    pub ids: BTreeSet<u64>,
    /// Their ids and addresses. Earlier releases do not record these.
    pub addresses: BTreeSet<(u64, String)>,
}

impl LeftOut {
    /// Returns whether a node with this id and address may be one of them.
    pub fn contains(&self, id: u64, address: &str) -> bool {
        self.ids.contains(&id) || self.addresses.contains(&(id, address.to_owned()))
    }

    pub(super) fn decode(text: &str) -> LeftOut {
        let lost = |line: &str| {
            let (id, address) = line.strip_prefix("lost ")?.split_once(' ')?;
            Some((id.parse().ok()?, address.to_owned()))
        };
        LeftOut {
            ids: text.lines().filter_map(|id| id.parse().ok()).collect(),
            addresses: text.lines().filter_map(lost).collect(),
        }
    }

    /// Adds the `old` members that a recovery replaces with `new` ones.
    pub(super) fn replace(&mut self, old: &Configuration, new: &Configuration) {
        let new = Members::of(new);
        for gone in old.servers.iter().filter(|old| !new.has(old)) {
            self.ids.insert(gone.id);
            self.addresses.insert((gone.id, gone.address.clone()));
        }
        self.ids.retain(|id| !new.0.contains_key(id));
    }
}

/// The state of a directory before a recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) entry: u64,
    pub(super) owner: Option<u64>,
    pub(super) is_fork: bool,
    pub(super) was_fork: bool,
    pub(super) members: Members,
    /// The members that previous runs gave to this directory, oldest first. Copies of it may have run with them.
    pub(super) attempts: Vec<Members>,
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
                ("from-fork", _) => record.was_fork = true,
                ("member", text) => record.members.add(text)?,
                ("run", _) => record.attempts.push(Members::default()),
                ("attempt", text) => record.attempts.last_mut()?.add(text)?,
                ("earlier", address) => record.earlier.extend([address.to_owned()]),
                _ => {}
            }
        }
        (record.entry > 0).then_some(record)
    }

    /// Returns the content of the file.
    pub(super) fn encode(&self, left_out: &LeftOut) -> String {
        let mut lines: Vec<String> = left_out.ids.iter().map(|id| format!("{id}\n")).collect();
        lines.extend((left_out.addresses.iter()).map(|(id, at)| format!("lost {id} {at}\n")));
        lines.push(format!("entry {}\n", self.entry));
        lines.extend(self.owner.map(|id| format!("owner {id}\n")));
        lines.extend(self.is_fork.then(|| "fork\n".to_owned()));
        lines.extend(self.was_fork.then(|| "from-fork\n".to_owned()));
        lines.extend(self.members.lines("member"));
        for attempt in &self.attempts {
            lines.extend(once("run\n".to_owned()).chain(attempt.lines("attempt")));
        }
        lines.extend(self.earlier.iter().map(|at| format!("earlier {at}\n")));
        lines.concat()
    }

    /// Returns whether a log that ends at `last_index` has grown since the recovery. That of a node that is alone does
    /// when it first runs, because every new leader appends an entry.
    pub(super) fn is_behind(&self, last_index: u64) -> bool {
        self.entry < last_index
    }

    /// Returns the clusters that the recovery replaces: the former one, and then those of the previous attempts.
    pub(super) fn replaced(&self) -> impl Iterator<Item = &Members> {
        once(&self.members).chain(&self.attempts)
    }

    /// Like [`Record::replaced`], without the attempts with a single member, which needed no copies of the directory.
    pub(super) fn may_return(&self) -> impl Iterator<Item = &Members> {
        let copied = self.attempts.iter().filter(|members| members.0.len() > 1);
        once(&self.members).chain(copied)
    }

    /// Returns the addresses of the clusters that the recovery replaces.
    pub(super) fn replaced_addresses(&self) -> BTreeSet<String> {
        let addresses = self.replaced().flat_map(|members| members.0.values());
        addresses.cloned().collect()
    }

    /// Returns the addresses of all clusters that recoveries of this directory have replaced.
    pub(super) fn into_addresses(self) -> BTreeSet<String> {
        let mut addresses = self.replaced_addresses();
        addresses.extend(self.earlier);
        addresses
    }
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
            was_fork: true,
            members: Members([(2, "@a b".to_owned()), (3, "9".to_owned())].into()),
            attempts: ["7", "70"]
                .map(|at| Members([(3, at.to_owned())].into()))
                .into(),
            earlier: BTreeSet::from(["8".to_owned()]),
        };
        let minimal = Record {
            entry: 1,
            ..Record::default()
        };
        for record in [full, minimal] {
            let left_out = LeftOut {
                ids: BTreeSet::from([2]),
                addresses: BTreeSet::from([(2, "@a b".to_owned()), (3, "9".to_owned())]),
            };
            let text = record.encode(&left_out);
            assert_eq!(LeftOut::decode(&text), left_out);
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
