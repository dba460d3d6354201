//! One connection's replicated database: turns SQLite's WAL locks and writes into calls to a source.
//!
//! With `S` for a shared and `X` for an exclusive lock on a slot of the WAL index, and `-` for an
//! unlock, SQLite makes these calls:
//!
//! ```text
//! read    S3 (pin)  [new version: -S3 S3]  xRead..  -S3 (release)
//! write   S3 (lock) X0  -S3 S4  xWrite.. (the last: commit)  -X0  -S4 (release)
//! upgrade S3 (pin)  xRead..  X0 (upgrade)  then as a write
//! retry   S3 (pin)  X0 (upgrade fails)  -S3 (release)  busy handler  then as a write
//! ```
//!
//! After an I/O error SQLite rolls back and returns to autocommit, which drivers do not notice, and
//! sometimes it even drops the error. Inside an explicit transaction, failures are therefore reported
//! with codes that leave it open for the application's ROLLBACK.

use dq_client::internals::pages::Content;
use dq_wire::sqlite_header::{self, IndexedBy};
use dq_wire::wal::Location;

use crate::first_page::{self, SchemaCookie};
use crate::source::convert;
use crate::wal::{CommitFrame, Wal};
use crate::wal_index::WalIndex;
use crate::{Error, PAGE_SIZE, Pinned, Source, VersionId, codes, unseen};
use std::time::{Duration, Instant};

/// The page at 1 GiB, which SQLite never uses.
const LOCK_BYTE_PAGE: u32 = (1 << 30) / PAGE_SIZE as u32 + 1;
/// After this many transactions without a write, a connection stops checking whether a statement will
/// write. The check visits every prepared statement, which can take longer than a point read.
const READS_UNTIL_READER: u32 = 32;
/// How soon after a failed upgrade the same transaction counts as its retry.
const RETRY_WITHIN: Duration = Duration::from_secs(2);

/// The codes with which a source refuses writes but not reads: read-only, disk full and not authorized.
const REFUSALS: [i32; 3] = [8, 13, 23];

/// Besides `VACUUM`, the statements in which SQLite runs SQL of its own, and afterwards puts the trace mask back:
/// `PRAGMA optimize`, and `CREATE TABLE` with generated columns.
const RESTORE_TRACE_MASK: [&str; 2] = ["CREATE", "PRAGMA"];

/// A running statement that is not read-only.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Statement {
    pub(crate) sql_hash: u64,
    /// False for one like `CREATE TABLE IF NOT EXISTS` or `VACUUM INTO`, which may only read.
    pub(crate) always_locks: bool,
}

/// The SQLite connection that is calling. The defaults are for one that cannot be inspected.
pub(crate) trait Connection {
    fn running_write(&self) -> Option<Statement> {
        None
    }
    /// The SQL of a running write with a `RETURNING` clause, without its literals.
    fn running_returning(&self) -> Option<String> {
        None
    }
    fn is_query_only(&self) -> bool {
        false
    }
    /// Whether a write with `RETURNING` is committing where its driver drops the error: in a reset, or with PDO in any call. This
    /// removes the connection's trace callback, so it is only for a commit that fails.
    fn drops_commit_error(&self) -> bool {
        false
    }
    /// Makes the next `ROLLBACK` succeed even if SQLite has rolled back by then.
    fn let_rollback_succeed(&self) {}
    /// Whether the first keyword of a running statement is one of these.
    fn is_running(&self, _keywords: &[&str]) -> bool {
        false
    }
    /// A hash of the SQL of a running statement.
    fn running_query(&self) -> Option<u64> {
        None
    }
    /// Whether a statement such as COMMIT or RELEASE is running, and no write.
    fn is_ending_transaction(&self) -> bool {
        false
    }
    /// Whether the transaction also writes to a database that SQLite commits before this one.
    fn may_have_committed_another(&self) -> bool {
        false
    }
    fn has_attached_database(&self) -> bool {
        false
    }
    /// Whether there is a temporary or an attached database.
    fn has_several_databases(&self) -> bool;
    fn is_in_explicit_transaction(&self) -> bool;
    /// Whether a transaction on this database is already established, so that SQLite cannot retry.
    fn has_read(&self) -> bool;
    /// Calls the busy handler. Returns how much longer to wait, or `None` to give up.
    fn busy_wait(&self) -> Option<Duration>;
}

/// When an explicit transaction takes the write lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Locking {
    Never,
    AtFirstWrite,
    AtFirstRead,
}

