//! For `LD_PRELOAD`: wrappers of SQLite's open functions, which register the VFS at the first call.
//!
//! The constructor is too early for that. It would initialize SQLite, after which the application's
//! `sqlite3_config` fails, and interpreters load SQLite much later.

use crate::{directory, files, settings, stderr};
use dq_wire::codes::CANTOPEN;
use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::ptr;
use std::sync::Mutex;

type Db = *mut c_void;
type Open = unsafe extern "C" fn(*const c_void, *mut Db) -> c_int;
type OpenV2 = unsafe extern "C" fn(*const c_void, *mut Db, c_int, *const c_char) -> c_int;
type Close = unsafe extern "C" fn(Db) -> c_int;
type EntryPoint = extern "C" fn(Db, *mut *mut c_char, *const c_void) -> c_int;
type AutoExtension = unsafe extern "C" fn(EntryPoint) -> c_int;

thread_local! {
    /// Registration opens connections, which may lead back to the wrappers.
    static IS_REGISTERING: Cell<bool> = const { Cell::new(false) };
    static CAPTURED_API: Cell<*const c_void> = const { Cell::new(ptr::null()) };
}

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = before_main;

extern "C" fn before_main() {
    // Within `dlopen`, the client's threads would wait for the loader's lock. SQLite calls the entry point afterwards.
    if std::env::var_os("LD_PRELOAD")
        .is_some_and(|list| list.to_string_lossy().contains("dq_sqlite"))
    {
        // A panic has been printed by now, and must not unwind into the loader.
        let _ = catch_unwind(|| {
            files::start();
            directory::prepare();
        });
    }
}

/// # Safety
///
/// As for SQLite's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn sqlite3_open(path: *const c_void, db: *mut Db) -> c_int {
    // SAFETY: the caller's promise, and the function has this type.
    unsafe { forward(c"sqlite3_open", db, |open: Open| open(path, db)) }
}

/// # Safety
///
/// As for SQLite's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn sqlite3_open16(path: *const c_void, db: *mut Db) -> c_int {
    // SAFETY: the caller's promise, and the function has this type.
    unsafe { forward(c"sqlite3_open16", db, |open: Open| open(path, db)) }
}

/// # Safety
///
/// As for SQLite's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn sqlite3_open_v2(
    path: *const c_void,
    db: *mut Db,
    flags: c_int,
    vfs: *const c_char,
) -> c_int {
    // SAFETY: the caller's promise, and the function has this type.
    unsafe {
        forward(c"sqlite3_open_v2", db, |open: OpenV2| {
            open(path, db, flags, vfs)
        })
    }
}

/// Registers the VFS if necessary, and calls SQLite's function `name`.
///
/// # Safety
///
/// `F` must be the type of that function, and `db` null or writable.
unsafe fn forward<F>(name: &CStr, db: *mut Db, call: impl FnOnce(F) -> c_int) -> c_int {
    let sqlite = catch_unwind(|| Library::of_caller().filter(Library::is_ready)).unwrap_or(None);
    // SAFETY: the caller's promise.
    unsafe {
        match sqlite.and_then(|sqlite| sqlite.function(name)) {
            Some(function) => return call(function),
            None if db.is_null() => {}
            None => *db = ptr::null_mut(),
        }
    }
    CANTOPEN
}

/// Keeps the library that has this address loaded for good. Node.js unloads a driver with the last worker thread that uses it, and
/// the next one would get a SQLite without the VFS, at the address of one that counts as registered.
pub(crate) fn keep_loaded(address: *const c_void) {
    Library::containing(address);
}

/// The handle of a loaded library. It is never closed, since SQLite must stay loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Library(*mut c_void);

// SAFETY: a handle is valid in every thread.
unsafe impl Send for Library {}

impl Library {
    /// The copy of SQLite that the call would have reached without the wrappers.
    ///
    /// An interpreter's module loads SQLite outside the global scope, and may have a private copy. A
    /// connection from any other copy would crash it.
    fn of_caller() -> Option<Library> {
        let own = Library::containing(Library::of_caller as *const c_void);
        let sqlite_of = |scope: Library| {
            // SAFETY: the symbol is only used as an address.
            let open = unsafe { scope.function::<*const c_void>(c"sqlite3_open_v2") }?;
            Library::containing(open).filter(|&library| Some(library) != own)
        };
        sqlite_of(Library(libc::RTLD_NEXT)).or_else(|| {
            let mut frames = [ptr::null_mut(); 48];
            // SAFETY: the length is that of the array.
            let count = unsafe { libc::backtrace(frames.as_mut_ptr(), frames.len() as c_int) };
            let callers = frames
                .iter()
                .take(count as usize)
                .filter_map(|&frame| Library::containing(frame));
            // A tail call hides the caller.
            callers
                .chain(Library::named(c"libsqlite3.so.0"))
                .find_map(sqlite_of)
        })
    }

