//! The SQLite library of the process: a private copy, or one that the program shares.
//!
//! | | private copy (feature `bundled-sqlite`) | shared library |
//! |---|---|---|
//! | process-wide settings | set by this crate | set by the program, and not changed |
//! | mutexes | on | may be off |
//! | version | known | checked, see [`check_sqlite`] |
//! | functions registered with `sqlite3_auto_extension` | none | also run for this crate's connections |
//!
//! Without mutexes, only one thread at a time may use SQLite, for all connections together. [`serial`]
//! ensures that for this crate. The program must not use SQLite at the same time.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use libsqlite3_sys as sqlite;

use super::{bounded, memory};
use crate::Error;

/// Oldest supported version of SQLite: SQLITE_OPEN_EXRESCODE was added in 3.37.
const OLDEST: c_int = 3_037_000;

/// SQLite is a copy that only this crate uses.
pub(crate) const OWN: bool = cfg!(feature = "bundled-sqlite");

/// Checks the version of the process's SQLite. Does not initialise SQLite.
///
/// # Errors
/// SQLite is too old; the message has its version.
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

/// Set if the shared SQLite has no mutexes.
static WITHOUT_MUTEXES: AtomicBool = AtomicBool::new(false);

/// Returns the lock for all of SQLite, if SQLite has no mutexes. It is taken before any connection's lock,
/// and never twice by a thread.
pub(crate) fn serial() -> Option<MutexGuard<'static, ()>> {
    static SERIAL: Mutex<()> = Mutex::new(());
    if OWN || !WITHOUT_MUTEXES.load(Ordering::Acquire) {
        return None;
    }
    // The lock guards SQLite's own state, which a panic in Rust code does not change.
    Some(SERIAL.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Configures the process's SQLite, once. Returns whether URI names are off.
pub(crate) fn configure() -> Result<bool, Error> {
    static CONFIGURED: OnceLock<(bool, c_int)> = OnceLock::new();
    let (plain, code) =
        *CONFIGURED.get_or_init(|| if OWN { set_up_own() } else { look_at_shared() });
    if code == sqlite::SQLITE_OK {
        Ok(plain)
    } else {
        Err(Error::from_code(code))
    }
}

/// Configures the private copy.
fn set_up_own() -> (bool, c_int) {
    // SAFETY: each option is followed by arguments of the types that it requires. If another part of the
    // process has already initialised SQLite, the calls fail and change nothing.
    unsafe {
        let null = std::ptr::null_mut::<c_void>();
        let zero: c_int = 0;
        let rc = [
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MULTITHREAD),
            memory::configure(),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_PAGECACHE, null, zero, zero),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_LOOKASIDE, zero, zero),
            // Statistics would take a global lock at each allocation. Without them, clients also cannot
            // limit the process's memory by PRAGMA.
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MEMSTATUS, zero),
            sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_MMAP_SIZE, i64::MAX, i64::MAX),
        ];
        let uri = sqlite::sqlite3_config(sqlite::SQLITE_CONFIG_URI, zero);
        if rc.iter().chain([&uri]).any(|rc| *rc != sqlite::SQLITE_OK) {
            log::warn!("SQLite was configured by another part of the process: {rc:?}, {uri}");
        }
        let code = match sqlite::sqlite3_initialize() {
            sqlite::SQLITE_OK => bounded::set_up(),
            code => code,
        };
        (uri == sqlite::SQLITE_OK, code)
    }
}

/// Initialises the shared library, and checks whether it has mutexes.
fn look_at_shared() -> (bool, c_int) {
    // SAFETY: it can be called at any time, and does nothing if SQLite is already initialised.
    let code = unsafe { sqlite::sqlite3_initialize() };
    if code == sqlite::SQLITE_OK && !has_mutexes() {
        log::info!("SQLite is in single-thread mode: one statement at a time");
        WITHOUT_MUTEXES.store(true, Ordering::Release);
    }
    (false, code)
}

/// Returns whether SQLite has mutexes. `sqlite3_threadsafe` only reports the compile-time option. If the
/// program has turned mutexes off since, SQLite allocates them as small numbers instead of pointers.
fn has_mutexes() -> bool {
    // SAFETY: SQLite is initialised, and the mutex is freed only if it is one.
    unsafe {
        if sqlite::sqlite3_threadsafe() == 0 {
            return false;
        }
        let mutex = sqlite::sqlite3_mutex_alloc(sqlite::SQLITE_MUTEX_FAST);
        let is_one = mutex.addr() > 0xff;
        if is_one {
            sqlite::sqlite3_mutex_free(mutex);
        }
        is_one
    }
}

/// The entry point of an SQLite extension. Its arguments are a connection, a place for an error message
/// allocated by `sqlite3_mprintf`, and SQLite's table of functions (`sqlite3_api_routines`).
pub type ExtensionInit =
    unsafe extern "C" fn(db: *mut c_void, error: *mut *mut c_char, api: *const c_void) -> c_int;

/// An SQLite extension for every connection of a [`Vfs`](crate::Vfs): functions, collations, virtual
/// tables. Like a loadable extension, it calls SQLite through the table in its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Extension(ExtensionInit);

impl Extension {
    /// Creates an extension with this entry point.
    ///
    /// # Safety
    /// `init` fulfils the requirements for entry points in <https://sqlite.org/loadext.html>. Any number of
    /// threads can call it at the same time, until the process ends.
    pub unsafe fn new(init: ExtensionInit) -> Extension {
        Extension(init)
    }
}

thread_local! {
    /// The extension of the connection that this thread is opening.
    static EXTENDING: Cell<Option<Extension>> = const { Cell::new(None) };
}

/// Runs `open`, in which SQLite opens a connection and calls the extension's entry point.
pub(crate) fn extended<T>(extension: Option<Extension>, open: impl FnOnce() -> T) -> T {
    if extension.is_some() {
        // SAFETY: the function lives as long as the process. Registering it again has no effect, unless the
        // program has removed it.
        let rc = unsafe { sqlite::sqlite3_auto_extension(Some(extend)) };
        if rc != sqlite::SQLITE_OK {
            log::warn!("SQLite does not take an extension: {rc}");
        }
    }
    EXTENDING.set(extension);
    let result = open();
    EXTENDING.set(None);
    result
}

/// # Safety
/// SQLite calls this for each connection opened in the process, with the arguments for extensions.
unsafe extern "C" fn extend(
    db: *mut sqlite::sqlite3,
    error: *mut *mut c_char,
    api: *const sqlite::sqlite3_api_routines,
) -> c_int {
    match EXTENDING.get() {
        // SAFETY: the arguments come from SQLite, and `Extension::new` requires the rest.
        Some(Extension(init)) => unsafe {
            match bounded::add(db) {
                sqlite::SQLITE_OK => init(db.cast(), error, api.cast()),
                rc => rc,
            }
        },
        None => sqlite::SQLITE_OK,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_sqlite_is_refused_by_its_number() {
        assert!(check_version(3_037_000).is_ok());
        let error = check_version(3_034_001).unwrap_err();
        assert_eq!(
            String::from_utf8_lossy(&error.message),
            "SQLite 3.34 is too old: 3.37 or later is needed"
        );
        assert!(check_sqlite().is_ok());
    }

    #[test]
    fn mutexes_are_there_unless_a_program_has_switched_them_off() {
        assert!(configure().is_ok());
        assert!(has_mutexes());
        assert!(serial().is_none());
    }
}
