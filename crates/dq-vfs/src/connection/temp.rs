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
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dq_os::disk::Space;

use crate::pages::os::check_writeback;

/// In-memory files are stored in chunks of this size, so that growing a file never copies it.
const CHUNK: usize = 64 * 1024;

/// Number of bytes by which a file on disk may grow before the free space is checked again.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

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
    pub(crate) fn has_space(&self, bytes: u64) -> bool {
        let Some(directory) = &self.directory else {
            return true;
        };
        let wanted = self.free_min.saturating_add(bytes);
        Space::at(directory).is_ok_and(|space| space.free >= wanted)
    }

    fn reserve(&self, bytes: u64) -> bool {
        let before = self.in_memory.fetch_add(bytes, Ordering::Relaxed);
        let fits = before.saturating_add(bytes) <= self.memory_max;
        if !fits {
            self.unreserve(bytes);
        }
        fits
    }

    fn unreserve(&self, bytes: u64) {
        self.in_memory.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn create(&self) -> io::Result<File> {
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::StorageFull)?;
        // The next start removes files with this prefix.
        dq_os::file::nameless(directory, "tmp-sql-")
    }
}

/// One temporary file.
#[derive(Debug)]
pub(crate) struct TempFile {
    store: Arc<TempStore>,
    /// Whether the file belongs to a single statement and is not needed to roll it back.
    is_statement_scoped: bool,
    storage: Storage,
    size: u64,
}

#[derive(Debug)]
enum Storage {
    Memory(Vec<Option<Box<[u8; CHUNK]>>>),
    Disk {
        file: File,
        /// The file size up to which the free space has been checked.
        checked_size: u64,
        /// Whether writeback has failed, so that some of the content may be lost.
        is_corrupt: Cell<bool>,
    },
}

