//! The Compose file, with the manual's program on the host.

use dq_blackbox::or_return;
use dq_blackbox::program::Run;
use dq_blackbox::servers::Kind;

use crate::containers::{example, isolated_python};

const FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../scripts/package/compose.yaml"
);
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/compose.py");

#[test]
fn the_published_proxy_serves_the_program_of_the_manual() {
    let mut python = or_return!(isolated_python());
    let dir = tempfile::tempdir().expect("a directory");
    python
        .args([SCRIPT, FILE])
        .arg(Kind::Dq.program().expect("it is built"))
        .arg(dir.path())
        .arg(example("python"))
        .succeeds_with("'text': 'from Python'");
}
