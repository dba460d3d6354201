//! Guards in front of `xFilter` of SQLite's own virtual tables, which begins a search: they refuse its arguments if it could take
//! hours without a look at interrupts.

use std::ffi::{CStr, c_char, c_int};
use std::ptr::{null, null_mut};

use libsqlite3_sys as sqlite;

use super::private::Modules;
use super::{full_text, function, json_paths};

/// Modules with the same methods, which SQLite adds to a connection at their first use.
const JSON_EACH: [&CStr; 4] = [c"json_each", c"json_tree", c"jsonb_each", c"jsonb_tree"];

/// Returns why a search with these arguments is refused, if it is.
type Refusal = unsafe fn(&[*mut sqlite::sqlite3_value]) -> Option<&'static CStr>;

/// The methods of a module, with a guard. SQLite has a pointer to the first field.
#[repr(C)]
struct Guarded {
    methods: sqlite::sqlite3_module,
    original: *const sqlite::sqlite3_module,
    refusal: Refusal,
}

/// The guards of the process.
pub(super) struct Filters {
    modules: Modules,
    /// FTS4 has the methods of FTS3.
    full_text: [Guarded; 2],
    json_each: Guarded,
}

// SAFETY: nothing is changed after `new`, and SQLite's tables of methods are static constants.
unsafe impl Send for Filters {}
// SAFETY: as above.
unsafe impl Sync for Filters {}

impl Filters {
    /// Returns the guards; `None` if a module is not found.
    ///
    /// # Safety
    /// The connection is open, used by this thread only, and for nothing else. SQLite has the layouts of
    /// [`super::private`].
    pub(super) unsafe fn new(db: *mut sqlite::sqlite3) -> Option<Filters> {
        // SAFETY: as required of the caller.
        unsafe {
            let modules = Modules::find(db)?;
            let first_use = c"SELECT * FROM json_each(0)";
            sqlite::sqlite3_exec(db, first_use.as_ptr(), None, null_mut(), null_mut());
            let guarded = |name: &CStr, refusal: Refusal| {
                let mut original = null();
                modules.each(db, |module| {
                    if CStr::from_ptr(module.name) == name {
                        original = module.methods;
                    }
                });
                let methods = sqlite::sqlite3_module {
                    xFilter: Some(filter),
                    ..*original.as_ref()?
                };
                Some(Guarded {
                    methods,
                    original,
                    refusal,
                })
            };
            Some(Filters {
                modules,
                full_text: [
                    guarded(c"fts3", full_text::refusal)?,
                    guarded(c"fts5", full_text::refusal_of_fts5)?,
                ],
                json_each: guarded(c"json_each", json_paths::refusal::<1>)?,
            })
        }
    }

    /// Puts the guards into a connection. Returns SQLite's code.
    ///
    /// # Safety
    /// The connection is open, used by this thread only, and has not used a virtual table.
    pub(super) unsafe fn add(&'static self, db: *mut sqlite::sqlite3) -> c_int {
        let methods = |guarded: &'static Guarded| std::ptr::from_ref(guarded).cast();
        // SAFETY: as required of the caller; the methods live as long as the process.
        unsafe {
            self.modules.each(db, |module| {
                let mut all = self.full_text.iter();
                if let Some(guarded) = all.find(|guarded| guarded.original == module.methods) {
                    module.methods = methods(guarded);
                }
            });
            let json_each = methods(&self.json_each);
            let create = |name: &CStr| {
                sqlite::sqlite3_create_module_v2(db, name.as_ptr(), json_each, null_mut(), None)
            };
            let mut codes = JSON_EACH.into_iter().map(create);
            (codes.find(|rc| *rc != sqlite::SQLITE_OK)).unwrap_or(sqlite::SQLITE_OK)
        }
    }
}

/// # Safety
/// SQLite calls this for a table whose methods are those of a [`Guarded`].
unsafe extern "C" fn filter(
    cursor: *mut sqlite::sqlite3_vtab_cursor,
    plan: c_int,
    plan_text: *const c_char,
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) -> c_int {
    // SAFETY: guaranteed by the caller; all arguments are valid during this call. SQLite frees the table's message.
    unsafe {
        let table = (*cursor).pVtab;
        let guarded = &*(*table).pModule.cast::<Guarded>();
        if let Some(why) = (guarded.refusal)(function::arguments(count, values)) {
            sqlite::sqlite3_free((*table).zErrMsg.cast());
            (*table).zErrMsg = sqlite::sqlite3_mprintf(c"%s".as_ptr(), why.as_ptr());
            return sqlite::SQLITE_ERROR;
        }
        let original = (*guarded.original).xFilter.expect("each module has it");
        original(cursor, plan, plan_text, count, values)
    }
}
