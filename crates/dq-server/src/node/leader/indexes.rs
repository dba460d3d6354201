//! Decides when a database's indexes have to be [checked](crate::io::indexes), and holds its SQL clients back meanwhile.
//!
//! SQLite records its version whenever it writes a database's header, and the check ends with such a write. So a leader
//! with the same SQLite as its predecessor has nothing to do. A database that an application writes with a SQLite of its
//! own is left alone, since its indexes have to match that one.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::node::request::open::OpenRequest;
use crate::node::{Output, Replica};

/// The VFS that the check names when it opens the database, so that it does not wait for itself.
pub(crate) const CHECKER_VFS: &[u8] = b"dq-index-check";

/// How soon a check that has failed is repeated, in milliseconds.
const RETRY_MS: u64 = 60_000;

/// A check of one database's indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexCheck {
    /// The name of the database.
    pub database: Bytes,
    /// Whether to check and rebuild them. Otherwise, it only waits for duplicates to be deleted.
    pub rebuilds: bool,
    /// C dqlite has written the database, so no application has done so with functions of its own.
    pub is_of_c: bool,
    term: u64,
}

/// How far a check has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Clients have to wait.
    Rebuilding,
    /// It is waiting for duplicates to be deleted.
    Watching,
    /// It has ended.
    Done,
    /// It could not rebuild the indexes.
    Failed,
}

/// The latest check of each database in this leadership.
pub(crate) type IndexChecks = BTreeMap<Bytes, Latest>;

#[derive(Debug)]
pub(crate) struct Latest {
    progress: Progress,
    /// The history that the database had. A restore starts another.
    history: u64,
    /// When it began, in milliseconds.
    began: u64,
}

impl Replica {
    /// Notes that the snapshot which this node has loaded was written by C dqlite.
    pub(crate) fn loaded_snapshot_of_c(&mut self) {
        let databases = self.databases.by_name.values_mut();
        databases.for_each(|it| it.is_last_written_by_c = true);
    }

    /// Returns whether an OPEN has to wait for a check, which this starts if it is due.
    pub(crate) fn awaits_index_check(&mut self, opening: &OpenRequest) -> bool {
        let is_client = !opening.for_pages && !opening.is_checker;
        let database = self
            .databases
            .by_name
            .get(&opening.name)
            .filter(|_| is_client && self.settings.checks_indexes);
        let (Some(database), Some(leader)) = (database, &self.leadership.leader) else {
            return false;
        };
        let written_by = database.committed.sqlite_version();
        // Any other version may be that of an application, unless the log or the snapshot shows that C dqlite has written it.
        let is_of_node = self.settings.sqlite_versions.contains(&written_by)
            || written_by > 0 && self.settings.follows_c_dqlite;
        let has_changed = is_of_node
            && written_by != dq_vfs::sqlite_version()
            && database.page_commit_at.is_none();
        let is_due = match leader.index_checks.get(&opening.name) {
            Some(it) if it.progress == Progress::Rebuilding => return true,
            Some(it) if it.progress == Progress::Failed => self.now >= it.began + RETRY_MS,
            Some(it) if it.history == database.committed.history() => false,
            _ => {
                (has_changed || database.is_last_written_by_c && written_by > 0)
                    && !database.committed.holds_nothing()
            }
        };
        if is_due {
            self.start_index_check(&opening.name, true);
        }
        is_due
    }

    /// Makes sure that an index gets its uniqueness back, after a client has met the triggers that stand in for it.
    pub(crate) fn watch_duplicates(&mut self, name: &Bytes) {
        let latest = self
            .leadership
            .leader
            .as_ref()
            .and_then(|it| it.index_checks.get(name));
        if self.settings.checks_indexes && latest.is_none_or(|it| it.progress == Progress::Done) {
            self.start_index_check(name, false);
        }
    }

    fn start_index_check(&mut self, name: &Bytes, rebuilds: bool) {
        let (Some((name, database)), Some(leader)) = (
            self.databases.by_name.get_key_value(name),
            &mut self.leadership.leader,
        ) else {
            return;
        };
        let progress = if rebuilds {
            Progress::Rebuilding
        } else {
            Progress::Watching
        };
        let (history, began) = (database.committed.history(), self.now);
        leader.index_checks.insert(
            name.clone(),
            Latest {
                progress,
                history,
                began,
            },
        );
        let is_of_c = database.is_last_written_by_c || self.settings.follows_c_dqlite;
        let (database, term) = (name.clone(), self.raft.driver.term());
        self.out
            .push_back(Output::CheckIndexes(Box::new(IndexCheck {
                database,
                rebuilds,
                is_of_c,
                term,
            })));
    }

    /// Records the progress of a check, and lets the clients that wait for it go on.
    pub(crate) fn indexes_checked(&mut self, check: &IndexCheck, progress: Progress) {
        let is_current = check.term == self.raft.driver.term();
        let Some(leader) = self.leadership.leader.as_mut().filter(|_| is_current) else {
            return;
        };
        if let Some(latest) = leader.index_checks.get_mut(&check.database) {
            latest.progress = progress;
        }
        if let Some(database) = self.databases.by_name.get_mut(&check.database) {
            database.is_last_written_by_c &= progress == Progress::Failed;
        }
        for id in std::mem::take(&mut leader.awaiting_start) {
            self.sessions.wake_by_id(id);
        }
    }
}
