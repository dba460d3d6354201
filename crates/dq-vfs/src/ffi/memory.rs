//! A wrapper around SQLite's allocator that counts the memory of each connection.
//!
//! While a thread is inside a connection, all its allocations count for that connection, and memory that it
//! frees is subtracted. This takes one addition per allocation, and includes everything: statements, schema,
//! cache, sorters, virtual tables.
//!
//! Large allocations are subject to the [memory budget](crate::memory_budget). Those of the application's own connections
//! pass through unchanged, and count for nothing.
//!
//! The wrapper is not installed on the system's SQLite, and cannot be once SQLite is initialised. Then there is no budget, and
//! SQLite is asked for the sum, which takes time in proportion to the number of objects, and does not include sorters and
//! virtual tables.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libsqlite3_sys as sqlite;

use crate::memory_budget;

/// SQLite is asked again after one call per this many bytes.
const ASKED_BYTES: usize = 64 * 1024;

/// SQLite allocates with the functions below.
static COUNTED: AtomicBool = AtomicBool::new(false);

/// Size from which an allocation counts as large: those of values, not of statements or schemas.
const LARGE: usize = 64 * 1024;

static LARGE_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The functions of the allocator that is wrapped.
struct Wrapped {
    allocate: unsafe extern "C" fn(c_int) -> *mut c_void,
    reallocate: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static WRAPPED: OnceLock<Wrapped> = OnceLock::new();

/// Returns the bytes that SQLite holds in large allocations for all connections of this crate: mostly values of running
/// statements. It is 0 on the system's SQLite, and if the application initialised SQLite first.
pub fn large_value_bytes() -> usize {
    LARGE_BYTES.load(Ordering::Relaxed)
}

/// Returns the part of an allocation that counts as large: all or nothing.
fn large(bytes: usize) -> usize {
    if bytes >= LARGE { bytes } else { 0 }
}

/// Returns whether an allocation of `before` bytes, 0 for a new one, may grow to `wanted`.
fn may_grow(before: usize, wanted: c_int) -> bool {
    let growth = large(wanted as usize).saturating_sub(large(before));
    growth == 0 || memory_budget::admit(growth, large_value_bytes())
}

/// Counts an allocation that had `before` bytes and now has `after`; 0 if there is none.
fn count(before: usize, after: usize) {
    BALANCE.set(BALANCE.get() + after as isize - before as isize);
    let (before, after) = (large(before), large(after));
    if before != after
        && let Some(shared) = super::inside()
    {
        memory_budget::release(before.saturating_sub(after));
        let held = &shared.memory;
        held.set_large((held.large.get() + after).saturating_sub(before));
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
    /// The connection's part of [`LARGE_BYTES`].
    large: Cell<usize>,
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

impl Drop for Held {
    fn drop(&mut self) {
        self.set_large(0);
    }
}

impl Held {
    fn set_large(&self, bytes: usize) {
        // The addition wraps around where the connection's part shrinks.
        let change = bytes.wrapping_sub(self.large.replace(bytes));
        LARGE_BYTES.fetch_add(change, Ordering::Relaxed);
    }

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

/// Installs the wrapper. Returns false if that is impossible, because SQLite is already initialised.
pub(crate) fn wrap_allocator() -> bool {
    // SAFETY: zeros are null pointers here. Both options take a pointer to such a table, and copy from or to it.
    let is_installed = unsafe {
        let mut methods: sqlite::sqlite3_mem_methods = std::mem::zeroed();
        sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_GETMALLOC, &raw mut methods);
        let sqlite::sqlite3_mem_methods {
            xMalloc: Some(allocate),
            xRealloc: Some(reallocate),
            xFree: Some(free),
            xSize: Some(size),
            ..
        } = methods
        else {
            return false;
        };
        WRAPPED.get_or_init(|| Wrapped {
            allocate,
            reallocate,
            free,
            size,
        });
        methods.xMalloc = Some(x_malloc);
        methods.xRealloc = Some(x_realloc);
        methods.xFree = Some(x_free);
        sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MALLOC, &raw const methods)
            == sqlite::SQLITE_OK
    };
    COUNTED.store(is_installed, Ordering::Relaxed);
    is_installed
}

fn wrapped() -> &'static Wrapped {
    WRAPPED.get().expect("set before the wrapper is installed")
}

/// # Safety
/// Called by SQLite only: `bytes` is above 0.
unsafe extern "C" fn x_malloc(bytes: c_int) -> *mut c_void {
    if !may_grow(0, bytes) {
        return std::ptr::null_mut();
    }
    let wrapped = wrapped();
    // SAFETY: guaranteed by the caller; only a successful allocation is asked for its size.
    unsafe {
        let memory = (wrapped.allocate)(bytes);
        if !memory.is_null() {
            count(0, (wrapped.size)(memory) as usize);
        }
        memory
    }
}

/// # Safety
/// Called by SQLite only: `memory` came from this allocator, and `bytes` is above 0.
unsafe extern "C" fn x_realloc(memory: *mut c_void, bytes: c_int) -> *mut c_void {
    let wrapped = wrapped();
    // SAFETY: guaranteed by the caller; only a successful allocation is asked for its size.
    unsafe {
        let before = (wrapped.size)(memory) as usize;
        if !may_grow(before, bytes) {
            return std::ptr::null_mut();
        }
        let memory = (wrapped.reallocate)(memory, bytes);
        if !memory.is_null() {
            count(before, (wrapped.size)(memory) as usize);
        }
        memory
    }
}

/// # Safety
/// Called by SQLite only: `memory` came from this allocator and is not used any more.
unsafe extern "C" fn x_free(memory: *mut c_void) {
    let wrapped = wrapped();
    // SAFETY: guaranteed by the caller.
    unsafe {
        count((wrapped.size)(memory) as usize, 0);
        (wrapped.free)(memory);
    }
}
