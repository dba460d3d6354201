//! Parameters, rows and errors for in-process reads, which `dq-server` executes without going through the protocol.

use std::sync::Arc;

use dq_wire::ValueRef;

use super::{Batch, Cell, Column, Span};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::params::{self, Bindings};
use crate::row::Row;
use crate::sql::Script;

#[cfg(feature = "tokio")]
pub use crate::asynchronous::{clock, of_read, work::blocking};
pub use crate::params::{Owned, owned};
pub use crate::session::no_row;

/// Returns a statement's parameter values in binding order. `count` is the highest parameter number. The SQL is only
/// parsed to resolve names or report an error.
///
/// # Errors
/// Fails if the values do not match the parameters.
pub fn bind<'v>(sql: &str, count: usize, given: &'v Bindings<'_>) -> Result<Vec<ValueRef<'v>>> {
    match given {
        Bindings::Ordered(values)
            if values.len() == count && !dq_wire::sql::has_numbered_name(sql.as_bytes()) =>
        {
            params::to_wire(values)
        }
        _ => Script::new(sql).bind(given),
    }
}

/// Rejects a PRAGMA that would only change a setting of the connection on which it happens to run.
///
/// # Errors
/// The SQL is such a PRAGMA.
pub fn check_settings(sql: &str) -> Result<()> {
    Script::new(sql).settings().check("")
}

/// Returns the error of a query that returned several rows instead of one.
pub fn several_rows() -> Error {
    let message = "the query returned several rows instead of one";
    Error::new(ErrorKind::RowCount, message).with_outcome(Outcome::Done)
}

/// A row that is filled value by value. Its memory is reused for the next one.
#[derive(Debug, Default)]
pub struct LocalRow(Batch);

impl LocalRow {
    /// Sets the names of the columns.
    pub fn set_columns<'n>(&mut self, names: impl ExactSizeIterator<Item = &'n [u8]> + Clone) {
        self.0.set_columns(names);
    }

    /// Returns the columns that were set last.
    pub fn columns(&self) -> Arc<[Column]> {
        Arc::clone(&self.0.columns)
    }

    /// Removes all values, to begin a new row.
    pub fn clear(&mut self) {
        self.0.cells.clear();
        self.0.body.clear();
    }

    /// Removes all values, and keeps at most `bytes` of their memory.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.clear();
        self.0.body.shrink_to(bytes);
    }

    /// Appends the value of the next column.
    #[inline]
    pub fn push(&mut self, value: ValueRef<'_>) {
        let body = &mut self.0.body;
        let copy = |bytes: &[u8]| {
            let start = body.len();
            body.extend_from_slice(bytes);
            Span {
                start,
                len: bytes.len(),
            }
        };
        self.0.cells.push(Cell::of(value, copy));
    }

    /// Returns the row. It must have a value for each column.
    pub fn row(&self) -> Row<'_> {
        debug_assert_eq!(self.0.cells.len(), self.0.columns.len());
        Row::new(&self.0, 0)
    }
}

/// Copies of rows, for another thread to convert. Their memory can be reused.
#[derive(Debug, Default)]
pub struct LocalRows(LocalRow);

impl LocalRows {
    /// Appends a row of the same result as the others.
    #[inline]
    pub fn push(&mut self, row: &Row<'_>) {
        let (from, index) = row.source();
        if self.0.0.rows == 0 {
            self.0.0.columns = Arc::clone(&from.columns);
        }
        (0..from.columns.len()).for_each(|column| self.0.push(from.value(index, column)));
        self.0.0.rows += 1;
    }

    /// Returns a row by its position.
    #[inline]
    pub fn get(&self, index: usize) -> Option<Row<'_>> {
        (index < self.0.0.rows).then(|| Row::new(&self.0.0, index))
    }

    /// Returns the memory that the rows use, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.0.0.body.len() + size_of_val(&self.0.0.cells[..])
    }

    /// Removes all rows.
    pub fn clear(&mut self) {
        self.0.clear();
        self.0.0.rows = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_row_is_reusable() {
        let mut local = LocalRow::default();
        for (id, name) in [(1, "one"), (2, "")] {
            local.set_columns([&b"id"[..], b"name"].into_iter());
            local.clear();
            local.push(ValueRef::Integer(id));
            local.push(ValueRef::Text(name.as_bytes()));
            assert_eq!(local.row().get::<i64>("id").unwrap(), id);
            assert_eq!(local.row().get::<String>(1).unwrap(), name);
        }
        local.set_columns([&b"x"[..]].into_iter());
        local.clear();
        local.push(ValueRef::Null);
        assert_eq!(local.row().get::<Option<i64>>("x").unwrap(), None);
    }
}
