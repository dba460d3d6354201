//! Tracks the effective cluster configuration and translates it for raft-rs.
//!
//! Unlike most users of raft-rs, dqlite applies a configuration when its CHANGE entry is *appended*, and rolls it back
//! if that entry is truncated. The commit index is not persisted, so a node that applied configurations on commit would
//! restart with the one from its last snapshot, possibly several changes behind. Two such nodes could form a quorum
//! that does not intersect the current one.
//!
//! ```text
//!   committed (index 1)    uncommitted (index 7)      effective() = the last one
//!        |                      |
//!   log: 1 2 3 4 5 6            7 8 9
//!                    commit(7) promotes it; rollback(7) forgets it
//! ```
//!
//! A follower does not wait for the entry to be durable. It only needs the configuration to campaign, and it never
//! campaigns while disk writes are in flight.
//!
//! raft-rs only has voters and learners. Standbys are learners; spares are left out of its progress tracker and receive
//! nothing. A node that would not be in the tracker lists itself as a learner, because raft-rs expects to find the
//! local node there.

use dq_wire::{Configuration, Role, Server};
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};

/// Returns the ids of the voters.
pub(crate) fn voters(configuration: &Configuration) -> impl Iterator<Item = u64> {
    with_role(configuration, Role::Voter)
}

fn with_role(configuration: &Configuration, role: Role) -> impl Iterator<Item = u64> {
    let servers = configuration.servers.iter();
    servers.filter(move |s| s.role == role).map(|s| s.id)
}

pub(crate) fn is_voter(configuration: &Configuration, id: u64) -> bool {
    let server = configuration.server(id);
    server.is_some_and(|server| server.role == Role::Voter)
}

/// Returns the bootstrap configuration, which has a single voter.
pub(crate) fn sole_voter(id: u64, address: &str) -> Configuration {
    let (address, role) = (address.to_owned(), Role::Voter);
    let servers = vec![Server { id, address, role }];
    Configuration::from(servers)
}

/// The committed configuration and the uncommitted ones that follow it in the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Membership {
    committed: Configuration,
    committed_index: u64,
    /// Ascending by index. There is more than one only while catching up, since a leader appends a CHANGE only after
    /// the previous one has committed.
    uncommitted: Vec<(u64, Configuration)>,
    version: u64,
}

impl Membership {
    /// Starts from a committed configuration.
    pub(crate) fn new(committed: Configuration, committed_index: u64) -> Membership {
        Membership {
            committed,
            committed_index,
            ..Membership::default()
        }
    }

    /// Returns a counter that changes whenever the effective configuration may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the effective configuration and the index of its entry.
    pub(crate) fn effective(&self) -> (&Configuration, u64) {
        match self.uncommitted.last() {
            Some((index, configuration)) => (configuration, *index),
            None => (&self.committed, self.committed_index),
        }
    }

    /// Returns the last committed configuration that has been applied, and its index.
    pub(crate) fn committed(&self) -> (&Configuration, u64) {
        (&self.committed, self.committed_index)
    }

    /// Returns the configuration before the effective one, as long as the effective one is not known to be committed.
    /// The returned one is always committed, even if this node has not been told, because a leader appends a CHANGE
    /// only after the previous one has committed.
    pub(crate) fn previous(&self) -> Option<&Configuration> {
        match &self.uncommitted[..] {
            [] => None,
            [_] => Some(&self.committed),
            [.., (_, previous), _] => Some(previous),
        }
    }

    /// Returns true while a CHANGE is in the log and not known to be committed.
    pub(crate) fn is_changing(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Records an appended CHANGE.
    pub(crate) fn append(&mut self, index: u64, configuration: Configuration) {
        debug_assert!(self.effective().1 < index, "CHANGE entries come in order");
        self.version += 1;
        self.uncommitted.push((index, configuration));
    }

    /// Records that the log was truncated from index `from` on. Returns true if the effective configuration changed.
    pub(crate) fn rollback(&mut self, from: u64) -> bool {
        let before = self.uncommitted.len();
        self.uncommitted.retain(|(index, _)| *index < from);
        let changed = self.uncommitted.len() != before;
        self.version += u64::from(changed);
        changed
    }

    /// Records that the CHANGE at `index` is committed.
    pub(crate) fn commit(&mut self, index: u64) {
        while self
            .uncommitted
            .first()
            .is_some_and(|(first, _)| *first <= index)
        {
            (self.committed_index, self.committed) = self.uncommitted.remove(0);
        }
    }
}

/// What raft-rs's progress tracker should contain for a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TrackerTarget {
    /// Ascending ids of the voters.
    pub(crate) voters: Vec<u64>,
    /// Ascending ids of the learners.
    pub(crate) learners: Vec<u64>,
}

impl TrackerTarget {
    /// Returns the tracker content for `configuration` on node `id`. `promoting` is a standby or spare that is catching
    /// up to become a voter, and so must receive entries. Without any voter the tracker stays empty, because raft-rs
    /// rejects a configuration with only learners.
    pub(crate) fn new(configuration: &Configuration, id: u64, promoting: Option<u64>) -> Self {
        let mut voters: Vec<u64> = voters(configuration).collect();
        if voters.is_empty() {
            return TrackerTarget::default();
        }
        let standbys = with_role(configuration, Role::Standby);
        let mut learners: Vec<u64> = standbys.chain(promoting).chain([id]).collect();
        voters.sort_unstable();
        learners.retain(|id| !voters.contains(id));
        learners.sort_unstable();
        learners.dedup();
        TrackerTarget { voters, learners }
    }

