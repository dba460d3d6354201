//! `dq-server statements`: an operator finds and cancels the statements that block a cluster.

use std::process::Command;
use std::thread;

use dq_blackbox::assert_contains;
use dq_blackbox::http::{get, start_with};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, fails_with, retry};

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
