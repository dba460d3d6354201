//! Every request, from every kind of client, on the leader and on followers.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, fails_with, retry, wait_for_log};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_blackbox::wire::Frame;
use dq_blackbox::{assert_contains, needs};
use dq_client::{Cluster, Config, ErrorKind, Right, Rights};
use dq_wire::header::{PROTOCOL_V1, SCHEMA_DQ, request_type};
use dq_wire::pages::{LockMode, Notification, PageRequest, VFS_PAGES, VersionId, message_type};
use dq_wire::rights::Restrict;
use dq_wire::{Header, Request, Response};

use super::*;

/// What a request needs, and what a client has, with respect to the database `sales`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Certificate,
    Read,
    Write,
    Admin,
    Node,
}

const CLIENTS: [(&str, Level); 6] = [
    ("outsider", Level::Certificate),
    ("reader", Level::Read),
    ("writer", Level::Write),
    ("admin", Level::Admin),
    ("unstated", Level::Admin),
    ("node3", Level::Node),
];

const SELECT: &str = "SELECT a FROM t";
const INSERT: &str = "INSERT INTO t VALUES (2)";

struct Row {
    message: Vec<u8>,
    needs: Level,
    /// It is sent with `sales` open, and with [`SELECT`] and [`INSERT`] prepared as statements 0 and 1.
    has_session: bool,
}

/// Returns the table. The administrative requests name no member, so they change nothing when they are allowed.
fn table() -> Vec<Row> {
    use Level::{Admin, Certificate, Node, Read, Write};
    use Request as R;

    let (id, address, db) = (99, &b"127.0.0.1:1"[..], 0);
    let without_session = [
        (encoded(&R::Leader), Certificate),
        (encoded(&R::ReadIndex), Certificate),
        (encoded(&R::Client { id }), Certificate),
        (encoded(&R::Cluster { format: 1 }), Certificate),
        (encoded(&R::Databases), Certificate),
        (encoded(&R::Status), Certificate),
        (encoded(&R::Statements), Certificate),
        (encoded(&R::SlowStatements), Certificate),
        (encoded(&R::Describe { format: 0 }), Certificate),
        (encoded(&R::Identity), Certificate),
        (encoded(&R::Interrupt { db: 0 }), Certificate),
        (restrict(Rights::all()), Certificate),
        (open(b"sales", 0), Read),
        (open(b"sales", 1), Read),
        (encoded(&R::Dump { name: b"sales" }), Read),
        (encoded(&R::EndStatement { id: u64::MAX }), Admin),
        (encoded(&R::Add { id: 1, address }), Admin),
        (encoded(&R::Move { id, address }), Admin),
        (encoded(&R::Assign { id, role: 0 }), Admin),
        (encoded(&R::Promote { id }), Admin),
        (encoded(&R::Remove { id }), Admin),
        (encoded(&R::Transfer { id }), Admin),
        (encoded(&R::Handover { id, term: 0 }), Admin),
        (encoded(&R::Weight { weight: 0 }), Admin),
        (encoded(&R::Connect { id, address }), Node),
    ];
    let with_session = [
        (prepare(0, SELECT.as_bytes()), Read),
        (terms(), Read),
        (
            encoded(&R::Query {
                db,
                stmt: 0,
                params: no_params(),
            }),
            Read,
        ),
        (
            encoded(&R::Query {
                db,
                stmt: 1,
                params: no_params(),
            }),
            Write,
        ),
        (
            encoded(&R::Exec {
                db,
                stmt: 1,
                params: no_params(),
            }),
            Write,
        ),
        (encoded(&R::Finalize { db, stmt: 0 }), Read),
        (query(SELECT), Read),
        (query(INSERT), Write),
        (exec("BEGIN; COMMIT"), Read),
        (exec(INSERT), Write),
        (batch(SELECT, true), Read),
        (batch(SELECT, false), Read),
        (batch(INSERT, false), Write),
    ];
    let row = |has_session| {
        move |(message, needs)| Row {
            message,
            needs,
            has_session,
        }
    };
    let rows = without_session.into_iter().map(row(false));
    rows.chain(with_session.into_iter().map(row(true)))
        .collect()
}

