//! What a start finds in a directory: the state and its repairs, or the damage that it refuses.

use std::fmt;

use dq_wire::disk::names::{self, FileName, SnapshotName};

use crate::disk::DiskError;
use crate::log::plan::{FileOp, Segment};
use crate::log::writer::{LogFiles, WriterOptions};
use crate::types::Recovered;

/// Options for opening a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverOptions {
    /// Set damaged segments at the end of the log aside (under names that begin with `corrupt-`)
    /// and start without them, as C dqlite does unless told otherwise. **It loses entries**, maybe
    /// acknowledged ones. So a node with two other voters or more does not vote before a leader has
    /// sent them again.
    pub auto_recovery: bool,
    /// Bytes of segments that end before the snapshot to load; those before stay on disk unread.
    pub trailing_bytes_max: u64,
    /// Nanoseconds since 1970, for the names of files that are set aside.
    pub now_nanos: u64,
    /// Options of the writer.
    pub writer: WriterOptions,
}

impl Default for RecoverOptions {
    fn default() -> RecoverOptions {
        RecoverOptions {
            auto_recovery: false,
            trailing_bytes_max: 64 << 20,
            now_nanos: 0,
            writer: WriterOptions::default(),
        }
    }
}

/// The reason why a directory does not open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoverError {
    /// A file is damaged, or the files contradict each other. Nothing was changed.
    Corrupt {
        /// The file to look at.
        file: String,
        /// The damage, as a sentence that names the file.
        detail: String,
        /// The files that automatic recovery may set aside.
        suspect: Suspect,
    },
    /// The directory is that of a node that has never been started.
    NeverStarted,
    /// The disk failed.
    Disk(DiskError),
}

/// The files that automatic recovery may set aside because of a damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspect {
    /// This open segment, and all with a higher counter.
    OpenFrom(u64),
    /// The last closed segment, and all open ones.
    LastClosed(Segment),
    /// None: the operator has to decide.
    None,
}

/// The state of a directory, before anything is changed.
#[derive(Debug, Clone, PartialEq)]
pub struct Analysis {
    /// The state that the node starts with.
    pub recovered: Recovered,
    /// Changes to the files before that, in order.
    pub repairs: Vec<FileOp>,
    /// Remarks that lead to no repair.
    pub notes: Vec<String>,
    /// Files whose content counts. They are made durable before the node relies on them.
    pub(super) read: Vec<String>,
    /// Those of which a part may have been lost by a failed sync, and the size of the part that counts.
    pub(super) doubtful: Vec<(String, u64)>,
    pub(super) files: LogFiles,
}

impl Analysis {
    /// Returns the closed segments after the repairs.
    pub fn segments(&self) -> &[Segment] {
        &self.files.segments
    }

    /// Returns the complete snapshots, ascending.
    pub fn snapshots(&self) -> &[SnapshotName] {
        &self.files.snapshots
    }

    /// Returns a warning if the log is known to be incomplete: a leader has shown this node entries that it lacks.
    /// Clients may have been told of them.
    pub fn missing_entries(&self) -> Option<String> {
        let goal = self.recovered.lost_log?;
        let (index, term) = self.last_entry();
        let shown = match goal {
            (0, 0) => "and the leader's log may be longer".to_owned(),
            reached if reached <= (term, index) => return None,
            (goal_term, goal_index) => {
                format!("and the leader's had reached index {goal_index} (term {goal_term})")
            }
        };
        Some(format!(
            "the log is incomplete: it ends at index {index} (term {term}), {shown}; writes that were acknowledged may \
             be missing"
        ))
    }

    /// Returns the version of the newest metadata; 0 if there is none.
    pub fn metadata_version(&self) -> u64 {
        self.files.metadata.map_or(0, |metadata| metadata.version)
    }

    /// Returns index and term of the last entry, or those of the snapshot, or zeros.
    pub fn last_entry(&self) -> (u64, u64) {
        if let Some(last) = self.recovered.entries.last() {
            return (last.index, last.term);
        }
        let snapshot = self.recovered.snapshot.as_ref();
        snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term))
    }
}

pub(crate) fn set_aside(file: &FileName, now_nanos: u64) -> FileOp {
    FileOp::Rename {
        from: file.to_string(),
        to: names::set_aside(file, now_nanos),
    }
}

pub(crate) fn corrupt(file: &str, detail: String) -> RecoverError {
    RecoverError::Corrupt {
        file: file.to_owned(),
        detail,
        suspect: Suspect::None,
    }
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoverError::Corrupt { detail, .. } => f.write_str(detail),
            RecoverError::NeverStarted => {
                f.write_str("the directory has never been used by a node")
            }
            RecoverError::Disk(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for RecoverError {}

impl From<DiskError> for RecoverError {
    fn from(error: DiskError) -> RecoverError {
        RecoverError::Disk(error)
    }
}
