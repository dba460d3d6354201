//! `dq-server exec`, with a program that only keeps the directory mounted for this process.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub(crate) struct Exec {
    child: Child,
    pub(crate) directory: PathBuf,
}

impl Exec {
    /// Starts a command that has `exec`'s options for `directory`, but no program yet.
    pub(crate) fn start(command: &mut Command, directory: &Path) -> io::Result<Exec> {
        fs::create_dir_all(directory)?;
        let child = command
            // A program that opens no file would make the benchmark look like a daemon.
            .args(["--", "sh", "-c", r#"echo; touch "$0/started"; exec cat"#])
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(directory.with_extension("log"))?)
            .spawn()?;
        Ok(Exec {
            child,
            directory: directory.to_owned(),
        })
    }

    pub(crate) fn wait_for_program(&mut self) -> io::Result<()> {
        let output = self.child.stdout.as_mut().expect("it is piped");
        output.read_exact(&mut [0]).map_err(|_| self.failure())
    }

    pub(crate) fn wait_until_standing_by(&mut self) -> io::Result<()> {
        while !self.log().contains("standing by") {
            if self.child.try_wait()?.is_some() || self.log().contains("acquired the lease") {
                return Err(self.failure());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn peak_mib(&self) -> io::Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        let kib: Option<u64> = words.nth(1).and_then(|it| it.parse().ok());
        Ok(kib.ok_or_else(|| self.failure())? / 1024)
    }

    /// Stops `exec`, which to the others is the same as the loss of its machine.
    pub(crate) fn silence(&self) -> io::Result<()> {
        Ok(kill(
            Pid::from_raw(self.child.id().cast_signed()),
            Signal::SIGSTOP,
        )?)
    }

    /// Kills `exec`, and removes its dead mount.
    pub(crate) fn crash(mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Command::new("umount")
            .arg("-lc")
            .arg(&self.directory)
            .output()
            .map(drop)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.with_extension("log")).unwrap_or_default()
    }

    fn failure(&self) -> io::Error {
        io::Error::other(format!("exec has failed: {}", self.log()))
    }
}

impl Drop for Exec {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = kill(
                Pid::from_raw(self.child.id().cast_signed()),
                Signal::SIGTERM,
            );
            let _ = self.child.wait();
        }
    }
}
