//! Streaming query results.
//!
//! The server sends rows in batches of about a page. [`Rows`] holds one batch, decoded into cells that point into the
//! batch's bytes, and receives the next one when this one is exhausted. Memory use is therefore independent of the
//! result's size, and a slow reader applies backpressure to the server.
//!
//! C dqlite sends the rows of a query that writes (`INSERT … RETURNING`) before it commits, so every method that returns a
//! result first reads such a query to the end, as does dropping [`Rows`].
//!
//! Dropping the [`Rows`] of a read-only query early sends INTERRUPT and skips the remaining rows, so that the
//! connection can be reused. C dqlite does not stop an interrupted query; if more than 48 MiB remain, the connection is
//! closed instead.

use std::sync::Arc;

use dq_wire::codes::wire::INTERRUPT;
use dq_wire::{Response, RowsEnd, ValueRef};

use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::row::{FromRow, Row};
use crate::session::Session;

pub mod local;

/// How many bytes of an abandoned result to skip before closing the connection instead. This exceeds both socket
/// buffers (up to 32 and 4 MiB with Linux's defaults), which the server may fill before it sees the INTERRUPT.
pub(crate) const SKIP_MAX: usize = 48 << 20;

/// A column of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    name: String,
}

impl Column {
    /// Returns the column name as reported by SQLite. It may be empty or a duplicate. Invalid UTF-8 is replaced with
    /// U+FFFD.
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// The rows of a query, streamed from the server in batches as you read them.
///
/// A query that writes, such as `INSERT … RETURNING`, runs to completion even if you drop its rows early. Outside a
/// transaction, it has committed before its first row. Inside one, a late error is returned by the transaction's next call.
#[derive(Debug)]
pub struct Rows<'s> {
    session: &'s mut Session,
    batch: Batch,
    /// Number of rows of the batch that have been returned.
    taken: usize,
    /// More batches follow.
    streaming: bool,
}

impl<'s> Rows<'s> {
    /// Receives the first batch of a query that has been sent.
    pub(crate) fn begin(session: &'s mut Session) -> Result<Rows<'s>> {
        let mut batch = Batch::default();
        let streaming = receive(session, &mut batch)?;
        Ok(Rows {
            session,
            batch,
            taken: 0,
            streaming,
        })
    }

    /// Returns the next row, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if the query fails, after which there are no more rows.
    #[allow(
        clippy::should_implement_trait,
        reason = "a row borrows from the batch"
    )]
    pub fn next(&mut self) -> Result<Option<Row<'_>>> {
        while self.taken == self.batch.rows {
            if !self.streaming {
                return Ok(None);
            }
            self.next_batch()?;
        }
        self.taken += 1;
        Ok(Some(Row::new(&self.batch, self.taken - 1)))
    }

    fn next_batch(&mut self) -> Result<()> {
        // If receiving fails, there are no more rows.
        (self.taken, self.batch.rows, self.streaming) = (0, 0, false);
        self.streaming = receive(self.session, &mut self.batch)?;
        Ok(())
    }

    /// Skips the remaining rows, so that the statement runs to completion.
    fn finish(&mut self) -> Result<()> {
        while self.streaming {
            self.next_batch()?;
        }
        Ok(())
    }

    /// Runs a writing statement to completion, then returns the application's result for its rows.
    ///
    /// # Errors
    /// Returns the statement's error, or else the application's error with the statement's outcome.
    pub(crate) fn conclude<T>(mut self, made: Result<T>) -> Result<T> {
        let writes = self.session.writes();
        if writes {
            self.finish()?;
        }
        made.map_err(|error| error.of_row(writes))
    }

    /// Converts all remaining rows and collects them into a vector.
    ///
    /// ```no_run
    /// # fn example(session: &mut dq_client::Session) -> dq_client::Result<()> {
    /// let notes: Vec<(i64, String)> = session.query("SELECT id, text FROM note", ())?.collect()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the query fails or a row cannot be converted to `T`.
    pub fn collect<T: FromRow>(self) -> Result<Vec<T>> {
        let mut all = Vec::new();
        self.each(|row| {
            all.push(T::from_row(row)?);
            Ok(())
        })?;
        Ok(all)
    }

    /// Receives the whole result without converting it.
    pub(crate) fn into_batches(mut self) -> Result<Vec<Batch>> {
        let mut all = vec![std::mem::take(&mut self.batch)];
        while self.streaming {
            self.next_batch()?;
            all.push(std::mem::take(&mut self.batch));
        }
        Ok(all)
    }

    /// Passes each remaining row to `f`, stopping at the first error.
    pub(crate) fn each(mut self, mut f: impl FnMut(&Row<'_>) -> Result<()>) -> Result<()> {
        while let Some(row) = self.next()? {
            if let Err(error) = f(&row) {
                return self.conclude(Err(error));
            }
        }
        Ok(())
    }

    /// Returns the only row, if there is one.
    pub(crate) fn only<T: FromRow>(mut self) -> Result<Option<T>> {
        let Some(row) = self.next()? else {
            return Ok(None);
        };
        let value = T::from_row(&row);
        let only = match self.next()? {
            None => value.map(Some),
            Some(_) => Err(local::several_rows()),
        };
        self.conclude(only)
    }

    /// Returns the columns of the result. A statement that returns no rows has none.
    pub fn columns(&self) -> &[Column] {
        &self.batch.columns
    }
}

