//! Greedy clients beside an ordinary one, whose small reads and writes are answered: with one and with forty of them, at its
//! own address and at another one, over the wire and over HTTP.

use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use compat_tests::hostile::{Wire, exec, query};
use compat_tests::http::{get, post, request};
use compat_tests::kit::{pool, start, wait_for};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server, free_address};
use dq_wire::header::response_type::{RESULT, ROWS};

/// A deadline for machines under load, not a goal.
const PATIENCE: Duration = Duration::from_secs(10);

const ENDLESS: &str =
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";

const HERE: Ipv4Addr = Ipv4Addr::LOCALHOST;
const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

fn connect(server: &Server, from: Ipv4Addr) -> Wire {
    let mut wire = Wire::connect_from(server, from).expect("connects");
    wire.shake_hands().expect("opens");
    wire
}

/// Makes small requests on connections that are open already, and on new ones.
fn check_served(server: &Server, http: &str, ordinary: &mut Wire) {
    let mut new = connect(server, HERE);
    for wire in [ordinary, &mut new] {
        wire.set_patience(PATIENCE).expect("it is not zero");
        for _ in 0..5 {
            wire.expect(&query(b"SELECT a FROM t WHERE rowid = 1"), ROWS);
            wire.expect(&exec(b"INSERT INTO t VALUES (1)"), RESULT);
        }
    }
    let read = get(http, "/db/query?db=hostile.db&q=SELECT+1");
    assert_eq!(read.status, 200, "{}", read.body);
    let written = post(
        http,
        "/db/execute",
        r#"["CREATE TABLE IF NOT EXISTS t (a)"]"#,
    );
    assert!(!written.body.contains("error"), "{}", written.body);
    assert_eq!(get(http, "/readyz").status, 200);
}

#[test]
fn an_ordinary_client_is_served_beside_greedy_ones() {
    needs!(Kind::Ours);
    let http = free_address().expect("a port");
    let server = start(Kind::Ours, Options::quick(1).with(&["--http", &http]));
    let mut ordinary = connect(&server, HERE);
    ordinary.expect(&exec(b"CREATE TABLE t (a)"), RESULT);
    ordinary.expect(&exec(b"INSERT INTO t VALUES (1)"), RESULT);
    for count in [1, 40] {
        for address in [HERE, ELSEWHERE] {
            let greedy = (0..count).map(|_| {
                let mut wire = connect(&server, address);
                wire.send(&query(ENDLESS.as_bytes())).expect("sent");
                wire
            });
            let _greedy: Vec<Wire> = greedy.collect();
            check_served(&server, &http, &mut ordinary);
        }
        let path = format!(
            "/db/query?q={}",
            ENDLESS.replace('+', "%2B").replace(' ', "+")
        );
        let greedy = (0..count).map(|_| {
            let mut stream = TcpStream::connect(&http).expect("it listens");
            let text = request("GET", &path, &[&format!("Host: {http}")], "");
            stream.write_all(text.as_bytes()).expect("sent");
            stream
        });
        let _greedy: Vec<TcpStream> = greedy.collect();
        check_served(&server, &http, &mut ordinary);
    }
}

#[test]
fn writes_over_http_that_wait_for_one_database_leave_places_for_another() {
    needs!(Kind::Ours);
    let http = free_address().expect("a port");
    let arguments = ["--http", &http, "--busy-timeout-ms", "600000"];
    let server = start(Kind::Ours, Options::quick(1).with(&arguments));
    let (locked, other) = (
        "/db/execute?db=hostile.db",
        "/db/execute?db=other&timeout=10s",
    );
    for path in [locked, other] {
        post(&http, path, r#"["CREATE TABLE t (a)"]"#);
    }
    let mut holder = connect(&server, HERE);
    holder.expect(&exec(b"BEGIN IMMEDIATE"), RESULT);
    let insert = r#"["INSERT INTO t VALUES (1)"]"#;
    let waiting = (0..40).map(|_| {
        let mut stream = TcpStream::connect(&http).expect("it listens");
        let text = request(
            "POST",
            locked,
            &[&format!("Host: {http}"), "Content-Type: application/json"],
            insert,
        );
        stream.write_all(text.as_bytes()).expect("sent");
        stream
    });
    let _waiting: Vec<TcpStream> = waiting.collect();
    wait_for(PATIENCE, "they have their whole share", || {
        get(&http, "/metrics")
            .body
            .contains("dq_waiting{for=\"write\"} 24")
    });
    let written = post(&http, other, insert).body;
    assert!(written.contains("\"rows_affected\":1"), "{written}");
}

#[test]
fn writes_over_http_that_wait_for_many_databases_leave_places_for_another() {
    needs!(Kind::Ours);
    let http = free_address().expect("a port");
    let arguments = ["--http", &http, "--busy-timeout-ms", "600000"];
    let server = start(Kind::Ours, Options::quick(1).with(&arguments));
    let create = r#"["CREATE TABLE t (a)"]"#;
    let mut held = Vec::new();
    for name in ["a", "b"] {
        let mut holder = pool([&server], name).get().expect("a connection");
        holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
        let path = format!("/db/execute?db={name}");
        let text = request("POST", &path, &["Content-Type: application/json"], create);
        let waiting = (0..20).map(|_| {
            let mut stream = TcpStream::connect(&http).expect("it listens");
            stream.write_all(text.as_bytes()).expect("sent");
            stream
        });
        held.push((holder, waiting.collect::<Vec<_>>()));
    }
    wait_for(PATIENCE, "all are at the leader", || {
        let metrics = get(&http, "/metrics").body;
        metrics.contains("dq_waiting{for=\"write\"} 40")
    });
    let written = post(&http, "/db/execute?db=other&timeout=10s", create).body;
    assert!(!written.contains("error"), "{written}");
}
