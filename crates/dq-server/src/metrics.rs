//! The metrics of a node: as values, and as text in Prometheus' format.
//!
//! Counters are plain numbers that one thread owns, so counting waits for no other thread. The event loop gives out
//! copies, each of which costs as much as a small request. The shell passes the time in for durations: this module
//! has no clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use dq_tls::Expiry;
use dq_wire::Role;
use dq_wire::header::request_type;

use crate::node::Status;

mod text;

pub(crate) use text::unix_seconds;

/// Upper bounds of a histogram's buckets, microseconds; the last bucket has none.
pub const BOUNDS_US: [u64; 14] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 5_000_000,
];

/// Largest number of failure codes that are counted separately; SQLite and dqlite have fewer.
const CODES_MAX: usize = 256;

/// Request types have numbers below this.
const REQUEST_TYPES: usize = 20;

/// A histogram of durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Histogram {
    /// Number of durations in each bucket, the one without a bound last.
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
    /// Requests of clients, by the number of their type.
    pub requests: [u64; REQUEST_TYPES],
    /// Failures sent to clients, by code.
    pub failures: BTreeMap<u64, u64>,
    /// PREPARE requests, from their complete arrival to their answer.
    pub prepare: Histogram,
    /// EXEC and EXEC_SQL requests, likewise: this includes waiting for other writers, the disk and the network.
    pub exec: Histogram,
    /// QUERY and QUERY_SQL requests, to their last row: this includes the time in which clients read the rows.
    pub query: Histogram,
    /// Transactions of clients that this node has committed as leader.
    pub transactions: u64,
    /// Number of times that this node has become leader.
    pub leaderships: u64,
    /// Number of times that this node has learned of a new leader.
    pub leader_changes: u64,
    /// Snapshots written.
    pub snapshots_written: u64,
    /// Snapshots that could not be written.
    pub snapshots_failed: u64,
    /// Snapshots of leaders that have replaced the databases here.
    pub snapshots_installed: u64,
    /// Snapshots sent to followers.
    pub snapshots_sent: u64,
}

impl Counters {
    pub(crate) fn request(&mut self, kind: u8) {
        if let Some(count) = self.requests.get_mut(usize::from(kind)) {
            *count += 1;
        }
    }

    pub(crate) fn failure(&mut self, code: u64) {
        if self.failures.len() < CODES_MAX || self.failures.contains_key(&code) {
            *self.failures.entry(code).or_default() += 1;
        }
    }

    /// Records the answer to a request of this type, which was complete at time `since`.
    pub(crate) fn answered(&mut self, (kind, since): (u8, u64), now: u64) {
        let micros = now.saturating_sub(since);
        match kind {
            request_type::PREPARE => self.prepare.record(micros),
            request_type::EXEC | request_type::EXEC_SQL => self.exec.record(micros),
            request_type::QUERY | request_type::QUERY_SQL => self.query.record(micros),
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
    /// Entries that the member is not known to have; only while this node leads.
    pub lag: Option<u64>,
    /// Milliseconds since the member's last message; only while this node leads.
    pub silent_ms: Option<u64>,
}

/// A statement that has taken long.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowStatement {
    /// Microseconds since its answer.
    pub ago_us: u64,
    /// Microseconds from the whole request to its last answer.
    pub duration_us: u64,
    /// The database.
    pub database: Arc<str>,
    /// The beginning of the text, without values of parameters.
    pub sql: Arc<str>,
}

/// The present state of a node's parts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Levels {
    /// The members of the newest configuration.
    pub members: Vec<MemberMetrics>,
    /// Number of databases.
    pub databases: usize,
    /// Size of all databases, bytes.
    pub database_bytes: u64,
    /// Clients that have a database open.
    pub sessions: usize,
    /// Writers that wait for the write lock, or for room.
    pub writers_waiting: usize,
    /// Answers that wait for their transaction to be committed.
    pub commits_waiting: usize,
    /// Bytes of the log in memory.
    pub log_memory: u64,
    /// Bytes of clients' requests in memory.
    pub request_memory: usize,
    /// Bytes of answers in memory.
    pub answer_memory: usize,
    /// Bytes of other nodes' messages in memory.
    pub peer_memory: usize,
    /// Bytes that SQLite holds for clients, without a small allowance for each.
    pub sqlite_memory: usize,
    /// The earlier name of `sqlite_memory`.
    #[deprecated(note = "renamed to sqlite_memory")]
    pub statement_memory: usize,
    /// Bytes of transactions that are executed and not applied.
    pub uncommitted_memory: usize,
    /// Bytes of entries from a leader that are not durable yet.
    pub unstored_memory: u64,
    /// Index of the newest snapshot.
    pub snapshot_index: u64,
    /// Writes are refused because the disk is full.
    pub disk_full: bool,
    /// Duration from which statements are slow, ms.
    pub slow_statement_ms: Option<u64>,
    /// The last slow statements, the newest last.
    pub slow_statements: Vec<SlowStatement>,
}

/// The counters of the threads around the node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ShellMetrics {
    /// Durations of making a batch of the log durable: write and fdatasync.
    pub log_write: Histogram,
    /// Bytes of entries given to the log.
    pub log_bytes: u64,
    /// Batches given to the log and not yet durable.
    pub log_queue: u64,
    /// Long statements that wait for a thread.
    pub sql_queue: usize,
    /// Turns of the event loop, without the time in which it waits for events.
    pub turn: Histogram,
    /// Connections accepted.
    pub accepted: u64,
    /// Connections closed because there were too many.
    pub refused: u64,
    /// Queries that the program watches.
    pub watches: usize,
    /// Runs of these queries.
    pub watch_runs: u64,
    /// Results of them that have changed.
    pub watch_results: u64,
}

/// The disk space of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DiskMetrics {
    /// Bytes of the log's segments, with the space set aside for more.
    pub log: u64,
    /// Bytes of snapshots.
    pub snapshots: u64,
    /// Bytes of everything else.
    pub other: u64,
    /// Bytes free in the file system.
    pub free: u64,
}

/// The backups that the program around a node makes of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct BackupMetrics {
    /// The time of the last good backup; `None` if there is none yet.
    pub last_good: Option<SystemTime>,
    /// Backups that failed since the start of the node.
    pub failures: u64,
}

/// The metrics of a running node at one moment. As text they are in Prometheus' format.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// The node's id.
    pub id: u64,
    /// The address that the node advertises.
    pub address: String,
    /// The node's status.
    pub status: Status,
    /// The node's counters.
    pub counters: Counters,
    /// The state of the node's parts.
    pub levels: Levels,
    /// The counters of the threads around the node.
    pub shell: ShellMetrics,
    /// The space that the directory takes; `None` if it cannot be read.
    pub disk: Option<DiskMetrics>,
    /// The expiry of the node's certificate and of the trusted authorities; empty without TLS.
    pub certificates: Vec<Expiry>,
    /// The backups, if the program makes any.
    pub backups: Option<BackupMetrics>,
    /// Bytes of memory that the pages of all nodes in this process take.
    pub page_memory: usize,
    /// Bytes of pages that are in a file, since memory has no room for them.
    pub page_file: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_first_bucket_that_holds_it() {
        let mut histogram = Histogram::default();
        for micros in [0, 100, 101, 5_000_000, 5_000_001, u64::MAX] {
            histogram.record(micros);
        }
        assert_eq!(histogram.counts[..2], [2, 1]);
        assert_eq!(histogram.counts[13..], [1, 2]);
        assert_eq!((histogram.count(), histogram.sum_us), (6, u64::MAX));
    }

    #[test]
    fn failures_are_counted_by_a_bounded_number_of_codes() {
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
