//! The write pipeline, from head to committed: proposes batches of transactions (group commit) and applies entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use dq_raft::{EntryKind, LogEntry, Payload};
use dq_vfs::Version;
use dq_wire::command::trailer;

use super::congestion::Congestion;
use super::head::{BatchEffect, Head};
use crate::node::databases::apply::{self, Change, EntryError};
use crate::node::leader::indexes::is_entry_of_c;
use crate::node::{Output, Replica};

/// A leader's writes that are not applied yet: batches waiting to be proposed, and entries in flight.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// Databases with batches waiting to be proposed.
    unproposed: BTreeSet<Bytes>,
    /// Proposed entries, by index.
    proposed: BTreeMap<u64, Proposed>,
    /// The size of the pages that were written but not yet applied, in bytes.
    bytes: usize,
    /// Whether the next entries may carry page deltas.
    as_deltas: bool,
    congestion: Congestion,
}

/// An entry proposed by this leader, which already has the resulting version.
#[derive(Debug)]
pub(crate) struct Proposed {
    pub(crate) database: Bytes,
    pub(crate) effect: BatchEffect,
}

impl Pipeline {
    /// Records that a transaction has joined a batch of its database.
    pub(crate) fn executed(&mut self, name: &Bytes, pages: usize) {
        self.bytes += pages * dq_vfs::PAGE_SIZE;
        self.unproposed.insert(name.clone());
    }

    /// Takes the batches that are due, as log entries with their resulting versions.
    fn take_batches(
        &mut self,
        heads: &mut BTreeMap<Bytes, Head>,
        depth: u64,
    ) -> Vec<(Payload, Proposed)> {
        let mut taken = Vec::new();
        let mut names = std::mem::take(&mut self.unproposed);
        // A commit that has passed its fence must not be overtaken by a change of the lease's holder.
        let leases = names.take(dq_wire::lease::DATABASE.as_bytes());
        let leases_head = leases.as_ref().and_then(|name| heads.get(name));
        let takes_all = leases_head.is_some_and(|head| head.is_due(depth));
        for name in names.into_iter().chain(leases) {
            let Some(head) = heads.get_mut(&name) else {
                continue;
            };
            if !takes_all && !head.is_due(depth) {
                self.unproposed.insert(name);
                continue;
            }
            for (payload, effect) in head.take_entries(&name, self.as_deltas) {
                let database = name.clone();
                taken.push((payload, Proposed { database, effect }));
            }
        }
        taken
    }

    /// Records proposed entries, starting at index `first`.
    pub(crate) fn proposed(&mut self, first: u64, entries: impl IntoIterator<Item = Proposed>) {
        self.proposed.extend((first..).zip(entries));
    }

    /// Records that an entry was applied. Returns it if this leader proposed it.
    pub(crate) fn applied(
        &mut self,
        index: u64,
        heads: &mut BTreeMap<Bytes, Head>,
    ) -> Option<Proposed> {
        let proposed = self.proposed.remove(&index)?;
        self.bytes = self.bytes.saturating_sub(proposed.effect.bytes);
        if let Some(head) = heads.get_mut(&proposed.database) {
            head.in_flight = head.in_flight.saturating_sub(proposed.effect.transactions);
        }
        Some(proposed)
    }

    /// Returns the newest version of a database that these entries produce.
    pub(crate) fn newest_in(&self, entries: RangeInclusive<u64>, name: &Bytes) -> Option<&Version> {
        let mut entries = self.proposed.range(entries).rev();
        let newest = entries.find(|(_, proposed)| proposed.database == *name);
        newest.map(|(_, proposed)| &proposed.effect.version)
    }

    /// Returns the size of the pages that were written but not yet applied, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unproposed.is_empty() && self.proposed.is_empty()
    }
}

impl Replica {
    /// Proposes, in a single call, the batches of all databases that are due.
    pub(crate) fn propose_batches(&mut self) {
        // A refused proposal would end the leadership, and leave the outcome of the entries in flight unknown.
        let driver = &self.raft.driver;
        let may_propose = self.is_serving() && !driver.transferring() && !driver.is_leaving();
        let as_deltas = self.writes_deltas();
        let Some(leader) = self.leadership.leader.as_mut().filter(|_| may_propose) else {
            return;
        };
        leader.pipeline.as_deltas = as_deltas;
        let (peers, congestion) = (driver.progress(), &mut leader.pipeline.congestion);
        let depth = congestion.update(self.now, &peers, driver.election_timeout_ms());
        // Group commit: transactions that execute during the leader's own sync share a batch.
        let depth = if driver.is_synced() { depth } else { 0 };
        let batches = leader.pipeline.take_batches(&mut leader.heads, depth);
        let (payloads, proposed): (Vec<_>, Vec<_>) = batches.into_iter().unzip();
        if payloads.is_empty() {
            return;
        }
        let command = |payload| (EntryKind::Command, payload);
        let entries: Vec<_> = payloads.into_iter().map(command).collect();
        let before = self.raft.driver.last_index();
        let count = entries.len() as u64;
        match self.raft.driver.propose(self.now, entries) {
            Ok(last) if last == before + count => {
                leader.pipeline.proposed(before + 1, proposed);
                leader
                    .pipeline
                    .congestion
                    .sent(self.now, &peers, before + 1);
            }
            outcome => self.proposal_refused(&outcome),
        }
    }

