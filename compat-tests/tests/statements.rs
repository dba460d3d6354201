//! `dq-server statements`: an operator finds and ends what holds a cluster up.

use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use compat_tests::http::get;
use compat_tests::kit::{self, Sql, wait_for};
use compat_tests::needs;
use compat_tests::program::{Run, dq_server};
use compat_tests::servers::{Kind, Options, Server, free_address};
use dq_client::{Connection, Error};

const DEADLINE: Duration = Duration::from_secs(20);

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
    let mut id = String::new();
    wait_for(DEADLINE, words[0], || {
        let list = list(server, &[]);
        let line = (list.lines()).find(|line| words.iter().all(|word| line.contains(word)));
        id = line
            .and_then(|line| line.split(' ').next())
            .unwrap_or_default()
            .to_owned();
        !id.is_empty()
    });
    id
}

fn end(server: &Server, id: &str) -> (bool, String) {
    dq_server(["statements", "end", id, "--server", server.address()]).outcome()
}

fn error(statement: ScopedJoinHandle<'_, Result<(), Error>>) -> Error {
    let ended = statement.join().expect("no panic");
    ended.expect_err("an operator has ended it")
}

#[test]
fn statements_are_listed_and_ended() {
    needs!(Kind::Ours);
    let http = free_address().expect("a port");
    let options = Options {
        busy_timeout_ms: Some(600_000),
        ..Options::quick(1).with(&["--http", &http])
    };
    let server = kit::start(Kind::Ours, options);
    let pool = kit::pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    assert!(list(&server, &[]).starts_with("No client has"));

    let mut holder = pool.get().expect("a connection");
    let must = |connection: &mut Connection, sql: &str| {
        connection.execute(sql, ()).map(drop).expect("it succeeds");
    };
    must(&mut holder, "BEGIN IMMEDIATE");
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
            assert!(end(&server, &id).0);
            let error = error(statement);
            assert_eq!(error.sqlite_code(), Some(9), "{error}");
            assert!(
                error.to_string().contains("ended by an operator"),
                "{error}"
            );
            let (succeeds, text) = end(&server, &id);
            assert!(
                !succeeds && text.contains("no statement any more"),
                "{text}"
            );
        }
        assert!(end(&server, &held).0);
    });
    assert!(holder.execute("COMMIT", ()).is_err(), "it was disconnected");
    must(
        &mut pool.get().expect("a connection"),
        "INSERT INTO t VALUES (2)",
    );
    assert_eq!(pool.number("SELECT sum(a) FROM t"), 2);
}
