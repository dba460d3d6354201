//! Raft as the node uses it: its driver, the effects that are to be carried out, and the members.

use std::collections::VecDeque;

use dq_raft::{Driver, Effect, Message, PeerId};

use super::leader::Leader;
use super::members::Members;
use super::transfer::SUCCESSOR_MS;
use super::{Node, Output};
use crate::config::Settings;
use crate::error::FULL;

/// Time between a bound on leases that could not be stored and the next attempt, ms. Heartbeats make turns, so this needs
/// no deadline.
const LEASE_RETRY_MS: u64 = 5_000;

/// Raft, and the members of the cluster.
pub(super) struct Raft {
    pub(super) driver: Driver,
    /// Raft's effects that are still to be carried out.
    pub(super) effects: Effects,
    pub(super) members: Members,
    /// The time from which a bound on leases may be stored; never while one is being stored.
    store_lease_at: u64,
}

/// Raft's effects that are to be carried out.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) queue: VecDeque<Effect>,
    /// Set while they are being carried out.
    pub(super) running: bool,
    /// They are to be carried out once all connections are in the map.
    pub(super) due: bool,
}

impl Raft {
    /// Returns raft for a node that has not been started.
    pub(super) fn new(driver: Driver, members: Members) -> Raft {
        Raft {
            driver,
            effects: Effects::default(),
            members,
            store_lease_at: 0,
        }
    }

    /// Asks for a bound on leases to be made durable: see [`Driver::lease_bound_wanted`]. A lower bound takes effect at
    /// once.
    pub(super) fn store_lease(&mut self, now: u64, out: &mut VecDeque<Output>) {
        if self.store_lease_at <= now
            && let Some(bound_ms) = self.driver.lease_bound_wanted()
        {
            if bound_ms < self.driver.lease_bound() {
                self.driver.set_lease_bound(bound_ms);
            }
            self.store_lease_at = u64::MAX;
            out.push_back(Output::StoreLease(bound_ms));
        }
    }

    pub(super) fn lease_stored(&mut self, now: u64, bound_ms: Option<u64>) {
        self.store_lease_at = now;
        match bound_ms {
            Some(bound_ms) => self.driver.set_lease_bound(bound_ms),
            None => self.store_lease_at += LEASE_RETRY_MS,
        }
    }

    /// Returns ids and addresses of all members but this node.
    pub(super) fn other_members(&self, node: u64) -> Vec<(u64, String)> {
        let servers = self.driver.configuration().servers.iter();
        servers
            .filter(|server| server.id != node)
            .map(|server| (server.id, server.address.clone()))
            .collect()
    }

    pub(super) fn receive(
        &mut self,
        now: u64,
        from: &PeerId,
        message: Message,
    ) -> Result<(), String> {
        self.driver
            .receive(now, from, message)
            .map_err(|error| error.to_string())
    }

    /// Returns the largest transaction that can be replicated now, in bytes.
    pub(super) fn transaction_limit(&self, settings: &Settings) -> usize {
        let max = settings.transaction_bytes_max;
        match self.driver.not_known_to_read_pieces() {
            None => max,
            Some(_) => max.min(settings.entry_bytes_max),
        }
    }

    /// Returns the error message for a transaction above that limit.
    pub(super) fn too_large_message(&self, settings: &Settings) -> Vec<u8> {
        let text = match self.driver.not_known_to_read_pieces() {
            None => FULL.message.to_owned(),
            Some(id) => format!(
                "the transaction changes more than {} MiB of pages, which node {id} cannot take: upgrade it to the \
                 release of this node, start it if it is down, or remove it",
                settings.entry_bytes_max >> 20
            ),
        };
        text.into()
    }
}

impl Node {
    /// Carries out raft's effects in their order, until there are none, and handles changes of leadership.
    ///
    /// No client is served from here: effects wake sessions. A nested call returns at once, as its effects come after
    /// those that are queued, and so does one while a connection is being continued: [`Node::with`] makes up for it.
    pub(super) fn drive(&mut self) {
        self.raft.effects.due = !self.sessions.are_all_here();
        if self.raft.effects.due || std::mem::replace(&mut self.raft.effects.running, true) {
            return;
        }
        loop {
            self.raft.driver.ready(&mut self.raft.effects.queue);
            if self.failed {
                self.raft.effects.queue.clear();
            }
            if let Some(effect) = self.raft.effects.queue.pop_front() {
                self.effect(effect);
                continue;
            }
            self.begin_serving();
            self.settle_reads();
            self.settle_transfer();
            self.settle_askers();
            self.raft.driver.ready(&mut self.raft.effects.queue);
            if self.raft.effects.queue.is_empty() {
                break;
            }
        }
        self.raft.effects.running = false;
        (self.out).extend(self.raft.driver.take_redial().map(Output::Redial));
        self.adopt_leaders_cluster();
        self.name_cluster(false);
        self.snapshot_if_due();
        self.note_vote();
        self.count_leader();
        self.raft.watch_leader(self.now, self.settings.id);
        self.ask_for_vote();
    }

    fn effect(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(persist) => self.out.push_back(Output::Persist(persist)),
            Effect::ReadLog(range) => self.out.push_back(Output::ReadLog(range)),
            Effect::Apply(entry) => self.apply(&entry),
            Effect::Send {
                to,
                address,
                message,
            } => {
                self.out.push_back(Output::SendPeer {
                    to,
                    address,
                    message,
                });
            }
            Effect::Restore(meta) => self.restore(meta),
            Effect::Discard(meta) => {
                self.databases
                    .snapshots
                    .arrived
                    .retain(|(arrived, _)| *arrived != meta);
                self.out.push_back(Output::Discard(Box::new(meta)));
            }
            Effect::SnapshotWanted => self.databases.snapshots.wanted = true,
            Effect::LeadershipBegan(leadership) => {
                log::info!("node {}: leads term {}", self.settings.id, leadership.term);
                self.sessions.measure.counters.leaderships += 1;
                self.leadership.leader = Some(Leader::new(leadership.first_index));
            }
            Effect::LeadershipEnded(_) => self.end_leadership(),
            Effect::ChangeDone { token, result } => self.change_done(Some(token), result),
            // The program gets its answer once the next leader is known.
            Effect::TransferDone { result: Ok(()) } => {
                self.leadership.transfer.successor_by = Some(self.now + SUCCESSOR_MS);
            }
            Effect::TransferDone { result } => self.transfer_done(result),
        }
    }
}
