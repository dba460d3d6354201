//! Batching of small writes, whose time is mostly round trips.
//!
//! Inside a transaction, writes are queued and sent to the node as one batch. It runs them in order, and stops at the
//! first one that fails or returns rows. The rest are then sent one by one. No statement runs twice.

use std::io::{self, Write};

use super::{Next, Shell, location, with_hint};
use crate::sql::hint;
use crate::sql::splitter::{Statement, begins_with};

/// Maximum bytes per batch.
const BYTES: usize = 256 << 10;

/// Queued statements.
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
    /// Returns whether a statement can be queued.
    pub(super) fn can_wait(&self, statement: &Statement) -> bool {
        let is_observed = self.timer || self.changes;
        !is_observed
            && self.queue.bytes + statement.sql.len() <= BYTES
            && self.link.has_open_transaction()
            && begins_with(&statement.sql, &["INSERT", "REPLACE", "UPDATE", "DELETE"])
            && !hint::writes_schema(&statement.sql)
    }

    /// Runs the queued statements, which come from the script with this name.
    pub(super) fn run_queue(&mut self, name: &str) -> io::Result<Next> {
        let Queue { statements, .. } = std::mem::take(&mut self.queue);
        let (count, done) = match statements.len() {
            0 | 1 => (0, Ok(())),
            _ => self.link.run_batch(&statements),
        };
        let mut rest = statements.into_iter().skip(count);
        if done.is_err()
            && let Some(statement) = rest.next()
        {
            let done = with_hint(done, &statement.sql).map(|()| Next::Line);
            if self.conclude(&location(name, statement.line), done)? == Next::End {
                return Ok(Next::End);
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
