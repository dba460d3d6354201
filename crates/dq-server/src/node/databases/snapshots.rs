//! Snapshot policy: when to take one, how much log to retain, and installing one received from the leader.

use std::collections::BTreeSet;
use std::mem::take;

use bytes::Bytes;
use dq_raft::{DiskTrouble, LogEntry, SnapshotMeta, Trailing};
use dq_vfs::{PageNo, Version};
use dq_wire::{Command, Configuration, PAGE_SIZE};

use super::Database;
use super::apply::{Databases, Unfinished, data_bytes};
use super::outcomes::Outcomes;
use crate::config::{Settings, wants_checkpoint};
use crate::node::{Output, Replica};

/// However small the snapshot is, up to this many bytes of log are retained behind it for followers.
const TRAILING_BYTES_MIN: u64 = 64 << 20;

/// The overhead charged per entry on top of its payload, because its position stays in memory until a snapshot covers
/// it. This matters for barriers, of which clusters with C dqlite write one per round of reads.
const ENTRY_BYTES: u64 = 64;

/// The least that is charged for a page delta. It takes as long to apply as a whole page, so this limits the replay at
/// startup to four times the data.
const DELTA_BYTES: usize = 1024;

/// This much log justifies a snapshot, however few entries it has.
const SNAPSHOT_LOG_BYTES: u64 = 64 << 20;

/// Behind a checkpoint, the entries that no member is known to need take at most this many bytes.
const CHECKPOINT_TRAILING_BYTES: u64 = 256 << 20;

/// The kind of a snapshot, as the I/O layer has reported it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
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
    pub(crate) index: u64,
    /// The committed configuration, and the index of its entry.
    pub(crate) configuration: (Configuration, u64),
    /// Bytes of entries applied since the last snapshot.
    pub(crate) log_bytes: u64,
    /// The total size of the databases in the last snapshot taken.
    pub(super) bytes: u64,
    /// The kind of the newest snapshot.
    pub(super) kind: Kind,
    /// The snapshot that is being written has stored its pages in the page file.
    pub(super) has_stored_pages: bool,
    /// That snapshot covers an entry that C dqlite cannot replay.
    pub(super) is_for_going_back: bool,
    /// The applied index at which the log was last found too small for a snapshot. Avoids summing the database sizes
    /// again on every read.
    too_early_at: u64,
    /// The free space was last measured before the newest snapshot had replaced older files, or had failed.
    pub(crate) is_space_outdated: bool,
    /// A snapshot is being written.
    pub(crate) running: bool,
    attempts: Attempts,
    /// A follower needs a newer snapshot than the current one.
    pub(crate) wanted: bool,
    /// The log contains chunks of a completed transaction. C dqlite cannot read them and they use a lot of disk, so the
    /// next snapshot ignores the entry threshold.
    pub(crate) log_has_chunks: bool,
    /// The node has started from a checkpoint that its settings do not call for, and has not begun to replace it.
    pub(super) has_unwanted_checkpoint: bool,
    /// The last entry since the newest snapshot that made a database smaller. See [`super::going_back`].
    pub(crate) last_shrink: Option<u64>,
    /// The earliest time at which such an entry may cause a snapshot.
    pub(crate) next_shrink_check: u64,
    /// When to start purging the log of page deltas, which takes snapshots.
    pub(crate) purge_deltas_at: Option<u64>,
    /// Verified snapshots from leaders that Raft has neither installed nor rejected. The same snapshot may arrive again
    /// while the first copy is being installed.
    pub(crate) arrived: Vec<(SnapshotMeta, Databases)>,
}

impl Snapshots {
    /// Records the kind of the newest snapshot, which has `data_bytes`.
    fn set_kind(&mut self, settings: &Settings, is_checkpoint: bool, data_bytes: u64) {
        self.kind = match is_checkpoint {
            true => Kind::Checkpoint,
            false if data_bytes > settings.checkpoint_above => Kind::Fallback,
            false => Kind::Full,
        };
    }