/// A read transaction.
struct Snapshot {
    pinned: VersionId,
    /// What the next commit builds on: the pinned version, or the last commit under this pin. `None`
    /// if SQLite and the source disagree about whether a transaction committed.
    base: Option<VersionId>,
    holds_lock: bool,
    /// What started it, if it is an explicit transaction.
    first_query: Option<u64>,
}

/// The progress of a write transaction.
#[derive(Clone, Copy)]
enum Write {
    Open,
    /// COMMIT has failed with `SQLITE_BUSY`, so SQLite keeps the transaction open.
    AwaitingRollback,
    Committed(CommitFrame, VersionId),
    Failed,
}

pub(crate) struct Database {
    source: Box<dyn Source>,
    locking: Locking,
    pub(crate) wal: Wal,
    pub(crate) index: WalIndex,
    /// Up to this size in bytes, the WAL outlasts its transactions, so that the next one appends to it. Its frames are valid for as
    /// long as SQLite's page cache is.
    pub(crate) kept_wal_max: usize,
    cookie: SchemaCookie,
    /// The version that SQLite's page cache belongs to.
    cached: Option<VersionId>,
    snapshot: Option<Snapshot>,
    write: Option<Write>,
    /// Why the open write transaction must not commit.
    abort_reason: Option<Error>,
    holds_read_lock: bool,
    /// SQLite is about to notice a new WAL index header, unlock, and lock again.
    expects_relock: bool,
    /// A write that found the lock taken before it had read anything, and that SQLite may be retrying.
    expects_retry: Option<Statement>,
    /// The first query of a transaction that could not write after reading, and when it failed.
    failed_upgrade: Option<(u64, Instant)>,
    reads_since_write: u32,
    /// The failure of a commit that was only noticed at the unlock.
    late_error: Option<Error>,
    /// The last write transaction has ended without sending a commit.
    is_unchanged: bool,
    /// The statement that is failing may undo [`Connection::let_rollback_succeed`] before it ends.
    may_lose_trace: bool,
}

impl Database {
    pub(crate) fn new(source: Box<dyn Source>, locking: Locking) -> Database {
        Database {
            wal: Wal::new(source.node_directory()),
            source,
            locking,
            index: WalIndex::new(),
            kept_wal_max: 0,
            cookie: SchemaCookie::default(),
            cached: None,
            snapshot: None,
            write: None,
            abort_reason: None,
            holds_read_lock: false,
            expects_relock: false,
            expects_retry: None,
            failed_upgrade: None,
            reads_since_write: 0,
            late_error: None,
            is_unchanged: false,
            may_lose_trace: false,
        }
    }

    /// Takes a read lock, which starts a read transaction unless SQLite is only changing slots.
    pub(crate) fn lock_read(&mut self, connection: &impl Connection) -> Result<(), Error> {
        self.expects_relock = false;
        if self.snapshot.is_none() {
            self.begin(connection).map_err(|error| {
                self.source.release();
                self.source.begin_failed(&error);
                // On SQLITE_BUSY, SQLite would try the other read locks, a hundred times.
                lock_error(not_busy(error, crate::NOT_COMMITTED), connection)
            })?;
        }
        self.holds_read_lock = true;
        Ok(())
    }

    pub(crate) fn unlock_read(&mut self, connection: &impl Connection) {
        self.holds_read_lock = false;
        if self.write.is_none() && !self.expects_relock {
            self.end();
            // The outermost statement ends the transaction, so the mask is back by now. It may be a query of `pragma_optimize`.
            if std::mem::take(&mut self.may_lose_trace) && !connection.is_running(&["ROLLBACK"]) {
                connection.let_rollback_succeed();
            }
        }
    }

    fn begin(&mut self, connection: &impl Connection) -> Result<(), Error> {
        let is_explicit = connection.is_in_explicit_transaction();
        let first_query = is_explicit.then(|| connection.running_query()).flatten();
        let granted = if self.should_lock_first(connection, first_query) {
            check_returning(&*self.source, connection)?;
            match self.queue(connection) {
                // The transaction may not write after all. If it does, it gets the error then.
                Err(error) if REFUSALS.contains(&error.code) => None,
                granted => granted?,
            }
        } else {
            None
        };
        let Pinned {
            version,
            is_descendant,
        } = match granted {
            Some(pinned) => pinned,
            None => self.source.pin()?,
        };
        if self.source.must_reread() || self.cached != Some(version) {
            if !is_descendant {
                self.cookie.invalidate();
            }
            self.index.reset(version.page_count.max(1));
            self.wal.clear();
            self.cached = Some(version);
            self.expects_relock = true;
        }
        self.snapshot = Some(Snapshot {
            pinned: version,
            base: Some(version),
            holds_lock: granted.is_some(),
            first_query,
        });
        Ok(())
    }

