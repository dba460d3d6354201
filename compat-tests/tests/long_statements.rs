//! Statements that take very long, even within a single step of SQLite's virtual machine, where they cannot be
//! interrupted: other clients are served meanwhile, and the node can stop.

use std::net::Ipv4Addr;
use std::time::Duration;

use compat_tests::hostile::{Wire, exec, query, serves};
use compat_tests::kit::single;
use compat_tests::servers::Kind;
use compat_tests::{assert_contains, needs};

/// A statement that never ends, in many steps.
const ENDLESS: &str =
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";

/// Returns queries that take minutes or more, most of them in a single call of a function. The first one cannot be interrupted.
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

fn is_answered(wire: &Wire) -> bool {
    let moment = Duration::from_millis(1);
    wire.set_patience(moment).expect("it is not zero");
    wire.is_readable()
}

#[test]
fn other_clients_are_served_and_sigterm_ends_the_node() {
    needs!(Kind::Ours);
    for sql in queries() {
        let mut server = single(&[]);
        let mut busy = Wire::open(&server).expect("opens");
        busy.send(&query(&sql)).expect("sent");
        for _ in 0..3 {
            serves(&server).unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
        assert!(!is_answered(&busy), "{sql} is not long enough");
        server
            .stop()
            .unwrap_or_else(|error| panic!("{sql}: {error}"));
        server.start_again().expect("starts again");
        serves(&server).expect("serves");
    }
}

#[test]
fn endless_triggers_in_a_transaction_block_their_database_only() {
    needs!(Kind::Ours);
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
    assert!(!is_answered(&busy), "it is not long enough");
    server.stop().expect("ends with status 0");
}

#[test]
fn endless_readers_leave_workers_for_other_clients() {
    needs!(Kind::Ours);
    let server = single(&[]);
    let mut writer = Wire::open(&server).expect("opens");
    writer.exec("CREATE TABLE t (a)");
    let mut readers: Vec<Wire> = (0..24)
        .map(|_| Wire::open(&server).expect("opens"))
        .collect();
    for reader in &mut readers {
        reader.send(&query(ENDLESS)).expect("sent");
    }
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
fn a_statement_over_the_timeout_fails_with_its_name() {
    needs!(Kind::Ours);
    let server = single(&["--statement-timeout", "300"]);
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a)");
    let endless = format!("INSERT INTO t VALUES (1), (({ENDLESS}))");
    let [_, like, glob, count] = queries().map(query);
    for request in [like, glob, count, exec(&endless)] {
        let (code, text) = wire.refusal(&request);
        assert_eq!(code, 9, "{text}");
        assert_contains!(text, "statement timeout of 300 ms");
    }
    let answer = wire.query("SELECT count(*) FROM t");
    assert_eq!(answer.body[32..40], 0u64.to_le_bytes(), "{answer:?}");
}
