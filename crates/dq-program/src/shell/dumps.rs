//! Gives a second attempt to a dump that a node cannot load statement by statement.
//!
//! Every statement runs on the node as it comes. A transaction is also kept while it only creates objects, drops them
//! and inserts rows. If one of its statements fails for a [`Cause`] that a second attempt may overcome, the rest are held
//! back up to the COMMIT.
//!
//! So in such a dump, a row may precede its parent. The second attempt checks foreign keys at the commit, without actions
//! such as `ON DELETE CASCADE`.

use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::ops::Range;

use dq_wire::codes::{CONSTRAINT, ERROR};
use indicatif::ProgressBar;
use tempfile::SpooledTempFile;

use super::{Next, Shell, ShellError, location};
use crate::Result;
use crate::load::{self, FIRST_ORPHAN, Options, Scratch};
use crate::settings::calls_counter;
use crate::sql::classify::{Effect, fits_dump, starts};
use crate::sql::hint;
use crate::sql::splitter::{Statement, begins_with};

/// Bytes of a transaction that are kept in memory. A larger one moves to `TMPDIR`.
const MEMORY_MAX: usize = 4 << 20;

const CONSTRAINT_FOREIGNKEY: i32 = CONSTRAINT | 3 << 8;

const KEYS_ADVICE: &str = "to load it unchecked, begin the input with `PRAGMA foreign_keys=OFF;`";

/// An open transaction that could be a dump.
pub(super) struct Attempt {
    /// Its statements and their locations, as JSON. An error matters only once they are needed.
    kept: io::Result<BufWriter<SpooledTempFile>>,
    count: usize,
    /// How many of them have been held back since the failure.
    pub(super) held: usize,
    pub(super) failure: Option<Failure>,
    /// Whether it begins with `BEGIN TRANSACTION` or with its schema, as dumps do.
    may_be_dump: bool,
    /// Whether it only catches the failure of a second attempt, whatever its cause.
    is_second: bool,
}

pub(super) struct Failure {
    location: String,
    text: String,
    cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// A child may precede its parent. The second attempt checks foreign keys only at its end.
    Keys,
    /// Nodes refuse writes to the schema. The second attempt runs on a scratch file.
    Schema,
    Other,
}

impl Attempt {
    fn new(may_be_dump: bool) -> Attempt {
        Attempt {
            kept: Ok(BufWriter::new(SpooledTempFile::new(MEMORY_MAX))),
            count: 0,
            held: 0,
            failure: None,
            may_be_dump,
            is_second: false,
        }
    }

    /// Keeps the next statement. Returns false if that rules out a second attempt.
    fn keep(&mut self, Statement { sql, line }: &Statement, name: &str) -> bool {
        let fits = !name.is_empty() && fits_dump(sql) && !calls_counter(sql);
        self.may_be_dump |= self.count == 1 && !begins_with(sql, &["DELETE", "INSERT"]);
        if !fits || self.count > 0 && !self.may_be_dump {
            return false;
        }
        if let Ok(kept) = &mut self.kept
            && let Err(error) = serde_json::to_writer(kept, &(name, line, sql))
        {
            self.kept = Err(error.into());
        }
        self.count += 1;
        true
    }

    /// Returns the location of its BEGIN.
    pub(super) fn start(&mut self) -> Option<String> {
        let (begin, name) = self.statements().ok()?.next()?.ok()?;
        Some(location(&name, begin.line))
    }

    /// Returns the statements, each with the name of its input.
    fn statements(&mut self) -> Result<impl Iterator<Item = Result<(Statement, String)>>, String> {
        let lost = |error: &io::Error| format!("TMPDIR needs space for the transaction: {error}");
        let kept = self.kept.as_mut().map_err(|error| lost(error))?;
        kept.rewind().map_err(|error| lost(&error))?;
        let records = serde_json::Deserializer::from_reader(BufReader::new(kept.get_mut()));
        Ok(records.into_iter().map(|record| {
            let (name, line, sql) = record?;
            Ok((Statement { sql, line }, name))
        }))
    }
}

