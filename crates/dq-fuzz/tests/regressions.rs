//! Bugs found by fuzzing, written out step by step because the original inputs change meaning whenever the harness
//! changes.

use bytes::Bytes;
use dq_fuzz::shell::{self, Answer, MEMORY_MAX, Setup, Shell};
use dq_raft::{AppendEntries, EntryKind, Message, Payload, RequestVote, Stamp, kit};
use dq_server::internals::exec::Outcome;
use dq_wire::header::response_type;
use dq_wire::request::Request;

#[test]
fn a_writer_resumes_when_a_full_disk_has_space_again() {
    let mut shell = Shell::start(Setup::with_workers());
    let (first, second) = (shell.client("d"), shell.client("d"));
    shell.exec(first, "CREATE TABLE t (a)");
    assert_eq!(shell.answers(first), [response_type::RESULT]);
    shell.defer_jobs = true;
    let long = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 30000) \
        INSERT INTO t SELECT n FROM c";
    shell.exec(first, long);
    shell.exec(second, "INSERT INTO t VALUES (1)");
    shell.disk_full(true);
    assert!(shell.run_job(), "the long one is a worker's");
    shell.turn();
    assert_eq!(shell.answers(first).len(), 1, "done or refused");
    assert!(shell.answers(second).is_empty(), "it waits for space");
    shell.disk_full(false);
    shell.turn();
    while shell.run_job() {}
    shell.turn();
    assert_eq!(shell.answers(second), [response_type::RESULT]);
}

#[test]
fn temporary_tables_do_not_keep_what_a_failed_large_transaction_wrote() {
    let mut shell = Shell::start(Setup::with_workers());
    let id = shell.client("d");
    let tables = "CREATE TABLE t (a); CREATE TEMP TABLE done (a); \
        CREATE TEMP TRIGGER note AFTER INSERT ON t BEGIN INSERT INTO done VALUES (1); END";
    shell.write(id, tables);
    shell.defer_jobs = true;
    let large = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 30000) \
        INSERT INTO t SELECT zeroblob(50) FROM c";
    shell.exec(id, large);
    while let Some((conn, job)) = shell.take_job() {
        let finished = job.run();
        // The disk fills up after SQLite has committed, but before the first piece is proposed.
        shell.disk_full(!finished.write_sets.is_empty());
        shell.job_is_back(conn, finished);
    }
    shell.turn();
    assert_eq!(shell.results(id), [(response_type::FAILURE, 13)]);
    shell.settle();
    shell.exec(id, "INSERT INTO t SELECT a FROM done");
    shell.settle();
    assert_eq!(shell.results(id), [(response_type::FAILURE, 12)]);
}

#[test]
fn a_text_of_many_statements_waits_for_its_uncommitted_bytes() {
    let mut shell = Shell::start(Setup::of(0, true));
    let id = shell.client("d");
    shell.write(id, "CREATE TABLE t (a)");
    shell.defer_disk = true;
    // Six megabytes in total, of which two may be uncommitted at a time.
    shell.exec(id, &"INSERT INTO t VALUES (zeroblob(60000));".repeat(100));
    while shell.run_job() {}
    let ahead = shell.machine.status().uncommitted_bytes;
    assert!((2 << 20..3 << 20).contains(&ahead), "{ahead} bytes");
    assert!(shell.answers(id).is_empty());
    shell.settle();
    assert_eq!(shell.answers(id), [response_type::RESULT]);
    assert_eq!(shell.machine.status().uncommitted_bytes, 0);
}

/// A statement that counts for hours.
const ENDLESS: &str =
    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";

#[test]
fn a_statement_over_the_timeout_fails_and_is_undone() {
    let mut setup = Setup::with_workers();
    setup.statement_timeout_ms = 5000;
    let mut shell = Shell::start(setup);
    let id = shell.client("d");
    shell.write(id, "CREATE TABLE t (a)");
    let before = shell.contents();
    shell.defer_jobs = true;
    shell.exec(id, &format!("INSERT INTO t VALUES (1), (({ENDLESS}))"));
    let (id, finished) = shell.run_while_time_passes().expect("a worker's");
    let outcome = &finished.outcome;
    let is_interrupted = matches!(outcome, Outcome::Failed { code: 9, .. });
    assert!(is_interrupted, "{outcome:?}");
    shell.job_is_back(id, finished);
    assert_eq!(shell.answers(id), [response_type::FAILURE]);
    shell.settle();
    assert!(shell.contents() == before, "nothing of it is there");
    shell.write(id, "INSERT INTO t VALUES (1)");
}

#[test]
fn a_reader_beside_the_event_loop_leaves_the_lock_free() {
    let mut shell = Shell::start(Setup::with_workers());
    let (reader, writer) = (shell.client("d"), shell.client("d"));
    shell.write(writer, "CREATE TABLE t (a)");
    shell.defer_jobs = true;
    shell.send(reader, &shell::query("SELECT count(*) FROM t"));
    let (_, reading) = shell.take_job().expect("it runs beside the loop");
    shell.exec(writer, "INSERT INTO t VALUES (1)");
    while shell.run_job() {}
    shell.settle();
    assert_eq!(shell.answers(writer), [response_type::RESULT]);
    shell.job_is_back(reader, reading.run());
    assert_eq!(shell.answers(reader), [response_type::ROWS]);
}