    /// Steps down, because client writes that have executed did not make it into the log and must be discarded.
    pub(crate) fn proposal_refused(&mut self, outcome: &impl fmt::Debug) {
        log::warn!(
            "node {}: stepping down because Raft rejected a proposal: {outcome:?}",
            self.settings.id
        );
        // Raft may still consider us leader, for instance while a change that removes our vote is in flight. Without
        // stepping down, no new leadership would ever begin on this node.
        self.raft.driver.step_down(self.now);
        self.raft.mark_due();
    }

    pub(crate) fn apply(&mut self, entry: &LogEntry) {
        self.databases.applied = entry.index;
        self.databases.snapshots.applied(entry);
        self.databases.unfinished.see_term(entry.term);
        self.databases.unanswered.see_term(entry.term);
        match entry.kind {
            EntryKind::Command => {}
            EntryKind::Barrier => {
                (self.databases.unanswered).record_barrier(&entry.payload.to_bytes());
                return self.record_eviction(entry);
            }
            EntryKind::Change => {
                let bytes = entry.payload.to_bytes();
                match dq_wire::Configuration::decode(&bytes) {
                    Ok(configuration) => {
                        if let Some(targets) = &self.settings.roles {
                            let before = self.databases.snapshots.configuration();
                            (self.raft.members.roles).record_change(
                                before,
                                &configuration,
                                targets,
                            );
                        }
                        self.databases
                            .snapshots
                            .applied_change(entry.index, configuration);
                    }
                    Err(error) => {
                        let why = format!("entry {}: bad configuration: {error}", entry.index);
                        self.fail(why);
                    }
                }
                return;
            }
        }
        let leader = self.leadership.leader.as_mut();
        let ours =
            leader.and_then(|leader| leader.pipeline.applied(entry.index, &mut leader.heads));
        let name = match ours {
            Some(Proposed { database, effect }) => {
                self.sessions.stats.counters.transactions += effect.transactions;
                if self.databases.commit(&database, &effect.version) {
                    let applied = Output::Applied(database.clone(), effect.version);
                    self.out.push_back(applied);
                }
                self.record_receipts(&database, Ok(&effect.trailer));
                database
            }
            None => match self.apply_bytes(entry) {
                Ok(Some(name)) => name,
                Ok(None) => return,
                Err(why) => return self.fail(format!("entry {}: {why}", entry.index)),
            },
        };
        if entry.is_piece() {
            // This was the transaction's last chunk.
            self.databases.unfinished.end();
            self.databases.snapshots.applied_last_chunk();
        }
        self.record_commit(entry, &name);
        self.wake_committed(&name);
        self.wake_backpressured();
        self.drop_if_unused(&name);
    }

    /// Wakes writers that were held back by backpressure, if there is capacity again.
    pub(crate) fn wake_backpressured(&mut self) {
        let has_write_capacity = self.has_write_capacity();
        let leader = self
            .leadership
            .leader
            .as_mut()
            .filter(|_| has_write_capacity);
        let Some(leader) = leader else {
            return;
        };
        for name in std::mem::take(&mut leader.backpressured) {
            self.next_writer(&name);
        }
    }

