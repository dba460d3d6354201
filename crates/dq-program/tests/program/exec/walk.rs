//! The walk through cluster sizes, with `exec` and the extension as its clients.

use std::rc::Rc;

use dq_blackbox::or_return;
use dq_blackbox::servers::Kind;

use super::volume::needs_fuse;
use super::*;
use crate::walk::{Client, Observer, Walk};

/// Waits until an instance has logged the members.
fn observer(instance: &Rc<Running>) -> Observer {
    let (instance, mut known) = (Rc::clone(instance), String::new());
    Box::new(move |members, _| {
        while known != format!("{members:?}") {
            known = instance.expect("the members are ");
        }
    })
}

#[test]
#[ignore = "needs sqlite3, root and FUSE"]
fn standbys_take_over_after_all_members_were_replaced() {
    needs!("sqlite3");
    or_return!(needs_fuse());
    sqlite_extension();
    let mut walk = Walk::start(Kind::Dq);
    let (first, all) = (walk.addresses[0].clone(), walk.addresses.join(","));
    let machine = |mode: &str, servers: &str| {
        let mut machine = Machine::new("", []);
        let dir = machine.root.path().join("db");
        machine.options = vec![
            format!("--server={servers}"),
            format!("{mode}{}", dir.display()),
        ];
        machine
    };

    let extension = machine("--preload=", &all);
    let sqlite3 = || extension.exec(&[], &["sqlite3", "db/app"]);
    walk.active.push(Client::shell("the extension", sqlite3()));
    walk.idle
        .push(Client::shell("the idle extension", sqlite3()));

    let insert =
        |token| format!("sqlite3 db/app '.timeout 120000' 'INSERT INTO t (id) VALUES ({token})'");
    let modes = [
        (
            "--volume=files:",
            None,
            "echo text >db/file; sync db/file".to_owned(),
        ),
        ("--mount=", Some("--single=mount"), insert(-1)),
        ("--preload=", Some("--single=preload"), insert(-2)),
    ];
    let pairs = modes.map(|(mode, single, script)| {
        // Only a release lets the standby start within the test's time.
        let options = Vec::from_iter(single.into_iter().chain(["--lease=1h"]));
        let start = |script: &str, until| {
            let machine = machine(mode, &first);
            let mut command = machine.sh(&options, script);
            command.env("RUST_LOG", "info,fuser=error,dq_client::roster=debug");
            let instance = Rc::new(Running::start(command));
            instance.expect(until);
            (instance, machine)
        };
        let holder = start("echo PROGRAM RUNS; read _", "PROGRAM RUNS");
        (
            holder,
            start(&format!("{script}; echo WRITTEN"), "standing by"),
        )
    });
    for (holder, standby) in &pairs {
        walk.observers.extend([&holder.0, &standby.0].map(observer));
    }
    walk.run(0);
    walk.observers.clear();

    // The guard of a killed instance releases the lease in its place.
    let signals = [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGTERM];
    for (((holder, _), _), signal) in pairs.iter().zip(signals) {
        holder.signal(signal);
    }
    for (_, (standby, _)) in &pairs {
        standby.expect("WRITTEN");
    }
    walk.assert_stored(-1);
    walk.assert_stored(-2);
}
