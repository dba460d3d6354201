//! `--single`: at most one instance runs or commits.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dq_blackbox::or_return;
use dq_blackbox::small_disk::{SmallDisk, fill};

use super::relay::Relay;
use super::*;

/// Starts an instance whose program is the `sqlite3` shell.
fn instance(machine: &Machine, lease: &str) -> Running {
    let script = "echo guard $PPID; echo program $$; exec sqlite3 db/a";
    Running::start(machine.sh(&["--single=app", "--lease", lease], script))
}

/// Returns the number of a process's threads that are stopped.
fn stopped_threads(pid: Pid) -> usize {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("it is alive");
    let states = threads
        .flatten()
        .flat_map(|it| fs::read_to_string(it.path().join("stat")));
    states.filter(|state| state.contains(") T ")).count()
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn standby_starts_as_soon_as_the_holder_has_stopped() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machines = [(); 3].map(|()| Machine::new(mode, [&server]));
        let mut first = instance(&machines[0], "1h");
        let program = first.expect_pid("program ");
        let second =
            Running::start(machines[1].sh(&["--single=app", "--lease=1h"], "echo sees $(ls db)"));
        second.expect("standing by");
        let mut third = instance(&machines[2], "1h");
        third.expect("standing by");
        third.signal(Signal::SIGHUP);
        third.signal(Signal::SIGTERM);
        assert_eq!(third.status(), Some(143));
        assert!(!machines[2].is_mounted());
        machines[2]
            .sh(&["--single=other", "--lease=1h"], "true")
            .succeeds();

        first.send("CREATE TABLE t (n);\n.exit");
        assert_eq!(second.expect("sees "), "a");
        assert!(!is_alive(program));
        assert_eq!(first.status(), Some(0));
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn commit_in_flight_changes_nothing_once_a_successor_has_started() {
    in_both_modes(|mode| {
        let (relay, options) = Relay::in_front_of(Options::default());
        let server = testutil::start(Kind::Dq, options);
        testutil::pool([&server], "a").run("CREATE TABLE t (who)");
        let machines = [(); 2].map(|()| Machine::new(mode, [&server]));
        let mut first = instance(&machines[0], "3s");
        let program = first.expect_pid("program ");
        relay.delays_commit.store(true, SeqCst);
        first.send("INSERT INTO t VALUES ('first');");
        wait_for(TIMEOUT, "it is sent", || relay.has_commit.load(SeqCst));
        first.signal(Signal::SIGSTOP);

        let mut second = instance(&machines[1], "1h");
        second.expect("program ");
        first.expect("paused the program");
        relay.delays_commit.store(false, SeqCst);
        wait_for(TIMEOUT, "it arrives", || !relay.has_commit.load(SeqCst));
        second.send(".timeout 60000\nINSERT INTO t VALUES ('second');");
        second.send("SELECT 'rows: ' || group_concat(who) FROM t;");
        assert_eq!(second.expect("rows: "), "second");

        first.signal(Signal::SIGCONT);
        first.expect("another instance has taken over");
        assert_eq!(first.status(), Some(125));
        wait_for(TIMEOUT, "it has ended", || !is_alive(program));
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn standby_waits_for_a_slow_response() {
    needs!("sqlite3");
    sqlite_extension();
    let server = testutil::single(&[]);
    let machines = [(); 2].map(|()| Machine::new("--preload", [&server]));
    let first = instance(&machines[0], "1h");
    first.expect("program ");
    let second = instance(&machines[1], "3s");
    second.expect("standing by");
    let node = Pid::from_raw(server.pid().expect("it runs") as i32);
    kill(node, Signal::SIGSTOP).expect("stopped");
    // Longer than a renewal may take.
    std::thread::sleep(Duration::from_secs(2));
    kill(node, Signal::SIGCONT).expect("continued");
    assert!(!second.lines.try_iter().any(|it| it.contains("retrying")));
    first.signal(Signal::SIGTERM);
    second.expect("program ");
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn stopped_program_loses_the_write_lock() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let db = testutil::pool([&server], "a");
        db.run("CREATE TABLE t (n)");
        let machine = Machine::new(mode, [&server]);
        let mut running = instance(&machine, "1h");
        let program = running.expect_pid("program ");
        running.send("BEGIN; INSERT INTO t VALUES (1); SELECT 'locked';");
        running.expect("locked");
        kill(program, Signal::SIGSTOP).expect("stopped");
        testutil::retry(TIMEOUT, || db.execute("INSERT INTO t VALUES (2)", ()));
        kill(program, Signal::SIGCONT).expect("continued");
        running.send("COMMIT;");
        running.expect(match mode {
            "--mount" => "ending the program",
            _ => "near line 2",
        });
        assert_eq!(db.number("SELECT sum(n) FROM t"), 2);
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn program_that_wakes_before_its_guard_cannot_commit() {
    needs!("sqlite3");
    sqlite_extension();
    let server = testutil::single(&[]);
    let machines = [(); 2].map(|()| Machine::new("--preload", [&server]));
    let mut first = instance(&machines[0], "3s");
    let [guard, program] = ["guard ", "program "].map(|text| first.expect_pid(text));
    first.signal(Signal::SIGSTOP);
    kill(guard, Signal::SIGSTOP).expect("stopped");
    instance(&machines[1], "1h").expect("program ");
    kill(program, Signal::SIGCONT).expect("it is alive");
    first.send("CREATE TABLE t (n);");
    first.expect("another instance has the lease");
    first.signal(Signal::SIGCONT);
    assert_eq!(first.status(), Some(125));
    let tables = testutil::pool([&server], "a").number("SELECT count(*) FROM sqlite_schema");
    assert_eq!(tables, 0);
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn outage_pauses_the_holder_which_then_comes_first() {
    in_both_modes(|mode| {
        let mut server = testutil::single(&[]);
        let machines = [(); 2].map(|()| Machine::new(mode, [&server]));
        let mut first = instance(&machines[0], "5s");
        let program = first.expect_pid("program ");
        first.send("CREATE TABLE t (n); BEGIN; INSERT INTO t VALUES (7); SELECT 'begun';");
        first.expect("begun");
        let second = instance(&machines[1], "1h");
        second.expect("standing by");

        server.kill().expect("killed");
        first.signal(Signal::SIGSTOP);
        first.expect("paused the program");
        kill(program, Signal::SIGCONT).expect("it is alive");
        wait_for(TIMEOUT, "it stays paused", || stopped_threads(program) > 0);
        // The standby reaches the cluster first, when the lease is over.
        std::thread::sleep(Duration::from_secs(1));
        testutil::lead_again(&mut server);
        let leases = testutil::pool([&server], ".dq-leases");
        wait_for(TIMEOUT, "the holder is challenged", || {
            leases.number("SELECT count(*) FROM lease NATURAL JOIN challenge") == 1
        });
        first.signal(Signal::SIGCONT);
        first.expect("resumed the program");
        first.send("COMMIT;\nSELECT 'sum ' || total(n) FROM t;");
        assert_eq!(first.expect("sum "), "7.0");
        assert!(!second.lines.try_iter().any(|it| it.contains("acquired")));
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn pause_reaches_every_thread_and_does_not_prevent_a_stop() {
    needs!("python3");
    in_both_modes(|mode| {
        let mut server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        // On a mount, the main thread waits for the cluster in the kernel, where it cannot stop.
        let script = "python3 -uc \"import os, sqlite3, threading, time
threading.Thread(target=time.sleep, args=[600]).start()
db = sqlite3.connect('db/a.db')
db.execute('CREATE TABLE t (n)')
print('child', os.getpid())
while True: db.execute('SELECT * FROM t'), time.sleep(0.05)\"; true";
        let mut running = Running::start(machine.sh(&["--single=app", "--lease=3s"], script));
        let child = running.expect_pid("child ");
        server.kill().expect("killed");
        running.expect("paused the program");
        running.signal(Signal::SIGTERM);
        wait_for(TIMEOUT, "it is paused", || stopped_threads(child) > 0);
        running.expect("could not handle SIGTERM");
        assert_eq!(running.status(), Some(143));
        wait_for(TIMEOUT, "it has ended", || !is_alive(child));
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn holder_reads_on_a_full_disk_and_keeps_the_lease_afterwards() {
    needs!("sqlite3");
    sqlite_extension();
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let server = testutil::start(Kind::Dq, Options::default().parent_dir(disk.path()));
    let [db, leases] = ["a", ".dq-leases"].map(|name| testutil::pool([&server], name));
    db.run("CREATE TABLE t AS SELECT 7 AS n; CREATE TABLE ballast (b)");
    let machine = Machine::new("--preload", [&server]);
    let mut holder = instance(&machine, "3s");
    holder.expect("program ");
    fill(&disk.path().join("filler"));
    wait_for(TIMEOUT, "writes are refused", || {
        db.execute("INSERT INTO ballast VALUES (zeroblob(500000))", ())
            .is_err()
    });
    // Longer than the lease.
    std::thread::sleep(Duration::from_secs(3));
    holder.send("SELECT 'read ' || n FROM t;");
    assert_eq!(holder.expect("read "), "7");

    // The first takeover after the outage is only a challenge.
    holder.signal(Signal::SIGSTOP);
    disk.resize("256m");
    let takeover = || {
        leases.execute(
            "UPDATE lease SET holder = 'standby', counter = counter + 1",
            (),
        )
    };
    assert_eq!(testutil::retry(TIMEOUT, takeover).rows_affected, 0);
    holder.signal(Signal::SIGCONT);
    holder.send("UPDATE t SET n = 8; SELECT 'wrote ' || n FROM t;");
    assert_eq!(holder.expect("wrote "), "8");
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn lease_outlasts_a_rolling_restart_and_the_loss_of_its_table() {
    needs!("sqlite3");
    sqlite_extension();
    let mut servers = testutil::voters(&[Kind::Dq; 3], &Options::default());
    let machines = [(); 2].map(|()| Machine::new("--preload", &servers));
    let first = instance(&machines[0], "7s");
    let program = first.expect_pid("program ");
    let second = instance(&machines[1], "1h");
    second.expect("standing by");
    let leases = testutil::pool(&servers, ".dq-leases");
    let renewals = || {
        testutil::retry(TIMEOUT, || {
            leases.query_one::<i64>("SELECT counter FROM lease", ())
        })
    };
    leases.run("DROP TABLE lease");
    for server in &mut servers {
        server.stop().expect("stopped");
        server.start_again().expect("started");
        let before = renewals();
        wait_for(TIMEOUT, "it is renewed", || renewals() > before);
    }
    assert!(is_alive(program));
    assert!(!second.lines.try_iter().any(|it| it.contains("acquired")));
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn guard_releases_the_lease_of_a_killed_exec() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machines = [(); 2].map(|()| Machine::new(mode, [&server]));
        let first = instance(&machines[0], "1h");
        let program = first.expect_pid("program ");
        assert_eq!(
            machines[1].exec(&["--single=app"], &["./missing"]).ends().0,
            Some(127)
        );
        let second = instance(&machines[1], "1h");
        second.expect("standing by");
        first.signal(Signal::SIGKILL);
        second.expect("program ");
        assert!(!is_alive(program));
    });
}

#[test]
#[ignore = "needs root, sqlite3 and FUSE"]
fn process_1_reaps_orphans_as_holder_and_as_standby() {
    if !nix::unistd::geteuid().is_root() {
        return skip("a PID namespace needs root");
    }
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machines = [(); 2].map(|()| Machine::new(mode, [&server]));
        let mut containers = Vec::new();
        for (machine, state) in machines.iter().zip(["is up", "standing by"]) {
            let exec = machine.sh(&["--single=app", "--lease=1h"], "echo is up; read line");
            let mut unshare = Command::new("unshare");
            unshare.args(["--pid", "--kill-child", "--mount-proc"]);
            unshare.arg(exec.get_program()).args(exec.get_args());
            let container = Running::start(unshare);
            container.expect(state);
            let namespaces = format!("/proc/{}/ns", container.child.id());
            // The process keeps its directory until it is reaped.
            let check = "orphan=$(sh -c 'sleep 0.1 & echo $!'); while test -e /proc/$orphan; do sleep 0.05; done";
            let mut enter = Command::new("nsenter");
            enter.args([
                format!("--pid={namespaces}/pid_for_children"),
                format!("--mount={namespaces}/mnt"),
            ]);
            enter.args(["sh", "-ec", check]);
            assert_eq!(Running::start(enter).status(), Some(0));
            containers.push(container);
        }
    });
}

/// Runs `exec --single` without a directory. The program is a `sqlite3` shell that has opened the database `a`.
fn migrator(server: &Server, lease: &str) -> Running {
    let (extension, script) = (
        sqlite_extension(),
        "echo guard $PPID; echo program $$; exec sqlite3 -cmd \".load $0\" -cmd '.open file:a?vfs=dq'",
    );
    let mut command = dq_exec([
        "--server",
        server.address(),
        "--single=migrate",
        "--lease",
        lease,
        "--",
    ]);
    command.args(["sh", "-ec", script]).arg(extension);
    Running::start(command)
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn migrators_with_the_extension_take_turns_and_a_former_one_cannot_commit() {
    needs!("sqlite3");
    let server = testutil::single(&[]);
    let mut first = migrator(&server, "3s");
    let [guard, program] = ["guard ", "program "].map(|text| first.expect_pid(text));
    let mut second = migrator(&server, "1h");
    second.expect("standing by");
    first.signal(Signal::SIGSTOP);
    kill(guard, Signal::SIGSTOP).expect("stopped");
    second.expect("program ");
    let mut third = migrator(&server, "1h");
    third.expect("standing by");

    kill(program, Signal::SIGCONT).expect("it is alive");
    first.send("CREATE TABLE first (n);");
    first.expect("another instance has the lease");
    first.signal(Signal::SIGCONT);
    assert_eq!(first.status(), Some(125));
    for (migrator, table) in [(&mut second, "second"), (&mut third, "third")] {
        migrator.send(&format!("CREATE TABLE {table} (n);\n.exit"));
        assert_eq!(migrator.status(), Some(0));
    }
    let tables = testutil::pool([&server], "a").rows::<String>("SELECT name FROM sqlite_schema");
    assert_eq!(tables, ["second", "third"]);
}
