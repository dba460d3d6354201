//! A request's SQL string, and statement properties that can be derived without SQLite.
//!
//! Most properties are hints about cost and emptiness. A wrong hint costs a thread handoff but never gives a wrong
//! result.

use std::ffi::CStr;

use bytes::Bytes;
use dq_wire::sql::{Lexeme, lexemes};

/// The SQL as received, NUL-terminated so that SQLite parses it in place. Without the terminator, SQLite copies the
/// rest of the script for every statement in it.
#[derive(Debug, Clone)]
pub struct SqlText(Bytes);

impl SqlText {
    /// Borrows `sql` from `body` if a NUL follows it there, as it does in valid requests. Otherwise copies it.
    pub fn within(body: &Bytes, sql: &[u8]) -> SqlText {
        let start = sql.as_ptr().addr().wrapping_sub(body.as_ptr().addr());
        let end = start.wrapping_add(sql.len());
        match body.get(end) {
            Some(0) if body.get(start..end) == Some(sql) => SqlText(body.slice(start..=end)),
            _ => SqlText([sql, &[0]].concat().into()),
        }
    }

    /// Returns the SQL from `offset` on, including the terminator, or an empty slice if `offset` is out of range.
    pub fn rest(&self, offset: usize) -> &[u8] {
        self.0.get(offset..).unwrap_or_default()
    }

    /// Returns the number of bytes from `offset` on.
    pub fn left(&self, offset: usize) -> usize {
        self.0.len().saturating_sub(offset)
    }
}

/// Returns the text up to its first NUL: SQLite reads no further.
pub(crate) fn until_nul(text: &[u8]) -> &[u8] {
    CStr::from_bytes_until_nul(text).map_or(text, CStr::to_bytes)
}

/// Returns whether only whitespace, comments and semicolons remain before the end or the first NUL.
///
/// We cannot ask SQLite, because it executes statements such as `PRAGMA foreign_keys = OFF` while preparing them.
pub(crate) fn is_blank(text: &[u8]) -> bool {
    // Most callers are at the end of the text.
    matches!(text, [] | [0, ..]) || skip_blank(text).is_empty()
}

/// Returns whether the SQL is a PRAGMA followed by another statement. This must be rejected before the PRAGMA is
/// prepared, because preparing it may execute it.
pub(crate) fn is_pragma_with_tail(text: &[u8]) -> bool {
    let rest = after_pragma(text).unwrap_or_default();
    let semicolon = lexemes(rest).find(|(lexeme, _)| *lexeme == Lexeme::Other(b';'));
    semicolon.is_some_and(|(_, span)| !is_blank(&rest[span.end..]))
}

/// Returns whether the statement is a PRAGMA. The authorizer cannot tell it from those that a virtual table runs.
pub(crate) fn is_pragma(text: &[u8]) -> bool {
    after_pragma(text).is_some()
}

/// If the statement is a PRAGMA, returns what follows the keyword. SQLite executes some pragmas even under EXPLAIN.
fn after_pragma(text: &[u8]) -> Option<&[u8]> {
    let mut text = skip_blank(text);
    for word in ["EXPLAIN", "QUERY", "PLAN"] {
        if begins_with(text, &[word]) {
            text = skip_blank(&text[word.len()..]);
        }
    }
    begins_with(text, &["PRAGMA"]).then(|| &text["PRAGMA".len()..])
}

/// Returns whether any statement of a script starts with BEGIN or SAVEPOINT. SQLite cannot tell for a statement that is
/// misspelt, or that follows an error.
pub(crate) fn may_begin_transaction(text: &[u8]) -> bool {
    let mut at_start = true;
    let mut tokens = lexemes(text).filter(|(lexeme, _)| !lexeme.is_blank());
    tokens.any(|(lexeme, span)| {
        std::mem::replace(&mut at_start, lexeme == Lexeme::Other(b';'))
            && begins_with(&text[span], &["BEGIN", "SAVEPOINT"])
    })
}

/// Skips leading whitespace, comments and semicolons.
fn skip_blank(text: &[u8]) -> &[u8] {
    let mut lexemes = lexemes(text);
    let found = lexemes.find(|(lexeme, _)| !lexeme.is_blank() && *lexeme != Lexeme::Other(b';'));
    found.map_or(&[], |(_, span)| &text[span.start..])
}

/// Guesses from the first keyword whether a statement is read-only.
pub(crate) fn is_query(text: &[u8]) -> bool {
    begins_with(
        skip_blank(text),
        &["SELECT", "WITH", "VALUES", "EXPLAIN", "PRAGMA"],
    )
}

/// Returns whether a statement starts with DROP.
pub(crate) fn is_drop(text: &[u8]) -> bool {
    begins_with(skip_blank(text), &["DROP"])
}

/// Returns whether a statement starts with EXPLAIN.
pub(crate) fn is_explain(text: &[u8]) -> bool {
    begins_with(skip_blank(text), &["EXPLAIN"])
}

/// Returns false if the first keyword (PRAGMA, ATTACH, BEGIN, ...) shows that the statement may change connection
/// state.
pub fn leaves_no_trace(text: &[u8]) -> bool {
    let text = skip_blank(text);
    begins_with(text, &["SELECT", "WITH", "VALUES", "EXPLAIN"]) && after_pragma(text).is_none()
}

