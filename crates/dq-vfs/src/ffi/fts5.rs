//! Guards around FTS5's `snippet`, `highlight` and `bm25`, which `rank` calls too.
//!
//! All three first sort the hits of a row, which takes time by the product of hits and phrases: that has a bound. `snippet`
//! then compares each hit with each other one, and `highlight` goes through its result for each: that can be interrupted.
//! SQLite's interface does not tell where its functions are, so they are read from a private list: see
//! [`super::bounded`] for the versions.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};

use libsqlite3_sys as sqlite;
use sqlite::{Fts5Context, Fts5ExtensionApi};

/// Largest product of the phrases of a query and their hits in one row: a few seconds.
const PRODUCT_MAX: u64 = 1_000_000_000;

const TOO_MANY: &CStr =
    c"full-text query too complex: its phrases times their hits in one row exceed 1,000,000,000; use fewer phrases";

/// Looks at hits that take about as long as a thousand steps of a statement.
const ASKED_AFTER: u64 = 4096;

type Function = unsafe extern "C" fn(
    *const Fts5ExtensionApi,
    *mut Fts5Context,
    *mut sqlite::sqlite3_context,
    c_int,
    *mut *mut sqlite::sqlite3_value,
);

/// The beginning of SQLite's `Fts5Global`.
#[repr(C)]
struct Global {
    version: c_int,
    methods: [*mut c_void; 5],
    db: *mut sqlite::sqlite3,
    next_id: i64,
    functions: *mut Listed,
}

/// SQLite's `Fts5Auxiliary`.
#[repr(C)]
struct Listed {
    global: *mut Global,
    name: *const c_char,
    data: *mut c_void,
    function: Function,
    destroy: *mut c_void,
    next: *mut Listed,
}

thread_local! {
    /// SQLite's table of functions, for the call at work, and how often that call has looked at a hit.
    static CALL: Cell<(*const Fts5ExtensionApi, u64)> = const { Cell::new((std::ptr::null(), 0)) };
}

/// Puts the guards in front of the functions of a connection. Returns SQLite's code.
///
/// # Safety
/// `api` is that of `db`, which is open, and used by this thread only. SQLite has the layouts above.
pub(super) unsafe fn add(db: *mut sqlite::sqlite3, api: *mut sqlite::fts5_api) -> c_int {
    // SAFETY: as required of the caller. The list's entries live as long as the connection; new ones go to its front.
    unsafe {
        let global = api.cast::<Global>();
        let (Some(create), true) = ((*api).xCreateFunction, (*global).db == db) else {
            return sqlite::SQLITE_INTERNAL;
        };
        let mut next = (*global).functions;
        while let Some(listed) = next.as_ref() {
            next = listed.next;
            if ![c"snippet", c"highlight", c"bm25"].contains(&CStr::from_ptr(listed.name)) {
                continue;
            }
            let data = listed.function as *mut c_void;
            let rc = create(api, listed.name, data, Some(guard), None);
            if rc != sqlite::SQLITE_OK {
                return rc;
            }
        }
    }
    sqlite::SQLITE_OK
}

/// # Safety
/// SQLite calls this for the functions that [`add`] has registered.
unsafe extern "C" fn guard(
    api: *const Fts5ExtensionApi,
    row: *mut Fts5Context,
    context: *mut sqlite::sqlite3_context,
    count: c_int,
    values: *mut *mut sqlite::sqlite3_value,
) {
    // SAFETY: all arguments are valid during this call, and `add` has passed SQLite's function as data. That function
    // does not keep the table.
    unsafe {
        if has_too_many_hits(&*api, row) {
            return sqlite::sqlite3_result_error(context, TOO_MANY.as_ptr(), -1);
        }
        let data = (*api).xUserData.expect("in each version")(row);
        let function = std::mem::transmute::<*mut c_void, Function>(data);
        let interruptible = Fts5ExtensionApi {
            xInst: Some(hit),
            ..*api
        };
        CALL.set((api, 0));
        function(&raw const interruptible, row, context, count, values);
    }
}

/// # Safety
/// Both arguments are those of a running function.
unsafe fn has_too_many_hits(api: &Fts5ExtensionApi, row: *mut Fts5Context) -> bool {
    let (Some(phrases), Some(first), Some(next)) =
        (api.xPhraseCount, api.xPhraseFirst, api.xPhraseNext)
    else {
        return false;
    };
    // SAFETY: guaranteed by the caller; zeroes are a valid iterator, and `first` sets it.
    unsafe {
        let phrases = phrases(row);
        // A row has fewer hits for each phrase than bytes.
        if phrases <= 1 {
            return false;
        }
        let mut product = 0;
        for phrase in 0..phrases {
            let (mut hits, mut column, mut offset) = (std::mem::zeroed(), -1, 0);
            // The function itself meets the error again.
            if first(row, phrase, &mut hits, &mut column, &mut offset) != sqlite::SQLITE_OK {
                return false;
            }
            while column >= 0 {
                product += u64::from(phrases.unsigned_abs());
                if product > PRODUCT_MAX {
                    return true;
                }
                next(row, &mut hits, &mut column, &mut offset);
            }
        }
    }
    false
}

/// `xInst`, by which the functions look at a hit.
///
/// # Safety
/// Called by a function that [`guard`] has called.
unsafe extern "C" fn hit(
    row: *mut Fts5Context,
    number: c_int,
    phrase: *mut c_int,
    column: *mut c_int,
    offset: *mut c_int,
) -> c_int {
    let (api, looks) = CALL.get();
    // SAFETY: `guard` has noted the table, which is static, and the arguments are meant for this function.
    let rc = unsafe { (*api).xInst.expect("in each version")(row, number, phrase, column, offset) };
    CALL.set((api, looks + 1));
    if (looks + 1) % ASKED_AFTER == 0 && super::statement_ends() {
        return sqlite::SQLITE_INTERRUPT;
    }
    rc
}
