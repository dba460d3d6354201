//! The functions that take the place of SQLite's own, of which a single call may take hours.
//!
//! | functions | instead |
//! |---|---|
//! | `instr`, `replace`, `trim`, `unhex`, `random`, `randomblob` | linear, and without a lock: [`text`] |
//! | `LIKE`, `GLOB` | linear, or can be interrupted: [`like`] |
//! | `json_patch` | has a bound: [`json_patch`] |
//! | JSON functions with paths | have a bound: [`json_paths`] |
//! | full-text searches, `json_each`, `json_tree` | have a bound: [`super::filters`] |
//! | FTS5's `snippet`, `highlight`, `bm25` | have a bound, and can be interrupted: [`fts5`] |
//!
//! Most of these modules rely on private structures of SQLite. So all but the first row is for the private copy in a
//! version of [`KNOWN`] only; the tests of these functions fail with any other.

use std::ffi::c_int;
use std::ops::Range;
use std::ptr::null_mut;
use std::sync::{LazyLock, OnceLock};

use libsqlite3_sys as sqlite;

use super::filters::Filters;
use super::{fts5, json_patch, json_paths, like, process, text};

/// The versions of SQLite whose source the structures in [`super::private`], [`like`] and [`fts5`] were compared with.
const KNOWN: Range<c_int> = 3_054_000..3_055_000;

/// Whether SQLite is a known one, and was compiled without options that change `LIKE` or these structures.
static IS_KNOWN: LazyLock<bool> = LazyLock::new(|| {
    let options = [
        c"LIKE_DOESNT_MATCH_BLOBS",
        c"CASE_SENSITIVE_LIKE",
        c"ENABLE_ICU",
        c"DEBUG",
        c"ENABLE_EXPLAIN_COMMENTS",
        c"ENABLE_STMT_SCANSTATUS",
        c"VDBE_COVERAGE",
    ];
    // SAFETY: both functions can be called at any time, and the names end with a zero.
    unsafe {
        let is_used =
            |option: &&std::ffi::CStr| sqlite::sqlite3_compileoption_used(option.as_ptr()) != 0;
        process::OWN
            && KNOWN.contains(&sqlite::sqlite3_libversion_number())
            && !options.iter().any(is_used)
    }
});

static FILTERS: OnceLock<Filters> = OnceLock::new();

/// Sets up what all connections share. Returns SQLite's code.
///
/// # Safety
/// This is called once, after SQLite is initialised.
pub(super) unsafe fn set_up() -> c_int {
    if !*IS_KNOWN {
        return sqlite::SQLITE_OK;
    }
    let mut db = null_mut();
    // SAFETY: as required of the caller, the version is known, and only this function has the connection.
    unsafe {
        let mut rc = sqlite::sqlite3_open(c":memory:".as_ptr(), &mut db);
        if rc == sqlite::SQLITE_OK {
            match json_paths::guard_all(db).and_then(|()| Filters::new(db)) {
                Some(filters) => _ = FILTERS.set(filters),
                None => rc = sqlite::SQLITE_INTERNAL,
            }
        }
        sqlite::sqlite3_close(db);
        rc
    }
}

/// Adds the functions to a connection. Returns SQLite's code.
///
/// # Safety
/// The connection is open, has no functions of an extension yet, and this thread is inside it.
pub(crate) unsafe fn add(db: *mut sqlite::sqlite3) -> c_int {
    let check = |rc| {
        if rc == sqlite::SQLITE_OK {
            Ok(())
        } else {
            Err(rc)
        }
    };
    // SAFETY: as required of the caller, and the version is known.
    let add = || unsafe {
        check(text::add(db))?;
        if let Some(filters) = FILTERS.get() {
            check(filters.add(db))?;
            check(json_patch::add(db))?;
            check(like::add(db))?;
            check(fts5::add(db, call_once(db)?))?;
        }
        Ok(())
    };
    add().err().unwrap_or(sqlite::SQLITE_OK)
}

/// Calls the functions of [`like`], which completes them, and returns the interface of FTS5.
///
/// # Safety
/// As for [`add`].
unsafe fn call_once(db: *mut sqlite::sqlite3) -> Result<*mut sqlite::fts5_api, c_int> {
    // A query would read the schema, which may be large or damaged. This statement evaluates its expression without
    // that, and then fails before it has done anything, because the name of its file is NULL.
    let sql = c"VACUUM INTO like(0, 0) + like(0, 0, 0) + glob(0, 0) + fts5(?)";
    let (mut stmt, mut api) = (null_mut(), null_mut::<sqlite::fts5_api>());
    // SAFETY: as required of the caller; `api` outlives the statement, which writes to it.
    let rc = unsafe {
        let rc = sqlite::sqlite3_prepare_v2(db, sql.as_ptr(), -1, &mut stmt, null_mut());
        if rc != sqlite::SQLITE_OK {
            return Err(rc);
        }
        sqlite::sqlite3_bind_pointer(
            stmt,
            1,
            (&raw mut api).cast(),
            c"fts5_api_ptr".as_ptr(),
            None,
        );
        sqlite::sqlite3_step(stmt);
        let rc = sqlite::sqlite3_finalize(stmt);
        // Clears the error, with which a connection that is being opened would fail.
        sqlite::sqlite3_exec(db, c"".as_ptr(), None, null_mut(), null_mut());
        rc
    };
    match rc {
        sqlite::SQLITE_ERROR if !api.is_null() => Ok(api),
        sqlite::SQLITE_OK => Err(sqlite::SQLITE_INTERNAL),
        rc => Err(rc),
    }
}
