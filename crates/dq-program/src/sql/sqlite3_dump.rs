//! Adapts the dumps of recent `sqlite3` shells, which make the schema writable to restore AUTOINCREMENT counters. Nodes
//! refuse that, and the counters do not need it.

use super::classify::{starts, switch};

/// Returns the statements to run in place of this one, if it needs a substitute.
pub(crate) fn substitute(sql: &str) -> Option<&'static [&'static str]> {
    // A statement that does write to the schema still fails.
    if switch(sql, "writable_schema") == Some(true) {
        return Some(&[]);
    }
    // SQLite creates this table on first use, and keeps it.
    let head = ["CREATE", "TABLE", "IF", "NOT", "EXISTS", "sqlite_sequence"];
    starts(sql, &head).then_some(&[
        "CREATE TABLE \"dq-first\"(id INTEGER PRIMARY KEY AUTOINCREMENT);",
        "DROP TABLE \"dq-first\";",
    ])
}
