//! `dq-server check`: reports the contents of a data directory, as text or JSON.
//!
//! It only reads and takes no lock, so it can run on the directory of a running node. It then reports on the files as
//! they were at one moment.

use std::fmt;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use dq_raft::disk::Disk;
use dq_raft::log::check::{self, Report, Starter};
use dq_raft::log::recover::analyze;
use dq_raft::{DiskError, FsDisk, RecoverError, RecoverOptions, SnapshotError};
use dq_server::internals::{directory, page_memory, snapshot};
use dq_wire::disk::names::LOCK_FILE;

use crate::lock_holder::holder;
use frozen::Frozen;

mod frozen;
mod going_back;
mod json;
mod pages;
pub(super) mod replay;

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
        let holder = holder(&self.dir);
        let beside_node = || self.check(&Frozen::of(&disk)?, &disk, holder);
        let checked = match holder.is_none().then(|| self.check(&disk, &disk, None)) {
            None => beside_node(),
            // The lock of a node in another container does not show.
            Some(Err(error)) if error.is_not_found() => beside_node(),
            Some(checked) => checked,
        };
        checked.unwrap_or_else(|error| self.unreadable(&error))
    }

    /// Checks the files of `disk`, which stands for `live` while the process `holder` uses that.
    fn check(
        &self,
        disk: &impl Disk,
        live: &FsDisk,
        holder: Option<u32>,
    ) -> Result<ExitCode, DiskError> {
        let starter = self.id.zip(self.address.clone());
        let starter = starter.map(|(id, address)| Starter { id, address });
        let options = RecoverOptions::default();
        let mut report = check::check_for(disk, &options, starter.as_ref())?;
        // The newest snapshot is examined last.
        let (mut sizes, mut is_checkpoint) = (snapshot::PageCounts::new(), false);
        let (mut damage, mut unread) = (None, None);
        let newest = report.snapshots.last().map(|it| it.name);
        report.examine_snapshots(disk, &options, |name| {
            is_checkpoint = snapshot::is_checkpoint(disk, name);
            let counted = if !is_checkpoint {
                snapshot::page_counts(disk, name)
            } else if Some(name) != newest {
                // Its slots may have been reused, and a start deletes it.
                return Ok(());
            } else if let Some(found) = pages::verify(disk, live, name) {
                found.map(|verdict| {
                    damage = verdict.damage;
                    verdict.sizes
                })
            } else {
                unread = Some(
                    "the running node replaces its checkpoints faster than they can be read"
                        .to_owned(),
                );
                return Ok(());
            };
            if let Err(SnapshotError::Disk(error)) = &counted {
                unread = Some(error.to_string());
            }
            counted.map(|counts| sizes = counts)
        });
        if let Some(why) = unread {
            return Ok(self.unreadable(&why));
        }
        // It does not keep a node from starting.
        if let Some((damage, newest)) = damage.zip(report.snapshots.last_mut()) {
            newest.data = Err(damage.to_string());
        }
        if let Err(error) = page_memory::limit(None, &self.spill_directory()) {
            return Ok(self.unreadable(&error));
        }
        // Any error from here on is in the report already.
        let analysis = analyze(disk, &options);
        // A running node has applied its log, and needs the memory and disk space that this would take.
        if holder.is_none()
            && let Ok(analysis) = &analysis
            && let Some(refusal) = replay::refusal(disk, analysis)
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
        let is_incomplete = analysis
            .as_ref()
            .is_ok_and(|it| it.missing_entries().is_some());
        let summary = if report.is_sound() && !is_unused && !is_incomplete {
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
        Ok(match io::stdout().write_all(text.as_bytes()) {
            Err(error) => self.unreadable(&error),
            Ok(()) if report.is_sound() => ExitCode::SUCCESS,
            Ok(()) => ExitCode::from(CORRUPT),
        })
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
