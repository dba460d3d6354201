//! Splits a migration into the statements that run before its transaction and those that run inside it.
//!
//! A migration runs in one transaction, where SQLite ignores some statements. The important one is
//! `PRAGMA foreign_keys = OFF`, the first step of SQLite's procedure for rebuilding a table. If it were ignored,
//! dropping the old table would delete the rows that reference it.
//!
//! ```text
//!   PRAGMA foreign_keys = OFF;     before the transaction
//!   BEGIN;                         left out
//!   CREATE TABLE …; DROP TABLE …   in the transaction, followed by a check of the foreign keys
//!   COMMIT;                        left out
//!   PRAGMA foreign_keys = ON;      left out: the connection is closed after the migration
//! ```
//!
//! Foreign keys are off by default in SQLite's shell but on in a node, so many scripts that rebuild a table lack that
//! first line. `foreign_keys.rs` handles those.
//!
//! Anywhere else, a statement that would fail or have no effect in a transaction is rejected.

use dq_wire::sql::{Lexeme, lexemes};

use crate::error::{Error, ErrorKind, Result};
use crate::sql::{Kind, Script, Statement, pragma, sets_foreign_keys};

/// Settings that have no effect in a transaction.
const SETTINGS: [&str; 2] = ["foreign_keys", "auto_vacuum"];

/// The comments that start a down section in goose, sql-migrate, dbmate, tern, Play and MyBatis, in lower case and
/// without spaces.
const DOWN_MARKERS: [&str; 6] = [
    "--+goosedown",
    "--+migratedown",
    "--migrate:down",
    "----createabove/dropbelow",
    "--!downs",
    "--//@undo",
];

/// A migration's statements, grouped by when they run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Settings for the connection, before the transaction begins.
    pub(super) before: String,
    /// The body of the transaction.
    pub(super) within: String,
    /// The migration sets `PRAGMA foreign_keys` itself.
    pub(super) sets_foreign_keys: bool,
}

impl Plan {
    /// Groups the statements of a migration.
    ///
    /// # Errors
    /// Fails, giving the line number, if a statement cannot take effect in a migration.
    pub(super) fn of(sql: &str) -> Result<Plan> {
        if hides_statements(sql) {
            let why = "a carriage return does not end a `--` comment, so the statements after it would not run: convert the \
                       line endings to line feeds. Databases that have applied this file lack those statements, and need them in a new migration. \
                       If the file has mixed line endings, they also report it as changed, and say how to accept it";
            return Err(Error::new(ErrorKind::Sql, why));
        }
        let script = Script::new(sql);
        let all = script.statements();
        if let Some(line) = down_marker(sql)
            && all.last().is_some_and(|last| script.line_of(last) > line)
        {
            let why = "the statements after this comment undo the migration, and would run too: remove them";
            return Err(Error::new(ErrorKind::Sql, why).at_line(line));
        }
        let is_pragma = |statement: &&Statement<'_>| pragma(statement.text).is_some();
        let first = all.iter().take_while(is_pragma).count();
        let last = all.len() - all[first..].iter().rev().take_while(is_pragma).count();
        let mut plan = Plan::default();
        for statement in &all[..first] {
            plan.sets_foreign_keys |= sets_foreign_keys(statement.text);
            if is_setting(statement) {
                append(&mut plan.before, statement)
            } else {
                append(&mut plan.within, statement)
            }
        }
        let body = match &all[first..last] {
            [begin, body @ .., commit]
                if begin.kind == Kind::Begin && commit.kind == Kind::Commit =>
            {
                body
            }
            body => body,
        };
        for statement in body {
            if let Some(why) = rejection_reason(statement) {
                let error = Error::new(ErrorKind::Sql, why);
                return Err(error.at_line(script.line_of(statement)));
            }
            append(&mut plan.within, statement);
        }
        for statement in &all[last..] {
            if pragma(statement.text).as_deref() != Some("foreign_keys") {
                append(&mut plan.within, statement);
            }
        }
        Ok(plan)
    }
}

pub(super) fn append(text: &mut String, statement: &Statement<'_>) {
    text.push_str(statement.text);
    // The statement may end with a comment.
    text.push_str("\n;\n");
}

/// Returns whether a `--` comment goes on after a carriage return, which an editor shows as the end of its line.
fn hides_statements(sql: &str) -> bool {
    lexemes(sql.as_bytes()).any(|(lexeme, span)| {
        lexeme == Lexeme::Comment("\n") && sql[span].trim_end().contains('\r')
    })
}

