//! Runs SQL on the leader as one transaction, so that it is loaded whole or not at all.
//!
//! The script's own transactions become savepoints in it. What cannot have its usual effect there is refused.

use std::io::Read;

use dq_client::{Outcome, Session};
use dq_vfs::{Db, Version, Vfs};

use crate::Result;
use crate::sql::classify::{Effect, Transaction, foreign_keys, pragma};
use crate::sql::splitter::Statement;
use crate::sql::{hint, sqlite3_dump, statements, write_lock};

/// Bytes of statements that are sent to the leader at once.
const CHUNK: usize = 256 << 10;

/// The name of the savepoint that stands for a transaction of the script.
const SAVEPOINT: &str = "\"dq load\"";

/// Runs a script. The caller closes the session afterwards, which rolls back what an error has left.
///
/// # Errors
/// A [`dq_client::Error`] if the transaction cannot begin. Any other error says whether anything may have been loaded.
pub(super) fn run(input: impl Read, session: &mut Session) -> Result<()> {
    let parser = Vfs::register().and_then(|vfs| Db::open(&vfs, b"parser", Version::empty(1)));
    let mut script = Script {
        session,
        parser: parser.map_err(|error| format!("{error}; nothing was loaded"))?,
        queued: Vec::new(),
        queued_bytes: 0,
        transaction: Transaction::None,
        began_at: 0,
        // As in `sqlite3`: in a dump, rows may come before those that they refer to.
        wants_foreign_keys: false,
        has_foreign_keys: None,
        deferral: Deferral::Off,
    };
    statements(input, |statement| script.add(&statement))?;
    script.finish()
}

struct Script<'s> {
    session: &'s mut Session,
    /// An empty database, which checks the syntax of the statements that the leader never sees.
    parser: Db,
    /// Statements that wait to be sent.
    queued: Vec<Statement>,
    queued_bytes: usize,
    /// The script's own transaction, and the line that began it.
    transaction: Transaction,
    began_at: usize,
    /// What the script has last said about foreign keys.
    wants_foreign_keys: bool,
    /// The setting with which the transaction of the load has begun, if it has.
    has_foreign_keys: Option<bool>,
    deferral: Deferral,
}

/// The state of `PRAGMA defer_foreign_keys`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Deferral {
    Off,
    On,
    /// It is still on in the load's transaction, but the script has turned it off or ended its own.
    Expired,
}

/// Returns the value that a statement gives `PRAGMA defer_foreign_keys`.
fn defers(sql: &str) -> Option<bool> {
    let (name, value) = pragma(sql)?;
    (name == "defer_foreign_keys").then_some(dq_vfs::is_true(value?.as_bytes()))
}

