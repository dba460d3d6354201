//! The first rows of a result, as the console shows them.

use dq_client::{Result, Rows, ValueRef};
use serde::Serialize;

use crate::sql::format::{plain, shown, stored, visible};

/// Limits on what is shown of a result.
const ROWS_MAX: usize = 500;
const BYTES_MAX: usize = 256 << 10;

/// How many bytes of a value are shown.
const VALUE_MAX: usize = 10_000;

#[derive(Serialize)]
pub(super) struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Cell>>,
    has_more: bool,
}

/// A value's type as `typeof` names it, its text, and its size in bytes if the text is only the beginning.
#[derive(Serialize)]
struct Cell(&'static str, String, Option<usize>);

impl Table {
    /// Reads rows up to the limits. Returns `None` for a statement without columns.
    pub(super) fn read(
        rows: &mut Rows<'_>,
        sends_null: bool,
        cells_max: usize,
    ) -> Result<Option<Table>> {
        let names = rows.columns().iter().map(|it| it.name().to_owned());
        let mut table = Table {
            columns: names.collect(),
            rows: Vec::new(),
            has_more: false,
        };
        let (width, mut bytes) = (table.columns.len(), 0);
        while let Some(row) = rows.next()? {
            let count = table.rows.len();
            if count == ROWS_MAX || count * width >= cells_max.max(1) || bytes >= BYTES_MAX {
                table.has_more = true;
                break;
            }
            let cells = (0..width).map(|at| Ok(Cell::of(stored(row.get_ref(at)?, sends_null))));
            let cells = cells.collect::<Result<Vec<Cell>>>()?;
            bytes += cells.iter().map(|cell| cell.1.len()).sum::<usize>();
            table.rows.push(cells);
        }
        Ok((width > 0).then_some(table))
    }
}

impl Cell {
    fn of(value: ValueRef<'_>) -> Cell {
        let number = |name| Cell(name, String::from_utf8_lossy(&plain(&value)).into(), None);
        let size_if_cut = |bytes: &[u8]| Some(bytes.len()).filter(|size| *size > VALUE_MAX);
        match value {
            ValueRef::Null => Cell("null", "NULL".to_owned(), None),
            ValueRef::Integer(_) | ValueRef::UnixTime(_) | ValueRef::Boolean(_) => {
                number("integer")
            }
            ValueRef::Float(_) => number("real"),
            ValueRef::Blob(bytes) => {
                let part = ValueRef::Blob(&bytes[..bytes.len().min(VALUE_MAX)]);
                Cell("blob", shown(&part), size_if_cut(bytes))
            }
            ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) => {
                // Unlike a terminal's table, a page has room for line breaks and tabs.
                let text = String::from_utf8_lossy(&bytes[..bytes.len().min(VALUE_MAX)]);
                let line = |line: &str| Vec::from_iter(line.split('\t').map(visible)).join("\t");
                let lines = Vec::from_iter(text.split('\n').map(line));
                Cell("text", lines.join("\n"), size_if_cut(bytes))
            }
        }
    }
}
