//! Statements that are sent together: most of the time for a small one is spent on its way.
//!
//! Within a transaction, changes without results wait for each other. If one of them fails, all of them are undone and
//! run one by one, so errors have their lines, and the effect is the same as without waiting.

use std::io::{self, Write};

use super::splitter::{Statement, is_in};
use super::{Next, Shell, place};

/// Bytes of statements that are sent at once, unless a single one is larger.
const BYTES: usize = 256 << 10;

/// Statements that wait.
#[derive(Debug, Default)]
pub(super) struct Queue {
    statements: Vec<Statement>,
    bytes: usize,
}

impl Queue {
    pub(super) fn push(&mut self, statement: Statement) {
        self.bytes += statement.sql.len();
        self.statements.push(statement);
    }
}

impl<W: Write> Shell<'_, W> {
    /// Returns whether a statement can wait for the next ones.
    pub(super) fn can_wait(&self, statement: &Statement) -> bool {
        let is_observed = self.timer || self.changes;
        !is_observed
            && self.queue.bytes + statement.sql.len() <= BYTES
            && self.link.has_open_transaction()
            && is_plain_change(&statement.sql)
    }

    /// Runs the statements that wait, which come from the text with this name.
    pub(super) fn run_queue(&mut self, name: &str) -> io::Result<Next> {
        let Queue { statements, .. } = std::mem::take(&mut self.queue);
        let mut rest = statements.into_iter();
        if rest.len() > 1 {
            match self.link.run_together(rest.as_slice()) {
                Ok(true) => return Ok(Next::Line),
                Ok(false) => {}
                Err(lost) => {
                    let line = rest.next().map_or(0, |statement| statement.line);
                    if self.conclude(&place(name, line), Err(lost))? == Next::End {
                        return Ok(Next::End);
                    }
                }
            }
        }
        for statement in rest {
            if self.run_statement(&statement, name)? == Next::End {
                return Ok(Next::End);
            }
        }
        Ok(Next::Line)
    }
}

/// Returns whether a statement changes rows, and has no results and no effect on the transaction.
fn is_plain_change(sql: &str) -> bool {
    let first = sql.split(|c: char| !c.is_ascii_alphabetic()).next();
    let changes = ["INSERT", "REPLACE", "UPDATE", "DELETE"];
    is_in(&changes, first.unwrap_or_default())
        && !contains(sql, "RETURNING")
        && !contains(sql, "ROLLBACK")
}

/// Returns whether a text has this word, perhaps as a part of another.
fn contains(sql: &str, word: &str) -> bool {
    let first = word.as_bytes()[0];
    let sql = sql.as_bytes();
    let starts = sql
        .iter()
        .enumerate()
        .filter(|(_, byte)| byte.eq_ignore_ascii_case(&first));
    let mut found = starts.filter_map(|(at, _)| sql.get(at..at + word.len()));
    found.any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_without_results_wait() {
        for sql in [
            "insert into t values(1);",
            "DELETE FROM t;",
            "Replace into r select 1",
        ] {
            assert!(is_plain_change(sql), "{sql}");
        }
        for sql in [
            "SELECT 1",
            "INSERT INTO t VALUES(1) returning a",
            "INSERT OR ROLLBACK INTO t VALUES(1)",
            "WITH a AS (SELECT 1) DELETE FROM t",
            "",
        ] {
            assert!(!is_plain_change(sql), "{sql}");
        }
    }
}
