//! Fuzzes the client protocol. Requests arrive in any order, truncated, fragmented or corrupted, on several connections
//! that come and go, while jobs and disk writes are delayed.

use arbitrary::{Result, Unstructured};
use dq_wire::header::PROTOCOL_V1;
use dq_wire::request::Request;
use dq_wire::{ParamsBuf, ValueRef};

use crate::coverage::Coverage;
use crate::harness::{Harness, PeerResponse, Setup, exec, open, opening, probe_response, query};
use crate::{pages, shutdown, sql};

/// The maximum number of events per input.
const EVENTS_MAX: usize = 300;

/// The maximum number of concurrent connections.
pub(crate) const CONNECTIONS_MAX: usize = 8;

/// The number of loop iterations within which a small write and a small read must complete.
const BYSTANDER_TURNS: usize = 4;

/// The number of bytes at the end of an input that choose the events around a shutdown.
const STOP_BYTES: usize = 96;

/// The events that the corpus must cover.
pub const REQUIRED_EVENTS: &[&str] = &[
    "response: SQL error",
    "response: busy",
    "response: database",
    "response: disk full",
    "response: files",
    "response: not found",
    "response: not leader",
    "response: result",
    "response: rows",
    "response: statement",
    "bystander served",
    "connection paused",
    "disk: append",
    "disk: prune",
    "job for a worker",
    "members probed",
    "restart",
    "sent: entries",
    "sent: TimeoutNow",
    "snapshot taken",
    "stopped",
];

/// Runs a session. Afterwards the node must still serve clients, unless it was removed or demoted, and a restart must
/// recover its whole state from disk.
///
/// # Panics
/// If the node panics or violates a guarantee.
pub fn run(bytes: &[u8]) -> Coverage {
    run_after(&[], bytes)
}

/// Like [`run`], but first sends each of these queries from its own client. Their long jobs stay pending, and every
/// other one of those clients disconnects.
///
/// # Panics
/// See [`run`].
pub fn run_after(greedy: &[&str], bytes: &[u8]) -> Coverage {
    run_events(greedy, bytes, event)
}

/// Like [`run`], but a third of the events are those of [`pages`].
///
/// # Panics
/// See [`run`].
pub fn run_with_pages(bytes: &[u8]) -> Coverage {
    run_events(&[], bytes, |u, harness, members, bystander| {
        if u.ratio(2, 3)? {
            return event(u, harness, members, bystander);
        }
        pages::event(u, harness, &bystander.other_connections(harness))
    })
}

fn run_events(
    greedy: &[&str],
    bytes: &[u8],
    event: fn(&mut Unstructured<'_>, &mut Harness, bool, &mut Bystander) -> Result<()>,
) -> Coverage {
    let mut u = Unstructured::new(bytes);
    let choice: u8 = u.arbitrary().unwrap_or_default();
    let mut harness = Harness::start(Setup::of(choice, true));
    // Wait out any lease that the node may have granted.
    harness.pass(10_000);
    if choice & 16 == 0 {
        begin(&mut harness);
    }
    // Half of all sessions end with a graceful shutdown.
    let shutdown = choice & 32 != 0;
    if shutdown {
        shutdown::prepare(&mut harness);
    }
    let members = u.ratio(1, 8).unwrap_or(false);
    let mut bystander = Bystander::default();
    for (number, sql) in greedy.iter().enumerate() {
        begin_greedy(&mut harness, sql, number % 2 == 1);
        bystander.check_served(&mut harness);
    }
    for _ in 0..EVENTS_MAX {
        if u.is_empty() || event(&mut u, &mut harness, members, &mut bystander).is_err() {
            break;
        }
        assert_eq!(harness.fatal, None, "clients have stopped the node");
    }
    bystander.leave(&mut harness);
    if shutdown && !members {
        let last = bytes.len().saturating_sub(STOP_BYTES);
        shutdown::run(&mut Unstructured::new(&bytes[last..]), &mut harness);
        return harness.coverage;
    }
    for id in harness.connections() {
        harness.close(id);
    }
    harness.settle();
    // Membership changes time out if the members do not respond.
    harness.pass(60_000);
    harness.settle();
    let status = harness.machine.status();
    assert_eq!(
        (status.connections, status.client_memory),
        (0, 0),
        "members: {members}"
    );
    // A node that was demoted or removed need not serve clients.
    if members {
        harness.reopened();
    } else {
        check_serves(&mut harness);
        harness.check_restart();
    }
    assert_eq!(harness.fatal, None, "clients have stopped the node");
    harness.coverage
}

/// Picks a connection's database. There are two, so that entries for different databases get applied together.
pub(crate) fn database(id: u64) -> &'static [u8] {
    match id % 3 {
        0 => b"e",
        _ => b"d",
    }
}

