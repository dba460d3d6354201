//! The Python clients (`python/smoke.py`) against one node.
//!
//! They need Python 3.13, which many machines lack, so the interpreter comes from the environment:
//! `DQ_PYTHON=/path/of/a/venv/bin/python`, with dqlite-client and dqlite-dbapi installed there.
//! Without it these tests are skipped, with a message.

use std::path::Path;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Server};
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