impl TempFile {
    pub(crate) fn new(store: Arc<TempStore>, is_statement_scoped: bool) -> TempFile {
        TempFile {
            store,
            is_statement_scoped,
            storage: Storage::Memory(Vec::new()),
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
            let within = (at % CHUNK as u64) as usize;
            let length = (CHUNK - within).min((end - at) as usize);
            match &self.storage {
                Storage::Memory(chunks) => match chunks.get((at / CHUNK as u64) as usize) {
                    Some(Some(chunk)) => deliver(have, &chunk[within..within + length]),
                    // This chunk has never been written.
                    _ => deliver(have, &[0; CHUNK][..length]),
                },
                Storage::Disk {
                    file, is_corrupt, ..
                } => {
                    buffer.resize(length, 0);
                    file.read_exact_at(&mut buffer, at)?;
                    // Check after the read, since the content could have been lost just before it.
                    if check_writeback(file).is_err() || is_corrupt.get() {
                        is_corrupt.set(true);
                        return Err(io::Error::other("an earlier write to the disk failed"));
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
        if let Storage::Memory(chunks) = &mut self.storage {
            if write_chunks(chunks, &self.store, offset, bytes) {
                self.size = self.size.max(end);
                return Ok(());
            }
            if self.is_statement_scoped && !may_wait() {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.spill()?;
        }
        let Storage::Disk {
            file, checked_size, ..
        } = &mut self.storage
        else {
            return Err(io::ErrorKind::StorageFull.into());
        };
        if end > *checked_size {
            let more = end + SPACE_CHECK_BYTES;
            check_space(file, self.store.free_min + (more - *checked_size))?;
            *checked_size = more;
        }
        file.write_all_at(bytes, offset)?;
        self.size = self.size.max(end);
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = self.store.create()?;
        let checked_size = self.size + SPACE_CHECK_BYTES;
        check_space(&file, self.store.free_min + checked_size)?;
        file.set_len(self.size)?;
        if let Storage::Memory(chunks) = &self.storage {
            for (number, chunk) in chunks.iter().enumerate() {
                let offset = (number * CHUNK) as u64;
                let length = self.size.saturating_sub(offset).min(CHUNK as u64) as usize;
                if let Some(chunk) = chunk {
                    file.write_all_at(&chunk[..length], offset)?;
                }
            }
        }
        self.release();
        self.storage = Storage::Disk {
            file,
            checked_size,
            is_corrupt: Cell::new(false),
        };
        Ok(())
    }

    /// Truncates the file, or extends it with zeros.
    pub(crate) fn truncate(&mut self, size: u64) -> io::Result<()> {
        match &mut self.storage {
            Storage::Memory(chunks) if size < self.size => {
                let kept = (size.div_ceil(CHUNK as u64) as usize).min(chunks.len());
                let gone = chunks.drain(kept..).flatten().count();
                self.store.unreserve((gone * CHUNK) as u64);
                if !size.is_multiple_of(CHUNK as u64)
                    && let Some(Some(last)) = chunks.get_mut((size / CHUNK as u64) as usize)
                {
                    last[(size % CHUNK as u64) as usize..].fill(0);
                }
            }
            Storage::Memory(_) => {}
            Storage::Disk {
                file, checked_size, ..
            } => {
                file.set_len(size)?;
                *checked_size = (*checked_size).min(size);
            }
        }
        self.size = size;
        Ok(())
    }

    /// Frees the memory of the file.
    fn release(&mut self) {
        if let Storage::Memory(chunks) = &mut self.storage {
            let held = chunks.drain(..).flatten().count();
            self.store.unreserve((held * CHUNK) as u64);
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        self.release();
    }
}

/// Writes to in-memory chunks. Returns false, and writes nothing, if that would exceed the store's memory limit.
fn write_chunks(
    chunks: &mut Vec<Option<Box<[u8; CHUNK]>>>,
    store: &TempStore,
    offset: u64,
    bytes: &[u8],
) -> bool {
    let (first, end) = (offset / CHUNK as u64, offset + bytes.len() as u64);
    let range = first as usize..end.div_ceil(CHUNK as u64) as usize;
    let missing = |number: &usize| !matches!(chunks.get(*number), Some(Some(_)));
    let new = range.clone().filter(missing).count();
    if new > 0 && !store.reserve((new * CHUNK) as u64) {
        return false;
    }
    if chunks.len() < range.end {
        chunks.resize_with(range.end, || None);
    }
    let mut left = bytes;
    let mut within = (offset % CHUNK as u64) as usize;
    for chunk in &mut chunks[range] {
        let chunk = chunk.get_or_insert_with(|| Box::new([0; CHUNK]));
        let (now, later) = left.split_at(left.len().min(CHUNK - within));
        chunk[within..within + now.len()].copy_from_slice(now);
        (left, within) = (later, 0);
    }
    true
}

/// Returns an error unless unprivileged processes have `bytes` of free space on the file system.
fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let left = Space::of(file)?.free;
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
    fn check(store: TempStore, spills: bool) {
        let store = Arc::new(store);
        let mut file = TempFile::new(store.clone(), false);
        let mut model = Vec::new();
        let chunk = CHUNK as u64;
        for (step, offset) in [0, 10, chunk - 3, 3 * chunk, 2 * chunk - 1, 100]
            .into_iter()
            .enumerate()
        {
            let bytes: Vec<u8> = (0..CHUNK + 7).map(|at| (at * (step + 3)) as u8).collect();
            file.write(offset, &bytes, || true).unwrap();
            let end = offset as usize + bytes.len();
            model.resize(model.len().max(end), 0);
            model[offset as usize..end].copy_from_slice(&bytes);
            assert_eq!(content(&file, 0, model.len() + 9), model, "step {step}");
        }
        for size in [3 * CHUNK - 2, CHUNK, CHUNK + 5, 1] {
            file.truncate(size as u64).unwrap();
            model.resize(size, 0);
            assert_eq!(file.size(), size as u64);
            assert_eq!(content(&file, 0, 5 * CHUNK), model, "{size} bytes");
        }
        assert_eq!(matches!(file.storage, Storage::Disk { .. }), spills);
        drop(file);
        assert_eq!(store.in_memory(), 0);
    }

    #[test]
    fn file_round_trips_in_memory_and_on_disk() {
        check(TempStore::unbounded(), false);
        let directory = std::env::temp_dir();
        check(TempStore::new(directory.clone(), 2 * CHUNK as u64, 0), true);
        check(TempStore::new(directory, 0, 0), true);
    }

    #[test]
    fn file_spills_just_above_the_limit() {
        let store = TempStore::new(std::env::temp_dir(), 2 * CHUNK as u64, 0);
        let mut file = TempFile::new(Arc::new(store), false);
        for (size, spills) in [(2 * CHUNK, false), (2 * CHUNK + 1, true)] {
            file.write(0, &vec![7; size], || true).unwrap();
            assert_eq!(matches!(file.storage, Storage::Disk { .. }), spills);
        }
    }

    #[test]
    fn statement_file_spills_only_if_it_may_block() {
        let store = Arc::new(TempStore::new(std::env::temp_dir(), CHUNK as u64, 0));
        let mut sort = TempFile::new(store.clone(), true);
        sort.write(0, b"first", || unreachable!("it fits in memory"))
            .unwrap();
        let error = sort.write(CHUNK as u64, b"second", || false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let mut journal = TempFile::new(store, false);
        journal
            .write(0, b"x", || unreachable!("a journal always spills"))
            .unwrap();
        sort.write(CHUNK as u64, b"second", || true).unwrap();
        assert_eq!(content(&sort, CHUNK as u64, 9), b"second");
    }

    #[test]
    fn write_without_space_changes_nothing() {
        let full = |store: TempStore| {
            let mut file = TempFile::new(Arc::new(store), false);
            file.write(0, b"first", || true).unwrap();
            let error = file.write(CHUNK as u64, b"second", || true).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            assert_eq!(content(&file, 0, 9), b"first");
        };
        let memory_max = CHUNK as u64;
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
