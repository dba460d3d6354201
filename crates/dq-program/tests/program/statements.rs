//! `dq-server statements`: an operator finds and cancels the statements that block a cluster.

use std::process::Command;
use std::thread;

use dq_blackbox::assert_contains;
use dq_blackbox::http::{get, start_with};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, fails_with, retry};
use dq_blackbox::wire::{HANDSHAKE, Wire, encoded};
use dq_wire::Request;
use dq_wire::header::response_type;
use dq_wire::pages::{LockMode, Notification, PageRequest, VFS_PAGES, message_type};

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

fn list(server: &Server, options: &[&str]) -> String {
    let mut list = dq_server(["statements", "--server", server.address()]);
    let (succeeds, text) = list.args(options).outcome();
    assert!(succeeds, "{text}");
    text
}

/// Returns the id of the statement in the listed line with these words, once there is one.
fn id_of(server: &Server, words: [&str; 2]) -> String {
    retry(TIMEOUT, || {
        let list = list(server, &[]);
        let line = (list.lines()).find(|line| words.iter().all(|word| line.contains(word)));
        let id = line.and_then(|line| line.split(' ').next());
        id.filter(|id| !id.is_empty())
            .map(str::to_owned)
            .ok_or(words)
    })
}

fn end(server: &Server, id: &str) -> Command {
    dq_server(["statements", "end", id, "--server", server.address()])
}

#[test]
fn statements_can_be_listed_and_cancelled() {
    let (server, http) = start_with(Options::quick(1).with(&["--busy-timeout-ms", "600000"]));
    let pool = testutil::pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    assert!(list(&server, &[]).starts_with("No client has"));

    let mut holder = pool.get().expect("a connection");
    holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
    thread::scope(|scope| {
        let run = |sql: &'static str| {
            let mut connection = pool.get().expect("a connection");
            scope.spawn(move || connection.query_row(sql, (), |_| Ok(())).map(drop))
        };
        let (reader, writer) = (run(ENDLESS), run("INSERT INTO t VALUES (1) RETURNING a"));
        let held = id_of(&server, ["has a transaction open", "app"]);
        let reads = id_of(&server, ["runs", "count(*) FROM n"]);
        let after = format!("waits to write, after {held}");
        let writes = id_of(&server, [&after, "INSERT INTO t"]);
        let [page, json] = [get(&http, "/page.json").body, list(&server, &["--json"])];
        for text in [page, json] {
            assert!(text.contains(&format!("\"id\":\"{reads}\"")), "{text}");
        }

        for (id, statement) in [(reads, reader), (writes, writer)] {
            end(&server, &id).succeeds();
            let error = fails_with(9, statement.join().expect("no panic"));
            assert_contains!(error, "ended by an operator");
            end(&server, &id).fails_with("no longer running a statement");
        }
        end(&server, &held).succeeds();
    });
    assert!(holder.execute("COMMIT", ()).is_err(), "it was disconnected");
    let insert = "INSERT INTO t VALUES (2)";
    let done = pool.get().expect("a connection").execute(insert, ());
    done.expect("it succeeds");
    assert_eq!(pool.number("SELECT sum(a) FROM t"), 2);
}

fn ages_ms(server: &Server) -> Vec<u128> {
    let statements = testutil::cluster([server]).statements_at(server.address());
    let statements = statements.expect("it responds").expect("it runs dq");
    statements.iter().map(|it| it.age.as_millis()).collect()
}

