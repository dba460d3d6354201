//! The shell never continues with different settings.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use dq_blackbox::assert_contains;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{Sql, lead_again, pool, single};

use super::{ENDLESS, FAMILY, REBUILD};

/// Runs a script whose connection ends between its two parts. Returns its errors.
fn across_restart(server: &mut Server, before: &str, after: &str) -> String {
    let mut shell = dq_server(["sql", "--server", server.address(), "--database", "app"]);
    let shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = shell.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut input = child.stdin.take().expect("piped");
    writeln!(input, ".bail off\n{before}; SELECT 'idle';").expect("it reads");
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    // `before` may print rows of its own.
    let mut lines = (&mut output).lines().map_while(Result::ok);
    assert!(lines.any(|line| line == "idle"), "the shell has ended");
    server.stop().expect("it stops");
    lead_again(server);
    writeln!(input, "{after};").expect("it reads");
    drop(input);
    let ended = child.wait_with_output().expect("it ends");
    assert_eq!(ended.status.success(), ended.stderr.is_empty());
    String::from_utf8(ended.stderr).expect("text")
}

#[test]
fn reconnect_restores_settings_or_stops() {
    let mut server = single(&[]);
    pool([&server], "app").run(FAMILY);
    // The second PRAGMA has no effect, and must have none afterwards either.
    let settings = "PRAGMA foreign_keys = OFF; BEGIN; PRAGMA foreign_keys = ON; COMMIT";
    assert_eq!(across_restart(&mut server, settings, REBUILD), "");
    let twice = "DELETE FROM c; DELETE FROM c";
    for (before, after, reason) in [
        ("CREATE TABLE temp.c (p)", twice, "temporary tables"),
        (
            "PRAGMA max_page_count = 999",
            twice,
            "PRAGMA max_page_count",
        ),
        (
            "INSERT INTO p VALUES (2)",
            "DELETE FROM c WHERE p > last_insert_rowid()",
            "last_insert_rowid()",
        ),
        (
            "INSERT INTO p VALUES (3)",
            "INSERT OR IGNORE INTO p VALUES (3); DELETE FROM c WHERE p > \"last_insert_rowid\"/**/()",
            "last_insert_rowid()",
        ),
        (
            "UPDATE c SET p = p",
            "UPDATE c SET p = p; DELETE FROM c WHERE total_changes() = 1",
            "total_changes()",
        ),
    ] {
        let said = across_restart(&mut server, before, after);
        assert!(said.contains(reason) && said.lines().count() == 1, "{said}");
    }
    let table = "CREATE TABLE changes (a); INSERT INTO changes (a) VALUES (1)";
    assert_eq!(across_restart(&mut server, "UPDATE c SET p = p", table), "");
    let anew = "INSERT INTO p VALUES (5); DELETE FROM c WHERE p > last_insert_rowid()";
    assert_eq!(
        across_restart(&mut server, "INSERT INTO p VALUES (4)", anew),
        ""
    );
    assert_eq!(pool([&server], "app").number("SELECT count(*) FROM c"), 1);
}

#[test]
fn batched_statements_run_once() {
    let server = single(&[]);
    let script = "CREATE TABLE p (id INTEGER PRIMARY KEY, name UNIQUE); CREATE TABLE c (id INTEGER PRIMARY KEY, p);
        INSERT INTO p VALUES (7, 'x'); BEGIN;
        INSERT INTO c VALUES (100, last_insert_rowid());
        INSERT INTO p (name) VALUES ('x');
        COMMIT; BEGIN; DELETE FROM c WHERE 0;
        INSERT OR ROLLBACK INTO p VALUES (7, 'y');
        DELETE FROM c; DELETE FROM p;
        ROLLBACK; SELECT p FROM c;\n";
    let mut shell = dq_server(["sql", "--server", server.address(), "--database", "app"]);
    let (_, printed, said) = shell.args([".bail off", script]).streams();
    assert_eq!(printed, "7\n", "{said}");
    assert_contains!(
        said,
        "-c:4: UNIQUE",
        "-c:6: UNIQUE",
        "-c:7: an earlier error"
    );
}

#[test]
fn script_continues_after_a_transaction_that_the_node_has_aborted() {
    let server = single(&["--statement-timeout", "1000"]);
    pool([&server], "app").run("CREATE VIRTUAL TABLE t USING rtree (id, west, east)");
    for rest in ["", "INSERT INTO t VALUES (2, 0, 0);"] {
        // An interrupted query aborts a transaction that has written to an R-tree.
        let script = format!(
            "BEGIN; INSERT INTO t VALUES (1, 0, 0); SELECT ({ENDLESS}); {rest} COMMIT; SELECT count(*) FROM t"
        );
        let mut shell = dq_server(["sql", "--server", server.address(), "--database", "app"]);
        let (_, printed, said) = shell.args([".bail off", &script]).streams();
        assert_eq!(printed, "0\n", "{said}");
        assert!(said.ends_with("the transaction was lost\n"), "{said}");
    }
}
