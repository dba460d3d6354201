//! Decides when a database's indexes have to be [checked](crate::io::indexes), and holds its SQL clients back meanwhile.
//!
//! A database's header [says](IndexedBy) whose SQLite has computed them, and the check ends with a write of that header. So a
//! leader with the same SQLite as its predecessor has nothing to do. A database that an application writes with a SQLite of its
//! own is left alone, since its indexes have to match that one.
//!
//! Only C dqlite's commits do not record this. Each node recognises them in its log, and the next leader records them. A check is
//! due when a SQL client opens the database. Those of C dqlite are also checked as soon as its last member is gone.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use dq_raft::SnapshotMeta;
use dq_vfs::{Page, PageNo, WriteSet};
use dq_wire::Role;
use dq_wire::sqlite_header::{IndexedBy, SQLITE_VERSION};

use super::head::Head;
use crate::node::databases::{Database, EMPTY_BASE, FINGERPRINT_TAG};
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
    /// Whether to check and rebuild them. Otherwise, it only looks after those with duplicates.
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
    /// Identifies the schema that the database had. A restore always changes it.
    schema: (u64, u32),
    /// When it began, in milliseconds.
    began: u64,
}

/// The databases that C dqlite has written last, each with the SQLite version in its header.
pub(crate) type WrittenByC = BTreeMap<Bytes, u32>;

/// How far a leader has got with checking all databases of C dqlite, which it does one after another.
#[derive(Debug, Default)]
pub(crate) enum Sweep {
    #[default]
    NotBegun,
    At(Bytes),
    Done,
}

/// Returns whether C dqlite has written an entry with this transaction id, in which dq states the entry's base.
pub(crate) fn is_entry_of_c(tx_id: u64) -> bool {
    tx_id & (FINGERPRINT_TAG | EMPTY_BASE) == 0
}

/// C dqlite names a snapshot after the time, whereas dq only counts those of the same entry.
pub(crate) fn is_snapshot_of_c(snapshot: &SnapshotMeta) -> bool {
    snapshot.timestamp > 100
}

fn with_header(page: &Page, indexed_by: IndexedBy) -> Page {
    let mut bytes = *page.bytes();
    indexed_by.store(&mut bytes);
    Page::copy_from(&bytes)
}

impl Database {
    fn indexed_by(&self) -> IndexedBy {
        match IndexedBy::of(self.committed.sqlite_version()) {
            // A snapshot of C dqlite has all databases, also those that it has not written.
            IndexedBy::Application => IndexedBy::Application,
            _ if self.is_last_written_by_c => IndexedBy::CDqlite,
            recorded => recorded,
        }
    }
}

impl Replica {
    /// Records in a commit's header that it is a node's SQLite that has just put its version there.
    pub(crate) fn record_own_sqlite(&self, write_set: &mut WriteSet) {
        if let Some((_, page)) = write_set.pages.iter_mut().find(|(no, _)| *no == PageNo(1))
            && page.bytes()[SQLITE_VERSION..][..4] == dq_vfs::sqlite_version().to_be_bytes()
        {
            *page = with_header(page, IndexedBy::Node(self.settings.sqlite_version));
        }
    }

    /// Records in their headers which databases C dqlite has written, before this leader serves its first client.
    pub(crate) fn record_databases_of_c(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        // This node still knows them, and the next leader tries again.
        if !self.settings.checks_indexes || self.raft.driver.is_out_of_space() {
            return;
        }
        let of_c = self.databases.by_name.iter().filter(|(_, it)| {
            it.indexed_by() == IndexedBy::CDqlite
                && IndexedBy::of(it.committed.sqlite_version()) != IndexedBy::CDqlite
                && !it.committed.holds_nothing()
        });
        for (name, base) in
            Vec::from_iter(of_c.map(|(name, it)| (name.clone(), it.committed.clone())))
        {
            let Ok(Some(first)) = base.try_read(&name, PageNo(1)) else {
                continue;
            };
            let write_set = WriteSet {
                base: base.number(),
                page_count: base.page_count(),
                pages: vec![(PageNo(1), with_header(first, IndexedBy::CDqlite))],
                delete_database: false,
            };
            let head = leader.heads.entry(name.clone()).or_insert(Head::new(base));
            if head
                .publish(&write_set, self.databases.next_version())
                .is_ok()
            {
                leader.pipeline.executed(&name, 1);
            }
        }
    }

    pub(crate) fn written_by_c(&self) -> WrittenByC {
        let databases = self.databases.by_name.iter();
        let of_c = databases.filter(|(_, it)| it.is_last_written_by_c);
        of_c.map(|(name, it)| (name.clone(), it.committed.sqlite_version()))
            .collect()
    }

    /// Restores what was known before a snapshot of dq was loaded. A check or a restore since then has changed the header.
    pub(crate) fn recall_written_by_c(&mut self, known: &WrittenByC) {
        for (name, version) in known {
            if let Some(database) = self.databases.by_name.get_mut(name) {
                database.is_last_written_by_c |= database.committed.sqlite_version() == *version;
            }
        }
    }

