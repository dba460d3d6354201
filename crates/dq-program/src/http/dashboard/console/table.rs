//! The first rows of a result, as the console shows them.

use dq_client::{Result, Rows, ValueRef};
use serde::Serialize;

use crate::sql::format::{plain, shown, stored};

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

/// A value's type as `typeof` names it, its text, and its size in bytes if the text is only the beginning. The parts of the text
/// alternate between stored characters and escapes.
#[derive(Serialize)]
struct Cell(&'static str, Vec<String>, Option<usize>);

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
            bytes += cells
                .iter()
                .flat_map(|cell| &cell.1)
                .map(String::len)
                .sum::<usize>();
            table.rows.push(cells);
        }
        Ok((width > 0).then_some(table))
    }
}

impl Cell {
    fn of(value: ValueRef<'_>) -> Cell {
        let number = |name| {
            Cell(
                name,
                vec![String::from_utf8_lossy(&plain(&value)).into()],
                None,
            )
        };
        let size_if_cut = |bytes: &[u8]| Some(bytes.len()).filter(|size| *size > VALUE_MAX);
        match value {
            ValueRef::Null => Cell("null", vec!["NULL".to_owned()], None),
            ValueRef::Integer(_) | ValueRef::UnixTime(_) | ValueRef::Boolean(_) => {
                number("integer")
            }
            ValueRef::Float(_) => number("real"),
            ValueRef::Blob(bytes) => {
                // The protocol has no other way to carry a text with a NUL.
                let may_be_text = bytes.contains(&0) && str::from_utf8(bytes).is_ok();
                let name = if may_be_text { "blob or text" } else { "blob" };
                let part = ValueRef::Blob(&bytes[..bytes.len().min(VALUE_MAX)]);
                Cell(name, vec![shown(&part)], size_if_cut(bytes))
            }
            ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) => {
                Cell("text", parts(bytes), size_if_cut(bytes))
            }
        }
    }
}

/// Returns the beginning of a text, with escapes for control characters and for bytes that are not UTF-8.
fn parts(text: &[u8]) -> Vec<String> {
    let (mut parts, mut left) = (vec![String::new()], VALUE_MAX);
    let mut push = |is_escape: bool, text: &str| match parts.len() % 2 == 0 {
        is_in_escape if is_in_escape != is_escape => parts.push(text.to_owned()),
        _ => parts
            .last_mut()
            .expect("there is a first part")
            .push_str(text),
    };
    for chunk in text.utf8_chunks() {
        let valid = &chunk.valid()[..chunk.valid().floor_char_boundary(left)];
        for c in valid.chars() {
            // Unlike a terminal's table, a page has room for line breaks and tabs.
            if c.is_control() && !matches!(c, '\n' | '\t') {
                push(true, &c.escape_default().to_string());
            } else {
                push(false, c.encode_utf8(&mut [0; 4]));
            }
        }
        let Some(rest) = left.checked_sub(chunk.valid().len() + chunk.invalid().len()) else {
            break;
        };
        left = rest;
        if !chunk.invalid().is_empty() {
            push(true, &chunk.invalid().escape_ascii().to_string());
        }
    }
    parts
}
