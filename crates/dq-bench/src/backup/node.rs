//! A single node that backs up to a directory.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use dq_blackbox::program::dq_server;
use dq_blackbox::restored::MANIFEST;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, wait_for};
use dq_client::Connection;
use tempfile::TempDir;

use super::workload;

const DATABASE: &str = "app";

/// Longest wait for a backup.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Node {
    server: Server,
    dir: TempDir,
}

impl Node {
    /// Starts a node with so many MB of data, and waits for their full backup.
    pub(super) fn start(parent: &Path, mb: u32) -> io::Result<Node> {
        let dir = tempfile::tempdir_in(parent.canonicalize()?)?;
        let setup = Options {
            deadline: TIMEOUT,
            ..Options::stock(1).parent_dir(dir.path())
        };
        let server = testutil::start(Kind::Dq, setup);
        let mut node = Node { server, dir };
        let mut connection = node.connect()?;
        for sql in workload::fill(mb) {
            connection.execute(&sql, ()).map_err(io::Error::other)?;
        }
        // Backups begin only now, or the data would be uploaded as changes.
        node.server.kill()?;
        std::fs::create_dir(node.store())?;
        node.server.set_arguments(vec![
            format!("--backup-to={}", node.store().display()),
            "--backup-changes-every=1s".to_owned(),
        ]);
        node.server.start_again()?;
        wait_for(TIMEOUT, "a full backup", || node.full_backups() > 0);
        Ok(node)
    }

    pub(super) fn connect(&self) -> io::Result<Connection> {
        let pool = testutil::pool([&self.server], DATABASE);
        pool.get().map_err(io::Error::other)
    }

    pub(super) fn checksum(&self) -> io::Result<i64> {
        let sum = self.connect()?.query_one(workload::CHECKSUM, ());
        sum.map_err(io::Error::other)
    }

    fn store(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    fn full_backups(&self) -> usize {
        let backups = published(&self.store());
        backups.filter(|dir| dir.join(MANIFEST).exists()).count()
    }

    /// Returns the files with changes.
    pub(super) fn ticks(&self) -> impl Iterator<Item = PathBuf> {
        published(&self.store().join("changes")).flat_map(|stream| published(&stream))
    }

    /// Restores the latest state to a file, and compares that with the node's.
    pub(super) fn verify(&self) -> io::Result<()> {
        let scratch = tempfile::tempdir_in(self.dir.path())?;
        let target = scratch.path().join("restored");
        let status = dq_server(["restore", "--latest", "--to"])
            .args([&target, &self.store()])
            .env("TMPDIR", scratch.path())
            .env_remove("DQ_SERVER")
            .stdout(Stdio::null())
            .status()?;
        if !status.success() {
            return Err(io::Error::other("the restore failed"));
        }
        workload::verify(&target.join(DATABASE), self.checksum()?)
    }
}

/// Lists a directory that may not exist yet, without the temporary files of dq and Litestream.
pub(super) fn published(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_temporary = |name: &[u8]| name.starts_with(b".") || name.ends_with(b".tmp");
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries
        .filter(move |entry| !is_temporary(entry.file_name().as_encoded_bytes()))
        .map(|entry| entry.path())
}

pub(super) fn total_bytes(files: impl Iterator<Item = PathBuf>) -> io::Result<u64> {
    files.map(|file| Ok(file.metadata()?.len())).sum()
}
