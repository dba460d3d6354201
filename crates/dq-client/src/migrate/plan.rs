//! The statements of a migration, and where each of them runs.
//!
//! All of a migration runs in one transaction. SQLite ignores some statements there, above all
//! `PRAGMA foreign_keys = OFF`, with which its documentation begins the rebuilding of a table: dropping the old table would
//! then delete the rows that refer to it.
//!
//! ```text
//!   PRAGMA foreign_keys = OFF;     before the transaction
//!   BEGIN;                         left out
//!   CREATE TABLE …; DROP TABLE …   in the transaction, followed by a check of the foreign keys
//!   COMMIT;                        left out
//!   PRAGMA foreign_keys = ON;      left out: the connection is closed after the migration
//! ```
//!
//! Foreign keys are off by default in SQLite's shell, and on in a node. So a script that rebuilds a table need not have
//! that first line, and gets it here.
//!
//! A statement that has no effect in a transaction, or fails there, is refused in any other place.

use crate::error::{Error, ErrorKind, Result};
use crate::sql::{Kind, Script, Statement, pragma, words};

/// Settings that have no effect in a transaction.
const SETTINGS: [&str; 2] = ["foreign_keys", "auto_vacuum"];

/// The statements of a migration, as SQL texts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Settings for the connection, before the transaction begins.
    pub(super) before: String,
    /// All that the transaction contains.
    pub(super) within: String,
}

impl Plan {
    /// Sorts the statements of a migration.
    ///
    /// # Errors
    /// A statement cannot take effect in a migration. The message has its line.
    pub(super) fn of(sql: &str) -> Result<Plan> {
        let script = Script::new(sql);
        let all = script.statements();
        let is_pragma = |statement: &&Statement<'_>| pragma(statement.text).is_some();
        let first = all.iter().take_while(is_pragma).count();
        let last = all.len() - all[first..].iter().rev().take_while(is_pragma).count();
        let mut plan = Plan::default();
        if rebuilds_table(all) {
            plan.before.push_str("PRAGMA foreign_keys=OFF;");
        }
        for statement in &all[..first] {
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
            if let Some(why) = why_not(statement) {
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

fn append(text: &mut String, statement: &Statement<'_>) {
    text.push_str(statement.text);
    // The statement may end with a comment.
    text.push_str("\n;\n");
}

fn is_setting(statement: &Statement<'_>) -> bool {
    pragma(statement.text).is_some_and(|name| SETTINGS.contains(&name.as_str()))
}

/// Returns whether a table is dropped or renamed, and another one gets its name.
fn rebuilds_table(statements: &[Statement<'_>]) -> bool {
    let mut gone: Vec<String> = Vec::new();
    for statement in statements {
        let words: Vec<String> = words(statement.text).take(6).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (old, new) = match words[..] {
            ["drop", "table", "if", "exists", old] | ["drop", "table", old] => (Some(old), None),
            ["create", "table", "if", "not", "exists", new] | ["create", "table", new, ..] => {
                (None, Some(new))
            }
            ["alter", "table", old, "rename", "to", new] => (Some(old), Some(new)),
            _ => continue,
        };
        if new.is_some_and(|new| gone.iter().any(|old| old == new)) {
            return true;
        }
        gone.extend(old.map(str::to_owned));
    }
    false
}

/// Returns the reason for which a statement cannot be in the transaction.
fn why_not(statement: &Statement<'_>) -> Option<&'static str> {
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
    fn a_table_is_rebuilt_if_its_name_returns() {
        let rebuilds = |sql| rebuilds_table(Script::new(sql).statements());
        for sql in [
            "DROP TABLE main.\"T\"; ALTER TABLE n RENAME TO [t]",
            "ALTER TABLE t RENAME TO old; CREATE TABLE t(a)",
            "drop table if exists t; create table if not exists t (a)",
        ] {
            assert!(rebuilds(sql), "{sql}");
        }
        for sql in [
            "CREATE TABLE t (a); DROP TABLE t; CREATE TABLE u (a)",
            "ALTER TABLE t RENAME a TO b; CREATE TABLE IF NOT EXISTS t (b)",
            "DROP INDEX t; CREATE TABLE t (a)",
        ] {
            assert!(!rebuilds(sql), "{sql}");
        }
    }

    #[test]
    fn statements_without_effect_are_refused_with_their_line() {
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
            ("CREATE TABLE t (a);\nATTACH '' AS b", 2),
        ] {
            let why = plan(sql).expect_err(sql);
            assert!(why.starts_with(&format!("line {line}: ")), "{sql}: {why}");
        }
    }
}
