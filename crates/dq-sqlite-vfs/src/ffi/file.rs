//! The methods of a replicated database file and of its WAL.
//!
//! SQLite calls each method with a file that this module opened, and with pointers that are valid as
//! `sqlite3_io_methods` documents. It never calls two methods of one database concurrently.

use super::abi::{self, Api, Db, IoMethods, RawFile, Text};
use super::catch;
use super::connection::Caller;
use crate::codes::{self, OK};
use crate::database::Database;
use crate::wal_index::REGION_SIZE;
use crate::{Error, PAGE_SIZE};
use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_char, c_int, c_void};
use std::{ptr, slice};

const WRITE_SLOT: c_int = 0;
const FIRST_READ_SLOT: c_int = 3;

thread_local! {
    /// The name of the WAL that SQLite may open next: it asks for the database's size just before.
    static EXPECTED_WAL: Cell<Text> = const { Cell::new(ptr::null()) };
}

/// What the VFS stores in the memory that SQLite allocates for a file.
#[repr(C)]
pub(super) struct File {
    raw: RawFile,
    /// Owned by the database file. SQLite closes the WAL first.
    state: *mut State,
}

struct State {
    caller: Caller,
    database: RefCell<Database>,
    last_error: RefCell<String>,
    /// Follows the pragma, since SQLite has no function that returns the setting.
    is_query_only: Cell<bool>,
}

impl State {
    /// Runs a method, and reports its error. A panic becomes `panic_code`.
    fn run(
        &self,
        panic_code: c_int,
        method: impl FnOnce(&mut Database) -> Result<c_int, Error>,
    ) -> c_int {
        let mut is_consequence = false;
        let result = catch(panic_code, || match self.database.try_borrow_mut() {
            Ok(mut database) => {
                is_consequence = database.has_write_failed();
                method(&mut database).inspect_err(|error| database.failed(error, &self.caller))
            }
            Err(_) => Err(Error::new(
                codes::MISUSE,
                "a busy handler used its own connection",
            )),
        });
        result.unwrap_or_else(|error| {
            let is_contention = panic_code == codes::IOERR_LOCK && codes::is_busy(error.code);
            if !is_contention {
                self.caller.api.report(&error);
            }
            // The rollback may fail to read pages, but the application needs the first reason.
            if !is_consequence {
                self.last_error.replace(error.message);
            }
            error.code
        })
    }

    /// The response to a pragma that the VFS handles itself.
    fn pragma(&self, name: &[u8], value: Option<&[u8]>) -> Option<String> {
        if name.eq_ignore_ascii_case(b"dq_error") {
            return Some(self.last_error.borrow().clone());
        }
        if let Some(value) = value.filter(|_| name.eq_ignore_ascii_case(b"query_only")) {
            self.is_query_only.set(is_true(value));
        }
        let (_, only_mode) = [("journal_mode", "wal"), ("locking_mode", "normal")]
            .into_iter()
            .find(|(pragma, _)| name.eq_ignore_ascii_case(pragma.as_bytes()))?;
        (!value?.eq_ignore_ascii_case(only_mode.as_bytes())).then(|| only_mode.to_owned())
    }
}

/// Reads the value of a boolean pragma.
fn is_true(value: &[u8]) -> bool {
    let mut digits = value.iter().take_while(|byte| byte.is_ascii_digit());
    let is_word = |word: &&str| value.eq_ignore_ascii_case(word.as_bytes());
    digits.any(|digit| *digit != b'0') || ["on", "yes", "true"].iter().any(is_word)
}

/// Returns whether a connection has set `PRAGMA query_only`, of which SQLite tells only its main database.
///
/// # Safety
///
/// `db` must be an open connection of this SQLite.
pub(super) unsafe fn is_query_only(api: &Api, db: Db) -> bool {
    let mut main: *mut RawFile = ptr::null_mut();
    // SAFETY: SQLite answers this itself, with a file whose methods prove its type.
    unsafe {
        (api.file_control)(
            db,
            ptr::null(),
            abi::FCNTL_FILE_POINTER,
            (&raw mut main).cast(),
        );
        !main.is_null() && ptr::eq((*main).methods, &DATABASE) && state(main).is_query_only.get()
    }
}

/// # Safety
///
/// `file` must have space for a [`File`], and `path` must be the name that SQLite passed to `xOpen`.
pub(super) unsafe fn open_database(
    api: &'static Api,
    path: Text,
    file: *mut RawFile,
    database: Database,
) {
    let state = Box::into_raw(Box::new(State {
        caller: Caller::new(api, path),
        database: RefCell::new(database),
        last_error: RefCell::default(),
        is_query_only: Cell::new(false),
    }));
    // SAFETY: the caller's promise.
    unsafe {
        file.cast::<File>().write(File {
            raw: RawFile { methods: &DATABASE },
            state,
        })
    }
}

