//! The part of SQLite's ABI that the VFS uses, from `sqlite3.h` and `sqlite3ext.h`.

use crate::{Error, codes};
use std::ffi::{CString, c_char, c_int, c_uint, c_void};

/// 3.39 added `sqlite3_db_name`.
const OLDEST_VERSION: c_int = 3_039_000;

pub(super) const OPEN_READWRITE: c_int = 0x2;
pub(super) const OPEN_MAIN_DB: c_int = 0x100;
pub(super) const OPEN_SUPER_JOURNAL: c_int = 0x4000;
pub(super) const OPEN_PRIVATECACHE: c_int = 0x40000;
pub(super) const OPEN_WAL: c_int = 0x80000;
pub(super) const LOCK_SHARED: c_int = 1;
pub(super) const TXN_WRITE: c_int = 2;
pub(super) const SHM_LOCK: c_int = 2;
pub(super) const SHM_SHARED: c_int = 4;
pub(super) const IOCAP_POWERSAFE_OVERWRITE: c_int = 0x1000;
pub(super) const TRACE_STMT: c_uint = 1;
pub(super) const FCNTL_FILE_POINTER: c_int = 7;
pub(super) const FCNTL_PRAGMA: c_int = 14;
pub(super) const FCNTL_BUSYHANDLER: c_int = 15;
pub(super) const FCNTL_COMMIT_PHASETWO: c_int = 22;
pub(super) const FCNTL_PDB: c_int = 30;

/// `sqlite3 *`
pub(super) type Db = *mut c_void;
/// `sqlite3_stmt *`
pub(super) type Statement = *mut c_void;
/// `const char *`
pub(super) type Text = *const c_char;
pub(super) type RowCallback =
    unsafe extern "C" fn(*mut c_void, c_int, *const Text, *const Text) -> c_int;
type TraceCallback = unsafe extern "C" fn(c_uint, *const c_void, Statement, Text) -> c_int;
/// `sqlite3_trace_v2`
type SetTrace = unsafe extern "C" fn(Db, c_uint, Option<TraceCallback>, *const c_void) -> c_int;

/// `sqlite3_file`
#[repr(C)]
pub(super) struct RawFile {
    pub(super) methods: *const IoMethods,
}

/// `sqlite3_io_methods`, version 2. Version 3 would let SQLite map the file into memory.
#[repr(C)]
pub(super) struct IoMethods {
    pub(super) version: c_int,
    pub(super) close: unsafe extern "C" fn(*mut RawFile) -> c_int,
    pub(super) read: unsafe extern "C" fn(*mut RawFile, *mut u8, c_int, i64) -> c_int,
    pub(super) write: unsafe extern "C" fn(*mut RawFile, *const u8, c_int, i64) -> c_int,
    pub(super) truncate: unsafe extern "C" fn(*mut RawFile, i64) -> c_int,
    pub(super) sync: unsafe extern "C" fn(*mut RawFile, c_int) -> c_int,
    pub(super) file_size: unsafe extern "C" fn(*mut RawFile, *mut i64) -> c_int,
    pub(super) lock: unsafe extern "C" fn(*mut RawFile, c_int) -> c_int,
    pub(super) unlock: unsafe extern "C" fn(*mut RawFile, c_int) -> c_int,
    pub(super) check_reserved_lock: unsafe extern "C" fn(*mut RawFile, *mut c_int) -> c_int,
    pub(super) file_control: unsafe extern "C" fn(*mut RawFile, c_int, *mut c_void) -> c_int,
    pub(super) sector_size: unsafe extern "C" fn(*mut RawFile) -> c_int,
    pub(super) device_characteristics: unsafe extern "C" fn(*mut RawFile) -> c_int,
    pub(super) shm_map:
        unsafe extern "C" fn(*mut RawFile, c_int, c_int, c_int, *mut *const c_void) -> c_int,
    pub(super) shm_lock: unsafe extern "C" fn(*mut RawFile, c_int, c_int, c_int) -> c_int,
    pub(super) shm_barrier: unsafe extern "C" fn(*mut RawFile),
    pub(super) shm_unmap: unsafe extern "C" fn(*mut RawFile, c_int) -> c_int,
}

/// `sqlite3_vfs`, version 2.
#[repr(C)]
pub(super) struct RawVfs {
    pub(super) version: c_int,
    pub(super) file_size: c_int,
    pub(super) max_path: c_int,
    pub(super) next: *mut RawVfs,
    pub(super) name: Text,
    pub(super) data: *const c_void,
    pub(super) open:
        unsafe extern "C" fn(*mut RawVfs, Text, *mut RawFile, c_int, *mut c_int) -> c_int,
    pub(super) delete: Option<unsafe extern "C" fn(*mut RawVfs, Text, c_int) -> c_int>,
    pub(super) access: unsafe extern "C" fn(*mut RawVfs, Text, c_int, *mut c_int) -> c_int,
    pub(super) full_pathname: unsafe extern "C" fn(*mut RawVfs, Text, c_int, *mut c_char) -> c_int,
    pub(super) dl_open: Option<unsafe extern "C" fn(*mut RawVfs, Text) -> *mut c_void>,
    pub(super) dl_error: Option<unsafe extern "C" fn(*mut RawVfs, c_int, *mut c_char)>,
    pub(super) dl_sym: Option<unsafe extern "C" fn(*mut RawVfs, *mut c_void, Text) -> *mut c_void>,
    pub(super) dl_close: Option<unsafe extern "C" fn(*mut RawVfs, *mut c_void)>,
    pub(super) randomness: Option<unsafe extern "C" fn(*mut RawVfs, c_int, *mut c_char) -> c_int>,
    pub(super) sleep: unsafe extern "C" fn(*mut RawVfs, c_int) -> c_int,
    pub(super) current_time: Option<unsafe extern "C" fn(*mut RawVfs, *mut f64) -> c_int>,
    pub(super) last_error: Option<unsafe extern "C" fn(*mut RawVfs, c_int, *mut c_char) -> c_int>,
    pub(super) current_time_ms: Option<unsafe extern "C" fn(*mut RawVfs, *mut i64) -> c_int>,
}

