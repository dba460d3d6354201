//! A connection's main database file. Reads come from the pinned version, and it is never written.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::NonNull;

use libsqlite3_sys as sqlite;
use sqlite::{sqlite3_file, sqlite3_io_methods};

use super::{COMMON_METHODS, code, deliver, finish_read, shared};
use crate::connection::wal_index::REGION_SIZE;
use crate::version::corrupt_page_one;
use crate::{PAGE_SIZE, Page, PageNo};

pub(crate) static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 3,
    xRead: Some(x_read),
    xWrite: Some(x_write),
    xTruncate: Some(x_truncate),
    xFileSize: Some(x_file_size),
    xLock: Some(x_lock),
    xFileControl: Some(x_file_control),
    xShmMap: Some(x_shm_map),
    xShmLock: Some(x_shm_lock),
    xShmBarrier: Some(x_shm_barrier),
    xShmUnmap: Some(x_shm_unmap),
    xFetch: Some(x_fetch),
    xUnfetch: Some(x_unfetch),
    ..COMMON_METHODS
};

/// # Safety
/// SQLite calls this with an open main file, one call at a time, and a `buffer` that is valid for
/// writes of `amount` bytes, perhaps uninitialised.
unsafe extern "C" fn x_read(
    file: *mut sqlite3_file,
    buffer: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    let (Ok(amount), Ok(offset)) = (usize::try_from(amount), u64::try_from(offset)) else {
        return sqlite::SQLITE_IOERR_READ;
    };
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { shared(file) };
    let mut connection = shared.connection.borrow_mut();
    if connection.main().is_none() {
        return sqlite::SQLITE_IOERR_READ;
    }
    let mut have = 0;
    while have < amount {
        let at = offset.saturating_add(have as u64);
        let within = (at % PAGE_SIZE as u64) as usize;
        let page_no = u32::try_from(at / PAGE_SIZE as u64)
            .ok()
            .and_then(|n| n.checked_add(1));
        let Some(page_no) = page_no.map(PageNo) else {
            break;
        };
        let Ok(replaced) = shared.guard.ask(page_no) else {
            return sqlite::SQLITE_IOERR_READ;
        };
        connection.read_ahead(page_no);
        let copy = |page: &[u8; PAGE_SIZE]| {
            // SAFETY: the buffer has the size of a page, and does not overlap any.
            unsafe {
                deliver(buffer, 0, page);
                &*buffer.cast()
            }
        };
        let is_whole = (within, have, amount) == (0, 0, PAGE_SIZE);
        if is_whole && replaced.is_none() && connection.copy_stored(page_no, copy) {
            shared.reads.note(page_no);
            return sqlite::SQLITE_OK;
        }
        // Opening a connection reads the header, and must neither wait nor fail. A transaction reads it again.
        let is_opening = page_no == PageNo(1) && amount < PAGE_SIZE;
        let page = if replaced.is_some() {
            replaced.as_ref()
        } else if is_opening && connection.main().is_some_and(|it| !it.is_intact(page_no)) {
            Some(corrupt_page_one())
        } else if let Err(code) = connection.check(page_no, &shared.budget) {
            return code.0;
        } else {
            connection.main_page(page_no)
        };
        let Some(page) = page else {
            break;
        };
        shared.reads.note(page_no);
        let chunk = &page.bytes()[within..];
        let n = chunk.len().min(amount - have);
        // SAFETY: `have + n <= amount`, and pages do not overlap SQLite's buffers.
        unsafe { deliver(buffer, have, &chunk[..n]) };
        have += n;
    }
    // SAFETY: guaranteed by the caller.
    unsafe { finish_read(buffer, have, amount) }
}

