//! The header of SQLite's WAL-index.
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

/// Size of the header in bytes, including the shared data after it.
pub const HEADER_SIZE: usize = 136;
/// The only version of the format.
const FORMAT: u32 = 3_007_000;
/// The value of an unused read mark.
const UNUSED_MARK: u32 = u32::MAX;

/// The state of the WAL according to a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Number of the last committed frame; 0 if there is none.
    pub mx_frame: u32,
    /// Size of the database in pages after it.
    pub page_count: u32,
}

/// Returns the header of a WAL whose `frames` have all been backfilled into a main file of `page_count` pages.
/// Different version numbers give headers that SQLite sees as different.
pub fn checkpointed(version_number: u64, page_count: u32, frames: u32) -> [u8; HEADER_SIZE] {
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
pub fn summary(header: &[u8; HEADER_SIZE]) -> Summary {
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
pub fn checksum(bytes: &[u8]) -> [u32; 2] {
    let mut sums = [0u32; 2];
    for pair in bytes.as_chunks::<8>().0 {
        let first = u32::from_ne_bytes([pair[0], pair[1], pair[2], pair[3]]);
        let second = u32::from_ne_bytes([pair[4], pair[5], pair[6], pair[7]]);
        sums[0] = sums[0].wrapping_add(first).wrapping_add(sums[1]);
        sums[1] = sums[1].wrapping_add(second).wrapping_add(sums[0]);
    }
    sums
}

/// Size of a region in bytes, as SQLite requests it.
pub const REGION_SIZE: usize = 32 * 1024;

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
}
