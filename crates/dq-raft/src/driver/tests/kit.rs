//! Building blocks for the driver's tests.

use bytes::Bytes;
use dq_wire::{Configuration, EntryKind, Role, Server};

use crate::driver::Options;
use crate::message::PeerId;
pub(crate) use crate::rng::Rng;
use crate::types::{LogEntry, Payload, Recovered};

pub(crate) fn options(id: u64) -> Options {
    Options {
        id,
        election_timeout_ms: 300,
        heartbeat_ms: 50,
        seed: 7,
        log_bytes_max: 1 << 20,
    }
}

pub(crate) fn configuration(servers: &[(u64, Role)]) -> Configuration {
    let servers = servers.iter().map(|&(id, role)| Server {
        id,
        address: address(id),
        role,
    });
    Configuration {
        servers: servers.collect(),
    }
}

pub(crate) fn voters(count: u64) -> Configuration {
    configuration(&(1..=count).map(|id| (id, Role::Voter)).collect::<Vec<_>>())
}

pub(crate) fn address(id: u64) -> String {
    format!("10.0.0.{id}:9000")
}

pub(crate) fn peer(id: u64) -> PeerId {
    PeerId {
        id,
        address: address(id),
    }
}

pub(crate) fn change(configuration: &Configuration) -> Payload {
    let mut bytes = Vec::new();
    configuration.encode(&mut bytes);
    Payload::from(Bytes::from(bytes))
}

/// Returns a payload that holds one number.
pub(crate) fn command(number: u64) -> Payload {
    Payload::from(Bytes::copy_from_slice(&number.to_le_bytes()))
}

pub(crate) fn entry(index: u64, term: u64, kind: EntryKind, payload: Payload) -> LogEntry {
    LogEntry {
        index,
        term,
        kind,
        payload,
    }
}

/// Returns the content of a freshly bootstrapped directory.
pub(crate) fn bootstrapped(configuration: &Configuration) -> Recovered {
    Recovered {
        term: 1,
        vote: 0,
        snapshot: None,
        entries: vec![entry(1, 1, EntryKind::Change, change(configuration))],
        lost_log: None,
    }
}