/// Only checkpoints would write to the main file, and there are none.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_write(
    _file: *mut sqlite3_file,
    _buffer: *const c_void,
    _amount: c_int,
    _offset: i64,
) -> c_int {
    sqlite::SQLITE_IOERR_WRITE
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_truncate(_file: *mut sqlite3_file, _size: i64) -> c_int {
    sqlite::SQLITE_IOERR_TRUNCATE
}

/// # Safety
/// Called by SQLite only: `size` is valid for a write.
unsafe extern "C" fn x_file_size(file: *mut sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: guaranteed by the caller.
    let connection = unsafe { shared(file) }.connection.borrow();
    let Some(version) = connection.main() else {
        return sqlite::SQLITE_IOERR_FSTAT;
    };
    // SAFETY: guaranteed by the caller.
    unsafe { size.write(i64::from(version.page_count()) * PAGE_SIZE as i64) };
    sqlite::SQLITE_OK
}

/// In WAL mode, SQLite needs more than a shared lock only to leave that mode, for exclusive locking, and for
/// the checkpoint when it closes. None of these may happen.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_lock(_file: *mut sqlite3_file, level: c_int) -> c_int {
    if level > sqlite::SQLITE_LOCK_SHARED {
        sqlite::SQLITE_BUSY
    } else {
        sqlite::SQLITE_OK
    }
}

/// # Safety
/// Called by SQLite only: `arg` has the type that the operation requires.
unsafe extern "C" fn x_file_control(file: *mut sqlite3_file, op: c_int, arg: *mut c_void) -> c_int {
    match op {
        // SAFETY: this operation's argument is an array of four pointers to strings.
        sqlite::SQLITE_FCNTL_PRAGMA => unsafe { pragma(file, arg.cast()) },
        sqlite::SQLITE_FCNTL_MMAP_SIZE => {
            let arg = arg.cast::<i64>();
            // SAFETY: this operation's argument is an in-out pointer to the limit.
            unsafe {
                let before = shared(file)
                    .connection
                    .borrow_mut()
                    .set_mmap_size(arg.read());
                arg.write(before);
            }
            sqlite::SQLITE_OK
        }
        _ => sqlite::SQLITE_NOTFOUND,
    }
}

/// # Safety
/// `args` points to the result, the name and the argument (or null) of a PRAGMA statement; `file`
/// is an open main file.
unsafe fn pragma(file: *mut sqlite3_file, args: *mut *mut c_char) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (name, argument) = unsafe { (CStr::from_ptr(*args.add(1)), *args.add(2)) };
    let message = if name.to_bytes().eq_ignore_ascii_case(b"delete_database") {
        // SAFETY: guaranteed by the caller.
        let shared = unsafe { shared(file) };
        if shared.refuses_replacement() {
            return sqlite::SQLITE_AUTH;
        }
        match shared.connection.borrow().may_delete() {
            _ if !argument.is_null() => "PRAGMA delete_database takes no argument.",
            Ok(()) => return sqlite::SQLITE_OK,
            Err(message) => message,
        }
    } else if name.to_bytes().eq_ignore_ascii_case(b"locking_mode") {
        // With exclusive locking, SQLite would not take the locks that this VFS depends on.
        "PRAGMA locking_mode is not supported"
    } else {
        return sqlite::SQLITE_NOTFOUND;
    };
    // SAFETY: the format takes a length and a string that is at least that long; SQLite frees the
    // result.
    unsafe {
        *args = sqlite::sqlite3_mprintf(
            c"%.*s".as_ptr(),
            message.len() as c_int,
            message.as_ptr().cast::<c_char>(),
        );
    }
    sqlite::SQLITE_ERROR
}

