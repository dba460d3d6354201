//! Formats names and values as SQL.

use std::borrow::Cow;

use data_encoding::HEXUPPER;
pub(crate) use dq_backup::internals::sqlite_file::{literal, quoted};
use dq_client::ValueRef;
use memchr::memchr2;

use super::format::{enclosed, plain};

/// SQLite's keywords, which have to be quoted as names.
const KEYWORDS: &str = " ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN \
    BETWEEN BY CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE \
    CURRENT_TIME CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DESC DETACH DISTINCT DO DROP EACH ELSE END \
    ESCAPE EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL GENERATED GLOB GROUP \
    GROUPS HAVING IF IGNORE IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO IS ISNULL JOIN KEY \
    LAST LEFT LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL NULLS OF OFFSET ON OR ORDER OTHERS OUTER \
    OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX RELEASE RENAME \
    REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN TIES TO TRANSACTION \
    TRIGGER UNBOUNDED UNION UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT ";

/// Returns a name as an SQL identifier, in quotes only if it needs them.
pub(crate) fn name(name: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_plain = name.chars().all(is_word) && !name.starts_with(|c: char| c.is_ascii_digit());
    let is_keyword = KEYWORDS.contains(&format!(" {} ", name.to_ascii_uppercase()));
    if is_plain && !name.is_empty() && !is_keyword {
        return name.to_owned();
    }
    quoted(name)
}

/// Returns a value as an SQL literal.
pub(crate) fn value<'v>(value: &ValueRef<'v>) -> Cow<'v, [u8]> {
    let text = match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Float(x) if x.is_infinite() => {
            (if *x > 0.0 { "1e999" } else { "-1e999" }).to_owned()
        }
        // The shortest form that round-trips. SQLite treats negative zero as zero.
        ValueRef::Float(x) => format!("{:?}", x + 0.0),
        ValueRef::Blob(bytes) => blob(bytes),
        ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) => return enclosed(bytes, b'\'').into(),
        value => return plain(value),
    };
    text.into_bytes().into()
}

fn blob(bytes: &[u8]) -> String {
    format!("X'{}'", HEXUPPER.encode(bytes))
}

/// Returns an expression for a text with these bytes.
pub(crate) fn cast_to_text(bytes: &[u8]) -> Vec<u8> {
    format!("CAST({} AS TEXT)", blob(bytes)).into()
}

/// Returns whether a text can stand between quotes as it is.
pub(crate) fn is_portable(text: &[u8]) -> bool {
    memchr2(b'\r', 0, text).is_none() && std::str::from_utf8(text).is_ok()
}

/// Rewrites a text literal so that it survives editors and other programs: `sqlite3` drops a carriage return at the end
/// of a line, and bytes that are not UTF-8 would corrupt the file's encoding.
pub(crate) fn portable(literal: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    let is_text = literal.first() == Some(&b'\'');
    if !is_text || is_portable(&literal) {
        return literal;
    }
    let Ok(text) = std::str::from_utf8(&literal) else {
        let inner = &literal[1..literal.len().max(2) - 1];
        let mut bytes = Vec::with_capacity(inner.len());
        let mut quoted = false;
        for &byte in inner {
            // A doubled quote stands for one.
            quoted = byte == b'\'' && !quoted;
            if !quoted {
                bytes.push(byte);
            }
        }
        return cast_to_text(&bytes).into();
    };
    let free = |sign: &String| !text.contains(sign.as_str());
    let signs =
        std::iter::once("\\r".to_owned()).chain((0..).map(|number| format!("\\r{number};")));
    let sign = signs.into_iter().find(free).unwrap_or_default();
    let text = text.replace('\r', &sign);
    Cow::Owned(format!("replace({text},'{sign}',char(13))").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_if_they_need_it() {
        for (given, want) in [
            ("a_1", "a_1"),
            ("1a", "\"1a\""),
            ("a b", "\"a b\""),
            ("Order", "\"Order\""),
            ("", "\"\""),
        ] {
            assert_eq!(name(given), want);
        }
    }

    #[test]
    fn text_literals_are_portable() {
        let text = |bytes: &[u8]| {
            let literal = portable(value(&ValueRef::Text(bytes)));
            String::from_utf8(literal.into_owned()).expect("all of it is text")
        };
        assert_eq!(text(b"it's\n"), "'it''s\n'");
        assert_eq!(text(b"a\r\nb"), "replace('a\\r\nb','\\r',char(13))");
        assert_eq!(text(b"\\r\r"), "replace('\\r\\r0;','\\r0;',char(13))");
        assert_eq!(text(b"'\xE4"), "CAST(X'27E4' AS TEXT)");
        assert_eq!(portable(value(&ValueRef::Blob(b"\r"))), &b"X'0D'"[..]);
    }
}