#[test]
fn forgotten_transactions_show_their_age_and_are_named() {
    // Writers are refused instead of waiting, so none of them is ever 10 s old.
    let (server, http) = start_with(Options::default());
    let pools = ["sql", "pages"].map(|name| testutil::pool([&server], name));
    for pool in &pools {
        pool.run("CREATE TABLE t (a)");
    }
    let mut sql = pools[0].get().expect("a connection");
    sql.execute("BEGIN IMMEDIATE", ()).expect("begun");
    let page_request = |request: PageRequest<'_>| {
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        bytes
    };
    let [mut pages, mut rival] = [(); 2].map(|()| {
        let mut wire = Wire::connect(&server).expect("connects");
        wire.send(&HANDSHAKE).expect("sent");
        let (name, flags, vfs) = (b"pages", 0, VFS_PAGES);
        wire.expect(
            &encoded(&Request::Open { name, flags, vfs }),
            response_type::DB,
        );
        wire
    });
    let lock = page_request(PageRequest::Lock {
        mode: LockMode::Pin(None),
        wait_ms: 0,
        id: None,
        seen: None,
        follower: None,
    });
    pages.expect(&lock, message_type::PAGES);
    assert_eq!(rival.refusal(&lock).0, 5);
    drop(rival);
    fails_with(
        5,
        pools[0]
            .get()
            .expect("a connection")
            .execute("INSERT INTO t VALUES (1)", ()),
    );

    let status = || dq_server(["status", "--server", server.address()]).outcome();
    let headline = || get(&http, "/status?key=headline").body;
    let mut stay_active = || {
        sql.execute("DELETE FROM t", ()).expect("it is open");
        pages
            .send(&page_request(PageRequest::Notify(Notification::Keepalive)))
            .expect("sent");
    };
    testutil::wait_for(TIMEOUT, "the dashboard warns", || {
        stay_active();
        headline().contains(r#""level":"warning""#)
    });
    assert_contains!(headline(), "blocking other writers");
    testutil::wait_for(TIMEOUT, "both are logged", || {
        stay_active();
        server
            .log()
            .matches("have waited 10 s for the client")
            .count()
            == 2
    });
    assert!(matches!(ages_ms(&server)[..], [a, b] if a.min(b) >= 9900));
    let (is_healthy, text) = status();
    assert!(is_healthy, "{text}");
    assert_contains!(text, "- a transaction of 127.0.0.1:");
    for database in ["sql", "pages"] {
        let id = id_of(&server, ["has a transaction open", database]);
        assert_contains!(text, &format!("`dq-server statements end {id}`"));
    }

    end(
        &server,
        &id_of(&server, ["has a transaction open", "pages"]),
    )
    .succeeds();
    sql.execute("COMMIT", ()).expect("it is open");
    let began = std::time::Instant::now();
    sql.execute("BEGIN IMMEDIATE", ()).expect("begun");
    assert!(ages_ms(&server)[0] <= began.elapsed().as_millis() + 5000);
    assert!(!status().1.contains("blocked"));
    testutil::wait_for(TIMEOUT, "the dashboard's warning ends", || {
        headline().contains(r#""level":"ok","text":"Healthy."#)
    });
}

#[test]
fn cancelled_import_does_not_start_again() {
    let (server, dir) = (
        testutil::single(&[]),
        tempfile::tempdir().expect("a directory"),
    );
    let file = dir.path().join("sql");
    std::fs::write(&file, format!("CREATE TABLE t(a); {ENDLESS};")).expect("written");
    let mut import = dq_server(["import", "--database=app", "--server", server.address()]);
    // Without a scratch file, the SQL runs on the leader.
    import.arg(file).env("TMPDIR", dir.path().join("absent"));
    let import = thread::spawn(move || import.outcome());
    end(&server, &id_of(&server, ["runs", "count(*) FROM n"])).succeeds();
    let (succeeds, said) = import.join().expect("no panic");
    assert!(!succeeds);
    assert_contains!(
        said.lines().last().expect("an error"),
        "ended by an operator"
    );
}

#[test]
fn blocked_writers_are_reported_and_a_programs_transaction_is_listed_once() {
    let (server, http) = start_with(Options::default());
    let pool = testutil::pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let client = dq_client::internals::pages::PageClient::new(
        testutil::patient(),
        testutil::store([&server]),
    );
    let (mut reader, mut writer) = client.reader_and_writer("app");
    let version = reader.pin(None).expect("it is pinned").version;
    assert_eq!(
        list(&server, &[]).matches("has a transaction open").count(),
        1
    );
    writer.upgrade(version).expect("it gets the lock");
    assert_eq!(ages_ms(&server).len(), 2);
    assert_eq!(
        list(&server, &[]).matches("has a transaction open").count(),
        1
    );

    let status = |options: &[&str]| {
        dq_server(["status", "--server", server.address()])
            .args(options)
            .ends()
    };
    let blocked = || {
        let metrics = get(&http, "/metrics").body;
        let value = metrics
            .lines()
            .find_map(|it| it.strip_prefix("dq_writers_blocked_seconds "));
        value
            .expect("it is there")
            .parse::<f64>()
            .expect("a number")
    };
    assert_eq!((status(&[]).0, blocked()), (Some(0), 0.0));
    fails_with(
        5,
        pool.get()
            .expect("a connection")
            .execute("INSERT INTO t VALUES (1)", ()),
    );
    testutil::wait_for(TIMEOUT, "the limit", || blocked() > 30.0);
    let (code, text) = status(&[]);
    assert_eq!(
        (code, status(&["--wait", "60"]).0),
        (Some(1), Some(0)),
        "{text}"
    );
    assert_contains!(
        text,
        "Needs attention: an open transaction is blocking other writers"
    );

    end(&server, &id_of(&server, ["has a transaction open", "app"])).succeeds();
    pool.run("INSERT INTO t VALUES (1)");
    assert_eq!((status(&[]).0, blocked()), (Some(0), 0.0));
}