/// Returns the table's page requests, which are sent in a page session of `sales`. None of them commits anything.
fn page_table() -> Vec<(Vec<u8>, Level)> {
    let base = VersionId {
        fingerprint: 0,
        page_count: 1,
    };
    let commit = PageRequest::Commit {
        pins: false,
        base,
        page_count: 1,
        total: 0,
        pages: Vec::new(),
        next: None,
        fences: Vec::new(),
    };
    let lock = |mode| PageRequest::Lock {
        mode,
        wait_ms: 0,
        id: None,
        seen: None,
        follower: None,
    };
    let rows = [
        (
            PageRequest::Pin {
                cached: None,
                seen: None,
            },
            Level::Read,
        ),
        (PageRequest::Read { first: 1, count: 1 }, Level::Read),
        (PageRequest::Notify(Notification::Release), Level::Read),
        (lock(LockMode::Plain), Level::Write),
        (lock(LockMode::Pin(None)), Level::Write),
        (lock(LockMode::Upgrade(base)), Level::Write),
        (PageRequest::Write { pages: Vec::new() }, Level::Write),
        (commit, Level::Write),
    ];
    let encoded = rows.into_iter().map(|(request, needs)| {
        let mut message = Vec::new();
        request.encode(&mut message);
        (with_response(message), needs)
    });
    encoded.collect()
}

/// Appends a request to the only message that gets no response.
fn with_response(mut message: Vec<u8>) -> Vec<u8> {
    if message[4..6] == [message_type::NOTIFY, 0] {
        Request::Leader.encode(&mut message);
    }
    message
}

#[test]
fn every_page_request_needs_its_right() {
    let ca = Ca::new();
    for server in &ca.three() {
        for ((name, has), (message, needs)) in CLIENTS
            .into_iter()
            .flat_map(|client| page_table().into_iter().map(move |row| (client, row)))
        {
            retry(TIMEOUT, || {
                let mut wire = Wire::with_tls(&ca.files(name), server).expect("connected");
                let mut ask = |message: &[u8]| failure_of(&mut wire, message).expect("a response");
                let (name, vfs) = (b"sales", VFS_PAGES);
                // A follower only opens a database read-only.
                let opened = [0, 1].map(|flags| ask(&encoded(&Request::Open { name, flags, vfs })));
                let got = ask(&message);
                let is_expected = match got.as_ref().map(|(code, _)| *code) {
                    code if has < Level::Read => {
                        let is_notification = message[4] == message_type::NOTIFY;
                        opened[1] == refused(NO_READ) && (code.is_some() || is_notification)
                    }
                    _ if has < needs => got == refused(NO_WRITE),
                    code => opened.contains(&None) && code != Some(23),
                };
                let kind = message[4];
                (is_expected.then_some(())).ok_or(format!("{has:?}: {kind}: {opened:?} {got:?}"))
            });
        }
    }
}

fn terms() -> Vec<u8> {
    let mut message = Vec::new();
    dq_wire::terms::Terms::default().encode(&mut message);
    message
}

fn restrict(rights: Rights) -> Vec<u8> {
    let (name, mut message) = ("user".to_owned(), Vec::new());
    Restrict { name, rights }.encode(&mut message);
    message
}

/// Checks one cell of the table. An error is worth another attempt, because leadership may move under load.
fn check(row: &Row, mut wire: Wire, has: Level) -> Result<(), String> {
    let mut ask =
        |message: &[u8]| failure_of(&mut wire, message).map_err(|error| error.to_string());
    let mut leads = false;
    if row.has_session {
        // A follower only opens a database read-only.
        leads = ask(&open(b"sales", 0))?.is_none();
        for message in [
            open(b"sales", 1),
            prepare(0, SELECT.as_bytes()),
            prepare(0, INSERT.as_bytes()),
        ] {
            ask(&message)?;
        }
    }
    let got = ask(&row.message)?;
    let code = got.as_ref().map(|(code, _)| *code);
    let is_expected = match row.needs {
        _ if row.has_session && has < Level::Read => matches!(code, Some(12 | 10250)),
        Level::Read if has < row.needs => got == refused(NO_READ),
        Level::Write if has < row.needs => got == refused(NO_WRITE),
        Level::Admin | Level::Node if has < row.needs => got == refused(NO_ADMIN),
        Level::Write if !leads => code == Some(8),
        _ if row.has_session => got.is_none(),
        Level::Admin => code != Some(23),
        _ => matches!(code, None | Some(10250)),
    };
    assert!(
        has >= row.needs || got.is_some(),
        "allowed: {:?}",
        row.message
    );
    is_expected.then_some(()).ok_or(format!("{got:?}"))
}

