//! Hints for errors whose cause SQLite's message does not reveal.

use super::classify::{is_named, switch, tokens};
use super::splitter::{begins_with, words};

/// Characters that word processors and web pages substitute for spaces and quotes. SQLite treats them as letters.
const TYPOGRAPHIC: [(char, &str); 5] = [
    ('\u{a0}', "a no-break space"),
    ('\u{2018}', "a typographic quote"),
    ('\u{2019}', "a typographic quote"),
    ('\u{201c}', "a typographic quote"),
    ('\u{201d}', "a typographic quote"),
];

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
    let is_there = |(sign, _): &(char, &str)| words(sql).any(|word| word.contains(*sign));
    let (sign, name) = TYPOGRAPHIC.into_iter().find(is_there)?;
    let code = u32::from(sign);
    Some(format!(
        "it has {name} (U+{code:04X}): replace it with a plain one"
    ))
}
