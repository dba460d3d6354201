//! The shell's connection. It follows the leader between transactions, but never within one.
//!
//! ```text
//!          BEGIN             COMMIT, ROLLBACK
//!   None ────┬────▶ Open ────────────────────────▶ None
//!            │       │ the session ends             ▲
//!            └───────┴─────────▶ Lost ──────────────┘ COMMIT (fails), ROLLBACK
//!            fails
//! ```
//!
//! A transaction is also lost if the node has aborted it, or if a script's statement in it finds the database locked.
//! While a transaction is lost, its statements are refused, since otherwise only part of it would be applied. A new
//! session gets the previous one's settings. If that is impossible, all statements are refused.

use std::time::Instant;

use dq_client::internals::{Attempts, RetryOn};
use dq_client::{Cluster, Connection, ErrorKind, Outcome, Pool, Rows, Session};
use dq_os::lock;
use dq_wire::codes::ABORT_ROLLBACK;

use super::interrupt::{Activity, SharedInterrupt};
use super::{ShellError, announce_wait};
use crate::settings::{CHECK_AFTER, Settings};
use crate::sql::classify::{Effect, StatementKind, Transaction, foreign_keys, may_write};
use crate::sql::errors::{explain, has_no_columns};
use crate::sql::splitter::{Statement, begins_with};

pub(crate) struct Link {
    pool: Pool,
    connection: Option<Connection>,
    /// When the last statement began.
    last_run: Instant,
    settings: Settings,
    /// Set once a session has ended whose state cannot be restored.
    is_stranded: bool,
    /// Cleared once the server has refused a batch.
    runs_batches: bool,
    /// Whether the server accepts any statement as a query. C dqlite does not.
    queries_all: bool,
    /// Whether the server sends NULL in a date column as NULL. C dqlite sends an empty date.
    sends_null: bool,
    /// Set once a PRAGMA was run.
    has_settings: bool,
    transaction: Transaction,
    /// SQLite's code, if the last statement has failed with one.
    pub(crate) error_code: Option<i32>,
    /// Whether the shell is interactive, and so reports waiting for a leader.
    pub(super) announces_waits: bool,
    pub(crate) interrupt: SharedInterrupt,
}

/// The reason why statements are refused while a transaction is lost.
pub(super) const LOST: &str =
    "the transaction is lost: statements are skipped up to COMMIT or ROLLBACK";

/// Ends the error of a write whose outcome is unknown.
const IN_DOUBT: &str = "; it may have been carried out all the same";

/// Advice for when a cluster has lost its leader.
const NO_LEADER: &str = "`dq-server status` says what to do";

impl Link {
    pub(crate) fn new(pool: Pool, interrupt: SharedInterrupt) -> Link {
        Link {
            pool,
            connection: None,
            last_run: Instant::now(),
            settings: Settings::default(),
            is_stranded: false,
            runs_batches: true,
            queries_all: false,
            sends_null: false,
            has_settings: false,
            announces_waits: false,
            transaction: Transaction::None,
            error_code: None,
            interrupt,
        }
    }

    /// Switches to another database. No transaction may be open.
    pub(super) fn change_to(&mut self, pool: Pool) {
        self.connection = None;
        self.pool = pool;
        self.settings = Settings::default();
        self.is_stranded = false;
    }

