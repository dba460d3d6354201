//! Tests of the client against fake servers that fail at critical moments.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dq_client::{
    Cluster, Config, ErrorKind, MemStore, Migration, Outcome, Pool, RetryPolicy, TxMode,
};
use dq_wire::{NodeReport, Request, Response, RowsEncoder, RowsEnd, ValueRef};

use crate::fake::{
    Action, FakeServer, Fixed, LEADERSHIP_LOST, NOT_LEADER, TIMEOUT, config, failure,
    kind_and_outcome, refuse, response, rows, sql,
};

fn pool(server: &FakeServer) -> Pool {
    server.connect(config())
}

/// A server that responds to the first statement with `special`, and to all others with success.
fn once(special: Action) -> FakeServer {
    let mut special = Some(special);
    FakeServer::start(move |request| sql(request).and_then(|_| special.take()))
}

/// A server that reports this leader.
fn follower(id: u64, address: &str) -> FakeServer {
    let address = address.as_bytes();
    let reply = Action::Send(response(&Response::Server { id, address }));
    FakeServer::start(move |request| matches!(request, Request::Leader).then(|| reply.clone()))
}

#[test]
fn lost_write_is_not_retried() {
    let deposed = refuse(LEADERSHIP_LOST, "leadership lost");
    for (special, kind) in [
        (Action::Close, ErrorKind::Io),
        (Action::SendAndClose(vec![1, 2, 3]), ErrorKind::Io),
        (deposed, ErrorKind::LeadershipLost),
    ] {
        let server = once(special);
        let error = pool(&server).execute("INSERT", ()).expect_err("lost");
        assert_eq!(kind_and_outcome(&error), (kind, Outcome::Unknown));
        assert_eq!(server.statements(), ["INSERT"]);
    }
}

#[test]
fn idempotent_write_is_retried() {
    let server = once(Action::Close);
    let pool = server.connect(config().retry(RetryPolicy::default().idempotent()));
    pool.execute("INSERT", ()).expect("the second time");
    assert_eq!(server.statements(), ["INSERT", "INSERT"]);
}

#[test]
fn lost_query_is_retried_only_if_read_only() {
    let server = once(Action::Close);
    let got = pool(&server).query("SELECT n", (), |row| row.get::<i64>(0));
    assert_eq!(got.expect("the second time"), [1]);
    let server = once(Action::Close);
    let got = pool(&server).query("INSERT RETURNING n", (), |row| row.get::<i64>(0));
    assert_eq!(got.expect_err("lost").outcome(), Outcome::Unknown);
    assert_eq!(server.statements().len(), 1);
}

#[test]
fn rejected_statement_is_retried() {
    for (code, message) in [
        (NOT_LEADER, "not leader"),
        (5, "locked"),
        (12, "no database opened"),
    ] {
        let server = once(refuse(code, message));
        pool(&server)
            .execute("INSERT", ())
            .expect("the second time");
        assert_eq!(server.statements(), ["INSERT", "INSERT"], "{code}");
    }
}

#[test]
fn rejected_script_is_not_retried() {
    // The first statement may have committed before the second one failed.
    let server = once(refuse(5, "database is locked"));
    let error = pool(&server)
        .execute("INSERT; INSERT", ())
        .expect_err("refused");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::Busy, Outcome::Unknown)
    );
    assert_eq!(server.statements().len(), 1);
}

#[test]
fn script_is_not_retried_if_a_former_leader_may_have_run_a_part() {
    let server = once(refuse(NOT_LEADER, "not leader"));
    let refused = pool(&server).execute("INSERT; INSERT", ());
    assert_eq!(refused.expect_err("refused").outcome(), Outcome::Unknown);

    let server = once(refuse(12, "no database opened"));
    pool(&server)
        .execute("INSERT; INSERT", ())
        .expect("nothing had run");
}

