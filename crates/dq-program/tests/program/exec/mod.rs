//! `dq-server exec`: what happens before, around and after the program. The mount itself has its own tests.

mod bypass;
mod commits;
mod import;
mod local_reads;
pub(crate) mod relay;
mod single;
mod volume;
mod volume_backup;
mod walk;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crossbeam_channel::Receiver;
use dq_blackbox::program::{Run, dq_exec, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, skip, sqlite_extension};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, wait_for};
use dq_blackbox::tls::Files;
use dq_blackbox::{assert_contains, needs};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// Runs a test with `--preload`, and with `--mount` where FUSE is available.
fn in_both_modes(test: impl Fn(&str) + Sync) {
    needs!("sqlite3");
    sqlite_extension();
    std::thread::scope(|scope| {
        scope.spawn(|| test("--preload"));
        match File::options().write(true).open("/dev/fuse") {
            Ok(_) => test("--mount"),
            Err(_) => skip("exec --mount needs /dev/fuse"),
        }
    });
}

/// An application's directory on one machine.
struct Machine {
    root: TempDir,
    options: Vec<String>,
}

impl Machine {
    fn new<'s>(mode: &str, servers: impl IntoIterator<Item = &'s Server>) -> Machine {
        let root = TempDir::new().expect("a directory");
        fs::create_dir(root.path().join("db")).expect("created");
        let addresses: Vec<_> = servers.into_iter().map(Server::address).collect();
        let options = vec![
            format!("--server={}", addresses.join(",")),
            format!("{mode}={}/db", root.path().display()),
        ];
        Machine { root, options }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("db").join(name)
    }

    fn exec(&self, options: &[&str], program: &[&str]) -> Command {
        let mut command = dq_exec(&self.options);
        command.args(options).arg("--");
        command.args(program).current_dir(&self.root);
        command
    }

    fn sh(&self, options: &[&str], script: &str) -> Command {
        self.exec(options, &["sh", "-ec", script])
    }

    /// Checks that `exec` fails with this message, and that the program does not start.
    #[track_caller]
    fn refuses(&self, options: &[&str], message: &str) {
        let (status, output, errors) = self.sh(options, "echo started").streams();
        assert_eq!((status, output.as_str()), (Some(125), ""), "{errors}");
        assert_contains!(errors, message);
    }

    fn is_mounted(&self) -> bool {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("read");
        mounts.contains(&*self.root.path().to_string_lossy())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = dq_mount::clean_up(&self.root.path().join("db"));
    }
}

/// A process, and the lines of both its output streams.
struct Running {
    child: Child,
    lines: Receiver<String>,
}

