//! A node's metrics, as values and in the Prometheus text format.
//!
//! Counters are plain integers owned by one thread, so updating them needs no synchronisation. The event loop hands out
//! copies, each costing about as much as a small request. This module has no clock: the I/O layer passes in the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use dq_tls::Expiry;
use dq_wire::Role;
use dq_wire::header::request_type;
use dq_wire::pages::message_type;
use dq_wire::receipts::Resolution;

use crate::exec::Refresh;
use crate::node::Status;

pub(crate) mod endpoint;
pub(crate) mod meter;
pub(crate) mod text;

pub(crate) use text::unix_seconds;

/// The upper bounds of a histogram's buckets, in microseconds. A final bucket is unbounded.
pub const BOUNDS_US: [u64; 14] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 5_000_000,
];

/// The maximum number of distinct failure codes that are counted. SQLite and dqlite have fewer.
const CODES_MAX: usize = 256;

/// Request types have numbers below this.
const REQUEST_TYPES: usize = 20;

/// A histogram of durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Histogram {
    /// The number of samples in each bucket, ending with the unbounded one.
    pub counts: [u64; BOUNDS_US.len() + 1],
    /// Sum of all durations, microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Adds a duration.
    pub fn record(&mut self, micros: u64) {
        let bucket = BOUNDS_US.partition_point(|bound| *bound < micros);
        self.counts[bucket] += 1;
        self.sum_us = self.sum_us.saturating_add(micros);
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// The counters of a node since its start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Client requests, indexed by request type.
    pub requests: [u64; REQUEST_TYPES],
    /// Page requests, in the order of their types: PIN, READ, LOCK, WRITE, COMMIT and NOTIFY.
    pub page_requests: [u64; 6],
    /// Failures sent to clients, by code.
    pub failures: BTreeMap<u64, u64>,
    /// Requests refused for a missing right or wrong password, and connections refused or closed for their certificate.
    pub access_refusals: u64,
    /// Writes whose client lost the response and asked this node for the outcome: those that had committed, those that
    /// had not, and those that remained unknown.
    pub resolutions: [u64; 3],
    /// Transactions that wanted to write after another one had committed: those that were refreshed, those whose queries had other
    /// results by then, and those for which that was not found out. The last two got code 517.
    pub refreshes: [u64; 3],
    /// The latency of PREPARE requests, from being fully received to the response.
    pub prepare: Histogram,
    /// The latency of EXEC and EXEC_SQL requests, including waits for other writers, the disk and the network.
    pub exec: Histogram,
    /// The latency of QUERY and QUERY_SQL requests up to their last row, including the time clients take to read the
    /// rows.
    pub query: Histogram,
    /// The latency of PIN requests, each of which starts a read transaction of a client's own SQLite.
    pub page_pin: Histogram,
    /// The latency of such clients' COMMIT requests.
    pub page_commit: Histogram,
    /// Linearizable reads of this node's own data that began under its lease.
    pub lease_reads: u64,
    /// Those of them that waited for an entry in flight.
    pub lease_waits: u64,
    /// Client transactions that this node has committed as leader.
    pub transactions: u64,
    /// Number of times that this node has become leader.
    pub leaderships: u64,
    /// Number of times that this node has learned of a new leader.
    pub leader_changes: u64,
    /// Snapshots written.
    pub snapshots_written: u64,
    /// Snapshots that could not be written.
    pub snapshots_failed: u64,
    /// Snapshots received from a leader and installed.
    pub snapshots_installed: u64,
    /// Snapshots sent to followers.
    pub snapshots_sent: u64,
}

impl Counters {
    pub(crate) fn request(&mut self, kind: u8) {
        let count = match kind.checked_sub(message_type::PIN) {
            Some(offset) => self.page_requests.get_mut(usize::from(offset)),
            None => self.requests.get_mut(usize::from(kind)),
        };
        if let Some(count) = count {
            *count += 1;
        }
    }

    pub(crate) fn resolution(&mut self, resolution: Resolution<'_>) {
        let [committed, not_committed, unknown] = &mut self.resolutions;
        match resolution {
            Resolution::Committed(_) => *committed += 1,
            Resolution::NotCommitted => *not_committed += 1,
            Resolution::Unknown => *unknown += 1,
        }
    }