#[test]
fn migration_outlasts_the_request_timeout() {
    let timeout = Duration::from_secs(1);
    let server = FakeServer::start(move |request| {
        if sql(request)?.starts_with(b"slow") {
            std::thread::sleep(2 * timeout);
        }
        matches!(request, Request::QuerySql { .. }).then(|| Action::Send(rows(&[0], RowsEnd::Done)))
    });
    let pool = server.connect(config().request_timeout(Some(timeout)));
    let (name, sql) = ("1".into(), "slow".into());
    pool.migrate(&[Migration { name, sql }]).expect("applied");
    assert_eq!(server.count("BEGIN IMMEDIATE"), 1);
}

#[test]
fn transaction_retries_only_before_commit() {
    for (at, code, tries) in [
        ("BEGIN IMMEDIATE", 5, 2),
        ("INSERT", 517, 2),
        ("INSERT", 10506, 2),
        ("COMMIT", 10506, 1),
    ] {
        let server = FakeServer::once_at(at, refuse(code, "failed once"));
        let result =
            pool(&server).transaction(RetryPolicy::default(), |tx| tx.execute("INSERT", ()));
        assert_eq!(result.is_ok(), tries == 2, "{at} {code}: {result:?}");
        assert_eq!(server.count("BEGIN IMMEDIATE"), tries, "{at} {code}");
        assert_eq!(server.count("COMMIT"), 1, "{at} {code}");
    }
}

#[test]
fn automatic_rollback_blocks_later_statements() {
    const FULL: u64 = 13;
    let server = FakeServer::at("fill", refuse(FULL, "database or disk is full"));
    let pool = pool(&server);
    let mut connection = pool.get().expect("a connection");
    let mut transaction = connection.begin(TxMode::Deferred).expect("begun");
    transaction.execute("fill", ()).expect_err("full");
    let error = transaction
        .execute("more", ())
        .expect_err("the transaction is gone");
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert_eq!(server.statements(), ["BEGIN", "fill"]);
}

#[test]
fn discovery_dials_the_reported_address() {
    let leader = FakeServer::start(|_| None);
    let by_name = leader.address.replace("127.0.0.1", "localhost");
    let pool = config()
        .connect(Fixed(vec![by_name]), "db")
        .expect("connects");
    assert_eq!(pool.get().expect("a connection").address(), leader.address);
}

#[test]
fn discovery_skips_dead_and_leaderless_members() {
    let leader = FakeServer::start(|_| None);
    let (ignorant, follower) = (follower(0, ""), follower(1, &leader.address));
    let dead = FakeServer::start(|_| Some(Action::Close));
    let addresses = vec![dead.address, ignorant.address, follower.address];
    for probes in [1, 10] {
        let store = Fixed(addresses.clone());
        let pool = config()
            .probes(probes)
            .connect(store, "db")
            .expect("connects");
        assert_eq!(pool.get().expect("a connection").address(), leader.address);
    }
}

#[test]
fn discovery_error_lists_each_member() {
    let ignorant = follower(0, "");
    let dead = FakeServer::start(|_| Some(Action::Close));
    let store = Fixed(vec![ignorant.address.clone(), dead.address.clone()]);
    let error = config()
        .acquire_timeout(Duration::from_millis(500))
        .connect(store, "db")
        .expect_err("nobody leads");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::NoLeader, Outcome::NotDone)
    );
    let said = format!("{}: knows no leader", ignorant.address);
    assert!(error.message().contains(&said), "{error}");
    assert!(error.message().contains(&dead.address), "{error}");

    let error = config()
        .acquire_timeout(Duration::ZERO)
        .connect(MemStore::default(), "db");
    assert_eq!(error.expect_err("no members").kind(), ErrorKind::NoLeader);
}

#[test]
fn exhausted_pool_times_out() {
    let server = FakeServer::start(|_| None);
    // The timeout must also be long enough for the initial connection.
    let config = config().acquire_timeout(Duration::from_secs(1));
    let pool = server.connect(config.pool_size(1));
    let held = pool.get().expect("the only one");
    let error = pool.get().expect_err("none is left");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::Timeout, Outcome::NotDone)
    );
    drop(held);
    pool.get().expect("it is back");
}