    pub(crate) fn cluster(&self) -> Cluster<'_> {
        self.pool.cluster()
    }

    /// Returns whether statements belong to a transaction that is open, and not lost.
    pub(super) fn has_open_transaction(&self) -> bool {
        matches!(self.transaction, Transaction::Open(_))
    }

    /// Returns whether a script has to stop: its connection has ended, and a new one would not be the same.
    pub(super) fn is_stranded(&self) -> bool {
        self.is_stranded
    }

    /// Runs writes of an open transaction in one request, up to the first that fails or has result columns. Returns how
    /// many succeeded, and the next one's error. The rest have not run.
    pub(super) fn run_batch(
        &mut self,
        statements: &[Statement],
    ) -> (usize, Result<(), ShellError>) {
        self.drop_ended_session();
        let all: Vec<&str> = statements.iter().map(|it| it.sql.as_str()).collect();
        let uses_lost = all
            .iter()
            .any(|sql| self.settings.lost_function(sql).is_some());
        let can_run = self.runs_batches && self.has_open_transaction() && !uses_lost;
        let Some(session) = self.connection.as_mut().filter(|_| can_run) else {
            return (0, Ok(()));
        };
        let (count, error) = match session.execute_each(&all) {
            Ok(Some(ran)) => ran,
            Ok(None) => {
                self.runs_batches = false;
                (0, None)
            }
            Err(error) => (0, Some(error)),
        };
        all[..count.min(all.len())]
            .iter()
            .for_each(|sql| self.settings.observe_change(sql));
        let failed = |error| self.failed(Effect::None, StatementKind::NoRows, &error);
        (count, error.map_or(Ok(()), failed))
    }

    /// Rolls back to one of the shell's own savepoints, and releases it.
    ///
    /// # Errors
    /// The transaction is lost: SQLite has rolled all of it back, or the session has ended.
    pub(super) fn undo(&mut self, savepoint: &str) -> Result<(), ShellError> {
        let sql = format!("ROLLBACK TO \"{savepoint}\"; RELEASE \"{savepoint}\"");
        if self.session()?.execute(&sql, ()).is_ok() {
            return Ok(());
        }
        self.lose_transaction();
        Err(ShellError::Statement(LOST.to_owned()))
    }

    pub(crate) fn is_in_transaction(&self) -> bool {
        self.transaction != Transaction::None
    }

    /// Returns whether the user has interrupted the running input.
    pub(crate) fn is_interrupted(&self) -> bool {
        lock(&self.interrupt).state == Activity::Interrupted
    }

    /// Runs one statement and passes its rows to `f`.
    pub(crate) fn run(
        &mut self,
        sql: &str,
        mut f: impl FnMut(&mut Rows<'_>) -> Result<(), ShellError>,
    ) -> Result<(), ShellError> {
        self.run_with_server(sql, |rows, _| f(rows))
    }

    /// Like [`Link::run`], and also tells `f` whether the server that has answered [sends NULL](Link::sends_null).
    fn run_with_server(
        &mut self,
        sql: &str,
        mut f: impl FnMut(&mut Rows<'_>, bool) -> Result<(), ShellError>,
    ) -> Result<(), ShellError> {
        let (effect, kind) = (Effect::of(sql), StatementKind::of(sql));
        self.error_code = None;
        self.check_idle_session()?;
        self.drop_ended_session();
        if self.transaction == Transaction::Lost {
            return self.skip(&effect);
        }
        self.has_settings |= begins_with(sql, &["PRAGMA"]);
        let mut attempts = Attempts::on_failover(kind == StatementKind::Query);
        self.session()?;
        let error = loop {
            if let Some(session) = &mut self.connection
                && let Some(function) = self.settings.check_functions(session, sql)
            {
                bail!("the value of {function}() was lost with an earlier connection");
            }
            let is_query = kind != StatementKind::NoRows
                || effect == Effect::None && self.may_return_rows(sql);
            let sends_null = self.sends_null;
            let error = match send(self.session()?, sql, is_query, |rows| f(rows, sends_null)) {
                Ok(done) => {
                    let in_transaction = self.is_in_transaction();
                    if let (Ok(()), Some(session)) = (&done, &mut self.connection) {
                        self.settings.observe(session, sql, in_transaction);
                    }
                    let is_cut = self.is_interrupted() && !in_transaction && may_write(sql);
                    let done = done.map_err(|error| match error {
                        ShellError::Statement(text) if is_cut => (text + IN_DOUBT).into(),
                        error => error,
                    });
                    return self.conclude(effect, done);
                }
                Err(error) => error,
            };
            // A statement cannot be repeated without the rest of its transaction.
            if self.is_in_transaction() || self.is_interrupted() {
                break error;
            }
            match attempts.failed(error.into()) {
                Ok(pause) => std::thread::sleep(pause),
                Err(error) => break error,
            }
            let why = match self.session().err() {
                Some(why) => why,
                None if self.is_interrupted() => "interrupted".to_owned().into(),
                None => continue,
            };
            if kind == StatementKind::Query || effect != Effect::None {
                return Err(why);
            }
            bail!("{why}; the write was not committed");
        };
        self.failed(effect, kind, &error)
    }

    /// Returns `changes()` and `total_changes()`, each unless it was lost with a connection.
    pub(crate) fn changes(&mut self) -> [Option<i64>; 2] {
        let session = self.connection.as_mut();
        session.map_or([None; 2], |session| self.settings.changes(session))
    }

    /// Returns a failed statement's error, and records what became of the transaction.
    fn failed(
        &mut self,
        effect: Effect,
        kind: StatementKind,
        error: &dq_client::Error,
    ) -> Result<(), ShellError> {
        self.error_code = error.sqlite_code();
        let interrupted = self.is_interrupted() && error.outcome() != Outcome::Done;
        let mut text = if interrupted && self.has_ended() {
            "interrupted".to_owned()
        } else {
            explain(error)
        };
        if error.outcome() == Outcome::Unknown && kind != StatementKind::Query {
            text += IN_DOUBT;
        }
        // At the prompt too, since the rest of the transaction may have been pasted already.
        let is_skipped = error.kind() == ErrorKind::Busy
            || effect == Effect::Commits && RetryOn::Failover.allows(error, false);
        if self.has_open_transaction()
            && (is_skipped || error.sqlite_code() == Some(ABORT_ROLLBACK))
        {
            self.lose_transaction();
            return self
                .skip(&effect)
                .map_err(|why| format!("{text}; {why}").into());
        }
        self.conclude(effect, Err(ShellError::Statement(text)))
    }

    /// Rolls back the open transaction, and refuses the rest of it.
    pub(super) fn lose_transaction(&mut self) {
        if let Some(session) = &mut self.connection {
            // This fails only if the transaction or the session has ended already.
            let _ = session.execute("ROLLBACK", ());
        }
        self.transaction = Transaction::Lost;
    }

    /// Ends the transaction, if there is one.
    pub(super) fn roll_back(&mut self) {
        self.lose_transaction();
        self.transaction = Transaction::None;
    }

    /// Rolls back the transaction, if there is one, and adds that to the text of the error that has ended it.
    pub(crate) fn roll_back_after(&mut self, text: String) -> String {
        if !self.is_in_transaction() {
            return text;
        }
        self.roll_back();
        let cause = text.strip_suffix(&format!("; {LOST}")).unwrap_or(&text);
        let cause = cause.strip_suffix(IN_DOUBT).unwrap_or(cause);
        format!("{cause}; the whole transaction is rolled back")
    }

    /// Ends a script.
    ///
    /// # Errors
    /// It has left a transaction open.
    pub(crate) fn finish(&mut self) -> Result<(), ShellError> {
        if self.is_in_transaction() {
            self.roll_back();
            bail!("the transaction was not committed, and is rolled back");
        }
        Ok(())
    }

    /// Returns true unless foreign keys are known to be off.
    fn has_foreign_keys(&mut self) -> bool {
        let read = |session: &mut Session| session.query_one::<i64>("PRAGMA foreign_keys", ());
        !matches!(self.session().map(read), Ok(Ok(0)))
    }

    /// Returns whether to send a statement as a query although its keywords suggest no rows, so that SQLite decides.
    /// Nodes count queries as reads, so writes are not sent this way unless a PRAGMA such as `count_changes` may have
    /// given them rows.
    fn may_return_rows(&self, sql: &str) -> bool {
        const CHANGES: [&str; 5] = ["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"];
        self.queries_all && (self.has_settings || !begins_with(sql, &CHANGES))
    }

    /// Like [`Link::run_with_server`], for a statement from the user. If it fails to begin a transaction, that
    /// transaction counts as lost.
    pub(crate) fn run_typed(
        &mut self,
        sql: &str,
        f: impl FnMut(&mut Rows<'_>, bool) -> Result<(), ShellError>,
    ) -> Result<(), ShellError> {
        // SQLite would ignore it, and a table rebuild would then cascade.
        if self.has_open_transaction()
            && foreign_keys(sql) == Some(false)
            && self.has_foreign_keys()
        {
            self.lose_transaction();
            bail!(
                "PRAGMA foreign_keys has no effect inside a transaction: put it before BEGIN; {LOST}"
            );
        }
        let done = self.run_with_server(sql, f);
        let begins = matches!(Effect::of(sql), Effect::Begins | Effect::Savepoint(_));
        match done {
            Err(ShellError::Statement(text)) if begins && self.transaction == Transaction::None => {
                self.transaction = Transaction::Lost;
                Err(ShellError::Statement(format!("{text}; {LOST}")))
            }
            done => done,
        }
    }

    /// Returns the session: that of the transaction if one is open, otherwise one with the leader.
    ///
    /// # Errors
    /// There is no leader, or the transaction's session has ended.
    pub(crate) fn session(&mut self) -> Result<&mut Session, ShellError> {
        self.drop_ended_session();
        if self.transaction == Transaction::Lost {
            return Err(ShellError::Statement(LOST.to_owned()));
        }
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect(Attempts::on_failover(true))?,
        };
        Ok(self.connection.insert(connection))
    }

    fn connect(&mut self, mut attempts: Attempts) -> Result<Connection, ShellError> {
        if let Some(lost) = self.settings.unrestorable() {
            self.is_stranded = true;
            bail!(
                "the connection was lost, and its {lost} cannot be restored: run .open before any further statement"
            );
        }
        let announced = self.announces_waits.then(announce_wait);
        let found = self.pool.get_unless(&|| self.is_interrupted());
        let mut connection = found.map_err(|error| match error.kind() {
            _ if self.is_interrupted() => ShellError::Statement("interrupted".to_owned()),
            ErrorKind::NoLeader => ShellError::Statement(format!("{error}; {NO_LEADER}")),
            _ => error.into(),
        })?;
        drop(announced);
        let address = connection.address();
        let status = self.pool.cluster().status_at(address);
        self.queries_all = status.is_ok_and(|status| status.is_some());
        self.runs_batches = self.queries_all;
        self.sends_null = self.queries_all || sends_exact_values(&mut connection);
        if let Err(error) = self.settings.restore(&mut connection) {
            connection.close();
            match attempts.failed(error.into()) {
                Ok(pause) => std::thread::sleep(pause),
                Err(error) => bail!("cannot restore the settings on a new connection: {error}"),
            }
            return self.connect(attempts);
        }
        lock(&self.interrupt).handle = Some(connection.interrupt_handle());
        Ok(connection)
    }

    /// Checks a session that has been [idle](CHECK_AFTER), and keeps the list of members current.
    fn check_idle_session(&mut self) -> Result<(), ShellError> {
        let idle = std::mem::replace(&mut self.last_run, Instant::now()).elapsed();
        if idle >= CHECK_AFTER
            && !self.is_in_transaction()
            && let Some(session) = &mut self.connection
        {
            let _ = session.prepare("SELECT 1");
            if self.is_interrupted() {
                bail!("interrupted");
            }
        }
        if !self.is_in_transaction() && self.settings.unrestorable().is_none() {
            self.connection.take_if(|it| it.has_old_credentials());
        }
        if !self.is_in_transaction()
            && !self.has_ended()
            && let Some(connection) = &mut self.connection
        {
            connection.refresh_members();
        }
        Ok(())
    }

    /// Drops a session that has ended, and the transaction with it.
    fn drop_ended_session(&mut self) {
        if self.has_ended() {
            self.connection = None;
            if self.is_in_transaction() {
                self.transaction = Transaction::Lost;
            }
        }
    }

    fn has_ended(&self) -> bool {
        let ended = |connection: &Connection| connection.is_closed() || connection.is_stale();
        self.connection.as_ref().is_some_and(ended)
    }

    /// Records the effect of a statement on the transaction.
    fn conclude(&mut self, effect: Effect, done: Result<(), ShellError>) -> Result<(), ShellError> {
        let before = std::mem::replace(&mut self.transaction, Transaction::None);
        let problem = match done {
            Ok(()) => {
                self.transaction = effect.on(before);
                return Ok(());
            }
            Err(problem) => problem,
        };
        let ends = matches!(effect, Effect::Commits | Effect::RollsBack);
        if !self.has_ended() {
            // SQLite may have rolled the transaction back by itself before.
            if !(ends && problem.to_string().contains("no transaction is active")) {
                self.transaction = before;
            }
            return Err(problem);
        }
        self.connection = None;
        match (before, effect) {
            (Transaction::None, _) | (_, Effect::Commits) => Err(problem),
            (_, Effect::RollsBack) => Ok(()),
            _ => {
                self.transaction = Transaction::Lost;
                Err(ShellError::Statement(format!("{problem}; {LOST}")))
            }
        }
    }

    /// Refuses a statement of a lost transaction.
    fn skip(&mut self, effect: &Effect) -> Result<(), ShellError> {
        let why = match effect {
            Effect::RollsBack => {
                self.transaction = Transaction::None;
                return Ok(());
            }
            Effect::Commits => {
                self.transaction = Transaction::None;
                "nothing was committed: the transaction was lost"
            }
            _ => LOST,
        };
        Err(ShellError::Statement(why.to_owned()))
    }
}

/// Returns whether the server honours [`VFS_PLAIN_NULL`](dq_wire::header::VFS_PLAIN_NULL), which a proxy does if its
/// leader runs dq. Its effect on a text with a NUL shows that without a table.
fn sends_exact_values(session: &mut Session) -> bool {
    (session.query_one::<Vec<u8>>("SELECT char(0)", ())).is_ok_and(|text| text == [0])
}

/// Sends a statement once, and returns the result of `f`, which gets the rows of a query.
fn send(
    session: &mut Session,
    sql: &str,
    is_query: bool,
    f: impl FnOnce(&mut Rows<'_>) -> Result<(), ShellError>,
) -> dq_client::Result<Result<(), ShellError>> {
    if is_query {
        match session.query(sql, ()).map(|mut rows| f(&mut rows)) {
            Err(error) if has_no_columns(&error) => {}
            queried => return queried,
        }
    }
    session.execute(sql, ()).map(|_| Ok(()))
}
