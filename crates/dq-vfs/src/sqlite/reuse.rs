//! Connection reuse: tracks what statements have done to a connection, so that it can be pooled and given to another
//! client.

use std::cell::{Cell, OnceCell, RefCell};
use std::ffi::{c_int, c_void};

use libsqlite3_sys as sqlite;

use super::handle::Entered;
use crate::Error;
use crate::connection::shared::Shared;
use crate::functions::Registered;

/// What a statement does, according to the authorizer calls made while SQLite prepared it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Actions {
    /// The statement inserts rows itself, not only through a trigger.
    pub inserts: bool,
    /// It inserts, updates or deletes rows.
    pub changes_rows: bool,
    /// It or one of its triggers writes to the replicated database.
    pub writes_main: bool,
    /// It or one of its triggers writes to a TEMP table, or to an attached temporary database.
    pub writes_temp: bool,
    /// It is DDL.
    pub changes_schema: bool,
    /// It is DDL, ATTACH, DETACH or a PRAGMA with an argument: anything that can change the connection's own state.
    pub configures: bool,
    /// It is BEGIN, COMMIT or ROLLBACK.
    pub controls_transaction: bool,
    /// It is BEGIN.
    pub begins: bool,
    /// It is ROLLBACK.
    pub rolls_back: bool,
    /// It is SAVEPOINT, RELEASE or ROLLBACK TO.
    pub controls_savepoint: bool,
    /// It is ROLLBACK TO.
    pub rolls_back_to: bool,
    /// It is `PRAGMA delete_database`.
    pub deletes_database: bool,
    /// It calls a function that is not built into SQLite's core, and may therefore have any effect.
    pub calls_extension: bool,
    /// It switches foreign keys off, which has no effect inside a transaction.
    pub disables_foreign_keys: bool,
    /// It switches them on.
    pub enables_foreign_keys: bool,
}

/// A table and its schema, such as `main`. Both are in lower case, since SQLite ignores the case of ASCII letters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableName {
    /// The name of the schema.
    pub schema: Vec<u8>,
    /// The name of the table.
    pub name: Vec<u8>,
}

/// The effects that statements have had on a connection.
#[derive(Default)]
pub(crate) struct StatementEffects {
    /// The actions of the statement that is being prepared.
    pub(super) actions: Cell<Actions>,
    /// Set while [`Db::target_table`](crate::Db::target_table) prepares a statement, and then gets its table.
    pub(super) target: RefCell<Option<Option<TableName>>>,
    /// Set once any statement [configures](Actions::configures) the connection.
    is_configured: Cell<bool>,
    /// The value of `sqlite3_total_changes` when the current client took over the connection.
    changes_before: Cell<c_int>,
    /// What extensions had added to the connection when it was opened.
    pub(super) registered: OnceCell<Registered>,
}

impl StatementEffects {
    /// Records an authorizer call.
    pub(super) fn record(
        &self,
        action: c_int,
        details: [Option<&[u8]>; 2],
        database: Option<&[u8]>,
        in_trigger: bool,
    ) {
        let names_target = matches!(
            action,
            sqlite::SQLITE_INSERT | sqlite::SQLITE_DROP_TABLE | sqlite::SQLITE_DROP_TEMP_TABLE
        );
        if names_target
            && !in_trigger
            && let Some(target @ None) = &mut *self.target.borrow_mut()
        {
            *target = database.zip(details[0]).map(|(schema, name)| TableName {
                schema: schema.to_ascii_lowercase(),
                name: name.to_ascii_lowercase(),
            });
        }
        let mut actions = self.actions.get();
        match (action, details) {
            (sqlite::SQLITE_INSERT | sqlite::SQLITE_UPDATE | sqlite::SQLITE_DELETE, _) => {
                actions.changes_rows = true;
                match database {
                    Some(b"main") | None => actions.writes_main = true,
                    Some(_) => actions.writes_temp = true,
                }
                actions.inserts |= action == sqlite::SQLITE_INSERT && !in_trigger;
            }
            (sqlite::SQLITE_TRANSACTION, [operation, _]) => {
                actions.controls_transaction = true;
                actions.begins = operation == Some(b"BEGIN");
                actions.rolls_back = operation == Some(b"ROLLBACK");
            }
            (sqlite::SQLITE_SAVEPOINT, [operation, _]) => {
                actions.controls_savepoint = true;
                actions.rolls_back_to = operation == Some(b"ROLLBACK");
            }
            (sqlite::SQLITE_FUNCTION, [_, name]) => {
                let registered = self.registered.get().zip(name);
                actions.calls_extension |=
                    registered.is_some_and(|(it, name)| it.has_function(name));
            }
            (sqlite::SQLITE_READ, [table, _]) => {
                let registered = self.registered.get().zip(table);
                actions.calls_extension |= registered.is_some_and(|(it, name)| it.has_module(name));
            }
            (sqlite::SQLITE_PRAGMA, [Some(name), None])
                if name.eq_ignore_ascii_case(b"delete_database") =>
            {
                actions.deletes_database = true;
            }
            (sqlite::SQLITE_SELECT | sqlite::SQLITE_RECURSIVE, _)
            | (sqlite::SQLITE_PRAGMA, [_, None]) => {}
            _ => {
                actions.configures = true;
                actions.changes_schema |= matches!(
                    action,
                    sqlite::SQLITE_CREATE_INDEX..=sqlite::SQLITE_CREATE_VIEW
                        | sqlite::SQLITE_DROP_INDEX..=sqlite::SQLITE_DROP_VIEW
                        | sqlite::SQLITE_ALTER_TABLE
                        | sqlite::SQLITE_CREATE_VTABLE
                        | sqlite::SQLITE_DROP_VTABLE
                );
                self.is_configured.set(true);
            }
        }
        if let (sqlite::SQLITE_PRAGMA, [Some(name), Some(value)]) = (action, details)
            && name.eq_ignore_ascii_case(b"foreign_keys")
        {
            actions.enables_foreign_keys = is_true(value);
            actions.disables_foreign_keys = !actions.enables_foreign_keys;
        }
        self.actions.set(actions);
    }
}

