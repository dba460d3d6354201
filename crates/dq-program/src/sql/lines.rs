//! Reads input line by line, with any line endings.

use std::io::{self, BufRead, Read};

use super::STATEMENT_BYTES_MAX;

/// Detects the line terminator: a line feed, or a carriage return in classic Mac files.
fn end_of_lines(input: &mut impl BufRead) -> io::Result<u8> {
    let start = input.fill_buf()?;
    let returned = start.iter().position(|byte| *byte == b'\r');
    let is_within = returned.is_some_and(|at| at + 1 < start.len());
    Ok(if is_within && !start.contains(&b'\n') {
        b'\r'
    } else {
        b'\n'
    })
}

/// Returns the next line without its terminator `end`, which is detected on the first call. The line and the `pending`
/// bytes together may not exceed [`STATEMENT_BYTES_MAX`].
pub(crate) fn read_line(
    input: &mut impl BufRead,
    end: &mut Option<u8>,
    pending: usize,
) -> io::Result<Option<String>> {
    let end = match *end {
        Some(end) => end,
        None => *end.insert(end_of_lines(input)?),
    };
    let available = (*STATEMENT_BYTES_MAX + 1).saturating_sub(pending);
    let mut line = Vec::new();
    let length = input.take(available as u64).read_until(end, &mut line)?;
    if length == available && line.last() != Some(&end) {
        let mib = *STATEMENT_BYTES_MAX >> 20;
        let text = format!("a statement has more than {mib} MiB");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    if length == 0 {
        return Ok(None);
    }
    if line.last() == Some(&end) {
        line.pop();
    }
    let not_text = |_| io::Error::new(io::ErrorKind::InvalidData, "the text is not UTF-8");
    String::from_utf8(line).map(Some).map_err(not_text)
}
