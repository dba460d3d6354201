//! Snapshots: taking them when due, and keeping those that have arrived from leaders.

use std::collections::BTreeSet;

use bytes::Bytes;
use dq_raft::{SnapshotMeta, Trailing};
use dq_vfs::Version;
use dq_wire::Configuration;

use super::database::Database;
use super::pieces::Unfinished;
use super::replay::Databases;
use super::{Node, Output};

/// Bytes of the log that are kept for followers behind a snapshot, even if it is small.
const TRAILING_BYTES_MIN: u64 = 64 << 20;

/// Bytes that each entry counts beside its payload: its position stays in memory until a snapshot covers it.
/// Barriers, one for each turn of reads in clusters with C dqlite, are little else.
pub(super) const ENTRY_BYTES: u64 = 64;

/// Log bytes since the last snapshot at which a new one is taken, even if the databases are large.
const SNAPSHOT_LOG_BYTES: u64 = 64 << 20;

/// A node's snapshots.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The last entry in the newest snapshot.
    pub(super) index: u64,
    /// The committed configuration, and the index of its entry.
    pub(super) configuration: (Configuration, u64),
    /// Bytes of entries applied since the last snapshot.
    pub(super) log_bytes: u64,
    /// Size of the databases in the snapshot that was taken last.
    bytes: u64,
    /// The last entry after which the log was too small for a snapshot: reads do not add up the databases again.
    too_early_at: u64,
    /// A snapshot is being written.
    running: bool,
    /// A follower needs a newer snapshot than there is.
    pub(super) wanted: bool,
    /// The log has pieces of a transaction that is finished. C dqlite cannot read them, and they take much of the disk:
    /// the next snapshot does not wait for more entries.
    pub(super) after_pieces: bool,
    /// Snapshots from leaders, checked, that raft has neither installed nor refused. The same one may arrive again
    /// while the first is being installed.
    pub(super) arrived: Vec<(SnapshotMeta, Databases)>,
}

impl Node {
    /// Takes a snapshot when enough has been applied since the last one. Only cloning versions happens here; it is
    /// written in the background.
    pub(super) fn snapshot_if_due(&mut self) {
        let applied = self.databases.applied;
        let since = applied.saturating_sub(self.databases.snapshots.index);
        // A snapshot has no place for the pieces of an unfinished transaction.
        let between_pieces = !self.databases.unfinished.is_none();
        if self.databases.snapshots.running || self.failed || since == 0 || between_pieces {
            return;
        }
        if self.databases.snapshots.wanted {
            self.databases.snapshots.wanted = false;
            return self.take_snapshot(applied);
        }
        if since < self.settings.snapshot_threshold && !self.databases.snapshots.after_pieces {
            return;
        }
        if self.databases.snapshots.too_early_at == applied {
            return;
        }
        // Rewriting a large database for a few small entries wears the disk out and gains nothing:
        // wait until the log has grown in proportion, within the bounds that restarts ask for.
        let worthwhile = (self.databases.bytes() / 2).min(SNAPSHOT_LOG_BYTES);
        if self.databases.snapshots.log_bytes < worthwhile {
            self.databases.snapshots.too_early_at = applied;
            return;
        }
        self.take_snapshot(applied);
    }

    pub(super) fn take_snapshot(&mut self, applied: u64) {
        let Some(term) = self.raft.driver.term_at(applied) else {
            return;
        };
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
        let pages: u64 = databases
            .iter()
            .map(|(_, version)| u64::from(version.page_count()))
            .sum();
        self.databases.snapshots.bytes = pages * dq_vfs::PAGE_SIZE as u64;
        self.databases.snapshots.running = true;
        self.databases.snapshots.after_pieces = false;
        self.databases.snapshots.log_bytes = 0;
        self.out
            .push_back(Output::Snapshot(Box::new(meta), databases));
    }

    /// Replaces the newest snapshot at once, as it is corrupt or cannot be read: otherwise a follower that needs one
    /// would wait until enough is written, or for an operator.
    pub(super) fn snapshot_unreadable(&mut self, index: u64) {
        if index != self.databases.snapshots.index || self.databases.snapshots.running {
            return;
        }
        log::error!(
            "node {}: snapshot {index} is unreadable, taking a new one; check the disk",
            self.settings.id
        );
        // An unreadable snapshot counts as none.
        self.databases.snapshots.index = index.saturating_sub(1);
        self.databases.snapshots.wanted = true;
        self.drive();
    }

    pub(super) fn snapshot_written(&mut self, meta: SnapshotMeta, written: bool) {
        self.databases.snapshots.running = false;
        if !written {
            self.sessions.measure.counters.snapshots_failed += 1;
            return;
        }
        self.sessions.measure.counters.snapshots_written += 1;
        self.databases.snapshots.index = self.databases.snapshots.index.max(meta.index);
        let entries = self.settings.snapshot_trailing;
        // A follower that lacks more than the size of the databases is better off with the snapshot.
        let bytes = if self.settings.snapshot_trailing_dynamic {
            self.dynamic_trailing_bytes()
        } else {
            self.databases.snapshots.bytes.max(TRAILING_BYTES_MIN)
        };
        self.raft
            .driver
            .snapshot_taken(meta, Trailing { entries, bytes });
        self.drive();
    }

    /// Returns the limit of the newest entries, in bytes: as much as the snapshot, and room for as many entries as
    /// lie between two snapshots.
    pub(super) fn dynamic_trailing_bytes(&self) -> u64 {
        let last = self.raft.driver.last_index();
        let first = last.saturating_sub(self.settings.snapshot_threshold) + 1;
        self.raft
            .driver
            .entries_bytes(first, last)
            .max(self.databases.snapshots.bytes)
    }

    /// Installs the databases of a snapshot that raft has accepted, in place of all others.
    pub(super) fn restore(&mut self, meta: SnapshotMeta) {
        let at = |(arrived, _): &(SnapshotMeta, Databases)| *arrived == meta;
        let arrived = &mut self.databases.snapshots.arrived;
        let Some(position) = arrived.iter().position(at) else {
            return self.fail(format!("snapshot at {} is not at hand", meta.index));
        };
        let (_, databases) = arrived.swap_remove(position);
        // Snapshots that raft had begun to install before are obsolete.
        arrived.retain(|(arrived, _)| arrived.index > meta.index);
        // Clients read versions that have nothing in common with the new ones: they have to open the databases again.
        self.with_each(|_, conn| conn.session.is_some(), Node::hang_up);
        let old = std::mem::take(&mut self.databases.by_name);
        let mut gone: BTreeSet<Bytes> = old.into_keys().collect();
        // A leader of C dqlite may have sent databases that were opened and never written.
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
        self.sessions.measure.counters.snapshots_installed += 1;
        self.databases.applied = meta.index;
        self.databases.snapshots.index = meta.index;
        self.databases.snapshots.configuration = (meta.configuration, meta.configuration_index);
        self.databases.snapshots.log_bytes = 0;
    }

    /// Takes note that a peer takes more of the snapshot that is sent to it, which may be one that it needs no longer.
    pub(super) fn snapshot_goes_on(&mut self, peer: u64) {
        if !self.raft.driver.snapshot_progress(self.now, peer) {
            self.out.push_back(Output::CancelSnapshot(peer));
        }
        self.drive();
    }

    /// Takes note of the end of a snapshot that was sent to a peer.
    pub(super) fn snapshot_sent(&mut self, peer: u64, is_whole: bool) {
        self.sessions.measure.counters.snapshots_sent += u64::from(is_whole);
        self.raft.driver.snapshot_sent(peer, is_whole);
        self.drive();
    }
}