    /// Applies an entry by decoding its pages. Returns the name of the database if it changed.
    fn apply_bytes(&mut self, entry: &LogEntry) -> Result<Option<Bytes>, EntryError> {
        let change = match self.own_chunk(entry.index) {
            Some(frames) => Change::Frames(frames),
            None => apply::change(&entry.payload)?,
        };
        let frames = match change {
            Change::Frames(frames) => frames,
            Change::Undo => {
                self.databases.unfinished.end();
                return Ok(None);
            }
            Change::Nothing => return Ok(None),
        };
        let is_from_c = is_entry_of_c(frames.tx_id);
        let applied = self.databases.apply(entry.term, frames)?;
        Ok(applied.map(|(name, version)| {
            if let Some(database) = self.databases.by_name.get_mut(&name) {
                database.is_last_written_by_c = is_from_c;
            }
            let bytes = entry.payload.to_bytes();
            let trailer = trailer(&bytes);
            self.record_receipts(&name, trailer);
            (self.databases.unanswered).record(self.now, entry.index, trailer);
            self.databases.unannounced.insert(name.clone(), version);
            name
        }))
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::{PAGE_SIZE, Page, PageNo, WriteSet};

    use super::super::congestion::DEPTH_MAX;
    use super::*;

    /// Returns a transaction that changes one page on top of the head.
    fn write(head: &Head, page: u32) -> WriteSet {
        WriteSet {
            base: head.version.number(),
            page_count: head.version.page_count().max(page),
            pages: vec![(PageNo(page), Page::copy_from(&[page as u8; PAGE_SIZE]))],
            delete_database: false,
        }
    }

    #[test]
    fn leases_are_proposed_after_all_other_writes() {
        let names = ["app", dq_wire::lease::DATABASE].map(Bytes::from);
        let (mut pipeline, mut heads) = (Pipeline::default(), BTreeMap::new());
        for name in &names {
            let pages = (0..2).map(|_| Page::copy_from(&[0; PAGE_SIZE]));
            let mut head = Head::new(Version::from_pages(1, pages));
            head.publish(&write(&head, 2), 2).expect("it is valid");
            // By itself, this database would wait for its entry in flight.
            head.in_flight = u64::from(name == "app");
            heads.insert(name.clone(), head);
            pipeline.executed(name, 1);
        }
        let taken = pipeline.take_batches(&mut heads, 0);
        assert!(taken.iter().map(|(_, it)| &it.database).eq(&names));
    }

    #[test]
    fn batches_grow_with_the_writes_in_flight() {
        let name = Bytes::from_static(b"db");
        let pages = (0..2).map(|_| Page::copy_from(&[0; PAGE_SIZE]));
        let mut heads = BTreeMap::from([(name.clone(), Head::new(Version::from_pages(1, pages)))]);
        let (mut pipeline, mut sizes) = (Pipeline::default(), Vec::new());
        for written in 1..=1000 {
            let head = heads.get_mut(&name).expect("it is open");
            head.publish(&write(head, 2), 1 + written)
                .expect("it is valid");
            pipeline.executed(&name, 1);
            let taken = pipeline.take_batches(&mut heads, DEPTH_MAX);
            sizes.extend(taken.iter().map(|(_, it)| it.effect.transactions));
            let waiting = written - sizes.iter().sum::<u64>();
            assert!(waiting <= written / 16, "{waiting} of {written} wait");
        }
        assert!(sizes.len() < 80, "{sizes:?}");
    }

    #[test]
    fn group_commit_batches_writes_during_a_sync() {
        let name = Bytes::from_static(b"db");
        let mut pipeline = Pipeline::default();
        let pages = (0..2).map(|_| Page::copy_from(&[0; PAGE_SIZE]));
        let head = Head::new(Version::from_pages(1, pages));
        let mut heads = BTreeMap::from([(name.clone(), head)]);
        let execute = |pipeline: &mut Pipeline, heads: &mut BTreeMap<Bytes, Head>, number| {
            let head = heads.get_mut(&name).expect("it is open");
            let made = head.publish(&write(head, 2), number);
            pipeline.executed(&name, 1);
            assert_eq!(made.map(|version| version.number()), Ok(number));
        };
        execute(&mut pipeline, &mut heads, 2);
        let taken = pipeline.take_batches(&mut heads, 0);
        assert_eq!(taken.len(), 1);
        let proposed = taken.into_iter().map(|(_, proposed)| proposed);
        pipeline.proposed(4, proposed);
        execute(&mut pipeline, &mut heads, 3);
        execute(&mut pipeline, &mut heads, 4);
        assert!(
            pipeline.take_batches(&mut heads, 0).is_empty(),
            "an entry is being synced"
        );

        let applied = pipeline.applied(4, &mut heads);
        assert_eq!(
            applied.map(|proposed| proposed.effect.version.number()),
            Some(2)
        );
        assert_eq!(pipeline.bytes(), 2 * PAGE_SIZE);
        let [(_, both)] = &pipeline.take_batches(&mut heads, 0)[..] else {
            panic!("they need one entry");
        };
        assert_eq!(
            (both.effect.version.number(), both.effect.transactions),
            (4, 2)
        );
    }
}
