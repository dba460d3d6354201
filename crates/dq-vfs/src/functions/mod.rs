//! The SQL functions that this crate registers on its connections.

pub(crate) mod admin;
pub(crate) mod math;
pub(crate) mod random;
pub(crate) mod row_id;
pub(crate) mod stubs;

use std::ffi::{CStr, CString, c_int, c_void};
use std::ptr::null_mut;

use libsqlite3_sys as sqlite;

/// The implementation of an SQL function. SQLite passes the context, the argument count and the arguments.
type Call =
    unsafe extern "C" fn(*mut sqlite::sqlite3_context, c_int, *mut *mut sqlite::sqlite3_value);

/// The names and arities of a connection's non-built-in functions: those from extensions, including any that the
/// application registered with `sqlite3_auto_extension`.
#[derive(Default)]
pub(crate) struct Registered {
    functions: Vec<(CString, c_int)>,
    /// The modules of virtual tables, if they have been listed. Each may be a table-valued function.
    modules: Vec<CString>,
}

impl Registered {
    /// Lists the functions of a connection, without loading the schema.
    ///
    /// # Safety
    /// The connection is open, and used by this thread only.
    pub(crate) unsafe fn on(db: *mut sqlite::sqlite3) -> Result<Registered, c_int> {
        const BUILTIN: c_int = 1;
        const ARGUMENTS: c_int = 4;
        let mut registered = Registered::default();
        // SAFETY: guaranteed by the caller.
        unsafe {
            list(db, c"PRAGMA function_list", |name, stmt| {
                if sqlite::sqlite3_column_int(stmt, BUILTIN) == 0 {
                    let arguments = sqlite::sqlite3_column_int(stmt, ARGUMENTS);
                    registered.functions.push((name.to_owned(), arguments));
                }
            })?;
        }
        Ok(registered)
    }

    /// Lists the modules too.
    ///
    /// # Safety
    /// As for [`Registered::on`].
    pub(crate) unsafe fn add_modules(&mut self, db: *mut sqlite::sqlite3) -> Result<(), c_int> {
        let add = |name: &CStr, _| self.modules.push(name.to_owned());
        // SAFETY: guaranteed by the caller.
        unsafe { list(db, c"PRAGMA module_list", add) }
    }

    /// Returns whether one of the functions handles calls with this name and number of arguments.
    pub(crate) fn has(&self, name: &CStr, arguments: c_int) -> bool {
        self.functions.iter().any(|(known, takes)| {
            known.to_bytes().eq_ignore_ascii_case(name.to_bytes())
                && (*takes == arguments || *takes < 0)
        })
    }

    pub(crate) fn has_function(&self, name: &[u8]) -> bool {
        (self.functions.iter()).any(|(known, _)| known.to_bytes().eq_ignore_ascii_case(name))
    }

    pub(crate) fn has_module(&self, name: &[u8]) -> bool {
        (self.modules.iter()).any(|known| known.to_bytes().eq_ignore_ascii_case(name))
    }
}

/// Runs a PRAGMA whose first column is a name. Passes each name to `take`, along with the statement on its row.
///
/// # Safety
/// The connection is open, and used by this thread only.
unsafe fn list(
    db: *mut sqlite::sqlite3,
    sql: &CStr,
    mut take: impl FnMut(&CStr, *mut sqlite::sqlite3_stmt),
) -> Result<(), c_int> {
    let mut stmt = null_mut();
    // SAFETY: guaranteed by the caller. A name is only borrowed until the next step.
    let rc = unsafe {
        match sqlite::sqlite3_prepare_v2(db, sql.as_ptr(), -1, &mut stmt, null_mut()) {
            sqlite::SQLITE_OK => {}
            rc => return Err(rc),
        }
        while sqlite::sqlite3_step(stmt) == sqlite::SQLITE_ROW {
            let name = sqlite::sqlite3_column_text(stmt, 0);
            if !name.is_null() {
                take(CStr::from_ptr(name.cast()), stmt);
            }
        }
        sqlite::sqlite3_finalize(stmt)
    };
    (rc == sqlite::SQLITE_OK).then_some(()).ok_or(rc)
}

/// Registers a function with this name, arity and flags. Returns SQLite's result code.
///
/// # Safety
/// The connection is open, and used by this thread only. `call` may be called with `data` as long as the connection
/// lives.
unsafe fn add(
    db: *mut sqlite::sqlite3,
    (name, arguments, flags): (&CStr, c_int, c_int),
    call: Call,
    data: *mut c_void,
) -> c_int {
    let flags = sqlite::SQLITE_UTF8 | flags;
    // SAFETY: guaranteed by the caller; the name is NUL-terminated, and SQLite copies it.
    unsafe {
        sqlite::sqlite3_create_function_v2(
            db,
            name.as_ptr(),
            arguments,
            flags,
            data,
            Some(call),
            None,
            None,
            None,
        )
    }
}

/// Returns the bytes of a value, which may be empty.
///
/// # Safety
/// The value is valid for `'a`, and is not converted meanwhile.
unsafe fn blob_of<'a>(value: *mut sqlite::sqlite3_value) -> &'a [u8] {
    // SAFETY: guaranteed by the caller. The size is read after the pointer, because a type conversion may change both.
    unsafe {
        let start = sqlite::sqlite3_value_blob(value).cast::<u8>();
        let len = sqlite::sqlite3_value_bytes(value).unsigned_abs() as usize;
        if start.is_null() {
            &[]
        } else {
            std::slice::from_raw_parts(start, len)
        }
    }
}

/// Returns a value as text, or `None` if it is NULL or SQLite is out of memory.
///
/// # Safety
/// As for [`blob_of`].
unsafe fn text_of<'a>(value: *mut sqlite::sqlite3_value) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller. The size is that after the conversion.
    unsafe {
        let start = sqlite::sqlite3_value_text(value);
        let len = sqlite::sqlite3_value_bytes(value).unsigned_abs() as usize;
        (!start.is_null()).then(|| std::slice::from_raw_parts(start, len))
    }
}