    /// Converts this to raft-rs's type.
    pub(crate) fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            ..ConfState::default()
        }
    }

    /// Returns the single-server changes that turn `self` into `target`. Combining them would make raft-rs enter joint
    /// consensus. Voters are added before any are removed, so that there is always at least one.
    pub(crate) fn changes_to(&self, target: &TrackerTarget) -> Vec<ConfChange> {
        let mut changes = Vec::new();
        let mut push = |id: u64, kind: ConfChangeType| {
            let mut change = ConfChange {
                node_id: id,
                ..ConfChange::default()
            };
            change.set_change_type(kind);
            changes.push(change);
        };
        if target.voters.is_empty() {
            return changes;
        }
        for id in target.voters.iter().filter(|id| !self.voters.contains(id)) {
            push(*id, ConfChangeType::AddNode);
        }
        for id in target
            .learners
            .iter()
            .filter(|id| !self.learners.contains(id))
        {
            push(*id, ConfChangeType::AddLearnerNode);
        }
        for id in self.voters.iter().chain(&self.learners) {
            if !target.voters.contains(id) && !target.learners.contains(id) {
                push(*id, ConfChangeType::RemoveNode);
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use raft::storage::MemStorage;
    use raft::{Config, RawNode};

    use super::*;
    use crate::testing::testutil::configuration;

    fn any_configuration() -> impl Strategy<Value = Configuration> {
        let role = prop_oneof![Just(Role::Voter), Just(Role::Standby), Just(Role::Spare)];
        let roles = proptest::collection::btree_map(1u64..8, role, 1..7);
        let roles = roles.prop_map(|roles| roles.into_iter().collect::<Vec<_>>());
        roles
            .prop_filter("has a voter", |roles| {
                roles.iter().any(|(_, role)| *role == Role::Voter)
            })
            .prop_map(|roles| configuration(&roles))
    }

    /// Returns the current content of a raft-rs node's tracker.
    fn tracker(node: &RawNode<MemStorage>) -> TrackerTarget {
        let state = node.raft.prs().conf().to_conf_state();
        assert!(state.voters_outgoing.is_empty(), "never in joint consensus");
        let (mut voters, mut learners) = (state.voters, state.learners);
        voters.sort_unstable();
        learners.sort_unstable();
        TrackerTarget { voters, learners }
    }

    proptest! {
        #[test]
        fn tracker_changes_always_leave_a_voter(
            path in proptest::collection::vec((any_configuration(), proptest::option::of(1u64..8)), 1..6),
        ) {
            let storage = MemStorage::new();
            let config = Config { id: 1, ..Config::default() };
            let logger = slog::Logger::root(slog::Discard, slog::o!());
            let mut node = RawNode::new(&config, storage, &logger).expect("valid");
            for (configuration, promoting) in path {
                let target = TrackerTarget::new(&configuration, 1, promoting);
                let before: BTreeSet<u64> = tracker(&node).voters.into_iter().collect();
                for change in tracker(&node).changes_to(&target) {
                    node.apply_conf_change(&change).expect("raft-rs takes each step");
                    prop_assert!(!tracker(&node).voters.is_empty());
                }
                prop_assert_eq!(tracker(&node), target.clone());
                prop_assert!(target.voters.contains(&1) || target.learners.contains(&1));
                prop_assert!(tracker(&node).changes_to(&target).is_empty());
                let after: BTreeSet<u64> = target.voters.iter().copied().collect();
                prop_assert!(before.len() + after.len() > 0);
            }
        }

        #[test]
        fn effective_configuration_is_last_untruncated_change(
            steps in proptest::collection::vec((0u64..3, 1u64..40, any_configuration()), 1..30),
        ) {
            let mut membership = Membership::new(configuration(&[(1, Role::Voter)]), 1);
            let mut changes = vec![(1, configuration(&[(1, Role::Voter)]))];
            let mut committed = 1;
            for (step, index, next) in steps {
                let last = changes.last().map_or(0, |(index, _)| *index);
                match step {
                    0 => {
                        let at = last.max(committed) + index;
                        membership.append(at, next.clone());
                        changes.push((at, next));
                    }
                    1 => {
                        let from = committed + index;
                        let kept = changes.len();
                        changes.retain(|(at, _)| *at < from);
                        prop_assert_eq!(membership.rollback(from), changes.len() != kept);
                    }
                    _ => {
                        committed = committed.max(last.saturating_sub(index));
                        membership.commit(committed);
                    }
                }
                let (effective, at) = membership.effective();
                prop_assert_eq!(Some(&(at, effective.clone())), changes.last());
                let known = changes.iter().rev().find(|(at, _)| *at <= committed);
                let (configuration, at) = membership.committed();
                prop_assert_eq!(known, Some(&(at, configuration.clone())));
                prop_assert_eq!(membership.is_changing(), changes.last().expect("one").0 > committed);
            }
        }
    }

    #[test]
    fn tracker_omits_spares_unless_promoting() {
        let servers = configuration(&[(1, Role::Voter), (2, Role::Standby), (3, Role::Spare)]);
        let target = TrackerTarget::new(&servers, 1, None);
        assert_eq!((target.voters, target.learners), (vec![1], vec![2]));
        let learners = |us, promoting| TrackerTarget::new(&servers, us, promoting).learners;
        assert_eq!(learners(1, Some(3)), [2, 3]);
        assert_eq!(learners(3, None), [2, 3], "to itself");
        assert_eq!(learners(9, None), [2, 9], "to itself");
    }

    #[test]
    fn tracker_is_empty_without_voters() {
        let target = TrackerTarget::new(&configuration(&[(1, Role::Standby)]), 1, None);
        assert_eq!(target, TrackerTarget::default());
        let none = Configuration::default();
        assert_eq!(TrackerTarget::new(&none, 1, None), target);
    }
}