    fn containing(address: *const c_void) -> Option<Library> {
        // SAFETY: zeros are a valid `Dl_info`, and `dladdr` returns a terminated name.
        unsafe {
            let mut info: libc::Dl_info = std::mem::zeroed();
            let is_found = libc::dladdr(address, &mut info) != 0 && !info.dli_fname.is_null();
            is_found.then(|| Library::named(CStr::from_ptr(info.dli_fname)))?
        }
    }

    fn named(name: &CStr) -> Option<Library> {
        // SAFETY: nothing is loaded, so no code runs.
        let handle = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD) };
        (!handle.is_null()).then_some(Library(handle))
    }

    /// # Safety
    ///
    /// `F` must be a pointer to the type of the symbol.
    unsafe fn function<F>(self, name: &CStr) -> Option<F> {
        // SAFETY: the handle is valid, and the caller promises the type.
        unsafe {
            let address = libc::dlsym(self.0, name.as_ptr());
            (!address.is_null()).then(|| std::mem::transmute_copy(&address))
        }
    }

    /// Registers the VFS once. Returns false if the application must not open anything, because it would
    /// create ordinary files where it expects replicated ones.
    fn is_ready(&self) -> bool {
        static KNOWN: Mutex<Vec<(Library, bool)>> = Mutex::new(Vec::new());
        if IS_REGISTERING.get() {
            return true;
        }
        let mut known = dq_os::lock(&KNOWN);
        if let Some(&(_, is_ready)) = known.iter().find(|(library, _)| library == self) {
            self.restore_default_vfs();
            return is_ready;
        }
        IS_REGISTERING.set(true);
        // SAFETY: the routines come from SQLite, which stays loaded.
        let result = unsafe { crate::register(self.api().unwrap_or(ptr::null())) };
        IS_REGISTERING.set(false);
        let failure = result.err().filter(|_| settings::directory().is_some());
        if let Some(error) = &failure {
            stderr::report(&error.message);
        }
        known.push((*self, failure.is_none()));
        failure.is_none()
    }

    /// Makes dq's VFS the default again after `sqlite3_shutdown`, which reverts to the system's.
    fn restore_default_vfs(self) -> Option<()> {
        type Find = unsafe extern "C" fn(*const c_char) -> *mut c_void;
        type Register = unsafe extern "C" fn(*mut c_void, c_int) -> c_int;
        // SAFETY: these are the types of SQLite's functions, and the VFS is one that it has returned.
        unsafe {
            let find: Find = self.function(c"sqlite3_vfs_find")?;
            let register: Register = self.function(c"sqlite3_vfs_register")?;
            let own = [c"dq-dir", c"dq-uri"].map(|name| find(name.as_ptr()));
            if find(ptr::null()) == find(c"unix".as_ptr()) {
                register(own.into_iter().find(|vfs| !vfs.is_null())?, 1);
            }
        }
        Some(())
    }

    /// Obtains SQLite's routines, which it only gives to extensions.
    fn api(self) -> Option<*const c_void> {
        extern "C" fn capture(_: Db, _: *mut *mut c_char, api: *const c_void) -> c_int {
            CAPTURED_API.set(api);
            0
        }
        // SAFETY: these are the types of SQLite's functions, and the connection is closed once.
        unsafe {
            let add: AutoExtension = self.function(c"sqlite3_auto_extension")?;
            let cancel: AutoExtension = self.function(c"sqlite3_cancel_auto_extension")?;
            let open: Open = self.function(c"sqlite3_open")?;
            let close: Close = self.function(c"sqlite3_close")?;
            let mut db = ptr::null_mut();
            add(capture);
            open(c":memory:".as_ptr().cast(), &mut db);
            cancel(capture);
            close(db);
        }
        Some(CAPTURED_API.replace(ptr::null()))
    }
}
