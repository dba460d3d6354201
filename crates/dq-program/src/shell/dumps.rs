//! Recognises a dump in the shell's input, and gives it to the loader, so that it is loaded whole or not at all.
//!
//! A dump is a transaction that starts with the schema, only creates objects and inserts rows, and is spelled as
//! `sqlite3` or Python writes it. Its statements are held back until its COMMIT. If one of them shows that it is an
//! ordinary script, they run on the shell's connection after all.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};

use dq_wire::sql::lexemes;

use super::settings::calls_counter;
use super::{ARGUMENT, Next, Shell, ShellError};
use crate::Result;
use crate::backup::temporary;
use crate::load::{self, Scratch};
use crate::sql::classify::{Effect, StatementKind, pragma};
use crate::sql::splitter::{Statement, begins_with, is_in};
use crate::sql::statements;

/// How both `sqlite3` and Python begin a dump.
const BEGIN: &str = "BEGIN TRANSACTION;";

/// The PRAGMAs that dumps set within their transaction.
const PRAGMAS: [&str; 4] = [
    "application_id",
    "ignore_check_constraints",
    "user_version",
    "writable_schema",
];

/// Statements that may be the start of a dump.
pub(super) enum Held {
    Begin(Statement),
    Dump(Spool),
}

/// Statements in an unlinked file, each on the line that it had in the input.
pub(super) struct Spool {
    file: BufWriter<File>,
    line: usize,
    /// One of the statements is spelled as in a dump.
    is_generated: bool,
    begins_like_dump: bool,
}

impl Spool {
    fn starting_with(begin: &Statement) -> Result<Spool> {
        let directory = temporary::directory("dump")?;
        let file = BufWriter::new(File::create_new(directory.path().join("sql"))?);
        let mut spool = Spool {
            file,
            line: 1,
            is_generated: false,
            begins_like_dump: begin.sql == BEGIN,
        };
        spool.push(begin)?;
        Ok(spool)
    }

    fn push(&mut self, Statement { sql, line }: &Statement) -> Result<(), String> {
        let gap = "\n".repeat(line.saturating_sub(self.line));
        self.line += gap.len() + sql.matches('\n').count();
        write!(self.file, "{gap}{sql}").map_err(|error| unwritable(&error))
    }

    fn finish(self) -> Result<File, String> {
        self.file
            .into_inner()
            .map_err(|error| unwritable(error.error()))
    }
}

fn unwritable(error: &io::Error) -> String {
    format!("TMPDIR needs space for the whole dump: {error}; nothing was loaded")
}

fn rewound(mut file: &File) -> io::Result<&File> {
    file.rewind().map(|()| file)
}

/// Returns whether a statement is valid in a script, but never part of a dump. Anything else stays with the dump, so
/// that a damaged statement fails all of it.
fn is_foreign(sql: &str) -> bool {
    if let Some((name, value)) = pragma(sql) {
        return value.is_none() || !is_in(&PRAGMAS, &name);
    }
    let is_temporary = || {
        let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
        let mut tokens = tokens
            .map(|(_, span)| sql[span].trim_matches(['"', '\'', '`', '[', ']']))
            .skip(1);
        tokens
            .next()
            .is_some_and(|word| is_in(&["TEMP", "TEMPORARY"], word))
            || tokens
                .find(|word| !is_in(&["TABLE", "INDEX", "IF", "NOT", "EXISTS"], word))
                .is_some_and(|name| is_in(&["TEMP"], name))
                && tokens.next() == Some(".")
    };
    StatementKind::of(sql) != StatementKind::NoRows
        || !matches!(Effect::of(sql), Effect::None | Effect::Commits)
        || begins_with(sql, &["ALTER", "ATTACH", "REPLACE", "UPDATE", "WITH"])
        || begins_with(sql, &["DELETE"]) && !sql.contains("sqlite_s")
        || begins_with(sql, &["CREATE"]) && is_temporary()
        || (begins_with(sql, &["INSERT"]) || is_create_table_as(sql)) && calls_counter(sql)
}

fn is_create_table_as(sql: &str) -> bool {
    let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    let mut head = tokens
        .map(|(_, span)| &sql[span])
        .take_while(|token| *token != "(");
    head.nth(1).is_some_and(|word| is_in(&["TABLE"], word)) && head.any(|word| is_in(&["AS"], word))
}

/// Returns whether a statement is spelled as in a dump. `sqlite3` turns foreign keys off first, and Python quotes
/// every table's name.
fn is_generated(sql: &str, has_keys_off: bool) -> bool {
    match sql.strip_prefix("INSERT INTO ") {
        Some(rest) if has_keys_off => rest.contains(" VALUES("),
        Some(rest) => rest.starts_with('"') && rest.contains("\" VALUES("),
        None => pragma(sql).is_some_and(|(name, _)| name == "writable_schema"),
    }
}

