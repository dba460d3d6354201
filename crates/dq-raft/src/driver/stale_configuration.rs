//! Detects configurations that are in effect only because the rest of the log has not arrived yet.
//!
//! Raft uses the last configuration in the log. That is safe as long as logs never shrink, but a node that is sent the
//! log again replays its own past. A cluster's first node is the only voter in the early entries and in old snapshots.
//! If replication stalled there, it would elect itself and acknowledge writes that the cluster never sees.
//!
//! There are two signs of such a configuration. After either, the node is durably marked as having [lost its
//! log](super::lost_log), so it neither campaigns nor votes until it has caught up.
//!
//! - It is not a voter [now](super::voter_check), but is one in the history that it is being sent. So its id has been used
//!   before.
//! - It is the only voter in a committed configuration, yet another node leads a later term. Only this node could have
//!   promoted that leader, in an entry that it no longer has. This does not depend on having started empty, so it also
//!   covers a stale copy of the directory, and the C library's first node, which bootstraps any empty directory.
//!
//! A node with a fresh id sees neither sign, so joining writes no extra file.

use dq_wire::{Configuration, EntryKind};

use super::lost_log::rank;
use super::{Driver, decode_change};
use crate::log::cache::EntryId;
use crate::membership::{is_voter, voters};
use crate::message::AppendEntries;
use crate::types::SnapshotMeta;

impl Driver {
    /// Reports that another member has a later configuration than this log, which is therefore an old copy; before
    /// [`Driver::start`]. A sole voter would otherwise elect itself before any leader could reach it.
    pub fn mark_as_old_copy(&mut self) {
        self.catch_up_to(None);
    }

    /// Returns the term and the index of the last entry. Of two logs, the one with the greater pair is more up to date.
    pub fn log_end(&self) -> (u64, u64) {
        rank(self.view().last)
    }

    /// Checks for a stale configuration before an append's entries are stored. `matches` says whether they will be.
    pub(super) fn check_append_for_stale_configuration(
        &mut self,
        append: &AppendEntries,
        matches: bool,
    ) {
        let log = &self.raw.raft.raft_log;
        let changes: Vec<(EntryId, Configuration)> = (append.entries.iter())
            .filter(|entry| matches && entry.kind == EntryKind::Change)
            .filter(|entry| !log.match_term(entry.index, entry.term))
            .filter_map(|entry| Some((entry.id(), decode_change(&entry.payload)?)))
            .collect();
        let end = append.last();
        let last_term = log.last_term().max(if matches { end.term } else { 0 });
        let (configuration, index) = match changes.last() {
            Some((at, configuration)) => (configuration, at.index),
            None => self.membership.effective(),
        };
        let is_superseded = last_term < append.term
            && index <= append.leader_commit
            && voters(configuration).eq([self.options.id]);
        if changes.iter().any(|(at, c)| self.was_voter_in(*at, c)) {
            self.catch_up_to(self.joined_at);
        }
        if is_superseded {
            // Reaching the end of these entries is not enough, since the node is still the only voter there.
            let beyond = EntryId {
                index: end.index + 1,
                term: append.term,
            };
            self.catch_up_to(Some(if matches { beyond } else { end }));
        }
    }

    /// Checks for a stale configuration before a snapshot from the leader of `term` is installed.
    pub(super) fn check_snapshot_for_stale_configuration(
        &mut self,
        term: u64,
        meta: &SnapshotMeta,
    ) {
        let at = EntryId {
            index: meta.index,
            term: meta.term,
        };
        let is_superseded = meta.term < term && voters(&meta.configuration).eq([self.options.id]);
        if is_superseded || self.was_voter_in(at, &meta.configuration) {
            // A snapshot does not say where the log ends, but the next append will.
            self.catch_up_to(None);
        }
    }

    /// Returns whether a configuration from before this node joined lists it as a voter.
    fn was_voter_in(&self, at: EntryId, configuration: &Configuration) -> bool {
        self.joined_at.is_some_and(|end| rank(at) <= rank(end))
            && is_voter(configuration, self.options.id)
    }

    /// Returns whether a candidate's log ends before this node joined. If such a candidate takes this node for a voter,
    /// it means a previous node with the same id.
    pub(super) fn is_from_before_joining(&self, last: EntryId) -> bool {
        self.joined_at.is_some_and(|end| rank(last) < rank(end))
    }
}
