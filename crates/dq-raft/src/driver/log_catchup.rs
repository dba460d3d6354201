//! Catches up followers whose next entries have been evicted from memory.
//!
//! The log cache tells raft-rs that such entries are unavailable, and records where they start. This module requests
//! one message's worth from disk. When they arrive, raft-rs is told to send again, and the payloads are then dropped.
//! Nothing blocks in the meantime: heartbeats and messages to other followers continue.
//!
//! ```text
//!   raft-rs: entries(low)? ──▶ not here ──▶ Effect::ReadLog ──▶   disk read    ──▶ Driver::log_read
//!        ▲                                                                           │
//!        └──────────── send_append(peer), if the peer is still at low     ◀──────────┘
//! ```
//!
//! The follower provides backpressure: at most [`WINDOW_BYTES`] are in flight to it, and each of its responses makes
//! raft-rs ask for the next entries.

use raft::ProgressState;

use super::{Driver, Effect};
use crate::types::{LogEntry, LogRange};

/// Nothing more is read for a follower while this many bytes sent to it are unacknowledged.
const WINDOW_BYTES: u64 = 8 << 20;

impl Driver {
    /// Requests the entries that raft-rs wanted to send and did not find in memory.
    pub(super) fn read_for_followers(&mut self) {
        let wanted = self.raw.store().take_wanted();
        let Some(leadership) = self.leadership else {
            return;
        };
        for first in wanted {
            let members = self.raw.raft.prs().iter().len();
            let many = self.reads.len() >= members;
            if many || self.reads.contains_key(&first) || self.waiting_at(first).is_empty() {
                continue;
            }
            if let Some(last) = self.raw.store().last_to_read(first) {
                self.reads.insert(first, last);
                self.reads_max = members;
                let term = leadership.term;
                self.effects
                    .push(Effect::ReadLog(LogRange { term, first, last }));
            }
        }
    }

    /// Returns the followers whose next entry is `first` and whose send window is open, in ascending order.
    fn waiting_at(&self, first: u64) -> Vec<u64> {
        let store = self.raw.store();
        let mut ids: Vec<u64> = self
            .raw
            .raft
            .prs()
            .iter()
            .filter(|(_, progress)| progress.next_idx == first && !progress.is_paused())
            .filter(|(_, progress)| match progress.state {
                ProgressState::Probe => true,
                ProgressState::Snapshot => false,
                ProgressState::Replicate => {
                    let in_flight = store.bytes_between(progress.matched + 1, first - 1);
                    in_flight < WINDOW_BYTES
                }
            })
            .map(|(&id, _)| id)
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Delivers the entries requested by an [`Effect::ReadLog`], or `None` if they cannot be read. Followers that need
    /// unreadable entries are sent a snapshot.
    pub fn log_read(&mut self, now_ms: u64, range: LogRange, entries: Option<Vec<LogEntry>>) {
        if self.failed {
            return;
        }
        self.advance_to(now_ms);
        let current = self
            .leadership
            .is_some_and(|leadership| leadership.term == range.term);
        if !current || self.reads.remove(&range.first) != Some(range.last) {
            self.drain();
            return;
        }
        let waiting = self.waiting_at(range.first);
        let whole = |entries: &Vec<LogEntry>| {
            let indexes = entries.iter().map(|entry| entry.index);
            indexes.eq(range.first..=range.last)
        };
        let entries = entries.filter(whole);
        let store = self.raw.mut_store();
        let lent = entries.is_some_and(|entries| store.lend(entries));
        // It is not an error if the entries were compacted in the meantime.
        if !lent && store.term_at(range.first).is_some() {
            ::log::error!(
                "node {}: entries {} to {} cannot be read back",
                self.options.id,
                range.first,
                range.last
            );
            store.set_unreadable(range.last);
        }
        for id in waiting {
            self.send_remaining(id);
        }
        self.drain();
        self.raw.mut_store().reclaim(range.first, range.last);
    }

    /// Lets raft-rs send a follower as much as it can.
    fn send_remaining(&mut self, id: u64) {
        let at = |driver: &Driver| {
            let progress = driver.raw.raft.prs().get(id)?;
            let streams = progress.state == ProgressState::Replicate && !progress.is_paused();
            Some((progress.next_idx, streams))
        };
        let last = self.raw.raft.raft_log.last_index();
        let mut before = at(self);
        while let Some((next, _)) = before {
            self.call(|raw| raw.raft.send_append(id));
            before = at(self).filter(|now| now.1 && now.0 > next && now.0 <= last);
        }
    }

    /// Evicts the payloads of old entries that are applied and durable.
    pub(super) fn evict(&mut self) {
        let limit = self.evictable();
        let bytes_max = self.options.log_bytes_max;
        self.raw.mut_store().evict(limit, bytes_max);
    }

    /// Returns the last index that is applied and durable.
    pub(super) fn evictable(&self) -> u64 {
        let touched = self.pending.iter().filter_map(|p| p.touches).min();
        let durable = touched.map_or(u64::MAX, |index| index.saturating_sub(1));
        self.applied_index().min(durable)
    }
}