    /// Once this node hears a member that runs C dqlite, takes any other version in a header that does not say whose it is for that
    /// of C dqlite. The node may have joined with the snapshot of a leader on 0.11, which has not recorded that.
    pub(crate) fn suspect_c_dqlite(&mut self) {
        if !self.raft.members.has_heard_c_last
            || std::mem::replace(&mut self.databases.suspects_c, true)
        {
            return;
        }
        for database in self.databases.by_name.values_mut() {
            let is_foreign = matches!(database.indexed_by(), IndexedBy::Unstated(it) if it != self.settings.sqlite_version);
            database.is_last_written_by_c |= is_foreign && !database.has_page_clients;
        }
    }

    /// Goes on with the [`Sweep`]. While a member runs C dqlite, it would spoil the indexes for that member.
    pub(crate) fn check_next_database_of_c(&mut self) {
        let leader = self.leadership.leader.as_mut();
        let Some(leader) = leader.filter(|it| self.settings.checks_indexes && it.serving) else {
            return;
        };
        let progress = |name| leader.index_checks.get(name).map(|it| it.progress);
        let runs_dq = |id| id == self.settings.id || self.raft.members.on_dq.contains(&id);
        let mut members = self.raft.driver.configuration().servers.iter();
        let after = match &leader.sweep {
            Sweep::NotBegun if members.all(|it| it.role == Role::Spare || runs_dq(it.id)) => {
                Bound::Unbounded
            }
            Sweep::At(name) if progress(name) != Some(Progress::Rebuilding) => {
                Bound::Excluded(name)
            }
            _ => return,
        };
        let mut rest = (self.databases.by_name).range::<Bytes, _>((after, Bound::Unbounded));
        let next = rest.find(|(name, it)| {
            it.indexed_by() == IndexedBy::CDqlite
                && !it.committed.holds_nothing()
                && progress(name).is_none()
        });
        let next = next.map(|(name, _)| name.clone());
        leader.sweep = next.clone().map_or(Sweep::Done, Sweep::At);
        if let Some(name) = next {
            // A snapshot of C dqlite may also hold an application's database, which no SQL client has asked for.
            self.start_index_check(&name, Progress::Rebuilding, true, false);
        }
    }

    /// Notes that the snapshot which this node has loaded was written by C dqlite.
    pub(crate) fn loaded_snapshot_of_c(&mut self) {
        let databases = self.databases.by_name.values_mut();
        databases.for_each(|it| it.is_last_written_by_c = true);
    }

    /// Starts a check if a SQL client opens a database for which one is due. Returns whether one is running.
    pub(crate) fn check_indexes_if_due(&mut self, opening: &OpenRequest) -> bool {
        let is_client = !opening.for_pages && !opening.is_checker;
        let database = self
            .databases
            .by_name
            .get(&opening.name)
            .filter(|_| is_client && self.settings.checks_indexes);
        let (Some(database), Some(leader)) = (database, self.leadership.serving()) else {
            return false;
        };
        // A page client of an earlier release may have written without changing the header.
        let is_other =
            |version| version != self.settings.sqlite_version && database.page_commit_at.is_none();
        let has_changed = match database.indexed_by() {
            IndexedBy::Application => false,
            IndexedBy::CDqlite => true,
            IndexedBy::Node(version) => is_other(version),
            IndexedBy::Unstated(version) => {
                is_other(version) && self.settings.sqlite_versions.contains(&version)
            }
        };
        let is_due = match leader.index_checks.get(&opening.name) {
            Some(it) if it.progress == Progress::Rebuilding => return true,
            Some(it) if it.progress == Progress::Failed => self.now >= it.began + RETRY_MS,
            Some(it) if it.schema == database.committed.schema_id() => false,
            _ => has_changed && !database.committed.holds_nothing(),
        };
        // dq 0.11 may have found duplicates in a constraint, and left its index wrong.
        let may_have_duplicates = matches!(database.indexed_by(), IndexedBy::Unstated(_))
            && !database.committed.holds_nothing()
            && !leader.index_checks.contains_key(&opening.name);
        if is_due || may_have_duplicates {
            let is_of_c = database.indexed_by() == IndexedBy::CDqlite;
            self.start_index_check(&opening.name, Progress::Rebuilding, is_due, is_of_c);
        }
        is_due || may_have_duplicates
    }

    /// Makes sure that an index gets its uniqueness back, after a client has met the triggers that stand in for it.
    pub(crate) fn watch_duplicates(&mut self, name: &Bytes) {
        let latest = self
            .leadership
            .leader
            .as_ref()
            .and_then(|it| it.index_checks.get(name));
        if self.settings.checks_indexes && latest.is_none_or(|it| it.progress == Progress::Done) {
            self.start_index_check(name, Progress::Watching, false, false);
        }
    }

    fn start_index_check(
        &mut self,
        name: &Bytes,
        progress: Progress,
        rebuilds: bool,
        is_of_c: bool,
    ) {
        let (Some((name, database)), Some(leader)) = (
            self.databases.by_name.get_key_value(name),
            &mut self.leadership.leader,
        ) else {
            return;
        };
        let (schema, began) = (database.committed.schema_id(), self.now);
        leader.index_checks.insert(
            name.clone(),
            Latest {
                progress,
                schema,
                began,
            },
        );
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
