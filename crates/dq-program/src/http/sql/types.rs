//! Declared column types, and the JSON form of dates.
//!
//! rqlite's clients convert values by these types: a column declared `DATETIME` becomes a time in Go and Python.

use dq_client::{Result, Session};
use dq_server::Reader;
use jiff::{Timestamp, civil::DateTime};

/// The function comes from `dq-vfs`, so C dqlite lacks it. Reading a table makes SQLite load the newest schema.
const ASK: &str = "SELECT dq_declared_types(?), (SELECT 1 FROM sqlite_schema)";

/// Numbers above this are milliseconds, not seconds.
const SECONDS_MAX: i64 = 1_000_000_000_000;

/// Returns the declared types of a statement's columns in lower case, with empty strings for expressions, or nothing if
/// they are unknown. This is for results that come without types: those of C dqlite, and of watches.
pub(super) fn of_session(session: &mut Session, sql: &str) -> Vec<String> {
    parse(session.query_one(ASK, (sql.trim(),))).unwrap_or_default()
}

/// As [`of_session`], on a node's own data.
pub(super) fn of_reader(reader: &Reader, sql: &str) -> Vec<String> {
    parse(reader.query_one(ASK, (sql.trim(),))).unwrap_or_default()
}

fn parse(response: Result<(Option<Vec<u8>>, Option<i64>)>) -> Option<Vec<String>> {
    let (types, _) = response.ok()?;
    let types = String::from_utf8_lossy(&types?).to_lowercase();
    let types = types.strip_suffix('\0')?;
    Some(types.split('\0').map(str::to_owned).collect())
}

/// Returns whether rqlite treats a column's values as text, even those stored as blobs.
pub(super) fn is_text(declared: &str) -> bool {
    const BEGIN: [&str; 6] = [
        "varchar",
        "varying character",
        "nchar",
        "native character",
        "nvarchar",
        "clob",
    ];
    matches!(declared, "text" | "json") || BEGIN.iter().any(|begin| declared.starts_with(begin))
}

/// Formats a date stored as text in RFC 3339, as in `2026-01-02T03:04:05Z`. Other text is returned unchanged.
pub(super) fn date(text: &str) -> String {
    if text.parse::<Timestamp>().is_ok() {
        return text.replacen(' ', "T", 1);
    }
    match text.parse::<DateTime>() {
        Ok(date) => format!("{date}Z"),
        Err(_) => text.to_owned(),
    }
}

/// Formats a date stored as seconds or milliseconds since 1970, or returns `None` if it is out of range.
pub(super) fn unix_time(number: i64) -> Option<String> {
    let time = if number.unsigned_abs() > SECONDS_MAX.unsigned_abs() {
        Timestamp::from_millisecond(number)
    } else {
        Timestamp::from_second(number)
    };
    Some(time.ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_use_rfc3339() {
        for (stored, wanted) in [
            ("2026-01-02 03:04:05", "2026-01-02T03:04:05Z"),
            ("2026-01-02T03:04:05Z", "2026-01-02T03:04:05Z"),
            ("2026-01-02 03:04:05.120", "2026-01-02T03:04:05.12Z"),
            ("2026-01-02 03:04", "2026-01-02T03:04:00Z"),
            ("2026-01-02", "2026-01-02T00:00:00Z"),
            ("2026-01-02 03:04:05+02:00", "2026-01-02T03:04:05+02:00"),
            ("2026-02-30", "2026-02-30"),
            ("soon", "soon"),
            ("", ""),
        ] {
            assert_eq!(date(stored), wanted);
        }
    }

    #[test]
    fn numbers_are_seconds_or_milliseconds() {
        for (stored, wanted) in [
            (0, Some("1970-01-01T00:00:00Z")),
            (-1, Some("1969-12-31T23:59:59Z")),
            (1_767_323_045, Some("2026-01-02T03:04:05Z")),
            (1_767_323_045_120, Some("2026-01-02T03:04:05.12Z")),
            (i64::MIN, None),
        ] {
            assert_eq!(unix_time(stored).as_deref(), wanted, "{stored}");
        }
    }
}
