//! Reports on a data directory without changing anything: its files, their damage, and the outcome
//! of a start.

use std::fmt;
use std::io::Read;

use bytes::Bytes;
use dq_wire::Server;
use dq_wire::disk::names::{FileName, SnapshotName};

use crate::disk::{Disk, DiskError};
use crate::log::format;
use crate::log::identity;
use crate::log::load::{last_nonzero, read_closed_segment};
use crate::log::plan::{FileOp, Segment};
use crate::log::recover::{RecoverError, RecoverOptions, Suspect, analyze, read_snapshot_meta};
use crate::log::snapshot::{SnapshotError, SnapshotReader};
use crate::log::succession;
use crate::log::survey::Survey;
use crate::log::torn;
use crate::types::LogEntry;

/// The content of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Id of the node that last ran here, if it was a node of dq.
    pub node: Option<u64>,
    /// The members as of the last entry.
    pub members: Vec<Server>,
    /// Index and term of the last entry, or of the snapshot if no entry follows it. Of several
    /// directories of a cluster, the one with the highest term has the most complete log, and of
    /// those the one with the highest index.
    pub last: Option<(u64, u64)>,
    /// `metadata1` and `metadata2`, if they exist.
    pub metadata: Vec<FileReport>,
    /// The snapshots that have both files, ascending.
    pub snapshots: Vec<SnapshotReport>,
    /// The closed segments, ascending, then the open ones.
    pub segments: Vec<SegmentReport>,
    /// Files that a start deletes: unfinished ones, and snapshots without one of their files.
    pub leftovers: Vec<String>,
    /// Damaged files that a start has set aside.
    pub set_aside: Vec<String>,
    /// Files that no node has written.
    pub others: Vec<String>,
    /// The outcome of a start.
    pub start: StartReport,
}

/// A file, with its content or its damage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileReport {
    /// Its name.
    pub file: String,
    /// A summary of the content, or the damage.
    pub content: Result<String, String>,
}

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotReport {
    /// Term, index, timestamp.
    pub name: SnapshotName,
    /// Members of its configuration, or the damage of its `.meta` file.
    pub members: Result<usize, String>,
    /// Bytes of its data, decompressed, or their damage.
    pub data: Result<u64, String>,
}

/// A segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// Its name.
    pub file: String,
    /// Size of the file in bytes.
    pub size: u64,
    /// Valid entries.
    pub entries: u64,
    /// Lowest and highest term of those.
    pub terms: Option<(u64, u64)>,
    /// Its damage. A torn end of an open segment is no damage.
    pub problem: Option<String>,
}

/// The outcome of a start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartReport {
    /// It would start.
    Starts {
        /// With this term,
        term: u64,
        /// this vote (0: none),
        vote: u64,
        /// this snapshot,
        snapshot: Option<SnapshotName>,
        /// these entries (first and last index),
        entries: Option<(u64, u64)>,
        /// after this has been done to the files.
        repairs: Vec<FileOp>,
        /// Remarks that it would log.
        notes: Vec<String>,
    },
    /// It would not start.
    Refuses {
        /// The file to look at.
        file: String,
        /// The reason.
        detail: String,
        /// True if automatic recovery would set segments aside, and lose their entries.
        can_recover_automatically: bool,
    },
}

/// The node for which a start is examined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Starter {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
}

/// Examines a directory. Takes no lock: the report on a running node's directory may be wrong.
///
/// # Errors
/// The disk's; damage is part of the report.
pub fn check<D: Disk>(disk: &D, options: &RecoverOptions) -> Result<Report, DiskError> {
    check_for(disk, options, None)
}

/// As [`check`], with the outcome of a start of this node.
///
/// # Errors
/// The disk's; damage is part of the report.
pub fn check_for<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
    starter: Option<&Starter>,
) -> Result<Report, DiskError> {
    let files = disk.list()?;
    let node = identity::read(disk)?;
    let (start, members, last) = start_report(disk, options, node, starter)?;
    let survey = Survey::of(&files);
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
        leftovers: [survey.temporaries.clone(), survey.halves.clone()].concat(),
        set_aside: survey.set_aside.clone(),
        others: survey.others.clone(),
        start,
    };
    for (name, size) in format::METADATA_NAMES
        .into_iter()
        .zip(survey.metadata_sizes)
    {
        if size.is_some() {
            report.metadata.push(FileReport {
                file: name.to_owned(),
                content: check_metadata(disk, name),
            });
        }
    }
    for name in &survey.snapshots {
        report.snapshots.push(check_snapshot(disk, *name)?);
    }
    report.refuse_damaged_snapshot();
    for segment in &survey.closed {
        let name = segment.file_name();
        let size = size_of(&name);
        report.segments.push(check_closed(disk, *segment, size)?);
    }
    for counter in &survey.open {
        let name = format::open_segment_name(*counter);
        let size = size_of(&name);
        report.segments.push(check_open(disk, name, size)?);
    }
    Ok(report)
}

