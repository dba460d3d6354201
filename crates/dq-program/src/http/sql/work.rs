//! Running the statements of one request.
//!
//! ```text
//!   separately   a failed statement does not keep others back; changes are committed together (group.rs)
//!   together     one transaction; the first failure undoes it, and is the last result
//!   here         reads of this node's data, without the leader
//! ```
//!
//! The leader may move at any time. Statements that were certainly not carried out run again on the next one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::{Column, Connection, Done, Error, ErrorKind, Outcome, Pool, Row, Session, TxMode};
use dq_server::Reader;

use super::group;
use super::results::{ANSWER_MAX, Results, TooLarge};
use super::statement::Statement;
use super::stop::Stop;
use super::types;
use crate::http::answer::Failure;
use crate::sql::link::{Nature, controls_transaction, explain};
use crate::sql::splitter::{self, is_in, words};

/// Largest number of attempts at a statement or transaction that was not carried out.
const ATTEMPTS: u32 = 8;

/// Pause after the first attempt; it doubles.
const PAUSE: Duration = Duration::from_millis(10);

/// The statements of a request, and how to run them.
#[derive(Debug)]
pub(super) struct Work<'j> {
    pub(super) statements: &'j [Statement],
    /// Only queries are allowed.
    pub(super) reads_only: bool,
    pub(super) stop: &'j Stop,
}

/// The reason why a statement has no result.
#[derive(Debug)]
pub(super) enum Trouble {
    Client(Error),
    /// The rows do not fit into an answer. Unless a transaction was undone, the statement was carried out.
    TooLarge,
    /// Another one, which no other attempt changes.
    Final(String),
}

impl From<Error> for Trouble {
    fn from(error: Error) -> Trouble {
        Trouble::Client(error)
    }
}

impl From<TooLarge> for Trouble {
    fn from(TooLarge: TooLarge) -> Trouble {
        Trouble::TooLarge
    }
}

