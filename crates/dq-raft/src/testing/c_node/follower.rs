//! The follower role: receiving and persisting entries and snapshots.

use super::*;
use crate::message::AppendEntries;

impl CNode {
    /// Accepts the sender as leader of the current term or a newer one.
    fn accept_leader(&mut self, from: &PeerId, term: u64) {
        if term > self.term {
            self.adopt_term(term);
        }
        if self.role == RaftRole::Leader {
            return self.shut_down(format!("node {} leads in its own term {term}", from.id));
        }
        if self.role != RaftRole::Follower {
            self.become_follower();
        }
        if self.transfer.is_some_and(|transfer| transfer.to == from.id) {
            self.transfer = None;
        }
        self.leader = Some(from.clone());
        self.since = self.now;
    }

    pub(super) fn append_received(&mut self, from: &PeerId, append: AppendEntries) {
        let prev = append.prev_index;
        if append.term < self.term {
            return self.respond(from, prev, self.log.last());
        }
        self.accept_leader(from, append.term);
        if self.unavailable.is_some() || (self.is_busy_installing() && !append.entries.is_empty()) {
            return;
        }
        let found = self.log.term_of(prev);
        if prev > 0 && found != Some(append.prev_term) {
            if found.is_some() && prev <= self.commit {
                return self.shut_down(format!(
                    "its committed entry {prev} is not of term {}",
                    append.prev_term
                ));
            }
            return self.respond(from, prev, self.stored);
        }
        let new = append
            .entries
            .iter()
            .position(|entry| match self.log.term_of(entry.index) {
                Some(term) => term != entry.term,
                // Entries compacted into the snapshot count as present.
                None => entry.index > self.log.snapshot.0,
            });
        let Some(new) = new else {
            if !self.is_busy_installing() {
                self.commit_up_to(append.leader_commit);
            }
            return self.respond(from, 0, self.stored);
        };
        let mut entries = append.entries;
        entries.drain(..new);
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return;
        };
        let mut ops = Vec::new();
        if self.log.term_of(first).is_some() {
            if first <= self.commit {
                return self.shut_down(format!("its committed entry {first} would be overwritten"));
            }
            self.truncate_conflicts(first);
            ops.push(DiskOp::Truncate { from: first });
        }
        for entry in &entries {
            self.log.append(entry.clone());
        }
        ops.push(DiskOp::Append { entries });
        self.write(first, ops, Some((prev, append.leader_commit)));
    }

    /// Truncates the entries that conflict with the leader's.
    fn truncate_conflicts(&mut self, from: u64) {
        self.log.truncate(from);
        self.stored = self.stored.min(from - 1);
        for write in &mut self.writes {
            write.kept = write.kept.min(from - 1);
        }
        self.configuration = self.last_change(self.stored);
    }

    pub(super) fn write(&mut self, first: u64, ops: Vec<DiskOp>, request: Option<(u64, u64)>) {
        let persist = self.persist(ops);
        self.writes.push_back(Write {
            persist,
            first,
            kept: self.log.last(),
            term: self.term,
            request,
        });
    }

    fn commit_up_to(&mut self, leader_commit: u64) {
        if leader_commit > self.commit && self.stored >= self.commit {
            self.commit = leader_commit.min(self.stored);
            self.apply();
        }
    }

    /// Reports that this write and all earlier ones are durable.
    pub fn durable(&mut self, now: u64, persist: u64) {
        self.now = now;
        while let Some(write) = self.writes.front()
            && write.persist <= persist
            && let Some(write) = self.writes.pop_front()
        {
            self.stored_entries(&write);
        }
        if let Some(installing) = self.installing.take_if(|i| i.persist <= persist) {
            self.installed(installing);
        }
    }

    fn stored_entries(&mut self, write: &Write) {
        // The entries were truncated in the meantime, or a snapshot is replacing them.
        if write.kept < write.first || self.is_busy_installing() {
            return;
        }
        self.stored = self.stored.max(write.kept);
        let Some((_, commit)) = write.request else {
            if self.role == RaftRole::Leader {
                self.maybe_commit(self.stored);
            }
            return self.apply();
        };
        self.configuration = self.last_change(self.stored);
        self.commit_up_to(commit);
        self.apply();
        if write.term == self.term && self.role == RaftRole::Follower {
            self.respond_to_leader(0);
        }
    }

    fn respond_to_leader(&mut self, rejected: u64) {
        if let Some(leader) = self.leader.clone() {
            self.respond(&leader, rejected, self.stored);
        }
    }

    /// Reports that this write failed, which loses its entries and all later ones. A failed snapshot installation stops
    /// the node.
    pub fn write_failed(&mut self, now: u64, persist: u64) {
        self.now = now;
        while let Some(position) = self.writes.iter().position(|w| w.persist >= persist) {
            let Some(write) = self.writes.remove(position) else {
                return;
            };
            match write.request {
                Some((prev, _)) => self.respond_to_leader(prev + 1),
                None if self.role == RaftRole::Leader => self.become_follower(),
                None => {}
            }
            if write.first <= self.log.last() {
                self.log.truncate(write.first);
                self.configuration = self.last_change(self.log.last());
            }
        }
        if let Some(installing) = self.installing.take_if(|i| i.persist >= persist)
            && installing.term == self.term
        {
            self.respond_to_leader(installing.meta.index);
        }
    }

    pub(super) fn snapshot_received(&mut self, from: &PeerId, term: u64, meta: SnapshotMeta) {
        if term < self.term {
            return self.respond(from, meta.index, self.log.last());
        }
        self.accept_leader(from, term);
        // A node that is taking its own snapshot does not respond.
        if self.unavailable.is_some() || self.snapshotting || self.installing.is_some() {
            return;
        }
        let found = self.log.term_of(meta.index);
        if self.log.snapshot.0 >= meta.index || found.is_some_and(|found| found >= meta.term) {
            if self.stored >= meta.index {
                self.respond(from, 0, meta.index);
            }
            return;
        }
        self.log.restore(meta.index, meta.term);
        self.stored = 0;
        let persist = self.persist(vec![DiskOp::InstallSnapshot { meta: meta.clone() }]);
        self.installing = Some(Installing {
            persist,
            meta,
            term,
        });
    }

    fn installed(&mut self, installing: Installing) {
        let Installing { meta, term, .. } = installing;
        self.stored = meta.index;
        self.commit = meta.index;
        self.applied = meta.index;
        self.configuration = meta.configuration.clone();
        self.committed = (meta.configuration.clone(), meta.configuration_index);
        self.snapshot = Some(meta.clone());
        self.effects.push(Effect::Restore(meta));
        if term == self.term {
            self.respond_to_leader(0);
        }
    }
}