    /// Returns whether the newest snapshot is a checkpoint.
    pub(crate) fn has_checkpoint(&self) -> bool {
        self.kind == Kind::Checkpoint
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
    fn is_space_short(&self, settings: &Settings, data_bytes: u64) -> bool {
        let snapshot = self.interval(settings, data_bytes);
        let needed = snapshot + snapshot / 2 + 4 * SNAPSHOT_LOG_BYTES;
        settings.disk_free().is_some_and(|free| free < needed)
    }

    /// Returns whether C dqlite cannot replay some entry since the last snapshot, or is meant to load a checkpoint.
    pub(super) fn is_needed_for_going_back(&self) -> bool {
        self.last_shrink.is_some() || self.log_has_chunks || self.has_unwanted_checkpoint
    }

    /// Asks for a snapshot even if nothing has been applied since the newest one, which counts as none from here on.
    pub(super) fn replace_newest(&mut self) {
        self.index = self.index.saturating_sub(1);
        self.wanted = true;
    }

    /// Counts an applied entry towards the next snapshot.
    pub(crate) fn count(&mut self, entry: &LogEntry) {
        let mut bytes = entry.payload.len();
        if entry.has_deltas()
            && let Ok(Command::Deltas(deltas)) = Command::decode(&entry.payload.to_bytes())
        {
            bytes = bytes.max(deltas.page_count() * DELTA_BYTES);
        }
        self.log_bytes += bytes as u64 + ENTRY_BYTES;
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

impl Replica {
    /// Takes a snapshot if enough has been applied since the last one. This only clones the copy-on-write versions.
    /// Writing happens in the background.
    pub(crate) fn snapshot_if_due(&mut self) {
        let applied = self.databases.applied;
        let since = applied.saturating_sub(self.databases.snapshots.index);
        // A snapshot cannot represent a partly applied transaction.
        let between_chunks = !self.databases.unfinished.is_none();
        if self.databases.snapshots.running || self.failed || since == 0 || between_chunks {
            return;
        }
        let is_retry = (self.databases.snapshots).is_retry_due(&self.settings, self.now);
        if self.databases.snapshots.wanted || is_retry || self.poll_shrink() {
            self.databases.snapshots.wanted = false;
            return self.take_snapshot(applied);
        }
        let snapshots = &self.databases.snapshots;
        if snapshots.too_early_at == applied
            || !snapshots.is_due(&self.settings, since, || self.databases.bytes())
        {
            self.databases.snapshots.too_early_at = applied;
            return;
        }
        self.take_snapshot(applied);
    }

    fn take_snapshot(&mut self, applied: u64) {
        if let Some((meta, databases)) = self.begin_snapshot(applied) {
            self.out.push_back(Output::Snapshot(meta, databases));
        }
    }

    /// Returns the content of a snapshot, which the caller has to get written.
    pub(super) fn begin_snapshot(
        &mut self,
        applied: u64,
    ) -> Option<(Box<SnapshotMeta>, Databases)> {
        // Publishing it would fail on the missing segments, and stop the node.
        if self.raft.driver.disk_trouble() == Some(DiskTrouble::Emptied) {
            return None;
        }
        let term = self.raft.driver.term_at(applied)?;
        let (configuration, configuration_index) = self.databases.snapshots.configuration.clone();
        let meta = SnapshotMeta {
            index: applied,
            term,
            timestamp: 0,
            configuration,
            configuration_index,
        };
        let databases: Vec<_> = self
            .databases
            .by_name
            .iter()
            .map(|(name, database)| (name.clone(), database.committed.clone()))
            .filter(|(_, version)| !version.holds_nothing())
            .collect();
        self.databases.snapshots.bytes = data_bytes(&databases);
        self.databases.snapshots.running = true;
        self.databases.snapshots.is_for_going_back =
            self.databases.snapshots.is_needed_for_going_back();
        let snapshots = &mut self.databases.snapshots;
        snapshots.attempts.log_bytes += take(&mut snapshots.log_bytes);
        snapshots.attempts.replace_checkpoint = take(&mut snapshots.has_unwanted_checkpoint);
        snapshots.attempts.retry_at = None;
        snapshots.log_has_chunks = false;
        snapshots.last_shrink = None;
        Some((Box::new(meta), databases))
    }

    /// Immediately replaces a corrupt or unreadable snapshot. Otherwise a follower that needs it would have to wait for
    /// the next regular snapshot, or for an operator.
    pub(crate) fn snapshot_unreadable(&mut self, index: u64) {
        if index != self.databases.snapshots.index || self.databases.snapshots.running {
            return;
        }
        log::error!(
            "node {}: snapshot {index} is unreadable, taking a new one; check the disk",
            self.settings.id
        );
        self.databases.snapshots.replace_newest();
        self.raft.mark_due();
    }

    /// Takes a checkpoint if the log has replaced one of the damaged pages that the one at `index` names. The other members
    /// cannot supply such a page any more, and the new checkpoint does not need it.
    pub(crate) fn pages_damaged(&mut self, index: u64, pages: &[(Bytes, PageNo, u64)]) {
        let is_replaced = |(name, page_no, hash): &(Bytes, PageNo, u64)| {
            let database = self.databases.by_name.get(name);
            database.is_none_or(|it| it.committed.page_hash(*page_no) != *hash)
        };
        let snapshots = &self.databases.snapshots;
        let is_idle = !snapshots.running && snapshots.attempts.retry_at.is_none();
        if index == snapshots.index && is_idle && pages.iter().any(is_replaced) {
            self.databases.snapshots.wanted = true;
            self.raft.mark_due();
        }
    }

    pub(crate) fn snapshot_written(&mut self, meta: SnapshotMeta, written: bool) {
        let snapshots = &mut self.databases.snapshots;
        (snapshots.running, snapshots.is_space_outdated) = (false, true);
        let is_checkpoint = take(&mut snapshots.has_stored_pages);
        if !written {
            self.sessions.stats.counters.snapshots_failed += 1;
            // A purge would otherwise try again at once.
            snapshots.purge_deltas_at = None;
            let attempts = &mut snapshots.attempts;
            snapshots.has_unwanted_checkpoint = attempts.replace_checkpoint;
            attempts.retry_at = Some(self.now + (RETRY_MS << attempts.failures.min(10)));
            attempts.failures += 1;
            return;
        }
        self.sessions.stats.counters.snapshots_written += 1;
        snapshots.attempts = Attempts::default();
        if meta.index >= snapshots.index {
            snapshots.set_kind(&self.settings, is_checkpoint, snapshots.bytes);
        }
        self.databases.snapshots.index = self.databases.snapshots.index.max(meta.index);
        let trailing = Trailing {
            entries: self.trailing_entries(meta.index),
            bytes: self.trailing_bytes(),
            entries_for_absent: self.entries_for_absent(),
        };
        self.raft.driver.snapshot_taken(meta, trailing);
        self.raft.mark_due();
    }

    /// Returns how many entries to retain behind the snapshot at `index` in any case. Behind a checkpoint, large ones would
    /// double the directory, so fewer are kept unless their number was given explicitly.
    fn trailing_entries(&self, index: u64) -> u64 {
        let (settings, mut entries) = (&self.settings, self.settings.snapshot_trailing);
        if self.databases.snapshots.kind == Kind::Checkpoint && settings.log_awaits_absent {
            let bytes = |entries| {
                (self.raft.driver).entries_bytes(index.saturating_sub(entries) + 1, index)
            };
            while bytes(entries) > CHECKPOINT_TRAILING_BYTES {
                entries -= entries.div_ceil(8);
            }
        }
        entries
    }

    /// Returns how many entries to retain for a member that is down. Each counts as a page, since even a small delta
    /// takes memory here, and as long as a page to apply there.
    fn entries_for_absent(&self) -> u64 {
        if self.settings.log_awaits_absent {
            self.databases.snapshots.bytes / PAGE_SIZE as u64
        } else {
            0
        }
    }

    /// Returns how many bytes of log to retain behind a snapshot. A follower that is missing more log than the size of
    /// the databases is better off with the snapshot.
    fn trailing_bytes(&self) -> u64 {
        let mut at_least = TRAILING_BYTES_MIN;
        if self.settings.snapshot_trailing_dynamic {
            let last = self.raft.driver.last_index();
            let first = last.saturating_sub(self.settings.snapshot_entries()) + 1;
            at_least = at_least.min(self.raft.driver.entries_bytes(first, last));
        }
        let data_bytes = self.databases.snapshots.bytes;
        if (self.databases.snapshots).is_space_short(&self.settings, data_bytes) {
            at_least
        } else {
            at_least.max(data_bytes)
        }
    }

    /// Replaces all databases with those of a snapshot that Raft has accepted.
    pub(crate) fn restore(&mut self, meta: SnapshotMeta) {
        let at = |(arrived, _): &(SnapshotMeta, Databases)| *arrived == meta;
        let arrived = &mut self.databases.snapshots.arrived;
        let Some(position) = arrived.iter().position(at) else {
            return self.fail(format!(
                "cannot install the snapshot at {}: it was not received",
                meta.index
            ));
        };
        let (_, databases) = arrived.swap_remove(position);
        // Older snapshots that Raft had started to install are now obsolete.
        arrived.retain(|(arrived, _)| arrived.index > meta.index);
        let is_checkpoint = databases.iter().any(|(_, version)| version.is_stored());
        (self.databases.snapshots).set_kind(&self.settings, is_checkpoint, data_bytes(&databases));
        // Open sessions use versions that are unrelated to the new ones, so their clients have to reconnect.
        self.with_each(|_, conn| conn.session.is_some(), Replica::close_connection);
        let old = take(&mut self.databases.by_name);
        let mut gone: BTreeSet<Bytes> = old.into_keys().collect();
        // A C dqlite leader may send databases that were opened but never written.
        let filled = |(_, version): &(Bytes, Version)| !version.holds_nothing();
        for (name, version) in databases.into_iter().filter(filled) {
            let version = version.with_number(self.databases.next_version());
            gone.remove(&name);
            self.out
                .push_back(Output::Applied(name.clone(), version.clone()));
            self.databases.by_name.insert(name, Database::new(version));
        }
        for name in gone {
            let empty = Version::empty(self.databases.next_version());
            self.out.push_back(Output::Applied(name, empty));
        }
        self.databases.unfinished = Unfinished::default();
        self.sessions.stats.counters.snapshots_installed += 1;
        self.databases.applied = meta.index;
        self.databases.outcomes = Outcomes::after_snapshot(meta.index);
        self.databases.snapshots.index = meta.index;
        self.databases.snapshots.configuration = (meta.configuration, meta.configuration_index);
        self.databases.snapshots.log_bytes = 0;
        self.databases.snapshots.attempts = Attempts::default();
        self.databases.snapshots.last_shrink = None;
    }

    /// Records progress of a snapshot transfer, and cancels it if the peer no longer needs it.
    pub(crate) fn snapshot_progressed(&mut self, peer: u64) {
        if !self.raft.driver.snapshot_progress(self.now, peer) {
            self.out.push_back(Output::CancelSnapshot(peer));
        } else if let Some(leader) = &mut self.leadership.leader {
            leader.liveness.gained(peer, self.now);
        }
        self.raft.mark_due();
    }

    /// Records the end of a snapshot transfer to a peer.
    pub(crate) fn snapshot_sent(&mut self, peer: u64, is_whole: bool) {
        self.sessions.stats.counters.snapshots_sent += u64::from(is_whole);
        self.raft.driver.snapshot_sent(peer, is_whole);
        self.raft.mark_due();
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
