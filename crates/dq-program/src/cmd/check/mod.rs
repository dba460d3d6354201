//! `dq-server check`: reports the contents of a data directory, as text or JSON.
//!
//! It only reads and takes no lock, so it can run on the directory of a running node. The report on files that are
//! being written may then be wrong.

use std::fmt;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use dq_raft::log::check::{self, Report, Starter};
use dq_raft::log::recover::analyze;
use dq_raft::{RecoverError, RecoverOptions};
use dq_server::internals::{directory, page_memory, snapshot};
use dq_wire::disk::names::LOCK_FILE;

use crate::lock_holder::holder;

mod going_back;
mod json;
mod replay;

/// Exit status if something is corrupt.
const CORRUPT: u8 = 1;

/// Exit status if the directory cannot be read.
const UNREADABLE: u8 = 2;

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Data directory.
    dir: PathBuf,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Also report whether a node with this id would start.
    #[arg(long, requires = "address")]
    id: Option<u64>,
    /// Address of that node.
    #[arg(long, requires = "id")]
    address: Option<String>,
}

impl Check {
    /// Prints the report. The exit code says whether the directory is intact.
    pub(crate) fn run(&self) -> ExitCode {
        let disk = match directory::look_to_read(&self.dir) {
            Ok(disk) => disk,
            Err(error) => return self.unreadable(&error),
        };
        let starter = self.id.zip(self.address.clone());
        let starter = starter.map(|(id, address)| Starter { id, address });
        let options = RecoverOptions::default();
        let mut report = match check::check_for(&disk, &options, starter.as_ref()) {
            Ok(report) => report,
            Err(error) => return self.unreadable(&error),
        };
        // The newest snapshot is examined last.
        let (mut sizes, mut is_checkpoint) = (snapshot::PageCounts::new(), false);
        let unexamined = report.start.clone();
        report.examine_snapshots(&disk, &options, |name| {
            is_checkpoint = snapshot::is_checkpoint(&disk, name);
            match snapshot::page_counts(&disk, name) {
                // A running node has replaced the checkpoint meanwhile, and reuses its slots.
                Err(_) if is_checkpoint && !snapshot::is_checkpoint(&disk, name) => Ok(()),
                counted => counted.map(|counts| sizes = counts),
            }
        });
        let holder = holder(&self.dir);
        if let Err(error) = page_memory::limit(None, &self.spill_directory()) {
            return self.unreadable(&error);
        }
        // Any error from here on is in the report already.
        let analysis = analyze(&disk, &options);
        // A start does not read every page of a checkpoint.
        if is_checkpoint
            && !report.is_sound()
            && let Ok(analysis) = &analysis
            && let Some(meta) = &analysis.recovered.snapshot
            && snapshot::load_snapshot(&disk, meta).is_ok()
        {
            report.start = unexamined;
        }
        // A running node has applied its log, and needs the memory and disk space that this would take.
        if holder.is_none()
            && let Ok(analysis) = &analysis
            && let Some(refusal) = replay::refusal(&disk, analysis)
        {
            report.start = refusal;
        }
        let log = analysis.as_ref().ok().map(|analysis| &analysis.recovered);
        let is_unused = is_unused(&report);
        let obstacle = if is_unused {
            Some(RecoverError::NeverStarted.to_string())
        } else {
            going_back::obstacle(&report, log, sizes, is_checkpoint)
        };
        let summary = if report.is_sound() && !is_unused {
            "Intact.\n"
        } else {
            ""
        };
        let verdict = match &obstacle {
            Some(why) if is_unused => {
                format!("{why}, so there is nothing to check: a data directory holds `metadata1`")
            }
            None => "C dqlite: can take over".to_owned(),
            Some(why) => format!("C dqlite: cannot take over: {why}"),
        };
        let text = match (self.json, holder) {
            (true, holder) => {
                json::report(&report, holder, is_checkpoint, obstacle.as_deref()) + "\n"
            }
            (false, None) => format!("{summary}{report}{verdict}\n"),
            (false, Some(process)) => format!(
                "{LOCK_FILE}: locked by process {process}: a node uses the directory, so this \
                 report may be out of date\n{summary}{report}{verdict}\n"
            ),
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) => self.unreadable(&error),
            Ok(()) if report.is_sound() => ExitCode::SUCCESS,
            Ok(()) => ExitCode::from(CORRUPT),
        }
    }

    /// Returns where pages spill to an unlinked file: in the data directory, as the node's do, unless that is read-only.
    fn spill_directory(&self) -> PathBuf {
        match directory::look(&self.dir) {
            Ok(_) => self.dir.clone(),
            Err(_) => std::env::temp_dir(),
        }
    }

    fn unreadable(&self, error: &dyn fmt::Display) -> ExitCode {
        // A failure to print cannot be reported.
        let _ = writeln!(io::stderr(), "error: {}: {error}", self.dir.display());
        ExitCode::from(UNREADABLE)
    }
}

/// Returns whether no node has left a file here, as in the parent of a data directory.
fn is_unused(report: &Report) -> bool {
    report.is_sound()
        && report.node.is_none()
        && report.metadata.is_empty()
        && report.snapshots.is_empty()
        && report.segments.is_empty()
}