impl Script<'_> {
    fn add(&mut self, Statement { sql, line }: &Statement) -> Result<()> {
        if let Some(substitutes) = sqlite3_dump::substitute(sql) {
            return substitutes.iter().try_for_each(|&sql| {
                self.add(&Statement {
                    sql: sql.to_owned(),
                    line: *line,
                })
            });
        }
        let refuse = |why: &str| Err(format!("line {line}: {why}; nothing was loaded").into());
        let was_open = self.transaction != Transaction::None;
        let effect = Effect::of(sql);
        let is_replaced = matches!(effect, Effect::Begins | Effect::Commits | Effect::RollsBack);
        if (is_replaced || foreign_keys(sql).is_some() || defers(sql) == Some(false))
            && let Err(error) = self.parser.prepare(sql.as_bytes())
        {
            return refuse(&error.to_string());
        }
        // Inside the script's own transaction SQLite ignores it, with or without ours.
        if let (Some(wanted), false) = (foreign_keys(sql), was_open) {
            self.wants_foreign_keys = wanted;
            return Ok(());
        }
        if self.begin()? != self.wants_foreign_keys {
            return refuse(
                "PRAGMA foreign_keys has changed before this statement, but a load is one transaction: \
                 load the parts one after the other",
            );
        }
        // The check reads the whole database, so it is put off in case the script defers again.
        if self.deferral == Deferral::Expired && !is_replaced && defers(sql).is_none() {
            self.end_deferral(*line)?;
        }
        match (&effect, was_open) {
            (Effect::Begins, true) => {
                return refuse("cannot start a transaction within a transaction");
            }
            (Effect::Commits | Effect::RollsBack, false) => {
                return refuse("no transaction is active");
            }
            (Effect::Begins | Effect::Savepoint(_), false) => {
                self.began_at = *line;
                self.push(&format!("SAVEPOINT {SAVEPOINT};"), *line)?;
            }
            _ => {}
        }
        match effect {
            Effect::Begins | Effect::Commits => {}
            Effect::RollsBack => self.push(&format!("ROLLBACK TO {SAVEPOINT};"), *line)?,
            // It takes effect before the next statement.
            _ if defers(sql) == Some(false) => {}
            // Earlier nodes take a PRAGMA only alone.
            _ if pragma(sql).is_some() => {
                self.send()?;
                self.push(sql, *line)?;
                self.send()?;
            }
            _ => self.push(sql, *line)?,
        }
        self.transaction = effect.on(std::mem::replace(&mut self.transaction, Transaction::None));
        if was_open && self.transaction == Transaction::None {
            self.push(&format!("RELEASE {SAVEPOINT};"), *line)?;
        }
        let is_setting =
            pragma(sql).is_some_and(|(name, _)| name != "user_version" && name != "application_id");
        let has_committed = self.transaction == Transaction::None && !is_setting;
        self.deferral = match (self.deferral, defers(sql)) {
            (_, Some(true)) => Deferral::On,
            (Deferral::On, off) if off.is_some() || has_committed => Deferral::Expired,
            (unchanged, _) => unchanged,
        };
        Ok(())
    }

    /// Turns `PRAGMA defer_foreign_keys` off. SQLite then forgets the violations that it has counted, so they are checked
    /// first.
    fn end_deferral(&mut self, line: usize) -> Result<()> {
        self.deferral = Deferral::Off;
        self.send()?;
        if self.has_foreign_keys == Some(true) {
            let check = "SELECT \"table\" FROM pragma_foreign_key_check LIMIT 1";
            match self.session.query_optional::<String>(check, ()) {
                Ok(None) => {}
                Ok(Some(table)) => bail!(
                    "before line {line}: FOREIGN KEY constraint failed in table {table}; nothing was loaded"
                ),
                Err(error) => bail!("before line {line}: {error}; nothing was loaded"),
            }
        }
        self.push("PRAGMA defer_foreign_keys=OFF;", line)?;
        self.send()
    }

    /// Begins the transaction of the load, unless it has begun. Returns whether foreign keys are on in it.
    fn begin(&mut self) -> Result<bool> {
        if let Some(has_foreign_keys) = self.has_foreign_keys {
            return Ok(has_foreign_keys);
        }
        let wanted = self.wants_foreign_keys;
        let done = self
            .session
            .execute_batch(&format!("PRAGMA foreign_keys={wanted}"));
        done.and_then(|()| write_lock::begin(self.session))?;
        Ok(*self.has_foreign_keys.insert(wanted))
    }

    fn push(&mut self, sql: &str, line: usize) -> Result<()> {
        if self.queued_bytes + sql.len() > CHUNK {
            self.send()?;
        }
        self.queued_bytes += sql.len();
        // The last statement may lack its semicolon, and end with a comment.
        let sql = [sql, if sql.ends_with(';') { "" } else { "\n;" }].concat();
        self.queued.push(Statement { sql, line });
        Ok(())
    }

    /// Sends the queued statements as one batch.
    fn send(&mut self) -> Result<()> {
        let queued = std::mem::take(&mut self.queued);
        self.queued_bytes = 0;
        let texts: Vec<&str> = queued.iter().map(|it| it.sql.as_str()).collect();
        let ran = match texts.len() {
            0 | 1 => Ok(None),
            _ => self.session.execute_each(&texts),
        };
        let (count, error) = ran
            .map_err(|error| failure(&queued, &error))?
            .unwrap_or_default();
        let rest = queued.get(count..).unwrap_or_default();
        if let Some(error) = error {
            return Err(failure(rest.get(..1).unwrap_or_default(), &error).into());
        }
        // The leader does not support batches, or a statement has result columns.
        if !rest.is_empty() {
            let text = texts[count..].join("\n");
            let done = self.session.execute_batch(&text);
            done.map_err(|error| failure(rest, &error))?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        if self.transaction != Transaction::None {
            bail!("{}; nothing was loaded", no_commit(self.began_at));
        }
        self.begin()?;
        self.send()?;
        match self.session.execute("COMMIT", ()) {
            Ok(_) => Ok(()),
            Err(error) if error.outcome() == Outcome::NotDone => {
                bail!("{error}; nothing was loaded")
            }
            Err(error) => {
                bail!("{error}; it may have been loaded all the same, and if so, all of it")
            }
        }
    }
}

/// Returns the message for SQL that ends within the transaction that began on this line.
pub(super) fn no_commit(line: usize) -> String {
    format!("the transaction of line {line} has no COMMIT, so the SQL may be cut off")
}

/// Returns the message for an error in one of these statements.
fn failure(statements: &[Statement], error: &dq_client::Error) -> String {
    let place = match statements {
        [] => String::new(),
        [only] => format!("line {}: ", only.line),
        [first, ..] => format!("in the statements from line {} on: ", first.line),
    };
    let hint = statements.iter().find_map(|it| hint::of(&it.sql));
    let hint = hint.map(|hint| format!(": {hint}")).unwrap_or_default();
    format!("{place}{error}; nothing was loaded{hint}")
}
