//! Finds the header below a title, for the advice to skip up to it.

use std::collections::HashMap;
use std::io::BufRead;

use super::reader::{Reader, Row};
use super::{Import, stated_separator};
use crate::sql::STATEMENT_BYTES_MAX;
use crate::sql::format::visible;

/// How many rows are looked at.
const SAMPLE: usize = 1000;

/// How many characters of a row are shown.
const SHOWN: usize = 40;

/// The first row that is as wide as the table.
pub(super) struct Start {
    /// The number of rows before it.
    pub(super) skip: usize,
    pub(super) line: usize,
    /// Its first characters.
    pub(super) text: String,
}

/// Reads the beginning of a file. The table's width is the one that accounts for the most values.
pub(super) fn find_start(text: impl BufRead, import: Import) -> Option<Start> {
    let mut format = import.format;
    let mut reader = Reader::new(text, format, *STATEMENT_BYTES_MAX);
    let (mut whole, mut row, mut rows) = (Row::default(), Row::default(), Vec::new());
    for skip in 0..import.skip.saturating_add(SAMPLE) {
        if !matches!(reader.skip(&mut whole), Ok(true)) {
            break;
        }
        if let Some(separator) =
            stated_separator(&whole).filter(|_| skip == 0 && !import.separator_is_chosen)
        {
            format.separator = separator;
            reader.separate_by(separator);
        }
        let text = whole.values().next().unwrap_or_default();
        let split = Reader::new(text, format, *STATEMENT_BYTES_MAX).read(&mut row);
        if skip < import.skip || !matches!(split, Ok(true)) {
            continue;
        }
        let values = Vec::from_iter(row.values().map(<[u8]>::trim_ascii));
        // Spreadsheets pad a title with empty values.
        let width = values
            .iter()
            .rposition(|it| !it.is_empty())
            .map_or(0, |at| at + 1);
        let has_other_separator = values
            .iter()
            .any(|it| it.iter().any(|byte| b";\t".contains(byte)));
        if values.iter().filter(|it| !it.is_empty()).count() > 1 && !has_other_separator {
            let text = visible(&String::from_iter(
                String::from_utf8_lossy(text).chars().take(SHOWN),
            ));
            let line = whole.line;
            rows.push((width, values.len(), Start { skip, line, text }));
        }
    }
    let mut values = HashMap::new();
    for (width, ..) in &rows {
        *values.entry(*width).or_insert(0) += width;
    }
    let (usual, _) = values
        .into_iter()
        .max_by_key(|(width, count)| (*count, *width))?;
    // The last columns may have no names.
    let is_as_wide = |width, fields| fields >= usual && 2 * width > usual;
    (rows.into_iter()).find_map(|(width, fields, start)| is_as_wide(width, fields).then_some(start))
}
