//! When a node takes a snapshot. [`Snapshots`] is told what happens, and does no I/O.
//!
//! ```text
//!   applied ─▶ poll ─▶ begin ─▶ written, or failed        installed
//! ```

use std::mem::take;

use dq_raft::{LogEntry, SnapshotMeta};
use dq_wire::{Command, Configuration};

use crate::config::{Settings, wants_checkpoint};

/// The overhead charged per entry on top of its payload, because its position stays in memory until a snapshot covers
/// it. This matters for barriers, of which clusters with C dqlite write one per round of reads.
const ENTRY_BYTES: u64 = 64;

/// The least that is charged for a page delta. It takes as long to apply as a whole page, so this limits the replay at
/// startup to four times the data.
const DELTA_BYTES: usize = 1024;

/// This much log justifies a snapshot, however few entries it has.
const SNAPSHOT_LOG_BYTES: u64 = 64 << 20;

/// The least time between two snapshots for shrunken databases. With `auto_vacuum`, every commit may shrink one.
const SHRINK_INTERVAL_MS: u64 = 60_000;

/// The most data that a stopping node writes for C dqlite. Service managers kill a process that takes too long to stop.
const FINAL_BYTES_MAX: u64 = 1 << 30;

/// A stopping node finishes a snapshot of this much data, which takes no longer than the rest of the stop.
const SMALL_BYTES_MAX: u64 = 16 << 20;

/// The kind of a snapshot, as the I/O layer has reported it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Kind {
    /// It contains its pages.
    #[default]
    Full,
    /// The same, although the data called for a checkpoint. The disk has no room for one, or cannot map files.
    Fallback,
    Checkpoint,
}

/// The least time before a failed snapshot is tried again. It doubles with each further failure.
const RETRY_MS: u64 = 2_000;

/// What the snapshots since the last successful one were meant to achieve.
#[derive(Debug, Default)]
struct Attempts {
    /// Bytes of entries that they would have covered.
    log_bytes: u64,
    replace_checkpoint: bool,
    failures: u32,
    /// When the next one may begin, if the last one has failed.
    retry_at: Option<u64>,
}

/// A node's snapshots.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The last entry in the newest snapshot.
    index: u64,
    /// The committed configuration, and the index of its entry.
    configuration: (Configuration, u64),
    /// Bytes of entries applied since the last snapshot.
    log_bytes: u64,
    /// The total size of the databases in the last snapshot taken.
    bytes: u64,
    /// The kind of the newest snapshot.
    kind: Kind,
    /// The snapshot that is being written has stored its pages in the page file.
    has_stored_pages: bool,
    /// That snapshot covers an entry that C dqlite cannot replay.
    is_for_going_back: bool,
    /// The applied index at which the log was last found too small for a snapshot. Avoids summing the database sizes
    /// again on every read.
    too_early_at: u64,
    /// The free space was last measured before the newest snapshot had replaced older files, or had failed.
    is_space_outdated: bool,
    /// A snapshot is being written.
    running: bool,
    attempts: Attempts,
    /// A follower needs a newer snapshot than the current one.
    wanted: bool,
    /// The newest snapshot is corrupt or unreadable.
    is_newest_damaged: bool,
    /// The last entry of the last segment that is. The log has to begin after it.
    log_damaged_through: Option<u64>,
    /// The log contains chunks of a completed transaction. C dqlite cannot read them and they use a lot of disk, so the
    /// next snapshot ignores the entry threshold.
    log_has_chunks: bool,
    /// The node has started from a checkpoint that its settings do not call for, and has not begun to replace it.
    has_unwanted_checkpoint: bool,
    /// The last entry since the newest snapshot that made a database smaller. See `going_back`.
    last_shrink: Option<u64>,
    /// The earliest time at which such an entry may cause a snapshot.
    next_shrink_check: u64,
    /// When to start purging the log of page deltas, which takes snapshots.
    purge_deltas_at: Option<u64>,
}

impl Snapshots {
    /// Returns the state of a node that starts from this snapshot.
    pub(crate) fn after(meta: SnapshotMeta) -> Snapshots {
        Snapshots {
            index: meta.index,
            configuration: (meta.configuration, meta.configuration_index),
            ..Snapshots::default()
        }
    }

    /// Records that this snapshot is a checkpoint, which is replaced at once if the settings call for none.
    pub(crate) fn loaded_checkpoint(&mut self, settings: &Settings, data_bytes: u64) {
        self.kind = Kind::Checkpoint;
        if !wants_checkpoint(settings.checkpoint_above, true, data_bytes) {
            self.has_unwanted_checkpoint = true;
            self.replace_newest();
        }
    }

