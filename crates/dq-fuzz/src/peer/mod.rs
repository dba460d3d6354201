//! Fuzzes the peer protocol. One voter out of three receives valid, stale, corrupt and nonsensical Raft messages and
//! snapshots, while it follows, campaigns and leads.
//!
//! A malicious leader can stop the node by committing entries that cannot be applied. But it must not make the node
//! panic, or leave a directory that cannot be recovered. A node that has not stopped must still be able to lead and
//! write afterwards.

use arbitrary::{Result, Unstructured};
use dq_raft::testing::testutil;
use dq_raft::{AppendEntries, EntryKind, HeartbeatSeq, Message};
use dq_vfs::PAGE_SIZE;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::request::Request;
use dq_wire::{ParamsBuf, Role};

use crate::coverage::Coverage;
use crate::harness::{Harness, PeerResponse, Setup, encoded, exec, hello, opening, probe_response};
use crate::session::corrupt;

pub(crate) mod data;
mod messages;

/// The maximum number of events per input.
const EVENTS_MAX: usize = 300;

/// The maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 8;

/// The number of attempts to get elected and commit a write.
const ROUNDS_MAX: usize = 20;

/// The events that the corpus must cover.
pub const REQUIRED_EVENTS: &[&str] = &[
    "response: files",
    "response: leadership lost",
    "response: not leader",
    "response: result",
    "response: rows",
    "disk: append",
    "disk: install a snapshot",
    "disk: prune",
    "disk: term and vote",
    "disk: truncate",
    "fatal error",
    "leadership transferred",
    "led others",
    "log read back",
    "members probed",
    "restart",
    "sent: entries",
    "sent: entries refused",
    "sent: entries accepted",
    "sent: heartbeat",
    "sent: TimeoutNow",
    "sent: vote request",
    "sent: vote granted",
    "sent: vote refused",
    "sent: pre-vote request",
    "snapshot arrived",
    "snapshot discarded",
    "snapshot refused",
    "snapshot taken",
];

/// Runs a node against fuzzed peers. Afterwards a restart must recover everything that it made durable.
///
/// # Panics
/// If the node panics or violates a guarantee.
pub fn run(bytes: &[u8]) -> Coverage {
    let mut u = Unstructured::new(bytes);
    let setup = Setup::of(u.arbitrary().unwrap_or_default(), false);
    let mut harness = Harness::start(setup);
    harness.send_from_peer(2, &first_append());
    // A voter without a log accepts nothing for two election timeouts.
    harness.pass(2_000);
    harness.send_from_peer(2, &first_append());
    harness.turn();
    for _ in 0..EVENTS_MAX {
        if u.is_empty() || harness.fatal.is_some() || event(&mut u, &mut harness).is_err() {
            break;
        }
    }
    for id in harness.connections() {
        harness.close(id);
    }
    harness.settle();
    // A leader that hears from no peer fails its pending requests.
    harness.pass(60_000);
    harness.settle();
    if harness.has_unusable_log() {
        harness.check_disk();
        return harness.coverage;
    }
    let again = harness.reopened();
    if harness.fatal.is_none() {
        let status = harness.machine.status();
        assert_eq!(status.connections, 0);
        let found = again.machine.status();
        assert!(
            found.term >= status.term && found.last_index >= status.last_index,
            "the node had {status:?}, but a restart recovers {found:?}"
        );
        check_responds(&mut harness);
        leads_and_writes(&mut harness);
    }
    harness.coverage
}

/// Checks that with cooperative peers the node is elected and commits a write. This is skipped if it is not a voter, or
/// if it has lost its log or moved and must first hear from a leader.
fn leads_and_writes(harness: &mut Harness) {
    let driver = harness.machine.driver();
    let server = driver.configuration().server(1);
    if server.is_none_or(|server| server.role != Role::Voter) || driver.has_lost_log() {
        return;
    }
    for _ in 0..ROUNDS_MAX {
        elect(harness);
        if harness.fatal.is_some() {
            return; // it has committed entries that cannot be applied
        }
        if !harness.machine.status().leading {
            continue;
        }
        let id = harness.connect_to(b"afterwards", &[exec("CREATE TABLE IF NOT EXISTS t (a)")]);
        harness.turn();
        while harness.respond_to_oldest(PeerResponse::Yes) {
            harness.settle();
        }
        let responses = harness.responses(id);
        harness.close(id);
        if responses == [response_type::DB, response_type::RESULT] {
            return;
        }
    }
    let status = harness.machine.status();
    panic!("the node neither stopped nor committed a write: {status:?}");
}

/// Asks for the leader as a client.
fn check_responds(harness: &mut Harness) {
    let id = harness.connect();
    let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
    Request::Leader.encode(&mut bytes);
    harness.send(id, &bytes);
    assert_eq!(harness.responses(id), [1]);
}

/// Returns the first leader's message, which sets up three voters and a database.
fn first_append() -> Message {
    let voters = data::servers(&[Role::Voter; 3]);
    let pages = data::image().len() / PAGE_SIZE;
    Message::AppendEntries(AppendEntries {
        term: 1,
        prev_index: 0,
        prev_term: 0,
        leader_commit: 2,
        entries: vec![
            testutil::entry(1, 1, EntryKind::Change, data::configuration(&voters)),
            testutil::entry(2, 1, EntryKind::Command, data::command(1, pages)),
        ],
        stamp: HeartbeatSeq::default(),
    })
}