#[test]
fn connection_is_discarded_only_with_an_open_transaction() {
    for (sql, fails, connections) in [
        ("UPDATE t SET begin_at = 'savepoint' -- begin", false, 1),
        ("BEGIN; INSERT; COMMIT", false, 1),
        ("BEGIN; INSERT; COMMIT", true, 2),
        ("COMMIT; BEGIN", false, 2),
    ] {
        let server = FakeServer::start(move |request| match request {
            Request::ExecSql { sql, .. } if fails && *sql != b"SELECT" => {
                Some(refuse(19, "NOT NULL constraint failed"))
            }
            _ => None,
        });
        let pool = pool(&server);
        let done = pool.get().expect("a connection").execute(sql, ());
        assert_eq!(done.is_err(), fails, "{sql}");
        pool.execute("SELECT", ()).expect("executed");
        assert_eq!(server.opened(), connections, "{sql}");
    }
}

#[test]
fn rejected_commit_leaves_the_transaction_open() {
    let server = FakeServer::at("COMMIT", refuse(5, "database is locked"));
    let pool = pool(&server);
    let mut connection = pool.get().expect("a connection");
    connection.execute("BEGIN", ()).expect("begun");
    connection.execute("COMMIT", ()).expect_err("refused");
    drop(connection);
    pool.execute("INSERT", ()).expect("another connection");
    assert_eq!(server.opened(), 2);
}

#[test]
fn hung_server_times_out_with_unknown_outcome() {
    let server = once(Action::Hang);
    let pool = server.connect(config().request_timeout(Some(Duration::from_secs(2))));
    let start = Instant::now();
    let error = pool.execute("INSERT", ()).expect_err("no response");
    assert_eq!(
        kind_and_outcome(&error),
        (ErrorKind::Timeout, Outcome::Unknown)
    );
    assert!(
        start.elapsed() < Duration::from_secs(60),
        "the default applied"
    );
    pool.execute("INSERT", ()).expect("another connection");
}

#[test]
fn malformed_response_only_breaks_the_connection() {
    for nonsense in [
        response(&Response::Empty),
        vec![0xff; 64],
        vec![0; 64],
        rows(&[1], RowsEnd::Done),
        [&[2, 0, 0, 0, 6, 0, 0, 0][..], &[0; 8]].concat(),
    ] {
        let server = once(Action::SendAndClose(nonsense));
        let pool = pool(&server);
        let error = pool
            .execute("INSERT", ())
            .expect_err("no response to EXEC_SQL");
        assert!(
            matches!(error.kind(), ErrorKind::Protocol | ErrorKind::Io),
            "{error:?}"
        );
        assert_eq!(error.outcome(), Outcome::Unknown);
        pool.execute("INSERT", ()).expect("another connection");
    }
}

#[test]
fn query_may_fail_after_its_first_rows() {
    let bytes = [rows(&[1, 2], RowsEnd::Part), failure(1, "integer overflow")].concat();
    let server = once(Action::Send(bytes));
    let pool = pool(&server);
    let mut connection = pool.get().expect("a connection");
    let mut got = connection.query("SELECT n", ()).expect("rows");
    for want in [1, 2] {
        let row = got.next().expect("no failure yet").expect("a row");
        assert_eq!(row.get::<i64>("n").expect("a number"), want);
    }
    assert_eq!(
        got.next().expect_err("the failure").message(),
        "integer overflow"
    );
    assert!(got.next().expect("ended").is_none());
    drop(got);
    connection
        .execute("INSERT", ())
        .expect("the connection is still good");
}

#[test]
fn interrupted_query_keeps_its_connection() {
    let server = FakeServer::at("endless", Action::Send(rows(&[1], RowsEnd::Part)));
    let pool = pool(&server);
    let mut connection = pool.get().expect("a connection");
    let handle = connection.interrupt_handle();
    handle.interrupt().expect("nothing to do");
    let mut got = connection.query("endless", ()).expect("rows");
    assert!(got.next().expect("a row").is_some());
    assert_eq!(server.interrupts(), 0, "an idle session is not interrupted");
    handle.interrupt().expect("sent");
    handle.interrupt().expect("once is enough");
    let error = got.next().expect_err("interrupted");
    assert_eq!(error.sqlite_code(), Some(9));
    drop(got);
    assert!(server.interrupts() > 0);
    let one = connection
        .query_row("SELECT n", (), |row| row.get::<i64>(0))
        .expect("works");
    assert_eq!(one, Some(1));
}

