//! Mutants caught by client sessions, some of them fuzzed.

use std::panic::{AssertUnwindSafe, catch_unwind};

use dq_fuzz::harness::{self, Harness, PeerResponse, Setup};
use dq_fuzz::{corpus, random, session};
use dq_wire::codes::wire::LEADERSHIP_LOST;
use dq_wire::header::response_type::{FAILURE, ROWS};
use dq_wire::request::Request;

use crate::{cases, is_found};

/// The maximum number of fuzz inputs to try.
const INPUTS_MAX: u64 = 20_000;

/// A statement prefix that generates numbers. One `ROW` for each is more than a socket buffer holds.
const NUMBERS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000)";
const ROW: &str = "hex(zeroblob(1000))";

/// Returns a node, and clients that have opened the same database.
fn node<const CLIENTS: usize>() -> (Harness, [u64; CLIENTS]) {
    let mut harness = Harness::start(Setup::of(0, true));
    harness.machine.set_busy_timeout(60_000);
    let clients = [(); CLIENTS].map(|()| harness.connect_to(b"d", &[]));
    (harness, clients)
}

/// Runs a statement, and returns the number of rows that it has changed.
fn exec(harness: &mut Harness, id: u64, sql: &str) -> Option<u64> {
    harness.results(id);
    harness.send(id, &harness::exec(sql));
    harness.settle();
    harness.results(id).first().map(|(_, changes)| *changes)
}

cases! {
    write_for_disconnected_client: WriteForDeparted => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut harness, [holder, leaver]) = node();
            exec(&mut harness, holder, "CREATE TABLE t (a)");
            let before = harness.contents();
            exec(&mut harness, holder, "BEGIN IMMEDIATE");
            exec(&mut harness, leaver, "INSERT INTO t VALUES (1)");
            harness.close(leaver);
            harness.pass(3000);
            exec(&mut harness, holder, "COMMIT");
            (harness.contents() != before).then(|| "a row of a client that has left".to_owned())
        });
    };
    outcome_taken_from_last_write: LastWriteDecides => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut harness, [id]) = node();
            exec(&mut harness, id, "CREATE TABLE t (a)");
            harness.send(id, &harness::request(&Request::Add { id: 2, address: b"2" }));
            harness.send(id, &harness::request(&Request::Promote { id: 2 }));
            for _ in 0..50 {
                harness.pass(10);
                while harness.respond_to_oldest(PeerResponse::Yes) {}
            }
            harness.results(id);
            // The first write is proposed. The second still waits for the disk when the leader misses its follower.
            (harness.defer_jobs, harness.defer_disk) = (true, true);
            // SQL this long runs on a worker, so a turn ends between its statements.
            let padding = " ".repeat(70_000);
            harness.exec(id, &format!("INSERT INTO t VALUES (1); INSERT INTO t {padding} VALUES (2)"));
            while harness.run_job() {
                harness.turn();
            }
            harness.pass(3000);
            let results = harness.results(id);
            (results != [(FAILURE, LEADERSHIP_LOST)]).then(|| format!("{results:?} for a proposed write"))
        });
    };
    savepoint_outlives_statement: GuardInAutocommit => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut harness, [id]) = node();
            let schema = "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE v (a); \
                CREATE TABLE c (p REFERENCES p DEFERRABLE INITIALLY DEFERRED); \
                CREATE TRIGGER t BEFORE INSERT ON v BEGIN INSERT INTO c VALUES (9); SELECT RAISE (IGNORE); END";
            exec(&mut harness, id, schema);
            exec(&mut harness, id, "INSERT INTO v VALUES (1) RETURNING a");
            let before = harness.contents();
            exec(&mut harness, id, "INSERT INTO p VALUES (1)");
            (harness.contents() == before).then(|| "a write that is not committed".to_owned())
        });
    };
    unread_rows_hold_write_lock: UnreadRowsKeepLock => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut harness, [holder, other]) = node();
            harness.machine.set_busy_timeout(1000);
            exec(&mut harness, holder, "CREATE TABLE t (a)");
            // Outside a transaction, the write would commit before its first row is sent.
            exec(&mut harness, holder, "BEGIN");
            harness.read(holder, false);
            let sql = format!("{NUMBERS} INSERT INTO t SELECT i FROM n RETURNING {ROW}");
            harness.send(holder, &harness::query(&sql));
            harness.settle();
            exec(&mut harness, other, "INSERT INTO t VALUES (1)");
            harness.pass(3000);
            harness.settle();
            (harness.responses(other) != [FAILURE]).then(|| "the other writer is not refused".to_owned())
        });
    };
    interrupt_before_first_row_lost: EarlyInterruptLost => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut harness, [id]) = node();
            let mut bytes = harness::query(&format!("{NUMBERS} SELECT {ROW} FROM n"));
            Request::Interrupt { db: 0 }.encode(&mut bytes);
            harness.send(id, &bytes);
            harness.settle();
            let messages = harness.responses(id).into_iter().filter(|kind| *kind == ROWS);
            (messages.count() > 100).then(|| "rows after an INTERRUPT".to_owned())
        });
    };
    snapshot_labelled_too_early: EarlySnapshot => |mutant| {
        let kept = corpus::read("session").expect("it can be read");
        let kept: Vec<Vec<u8>> = kept.into_iter().map(|(_, input)| input).collect();
        is_found(mutant, INPUTS_MAX, |seed| {
            let input = random::input(seed, &kept);
            let outcome = catch_unwind(AssertUnwindSafe(|| session::run(&input)));
            outcome.is_err().then(|| "a panic".to_owned())
        });
    };
}
