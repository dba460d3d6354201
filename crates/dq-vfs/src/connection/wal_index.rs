//! The memory regions of a connection's private WAL-index.

use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard};

pub(crate) use dq_wire::wal::index::{HEADER_SIZE, REGION_SIZE, checkpointed, summary};

/// Maximum number of unused regions that are pooled for new connections. Mapping a region takes several times as long
/// as zeroing one.
const SPARE_MAX: usize = 16;

/// A 32 KiB region of the WAL-index. It starts out zeroed and never moves, because SQLite keeps a pointer to it while
/// the file is open.
pub(crate) struct Region(NonNull<u8>);

// SAFETY: the memory belongs to the region alone; SQLite uses it only in calls on the connection
// that the region belongs to, and these are made by one thread at a time.
unsafe impl Send for Region {}

impl Region {
    /// Returns a new region, or `None` if there is no memory.
    pub(crate) fn map() -> Option<Region> {
        let spare = spare().pop();
        if let Some(region) = spare {
            // SAFETY: the range is exactly the mapping, and only this function has the region.
            unsafe { region.0.as_ptr().write_bytes(0, REGION_SIZE) };
            return Some(region);
        }
        // Each region gets its own mapping, so that `discard` cannot affect another one where kernel pages are larger
        // than a region.
        // SAFETY: an anonymous mapping at an address of the kernel's choice.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                REGION_SIZE,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        if address == libc::MAP_FAILED {
            return None;
        }
        NonNull::new(address.cast()).map(Region)
    }

    /// Returns the address for SQLite.
    pub(crate) fn as_ptr(&self) -> *mut u8 {
        self.0.as_ptr()
    }

    /// Returns a copy of the WAL-index header.
    pub(crate) fn header(&self) -> [u8; HEADER_SIZE] {
        let mut header = [0; HEADER_SIZE];
        // SAFETY: the region is longer than the header. Nothing writes to it at the same time, since this
        // thread is either in a callback of SQLite or outside of all its calls.
        unsafe {
            header
                .as_mut_ptr()
                .copy_from_nonoverlapping(self.0.as_ptr(), HEADER_SIZE)
        };
        header
    }

    /// Writes the WAL-index header.
    pub(crate) fn set_header(&mut self, header: &[u8; HEADER_SIZE]) {
        // SAFETY: as above.
        unsafe {
            self.0
                .as_ptr()
                .copy_from_nonoverlapping(header.as_ptr(), HEADER_SIZE)
        };
    }

    /// Returns the memory to the operating system. The region then holds the new header followed by zeros.
    pub(crate) fn discard(&mut self, header: &[u8; HEADER_SIZE]) {
        // SAFETY: the range is exactly this region's mapping.
        unsafe { libc::madvise(self.0.as_ptr().cast(), REGION_SIZE, libc::MADV_DONTNEED) };
        self.set_header(header);
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let mut spare = spare();
        if spare.len() < SPARE_MAX {
            return spare.push(Region(self.0));
        }
        drop(spare);
        // SAFETY: the range is exactly this region's mapping, and SQLite does not use it any more: regions
        // live as long as the connection's main file is open.
        unsafe { libc::munmap(self.0.as_ptr().cast(), REGION_SIZE) };
    }
}

/// Returns the unused regions.
fn spare() -> MutexGuard<'static, Vec<Region>> {
    static SPARE: Mutex<Vec<Region>> = Mutex::new(Vec::new());
    // Each change is a single step, so a panic leaves a valid list.
    dq_os::lock(&SPARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_region_is_zeroed() {
        let header = [7; HEADER_SIZE];
        for _ in 0..3 {
            let regions: Vec<Region> = (0..SPARE_MAX + 3).filter_map(|_| Region::map()).collect();
            assert_eq!(regions.len(), SPARE_MAX + 3);
            for mut region in regions {
                // SAFETY: the region has this length, and only this test uses it.
                let bytes = unsafe { std::slice::from_raw_parts_mut(region.as_ptr(), REGION_SIZE) };
                assert!(bytes.iter().all(|byte| *byte == 0));
                bytes.fill(9);
                region.set_header(&header);
            }
            assert!(spare().len() <= SPARE_MAX);
        }
    }
}
