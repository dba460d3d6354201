//! A read-only check of a data directory: lists its files, finds corruption, and predicts whether a node would start.

use std::fmt;
use std::io::Read;

use bytes::Bytes;
use dq_wire::Server;
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{DAMAGE_FILE, FileName, PAGE_FILE, SnapshotName};

use crate::disk::{Disk, DiskError};
use crate::log::format;
use crate::log::identity;
use crate::log::listing::Listing;
use crate::log::load::{last_nonzero, read_closed_segment};
use crate::log::lost::LOST_LOG_FILE;
use crate::log::plan::{FileOp, Segment};
use crate::log::rebuild;
use crate::log::recover::{RecoverError, RecoverOptions, Suspect, analyze, read_snapshot_meta};
use crate::log::snapshot::{SnapshotError, SnapshotReader};
use crate::log::succession;
use crate::log::torn;
use crate::types::LogEntry;

/// The files in which a node keeps state outside of its log.
const STATE_FILES: [&str; 9] = [
    rebuild::REBUILT_FILE,
    rebuild::REBUILDING_FILE,
    PAGE_FILE,
    DAMAGE_FILE,
    identity::CLUSTER_FILE,
    LOST_LOG_FILE,
    succession::ENDED_FILE,
    succession::RENEW_FILE,
    // The lease file of `dq-server`.
    "dq-promise",
];

/// The result of checking a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The id of the node that last ran here, if it was a dq node.
    pub node: Option<u64>,
    /// The members as of the last entry.
    pub members: Vec<Server>,
    /// The index and term of the last entry, or of the snapshot if no entry follows it. Among a cluster's directories,
    /// the most up-to-date log is the one with the highest term, then the highest index. The entry of a recovery
    /// counts with the term of the one before it.
    pub last: Option<(u64, u64)>,
    /// `metadata1` and `metadata2`, if they exist.
    pub metadata: Vec<FileReport>,
    /// The snapshots that have both files, ascending.
    pub snapshots: Vec<SnapshotReport>,
    /// The closed segments, ascending, then the open ones.
    pub segments: Vec<SegmentReport>,
    /// Files that startup deletes: temporary files and snapshots that lack one of their two files.
    pub leftovers: Vec<String>,
    /// Corrupt files that an earlier start set aside.
    pub set_aside: Vec<String>,
    /// Files that are not part of the log.
    pub others: Vec<String>,
    /// What would happen at startup.
    pub start: StartReport,
}

/// The result of checking one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileReport {
    /// The file name.
    pub file: String,
    /// A summary of the content, or a description of the corruption.
    pub content: Result<String, String>,
}

/// The result of checking a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotReport {
    /// Term, index, timestamp.
    pub name: SnapshotName,
    /// The number of members in its configuration, or why its `.meta` file is corrupt.
    pub members: Result<usize, String>,
    /// The decompressed size of its data, or why the data is corrupt.
    pub data: Result<u64, String>,
}

/// The result of checking a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// The file name.
    pub file: String,
    /// Size of the file in bytes.
    pub size: u64,
    /// The number of valid entries.
    pub entries: u64,
    /// The lowest and highest term among them.
    pub terms: Option<(u64, u64)>,
    /// How many of them carry page deltas.
    pub delta_entries: u64,
    /// A description of any corruption. A torn write at the end of an open segment does not count.
    pub problem: Option<String>,
}

/// What would happen at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartReport {
    /// The node would start.
    Starts {
        /// The current term.
        term: u64,
        /// The vote in that term, or 0 for none.
        vote: u64,
        /// The snapshot that would be loaded.
        snapshot: Option<SnapshotName>,
        /// The first and last index of the entries that would be loaded.
        entries: Option<(u64, u64)>,
        /// The file operations that would be performed first.
        repairs: Vec<FileOp>,
        /// The warnings that would be logged.
        notes: Vec<String>,
    },
    /// The node would refuse to start.
    Refuses {
        /// The file to look at.
        file: String,
        /// The reason.
        detail: String,
        /// Whether automatic recovery would get past it by setting segments aside and losing their entries.
        can_recover_automatically: bool,
    },
}

/// The node whose startup is being predicted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Starter {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
}

/// Checks a directory. It takes no lock, so the report may be wrong if a node is running there.
///
/// # Errors
/// Only disk errors. Corruption is part of the report.
pub fn check<D: Disk>(disk: &D, options: &RecoverOptions) -> Result<Report, DiskError> {
    check_for(disk, options, None)
}