    /// Whether the transaction that starts is going to write. If it pinned first, its version would be
    /// outdated by the time it gets the lock. In doubt it pins first, and queues when SQLite retries.
    fn should_lock_first(
        &mut self,
        connection: &impl Connection,
        first_query: Option<u64>,
    ) -> bool {
        if self.locking == Locking::Never {
            return false;
        }
        // An upgrade cannot queue, so beside busy writers the application's retries would all fail.
        let is_retry = (self.failed_upgrade)
            .take_if(|(query, _)| Some(*query) == first_query)
            .is_some_and(|(_, at)| at.elapsed() < RETRY_WITHIN);
        let retried = self.expects_retry.take();
        if is_retry
            || (self.locking == Locking::AtFirstRead
                && connection.is_in_explicit_transaction()
                && !connection.is_query_only())
            || (retried.is_some() && retried == connection.running_write())
        {
            return true;
        }
        self.reads_since_write = self.reads_since_write.saturating_add(1);
        // With several databases, the statement may write to another one.
        self.reads_since_write <= READS_UNTIL_READER
            && connection.running_write().is_some_and(|it| it.always_locks)
            && !connection.has_several_databases()
    }

    /// Waits for the lock as long as the busy handler allows. A read lock cannot report
    /// `SQLITE_BUSY`, so after a timeout the transaction starts without the lock and fails later.
    fn queue(&mut self, connection: &impl Connection) -> Result<Option<Pinned>, Error> {
        (self.source).set_has_attached(connection.has_attached_database());
        let mut wait = Some(Duration::ZERO);
        while let Some(duration) = wait {
            if let Some(pinned) = self.source.lock(duration)? {
                return Ok(Some(pinned));
            }
            wait = connection.busy_wait();
        }
        self.source.unlock();
        Ok(None)
    }

    fn end(&mut self) {
        if self.snapshot.take().is_some() {
            if self.kept_wal_max == 0 || self.wal.len() > self.kept_wal_max {
                self.checkpoint();
            }
            self.source.release();
        }
    }

    /// Empties the WAL, unless a transaction is open. The database has all committed frames already.
    pub(crate) fn checkpoint(&mut self) {
        if self.snapshot.is_none() {
            self.index.mark_checkpointed();
            self.wal.clear();
        }
    }

    pub(crate) fn lock_write(&mut self, connection: &impl Connection) -> Result<(), Error> {
        // Without a read transaction this is a checkpoint, which has nothing to do.
        let Some(snapshot) = &mut self.snapshot else {
            return Ok(());
        };
        check_returning(&*self.source, connection)?;
        self.reads_since_write = 0;
        if !snapshot.holds_lock {
            (self.source).set_has_attached(connection.has_attached_database());
            let result = match snapshot.base {
                Some(base) => self.source.upgrade(base),
                None => Err(Error::new(
                    codes::BUSY_SNAPSHOT,
                    "the read transaction is outdated",
                )),
            };
            if result
                .as_ref()
                .is_err_and(|error| codes::is_busy(error.code))
            {
                if connection.has_read() {
                    self.failed_upgrade = snapshot.first_query.zip(Some(Instant::now()));
                } else {
                    self.expects_retry = connection.running_write();
                }
            }
            result.map_err(|error| lock_error(error, connection))?;
            snapshot.holds_lock = true;
        }
        self.failed_upgrade = None;
        self.late_error = None;
        self.write = Some(Write::Open);
        self.wal.begin(self.index.last_frame());
        Ok(())
    }

