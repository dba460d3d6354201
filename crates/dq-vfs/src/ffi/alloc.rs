//! A wrapper around SQLite's allocator that does per-connection accounting and enforces a memory budget.
//!
//! **Accounting.** While a thread is inside a connection, everything it allocates or frees is charged to that
//! connection. This costs one addition per allocation and covers statements, schema, cache, sorters and virtual tables.
//! Allocations by the application's own connections pass through uncounted.
//!
//! **Budget.** Large values of all running statements share a [`MemoryBudget`]. Each statement may always hold
//! [`EXEMPT_BYTES`] of them, and more while the total stays within the budget. Beyond that it needs one of a few
//! [`Permit`]s, so that a single value larger than the whole budget still works. Without a permit the allocation fails,
//! and SQLite fails the statement with SQLITE_NOMEM. The check happens at allocation time because a statement's memory
//! use is not known in advance. Writers have their own permits, so readers cannot starve them.
//!
//! **Preparing.** A parse tree consists of small allocations, and can take 30 times the size of its SQL. So everything counts
//! while a statement is being prepared, and no permit helps.
//!
//! The wrapper is not installed on the system's SQLite, and cannot be installed once SQLite is initialised. There is
//! then no budget, and usage comes from `sqlite3_db_status`, which is linear in the number of objects and misses
//! sorters and virtual tables.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libsqlite3_sys as sqlite;

/// Without the wrapper, a measurement is reused for one call per this many bytes, which amortises its cost.
const BYTES_PER_CACHED_CALL: usize = 64 * 1024;

/// Whether the wrapper is installed.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

/// Allocations of at least this size count as large. In practice they are values, not statements or schemas.
const LARGE: usize = 64 * 1024;

static LARGE_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The methods of the underlying allocator.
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
    if BALANCE.get() + (wanted as isize - before as isize) > CEILING.get() {
        HAS_HIT_CEILING.set(true);
        return false;
    }
    let growth = large(wanted as usize).saturating_sub(large(before));
    growth == 0 || admit(growth, large_value_bytes())
}

/// Counts an allocation that had `before` bytes and now has `after`; 0 if there is none.
fn count(before: usize, after: usize) {
    BALANCE.set(BALANCE.get() + after as isize - before as isize);
    let (before, after) = (large(before), large(after));
    if before != after
        && let Some(shared) = super::inside()
    {
        release(before.saturating_sub(after));
        let held = &shared.memory;
        held.set_large((held.large.get() + after).saturating_sub(before));
    }
}

thread_local! {
    /// Bytes that SQLite has allocated on this thread, minus those that it has freed on it.
    static BALANCE: Cell<isize> = const { Cell::new(0) };
    /// The balance above which allocations fail.
    static CEILING: Cell<isize> = const { Cell::new(isize::MAX) };
    static HAS_HIT_CEILING: Cell<bool> = const { Cell::new(false) };
}

/// The memory of one connection in bytes.
#[derive(Default)]
pub(crate) struct MemoryUsage {
    counted: Cell<isize>,
    /// The connection's part of [`LARGE_BYTES`].
    large: Cell<usize>,
    /// The last total that SQLite reported, and the number of further calls that may reuse it.
    cached: Cell<(usize, usize)>,
}

/// This thread's allocation balance at the moment it entered a connection.
#[derive(Clone, Copy)]
pub(crate) struct Mark(isize);

impl Mark {
    pub(crate) fn now() -> Mark {
        Mark(BALANCE.get())
    }
}

impl Drop for MemoryUsage {
    fn drop(&mut self) {
        self.set_large(0);
    }
}

impl MemoryUsage {
    fn set_large(&self, bytes: usize) {
        // A decrease is added as its two's complement.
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
        if IS_INSTALLED.load(Ordering::Relaxed) {
            return usize::try_from(self.counted.get()).unwrap_or(0);
        }
        let (bytes, calls_left) = self.cached.get();
        if calls_left > 0 {
            self.cached.set((bytes, calls_left - 1));
            return bytes;
        }
        // SAFETY: guaranteed by the caller.
        let bytes = unsafe { ask(db) };
        self.cached.set((bytes, bytes / BYTES_PER_CACHED_CALL));
        bytes
    }

    /// Discards the cached measurement, after memory has been freed.
    pub(crate) fn invalidate(&self) {
        self.cached.take();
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
    IS_INSTALLED.store(is_installed, Ordering::Relaxed);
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
    // SAFETY: guaranteed by the caller; xSize is only called for a successful allocation.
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
    // SAFETY: guaranteed by the caller; xSize is only called for a successful allocation.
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

/// Bytes of large values that a statement may hold regardless of the budget.
const EXEMPT_BYTES: usize = 4 << 20;

/// Number of readers, and of writers, that may exceed the budget at the same time.
const PERMITS: usize = 2;

/// The number of permits in use across the process: readers' first, then writers'.
static TAKEN: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Unlimited) };
    static WAS_REFUSED: Cell<bool> = const { Cell::new(false) };
}

#[derive(Clone, Copy)]
enum State {
    Unlimited,
    Limited { budget: MemoryBudget, held: usize },
    HasPermit { budget: MemoryBudget },
}