/// Opens two connections and creates the tables.
fn begin(harness: &mut Harness) {
    for _ in 0..2 {
        let id = harness.connect();
        let tables = sql::TABLES.map(exec).concat();
        harness.send(id, &[opening(database(id)), tables].concat());
        harness.settle();
        assert_eq!(harness.responses(id), [4, 6, 6]);
    }
}

fn begin_greedy(harness: &mut Harness, sql: &str, leaves: bool) {
    harness.defer_jobs = true;
    let id = harness.connect();
    harness.send(id, &[opening(database(id)), query(sql)].concat());
    if leaves {
        harness.close(id);
    }
}

/// A well-behaved client that only does small writes and reads in its own database.
#[derive(Debug, Default)]
struct Bystander {
    conn: Option<u64>,
}

impl Bystander {
    /// Writes and reads a row, whatever the other clients are in the middle of.
    ///
    /// # Panics
    /// If it has to wait for another client's job, response or request.
    fn check_served(&mut self, harness: &mut Harness) {
        if !harness.machine.status().leading {
            return; // it has just started again
        }
        harness.disk_full(false);
        let mut bytes = Vec::new();
        let mut want = Vec::new();
        let id = self.conn.unwrap_or_else(|| {
            bytes = opening(b"bystander");
            bytes.extend(exec("CREATE TABLE IF NOT EXISTS seen (n)"));
            want.extend([4, 6]);
            harness.connect()
        });
        self.conn = Some(id);
        bytes.extend(exec("INSERT INTO seen VALUES (1)"));
        bytes.extend(query("SELECT * FROM seen ORDER BY rowid DESC LIMIT 1"));
        want.extend([6, 7]);
        harness.send(id, &bytes);
        for _ in 0..BYSTANDER_TURNS {
            while harness.run_job_of(id) || harness.finish_disk() {}
            harness.turn();
        }
        let results = harness.results(id);
        let kinds: Vec<u8> = results.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, want, "the bystander was blocked: {results:?}");
        harness.coverage.note("bystander served");
    }

    fn other_connections(&self, harness: &Harness) -> Vec<u64> {
        let mut connections = harness.connections();
        connections.retain(|id| self.conn != Some(*id));
        connections
    }

    fn leave(self, harness: &mut Harness) {
        if let Some(id) = self.conn {
            harness.close(id);
        }
    }
}

/// Checks that a new client can write and read.
fn check_serves(harness: &mut Harness) {
    let requests = [
        exec("CREATE TABLE alive (n)"),
        exec("INSERT INTO alive VALUES (1)"),
        query("SELECT * FROM alive"),
    ];
    let id = harness.connect_to(b"afterwards", &requests);
    harness.settle();
    assert_eq!(harness.responses(id), [4, 6, 6, 7]);
    harness.close(id);
}

