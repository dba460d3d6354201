//! The fixed limits in docs/REFERENCE.md: each value is taken, and the next one refused with a reason, on a connection that
//! stays usable. Limits with an option are in `dq-fuzz/tests/limits.rs`, those of functions in
//! `dq-vfs/tests/long_steps.rs`.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use compat_tests::hostile::{Wire, query};
use compat_tests::http::{get, post, request, send};
use compat_tests::kit::{self, PATIENCE, Sql};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server, free_address};
use dq_client::{Config, Error, Pool};
use dq_wire::header::response_type::ROWS;
use dq_wire::header::{BODY_SIZE_DEFAULT_MAX, Header};
use dq_wire::{ParamsBuf, Request};

fn ask(pool: &Pool, sql: &str) -> Result<i64, Error> {
    pool.query_one(sql, ())
}

/// Returns a query whose request has a body of this many bytes.
fn query_of(size: u64) -> String {
    let body = |sql: &str| {
        let mut message = Vec::new();
        let params = ParamsBuf::default();
        let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
        Request::QuerySql { db, sql, params }.encode(&mut message);
        (message.len() - Header::SIZE) as u64
    };
    let mut sql = "SELECT 7 -- ".to_owned();
    let left = size.checked_sub(body(&sql)).expect("a large request");
    sql.extend(std::iter::repeat_n('x', left as usize));
    assert_eq!(body(&sql), size);
    sql
}

#[test]
fn each_limit_is_where_the_manual_says() {
    let Some(server) = kit::node(Kind::Ours) else {
        return;
    };
    let pool = kit::pool([&server], "app");
    let mut wire = Wire::open(&server).expect("opens");
    let columns = |count: usize| {
        format!(
            "SELECT count(*) FROM (SELECT {})",
            vec!["7"; count].join(",")
        )
    };
    let like = |length: usize| format!("SELECT 7 WHERE 'x' NOT LIKE '{}'", "y".repeat(length));
    let arguments = |count: usize| format!("SELECT max({})", vec!["7"; count].join(","));
    let terms = |count: usize| format!("SELECT {}", vec!["7"; count].join("+"));
    let compound = |count: usize| vec!["SELECT 7"; count].join(" UNION ");
    for (taken, refused, code, reason) in [
        (
            query_of(BODY_SIZE_DEFAULT_MAX),
            query_of(BODY_SIZE_DEFAULT_MAX + 8),
            18,
            "64 MiB at most",
        ),
        (
            "SELECT length(zeroblob(1000000000))".to_owned(),
            "SELECT length(zeroblob(1000000001))".to_owned(),
            18,
            "too big",
        ),
        (
            "SELECT coalesce(?250000, 7)".to_owned(),
            "SELECT coalesce(?250001, 7)".to_owned(),
            1,
            "variable number",
        ),
        (columns(2000), columns(2001), 1, "too many columns"),
        (like(50_000), like(50_001), 1, "pattern too complex"),
        (arguments(1000), arguments(1001), 1, "too many arguments"),
        (terms(1000), terms(1001), 1, "maximum depth 1000"),
        (compound(500), compound(501), 1, "too many terms"),
    ] {
        let start = &taken[..taken.len().min(60)];
        // Over the wire, where parameters without a value are NULL.
        wire.expect(&query(taken.as_bytes()), ROWS);
        let error = ask(&pool, &refused).expect_err(start);
        assert_eq!(error.sqlite_code(), Some(code), "{start}: {error}");
        assert!(error.to_string().contains(reason), "{start}: {error}");
        assert_eq!(pool.number("SELECT 5"), 5);
    }
    let open = |length: usize| Config::new().connect(kit::store([&server]), &"n".repeat(length));
    assert!(open(504).is_ok());
    let error = open(505).expect_err("too long");
    assert_eq!(error.sqlite_code(), Some(14), "{error}");
    assert!(error.to_string().contains("505 bytes"), "{error}");
}

#[test]
fn connections_are_as_many_as_the_open_files_allow() {
    needs!(Kind::Ours);
    let options = Options {
        open_files_max: Some(64 + 100),
        ..Options::default()
    };
    let server = kit::start(Kind::Ours, options);
    // The connection that has waited for the start may still count.
    let open = || kit::retry(PATIENCE, || Wire::open(&server));
    let mut clients: Vec<Wire> = (0..100).map(|_| open()).collect();
    Wire::open(&server).expect_err("one too many");
    kit::wait_for_log(PATIENCE, &server, "limit of 100 connections reached");
    for client in &mut clients {
        client.expect(&query(b"SELECT 1"), ROWS);
    }
    clients.pop();
    open();
}

fn with_http() -> (Server, String) {
    let http = free_address().expect("a port");
    let server = kit::start(Kind::Ours, Options::quick(1).with(&["--http", &http]));
    (server, http)
}

#[test]
fn requests_and_answers_over_http_have_their_sizes() {
    needs!(Kind::Ours);
    let (_server, http) = with_http();
    let status = |request: String| send(&http, request.as_bytes())[9..12].to_owned();
    let head = |size: usize| {
        let with = |more| {
            request(
                "GET",
                &format!("/db/query?q=SELECT+1{}", "+".repeat(more)),
                &[],
                "",
            )
        };
        with(size - with(0).len())
    };
    assert_eq!(
        [head(64 << 10), head((64 << 10) + 1)].map(status),
        ["200", "431"]
    );

    let json = ["Content-Type: application/json"];
    let body = format!(r#"["SELECT 1"]{}"#, " ".repeat((16 << 20) - 12));
    let taken = request("POST", "/db/query", &json, &body);
    let (announced, _) = taken.split_once('[').expect("a body");
    let refused = announced.replace("16777216", "16777217");
    assert_eq!([taken, refused].map(status), ["200", "413"]);

    let parts = |count: usize| {
        let body = format!(r#"[["SELECT 1"{}]]"#, ",0".repeat(count - 1));
        post(&http, "/db/query", &body).status
    };
    assert_eq!([1_000_000, 1_000_001].map(parts), [200, 400]);

    let is_refused = |size: usize| {
        let answer = get(
            &http,
            &format!("/db/query?q=SELECT+hex(zeroblob({}))", size / 2),
        );
        answer.body.contains("ask for fewer rows")
    };
    assert_eq!([(16 << 20) - 100, 16 << 20].map(is_refused), [false, true]);
}

#[test]
fn streams_over_http_and_their_queries_have_their_numbers() {
    needs!(Kind::Ours);
    let (_server, http) = with_http();
    let mut open = Vec::new();
    let mut watch = |from: u8, queries: usize| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
        let socket = socket.expect("a socket");
        let from = SocketAddr::from((Ipv4Addr::new(127, 0, 0, from), 0));
        socket.bind(&from.into()).expect("on loopback");
        let to: SocketAddr = http.parse().expect("an address");
        socket.connect(&to.into()).expect("it listens");
        let mut stream = TcpStream::from(socket);
        let path = format!("/db/watch?{}", vec!["q=SELECT+1"; queries].join("&"));
        let text = request("GET", &path, &[], "");
        stream.write_all(text.as_bytes()).expect("sent");
        let mut line = String::new();
        BufReader::new(&stream)
            .read_line(&mut line)
            .expect("an answer");
        open.push(stream);
        line[9..12].to_owned()
    };
    assert_eq!([17, 16].map(|queries| watch(1, queries)), ["400", "200"]);
    for (from, more) in [(1, 47), (2, 16)] {
        for _ in 0..more {
            assert_eq!(watch(from, 1), "200");
        }
        assert_eq!(watch(from, 1), "503");
    }
}
