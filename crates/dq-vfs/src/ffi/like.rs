//! `LIKE` and `GLOB` with the search of [`crate::pattern`] in place of SQLite's, which takes time by the product of its
//! arguments' lengths and cannot be interrupted.
//!
//! SQLite uses an index for `LIKE 'abc%'` only if the function's definition has a flag that its interface cannot set. So
//! this module writes to the definitions of its own functions, whose layout is private to SQLite: see
//! [`super::bounded`] for the versions. `PRAGMA case_sensitive_like` puts SQLite's function, flags and wildcards into
//! these definitions; [`Definitions::restore`] puts this function back, which goes by those wildcards.

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::ptr::NonNull;

use libsqlite3_sys as sqlite;

use super::function;
use super::private::{self, Definition};
use super::text::text_of;
use crate::pattern::{Stopped, Syntax, matches};
use crate::text::{Chars, code};

/// Flags of a definition: an index may be used, and the case matters.
const MAY_USE_INDEX: u32 = 0x4;
const HAS_CASE: u32 = 0x8;

/// SQLite's `compareInfo`: the data of a function, which the query planner reads too.
#[repr(C)]
struct Wildcards {
    any: u8,
    one: u8,
    set: u8,
    ignores_case: u8,
}

static LIKE: Wildcards = Wildcards {
    any: b'%',
    one: b'_',
    set: 0,
    ignores_case: 1,
};

static GLOB: Wildcards = Wildcards {
    any: b'*',
    one: b'?',
    set: b'[',
    ignores_case: 0,
};

/// The definitions of `like` in a connection, by their number of arguments from 2 on. SQLite keeps them until it closes.
#[derive(Default)]
pub(crate) struct Definitions {
    like: [Cell<Option<NonNull<Definition>>>; 2],
    /// SQLite may have put its own function into them.
    pub(crate) are_replaced: Cell<bool>,
}

impl Definitions {
    /// Puts this module's function back, if it has been replaced.
    ///
    /// # Safety
    /// The connection is open, and used by this thread only.
    pub(crate) unsafe fn restore(&self) {
        if self.are_replaced.take() {
            for definition in self.like.iter().filter_map(Cell::get) {
                // SAFETY: the definition belongs to the connection.
                unsafe { (*definition.as_ptr()).call = call };
            }
        }
    }
}

/// Adds the functions to a connection. Each has to be called once before it works. Returns SQLite's code.
///
/// # Safety
/// The connection is open, and used by this thread only. SQLite has the layouts above.
pub(super) unsafe fn add(db: *mut sqlite::sqlite3) -> c_int {
    let flags = sqlite::SQLITE_INNOCUOUS | sqlite::SQLITE_DETERMINISTIC;
    for (name, arguments, wildcards) in [
        (c"like", 2, &LIKE),
        (c"like", 3, &LIKE),
        (c"glob", 2, &GLOB),
    ] {
        let data = std::ptr::from_ref(wildcards).cast_mut().cast::<c_void>();
        // SAFETY: as required of the caller; the data live as long as the process.
        let rc = unsafe { function::add(db, (name, arguments, flags), first_call, data) };
        if rc != sqlite::SQLITE_OK {
            return rc;
        }
    }
    sqlite::SQLITE_OK
}

/// Completes the definition of a function: only a call tells where it is.
///
/// # Safety
/// SQLite calls this for the functions that [`add`] has registered.
unsafe extern "C" fn first_call(
    context: *mut sqlite::sqlite3_context,
    count: c_int,
    _values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: the context is valid during this call, and points to the definition, which only this connection uses.
    unsafe {
        let definition = private::definition(context);
        let data = sqlite::sqlite3_user_data(context);
        if (*definition).data != data || c_int::from((*definition).arguments) != count {
            return sqlite::sqlite3_result_error_code(context, sqlite::SQLITE_INTERNAL);
        }
        (*definition).call = call;
        (*definition).flags |= MAY_USE_INDEX;
        if std::ptr::eq(data.cast(), &GLOB) {
            (*definition).flags |= HAS_CASE;
        } else if let Some(shared) = super::inside() {
            shared.like.like[usize::from(count == 3)].set(NonNull::new(definition));
        }
    }
}

/// # Safety
/// SQLite calls this with the pattern, the text and perhaps the escape, for a definition whose data are [`Wildcards`].
unsafe extern "C" fn call(
    context: *mut sqlite::sqlite3_context,
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller; context and values are valid during this call.
    unsafe {
        let values = function::arguments(count, values);
        let syntax = match syntax(context, values) {
            Ok(Some(syntax)) => syntax,
            Ok(None) => return,
            Err(why) => return sqlite::sqlite3_result_error(context, why.as_ptr(), -1),
        };
        let (Some(pattern), Some(text)) = (until_zero(values[0]), until_zero(values[1])) else {
            return;
        };
        match matches(pattern, text, &syntax, super::statement_ends) {
            Ok(is_match) => sqlite::sqlite3_result_int(context, is_match.into()),
            Err(Stopped) => sqlite::sqlite3_result_error_code(context, sqlite::SQLITE_INTERRUPT),
        }
    }
}

/// Returns the syntax for a call; `None` if its escape is NULL. The errors are those of SQLite.
///
/// # Safety
/// As for [`call`].
unsafe fn syntax(
    context: *mut sqlite::sqlite3_context,
    values: &[*mut sqlite::sqlite3_value],
) -> Result<Option<Syntax>, &'static CStr> {
    // SAFETY: guaranteed by the caller.
    let (wildcards, is_too_long, escape) = unsafe {
        let db = sqlite::sqlite3_context_db_handle(context);
        let most = sqlite::sqlite3_limit(db, sqlite::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, -1);
        (
            &*sqlite::sqlite3_user_data(context).cast::<Wildcards>(),
            sqlite::sqlite3_value_bytes(values[0]) > most,
            values.get(2).map(|escape| until_zero(*escape)),
        )
    };
    if is_too_long {
        return Err(c"LIKE or GLOB pattern too complex");
    }
    let escape = match escape {
        None => 0,
        Some(None) => return Ok(None),
        Some(Some(char)) if Chars(char).count() == 1 => code(char),
        Some(Some(_)) => return Err(c"ESCAPE expression must be a single character"),
    };
    Ok(Some(Syntax {
        any: wildcards.any.into(),
        one: wildcards.one.into(),
        set: wildcards.set.into(),
        escape,
        ignores_case: wildcards.ignores_case != 0,
    }))
}

/// Returns a value as text, up to its first zero byte; `None` if it is NULL, or memory is short.
///
/// # Safety
/// As for [`text_of`].
unsafe fn until_zero<'a>(value: *mut sqlite::sqlite3_value) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller.
    let text = unsafe { text_of(value) }?;
    Some(&text[..memchr::memchr(0, text).unwrap_or(text.len())])
}
