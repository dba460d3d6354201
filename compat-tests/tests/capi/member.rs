//! Processes of `go/v3/member`, a go-dqlite application on dq's library that takes commands.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use dq_blackbox::faults;
use dq_blackbox::faults::namespace::Namespace;
use dq_blackbox::faults::network::Network;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{find_in_path_or_skip, skip};
use dq_blackbox::testutil::{TIMEOUT, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{library, repository};

/// Returns the program, which the first test builds.
pub(crate) fn program() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let module = repository().join("compat-tests/go/v3");
        // Tests in other processes build it too. The compiler leaves a program that is up to date alone.
        let turn = File::open(&module).expect("the module exists");
        turn.lock().expect("a lock");
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("member");
        Command::new("go")
            .args([
                "build",
                "-buildvcs=false",
                "-tags=libsqlite3,nosqlite3",
                "-o",
            ])
            .args([&program, Path::new("./member")])
            .env("CGO_CFLAGS", format!("-I{}/include", library().display()))
            .env("CGO_LDFLAGS", format!("-L{}/lib", library().display()))
            .current_dir(module)
            .succeeds();
        program
    })
}

/// Returns machines on one network, or `None` after reporting that the test is skipped.
pub(crate) fn hosts(count: u8) -> Option<(Vec<Namespace>, Network)> {
    find_in_path_or_skip("go")?;
    if let Err(why) = faults::possible() {
        skip(&why.to_string());
        return None;
    }
    let host = |number| Namespace::new(number).expect("a namespace");
    let (hosts, devices) = (0..count).map(host).unzip();
    Some((hosts, Network::new(devices, 0)))
}

/// A running process. It is killed when dropped, and a failed test prints its log.
pub(crate) struct Member {
    pub(crate) address: String,
    pub(crate) dir: TempDir,
    child: Child,
    responses: Receiver<String>,
}

impl Member {
    /// Starts a member, and waits until it has joined. `configure` adds flags and variables.
    pub(crate) fn start(
        host: &Namespace,
        address: &str,
        configure: impl FnOnce(&mut Command),
    ) -> Member {
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(program());
        configure(&mut command);
        command
            .arg(dir.path())
            .arg(address)
            .env("LD_LIBRARY_PATH", library().join("lib"))
            .env("LIBDQLITE_TRACE", "2")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.path().join("log")).expect("a file"));
        let mut child = host.within(|| command.spawn()).expect("it starts");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let (sender, responses) = mpsc::channel();
        thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .try_for_each(|it| sender.send(it))
        });
        let member = Member {
            address: address.to_owned(),
            dir,
            child,
            responses,
        };
        member.does("start");
        member
    }

    #[track_caller]
    pub(crate) fn ask(&self, command: &str) -> String {
        let mut input = self.child.stdin.as_ref().expect("piped");
        writeln!(input, "{command}").expect("it runs");
        match self.responses.recv_timeout(TIMEOUT) {
            Ok(response) => response,
            Err(why) => panic!("{}: {command}: {why}", self.address),
        }
    }

    #[track_caller]
    pub(crate) fn does(&self, command: &str) {
        assert_eq!(self.ask(command), "ok", "{}: {command}", self.address);
    }

    /// Repeats a command until it gives this response.
    #[track_caller]
    pub(crate) fn wait_for(&self, command: &str, wanted: &str) {
        wait_until(TIMEOUT, || self.ask(command), |it| it == wanted);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let id = self.child.id().try_into().expect("a process id");
        kill(Pid::from_raw(id), signal).expect("it runs");
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("the log exists")
    }

    /// Returns the names of its threads.
    pub(crate) fn threads(&self) -> Vec<String> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("it runs");
        let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).ok();
        let names = tasks.flatten().filter_map(name);
        names.map(|name| name.trim_end().to_owned()).collect()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("The log of {}:\n{}", self.address, self.log());
        }
    }
}
