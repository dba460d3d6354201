//! Configurations that are in effect only because the rest of the log has not arrived yet.
//!
//! Raft uses the last configuration in the log. That is safe as long as logs never shrink, but a node that is sent the
//! log again replays its own past. The first node of a cluster is the only voter in the early entries, and in old
//! snapshots: if the transfer stalls there, it would elect itself and acknowledge writes that the cluster never sees.
//!
//! Two observations reveal such a configuration. After either, the node counts as having [lost its
//! log](super::lost_log), durably, so it neither stands nor votes until it has caught up.
//!
//! - It has no vote [now](super::inquiry), but had one in the history that it is sent. Its id was in use before.
//! - It is the only voter of a committed configuration, yet another node leads a later term. Only this node could have
//!   given that leader a vote, in an entry that it no longer has. This needs no memory of an empty start, so it also
//!   covers an old copy of the directory, and the C library's first node, which bootstraps any empty directory.
//!
//! A node with a new id makes neither observation, so joining writes no extra file.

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

    /// Looks for a stale configuration before the entries of an append are stored. `matches` is set if they will be.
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
        if changes.iter().any(|(at, c)| self.had_vote_in(*at, c)) {
            self.catch_up_to(self.joined_at);
        }
        if is_superseded {
            // These entries are not enough, since the node is still alone after them.
            let beyond = EntryId {
                index: end.index + 1,
                term: append.term,
            };
            self.catch_up_to(Some(if matches { beyond } else { end }));
        }
    }

    /// Looks for a stale configuration before a snapshot from the leader of `term` is installed.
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
        if is_superseded || self.had_vote_in(at, &meta.configuration) {
            // A snapshot does not say how far the log reaches. The next append does.
            self.catch_up_to(None);
        }
    }

    /// Returns whether a configuration from before this node joined gives it a vote.
    fn had_vote_in(&self, at: EntryId, configuration: &Configuration) -> bool {
        self.joined_at.is_some_and(|end| rank(at) <= rank(end))
            && is_voter(configuration, self.options.id)
    }

    /// Returns whether a candidate with this last entry can only know a vote of this node's predecessor. Any vote of this
    /// node was given after it joined.
    pub(super) fn is_from_before_joining(&self, last: EntryId) -> bool {
        self.joined_at.is_some_and(|end| rank(last) < rank(end))
    }
}
