//! A full quota, local disk or cluster gives ENOSPC or a wait, and never a false success.

use std::io::ErrorKind;

use dq_blackbox::metrics::metric;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::free_address;
use dq_blackbox::small_disk::{SmallDisk, fill};

use super::*;

/// Writes until the space of about 1 MiB runs out. The cluster must have exactly what was accepted.
fn exhaust_and_recover(machine: &Machine, server: &Server) {
    let (chunk, mut accepted) = (Rng::new(1).bytes(50_000), Vec::new());
    let mut file = File::create(machine.path("large")).expect("created");
    let error = loop {
        match file.write(&chunk) {
            Ok(count) => accepted.extend_from_slice(&chunk[..count]),
            Err(error) => break error,
        }
        assert!(accepted.len() <= 1 << 20);
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert!(accepted.len() > 1 << 19);
    nix::unistd::close(file).expect("closed");
    assert!(fs::read(machine.path("large")).expect("read") == accepted);
    assert_eq!(tree(export(server, "app")), tree(machine.top()));

    fs::remove_file(machine.path("large")).expect("removed");
    // The kernel releases a file in the background.
    testutil::retry(TIMEOUT, || fs::write(machine.path("next"), chunk.repeat(3)));
    assert_eq!(tree(export(server, "app")), tree(machine.top()));
}

fn machine_on(disk: &SmallDisk, server: &Server) -> Machine {
    let root = TempDir::new_in(disk.path()).expect("a directory");
    let mut machine = Machine {
        root,
        options: Vec::new(),
    };
    machine.select("app", [server]);
    machine
}

#[test]
#[ignore = "needs root and FUSE"]
fn quota_is_shown_and_enforced() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let _holder = machine.hold(&[LONG_LEASE, "--quota=1MiB"]);
    let df = |column| -> u64 {
        let text = shell(
            machine.top(),
            &format!("df -B1 --output={column} . | tail -1"),
        );
        text.trim().parse().expect("a number")
    };
    assert_eq!(df("size"), 1 << 20);
    exhaust_and_recover(&machine, &server);
    assert!((145_000..200_000).contains(&df("used")));
    let refusal = (0..20_000).find_map(|n| fs::create_dir(machine.path(&n.to_string())).err());
    assert_eq!(refusal.map(|it| it.kind()), Some(ErrorKind::StorageFull));
}

#[test]
#[ignore = "needs root and FUSE"]
fn full_local_disk_fails_writes() {
    let (server, disk) = (
        or_return!(node()),
        or_return!(SmallDisk::mount_or_skip("1m")),
    );
    let machine = machine_on(&disk, &server);
    let _holder = machine.hold(&[LONG_LEASE]);
    exhaust_and_recover(&machine, &server);
}

#[test]
#[ignore = "needs root and FUSE"]
fn program_does_not_start_on_a_copy_that_did_not_fit() {
    let (server, disk) = (
        or_return!(node()),
        or_return!(SmallDisk::mount_or_skip("256k")),
    );
    let expected = Machine::with_volume("app", [&server]).run(&[], "seq 70000 >file; cksum file");
    let machine = machine_on(&disk, &server);
    let waiting = machine.start(&[LONG_LEASE]);
    waiting.expect("No space left");
    disk.resize("1m");
    let _holder = waiting.active();
    assert_eq!(shell(machine.top(), "cksum file"), expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn full_cluster_makes_barriers_wait() {
    or_return!(needs_fuse());
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let server = testutil::start(Kind::Dq, Options::default().parent_dir(disk.path()));
    let (machine, metrics) = (
        Machine::with_volume("app", [&server]),
        free_address().expect("a port"),
    );
    let script = "echo text >db/old; echo PROGRAM RUNS; read _; seq 99999 >db/new; echo acknowledged; read _";
    let mut holder =
        Running::start(machine.sh(&[LONG_LEASE, "--metrics", &metrics], script)).active();
    let db = testutil::pool([&server], "other");
    db.run("CREATE TABLE ballast (b)");
    fill(&disk.path().join("filler"));
    wait_for(TIMEOUT, "writes are refused", || {
        db.execute("INSERT INTO ballast VALUES (randomblob(500000))", ())
            .is_err()
    });
    holder.send("");
    wait_for(TIMEOUT, "a batch is refused", || {
        metric(&metrics, "dq_volume_retries_total") > 1
    });
    assert_eq!(shell(machine.top(), "cat old"), "text\n");
    assert!(!holder.lines.try_iter().any(|it| it == "acknowledged"));
    disk.resize("256m");
    holder.expect("acknowledged");
    holder.crash();
    shell(export(&server, "app").path(), "seq 99999 | cmp - new");
}