/// Like [`check`], but also checks that the given node may start in this directory.
///
/// # Errors
/// Only disk errors. Corruption is part of the report.
pub fn check_for<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
    starter: Option<&Starter>,
) -> Result<Report, DiskError> {
    let files = disk.list()?;
    let node = identity::read(disk)?;
    let (start, members, last) = start_report(disk, options, node, starter)?;
    let listing = Listing::of(&files);
    let size_of = |name: &str| {
        let file = files.iter().find(|file| file.name == name);
        file.map_or(0, |file| file.size)
    };
    let mut report = Report {
        node,
        members,
        last,
        metadata: Vec::new(),
        snapshots: Vec::new(),
        segments: Vec::new(),
        leftovers: [listing.temporaries.clone(), listing.orphans.clone()].concat(),
        set_aside: listing.set_aside.clone(),
        others: listing.others.clone(),
        start,
    };
    for (name, size) in format::METADATA_NAMES
        .into_iter()
        .zip(listing.metadata_sizes)
    {
        if size.is_some() {
            report.metadata.push(check_metadata(disk, name));
        }
    }
    for name in &listing.snapshots {
        report.snapshots.push(check_snapshot(disk, *name)?);
    }
    report.account_for_snapshot_data(disk, options);
    for segment in &listing.closed {
        let name = segment.file_name();
        let size = size_of(&name);
        report.segments.push(check_closed(disk, *segment, size)?);
    }
    for counter in &listing.open {
        let name = format::open_segment_name(*counter);
        let size = size_of(&name);
        report.segments.push(check_open(disk, name, size)?);
    }
    Ok(report)
}

impl Report {
    /// Runs `examine` on each snapshot whose files are intact, so that the caller can validate the content, which is
    /// opaque to the log.
    pub fn examine_snapshots<D: Disk>(
        &mut self,
        disk: &D,
        options: &RecoverOptions,
        mut examine: impl FnMut(SnapshotName) -> Result<(), SnapshotError>,
    ) {
        for snapshot in self.snapshots.iter_mut().filter(|s| s.data.is_ok()) {
            let Err(error) = examine(snapshot.name) else {
                continue;
            };
            snapshot.data = Err(error.to_string());
            if let SnapshotError::Corrupt { file, detail } = &error
                && !error.may_be_set_aside()
                && matches!(self.start, StartReport::Starts { snapshot: used, .. } if used == Some(snapshot.name))
            {
                self.start = StartReport::Refuses {
                    file: file.clone(),
                    detail: detail.clone(),
                    can_recover_automatically: false,
                };
            }
        }
        self.account_for_snapshot_data(disk, options);
    }

    /// Corrects the prediction if the snapshot that it relies on has corrupt data.
    fn account_for_snapshot_data<D: Disk>(&mut self, disk: &D, options: &RecoverOptions) {
        let Some((name, detail)) = self.snapshot_damage(&self.start) else {
            return;
        };
        let options = options.without_newest_snapshot(&detail);
        self.start = match start_report(disk, &options, self.node, None) {
            Ok((start @ StartReport::Starts { .. }, ..))
                if self.snapshot_damage(&start).is_none() =>
            {
                start
            }
            _ => StartReport::Refuses {
                file: FileName::Snapshot(name).to_string(),
                detail,
                can_recover_automatically: false,
            },
        };
    }

    /// Returns the snapshot that a start would load and what is wrong with its data, if anything.
    fn snapshot_damage(&self, start: &StartReport) -> Option<(SnapshotName, String)> {
        let StartReport::Starts { snapshot, .. } = start else {
            return None;
        };
        let used = self
            .snapshots
            .iter()
            .find(|it| Some(it.name) == *snapshot)?;
        Some((used.name, used.data.clone().err()?))
    }

    /// Returns how many entries carry page deltas.
    pub fn delta_entries(&self) -> u64 {
        self.segments.iter().map(|file| file.delta_entries).sum()
    }

    /// Returns true if nothing is corrupt and a node would start.
    pub fn is_sound(&self) -> bool {
        let is_whole = |s: &SnapshotReport| s.members.is_ok() && s.data.is_ok();
        self.metadata.iter().all(|file| file.content.is_ok())
            && self.snapshots.iter().all(is_whole)
            && self.segments.iter().all(|file| file.problem.is_none())
            && matches!(self.start, StartReport::Starts { .. })
    }
}