/// # Safety
///
/// As for [`open_database`], with the name of a WAL.
pub(super) unsafe fn open_wal(api: &Api, path: Text, file: *mut RawFile) -> Result<(), Error> {
    let wrapped = || Err(Error::new(codes::CANTOPEN, "another VFS wraps dq's VFS"));
    // A wrapper may pass a copy of the name, in which SQLite would follow a wild pointer.
    if EXPECTED_WAL.replace(ptr::null()) != path {
        return wrapped();
    }
    // SAFETY: SQLite finds the open database file from the name, and its methods prove its type.
    unsafe {
        let database = (api.database_file_object)(path);
        if !ptr::eq((*database).methods, &DATABASE) {
            return wrapped();
        }
        let state = (*database.cast::<File>()).state;
        file.cast::<File>().write(File {
            raw: RawFile { methods: &WAL },
            state,
        });
    }
    Ok(())
}

static DATABASE: IoMethods = DATABASE_METHODS;

const DATABASE_METHODS: IoMethods = IoMethods {
    version: 2,
    close,
    read,
    write,
    truncate,
    sync: ignore,
    file_size,
    lock,
    unlock: ignore,
    check_reserved_lock,
    file_control,
    sector_size,
    device_characteristics,
    shm_map,
    shm_lock,
    shm_barrier,
    // The WAL index lives as long as the file.
    shm_unmap: ignore,
};

static WAL: IoMethods = IoMethods {
    version: 1,
    close: close_wal,
    read: read_wal,
    write: write_wal,
    truncate: truncate_wal,
    file_size: wal_size,
    ..DATABASE_METHODS
};

/// # Safety
///
/// `file` must be an open file of this module.
unsafe fn state<'a>(file: *mut RawFile) -> &'a State {
    // SAFETY: the caller's promise.
    unsafe { &*(*file.cast::<File>()).state }
}

/// Initializes the buffer of a read. Zeros are also what SQLite expects after a short read.
///
/// # Safety
///
/// `buffer` must be writable for `length` bytes.
unsafe fn zeroed<'a>(buffer: *mut u8, length: c_int) -> &'a mut [u8] {
    // SAFETY: the caller's promise.
    unsafe {
        buffer.write_bytes(0, length as usize);
        slice::from_raw_parts_mut(buffer, length as usize)
    }
}

fn read_code(is_complete: bool) -> c_int {
    if is_complete {
        OK
    } else {
        codes::IOERR_SHORT_READ
    }
}

unsafe extern "C" fn close(file: *mut RawFile) -> c_int {
    // SAFETY: `open_database` made the box, and SQLite closes a file once.
    let state = unsafe { Box::from_raw((*file.cast::<File>()).state) };
    let result = catch(codes::IOERR, || {
        drop(state);
        Ok(OK)
    });
    result.unwrap_or_else(|error| error.code)
}

unsafe extern "C" fn read(
    file: *mut RawFile,
    buffer: *mut u8,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: see the module.
    let (state, buffer) = unsafe { (state(file), zeroed(buffer, length)) };
    state.run(codes::IOERR_READ, |database| {
        database
            .read(offset as u64, buffer, &state.caller)
            .map(read_code)
    })
}

/// In WAL mode only a checkpoint changes the file, and it never finds a frame to copy.
unsafe extern "C" fn write(file: *mut RawFile, _: *const u8, _: c_int, _: i64) -> c_int {
    // SAFETY: see the module.
    unsafe { truncate(file, 0) }
}

unsafe extern "C" fn truncate(file: *mut RawFile, _: i64) -> c_int {
    // SAFETY: see the module.
    unsafe { state(file) }.run(codes::IOERR_WRITE, |_| {
        Err(Error::new(
            codes::IOERR_WRITE,
            "a replicated database can only be written in WAL mode",
        ))
    })
}

unsafe extern "C" fn file_size(file: *mut RawFile, size: *mut i64) -> c_int {
    // SAFETY: see the module.
    unsafe {
        EXPECTED_WAL.set(state(file).caller.wal_name());
        state(file).run(codes::IOERR, |database| {
            size.write(database.size());
            Ok(OK)
        })
    }
}

/// Refuses the exclusive lock that SQLite needs to leave WAL mode or to stop taking WAL locks, either
/// of which would give stale reads. `SQLITE_BUSY` would make some callers retry forever.
unsafe extern "C" fn lock(file: *mut RawFile, level: c_int) -> c_int {
    if level <= abi::LOCK_SHARED {
        return OK;
    }
    // Not logged, because SQLite also tries this lock whenever it closes a connection.
    let message = "a replicated database needs journal_mode=WAL and locking_mode=NORMAL";
    // SAFETY: see the module.
    unsafe { state(file) }
        .last_error
        .replace(message.to_owned());
    codes::IOERR_LOCK
}

unsafe extern "C" fn check_reserved_lock(_: *mut RawFile, is_reserved: *mut c_int) -> c_int {
    // SAFETY: see the module.
    unsafe { is_reserved.write(0) };
    OK
}