/// Declares `Api` from positions in `sqlite3_api_routines`, a table that only ever grows.
macro_rules! routines {
    ($($index:literal $name:ident: $type:ty,)*) => {
        /// The functions of one copy of SQLite.
        #[derive(Clone, Copy)]
        pub(super) struct Api {
            address: usize,
            /// Whether errors stay out of SQLite's log.
            pub(super) is_quiet: bool,
            /// `None` if SQLite was built with `SQLITE_OMIT_TRACE`.
            pub(super) trace_v2: Option<SetTrace>,
            $(pub(super) $name: $type,)*
        }

        impl Api {
            /// # Safety
            ///
            /// `table` must be the routines of SQLite 3.39 or newer.
            unsafe fn read(table: *const *const c_void) -> Option<Api> {
                // SAFETY: each position exists, and holds null or a function of the declared type.
                unsafe {
                    Some(Api {
                        address: table.addr(),
                        is_quiet: false,
                        trace_v2: table.add(214).cast::<Option<SetTrace>>().read(),
                        $($name: table.add($index).cast::<Option<$type>>().read()?,)*
                    })
                }
            }
        }
    };
}

routines! {
    16 close: unsafe extern "C" fn(Db) -> c_int,
    22 column_count: unsafe extern "C" fn(Statement) -> c_int,
    49 db_handle: unsafe extern "C" fn(Statement) -> Db,
    55 exec: unsafe extern "C" fn(Db, Text, Option<RowCallback>, *mut c_void, *mut *mut c_char) -> c_int,
    60 get_autocommit: unsafe extern "C" fn(Db) -> c_int,
    64 interrupt: unsafe extern "C" fn(Db),
    69 mprintf: unsafe extern "C" fn(Text, ...) -> *mut c_char,
    127 file_control: unsafe extern "C" fn(Db, Text, c_int, *mut c_void) -> c_int,
    135 open_v2: unsafe extern "C" fn(Text, *mut Db, c_int, Text) -> c_int,
    141 vfs_find: unsafe extern "C" fn(Text) -> *mut RawVfs,
    142 vfs_register: unsafe extern "C" fn(*mut RawVfs, c_int) -> c_int,
    143 vfs_unregister: unsafe extern "C" fn(*mut RawVfs) -> c_int,
    152 next_stmt: unsafe extern "C" fn(Db, Statement) -> Statement,
    153 sql: unsafe extern "C" fn(Statement) -> Text,
    166 extended_errcode: unsafe extern "C" fn(Db) -> c_int,
    167 log: unsafe extern "C" fn(c_int, Text, ...),
    180 db_filename: unsafe extern "C" fn(Db, Text) -> Text,
    184 stmt_busy: unsafe extern "C" fn(Statement) -> c_int,
    185 stmt_readonly: unsafe extern "C" fn(Statement) -> c_int,
    187 uri_boolean: unsafe extern "C" fn(Text, Text, c_int) -> c_int,
    189 uri_parameter: unsafe extern "C" fn(Text, Text) -> Text,
    245 uri_key: unsafe extern "C" fn(Text, c_int) -> Text,
    248 filename_wal: unsafe extern "C" fn(Text) -> Text,
    251 database_file_object: unsafe extern "C" fn(Text) -> *mut RawFile,
    252 txn_state: unsafe extern "C" fn(Db, Text) -> c_int,
    264 db_name: unsafe extern "C" fn(Db, c_int) -> Text,
}

impl Api {
    /// # Safety
    ///
    /// `routines` must be null or point to the `sqlite3_api_routines` of a SQLite that stays loaded.
    pub(super) unsafe fn new(routines: *const c_void) -> Result<Api, Error> {
        const LIBVERSION_NUMBER: usize = 67;
        let unsupported = |reason: &str| Error::new(codes::ERROR, format!("dq needs {reason}"));
        if routines.is_null() {
            return Err(unsupported(
                "a SQLite that was built with support for extensions",
            ));
        }
        let table = routines.cast::<*const c_void>();
        // SAFETY: every version of the table has `sqlite3_libversion_number` at this position.
        let version = unsafe {
            table
                .add(LIBVERSION_NUMBER)
                .cast::<extern "C" fn() -> c_int>()
                .read()()
        };
        if version < OLDEST_VERSION {
            let (major, minor) = (version / 1_000_000, version / 1000 % 1000);
            return Err(unsupported(&format!(
                "SQLite 3.39 or newer, but this is {major}.{minor}"
            )));
        }
        // SAFETY: the version was checked.
        unsafe { Api::read(table) }.ok_or_else(|| unsupported("functions that this SQLite omits"))
    }

    pub(super) fn is_same(&self, other: &Api) -> bool {
        self.address == other.address
    }

    /// Writes to SQLite's error log.
    pub(super) fn report(&self, error: &Error) {
        if self.is_quiet {
            return;
        }
        // SAFETY: the format takes one string.
        unsafe {
            (self.log)(
                error.code,
                c"dq: %s".as_ptr(),
                c_string(&error.message).as_ptr(),
            )
        }
    }

    /// Copies a string into memory that SQLite frees. Returns null if there is none.
    pub(super) fn copy_string(&self, text: &str) -> *mut c_char {
        // SAFETY: the format takes one string.
        unsafe { (self.mprintf)(c"%s".as_ptr(), c_string(text).as_ptr()) }
    }
}

fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', " ")).unwrap_or_default()
}
