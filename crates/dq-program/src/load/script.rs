//! Runs SQL on the leader as one transaction, so that it is loaded whole or not at all.
//!
//! The script's own transactions become savepoints in it. What cannot have its usual effect there is refused, unless
//! the database is empty: the script then runs on a scratch file.

use std::fs::File;
use std::path::Path;

use dq_client::Session;
use dq_vfs::{Db, Version, Vfs};
use dq_wire::codes::{AUTH, ERROR};
use indicatif::ProgressBar;

use super::{FIRST_ORPHAN, NOT_EMPTY, Options, Scratch, by_sql, commit, has_schema};
use crate::Result;
use crate::sql::classify::{Effect, StatementKind, Transaction, foreign_keys, is_setting, switch};
use crate::sql::format::strings;
use crate::sql::literal::quoted;
use crate::sql::queue::Queue;
use crate::sql::splitter::{Statement, begins_with, is_in, words};
use crate::sql::{hint, run_ignoring_rows, sqlite3_dump, statements, write_lock};
use crate::sqlite_file::Counts;

/// The name of the savepoint that stands for a transaction of the script.
const SAVEPOINT: &str = "\"dq load\"";

/// Runs a file of SQL. The caller closes the session afterwards, which rolls back what an error has left. With
/// `must_be_empty`, the script has to fill an empty database, whose content is then counted.
///
/// # Errors
/// A [`dq_client::Error`] if the transaction cannot begin. Any other error says whether anything may have been loaded.
pub(crate) fn run_sql(
    path: &Path,
    scratch: Result<Scratch>,
    session: &mut Session,
    must_be_empty: bool,
) -> Result<Counts> {
    let parser = Vfs::register().and_then(|vfs| Db::open(&vfs, b"parser", Version::empty(1)));
    let mut script = Script {
        // A corrupt database has no readable schema, but a script can still delete it.
        was_empty: has_schema(session).is_ok_and(|has| !has),
        session,
        must_be_empty,
        wants_writable_schema: false,
        needs_file: false,
        ends_with_vacuum: false,
        parser: parser.map_err(|error| format!("{error}; nothing was loaded"))?,
        queue: Queue::default(),
        transaction: Transaction::None,
        began_at: 0,
        // As in `sqlite3`: in a dump, rows may come before those that they refer to.
        wants_foreign_keys: false,
        has_foreign_keys: None,
        deferral: Deferral::Off,
    };
    let ran = statements(File::open(path)?, |it| script.add(&it)).and_then(|()| script.finish());
    if !script.needs_file || !script.was_empty || session.execute("ROLLBACK", ()).is_err() {
        return ran;
    }
    let source = scratch?.build_for(session, path)?;
    source.load(session, Options::default(), &ProgressBar::hidden())
}

struct Script<'s> {
    session: &'s mut Session,
    must_be_empty: bool,
    was_empty: bool,
    /// The script has turned `PRAGMA writable_schema` on, which the leader never sees.
    wants_writable_schema: bool,
    /// It has failed at something that a file allows.
    needs_file: bool,
    ends_with_vacuum: bool,
    /// An empty database, which checks the syntax of the statements that the leader never sees.
    parser: Db,
    queue: Queue,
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

