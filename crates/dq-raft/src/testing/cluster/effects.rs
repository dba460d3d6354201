//! Executes and checks a node's effects.

use dq_wire::EntryKind;

use super::Cluster;
use super::events::{Event, Work};
use super::node::Process;
use crate::{DiskOp, Driver, Effect, LogEntry, SnapshotMeta, Trailing};

impl Cluster {
    pub(super) fn execute_effects(&mut self, id: u64) {
        let mut effects = std::mem::take(&mut self.effects);
        while self.take_effects(id, &mut effects) {
            for effect in effects.drain(..) {
                self.execute_effect(id, effect);
            }
        }
        self.effects = effects;
        self.finish_reads(id);
        let node = self.node_mut(id);
        if let Some(process) = &node.process {
            node.deadline = node.clock.time_of(process.deadline());
        }
        let inquiry = node.driver_mut().and_then(Driver::inquiry);
        if let Some(leader) = inquiry {
            self.begin(id, (0, 2 * self.plan.delay.1), Work::VoterCheck(leader.id));
        }
        self.work_disk(id);
        self.store_bound(id);
    }

    /// Returns false if there are none.
    fn take_effects(&mut self, id: u64, effects: &mut Vec<Effect>) -> bool {
        let node = self.node_mut(id);
        match &mut node.process {
            Some(Process::Driver(driver)) => driver.ready(effects),
            Some(Process::Model(model)) => {
                // C dqlite writes its term and vote synchronously. Its snapshots are instantaneous here.
                let durable = &mut node.disk.durable;
                (durable.term, durable.vote) = (model.term, model.vote);
                model.ready(effects);
                if effects.is_empty()
                    && let Some(meta) = model.begin_snapshot()
                {
                    durable.snapshot = Some(meta.clone());
                    model.snapshot_ended(meta, true);
                    model.ready(effects);
                }
                assert_eq!(model.unavailable(), None, "no C node is made to shut down");
            }
            None => {}
        }
        !effects.is_empty()
    }

    fn execute_effect(&mut self, id: u64, effect: Effect) {
        if !matches!(effect, Effect::Send { .. } | Effect::Persist(_)) {
            self.trace(format_args!("{id}: {effect:?}"));
        }
        match effect {
            Effect::Send {
                to,
                address,
                message,
            } => {
                let known = self.nodes.iter().find(|node| node.peer.id == to);
                assert!(known.is_none_or(|node| node.peer.address == address));
                self.send(id, to, message);
            }
            Effect::Persist(persist) => {
                let truncates = |op| matches!(op, &DiskOp::Truncate { .. });
                if persist.ops.iter().any(truncates) {
                    self.reached.note("truncations");
                }
                self.node_mut(id).disk.queue.push_back(persist);
            }
            Effect::Apply(entry) => self.apply(id, entry),
            Effect::LeadershipBegan(leadership) => self.lead(id, leadership.term),
            Effect::LeadershipEnded(_) => {
                self.reached.note("leaderships lost");
                self.node_mut(id).led_term = None;
            }
            Effect::ChangeDone { result: Ok(()), .. } => {
                self.reached.note("changes");
                self.wipe_if_removed(id);
            }
            Effect::ChangeDone { .. } => self.reached.note("failed changes"),
            Effect::TransferDone { result: Ok(()) } => self.reached.note("transfers"),
            Effect::TransferDone { .. } => self.reached.note("failed transfers"),
            Effect::Contradicted { .. } => {
                assert!(self.plan.has_forgeries, "node {id}: {effect:?}")
            }
            _ if !self.plan.short_log => panic!("node {id} has its whole log, but: {effect:?}"),
            Effect::ReadLog(range) => {
                self.begin(id, (1, 2 * self.plan.disk.1), Work::ReadLog(range))
            }
            Effect::Restore(meta) => {
                self.reached.note("restores");
                let node = self.node_mut(id);
                assert!(meta.index > node.applied, "a snapshot goes forward");
                node.applied = meta.index;
                assert_eq!(node.disk.durable.snapshot, Some(meta), "is durable");
            }
            Effect::SnapshotWanted => self.snapshot(id),
            Effect::Discard(_) => {}
        }
    }

    fn lead(&mut self, id: u64, term: u64) {
        self.reached.note("elections");
        self.node_mut(id).led_term = Some(term);
        let other = *self.leaders.entry(term).or_insert(id);
        assert!(other == id, "nodes {other} and {id} lead in term {term}");
        if self.plan.write_interval > 0 {
            // This write's effects are executed together with those of the election.
            self.propose_at(id, EntryKind::Command);
        }
    }

    fn apply(&mut self, id: u64, entry: LogEntry) {
        let node = &mut self.nodes[id as usize - 1];
        let (index, term) = (entry.index, entry.term);
        assert_eq!(index, node.applied + 1, "node {id} applies in order");
        let durable = node
            .disk
            .entry(index)
            .filter(|_| index <= node.disk.stable_index());
        assert_eq!(durable, Some(&entry), "node {id} applies what is durable");
        let first = self.committed.entry(index).or_insert_with(|| entry.clone());
        assert!(
            *first == entry,
            "entry {index} is of term {} and of term {term}",
            first.term
        );
        node.applied = index;
        let writes = entry.kind == EntryKind::Command;
        if writes {
            node.applied_write = index;
        }
        if node.led_term == Some(term) {
            self.known = self.known.max(index);
            if writes {
                self.reached.note("writes");
                self.learn(id);
            }
        }
        if index.is_multiple_of(self.plan.snapshot_every) {
            self.snapshot(id);
        }
    }

    /// Instantly takes a snapshot of everything that a driver has applied.
    fn snapshot(&mut self, id: u64) {
        let node = self.node_mut(id);
        let index = node.applied;
        // Effects are executed one at a time, so the driver may be ahead of its node.
        let driver = node.process.as_mut().and_then(Process::driver);
        let Some(driver) = driver.filter(|driver| driver.applied_index() == index) else {
            return;
        };
        let (configuration, configuration_index) = driver.committed_configuration();
        let meta = SnapshotMeta {
            index,
            term: driver.term_at(index).expect("applied"),
            timestamp: 1,
            configuration: configuration.clone(),
            configuration_index,
        };
        node.disk.durable.snapshot = Some(meta.clone());
        let (entries, bytes) = (3, 1 << 16);
        driver.snapshot_taken(meta, Trailing::new(entries, bytes));
    }

    fn work_disk(&mut self, id: u64) {
        let (shortest, longest) = self.plan.disk;
        let at = self.now + self.rng.between(shortest, longest);
        let node = self.node_mut(id);
        if !node.disk.busy && !node.disk.queue.is_empty() {
            node.disk.busy = true;
            let (at, generation) = (at.max(node.disk.slow_until), node.generation);
            self.schedule(at, Event::Done(id, generation, Work::Persist));
        }
    }

    fn store_bound(&mut self, id: u64) {
        let node = self.node_mut(id);
        if !node.disk.storing_bound
            && let Some(driver) = node.driver_mut()
            && let Some(bound_ms) = driver.lease_bound_wanted()
        {
            if bound_ms < driver.lease_bound() {
                driver.set_lease_bound(bound_ms);
            }
            node.disk.storing_bound = true;
            self.begin(id, self.plan.bound, Work::Bound(bound_ms));
        }
    }
}
