//! Calls that wait for the cluster or for the write lock.

use super::*;

fn scenario(machine: &Machine, server: &Server, name: &str) -> Command {
    let mut command = machine.exec(server.address());
    command
        .arg("python3")
        .arg(source("python/mount_waiting.py"))
        .arg(name);
    command
}

#[test]
fn outage_holds_up_neither_local_files_nor_a_kill() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    scenario(&machine, &server, "outage")
        .arg(server.pid().expect("it runs").to_string())
        .succeeds();
}

#[test]
fn writers_take_turns() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    scenario(&machine, &server, "turns").succeeds();
}

#[test]
fn writer_that_gives_up_fails_no_other() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    scenario(&machine, &server, "giving_up").succeeds();
}

#[test]
fn long_queue_disturbs_neither_a_read_nor_an_exit() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    let output = scenario(&machine, &server, "long_queue")
        .output()
        .expect("it starts");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !log.contains("WAL index"),
        "{log}"
    );
}
