//! The result of analyzing a data directory at startup: the recovered state and the repairs it needs, or the corruption
//! that prevents a start.

use std::fmt;
use std::ops::RangeInclusive;

use dq_wire::disk::names::{self, FileName, SnapshotName};

use crate::disk::DiskError;
use crate::log::generation::is_recovery_term;
use crate::log::plan::{FileOp, Segment};
use crate::log::synced::Loss;
use crate::log::writer::{LogFiles, WriterOptions};
use crate::types::Recovered;

/// Options for opening a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverOptions {
    /// Set corrupt segments at the tail of the log aside (renaming them to `corrupt-…`) and start without them, as C
    /// dqlite does by default. **This loses entries**, possibly acknowledged ones, so a node with two or more fellow
    /// voters does not vote until a leader has resent them.
    pub auto_recovery: bool,
    /// Exempts a cluster's only voter from `auto_recovery`, since no leader could send it the entries again.
    pub keeps_only_copy: bool,
    /// What is wrong with the newest snapshot's data, which only the caller reads. The snapshot is then set aside, provided
    /// that the other files hold everything that it does.
    pub snapshot_damage: Option<String>,
    /// How many bytes of segments older than the snapshot to load. Earlier ones stay on disk unread.
    pub trailing_bytes_max: u64,
    /// Nanoseconds since the Unix epoch, used to name files that are set aside.
    pub now_nanos: u64,
    /// Options for the log writer.
    pub writer: WriterOptions,
}

impl Default for RecoverOptions {
    fn default() -> RecoverOptions {
        RecoverOptions {
            auto_recovery: false,
            keeps_only_copy: false,
            snapshot_damage: None,
            trailing_bytes_max: 64 << 20,
            now_nanos: 0,
            writer: WriterOptions::default(),
        }
    }
}

impl RecoverOptions {
    /// Returns the options for a second attempt, after the newest snapshot has failed to load. It never drops entries.
    pub fn without_newest_snapshot(&self, damage: &impl fmt::Display) -> RecoverOptions {
        RecoverOptions {
            auto_recovery: false,
            snapshot_damage: Some(damage.to_string()),
            ..self.clone()
        }
    }
}

/// Why a data directory cannot be recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoverError {
    /// A file is corrupt, or the files contradict each other. Nothing was changed.
    Corrupt {
        /// The file to look at.
        file: String,
        /// A description of the corruption that includes the file name.
        detail: String,
        /// The files that automatic recovery may set aside.
        suspect: Suspect,
    },
    /// No node has ever been started in this directory.
    NeverStarted,
    /// The disk failed.
    Disk(DiskError),
}

impl RecoverError {
    /// Returns whether a file is corrupt or unreadable, as opposed to a lack of memory, permission or space.
    pub(crate) fn is_about_content(&self) -> bool {
        match self {
            RecoverError::Corrupt { .. } => true,
            RecoverError::Disk(error) => error.is_unreadable(),
            RecoverError::NeverStarted => false,
        }
    }
}

/// The files that automatic recovery may set aside to get past the corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspect {
    /// This open segment, and all with a higher counter.
    OpenFrom(u64),
    /// The last closed segment, and all open ones.
    LastClosed(Segment),
    /// None: the operator has to decide.
    None,
}

/// An open segment that may be left from an earlier copy of the directory, which would repeat old entries at the end of
/// the log. It begins like a closed segment, or older segments have been pruned. A crash can leave the same files, so
/// only applying the entries can tell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaybeStale {
    /// The file name.
    pub file: String,
    /// The indexes that its entries were given.
    pub indexes: RangeInclusive<u64>,
}

impl MaybeStale {
    /// Returns the error for a segment that has turned out to be stale.
    pub fn error(&self) -> RecoverError {
        let (file, last) = (&self.file, self.indexes.start() - 1);
        mixed_copies(
            file,
            &format!("{file} does not continue the log after entry {last}"),
        )
    }
}

/// The state of a directory, before anything is changed.
#[derive(Debug, Clone, PartialEq)]
pub struct Analysis {
    /// The state that the node starts with.
    pub recovered: Recovered,
    /// The file operations to perform first, in order.
    pub repairs: Vec<FileOp>,
    /// Warnings to log.
    pub notes: Vec<String>,
    /// Open segments whose entries the caller should try to apply before it allows the repairs.
    pub maybe_stale: Vec<MaybeStale>,
    /// An open segment has entries, so the last process did not stop cleanly.
    pub has_crashed: bool,
    /// What the end of the log has lost. See [`Analysis::refusal`].
    pub loss: Option<Loss>,
    /// Whether there is a mark that the log reaches.
    pub(super) has_reached_mark: bool,
    /// The files that the recovered state was read from. They are synced before the node relies on them.
    pub(super) read: Vec<String>,
    /// Files that a failed sync may have left only in the page cache, each with the size of its valid prefix.
    pub(super) maybe_unsynced: Vec<(String, u64)>,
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

    /// Returns an index up to which an earlier process knew the entries to be committed.
    pub fn committed(&self) -> u64 {
        self.files.committed
    }

    /// Returns the error for a node that must not start, because it would drop the only copy of some entries. Tools can
    /// still use the rest.
    pub fn refusal(&self, options: &RecoverOptions) -> Option<RecoverError> {
        let may_drop = options.auto_recovery && !options.keeps_only_copy;
        let loss = self
            .loss
            .as_ref()
            .filter(|it| it.is_only_copy && !may_drop)?;
        Some(corrupt(&loss.file, loss.refusal()))
    }

    /// Returns a warning if the log is known to be incomplete, because it has lost its end, or a leader has reported entries
    /// that this node lacks. Those entries may have been acknowledged to clients.
    pub fn missing_entries(&self) -> Option<String> {
        if let Some(loss) = &self.loss {
            return Some(format!(
                "{}; writes that were acknowledged may be missing",
                loss.detail
            ));
        }
        let goal = self.recovered.lost_log?;
        let (index, term) = self.last_entry();
        let shown = match goal {
            (0, 0) => "and the leader's log may be longer".to_owned(),
            reached if reached <= (term, index) => return None,
            (goal_term, goal_index) => {
                format!("but the leader's log had reached index {goal_index} (term {goal_term})")
            }
        };
        Some(format!(
            "the log is incomplete: it ends at index {index} (term {term}), {shown}; writes that were acknowledged may \
             be missing"
        ))
    }

    /// Returns the index and term of the last entry, falling back to the snapshot's and then to zeros.
    pub fn last_entry(&self) -> (u64, u64) {
        self.recovered.last_entry()
    }

    /// Like [`Analysis::last_entry`], but the entry of a forced recovery counts with the term of the one before it. Its
    /// own is in a later [generation](super::generation), and would make this directory look more up to date than any
    /// other.
    pub fn comparable_last_entry(&self) -> (u64, u64) {
        let snapshot = self.recovered.snapshot.as_ref();
        let (base, mut term) = snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));
        // Terms can fall, because C dqlite's own recovery appends its entry in term 1.
        let mut highest = term;
        let entries = self.recovered.entries.iter();
        for entry in entries.filter(|entry| entry.index > base) {
            let is_forced = is_recovery_term(entry.term) && entry.term > highest;
            highest = highest.max(entry.term);
            if !is_forced {
                term = entry.term;
            }
        }
        (self.last_entry().0, term)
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

/// Returns the error for files that are intact, but do not belong together.
pub(crate) fn mixed_copies(file: &str, why: &str) -> RecoverError {
    let advice =
        "if the directory was copied over an earlier copy, copy it again into an empty one";
    corrupt(file, format!("{why}; {advice}"))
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
