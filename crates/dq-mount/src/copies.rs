//! Tells the copies that a program has made of its databases from SQLite files that are waiting to be imported.
//!
//! The mark is an extended attribute of the file underneath the mount, so it survives renames and crashes.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

const ATTRIBUTE: &CStr = c"user.dq.copy";

/// Marks a local file if this write makes it a SQLite file. Not every file system can do that.
pub(crate) fn observe_write(file: &File, offset: u64, data: &[u8]) {
    if offset == 0 && data.starts_with(dq_wire::sqlite_header::MAGIC) {
        // SAFETY: the name is a C string, and the value has the stated length.
        unsafe {
            libc::fsetxattr(
                file.as_raw_fd(),
                ATTRIBUTE.as_ptr(),
                c"1".as_ptr().cast(),
                1,
                0,
            )
        };
    }
}

/// Returns whether a SQLite file is known to have been written through a mount, as by `cp app.db old.db`.
pub fn is_copy(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| {
        // SAFETY: the name is a C string, and a length of zero asks only for the value's size.
        unsafe {
            libc::fgetxattr(
                file.as_raw_fd(),
                ATTRIBUTE.as_ptr(),
                std::ptr::null_mut(),
                0,
            ) >= 0
        }
    })
}