#[test]
fn abandoned_huge_result_closes_the_connection() {
    // C dqlite sends all rows before the response to the INTERRUPT.
    let all = rows(&[7; 4096], RowsEnd::Part).repeat(1000);
    let server = FakeServer::at("SELECT huge", Action::Send(all));
    let pool = pool(&server);
    let mut connection = pool.get().expect("a connection");
    let mut got = connection.query("SELECT huge", ()).expect("rows");
    assert!(got.next().expect("a row").is_some());
    drop(got);
    assert!(connection.is_closed());
    drop(connection);
    pool.execute("INSERT", ()).expect("another connection");
}

#[test]
fn idle_connection_closed_by_server_is_replaced() {
    let done = response(&Response::Result {
        last_insert_id: 1,
        rows_affected: 1,
    });
    let server = FakeServer::at("last words", Action::SendAndClose(done));
    let pool = pool(&server);
    pool.execute("last words", ()).expect("answered");
    // Until the close has arrived, the connection looks usable.
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = pool.execute("INSERT", ()) {
        assert!(Instant::now() < deadline, "the deadline expired: {error}");
    }
}

#[test]
fn idle_connection_to_hung_server_is_replaced() {
    let hangs = Arc::new(AtomicBool::new(false));
    let hangs_once = Arc::clone(&hangs);
    let server = FakeServer::start(move |_| {
        let hangs = hangs_once.swap(false, Ordering::SeqCst);
        hangs.then_some(Action::Hang)
    });
    let config = config().dial_timeout(Duration::from_secs(1));
    let pool = server.connect(config.request_timeout(Some(TIMEOUT)));
    // After a second of idle time, the pool runs a health check.
    std::thread::sleep(Duration::from_millis(1100));
    hangs.store(true, Ordering::SeqCst);
    pool.execute("INSERT", ()).expect("on another connection");
    assert!(!hangs.load(Ordering::SeqCst));
    assert_eq!(server.opened(), 2);
}

#[test]
fn timeouts_accept_duration_max() {
    let server = FakeServer::start(|_| None);
    let config = Config::new()
        .dial_timeout(Duration::MAX)
        .attempt_timeout(Duration::MAX)
        .acquire_timeout(Duration::MAX)
        .request_timeout(Some(Duration::MAX));
    let pool = server.connect(config);
    pool.execute("INSERT", ()).expect("executed");
    let described = pool.cluster().describe(&server.address);
    described.expect("it answers");
}

#[test]
fn status_decodes_across_releases() {
    let mut report = NodeReport::default();
    report.no_leader_because = Some("no majority".to_owned());
    for (columns, want) in [
        // Release 67be88e has the first one only.
        (&[&b"version"[..]][..], NodeReport::default()),
        (&[b"version", b"report"], report.clone()),
        (&[b"version", b"report", b"unknown"], report.clone()),
    ] {
        let bytes = report.write();
        let row = [
            ValueRef::Text(b"0.1.0"),
            ValueRef::Blob(&bytes),
            ValueRef::Integer(7),
        ];
        let mut rows = RowsEncoder::begin(Vec::new(), columns.iter().copied());
        rows.push_row(&row[..columns.len()]);
        let reply = rows.finish(RowsEnd::Done);
        let server = FakeServer::start(move |request| {
            matches!(request, Request::Status).then(|| Action::Send(reply.clone()))
        });
        let cluster = Cluster::new(config(), server.store());
        let status = cluster.status_at(&server.address).expect("a response");
        let status = status.expect("it is not a C dqlite node");
        assert_eq!((&*status.version, status.report), ("0.1.0", want));
    }
}
