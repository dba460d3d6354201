//! The session that runs statements: it follows the leader between transactions, and never within one.
//!
//! ```text
//!          BEGIN             COMMIT, ROLLBACK
//!   None ────┬────▶ Open ────────────────────────▶ None
//!            │       │ the session ends             ▲
//!            └───────┴─────────▶ Lost ──────────────┘ COMMIT (fails), ROLLBACK
//!            fails
//! ```
//!
//! While a transaction is lost, its statements are refused: otherwise only a part of it would be carried out.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dq_client::{Cluster, Connection, ErrorKind, InterruptHandle, Outcome, Pool, Rows, Session};

use super::splitter::{Statement, words};
use super::{Problem, announce_wait};

/// SQLITE_ERROR, which adds nothing to its message.
const ERROR: i32 = 1;

/// SQLITE_IOERR: raft has refused, without a reason.
const IOERR: i32 = 10;

/// Largest number of attempts to send a statement that no leader has accepted.
const ATTEMPTS: u32 = 10;

/// Pause between attempts; finding the leader takes time as well.
const PAUSE: Duration = Duration::from_millis(100);

/// State that the shell shares with the thread that handles SIGINT.
#[derive(Default)]
pub(crate) struct Interrupt {
    /// The handle of the last session.
    pub(crate) handle: Option<InterruptHandle>,
    pub(crate) state: Activity,
}

/// The activity of the shell.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It starts, or runs typed input.
    #[default]
    Works,
    /// The same, and the user has interrupted it.
    Interrupted,
    /// It waits for input.
    Waits,
}

/// An [`Interrupt`] for both threads.
pub(crate) type SharedInterrupt = Arc<Mutex<Interrupt>>;