#[test]
fn script_stages_the_newest_data_in_temp_tables() {
    let mut shell = Shell::start(Setup::of(0, true));
    let clients = [(); 3].map(|()| shell.client("d"));
    shell.write(clients[0], "CREATE TABLE counter AS SELECT 0 AS n");
    shell.machine.set_busy_timeout(60_000);
    let holder = shell.client("d");
    shell.write(holder, "BEGIN; UPDATE counter SET n = 10");
    shell.defer_disk = true;
    for id in clients {
        let script = "CREATE TEMP TABLE staged AS SELECT n FROM counter; UPDATE counter SET n = (SELECT n + 1 FROM staged)";
        shell.exec(id, script);
    }
    shell.exec(holder, "COMMIT");
    shell.settle();
    shell.results(clients[0]);
    shell.exec(clients[0], "DELETE FROM counter WHERE n = 13");
    shell.settle();
    assert_eq!(shell.results(clients[0]), [(response_type::RESULT, 1)]);
}

/// Appends one entry of term 1 as node 2, the leader.
fn append(shell: &mut Shell, index: u64, kind: EntryKind, payload: Payload) {
    let append = AppendEntries {
        term: 1,
        prev_index: index - 1,
        prev_term: (index - 1).min(1),
        leader_commit: index,
        entries: vec![kit::entry(index, 1, kind, payload)],
        stamp: Stamp::default(),
    };
    shell.say(2, &Message::AppendEntries(append));
    shell.settle();
    assert_eq!(shell.machine.status().last_index, index);
}

/// Returns one of three voters, which has been following node 2 since before it became a voter.
fn follower() -> Shell {
    let mut shell = Shell::start(Setup::of(0, false));
    for (index, ids) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
        let change = kit::change(index, 1, &shell::voters(ids));
        append(&mut shell, index, change.kind, change.payload);
    }
    shell
}

#[test]
fn an_entry_arrives_that_is_larger_than_what_clients_may_hold() {
    let mut shell = follower();
    let payload = Bytes::from(vec![0; MEMORY_MAX + (1 << 20)]);
    append(&mut shell, 3, EntryKind::Command, payload.into());
}

#[test]
fn a_client_that_prepares_and_never_finalizes_fills_no_memory() {
    let mut shell = Shell::start(Setup::of(0, true));
    let (hoarder, other) = (shell.client("d"), shell.client("d"));
    let sql = format!("SELECT 1 --{}", "x".repeat(10_000));
    let bytes = shell::prepare(&sql);
    for _ in 0..MEMORY_MAX / sql.len() + 1 {
        shell.send(hoarder, &bytes);
    }
    assert!(!shell.connections().contains(&hoarder), "it is cut off");
    shell.write(other, "CREATE TABLE t (a)");
}

#[test]
fn a_snapshot_holds_what_its_index_says() {
    for entries in 0..12 {
        let mut shell = Shell::start(Setup {
            short_log: true,
            ..Setup::of(0, true)
        });
        shell.settle();
        let clients = [b"a", b"b"].map(|name| {
            let id = shell.connect_to(name, &[]);
            shell.settle();
            shell.exec(id, "CREATE TABLE t (x)");
            shell.settle();
            id
        });
        for _ in 0..entries {
            shell.exec(clients[0], "INSERT INTO t VALUES (0)");
            shell.settle();
        }
        // Two entries are applied together, and the response to the first unblocks a membership request.
        shell.defer_disk = true;
        let mut bytes = shell::exec("INSERT INTO t VALUES (1)");
        Request::Remove { id: 999 }.encode(&mut bytes);
        shell.send(clients[0], &bytes);
        shell.exec(clients[1], "INSERT INTO t VALUES (2)");
        while shell.finish_disk() {}
        shell.settle();
        let answers = shell.answers(clients[1]);
        assert_eq!(answers.last(), Some(&response_type::RESULT));
        shell.starts_again();
    }
}

/// Lets the node campaign with cooperative peers. Returns whether it becomes leader.
fn is_elected(shell: &mut Shell) -> bool {
    (0..40).any(|_| {
        shell.pass(250);
        while shell.answer_oldest(Answer::Yes) {
            shell.settle();
        }
        shell.machine.status().leading
    })
}

#[test]
fn a_vote_request_for_any_term_leaves_a_node_electable() {
    for from in [2, 99] {
        for term in [(1 << 62) - 1, u64::MAX >> 1, u64::MAX - 1, u64::MAX] {
            let mut shell = follower();
            let request = RequestVote {
                term,
                candidate: from,
                last_index: 1_000_000,
                last_term: 1,
                disrupt_leader: true,
                pre_vote: false,
            };
            shell.say(from, &Message::RequestVote(request));
            shell.settle();
            let followed = shell.machine.status().term;
            assert!(from == 2 || followed == 1, "a non-member led to {followed}");
            shell.restart();
            shell.say(from, &Message::RequestVote(request));
            assert!(is_elected(&mut shell), "after term {term} of node {from}");
        }
    }
}