impl Running {
    fn start(mut command: Command) -> Running {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command.stdout(writer.try_clone().expect("cloned"));
        let child = command.stderr(writer).stdin(Stdio::piped()).spawn();
        let (sender, lines) = crossbeam_channel::unbounded();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                eprintln!("{line}");
                let _ = sender.send(line);
            }
        });
        let child = child.expect("it starts");
        Running { child, lines }
    }

    /// Waits for a line with this text, and returns what follows it.
    #[track_caller]
    fn expect(&self, text: &str) -> String {
        loop {
            let line = self.lines.recv_timeout(2 * TIMEOUT).expect(text);
            if let Some((_, rest)) = line.split_once(text) {
                return rest.to_owned();
            }
        }
    }

    #[track_caller]
    fn expect_pid(&self, text: &str) -> Pid {
        Pid::from_raw(self.expect(text).parse().expect("a number"))
    }

    fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("piped"), "{line}").expect("written");
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).expect("signalled");
    }

    fn status(&mut self) -> Option<i32> {
        testutil::retry(TIMEOUT, || {
            self.child.try_wait().expect("waited").ok_or("it runs")
        })
        .code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn is_alive(pid: Pid) -> bool {
    // A zombie has no executable.
    Path::new(&format!("/proc/{pid}/exe")).exists()
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn machines_share_the_databases_of_their_prefix() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let [first, second, other] = [(); 3].map(|()| Machine::new(mode, [&server]));
        let mut create = first.sh(
            &["--prefix=a-"],
            "sqlite3 app.db 'CREATE TABLE t AS SELECT 7'; echo kept >note",
        );
        create.current_dir(first.path("")).succeeds();
        assert!(!first.is_mounted() && first.path("note").exists());
        assert_eq!(
            testutil::pool([&server], "a-app.db").number("SELECT * FROM t"),
            7
        );
        let read = "ls db; sqlite3 db/app.db 'SELECT * FROM t'";
        assert_eq!(second.sh(&["--prefix=a-"], read).succeeds(), "app.db\n7\n");
        assert_eq!(other.sh(&["--prefix=b-"], "ls db").succeeds(), "");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn signals_and_the_exit_status_are_passed_on() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        assert_eq!(machine.sh(&[], "kill -9 $$").ends().0, Some(137));
        assert_eq!(machine.exec(&[], &["./missing"]).ends().0, Some(127));
        assert_eq!(machine.exec(&[], &["/dev/null"]).ends().0, Some(126));
        let script = "trap 'echo reloaded' USR1; trap 'sqlite3 db/a \"CREATE TABLE t AS SELECT 1\"; exit 3' TERM
            sleep 600 & echo child $!; while :; do sleep 0.1; done";
        let mut running = Running::start(machine.sh(&[], script));
        let child = running.expect_pid("child ");
        running.signal(Signal::SIGUSR1);
        running.expect("reloaded");
        running.signal(Signal::SIGTERM);
        assert_eq!(running.status(), Some(3));
        assert!(!is_alive(child) && !machine.is_mounted());
        assert_eq!(testutil::pool([&server], "a").number("SELECT * FROM t"), 1);
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn killing_exec_or_its_guard_ends_every_process_and_loses_nothing() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        let script = "sqlite3 db/a 'CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)'
            echo guard $PPID; (setsid sleep 600 & echo daemon $!); echo program $$; exec sleep 600";
        for kills_guard in [false, true] {
            let mut running = Running::start(machine.sh(&[], script));
            let pids = ["guard ", "daemon ", "program "].map(|text| running.expect_pid(text));
            if kills_guard {
                kill(pids[0], Signal::SIGKILL).expect("killed");
            } else {
                running.signal(Signal::SIGKILL);
            }
            assert_eq!(running.status(), kills_guard.then_some(125));
            wait_for(TIMEOUT, "all have ended", || {
                !pids.into_iter().any(is_alive)
            });
        }
        assert_eq!(
            machine
                .sh(&[], "sqlite3 db/a 'SELECT count(*) FROM t'")
                .succeeds(),
            "2\n"
        );
        assert!(!machine.is_mounted());
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn program_starts_only_once_the_cluster_is_up() {
    in_both_modes(|mode| {
        let mut server = testutil::single(&[]);
        testutil::pool([&server], "app.db").run("CREATE TABLE t (n)");
        server.kill().expect("killed");
        let machine = Machine::new(mode, [&server]);
        machine.refuses(&["--wait=0"], "check --server");
        let [mut stopped, mut patient] =
            [(); 2].map(|()| Running::start(machine.sh(&["--wait=5m"], "test -e db/app.db")));
        stopped.expect("waiting for the cluster");
        stopped.signal(Signal::SIGTERM);
        assert_eq!(stopped.status(), Some(143));
        testutil::lead_again(&mut server);
        assert_eq!(patient.status(), Some(0));
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn missing_rights_stop_exec() {
    in_both_modes(|mode| {
        let keys = TempDir::new().expect("a directory");
        for arguments in [
            "ca",
            "node node 127.0.0.1",
            "client reader --read a",
            "client writer --write a",
        ] {
            dq_server(["cert"])
                .args(arguments.split(' '))
                .current_dir(&keys)
                .succeeds();
        }
        Files::issue_without_rights(keys.path(), "unstated");
        let files = |name: &str| Files {
            cert: keys.path().join(format!("{name}.crt")),
            key: keys.path().join(format!("{name}.key")),
            ca: keys.path().join("ca.crt"),
        };
        let options = Options::default().tls(&files("node"));
        let server = testutil::start(Kind::Dq, options.with(&["--tls-require-rights"]));
        let [reader, writer, unstated] = ["reader", "writer", "unstated"].map(|name| {
            let mut machine = Machine::new(mode, [&server]);
            machine.options.extend(files(name).arguments());
            machine
        });
        Machine::new(mode, [&server]).refuses(&[], "--tls-cert");
        unstated.refuses(&["--wait=0"], "certificate");
        writer
            .sh(&[], "sqlite3 db/a 'CREATE TABLE t AS SELECT 7'")
            .succeeds();
        writer.refuses(&["--prefix=other-"], "--write other-FILE");
        writer.refuses(&["--single=app"], "--write .dq-leases");
        reader.refuses(&[], "--write a`");
        let mut read = reader.sh(&["--allow-read-only"], "sqlite3 db/a 'SELECT * FROM t'");
        assert_eq!(read.succeeds(), "7\n");
        let insert = "sqlite3 db/a 'PRAGMA journal_mode = WAL; INSERT INTO t VALUES (6) RETURNING 1000 + rowid'";
        let (status, text) = reader.sh(&["--allow-read-only"], insert).ends();
        assert!(status != Some(0) && !text.contains("1002"), "{text}");
        if mode == "--mount" {
            assert_contains!(text, "attempt to write a readonly database");
        }
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn missing_fuse_stops_exec() {
    needs!("unshare");
    if !Command::new("unshare").args(["-m", "true"]).outcome().0 {
        return skip("hiding /dev/fuse needs root");
    }
    let server = testutil::single(&[]);
    let machine = Machine::new("--mount", [&server]);
    let exec = machine.sh(&[], "echo started");
    let mut hidden = Command::new("unshare");
    hidden.args([
        "-m",
        "sh",
        "-ec",
        "mount -t tmpfs none /dev; exec \"$0\" \"$@\"",
    ]);
    let (status, output, errors) = hidden
        .arg(exec.get_program())
        .args(exec.get_args())
        .streams();
    assert_eq!((status, output.as_str()), (Some(125), ""), "{errors}");
    assert_contains!(errors, "/dev/fuse");
    assert_contains!(errors, "--preload");
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn preload_follows_the_directory_while_the_program_runs() {
    needs!("sqlite3");
    sqlite_extension();
    let server = testutil::single(&[]);
    let machine = Machine::new("--preload", [&server]);
    let running = Running::start(machine.sh(&[], "echo started; read end"));
    running.expect("started");
    testutil::pool([&server], "later").run("CREATE TABLE t (n)");
    wait_for(TIMEOUT, "it has a stub", || machine.path("later").exists());
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn new_processes_follow_a_recovery_but_not_a_new_cluster() {
    needs!("sqlite3");
    sqlite_extension();
    let mut own = testutil::start(Kind::Dq, Options::quick(1));
    testutil::pool([&own], "app").run("CREATE TABLE t AS SELECT 'own'");
    let machine = Machine::new("--preload", [&own]);
    let jobs = "while read ms; do
        echo job $(DQ_SQLITE_TIMEOUT_MS=$ms sqlite3 db/app 'SELECT * FROM t' 2>&1); done";
    let mut running = Running::start(machine.sh(&[], jobs));
    let mut job = |timeout_ms| {
        running.send(timeout_ms);
        running.expect("job ")
    };
    assert_eq!(job("120000"), "own");
    for _ in 0..2 {
        crate::own_cluster::recover(&mut own);
        assert_contains!(job("120000"), "recovered", " own");
    }

    let mut options = Options::quick(1);
    options.address = Some(own.address().to_owned());
    own.kill().expect("killed");
    let new = testutil::start(Kind::Dq, options);
    testutil::pool([&new], "app").run("CREATE TABLE t AS SELECT 'stranger'");
    wait_for(TIMEOUT, "the refusal", || {
        let said = job("1000");
        assert!(!said.contains("stranger"), "{said}");
        said.contains("restart the client")
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn database_in_a_subdirectory_is_refused() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let script = "mkdir -p db/a/b; sqlite3 db/a/b/app.db 'CREATE TABLE t (x)'";
        let (status, _, errors) = Machine::new(mode, [&server]).sh(&[], script).streams();
        assert_ne!(status, Some(0));
        assert_contains!(errors, "a/b/app.db", "replicated");
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn copy_of_a_database_does_not_block_the_start() {
    in_both_modes(|mode| {
        let server = testutil::single(&[]);
        let machine = Machine::new(mode, [&server]);
        Command::new("sqlite3")
            .arg(machine.path("app.db.bak"))
            .arg("CREATE TABLE t (x)")
            .succeeds();
        machine.refuses(&[], "--import");
        testutil::pool([&server], "app.db").run("CREATE TABLE t (x)");
        machine.sh(&[], "true").succeeds();
        machine.sh(&["--import"], "true").succeeds();
        assert!(!machine.path("dq-imported").exists());
    });
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn failed_commit_of_another_process_does_not_end_the_program() {
    needs!("sqlite3");
    if File::options().write(true).open("/dev/fuse").is_err() {
        return skip("exec --mount needs /dev/fuse");
    }
    let mut server = testutil::single(&[]);
    let machine = Machine::new("--mount", [&server]);
    let script = "sqlite3 db/app.db 'CREATE TABLE t (n)'; echo ready; read _";
    let mut program = machine.sh(&[], script);
    program.env("DQ_SQLITE_TIMEOUT_MS", "4000");
    let mut running = Running::start(program);
    running.expect("ready");

    let mut shell = Command::new("sqlite3");
    shell.arg(machine.path("app.db"));
    let mut other = Running::start(shell);
    other.send("BEGIN; INSERT INTO t VALUES (1); SELECT 'written';");
    other.expect("written");
    server.kill().expect("it is killed");
    other.send("COMMIT;");
    assert_eq!(other.status(), None, "it is killed");
    running.send("");
    assert_eq!(running.status(), Some(0));
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_a_preloaded_program_gets_the_secret() {
    dq_blackbox::or_return!(volume::needs_fuse());
    sqlite_extension();
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("secret");
    dq_server([Path::new("secret"), &file]).succeeds();
    let secret = fs::read_to_string(&file).expect("read");
    let server = testutil::single(&[&format!("--secret-file={}", file.display())]);
    for (machine, gets_it) in [
        (Machine::new("--preload", [&server]), true),
        (Machine::new("--mount", [&server]), false),
        (Machine::with_volume("wiki", [&server]), false),
    ] {
        let seen = machine
            .exec(&[], &["env"])
            .env("DQ_SECRET", &secret)
            .succeeds();
        assert_contains!(seen, "PATH=");
        assert_eq!(
            seen.contains(secret.trim()),
            gets_it,
            "{:?}",
            machine.options
        );
    }
}

#[test]
#[ignore = "needs sqlite3 and FUSE"]
fn ignored_setting_is_named() {
    let server = testutil::single(&[]);
    in_both_modes(|mode| {
        let machine = Machine::new(mode, [&server]);
        let (status, text) = machine
            .sh(&[], "true")
            .env("DQ_SQLITE_IMMEDIATE", "1")
            .ends();
        let is_named = text.contains("DQ_SQLITE_IMMEDIATE has no effect");
        assert_eq!((status, is_named), (Some(0), mode == "--mount"), "{text}");
    });
}
