//! The state that statements have left on a connection of the shell or the proxy. After a reconnect it is restored, or
//! else the client cannot continue, since its statements would mean something else.
//!
//! A statement's keywords only say when to check. The values, and whether temporary objects exist, come from SQLite,
//! unless the connection ends before it can answer.
//!
//! The next connection gets the value of `last_insert_rowid()`, or is told that it is lost. Those of `changes()` and
//! `total_changes()` are always lost. A statement whose text asks for a lost value is rejected, since C dqlite cannot be told.

use std::collections::BTreeMap;
use std::time::Duration;

use dq_client::Session;

use crate::sql::classify::{StatementKind, calls, is_named, pragma, starts, tokens};
use crate::sql::run_ignoring_rows;
use crate::sql::splitter::{begins_with, is_in, statements};

/// After this long without a request, a session gets a harmless one before it is used. If its leader has gone meanwhile,
/// that ends the session, where a write could fail with an unknown outcome.
pub(crate) const CHECK_AFTER: Duration = Duration::from_secs(1);

/// Settings of a connection that can be read, and set again to the same value.
const RESTORABLE: [&str; 24] = [
    "analysis_limit",
    "automatic_index",
    "cache_size",
    "cache_spill",
    "case_sensitive_like",
    "cell_size_check",
    "checkpoint_fullfsync",
    "count_changes",
    "empty_result_callbacks",
    "foreign_keys",
    "full_column_names",
    "fullfsync",
    "ignore_check_constraints",
    "journal_size_limit",
    "legacy_alter_table",
    "mmap_size",
    "query_only",
    "recursive_triggers",
    "reverse_unordered_selects",
    "secure_delete",
    "short_column_names",
    "temp_store",
    "threads",
    "trusted_schema",
];

/// Those of them that change nothing on a node, so that a session goes on even if their values cannot be read.
const WITHOUT_EFFECT: [&str; 3] = ["checkpoint_fullfsync", "fullfsync", "journal_size_limit"];

/// The setting that limits later statements, and cannot be restored. Any other PRAGMA is refused or ignored, is stored in
/// the database, or ends with its transaction.
const UNRESTORABLE: &str = "max_page_count";

/// The functions whose values end with a connection.
const COUNTERS: [&str; 3] = ["last_insert_rowid", "changes", TOTAL_CHANGES];

/// The one whose value no statement replaces.
pub(crate) const TOTAL_CHANGES: &str = "total_changes";

const COUNT_OBJECTS: &str = "SELECT (SELECT count(*) FROM sqlite_temp_master) + \
    (SELECT count(*) FROM pragma_database_list WHERE name NOT IN ('main', 'temp'))";

/// For use inside a transaction, in which [`COUNT_OBJECTS`] would take the snapshot early, and so fail a later write.
const COUNT_TEMPORARY: &str = "SELECT count(*) FROM sqlite_temp_master";

/// The statements after which the last temporary object may be gone for good.
const REMOVES_OBJECTS: [&str; 6] = ["COMMIT", "DETACH", "DROP", "END", "RELEASE", "ROLLBACK"];

/// The state of a client's connection.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    values: BTreeMap<String, String>,
    /// The PRAGMAs whose connection ended before their values could be read. The next connection runs them again.
    unread: Vec<String>,
    /// A setting that cannot be restored.
    unrestorable: Option<String>,
    /// There are temporary objects or attached databases.
    has_objects: bool,
    /// The same, at the last call of [`Settings::commit_objects`].
    has_committed_objects: bool,
    /// Whether a statement on this connection may have set each of the [`COUNTERS`].
    counters: [bool; 3],
    /// The same for an earlier connection, until a statement on this one replaces the value. None replaces the total.
    lost_counters: [bool; 3],
    /// The value of `last_insert_rowid()`, if the last statement that may have set it has reported it.
    row_id: Option<i64>,
    /// Whether it has ever been other than 0.
    has_had_row_id: bool,
}

