//! A shared mapping of a whole file.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::{io, ptr, slice};

use nix::libc::{self, MAP_FAILED, MAP_SHARED, PROT_READ, PROT_WRITE, c_void};

pub(super) struct Mapping {
    start: *mut c_void,
    len: usize,
}

impl Mapping {
    /// The file must not shrink while it is mapped.
    pub(super) fn new(file: &File) -> io::Result<Mapping> {
        let (len, access) = (file.metadata()?.len() as usize, PROT_READ | PROT_WRITE);
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe {
            libc::mmap(
                ptr::null_mut(),
                len,
                access,
                MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if start == MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Mapping { start, len })
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the range is mapped, and the tests do not write to the file while they borrow it.
        unsafe { slice::from_raw_parts_mut(self.start.cast(), self.len) }
    }

    /// Keeps the pages in memory.
    pub(super) fn pin(&self) {
        // SAFETY: the range is mapped.
        assert_eq!(unsafe { libc::mlock(self.start, self.len) }, 0);
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is mapped, and no longer borrowed.
        unsafe { libc::munmap(self.start, self.len) };
    }
}
