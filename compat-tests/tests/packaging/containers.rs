//! What the tests of the files for containers share. They use namespaces in place of a container engine.

use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{find_in_path_or_skip, skip};
use dq_blackbox::testutil;

/// Returns a command for Python with its own mounts, network and processes, or `None` if the test has to be skipped.
pub(crate) fn isolated_python() -> Option<Command> {
    let python = testutil::python("PyYAML")?;
    for program in ["unshare", "nsenter", "ip", "curl"] {
        find_in_path_or_skip(program)?;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args("--mount --net --pid --fork --kill-child --mount-proc".split(' '));
        command
    };
    let bridge = ["ip", "link", "add", "pods", "type", "bridge"];
    if !unshare().args(bridge).outcome().0 {
        skip("namespaces and a bridge need root");
        return None;
    }
    let mut command = unshare();
    command.arg(python.get_program());
    Some(command)
}

/// Returns the first example in a language that docs/CLIENTS.md has.
pub(crate) fn example(language: &str) -> &'static str {
    let page = include_str!("../../../docs/CLIENTS.md");
    let fence = format!("```{language}\n");
    let (_, rest) = page.split_once(&fence).expect("it is there");
    rest.split_once("```\n").expect("it ends").0
}
