//! What these tests do with a cluster and its connections.

use std::path::PathBuf;

use dq_blackbox::metrics;
use rusqlite::Connection;

pub(crate) use crate::common::{Cluster, TIMEOUT};

pub(crate) const GROUP_COMMIT: &str = "&dq_group_commit=1";

impl Cluster {
    pub(crate) fn directory(&self, index: usize) -> PathBuf {
        self.node(index).meter().directory().to_owned()
    }

    /// Returns how many requests of this type the first node has received.
    pub(crate) fn requests(&self, kind: &str) -> u64 {
        let samples = metrics::parse(&self.node(0).metrics().unwrap().to_string());
        let name = format!(r#"dq_requests_total{{type="{kind}"}}"#);
        samples.get(&name).map_or(0, |count| *count as u64)
    }
}

#[track_caller]
pub(crate) fn run(db: &Connection, sql: &str) {
    if let Err(error) = script(db, sql) {
        panic!("{sql}: {error:?}: {}", reason(db));
    }
}

/// Runs statements, and discards their rows.
pub(crate) fn script(db: &Connection, sql: &str) -> rusqlite::Result<()> {
    for sql in sql.split(';') {
        let mut statement = db.prepare(sql)?;
        let mut rows = statement.raw_query();
        while rows.next()?.is_some() {}
    }
    Ok(())
}

#[track_caller]
pub(crate) fn number(db: &Connection, sql: &str) -> i64 {
    db.query_row(sql, (), |row| row.get(0)).expect(sql)
}

/// Returns the extended result code of a failure, or 0.
pub(crate) fn code<T>(result: rusqlite::Result<T>) -> i32 {
    result.map_or_else(
        |error| error.sqlite_error().unwrap().extended_code.get(),
        |_| 0,
    )
}

pub(crate) fn reason(db: &Connection) -> String {
    let reason = db.query_row("PRAGMA dq_error", (), |row| row.get(0));
    reason.unwrap_or_default()
}

#[track_caller]
pub(crate) fn assert_intact(db: &Connection) {
    let verdict = db.query_row("PRAGMA integrity_check", (), |row| row.get::<_, String>(0));
    assert_eq!(verdict.unwrap(), "ok");
}
