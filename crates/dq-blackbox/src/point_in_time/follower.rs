//! `dq-server backup --follow` as a child process.

use std::fs::{self, File};
use std::process::Child;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::Location;
use crate::testutil::{TIMEOUT, retry, wait_until};

/// Dropping it kills the process.
#[derive(Debug)]
pub struct Follower {
    child: Child,
    /// Has its log and its temporary files.
    dir: TempDir,
}

impl Follower {
    /// Follows the cluster of the node at this address.
    pub fn start(location: &Location, server: &str, every: &str, arguments: &[&str]) -> Follower {
        let dir = TempDir::new().expect("a directory");
        let child = location
            .command(&["backup", "--follow", "--server", server])
            .args(["--changes-every", every])
            .args(arguments)
            .env("TMPDIR", dir.path())
            .stderr(File::create(dir.path().join("log")).expect("created"))
            .spawn();
        let child = child.expect("it starts");
        Follower { child, dir }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("readable")
    }

    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(TIMEOUT, || self.log(), |log| log.contains(text));
    }

    /// Sends SIGTERM, and returns the exit status.
    #[track_caller]
    pub fn stop(&mut self) -> Option<i32> {
        kill(Pid::from_raw(self.child.id() as i32), Signal::SIGTERM).expect("sent");
        let ended = || self.child.try_wait().expect("our child").ok_or("it runs");
        retry(TIMEOUT, ended).code()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        eprintln!("the follower's log:\n{}", self.log());
    }
}

/// Waits until the next whole second has passed, and returns it as an operator would type it.
pub fn next_second() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
    let next = Duration::from_secs(now.as_secs() + 1);
    sleep(next - now + Duration::from_millis(2));
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + next).to_string()
}
