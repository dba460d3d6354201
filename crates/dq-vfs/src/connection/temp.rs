//! SQLite's temporary files: sorter runs, the copy made by VACUUM, and temporary tables.
//!
//! ```text
//!   write ──▶ memory, up to a limit shared by all files of the store
//!               └─ full ──▶ this file spills to an unlinked file in the directory
//!                             └─ full, or no directory ──▶ SQLITE_FULL: the statement fails
//! ```
//!
//! Invariant: closing a file frees its memory and disk space.
//!
//! Files are never synced, since none outlives its connection.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::pages::spill::{check_writeback, file_system_space};

/// In-memory files are stored in chunks of this size, so that growing a file never copies it.
const PIECE: usize = 64 * 1024;

/// Number of bytes by which a file on disk may grow before the free space is checked again.
const STRIDE: u64 = 16 << 20;

/// Storage for a node's temporary files, with its limits.
#[derive(Debug)]
pub struct TempStore {
    /// The directory to which files spill beyond the memory limit; `None` if they may not spill.
    directory: Option<PathBuf>,
    /// Memory limit for all files together, in bytes.
    memory_max: u64,
    /// Space that must stay free on the directory's file system for other data, in bytes.
    free_min: u64,
    in_memory: AtomicU64,
}

impl TempStore {
    /// Creates a store that keeps all files in memory, without a limit.
    pub fn unbounded() -> TempStore {
        TempStore {
            directory: None,
            memory_max: u64::MAX,
            free_min: 0,
            in_memory: AtomicU64::new(0),
        }
    }

    /// Creates a store that keeps up to `memory_max` bytes in memory. Further files spill to `directory`, as long as
    /// that leaves `free_min` bytes free.
    pub fn new(directory: PathBuf, memory_max: u64, free_min: u64) -> TempStore {
        TempStore {
            directory: Some(directory),
            memory_max,
            free_min,
            in_memory: AtomicU64::new(0),
        }
    }

    /// Returns the memory used by all files, in bytes.
    pub fn in_memory(&self) -> u64 {
        self.in_memory.load(Ordering::Relaxed)
    }

    /// Returns whether the directory's file system has space for `bytes` more. Always true for a store without a
    /// directory.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        let Some(directory) = &self.directory else {
            return true;
        };
        let wanted = self.free_min.saturating_add(bytes);
        File::open(directory).is_ok_and(|directory| check_space(&directory, wanted).is_ok())
    }

    fn take(&self, bytes: u64) -> bool {
        let before = self.in_memory.fetch_add(bytes, Ordering::Relaxed);
        let fits = before.saturating_add(bytes) <= self.memory_max;
        if !fits {
            self.give_back(bytes);
        }
        fits
    }

    fn give_back(&self, bytes: u64) {
        self.in_memory.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Creates a file and unlinks it.
    fn create(&self) -> io::Result<File> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::StorageFull)?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // If the process dies before the unlink, the next start removes files with this prefix.
        let path = directory.join(format!("tmp-sql-{}-{number}", std::process::id()));
        let mut options = OpenOptions::new();
        let file = options
            .mode(0o600)
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        std::fs::remove_file(&path)?;
        Ok(file)
    }
}

/// One temporary file.
#[derive(Debug)]
pub(crate) struct TempFile {
    store: Arc<TempStore>,
    /// Whether the file belongs to a single statement and is not needed to roll it back.
    ends_with_statement: bool,
    place: Place,
    size: u64,
}

#[derive(Debug)]
enum Place {
    Memory(Vec<Option<Box<[u8; PIECE]>>>),
    Disk {
        file: File,
        /// The file size up to which the free space has been checked.
        granted: u64,
        /// Whether writeback has failed, so that some of the content may be lost.
        is_damaged: Cell<bool>,
    },
}

