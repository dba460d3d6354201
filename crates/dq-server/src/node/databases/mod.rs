//! A node's databases, with their snapshots and the readers that pin old versions.
//!
//! Nothing here depends on clients or Raft, so this part can be tested on its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::SnapshotMeta;
use dq_vfs::{PageNo, Version, Vfs};

use super::leader::Leader;
use super::leader::head::Head;
use super::request::repeats::Unanswered;
use super::sessions::connection::ConnId;
use crate::transaction::Transaction;
use apply::{Databases, EntryError, Frames, Unfinished};
use change_log::{Base, ChangeLog};
use outcomes::Outcomes;
use pins::PinTracker;
use snapshots::Snapshots;
use snapshots::erasure::{Erasure, Outline};

pub mod apply;
pub(crate) mod change_log;
pub(crate) mod deltas;
pub(crate) mod going_back;
pub(crate) mod outcomes;
pub(crate) mod pins;
pub mod relocation;
pub(crate) mod snapshots;

/// SQLITE_CORRUPT and SQLITE_NOTADB.
const CORRUPTION_CODES: [u64; 2] = [11, 26];

/// The replicated databases.
pub(crate) struct DatabaseRegistry {
    pub(crate) vfs: Arc<Vfs>,
    pub(crate) by_name: BTreeMap<Bytes, Database>,
    /// Whether they have been searched for those of C dqlite, since a member was heard to run it.
    pub(crate) suspects_c: bool,
    /// The index of the last applied entry. While Raft's effects are being processed, the driver may be ahead of it.
    pub(crate) applied: u64,
    /// The chunked transaction that is partly applied, if any.
    pub(crate) unfinished: Unfinished,
    /// The databases that other leaders' entries have changed since the last `Output::Applied`. Only the newest version
    /// of each is kept, or replaying a log would hold all of them in memory.
    pub(crate) unannounced: BTreeMap<Bytes, Version>,
    /// The number of versions created so far.
    versions: u64,
    pub(crate) snapshots: Snapshots,
    pub(crate) erasure: Erasure,
    /// Verified snapshots from leaders that Raft has neither installed nor rejected. The same snapshot may arrive again
    /// while the first copy is being installed.
    pub(crate) arrived: Vec<(SnapshotMeta, Databases)>,
    /// The versions that readers have pinned.
    pub(crate) pins: PinTracker,
    pub(crate) outcomes: Outcomes,
    pub(crate) unanswered: Unanswered,
}

/// Returns the size of those of these databases that have been written, in bytes.
fn total_bytes(databases: &BTreeMap<Bytes, Database>) -> u64 {
    let committed = databases.values().map(|db| &db.committed);
    let written = committed.filter(|version| !version.holds_nothing());
    written.map(|it| u64::from(it.page_count())).sum::<u64>() * dq_vfs::PAGE_SIZE as u64
}

impl DatabaseRegistry {
    /// Returns the initial state for `databases`, which come from `snapshot` if there is one.
    pub(crate) fn new(
        vfs: Arc<Vfs>,
        databases: apply::Databases,
        snapshot: Option<SnapshotMeta>,
    ) -> DatabaseRegistry {
        let mut node = DatabaseRegistry {
            vfs,
            by_name: BTreeMap::new(),
            suspects_c: false,
            applied: 0,
            unfinished: Unfinished::default(),
            unannounced: BTreeMap::new(),
            versions: 0,
            snapshots: Snapshots::default(),
            erasure: Erasure::default(),
            arrived: Vec::new(),
            pins: PinTracker::default(),
            outcomes: Outcomes::default(),
            unanswered: Unanswered::default(),
        };
        if let Some(meta) = snapshot {
            node.applied = meta.index;
            node.outcomes = Outcomes::after_snapshot(meta.index);
            node.snapshots = Snapshots::after(meta);
        }
        for (name, version) in databases {
            let version = version.with_number(node.next_version());
            log_if_corrupt(&name, &version, &node.vfs);
            if !version.holds_nothing() {
                node.by_name.insert(name, Database::new(version));
            }
        }
        node
    }

