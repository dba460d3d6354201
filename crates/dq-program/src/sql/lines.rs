//! Reads the lines of a script.

use std::io::{self, BufRead, Read};

use super::STATEMENT_BYTES_MAX;
use super::splitter::Splitter;

/// Returns the next line for a splitter, without its line feed. The line and the splitter's incomplete statement
/// together may not exceed [`STATEMENT_BYTES_MAX`].
pub(crate) fn read_line(
    input: &mut impl BufRead,
    splitter: &Splitter,
) -> io::Result<Option<String>> {
    let refuse = |why: &str| Err(io::Error::new(io::ErrorKind::InvalidData, why));
    let available = (*STATEMENT_BYTES_MAX + 1).saturating_sub(splitter.pending());
    // The limit may fall within a character.
    let mut line = Vec::new();
    let length = input.take(available as u64).read_until(b'\n', &mut line)?;
    if line.pop_if(|last| *last == b'\n').is_none() && length == available {
        let mib = *STATEMENT_BYTES_MAX >> 20;
        return refuse(&format!(
            "a statement has more than {mib} MiB: look for an unclosed quote, or use a machine with more memory"
        ));
    }
    let line = String::from_utf8(line).map_err(io::Error::other)?;
    if splitter.needs_line_feeds(&line) {
        return refuse(
            "a carriage return alone does not end a comment or a command: save the file with LF or CR LF line endings",
        );
    }
    Ok((length > 0).then_some(line))
}
