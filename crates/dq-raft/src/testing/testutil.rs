//! Constructors for members, entries and messages, and a list-based model of the disk.

#![allow(missing_docs, reason = "for tests")]

use bytes::Bytes;
use dq_wire::{Configuration, EntryKind, Role, Server};

use crate::driver::{Options, admission};
use crate::message::*;
use crate::types::{DiskOp, LogEntry, Payload, Recovered, SnapshotMeta};

// The limits on terms.
pub const LEAP_END: u64 = admission::LEAP_END;
pub const STEP: u64 = admission::STEP;
pub const FOLLOWED_END: u64 = admission::FOLLOWED_END;
pub const TERM_END: u64 = crate::log::format::TERM_END;

pub fn options(id: u64) -> Options {
    Options {
        id,
        election_timeout_ms: 300,
        heartbeat_ms: 50,
        seed: 7,
        log_bytes_max: 1 << 20,
    }
}

pub fn members(servers: &[(u64, impl ToString, Role)]) -> Configuration {
    let servers = servers.iter().map(|(id, address, role)| Server {
        id: *id,
        address: address.to_string(),
        role: *role,
    });
    Configuration::from(Vec::from_iter(servers))
}

pub fn configuration(servers: &[(u64, Role)]) -> Configuration {
    let servers = servers.iter().map(|&(id, role)| (id, address(id), role));
    members(&servers.collect::<Vec<_>>())
}

pub fn voters(count: u64) -> Configuration {
    configuration(&(1..=count).map(|id| (id, Role::Voter)).collect::<Vec<_>>())
}

pub fn address(id: u64) -> String {
    format!("10.0.0.{id}:9000")
}

pub fn peer(id: u64) -> PeerId {
    PeerId {
        id,
        address: address(id),
    }
}

pub fn change(index: u64, term: u64, configuration: &Configuration) -> LogEntry {
    LogEntry::change(index, term, configuration)
}

/// Returns a payload that holds one number.
pub fn command(number: u64) -> Payload {
    Payload::from(Bytes::copy_from_slice(&number.to_le_bytes()))
}

pub fn entry(index: u64, term: u64, kind: EntryKind, payload: Payload) -> LogEntry {
    LogEntry {
        index,
        term,
        kind,
        payload,
    }
}

/// Returns one command for each of these terms, starting at index `first`.
pub fn commands(first: u64, terms: &[u64]) -> Vec<LogEntry> {
    let command = |(&term, index)| entry(index, term, EntryKind::Command, command(index));
    terms.iter().zip(first..).map(command).collect()
}

/// Returns the content of a freshly bootstrapped directory.
pub fn bootstrapped(configuration: &Configuration) -> Recovered {
    Recovered {
        term: 1,
        entries: vec![change(1, 1, configuration)],
        ..Recovered::default()
    }
}

/// Returns a bootstrapped directory with commands of these terms.
pub fn log(configuration: &Configuration, terms: &[u64]) -> Recovered {
    let mut recovered = bootstrapped(configuration);
    recovered.entries.extend(commands(2, terms));
    recovered.term = terms.last().copied().unwrap_or(1);
    recovered
}

/// Returns the heartbeat acknowledgement of a dq node, with no sequence number and this release's features.
pub fn dq() -> Option<HeartbeatAck> {
    Some(HeartbeatAck {
        features: Features {
            pieces: true,
            deltas: true,
            ..Features::default()
        },
        ..HeartbeatAck::default()
    })
}

/// Returns a heartbeat acknowledgement that advertises no features.
pub fn plain_echo(seq: u32, lease_ms: u32) -> Option<HeartbeatAck> {
    Some(HeartbeatAck {
        seq,
        lease_ms,
        ..HeartbeatAck::default()
    })
}

pub fn vote(term: u64, granted: bool, pre_vote: bool) -> Message {
    let pre_vote = Some(pre_vote);
    Message::RequestVoteResult(RequestVoteResult {
        term,
        granted,
        pre_vote,
        own_term: false,
    })
}