impl Drop for Rows<'_> {
    fn drop(&mut self) {
        if !self.streaming {
            return;
        }
        if !self.session.writes() {
            self.session.abandon_requests();
        } else if let Err(error) = self.finish() {
            self.session.defer_error(error);
        }
    }
}

/// Receives the next batch. Returns whether more follow.
fn receive(session: &mut Session, batch: &mut Batch) -> Result<bool> {
    let received = session.conn().receive().map(|reply| match reply.response {
        Response::Rows(rows) => batch.decode(rows),
        // Only an interrupted query is answered with anything but ROWS or FAILURE.
        _ => Err(Error::failure(INTERRUPT, b"interrupted").with_outcome(Outcome::Unknown)),
    });
    match received {
        Ok(Ok(RowsEnd::Part)) => Ok(true),
        Ok(Ok(RowsEnd::Done)) => {
            session.succeed();
            Ok(false)
        }
        Ok(Err(error)) => {
            batch.rows = 0;
            if error.kind() == ErrorKind::Protocol {
                session.conn().mark_broken();
            }
            Err(session.fail(error))
        }
        Err(error) => Err(session.fail(error)),
    }
}

/// One batch of rows: the body of a message, and the positions of the values in it.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    body: Vec<u8>,
    pub(crate) columns: Arc<[Column]>,
    cells: Vec<Cell>,
    rows: usize,
}

/// A value. Texts and blobs are positions in the batch's body.
#[derive(Debug, Clone, Copy)]
enum Cell {
    Plain(ValueRef<'static>),
    Text(Span),
    Blob(Span),
    Iso8601(Span),
}

#[derive(Debug, Clone, Copy)]
struct Span {
    start: usize,
    len: usize,
}

impl Span {
    /// Returns the position of `part` within `whole`.
    fn of(part: &[u8], whole: &[u8]) -> Span {
        Span {
            start: part.as_ptr().addr() - whole.as_ptr().addr(),
            len: part.len(),
        }
    }

    fn get(self, whole: &[u8]) -> &[u8] {
        &whole[self.start..self.start + self.len]
    }
}

impl Cell {
    /// Returns the cell of a value. `locate` returns the position of its bytes.
    fn of(value: ValueRef<'_>, locate: impl FnOnce(&[u8]) -> Span) -> Cell {
        match value {
            ValueRef::Text(text) => Cell::Text(locate(text)),
            ValueRef::Blob(blob) => Cell::Blob(locate(blob)),
            ValueRef::Iso8601(text) => Cell::Iso8601(locate(text)),
            ValueRef::Integer(n) => Cell::Plain(ValueRef::Integer(n)),
            ValueRef::Float(x) => Cell::Plain(ValueRef::Float(x)),
            ValueRef::Null => Cell::Plain(ValueRef::Null),
            ValueRef::UnixTime(n) => Cell::Plain(ValueRef::UnixTime(n)),
            ValueRef::Boolean(word) => Cell::Plain(ValueRef::Boolean(word)),
        }
    }
}

impl Batch {
    fn set_columns<'n>(&mut self, names: impl ExactSizeIterator<Item = &'n [u8]> + Clone) {
        let known = &self.columns;
        let same = names.len() == known.len()
            && (names.clone().zip(&**known)).all(|(name, column)| name == column.name.as_bytes());
        if !same {
            let column = |name| Column {
                name: String::from_utf8_lossy(name).into_owned(),
            };
            self.columns = names.map(column).collect();
        }
    }

