//! Bounds for the queries of FTS3, FTS4 and FTS5. SQLite looks for interrupts only while it reads the index. Parsing a query
//! takes time by the square of its terms, and a `NEAR` of FTS5 by the square of its phrases, for each hit in a row. FTS3 bounds
//! its `NEAR` itself.

use std::ffi::CStr;

use libsqlite3_sys as sqlite;

use super::text::{Copied, blob_of, size_of_value};

/// Largest query, bytes: its terms depend on the tokenizer.
const BYTES_MAX: u64 = 100_000;

/// Largest number of phrases in one `NEAR`.
const NEAR_MAX: usize = 64;

const TOO_LONG: &CStr =
    c"full-text query too long: it has more than 100,000 bytes; use several queries";

const TOO_MANY: &CStr =
    c"full-text query too complex: a NEAR has more than 64 phrases; use fewer, or AND";

/// Bytes in front of the locale in a result of `fts5_locale`. The query follows the locale's zero byte.
const LOCALE_HEADER: usize = 16;

/// Returns why a search with these arguments is refused, if it is.
///
/// # Safety
/// The values are those of a running search.
pub(super) unsafe fn refusal(values: &[*mut sqlite::sqlite3_value]) -> Option<&'static CStr> {
    // SAFETY: guaranteed by the caller.
    let sizes = values.iter().map(|value| unsafe { size_of_value(*value) });
    (sizes.sum::<u64>() > BYTES_MAX).then_some(TOO_LONG)
}

/// As [`refusal`], for FTS5.
///
/// # Safety
/// As for [`refusal`].
pub(super) unsafe fn refusal_of_fts5(
    values: &[*mut sqlite::sqlite3_value],
) -> Option<&'static CStr> {
    // SAFETY: guaranteed by the caller. Reading a BLOB as text may change it, so that is done with a copy.
    let has_too_many = |value: &*mut sqlite::sqlite3_value| unsafe {
        if size_of_value(*value) <= NEAR_MAX as u64 {
            return false;
        }
        let locale = blob_of(*value).get(LOCALE_HEADER..).unwrap_or_default();
        let after_locale = locale.split(|byte| *byte == 0).nth(1);
        let copy = Copied::new(*value);
        let mut queries = copy.text().into_iter().chain(after_locale);
        queries.any(|query| largest_near(query) > NEAR_MAX)
    };
    // SAFETY: guaranteed by the caller.
    unsafe { refusal(values) }.or_else(|| values.iter().any(has_too_many).then_some(TOO_MANY))
}

/// Returns the largest number of phrases in a `NEAR` of a valid query of FTS5.
fn largest_near(query: &[u8]) -> usize {
    let (mut largest, mut phrases, mut previous) = (0_usize, None, &b""[..]);
    for token in tokens(query) {
        match (token, &mut phrases) {
            (b"(", _) if previous == b"NEAR" => phrases = Some(0),
            (b")" | b",", _) => phrases = None,
            (b"*" | b"+", _) | (_, None) => {}
            (_, Some(_)) if previous == b"+" => {}
            (_, Some(count)) => *count += 1,
        }
        largest = largest.max(phrases.unwrap_or(0));
        previous = token;
    }
    largest
}

/// Returns the words, strings in quotes and signs of a query.
fn tokens(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | 0x1a | 0x80..);
    std::iter::from_fn(move || {
        rest = rest.trim_ascii_start();
        let mut length = 0;
        // Two quotes in a string stand for one.
        while rest.get(length) == Some(&b'"') {
            length += 2 + memchr::memchr(b'"', &rest[length + 1..])?;
        }
        if length == 0 {
            length = rest.iter().take_while(|byte| is_word(byte)).count().max(1);
        }
        let token;
        (token, rest) = rest.split_at_checked(length)?;
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_phrases_within_a_near_count() {
        for (query, phrases) in [
            ("a b c OR (d e)", 0),
            ("NEAR(a b c, 10) d e f g", 3),
            ("NEAR(a) OR x : NEAR \n( a* \"b c\" + d é_f )", 3),
            (r#"NEAR("a)" "b"")" c"d"e)"#, 5),
            (r#""NEAR(a b" near(c d)"#, 0),
            (r#"NEAR(a "b"#, 1),
        ] {
            assert_eq!(largest_near(query.as_bytes()), phrases, "{query}");
        }
    }
}
