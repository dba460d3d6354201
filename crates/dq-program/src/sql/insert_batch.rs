//! Multi-row INSERTs, which save round trips when loading data.

use dq_client::{Session, Value};

/// Maximum parameters per statement. C dqlite before 1.14 accepts at most 255.
const PARAMS_MAX: usize = 250;

/// Maximum bytes per INSERT, unless a single row is larger.
const BATCH_BYTES: usize = 1 << 20;

/// Buffered rows of one table.
pub(crate) struct Batch {
    head: String,
    placeholders: String,
    values: Vec<Value>,
    bytes: usize,
}

impl Batch {
    /// Returns an empty batch. The table and the column list are SQL, already quoted.
    pub(crate) fn new(table: &str, columns: &str) -> Batch {
        Batch {
            head: format!("INSERT INTO {table}({columns}) VALUES "),
            placeholders: String::new(),
            values: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds a row of this many bytes, first sending the buffered rows if it does not fit.
    pub(crate) fn add(
        &mut self,
        target: &mut Session,
        row: Vec<Cell>,
        bytes: usize,
    ) -> dq_client::Result<()> {
        let fits = self.values.len() + row.len() <= PARAMS_MAX && self.bytes + bytes <= BATCH_BYTES;
        if !fits {
            self.send(target)?;
        }
        self.placeholders.push_str(if self.placeholders.is_empty() {
            "("
        } else {
            ",("
        });
        for (index, Cell { placeholder, value }) in row.into_iter().enumerate() {
            self.placeholders.push_str(if index > 0 { "," } else { "" });
            self.placeholders.push_str(placeholder);
            self.values.push(value);
        }
        self.placeholders.push(')');
        self.bytes += bytes;
        Ok(())
    }

    /// Sends the buffered rows.
    pub(crate) fn send(&mut self, target: &mut Session) -> dq_client::Result<()> {
        if !self.values.is_empty() {
            let sql = format!("{}{}", self.head, self.placeholders);
            target.execute(&sql, &self.values)?;
        }
        self.placeholders.clear();
        self.values.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Returns the number of buffered values.
    pub(crate) fn values(&self) -> usize {
        self.values.len()
    }

    /// After a failed send, finds the index of the offending row by retrying row by row. Leaves the table unchanged.
    pub(crate) fn find_refused(&self, target: &mut Session, columns: usize) -> Option<usize> {
        // With ON CONFLICT FAIL, the rows before it are in the table.
        let kept: i64 = target.query_one("SELECT changes()", ()).ok()?;
        target.execute("SAVEPOINT \".row\"", ()).ok()?;
        let placeholders = self
            .placeholders
            .get(1..self.placeholders.len().checked_sub(1)?)?;
        let rows = placeholders.split("),(").zip(self.values.chunks(columns));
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

/// A value, and the SQL expression for its parameter.
pub(crate) struct Cell {
    placeholder: &'static str,
    value: Value,
}

impl Cell {
    pub(crate) fn text(text: &[u8]) -> Cell {
        match std::str::from_utf8(text) {
            Ok(text) if !text.contains('\0') => Value::Text(text.to_owned()).into(),
            // Text in the wire protocol ends at the first NUL, whereas SQLite's may contain NULs.
            Ok(text) if !text.contains(char::MAX) => Cell {
                placeholder: "replace(?,char(1114111),char(0))",
                value: Value::Text(text.replace('\0', &char::MAX.to_string())),
            },
            // The cast would give different text in a UTF-16 database, but there all text is valid and never gets here.
            _ => Cell {
                placeholder: "CAST(? AS TEXT)",
                value: Value::Blob(text.to_vec()),
            },
        }
    }
}

impl From<Value> for Cell {
    fn from(value: Value) -> Cell {
        Cell {
            placeholder: "?",
            value,
        }
    }
}