impl Work<'_> {
    /// Runs statements that do not depend on each other.
    ///
    /// # Errors
    /// There is no leader, and nothing was carried out.
    pub(super) fn separately(&self, pool: &Pool, results: &mut Results) -> Result<(), Failure> {
        let mut rest = self.statements;
        while !rest.is_empty() {
            let count = if self.reads_only {
                rest.len()
            } else {
                group::length(rest)
            };
            let mut done = if count > 1 && !self.reads_only {
                self.grouped(pool, &rest[..count], results)?
            } else {
                0
            };
            if done == 0 {
                done = count.max(1);
                if !self.one_by_one(pool, &rest[..done], results)? {
                    return Ok(());
                }
            }
            rest = &rest[done..];
        }
        Ok(())
    }

    /// Runs each statement as a transaction of its own. Returns false if the leader is lost.
    fn one_by_one(
        &self,
        pool: &Pool,
        statements: &[Statement],
        results: &mut Results,
    ) -> Result<bool, Failure> {
        for statement in statements {
            let mark = results.mark();
            let mut failed = 0;
            while let Err(trouble) = self.alone(pool, statement, results) {
                results.cut(mark);
                failed += 1;
                let reads = self.reads_only || Nature::of(&statement.sql) == Nature::Reads;
                match &trouble {
                    Trouble::Client(error) if is_leaderless(error) => {
                        if results.is_empty() {
                            return Err(Failure::unavailable(error));
                        }
                        // The next ones would wait for a leader as long as this one.
                        results.error(&trouble.text(reads));
                        return Ok(false);
                    }
                    Trouble::Client(error) if self.again(error, reads, failed) => continue,
                    _ => results.error(&trouble.text(reads)),
                }
                break;
            }
        }
        Ok(true)
    }

    fn alone(
        &self,
        pool: &Pool,
        statement: &Statement,
        results: &mut Results,
    ) -> Result<(), Trouble> {
        let mut connection = self.connect(pool)?;
        let done = run(&mut connection, statement, results);
        self.release(connection);
        done
    }

    /// Runs all statements in one transaction.
    ///
    /// # Errors
    /// There is no leader, and nothing was carried out.
    pub(super) fn together(&self, pool: &Pool, results: &mut Results) -> Result<(), Failure> {
        let mut failed = 0;
        loop {
            results.clear();
            let Err((trouble, committing)) = self.transaction(pool, results) else {
                return Ok(());
            };
            failed += 1;
            match &trouble {
                Trouble::Client(error) if is_leaderless(error) => {
                    return Err(Failure::unavailable(error));
                }
                // Nothing takes effect before the end.
                Trouble::Client(error) if self.again(error, !committing, failed) => continue,
                _ => {}
            }
            if committing {
                results.clear();
            }
            results.error(&trouble.text(!committing));
            return Ok(());
        }
    }

    /// Returns an error with whether the transaction may have been committed.
    fn transaction(&self, pool: &Pool, results: &mut Results) -> Result<(), (Trouble, bool)> {
        let before = |error: Error| (Trouble::Client(error), false);
        let mut connection = self.connect(pool).map_err(before)?;
        let mode = if self.reads_only {
            TxMode::Deferred
        } else {
            TxMode::Immediate
        };
        let mut transaction = connection.begin(mode).map_err(before)?;
        for statement in self.statements {
            let mark = results.mark();
            if let Err(trouble) = run(&mut transaction, statement, results) {
                results.cut(mark);
                drop(transaction);
                self.release(connection);
                return Err((trouble, false));
            }
        }
        let committed = transaction.commit();
        self.release(connection);
        committed.map_err(|error| (Trouble::Client(error), true))
    }

    /// Returns a session with the leader.
    pub(super) fn connect(&self, pool: &Pool) -> Result<Connection, Error> {
        let connection = pool.get()?;
        self.stop.watch(&connection);
        // Before that, nothing would end its statements.
        if self.stop.is_stopped() {
            self.release(connection);
            return Err(Error::new(ErrorKind::Timeout, "the request was given up"));
        }
        Ok(connection)
    }

    /// Gives a session back to the pool, unless statements may have changed it in a way that others would notice: a
    /// session for queries may write after `PRAGMA query_only = 0`. Only statements that begin with a harmless word are
    /// trusted: SQLite carries out some pragmas even behind EXPLAIN.
    pub(super) fn release(&self, connection: Connection) {
        self.stop.unwatch();
        let is_harmless = |statement: &Statement| is_harmless(&statement.sql, self.reads_only);
        if self.stop.is_stopped() || !self.statements.iter().all(is_harmless) {
            connection.close();
        }
    }

    /// Returns whether to try again, after a pause.
    pub(super) fn again(&self, error: &Error, harmless: bool, failed: u32) -> bool {
        let transient = matches!(
            error.kind(),
            ErrorKind::Busy
                | ErrorKind::Closed
                | ErrorKind::Io
                | ErrorKind::LeadershipLost
                | ErrorKind::NotLeader
        );
        let harmless = harmless || error.outcome() == Outcome::NotDone;
        let again = transient && harmless && failed < ATTEMPTS && !self.stop.is_stopped();
        if again {
            log::debug!("HTTP: attempt {failed}: {error}");
            std::thread::sleep(PAUSE * (1 << failed));
        }
        again
    }
}

impl Trouble {
    /// Returns the text for the client; for a write with a remark if it may have been carried out.
    pub(super) fn text(&self, reads: bool) -> String {
        const READ_ONLY: i32 = 8;
        const ANSWER_MIB: usize = ANSWER_MAX >> 20;
        match self {
            Trouble::Final(text) => text.clone(),
            Trouble::TooLarge if reads => {
                format!("the answer has more than {ANSWER_MIB} MiB: ask for fewer rows")
            }
            Trouble::TooLarge => {
                format!("carried out, but its answer has more than {ANSWER_MIB} MiB")
            }
            Trouble::Client(error) if error.sqlite_code() == Some(READ_ONLY) && reads => {
                "a query cannot write: use /db/execute or /db/request".to_owned()
            }
            Trouble::Client(error) if error.outcome() == Outcome::Unknown && !reads => {
                explain(error) + "; it may have been carried out all the same"
            }
            Trouble::Client(error) => explain(error),
        }
    }
}

/// Returns whether a statement leaves its session as it was, as far as others would notice.
pub(super) fn is_harmless(sql: &str, reads_only: bool) -> bool {
    const READ: [&str; 3] = ["SELECT", "VALUES", "WITH"];
    const WRITE: [&str; 7] = [
        "ALTER", "CREATE", "DELETE", "DROP", "INSERT", "REPLACE", "UPDATE",
    ];
    const LAST: [&str; 4] = ["ATTACH", "PRAGMA", "TEMP", "TEMPORARY"];
    let text = sql.trim_ascii_start();
    let end = text.find(|c: char| !c.is_ascii_alphabetic());
    let first = &text[..end.unwrap_or(text.len())];
    is_in(&READ, first)
        || !reads_only && is_in(&WRITE, first) && !words(text).any(|word| is_in(&LAST, word))
}

