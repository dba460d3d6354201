//! Registration of the VFS, and the methods that do not belong to an open file.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use libsqlite3_sys as sqlite;
use log::warn;
use sqlite::{sqlite3_file, sqlite3_vfs};

use super::process::{self, Extension};
use super::{File, OPENING, main_file, temp_file, wal_file};
use crate::Error;
use crate::connection::temp::TempStore;
use crate::connection::wal::{LARGE_FRAMES, SPACE_CHECK_INTERVAL};
use crate::sqlite::self_test;

/// Maximum length of a file name, including the suffixes that SQLite appends. dqlite has the same limit, which leaves
/// 504 bytes for a database name.
pub(crate) const PATHNAME_MAX: c_int = 512;

/// The Unix epoch in milliseconds since the Julian epoch, noon on 24 November 4714 BC.
const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;

/// SQLite's source of time and randomness.
pub trait World: Send + Sync {
    /// Returns the milliseconds since 1970, for `date('now')` and similar functions.
    fn unix_millis(&self) -> i64;
    /// Fills `bytes` with random bytes.
    fn randomness(&self, bytes: &mut [u8]);
}

/// The operating system's time and randomness.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemWorld;

impl World for SystemWorld {
    fn unix_millis(&self) -> i64 {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is valid for a write.
        unsafe { libc::clock_gettime(libc::CLOCK_REALTIME, &mut time) };
        time.tv_sec * 1000 + time.tv_nsec / 1_000_000
    }

    fn randomness(&self, bytes: &mut [u8]) {
        if let Err(error) = getrandom::fill(bytes) {
            warn!("cannot get random bytes from the operating system: {error}");
        }
    }
}

/// The in-memory VFS. It stays registered with SQLite until the process exits.
///
/// All instances that use the operating system's time and randomness share one registration, so creating and dropping
/// many of them leaks no memory.
#[derive(Debug)]
pub struct Vfs {
    name: &'static CStr,
    /// Whether URI file names are disabled in SQLite.
    pub(crate) names_are_plain: bool,
    /// Called for each new connection.
    pub(crate) extensions: Vec<Extension>,
    pub(crate) temp: Arc<TempStore>,
}

impl Vfs {
    /// Registers a VFS that takes time and randomness from the operating system.
    ///
    /// The first registration in a process initialises SQLite and runs a self-test transaction to check that it works
    /// with this VFS.
    ///
    /// # Errors
    /// SQLite is too old or fails the self-test. The message includes its version.
    pub fn register() -> Result<Arc<Vfs>, Error> {
        Vfs::register_extended(None, TempStore::unbounded())
    }

    /// Returns whether a transaction may grow from `before` to `after` pages. As for the transactions of connections, a
    /// large one needs free space for its log entries, which is checked at intervals.
    pub fn has_space_to_grow(&self, before: usize, after: usize) -> bool {
        let is_due =
            after >= LARGE_FRAMES && after / SPACE_CHECK_INTERVAL > before / SPACE_CHECK_INTERVAL;
        !is_due || self.temp.has_space((after * crate::PAGE_SIZE) as u64)
    }

    /// Like [`Vfs::register`], with extensions for all connections, and a store for their temporary files.
    pub fn register_extended(
        extensions: impl IntoIterator<Item = Extension>,
        temp: TempStore,
    ) -> Result<Arc<Vfs>, Error> {
        static REGISTERED: OnceLock<Result<Arc<Vfs>, Error>> = OnceLock::new();
        let registered = REGISTERED.get_or_init(|| {
            let vfs = Vfs::register_with(Box::new(SystemWorld))?;
            self_test::run(&vfs).map(|()| vfs)
        });
        Ok(Arc::new(Vfs {
            extensions: extensions.into_iter().collect(),
            temp: Arc::new(temp),
            ..*registered.clone()?
        }))
    }

    /// Registers a VFS with a custom source of time and randomness.
    ///
    /// `random()` does not use it, because SQLite has one generator per process; see [`seed_randomness`].
    pub fn register_with(world: Box<dyn World>) -> Result<Arc<Vfs>, Error> {
        process::check_sqlite()?;
        let names_are_plain = process::configure()?;
        Ok(Arc::new(Vfs {
            name: add(world)?,
            names_are_plain,
            extensions: Vec::new(),
            temp: Arc::new(TempStore::unbounded()),
        }))
    }