/// The predicted startup, the members, and the last entry.
type Prediction = (StartReport, Vec<Server>, Option<(u64, u64)>);

fn start_report<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
    node: Option<u64>,
    starter: Option<&Starter>,
) -> Result<Prediction, DiskError> {
    let refuses = |file: String, detail: String, can_recover_automatically| {
        let start = StartReport::Refuses {
            file,
            detail,
            can_recover_automatically,
        };
        Ok((start, Vec::new(), None))
    };
    match analyze(disk, options) {
        Ok(analysis) => {
            let recovered = &analysis.recovered;
            let members = identity::configuration(recovered).map_or(Vec::new(), |c| c.servers);
            let last = Some(analysis.comparable_last_entry()).filter(|last| *last != (0, 0));
            let foreign =
                starter.and_then(|s| identity::objection(node, s.id, &s.address, recovered));
            let ended = succession::end(disk)?.map(|why| (succession::ENDED_FILE, why));
            let objection = ended.or(foreign.map(|why| (identity::IDENTITY_FILE, why)));
            let objection = objection.map(|(file, detail)| StartReport::Refuses {
                file: file.to_owned(),
                detail,
                can_recover_automatically: false,
            });
            let loss = analysis.loss.as_ref().filter(|it| it.is_only_copy);
            let objection = objection.or(loss.map(|it| StartReport::Refuses {
                file: it.file.clone(),
                detail: it.detail.clone(),
                can_recover_automatically: true,
            }));
            let entries = &recovered.entries;
            let starts = || StartReport::Starts {
                term: recovered.term,
                vote: recovered.vote,
                snapshot: recovered.snapshot.as_ref().map(format::snapshot_name),
                entries: entries
                    .first()
                    .zip(entries.last())
                    .map(|(first, last)| (first.index, last.index)),
                repairs: analysis.repairs.clone(),
                notes: analysis.notes.clone(),
            };
            Ok((objection.unwrap_or_else(starts), members, last))
        }
        Err(RecoverError::Corrupt {
            file,
            detail,
            suspect,
        }) => refuses(file, detail, suspect != Suspect::None),
        Err(RecoverError::Disk(error)) => Err(error),
        Err(error @ RecoverError::NeverStarted) => refuses(String::new(), error.to_string(), false),
    }
}

fn check_metadata<D: Disk>(disk: &D, name: &str) -> FileReport {
    let content = match disk.read(name, Metadata::SIZE as u64) {
        Ok(bytes) => Metadata::decode(&bytes).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let summary = |m: Metadata| {
        format!(
            "version {}, term {}, vote {}",
            m.version, m.term, m.voted_for
        )
    };
    FileReport {
        file: name.to_owned(),
        content: content.map(summary),
    }
}

fn check_snapshot<D: Disk>(disk: &D, name: SnapshotName) -> Result<SnapshotReport, DiskError> {
    let meta = match read_snapshot_meta(disk, name) {
        Err(RecoverError::Disk(error)) => return Err(error),
        meta => meta.map_err(|e| e.to_string()),
    };
    let data = match SnapshotReader::open_named(disk, name) {
        Err(SnapshotError::Disk(error)) => return Err(error),
        opened => opened.map_err(|e| e.to_string()),
    };
    let data = data.and_then(|mut reader| {
        let mut buffer = vec![0; 64 << 10];
        let mut total = 0;
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return Ok(total),
                Ok(got) => total += got as u64,
                Err(error) => return Err(error.to_string()),
            }
        }
    });
    Ok(SnapshotReport {
        name,
        members: meta.map(|meta| meta.configuration.servers.len()),
        data,
    })
}

fn check_closed<D: Disk>(
    disk: &D,
    segment: Segment,
    size: u64,
) -> Result<SegmentReport, DiskError> {
    let mut report = SegmentReport::new(segment.file_name(), size);
    match read_closed_segment(disk, segment, Suspect::None) {
        Ok(entries) => report.describe(&entries),
        Err(RecoverError::Disk(error)) => return Err(error),
        Err(error) => report.problem = Some(error.to_string()),
    }
    Ok(report)
}