fn event(u: &mut Unstructured<'_>, harness: &mut Harness) -> Result<()> {
    let connections = harness.connections();
    let kind = u.int_in_range(0..=27)?;
    if connections.is_empty() || kind == 0 && connections.len() < CONNECTIONS_MAX {
        let peer = match u.int_in_range(0..=7)? {
            0 => u.arbitrary()?,
            _ => u.int_in_range(2..=3)?,
        };
        let id = harness.connect_peer(peer);
        let mut bytes = hello(peer);
        if u.ratio(1, 16)? {
            corrupt(u, &mut bytes)?;
        }
        return send(u, harness, id, &bytes);
    }
    let id = *u.choose(&connections)?;
    match kind {
        0..=9 => {
            let from = u.int_in_range(2..=3)?;
            let id = if u.ratio(3, 4)? {
                harness.connection_of(from).unwrap_or(id)
            } else {
                id
            };
            let (message, data) = messages::message(u, harness, from)?;
            let mut bytes = encoded(&message, data.len() as u64);
            bytes.extend(data);
            if u.ratio(1, 8)? {
                corrupt(u, &mut bytes)?;
            }
            send(u, harness, id, &bytes)?;
        }
        10 => {
            let count = u.int_in_range(0..=64)?.min(u.len());
            let bytes = u.bytes(count)?;
            harness.send(id, bytes);
        }
        11 => harness.close(id),
        12 => harness.end_sending(id),
        13 | 14 => harness.pass(u.int_in_range(0..=3000)?),
        15 => harness.peer(u.int_in_range(1..=3)?, u.arbitrary()?),
        16 => _ = harness.finish_disk(),
        17 => harness.defer_disk = u.arbitrary()?,
        18 => harness.disk_full(u.ratio(1, 4)?),
        19 | 20 => client(u, harness)?,
        21..=23 => {
            for _ in 0..u.int_in_range(1..=4)? {
                if !harness.respond_to_oldest(some_response(u)?) {
                    break;
                }
            }
        }
        24 => elect(harness),
        25 => {
            let alive = u.ratio(3, 4)?;
            harness.respond_to_poll(|id| alive.then(|| probe_response(id, 1)));
        }
        26 if u.ratio(1, 4)? && !harness.has_unusable_log() => harness.restart(),
        26 if u.ratio(1, 3)? => harness.transfer_leadership(),
        26 => harness.snapshot_sent(
            u.int_in_range(1..=3)?,
            *u.choose(&[None, Some(true), Some(false)])?,
        ),
        _ => harness.turn(),
    }
    if u.ratio(1, 2)? {
        harness.turn();
    }
    Ok(())
}

fn some_response(u: &mut Unstructured<'_>) -> Result<PeerResponse> {
    let responses = [
        PeerResponse::Yes,
        PeerResponse::Yes,
        PeerResponse::Yes,
        PeerResponse::YesLikeC,
        PeerResponse::No,
        PeerResponse::Nothing,
    ];
    Ok(*u.choose(&responses)?)
}

/// Lets the election timeout expire and grants the node's vote requests.
fn elect(harness: &mut Harness) {
    harness.sent.clear();
    for _ in 0..8 {
        harness.pass(500);
        while harness.respond_to_oldest(PeerResponse::Yes) {
            harness.finish_disk();
        }
        if harness.machine.status().leading || harness.fatal.is_some() {
            break;
        }
    }
}

/// Connects a client that reads, writes or changes the membership, and may then disconnect.
fn client(u: &mut Unstructured<'_>, harness: &mut Harness) -> Result<()> {
    if harness.connections().len() >= CONNECTIONS_MAX {
        return Ok(());
    }
    let id = harness.connect();
    let name: &[u8] = u.choose(&[&b"d"[..], b"d", b"d", b"e"])?;
    let mut bytes = opening(name);
    let none = ParamsBuf::default();
    for _ in 0..u.int_in_range(1..=4)? {
        let params = none.as_params();
        let server = u.int_in_range(1..=4)?;
        let address = server.to_string().into_bytes();
        let request = match u.int_in_range(0..=11)? {
            0..=4 => Request::ExecSql {
                db: 0,
                sql: u.choose(&[
                    &b"INSERT INTO t (b) VALUES (1)"[..],
                    b"INSERT INTO t (b) VALUES (zeroblob(30000))",
                    b"CREATE TABLE IF NOT EXISTS t (a INTEGER PRIMARY KEY, b)",
                    b"BEGIN; DELETE FROM t",
                    b"COMMIT",
                    b"PRAGMA delete_database",
                ])?,
                params,
            },
            5 | 6 => Request::QuerySql {
                db: 0,
                sql: b"SELECT count(*), max(a) FROM t",
                params,
            },
            7 => Request::Dump { name },
            8 => Request::Add {
                id: server,
                address: &address,
            },
            9 => Request::Assign {
                id: server,
                role: u.int_in_range(0..=3)?,
            },
            10 => Request::Remove { id: server },
            _ => Request::Transfer { id: server },
        };
        request.encode(&mut bytes);
    }
    harness.send(id, &bytes);
    if u.arbitrary()? {
        harness.turn();
        harness.close(id);
    }
    Ok(())
}

fn send(u: &mut Unstructured<'_>, harness: &mut Harness, id: u64, bytes: &[u8]) -> Result<()> {
    let (first, rest) = if u.ratio(1, 4)? {
        bytes.split_at(u.int_in_range(0..=bytes.len())?)
    } else {
        (bytes, &[][..])
    };
    harness.send(id, first);
    if !rest.is_empty() {
        harness.turn();
        harness.send(id, rest);
    }
    Ok(())
}

/// Returns a number that is mostly small, sometimes zero, sometimes huge.
pub(crate) fn number(u: &mut Unstructured<'_>) -> Result<u64> {
    Ok(match u.int_in_range(0..=15)? {
        0 => 0,
        1 => u64::MAX - u.int_in_range(0..=2)?,
        2 => (1 << 62) - u.int_in_range(0..=2)?,
        3 => u.arbitrary()?,
        _ => u.int_in_range(1..=12)?,
    })
}
