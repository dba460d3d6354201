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