fn event(
    u: &mut Unstructured<'_>,
    harness: &mut Harness,
    members: bool,
    bystander: &mut Bystander,
) -> Result<()> {
    let connections = bystander.other_connections(harness);
    let kind = u.int_in_range(0..=23)?;
    if connections.is_empty() || kind == 0 && connections.len() < CONNECTIONS_MAX {
        return connect(u, harness);
    }
    let id = *u.choose(&connections)?;
    match kind {
        0..=9 => {
            let mut bytes = Vec::new();
            for _ in 0..u.int_in_range(1..=3)? {
                request(u, members, &mut bytes)?;
            }
            if u.ratio(1, 6)? {
                corrupt(u, &mut bytes)?;
            }
            send(u, harness, id, &bytes)?;
        }
        10 => {
            let count = u.int_in_range(0..=64)?.min(u.len());
            let bytes = u.bytes(count)?;
            harness.send(id, bytes);
        }
        11 => {
            // The start of a large request, without its end.
            let words: u32 = u.int_in_range(1..=1 << 15)?;
            let mut bytes = words.to_le_bytes().to_vec();
            bytes.extend([u.int_in_range(0..=20)?, 0, 0, 0]);
            bytes.resize(u.int_in_range(8..=8 * words as usize)?, 0);
            harness.send(id, &bytes);
        }
        12 => harness.close(id),
        13 => harness.end_sending(id),
        14 => harness.read(id, u.arbitrary()?),
        15 => harness.pass(u.int_in_range(0..=3000)?),
        16 => harness.turn(),
        17 => _ = harness.run_job(),
        18 => _ = harness.finish_disk(),
        19 => {
            harness.defer_jobs = u.arbitrary()?;
            harness.defer_disk = u.arbitrary()?;
        }
        20 => harness.disk_full(u.ratio(1, 4)?),
        21 if u.ratio(1, 4)? => {
            harness.restart();
            bystander.conn = None;
        }
        21 if members => harness.transfer_leadership(),
        22 | 23 if members => members_respond(u, harness)?,
        // Only without membership changes, which can add nonexistent voters and leave no leader.
        22 => bystander.check_served(harness),
        _ => harness.turn(),
    }
    if u.ratio(1, 2)? {
        harness.turn();
    }
    Ok(())
}

/// Makes the other members respond to the node, usually positively.
fn members_respond(u: &mut Unstructured<'_>, harness: &mut Harness) -> Result<()> {
    let weight = u.int_in_range(0..=3)?;
    let alive = u.ratio(3, 4)?;
    harness.respond_to_poll(|id| alive.then(|| probe_response(id % 2, weight)));
    for _ in 0..u.int_in_range(1..=4)? {
        let responses = [
            PeerResponse::Yes,
            PeerResponse::Yes,
            PeerResponse::Yes,
            PeerResponse::No,
            PeerResponse::YesLikeC,
            PeerResponse::Nothing,
        ];
        if !harness.respond_to_oldest(*u.choose(&responses)?) {
            break;
        }
    }
    Ok(())
}

/// Opens a connection, usually with a valid handshake.
fn connect(u: &mut Unstructured<'_>, harness: &mut Harness) -> Result<()> {
    let id = harness.connect();
    let is_valid = u.ratio(15, 16)?;
    let word = if is_valid {
        PROTOCOL_V1
    } else {
        u.arbitrary()?
    };
    let mut bytes = word.to_le_bytes().to_vec();
    if u.ratio(7, 8)? {
        bytes.extend(open(database(id)));
    }
    send(u, harness, id, &bytes)
}

/// Sends bytes in several chunks.
pub(crate) fn send(
    u: &mut Unstructured<'_>,
    harness: &mut Harness,
    id: u64,
    bytes: &[u8],
) -> Result<()> {
    let mut rest = bytes;
    for _ in 0..u.int_in_range(0..=3)? {
        let (chunk, later) = rest.split_at(u.int_in_range(0..=rest.len())?);
        harness.send(id, chunk);
        rest = later;
        if u.ratio(1, 4)? {
            harness.turn();
        }
    }
    if !rest.is_empty() && u.ratio(15, 16)? {
        harness.send(id, rest);
    }
    Ok(())
}

/// Corrupts a few bytes, or truncates.
pub(crate) fn corrupt(u: &mut Unstructured<'_>, bytes: &mut Vec<u8>) -> Result<()> {
    for _ in 0..u.int_in_range(1..=3)? {
        if bytes.is_empty() {
            return Ok(());
        }
        let at = u.choose_index(bytes.len())?;
        match u.int_in_range(0..=3)? {
            0 => bytes[at] = u.arbitrary()?,
            1 => bytes[at] ^= 1 << u.int_in_range(0..=7)?,
            2 => bytes.truncate(at),
            _ => bytes.insert(at, u.arbitrary()?),
        }
    }
    Ok(())
}