/// The limit that applies to a statement's large values.
#[derive(Clone, Copy, Debug)]
pub struct MemoryBudget {
    /// The limit for the large values of the whole process, in bytes.
    pub bytes_max: usize,
    /// Whether the statement's connection holds a write lock.
    pub is_writer: bool,
}

/// Permission to exceed the budget. Dropping it makes it available to other statements.
#[derive(Debug)]
pub struct Permit(&'static AtomicUsize);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MemoryBudget {
    /// Runs statements under this budget. Returns the permit they acquired, if any; keep it as long as their result.
    pub fn apply<T>(self, statements: impl FnOnce() -> T) -> (T, Option<Permit>) {
        WAS_REFUSED.set(false);
        STATE.set(State::Limited {
            budget: self,
            held: 0,
        });
        let guard = BudgetGuard(self);
        (statements(), guard.end())
    }

    /// Returns whether an allocation was refused on this thread since the last [`MemoryBudget::apply`] began.
    pub fn was_exceeded() -> bool {
        WAS_REFUSED.get()
    }

    fn taken(self) -> &'static AtomicUsize {
        &TAKEN[usize::from(self.is_writer)]
    }
}

/// Clears this thread's budget on drop, so that a panic does not leak a permit that other nodes in the process need.
struct BudgetGuard(MemoryBudget);

impl BudgetGuard {
    fn end(&self) -> Option<Permit> {
        let has_permit = matches!(STATE.replace(State::Unlimited), State::HasPermit { .. });
        has_permit.then(|| Permit(self.0.taken()))
    }
}

impl Drop for BudgetGuard {
    fn drop(&mut self) {
        self.end();
    }
}

/// How many copies of its SQL a statement may hold beyond the budget, which lets a large literal through.
const SQL_COPIES: usize = 4;

/// The least budget for preparing a statement, which may have to load the schema.
const PREPARE_BYTES_MIN: usize = 16 << 20;

/// Runs `prepare` for `sql_size` bytes of SQL within this thread's budget. Also returns whether it has needed more.
pub(crate) fn limit_prepare<T>(sql_size: usize, prepare: impl FnOnce() -> T) -> (T, bool) {
    let (State::Limited { budget, .. } | State::HasPermit { budget }) = STATE.get() else {
        return (prepare(), false);
    };
    let bytes_max = (budget.bytes_max.max(PREPARE_BYTES_MIN))
        .saturating_add(sql_size.saturating_mul(SQL_COPIES));
    let outer = CEILING.replace(BALANCE.get().saturating_add_unsigned(bytes_max));
    let prepared = prepare();
    CEILING.set(outer);
    (prepared, HAS_HIT_CEILING.take())
}

/// Returns whether this thread may allocate `bytes` more, when the whole process holds `in_use`.
fn admit(bytes: usize, in_use: usize) -> bool {
    let State::Limited { budget, held } = STATE.get() else {
        return true;
    };
    let held = held + bytes;
    let one_more = |taken| (taken < PERMITS).then_some(taken + 1);
    let taken = budget.taken();
    let state = if held <= EXEMPT_BYTES || in_use + bytes <= budget.bytes_max {
        State::Limited { budget, held }
    } else if (taken.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more)).is_ok() {
        State::HasPermit { budget }
    } else {
        WAS_REFUSED.set(true);
        return false;
    };
    STATE.set(state);
    true
}

/// Records that this thread has freed `bytes` of large values.
fn release(bytes: usize) {
    if let State::Limited { budget, held } = STATE.get() {
        let held = held.saturating_sub(bytes);
        STATE.set(State::Limited { budget, held });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 100 << 20;

    fn budget(is_writer: bool) -> MemoryBudget {
        MemoryBudget {
            bytes_max: BUDGET,
            is_writer,
        }
    }

    /// Returns whether all allocations were admitted, and the permit that they took.
    fn allocate(is_writer: bool, sizes: &[usize], in_use: usize) -> (bool, Option<Permit>) {
        budget(is_writer).apply(|| sizes.iter().all(|bytes| admit(*bytes, in_use)))
    }

    #[test]
    fn budget_overrun_needs_a_permit() {
        let large = [EXEMPT_BYTES, 1];
        let fits = |is_writer, sizes: &[usize], in_use| allocate(is_writer, sizes, in_use).0;
        assert!(matches!(
            allocate(false, &large, BUDGET - EXEMPT_BYTES),
            (true, None)
        ));
        let permit = |_| allocate(false, &[BUDGET, BUDGET], 1).1.expect("a permit");
        let mut permits: Vec<Permit> = (0..PERMITS).map(permit).collect();

        assert!(!fits(false, &large, BUDGET) && MemoryBudget::was_exceeded());
        assert!(fits(false, &large, BUDGET - 1) && !MemoryBudget::was_exceeded());
        assert!(fits(false, &[EXEMPT_BYTES], BUDGET), "it is small");
        assert!(fits(true, &large, BUDGET), "writers have their own permits");
        assert!(admit(BUDGET, BUDGET), "this thread has no budget now");
        let one_at_a_time =
            || (0..9).all(|_| (admit(EXEMPT_BYTES, BUDGET), release(EXEMPT_BYTES)).0);
        assert!(budget(false).apply(one_at_a_time).0);
        permits.pop();
        assert!(fits(false, &large, BUDGET));
    }
}
