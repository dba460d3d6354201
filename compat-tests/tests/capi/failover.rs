//! A go-dqlite application that is linked against `libdqlite.so.1`, as Juju is.

use std::process::Command;

use dq_blackbox::program::Run;
use dq_blackbox::{assert_contains, needs, or_return};
use nix::sys::signal::Signal;

use crate::member::{Member, hosts, program};

#[test]
fn cluster_on_the_new_soname_survives_its_leader() {
    needs!("readelf");
    let (hosts, _network) = or_return!(hosts(1));
    let host = &hosts[0];
    let needed = Command::new("readelf").arg("-d").arg(program()).succeeds();
    assert_contains!(needed, "[libdqlite.so.1]");
    let first = Member::start(host, "127.0.0.1:9001", |_| {});
    let others = ["127.0.0.1:9002", "127.0.0.1:9003"].map(|address| {
        Member::start(host, address, |command| {
            command.args(["-join", &first.address]);
        })
    });
    first.wait_for("roles", "voter voter voter");
    first.wait_for("lead", "true");
    others[0].does("write before");

    first.signal(Signal::SIGKILL);
    for member in &others {
        member.wait_for(&format!("write {}", member.address), "ok");
    }
    for member in &others {
        member.wait_for("count", "3");
        assert_eq!(member.ask("null"), "{false false}");
    }
}