    /// Returns the last entry in the newest snapshot.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Returns whether the newest snapshot is a checkpoint.
    pub(crate) fn has_checkpoint(&self) -> bool {
        self.kind == Kind::Checkpoint
    }

    /// Returns the total size of the databases in the last snapshot taken.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the committed configuration.
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.configuration.0
    }

    /// Returns the last entry since the newest snapshot that made a database smaller.
    #[cfg(test)]
    pub(crate) fn last_shrink(&self) -> Option<u64> {
        self.last_shrink
    }

    /// Counts an applied entry towards the next snapshot.
    pub(crate) fn applied(&mut self, entry: &LogEntry) {
        let mut bytes = entry.payload.len();
        if entry.has_deltas()
            && let Ok(Command::Deltas(deltas)) = Command::decode(&entry.payload.to_bytes())
        {
            bytes = bytes.max(deltas.page_count() * DELTA_BYTES);
        }
        self.log_bytes += bytes as u64 + ENTRY_BYTES;
    }

    /// Records that the entry at `index` has changed the configuration.
    pub(crate) fn applied_change(&mut self, index: u64, configuration: Configuration) {
        self.configuration = (configuration, index);
    }

    /// Records that the entry at `index` has made a database smaller.
    pub(crate) fn applied_shrink(&mut self, index: u64) {
        self.last_shrink = Some(index);
    }

    /// Records that a transaction's last chunk has been applied.
    pub(crate) fn applied_last_chunk(&mut self) {
        self.log_has_chunks = true;
    }

    /// Records that the settings have a new figure for the free space.
    pub(crate) fn space_measured(&mut self) {
        self.is_space_outdated = false;
    }

    /// Asks for a newer snapshot than the current one.
    pub(crate) fn want(&mut self) {
        self.wanted = true;
    }

    /// Returns whether the snapshot at `index` is the newest, and nothing is being done to replace it.
    pub(super) fn is_settled_at(&self, index: u64) -> bool {
        index == self.index && !self.running && self.attempts.retry_at.is_none()
    }

    /// Records that the snapshot at `index` is corrupt or unreadable. Returns whether it is the newest, and this is news.
    pub(super) fn unreadable(&mut self, index: u64) -> bool {
        let is_news = index == self.index && !self.is_newest_damaged;
        self.is_newest_damaged |= is_news;
        self.wanted |= is_news && !self.running;
        is_news
    }

    /// Records that the segment which ends with the entry `last` is corrupt or unreadable.
    pub(super) fn log_damaged(&mut self, last: u64) {
        self.log_damaged_through = self.log_damaged_through.max(Some(last));
    }

    /// Returns the end of the damage in the log, if a snapshot at `index` covers it.
    fn damage_covered_by(&self, index: u64) -> Option<u64> {
        self.log_damaged_through.filter(|last| *last <= index)
    }

    /// Returns whether a snapshot at `index` would make a damaged file unnecessary.
    fn would_heal(&self, index: u64) -> bool {
        self.is_newest_damaged || self.damage_covered_by(index).is_some()
    }

    /// Returns whether to [begin](Snapshots::begin) a snapshot of everything up to `applied`.
    pub(super) fn poll(
        &mut self,
        settings: &Settings,
        now: u64,
        applied: u64,
        data_bytes: impl Fn() -> u64,
    ) -> bool {
        let since = applied.saturating_sub(self.index);
        let heals = self.would_heal(applied);
        if self.running || since == 0 && !heals {
            return false;
        }
        // Damage cannot wait for a regular snapshot where the free space is unknown.
        let is_blind_retry = |at| now >= at && settings.disk_free().is_none();
        if take(&mut self.wanted)
            || heals && self.attempts.retry_at.is_none_or(is_blind_retry)
            || self.is_retry_due(settings, now)
            || self.poll_shrink(settings, now, &data_bytes)
        {
            return true;
        }
        let is_due = self.too_early_at != applied && self.is_due(settings, since, data_bytes);
        if !is_due {
            self.too_early_at = applied;
        }
        is_due
    }

    /// Returns whether to take a snapshot now because a database has shrunk. Like a regular one, it must not be larger
    /// than the log that it replaces, and it respects a configured threshold. No timer is needed, because heartbeats wake
    /// the loop.
    fn poll_shrink(&mut self, settings: &Settings, now: u64, data_bytes: impl Fn() -> u64) -> bool {
        if self.last_shrink.is_none()
            || now < self.next_shrink_check
            || settings.snapshot_threshold.is_some()
        {
            return false;
        }
        self.next_shrink_check = now + SHRINK_INTERVAL_MS;
        self.log_bytes >= data_bytes()
    }

    /// Returns whether to take the next step in purging the log of page deltas, which starts `delay` after the first call.
    pub(crate) fn poll_purge(&mut self, now: u64, delay: u64) -> bool {
        *self.purge_deltas_at.get_or_insert(now + delay) <= now && !self.running
    }

    /// Records that no purge is needed.
    pub(crate) fn cancel_purge(&mut self) {
        self.purge_deltas_at = None;
    }

    /// Records that a snapshot of `data_bytes` up to this entry is being written, and returns its metadata.
    pub(super) fn begin(&mut self, index: u64, term: u64, data_bytes: u64) -> SnapshotMeta {
        (self.bytes, self.running) = (data_bytes, true);
        self.is_for_going_back = self.is_needed_for_going_back();
        self.attempts.log_bytes += take(&mut self.log_bytes);
        self.attempts.replace_checkpoint = take(&mut self.has_unwanted_checkpoint);
        self.attempts.retry_at = None;
        self.log_has_chunks = false;
        self.last_shrink = None;
        let (configuration, configuration_index) = self.configuration.clone();
        SnapshotMeta {
            index,
            term,
            timestamp: 0,
            configuration,
            configuration_index,
        }
    }

    /// Records that the snapshot that is being written is a checkpoint.
    pub(crate) fn pages_stored(&mut self) {
        self.has_stored_pages = true;
    }

    /// Records that the snapshot could not be written.
    pub(super) fn failed(&mut self, now: u64) {
        (self.running, self.is_space_outdated) = (false, true);
        self.has_stored_pages = false;
        // A purge would otherwise try again at once.
        self.purge_deltas_at = None;
        self.has_unwanted_checkpoint = self.attempts.replace_checkpoint;
        self.attempts.retry_at = Some(now + (RETRY_MS << self.attempts.failures.min(10)));
        self.attempts.failures += 1;
    }

    /// Records that the snapshot up to `index` is on disk. If it covers a damaged segment, this returns the entry after
    /// which the log has to begin.
    pub(super) fn written(&mut self, settings: &Settings, index: u64) -> Option<u64> {
        (self.running, self.is_space_outdated) = (false, true);
        self.attempts = Attempts::default();
        let is_checkpoint = take(&mut self.has_stored_pages);
        if index >= self.index {
            self.set_kind(settings, is_checkpoint, self.bytes);
            (self.index, self.is_newest_damaged) = (index, false);
        }
        self.log_damaged_through.take_if(|last| *last <= index)
    }

    /// Records that a leader's snapshot of `data_bytes` has replaced the log.
    pub(super) fn installed(
        &mut self,
        settings: &Settings,
        meta: SnapshotMeta,
        is_checkpoint: bool,
        data_bytes: u64,
    ) {
        self.set_kind(settings, is_checkpoint, data_bytes);
        self.index = meta.index;
        self.configuration = (meta.configuration, meta.configuration_index);
        (self.is_newest_damaged, self.log_damaged_through) = (false, None);
        self.log_bytes = 0;
        self.attempts = Attempts::default();
        self.last_shrink = None;
    }

    /// Returns whether a stop waits for the snapshot that is being written. The log is complete without it.
    pub(crate) fn is_awaited_by_stop(&self) -> bool {
        self.bytes <= SMALL_BYTES_MAX || self.is_for_going_back && self.bytes <= FINAL_BYTES_MAX
    }

    /// Decides whether a node that has stopped writes a snapshot, because C dqlite would need one, or any start does. If
    /// so, it returns how many of the entries that it covers stay in the log.
    pub(crate) fn final_trailing(
        &self,
        settings: &Settings,
        applied: u64,
        data_bytes: u64,
        is_checkpoint_lost: bool,
    ) -> Option<u64> {
        let since = applied.saturating_sub(self.index);
        let is_for_going_back =
            self.is_needed_for_going_back() && since > 0 && data_bytes <= FINAL_BYTES_MAX;
        let trailing = if self.log_has_chunks {
            0
        } else if is_for_going_back {
            since.min(settings.snapshot_trailing)
        } else {
            settings.snapshot_trailing
        };
        let intact = applied - self.damage_covered_by(applied).unwrap_or(0);
        (is_for_going_back || is_checkpoint_lost || self.would_heal(applied))
            .then_some(trailing.min(intact))
    }

    /// Records the kind of the newest snapshot, which has `data_bytes`.
    fn set_kind(&mut self, settings: &Settings, is_checkpoint: bool, data_bytes: u64) {
        self.kind = match is_checkpoint {
            true => Kind::Checkpoint,
            false if data_bytes > settings.checkpoint_above => Kind::Fallback,
            false => Kind::Full,
        };
    }

    /// Returns whether a snapshot of `data_bytes` would be a checkpoint, if the disk stays as it is.
    fn expects_checkpoint(&self, settings: &Settings, data_bytes: u64) -> bool {
        self.kind != Kind::Fallback
            && wants_checkpoint(settings.checkpoint_above, self.has_checkpoint(), data_bytes)
    }

    /// Returns how much log justifies a snapshot of `data_bytes`, which is also about the space that the snapshot takes. A
    /// checkpoint costs only the changed pages, and a list of 0.3 % of the data.
    fn interval(&self, settings: &Settings, data_bytes: u64) -> u64 {
        if self.expects_checkpoint(settings, data_bytes) {
            SNAPSHOT_LOG_BYTES.max(data_bytes / 64).min(data_bytes)
        } else {
            data_bytes
        }
    }

    /// Returns whether the disk will soon be too full for a snapshot of `data_bytes`, and for the log that is written
    /// meanwhile.
    pub(super) fn is_space_short(&self, settings: &Settings, data_bytes: u64) -> bool {
        let snapshot = self.interval(settings, data_bytes);
        let needed = snapshot + snapshot / 2 + 4 * SNAPSHOT_LOG_BYTES;
        settings.disk_free().is_some_and(|free| free < needed)
    }

    /// Returns whether C dqlite cannot replay some entry since the last snapshot, or is meant to load a checkpoint.
    fn is_needed_for_going_back(&self) -> bool {
        self.last_shrink.is_some() || self.log_has_chunks || self.has_unwanted_checkpoint
    }

    /// Asks for a snapshot even if nothing has been applied since the newest one, which counts as none from here on.
    fn replace_newest(&mut self) {
        self.index = self.index.saturating_sub(1);
        self.wanted = true;
    }

    /// Returns whether to repeat a failed snapshot, because the disk now has room for it. Waiting until the next one is due
    /// would let the log take that room.
    fn is_retry_due(&self, settings: &Settings, now: u64) -> bool {
        if self.attempts.retry_at.is_none_or(|at| now < at) || self.is_space_outdated {
            return false;
        }
        let needed = if self.expects_checkpoint(settings, self.bytes) {
            self.bytes.min(self.attempts.log_bytes + self.log_bytes)
        } else {
            self.bytes
        };
        settings.disk_free().is_some_and(|free| free > needed)
    }

    /// Returns whether the log, which has grown by `entries` since the last snapshot, justifies another.
    ///
    /// Waiting for as much log as there is data keeps the cost of a write independent of the data's size, and the
    /// directory proportional to it. Measuring the data visits every database, so that is put off until it matters.
    fn is_due(&self, settings: &Settings, entries: u64, data_bytes: impl FnOnce() -> u64) -> bool {
        let has_entries = entries >= settings.snapshot_entries() || self.log_has_chunks;
        if !has_entries && self.log_bytes < SNAPSHOT_LOG_BYTES {
            return false;
        }
        let data_bytes = data_bytes();
        let is_worthwhile = self.log_bytes >= (data_bytes / 2).min(SNAPSHOT_LOG_BYTES);
        if self.log_has_chunks
            || !self.is_space_outdated && self.is_space_short(settings, data_bytes)
        {
            is_worthwhile
        } else if settings.snapshot_threshold.is_some() {
            has_entries && is_worthwhile
        } else {
            self.log_bytes >= self.interval(settings, data_bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use dq_wire::HostReport;

    use super::*;

    /// Sizes are in MiB.
    fn is_due(threshold: Option<u64>, entries: u64, log: u64, data: u64, free: u64) -> bool {
        let mut host = HostReport::default();
        (host.disk_free, host.disk_size) = (Some(free << 20), Some(1 << 40));
        let settings = Settings {
            snapshot_threshold: threshold,
            host: Some(host),
            ..Settings::new(1, "1")
        };
        let snapshots = Snapshots {
            log_bytes: log << 20,
            ..Snapshots::default()
        };
        snapshots.is_due(&settings, entries, || data << 20)
    }

    /// Returns the state of a node whose newest snapshot is at entry 10.
    fn idle() -> (Snapshots, Settings) {
        let mut host = HostReport::default();
        (host.disk_free, host.disk_size) = (Some(1 << 40), Some(1 << 40));
        let settings = Settings {
            host: Some(host),
            ..Settings::new(1, "1")
        };
        let snapshots = Snapshots {
            index: 10,
            ..Snapshots::default()
        };
        (snapshots, settings)
    }

    #[test]
    fn idle_node_replaces_its_damaged_snapshot_and_backs_off_after_a_failure() {
        for settings in [idle().1, Settings::new(1, "1")] {
            let (mut snapshots, _) = idle();
            let poll = |it: &mut Snapshots, now| it.poll(&settings, now, 10, || 4096);
            assert!(!snapshots.unreadable(9) && !poll(&mut snapshots, 0));
            assert!(snapshots.unreadable(10) && poll(&mut snapshots, 0));
            snapshots.begin(10, 1, 4096);
            snapshots.failed(0);
            snapshots.space_measured();
            assert!(!snapshots.unreadable(10) && !poll(&mut snapshots, RETRY_MS - 1));
            assert!(poll(&mut snapshots, RETRY_MS));
            snapshots.begin(10, 1, 4096);
            assert_eq!(snapshots.written(&settings, 10), None);
            assert!(!poll(&mut snapshots, RETRY_MS));
        }
    }

    #[test]
    fn damaged_segment_stays_until_a_snapshot_covers_all_of_it() {
        let (mut snapshots, settings) = idle();
        snapshots.begin(15, 1, 4096);
        snapshots.log_damaged(20);
        snapshots.log_damaged(5);
        assert_eq!(snapshots.written(&settings, 15), None);
        assert!(!snapshots.poll(&settings, 0, 19, || 4096));
        assert!(snapshots.poll(&settings, 0, 20, || 4096));
        snapshots.begin(20, 1, 4096);
        assert_eq!(snapshots.written(&settings, 20), Some(20));
        assert!(!snapshots.poll(&settings, 0, 21, || 4096));
    }

    #[test]
    fn stop_does_not_leave_known_damage_to_the_next_start() {
        let (mut snapshots, settings) = idle();
        let trailing = |it: &Snapshots| it.final_trailing(&settings, 12, 1 << 40, false);
        assert_eq!(trailing(&snapshots), None);
        snapshots.begin(12, 1, 1 << 40);
        snapshots.unreadable(10);
        assert_eq!(trailing(&snapshots), Some(12));
        snapshots.written(&settings, 12);
        snapshots.log_damaged(11);
        assert_eq!(trailing(&snapshots), Some(1));
    }

    #[test]
    fn snapshots_follow_bytes() {
        assert!(!is_due(None, 3, 60, 20, 9000));
        assert!(is_due(None, 4, 80, 20, 9000));
        assert!(is_due(None, 1024, 4, 1, 9000));
        assert!(!is_due(None, 60_000, 999, 1000, 9000));
        assert!(is_due(None, 60_000, 1000, 1000, 9000));
    }

    #[test]
    fn checkpoints_follow_a_64th_of_the_data() {
        let settings = Settings {
            checkpoint_above: 1 << 30,
            ..Settings::new(1, "1")
        };
        for (data, log) in [(1024, 1024), (1025, 64), (4096, 64), (16_384, 256)] {
            assert_eq!(
                Snapshots::default().interval(&settings, data << 20),
                log << 20
            );
        }
    }

    #[test]
    fn interval_follows_the_kind_that_was_written() {
        let settings = Settings {
            checkpoint_above: 1 << 30,
            ..Settings::new(1, "1")
        };
        for (is_checkpoint, data, log) in [
            (true, 600, 64),
            (true, 500, 500),
            (false, 600, 600),
            (false, 2000, 2000),
        ] {
            let mut snapshots = Snapshots::default();
            snapshots.set_kind(&settings, is_checkpoint, data << 20);
            assert_eq!(snapshots.interval(&settings, data << 20), log << 20);
        }
    }

    #[test]
    fn explicit_threshold_counts_entries() {
        assert!(!is_due(Some(100), 99, 2000, 20, 9000));
        assert!(is_due(Some(100), 100, 64, 1000, 9000));
    }

    #[test]
    fn snapshot_is_taken_while_it_still_fits() {
        for threshold in [None, Some(100)] {
            assert!(is_due(threshold, 4, 64, 1000, 1500));
            assert!(!is_due(threshold, 4, 63, 1000, 1500));
        }
    }
}