    pub(crate) fn unlock_write(&mut self) {
        let last_frame = self.index.last_frame();
        let is_published = last_frame > self.wal.earlier_frames();
        if is_published && matches!(self.write, Some(Write::Open | Write::AwaitingRollback)) {
            // A safety net for a SQLite that writes its frames in an unknown way. It regards the
            // transaction as committed, but can still report an error in the commit's second phase.
            let frame = CommitFrame {
                number: last_frame,
                page_count: self.index.page_count(),
            };
            self.late_error = self.commit(frame, &|| false).err().map(|error| {
                Error::new(
                    error.code,
                    format!("{} (after the commit frame)", error.message),
                )
            });
        }
        self.abort_reason = None;
        let (Some(write), Some(snapshot)) = (self.write.take(), &mut self.snapshot) else {
            return;
        };
        snapshot.base = match write {
            Write::Committed(frame, version) => (frame.number == last_frame).then_some(version),
            _ => snapshot.base.filter(|_| !is_published),
        };
        self.cached = snapshot.base;
        self.is_unchanged = std::mem::take(&mut snapshot.holds_lock);
        if self.is_unchanged
            && let Err(error) = self.source.end_unchanged()
        {
            self.late_error.get_or_insert(error);
        }
        if !self.holds_read_lock {
            self.end();
        }
    }

    /// Prepares for the driver's `ROLLBACK`, if SQLite may answer this error by ending an explicit transaction.
    pub(crate) fn failed(&mut self, error: &Error, connection: &impl Connection) {
        if codes::is_busy(error.code) {
            return;
        }
        // During COMMIT, the connection is already back in autocommit mode.
        let may_roll_back = if connection.is_in_explicit_transaction() {
            matches!(error.code & 0xff, codes::IOERR | codes::FULL)
        } else {
            connection.is_ending_transaction()
        };
        // `VACUUM` runs only outside a transaction. The one that is open is its own, and gets no `ROLLBACK`.
        if may_roll_back && !connection.is_running(&["VACUUM"]) {
            connection.let_rollback_succeed();
            self.may_lose_trace =
                self.snapshot.is_some() && connection.is_running(&RESTORE_TRACE_MASK);
            self.source.trace_replaced(error);
        }
    }

    /// Whether the write transaction has failed, and is yet to be rolled back.
    pub(crate) fn has_write_failed(&self) -> bool {
        self.abort_reason.is_some() || matches!(self.write, Some(Write::Failed))
    }

    /// The second phase of a commit, which follows the unlock.
    pub(crate) fn finish_commit(&mut self, connection: &impl Connection) -> Result<(), Error> {
        if std::mem::take(&mut self.is_unchanged) && self.late_error.is_none() {
            self.late_error = self.source.confirm_unchanged().err();
        }
        let Some(mut error) = self.late_error.take() else {
            return Ok(());
        };
        // The first phase may have committed any other database, whichever their order.
        if connection.has_several_databases() {
            error = partly_committed(error);
        }
        self.source.commit_failed(&error);
        unseen::exit_if_dropped(&error, connection);
        Err(error)
    }

    /// Fills as much of `buffer` as the WAL covers, and returns whether that is all of it.
    pub(crate) fn read_wal(&mut self, offset: usize, buffer: &mut [u8]) -> Result<bool, Error> {
        self.wal.read(offset, buffer).or_else(|error| {
            match (self.write, Location::of(offset)) {
                // SQLite reads whole frames only to rewrite their checksums, which nothing verifies. An error would make it
                // report a commit as failed that has taken effect.
                (Some(Write::Committed(..)), Location::FrameHeader(..)) => return Ok(true),
                // The statement may have stopped half-way, and SQLite sometimes drops the error.
                (Some(_), _) => {
                    self.abort_reason.get_or_insert_with(|| error.clone());
                }
                (None, _) => {}
            }
            Err(error)
        })
    }

    pub(crate) fn write_wal(
        &mut self,
        offset: usize,
        data: &[u8],
        connection: &impl Connection,
    ) -> Result<(), Error> {
        match self.write {
            Some(before @ (Write::Open | Write::AwaitingRollback)) => {
                if let Some(frame) = self.wal.write(offset, data)?
                    && let Err(error) = self.commit(frame, &|| connection.drops_commit_error())
                {
                    let error = self.commit_error(error, before, connection);
                    self.source.commit_failed(&error);
                    unseen::exit_if_dropped(&error, connection);
                    return Err(error);
                }
            }
            // SQLite rewrites checksums after the commit frame.
            Some(Write::Committed(..)) => drop(self.wal.write(offset, data)?),
            Some(Write::Failed) | None => {
                return Err(Error::new(
                    codes::IOERR_WRITE,
                    "SQLite wrote without the write lock",
                ));
            }
        }
        Ok(())
    }

