//! The Python clients against one node.
//!
//! The interpreter that has the packages comes from the environment:
//! `DQ_PYTHON=/path/of/a/venv/bin/python`, with dqlite-client and dqlite-dbapi installed there.
//! Without it these tests are skipped, with a message.

use std::path::Path;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::testutil::Sql;
use dq_blackbox::{assert_contains, needs, on_both, or_return, testutil};

fn smoke(kind: Kind) {
    let mut command = or_return!(testutil::python("dqlite-client"));
    needs!(kind);
    let server = Server::start_single(kind).expect("starts");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/smoke.py");
    command.arg(script).arg(server.address());
    for round in ["on a fresh server", "on its own leftovers"] {
        let (succeeds, text) = command.outcome();
        let is_complete = text.contains("dqlite-client: transactions: ok");
        assert!(succeeds && is_complete, "{round}: {text}{}", server.log());
    }
}

on_both! {
    smoke: the_python_clients_work_on_c, the_python_clients_work_on_dq;
}

#[test]
fn sqlalchemy_commits_after_a_handled_timeout() {
    let mut command = or_return!(testutil::python("sqlalchemy-dqlite"));
    let server = testutil::single(&["--statement-timeout", "1s"]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/handled_timeout.py");
    let (succeeds, text) = command.arg(script).arg(server.address()).outcome();
    assert!(succeeds, "{text}");
    assert_contains!(text, "statement timeout", "stored: [1, 2]");
}

#[test]
fn commit_fails_after_a_write_that_has_cost_the_transaction() {
    let server = testutil::single(&["--statement-timeout", "1s"]);
    let proxy = testutil::proxy([&server]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/failed_write.py");
    for route in [&server, &proxy] {
        let mut command = or_return!(testutil::python("dqlite-dbapi"));
        let text = command.arg(&script).arg(route.address()).succeeds();
        assert_contains!(text, "statement timeout", "(code 9)", "commit: ");
        assert!(!text.contains(": ok"), "{text}");
    }
    let stored = testutil::pool([&server], "app").rows::<i64>("SELECT n FROM t");
    assert_eq!(stored, [3, 3]);
}

#[test]
fn random_tuples_are_accepted_and_a_misnumbered_parameter_is_not() {
    let server = testutil::single(&[]);
    let proxy = testutil::proxy([&server]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/parameters.py");
    let seed = testutil::setting("DQ_SEED").unwrap_or(1).to_string();
    for route in [&server, &proxy] {
        let mut command = or_return!(testutil::python("dqlite-dbapi"));
        let text = command
            .arg(&script)
            .args([route.address(), &seed])
            .succeeds();
        assert_contains!(text, "write ?2");
    }
}
