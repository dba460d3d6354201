//! Batching of small writes, whose time is mostly round trips.
//!
//! Inside a transaction, writes are queued and sent to the node as one batch. It runs them in order, and stops at the
//! first one that fails or returns rows. The rest are then sent one by one. No statement runs twice.

use std::io::{self, Write};

use super::{Next, Shell, location};
use crate::sql::splitter::{Statement, begins_with};

impl<W: Write> Shell<'_, W> {
    /// Returns whether a statement can be queued.
    pub(super) fn can_wait(&self, statement: &Statement) -> bool {
        let is_observed = self.timer || self.changes;
        !is_observed
            && self.queue.has_room_for(&statement.sql)
            && self.link.has_open_transaction()
            && begins_with(&statement.sql, &["INSERT", "REPLACE", "UPDATE", "DELETE"])
    }

    /// Runs the queued statements, which come from the script with this name.
    pub(super) fn run_queue(&mut self, name: &str) -> io::Result<Next> {
        let statements = self.queue.take();
        let (count, done) = match statements.len() {
            0 | 1 => (0, Ok(())),
            _ if self.link.is_interrupted() => (0, Ok(())),
            _ => self.link.run_batch(&statements),
        };
        let mut rest = statements.into_iter().skip(count);
        if let Err(error) = done
            && let Some(Statement { sql, line }) = rest.next()
            && self.fail(&sql, &location(name, line), error.to_string())? == Next::End
        {
            return Ok(Next::End);
        }
        for statement in rest {
            if self.run_statement(&statement, name)? == Next::End {
                return Ok(Next::End);
            }
        }
        Ok(Next::Line)
    }
}