/// # Safety
/// Called by SQLite only: `result` is valid for a write; the memory handed out is used until xShmUnmap.
unsafe extern "C" fn x_shm_map(
    file: *mut sqlite3_file,
    region: c_int,
    size: c_int,
    extend: c_int,
    result: *mut *mut c_void,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let mut connection = unsafe { shared(file) }.connection.borrow_mut();
    let mapped = match usize::try_from(region) {
        Ok(region) if size == REGION_SIZE as c_int => connection.map_region(region, extend != 0),
        _ => return sqlite::SQLITE_IOERR_SHMMAP,
    };
    let (rc, address) = match mapped {
        Ok(address) => (
            sqlite::SQLITE_OK,
            address.map_or(std::ptr::null_mut(), NonNull::as_ptr),
        ),
        Err(error) => (code(Err(error)), std::ptr::null_mut()),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { result.write(address.cast()) };
    rc
}

/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_shm_lock(
    file: *mut sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    let (Ok(first), Ok(count)) = (usize::try_from(first), usize::try_from(count)) else {
        return sqlite::SQLITE_IOERR_SHMLOCK;
    };
    // SAFETY: guaranteed by the caller.
    let mut connection = unsafe { shared(file) }.connection.borrow_mut();
    let exclusive = flags & sqlite::SQLITE_SHM_EXCLUSIVE != 0;
    let lock = flags & sqlite::SQLITE_SHM_LOCK != 0;
    code(match (lock, exclusive) {
        (true, true) => connection.lock_exclusive(first, count),
        (true, false) => connection.lock_shared(first),
        (false, true) => {
            connection.unlock_exclusive(first);
            Ok(())
        }
        (false, false) => {
            connection.unlock_shared(first);
            Ok(())
        }
    })
}

/// No barrier is needed: the WAL-index belongs to one connection, whose lock synchronises the threads that use it.
///
/// # Safety
/// Called by SQLite only.
unsafe extern "C" fn x_shm_barrier(_file: *mut sqlite3_file) {}

/// # Safety
/// Called by SQLite only: it does not use the regions any more.
unsafe extern "C" fn x_shm_unmap(file: *mut sqlite3_file, _delete: c_int) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { shared(file) }
        .connection
        .borrow_mut()
        .unmap_regions();
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only: `result` is valid for a write; the page is used until the matching xUnfetch, which
/// comes before the read lock is released.
unsafe extern "C" fn x_fetch(
    file: *mut sqlite3_file,
    offset: i64,
    amount: c_int,
    result: *mut *mut c_void,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let shared = unsafe { shared(file) };
    let mut connection = shared.connection.borrow_mut();
    // A write transaction is allowed to block, since rolling it back would need its pages anyway.
    let may_block = !shared.budget.is_set() || !shared.budget.notifies() && connection.is_writing();
    let refuses = |page: &Page| {
        !may_block
            && !page.is_likely_cached()
            && page.is_on_disk()
            && shared.budget.refuse_to_wait()
    };
    // SQLite has fewer than 2^32 pages.
    let page_no = PageNo(((offset / PAGE_SIZE as i64) as u32).saturating_add(1));
    let fetched = match (u64::try_from(offset), usize::try_from(amount)) {
        // xRead delivers a replacement, or reports a refusal.
        _ if !matches!(shared.guard.ask(page_no), Ok(None)) => Ok(None),
        (Ok(offset), Ok(amount)) => connection.fetch(offset, amount, refuses),
        _ => Ok(None),
    };
    let page = match fetched {
        Ok(page) => page,
        Err(code) => {
            // SAFETY: guaranteed by the caller.
            unsafe { result.write(std::ptr::null_mut()) };
            return code.0;
        }
    };
    if page.is_some() {
        shared.reads.note(page_no);
        connection.read_ahead(page_no);
    } else if connection.main_page(page_no).is_some() {
        // SQLite may have its copy already, and then does not call xRead.
        shared.reads.note(page_no);
    }
    // SAFETY: guaranteed by the caller. On null, SQLite falls back to xRead. It never writes through the pointer.
    unsafe { result.write(page.map_or(std::ptr::null_mut(), |page| page.as_ptr().cast())) };
    sqlite::SQLITE_OK
}

/// # Safety
/// Called by SQLite only: `page` came from xFetch, or is null as a hint to unmap.
unsafe extern "C" fn x_unfetch(file: *mut sqlite3_file, _offset: i64, page: *mut c_void) -> c_int {
    if !page.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { shared(file) }
            .connection
            .borrow_mut()
            .unfetch(page.cast());
    }
    sqlite::SQLITE_OK
}
