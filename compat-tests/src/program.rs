//! Runs programs to their end. All functions panic if a program cannot be started.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use crate::servers::Kind;

/// Returns a command for `dq-server` with its first arguments.
#[track_caller]
pub fn dq_server(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(Kind::Ours.program().expect("dq-server is built"));
    command.args(arguments);
    command
}

/// Returns what the `sqlite3` shell prints for SQL on a file, which has to succeed.
#[track_caller]
pub fn sqlite3(file: &Path, sql: &str) -> String {
    Command::new("sqlite3").arg(file).arg(sql).succeeds()
}

pub trait Run {
    /// Returns the exit status, and stdout followed by stderr.
    #[track_caller]
    fn ends(&mut self) -> (Option<i32>, String);

    /// Returns whether it has succeeded, and stdout followed by stderr.
    #[track_caller]
    fn outcome(&mut self) -> (bool, String) {
        let (code, text) = self.ends();
        (code == Some(0), text)
    }

    /// Returns stdout. Panics if it fails.
    #[track_caller]
    fn succeeds(&mut self) -> String;
}

impl Run for Command {
    fn ends(&mut self) -> (Option<i32>, String) {
        let output = self.output().expect("it starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code(), text)
    }

    fn succeeds(&mut self) -> String {
        let output = self.output().expect("it starts");
        let [text, errors] = [&output.stdout, &output.stderr].map(|s| String::from_utf8_lossy(s));
        let status = output.status;
        assert!(status.success(), "{self:?}: {status}\n{text}{errors}");
        text.into_owned()
    }
}
