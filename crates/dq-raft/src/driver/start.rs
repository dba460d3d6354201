//! Creating and starting a driver, from a recovered data directory or by bootstrapping a cluster.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use dq_wire::EntryKind;
use raft::eraftpb::HardState;
use raft::{Config, RaftState, RawNode};

use super::election::mix;
use super::{
    Bounds, Driver, Options, decode_change, disk, lease, log, lost_log, read_index, time,
    voter_check,
};
use crate::log::cache::LogCache;
use crate::log::generation;
use crate::membership::{Membership, TrackerTarget, sole_voter};
use crate::message::{AppendEntries, HeartbeatSeq};
use crate::translate;
use crate::types::{LogEntry, Recovered, SnapshotMeta};

/// Why a driver cannot be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriverError {
    /// The options are invalid.
    Options(&'static str),
    /// The log or the snapshot is invalid, or they contradict each other.
    Log(String),
}

impl fmt::Display for DriverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DriverError::Options(why) => write!(f, "raft options: {why}"),
            DriverError::Log(why) => write!(f, "raft log: {why}"),
        }
    }
}

impl std::error::Error for DriverError {}

impl Driver {
    /// Creates a driver from a data directory's recovered state. The last CHANGE in the log is the effective
    /// configuration.
    ///
    /// # Errors
    /// The options are invalid, or the log and the snapshot contradict each other.
    pub fn new(options: Options, recovered: Recovered) -> Result<Driver, DriverError> {
        let ticks = time::Ticks::new(&options)?;
        let Recovered {
            term,
            vote,
            snapshot,
            mut entries,
            lost_log,
        } = recovered;
        let invalid = |error: LogError| DriverError::Log(error.to_string());
        check_recovered(snapshot.as_ref(), &entries).map_err(invalid)?;
        let snapshot_index = snapshot.as_ref().map_or(0, |meta| meta.index);
        // A log that ends before the snapshot adds nothing to it.
        if entries
            .last()
            .is_some_and(|last| last.index < snapshot_index)
        {
            entries.clear();
        }
        let membership = membership_of(snapshot.as_ref(), &entries).map_err(invalid)?;
        let has_log = snapshot.is_some() || !entries.is_empty();
        let mut cache = LogCache::new(snapshot, entries);
        cache.evict(snapshot_index, options.log_bytes_max);

        let commit = if snapshot_index > 0 {
            snapshot_index
        } else {
            u64::from(cache.last() > 0)
        };
        let target = TrackerTarget::new(membership.effective().0, options.id, None);
        let hard_state = hard_state(term, vote, commit);
        cache.set_initial(RaftState::new(hard_state, target.conf_state()));
        let config = raft_config(options.id, &ticks, snapshot_index);
        let raw = RawNode::new(&config, cache, &log::logger())
            .map_err(|error| DriverError::Log(error.to_string()))?;
        let mut driver = Driver {
            options,
            bounds: Bounds::default(),
            raw,
            membership,
            tracked: None,
            effects: Vec::new(),
            failed: false,
            disk: disk::DiskState::default(),
            clock: time::Clock::new(ticks),
            campaigns: 0,
            following: Default::default(),
            detector: Default::default(),
            leadership: None,
            leadership_changes: 0,
            peers: BTreeMap::new(),
            change: None,
            transfer: None,
            read_index: read_index::ReadIndex::default(),
            lease: lease::Lease::default(),
            read_leases: Default::default(),
            is_capped: false,
            next_token: 1,
            pending: VecDeque::new(),
            next_persist: 1,
            hard_state: (term, vote),
            incoming_snapshot: None,
            timeout_now: None,
            contacts: BTreeMap::new(),
            addresses: BTreeMap::new(),
            reads: BTreeMap::new(),
            reads_max: 0,
            lost_log: lost_log::LostLog::at_start(lost_log, has_log),
            voter_check: voter_check::VoterCheck::default(),
            foreign_leader: None,
            committed_before: 0,
            applied_ahead: 0,
            joined_at: None,
        };
        driver.pin_timeout();
        Ok(driver)
    }

    /// Makes the driver refuse a leader whose log differs up to `index`, which an earlier process knew to be committed.
    pub fn with_committed(mut self, index: u64) -> Driver {
        self.committed_before = index.min(self.last_index());
        self
    }

    /// Returns the index up to which the entries are committed, and no longer being written.
    pub fn committed_on_disk(&self) -> u64 {
        self.commit_index().min(self.stored_index())
    }

    /// Starts the driver. Call it once. A sole voter elects itself as soon as any leases granted by the previous
    /// process have expired.
    pub fn start(&mut self, now_ms: u64) {
        self.clock.start(now_ms);
        self.read_leases.run = mix(self.options.seed ^ now_ms).max(1);
        self.honor_previous_lease();
        self.finish_lost_log_catch_up();
        self.drain();
        self.campaign_if_alone();
        self.drain();
    }

    /// Bootstraps a cluster with this node as its only voter. Returns false if the node already has a log, and so a
    /// cluster.
    pub fn bootstrap(&mut self, now_ms: u64, address: &str) -> bool {
        self.bootstrap_in_term(now_ms, address, 1)
    }

