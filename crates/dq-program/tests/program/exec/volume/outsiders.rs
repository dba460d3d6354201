//! Processes that `exec` has not started: cron jobs, daemons, and other users of a local directory.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;

use dq_mount::local::path_of;

use super::mapping::Mapping;
use super::*;

#[test]
#[ignore = "needs root and FUSE"]
fn directory_refuses_access_until_its_instance_holds_the_volume() {
    let mut server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let refuses = |machine: &Machine| {
        for job in [
            "echo >db/new",
            "ls db",
            "tar cf archive db",
            "chmod 777 db",
            "ls db/.dq-volume",
        ] {
            Command::new("sh")
                .args(["-c", job])
                .env("LC_ALL", "C")
                .current_dir(&machine.root)
                .fails_with("Object is remote");
        }
    };
    let holder = first.hold(&[LONG_LEASE]);
    let standby = second.stand_by(&[LONG_LEASE]);
    refuses(&second);
    holder.finish();
    let holder = standby.active();
    assert_eq!(shell(second.top(), "echo >new; ls -A"), "new\n");
    holder.finish();

    server.kill().expect("killed");
    let mut waiting = first.start(&["--wait=1h"]);
    waiting.expect("waiting for the cluster");
    refuses(&first);
    waiting.signal(Signal::SIGTERM);
    assert_eq!(waiting.status(), Some(143));
    assert!(!first.is_mounted());
}