    pub(crate) fn refresh(&mut self, refresh: Refresh) {
        let [done, conflict, abandoned] = &mut self.refreshes;
        match refresh {
            Refresh::Done => *done += 1,
            Refresh::Conflict => *conflict += 1,
            Refresh::Abandoned => *abandoned += 1,
        }
    }

    pub(crate) fn failure(&mut self, code: u64) {
        if self.failures.len() < CODES_MAX || self.failures.contains_key(&code) {
            *self.failures.entry(code).or_default() += 1;
        }
    }

    /// Records the latency of a request of type `kind` that was fully received at `since`.
    pub(crate) fn record_response(&mut self, (kind, since): (u8, u64), now: u64) {
        let micros = now.saturating_sub(since);
        match kind {
            request_type::PREPARE => self.prepare.record(micros),
            request_type::EXEC | request_type::EXEC_SQL => self.exec.record(micros),
            request_type::QUERY | request_type::QUERY_SQL => self.query.record(micros),
            message_type::PIN => self.page_pin.record(micros),
            message_type::COMMIT => self.page_commit.record(micros),
            _ => {}
        }
    }
}

/// A member of the cluster, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberMetrics {
    /// The member's id.
    pub id: u64,
    /// The member's address in the configuration.
    pub address: String,
    /// The member's role.
    pub role: Role,
    /// How many entries the member is not known to have. Only set on the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the member's last message. Only set on the leader.
    pub silent_ms: Option<u64>,
}

/// An entry in the slow statement log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowStatement {
    /// Microseconds since it completed.
    pub ago_us: u64,
    /// Microseconds from receiving the whole request to sending the last response.
    pub duration_us: u64,
    /// The database.
    pub database: Arc<str>,
    /// The beginning of the SQL, without parameter values.
    pub sql: Arc<str>,
}

/// The node's gauges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Levels {
    /// The members of the newest configuration.
    pub members: Vec<MemberMetrics>,
    /// Number of databases.
    pub databases: usize,
    /// The total size of all databases, in bytes.
    pub database_bytes: u64,
    /// Clients that have a database open.
    pub sessions: usize,
    /// Writers waiting for the write lock or held back by backpressure.
    pub writers_waiting: usize,
    /// How long one transaction has kept other writers out, in milliseconds. It is 0 below 10 s.
    pub writers_blocked_ms: u64,
    /// This node is capped at standby.
    pub is_capped: bool,
    /// Responses waiting for their transaction to commit.
    pub commits_waiting: usize,
    /// Bytes of the log in memory.
    pub log_memory: u64,
    /// Bytes of client requests in memory.
    pub request_memory: usize,
    /// Bytes of responses in memory.
    pub answer_memory: usize,
    /// Bytes of other nodes' messages in memory.
    pub peer_memory: usize,
    /// Bytes that SQLite holds for clients, without a small allowance for each.
    pub sqlite_memory: usize,
    /// Bytes of transactions that have executed but are not yet applied.
    pub uncommitted_memory: usize,
    /// Bytes of entries from a leader that are not durable yet.
    pub unstored_memory: u64,
    /// Index of the newest snapshot.
    pub snapshot_index: u64,
    /// That snapshot is a checkpoint.
    pub has_checkpoint: bool,
    /// This node leads, and replicates pages as deltas.
    pub writes_page_deltas: bool,
    /// Writes are refused because the disk is full.
    pub disk_full: bool,
    /// Why this node, or the cluster that it leads, cannot store writes.
    pub cannot_store: Option<&'static str>,
    /// The total time for which commits have waited for the holders of leases, in milliseconds.
    pub commits_held_ms: u64,
    /// This node's clock has stopped at some time, so it uses no lease.
    pub has_clock_stopped: bool,
    /// The threshold for the slow statement log, in milliseconds.
    pub slow_statement_ms: Option<u64>,
    /// The most recent slow statements, oldest first.
    pub slow_statements: Vec<SlowStatement>,
}

