//! Checks that a server still serves, and releases its resources, after clients have misbehaved.

use std::time::{Duration, Instant};
use std::{fs, io};

use crate::servers::Server;
use crate::testutil::TIMEOUT;
use crate::wire::{Wire, exec, query};

/// The polling interval.
const POLL: Duration = Duration::from_millis(20);

/// The resource usage of a server process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vitals {
    /// Memory in use, in bytes.
    pub rss: u64,
    /// Open files.
    pub files: usize,
    pub threads: usize,
}

impl Vitals {
    /// Returns the present resources of the server.
    ///
    /// # Errors
    /// It does not run.
    pub fn of(server: &Server) -> io::Result<Vitals> {
        let pid = server
            .pid()
            .ok_or_else(|| io::Error::other("the server does not run"))?;
        let count = |dir: &str| Ok::<_, io::Error>(fs::read_dir(dir)?.count());
        Ok(Vitals {
            rss: crate::load::process::Usage::of(&[pid]).rss,
            files: count(&format!("/proc/{pid}/fd"))?,
            threads: count(&format!("/proc/{pid}/task"))?,
        })
    }

    /// Asserts that the server's RSS has grown by less than `more` bytes since this sample.
    #[track_caller]
    pub fn bounds(self, server: &Server, more: u64) {
        let now = Vitals::of(server).expect("runs");
        assert!(now.rss < self.rss + more, "{self:?} {now:?}");
    }

    /// Waits until the server serves other clients and its usage is back to this baseline, give or take `slack` bytes.
    ///
    /// # Errors
    /// That does not happen within [`TIMEOUT`].
    pub fn returns(self, server: &Server, slack: u64) -> io::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        // A server at its connection limit must first notice that the clients have left.
        while let Err(error) = serves(server) {
            if Instant::now() > deadline {
                return Err(error);
            }
            std::thread::sleep(POLL);
        }
        // Segments of the log are prepared and closed all the time.
        const FILES_SLACK: usize = 4;
        loop {
            let now = Vitals::of(server)?;
            if now.rss <= self.rss + slack
                && now.files <= self.files + FILES_SLACK
                && now.threads <= self.threads
            {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "it had {self:?} and now has {now:?}; its log:\n{}",
                    server.log()
                )));
            }
            std::thread::sleep(POLL);
        }
    }
}

/// Checks that a new connection can write and read.
///
/// # Errors
/// It cannot.
pub fn serves(server: &Server) -> io::Result<()> {
    let mut wire = Wire::open(server)?;
    for request in [
        exec("CREATE TABLE IF NOT EXISTS alive (n)"),
        exec("INSERT INTO alive VALUES (1)"),
        query("SELECT count(*) FROM alive"),
        exec("DELETE FROM alive"),
    ] {
        let response = wire.ask(&request)?;
        if !matches!(response.header.kind, 6 | 7) {
            return Err(io::Error::other(format!("{response:?}")));
        }
    }
    Ok(())
}
