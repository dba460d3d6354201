//! Statements that take very long, even within a single step of SQLite's virtual machine, where they cannot be
//! interrupted: other clients are served meanwhile, and the node can stop.

use std::net::Ipv4Addr;
use std::time::Duration;

use dq_blackbox::assert_contains;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{self, Sql, single};
use dq_blackbox::vitals::serves;
use dq_blackbox::wire::{DATABASE, HANDSHAKE, Wire, encoded, exec, open, query};
use dq_wire::Request;
use dq_wire::header::response_type::DB;

/// A statement that never ends, in many steps.
const ENDLESS: &str =
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";

/// Returns queries that take minutes or more, all but the last in a single call of a function, which cannot be interrupted.
fn queries() -> [String; 4] {
    let pattern = |one: char| format!("replace(hex(zeroblob(20000)), '00', '0{one}')");
    let (like, glob) = (pattern('_'), pattern('?'));
    let last = vec!["'$[#-1]'"; 999].join(", ");
    [
        format!(
            "SELECT json_extract('[' || replace(hex(zeroblob(10000000)), '00', '0,') || '0]', {last})"
        ),
        format!("SELECT hex(zeroblob(2000000)) LIKE '%' || {like} || '1%'"),
        format!("SELECT hex(zeroblob(2000000)) GLOB '*' || {glob} || '1*'"),
        ENDLESS.to_owned(),
    ]
}

fn has_responded(wire: &Wire) -> bool {
    let moment = Duration::from_millis(1);
    wire.set_timeout(moment).expect("it is not zero");
    wire.is_readable()
}

#[test]
fn endless_statements_block_neither_clients_nor_shutdown() {
    for sql in queries() {
        let mut server = single(&[]);
        let mut busy = Wire::open(&server).expect("opens");
        busy.send(&query(&sql)).expect("sent");
        for _ in 0..3 {
            serves(&server).unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
        assert!(!has_responded(&busy), "{sql} is not long enough");
        server
            .stop()
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
        server.start_again().expect("starts again");
        serves(&server).expect("serves");
    }
}

#[test]
fn endless_triggers_in_a_transaction_block_their_database_only() {
    let mut server = single(&[]);
    let mut busy = Wire::open(&server).expect("opens");
    for sql in [
        "CREATE TABLE r (a)",
        "CREATE TRIGGER twice AFTER INSERT ON r WHEN new.a < 60 BEGIN \
            INSERT INTO r VALUES (new.a + 1); INSERT INTO r VALUES (new.a + 1); \
            DELETE FROM r; END",
        "PRAGMA recursive_triggers = ON",
        "BEGIN",
    ] {
        busy.exec(sql);
    }
    busy.send(&exec("INSERT INTO r VALUES (0)")).expect("sent");
    let mut reader = Wire::open(&server).expect("opens");
    reader.query("SELECT count(*) FROM r");
    assert!(!has_responded(&busy), "it is not long enough");
    server.stop().expect("ends with status 0");
}

#[test]
fn endless_readers_leave_workers_for_other_clients() {
    let server = single(&[]);
    let mut writer = Wire::open(&server).expect("opens");
    writer.exec("CREATE TABLE t (a)");
    let mut readers: Vec<Wire> = (0..200)
        .map(|_| Wire::open(&server).expect("opens"))
        .collect();
    for reader in &mut readers {
        reader.send(&query(ENDLESS)).expect("sent");
    }
    // Even more of them than can run at once do not delay short statements from the same address.
    serves(&server).expect("serves");
    // Longer than the event loop allows.
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 50000)";
    let insert = format!("INSERT INTO t {long} SELECT n FROM c");
    writer.exec(&insert);
    let mut other = Wire::connect_from(&server, Ipv4Addr::new(127, 0, 0, 2)).expect("connects");
    other.shake_hands().expect("opens");
    let select = format!("{long} SELECT count(*) FROM c");
    other.query(&select);
}

#[test]
fn timeout_error_names_the_timeout() {
    let server = single(&["--statement-timeout", "300"]);
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a)");
    let endless = format!("INSERT INTO t VALUES (1), (({ENDLESS}))");
    for request in [query(ENDLESS), exec(&endless)] {
        let (code, text) = wire.refusal(&request);
        assert_eq!(code, 9, "{text}");
        assert_contains!(text, "statement timeout of 300 ms");
    }
    let response = wire.query("SELECT count(*) FROM t");
    assert_eq!(response.body[32..40], 0u64.to_le_bytes(), "{response:?}");
}

#[test]
fn timeout_leaves_a_transaction_that_can_be_rolled_back() {
    roll_back_after_timeouts(b"volatile", 9);
}

/// The Python driver, which names no VFS, would take code 9 for a rollback.
#[test]
fn timeout_has_another_code_in_a_python_transaction() {
    roll_back_after_timeouts(b"", 1);
}