    /// Replaces this batch with the one in a message.
    pub(crate) fn decode(&mut self, mut rows: dq_wire::Rows<'_>) -> Result<RowsEnd> {
        let body = rows.as_bytes();
        self.set_columns(rows.columns().iter().copied());
        self.cells.clear();
        self.rows = 0;
        let mut row = Vec::with_capacity(self.columns.len());
        while rows.next_row(&mut row).map_err(Error::malformed)? {
            self.rows += 1;
            let cell = |&value| Cell::of(value, |bytes| Span::of(bytes, body));
            self.cells.extend(row.iter().map(cell));
        }
        self.body.clear();
        self.body.extend_from_slice(body);
        rows.end().ok_or_else(|| {
            Error::new(ErrorKind::Protocol, "the ROWS response has no end marker")
                .with_outcome(Outcome::Unknown)
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        (0..self.rows).map(|index| Row::new(self, index))
    }

    #[inline]
    pub(crate) fn value(&self, row: usize, column: usize) -> ValueRef<'_> {
        match self.cells[row * self.columns.len() + column] {
            Cell::Plain(value) => value,
            Cell::Text(span) => ValueRef::Text(span.get(&self.body)),
            Cell::Blob(span) => ValueRef::Blob(span.get(&self.body)),
            Cell::Iso8601(span) => ValueRef::Iso8601(span.get(&self.body)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value;
    use dq_wire::RowsEncoder;

    fn batch(rows: &[[ValueRef<'_>; 3]], end: RowsEnd) -> (Batch, RowsEnd) {
        let names = [&b"a"[..], b"b", b"a"];
        let mut encoder = RowsEncoder::begin(Vec::new(), names);
        for row in rows {
            encoder.push_row(row);
        }
        let message = encoder.finish(end);
        let mut batch = Batch::default();
        let end = batch
            .decode(dq_wire::Rows::decode(&message[8..]).expect("columns"))
            .expect("rows and an end");
        (batch, end)
    }

    #[test]
    fn values_are_found_by_index_and_by_name() {
        use ValueRef::{Blob, Boolean, Integer, Iso8601, Null, Text};
        let rows = [
            [Integer(1), Text(b"one"), Null],
            [Boolean(1), Blob(b"\x00"), Iso8601(b"2020")],
        ];
        let (batch, end) = batch(&rows, RowsEnd::Done);
        assert_eq!(end, RowsEnd::Done);
        assert_eq!(batch.rows, 2);
        let first = Row::new(&batch, 0);
        assert_eq!(first.get::<i64>(0).unwrap(), 1);
        let a: i64 = first.get("a").unwrap();
        assert_eq!(a, 1, "the first of two columns with that name");
        assert_eq!(first.get::<String>("b").unwrap(), "one");
        assert_eq!(first.get_ref(2).unwrap(), ValueRef::Null);
        let second = Row::new(&batch, 1);
        assert!(second.get::<bool>(0).unwrap());
        assert_eq!(second.get::<Vec<u8>>(1).unwrap(), [0]);
        let date = Value::Iso8601("2020".to_owned());
        assert_eq!(second.get::<Value>(2).unwrap(), date);
    }

    #[test]
    fn missing_column_and_wrong_type_are_type_errors() {
        let (batch, _) = batch(&[[ValueRef::Null; 3]], RowsEnd::Part);
        let row = Row::new(&batch, 0);
        for error in [
            row.get::<i64>("c").unwrap_err(),
            row.get::<i64>(3).unwrap_err(),
            row.get::<i64>(0).unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Type);
            assert_eq!(error.outcome(), Outcome::Done);
        }
    }
}