/// Returns whether a connection stays open after CONNECT, which has no response.
fn is_taken_for_node(row: &Row, mut wire: Wire, timeout: Duration) -> bool {
    wire.set_timeout(timeout).expect("set");
    wire.send(&row.message).expect("sent");
    let read = wire.read(&mut [0]);
    read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

#[test]
fn every_request_needs_its_right() {
    let ca = Ca::new();
    let servers = ca.three();
    for server in &servers {
        for (name, has) in CLIENTS {
            let connect = || Wire::with_tls(&ca.files(name), server).expect("connected");
            for row in table() {
                if row.needs == Level::Node && has >= Level::Admin {
                    let is_node = has == Level::Node;
                    let timeout = if is_node {
                        Duration::from_millis(200)
                    } else {
                        TIMEOUT
                    };
                    assert_eq!(
                        is_taken_for_node(&row, connect(), timeout),
                        is_node,
                        "{name}"
                    );
                    continue;
                }
                retry(TIMEOUT, || {
                    let checked = check(&row, connect(), has);
                    checked.map_err(|got| format!("{name}: {:?}: {got}", row.message))
                });
            }
        }
    }
}

#[test]
fn no_request_passes_without_a_valid_certificate() {
    let ca = Ca::new();
    ca.cert("client revoked --admin").succeeds();
    ca.cert("revoke revoked").succeeds();
    let stranger = Files {
        ca: ca.path("ca.crt"),
        ..Authority::new().issue(&ca.path("stranger"), &["dq"], Flaw::None)
    };
    for server in &ca.three() {
        for row in table() {
            for files in [&ca.files("revoked"), &stranger] {
                let got = Wire::with_tls(files, server)
                    .and_then(|mut wire| failure_of(&mut wire, &row.message));
                assert!(got.is_err(), "{files:?}: {:?}: {got:?}", row.message);
            }
            let mut plain = TcpStream::connect(server.address()).expect("connected");
            let bytes = [&PROTOCOL_V1.to_le_bytes()[..], &row.message].concat();
            plain.write_all(&bytes).expect("sent");
            let frame = Frame::read(plain).expect("a response");
            let message = b"this node takes connections with TLS only";
            assert_eq!(frame.response(), Ok(Response::Failure { code: 1, message }));
        }
    }
}

/// Asks the node itself which types it knows, so that this also covers those that are not variants of [`Request`].
#[test]
fn table_has_every_request_type() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let key = |kind, schema| (kind, schema == SCHEMA_DQ && kind != request_type::CONNECT);
    let messages = table().into_iter().map(|row| row.message);
    let messages = messages.chain(page_table().into_iter().map(|(message, _)| message));
    let headers = messages.map(|message| Header::decode(&message).expect("a header"));
    let mut listed: Vec<_> = headers.map(|it| key(it.kind, it.schema)).collect();
    // It needs a session with an id, so `receipts.rs` checks its right.
    listed.push(key(dq_wire::receipts::RESOLVE, SCHEMA_DQ));

    let connect = || Wire::with_tls(&ca.files("outsider"), &server).expect("connected");
    let mut wire = connect();
    for kind in 0..=u8::MAX {
        for schema in [0, 1, SCHEMA_DQ] {
            let message = [[1, 0, 0, 0, kind, schema, 0, 0], [0; 8]].concat();
            let got = failure_of(&mut wire, &with_response(message));
            let is_unknown = matches!(&got, Ok(Some((_, why))) if why.starts_with("unrecognized"));
            assert!(
                is_unknown != listed.contains(&key(kind, schema)) || is_unknown && schema == 1,
                "type {kind} with schema {schema} is missing from the table: {got:?}"
            );
            if got.is_err() {
                wire = connect();
            }
        }
    }
    // Several of dq's requests are formats of CLUSTER.
    let rows = table();
    for format in 2..=u64::from(u8::MAX) {
        let header = [1, 0, 0, 0, request_type::CLUSTER, SCHEMA_DQ, 0, 0];
        let message = [header, format.to_le_bytes()].concat();
        let got = failure_of(&mut wire, &message);
        let is_unknown = matches!(&got, Ok(Some((1005, _))));
        let is_listed = rows.iter().any(|row| row.message[4..16] == message[4..]);
        assert!(
            is_unknown != is_listed,
            "format {format} is missing from the table: {got:?}"
        );
        if got.is_err() {
            wire = connect();
        }
    }
}