    /// Returns the number of databases, without dq's own and those that exist only because a session has them open.
    pub(crate) fn user_count(&self) -> usize {
        let of_users =
            (self.by_name.iter()).filter(|(name, _)| !dq_wire::catalog::is_internal(name));
        of_users
            .filter(|(_, it)| !it.committed.holds_nothing())
            .count()
    }

    /// Returns the size of the written databases, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        total_bytes(&self.by_name)
    }

    pub(crate) fn next_version(&mut self) -> u64 {
        self.versions += 1;
        self.versions
    }

    /// Makes `version` the committed version of a database. Returns false if the database has been dropped.
    pub(crate) fn commit(&mut self, name: &Bytes, version: &Version) -> bool {
        let count = self.by_name.len();
        let Some(database) = self.by_name.get_mut(name) else {
            return false;
        };
        self.pins.moved(&database.committed, version);
        if version.page_count() < database.committed.page_count() {
            self.snapshots.applied_shrink(self.applied);
        }
        let replaced = version.replaced_since(&database.committed);
        if Outline::of(&database.committed).is_some_and(|it| it.is_rewritten_by(version, replaced))
        {
            self.erasure.applied_rewrite(self.applied);
        }
        let shares = database.change_log_shares(count);
        database
            .changes
            .record(&database.committed, version, shares);
        database.committed = version.clone();
        true
    }

    /// Applies an entry's pages and returns the database's new version. Of a chunked transaction, only the last chunk
    /// produces one.
    pub(crate) fn apply(
        &mut self,
        term: u64,
        frames: Frames,
    ) -> Result<Option<(Bytes, Version)>, EntryError> {
        let number = self.next_version();
        let name = frames.database.clone();
        if let Some(version) = self.apply_in_place(&frames, number)? {
            return Ok(Some((name, version)));
        }
        let base = match self.by_name.get(&name) {
            Some(database) => database.committed.clone(),
            None => Version::empty(self.next_version()),
        };
        let version = match frames.chunk {
            None => Some(frames.apply_to(&base, number)?),
            Some(_) => self.unfinished.apply(term, frames, &base, number)?,
        };
        let Some(version) = version else {
            return Ok(None);
        };
        let database = self.by_name.entry(name.clone());
        database.or_insert_with(|| Database::new(base));
        self.commit(&name, &version);
        Ok(Some((name, version)))
    }

    /// Applies whole pages to an existing database without keeping its old version, and returns `None` for any other entry.
    /// When a log is replayed, nothing else refers to that version, so its page table need not be copied.
    fn apply_in_place(
        &mut self,
        frames: &Frames,
        number: u64,
    ) -> Result<Option<Version>, EntryError> {
        let count = self.by_name.len();
        let database = self.by_name.get_mut(&frames.database);
        let Some(database) = database.filter(|_| frames.chunk.is_none() && frames.deltas.is_none())
        else {
            return Ok(None);
        };
        // The caller announces the new version instead.
        self.unannounced.remove(&frames.database);
        let (old, old_size) = (
            Base::of(&database.committed),
            database.committed.page_count(),
        );
        let outline = Outline::of(&database.committed);
        frames.apply_in_place(&mut database.committed, number)?;
        let (new, shares) = (&database.committed, database.change_log_shares(count));
        let kept = old_size.min(new.page_count());
        if kept < old_size {
            self.snapshots.applied_shrink(self.applied);
        }
        let written = frames.pages.iter().map(|(no, _)| *no);
        let removed = (kept..old_size).map(|before| PageNo(before + 1));
        let replaced = written.filter(|no| no.0 <= kept).chain(removed);
        let pages = replaced.clone().count() as u64;
        self.pins.count_replaced(pages);
        if outline.is_some_and(|it| it.is_rewritten_by(new, pages)) {
            self.erasure.applied_rewrite(self.applied);
        }
        let listed = || replaced.filter(|no| no.0 != 1).collect();
        (database.changes).record_pages(&old, new, shares, pages, listed);
        Ok(Some(new.clone()))
    }

    /// Drops a database if it is unused, and returns whether it did. `head` is the leader's head for it.
    pub(crate) fn drop_if_unused(&mut self, name: &Bytes, head: Option<&Head>) -> bool {
        let database = self.by_name.get(name);
        let is_unused = database.is_some_and(|database| database.is_unused(head));
        if is_unused {
            self.by_name.remove(name);
        }
        is_unused
    }

    /// Records that a connection has closed a database.
    pub(crate) fn left(&mut self, id: ConnId, name: &Bytes) {
        self.pins.unpin(id);
        if let Some(database) = self.by_name.get_mut(name) {
            database.opens = database.opens.saturating_sub(1);
            database.changes.remove_bookmark(id);
        }
    }

    /// Discards the leader's uncommitted versions.
    pub(crate) fn end_leadership(&mut self, leader: Leader) {
        for (name, head) in leader.heads {
            if let Some(database) = self.by_name.get_mut(&name) {
                database.committed = database.committed.instead_of(&head.version);
            }
        }
        self.by_name.retain(|_, database| !database.is_unused(None));
    }

    /// Logs corruption that a statement ran into, once per database.
    pub(crate) fn report_corruption(&mut self, node: u64, name: &Bytes, code: u64, message: &[u8]) {
        if CORRUPTION_CODES.contains(&(code & 0xff))
            && let Some(database) = self.by_name.get_mut(name)
            && !std::mem::replace(&mut database.damage_logged, true)
        {
            let message = String::from_utf8_lossy(message);
            log::error!("node {node}: {}", corruption_message(name, &message));
        }
    }
}

