//! An allocator for SQLite that counts the memory of each connection.
//!
//! While a thread is inside a connection, all its allocations count for that connection, and memory that it
//! frees is subtracted. This takes one addition per allocation, and includes everything: statements, schema,
//! cache, sorters, virtual tables.
//!
//! An interrupted statement may be refused memory, which ends it: see [`super::ending`].
//!
//! If the program shares SQLite, this allocator is not installed. Then SQLite is asked for the sum, which takes
//! time in proportion to the number of objects, and does not include sorters and virtual tables.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libsqlite3_sys as sqlite;

/// Size of the header of each allocation, which has its size. SQLite requires alignment to 8 bytes.
const HEAD: usize = 8;

/// SQLite is asked again after one call per this many bytes.
const ASKED_BYTES: usize = 64 * 1024;

/// SQLite allocates with the functions below.
static COUNTED: AtomicBool = AtomicBool::new(false);

/// Size from which an allocation counts as large: those of values, not of statements or schemas.
const LARGE: usize = 64 * 1024;

static LARGE_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns the bytes that SQLite holds in large allocations now, in the whole process: mostly values of running
/// statements. It is 0 if the program shares SQLite.
pub fn large_value_bytes() -> usize {
    LARGE_BYTES.load(Ordering::Relaxed)
}

/// Counts an allocation that had `before` bytes and now has `after`; 0 if there is none.
fn count(before: usize, after: usize) {
    BALANCE.set(BALANCE.get() + after as isize - before as isize);
    if before >= LARGE {
        LARGE_BYTES.fetch_sub(before, Ordering::Relaxed);
    }
    if after >= LARGE {
        LARGE_BYTES.fetch_add(after, Ordering::Relaxed);
    }
}

thread_local! {
    /// Bytes that SQLite has allocated on this thread, minus those that it has freed on it.
    static BALANCE: Cell<isize> = const { Cell::new(0) };
}

/// The memory of one connection in bytes.
#[derive(Default)]
pub(crate) struct Held {
    counted: Cell<isize>,
    /// The last sum that SQLite reported, and the number of further calls that return it.
    asked: Cell<(usize, usize)>,
}

/// The balance of this thread when it entered a connection.
#[derive(Clone, Copy)]
pub(crate) struct Mark(isize);

impl Mark {
    pub(crate) fn now() -> Mark {
        Mark(BALANCE.get())
    }
}

impl Held {
    /// Adds the bytes allocated on this thread since `mark`.
    pub(crate) fn add_since(&self, mark: Mark) {
        self.counted
            .set(self.counted.get() + BALANCE.get() - mark.0);
    }

    /// Returns the connection's memory as of the last call on it.
    ///
    /// # Safety
    /// `db` is the connection, it is open, and no other thread uses it.
    pub(crate) unsafe fn bytes(&self, db: *mut sqlite::sqlite3) -> usize {
        if COUNTED.load(Ordering::Relaxed) {
            return usize::try_from(self.counted.get()).unwrap_or(0);
        }
        let (bytes, questions) = self.asked.get();
        if questions > 0 {
            self.asked.set((bytes, questions - 1));
            return bytes;
        }
        // SAFETY: guaranteed by the caller.
        let bytes = unsafe { ask(db) };
        self.asked.set((bytes, bytes / ASKED_BYTES));
        bytes
    }
}

/// Returns the memory of the connection's caches, schemas and statements, as reported by SQLite.
///
/// # Safety
/// `db` is an open connection that no other thread uses.
pub(crate) unsafe fn ask(db: *mut sqlite::sqlite3) -> usize {
    let parts = [
        sqlite::SQLITE_DBSTATUS_CACHE_USED,
        sqlite::SQLITE_DBSTATUS_SCHEMA_USED,
        sqlite::SQLITE_DBSTATUS_STMT_USED,
    ];
    let part = |option| {
        let (mut bytes, mut highest) = (0, 0);
        // SAFETY: guaranteed by the caller; both results are valid for a write.
        unsafe { sqlite::sqlite3_db_status(db, option, &mut bytes, &mut highest, 0) };
        usize::try_from(bytes).unwrap_or(0)
    };
    parts.into_iter().map(part).sum()
}

/// Makes SQLite allocate with the functions below. Must be called before SQLite is initialised. Returns the
/// result code of `sqlite3_config`.
pub(crate) fn configure() -> c_int {
    let methods = sqlite::sqlite3_mem_methods {
        xMalloc: Some(allocate),
        xFree: Some(free),
        xRealloc: Some(reallocate),
        xSize: Some(size),
        xRoundup: Some(round_up),
        xInit: Some(init),
        xShutdown: Some(shutdown),
        pAppData: std::ptr::null_mut(),
    };
    // SAFETY: the option takes a pointer to such a table, and copies it.
    let rc = unsafe { sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MALLOC, &raw const methods) };
    COUNTED.store(rc == sqlite::SQLITE_OK, Ordering::Relaxed);
    rc
}

/// # Safety
/// Called by SQLite only: `bytes` is above 0.
unsafe extern "C" fn allocate(bytes: c_int) -> *mut c_void {
    // SAFETY: as for `free`, with nothing to free.
    unsafe { reallocate(std::ptr::null_mut(), bytes) }
}

/// # Safety
/// Called by SQLite only: `place` came from here and is not used any more.
unsafe extern "C" fn free(place: *mut c_void) {
    // SAFETY: guaranteed by the caller: an allocation begins with its size, in front of `place`.
    unsafe {
        count(size(place) as usize, 0);
        libc::free(place.byte_sub(HEAD));
    }
}

/// # Safety
/// Called by SQLite only: `place` is null or came from here; if the result is not null, `place` is not used any more.
unsafe extern "C" fn reallocate(place: *mut c_void, bytes: c_int) -> *mut c_void {
    let Ok(wanted) = usize::try_from(bytes) else {
        return std::ptr::null_mut();
    };
    // SAFETY: guaranteed by the caller: an allocation begins with its size, in front of `place`, and the
    // new one has room for that.
    unsafe {
        let (before, begin) = if place.is_null() {
            (0, place)
        } else {
            (size(place) as usize, place.byte_sub(HEAD))
        };
        if wanted >= LARGE {
            super::wait_for_turn();
        }
        if wanted >= LARGE && wanted > before {
            let counted = if before >= LARGE { before } else { 0 };
            // An interrupt alone does not end the wait: many statements would get their memory at once.
            let is_refused = || super::ending::refuses(true);
            crate::ration::wait(wanted - counted, large_value_bytes, is_refused);
        }
        if wanted > before && super::ending::refuses(wanted >= LARGE) {
            return std::ptr::null_mut();
        }
        let begin = libc::realloc(begin, wanted + HEAD);
        if begin.is_null() {
            return begin;
        }
        begin.cast::<i64>().write(i64::from(bytes));
        count(before, wanted);
        begin.byte_add(HEAD)
    }
}

/// # Safety
/// Called by SQLite only: `place` came from here.
unsafe extern "C" fn size(place: *mut c_void) -> c_int {
    // SAFETY: guaranteed by the caller: an allocation begins with its size, in front of `place`.
    unsafe { place.byte_sub(HEAD).cast::<i64>().read() as c_int }
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn round_up(bytes: c_int) -> c_int {
    bytes.saturating_add(7) & !7
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn init(_data: *mut c_void) -> c_int {
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn shutdown(_data: *mut c_void) {}
