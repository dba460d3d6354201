//! Statements that wait to be sent as one batch.

use super::splitter::Statement;

/// Maximum bytes per batch.
const BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Queue {
    statements: Vec<Statement>,
    bytes: usize,
}

impl Queue {
    pub(crate) fn has_room_for(&self, sql: &str) -> bool {
        self.bytes + sql.len() <= BYTES
    }

    pub(crate) fn push(&mut self, statement: Statement) {
        self.bytes += statement.sql.len();
        self.statements.push(statement);
    }

    pub(crate) fn take(&mut self) -> Vec<Statement> {
        std::mem::take(self).statements
    }
}
