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

/// A row that may have the names of the columns.
#[derive(Clone, PartialEq)]
pub(super) struct Start {
    /// The number of rows before it.
    pub(super) skip: usize,
    pub(super) line: usize,
    /// Its first characters.
    pub(super) text: String,
}

/// Returns the first row that is nearly as wide as the table, and the first that is, if that is another. The table's width is the one that accounts for the most values.
pub(super) fn candidates(text: impl BufRead, import: Import) -> Vec<Start> {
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
        if values.iter().filter(|it| !it.is_empty()).count() > 1 {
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
    let usual = values
        .into_iter()
        .max_by_key(|(width, count)| (*count, *width));
    let usual = usual.map_or(0, |(width, _)| width);
    // The last columns may have no names.
    let nearly = rows
        .iter()
        .find(|(width, fields, _)| *fields >= usual && 2 * width > usual);
    let fully = rows.iter().find(|(width, ..)| *width >= usual);
    let mut found = Vec::from_iter(
        nearly
            .into_iter()
            .chain(fully)
            .map(|(.., start)| start.clone()),
    );
    found.dedup();
    found
}
