//! Mutants that the sessions of clients notice, some of them made of arbitrary bytes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use dq_fuzz::shell::{self, Setup, Shell};
use dq_fuzz::{corpus, random, session};
use dq_wire::header::response_type::{FAILURE, ROWS};
use dq_wire::request::Request;

use crate::{cases, is_found};

/// Most inputs until a broken rule is noticed.
const INPUTS_MAX: u64 = 20_000;

/// Begins a statement with numbers, whose `ROW`s are more than a socket holds.
const NUMBERS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000)";
const ROW: &str = "hex(zeroblob(1000))";

/// Returns a node, and clients that have opened the same database.
fn node<const CLIENTS: usize>() -> (Shell, [u64; CLIENTS]) {
    let mut shell = Shell::start(Setup::of(0, true));
    shell.machine.set_busy_timeout(60_000);
    let clients = [(); CLIENTS].map(|()| shell.connect_to(b"d", &[]));
    (shell, clients)
}

/// Runs a statement, and returns the number of rows that it has changed.
fn exec(shell: &mut Shell, id: u64, sql: &str) -> Option<u64> {
    shell.results(id);
    shell.send(id, &shell::exec(sql));
    shell.settle();
    shell.results(id).first().map(|(_, changes)| *changes)
}

cases! {
    a_write_of_a_client_that_has_left_long_ago: WriteForDeparted => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut shell, [holder, leaver]) = node();
            exec(&mut shell, holder, "CREATE TABLE t (a)");
            let before = shell.contents();
            exec(&mut shell, holder, "BEGIN IMMEDIATE");
            exec(&mut shell, leaver, "INSERT INTO t VALUES (1)");
            shell.close(leaver);
            shell.pass(3000);
            exec(&mut shell, holder, "COMMIT");
            (shell.contents() != before).then(|| "a row of a client that has left".to_owned())
        });
    };
    a_savepoint_that_outlives_its_statement: GuardInAutocommit => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut shell, [id]) = node();
            let schema = "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE v (a); \
                CREATE TABLE c (p REFERENCES p DEFERRABLE INITIALLY DEFERRED); \
                CREATE TRIGGER t BEFORE INSERT ON v BEGIN INSERT INTO c VALUES (9); SELECT RAISE (IGNORE); END";
            exec(&mut shell, id, schema);
            exec(&mut shell, id, "INSERT INTO v VALUES (1) RETURNING a");
            let before = shell.contents();
            exec(&mut shell, id, "INSERT INTO p VALUES (1)");
            (shell.contents() == before).then(|| "a write that is not committed".to_owned())
        });
    };
    a_writer_that_reads_no_rows: UnreadRowsKeepLock => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut shell, [holder, other]) = node();
            shell.machine.set_busy_timeout(1000);
            exec(&mut shell, holder, "CREATE TABLE t (a)");
            shell.read(holder, false);
            let sql = format!("{NUMBERS} INSERT INTO t SELECT i FROM n RETURNING {ROW}");
            shell.send(holder, &shell::query(&sql));
            shell.settle();
            exec(&mut shell, other, "INSERT INTO t VALUES (1)");
            shell.pass(3000);
            shell.settle();
            (shell.answers(other) != [FAILURE]).then(|| "the other writer is not refused".to_owned())
        });
    };
    an_interrupt_before_the_first_row: EarlyInterruptLost => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut shell, [id]) = node();
            let mut bytes = shell::query(&format!("{NUMBERS} SELECT {ROW} FROM n"));
            Request::Interrupt { db: 0 }.encode(&mut bytes);
            shell.send(id, &bytes);
            shell.settle();
            let messages = shell.answers(id).into_iter().filter(|kind| *kind == ROWS);
            (messages.count() > 100).then(|| "rows after an INTERRUPT".to_owned())
        });
    };
    a_snapshot_labelled_too_early: EarlySnapshot => |mutant| {
        let kept = corpus::read("session").expect("it can be read");
        let kept: Vec<Vec<u8>> = kept.into_iter().map(|(_, input)| input).collect();
        is_found(mutant, INPUTS_MAX, |seed| {
            let input = random::input(seed, &kept);
            let outcome = catch_unwind(AssertUnwindSafe(|| session::run(&input)));
            outcome.is_err().then(|| "a panic".to_owned())
        });
    };
}