unsafe extern "C" fn file_control(file: *mut RawFile, op: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: see the module.
    let state = unsafe { state(file) };
    match op {
        abi::FCNTL_PDB => state.caller.db.set(argument.cast()),
        abi::FCNTL_BUSYHANDLER => state.caller.busy_handler.set(argument.cast()),
        abi::FCNTL_COMMIT_PHASETWO => {
            return state.run(crate::OUTCOME_UNKNOWN, |database| {
                database.finish_commit(&state.caller).map(|()| OK)
            });
        }
        abi::FCNTL_PRAGMA => {
            // SAFETY: the argument is an array of the result, the name, and the value or null.
            let ([result, ..], name, value) = unsafe {
                let strings = &mut *argument.cast::<[*mut c_char; 3]>();
                let [_, name, value] = *strings;
                let value = (!value.is_null()).then(|| CStr::from_ptr(value).to_bytes());
                (strings, CStr::from_ptr(name).to_bytes(), value)
            };
            if name.eq_ignore_ascii_case(b"delete_database") {
                // SQLite would ignore it.
                *result = state.caller.api.copy_string(
                    "a SQLite program cannot run PRAGMA delete_database: run it in `dq-server sql`, or call \
                     Node::delete_database",
                );
                return codes::ERROR;
            }
            let Some(response) = state.pragma(name, value) else {
                return codes::NOTFOUND;
            };
            *result = state.caller.api.copy_string(&response);
            if result.is_null() {
                return codes::NOMEM;
            }
        }
        _ => return codes::NOTFOUND,
    }
    OK
}

extern "C" fn ignore(_: *mut RawFile, _: c_int) -> c_int {
    OK
}

extern "C" fn sector_size(_: *mut RawFile) -> c_int {
    PAGE_SIZE as c_int
}

/// Without this property, SQLite would repeat the commit frame as padding.
extern "C" fn device_characteristics(_: *mut RawFile) -> c_int {
    abi::IOCAP_POWERSAFE_OVERWRITE
}

unsafe extern "C" fn shm_map(
    file: *mut RawFile,
    region: c_int,
    size: c_int,
    _extend: c_int,
    address: *mut *const c_void,
) -> c_int {
    // SAFETY: see the module.
    unsafe {
        state(file).run(codes::IOERR, |database| {
            if size as usize != REGION_SIZE {
                return Err(Error::new(
                    codes::IOERR,
                    "the WAL index has an unknown format",
                ));
            }
            address.write(database.index.region(region as usize).as_ptr().cast());
            Ok(OK)
        })
    }
}

unsafe extern "C" fn shm_lock(
    file: *mut RawFile,
    slot: c_int,
    _count: c_int,
    flags: c_int,
) -> c_int {
    // SAFETY: see the module.
    let state = unsafe { state(file) };
    state.run(codes::IOERR_LOCK, |database| {
        let (is_lock, is_shared) = (flags & abi::SHM_LOCK != 0, flags & abi::SHM_SHARED != 0);
        match (slot, is_shared, is_lock) {
            (FIRST_READ_SLOT.., true, true) => database.lock_read(&state.caller)?,
            (FIRST_READ_SLOT.., true, false) => database.unlock_read(&state.caller),
            (WRITE_SLOT, false, true) => database.lock_write(&state.caller)?,
            (WRITE_SLOT, false, false) => database.unlock_write(),
            // The other locks protect the WAL index, which is private.
            _ => {}
        }
        Ok(OK)
    })
}

extern "C" fn shm_barrier(_: *mut RawFile) {}

extern "C" fn close_wal(_: *mut RawFile) -> c_int {
    OK
}

unsafe extern "C" fn read_wal(
    file: *mut RawFile,
    buffer: *mut u8,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: see the module.
    let (state, buffer) = unsafe { (state(file), zeroed(buffer, length)) };
    state.run(codes::IOERR_READ, |database| {
        database.read_wal(offset as usize, buffer).map(read_code)
    })
}

unsafe extern "C" fn write_wal(
    file: *mut RawFile,
    data: *const u8,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: see the module.
    let (state, data) = unsafe { (state(file), slice::from_raw_parts(data, length as usize)) };
    state.run(crate::OUTCOME_UNKNOWN, |database| {
        database
            .write_wal(offset as usize, data, &state.caller)
            .map(|()| OK)
    })
}

unsafe extern "C" fn truncate_wal(file: *mut RawFile, length: i64) -> c_int {
    // SAFETY: see the module.
    unsafe { state(file) }.run(codes::IOERR, |database| {
        database.wal.truncate(length as usize);
        Ok(OK)
    })
}

unsafe extern "C" fn wal_size(file: *mut RawFile, size: *mut i64) -> c_int {
    // SAFETY: see the module.
    unsafe {
        state(file).run(codes::IOERR, |database| {
            size.write(database.wal.len() as i64);
            Ok(OK)
        })
    }
}
