//! Converts real time to raft-rs ticks.
//!
//! raft-rs counts ticks and acts on a few of them, with a heartbeat, a quorum check or an election. The driver sleeps
//! until the next such tick and then replays the ones in between. An incoming message also brings the count up to date,
//! but never past a tick that acts, so that messages which have already arrived take priority over an election due in
//! the same loop iteration.

use raft::StateRole;

use super::{Driver, DriverError, Options};

/// The maximum election timeout: one day.
const ELECTION_MS_MAX: u64 = 24 * 3600 * 1000;

/// The tick length, and each timeout in ticks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticks {
    ms: u64,
    pub(super) heartbeat: usize,
    pub(super) election: usize,
}

impl Ticks {
    pub(super) fn new(options: &Options) -> Result<Ticks, DriverError> {
        let (election, heartbeat) = (options.election_timeout_ms, options.heartbeat_ms);
        if options.id == 0 {
            return Err(DriverError::Options("the node id is 0"));
        }
        if heartbeat == 0 || heartbeat >= election || election > ELECTION_MS_MAX {
            return Err(DriverError::Options(
                "the heartbeat must be above 0 and below the election timeout, which must be at most a day",
            ));
        }
        let ms = (heartbeat / 5).max(1);
        // Both are far below 2^32 ticks. Rounding up keeps the election timeout the longer one.
        let heartbeat = (heartbeat / ms) as usize;
        let election = (election.div_ceil(ms) as usize).max(heartbeat + 1);
        Ok(Ticks {
            ms,
            heartbeat,
            election,
        })
    }
}

/// The current time and the time of the last tick.
#[derive(Debug)]
pub(super) struct Clock {
    pub(super) ticks: Ticks,
    now: u64,
    last_tick: u64,
}

impl Clock {
    pub(super) fn new(ticks: Ticks) -> Clock {
        Clock {
            ticks,
            now: 0,
            last_tick: 0,
        }
    }

    pub(super) fn start(&mut self, now: u64) {
        self.now = now;
        self.last_tick = now;
    }

    /// Returns the current time in ms, which is monotonic.
    pub(super) fn now(&self) -> u64 {
        self.now
    }
}

impl Driver {
    /// Returns when [`Driver::tick`] should next be called, in ms, or `u64::MAX` if nothing is due.
    pub fn deadline(&self) -> u64 {
        if self.failed {
            return u64::MAX;
        }
        let ticks = if self.may_elect_itself() {
            Some(1)
        } else {
            self.ticks_to_act()
        };
        let tick = ticks.map_or(u64::MAX, |ticks| {
            self.clock
                .last_tick
                .saturating_add((ticks as u64).saturating_mul(self.clock.ticks.ms))
        });
        let alone = self.leadership.is_none() && self.is_sole_voter() && self.is_bound_by_lease();
        let bound = if alone {
            self.granted_until()
        } else {
            u64::MAX
        };
        tick.min(bound)
            .min(self.snapshot_deadline())
            .min(self.change_deadline())
            .min(self.transfer_deadline())
            .min(self.disk_deadline())
            .min(self.detector_deadline())
            .min(self.read_lease_deadline())
    }

    /// Advances the timers. Call it at [`Driver::deadline`]; calling it early is harmless.
    pub fn tick(&mut self, now_ms: u64) {
        if self.failed {
            return;
        }
        self.clock.now = self.clock.now.max(now_ms);
        self.campaign_if_alone();
        let due = self.ticks_due();
        // Cap the ticks replayed after the process was paused. No leader could have been heard during the pause, so an
        // election would help nobody.
        let limit = self.ticks_to_act().unwrap_or(2 * self.clock.ticks.election);
        let run = due.min(limit + self.clock.ticks.heartbeat);
        for _ in 0..run {
            self.one_tick();
        }
        self.clock.last_tick += due as u64 * self.clock.ticks.ms;
        self.run_detector();
        self.renew_read_leases();
        self.expire_snapshots();
        self.transfer_if_disk_unhealthy();
        self.drain();
    }

    /// Records the time of an input, and replays the ticks before it.
    pub(super) fn advance_to(&mut self, now_ms: u64) {
        self.clock.now = self.clock.now.max(now_ms);
        let limit = self
            .ticks_to_act()
            .map_or(2 * self.clock.ticks.election, |ticks| ticks - 1);
        let due = self.ticks_due();
        let run = due.min(limit);
        for _ in 0..run {
            self.one_tick();
        }
        let counted = if self.ticks_to_act().is_none() {
            due
        } else {
            run
        };
        self.clock.last_tick += counted as u64 * self.clock.ticks.ms;
    }

    fn ticks_due(&self) -> usize {
        let ms = self.clock.now - self.clock.last_tick;
        usize::try_from(ms / self.clock.ticks.ms).unwrap_or(usize::MAX)
    }

    /// Returns in how many ticks (at least 1) raft-rs next acts, or `None` if nothing is due.
    fn ticks_to_act(&self) -> Option<usize> {
        let raft = &self.raw.raft;
        let left = |timeout: usize, elapsed: usize| timeout.saturating_sub(elapsed).max(1);
        match raft.state {
            StateRole::Leader => {
                let quorum = left(raft.election_timeout(), raft.election_elapsed);
                let beat = left(raft.heartbeat_timeout(), raft.heartbeat_elapsed());
                let alone = raft.prs().iter().len() == 1;
                Some(if alone { quorum } else { quorum.min(beat) })
            }
            _ if self.is_electable() => Some(left(
                raft.randomized_election_timeout(),
                raft.election_elapsed,
            )),
            _ => None,
        }
    }

    fn snapshot_deadline(&self) -> u64 {
        let sends = self.peers.values().filter_map(|peer| peer.snapshot);
        sends.map(|send| send.deadline).min().unwrap_or(u64::MAX)
    }

    /// Abandons snapshot transfers that have made no progress for too long.
    fn expire_snapshots(&mut self) {
        let now = self.clock.now;
        let late = |snapshot: &crate::translate::SnapshotSend| snapshot.deadline <= now;
        let expired: Vec<u64> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.snapshot.as_ref().is_some_and(late))
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            ::log::warn!(
                "node {}: abandoning the snapshot transfer to node {id}, which has stopped making progress",
                self.options.id
            );
            self.snapshot_failed(id);
        }
    }
}
