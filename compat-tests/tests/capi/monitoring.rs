//! What an operator can see of a node in an unmodified application.

use std::net::TcpListener;

use dq_blackbox::assert_contains;
use dq_blackbox::http::{get, send};
use dq_blackbox::servers::{Kind, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, wait_for, wait_for_log};
use dq_blackbox::wire::Wire;

use crate::{library, on_library};

fn start(variables: &[(&str, &str)]) -> Server {
    let mut options = on_library(library());
    options.environment.extend(
        variables
            .iter()
            .map(|(name, value)| (name.into(), value.into())),
    );
    testutil::start(Kind::C, options)
}

#[test]
fn metrics_are_served_on_request() {
    let address = free_address().expect("a port");
    let mut server = start(&[("DQ_METRICS_ADDRESS", &address)]);
    wait_for(TIMEOUT, "it listens", || {
        std::net::TcpStream::connect(&address).is_ok()
    });
    assert_eq!(send(&address, &[b'x'; 10_000]), "");
    assert_eq!(get(&address, "/").status, 404);
    assert_contains!(get(&address, "/metrics").body, "\ndq_leading 1\n");
    server.stop().expect("stops");
    assert!(!server.log().contains("LIBDQLITE"), "{}", server.log());
}

#[test]
fn page_deltas_are_written_on_request() {
    for (value, is_on) in [("Yes", true), ("0", false)] {
        let mut server = start(&[("DQ_PAGE_DELTAS", value)]);
        let db = testutil::pool([&server], "app");
        db.run_until_done("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY)");
        db.run_until_done("REPLACE INTO t VALUES (7)");
        server.kill().expect("killed");
        let (_, report) = dq_blackbox::directory::check(&server);
        assert_eq!(report.contains("page deltas: in "), is_on, "{report}");
        server.start_again().expect("it starts");
        let db = testutil::pool([&server], "app");
        assert_eq!(db.number("SELECT id FROM t"), 7);
    }
}

#[test]
fn timeouts_take_units_as_on_a_server() {
    let server = start(&[
        ("DQ_BUSY_TIMEOUT_MS", "1h"),
        ("DQ_IDLE_TRANSACTION_TIMEOUT_MS", "0.1s"),
    ]);
    let mut idle = Wire::open(&server).expect("it opens");
    idle.exec("CREATE TABLE t (a); BEGIN IMMEDIATE");
    // With the defaults, this would get code 5 long before the idle transaction is ended.
    let mut writer = Wire::open(&server).expect("it opens");
    writer.exec("INSERT INTO t VALUES (1)");
    assert!(!server.log().contains("invalid value"), "{}", server.log());
}

#[test]
fn warnings_are_printed_by_default() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("bound").to_string();
    let server = start(&[
        ("DQ_METRICS_ADDRESS", &address),
        ("DQ_BUSY_TIMEOUT_MS", "soon"),
    ]);
    wait_for_log(TIMEOUT, &server, "cannot serve metrics");
    assert_contains!(server.log(), "DQ_BUSY_TIMEOUT_MS=soon");
    assert_eq!(testutil::pool([&server], "app").number("SELECT 1"), 1);
}

#[test]
fn disk_failure_is_reported_even_with_logging_off() {
    let address = free_address().expect("a port");
    let server = start(&[("DQ_METRICS_ADDRESS", &address), ("LIBDQLITE_TRACE", "0")]);
    // These are in the way when the open segment is closed.
    for last in 2..20 {
        let name = format!("{:016}-{last:016}", 2);
        std::fs::create_dir(server.data_dir().join(name)).expect("created");
    }
    let db = testutil::pool_with(testutil::within(2), [&server], "app");
    let write = |table| {
        db.execute(
            &format!("CREATE TABLE t{table} AS SELECT zeroblob(5000000)"),
            (),
        )
    };
    assert!((0..8).any(|table| write(table).is_err()));
    wait_for_log(TIMEOUT, &server, "node 1 has failed and is stopping");
    assert_contains!(server.log(), "Is a directory");
    assert_eq!(get(&address, "/metrics").status, 503);
}