/// Locks the state; a panic elsewhere leaves it consistent.
pub(crate) fn lock(interrupt: &SharedInterrupt) -> MutexGuard<'_, Interrupt> {
    interrupt.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Link {
    pool: Pool,
    connection: Option<Connection>,
    /// The server of the last connection.
    address: Option<String>,
    /// Set if that server takes every statement as a query. C dqlite does not.
    queries_all: bool,
    /// Set once a PRAGMA was run.
    has_settings: bool,
    transaction: Transaction,
    /// Set if a person waits for the answers.
    pub(super) announces_waits: bool,
    pub(crate) interrupt: SharedInterrupt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Transaction {
    None,
    /// Open, with the savepoint that began it, if one did.
    Open(Option<String>),
    Lost,
}

/// The effect of a successful statement on the transaction.
#[derive(Debug, PartialEq, Eq)]
enum Effect {
    None,
    Begins,
    Commits,
    RollsBack,
    Savepoint(String),
    Release(String),
}

/// The reason why statements are refused while a transaction is lost.
const LOST: &str = "the transaction is lost: statements are skipped up to COMMIT or ROLLBACK";

/// The next step when a cluster has lost its leader.
const NO_LEADER: &str = "`dq-server status` names the nodes to start; `dq-server recover` is for a majority that is gone for good";

impl Link {
    pub(crate) fn new(pool: Pool, interrupt: SharedInterrupt) -> Link {
        Link {
            pool,
            connection: None,
            address: None,
            queries_all: false,
            has_settings: false,
            announces_waits: false,
            transaction: Transaction::None,
            interrupt,
        }
    }

    /// Goes on with another database. No transaction is open.
    pub(super) fn change_to(&mut self, pool: Pool) {
        self.connection = None;
        self.pool = pool;
    }

    pub(crate) fn cluster(&self) -> Cluster<'_> {
        self.pool.cluster()
    }

    /// Returns whether statements belong to a transaction that is open, and not lost.
    pub(super) fn has_open_transaction(&self) -> bool {
        matches!(self.transaction, Transaction::Open(_))
    }

    /// Runs changes of an open transaction together. Returns false if one of them fails: then none has had an effect.
    ///
    /// # Errors
    /// The transaction is lost.
    pub(super) fn run_together(&mut self, statements: &[Statement]) -> Result<bool, Problem> {
        let all = statements.iter().map(|statement| statement.sql.as_str());
        let all = all.collect::<String>();
        let session = self.session()?;
        let text = format!("SAVEPOINT \".queue\"; {all} RELEASE \".queue\"");
        let Err(error) = session.execute(&text, ()) else {
            return Ok(true);
        };
        let undone = session.execute("ROLLBACK TO \".queue\"; RELEASE \".queue\"", ());
        if undone.is_ok() {
            return Ok(false);
        }
        // SQLite has rolled back the whole transaction, or the session has ended.
        self.transaction = Transaction::Lost;
        Err(Problem::Statement(format!("{}; {LOST}", explain(&error))))
    }

    pub(crate) fn is_in_transaction(&self) -> bool {
        self.transaction != Transaction::None
    }

    /// Runs one statement and passes its rows to `f`.
    pub(crate) fn run(
        &mut self,
        sql: &str,
        mut f: impl FnMut(&mut Rows<'_>) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        let (effect, nature) = (Effect::of(sql), Nature::of(sql));
        self.look();
        if self.transaction == Transaction::Lost {
            return self.skip(&effect);
        }
        self.has_settings |= begins_with(sql, "PRAGMA");
        let mut attempt = 1;
        let error = loop {
            self.session()?;
            let is_query = nature != Nature::Acts || effect == Effect::None && self.may_answer(sql);
            let error = match send(self.session()?, sql, is_query, &mut f) {
                Ok(done) => return self.conclude(effect, done),
                Err(error) => error,
            };
            let harmless = !is_in_doubt(&error) || nature == Nature::Reads;
            let wanted = lock(&self.interrupt).state != Activity::Interrupted;
            let again = wanted && harmless && self.has_ended() && !self.is_in_transaction();
            if !again || attempt == ATTEMPTS {
                break error;
            }
            log::debug!("attempt {attempt}: {error}");
            attempt += 1;
            std::thread::sleep(PAUSE);
        };
        let interrupted = lock(&self.interrupt).state == Activity::Interrupted;
        let mut text = if interrupted && self.has_ended() {
            "interrupted".to_owned()
        } else {
            explain(&error)
        };
        if is_in_doubt(&error) && nature != Nature::Reads {
            text += "; it may have been carried out all the same";
        }
        self.conclude(effect, Err(Problem::Statement(text)))
    }

    /// Returns whether a statement is sent as a query although its words promise no rows, so that SQLite decides. Nodes
    /// count queries as reads, so changes are not, unless a PRAGMA such as `count_changes` may have given them rows.
    fn may_answer(&self, sql: &str) -> bool {
        const CHANGES: [&str; 5] = ["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"];
        let is_change = CHANGES.iter().any(|word| begins_with(sql, word));
        self.queries_all && (self.has_settings || !is_change)
    }

    /// As [`Link::run`], for a statement of the user: if it should begin a transaction and fails, the transaction is
    /// lost.
    pub(crate) fn run_typed(
        &mut self,
        sql: &str,
        f: impl FnMut(&mut Rows<'_>) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        let done = self.run(sql, f);
        let begins = matches!(Effect::of(sql), Effect::Begins | Effect::Savepoint(_));
        match done {
            Err(Problem::Statement(text)) if begins && self.transaction == Transaction::None => {
                self.transaction = Transaction::Lost;
                Err(Problem::Statement(format!("{text}; {LOST}")))
            }
            done => done,
        }
    }

    /// Returns the session: that of the transaction if one is open, otherwise one with the leader.
    ///
    /// # Errors
    /// There is no leader, or the transaction's session has ended.
    pub(crate) fn session(&mut self) -> Result<&mut Session, Problem> {
        self.look();
        if self.transaction == Transaction::Lost {
            return Err(Problem::Statement(LOST.to_owned()));
        }
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        Ok(self.connection.insert(connection))
    }

    fn connect(&mut self) -> Result<Connection, Problem> {
        let announced = self.announces_waits.then(announce_wait);
        let connection = self.pool.get().map_err(|error| match error.kind() {
            ErrorKind::NoLeader => Problem::Statement(format!("{error}; {NO_LEADER}")),
            _ => error.into(),
        })?;
        drop(announced);
        let address = connection.address();
        let status = self.pool.cluster().status_at(address);
        self.queries_all = status.is_ok_and(|status| status.is_some());
        if self
            .address
            .as_ref()
            .is_some_and(|before| before != address)
        {
            writeln!(
                io::stderr(),
                "{address} leads now; temporary tables and settings by PRAGMA are gone"
            )?;
        }
        self.address = Some(address.to_owned());
        lock(&self.interrupt).handle = Some(connection.interrupt_handle());
        Ok(connection)
    }

    /// Drops a session that has ended, and the transaction with it.
    fn look(&mut self) {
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
    fn conclude(&mut self, effect: Effect, done: Result<(), Problem>) -> Result<(), Problem> {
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
                Err(Problem::Statement(format!("{problem}; {LOST}")))
            }
        }
    }

    /// Refuses a statement of a lost transaction.
    fn skip(&mut self, effect: &Effect) -> Result<(), Problem> {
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
        Err(Problem::Statement(why.to_owned()))
    }
}

fn begins_with(sql: &str, word: &str) -> bool {
    let first = words(sql).next();
    first.is_some_and(|first| first.eq_ignore_ascii_case(word))
}

/// Sends a statement once, and returns the result of `f`, which gets the rows of a query.
fn send(
    session: &mut Session,
    sql: &str,
    is_query: bool,
    f: impl FnOnce(&mut Rows<'_>) -> Result<(), Problem>,
) -> dq_client::Result<Result<(), Problem>> {
    if is_query {
        match session.query(sql, ()).map(|mut rows| f(&mut rows)) {
            Err(error) if has_no_columns(&error) => {}
            queried => return queried,
        }
    }
    session.execute(sql, ()).map(|_| Ok(()))
}

/// Returns whether C dqlite 1.11.1 has refused a query, and not run it, as it has no columns.
fn has_no_columns(error: &dq_client::Error) -> bool {
    error.sqlite_code() == Some(ERROR) && error.message() == "not an error"
}

/// Returns a server's message, with the code if that adds something.
pub(crate) fn explain(error: &dq_client::Error) -> String {
    match error.sqlite_code() {
        Some(ERROR) => error.message().to_owned(),
        _ => error.to_string(),
    }
}

/// Returns whether a statement that failed may have been carried out. The client cannot tell for a text with a
/// semicolon within, as it may be several statements; here it is one.
fn is_in_doubt(error: &dq_client::Error) -> bool {
    let refused = match error.kind() {
        ErrorKind::Busy | ErrorKind::Constraint | ErrorKind::NotLeader => true,
        ErrorKind::Sql => error.sqlite_code().is_some_and(|code| code & 0xff != IOERR),
        _ => false,
    };
    error.outcome() == Outcome::Unknown && !refused
}

/// The effect of a statement, as far as its words tell. SQLite decides whether there are columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nature {
    /// It changes nothing, so it can be repeated if its answer is lost.
    Reads,
    /// It may change something, and has columns.
    Answers,
    /// It has no columns. C dqlite 1.11.1 does not accept it as a query.
    Acts,
}

impl Nature {
    pub(crate) fn of(sql: &str) -> Nature {
        let words: Vec<String> = words(sql).map(str::to_ascii_uppercase).collect();
        let has = |list: &[&str]| words.iter().any(|word| list.contains(&word.as_str()));
        match words.first().map_or("", String::as_str) {
            "SELECT" | "VALUES" | "EXPLAIN" => Nature::Reads,
            "PRAGMA" => Nature::Answers,
            "WITH" if !has(&["DELETE", "INTO", "UPDATE"]) => Nature::Reads,
            "WITH" | "INSERT" | "REPLACE" | "UPDATE" | "DELETE" if has(&["RETURNING"]) => {
                Nature::Answers
            }
            _ => Nature::Acts,
        }
    }
}

/// Returns whether a statement begins or ends a transaction.
pub(crate) fn controls_transaction(sql: &str) -> bool {
    Effect::of(sql) != Effect::None
}

impl Effect {
    fn of(sql: &str) -> Effect {
        let mut words = words(sql).map(str::to_ascii_uppercase);
        let first = words.next().unwrap_or_default();
        // Names of savepoints may be quoted, and are compared without regard to case.
        let name = || {
            let text = sql.trim_end_matches(|c: char| c == ';' || c.is_whitespace());
            let name = text.rsplit(char::is_whitespace).next().unwrap_or_default();
            name.trim_matches(['"', '\'', '`', '[', ']'])
                .to_ascii_lowercase()
        };
        match first.as_str() {
            "BEGIN" => Effect::Begins,
            "COMMIT" | "END" => Effect::Commits,
            "ROLLBACK" if words.all(|word| word != "TO") => Effect::RollsBack,
            "SAVEPOINT" => Effect::Savepoint(name()),
            "RELEASE" => Effect::Release(name()),
            _ => Effect::None,
        }
    }

    /// Returns the transaction after the statement has succeeded.
    fn on(self, before: Transaction) -> Transaction {
        match (self, before) {
            (Effect::Begins, _) => Transaction::Open(None),
            (Effect::Commits | Effect::RollsBack, _) => Transaction::None,
            (Effect::Savepoint(name), Transaction::None) => Transaction::Open(Some(name)),
            (Effect::Release(name), Transaction::Open(Some(first))) if name == first => {
                Transaction::None
            }
            (_, before) => before,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a transaction is open after these statements.
    fn is_open(statements: &[&str]) -> bool {
        let after = |before, sql: &&str| Effect::of(sql).on(before);
        statements.iter().fold(Transaction::None, after) != Transaction::None
    }

    #[test]
    fn transactions_are_followed_through_their_statements() {
        assert!(is_open(&["/* a */ begin immediate;"]));
        assert!(!is_open(&["BEGIN", "SAVEPOINT a", "COMMIT;"]));
        assert!(is_open(&[
            "BEGIN",
            "SAVEPOINT a",
            "ROLLBACK TO a",
            "RELEASE a"
        ]));
        assert!(!is_open(&["BEGIN", "ROLLBACK TRANSACTION"]));
        assert!(!is_open(&[
            "SAVEPOINT \"A\";",
            "SAVEPOINT b",
            "RELEASE b",
            "RELEASE a ;"
        ]));
        assert!(!is_open(&[
            "CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END;"
        ]));
    }

    #[test]
    fn statements_are_known_by_their_words() {
        for (nature, statements) in [
            (
                Nature::Reads,
                &[
                    "-- a\nselect 1",
                    "/* a */ VALUES (1)",
                    "EXPLAIN DELETE FROM t",
                    "WITH a AS (SELECT replace('', 'into', '')) SELECT * FROM a",
                ][..],
            ),
            (
                Nature::Answers,
                &[
                    "PRAGMA table_info(t)",
                    "PRAGMA analysis_limit=400",
                    "WITH a AS (SELECT 1) DELETE FROM t RETURNING a",
                    "INSERT INTO t VALUES (1) returning *",
                ],
            ),
            (
                Nature::Acts,
                &[
                    "WITH a AS (SELECT 1) REPLACE INTO t SELECT * FROM a",
                    "INSERT INTO t VALUES ('returning')",
                    "CREATE TABLE t AS SELECT 1",
                    "COMMIT",
                    "-- nothing",
                ],
            ),
        ] {
            for sql in statements {
                assert_eq!(Nature::of(sql), nature, "{sql}");
            }
        }
    }
}
