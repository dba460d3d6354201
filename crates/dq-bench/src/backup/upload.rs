//! The bytes that dq and Litestream upload for the same updates, which both get at the same time.

use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use dq_blackbox::program::Run;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::find_in_path;
use dq_blackbox::testutil::wait_for;
use tempfile::TempDir;

use super::Options;
use super::node::{Node, TIMEOUT, published, total_bytes};
use super::workload::{self, UPDATE, UPDATES_PER_SECOND};
use crate::document;
use crate::measurements::{grouped, short};
use crate::peers::product::DQ;

/// Time for the last uploads, which happen once a second.
const SETTLE: Duration = Duration::from_secs(3);

pub(super) fn measure(options: &Options) -> io::Result<String> {
    let litestream = Litestream::start(&options.dir, options.size)?;
    let node = Node::start(&options.dir, options.size)?;
    let uploaded = || {
        sleep(SETTLE);
        let theirs = litestream.as_ref().map_or(Ok(0), Litestream::uploaded)?;
        io::Result::Ok([total_bytes(node.ticks())?, theirs])
    };
    let before = uploaded()?;
    let (mut connection, mut random, began) = (node.connect()?, Rng::new(1), Instant::now());
    let updates = options.seconds * UPDATES_PER_SECOND;
    for number in 1..=updates {
        let values = workload::update(&mut random, options.size);
        if let Some(Litestream { db, .. }) = &litestream {
            let updated = db.execute(UPDATE, values.clone());
            updated.map_err(io::Error::other)?;
        }
        let updated = connection.execute(UPDATE, values);
        updated.map_err(io::Error::other)?;
        let due = Duration::from_secs(number.into()) / UPDATES_PER_SECOND;
        sleep(due.saturating_sub(began.elapsed()));
    }
    let mut text = format!(
        "{} updates in {:.0} s on {} MB of data, uploaded once a second.\n\n{}",
        grouped(updates.into()),
        began.elapsed().as_secs_f64(),
        options.size,
        document::head("Backup", ["Bytes uploaded per update", "Ratio to dq"])
    );
    let after = uploaded()?;
    let [ours, theirs] = [0, 1].map(|at| (after[at] - before[at]) as f64 / f64::from(updates));
    let cells = |bytes| [grouped(bytes), short(bytes / ours)];
    node.verify()?;
    text += &document::row(&DQ.version(), cells(ours));
    if let Some(litestream) = &litestream {
        litestream.verify(node.checksum()?)?;
        let version = Command::new("litestream").arg("version").succeeds();
        let name = format!("Litestream {}", version.trim().trim_start_matches('v'));
        text += &document::row(&name, cells(theirs));
    }
    Ok(text)
}

/// An SQLite file that Litestream replicates with its default settings.
struct Litestream {
    child: Child,
    db: rusqlite::Connection,
    url: String,
    dir: TempDir,
}

impl Litestream {
    /// Returns once the initial data is uploaded, or `None` if the program is missing.
    fn start(parent: &Path, mb: u32) -> io::Result<Option<Litestream>> {
        if find_in_path("litestream").is_none() {
            eprintln!("Litestream is left out: no program litestream in PATH");
            return Ok(None);
        }
        let dir = tempfile::tempdir_in(parent.canonicalize()?)?;
        let file = dir.path().join("app");
        let db = rusqlite::Connection::open(&file).map_err(io::Error::other)?;
        // Checkpoints are left to Litestream, since one that it misses costs it a full upload.
        let setup = format!(
            "BEGIN; {}; COMMIT; PRAGMA journal_mode = wal; PRAGMA wal_autocheckpoint = 0",
            workload::fill(mb).collect::<Vec<_>>().join(";")
        );
        db.execute_batch(&setup).map_err(io::Error::other)?;
        let url = format!("file://{}/store", dir.path().display());
        let mut command = Command::new("litestream");
        command.arg("replicate").arg(file).arg(&url);
        let litestream = Litestream {
            child: command.stdout(Stdio::null()).spawn()?,
            db,
            url,
            dir,
        };
        let has_uploaded = || litestream.uploaded().is_ok_and(|bytes| bytes > 0);
        wait_for(TIMEOUT, "Litestream's first upload", has_uploaded);
        Ok(Some(litestream))
    }

    /// Counts level 0 only. The higher levels repeat the initial data, which would dominate a short run.
    fn uploaded(&self) -> io::Result<u64> {
        total_bytes(published(&self.dir.path().join("store/ltx/0")))
    }

    fn verify(&self, checksum: i64) -> io::Result<()> {
        // Checking the original first shows whether dq's database or Litestream's backup is at fault.
        workload::verify(&self.dir.path().join("app"), checksum)?;
        let file = self.dir.path().join("restored-by-litestream");
        let mut command = Command::new("litestream");
        command.args(["restore", "-o"]).arg(&file).arg(&self.url);
        command.succeeds();
        workload::verify(&file, checksum)
    }
}

impl Drop for Litestream {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
