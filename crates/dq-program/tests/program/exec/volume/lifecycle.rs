//! Data on its way in and out, and instances that idle, wait or lose the volume.

use std::time::Duration;

use dq_blackbox::metrics::metric;
use dq_blackbox::servers::free_address;
use serde_json::{Value, json};

use super::*;

const INSTALLATION: &str = "mkdir -p data/keys empty; head -c 300K /dev/urandom >data/upload
    echo secret >data/keys/private; chmod 600 data/keys/private; ln data/keys/private hard; ln -s data/keys soft
    truncate -s 100000 sparse; touch -d 2001-02-03 old; chown -hR 1234:2345 .; chmod 2750 . data";

#[test]
#[ignore = "needs root and FUSE"]
fn import_adopts_a_directory_once() {
    let server = or_return!(node());
    let [first, second, other] = [(); 3].map(|()| Machine::with_volume("app", [&server]));
    shell(first.top(), INSTALLATION);
    let expected = tree_with_times(first.top());
    let holder = first.hold(&["--import", LONG_LEASE]);
    assert_eq!(tree_with_times(first.top()), expected);
    fs::remove_dir(second.top()).expect("removed");
    let standby = second.stand_by(&["--import", LONG_LEASE]);
    holder.finish();
    let holder = standby.active();
    assert_eq!(tree_with_times(second.top()), expected);
    assert_eq!(
        shell(second.top(), "stat -c '%a %u:%g' .; echo changed >hard"),
        "2750 1234:2345\n"
    );
    holder.finish();

    shell(other.top(), "echo mine >file");
    other.refuses(&["--import"], "already has files");
    assert_eq!(shell(other.top(), "cat file"), "mine\n");
    assert_eq!(first.run(&["--import"], "cat soft/private"), "changed\n");
    assert_eq!(tree_with_times(first.path("dq-imported")), expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn interrupted_import_starts_no_standby_and_can_be_repeated() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    // Far more than is imported before the kill.
    shell(
        first.top(),
        "head -c 5M /dev/urandom >large; truncate -s 1G large; echo text >small",
    );
    let importer = first.start(&["--import", SHORT_LEASE]);
    let db = testutil::pool([&server], "app.volume");
    wait_for(TIMEOUT, "a part is stored", || {
        db.number("PRAGMA page_count") > 50
    });
    importer.crash();
    let standby = second.start(&[LONG_LEASE]);
    standby.expect("waiting for the import");
    dq_mount::clean_up(&first.top()).expect("unmounted");
    shell(first.top(), "rm large");
    first.run(&["--import"], "true");
    let _holder = standby.active();
    assert_eq!(shell(second.top(), "ls; cat small"), "small\ntext\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn local_directories_stay_on_their_machine() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    shell(
        first.top(),
        "mkdir -p var/cache; echo >var/cache/old; echo >var/kept",
    );
    let options = ["--import", "--local=var/cache", "--local=log"];
    first.run(
        &options,
        "mkdir log/a; echo >log/a/new; echo >log/out; mv log/out .; echo >in; mv in log",
    );
    first.run(&options, "chown 7:8 log; chmod 710 log; ! mv var old");
    assert_eq!(second.run(&options, "stat -c %u:%g:%a log"), "7:8:710\n");
    let list = "find * -type f | sort | xargs";
    assert_eq!(shell(export(&server, "app").path(), list), "out var/kept\n");
    assert_eq!(
        second.run(&options, &format!("echo >log/own; {list}")),
        "log/own out var/kept\n"
    );
    assert_eq!(
        first.run(&options, list),
        "log/a/new log/in out var/cache/old var/kept\n"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn volume_is_listed_exported_and_deleted() {
    let server = or_return!(node());
    testutil::pool([&server], "other").run("CREATE TABLE t (n)");
    let list = || -> Value {
        serde_json::from_str(&volume(&server, &["list", "--json"]).succeeds()).expect("JSON")
    };
    assert_eq!(list(), json!([]));
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let holder = first.hold(&[LONG_LEASE]);
    shell(first.top(), &format!("{INSTALLATION}; sync ."));
    let standby = second.stand_by(&[LONG_LEASE]);
    let listed =
        testutil::wait_until(TIMEOUT, list, |it| it[0]["standbys"][0].is_string())[0].take();
    assert_eq!(listed["name"], "app");
    assert!(
        (400_000..500_000).contains(&listed["bytes"].as_u64().expect("a size")),
        "{listed}"
    );
    assert_contains!(listed["holder"], &format!("/{}", holder.child.id()));
    assert_contains!(listed["standbys"], &format!("/{}", standby.child.id()));
    assert_contains!(volume(&server, &["list"]).succeeds(), "HOLDER", "app");

    let (expected, exported) = (tree_with_times(first.top()), export(&server, "app"));
    volume(&server, &["export", "app"])
        .arg(exported.path())
        .fails_with("is not empty");
    assert_eq!(tree_with_times(&exported), expected);
    let [backup, files] = ["backup", "files"].map(|name| first.root.path().join(name));
    dq_server(["backup", "--server", server.address()])
        .arg(&backup)
        .succeeds();

    volume(&server, &["delete", "app"]).fails_with("is in use");
    holder.finish();
    standby.active().finish();
    assert_eq!(list()[0]["holder"], Value::Null);
    volume(&server, &["delete", "app"]).succeeds();
    assert_eq!(list(), json!([]));
    volume(&server, &["delete", "app"]).fails_with("there is no volume");
    volume(&server, &["export", "app"])
        .arg(&files)
        .fails_with("there is no volume");
    assert_eq!(Machine::with_volume("app", [&server]).run(&[], "ls -A"), "");

    dq_server(["volume", "export", "app"])
        .arg(&files)
        .arg("--from")
        .arg(backup)
        .succeeds();
    assert_eq!(tree_with_times(files), expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn idle_volume_writes_nothing_and_standby_is_warm() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let (holder, metrics) = (first.hold(&[LONG_LEASE]), free_address().expect("a port"));
    let standby = second.stand_by(&[LONG_LEASE, "--metrics", &metrics]);
    shell(first.top(), "head -c 3MB /dev/urandom >file");
    let fetched = || metric(&metrics, "dq_volume_fetched_bytes_total");
    // Up to 1 MiB may be among the recent changes, which are only read at the takeover.
    wait_for(TIMEOUT, "the standby has the file", || {
        fetched() > 1_800_000
    });

    let stored = |name: &str| {
        let file = first.root.path().join(name);
        dq_server([
            "backup",
            "--database=app.volume",
            "--server",
            server.address(),
        ])
        .arg(&file)
        .succeeds();
        digest(fs::read(file).expect("read"))
    };
    let before = stored("before.db");
    shell(first.top(), "ls -l; cksum file; sync file .");
    // Longer than any of the instances' timers.
    std::thread::sleep(Duration::from_millis(2500));
    assert_eq!(stored("after.db"), before);

    let before = fetched();
    assert_eq!(metric(&metrics, "dq_volume_active"), 0);
    holder.finish();
    let _holder = standby.active();
    assert_eq!(metric(&metrics, "dq_volume_active"), 1);
    assert!(fetched() - before < 1_300_000);
}

#[test]
#[ignore = "needs root and FUSE"]
fn outage_delays_barriers_but_not_reads() {
    let mut server = or_return!(node());
    let (machine, metrics) = (
        Machine::with_volume("app", [&server]),
        free_address().expect("a port"),
    );
    Machine::with_volume("app", [&server]).run(&[], "echo text >old");
    let script = "echo PROGRAM RUNS; read _; echo text >db/new; echo acknowledged; read _";
    let mut holder =
        Running::start(machine.sh(&[LONG_LEASE, "--metrics", &metrics], script)).active();
    server.kill().expect("killed");
    holder.send("");
    wait_for(TIMEOUT, "the close waits", || {
        metric(&metrics, "dq_volume_waiting_calls") > 0
    });
    assert!(metric(&metrics, "dq_volume_queued_bytes") > 0);
    assert_eq!(shell(machine.top(), "cat old"), "text\n");
    assert!(!holder.lines.try_iter().any(|it| it == "acknowledged"));
    testutil::lead_again(&mut server);
    holder.expect("acknowledged");
    holder.crash();
    assert_eq!(shell(export(&server, "app").path(), "ls"), "new\nold\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn former_holder_discards_what_it_had_not_replicated() {
    let mut server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let holder = machine.hold(&[SHORT_LEASE]);
    shell(machine.top(), "seq 9999 >file");
    let expected = tree_with_times(machine.top());
    server.kill().expect("killed");
    let mut file = File::options()
        .write(true)
        .open(machine.path("file"))
        .expect("opened");
    file.write_all(b"unreplicated").expect("written");
    file.set_len(40_000).expect("truncated");
    fs::create_dir(machine.path("ghost")).expect("created");
    holder.crash();
    drop(file);
    testutil::lead_again(&mut server);
    let _holder = machine.hold(&[LONG_LEASE]);
    assert_eq!(tree_with_times(machine.top()), expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn holder_that_wakes_after_a_takeover_changes_nothing() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let script = "echo >db/kept; echo PROGRAM RUNS; read _; mv db/kept db/late && echo >acknowledged; read _";
    let mut holder = Running::start(first.sh(&[SHORT_LEASE], script)).active();
    holder.signal(Signal::SIGSTOP);
    let _successor = second.hold(&[LONG_LEASE]);
    holder.send("");
    holder.signal(Signal::SIGCONT);
    assert_eq!(holder.status(), Some(125));
    assert!(!first.root.path().join("acknowledged").exists());
    assert_eq!(shell(export(&server, "app").path(), "ls"), "kept\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn restart_from_inside_the_dead_mount_runs_in_the_new_one() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    let holder = machine.hold(&[SHORT_LEASE]);
    shell(machine.top(), "mkdir sub; echo text >sub/file");
    let (exec, mut restart) = (machine.sh(&[], "cat file"), Command::new("sh"));
    restart
        .args(["-c", r#"echo entered; read _; exec "$0" "$@""#])
        .arg(exec.get_program())
        .args(exec.get_args())
        .current_dir(machine.path("sub"));
    let mut restart = Running::start(restart);
    restart.expect("entered");
    holder.crash();
    restart.send("");
    restart.expect("text");
    assert_eq!(restart.status(), Some(0));
}
