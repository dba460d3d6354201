//! Multi-row INSERTs, several in each request, which save round trips when loading data.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use dq_client::{Parameter, Session, ValueRef};
use dq_vfs::ColumnRef;

/// Maximum parameters per statement. C dqlite before 1.14 accepts at most 255.
const PARAMS_MAX: usize = 250;

/// Maximum bytes per INSERT, unless a single row is larger.
const INSERT_BYTES: usize = 1 << 20;

/// The INSERTs are sent once they have this many bytes, counting 16 for each value's encoding.
const REQUEST_BYTES: usize = 256 << 10;

/// They are also sent after this long, or the node would evict the transaction of a slow pipe as idle.
const SEND_INTERVAL: Duration = Duration::from_secs(1);

/// Buffered rows of one table.
pub(crate) struct Batch {
    head: String,
    /// Only the last one can take further rows. After a failed send, the first one has failed.
    inserts: VecDeque<Insert>,
    /// The sums over all of them.
    values: usize,
    bytes: usize,
    /// Cleared once the server has refused several statements in one request, as C dqlite does.
    sends_several: bool,
    sent_at: Instant,
}

struct Insert {
    sql: String,
    values: Vec<Stored>,
    /// The bytes of all texts and blobs, which saves an allocation for each.
    data: Vec<u8>,
    bytes: usize,
}

/// A parameter's value. Ranges refer to [`Insert::data`].
enum Stored {
    Inline(ValueRef<'static>),
    Text(Range<usize>),
    Blob(Range<usize>),
}

impl Batch {
    /// Returns an empty batch. The table and the column list are SQL, already quoted.
    pub(crate) fn new(table: &str, columns: &str) -> Batch {
        Batch {
            head: format!("INSERT INTO {table}({columns}) VALUES "),
            inserts: VecDeque::new(),
            values: 0,
            bytes: 0,
            sends_several: true,
            sent_at: Instant::now(),
        }
    }

    /// Adds a row of this many bytes, first sending the buffered rows if they are enough.
    pub(crate) fn add<'v>(
        &mut self,
        target: &mut Session,
        row: impl ExactSizeIterator<Item = ColumnRef<'v>>,
        bytes: usize,
    ) -> dq_client::Result<()> {
        if self.sent_at.elapsed() >= SEND_INTERVAL {
            self.send(target)?;
            self.sent_at = Instant::now();
        }
        let has_room = |last: &Insert| {
            last.values.len() + row.len() <= PARAMS_MAX && last.bytes + bytes <= INSERT_BYTES
        };
        if !self.inserts.back().is_some_and(has_room) {
            // A large row may fit only in a request of its own.
            if self.bytes + bytes + 16 * self.values >= REQUEST_BYTES {
                self.send(target)?;
            }
            self.inserts.push_back(Insert {
                sql: self.head.clone(),
                values: Vec::with_capacity(PARAMS_MAX),
                data: Vec::new(),
                bytes: 0,
            });
        }
        let last = self.inserts.back_mut().expect("one has room, or is new");
        (self.values, self.bytes) = (self.values + row.len(), self.bytes + bytes);
        last.bytes += bytes;
        last.sql
            .push_str(if last.values.is_empty() { "(" } else { ",(" });
        for (index, value) in row.enumerate() {
            last.sql.push_str(if index > 0 { "," } else { "" });
            last.push(value);
        }
        last.sql.push(')');
        Ok(())
    }

    /// Sends the buffered rows. Those of the INSERTs that succeed leave the buffer.
    pub(crate) fn send(&mut self, target: &mut Session) -> dq_client::Result<()> {
        if self.sends_several && self.inserts.len() > 1 {
            let all = Vec::from_iter(self.inserts.iter().map(|it| (&*it.sql, it.parameters())));
            match target.execute_each_with(&all)? {
                Some((count, error)) => {
                    (0..count).for_each(|_| self.forget_first());
                    error.map_or(Ok(()), Err)?;
                }
                None => self.sends_several = false,
            }
        }
        while let Some(first) = self.inserts.front() {
            target.execute(&first.sql, first.parameters())?;
            self.forget_first();
        }
        Ok(())
    }