impl Script<'_> {
    fn add(&mut self, Statement { sql, line }: &Statement) -> Result<()> {
        self.wants_writable_schema |= switch(sql, "writable_schema") == Some(true);
        if let Some(substitutes) = sqlite3_dump::substitute(sql) {
            let line = *line;
            let mut all = substitutes.iter().map(|&sql| sql.to_owned());
            return all.try_for_each(|sql| self.add(&Statement { sql, line }));
        }
        let refuse = |why: &str| Err(format!("line {line}: {why}; nothing was loaded").into());
        let was_open = self.transaction != Transaction::None;
        let (effect, defers) = (Effect::of(sql), switch(sql, "defer_foreign_keys"));
        let is_replaced = matches!(effect, Effect::Begins | Effect::Commits | Effect::RollsBack);
        if (is_replaced || foreign_keys(sql).is_some() || defers == Some(false))
            && let Err(error) = self.parser.prepare(sql.as_bytes())
        {
            return refuse(&error.to_string());
        }
        // Inside the script's own transaction SQLite ignores it, with or without ours.
        if let (Some(wanted), false) = (foreign_keys(sql), was_open) {
            self.wants_foreign_keys = wanted;
            return Ok(());
        }
        // VACUUM has to wait for the commit, where it must not renumber later rows. Nobody reads counts of changes.
        let compacts = begins_with(sql, &["VACUUM"]) && !words(sql).any(|it| is_in(&["INTO"], it));
        self.ends_with_vacuum &= begins_with(sql, &["ANALYZE", "PRAGMA", "SELECT"]);
        if compacts && self.was_empty && !was_open || switch(sql, "count_changes").is_some() {
            self.ends_with_vacuum |= compacts;
            return Ok(());
        }
        // The load's transaction would fix the encoding and `auto_vacuum`, which on a node also takes a VACUUM.
        let is_early = self.was_empty && self.has_foreign_keys.is_none();
        if is_early && is_setting(sql) && defers.is_none() {
            self.run_alone(sql, *line)?;
            return switch(sql, "auto_vacuum").map_or(Ok(()), |_| self.run_alone("VACUUM", *line));
        }
        if self.begin()? != self.wants_foreign_keys {
            self.needs_file = true;
            return refuse(
                "PRAGMA foreign_keys has changed before this statement, but a load is one transaction: \
                 load the parts one after the other",
            );
        }
        // The check reads the whole database, so it is put off in case the script defers again.
        if self.deferral == Deferral::Expired && !is_replaced && defers.is_none() {
            self.end_deferral(*line)?;
        }
        match (&effect, was_open) {
            (Effect::Begins, true) => refuse("cannot start a transaction within a transaction")?,
            (Effect::Commits | Effect::RollsBack, false) => refuse("no transaction is active")?,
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
            _ if defers == Some(false) => {}
            _ if StatementKind::of(sql) != StatementKind::NoRows => self.run_alone(sql, *line)?,
            _ => self.push(sql, *line)?,
        }
        self.transaction = effect.on(std::mem::replace(&mut self.transaction, Transaction::None));
        if was_open && self.transaction == Transaction::None {
            self.push(&format!("RELEASE {SAVEPOINT};"), *line)?;
        }
        let has_committed = self.transaction == Transaction::None && !is_setting(sql);
        self.deferral = match (self.deferral, defers) {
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
            match self.session.query_optional::<String>(FIRST_ORPHAN, ()) {
                Ok(None) => {}
                Ok(Some(why)) => bail!("before line {line}: {why}; nothing was loaded"),
                Err(error) => bail!("before line {line}: {error}; nothing was loaded"),
            }
        }
        self.run_alone("PRAGMA defer_foreign_keys=OFF", line)
    }

    /// Begins the transaction of the load, unless it has begun. Returns whether foreign keys are on in it.
    fn begin(&mut self) -> Result<bool> {
        if let Some(has_foreign_keys) = self.has_foreign_keys {
            return Ok(has_foreign_keys);
        }
        let wanted = self.wants_foreign_keys;
        (self.session).execute_batch(&format!("PRAGMA foreign_keys={wanted}"))?;
        if self.must_be_empty {
            self.session.execute_batch(by_sql::LARGE_CACHE)?;
        }
        write_lock::begin(self.session)?;
        if self.must_be_empty && has_schema(self.session)? {
            bail!("{NOT_EMPTY}");
        }
        Ok(*self.has_foreign_keys.insert(wanted))
    }

    fn push(&mut self, sql: &str, line: usize) -> Result<()> {
        if !self.queue.has_room_for(sql) {
            self.send()?;
        }
        // The last statement may lack its semicolon, and end with a comment.
        let sql = [sql, if sql.ends_with(';') { "" } else { "\n;" }].concat();
        self.queue.push(Statement { sql, line });
        Ok(())
    }

    /// Sends the queued statements as one batch.
    fn send(&mut self) -> Result<()> {
        let queued = self.queue.take();
        let texts: Vec<&str> = queued.iter().map(|it| it.sql.as_str()).collect();
        let (count, error) = match (texts.len() > 1).then(|| self.session.execute_each(&texts)) {
            Some(Err(error)) => return self.fail(&queued, &error),
            Some(Ok(Some(ran))) => ran,
            _ => (0, None),
        };
        let rest = queued.get(count..).unwrap_or_default();
        if let Some(error) = error {
            return self.fail(rest.get(..1).unwrap_or_default(), &error);
        }
        // The leader does not support batches, or a statement has result columns.
        if !rest.is_empty() {
            let done = self.session.execute_batch(&texts[count..].join("\n"));
            done.or_else(|error| self.fail(rest, &error))?;
        }
        Ok(())
    }

    /// Runs a PRAGMA or another statement that may have rows.
    fn run_alone(&mut self, sql: &str, line: usize) -> Result<()> {
        self.send()?;
        let (sql, is_tuning) = (sql.to_owned(), self.was_empty && is_setting(sql));
        match run_ignoring_rows(self.session, &sql) {
            // Scripts for `sqlite3` often tune their file, which has no bearing on its content.
            Err(error) if error.sqlite_code() == Some(AUTH) && is_tuning => Ok(()),
            done => done.or_else(|error| self.fail(&[Statement { sql, line }], &error)),
        }
    }

    fn finish(&mut self) -> Result<Counts> {
        if self.transaction != Transaction::None {
            bail!("{}; nothing was loaded", no_commit(self.began_at));
        }
        self.begin()?;
        self.send()?;
        let counts = self.must_be_empty.then(|| count(self.session));
        let counts = counts.transpose()?.unwrap_or_default();
        commit(self.session, "nothing was loaded")?;
        let compacted = (self.ends_with_vacuum).then(|| self.session.execute_batch("VACUUM"));
        if let Some(Err(error)) = compacted {
            log::warn!("the SQL was loaded, but its VACUUM failed: {error}");
        }
        Ok(counts)
    }

    /// Returns the error of one of these statements.
    fn fail(&mut self, statements: &[Statement], error: &dq_client::Error) -> Result<()> {
        let detaches = |it: &Statement| begins_with(&it.sql, &["DETACH"]);
        self.needs_file = error.sqlite_code() == Some(ERROR)
            && (self.wants_writable_schema || statements.iter().any(detaches));
        let place = match statements {
            [] => String::new(),
            [only] => format!("line {}: ", only.line),
            [first, ..] => format!("in the statements from line {} on: ", first.line),
        };
        let hint = statements.iter().find_map(|it| hint::of(&it.sql));
        let hint = hint.map_or(super::hint(error).to_owned(), |hint| format!(": {hint}"));
        // The transaction is the load's, not the user's.
        let error = error
            .to_string()
            .replace(dq_wire::codes::ROLLBACK_ADVICE, "");
        // An unclosed quote makes SQLite repeat the rest of the file.
        bail!("{place}{error:.500}; nothing was loaded{hint}")
    }
}

/// Counts the tables that a script has created, and the rows that they store.
fn count(session: &mut Session) -> Result<Counts> {
    if !has_schema(session)? {
        bail!("it creates no tables; nothing was loaded");
    }
    let sql = "SELECT type, name FROM pragma_table_list WHERE schema = 'main' AND name NOT GLOB 'sqlite_*'";
    let (tables, mut counts) = (strings(&mut session.query(sql, ())?)?, Counts::default());
    for table in tables {
        counts.tables += usize::from(is_in(&["table", "virtual"], &table[0]));
        if is_in(&["table", "shadow"], &table[0]) {
            let count = format!("SELECT count(*) FROM main.{}", quoted(&table[1]));
            counts.rows += session.query_one::<u64>(&count, ())?;
        }
    }
    Ok(counts)
}

/// Returns the message for SQL that ends within the transaction that began on this line.
pub(super) fn no_commit(line: usize) -> String {
    format!("the transaction of line {line} has no COMMIT, so the SQL may be cut off")
}
