//! A client's SQLite connection with its prepared statements.

use dq_vfs::{Db, InterruptHandle, Stmt, TxnState};

use super::run::drops::Drops;
use super::statement_cache::StatementCache;
use super::transcript::Transcript;
use super::{Classes, INLINE_STEPS};
use crate::sql;
use crate::transaction::Stage;

/// A client's open database: the SQLite connection and its prepared statements.
#[derive(Debug)]
pub struct Handle {
    pub(super) db: Db,
    pub(super) statements: Vec<Option<Prepared>>,
    pub(super) cache: StatementCache,
    pub(super) transcript: Transcript,
    pub(super) drops: Option<Box<Drops>>,
}

#[derive(Debug)]
pub(super) struct Prepared {
    pub(super) stmt: Stmt,
    /// The statement does its work in one long step, which a step budget cannot limit.
    pub(super) is_heavy: bool,
    /// The length of its last run.
    pub(super) last: Option<RunLength>,
    /// The statement has requested the write lock, although `sqlite3_stmt_readonly` may report it as read-only (PRAGMA
    /// optimize does this).
    pub(super) wrote: bool,
    /// Its rows are real results. `PRAGMA incremental_vacuum` yields rows without columns, only to split up its work.
    pub(super) has_columns: bool,
    pub(super) is_drop: bool,
    /// Its parameters `$N`, if it has any, are known to be in order.
    pub(super) is_well_numbered: bool,
    pub(super) classes: Classes,
}

/// Whether a run stayed within the event loop's step budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunLength {
    Short,
    Long,
}

impl Prepared {
    pub(super) fn new(stmt: Stmt) -> Prepared {
        // The authorizer does not see `DROP TABLE IF EXISTS` while there is no such table, but may see it in a later run.
        let actions = stmt.actions();
        let may_drop = !stmt.readonly() && (actions.changes_schema || !actions.changes_rows);
        Prepared {
            is_drop: may_drop && sql::is_drop(stmt.sql()),
            is_well_numbered: false,
            is_heavy: sql::is_heavy(stmt.sql()),
            has_columns: stmt.column_count() > 0,
            last: None,
            classes: Classes::default(),
            stmt,
            wrote: false,
        }
    }

    /// Returns whether the statement should start on a worker.
    pub(super) fn is_slow(&self) -> bool {
        self.is_heavy || self.last == Some(RunLength::Long)
    }

    /// Resets the statement and records how long the run was.
    pub(super) fn end(&mut self) {
        self.stmt.reset();
        self.last = match u64::from(self.stmt.take_steps()) {
            0..=INLINE_STEPS => Some(RunLength::Short),
            _ => Some(RunLength::Long),
        };
    }

    /// Returns whether the statement may write.
    pub(super) fn writes(&self) -> bool {
        self.wrote || !self.stmt.readonly()
    }

    /// Returns whether the statement may write to the replicated database.
    pub(super) fn needs_write_lock(&self) -> bool {
        self.wrote || !self.stmt.readonly() && !self.stmt.writes_only_temp()
    }
}

impl Handle {
    /// Returns a handle without statements.
    pub fn new(db: Db) -> Handle {
        Handle {
            db,
            statements: Vec::new(),
            cache: StatementCache::default(),
            transcript: Transcript::default(),
            drops: None,
        }
    }

    /// Returns a handle that interrupts the connection's statements.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        self.db.interrupt_handle()
    }

    /// Returns the open savepoints, if the first of them has begun the transaction.
    pub(crate) fn savepoints(&self) -> &[String] {
        self.drops.as_ref().map_or(&[], |drops| &drops.savepoints)
    }

    /// Returns the SQLite connection.
    pub fn db(&mut self) -> &mut Db {
        &mut self.db
    }

    /// Returns the transaction state of the main database.
    pub fn txn_state(&self) -> TxnState {
        self.db.txn_state()
    }

    /// Returns whether no explicit transaction is open.
    pub fn autocommit(&self) -> bool {
        self.db.autocommit()
    }

    /// Returns where its transaction stands.
    pub(crate) fn stage(&self) -> Stage {
        let is_explicit = !self.autocommit();
        if is_explicit && self.db.is_aborted() {
            return Stage::RolledBack;
        }
        match self.txn_state() {
            TxnState::Write => Stage::Writing { is_explicit },
            _ if !is_explicit => Stage::None,
            TxnState::Read => self
                .db
                .pinned()
                .map_or(Stage::Begun, |version| Stage::Reading {
                    version,
                    can_refresh: self.transcript.record().is_some(),
                }),
            TxnState::None => Stage::Begun,
        }
    }

    /// Returns whether a prepared statement has this id.
    pub fn has_statement(&self, id: u32) -> bool {
        self.statement(id).is_some()
    }

    /// Returns whether the client has any prepared statement.
    pub(crate) fn has_statements(&self) -> bool {
        self.statements.iter().any(Option::is_some)
    }

    /// Returns the SQL of a prepared statement.
    pub fn sql(&self, id: u32) -> Option<&[u8]> {
        self.statement(id).map(|prepared| prepared.stmt.sql())
    }

    /// Drops a prepared statement. Returns false if there is none with this id.
    pub fn finalize(&mut self, id: u32) -> bool {
        usize::try_from(id)
            .ok()
            .and_then(|i| self.statements.get_mut(i))
            .and_then(Option::take)
            .is_some()
    }

    /// Frees the statement cache, the page cache and the transaction's transcript.
    pub fn free_caches(&mut self) {
        self.transcript.take();
        self.cache.clear();
        self.db.shrink();
    }

    /// Returns the bytes that SQLite holds for the connection, its prepared statements and the transcript included.
    pub fn memory(&self) -> usize {
        self.db.memory() + self.transcript.memory()
    }

    pub(super) fn statement(&self, id: u32) -> Option<&Prepared> {
        self.statements.get(usize::try_from(id).ok()?)?.as_ref()
    }

    /// Stores the statement under the lowest free id.
    pub(super) fn insert(&mut self, prepared: Prepared) -> u32 {
        let free = self.statements.iter().position(Option::is_none);
        let id = free.unwrap_or_else(|| {
            self.statements.push(None);
            self.statements.len() - 1
        });
        self.statements[id] = Some(prepared);
        u32::try_from(id).expect("fewer than 2^32 statements fit in memory")
    }
}

pub(super) fn lookup(statements: &mut [Option<Prepared>], id: u32) -> Option<&mut Prepared> {
    statements.get_mut(usize::try_from(id).ok()?)?.as_mut()
}
