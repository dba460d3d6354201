//! Long-running readers while all their data is overwritten: the old page versions that MVCC keeps are bounded, the
//! oldest readers are aborted with an error, and no other client is affected.

use crate::long_statements::real_code;
use dq_blackbox::assert_contains;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::single;
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::{DATABASE, Frame, Wire, encoded, exec, query};
use dq_wire::Request;
use dq_wire::header::response_type::{FAILURE, RESULT, ROWS};

const MIB: u64 = 1 << 20;

/// Limit for old pages.
const KEPT: u64 = 16 * MIB;

/// Size of the databases: several times the limit.
const DATA: u64 = 48 * MIB;

/// Memory that an allocator may keep.
const SLACK: u64 = 64 * MIB;

const ALL: &[u8] = b"SELECT a, b FROM t ORDER BY a";

fn server() -> Server {
    let server = single(&["--old-pages-mib=16"]);
    serves(&server).expect("serves");
    server
}

/// Returns the number of rows of 64 KiB.
fn rows() -> u64 {
    DATA / (64 << 10)
}

/// Replaces all rows, in transactions of 2 MiB.
fn rewrite(wire: &mut Wire) {
    for first in (0..rows()).step_by(32) {
        let sql = format!(
            "UPDATE t SET b = randomblob(64000) WHERE a BETWEEN {first} AND {}",
            first + 31
        );
        wire.exec(&sql);
    }
}

/// Reads rows up to their end, or to a failure.
fn read_on(wire: &mut Wire, mut response: Frame) -> Frame {
    while response.is_part() {
        response = wire.response().expect("answered");
    }
    response
}

fn assert_evicted(response: &Frame) {
    let (code, text) = response.failure().expect("a failure");
    assert_contains!(text, "too old");
    assert_eq!(real_code((code, text)), 10);
}

#[test]
fn old_page_limit_aborts_the_oldest_readers() {
    let server = server();
    let mut writer = Wire::open(&server).expect("opens");
    writer.exec("CREATE TABLE t (a INTEGER PRIMARY KEY, b BLOB)");
    let fill = format!(
        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < {}) \
         INSERT INTO t SELECT i, randomblob(64000) FROM n",
        rows()
    );
    writer.exec(&fill);
    rewrite(&mut writer);
    let before = Vitals::of(&server).expect("runs");

    // A stream whose client does not read.
    let mut stream = Wire::open(&server).expect("opens");
    let first = stream.query(ALL);
    assert!(first.is_part());
    // An idle transaction.
    let mut idle = Wire::open(&server).expect("opens");
    idle.exec("BEGIN");
    let counted = idle.query("SELECT count(*), sum(length(b)) FROM t");
    // Another one, whose client never learns of the abort.
    let mut unaware = Wire::open(&server).expect("opens");
    unaware.exec("BEGIN");
    unaware.query("SELECT count(*) FROM t");
    // A stream in a transaction.
    let mut both = Wire::open(&server).expect("opens");
    both.exec("BEGIN");
    let begun = both.query(ALL);
    // A statement on a worker.
    let mut busy = Wire::open(&server).expect("opens");
    let endless = b"SELECT sum(length(x.b) + length(y.b)) FROM t x, t y, t z, t w";
    busy.send(&query(endless)).expect("sent");
    // A dump that is not read.
    let mut dump = Wire::open(&server).expect("opens");
    dump.send(&encoded(&Request::Dump { name: DATABASE }))
        .expect("sent");

    for round in 0..4 {
        rewrite(&mut writer);
        let now = Vitals::of(&server).expect("runs");
        assert!(
            now.rss < before.rss + KEPT + SLACK,
            "round {round}: {before:?} {now:?}"
        );
        serves(&server).expect("serves others");
    }

    assert_evicted(&read_on(&mut stream, first));
    assert_evicted(&read_on(&mut both, begun));
    assert_evicted(&busy.response().expect("answered"));
    assert_evicted(&idle.expect(&query("SELECT count(*) FROM t"), FAILURE));
    assert!(dump.is_hung_up(), "a dump cannot report a failure");
    // Their transactions have ended, their connections have not.
    for wire in [&mut idle, &mut both] {
        for sql in ["DELETE FROM t", "COMMIT"] {
            let (code, text) = wire.refusal(&exec(sql));
            assert_eq!(real_code((code, text.clone())), 516, "{text}");
        }
        let again = wire.query("SELECT count(*), sum(length(b)) FROM t");
        assert_eq!(again, counted, "as many rows of the same size");
    }
    unaware.exec("ROLLBACK");
    for wire in [&mut stream, &mut busy, &mut unaware] {
        let response = wire.query(ALL);
        assert_ne!(read_on(wire, response).header.kind, FAILURE, "all rows");
    }
    drop((stream, idle, unaware, both, busy, dump));
    before.returns(&server, SLACK).expect("nothing remains");
}

#[test]
fn old_page_limit_spares_readers_that_pin_few_pages() {
    let server = server();
    let mut writer = Wire::open(&server).expect("opens");
    for sql in [
        "CREATE TABLE t (a INTEGER PRIMARY KEY, b BLOB)",
        "CREATE TABLE counter (n)",
        "INSERT INTO counter VALUES (0)",
        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 400) \
         INSERT INTO t SELECT i, randomblob(64000) FROM n",
    ] {
        writer.exec(sql);
    }
    let mut stream = Wire::open(&server).expect("opens");
    let first = stream.query(ALL);
    let mut idle = Wire::open(&server).expect("opens");
    idle.exec("BEGIN");
    idle.query("SELECT n FROM counter");
    // One page, changed more often than the limit has pages: only one copy is kept.
    let bump = exec("UPDATE counter SET n = n + 1");
    for _ in 0..(2 * KEPT / 4096) {
        writer.expect(&bump, RESULT);
    }
    let last = read_on(&mut stream, first);
    assert_eq!(last.header.kind, ROWS, "{:?}", last.failure());
    let seen = idle.query("SELECT n FROM counter");
    assert_eq!(seen.body[24..32], 0u64.to_le_bytes(), "{seen:?}");
    idle.exec("COMMIT");
    drop((stream, idle));
    serves(&server).expect("serves");
}