fn is_setting(statement: &Statement<'_>) -> bool {
    pragma(statement.text).is_some_and(|name| SETTINGS.contains(&name.as_str()))
}

/// Returns the number of the first line that is one of [`DOWN_MARKERS`], or the `-- Down` that follows an `-- Up`, as
/// in the files of the npm package `sqlite`.
fn down_marker(sql: &str) -> Option<usize> {
    let mut is_after_up = false;
    let is_marker = |line: &str| {
        line.trim_start().starts_with("--") && {
            let line = line.replace([' ', '\t'], "").to_ascii_lowercase();
            is_after_up |= line == "--up";
            DOWN_MARKERS.iter().any(|marker| line.starts_with(marker))
                || is_after_up && line == "--down"
        }
    };
    sql.lines().position(is_marker).map(|index| index + 1)
}

/// Returns why a statement is not allowed in the transaction, if it is not.
fn rejection_reason(statement: &Statement<'_>) -> Option<&'static str> {
    let mut words = statement.text.split(|c: char| !c.is_ascii_alphabetic());
    let word = words.next().unwrap_or_default().to_ascii_uppercase();
    match (statement.kind, word.as_str()) {
        (Kind::Begin | Kind::Commit | Kind::Rollback, _) => Some(
            "a migration is one transaction: leave out BEGIN, COMMIT and ROLLBACK, or make several migrations",
        ),
        (_, "VACUUM" | "ATTACH" | "DETACH") => Some(
            "a migration is one transaction, where VACUUM, ATTACH and DETACH do not work: run them on a connection",
        ),
        _ if is_setting(statement) => Some(
            "this PRAGMA has no effect within a transaction: put it before all other statements",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(sql: &str) -> Result<[String; 2], String> {
        let plan = Plan::of(sql).map_err(|error| error.message().to_owned())?;
        Ok([plan.before, plan.within].map(|text| text.replace("\n;\n", ";")))
    }

    #[test]
    fn settings_take_effect_before_the_transaction() {
        for (sql, before, within) in [
            ("", "", ""),
            ("SELECT 1", "", "SELECT 1;"),
            ("SELECT 1;\n-- migrate:down\n", "", "SELECT 1;"),
            (
                "PRAGMA legacy_alter_table=ON; PRAGMA foreign_keys=OFF; BEGIN EXCLUSIVE; DROP TABLE t; END; \
                 PRAGMA user_version=2; PRAGMA foreign_keys=ON",
                "PRAGMA foreign_keys=OFF;",
                "PRAGMA legacy_alter_table=ON;DROP TABLE t;PRAGMA user_version=2;",
            ),
            (
                "PRAGMA main.auto_vacuum(2); CREATE TABLE t (a) -- all",
                "PRAGMA main.auto_vacuum(2);",
                "CREATE TABLE t (a) -- all;",
            ),
            (
                "SAVEPOINT a; DROP TABLE t; ROLLBACK TO a; RELEASE a",
                "",
                "SAVEPOINT a;DROP TABLE t;ROLLBACK TO a;RELEASE a;",
            ),
            ("PRAGMA foreign_keys=OFF", "PRAGMA foreign_keys=OFF;", ""),
        ] {
            let want = [before, within].map(str::to_owned);
            assert_eq!(plan(sql), Ok(want), "{sql}");
        }
    }

    #[test]
    fn rejected_statements_report_their_line() {
        for (sql, line) in [
            ("DROP TABLE t;\nPRAGMA foreign_keys=OFF;\nDROP TABLE u", 2),
            ("BEGIN;\nDROP TABLE t;\nCOMMIT;\nDROP TABLE u", 1),
            ("DROP TABLE t;\n\nCOMMIT", 3),
            ("BEGIN; DROP TABLE t; ROLLBACK; COMMIT", 1),
            (
                "BEGIN;\nDROP TABLE t;\nCOMMIT;\nPRAGMA foreign_keys=ON;\nVACUUM",
                1,
            ),
            ("/* a\n */ vacuum", 2),
            ("-- +goose Up\nSELECT 1;\n-- +goose Down\nDROP TABLE t;", 3),
            ("SELECT 1;\r\n-- migrate:down\r\nDROP TABLE t;", 2),
            ("-- Up\nSELECT 1;\n-- Down\nDROP TABLE t;", 3),
            ("CREATE TABLE t (a);\nATTACH '' AS b", 2),
        ] {
            let why = plan(sql).expect_err(sql);
            assert!(why.starts_with(&format!("line {line}: ")), "{sql}: {why}");
        }
    }
}