impl<W: Write> Shell<'_, W> {
    /// Runs the next statement of the input with this name, or holds it back.
    pub(super) fn accept(&mut self, statement: Statement, name: &str) -> io::Result<Next> {
        let sql = &statement.sql;
        if let Some(Held::Begin(begin)) = &self.held
            && !is_foreign(sql)
            && !begins_with(sql, &["COMMIT", "DELETE", "END", "INSERT"])
        {
            match Spool::starting_with(begin) {
                Ok(spool) => self.held = Some(Held::Dump(spool)),
                // Without a writable TMPDIR it runs as a script, which must not reach its COMMIT after an error.
                Err(_) => self.is_in_dump = begin.sql == BEGIN,
            }
        }
        if let Some(Held::Dump(spool)) = &mut self.held
            && !is_foreign(sql)
        {
            spool.is_generated =
                spool.is_generated || is_generated(sql, self.link.settings.has_keys_off());
            if spool.is_generated || !begins_with(sql, &["INSERT"]) {
                return match spool.push(&statement) {
                    Err(error) => self.abandon(name, error),
                    Ok(()) if Effect::of(sql) == Effect::Commits => self.load_held(name),
                    Ok(()) => Ok(Next::Line),
                };
            }
        }
        if self.run_held(name)? == Next::End {
            return Ok(Next::End);
        }
        let is_typed = name.is_empty();
        if matches!(sql.as_str(), BEGIN | "BEGIN;") && !is_typed && !self.link.is_in_transaction() {
            self.held = Some(Held::Begin(statement));
            return Ok(Next::Line);
        }
        self.run_or_queue(statement, name)
    }

    /// Runs the held statements as an ordinary script.
    pub(super) fn run_held(&mut self, name: &str) -> io::Result<Next> {
        let spool = match self.held.take() {
            None => {
                self.is_in_dump &= self.link.is_in_transaction();
                return Ok(Next::Line);
            }
            Some(Held::Begin(begin)) => return self.run_or_queue(begin, name),
            Some(Held::Dump(spool)) => spool,
        };
        self.is_in_dump |= spool.is_generated;
        let mut next = Ok(Next::Line);
        let read = spool.finish().map_err(Into::into).and_then(|file| {
            statements(rewound(&file)?, |statement| {
                if matches!(next, Ok(Next::Line)) {
                    next = self.run_or_queue(statement, name);
                }
                Ok(())
            })
        });
        match read {
            Ok(()) => next,
            Err(error) => self.abandon(name, error.to_string()),
        }
    }

    /// Loads the held statements, if they are a dump.
    pub(super) fn load_held(&mut self, name: &str) -> io::Result<Next> {
        let can_load = !self.changes && self.link.settings.unrestorable().is_none();
        let is_dump =
            |held: &mut Held| can_load && matches!(held, Held::Dump(it) if it.is_generated);
        let Some(Held::Dump(spool)) = self.held.take_if(is_dump) else {
            // A dump without rows cannot be told from a migration.
            self.is_in_dump |= name != ARGUMENT
                && matches!(&self.held, Some(Held::Dump(it)) if it.begins_like_dump);
            return self.run_held(name);
        };
        match self.load_dump(spool) {
            Ok(()) => Ok(Next::Line),
            Err(error) => self.abandon(name, error.to_string()),
        }
    }

    fn load_dump(&mut self, spool: Spool) -> Result<()> {
        let (file, scratch) = (spool.finish()?, Scratch::create(u64::MAX)?);
        // The loader changes the settings of its connection.
        let mut session = (self.connect)(&self.database)?.get()?;
        // As in `sqlite3`, foreign keys are off by default, unless existing rows may depend on them.
        let has_schema = load::has_schema(&mut session)?;
        let settings = self.link.settings.as_sql(has_schema);
        let read = || Ok(settings.as_bytes().chain(rewound(&file)?));
        let loaded = load::run_sql(read, scratch, &mut session);
        session.close();
        if loaded.is_ok() {
            // The shell's connection still has the row id of an earlier insert.
            self.link.disconnect();
        }
        self.link.settings.lose_counters();
        loaded.map_err(|error| {
            let text = error.to_string();
            if text.contains("FOREIGN KEY") || text.contains("no such table: main.") {
                let advice = "if rows precede those that they refer to, begin the file with `PRAGMA foreign_keys=OFF;`";
                return format!("{text}: {advice}").into();
            }
            error
        })
    }

    /// Reports a dump's failure, and ends the input, which would expect the data to be there.
    fn abandon(&mut self, name: &str, error: String) -> io::Result<Next> {
        self.skips_input = true;
        self.conclude(name, Err(ShellError::Statement(error)))
    }
}