    /// Chooses how to report a failed commit. `before` is the state in which it was attempted.
    fn commit_error(&mut self, error: Error, before: Write, connection: &impl Connection) -> Error {
        if connection.may_have_committed_another() {
            return partly_committed(error);
        }
        // Only once, since an application may repeat a COMMIT for as long as it is busy.
        if error.code == crate::NOT_COMMITTED
            && matches!(before, Write::Open)
            && self.source.keeps_failed_commit_open()
            && connection.is_ending_transaction()
        {
            self.write = Some(Write::AwaitingRollback);
            self.abort_reason = Some(error.clone());
            return Error::new(codes::BUSY, error.message);
        }
        error
    }

    fn commit(&mut self, frame: CommitFrame, must_wait: &dyn Fn() -> bool) -> Result<(), Error> {
        static ZEROS: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
        self.write = Some(Write::Failed);
        if let Some(reason) = &self.abort_reason {
            return Err(reason.clone());
        }
        let (
            Some(Snapshot {
                base: Some(base),
                holds_lock,
                ..
            }),
            Some(mut pages),
        ) = (&mut self.snapshot, self.wal.pages(frame))
        else {
            return Err(Error::new(
                crate::NOT_COMMITTED,
                "SQLite wrote an incomplete transaction",
            ));
        };
        let mut first = None;
        if let Some(page) = pages.get(&1) {
            page.read(first.insert(ZEROS)).map_err(convert)?;
        }
        match &mut first {
            Some(page) => self.cookie.store(page),
            None if base.page_count == 0 => first = Some(first_page::empty()),
            // SQLite writes the header only if the size or the schema changes.
            None if std::mem::take(&mut self.cookie.lacks_mark) => {
                let page = first.insert(ZEROS);
                self.source.read(1, page)?;
                IndexedBy::Application.store(page);
            }
            None => {}
        }
        pages.extend(first.as_ref().map(|page| (1, Content::Memory(page))));
        // SQLite need not write a new page that it has freed again.
        for number in (base.page_count..frame.page_count).map(|index| index + 1) {
            if number != LOCK_BYTE_PAGE {
                pages.entry(number).or_insert(Content::Memory(&ZEROS));
            }
        }
        let pages = unseen::Pages {
            pages: Vec::from_iter(pages),
            must_wait,
        };
        let result = self.source.commit(*base, frame.page_count, &pages);
        *holds_lock = false;
        // On SQLITE_BUSY, SQLite would leave the transaction open although its lock is gone.
        let version = result.map_err(|error| not_busy(error, crate::OUTCOME_UNKNOWN))?;
        self.write = Some(Write::Committed(frame, version));
        self.wal.committed();
        Ok(())
    }

    /// Reads from the database file into a zeroed buffer. Returns false beyond the end of the file.
    pub(crate) fn read(
        &mut self,
        offset: u64,
        buffer: &mut [u8],
        connection: &impl Connection,
    ) -> Result<bool, Error> {
        self.read_pinned(offset, buffer).map_err(|error| {
            if self.write.is_some() {
                // The statement may have stopped half-way through a change that SQLite cannot undo.
                let reason = Error::new(crate::NOT_COMMITTED, &error.message);
                self.abort_reason.get_or_insert(reason);
                // A writer reads page 1 only to roll back. If that fails, SQLite's cache is
                // inconsistent, and only an I/O error makes SQLite discard it.
                if offset == 0 {
                    let is_io_error = error.code & 0xff == codes::IOERR;
                    return if is_io_error {
                        error
                    } else {
                        Error::new(codes::IOERR_READ, error.message)
                    };
                }
            }
            let is_lost = matches!(error.code, crate::NOT_COMMITTED | codes::IOERR);
            // Another database would commit its half of the statement. Only an I/O error rolls that back.
            let may_write_elsewhere =
                connection.has_several_databases() && connection.running_write().is_some();
            if is_lost && connection.is_in_explicit_transaction() && !may_write_elsewhere {
                return Error::new(codes::BUSY_SNAPSHOT, error.message);
            }
            error
        })
    }