/// Returns whether SQLite treats this PRAGMA argument as true.
pub fn is_true(value: &[u8]) -> bool {
    let digits = value.iter().take_while(|byte| byte.is_ascii_digit());
    let words: [&[u8]; 3] = [b"on", b"yes", b"true"];
    digits.copied().any(|digit| digit != b'0')
        || words.iter().any(|word| value.eq_ignore_ascii_case(word))
}

impl Entered<'_> {
    /// See [`Db::is_clean`](crate::Db::is_clean).
    pub(super) fn is_clean(&self) -> bool {
        // SAFETY: the connection is open, and this thread has entered it.
        let autocommit = unsafe { sqlite::sqlite3_get_autocommit(self.db()) != 0 };
        let shared = self.shared();
        autocommit && !shared.effects.is_configured.get() && !shared.is_extended
    }

    /// See [`Db::reset_counters`](crate::Db::reset_counters).
    pub(super) fn reset_counters(&self) -> Result<(), Error> {
        // SAFETY: the connection is open, and this thread has entered it.
        let total = unsafe {
            sqlite::sqlite3_set_last_insert_rowid(self.db(), 0);
            sqlite::sqlite3_total_changes(self.db())
        };
        self.shared().has_lost_row_id.set(false);
        let changes_before = &self.shared().effects.changes_before;
        if changes_before.get() == 0 && total != 0 {
            // SQLite cannot reset these two counters, so we override its functions with ones that subtract an offset.
            let shared = std::ptr::from_ref(self.shared())
                .cast_mut()
                .cast::<c_void>();
            // SAFETY: as above.
            let registered = unsafe { Registered::on(self.db()) }.map_err(Error::from_code)?;
            for (name, call) in [
                (c"changes", changes as Call),
                (c"total_changes", total_changes),
            ] {
                // Do not override a function that the application has registered.
                if registered.has(name, 0) {
                    continue;
                }
                let flags = sqlite::SQLITE_UTF8 | sqlite::SQLITE_INNOCUOUS;
                // SAFETY: as above; SQLite copies the name, and `shared` outlives the connection.
                self.check(unsafe {
                    sqlite::sqlite3_create_function_v2(
                        self.db(),
                        name.as_ptr(),
                        0,
                        flags,
                        shared,
                        Some(call),
                        None,
                        None,
                        None,
                    )
                })?;
            }
        }
        changes_before.set(total);
        Ok(())
    }
}

type Call =
    unsafe extern "C" fn(*mut sqlite::sqlite3_context, c_int, *mut *mut sqlite::sqlite3_value);

/// Returns the number of rows that the connection's current client has changed.
///
/// # Safety
/// `context` belongs to a running function that [`Entered::reset_counters`] has registered.
unsafe fn changes_by_client(context: *mut sqlite::sqlite3_context) -> c_int {
    // SAFETY: guaranteed by the caller: the user data is the connection's `Shared`.
    unsafe {
        let shared = &*sqlite::sqlite3_user_data(context).cast::<Shared>();
        let total = sqlite::sqlite3_total_changes(sqlite::sqlite3_context_db_handle(context));
        total.wrapping_sub(shared.effects.changes_before.get())
    }
}

/// # Safety
/// As for [`changes_by_client`].
unsafe extern "C" fn total_changes(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller.
    unsafe { sqlite::sqlite3_result_int(context, changes_by_client(context)) }
}

/// # Safety
/// As for [`changes_by_client`].
unsafe extern "C" fn changes(
    context: *mut sqlite::sqlite3_context,
    _count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let last = sqlite::sqlite3_changes(sqlite::sqlite3_context_db_handle(context));
        let has_changed = changes_by_client(context) != 0;
        sqlite::sqlite3_result_int(context, if has_changed { last } else { 0 });
    }
}