/// Returns the code of a failure, which a client without a VFS name may find only in the message.
pub(crate) fn real_code((code, message): (u64, String)) -> u64 {
    let real = || {
        message
            .strip_suffix(')')?
            .rsplit_once(" (code ")?
            .1
            .parse()
            .ok()
    };
    real().filter(|_| code == 1).unwrap_or(code)
}

fn roll_back_after_timeouts(vfs: &[u8], code: u64) {
    let server = single(&["--statement-timeout", "300"]);
    let mut other = Wire::open(&server).expect("opens");
    other.exec("CREATE TABLE plain (id, west, east); CREATE VIRTUAL TABLE tree USING rtree (id, west, east)");
    let mut wire = Wire::connect(&server).expect("connects");
    wire.send(&HANDSHAKE).expect("sent");
    let (name, flags) = (DATABASE, 0);
    wire.expect(&encoded(&Request::Open { name, flags, vfs }), DB);
    for (table, end) in [
        ("plain", "ROLLBACK"),
        ("tree", "ROLLBACK"),
        ("tree", "COMMIT"),
    ] {
        wire.exec(format!("BEGIN; INSERT INTO {table} VALUES (1, 2, 3)"));
        assert_eq!(wire.refusal(&query(ENDLESS)).0, code);
        if table == "tree" {
            // SQLite cannot continue a transaction that has written to an R-tree. The rest of it must not commit.
            assert_eq!(
                real_code(wire.refusal(&exec("INSERT INTO tree VALUES (1, 2, 3)"))),
                516
            );
        }
        if end == "COMMIT" {
            assert_eq!(wire.refusal(&exec(end)).0, 516);
        } else {
            wire.exec(end);
        }
        // The key of the R-tree is free, and so is the write lock.
        for wire in [&mut other, &mut wire] {
            wire.exec(format!(
                "BEGIN; INSERT INTO {table} VALUES (1, 2, 3); DELETE FROM {table}; COMMIT"
            ));
        }
    }
}

#[test]
fn session_recovers_from_an_aborted_transaction() {
    let server = single(&["--statement-timeout", "300"]);
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a)");
    // As the error advises, and as a driver does that takes the transaction for ended.
    for next in [
        "ROLLBACK; INSERT INTO t VALUES (1)",
        "BEGIN; INSERT INTO t VALUES (1); COMMIT",
        "BEGIN IMMEDIATE; INSERT INTO t VALUES (1); COMMIT",
    ] {
        wire.exec("SAVEPOINT s; INSERT INTO t VALUES (100)");
        let (_, message) = wire.refusal(&exec(format!("INSERT INTO t {ENDLESS}")));
        assert_contains!(message, "statement timeout", "end it with ROLLBACK");
        // A pool's ping succeeds, and changes nothing.
        wire.query("SELECT 1");
        assert_eq!(real_code(wire.refusal(&query("SELECT 1 FROM t"))), 516);
        for sql in ["ROLLBACK TO s", "RELEASE s", "INSERT INTO t VALUES (100)"] {
            assert_eq!(real_code(wire.refusal(&exec(sql))), 516, "{sql}");
        }
        wire.exec(next);
    }
    let pool = testutil::pool([&server], "hostile.db");
    assert_eq!(pool.number("SELECT sum(a) FROM t"), 3);
}

#[test]
fn full_database_aborts_the_whole_transaction() {
    let server = single(&[]);
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)");
    wire.exec("BEGIN IMMEDIATE; CREATE TABLE copy (a NOT NULL)");
    wire.query("PRAGMA max_page_count = 10");
    // The constraint gives this statement a journal, so SQLite would undo nothing else.
    let (_, message) = wire.refusal(&exec("INSERT INTO copy SELECT randomblob(100000) FROM t"));
    assert_contains!(message, "end it with ROLLBACK (code 13)");
    for sql in ["DROP TABLE t", "COMMIT"] {
        assert_eq!(real_code(wire.refusal(&exec(sql))), 516, "{sql}");
    }
    let pool = testutil::pool([&server], "hostile.db");
    assert_eq!(pool.number("SELECT count(*) FROM t, sqlite_schema"), 2);
}

#[test]
fn long_temp_write_leaves_the_write_lock_free() {
    let server = single(&[]);
    let mut busy = Wire::open(&server).expect("opens");
    busy.send(&exec(format!("CREATE TEMP TABLE t AS {ENDLESS}")))
        .expect("sent");
    for _ in 0..3 {
        serves(&server).expect("reads and writes");
    }
    assert!(!has_responded(&busy), "it is not long enough");
}

/// Returns the nice value and the CPU time in ticks of each of the server's threads.
fn threads(server: &Server) -> impl Iterator<Item = (i64, i64)> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid().expect("it runs")));
    threads.expect("it runs").filter_map(|thread| {
        let stat = std::fs::read_to_string(thread.ok()?.path().join("stat")).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        Some((fields[16].parse().ok()?, fields[11].parse().ok()?))
    })
}

fn busiest_thread(server: &Server) -> (i64, i64) {
    threads(server)
        .max_by_key(|(_, ticks)| *ticks)
        .expect("a thread")
}

