//! Drives the node into each of its memory limits. The harness checks `Node::usage` against the limits after every
//! step, so most of these tests only need to fill something up.

use std::thread;

use dq_fuzz::shell::{self, MEMORY_MAX, Setup, Shell};
use dq_raft::{AppendEntries, EntryKind, Message, Stamp, kit};
use dq_server::internals::exec::Outcome;
use dq_wire::BARRIER_PAYLOAD;
use dq_wire::header::response_type;

fn query(shell: &mut Shell, id: u64, sql: &str) {
    shell.send(id, &shell::query(sql));
    shell.turn();
}

fn databases(shell: &Shell) -> Vec<String> {
    let names = shell.machine.databases().map(|(name, _)| name);
    names
        .map(|name| String::from_utf8_lossy(name).into_owned())
        .collect()
}

/// Sends `count` barriers after the given index, from node 2 as leader of term 9.
fn barriers(shell: &mut Shell, behind: u64, count: u64) {
    let payload = bytes::Bytes::from_static(&BARRIER_PAYLOAD);
    let barrier = |index| kit::entry(index, 9, EntryKind::Barrier, payload.clone().into());
    let append = AppendEntries {
        term: 9,
        prev_index: behind,
        prev_term: shell.machine.driver().term_at(behind).expect("it is there"),
        leader_commit: behind + count,
        entries: (behind + 1..=behind + count).map(barrier).collect(),
        stamp: Stamp::default(),
    };
    shell.say(2, &Message::AppendEntries(append));
}

#[test]
fn names_of_empty_databases_are_freed_with_their_connections() {
    let mut shell = Shell::start(Setup::of(0, true));
    let writer = shell.client("written");
    shell.exec(writer, "CREATE TABLE t (a)");
    shell.close(writer);
    for number in 0..100 {
        let id = shell.client(&format!("name {number}"));
        query(&mut shell, id, "SELECT * FROM sqlite_schema");
        shell.exec(id, "BEGIN; CREATE TABLE t (a); ROLLBACK");
        assert_eq!(databases(&shell).len(), 2);
        shell.close(id);
    }
    assert_eq!(databases(&shell), ["written"]);
    // The names are also freed when the node loses leadership.
    let _reader = shell.client("read");
    assert_eq!(databases(&shell), ["read", "written"]);
    let last = shell.machine.status().last_index;
    barriers(&mut shell, last, 1);
    assert!(!shell.machine.status().leading);
    assert_eq!(databases(&shell), ["written"]);
}