/// Returns a dq voter's vote rejection, which marks the term as the voter's own.
pub fn refusal(term: u64, pre_vote: bool) -> Message {
    Message::RequestVoteResult(RequestVoteResult {
        term,
        granted: false,
        pre_vote: Some(pre_vote),
        own_term: true,
    })
}

pub fn result(term: u64, rejected: u64, last_index: u64, echo: Option<HeartbeatAck>) -> Message {
    Message::AppendEntriesResult(AppendEntriesResult {
        term,
        rejected,
        last_index,
        echo,
    })
}

pub fn ok(term: u64, last_index: u64) -> Message {
    result(term, 0, last_index, None)
}

pub fn rejected(term: u64, rejected: u64, last_index: u64) -> Message {
    result(term, rejected, last_index, None)
}

/// Returns an AppendEntries with one command for each of these terms.
pub fn append(term: u64, prev: (u64, u64), commit: u64, terms: &[u64]) -> Message {
    append_entries(term, prev, commit, commands(prev.0 + 1, terms))
}

pub fn append_entries(
    term: u64,
    (prev_index, prev_term): (u64, u64),
    leader_commit: u64,
    entries: Vec<LogEntry>,
) -> Message {
    Message::AppendEntries(AppendEntries {
        term,
        prev_index,
        prev_term,
        leader_commit,
        entries,
        stamp: HeartbeatSeq::default(),
    })
}

pub fn install(term: u64, meta: &SnapshotMeta) -> Message {
    let meta = meta.clone();
    Message::InstallSnapshot { term, meta }
}

pub fn timeout_now(term: u64, last_index: u64, last_term: u64) -> Message {
    Message::TimeoutNow {
        term,
        last_index,
        last_term,
    }
}

pub fn ask(from: u64, term: u64, last: (u64, u64), pre_vote: bool, disrupt: bool) -> Message {
    Message::RequestVote(RequestVote {
        term,
        candidate: from,
        last_index: last.0,
        last_term: last.1,
        disrupt_leader: disrupt,
        pre_vote,
    })
}

pub fn snapshot(index: u64, term: u64, configuration: &Configuration) -> SnapshotMeta {
    SnapshotMeta {
        index,
        term,
        timestamp: 5,
        configuration: configuration.clone(),
        configuration_index: 1,
    }
}

/// Returns the index of the last entry, or else that of the snapshot.
pub fn last_index(state: &Recovered) -> u64 {
    let last = state.entries.last().map(|entry| entry.index);
    last.or(state.snapshot.as_ref().map(|meta| meta.index))
        .unwrap_or(0)
}

/// Returns the last entry, up to `last`, that none of these operations removes or replaces.
pub fn untouched<'a>(last: u64, ops: impl Iterator<Item = &'a DiskOp>) -> u64 {
    let touched = ops.filter_map(|op| match op {
        DiskOp::Truncate { from } => Some(*from),
        DiskOp::Append { entries } => entries.first().map(|entry| entry.index),
        _ => None,
    });
    touched.fold(last, |last, first| last.min(first.saturating_sub(1)))
}

/// Applies a disk operation to the modeled directory.
pub fn perform(state: &mut Recovered, op: DiskOp) {
    let entries = &mut state.entries;
    match op {
        DiskOp::HardState { term, vote } => (state.term, state.vote) = (term, vote),
        DiskOp::Truncate { from } => entries.truncate(entries.partition_point(|e| e.index < from)),
        DiskOp::Append { entries: new } => entries.extend(new),
        DiskOp::InstallSnapshot { meta } => {
            entries.clear();
            state.snapshot = Some(meta);
        }
        DiskOp::Prune {
            snapshot_index,
            trailing,
        } => {
            let first = (snapshot_index + 1).saturating_sub(trailing);
            entries.drain(..entries.partition_point(|entry| entry.index < first));
        }
        DiskOp::RemoveOlderSnapshots => {}
        DiskOp::LostLog { goal } => state.lost_log = goal,
    }
}