impl<W: Write> Shell<'_, W> {
    /// Runs the next statement of the input with this name, or holds it back.
    pub(super) fn accept(&mut self, statement: Statement, name: &str) -> io::Result<Next> {
        let (sql, effect) = (&statement.sql, Effect::of(&statement.sql));
        if effect == Effect::Begins && !self.link.is_in_transaction() {
            self.attempt = Some(Attempt::new(starts(sql, &["BEGIN", "TRANSACTION"])));
        }
        let is_kept = (self.attempt.as_mut()).is_some_and(|it| it.keep(&statement, name));
        if !is_kept && self.resume_script()? == Next::End {
            return Ok(Next::End);
        }
        let commit = (effect == Effect::Commits).then(|| statement.clone());
        let next = self.run_or_queue(statement, name)?;
        self.attempt.take_if(|_| effect == Effect::RollsBack);
        match (next, commit) {
            (Next::Line, Some(commit)) => self.settle(&commit, name),
            (next, _) => Ok(next),
        }
    }

    /// Reports the error of a statement, unless the rest of its transaction decides what to do about it.
    pub(super) fn fail(&mut self, sql: &str, location: String, text: String) -> io::Result<Next> {
        let hint = hint::of(sql).or_else(|| self.hint_for_code(sql, &text));
        // A parent table or its unique index that does not exist yet has no code of its own.
        let lacks_parent = ["no such table: main.", "foreign key mismatch"]
            .iter()
            .any(|it| text.starts_with(it));
        let may_be_key = self.link.error_code.take().is_some_and(|code| {
            // A node that has checked for the orphans of a drop gives better advice than a second attempt would.
            code == CONSTRAINT_FOREIGNKEY && !text.contains("after DROP TABLE")
                || code == ERROR && lacks_parent && begins_with(sql, &["DROP", "INSERT"])
                || code & 0xff == CONSTRAINT && begins_with(sql, &["DROP"])
        });
        let cause = if hint::writes_schema(sql) && self.link.has_open_transaction() {
            Cause::Schema
        } else if may_be_key && self.attempt.is_some() && self.link.has_foreign_keys() {
            Cause::Keys
        } else {
            Cause::Other
        };
        let text = text + &hint.map_or(String::new(), |hint| format!("; {hint}"));
        let attempt = self.attempt.get_or_insert_with(|| Attempt::new(false));
        attempt.failure.get_or_insert(Failure {
            location,
            text,
            cause,
        });
        if attempt.is_second || attempt.count > 0 && cause != Cause::Other {
            return Ok(Next::Line);
        }
        self.resume_script()
    }

    /// Rules out a second attempt, and reports any failure. If the input goes on, what was held back runs.
    pub(super) fn resume_script(&mut self) -> io::Result<Next> {
        let Some((mut attempt, mut failure)) = self.take_failure() else {
            return Ok(Next::Line);
        };
        if failure.cause == Cause::Keys && attempt.may_be_dump {
            failure.text = format!("{}: a parent may come later: {KEYS_ADVICE}", failure.text);
        }
        // The rest of such a dump must not be committed without its virtual tables.
        if failure.cause == Cause::Schema {
            self.link.lose_transaction();
            self.skips_input = true;
        }
        let held = attempt.count - attempt.held..attempt.count;
        match self.conclude(&failure.location, Err(failure.text.into()))? {
            Next::Line if !held.is_empty() => self.replay(&mut attempt, held, &failure.location),
            next => Ok(next),
        }
    }

    /// Rolls back a failed transaction whose input has ended.
    pub(super) fn cut_off(&mut self) -> io::Result<Next> {
        let Some((_, Failure { location, text, .. })) = self.take_failure() else {
            return Ok(Next::Line);
        };
        let text = format!("the transaction has no COMMIT, so it may be cut off ({text})");
        self.abandon(&location, text)
    }

    /// Ends the attempt, and returns it if it has failed.
    fn take_failure(&mut self) -> Option<(Attempt, Failure)> {
        let mut attempt = self.attempt.take()?;
        attempt.failure.take().map(|failure| (attempt, failure))
    }

    /// Decides what becomes of a transaction that has failed at or before this COMMIT.
    fn settle(&mut self, commit: &Statement, name: &str) -> io::Result<Next> {
        let Some((mut attempt, mut failure)) = self.take_failure() else {
            return Ok(Next::Line);
        };
        let (count, end) = (attempt.count, location(name, commit.line));
        if failure.cause == Cause::Keys {
            self.link.suspend_foreign_keys();
            self.attempt.insert(Attempt::new(true)).is_second = true;
            let next = self.replay(&mut attempt, 0..count - 1, &failure.location)?;
            let again = match self.take_failure() {
                None if next == Next::Line => self.check_keys(&end),
                failed => failed.map(|(_, failure)| failure),
            };
            let Some(again) = again else {
                let done = (next == Next::Line).then(|| self.link.run(&commit.sql, |_| Ok(())));
                self.link.resume_foreign_keys();
                return match done {
                    Some(Err(error)) => self.abandon(&end, error.to_string()),
                    _ => Ok(next),
                };
            };
            self.link.resume_foreign_keys();
            if again.cause != Cause::Schema && self.bail == Some(false) {
                return self.replay(&mut attempt, 0..count, &end);
            }
            failure = again;
            failure.text += "; nothing was loaded";
        }
        if failure.cause == Cause::Schema && self.link.settings.unrestorable().is_none() {
            match self.load_by_file(&mut attempt) {
                Ok(true) => return Ok(Next::Line),
                Ok(false) => {}
                Err(error) => return self.abandon(name, error.to_string()),
            }
        }
        self.abandon(&failure.location, failure.text)
    }

    /// Runs some of the kept statements. If they are lost, that is reported at this location.
    fn replay(&mut self, attempt: &mut Attempt, range: Range<usize>, at: &str) -> io::Result<Next> {
        let records = match attempt.statements() {
            Ok(records) => records.take(range.end).skip(range.start),
            Err(why) => return self.abandon(at, why),
        };
        let mut input = String::new();
        for record in records {
            let (statement, name) = match record {
                Ok(record) => record,
                Err(error) => return self.abandon(at, error.to_string()),
            };
            if name != input && self.run_queue(&input)? == Next::End
                || self.run_or_queue(statement, &name)? == Next::End
            {
                return Ok(Next::End);
            }
            input = name;
        }
        self.run_queue(&input)
    }

    fn check_keys(&mut self, location: &str) -> Option<Failure> {
        let why = match self.texts(FIRST_ORPHAN) {
            Ok(rows) => rows.first()?.concat(),
            Err(error) => error.to_string(),
        };
        Some(Failure {
            location: location.to_owned(),
            text: format!("{why}: {KEYS_ADVICE}"),
            cause: Cause::Other,
        })
    }

    /// Loads the transaction through a scratch file. Returns false if the database has tables, which that file would lack.
    fn load_by_file(&mut self, attempt: &mut Attempt) -> Result<bool> {
        self.link.roll_back();
        let (has_keys, settings) = (self.link.has_foreign_keys(), self.link.settings.as_sql());
        let session = self.link.session().map_err(|error| error.to_string())?;
        if load::has_schema(session)? {
            return Ok(false);
        }
        let source = Scratch::create(u64::MAX)?.build(|scratch| {
            scratch.copy_header(session)?;
            scratch.run_all((settings + "PRAGMA foreign_keys=OFF;").as_bytes())?;
            (attempt.statements()?).try_for_each(|record| scratch.run(record?.0))?;
            if has_keys && let Some(why) = scratch.query(FIRST_ORPHAN)? {
                bail!("{why}: {KEYS_ADVICE}");
            }
            Ok(())
        })?;
        let loaded = source.load(session, Options::default(), &ProgressBar::hidden());
        // The loader has changed the connection's settings and counters.
        self.link.disconnect();
        self.link.settings.lose_counters();
        loaded.map(|_| true)
    }

    /// Reports a dump's failure, and ends the input, which would expect the data to be there.
    fn abandon(&mut self, location: &str, text: String) -> io::Result<Next> {
        let text = self.roll_back(text);
        self.skips_input = true;
        self.conclude(location, Err(ShellError::Statement(text)))
    }
}