#[test]
fn a_database_stays_whose_deletion_was_not_committed() {
    let mut shell = Shell::start(Setup::of(0, true));
    let id = shell.client("d");
    shell.write(id, "CREATE TABLE t (a)");
    let before = shell.machine.status().last_index;
    shell.defer_disk = true;
    shell.exec(id, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    assert_eq!(shell.machine.status().last_index, before + 1);
    barriers(&mut shell, before, 1);
    shell.settle();
    assert_eq!(shell.machine.status().applied_index, before + 1);
    assert_eq!(databases(&shell), ["d"]);
    shell.pass(10_000);
    shell.settle();
    assert!(shell.machine.status().leading, "the only voter leads again");
    let id = shell.client("d");
    shell.close(id);
    assert_eq!(databases(&shell), ["d"]);
    let id = shell.client("d");
    shell.write(id, "INSERT INTO t VALUES (1)");
}

#[test]
fn a_client_that_reads_no_answers_is_not_read_either() {
    let mut shell = Shell::start(Setup::of(0, true));
    let id = shell.client("d");
    shell.read(id, false);
    for _ in 0..1000 {
        query(&mut shell, id, "SELECT zeroblob(4000)");
    }
    let answered = shell.answers(id).len();
    assert!((2..100).contains(&answered), "{answered} are answered");
    assert!(shell.machine.status().client_memory < MEMORY_MAX / 2);
    shell.read(id, true);
    let more = shell.answers(id).len();
    assert!(more > answered, "it goes on when the client reads");
}

#[test]
fn of_many_clients_that_do_not_read_the_largest_are_closed() {
    let mut shell = Shell::start(Setup::of(0, true));
    let other = shell.client("d");
    let hoarders: Vec<u64> = (0..40).map(|_| shell.client("d")).collect();
    for id in &hoarders {
        shell.read(*id, false);
        query(&mut shell, *id, "SELECT zeroblob(100000)");
    }
    let left = shell.connections();
    let left = hoarders.iter().filter(|id| left.contains(id)).count();
    assert!((1..40).contains(&left), "{left} are left");
    query(&mut shell, other, "SELECT 1");
    assert_eq!(shell.answers(other), [response_type::ROWS]);
}

#[test]
fn a_client_with_too_many_statements_is_closed_and_others_stay() {
    let mut shell = Shell::start(Setup::of(0, true));
    let other = shell.client("d");
    let hoarder = shell.client("d");
    // A few bytes of SQL, but more than 50 KiB for the parameters.
    let prepare = shell::prepare("SELECT ?999");
    let mut prepared = 0;
    while shell.connections().contains(&hoarder) && prepared < 1000 {
        shell.send(hoarder, &prepare);
        shell.turn();
        prepared += 1;
    }
    assert!((10..40).contains(&prepared), "{prepared} were prepared");
    query(&mut shell, other, "SELECT 1");
    assert_eq!(shell.answers(other), [response_type::ROWS]);
    assert_eq!(shell.machine.levels().sqlite_memory, 0);
}

#[test]
fn readers_over_the_bound_are_ended_even_before_they_run() {
    let mut shell = Shell::start(Setup::of(0, true));
    let (reader, writer) = (shell.client("d"), shell.client("d"));
    let sql = "CREATE TABLE t (a); INSERT INTO t VALUES (randomblob(1500000))";
    shell.exec(writer, sql);
    for _ in 0..3 {
        shell.exec(writer, "INSERT INTO t VALUES (randomblob(1500000))");
    }
    shell.defer_jobs = true;
    // Far longer than the test may take.
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 200000000) \
        SELECT count(*) FROM c, (SELECT a FROM t LIMIT 1)";
    query(&mut shell, reader, long);
    let (id, job) = shell.take_job().expect("it is slow");
    assert_eq!(id, reader);
    shell.defer_jobs = false;
    for row in 1..=4 {
        let sql = format!("UPDATE t SET a = randomblob(1500000) WHERE rowid = {row}");
        shell.exec(writer, &sql);
    }
    assert_eq!(shell.answers(writer), [response_type::RESULT; 8]);
    let worker = thread::spawn(move || job.run());
    while !worker.is_finished() {
        shell.pass(500);
        thread::yield_now();
    }
    let finished = worker.join().expect("no panic");
    let interrupted = matches!(&finished.outcome, Outcome::Failed { code: 9, .. });
    assert!(interrupted, "{:?}", finished.outcome);
    shell.job_is_back(id, finished);
    assert_eq!(shell.answers(reader), [response_type::FAILURE]);
}

#[test]
fn entries_that_hold_next_to_nothing_lead_to_a_snapshot_as_well() {
    let mut shell = Shell::start(Setup::of(8, true));
    let id = shell.client("d");
    let sql = "CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(2000000))";
    shell.exec(id, sql);
    shell.settle();
    // Half the size of the database, counting each entry at its minimum cost.
    for _ in 0..16 {
        let last = shell.machine.status().last_index;
        barriers(&mut shell, last, 1000);
        shell.settle();
    }
    let last = shell.machine.status().last_index;
    assert!(last > 16_000);
    let in_memory = last - shell.machine.driver().log_begins_after();
    assert!(in_memory < 15_000, "{in_memory} of {last}");
}
