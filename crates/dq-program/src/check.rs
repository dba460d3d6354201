//! `dq-server check`: reports the contents of a data directory, as text or JSON.
//!
//! It only reads and takes no lock, so it can run on the directory of a running node. The report on files that are
//! being written may then be wrong.

use std::fmt;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use dq_raft::log::check::{self, Report, StartReport, Starter};
use dq_raft::{FsDisk, RecoverOptions};
use dq_server::internals::snapshot;
use dq_wire::disk::names::{FileName, LOCK_FILE};

use crate::json::{Maybe, Text, array, texts};

/// Exit status if something is corrupt.
const DAMAGED: u8 = 1;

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
        let disk = match FsDisk::new(&self.dir) {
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
        report.examine_snapshots(|name| snapshot::examine_snapshot(&disk, name));
        let holder = holder(&self.dir);
        let text = match (self.json, holder) {
            (true, holder) => json(&report, holder) + "\n",
            (false, None) => report.to_string(),
            (false, Some(process)) => format!(
                "{LOCK_FILE}: locked by process {process}: a node uses the directory, so this \
                 report may be out of date\n{report}"
            ),
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) => self.unreadable(&error),
            Ok(()) if report.is_sound() => ExitCode::SUCCESS,
            Ok(()) => ExitCode::from(DAMAGED),
        }
    }

    fn unreadable(&self, error: &dyn fmt::Display) -> ExitCode {
        log::error!("{}: {error}", self.dir.display());
        ExitCode::from(UNREADABLE)
    }
}

/// Returns the process that has locked a directory, if the system reveals it.
#[cfg(not(target_os = "linux"))]
pub(crate) fn holder(_: &Path) -> Option<u32> {
    None
}

/// Returns the process that has locked a directory, if the system reveals it.
#[cfg(target_os = "linux")]
pub(crate) fn holder(dir: &Path) -> Option<u32> {
    use nix::sys::stat::{major, minor, stat};

    let lock = stat(&dir.join(LOCK_FILE)).ok()?;
    let file = format!(
        "{:02x}:{:02x}:{}",
        major(lock.st_dev),
        minor(lock.st_dev),
        lock.st_ino
    );
    let locks = std::fs::read_to_string("/proc/locks").ok()?;
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            [_, "FLOCK", _, _, process, of, ..] if of == file => process.parse().ok(),
            _ => None,
        }
    })
}

/// Returns a report as JSON, with the process that has locked the directory. Indexes and terms are numbers, which may
/// exceed JavaScript's exact range.
fn json(report: &Report, holder: Option<u32>) -> String {
    let members = array(&report.members, |server| {
        let (id, address, role) = (server.id, Text(&server.address), server.role);
        format!("{{\"id\":{id},\"address\":{address},\"role\":\"{role}\"}}")
    });
    let metadata = array(&report.metadata, |metadata| {
        let content = metadata.content.as_deref();
        format!(
            "{{\"file\":{},\"content\":{},\"problem\":{}}}",
            Text(&metadata.file),
            Maybe(content.ok().map(Text)),
            Maybe(content.err().map(|problem| Text(problem)))
        )
    });
    let snapshots = array(&report.snapshots, |snapshot| {
        let (members, bytes) = (snapshot.members.as_ref(), snapshot.data.as_ref());
        format!(
            "{{\"file\":{},\"term\":{},\"index\":{},\"members\":{},\"bytes\":{},\"problem\":{}}}",
            Text(&FileName::Snapshot(snapshot.name).to_string()),
            snapshot.name.term,
            snapshot.name.index,
            Maybe(members.ok()),
            Maybe(bytes.ok()),
            Maybe(members.and(bytes).err().map(|problem| Text(problem)))
        )
    });
    let segments = array(&report.segments, |segment| {
        format!(
            "{{\"file\":{},\"bytes\":{},\"entries\":{},\"first_term\":{},\"last_term\":{},\"problem\":{}}}",
            Text(&segment.file),
            segment.size,
            segment.entries,
            Maybe(segment.terms.map(|(first, _)| first)),
            Maybe(segment.terms.map(|(_, last)| last)),
            Maybe(segment.problem.as_deref().map(Text))
        )
    });
    format!(
        "{{\"sound\":{},\"in_use_by\":{},\"node\":{},\"members\":{members},\"last_index\":{},\"last_term\":{},\
         \"metadata\":{metadata},\"snapshots\":{snapshots},\"segments\":{segments},\
         \"leftovers\":{},\"set_aside\":{},\"others\":{},\"start\":{}}}",
        report.is_sound(),
        Maybe(holder),
        Maybe(report.node),
        Maybe(report.last.map(|(index, _)| index)),
        Maybe(report.last.map(|(_, term)| term)),
        texts(&report.leftovers),
        texts(&report.set_aside),
        texts(&report.others),
        start(&report.start)
    )
}

fn start(start: &StartReport) -> String {
    match start {
        StartReport::Starts {
            term,
            vote,
            snapshot,
            entries,
            repairs,
            notes,
        } => format!(
            "{{\"starts\":true,\"term\":{term},\"vote\":{vote},\"snapshot_index\":{},\
             \"first_entry\":{},\"last_entry\":{},\"repairs\":{},\"notes\":{}}}",
            Maybe(snapshot.map(|snapshot| snapshot.index)),
            Maybe(entries.map(|(first, _)| first)),
            Maybe(entries.map(|(_, last)| last)),
            texts(repairs),
            texts(notes)
        ),
        StartReport::Refuses {
            file,
            detail,
            can_recover_automatically,
        } => format!(
            "{{\"starts\":false,\"file\":{},\"detail\":{},\
             \"can_recover_automatically\":{can_recover_automatically}}}",
            Text(file),
            Text(detail)
        ),
    }
}
