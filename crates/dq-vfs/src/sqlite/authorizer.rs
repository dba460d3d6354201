//! The authorizer callback, which restricts statements as SQLite prepares them. Denied statements fail with SQLITE_AUTH
//! (23), as in dqlite 1.18.6 (`src/vfs.c`).

use std::ffi::{c_char, c_int, c_void};

use libsqlite3_sys as sqlite;

use super::stmt::string;
use crate::connection::shared::Shared;
use crate::{PAGE_SIZE, Version};

/// The beginning of the names of the triggers with which a node stands in for a unique index that has duplicates.
pub const DUPLICATES_TRIGGER: &str = "dq_duplicates_";

/// PRAGMAs that are always refused.
const REFUSED: [&[u8]; 4] = [
    b"wal_checkpoint",
    b"busy_timeout",
    b"read_uncommitted",
    b"locking_mode",
];
/// PRAGMAs that are refused with any argument. `schema_version` would make other connections read with a
/// wrong schema, and the directories apply to the whole process; C dqlite allows them.
const REFUSED_WITH_ARGUMENT: [&[u8]; 7] = [
    b"journal_mode",
    b"page_size",
    b"wal_autocheckpoint",
    b"synchronous",
    b"schema_version",
    b"temp_store_directory",
    b"data_store_directory",
];

/// The values of `PRAGMA writable_schema` that do not turn it on. With a writable schema, a client could make its
/// database unreadable, or make SQLite interpret arbitrary bytes as a table. C dqlite allows it.
const WRITABLE_SCHEMA_OFF: [&[u8]; 5] = [b"off", b"0", b"false", b"no", b"reset"];

/// The largest page cache that a client may configure, in bytes. Temporary tables and sorts fill the cache before they
/// spill to files.
const CACHE_MAX: u64 = 64 << 20;

/// # Safety
/// SQLite calls this with the connection's `Shared` and strings or nulls.
pub(super) unsafe extern "C" fn authorize(
    shared: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    database: *const c_char,
    trigger: *const c_char,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (first, argument, database) = unsafe { (string(first), string(second), string(database)) };
    // SAFETY: `Shared` outlives the connection.
    let shared = unsafe { &*shared.cast::<Shared>() };
    if shared.is_internal.get() {
        return sqlite::SQLITE_OK;
    }
    (shared.effects).record(action, [first, argument], database, !trigger.is_null());
    // SAFETY: guaranteed by the caller.
    if unsafe { string(trigger) }.is_some_and(|it| it.starts_with(DUPLICATES_TRIGGER.as_bytes())) {
        shared.has_met_duplicates_trigger.set(true);
    }
    if action == sqlite::SQLITE_PRAGMA
        && let Some(pragma) = first
        && (is_ignored(pragma, argument) || sets_encoding_too_late(shared, pragma, argument))
    {
        return sqlite::SQLITE_IGNORE;
    }
    // Also reached through `pragma_page_count` and views of it, which prepare the PRAGMA each time they are read.
    let is_size = |name: &[u8]| {
        name.eq_ignore_ascii_case(b"page_count") || name.eq_ignore_ascii_case(b"freelist_count")
    };
    if action == sqlite::SQLITE_PRAGMA && first.is_some_and(is_size) {
        shared.reads.note_all();
    }
    let allowed = match action {
        sqlite::SQLITE_ATTACH => may_attach(shared, first),
        sqlite::SQLITE_PRAGMA
            if shared.allows_writable_schema.get() && first == Some(b"writable_schema") =>
        {
            true
        }
        sqlite::SQLITE_PRAGMA => may_run_pragma(first.unwrap_or_default(), argument),
        sqlite::SQLITE_FUNCTION => may_call(argument),
        _ => true,
    };
    if allowed {
        sqlite::SQLITE_OK
    } else {
        sqlite::SQLITE_DENY
    }
}

/// Confines untrusted SQL to a [scratch file](crate::Db::open_scratch_file).
///
/// # Safety
/// SQLite calls this with strings or nulls.
pub(super) unsafe extern "C" fn confine(
    _data: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    _database: *const c_char,
    _trigger: *const c_char,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (first, argument) = unsafe { (string(first), string(second)) };
    let name = first.unwrap_or_default();
    let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
    match action {
        sqlite::SQLITE_ATTACH if !first.is_some_and(<[u8]>::is_empty) => sqlite::SQLITE_DENY,
        sqlite::SQLITE_FUNCTION if !may_call(argument) => sqlite::SQLITE_DENY,
        sqlite::SQLITE_PRAGMA if is(b"writable_schema") => sqlite::SQLITE_OK,
        // Scripts for `sqlite3` often tune their file, which has no bearing on its content.
        sqlite::SQLITE_PRAGMA
            if is(b"max_page_count")
                || is_ignored(name, argument)
                || !may_run_pragma(name, argument) =>
        {
            sqlite::SQLITE_IGNORE
        }
        _ => sqlite::SQLITE_OK,
    }
}

/// `fts3_tokenizer` calls functions at an address in its argument: any client could make the server
/// execute arbitrary code. C dqlite does not refuse it.
fn may_call(function: Option<&[u8]>) -> bool {
    !function.is_some_and(|name| name.eq_ignore_ascii_case(b"fts3_tokenizer"))
}