impl TempFile {
    pub(crate) fn new(store: Arc<TempStore>, ends_with_statement: bool) -> TempFile {
        TempFile {
            store,
            ends_with_statement,
            place: Place::Memory(Vec::new()),
            size: 0,
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Reads up to `amount` bytes from `offset` and passes them to `deliver` in order, chunk by chunk. Returns the
    /// number of bytes read.
    pub(crate) fn read(
        &self,
        offset: u64,
        amount: usize,
        mut deliver: impl FnMut(usize, &[u8]),
    ) -> io::Result<usize> {
        let end = self.size.min(offset.saturating_add(amount as u64));
        let mut have = 0;
        let mut buffer = Vec::new();
        while offset + (have as u64) < end {
            let at = offset + have as u64;
            let within = (at % PIECE as u64) as usize;
            let length = (PIECE - within).min((end - at) as usize);
            match &self.place {
                Place::Memory(pieces) => match pieces.get((at / PIECE as u64) as usize) {
                    Some(Some(piece)) => deliver(have, &piece[within..within + length]),
                    // This chunk has never been written.
                    _ => deliver(have, &[0; PIECE][..length]),
                },
                Place::Disk {
                    file, is_damaged, ..
                } => {
                    buffer.resize(length, 0);
                    file.read_exact_at(&mut buffer, at)?;
                    // Check after the read, since the content could have been lost just before it.
                    if check_writeback(file).is_err() || is_damaged.get() {
                        is_damaged.set(true);
                        return Err(io::Error::other("it could not be written to the disk"));
                    }
                    deliver(have, &buffer);
                }
            }
            have += length;
        }
        Ok(have)
    }

    /// Writes `bytes`, spilling the file to disk if the memory limit is reached. A statement-scoped file spills only if
    /// `may_wait` returns true.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if there is no space, [`io::ErrorKind::WouldBlock`] if the statement may not
    /// block, or an I/O error.
    pub(crate) fn write(
        &mut self,
        offset: u64,
        bytes: &[u8],
        may_wait: impl FnOnce() -> bool,
    ) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        if let Place::Memory(pieces) = &mut self.place {
            if write_pieces(pieces, &self.store, offset, bytes) {
                self.size = self.size.max(end);
                return Ok(());
            }
            if self.ends_with_statement && !may_wait() {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.move_to_disk()?;
        }
        let Place::Disk { file, granted, .. } = &mut self.place else {
            return Err(io::ErrorKind::StorageFull.into());
        };
        if end > *granted {
            let more = end + STRIDE;
            check_space(file, self.store.free_min + (more - *granted))?;
            *granted = more;
        }
        file.write_all_at(bytes, offset)?;
        self.size = self.size.max(end);
        Ok(())
    }

    fn move_to_disk(&mut self) -> io::Result<()> {
        let file = self.store.create()?;
        let granted = self.size + STRIDE;
        check_space(&file, self.store.free_min + granted)?;
        file.set_len(self.size)?;
        if let Place::Memory(pieces) = &self.place {
            for (number, piece) in pieces.iter().enumerate() {
                let offset = (number * PIECE) as u64;
                let length = self.size.saturating_sub(offset).min(PIECE as u64) as usize;
                if let Some(piece) = piece {
                    file.write_all_at(&piece[..length], offset)?;
                }
            }
        }
        self.release();
        self.place = Place::Disk {
            file,
            granted,
            is_damaged: Cell::new(false),
        };
        Ok(())
    }

    /// Truncates the file, or extends it with zeros.
    pub(crate) fn truncate(&mut self, size: u64) -> io::Result<()> {
        match &mut self.place {
            Place::Memory(pieces) if size < self.size => {
                let kept = (size.div_ceil(PIECE as u64) as usize).min(pieces.len());
                let gone = pieces.drain(kept..).flatten().count();
                self.store.give_back((gone * PIECE) as u64);
                if !size.is_multiple_of(PIECE as u64)
                    && let Some(Some(last)) = pieces.get_mut((size / PIECE as u64) as usize)
                {
                    last[(size % PIECE as u64) as usize..].fill(0);
                }
            }
            Place::Memory(_) => {}
            Place::Disk { file, granted, .. } => {
                file.set_len(size)?;
                *granted = (*granted).min(size);
            }
        }
        self.size = size;
        Ok(())
    }

    /// Frees the memory of the file.
    fn release(&mut self) {
        if let Place::Memory(pieces) = &mut self.place {
            let held = pieces.drain(..).flatten().count();
            self.store.give_back((held * PIECE) as u64);
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        self.release();
    }
}

/// Writes to in-memory chunks. Returns false, and writes nothing, if that would exceed the store's memory limit.
fn write_pieces(
    pieces: &mut Vec<Option<Box<[u8; PIECE]>>>,
    store: &TempStore,
    offset: u64,
    bytes: &[u8],
) -> bool {
    let (first, end) = (offset / PIECE as u64, offset + bytes.len() as u64);
    let range = first as usize..end.div_ceil(PIECE as u64) as usize;
    let missing = |number: &usize| !matches!(pieces.get(*number), Some(Some(_)));
    let new = range.clone().filter(missing).count();
    if new > 0 && !store.take((new * PIECE) as u64) {
        return false;
    }
    if pieces.len() < range.end {
        pieces.resize_with(range.end, || None);
    }
    let mut left = bytes;
    let mut within = (offset % PIECE as u64) as usize;
    for piece in &mut pieces[range] {
        let piece = piece.get_or_insert_with(|| Box::new([0; PIECE]));
        let (now, later) = left.split_at(left.len().min(PIECE - within));
        piece[within..within + now.len()].copy_from_slice(now);
        (left, within) = (later, 0);
    }
    true
}

/// Returns an error unless unprivileged processes have `bytes` of free space on the file system.
fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let (_, left) = file_system_space(file)?;
    if left >= bytes {
        Ok(())
    } else {
        Err(io::ErrorKind::StorageFull.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(file: &TempFile, offset: u64, amount: usize) -> Vec<u8> {
        let mut found = vec![1; amount];
        let have = file.read(offset, amount, |at, bytes| {
            found[at..at + bytes.len()].copy_from_slice(bytes);
        });
        found.truncate(have.unwrap());
        found
    }

    /// Writes, truncates and reads around chunk boundaries.
    fn check(store: TempStore, moves: bool) {
        let store = Arc::new(store);
        let mut file = TempFile::new(store.clone(), false);
        let mut model = Vec::new();
        let piece = PIECE as u64;
        for (step, offset) in [0, 10, piece - 3, 3 * piece, 2 * piece - 1, 100]
            .into_iter()
            .enumerate()
        {
            let bytes: Vec<u8> = (0..PIECE + 7).map(|at| (at * (step + 3)) as u8).collect();
            file.write(offset, &bytes, || true).unwrap();
            let end = offset as usize + bytes.len();
            model.resize(model.len().max(end), 0);
            model[offset as usize..end].copy_from_slice(&bytes);
            assert_eq!(content(&file, 0, model.len() + 9), model, "step {step}");
        }
        for size in [3 * PIECE - 2, PIECE, PIECE + 5, 1] {
            file.truncate(size as u64).unwrap();
            model.resize(size, 0);
            assert_eq!(file.size(), size as u64);
            assert_eq!(content(&file, 0, 5 * PIECE), model, "{size} bytes");
        }
        assert_eq!(matches!(file.place, Place::Disk { .. }), moves);
        drop(file);
        assert_eq!(store.in_memory(), 0);
    }

    #[test]
    fn a_file_holds_what_was_written_in_memory_and_on_disk() {
        check(TempStore::unbounded(), false);
        let directory = std::env::temp_dir();
        check(TempStore::new(directory.clone(), 2 * PIECE as u64, 0), true);
        check(TempStore::new(directory, 0, 0), true);
    }

    #[test]
    fn a_file_moves_to_the_disk_with_the_first_byte_above_the_limit() {
        let store = TempStore::new(std::env::temp_dir(), 2 * PIECE as u64, 0);
        let mut file = TempFile::new(Arc::new(store), false);
        for (size, moves) in [(2 * PIECE, false), (2 * PIECE + 1, true)] {
            file.write(0, &vec![7; size], || true).unwrap();
            assert_eq!(matches!(file.place, Place::Disk { .. }), moves);
        }
    }

    #[test]
    fn what_ends_with_a_statement_that_may_not_wait_stays_in_memory() {
        let store = Arc::new(TempStore::new(std::env::temp_dir(), PIECE as u64, 0));
        let mut sort = TempFile::new(store.clone(), true);
        sort.write(0, b"first", || unreachable!("there is room"))
            .unwrap();
        let error = sort.write(PIECE as u64, b"second", || false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let mut journal = TempFile::new(store, false);
        journal
            .write(0, b"x", || unreachable!("it has to go on"))
            .unwrap();
        sort.write(PIECE as u64, b"second", || true).unwrap();
        assert_eq!(content(&sort, PIECE as u64, 9), b"second");
    }

    #[test]
    fn without_room_a_write_fails_and_changes_nothing() {
        let full = |store: TempStore| {
            let mut file = TempFile::new(Arc::new(store), false);
            file.write(0, b"first", || true).unwrap();
            let error = file.write(PIECE as u64, b"second", || true).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            assert_eq!(content(&file, 0, 9), b"first");
        };
        let memory_max = PIECE as u64;
        full(TempStore::new(
            std::env::temp_dir(),
            memory_max,
            u64::MAX >> 1,
        ));
        full(TempStore {
            memory_max,
            ..TempStore::unbounded()
        });
        let gone = TempStore::new(PathBuf::from("/nowhere"), 0, 0);
        let mut file = TempFile::new(Arc::new(gone), false);
        assert!(file.write(0, b"x", || true).is_err());
    }
}