    /// Like [`Batch::send`], but keeps the last INSERT, which may not be full.
    pub(crate) fn send_full(&mut self, target: &mut Session) -> dq_client::Result<()> {
        let last = self.inserts.pop_back();
        let sent = self.send(target);
        self.inserts.extend(last);
        sent
    }

    fn forget_first(&mut self) {
        if let Some(first) = self.inserts.pop_front() {
            (self.values, self.bytes) =
                (self.values - first.values.len(), self.bytes - first.bytes);
        }
    }

    /// Returns the number of buffered values.
    pub(crate) fn values(&self) -> usize {
        self.values
    }

    /// After a failed send, finds the index of the offending row by retrying row by row. Leaves the table unchanged.
    pub(crate) fn find_refused(&self, target: &mut Session, columns: usize) -> Option<usize> {
        let failed = self.inserts.front()?;
        let placeholders = failed.sql.get(self.head.len() + 1..failed.sql.len() - 1)?;
        // With ON CONFLICT FAIL, the rows before it are in the table.
        let kept: i64 = target.query_one("SELECT changes()", ()).ok()?;
        target.execute("SAVEPOINT \".row\"", ()).ok()?;
        let parameters = failed.parameters();
        let rows = placeholders.split("),(").zip(parameters.chunks(columns));
        let mut rows = rows.enumerate().skip(usize::try_from(kept).unwrap_or(0));
        let refused = rows.find(|(_, (placeholders, values))| {
            let sql = format!("{}({placeholders})", self.head);
            target.execute(&sql, *values).is_err()
        });
        // If this fails, SQLite has already rolled back the whole transaction.
        let _ = target.execute("ROLLBACK TO \".row\"; RELEASE \".row\"", ());
        refused.map(|(index, _)| index)
    }
}

impl Insert {
    /// Appends a value, and the SQL expression for its parameter.
    fn push(&mut self, value: ColumnRef<'_>) {
        let (placeholder, stored) = match value {
            ColumnRef::Null => ("?", Stored::Inline(ValueRef::Null)),
            ColumnRef::Integer(number) => ("?", Stored::Inline(ValueRef::Integer(number))),
            ColumnRef::Float(number) => ("?", Stored::Inline(ValueRef::Float(number))),
            ColumnRef::Blob(bytes) => ("?", Stored::Blob(self.store(bytes))),
            ColumnRef::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(_) if memchr::memchr(0, bytes).is_none() => {
                    ("?", Stored::Text(self.store(bytes)))
                }
                // Text in the wire protocol ends at the first NUL, whereas SQLite's may contain NULs.
                Ok(text) if !text.contains(char::MAX) => {
                    let text = text.replace('\0', &char::MAX.to_string());
                    let stored = Stored::Text(self.store(text.as_bytes()));
                    ("replace(?,char(1114111),char(0))", stored)
                }
                // The cast would give different text in a UTF-16 database, but there all text is valid and never gets here.
                _ => ("CAST(? AS TEXT)", Stored::Blob(self.store(bytes))),
            },
        };
        self.sql.push_str(placeholder);
        self.values.push(stored);
    }

    fn store(&mut self, bytes: &[u8]) -> Range<usize> {
        self.data.extend_from_slice(bytes);
        self.data.len() - bytes.len()..self.data.len()
    }

    fn parameters(&self) -> Vec<Parameter<'_>> {
        let values = self.values.iter().map(|stored| match stored {
            Stored::Inline(value) => *value,
            Stored::Text(range) => ValueRef::Text(&self.data[range.clone()]),
            Stored::Blob(range) => ValueRef::Blob(&self.data[range.clone()]),
        });
        values.map(Parameter::Borrowed).collect()
    }
}