    /// Returns the name of this VFS in SQLite.
    pub(crate) fn name(&self) -> &'static CStr {
        self.name
    }
}

/// Registers a VFS with SQLite for the life of the process. Returns its name.
fn add(world: Box<dyn World>) -> Result<&'static CStr, Error> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = format!("dq-vfs-{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let name = CString::new(name).expect("the name has no zero byte");
    // Leaked, because SQLite keeps these pointers for the life of the process.
    let name: &'static CStr = Box::leak(name.into_boxed_c_str());
    let world: &'static mut Box<dyn World> = Box::leak(Box::new(world));
    let vfs = Box::leak(Box::new(sqlite3_vfs {
        iVersion: 2,
        szOsFile: size_of::<File>() as c_int,
        mxPathname: PATHNAME_MAX,
        pNext: std::ptr::null_mut(),
        zName: name.as_ptr(),
        pAppData: std::ptr::from_mut(world).cast(),
        xOpen: Some(x_open),
        xDelete: Some(x_delete),
        xAccess: Some(x_access),
        xFullPathname: Some(x_full_pathname),
        xDlOpen: Some(x_dl_open),
        xDlError: Some(x_dl_error),
        xDlSym: Some(x_dl_sym),
        xDlClose: Some(x_dl_close),
        xRandomness: Some(x_randomness),
        xSleep: Some(x_sleep),
        xCurrentTime: Some(x_current_time),
        xGetLastError: Some(x_get_last_error),
        xCurrentTimeInt64: Some(x_current_time_int64),
        xSetSystemCall: None,
        xGetSystemCall: None,
        xNextSystemCall: None,
    }));
    let _serial = process::serial();
    // SAFETY: the table and everything it points to are leaked.
    match unsafe { sqlite::sqlite3_vfs_register(vfs, 0) } {
        sqlite::SQLITE_OK => Ok(name),
        code => Err(Error::from_code(code)),
    }
}

/// Seeds SQLite's random number generator, which `random()` uses from then on.
///
/// There is one generator per process. Intended for simulations that must be reproducible.
pub fn seed_randomness(seed: u32) {
    crate::functions::random::IS_SEEDED.store(true, std::sync::atomic::Ordering::Relaxed);
    // SAFETY: the operation takes an int and a connection or null.
    unsafe {
        sqlite::sqlite3_test_control(
            sqlite::SQLITE_TESTCTRL_PRNG_SEED,
            seed as c_int,
            std::ptr::null_mut::<sqlite::sqlite3>(),
        );
    }
}

/// # Safety
/// Called by SQLite only: `file` is valid for writes of `szOsFile` bytes; `name` is null or a name made by
/// SQLite; `out_flags` is null or valid for a write.
unsafe extern "C" fn x_open(
    _vfs: *mut sqlite3_vfs,
    name: sqlite::sqlite3_filename,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let file = file.cast::<File>();
    // SQLite calls xClose whenever pMethods is set, even if xOpen failed.
    // SAFETY: guaranteed by the caller.
    unsafe { (*file).base.pMethods = std::ptr::null() };

    let (state, methods) = if name.is_null() {
        (temp_file::open(flags), &temp_file::METHODS)
    } else if flags & sqlite::SQLITE_OPEN_MAIN_DB != 0 {
        // The database of a connection is opened once, within `opening`.
        let shared = OPENING.replace(std::ptr::null());
        if shared.is_null() {
            return sqlite::SQLITE_CANTOPEN;
        }
        (shared.cast_mut().cast(), &main_file::METHODS)
    } else if flags & sqlite::SQLITE_OPEN_WAL != 0 {
        // SAFETY: SQLite derived this name from a database's, so it knows that database's file. Only this
        // crate's databases are in WAL mode with this VFS.
        let state = unsafe {
            let main = sqlite::sqlite3_database_file_object(name);
            if main.is_null() || (*main).pMethods != &raw const main_file::METHODS {
                return sqlite::SQLITE_CANTOPEN;
            }
            (*main.cast::<File>()).state
        };
        (state, &wal_file::METHODS)
    } else {
        return sqlite::SQLITE_CANTOPEN;
    };
    // SAFETY: guaranteed by the caller.
    unsafe {
        (*file).state = state;
        (*file).base.pMethods = methods;
        if !out_flags.is_null() {
            out_flags.write(flags);
        }
    }
    sqlite::SQLITE_OK
}