#[test]
#[ignore = "needs root and FUSE"]
fn stray_files_are_kept_and_never_block_a_start() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    machine.run(&[], "mkdir data; echo real >data/file");
    let start = |job: &str| {
        shell(machine.top(), job);
        let (status, output, errors) = machine.sh(&[LONG_LEASE], "cat db/data/file").streams();
        assert_eq!((status, output.as_str()), (Some(0), "real\n"), "{errors}");
        errors
    };
    for text in ["one", "two"] {
        assert_contains!(
            start(&format!("mkdir data; echo {text} >data/file")),
            "moved it to"
        );
    }
    assert_eq!(
        shell(machine.path("dq-stray"), "cat data/file data~/file"),
        "one\ntwo\n"
    );
    assert_contains!(
        start("rm -r dq-stray; touch dq-stray file"),
        "cannot move it aside"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn second_import_is_refused_and_the_advice_works() {
    let server = or_return!(node());
    let mut machine = Machine::with_volume("app", [&server]);
    shell(machine.top(), "echo rehearsal >data");
    machine.run(&["--import"], "true");
    shell(machine.top(), "echo current >data");
    let before = tree(machine.top());
    machine.refuses(&["--import"], "delete .dq-volume");
    assert_eq!(tree(machine.top()), before);
    shell(machine.top(), "rm -r .dq-volume");
    machine.select("other", [&server]);
    assert_eq!(machine.run(&["--import"], "cat data"), "current\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn import_refuses_an_empty_directory_and_a_file_that_is_being_written() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    machine.refuses(&["--import"], "found no files");
    let databases = testutil::cluster([&server]).databases();
    assert!(databases.expect("a list").is_empty());
    machine.run(&[], "true");
    machine.refuses(&["--import"], "found no files");
    let mut application = Command::new("sh");
    application
        .args([
            "-c",
            "exec 3>>db/records; echo PROGRAM RUNS; read _; echo last >&3",
        ])
        .current_dir(&machine.root);
    let application = Running::start(application).active();
    machine.refuses(&["--import"], "records: it is in use");
    application.finish();
    let _reader = File::open(machine.path("records")).expect("opened");
    for _ in 0..2 {
        let output = machine.run(&["--import"], "cat records; stat -c %A .");
        assert!(output.starts_with("last\ndrwx"), "{output}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn program_that_leaves_its_work_to_a_daemon_fails() {
    let server = or_return!(node());
    for is_detached in [true, false] {
        let machine = Machine::with_volume("app", [&server]);
        let program = machine.sh(&[LONG_LEASE], "echo PROGRAM RUNS; read _");
        let mut holder = Running::start(program).active();
        let _daemon = File::create(machine.path("file")).expect("created");
        if is_detached {
            holder.send("");
        }
        holder.expect("exec cannot stop such a daemon");
        assert_eq!(holder.status(), Some(125));
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn slow_program_is_left_alone_beside_jobs_and_readers() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let program = machine.sh(&[LONG_LEASE], "echo PROGRAM RUNS; read _");
    let holder = Running::start(program).active();
    shell(machine.top(), "echo >file; echo >>file");
    let _reader = File::open(machine.path("file")).expect("opened");
    holder.expect("has not opened a file");
    holder.finish();
}

#[test]
#[ignore = "needs root and FUSE"]
fn another_mount_below_the_directory_stays_writable() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    shell(
        &machine.root,
        "mkdir -p db/share; mkdir -m 775 share; mount --bind share db/share",
    );
    machine.hold(&["--local=share"]).finish();
    machine.hold(&[]).finish();
    let share = fs::metadata(machine.path("share")).map(|it| it.mode() & 0o7777);
    shell(&machine.root, "umount db/share");
    assert_eq!(share.expect("it is there"), 0o775);
}

#[test]
#[ignore = "needs root and FUSE"]
fn directory_takes_no_writes_while_it_is_not_mounted() {
    const NOBODY: u32 = 65534;
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let can_write = |machine: &Machine, name: &str| {
        let mut touch = Command::new("touch");
        touch.arg(machine.path(name)).uid(NOBODY).outcome().0
    };
    for machine in [&first, &second] {
        let script = format!("chmod 755 .; mkdir -p db/data db/var/log; chown -R {NOBODY} db");
        shell(&machine.root, &script);
    }
    shell(first.top(), "echo >data/old");
    let options = [LONG_LEASE, "--local=var/log"];
    let holder = first.hold(&[&options[..], &["--import"]].concat());
    assert!(can_write(&first, "new") && can_write(&first, "data/new"));
    second.stand_by(&options).crash();
    dq_mount::clean_up(&second.top()).expect("detached");
    holder.finish();
    for machine in [&first, &second] {
        for name in ["file", "data/file", "var/file"] {
            assert!(!can_write(machine, name), "{name}");
        }
        assert!(can_write(machine, "var/log/file"));
    }
    let _holder = second.hold(&[LONG_LEASE, "--local=var/log", "--local=data"]);
    for name in ["file", "var/file", "data/file"] {
        assert!(can_write(&second, name), "{name}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn private_mount_namespace_is_reported() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let exec = machine.sh(&[], "true");
    for (propagation, warns) in [("slave", true), ("unchanged", false)] {
        // The outer namespace is the machine's, and the inner one the service's.
        let script = format!(
            r#"mount --make-rshared /; unshare -m --propagation {propagation} "$0" "$@"; exit"#
        );
        let (status, text) = Command::new("unshare")
            .args(["-m", "sh", "-ec", &script])
            .arg(exec.get_program())
            .args(exec.get_args())
            .ends();
        assert_eq!(
            (status, text.contains("private mount namespace")),
            (Some(0), warns),
            "{text}"
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn local_directory_caches_contents_and_notices_new_names() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let bare = File::open(machine.top()).expect("opened");
    let _holder = machine.hold(&[LONG_LEASE, "--local=share"]);
    let (inside, outside) = (machine.path("share"), path_of(&bare).join("share"));
    shell(&inside, "echo one | tee edited replaced gone; cat *");
    // The mapping keeps the kernel from evicting the page.
    let file = File::options()
        .read(true)
        .write(true)
        .open(inside.join("edited"));
    let mapping = Mapping::new(&file.expect("opened")).expect("mapped");
    mapping.pin();
    shell(
        &outside,
        "echo two 1<>edited; echo new >new; mv new replaced; rm gone",
    );
    assert_eq!(shell(&inside, "cat edited"), "one\n");
    wait_for(TIMEOUT, "the names expire", || {
        let is_replaced = fs::read(inside.join("replaced")).is_ok_and(|it| it == b"new\n");
        is_replaced && !inside.join("gone").exists()
    });
}
