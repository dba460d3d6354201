//! Runs programs. These functions panic if a program cannot be started.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::servers::{Kind, needs_system};

/// Returns a command for `dq-server` with its first arguments.
#[track_caller]
pub fn dq_server(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(Kind::Dq.program().expect("dq-server is built"));
    command.args(arguments);
    command
}

/// Returns a command that runs `dq-server exec` with these arguments, in a process group of its own.
///
/// The program's parent is in another group, so its exit can orphan the group that it is in, as under `setsid`. The
/// kernel then sends that group SIGHUP and SIGCONT, which would resume the nodes that other tests have paused.
#[track_caller]
pub fn dq_exec(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = dq_server(["exec"]);
    command.args(arguments).process_group(0);
    command
}

/// Returns what the `sqlite3` shell prints for SQL on a file, which has to succeed.
#[track_caller]
pub fn sqlite3(file: &Path, sql: &str) -> String {
    needs_system("sqlite3");
    Command::new("sqlite3").arg(file).arg(sql).succeeds()
}

pub trait Run {
    /// Starts it, and adds its stderr to the test's output, which is shown only if the test fails.
    #[track_caller]
    fn starts(&mut self) -> Child;

    /// Returns the exit status, stdout and stderr.
    #[track_caller]
    fn streams(&mut self) -> (Option<i32>, String, String);

    /// Returns the exit status, and stdout followed by stderr.
    #[track_caller]
    fn ends(&mut self) -> (Option<i32>, String) {
        let (code, text, errors) = self.streams();
        (code, text + &errors)
    }

    /// Returns whether it has succeeded, and stdout followed by stderr.
    #[track_caller]
    fn outcome(&mut self) -> (bool, String) {
        let (code, text) = self.ends();
        (code == Some(0), text)
    }

    /// Returns stdout. Panics if it fails.
    #[track_caller]
    fn succeeds(&mut self) -> String;

    /// Checks that it succeeds, with this in stdout or stderr.
    #[track_caller]
    fn succeeds_with(&mut self, part: &str) {
        let (succeeds, text) = self.outcome();
        assert!(succeeds && text.contains(part), "{part:?}: {text}");
    }

    /// Checks that it fails, with this in stdout or stderr.
    #[track_caller]
    fn fails_with(&mut self, part: &str) {
        let (succeeds, text) = self.outcome();
        assert!(!succeeds && text.contains(part), "{part:?}: {text}");
    }
}

impl Run for Command {
    fn starts(&mut self) -> Child {
        let mut child = self.stderr(Stdio::piped()).spawn().expect("it starts");
        let errors = BufReader::new(child.stderr.take().expect("piped"));
        std::thread::spawn(|| {
            for line in errors.split(b'\n').map_while(Result::ok) {
                eprintln!("{}", String::from_utf8_lossy(&line));
            }
        });
        child
    }

    fn streams(&mut self) -> (Option<i32>, String, String) {
        let ran = self.output().expect("it starts");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (ran.status.code(), text(&ran.stdout), text(&ran.stderr))
    }

    fn succeeds(&mut self) -> String {
        let (code, text, errors) = self.streams();
        assert_eq!(code, Some(0), "{self:?}\n{text}{errors}");
        text
    }
}