#[test]
fn priority_drops_for_crowded_reads_but_not_lock_holders() {
    let padding = "x".repeat(70_000);
    for (request, is_lowered) in [
        (query(ENDLESS), true),
        (exec(format!("CREATE TABLE t AS {ENDLESS}")), false),
        // A statement this long starts on a worker.
        (
            exec(format!("CREATE TABLE t AS {ENDLESS} -- {padding}")),
            false,
        ),
        (exec(format!("BEGIN IMMEDIATE; {ENDLESS}")), false),
    ] {
        let server = single(&[]);
        let (usual, _) = busiest_thread(&server);
        let mut busy = Wire::open(&server).expect("opens");
        busy.send(&request).expect("sent");
        testutil::wait_for(testutil::TIMEOUT, "it has run for 300 ms", || {
            busiest_thread(&server).1 >= 30
        });
        assert_eq!(busiest_thread(&server).0, usual, "it is alone");
        let _others = [(); 2].map(|()| {
            let mut other = Wire::open(&server).expect("opens");
            other.send(&query(ENDLESS)).expect("sent");
            other
        });
        let lowered = || threads(&server).filter(|(nice, _)| *nice > usual).count();
        let reads = 2 + usize::from(is_lowered);
        testutil::wait_for(testutil::TIMEOUT, "the reads yield", || lowered() >= reads);
        assert_eq!(busiest_thread(&server).0 > usual, is_lowered);
    }
}

#[test]
fn statement_with_a_comment_or_a_newline_is_known_to_be_long() {
    let server = single(&[]);
    let tasks = format!("/proc/{}/task", server.pid().expect("it runs"));
    let mut wire = Wire::open(&server).expect("opens");
    let long = ENDLESS.replace("FROM c)", "FROM c LIMIT 5000)");
    for sql in [format!("-- name: Count\n{long}"), format!("{long};\n")] {
        // A long statement that is not cached moves the event loop to a new thread on every call.
        let mut threads = std::collections::BTreeSet::new();
        for _ in 0..200 {
            wire.query(&sql);
            let running = std::fs::read_dir(&tasks).expect("it runs").flatten();
            threads.extend(running.map(|thread| thread.file_name()));
        }
        assert!(threads.len() < 100, "{} threads for {sql}", threads.len());
    }
}

#[test]
fn repeated_text_follows_a_replaced_view() {
    let server = single(&[]);
    let [own, other] = [(); 2].map(|()| testutil::pool([&server], "app"));
    for percent in [16, 19, 7] {
        own.run(&format!(
            "DROP VIEW IF EXISTS tax; CREATE VIEW tax AS WITH rates(percent) AS (VALUES ({percent})) SELECT * FROM rates"
        ));
        for pool in [&own, &other].repeat(4) {
            assert_eq!(pool.number("SELECT percent FROM tax"), percent);
        }
    }
}

#[test]
fn memory_budget_does_not_let_the_rest_of_a_transaction_commit() {
    let server = single(&["--client-memory-mib", "16"]);
    // Two long writes with large values take both permits of writers.
    let _hogs = ["one", "two"].map(|database| {
        let mut wire = Wire::connect(&server).expect("connects");
        wire.send(&HANDSHAKE).expect("sent");
        wire.ask(&open(database.as_bytes())).expect("opens");
        let sql = format!("CREATE TABLE t AS SELECT length(v) + ({ENDLESS}) FROM (SELECT randomblob(20000000) AS v LIMIT 1)");
        wire.send(&exec(sql)).expect("sent");
        wire
    });
    // Opened as by the Rust client, whose BEGIN only probes for a transaction.
    let mut wire = Wire::connect(&server).expect("connects");
    let mut opening = HANDSHAKE.to_vec();
    let (name, flags, vfs) = (&b"hostile.db"[..], 0, dq_wire::header::VFS_PLAIN_NULL);
    dq_wire::Request::Open { name, flags, vfs }.encode(&mut opening);
    wire.ask(&opening).expect("opens");
    wire.exec("CREATE TABLE t (a)");
    testutil::wait_for(testutil::TIMEOUT, "both values are allocated", || {
        server.memory_kib("RssAnon").expect("it runs") > 40_000
    });
    wire.exec("BEGIN; INSERT INTO t VALUES (1)");
    let (code, message) = wire.refusal(&query("SELECT length(randomblob(6000000)) FROM t"));
    assert_eq!(code, 7, "{message}");
    assert_contains!(message, "--client-memory-mib");
    assert_contains!(message, "rolled back");
    assert_eq!(wire.refusal(&exec("BEGIN")).0, 1);
    assert_eq!(wire.refusal(&query("EXPLAIN COMMIT")).0, 516);
    assert_eq!(wire.refusal(&exec("INSERT INTO t VALUES (2)")).0, 516);
    wire.exec("ROLLBACK");
    assert_eq!(
        testutil::pool([&server], "hostile.db").number("SELECT count(*) FROM t"),
        0
    );
}