/// Guesses from the first keyword whether a client is likely to send this SQL again.
pub(crate) fn is_cacheable(text: &[u8]) -> bool {
    begins_with(
        skip_blank(text),
        &["SELECT", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE"],
    )
}

/// Returns a single statement's SQL as SQLite retains it: without the whitespace after its semicolon.
pub(crate) fn cache_key(text: &[u8]) -> &[u8] {
    let text = until_nul(text);
    match text.trim_ascii_end() {
        trimmed @ [.., b';'] => trimmed,
        _ => text,
    }
}

/// Returns true only for a single SELECT, whichever tables it reads.
pub(crate) fn is_one_select(text: &str) -> bool {
    let text = text.trim_end_matches(|c: char| c == ';' || c.is_whitespace());
    begins_with(text.as_bytes(), &["SELECT"]) && !text.contains(';')
}

fn begins_with(text: &[u8], words: &[&str]) -> bool {
    let text = text.trim_ascii_start();
    let is_first = |word: &&str| {
        text.split_at_checked(word.len())
            .is_some_and(|(first, rest)| {
                first.eq_ignore_ascii_case(word.as_bytes())
                    && !rest.first().is_some_and(u8::is_ascii_alphabetic)
            })
    };
    words.iter().any(is_first)
}

/// Returns whether a statement does its work in a single long VM step, which a step budget cannot limit.
pub(crate) fn is_heavy(text: &[u8]) -> bool {
    let text = skip_blank(text);
    if begins_with(text, &["VACUUM", "REINDEX", "ANALYZE", "ALTER"]) {
        return true;
    }
    let has = |word: &&str| has_word(text, word.as_bytes());
    if begins_with(text, &["CREATE"]) {
        return ["INDEX", "SELECT"].iter().any(has);
    }
    let heavy = [
        "integrity_check",
        "quick_check",
        "foreign_key_check",
        "optimize",
        "incremental_vacuum",
    ];
    begins_with(text, &["PRAGMA"]) && heavy.iter().any(has)
}

/// Searches for a word, ignoring case. Only the first 64 KiB are searched, since an INSERT can contain huge values.
fn has_word(text: &[u8], word: &[u8]) -> bool {
    let text = &text[..text.len().min(64 * 1024)];
    text.windows(word.len())
        .any(|w| w.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn until_nul_stops_at_first_nul() {
        assert_eq!(until_nul(b"ab\0c"), b"ab");
        assert_eq!(until_nul(b"ab"), b"ab");
    }

    #[test]
    fn sql_text_borrows_from_request() {
        let body = Bytes::from_static(b"01234567SELECT 1\0\0\0\0");
        let sql = &body[8..16];
        let text = SqlText::within(&body, sql);
        assert_eq!(text.rest(0), b"SELECT 1\0");
        assert_eq!(text.rest(0).as_ptr(), sql.as_ptr());
        assert_eq!(text.rest(7), b"1\0");
        assert_eq!(text.rest(10), b"");
        assert_eq!((text.left(2), text.left(99)), (7, 0));
        // SQL that lies outside the body, or is not NUL-terminated, is copied.
        for sql in [&b"SELECT 2"[..], &body[0..8], b""] {
            assert_eq!(SqlText::within(&body, sql).rest(0), [sql, b"\0"].concat());
        }
    }

    #[test]
    fn blank_sql_is_detected() {
        for text in [
            &b""[..],
            b" ;\n;\t",
            b" ;\0SELECT 1",
            b"-- SELECT 1",
            b"-- a\n\xef\xbb\xbf/* b; */ /**/;",
            b"/* open * /",
            b"-- a\0\nSELECT 1",
        ] {
            assert!(is_blank(text), "{}", text.escape_ascii());
        }
        for text in [&b"-- a\n-"[..], b"- - a", b"/* a */ /", b"/*", b"; x"] {
            assert!(!is_blank(text), "{}", text.escape_ascii());
        }
    }

    #[test]
    fn pragma_with_tail_is_detected() {
        for text in [
            &b"PRAGMA foreign_keys = OFF; SELECT 1"[..],
            b"; /* a */ pragma foreign_keys=0;;x",
            b"EXPLAIN QUERY PLAN PRAGMA a -- ;\n; PRAGMA b",
            b"explain/**/pragma a; b",
        ] {
            assert!(is_pragma_with_tail(text), "{}", text.escape_ascii());
        }
        for text in [
            &b"PRAGMA foreign_keys = OFF"[..],
            b"PRAGMA a = 'b;c''d;e'; -- f\0g",
            b"PRAGMA \"a;b\".[c;d](`e;f`) /* ; g */;",
            b"PRAGMA a = 'b; c",
            b"PRAGMA a\0; b",
            b"SELECT 1; PRAGMA a",
            b"PRAGMATIC; a",
        ] {
            assert!(!is_pragma_with_tail(text), "{}", text.escape_ascii());
        }
        assert!(leaves_no_trace(
            b"EXPLAIN SELECT * FROM pragma_table_info('t')"
        ));
        assert!(!leaves_no_trace(b"EXPLAIN PRAGMA case_sensitive_like = ON"));
    }

    #[test]
    fn heavy_statements_are_detected() {
        assert!(is_heavy(b"-- nightly\n vacuum"));
        assert!(is_heavy(b"pragma Integrity_check"));
        assert!(is_heavy(b"create unique index i on t(a)"));
        assert!(!is_heavy(b"pragma user_version"));
        assert!(!is_heavy(b"create table t(a)"));
    }

    #[test]
    fn queries_are_detected_by_first_keyword() {
        assert!(is_query(b"\n /* a */ select 1"));
        assert!(is_query(b"WITH a AS (SELECT 1) SELECT * FROM a"));
        assert!(!is_query(b"INSERT INTO t SELECT 1"));
        assert!(!is_query(b"BEGIN"));
    }
}
