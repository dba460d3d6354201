//! Mutants that the sessions of clients notice, some of them made of arbitrary bytes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use dq_fuzz::random;
use dq_fuzz::shell::{self, Setup, Shell, opening};
use dq_fuzz::{corpus, session};

use crate::{cases, is_found};

/// Most inputs until a broken rule is noticed.
const INPUTS_MAX: u64 = 20_000;

/// Returns a node, and clients that have opened the same database.
fn node<const CLIENTS: usize>() -> (Shell, [u64; CLIENTS]) {
    let mut shell = Shell::start(Setup::of(0, true));
    shell.machine.set_busy_timeout(60_000);
    let clients = [(); CLIENTS].map(|()| {
        let id = shell.connect();
        shell.send(id, &opening(b"d"));
        id
    });
    (shell, clients)
}

/// Runs a statement, and returns the number of rows that it has changed.
fn exec(shell: &mut Shell, id: u64, sql: &str) -> Option<u64> {
    let mut bytes = Vec::new();
    shell::exec(&mut bytes, sql.as_bytes());
    shell.results(id);
    shell.send(id, &bytes);
    shell.settle();
    shell.results(id).first().map(|(_, changes)| *changes)
}

cases! {
    a_long_write_that_runs_twice: RunWritesTwice => |mutant| {
        is_found(mutant, 1, |_| {
            let (mut shell, [id]) = node();
            exec(&mut shell, id, "CREATE TABLE t (a)");
            exec(&mut shell, id, "INSERT INTO t (rowid) VALUES (7000000)");
            let long = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 9000) \
                INSERT INTO t SELECT (SELECT last_insert_rowid()) FROM n";
            exec(&mut shell, id, long);
            let right = exec(&mut shell, id, "DELETE FROM t WHERE a = 7000000");
            (right != Some(9000)).then(|| "another last_insert_rowid()".to_owned())
        });
    };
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
