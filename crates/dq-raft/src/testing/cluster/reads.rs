//! Simulated clients, which write and read at every node that believes it is the leader.

use dq_wire::EntryKind;

use super::Cluster;
use super::events::Event;
use crate::testing::testutil::command;
use crate::{Driver, ReadRequest, ReadState};

/// The maximum number of reads waiting at one node. Beyond that, the oldest client gives up.
const READS_MAX: usize = 4;

impl Cluster {
    /// Records that a client has seen everything that this node has applied.
    pub(super) fn learn(&mut self, id: u64) {
        let node = &self.nodes[id as usize - 1];
        self.known = self.known.max(node.applied);
        if node.applied_write > self.known_write.0 {
            self.known_write = (node.applied_write, true);
        }
    }

    /// Sends reads to deposed leaders right after a write, before they learn of the new leader.
    pub(super) fn probe_deposed_leaders(&mut self) {
        while std::mem::take(&mut self.known_write.1) {
            let newest = self.newest_term();
            for id in self.ids() {
                if self.node(id).led_term < newest {
                    self.send_read(id);
                }
            }
        }
    }

    fn newest_term(&self) -> Option<u64> {
        self.nodes.iter().filter_map(|node| node.led_term).max()
    }

    /// Sends a read to every node that believes it is the leader.
    pub fn read(&mut self) {
        self.ids().for_each(|id| self.send_read(id));
    }

    /// Sends a read to this node if it believes it is the leader. The request waits while the node is paused.
    fn send_read(&mut self, id: u64) {
        let node = self.node(id);
        match (node.led_term, node.paused_until) {
            (None, _) => {}
            (_, until) if until > self.now => self.schedule(until, Event::Ask(id, self.known)),
            _ => self.ask(id, self.known),
        }
    }

    pub(super) fn ask(&mut self, id: u64, at_least: u64) {
        if self.plan.silent.contains(&id) {
            return; // this mode confirms no leader, and grants no leases
        }
        let (now, newest) = (self.clock(id), self.newest_term());
        let node = self.node_mut(id);
        let Some(request) = node.driver().and_then(|driver| driver.read_request(now)) else {
            return;
        };
        if node.reads.len() >= READS_MAX {
            node.reads.remove(0);
        }
        node.reads.push((request, at_least));
        if node.led_term.is_some() && node.led_term < newest {
            self.reached.note("reads at a deposed leader");
        }
        self.check_follower_reads(id, request);
        self.finish_reads(id);
    }

    /// Checks what this leader would tell each other node, whatever its role and despite any partition: in response to a
    /// new read index request, and to the node's previous one, which arrives late.
    fn check_follower_reads(&mut self, leader: u64, mut request: ReadRequest) {
        let is_confirmed = |cluster: &Cluster, request: &ReadRequest| {
            cluster.driver(leader).read_state(request) == ReadState::Confirmed
        };
        if self.plan.has_forgeries || is_confirmed(self, &request) {
            return;
        }
        let (known, applied) = (self.known, self.node(leader).applied);
        for id in self.ids().filter(|id| *id != leader) {
            let node = self.node_mut(id);
            let state = node.driver().and_then(Driver::follower_state);
            let new = state.map(|state| (state, known));
            let late = std::mem::replace(&mut node.read_index_request, new);
            for (state, at_least) in late.into_iter().chain(new) {
                request.follower = Some(state);
                if is_confirmed(self, &request) {
                    assert!(
                        applied >= at_least,
                        "stale: node {leader} tells node {id} {applied}, but {at_least} was there before"
                    );
                    self.reached.note("reads confirmed by their follower");
                }
            }
        }
    }

    pub(super) fn finish_reads(&mut self, id: u64) {
        let node = self.node_mut(id);
        let mut reads = std::mem::take(&mut node.reads);
        let Some(driver) = node.driver() else { return };
        let (mut fresh, mut unasked, mut done) = (false, false, 0);
        let applied = node.applied;
        reads.retain(|(request, at_least)| {
            let state = driver.read_state(request);
            if state == ReadState::Confirmed {
                assert!(
                    applied >= *at_least,
                    "stale: node {id} answers with {applied}, but {at_least} was there before"
                );
                done += 1;
            }
            unasked |= state == ReadState::Unasked;
            fresh |= state == ReadState::NeedsEntry;
            !matches!(state, ReadState::Confirmed | ReadState::Lost)
        });
        node.reads = reads;
        if done > 0 {
            self.reached.note_many("reads", done);
            self.learn(id);
        }
        if unasked {
            self.with(id, Driver::confirm);
        }
        if fresh && self.propose_at(id, EntryKind::Barrier) {
            self.reached.note("entries for reads");
            self.execute_effects(id);
        }
    }

    /// Writes at this node if it believes it is the leader.
    pub(super) fn write(&mut self, id: u64) {
        if self.node(id).led_term.is_some() {
            let payload = command(id);
            self.input(id, |process, now| {
                process.propose(now, EntryKind::Command, payload)
            });
        }
    }

    /// Proposes an entry and leaves its effects to the caller. Returns whether the node accepted it.
    pub(super) fn propose_at(&mut self, id: u64, kind: EntryKind) -> bool {
        let now = self.clock(id);
        let process = self.node_mut(id).process.as_mut();
        process.is_some_and(|process| process.propose(now, kind, command(id)).is_some())
    }
}