/// Returns a SQL string: one or more dictionary entries, or arbitrary bytes.
fn text(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    let mut text = u.choose(sql::TEXTS)?.as_bytes().to_vec();
    match u.int_in_range(0..=9)? {
        0 => {
            for _ in 0..u.int_in_range(1..=20)? {
                text.push(b';');
                text.extend(u.choose(sql::TEXTS)?.as_bytes());
            }
        }
        1 => corrupt(u, &mut text)?,
        2 => {
            let count = u.int_in_range(0..=40)?.min(u.len());
            text = u.bytes(count)?.to_vec();
        }
        3 => text.extend(b";SELECT 1".repeat(u.int_in_range(0..=300)?)),
        _ => {}
    }
    text.retain(|&byte| byte != 0);
    Ok(text)
}

fn params(u: &mut Unstructured<'_>) -> Result<ParamsBuf> {
    let blob = vec![7; 3000];
    let mut values = Vec::new();
    if u.ratio(1, 32)? {
        // More parameters than the older tuple format can count.
        values.resize(u.int_in_range(250..=300)?, ValueRef::Integer(3));
    }
    for _ in 0..u.int_in_range(0..=4)? {
        values.push(match u.int_in_range(0..=8)? {
            0 => ValueRef::Integer(u.arbitrary()?),
            1 => ValueRef::Float(u.arbitrary()?),
            2 => ValueRef::Text(b"text"),
            3 => ValueRef::Blob(&blob),
            4 => ValueRef::Null,
            5 => ValueRef::UnixTime(u.arbitrary()?),
            6 => ValueRef::Iso8601(b"2000-01-01 00:00:00"),
            7 => ValueRef::Boolean(u.arbitrary()?),
            _ => ValueRef::Integer(1),
        });
    }
    Ok(ParamsBuf::from_values(&values))
}

/// Appends a whole request.
fn request(u: &mut Unstructured<'_>, members: bool, out: &mut Vec<u8>) -> Result<()> {
    let db = u64::from(u.ratio(1, 30)?);
    let stmt = u.int_in_range(0..=4)?;
    let params = params(u)?;
    let params = params.as_params();
    let text = text(u)?;
    let sql = &text;
    let names: [&[u8]; 6] = [b"d", b"e", b"", b":memory:", b"d-wal", &[b'x'; 600]];
    let server = match u.int_in_range(1..=3)? {
        server if members => server,
        // A sole member rejects changes to itself, and there is no node 0.
        server => server % 2,
    };
    let address = server.to_string().into_bytes();
    let request = match u.int_in_range(0..=20)? {
        0..=3 => Request::ExecSql { db, sql, params },
        4 | 5 => Request::QuerySql { db, sql, params },
        6 | 7 => Request::Prepare {
            schema: u.int_in_range(0..=1)?,
            db,
            sql,
        },
        8 => Request::Exec {
            db: db as u32,
            stmt,
            params,
        },
        9 => Request::Query {
            db: db as u32,
            stmt,
            params,
        },
        10 => Request::Finalize {
            db: db as u32,
            stmt,
        },
        11 => Request::Interrupt { db },
        12 => Request::Open {
            name: u.choose(&names)?,
            flags: u.arbitrary()?,
            vfs: b"",
        },
        13 => Request::Dump {
            name: u.choose(&names)?,
        },
        14 => Request::Cluster {
            format: u.int_in_range(0..=2)?,
        },
        15 => match u.int_in_range(0..=3)? {
            0 => Request::Leader,
            1 => Request::Client { id: 1 },
            2 => Request::Describe { format: db },
            _ => Request::Weight { weight: 3 },
        },
        16 => Request::Add {
            id: server,
            address: &address,
        },
        17 => Request::Assign {
            id: server,
            role: u.int_in_range(0..=3)?,
        },
        18 => Request::Promote { id: server },
        19 => Request::Remove { id: server },
        _ => Request::Transfer { id: server },
    };
    request.encode(out);
    Ok(())
}
