//! Process-wide SQLite configuration.
//!
//! Cargo links a single copy of SQLite, bundled or not, so the application may also use it through rusqlite, sqlx or
//! diesel, before or after starting a node. By default this crate therefore configures only its own connections.
//! Applications opt in to process-wide settings with [`use_sqlite_exclusively`].
//!
//! If SQLite has no mutexes, only one thread at a time may use it, across all connections. [`serial`] enforces that for
//! this crate, and the application must not use SQLite concurrently.

use std::cell::RefCell;
use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};

use libsqlite3_sys as sqlite;

use super::alloc;
use crate::Error;

/// Oldest supported version of SQLite: SQLITE_OPEN_EXRESCODE was added in 3.37.
const OLDEST: c_int = 3_037_000;

static IS_EXCLUSIVE: AtomicBool = AtomicBool::new(false);

/// Declares that nothing else in this process uses SQLite, so that it may be tuned for many connections: no memory statistics,
/// which take a global lock at each allocation, no preallocated caches, and no URI file names.
///
/// Has no effect once a node has started, or any other `Vfs` has been registered.
pub fn use_sqlite_exclusively() {
    IS_EXCLUSIVE.store(true, Ordering::Relaxed);
}

/// Checks the version of the linked SQLite without initialising it.
///
/// # Errors
/// SQLite is too old. The message includes its version.
pub fn check_sqlite() -> Result<(), Error> {
    // SAFETY: it can be called at any time.
    check_version(unsafe { sqlite::sqlite3_libversion_number() })
}

fn check_version(version: c_int) -> Result<(), Error> {
    if version >= OLDEST {
        return Ok(());
    }
    let text = |version: c_int| format!("{}.{}", version / 1_000_000, version / 1000 % 1000);
    let (found, oldest) = (text(version), text(OLDEST));
    Err(Error {
        code: sqlite::SQLITE_ERROR,
        message: format!("SQLite {found} is too old: {oldest} or later is needed").into_bytes(),
    })
}

static WITHOUT_MUTEXES: AtomicBool = AtomicBool::new(false);

/// Returns the version of the SQLite that is linked, as a database's header has it.
pub fn sqlite_version() -> u32 {
    // SAFETY: it has no preconditions.
    unsafe { sqlite::sqlite3_libversion_number() }.cast_unsigned()
}

/// Returns whether the application has put SQLite into single-thread mode. All connections of this crate then share one lock,
/// which a statement holds while it runs.
pub fn is_single_threaded() -> bool {
    WITHOUT_MUTEXES.load(Ordering::Acquire)
}

/// Takes the global SQLite lock if SQLite has no mutexes. It must be taken before any connection's lock, and is not
/// reentrant.
pub(crate) fn serial() -> Option<MutexGuard<'static, ()>> {
    static SERIAL: Mutex<()> = Mutex::new(());
    if !is_single_threaded() {
        return None;
    }
    // The lock guards SQLite's own state, which a panic in Rust code does not change.
    Some(dq_os::lock(&SERIAL))
}

/// Initialises the process's SQLite, once. Returns whether URI names are off.
pub(crate) fn configure() -> Result<bool, Error> {
    static CONFIGURED: OnceLock<Result<bool, Error>> = OnceLock::new();
    CONFIGURED.get_or_init(initialise).clone()
}

fn initialise() -> Result<bool, Error> {
    // The system's library may stay loaded after this one is unloaded, so it must not keep pointers to our functions.
    if cfg!(feature = "bundled-sqlite") && !alloc::wrap_allocator() {
        log::info!(
            "SQLite was initialised before the first node: the memory of running statements is not limited"
        );
    }
    let uris_are_off = IS_EXCLUSIVE.load(Ordering::Relaxed) && tune();
    // SAFETY: it can be called at any time, and does nothing if SQLite is already initialised.
    match unsafe { sqlite::sqlite3_initialize() } {
        sqlite::SQLITE_OK => {}
        code => return Err(Error::from_code(code)),
    }
    if !has_mutexes() {
        log::info!("SQLite is in single-thread mode: one statement at a time");
        WITHOUT_MUTEXES.store(true, Ordering::Release);
    }
    Ok(uris_are_off)
}