/// Marks a FRAMES `tx_id` as a fingerprint of the base version. C dqlite writes 0 and never reads it.
pub const FINGERPRINT_TAG: u64 = 1 << 56;

/// The `tx_id` of an entry whose base version has no tables, and so no fingerprint. It tells such an entry from C
/// dqlite's. Entries that dq wrote up to 0.3.0 have 0 instead.
pub(crate) const EMPTY_BASE: u64 = 1 << 57;

/// A replicated database.
#[derive(Debug)]
pub struct Database {
    /// The version that Raft has committed and this node has applied. A leader's `Head` may be ahead of it.
    pub committed: Version,
    /// Corruption in this database has already been logged.
    pub damage_logged: bool,
    /// The damaged page at which the last dump that failed has done so.
    pub(crate) failed_dump: Option<PageNo>,
    /// The number of client connections that have the database open.
    pub opens: usize,
    /// Its recent changes.
    pub(crate) changes: ChangeLog,
    /// A page client has read it on this node, or written it on any.
    pub(crate) has_page_clients: bool,
    /// When the last commit of a page client was applied, in milliseconds.
    pub(crate) page_commit_at: Option<u64>,
    /// The last entry that was applied to it came from C dqlite, which need not have left its version in the header.
    pub(crate) is_last_written_by_c: bool,
}

impl Database {
    /// Returns a database whose only version is `version`.
    pub fn new(version: Version) -> Database {
        Database {
            committed: version,
            damage_logged: false,
            failed_dump: None,
            opens: 0,
            changes: ChangeLog::default(),
            has_page_clients: false,
            page_commit_at: None,
            is_last_written_by_c: false,
        }
    }

    /// Returns into how many parts the memory for change logs is divided, of which this database gets one.
    ///
    /// A reader of any database may move here from another node, so all of them share that memory. Those that are known
    /// to have page clients get at least an eighth of it.
    fn change_log_shares(&self, databases: usize) -> usize {
        if self.has_page_clients {
            databases.min(8)
        } else {
            databases
        }
    }

    /// Returns the version for a lone query of the session that has this transaction.
    pub(crate) fn read_pin<'a>(
        &'a self,
        head: Option<&'a Head>,
        transaction: &Transaction,
    ) -> &'a Version {
        let committed = self.committed.number();
        head.filter(|head| transaction.query_reads_head(committed, head.lock.has_early_result()))
            .map_or(&self.committed, |head| &head.version)
    }

    /// Returns whether the database can be dropped: it is empty (deleted, or opened but never written), has no writes
    /// in flight, and no session has it open. Other nodes never learn of databases that were only opened.
    pub(crate) fn is_unused(&self, head: Option<&Head>) -> bool {
        self.opens == 0 && self.committed.holds_nothing() && !head.is_some_and(Head::is_ahead)
    }
}