#[test]
fn lists_show_only_readable_databases() {
    let ca = Ca::new();
    ca.cert("client auditor --read *").succeeds();
    let server = ca.single(&[]);
    let _open = ["sales", "other"].map(|database| {
        let mut connection = ca.pool("admin", &server, database).get().expect("open");
        connection.execute("BEGIN", ()).expect("begun");
        connection
    });
    for (name, expected) in [
        ("reader", &["sales"][..]),
        ("outsider", &["other"]),
        ("auditor", &["other", "sales"]),
        ("admin", &["other", "sales"]),
    ] {
        let cluster = ca.cluster(name, &server);
        let databases = cluster.databases().expect("listed");
        let names: Vec<_> = databases.iter().map(|it| &it.name).collect();
        assert_eq!(names, expected, "{name}");

        let statements = cluster.statements_at(server.address()).expect("listed");
        let mut names: Vec<_> = statements.iter().flatten().map(|it| &it.database).collect();
        names.sort();
        assert_eq!(names, expected, "{name}");

        let status = cluster.status_at(server.address()).expect("a status");
        let bytes = databases.iter().map(|it| it.bytes).sum();
        assert_eq!(status.map(|it| it.database_bytes), Some(bytes), "{name}");
    }
    // A refusal does not reveal whether the database exists.
    fails_with(23, ca.cluster("reader", &server).dump("absent"));

    let absent = ca.pool("auditor", &server, "absent");
    assert_eq!(absent.number("SELECT count(*) FROM sqlite_master"), 0);
    fails_with(23, absent.execute("CREATE TABLE t (a)", ()));
    let names = ca.cluster("admin", &server).database_names();
    assert_eq!(names.expect("listed"), [b"other", b"sales"]);
}

#[test]
fn restrict_only_narrows() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let reads = || Rights::none().with(Right::Read(b"sales"));
    let narrowed = ca.config("node1").restrict("bob", reads());
    let pool = |database| {
        narrowed
            .clone()
            .connect_lazy(testutil::store([&server]), database)
    };
    assert_eq!(pool("sales").number(SELECT), 1);
    assert_eq!(
        fails_with(23, pool("sales").execute(INSERT, ())).message(),
        NO_WRITE
    );
    wait_for_log(
        TIMEOUT,
        &server,
        "refused \"bob\" through \"node1\" at 127.0.0.1:",
    );
    fails_with(23, pool("other").query_one::<i64>(SELECT, ()));
    let cluster = Cluster::new(narrowed.clone(), testutil::store([&server]));
    fails_with(23, cluster.remove(99));
    fails_with(23, cluster.dump_from(server.address(), "other"));

    for (name, first) in [("reader", Rights::all()), ("node1", reads())] {
        let mut wire = Wire::with_tls(&ca.files(name), &server).expect("connected");
        for message in [restrict(first), restrict(Rights::all()), open(b"sales", 0)] {
            assert_eq!(failure_of(&mut wire, &message).expect("a response"), None);
        }
        assert_eq!(execute(&mut wire, INSERT), refused(NO_WRITE));
        let late = failure_of(&mut wire, &restrict(Rights::none())).expect("a response");
        assert_eq!(late.map(|(code, _)| code), Some(21));
    }
}

#[test]
#[ignore = "needs C dqlite"]
fn c_leader_fails_restricted_sessions_and_is_reported() {
    needs!(Kind::C);
    let server = testutil::start(Kind::C, Options::default());
    let config = Config::new().restrict("bob", Rights::none().with_read_all());
    let error = config
        .connect(testutil::store([&server]), "sales")
        .expect_err("unsupported");
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    retry(TIMEOUT, || {
        let (_, text) = dq_server(["status", "--server", server.address()]).outcome();
        let is_reported = text.contains("runs C dqlite, which checks no access rights");
        is_reported.then_some(()).ok_or(text)
    });
}

#[test]
fn refusals_are_counted_and_logged_at_a_limited_rate() {
    let ca = Ca::new();
    let metrics = free_address().expect("an address");
    let server: Server = ca.single(&["--metrics", &metrics]);
    let mut wire = open_sales(&ca.files("reader"), &server);
    let took = testutil::time(|| {
        for _ in 0..100 {
            assert_eq!(
                execute(&mut wire, "INSERT INTO t VALUES ('secret')"),
                refused(NO_WRITE)
            );
        }
    });
    assert_contains!(
        dq_blackbox::metrics::text(&metrics),
        "\ndq_access_refusals_total 100\n"
    );
    wait_for_log(TIMEOUT, &server, NO_WRITE);
    let log = server.log();
    let lines = log.matches("refused \"reader\" at 127.0.0.1:").count() as u64;
    assert!((1..=took.as_secs() + 2).contains(&lines), "{log}");
    assert!(!log.contains("secret"), "{log}");
}
