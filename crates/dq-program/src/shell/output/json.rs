//! Rows as JSON objects.

use std::io::{self, Write};

use dq_client::ValueRef;

use crate::sql::format::plain;

/// The first byte of the control characters above ASCII, and of some others.
const LATIN_1: u8 = 0xc2;

/// Writes the names and values of a row.
pub(super) fn write_object<'r>(
    out: &mut impl Write,
    row: impl Iterator<Item = (&'r String, &'r ValueRef<'r>)>,
) -> io::Result<()> {
    out.write_all(b"{")?;
    for (index, (name, value)) in row.enumerate() {
        if index > 0 {
            out.write_all(b",")?;
        }
        write_string(out, name)?;
        out.write_all(b":")?;
        match value {
            ValueRef::Null => out.write_all(b"null")?,
            ValueRef::Float(f64::INFINITY) => out.write_all(b"1e999")?,
            ValueRef::Float(f64::NEG_INFINITY) => out.write_all(b"-1e999")?,
            ValueRef::Float(x) => write!(out, "{x:?}")?,
            ValueRef::Text(text) | ValueRef::Iso8601(text) => match str::from_utf8(text) {
                Ok(text) => write_string(out, text)?,
                Err(_) => write_string(out, &String::from_utf8_lossy(text))?,
            },
            // One character for each byte.
            ValueRef::Blob(bytes) => write_string(
                out,
                &String::from_iter(bytes.iter().copied().map(char::from)),
            )?,
            value => out.write_all(&plain(value))?,
        }
    }
    out.write_all(b"}")
}

/// Writes a string with all control characters escaped, including those above ASCII that a terminal might act on.
fn write_string(out: &mut impl Write, mut text: &str) -> io::Result<()> {
    let may_need_escape = |byte| matches!(byte, ..b' ' | b'"' | b'\\' | 0x7f | LATIN_1);
    out.write_all(b"\"")?;
    loop {
        let (run, rest) =
            text.split_at(text.bytes().position(may_need_escape).unwrap_or(text.len()));
        out.write_all(run.as_bytes())?;
        let mut characters = rest.chars();
        match characters.next() {
            None => return out.write_all(b"\""),
            Some(c @ ('"' | '\\')) => out.write_all(&[b'\\', c as u8])?,
            Some('\n') => out.write_all(b"\\n")?,
            Some('\r') => out.write_all(b"\\r")?,
            Some('\t') => out.write_all(b"\\t")?,
            Some(c) if c.is_control() => write!(out, "\\u{:04x}", u32::from(c))?,
            Some(c) => write!(out, "{c}")?,
        }
        text = characters.as_str();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn strings_escape_exactly_quotes_and_control_characters(text in "[\\x00-\\u{ff}€😀]{0,40}") {
            let escaped = text.chars().map(|c| match c {
                '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
                c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
                c => c.to_string(),
            });
            let mut written = Vec::new();
            write_string(&mut written, &text).unwrap();
            prop_assert_eq!(&serde_json::from_slice::<String>(&written).unwrap(), &text);
            prop_assert_eq!(written, format!("\"{}\"", String::from_iter(escaped)).into_bytes());
        }
    }
}
