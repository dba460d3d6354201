//! A program never goes on with a row from `RETURNING` whose commit has failed.

use std::io::{Write, read_to_string};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{assert_contains, or_return};
use nix::sys::signal::Signal;

use super::{Program, Testbed};

const TIMEOUT: Duration = Duration::from_secs(3);

const COUNT: &str = "SELECT count(*) FROM t";

/// Returns a program that has got its first row, and has not committed yet.
fn with_first_row(bed: &Testbed) -> Program {
    let mut python = bed.python(0, "returning");
    python.env("DQ_SQLITE_TIMEOUT_MS", TIMEOUT.as_millis().to_string());
    let mut program = Program::start(python.stderr(Stdio::piped()));
    assert_eq!(program.line().as_deref(), Some("2"));
    program
}

fn end_statement(program: &mut Program, method: &str) {
    writeln!(program.child.stdin.as_mut().expect("piped"), "{method}").expect("written");
}

#[test]
fn lost_commit_is_an_error_or_ends_the_program() {
    let mut bed = or_return!(Testbed::single(&[]));
    bed.fill(1);
    for (method, response) in [("fetchall", Some("error 10250")), ("close", None)] {
        let mut program = with_first_row(&bed);
        program.signal(Signal::SIGSTOP);
        bed.servers[0].kill().expect("killed");
        testutil::lead_again(&mut bed.servers[0]);
        bed.pool().run("UPDATE t SET n = n + 1");
        program.signal(Signal::SIGCONT);
        end_statement(&mut program, method);
        assert_eq!(program.line().as_deref(), response);
        let said = read_to_string(program.child.stderr.take().expect("piped")).expect("text");
        let status = program.child.wait().expect("it ends");
        assert_eq!(status.code(), Some(response.is_none().into()), "{said}");
        if response.is_none() {
            assert_contains!(
                said,
                "dq: exiting",
                "between BEGIN and COMMIT",
                "INSERT INTO t"
            );
        }
        assert_eq!(bed.pool().number(COUNT), 1);
    }
}

#[test]
fn commit_whose_error_would_be_dropped_outlasts_the_timeout() {
    let mut bed = or_return!(Testbed::single(&[]));
    bed.fill(1);
    let mut program = with_first_row(&bed);
    bed.servers[0].kill().expect("killed");
    end_statement(&mut program, "close");
    thread::sleep(2 * TIMEOUT);
    testutil::lead_again(&mut bed.servers[0]);
    assert_eq!(program.line().as_deref(), Some("ok"));
    assert_eq!(bed.pool().number(COUNT), 3);
}
