//! Full and hung disks: which voters can store entries, and leadership handoff when the leader cannot.
//!
//! A leader applies an entry only once it is on its own disk. If that disk hangs, no client gets a response even though
//! the other voters are healthy and have the entry; if it is full, the leader accepts no writes. Raft deposes a leader
//! for neither. So after a grace period the leader transfers leadership to a voter with a healthy disk, and if that
//! fails while its disk is hung, it steps down. It does not campaign again until its disk is idle.
//!
//! ```text
//!   disk full, or no progress ── two election timeouts ──▶ transfer ──▶ another leader
//!                                                             └ fails ─▶ step down, if the disk hangs
//! ```
//!
//! A leader with a hung disk needs evidence that a successor can be elected: the other voters must have committed its
//! whole log without it, and fast enough for an election, which takes two consecutive syncs. Their own reports are not
//! enough, because disks that stall together notice it at slightly different times. If they were too slow, they may
//! have recovered since, so a leader whose disk stays hung appends a barrier and times that.
//!
//! Voters report their disk's health in every response ([`Features::disk_unfit`](crate::message::Features)). Those that
//! cannot report it are assumed healthy, but ranked last. Unless a majority is healthy, the leader stays, because no
//! successor could commit anything.
//!
//! A disk is reported full while the log still has preallocated space. A follower uses that for the writes that were in
//! flight when the leader found out, and for the barriers of later leaders, without which they could not serve reads.

use std::fmt;

use bytes::Bytes;
use dq_wire::{BARRIER_PAYLOAD, EntryKind};

use super::bounds::cost;
use super::{Driver, Pending};
use crate::membership::{is_voter, voters};
use crate::message::AppendEntries;
use crate::types::LogEntry;

/// The minimum grace period for a full or stalled disk.
const GRACE_PERIOD_MS_MIN: u64 = 2_000;

/// The minimum throughput expected of a healthy disk, so that large writes are given more time.
const BYTES_PER_MS: u64 = 8 << 10;

/// The preallocated space that a full follower keeps for barriers and membership changes.
const BARRIER_BYTES: u64 = 4 << 10;

/// A problem with the local disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskTrouble {
    /// There is no space for more entries.
    Full,
    /// Writes have made no progress for a long time.
    Hangs,
    /// The files in the data directory have been deleted, so nothing that is stored would survive a restart.
    Emptied,
}

impl DiskTrouble {
    /// Returns its value in the `disk` column of STATUS. That is part of the protocol, unlike the wording of messages.
    pub fn code(self) -> &'static str {
        match self {
            DiskTrouble::Full => "full",
            DiskTrouble::Hangs => "does not answer",
            DiskTrouble::Emptied => "has lost the data directory",
        }
    }

    /// The inverse of [`DiskTrouble::code`]. Returns `None` for a problem that only a later release knows.
    pub fn from_code(code: &str) -> Option<DiskTrouble> {
        let all = [DiskTrouble::Full, DiskTrouble::Hangs, DiskTrouble::Emptied];
        all.into_iter().find(|trouble| trouble.code() == code)
    }
}

impl fmt::Display for DiskTrouble {
    /// Completes a sentence that begins with "the disk".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskTrouble::Full => "is full",
            DiskTrouble::Hangs => "does not answer",
            DiskTrouble::Emptied => "has lost the data directory",
        })
    }
}

/// What is known about the local disk.
#[derive(Debug, Default)]
pub(super) struct DiskState {
    /// When it was reported full, in ms.
    full_since: Option<u64>,
    /// When the data directory was found emptied, in ms.
    emptied_since: Option<u64>,
    /// The preallocated space that is left while it is full, in bytes.
    reserve: u64,
    /// The size of the largest append that fits while it is not full, if that is known.
    append_max: Option<u64>,
    /// The size of the leader's next entries if they were dropped for exceeding that, or 0.
    dropped: u64,
    /// When the current leadership began, in ms.
    pub(super) leading_since: u64,
    /// When a write last completed, in ms.
    progress: u64,
    /// The latest timing of the other voters' disks.
    timing: Option<Timing>,
    /// The earliest time for the next disk-triggered transfer, in ms.
    next_transfer: u64,
    /// Whether the transfer in progress was triggered by the disk.
    transferring: bool,
}

impl DiskState {
    /// Records that entries of this size were added to the log.
    pub(super) fn appended(&mut self, bytes: u64) {
        self.reserve = self.reserve.saturating_sub(bytes);
        self.dropped = 0;
        self.append_max = self.append_max.map(|max| max.saturating_sub(bytes));
    }

    fn fits(&self, bytes: u64) -> bool {
        self.append_max.is_none_or(|max| bytes <= max)
    }
}

/// How fast the other voters committed the leader's last entry, before the leader itself had stored it.
#[derive(Debug, Clone, Copy)]
struct Timing {
    index: u64,
    /// When it was committed, ms.
    at: u64,
    /// Whether their disks were fast enough for an election.
    is_fast: bool,
}

