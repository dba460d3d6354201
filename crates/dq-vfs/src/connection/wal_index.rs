//! A connection's private WAL-index: its memory regions and the format of its header.
//!
//! The first 136 bytes of the WAL-index describe the WAL: two copies of a 48-byte header, then the checkpoint and
//! reader state. SQLite writes them only on commit. Rewriting them is enough to switch SQLite to another version of the
//! database: a header that says "all frames are backfilled, N pages" makes it read the main file, and any change to the
//! header makes it drop its page cache.
//!
//! ```text
//!   0 version  4 unused  8 change counter  12 initialised, byte order, page size
//!  16 mx_frame 20 page count  24 checksum of the last frame  32 salts  40 checksum of this header
//!  48 second copy
//!  96 backfilled frames  100 five read marks  120 lock bytes  128 attempted backfill  132 unused
//! ```
//!
//! All numbers are in native byte order. See SQLite's `wal.c` for the layout.

#![expect(
    clippy::host_endian_bytes,
    reason = "the WAL-index is in the machine's byte order"
)]

use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Size of the header in bytes, including the shared data after it.
pub(crate) const HEADER_SIZE: usize = 136;
/// The only version of the format.
const FORMAT: u32 = 3_007_000;
/// The value of an unused read mark.
const UNUSED_MARK: u32 = u32::MAX;

/// The state of the WAL according to a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    /// Number of the last committed frame; 0 if there is none.
    pub(crate) mx_frame: u32,
    /// Size of the database in pages after it.
    pub(crate) page_count: u32,
}

/// Returns the header of a WAL whose `frames` have all been backfilled into a main file of `page_count` pages.
/// Different version numbers give headers that SQLite sees as different.
pub(crate) fn checkpointed(version_number: u64, page_count: u32, frames: u32) -> [u8; HEADER_SIZE] {
    let mut header = [0; 48];
    header[..4].copy_from_slice(&FORMAT.to_ne_bytes());
    header[8..12].copy_from_slice(&(version_number as u32).to_ne_bytes());
    header[12] = 1;
    header[13] = u8::from(cfg!(target_endian = "big"));
    header[14..16].copy_from_slice(&(crate::PAGE_SIZE as u16).to_ne_bytes());
    header[16..20].copy_from_slice(&frames.to_ne_bytes());
    header[20..24].copy_from_slice(&page_count.to_ne_bytes());
    header[32..40].copy_from_slice(&version_number.to_ne_bytes());
    let [first, second] = checksum(&header[..40]);
    header[40..44].copy_from_slice(&first.to_ne_bytes());
    header[44..48].copy_from_slice(&second.to_ne_bytes());

    let mut all = [0; HEADER_SIZE];
    all[..48].copy_from_slice(&header);
    all[48..96].copy_from_slice(&header);
    all[96..100].copy_from_slice(&frames.to_ne_bytes());
    for mark in 1..5 {
        let at = 100 + 4 * mark;
        all[at..at + 4].copy_from_slice(&UNUSED_MARK.to_ne_bytes());
    }
    all
}

/// Returns the state according to the first copy of the header.
pub(crate) fn summary(header: &[u8; HEADER_SIZE]) -> Summary {
    let word = |at: usize| {
        u32::from_ne_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
    };
    Summary {
        mx_frame: word(16),
        page_count: word(20),
    }
}

/// Computes SQLite's WAL checksum in the machine's byte order. See
/// <https://sqlite.org/fileformat2.html#checksum_algorithm>.
fn checksum(bytes: &[u8]) -> [u32; 2] {
    let mut sums = [0u32; 2];
    for pair in bytes.chunks_exact(8) {
        let first = u32::from_ne_bytes([pair[0], pair[1], pair[2], pair[3]]);
        let second = u32::from_ne_bytes([pair[4], pair[5], pair[6], pair[7]]);
        sums[0] = sums[0].wrapping_add(first).wrapping_add(sums[1]);
        sums[1] = sums[1].wrapping_add(second).wrapping_add(sums[0]);
    }
    sums
}

/// Size of a region in bytes, as SQLite requests it.
pub(crate) const REGION_SIZE: usize = 32 * 1024;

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
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_has_no_frames_and_the_page_count() {
        let header = checkpointed(7, 99, 0);
        let found = summary(&header);
        assert_eq!((found.mx_frame, found.page_count), (0, 99));
        assert_eq!(header[..48], header[48..96], "both copies are the same");
    }

    #[test]
    fn headers_differ_between_versions() {
        let base = checkpointed(1, 1, 0);
        for number in [0, 2, 1 << 32 | 1, u64::MAX] {
            let other = checkpointed(number, 1, 0);
            assert_ne!(other[..48], base[..48], "version {number}");
        }
    }

    #[test]
    fn retired_frames_are_backfilled() {
        let header = checkpointed(1, 1, 5);
        assert_eq!(summary(&header).mx_frame, 5);
        assert_eq!(header[96..100], header[16..20]);
    }

    #[test]
    fn read_marks_start_unused() {
        let header = checkpointed(1, 1, 0);
        assert_eq!(header[96..104], [0; 8]);
        assert_eq!(header[104..120], [255; 16]);
        assert_eq!(header[128..136], [0; 8]);
    }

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
