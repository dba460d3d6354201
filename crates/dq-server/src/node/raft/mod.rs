//! Drives Raft: holds the `dq-raft` driver and the membership state, and executes the driver's effects.

use std::collections::VecDeque;

use dq_raft::{Driver, Effect};

use super::leader::Leader;
use super::leader::transfer::SUCCESSOR_MS;
use super::{Output, Replica};
use crate::config::Settings;
use crate::error::FULL;
use crate::node::request::standing::Restart;
use membership::Members;

pub(crate) mod cluster_identity;
pub mod codec;
mod deltas;
pub(crate) mod diagnosis;
pub(crate) mod handover;
pub(crate) mod inbound;
pub(crate) mod membership;
mod role_plan;
pub(crate) mod roles;
mod space;

/// How long to wait before retrying after the lease bound could not be stored. No timer is needed, because heartbeats
/// wake the loop.
const LEASE_RETRY_MS: u64 = 5_000;

/// The Raft driver and the membership state.
pub(crate) struct Raft {
    pub(crate) driver: Driver,
    /// Effects that have not been executed yet.
    effects: VecDeque<Effect>,
    /// What the top level has to do next.
    pub(super) due: Due,
    pub(crate) members: Members,
    /// The earliest time to store a lease bound. `u64::MAX` while a store is in progress.
    store_lease_at: u64,
    /// The term and index of the last entry that the previous process has stored.
    pub(crate) log_end_at_start: (u64, u64),
    /// The node was started before it had caught up from a rebuild.
    pub(crate) was_rebuilding: bool,
    pub(crate) restart: Restart,
    /// A leader has begun to send a snapshot since the start. This stays set if the transfer fails, since it will be repeated.
    pub(crate) was_sent_snapshot: bool,
}

/// Work that can touch any connection, so that only the top level of the state machine may do it. Each includes the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    Nothing,
    /// Releasing the reads that are ready.
    Reads,
    /// Executing Raft's effects.
    Effects,
    /// They are being executed, which goes on until none is left.
    Running,
}

impl Raft {
    /// Returns the Raft state of a node that has not been started.
    pub(crate) fn new(driver: Driver, members: Members) -> Raft {
        Raft {
            log_end_at_start: driver.log_end(),
            was_rebuilding: false,
            restart: if driver.last_index() == 0 {
                Restart::Confirmed
            } else {
                Restart::Unconfirmed
            },
            was_sent_snapshot: false,
            driver,
            effects: VecDeque::new(),
            due: Due::Nothing,
            members,
            store_lease_at: 0,
        }
    }

    /// Records that the driver may have effects. The top level executes them before it serves another session.
    pub(crate) fn mark_due(&mut self) {
        self.due = self.due.max(Due::Effects);
    }

    /// Records that a waiting read may be ready.
    pub(crate) fn mark_reads_due(&mut self) {
        self.due = self.due.max(Due::Reads);
    }

    /// Requests that the lease bound be made durable (see [`Driver::lease_bound_wanted`]). A lower bound takes effect
    /// immediately.
    pub(crate) fn store_lease(&mut self, now: u64, out: &mut VecDeque<Output>) {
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

    pub(crate) fn lease_stored(&mut self, now: u64, bound_ms: Option<u64>) {
        self.store_lease_at = now;
        match bound_ms {
            Some(bound_ms) => self.driver.set_lease_bound(bound_ms),
            None => self.store_lease_at += LEASE_RETRY_MS,
        }
    }

    /// Returns the id and address of every member except this node.
    pub(crate) fn other_members(&self, node: u64) -> Vec<(u64, String)> {
        let servers = self.driver.configuration().servers.iter();
        servers
            .filter(|server| server.id != node)
            .map(|server| (server.id, server.address.clone()))
            .collect()
    }

    /// Returns the size of the largest transaction that can currently be replicated, in bytes.
    fn replication_limit(&self, settings: &Settings) -> usize {
        let max = settings.transaction_bytes_max;
        match self.driver.not_known_to_read_pieces() {
            None => max,
            Some(_) => max.min(settings.entry_bytes_max),
        }
    }

    /// Returns the error message for a transaction above that limit.
    fn too_large_message(&self, settings: &Settings) -> Vec<u8> {
        let text = match self.driver.not_known_to_read_pieces() {
            None => FULL.message.to_owned(),
            Some(id) => format!(
                "the transaction changes more than {} MiB of pages, which node {id} cannot receive: upgrade it \
                 to this node's release, start it if it is down, or remove it",
                settings.entry_bytes_max >> 20
            ),
        };
        text.into()
    }
}

impl Replica {
    /// Executes Raft's effects in order until none is left, and handles leadership changes.
    ///
    /// Only the top level calls this, and everything else calls [`Raft::mark_due`]. Effects wake sessions and fail their
    /// requests, but start none.
    pub(super) fn drive(&mut self) {
        assert!(
            self.sessions.none_checked_out(),
            "effects do not run while a connection is lent"
        );
        let before = std::mem::replace(&mut self.raft.due, Due::Running);
        assert_ne!(
            before,
            Due::Running,
            "effects do not run from within one another"
        );
        // A new identity goes to the disk ahead of the entries that it protects.
        self.adopt_leaders_cluster();
        self.assign_cluster_id(false);
        loop {
            self.raft.driver.ready(&mut self.raft.effects);
            if self.failed {
                self.raft.effects.clear();
            }
            if !matches!(self.raft.effects.front(), Some(Effect::Apply(_))) {
                while let Some((name, version)) = self.databases.unannounced.pop_first() {
                    self.out.push_back(Output::Applied(name, version));
                }
            }
            if let Some(effect) = self.raft.effects.pop_front() {
                self.effect(effect);
                continue;
            }
            self.begin_serving();
            self.release_confirmed_responses();
            self.poll_transfer();
            self.respond_to_deferred_leader_requests();
            self.raft.driver.ready(&mut self.raft.effects);
            if self.raft.effects.is_empty() {
                break;
            }
        }
        self.raft.due = Due::Nothing;
        if let Some(leader) = &mut self.leadership.leader {
            leader.followers_read |= self.raft.driver.has_granted_read_lease();
        }
        (self.out).extend(self.raft.driver.take_redial().map(Output::Redial));
        self.snapshot_if_due();
        self.update_voter_status();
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
                    .arrived
                    .retain(|(arrived, _)| *arrived != meta);
                self.out.push_back(Output::Discard(Box::new(meta)));
            }
            Effect::SnapshotWanted => self.databases.snapshots.want(),
            Effect::Contradicted { leader, index } => self.fail(format!(
                "the leader, {}, contradicts this node's committed log at entry {index}, as happens after machines \
                 are restored from snapshots of different times. This node's data is intact, and may have writes that \
                 the cluster lacks: save them with `dq-server export --dir`, then move the data directory aside and \
                 start again",
                self.raft.driver.configuration().name(leader)
            )),
            Effect::LeadershipBegan(leadership) => {
                self.sessions.stats.counters.leaderships += 1;
                self.stop_confirming_restart();
                self.leadership.leader = Some(Leader::new(leadership.first_index));
            }
            Effect::LeadershipEnded(_) => self.end_leadership(),
            Effect::ChangeDone { token, result } => self.change_done(Some(token), result),
            // The host application gets its reply once the next leader is known.
            Effect::TransferDone { result: Ok(()) } => {
                self.leadership.transfer.successor_by = Some(self.now + SUCCESSOR_MS);
            }
            Effect::TransferDone { result } => self.transfer_done(result),
        }
    }
}
