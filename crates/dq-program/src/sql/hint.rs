//! Hints for errors whose cause SQLite's message does not reveal.

use super::classify::{is_named, switch, tokens};
use super::splitter::{begins_with, words};

/// The hint for a statement that [writes to the schema](writes_schema).
const WRITES_SCHEMA: &str = "a dump that writes to the schema needs a database of its own: load it with `dq-server import --database NEW FILE`";

/// Returns whether a statement is one of those with which `sqlite3` dumps a virtual table.
pub(crate) fn writes_schema(sql: &str) -> bool {
    let is_schema = |name| is_named(name, "sqlite_schema") || is_named(name, "sqlite_master");
    let mut target = tokens(sql).skip_while(|it| !is_named(it, "INTO")).skip(1);
    switch(sql, "writable_schema") == Some(true)
        || begins_with(sql, &["INSERT"])
            && target
                .find(|it| !is_named(it, "main") && *it != ".")
                .is_some_and(is_schema)
}

/// Returns the likely cause of a statement's failure, and what to do about it.
pub(crate) fn of(sql: &str) -> Option<String> {
    if writes_schema(sql) {
        return Some(WRITES_SCHEMA.to_owned());
    }
    // SQLite takes it for a letter, and in its message it looks like a space.
    let has_it = words(sql).any(|word| word.contains('\u{a0}'));
    has_it.then(|| "it has a no-break space (U+00A0): replace it with a plain one".to_owned())
}