/// Applies the settings of [`use_sqlite_exclusively`]. Returns false if SQLite is already initialised.
fn tune() -> bool {
    let (null, zero) = (std::ptr::null_mut::<c_void>(), 0 as c_int);
    // SAFETY: each option is followed by arguments of the types that it requires.
    let codes = unsafe {
        [
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_PAGECACHE, null, zero, zero),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_LOOKASIDE, zero, zero),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MEMSTATUS, zero),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_URI, zero),
        ]
    };
    codes.iter().all(|code| *code == sqlite::SQLITE_OK)
}

/// Returns whether SQLite has mutexes. `sqlite3_threadsafe` only reports the compile-time option, but in single-thread mode
/// even a connection that asks for a mutex gets none.
fn has_mutexes() -> bool {
    let flags = sqlite::SQLITE_OPEN_READWRITE | sqlite::SQLITE_OPEN_FULLMUTEX;
    let mut db = std::ptr::null_mut();
    // SAFETY: SQLite is initialised. Even after an error, `db` is null or a connection that has to be closed.
    unsafe {
        sqlite::sqlite3_open_v2(c":memory:".as_ptr(), &mut db, flags, std::ptr::null());
        let has_one = !db.is_null() && !sqlite::sqlite3_db_mutex(db).is_null();
        sqlite::sqlite3_close(db);
        has_one
    }
}

/// The entry point of an SQLite extension. Its arguments are a connection, an out-pointer for an error message
/// allocated by `sqlite3_mprintf`, and SQLite's function table (`sqlite3_api_routines`).
pub type ExtensionInit =
    unsafe extern "C" fn(db: *mut c_void, error: *mut *mut c_char, api: *const c_void) -> c_int;

/// An SQLite extension for every connection of a node: functions, collations, virtual
/// tables. Like a loadable extension, it calls SQLite through the table in its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Extension(ExtensionInit);

impl Extension {
    /// Creates an extension with this entry point.
    ///
    /// # Safety
    /// `init` meets the requirements for entry points in <https://sqlite.org/loadext.html>, and can be called from any
    /// number of threads concurrently for the life of the process.
    pub unsafe fn new(init: ExtensionInit) -> Extension {
        Extension(init)
    }
}

thread_local! {
    /// The extensions of the connection that this thread is opening.
    static EXTENDING: RefCell<Vec<Extension>> = const { RefCell::new(Vec::new()) };
}

/// Runs `open`, in which SQLite opens a connection and calls the extensions' entry points in order.
pub(crate) fn extended<T>(extensions: &[Extension], open: impl FnOnce() -> T) -> T {
    if extensions.is_empty() {
        return open();
    }
    // SAFETY: the function lives as long as the process. Registering it again has no effect, unless the application has
    // removed it.
    let rc = unsafe { sqlite::sqlite3_auto_extension(Some(extend)) };
    if rc != sqlite::SQLITE_OK {
        log::warn!("cannot register the extensions with SQLite: result code {rc}");
    }
    EXTENDING.set(extensions.to_vec());
    let result = open();
    EXTENDING.take();
    result
}

/// # Safety
/// SQLite calls this for each connection opened in the process, with the arguments for extensions.
unsafe extern "C" fn extend(
    db: *mut sqlite::sqlite3,
    error: *mut *mut c_char,
    api: *const sqlite::sqlite3_api_routines,
) -> c_int {
    // The application may open a connection of its own while the thread's variables are being destroyed.
    let extensions = EXTENDING.try_with(|extensions| extensions.borrow().clone());
    for Extension(init) in extensions.unwrap_or_default() {
        // SAFETY: the arguments come from SQLite, and `Extension::new` requires the rest.
        match unsafe { init(db.cast(), error, api.cast()) } {
            sqlite::SQLITE_OK | sqlite::SQLITE_OK_LOAD_PERMANENTLY => {}
            code => return code,
        }
    }
    sqlite::SQLITE_OK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_sqlite_is_rejected() {
        assert!(check_version(3_037_000).is_ok());
        let error = check_version(3_034_001).unwrap_err();
        assert_eq!(
            String::from_utf8_lossy(&error.message),
            "SQLite 3.34 is too old: 3.37 or later is needed"
        );
        assert!(check_sqlite().is_ok());
    }

    #[test]
    fn mutexes_are_enabled_by_default() {
        assert!(configure().is_ok());
        assert!(has_mutexes());
        assert!(serial().is_none());
    }
}