/// Returns the `tx_id` of entries that apply to this version.
pub(crate) fn base_id(base: &Version) -> u64 {
    match base.page_count() {
        // Each node creates such a version independently when the database is opened, so it is not checked.
        0 | 1 => EMPTY_BASE,
        _ => FINGERPRINT_TAG | base.fingerprint(),
    }
}

/// Logs each database whose schema SQLite cannot read, but keeps it. If a corrupt database invalidated the whole
/// snapshot, a client could keep nodes out of the cluster by corrupting one.
pub fn log_damages(databases: &Databases, vfs: &Arc<Vfs>) {
    for (name, version) in databases {
        log_if_corrupt(name, version, vfs);
    }
}

/// Logs the name of a database if SQLite cannot read its schema.
pub(crate) fn log_if_corrupt(name: &[u8], version: &Version, vfs: &Arc<Vfs>) {
    if version.holds_nothing() {
        return;
    }
    if let Err(error) = version.check_schema(vfs) {
        log::error!("{}", corruption_message(name, &error.to_string()));
    }
}

/// Returns the log message for a corrupt database.
pub(crate) fn corruption_message(name: &[u8], error: &str) -> String {
    let name = String::from_utf8_lossy(name);
    // SQLite calls a schema malformed if it uses an application's variant of a built-in function.
    let overloads = [
        ") - wrong number of arguments to function ",
        ") - misuse of ",
    ];
    if overloads.iter().any(|marker| error.contains(marker)) {
        return format!("database {name:?} needs an extension: {error}; load it with --extension");
    }
    format!("database {name:?} is corrupt: {error}; export it, then delete it")
}

#[cfg(test)]
mod tests {
    use dq_vfs::{PAGE_SIZE, Page, WriteSet};
    use dq_wire::Configuration;

    use super::{base_id, *};

    fn name(name: &'static str) -> Bytes {
        Bytes::from_static(name.as_bytes())
    }

    #[test]
    fn startup_loads_snapshot_databases() {
        let pages = (0..3).map(|_| Page::copy_from(&[0; PAGE_SIZE]));
        let from = vec![
            (name("filled"), Version::from_pages(7, pages)),
            (name("empty"), Version::empty(8)),
        ];
        let snapshot = SnapshotMeta {
            index: 40,
            term: 2,
            timestamp: 0,
            configuration: Configuration::default(),
            configuration_index: 3,
        };
        let vfs = Vfs::register().expect("SQLite starts");
        let mut databases = DatabaseRegistry::new(vfs, from, Some(snapshot));
        assert_eq!((databases.applied, databases.snapshots.index()), (40, 40));
        let names: Vec<&Bytes> = databases.by_name.keys().collect();
        assert_eq!(names, ["filled"]);
        let number = databases.by_name["filled".as_bytes()].committed.number();
        assert!(databases.next_version() > number, "numbers are used once");
    }

    #[test]
    fn empty_database_is_kept_while_open() {
        let vfs = Vfs::register().expect("SQLite starts");
        let mut databases = DatabaseRegistry::new(vfs, Vec::new(), None);
        let mut database = Database::new(Version::empty(databases.next_version()));
        database.opens = 1;
        databases.by_name.insert(name("db"), database);
        assert!(!databases.drop_if_unused(&name("db"), None));
        databases.left(5, &name("db"));
        assert!(databases.drop_if_unused(&name("db"), None));
        assert!(databases.by_name.is_empty());
    }

    #[test]
    fn entry_applies_only_to_its_base_version() {
        let vfs = Vfs::register().expect("SQLite starts");
        let pages = (0..3).map(|_| Page::copy_from(&[1; PAGE_SIZE]));
        let from = vec![(name("db"), Version::from_pages(1, pages))];
        let mut databases = DatabaseRegistry::new(vfs, from, None);
        let base = databases.by_name[&name("db")].committed.clone();
        let entry = |tx_id| Frames {
            database: name("db"),
            tx_id,
            chunk: None,
            deltas: None,
            pages: vec![(PageNo(2), Page::copy_from(&[2; PAGE_SIZE]))],
        };
        let applied = databases.apply(1, entry(base_id(&base)));
        let (_, version) = applied.expect("it fits").expect("it is whole");
        assert_eq!(version.pages_not_in(&base), 1);
        let committed = databases.by_name[&name("db")].committed.number();
        assert_eq!(committed, version.number());
        let again = databases.apply(1, entry(base_id(&base)));
        assert!(again.is_err(), "it was made on another version");
    }

