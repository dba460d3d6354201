//! Building blocks for tests: members, entries, and a disk that is a list.

#![allow(missing_docs, reason = "for tests")]

use bytes::Bytes;
use dq_wire::{Configuration, EntryKind, Role, Server};

use crate::driver::Options;
use crate::message::PeerId;
use crate::types::{DiskOp, LogEntry, Payload, Recovered};

pub fn options(id: u64) -> Options {
    Options {
        id,
        election_timeout_ms: 300,
        heartbeat_ms: 50,
        seed: 7,
        log_bytes_max: 1 << 20,
    }
}

pub fn configuration(servers: &[(u64, Role)]) -> Configuration {
    let servers = servers.iter().map(|&(id, role)| Server {
        id,
        address: address(id),
        role,
    });
    Configuration {
        servers: servers.collect(),
    }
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

pub fn change(configuration: &Configuration) -> Payload {
    let mut bytes = Vec::new();
    configuration.encode(&mut bytes);
    Payload::from(Bytes::from(bytes))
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

/// Returns the content of a freshly bootstrapped directory.
pub fn bootstrapped(configuration: &Configuration) -> Recovered {
    Recovered {
        term: 1,
        vote: 0,
        snapshot: None,
        entries: vec![entry(1, 1, EntryKind::Change, change(configuration))],
        lost_log: None,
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

/// Changes the content of a directory as an operation does.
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
        DiskOp::LostLog { goal } => state.lost_log = goal,
    }
}