/// Only private temporary databases may be attached, which have no name. A computed name is not known
/// here. Opening any but an empty one fails later, provided that the name cannot select another VFS.
fn may_attach(shared: &Shared, name: Option<&[u8]>) -> bool {
    shared.has_attached.set(true);
    name.map_or(shared.allow_computed_attach, <[u8]>::is_empty)
}

/// Returns whether a PRAGMA is silently ignored, because it would bypass the memory limit for [temporary
/// files](crate::connection::temp) or affect the whole process. These are not denied: applications set them for tuning
/// and work without them.
fn is_ignored(pragma: &[u8], argument: Option<&[u8]>) -> bool {
    let Some(argument) = argument else {
        return false;
    };
    let is = |name: &[u8]| pragma.eq_ignore_ascii_case(name);
    // Sorter threads run outside any connection, so their files would have no limit.
    is(b"temp_store")
        || is(b"threads")
        || is(b"soft_heap_limit")
        || is(b"hard_heap_limit")
        || (is(b"cache_size") || is(b"default_cache_size")) && cache_bytes(argument) > CACHE_MAX
}

/// Returns whether a PRAGMA sets the encoding of a database that already has one, which should have no effect.
///
/// SQLite obeys it if the schema is loaded and has no tables left, and then writes text that contradicts the header, so that
/// no other connection can read it. Here the schema is always loaded before a client's first statement.
fn sets_encoding_too_late(shared: &Shared, pragma: &[u8], argument: Option<&[u8]>) -> bool {
    pragma.eq_ignore_ascii_case(b"encoding")
        && argument.is_some()
        && (shared.connection.borrow().main()).is_some_and(Version::is_encoding_fixed)
}

/// Converts a `cache_size` argument to bytes. Positive values are pages and negative values are KiB.
fn cache_bytes(argument: &[u8]) -> u64 {
    let number = str::from_utf8(argument).ok();
    match number.and_then(|number| number.parse::<i64>().ok()) {
        Some(pages @ 0..) => pages.unsigned_abs().saturating_mul(PAGE_SIZE as u64),
        Some(kib) => kib.unsigned_abs().saturating_mul(1024),
        // SQLite also accepts other forms, such as 0x7fffffff. Assume the worst.
        None => u64::MAX,
    }
}

fn may_run_pragma(name: &[u8], argument: Option<&[u8]>) -> bool {
    let is_in = |list: &[&[u8]], name: &[u8]| list.iter().any(|one| name.eq_ignore_ascii_case(one));
    if is_in(&REFUSED, name) {
        return false;
    }
    let Some(argument) = argument else {
        return true;
    };
    if name.eq_ignore_ascii_case(b"writable_schema") {
        return is_in(&WRITABLE_SCHEMA_OFF, argument);
    }
    !is_in(&REFUSED_WITH_ARGUMENT, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fts3_tokenizer_is_denied() {
        assert!(!may_call(Some(b"FTS3_tokenizer")));
        assert!(may_call(Some(b"abs")));
        assert!(may_call(None));
    }

    #[test]
    fn denied_pragmas_match_in_any_case() {
        for name in [
            b"wal_checkpoint".as_slice(),
            b"LOCKING_MODE",
            b"Busy_Timeout",
        ] {
            assert!(!may_run_pragma(name, None));
            assert!(!may_run_pragma(name, Some(b"1")));
        }
    }

    #[test]
    fn node_settings_are_read_only() {
        for name in [b"journal_mode".as_slice(), b"PAGE_SIZE", b"synchronous"] {
            assert!(may_run_pragma(name, None));
            assert!(!may_run_pragma(name, Some(b"1")));
        }
    }

    #[test]
    fn memory_settings_are_ignored() {
        for (pragma, argument, ignored) in [
            ("Temp_Store", "memory", true),
            ("threads", "4", true),
            ("cache_size", "-65536", false),
            ("cache_size", "-65537", true),
            ("cache_size", "16384", false),
            ("cache_size", "16385", true),
            ("default_cache_size", "-9223372036854775808", true),
            ("cache_size", "0x7fffffff", true),
            ("cache_spill", "1000000", false),
        ] {
            let found = is_ignored(pragma.as_bytes(), Some(argument.as_bytes()));
            assert_eq!(found, ignored, "{pragma} = {argument}");
            assert!(!is_ignored(pragma.as_bytes(), None));
        }
    }

    #[test]
    fn other_pragmas_are_allowed() {
        for name in [
            b"user_version".as_slice(),
            b"integrity_check",
            b"",
            b"journal_mod",
        ] {
            assert!(may_run_pragma(name, Some(b"1")));
        }
    }

    #[test]
    fn writable_schema_can_only_be_turned_off() {
        for argument in [b"ON".as_slice(), b"1", b"yes", b"true", b"2", b""] {
            assert!(!may_run_pragma(b"Writable_Schema", Some(argument)));
        }
        for argument in [b"OFF".as_slice(), b"0", b"no", b"false", b"RESET"] {
            assert!(may_run_pragma(b"writable_schema", Some(argument)));
        }
        assert!(may_run_pragma(b"writable_schema", None));
        assert!(!may_run_pragma(b"schema_version", Some(b"7")));
    }
}