    #[test]
    fn entries_are_recorded_like_commits_and_spare_readers() {
        let page = |fill: u8, size: u32| {
            let mut bytes = [fill; PAGE_SIZE];
            bytes[28..32].copy_from_slice(&size.to_be_bytes());
            Page::copy_from(&bytes)
        };
        let first = Version::from_pages(1, (0..40).map(|_| page(1, 40)));
        let [mut follower, mut leader] = [(); 2].map(|()| {
            let vfs = Vfs::register().expect("SQLite starts");
            let mut databases = DatabaseRegistry::new(vfs, vec![(name("db"), first.clone())], None);
            databases.pins.pin(1, &name("db"), first.clone());
            databases
        });
        let committed = |of: &DatabaseRegistry| of.by_name[&name("db")].committed.clone();
        let steps: [(&[u32], u32); 4] = [(&[7, 30], 40), (&[1, 41], 41), (&[1, 3], 20), (&[2], 20)];
        for (fill, (numbers, size)) in (2..).zip(steps) {
            let pages = Vec::from_iter(numbers.iter().map(|no| (PageNo(*no), page(fill, size))));
            let (old, number) = (committed(&leader), leader.next_version());
            leader.commit(&name("db"), &old.successor(number, &pages, size));
            let frames = Frames {
                database: name("db"),
                tx_id: base_id(&old),
                chunk: None,
                deltas: None,
                pages,
            };
            follower.apply(1, frames).expect("it fits");
            let [found, wanted] = [&follower, &leader].map(|it| {
                let changes = &it.by_name[&name("db")].changes;
                let changed = changes
                    .since(change_log::version_id(&old))
                    .expect("it is recent");
                (
                    base_id(&committed(it)),
                    changed,
                    it.pins.at_most(),
                    it.snapshots.last_shrink(),
                )
            });
            assert_eq!(found, wanted, "{numbers:?}");
        }
        assert!(first.pages().all(|it| *it == page(1, 40)));
    }

    #[test]
    fn step_down_discards_uncommitted_versions() {
        let vfs = Vfs::register().expect("SQLite starts");
        let pages = (0..3).map(|_| Page::copy_from(&[1; PAGE_SIZE]));
        let from = vec![(name("db"), Version::from_pages(1, pages))];
        let mut databases = DatabaseRegistry::new(vfs, from, None);
        let committed = databases.by_name[&name("db")].committed.clone();

        let mut leader = Leader::new(1);
        let mut head = Head::new(committed.clone());
        // The header in the first page holds the new size.
        let mut first = [1; PAGE_SIZE];
        first[28..32].copy_from_slice(&4_u32.to_be_bytes());
        let write_set = WriteSet {
            base: committed.number(),
            page_count: 4,
            pages: vec![
                (PageNo(1), Page::copy_from(&first)),
                (PageNo(4), Page::copy_from(&[2; PAGE_SIZE])),
            ],
            delete_database: false,
        };
        let made = head.publish(&write_set, databases.next_version());
        let made = made.expect("the size is right");
        assert_eq!(
            (head.version.number(), made.page_count()),
            (made.number(), 4)
        );
        leader.heads.insert(name("db"), head);
        // A database that was opened but never written.
        let empty = Version::empty(databases.next_version());
        leader.heads.insert(name("new"), Head::new(empty.clone()));
        databases.by_name.insert(name("new"), Database::new(empty));

        databases.end_leadership(leader);
        let names: Vec<&Bytes> = databases.by_name.keys().collect();
        assert_eq!(names, ["db"]);
        let left = &databases.by_name[&name("db")].committed;
        assert_eq!((left.number(), left.page_count()), (committed.number(), 3));
    }
}