    /// Like [`Driver::bootstrap`], in `term` or a later one. This selects the cluster's
    /// [generation].
    pub fn bootstrap_in_term(&mut self, now_ms: u64, address: &str, term: u64) -> bool {
        self.advance_to(now_ms);
        if self.failed || self.last_index() > 0 || !self.disk_is_idle() {
            return false;
        }
        let (id, term) = (self.options.id, self.raw.raft.term.max(term).max(1));
        let mut entries = vec![LogEntry::change(1, 1, &sole_voter(id, address))];
        entries.extend(generation::second_entry(term));
        for entry in &entries {
            let staged = entry.payload.clone();
            self.raw.mut_store().stage(entry.id(), entry.kind, staged);
        }
        let append = AppendEntries {
            term,
            prev_index: 0,
            prev_term: 0,
            leader_commit: 1,
            entries,
            stamp: HeartbeatSeq::default(),
        };
        let message = translate::append_in(id, id, &append);
        self.call(|raw| {
            // raft-rs only accepts a first entry from a leader. There is none, so discard the response and forget the
            // leader.
            let result = raw.step(message);
            raw.raft.msgs.clear();
            raw.raft.become_follower(term, 0);
            result
        })
        .expect("raft-rs takes the first entry of a log");
        self.clear_lost_log();
        self.voter_check = voter_check::VoterCheck::Closed;
        self.drain();
        true
    }
}

/// Returns the raft-rs configuration. Size limits are enforced by the driver instead.
fn raft_config(id: u64, ticks: &time::Ticks, applied: u64) -> Config {
    Config {
        id,
        election_tick: ticks.election,
        heartbeat_tick: ticks.heartbeat,
        applied,
        max_size_per_msg: u64::MAX,
        max_uncommitted_size: u64::MAX,
        max_inflight_msgs: 256,
        check_quorum: true,
        pre_vote: true,
        ..Config::default()
    }
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote,
        commit,
        ..HardState::default()
    }
}

/// An inconsistency in a recovered log, or between it and the snapshot.
#[derive(Debug, Clone, Copy)]
enum LogError {
    /// The snapshot has index 0 or term 0.
    InvalidSnapshot,
    /// The log's first index is 0, or leaves a gap after the snapshot.
    FirstIndex { first: u64, snapshot: u64 },
    /// The entry at this index is missing or has term 0.
    InvalidEntry(u64),
    /// The entry at this index and the snapshot that ends there disagree about the term.
    TermMismatch(u64),
    /// The CHANGE entry at this index cannot be decoded.
    InvalidConfiguration(u64),
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogError::InvalidSnapshot => f.write_str("the snapshot has index 0 or term 0"),
            LogError::FirstIndex { first, snapshot } => {
                write!(
                    f,
                    "it begins at {first}, but the snapshot ends at {snapshot}"
                )
            }
            LogError::InvalidEntry(index) => write!(f, "entry {index} is missing or has no term"),
            LogError::TermMismatch(index) => {
                write!(f, "entry {index} has a different term than the snapshot")
            }
            LogError::InvalidConfiguration(index) => {
                write!(f, "entry {index} is not a configuration")
            }
        }
    }
}

/// Rejects a state on which raft-rs would panic.
fn check_recovered(snapshot: Option<&SnapshotMeta>, entries: &[LogEntry]) -> Result<(), LogError> {
    let snapshot_index = snapshot.map_or(0, |meta| meta.index);
    if snapshot.is_some_and(|meta| meta.index == 0 || meta.term == 0) {
        return Err(LogError::InvalidSnapshot);
    }
    let Some(first) = entries.first() else {
        return Ok(());
    };
    if first.index == 0 || first.index > snapshot_index + 1 {
        return Err(LogError::FirstIndex {
            first: first.index,
            snapshot: snapshot_index,
        });
    }
    for (entry, index) in entries.iter().zip(first.index..) {
        if entry.index != index || entry.term == 0 {
            return Err(LogError::InvalidEntry(index));
        }
    }
    if let Some(meta) = snapshot {
        let at = entries.iter().find(|entry| entry.index == meta.index);
        if at.is_some_and(|entry| entry.term != meta.term) {
            return Err(LogError::TermMismatch(meta.index));
        }
    }
    Ok(())
}

/// Collects the configurations in a log. Those after the snapshot count as uncommitted until their entries commit
/// again, except for the bootstrap configuration at index 1.
fn membership_of(
    snapshot: Option<&SnapshotMeta>,
    entries: &[LogEntry],
) -> Result<Membership, LogError> {
    let snapshot_index = snapshot.map_or(0, |meta| meta.index);
    let mut membership = snapshot.map_or_else(Membership::default, |meta| {
        Membership::new(meta.configuration.clone(), meta.configuration_index)
    });
    let changes = entries.iter().filter(|e| e.kind == EntryKind::Change);
    for entry in changes.filter(|entry| entry.index > snapshot_index) {
        let configuration =
            decode_change(&entry.payload).ok_or(LogError::InvalidConfiguration(entry.index))?;
        membership.append(entry.index, configuration);
        if entry.index == 1 {
            membership.commit(1);
        }
    }
    Ok(membership)
}