fn check_open<D: Disk>(disk: &D, file: String, size: u64) -> Result<SegmentReport, DiskError> {
    let content = Bytes::from(disk.read(&file, format::SEGMENT_SIZE_MAX)?);
    let mut report = SegmentReport::new(file, size);
    match format::decode_segment(&content, 0) {
        Ok(decoded) => {
            report.describe(&decoded.entries);
            let used = last_nonzero(&content).map_or(0, |last| last + 1);
            if let Some(why) = torn::corruption(&content, decoded.end, used) {
                report.problem = Some(format!("damaged batch at byte {}{why}", decoded.end));
            }
        }
        Err(_) if torn::is_first_write_torn(&content) => {}
        Err(error) => report.problem = Some(error.to_string()),
    }
    Ok(report)
}

impl SegmentReport {
    fn new(file: String, size: u64) -> SegmentReport {
        SegmentReport {
            file,
            size,
            entries: 0,
            terms: None,
            delta_entries: 0,
            problem: None,
        }
    }

    fn describe(&mut self, entries: &[LogEntry]) {
        let terms = || entries.iter().map(|entry| entry.term);
        self.entries = entries.len() as u64;
        self.terms = terms().min().zip(terms().max());
        self.delta_entries = entries.iter().filter(|entry| entry.has_deltas()).count() as u64;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(id) = self.node {
            writeln!(f, "{}: the directory of node {id}", identity::IDENTITY_FILE)?;
        }
        for Server { id, address, role } in &self.members {
            writeln!(f, "member: node {id} at {address}, {role}")?;
        }
        for metadata in &self.metadata {
            match &metadata.content {
                Ok(content) => writeln!(f, "{}: {content}", metadata.file)?,
                Err(problem) => writeln!(f, "{}: CORRUPT: {problem}", metadata.file)?,
            }
        }
        for snapshot in &self.snapshots {
            write!(f, "{}: ", FileName::Snapshot(snapshot.name))?;
            match (&snapshot.members, &snapshot.data) {
                (Ok(1), Ok(size)) => writeln!(f, "{size} bytes, 1 member")?,
                (Ok(members), Ok(size)) => writeln!(f, "{size} bytes, {members} members")?,
                (Err(problem), _) | (_, Err(problem)) => writeln!(f, "CORRUPT: {problem}")?,
            }
        }
        for segment in &self.segments {
            write!(f, "{}: {}", segment.file, counted_entries(segment.entries))?;
            if let Some((lowest, highest)) = segment.terms {
                write!(f, " of terms {lowest} to {highest}")?;
            }
            match &segment.problem {
                Some(problem) => writeln!(f, ", CORRUPT: {problem}")?,
                None => writeln!(f, ", {} bytes", segment.size)?,
            }
        }
        let (own, foreign): (Vec<_>, Vec<_>) =
            (self.others.iter().cloned()).partition(|file| STATE_FILES.contains(&file.as_str()));
        for (files, what) in [
            (&own, "part of the node's state"),
            (&self.leftovers, "leftover file, deleted at the next start"),
            (&self.set_aside, "set aside by an earlier start"),
            (&foreign, "not part of the log"),
        ] {
            for file in files {
                writeln!(f, "{file}: {what}")?;
            }
        }
        if let count @ 1.. = self.delta_entries() {
            writeln!(
                f,
                "page deltas: in {}, which C dqlite cannot read",
                counted_entries(count)
            )?;
        }
        if let Some((index, term)) = self.last {
            writeln!(f, "last entry: term {term}, index {index}")?;
        }
        self.start.fmt(f)
    }
}

fn counted_entries(count: u64) -> String {
    format!("{count} {}", if count == 1 { "entry" } else { "entries" })
}

impl fmt::Display for StartReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartReport::Starts {
                term,
                vote,
                snapshot,
                entries,
                repairs,
                notes,
            } => {
                write!(f, "starts: term {term}, vote {vote}")?;
                if let Some(snapshot) = snapshot {
                    write!(f, ", snapshot at {}", snapshot.index)?;
                }
                match entries {
                    Some((first, last)) => writeln!(f, ", entries {first} to {last}")?,
                    None => writeln!(f, ", no entries")?,
                }
                for note in notes {
                    writeln!(f, "  {note}")?;
                }
                for repair in repairs {
                    writeln!(f, "  {repair}")?;
                }
                Ok(())
            }
            StartReport::Refuses {
                detail,
                can_recover_automatically,
                ..
            } => {
                writeln!(f, "does not start: {detail}")?;
                match can_recover_automatically {
                    true => writeln!(f, "  automatic recovery would set segments aside"),
                    false => Ok(()),
                }
            }
        }
    }
}