/// The counters of the I/O layer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ShellMetrics {
    /// The time taken to write and fdatasync a batch of the log.
    pub log_write: Histogram,
    /// Bytes of entries given to the log.
    pub log_bytes: u64,
    /// Batches given to the log and not yet durable.
    pub log_queue: u64,
    /// Long statements waiting for a thread.
    pub sql_queue: usize,
    /// The duration of event loop iterations, excluding the wait for events.
    pub turn: Histogram,
    /// Connections accepted.
    pub accepted: u64,
    /// Connections closed because there were too many.
    pub refused: u64,
    /// The number of watched queries.
    pub watches: usize,
    /// How often they have been run.
    pub watch_runs: u64,
    /// How many of those runs produced a new result.
    pub watch_results: u64,
    /// The number of pages in `dq-pages` that are known to be damaged, and have not been repaired.
    pub damaged_pages: u64,
    /// How many damaged pages have been repaired.
    pub repaired_pages: u64,
    /// How often the running node has found a snapshot or a segment of the log to be damaged.
    pub(crate) damaged_files: u64,
}

/// The disk space of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DiskMetrics {
    /// Bytes of log segments, including preallocated space.
    pub log: u64,
    /// Bytes of snapshots.
    pub snapshots: u64,
    /// Bytes of everything else.
    pub other: u64,
    /// Bytes free in the file system.
    pub free: u64,
}

/// The state of the backups that the host application takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct BackupMetrics {
    /// The time of the last successful backup, or `None` if there has been none.
    pub last_good: Option<SystemTime>,
    /// Backups that failed since the start of the node.
    pub failures: u64,
    /// The newest time that a continuous backup can restore, or `None` if this node has made none.
    pub restorable_until: Option<SystemTime>,
    /// The gaps after which this node has resumed a continuous backup.
    gaps: u64,
    /// The times of the stored states before and after the last of them.
    pub(crate) last_gap: Option<(SystemTime, SystemTime)>,
}

impl BackupMetrics {
    /// Records that the times between two stored states cannot be restored.
    #[doc(hidden)]
    pub fn add_gap(&mut self, from: SystemTime, to: SystemTime) {
        // If the state that ended a gap was never stored, the next one ends the same gap.
        self.gaps += u64::from(self.last_gap.is_none_or(|(known, _)| known != from));
        self.last_gap = Some((from, to));
    }
}

/// A point-in-time copy of a node's metrics. `Display` renders them in the Prometheus text format.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// The node's id.
    #[doc(hidden)]
    pub id: u64,
    /// The address that the node advertises.
    #[doc(hidden)]
    pub address: String,
    /// The node's status.
    #[doc(hidden)]
    pub status: Status,
    /// The node's counters.
    #[doc(hidden)]
    pub counters: Counters,
    /// The node's gauges.
    #[doc(hidden)]
    pub levels: Levels,
    /// The counters of the I/O layer.
    #[doc(hidden)]
    pub shell: ShellMetrics,
    /// The data directory's disk usage, or `None` if it cannot be read.
    #[doc(hidden)]
    pub disk: Option<DiskMetrics>,
    /// When the node's certificate and the trusted CAs expire. Empty without TLS.
    #[doc(hidden)]
    pub certificates: Vec<Expiry>,
    /// The state of backups, if the host application takes any.
    #[doc(hidden)]
    pub backups: Option<BackupMetrics>,
    /// The options of those backups.
    #[doc(hidden)]
    pub backup_settings: dq_wire::BackupSettings,
    /// Bytes of memory used by the pages of all nodes in this process.
    #[doc(hidden)]
    pub page_memory: usize,
    /// Bytes of pages that have spilled to a file because they do not fit in memory.
    #[doc(hidden)]
    pub page_file: usize,
    pub(crate) rebuilds: Rebuilds,
}

/// How often the data directory has been rebuilt from other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Rebuilds {
    pub(crate) count: u64,
    /// The time of the latest, in seconds since the Unix epoch.
    pub(crate) last: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_uses_first_matching_bucket() {
        let mut histogram = Histogram::default();
        for micros in [0, 100, 101, 5_000_000, 5_000_001, u64::MAX] {
            histogram.record(micros);
        }
        assert_eq!(histogram.counts[..2], [2, 1]);
        assert_eq!(histogram.counts[13..], [1, 2]);
        assert_eq!((histogram.count(), histogram.sum_us), (6, u64::MAX));
    }

    #[test]
    fn failure_codes_are_bounded() {
        let mut counters = Counters::default();
        for code in (0..1000).chain([5]) {
            counters.failure(code);
        }
        assert_eq!(counters.failures.len(), CODES_MAX);
        assert_eq!(counters.failures[&5], 2);
        counters.request(request_type::EXEC);
        counters.request(255);
        assert_eq!(counters.requests.iter().sum::<u64>(), 1);
    }
}
