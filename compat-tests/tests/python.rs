//! The Python clients (`python/smoke.py`) against one node.
//!
//! They need Python 3.13, which many machines lack, so the interpreter comes from the environment:
//! `DQ_PYTHON=/path/of/a/venv/bin/python`, with dqlite-client and dqlite-dbapi installed there.
//! Without it these tests are skipped, with a message.

use std::path::Path;
use std::process::Command;

use compat_tests::needs;
use compat_tests::program::Run;
use compat_tests::servers::{Kind, Server};

fn smoke(kind: Kind) {
    let Some(python) = std::env::var_os("DQ_PYTHON") else {
        eprintln!("SKIPPED: DQ_PYTHON names no Python with dqlite-client");
        return;
    };
    needs!(kind);
    let server = Server::start_single(kind).expect("starts");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/smoke.py");
    for round in ["on a fresh server", "on its own leftovers"] {
        let mut command = Command::new(&python);
        let (succeeds, text) = command.arg(&script).arg(server.address()).outcome();
        let is_complete = text.contains("dqlite-client: transactions: ok");
        assert!(succeeds && is_complete, "{round}: {text}{}", server.log());
    }
}

#[test]
fn the_python_clients_work_on_c() {
    smoke(Kind::C);
}

#[test]
fn the_python_clients_work_on_dq() {
    smoke(Kind::Ours);
}