/// Runs queries in this process, and passes each to `ended` with its duration.
///
/// # Errors
/// As [`ends_request`] says; the results of the queries before it are there.
pub(super) fn here(
    statements: &[Statement],
    reader: &Reader,
    results: &mut Results,
    ended: impl Fn(&str, Duration),
) -> Result<(), Error> {
    for statement in statements {
        let types = types::of_reader(reader, &statement.sql)?;
        let began = Instant::now();
        let done = write_rows(results, types, |take| {
            reader.for_each(&statement.sql, &statement.values, take)
        });
        ended(&statement.sql, began.elapsed());
        match done {
            Ok(()) => {}
            Err(Trouble::Client(error)) if ends_request(&error) => return Err(error),
            Err(trouble) => results.error(&trouble.text(true)),
        }
    }
    Ok(())
}

/// Returns whether a query in this process has failed so that the next ones would, too: there is no leader, or no time.
pub(super) fn ends_request(error: &Error) -> bool {
    const INTERRUPT: i32 = 9;
    is_leaderless(error) || error.sqlite_code() == Some(INTERRUPT)
}

/// Writes the result of a query in this process. `read` passes its rows on, and returns its columns.
///
/// # Errors
/// The query has failed, and has no result yet.
pub(super) fn write_rows(
    results: &mut Results,
    types: Option<Vec<String>>,
    read: impl FnOnce(&mut dyn FnMut(&Row<'_>) -> Result<(), Error>) -> Result<Arc<[Column]>, Error>,
) -> Result<(), Trouble> {
    let mark = results.mark();
    let mut table = results.table(types);
    let mut large = false;
    let done = read(&mut |row| {
        large = table.row(row).is_err();
        if large {
            Err(Error::new(ErrorKind::Sql, "too large"))
        } else {
            Ok(())
        }
    });
    let trouble = match done {
        Ok(columns) => {
            table.end(&columns);
            return Ok(());
        }
        Err(_) if large => Trouble::from(TooLarge),
        Err(error) => Trouble::Client(error),
    };
    results.cut(mark);
    Err(trouble)
}

pub(super) fn is_leaderless(error: &Error) -> bool {
    error.kind() == ErrorKind::NoLeader
}

/// Writes the result of a statement without rows.
pub(super) fn acted(sql: &str, done: Done, since: Instant, results: &mut Results) {
    let first = words(sql).next().unwrap_or_default().to_ascii_uppercase();
    // The session remembers the numbers of earlier statements.
    let changes = ["DELETE", "INSERT", "REPLACE", "UPDATE", "WITH"].contains(&first.as_str());
    let inserts = !matches!(first.as_str(), "DELETE" | "UPDATE");
    results.done(changes.then_some(done), inserts, since);
}

/// Runs one statement on a session, and writes its result.
pub(super) fn run(
    session: &mut Session,
    statement: &Statement,
    results: &mut Results,
) -> Result<(), Trouble> {
    let Statement { sql, values } = statement;
    if splitter::split(sql).any(|statement| controls_transaction(&statement.sql)) {
        let text = "BEGIN, COMMIT, ROLLBACK and savepoints are not for HTTP: put all statements into one request, with \
                    the parameter transaction";
        return Err(Trouble::Final(text.to_owned()));
    }
    let since = Instant::now();
    if Nature::of(sql) == Nature::Acts {
        let done = session.execute(sql, values)?;
        acted(sql, done, since, results);
        return Ok(());
    }
    let types = types::of_session(session, sql);
    let mut rows = session.query(sql, values)?;
    if rows.columns().is_empty() {
        drop(rows);
        results.done(None, false, since);
        return Ok(());
    }
    let mut table = results.table(types);
    let mut fits = Ok(());
    while let Some(row) = rows.next()? {
        fits = fits.and_then(|()| table.row(&row));
        // Only at its end is it known whether a write was carried out.
        if fits.is_err() && Nature::of(sql) == Nature::Reads {
            break;
        }
    }
    fits?;
    table.end(rows.columns());
    Ok(())
}