impl Report {
    /// Runs `examine` on the snapshots whose files are undamaged: the log does not know the meaning
    /// of their bytes.
    pub fn examine_snapshots(
        &mut self,
        mut examine: impl FnMut(SnapshotName) -> Result<(), SnapshotError>,
    ) {
        for snapshot in self.snapshots.iter_mut().filter(|s| s.data.is_ok()) {
            if let Err(error) = examine(snapshot.name) {
                snapshot.data = Err(error.to_string());
            }
        }
        self.refuse_damaged_snapshot();
    }

    /// Reports a damaged newest snapshot as an obstacle: a start reads no other one in its place.
    fn refuse_damaged_snapshot(&mut self) {
        if let (StartReport::Starts { .. }, Some(newest)) = (&self.start, self.snapshots.last())
            && let Err(detail) = &newest.data
        {
            self.start = StartReport::Refuses {
                file: FileName::Snapshot(newest.name).to_string(),
                detail: detail.clone(),
                can_recover_automatically: false,
            };
        }
    }

    /// Returns true if nothing is damaged and a node would start.
    pub fn is_sound(&self) -> bool {
        let is_whole = |s: &SnapshotReport| s.members.is_ok() && s.data.is_ok();
        self.metadata.iter().all(|file| file.content.is_ok())
            && self.snapshots.iter().all(is_whole)
            && self.segments.iter().all(|file| file.problem.is_none())
            && matches!(self.start, StartReport::Starts { .. })
    }
}

/// The outcome of a start, the members, and the last entry.
type Outlook = (StartReport, Vec<Server>, Option<(u64, u64)>);

fn start_report<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
    node: Option<u64>,
    starter: Option<&Starter>,
) -> Result<Outlook, DiskError> {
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
            let last = Some(analysis.last_entry()).filter(|last| *last != (0, 0));
            let foreign =
                starter.and_then(|s| identity::objection(node, s.id, &s.address, recovered));
            let ended = succession::end(disk)?.map(|why| (succession::ENDED_FILE, why));
            let objection = ended.or(foreign.map(|why| (identity::IDENTITY_FILE, why)));
            let objection = objection.map(|(file, detail)| StartReport::Refuses {
                file: file.to_owned(),
                detail,
                can_recover_automatically: false,
            });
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

fn check_metadata<D: Disk>(disk: &D, name: &str) -> Result<String, String> {
    use dq_wire::disk::metadata::Metadata;

    let content = disk
        .read(name, Metadata::SIZE as u64)
        .map_err(|e| e.to_string())?;
    let metadata = Metadata::decode(&content).map_err(|e| e.to_string())?;
    Ok(format!(
        "version {}, term {}, vote {}",
        metadata.version, metadata.term, metadata.voted_for
    ))
}

fn check_snapshot<D: Disk>(disk: &D, name: SnapshotName) -> Result<SnapshotReport, DiskError> {
    let meta = match read_snapshot_meta(disk, name) {
        Err(RecoverError::Disk(error)) => return Err(error),
        meta => meta.map_err(|e| e.to_string()),
    };
    let data = SnapshotReader::open_named(disk, name).map_err(|e| e.to_string());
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
            if let Some(why) = torn::damage(&content, decoded.end, used) {
                report.problem = Some(format!("damaged batch at byte {}{why}", decoded.end));
            }
        }
        Err(_) if content.iter().all(|byte| *byte == 0) => {}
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
            problem: None,
        }
    }

    fn describe(&mut self, entries: &[LogEntry]) {
        let terms = || entries.iter().map(|entry| entry.term);
        self.entries = entries.len() as u64;
        self.terms = terms().min().zip(terms().max());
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
                Err(problem) => writeln!(f, "{}: DAMAGED: {problem}", metadata.file)?,
            }
        }
        for snapshot in &self.snapshots {
            write!(f, "{}: ", FileName::Snapshot(snapshot.name))?;
            match (&snapshot.members, &snapshot.data) {
                (Ok(members), Ok(size)) => writeln!(f, "{size} bytes, {members} members")?,
                (Err(problem), _) | (_, Err(problem)) => writeln!(f, "DAMAGED: {problem}")?,
            }
        }
        for segment in &self.segments {
            write!(f, "{}: {} entries", segment.file, segment.entries)?;
            if let Some((lowest, highest)) = segment.terms {
                write!(f, " of terms {lowest} to {highest}")?;
            }
            match &segment.problem {
                Some(problem) => writeln!(f, ", DAMAGED: {problem}")?,
                None => writeln!(f, ", {} bytes", segment.size)?,
            }
        }
        for (files, what) in [
            (&self.leftovers, "left over, a start deletes it"),
            (&self.set_aside, "set aside by an earlier start"),
            (&self.others, "not part of the log"),
        ] {
            for file in files {
                writeln!(f, "{file}: {what}")?;
            }
        }
        if let Some((index, term)) = self.last {
            writeln!(f, "last entry: term {term}, index {index}")?;
        }
        self.start.fmt(f)
    }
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
