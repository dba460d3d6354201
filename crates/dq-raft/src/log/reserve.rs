//! Disk space reserved for starting on a full disk.
//!
//! A single node writes an entry before it serves anything, including reads. A clean shutdown leaves no open segments,
//! and other programs may fill the disk before the next start. So the node leaves behind a small empty segment, under a
//! name that C dqlite ignores.

use crate::disk::{self, Disk, DiskError};

/// The name of the reserve file.
pub const RESERVE_FILE: &str = "dq-reserve";

/// The size of the reserve in bytes: enough for the entries of a few hundred elections.
const SIZE: u64 = 64 << 10;

/// The smallest size to try: one block on most file systems.
const SIZE_MIN: u64 = 4 << 10;

/// Returns the segment sizes to try on a full disk, in descending order and at most `segment_size`.
pub(crate) fn sizes(segment_size: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(SIZE.min(segment_size)), |size| {
        (size / 2 >= SIZE_MIN).then_some(size / 2)
    })
}

/// Creates the largest reserve that fits. It is not an error if none does.
pub(crate) fn keep<D: Disk>(disk: &D, segment_size: u64) -> Result<(), DiskError> {
    let has = match disk.open(RESERVE_FILE) {
        Ok(file) => disk.size(&file)?,
        Err(error) if error.is_not_found() => 0,
        Err(error) => return Err(error),
    };
    for size in sizes(segment_size).take_while(|size| *size > has) {
        match disk::replace(disk, RESERVE_FILE, &vec![0; size as usize]) {
            Err(error) if error.is_no_space() => {}
            done => return done,
        }
    }
    Ok(())
}

/// Turns the reserve into an open segment. Returns the file and its size, or `None` if the reserve is missing or
/// corrupt.
pub(crate) fn take<D: Disk>(disk: &D, name: &str) -> Result<Option<(D::File, u64)>, DiskError> {
    let content = match disk.read(RESERVE_FILE, SIZE) {
        Ok(content) => content,
        Err(error) if error.is_not_found() || error.is_too_large() => return Ok(None),
        Err(error) => return Err(error),
    };
    if content.is_empty() || content.len() % 8 != 0 || content.iter().any(|byte| *byte != 0) {
        return Ok(None);
    }
    disk.rename(RESERVE_FILE, name)?;
    disk.sync_directory()?;
    Ok(Some((disk.open(name)?, content.len() as u64)))
}
