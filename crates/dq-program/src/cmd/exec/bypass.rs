//! `--preload`: finds the SQLite files that the program writes without the library, as a static binary does.
//!
//! The library refuses such writes in the processes that have it. Here, only the files are to be seen, and a new one may
//! also be an upload or a backup. So a file counts if it changes as by a commit, or if the program shows no use of dq.
//! Another job may keep its own database in a subdirectory, so a file there counts only if the program was seen to hold it.

use std::collections::{HashMap, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_os::file::with_suffix;
use dq_sqlite_vfs::stubs;
use dq_wire::sqlite_header::{self, CHANGE_COUNTER, FORMAT, PAGE_COUNT};
use nix::time::ClockId;

use super::descendants::holds_open;
use super::import::ORIGINALS;
use crate::Result;

/// How many entries of subdirectories a scan looks at, since they may hold any number of uploads.
const NESTED_MAX: usize = 1000;

/// The same for the last scan of a program that has never used dq. A waiting instance cannot take over meanwhile.
const LAST_NESTED_MAX: usize = 20_000;

pub(super) struct Bypasses {
    directory: PathBuf,
    /// By the clock that stamps files.
    start: SystemTime,
    files: HashMap<PathBuf, Seen>,
}

struct Seen {
    stamp: Stamp,
    /// Whether it was written since the start, and not there before.
    is_new: bool,
    /// Whether it has changed in place.
    has_changed: bool,
    /// Whether its directory has changed with it, which suggests a commit.
    has_commits: bool,
    /// Whether a process of the program has had it open for writing when it changed.
    was_held: bool,
    is_reported: bool,
}

struct Stamp {
    /// A file system reuses an inode at once.
    identity: (u64, Option<SystemTime>),
    modified: SystemTime,
    /// Whether its directory has changed since, as when SQLite deletes a journal or a WAL. A copy over the file does not.
    may_have_had_journal: bool,
    is_complete_in_wal_mode: bool,
    /// A commit raises it, except in WAL mode.
    counter: u32,
    /// When the WAL was written, unless it is empty, as after a read.
    wal: Option<SystemTime>,
}

impl Stamp {
    /// Returns whether the file has changed since `old`, other than by a copy that was in progress.
    fn has_changed_since(&self, old: &Stamp) -> bool {
        // A connection that has closed since has left no WAL.
        let is_checkpointed = old.is_complete_in_wal_mode && self.modified > old.modified;
        self.counter != old.counter || is_checkpointed
    }
}

impl Bypasses {
    /// Notes the files that are there before the program starts.
    pub(super) fn new(directory: &Path) -> Result<Bypasses> {
        let seen = |stamp| Seen {
            stamp,
            is_new: false,
            has_changed: false,
            has_commits: false,
            was_held: false,
            is_reported: false,
        };
        let files = scan(directory, NESTED_MAX).map(|(path, stamp)| (path, seen(stamp)));
        Ok(Bypasses {
            directory: directory.to_owned(),
            files: files.collect(),
            start: UNIX_EPOCH + Duration::from(ClockId::CLOCK_REALTIME_COARSE.now()?),
        })
    }

    /// Fails if the program has bypassed dq. `is_used` tells whether it has opened a replicated database.
    pub(super) fn check(&mut self, is_used: bool, has_ended: bool) -> Result<()> {
        let before = std::mem::take(&mut self.files);
        let nested_max = if has_ended && !is_used {
            LAST_NESTED_MAX
        } else {
            NESTED_MAX
        };
        for (path, stamp) in scan(&self.directory, nested_max) {
            let seen = before.get(&path);
            let seen = seen.filter(|it| it.stamp.identity == stamp.identity);
            // A process that `exec` has not started may keep a database or a backup here too.
            let is_open = || {
                path.metadata()
                    .is_ok_and(|it| holds_open(it.dev(), it.ino()))
            };
            let has_logged =
                seen.is_some_and(|it| stamp.wal.is_some() && stamp.wal != it.stamp.wal);
            let is_logging = has_logged && (has_ended || is_open());
            let changes = seen.is_some_and(|it| stamp.has_changed_since(&it.stamp));
            let has_changed = changes || seen.is_some_and(|it| it.has_changed);
            let has_commits =
                changes && stamp.may_have_had_journal || seen.is_some_and(|it| it.has_commits);
            let is_new = seen.map_or(stamp.modified >= self.start, |it| it.is_new);
            let is_at_top = path.parent() == Some(&self.directory);
            let was_held = seen.is_some_and(|it| it.was_held)
                || !is_at_top && (seen.is_none() && is_new || changes || has_logged) && is_open();
            // Killing a program takes more evidence than changing its exit status.
            let is_suspect = if has_ended {
                has_commits || is_new && is_at_top || !is_used && (is_new || has_changed)
            } else {
                !is_used && (has_commits || is_new && is_at_top && is_open())
            };
            let is_written = is_logging || is_suspect;
            if is_written && (is_at_top || was_held) {
                bail!(
                    "{} was written as an ordinary SQLite file, which is not replicated. --preload needs a program that \
                     links SQLite dynamically, keeps its environment, and has its databases directly in {}: use --mount \
                     or --volume, and load the file with --import. If it is just a copy, keep it outside that directory",
                    path.display(),
                    self.directory.display()
                );
            }
            let was_reported = seen.is_some_and(|it| it.is_reported);
            if is_written && !was_reported {
                log::warn!(
                    "{} was written as an ordinary SQLite file, which is not replicated. If it is the program's, use --volume",
                    path.display()
                );
            } else if has_ended && is_new && !was_reported {
                log::warn!("the new SQLite file {} is not replicated", path.display());
            }
            self.files.insert(
                path,
                Seen {
                    stamp,
                    is_new,
                    has_changed,
                    has_commits,
                    was_held,
                    is_reported: was_reported || is_written,
                },
            );
        }
        Ok(())
    }
}

fn scan(directory: &Path, nested_max: usize) -> impl Iterator<Item = (PathBuf, Stamp)> + use<> {
    let top = stubs::ordinary_databases(directory).unwrap_or_default();
    let paths = top
        .into_iter()
        .chain(nested_databases(directory, nested_max));
    paths.filter_map(|path| stamp(&path).map(|stamp| (path, stamp)))
}

fn stamp(path: &Path) -> Option<Stamp> {
    let (file, mut header) = (File::open(path).ok()?, [0; sqlite_header::SIZE]);
    let metadata = file.metadata().ok()?;
    file.read_exact_at(&mut header, 0).ok()?;
    let field = |at: usize| u32::from_be_bytes(header.as_chunks().0[at / 4]);
    // The largest page size is stored as 1.
    let page_size = u64::from(header[16]) << 8 | u64::from(header[17]) << 16;
    let is_complete = metadata.len() >= page_size * u64::from(field(PAGE_COUNT));
    // Most databases have no WAL.
    let wal = with_suffix(path, "-wal").metadata().ok();
    let modified = metadata.modified().ok()?;
    Some(Stamp {
        identity: (metadata.ino(), metadata.created().ok()),
        modified,
        may_have_had_journal: path.parent()?.metadata().ok()?.modified().ok()? >= modified,
        is_complete_in_wal_mode: is_complete && header[FORMAT] == sqlite_header::PREFIX[FORMAT],
        counter: field(CHANGE_COUNTER),
        wal: wal
            .filter(|it| it.len() > 0)
            .and_then(|it| it.modified().ok()),
    })
}

/// Returns the SQLite files in subdirectories, searching the nearest first.
fn nested_databases(directory: &Path, mut left: usize) -> Vec<PathBuf> {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let is_directory = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|it| it.is_dir());
    let top = entries(directory).filter(|it| is_directory(it) && it.file_name() != ORIGINALS);
    let mut queue: VecDeque<PathBuf> = top.map(|it| it.path()).collect();
    let mut found = Vec::new();
    while let Some(next) = queue.pop_front().filter(|_| left > 0) {
        for entry in entries(&next).take(left) {
            left -= 1;
            if is_directory(&entry) {
                queue.push_back(entry.path());
            } else if stubs::is_ordinary_database(&entry.path()) {
                found.push(entry.path());
            }
        }
    }
    found
}