impl Settings {
    /// Takes note of a statement that has succeeded on this session.
    pub(crate) fn observe(&mut self, session: &mut Session, sql: &str, in_transaction: bool) {
        if let Some((name, Some(_))) = pragma(sql) {
            match is_in(&RESTORABLE, &name).then(|| read(session, &name)) {
                Some(Ok(value)) => drop(self.values.insert(name, value)),
                // SQLite has ignored it.
                Some(Err(_)) if in_transaction && name == "foreign_keys" => {}
                Some(Err(_)) if session.is_closed() => self.unread.push(sql.to_owned()),
                Some(Err(_)) if is_in(&WITHOUT_EFFECT, &name) => {}
                None if name != UNRESTORABLE => {}
                _ => self.unrestorable = Some(name),
            }
        } else if begins_with(sql, &["CREATE", "ATTACH"])
            || self.has_objects && !in_transaction && begins_with(sql, &REMOVES_OBJECTS)
        {
            let (query, has_others) = if in_transaction {
                // A rollback may bring back what was dropped.
                let has_others = self.has_objects || begins_with(sql, &["ATTACH"]);
                (COUNT_TEMPORARY, has_others)
            } else {
                (COUNT_OBJECTS, false)
            };
            self.has_objects = match session.query_one::<i64>(query, ()) {
                Ok(count) => count > 0 || has_others,
                Err(_) => self.has_objects || creates_outside_main(sql),
            };
        } else {
            self.observe_change(sql);
        }
    }

    /// As [`Settings::observe`], for a statement that may or may not have run, such as one of a script that has failed.
    pub(crate) fn observe_possible(&mut self, session: &mut Session, sql: &str) {
        if let Some((name, Some(_))) = pragma(sql) {
            match is_in(&RESTORABLE, &name).then(|| read(session, &name)) {
                Some(Ok(value)) => drop(self.values.insert(name, value)),
                Some(Err(_)) if is_in(&WITHOUT_EFFECT, &name) => {}
                None if name != UNRESTORABLE => {}
                _ => self.unrestorable = Some(name),
            }
        } else {
            let lost = self.lost_counters;
            self.observe(session, sql, true);
            self.lost_counters = lost;
        }
    }

    /// As [`Settings::observe`], for a statement that is not DDL or a PRAGMA.
    pub(crate) fn observe_change(&mut self, sql: &str) {
        let (inserts, changes) = sets_counters(sql);
        // A WITH clause may belong to any of them.
        let may_change =
            begins_with(sql, &["WITH"]) && StatementKind::of(sql) != StatementKind::Query;
        self.row_id.take_if(|_| inserts || may_change);
        for (at, is_set) in [inserts, changes, changes].into_iter().enumerate() {
            self.counters[at] |= is_set || may_change;
        }
        self.lost_counters[1] &= !changes;
    }

    /// Takes note of the row id in the RESULT of the script that was observed last.
    pub(crate) fn observe_row_id(&mut self, id: i64) {
        // A connection reports 0 for a value that it has not been given.
        if id != 0 || !self.lost_counters[0] {
            self.row_id = Some(id);
        }
        self.has_had_row_id |= id != 0;
    }

    /// Asks for an unknown `last_insert_rowid()` that may still be 0. A new connection has that value too, so it must not count as lost.
    pub(crate) fn ask_for_first_row_id(&mut self, session: &mut Session) {
        let is_due = self.counters[0]
            && !self.lost_counters[0]
            && self.row_id.is_none()
            && !self.has_had_row_id;
        // Without an answer, it stays unknown.
        if is_due && let Ok(id) = session.query_one("SELECT last_insert_rowid()", ()) {
            self.observe_row_id(id);
        }
    }

    /// Records that the temporary objects so far may outlast a rollback.
    pub(crate) fn commit_objects(&mut self) {
        self.has_committed_objects = self.has_objects;
    }

    /// Forgets the temporary objects of a transaction that has been rolled back.
    pub(crate) fn roll_back_objects(&mut self) {
        self.has_objects &= self.has_committed_objects;
    }

