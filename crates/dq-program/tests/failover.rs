//! The pool, HTTP and the shell when the leader of three nodes goes silent: none of them waits for a timeout.
//!
//! These have a binary of their own, so that the default part of `scripts/test` need not compile all of `program`.

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use dq_blackbox::http::{self, post};
use dq_blackbox::program::dq_server;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{self, TIMEOUT, failure, leader_of, wait_for};
use dq_client::{ErrorKind, Outcome};

#[test]
fn pool_follows_a_new_leader() {
    let (servers, _) = http::start_three();
    let pool = testutil::pool(&servers, "db");
    let mut session = pool.get().expect("a connection");
    session.execute("CREATE TABLE t (n)", ()).expect("created");
    servers[leader_of(&servers)].pause().expect("paused");

    let lost = session.execute("INSERT INTO t VALUES (1)", ());
    assert_eq!(failure(lost), (ErrorKind::NotLeader, Outcome::NotDone));
    (pool.execute("INSERT INTO t VALUES (2)", ())).expect("the new leader");
    assert_eq!(pool.query_one::<i64>("SELECT n FROM t", ()).ok(), Some(2));
}

#[test]
fn http_follows_a_new_leader() {
    let (servers, addresses) = http::start_three();
    let leader = leader_of(&servers);
    let survivor = &addresses[(leader + 1) % 3];
    let execute = |sql: &str| post(survivor, "/db/execute", &format!("[{sql:?}]")).body;
    assert!(!execute("CREATE TABLE t (n)").contains("error"));
    servers[leader].pause().expect("paused");

    let first = execute("INSERT INTO t VALUES (1)");
    assert!(!first.contains("error"), "{first}");
    assert!(!execute("INSERT INTO t VALUES (2)").contains("error"));
    let sum = post(survivor, "/db/query", r#"["SELECT sum(n) FROM t"]"#).body;
    assert!(sum.contains("[[3]]"), "{sum}");
}

/// Types an INSERT into a shell whose leader has been silent for this long. Returns its errors, and the number of rows.
fn insert_after_silence(silence: Duration) -> (String, Option<i64>) {
    let (servers, _) = http::start_three();
    let all: Vec<&str> = servers.iter().map(Server::address).collect();
    let mut command = dq_server(["sql", "--server", &all.join(","), "--database", "db"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = command.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut input = shell.stdin.take().expect("piped");
    writeln!(input, "CREATE TABLE t (n);").expect("typed");
    let pool = testutil::pool(&servers, "db");
    let count = || pool.query_one::<i64>("SELECT count(*) FROM t", ());
    wait_for(TIMEOUT, "the table exists", || count().is_ok());
    servers[leader_of(&servers)].pause().expect("paused");
    std::thread::sleep(silence);

    writeln!(input, "INSERT INTO t VALUES (1);").expect("typed");
    drop(input);
    let errors = shell.wait_with_output().expect("it ends").stderr;
    (String::from_utf8_lossy(&errors).into_owned(), count().ok())
}

#[test]
fn shell_follows_a_new_leader() {
    let written = insert_after_silence(Duration::ZERO);
    assert_eq!(written, (String::new(), Some(1)));
}

#[test]
fn idle_shell_writes_to_the_new_leader() {
    let written = insert_after_silence(Duration::from_secs(2));
    assert_eq!(written, (String::new(), Some(1)));
}