/// There are no files that could be deleted by name.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_delete(_vfs: *mut sqlite3_vfs, _name: *const c_char, _sync: c_int) -> c_int {
    sqlite::SQLITE_IOERR_DELETE_NOENT
}

/// A WAL always exists, so that SQLite reads nothing before it has taken its read lock. A rollback journal
/// never exists.
///
/// # Safety
/// Called by SQLite only: `name` is a string, `result` valid for a write.
unsafe extern "C" fn x_access(
    _vfs: *mut sqlite3_vfs,
    name: *const c_char,
    _flags: c_int,
    result: *mut c_int,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let exists = !name.is_null() && CStr::from_ptr(name).to_bytes().ends_with(b"-wal");
        result.write(c_int::from(exists));
    }
    sqlite::SQLITE_OK
}

/// Returns the name unchanged, since names are keys, not paths.
///
/// # Safety
/// Called by SQLite only: `name` is a string, `out` valid for writes of `size` bytes.
unsafe extern "C" fn x_full_pathname(
    _vfs: *mut sqlite3_vfs,
    name: *const c_char,
    size: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes_with_nul();
    if usize::try_from(size).is_ok_and(|size| name.len() <= size) {
        // SAFETY: it fits.
        unsafe { out.copy_from_nonoverlapping(name.as_ptr().cast(), name.len()) };
        sqlite::SQLITE_OK
    } else {
        sqlite::SQLITE_CANTOPEN
    }
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_dl_open(_vfs: *mut sqlite3_vfs, _name: *const c_char) -> *mut c_void {
    std::ptr::null_mut()
}

/// # Safety
/// Called by SQLite only: `out` is valid for writes of `size` bytes.
unsafe extern "C" fn x_dl_error(_vfs: *mut sqlite3_vfs, size: c_int, out: *mut c_char) {
    let text = c"Dynamic loading is not supported".to_bytes_with_nul();
    if usize::try_from(size).is_ok_and(|size| text.len() <= size) {
        // SAFETY: it fits.
        unsafe { out.copy_from_nonoverlapping(text.as_ptr().cast(), text.len()) };
    }
}

type Symbol = unsafe extern "C" fn(*mut sqlite3_vfs, *mut c_void, *const c_char);

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_dl_sym(
    _vfs: *mut sqlite3_vfs,
    _library: *mut c_void,
    _name: *const c_char,
) -> Option<Symbol> {
    None
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_dl_close(_vfs: *mut sqlite3_vfs, _library: *mut c_void) {}

/// # Safety
/// `vfs` was registered by [`Vfs::register_with`] or [`Vfs::register_extended`].
unsafe fn world<'a>(vfs: *mut sqlite3_vfs) -> &'a dyn World {
    // SAFETY: `pAppData` points to a box that was leaked at registration.
    unsafe { (*(*vfs).pAppData.cast::<Box<dyn World>>()).as_ref() }
}

/// # Safety
/// Called by SQLite only: `out` is valid for writes of `size` bytes.
unsafe extern "C" fn x_randomness(vfs: *mut sqlite3_vfs, size: c_int, out: *mut c_char) -> c_int {
    let Ok(size) = usize::try_from(size) else {
        return 0;
    };
    let mut bytes = vec![0; size];
    // SAFETY: guaranteed by the caller.
    unsafe {
        world(vfs).randomness(&mut bytes);
        out.copy_from_nonoverlapping(bytes.as_ptr().cast(), size);
    }
    size as c_int
}

/// Does not sleep, since this may be the thread of the node's event loop.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_sleep(_vfs: *mut sqlite3_vfs, microseconds: c_int) -> c_int {
    microseconds
}

/// # Safety
/// Called by SQLite only: `out` is valid for a write.
unsafe extern "C" fn x_current_time_int64(vfs: *mut sqlite3_vfs, out: *mut i64) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { out.write(world(vfs).unix_millis().saturating_add(UNIX_EPOCH_MS)) };
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only: `out` is valid for a write.
unsafe extern "C" fn x_current_time(vfs: *mut sqlite3_vfs, out: *mut f64) -> c_int {
    let mut millis = 0;
    // SAFETY: guaranteed by the caller.
    unsafe {
        x_current_time_int64(vfs, &mut millis);
        out.write(millis as f64 / 86_400_000.0);
    }
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_get_last_error(
    _vfs: *mut sqlite3_vfs,
    _size: c_int,
    _out: *mut c_char,
) -> c_int {
    0
}