    /// Returns whether a new connection would behave the same.
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.unread.is_empty() && self.unrestorable().is_none()
    }

    /// Returns what a new connection could not have, if there is such a thing.
    pub(crate) fn unrestorable(&self) -> Option<String> {
        match &self.unrestorable {
            Some(name) => Some(format!("PRAGMA {name}")),
            None => (self.has_objects).then(|| "temporary tables or attached databases".to_owned()),
        }
    }

    /// Lets `total_changes()` count from the start of the current connection, once the client has been told of its loss.
    pub(crate) fn restart_total(&mut self) {
        self.lost_counters[2] = false;
    }

    /// Gives a new connection the settings of the last one.
    pub(crate) fn restore(&mut self, session: &mut Session) -> dq_client::Result<()> {
        for (lost, counter) in self.lost_counters.iter_mut().zip(&mut self.counters) {
            *lost |= std::mem::take(counter);
        }
        if self.lost_counters[0] {
            match session
                .query_one::<Option<i64>>("SELECT dq_set_last_insert_rowid(?)", (self.row_id,))
            {
                Ok(_) if self.row_id.is_some() => {
                    (self.lost_counters[0], self.counters[0]) = (false, true)
                }
                Err(error) if session.is_closed() => return Err(error),
                // C dqlite and earlier releases lack the function.
                _ => {}
            }
        }
        for (name, value) in &self.values {
            // Some return their new value.
            run_ignoring_rows(session, &format!("PRAGMA {name} = {value}"))?;
        }
        let unread = self.unread.clone();
        for sql in &unread {
            run_ignoring_rows(session, sql)?;
        }
        self.unread.clear();
        for sql in &unread {
            self.observe(session, sql, false);
        }
        Ok(())
    }

    /// Reads `changes()` and `total_changes()`, leaving out a value that was lost.
    pub(crate) fn changes(&self, session: &mut Session) -> [Option<i64>; 2] {
        let counts = session.query_one::<(i64, i64)>("SELECT changes(), total_changes()", ());
        let (changes, total) = counts.ok().unzip();
        [(changes, 1), (total, 2)].map(|(count, at)| count.filter(|_| !self.lost_counters[at]))
    }

    /// Like [`Settings::lost_function`], but first asks whether this session has a row id of its own by now. An earlier
    /// INSERT need not have inserted anything.
    pub(crate) fn check_functions(
        &mut self,
        session: &mut Session,
        script: &str,
    ) -> Option<&'static str> {
        self.lost_function(script)?;
        let id = session.query_one("SELECT last_insert_rowid()", ());
        self.lost_counters[0] &= !id.is_ok_and(|id: i64| id != 0);
        self.lost_function(script)
    }

    /// Returns the function that a script calls for a value that was lost with an earlier connection, and that the
    /// script does not set first.
    pub(crate) fn lost_function(&self, script: &str) -> Option<&'static str> {
        let mut lost = self.lost_counters;
        if lost == [false; 3] {
            return None;
        }
        statements(script).find_map(|sql| {
            let called = (0..3).find(|&at| lost[at] && calls(sql, COUNTERS[at]));
            let (inserts, changes) = sets_counters(sql);
            lost = [lost[0] && !inserts, lost[1] && !changes, lost[2]];
            called.map(|at| COUNTERS[at])
        })
    }
}

/// Returns whether a statement changes a setting of its connection.
pub(crate) fn changes_setting(sql: &str) -> bool {
    pragma(sql).is_some_and(|(name, value)| {
        value.is_some() && (is_in(&RESTORABLE, &name) || name == UNRESTORABLE)
    })
}

/// Returns whether a statement sets `last_insert_rowid()`, and whether it sets `changes()`.
fn sets_counters(sql: &str) -> (bool, bool) {
    let inserts = begins_with(sql, &["INSERT", "REPLACE"]);
    (inserts, inserts || begins_with(sql, &["UPDATE", "DELETE"]))
}

/// Reads a setting, in the form that sets it again.
fn read(session: &mut Session, name: &str) -> dq_client::Result<String> {
    let sql = match name {
        // This PRAGMA cannot be queried.
        "case_sensitive_like" => "SELECT 'a' NOT LIKE 'A'".to_owned(),
        _ => format!("PRAGMA {name}"),
    };
    Ok(match (name, session.query_one::<i64>(&sql, ())?) {
        // SQLite would take the number for ON.
        ("secure_delete", 2) => "FAST".to_owned(),
        (_, value) => value.to_string(),
    })
}

/// Returns whether a statement attaches a database or creates a temporary object, on a connection that has neither.
fn creates_outside_main(sql: &str) -> bool {
    let head = tokens(sql).take_while(|token| !is_in(&["(", "AS", "ON"], token));
    let mut pairs = head.zip(tokens(sql).skip(1));
    starts(sql, &["ATTACH"])
        || starts(sql, &["CREATE", "TEMP"])
        || starts(sql, &["CREATE", "TEMPORARY"])
        || pairs.any(|(name, next)| is_named(name, "temp") && next == ".")
}
