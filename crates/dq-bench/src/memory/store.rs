//! What the comparison needs of a database in a process, and dq as one.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dq_blackbox::load::process::Usage;
use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::wait_for;
use dq_client::Pool;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::stat::{major, minor};

use crate::node::{TIMEOUT, connect, wait_for_snapshot};

pub(super) trait Store {
    fn execute(&mut self, sql: &str) -> io::Result<()>;
    /// Returns the number that a query yields.
    fn query(&mut self, sql: &str) -> io::Result<u64>;
    /// Waits for the work that writes have left in the background.
    fn settle(&self);
    fn stop(&mut self) -> io::Result<()>;
    fn kill(&mut self) -> io::Result<()>;
    /// Starts the process again after [`Store::stop`] or [`Store::kill`].
    fn start(&mut self) -> io::Result<()>;
    fn pid(&self) -> u32;
    fn dir(&self) -> PathBuf;
}

/// What a process has used since its start.
pub(super) struct Cost {
    pub(super) cpu_ms: f64,
    /// Bytes read from the disk.
    pub(super) read: f64,
    /// Bytes written to the disk, or to the page cache on their way there.
    pub(super) written: f64,
}

impl Cost {
    pub(super) fn of(pid: u32) -> io::Result<Cost> {
        let path = format!("/proc/{pid}/io");
        let text = fs::read_to_string(&path)?;
        let value = |line: &str| line.strip_prefix("read_bytes: ")?.parse().ok();
        let missing = || io::Error::other(format!("{path} has no read_bytes"));
        let usage = Usage::of(&[pid]);
        Ok(Cost {
            cpu_ms: usage.cpu_us as f64 / 1000.0,
            read: text.lines().find_map(value).ok_or_else(missing)?,
            written: usage.disk_bytes as f64,
        })
    }
}

/// Returns how many read requests the disk under a directory has completed.
pub(super) fn read_requests(dir: &Path) -> io::Result<f64> {
    let device = fs::metadata(dir)?.dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let text = fs::read_to_string(&path).unwrap_or_default();
    let count = text
        .split_whitespace()
        .next()
        .and_then(|it| it.parse().ok());
    count.ok_or_else(|| {
        io::Error::other(format!("{path} is missing: choose a --dir on a plain disk"))
    })
}

/// Drops a directory's files from the page cache, as a reboot would.
pub(super) fn drop_from_cache(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let file = File::open(entry?.path())?;
        // The kernel keeps dirty pages.
        file.sync_all()?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    }
    Ok(())
}

/// One node with default settings.
pub(super) struct Dq {
    pool: Pool,
    server: Server,
}

impl Dq {
    pub(super) fn new(parent: &Path, group: &MemoryGroup) -> io::Result<Dq> {
        let options = Options {
            memory_group: Some(group.members()),
            deadline: TIMEOUT,
            ..Options::stock(1).parent_dir(parent)
        };
        let server = Server::start(Kind::Dq, options)?;
        server.wait_leader(server.address())?;
        let pool = connect(&server)?;
        Ok(Dq { pool, server })
    }

    fn failure(&self, error: &dq_client::Error) -> io::Error {
        io::Error::other(format!("{error}; the node's log:\n{}", self.server.log()))
    }
}

impl Store for Dq {
    fn execute(&mut self, sql: &str) -> io::Result<()> {
        let done = self.pool.execute(sql, ());
        done.map(drop).map_err(|error| self.failure(&error))
    }

    fn query(&mut self, sql: &str) -> io::Result<u64> {
        let number = self.pool.query_one::<i64>(sql, ());
        number
            .map(i64::unsigned_abs)
            .map_err(|error| self.failure(&error))
    }

    fn settle(&self) {
        wait_for_snapshot(&self.server);
    }

    fn stop(&mut self) -> io::Result<()> {
        self.server.stop()
    }

    fn kill(&mut self) -> io::Result<()> {
        self.server.kill()
    }

    fn start(&mut self) -> io::Result<()> {
        self.server.start_again()?;
        // Replaying a long log can outlast the deadline of `wait_leader`.
        wait_for(TIMEOUT, "the node leads", || {
            let has_exited = !matches!(self.server.exit_status(), Ok(None));
            has_exited || self.server.probe_leader().is_ok_and(|it| !it.is_empty())
        });
        self.pool = connect(&self.server)?;
        Ok(())
    }

    fn pid(&self) -> u32 {
        self.server.pid().unwrap_or_default()
    }

    fn dir(&self) -> PathBuf {
        self.server.data_dir()
    }
}