    fn read_pinned(&mut self, offset: u64, buffer: &mut [u8]) -> Result<bool, Error> {
        let (index, start) = (
            offset / PAGE_SIZE as u64,
            (offset % PAGE_SIZE as u64) as usize,
        );
        let range = start..start + buffer.len();
        let Some(snapshot) = &self.snapshot else {
            // When it opens a file, SQLite reads the header without a lock, for the page size.
            if index > 0 || range.end > sqlite_header::SIZE {
                return Err(Error::new(
                    codes::IOERR_READ,
                    "SQLite read outside a transaction",
                ));
            }
            buffer.copy_from_slice(&first_page::empty()[range]);
            return Ok(true);
        };
        if range.end > PAGE_SIZE {
            return Err(Error::new(
                codes::IOERR_READ,
                "the page size is not 4096 bytes",
            ));
        }
        let page_count = snapshot.pinned.page_count;
        if index >= page_count.max(1).into() {
            return Ok(false);
        }
        let mut read_page = |page: &mut [u8; PAGE_SIZE]| {
            if page_count == 0 {
                *page = first_page::empty();
            } else {
                self.source.read(index as u32 + 1, page)?;
            }
            if index == 0 {
                self.cookie.show(page);
            }
            Ok::<(), Error>(())
        };
        if let Some(page) = buffer.first_chunk_mut() {
            read_page(page)?;
        } else {
            let mut page = [0; PAGE_SIZE];
            read_page(&mut page)?;
            buffer.copy_from_slice(&page[range]);
        }
        Ok(true)
    }

    /// The size of the database file. It is never zero, or SQLite would leave WAL mode.
    pub(crate) fn size(&self) -> i64 {
        let page_count = self
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.pinned.page_count);
        i64::from(page_count.max(1)) * PAGE_SIZE as i64
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.end();
    }
}

/// Outside a transaction, SQLite hands out the rows of `RETURNING` before it commits.
fn check_returning(source: &dyn Source, connection: &impl Connection) -> Result<(), Error> {
    if connection.is_in_explicit_transaction() {
        return Ok(());
    }
    (connection.running_returning()).map_or(Ok(()), |sql| source.allow_returning(&sql))
}

/// Keeps an explicit transaction open when no leader is found. With a busy code, SQLite would run the
/// busy handler, and wait for a leader again at each of its attempts.
fn lock_error(error: Error, connection: &impl Connection) -> Error {
    if error.code == crate::NOT_COMMITTED && connection.is_in_explicit_transaction() {
        return Error::new(codes::PROTOCOL, error.message);
    }
    error
}

/// Adapts the error of a commit to a transaction whose other databases may have committed.
fn partly_committed(error: Error) -> Error {
    if error.code == crate::OUTCOME_UNKNOWN {
        return error;
    }
    let message = format!(
        "another database of the transaction may have committed, but this one has not: {}",
        error.message
    );
    Error::new(crate::OUTCOME_UNKNOWN, message)
}

fn not_busy(error: Error, code: i32) -> Error {
    if codes::is_busy(error.code) {
        Error { code, ..error }
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Provider;
    use crate::ffi::self_test::Memory;

    struct Idle;

    impl Connection for Idle {
        fn has_several_databases(&self) -> bool {
            false
        }
        fn is_in_explicit_transaction(&self) -> bool {
            false
        }
        fn has_read(&self) -> bool {
            true
        }
        fn busy_wait(&self) -> Option<Duration> {
            None
        }
    }

    /// Commits page 2 as a SQLite would that writes a whole frame in one call.
    fn commit_in_one_write(memory: &Memory) -> (Database, Result<(), Error>) {
        let mut database = Database::new(
            memory.open("test", Default::default()).unwrap(),
            Locking::AtFirstWrite,
        );
        database.lock_read(&Idle).unwrap();
        database.lock_write(&Idle).unwrap();
        let frame = [&[0, 0, 0, 2, 0, 0, 0, 3][..], &[0; 16], &[7; PAGE_SIZE]].concat();
        database.write_wal(32, &frame, &Idle).unwrap();
        assert!(memory.state().pages.is_empty());
        database.index.publish(1, 3);
        database.unlock_write();
        let result = database.finish_commit(&Idle);
        (database, result)
    }

    #[test]
    fn safety_net_commits_at_the_unlock() {
        let memory = Memory::default();
        commit_in_one_write(&memory).1.unwrap();
        assert!(memory.state().pages == [first_page::empty(), [7; PAGE_SIZE], [0; PAGE_SIZE]]);
    }

    #[test]
    fn safety_net_reports_failure_and_refuses_to_build_on_it() {
        let memory = Memory::default();
        memory.state().fails = true;
        let (mut database, result) = commit_in_one_write(&memory);
        assert_eq!(result.unwrap_err().code, crate::OUTCOME_UNKNOWN);
        assert_eq!(
            database.lock_write(&Idle).unwrap_err().code,
            codes::BUSY_SNAPSHOT
        );
        assert_eq!(database.cached, None);
    }
}