impl Driver {
    /// Sets whether the disk is full. Heartbeats and votes are still answered.
    pub fn set_disk_full(&mut self, full: bool) {
        let since = self.disk.full_since.unwrap_or(self.clock.now());
        self.disk.full_since = full.then_some(since);
    }

    /// Tells the leader the disk's state without waiting for its next message, which may be a write that it should
    /// have refused. The response acknowledges nothing.
    pub fn report_disk_to_leader(&mut self) {
        self.send_empty_response();
    }

    /// Sets how many bytes the log can still take on a full disk, as of the last [`Driver::durable`].
    pub fn set_disk_reserve(&mut self, bytes: u64) {
        self.disk.reserve = bytes.saturating_sub(self.bytes_in_flight());
    }

    fn bytes_in_flight(&self) -> u64 {
        self.pending.iter().map(|pending| pending.bytes).sum()
    }

    /// Sets the size of the largest append for which there is space. Writing a larger one would be a fatal error.
    pub fn set_append_max(&mut self, bytes: Option<u64>) {
        self.disk.append_max = bytes.map(|bytes| bytes.saturating_sub(self.bytes_in_flight()));
    }

    /// Returns that size, minus the entries that have been appended since.
    pub fn append_max(&self) -> Option<u64> {
        self.disk.append_max
    }

    /// Reports that the data directory has been emptied. From now on, the disk counts as full.
    pub fn directory_emptied(&mut self) {
        self.disk.emptied_since.get_or_insert(self.clock.now());
    }

    /// Returns whether this node has no space for more entries.
    pub fn is_disk_full(&self) -> bool {
        let disk = &self.disk;
        disk.full_since.or(disk.emptied_since).is_some() || !disk.fits(disk.dropped)
    }

    /// Returns the local disk's problem, if any.
    pub fn disk_trouble(&self) -> Option<DiskTrouble> {
        if self.disk.emptied_since.is_some() {
            Some(DiskTrouble::Emptied)
        } else if self.hung_from() <= self.clock.now() {
            Some(DiskTrouble::Hangs)
        } else {
            self.is_disk_full().then_some(DiskTrouble::Full)
        }
    }

    /// Returns whether a follower has told this leader that its disk is full or hung.
    pub fn reports_disk_trouble(&self, id: u64) -> bool {
        self.peers
            .get(&id)
            .is_some_and(|peer| peer.features.disk_unfit)
    }

    /// Returns whether a voter is working, as far as this leader knows: it responds, and has no disk trouble.
    pub(super) fn can_store(&self, id: u64) -> bool {
        if id == self.options.id {
            return self.disk_trouble().is_none();
        }
        self.is_heard(id) && !self.reports_disk_trouble(id)
    }

    /// Returns whether this leader has heard from a follower within an election timeout.
    pub(super) fn is_heard(&self, id: u64) -> bool {
        // Followers do not talk to each other, so silence before the election means nothing.
        let heard = self.contacts.get(&id).copied().unwrap_or(0);
        let heard = heard.max(self.disk.leading_since);
        heard + self.options.election_timeout_ms >= self.clock.now()
    }

    fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        let all = || voters(self.configuration());
        2 * all().filter(|id| counts(*id)).count() > all().count()
    }

    /// Returns whether full disks of followers leave this leader without a majority that can store entries.
    pub fn majority_lacks_space(&self) -> bool {
        let mut full = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.features.disk_full);
        full.any(|(id, _)| is_voter(self.configuration(), *id))
            && !self.is_majority(|id| self.can_store(id))
    }

    /// Returns whether writes have to be refused, because this node or a majority has no space for them.
    pub fn is_out_of_space(&self) -> bool {
        self.is_disk_full() || self.majority_lacks_space()
    }

    /// Returns whether the entries of an append can be stored. If not, it has to be dropped before raft-rs sees it,
    /// which could not take them back.
    pub(super) fn has_space_for(&mut self, append: &AppendEntries) -> bool {
        let is_new = |entry: &&LogEntry| self.term_at(entry.index) != Some(entry.term);
        let mut new = append.entries.iter().filter(is_new);
        let bytes: u64 = new.clone().map(|entry| cost(entry.payload.len())).sum();
        if bytes == 0 {
            return true;
        }
        if self.disk.emptied_since.is_some() {
            return false;
        }
        if self.disk.full_since.is_none() {
            let fits = self.disk.fits(bytes);
            self.disk.dropped = if fits { 0 } else { bytes };
            return fits;
        }
        // Truncating copies a segment.
        let truncates = new.clone().any(|entry| entry.index <= self.last_index());
        let has_commands = new.any(|entry| entry.kind == EntryKind::Command);
        let margin = if has_commands { BARRIER_BYTES } else { 0 };
        !truncates && bytes + margin <= self.disk.reserve
    }

    pub(super) fn record_disk_progress(&mut self) {
        self.disk.progress = self.clock.now();
    }

    /// Times the other voters if they have committed the whole log before this leader has stored it.
    pub(super) fn record_faster_disks(&mut self) {
        let (at, index) = (self.clock.now(), self.last_index());
        if let Some(newest) = self.pending.back()
            && self.commit_index() == index
            && self.timing().is_none()
        {
            // A candidate waits for one to two election timeouts, so two such syncs fit at least every other time.
            let limit = self.options.election_timeout_ms * 3 / 4 + newest.bytes / BYTES_PER_MS;
            let is_fast = at - newest.since <= limit;
            self.disk.timing = Some(Timing { index, at, is_fast });
        }
    }

    /// Returns the timing of the last entry, if there is one.
    fn timing(&self) -> Option<Timing> {
        let last = self.last_index();
        self.disk.timing.filter(|timing| timing.index == last)
    }

    /// Returns the time from which this disk counts as hung while a quorum's disks are known to work, in ms.
    fn hung_alone_from(&self) -> u64 {
        match self.timing() {
            Some(timing) if timing.is_fast => self.hung_from(),
            _ => u64::MAX,
        }
    }

    /// Returns the time at which voters that were too slow are timed again, ms.
    fn next_timing(&self) -> u64 {
        let Some(slow) = self.timing().filter(|timing| !timing.is_fast) else {
            return u64::MAX;
        };
        // The barrier costs this disk a sync too, which would delay clients if the disk is merely slow. And disks that
        // have stalled together may finish in any order.
        let hangs_for_long = self.hung_from().saturating_add(2 * self.grace_period());
        hangs_for_long.max(slow.at + self.options.election_timeout_ms)
    }

    /// Returns the time from which a disk without progress counts as hung, in ms.
    fn hung_from(&self) -> u64 {
        let Some(Pending { since, .. }) = self.pending.front() else {
            return u64::MAX;
        };
        let bytes: u64 = self.pending.iter().map(|pending| pending.bytes).sum();
        since.max(&self.disk.progress) + self.grace_period() + bytes / BYTES_PER_MS
    }

    fn grace_period(&self) -> u64 {
        (2 * self.options.election_timeout_ms).max(GRACE_PERIOD_MS_MIN)
    }

    /// Returns the time at which this leader has to act because of its disk, ms.
    pub(super) fn disk_deadline(&self) -> u64 {
        if self.leadership.is_none() || self.transfer.is_some() || self.is_sole_voter() {
            return u64::MAX;
        }
        let full = self.disk.full_since.or(self.disk.emptied_since);
        let full = full.map_or(u64::MAX, |since| since + self.grace_period());
        self.hung_alone_from()
            .min(self.next_timing())
            .min(full)
            .max(self.disk.next_transfer)
    }

    /// Transfers leadership to a voter with a healthy disk, if that is due.
    pub(super) fn transfer_if_disk_unhealthy(&mut self) {
        let now = self.clock.now();
        if self.disk_deadline() > now {
            return;
        }
        let Some(trouble) = self.disk_trouble() else {
            return;
        };
        if self.next_timing() <= now {
            let barrier = (
                EntryKind::Barrier,
                Bytes::from_static(&BARRIER_PAYLOAD).into(),
            );
            if self.propose(now, vec![barrier]).is_ok() {
                return;
            }
        }
        self.disk.next_transfer = now + self.grace_period();
        if trouble == DiskTrouble::Hangs && now < self.hung_alone_from() {
            return;
        }
        let Some(target) = self.healthy_successor() else {
            return;
        };
        ::log::error!(
            "node {}: disk {trouble}, transferring leadership to {}",
            self.options.id,
            self.configuration().name(target)
        );
        self.disk.transferring = self.transfer(now, target).is_ok();
    }

    /// Steps down if a disk-triggered transfer failed and the disk is still hung.
    pub(super) fn transfer_failed(&mut self) {
        let is_needed = std::mem::take(&mut self.disk.transferring)
            && self.hung_alone_from() <= self.clock.now();
        if let Some(leadership) = self.leadership.filter(|_| is_needed) {
            ::log::error!(
                "node {}: disk is unresponsive, giving up leadership",
                self.options.id
            );
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
        }
    }

    /// Returns the best successor among the voters that can store entries and have every committed one, provided that a
    /// majority can store.
    fn healthy_successor(&self) -> Option<u64> {
        if !self.is_majority(|id| self.can_store(id)) {
            return None;
        }
        let others = voters(self.configuration()).filter(|id| *id != self.options.id);
        let fit = others.filter_map(|id| {
            let features = self.peers.get(&id)?.features;
            let matched = self.matched(id)?;
            let is_fit = self.can_store(id) && matched >= self.commit_index() && !features.capped;
            is_fit.then_some((features.pieces, matched, id))
        });
        fit.max().map(|(.., id)| id)
    }
}
