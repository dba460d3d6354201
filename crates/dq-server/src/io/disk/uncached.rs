//! A read-only [`Disk`] that bypasses the kernel's cache, which would hide damage and lose what is in use.
//!
//! It is meant for reading files from start to end in the background, and leaves the disk half of its time.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use dq_raft::disk::{Cause, Disk, Listed, Operation};
use dq_raft::{DiskError, FsDisk};
use nix::errno::Errno;

/// Direct I/O needs buffers, offsets and sizes that are multiples of this.
const ALIGNMENT: usize = 4096;

/// How much is read at a time.
const WINDOW_SIZE: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct Uncached<'a> {
    pub(super) disk: &'a FsDisk,
    /// Makes all further reads fail.
    pub(super) is_stopped: &'a AtomicBool,
    /// Gets the last error. A decompressor would pass it off as corrupt content.
    pub(super) failure: &'a RefCell<Option<DiskError>>,
}

#[derive(Debug)]
pub(super) struct UncachedFile {
    file: File,
    name: String,
    window: RefCell<Window>,
}

/// The part of a file that was read last.
#[derive(Debug)]
struct Window {
    /// It has room for the window at an aligned address.
    buffer: Vec<u8>,
    offset: u64,
    size: usize,
}

impl Window {
    fn space(&mut self) -> &mut [u8] {
        let start = self.buffer.as_ptr().align_offset(ALIGNMENT);
        &mut self.buffer[start..][..WINDOW_SIZE]
    }

    /// Returns what it has from `offset` on.
    fn rest(&mut self, offset: u64) -> &[u8] {
        let size = self.size;
        match offset.checked_sub(self.offset) {
            Some(skipped) if skipped < size as u64 => &self.space()[skipped as usize..size],
            _ => &[],
        }
    }

    fn move_to(&mut self, file: &File, offset: u64) -> io::Result<()> {
        let (start, began) = (offset - offset % ALIGNMENT as u64, Instant::now());
        (self.offset, self.size) = (start, 0);
        self.size = loop {
            match file.read_at(self.space(), start) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        thread::sleep(began.elapsed());
        Ok(())
    }
}

impl Uncached<'_> {
    fn failed(&self, operation: Operation, name: &str, error: &io::Error) -> DiskError {
        let cause = error.raw_os_error().map_or(Cause::Incomplete, Cause::Os);
        let error = DiskError::new(operation, name, cause);
        self.failure.replace(Some(error.clone()));
        error
    }

    fn refuse<T>(&self, operation: Operation, name: &str) -> Result<T, DiskError> {
        Err(self.failed(operation, name, &Errno::EROFS.into()))
    }
}

impl Disk for Uncached<'_> {
    type File = UncachedFile;

    fn list(&self) -> Result<Vec<Listed>, DiskError> {
        self.disk.list()
    }

    fn open(&self, name: &str) -> Result<UncachedFile, DiskError> {
        let file = open_uncached(&self.disk.path().join(name));
        Ok(UncachedFile {
            file: file.map_err(|error| self.failed(Operation::Open, name, &error))?,
            name: name.to_owned(),
            window: RefCell::new(Window {
                buffer: vec![0; WINDOW_SIZE + ALIGNMENT],
                offset: 0,
                size: 0,
            }),
        })
    }

    fn size(&self, file: &UncachedFile) -> Result<u64, DiskError> {
        let size = file.file.metadata().map(|it| it.len());
        size.map_err(|error| self.failed(Operation::Read, &file.name, &error))
    }

    fn read_at(
        &self,
        file: &UncachedFile,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, DiskError> {
        let failed = |error: io::Error| self.failed(Operation::Read, &file.name, &error);
        if self.is_stopped.load(Ordering::Relaxed) {
            return Err(failed(Errno::ECANCELED.into()));
        }
        let (mut window, mut done) = (file.window.borrow_mut(), 0);
        while done < buffer.len() {
            let at = offset + done as u64;
            if window.rest(at).is_empty() {
                window.move_to(&file.file, at).map_err(failed)?;
            }
            let rest = window.rest(at);
            let count = rest.len().min(buffer.len() - done);
            if count == 0 {
                break;
            }
            buffer[done..][..count].copy_from_slice(&rest[..count]);
            done += count;
        }
        Ok(done)
    }

    fn create(&self, name: &str) -> Result<UncachedFile, DiskError> {
        self.refuse(Operation::Create, name)
    }

    fn lock(&self, name: &str) -> Result<UncachedFile, DiskError> {
        self.refuse(Operation::Lock, name)
    }

    fn allocate(&self, file: &UncachedFile, _: u64) -> Result<(), DiskError> {
        self.refuse(Operation::Allocate, &file.name)
    }

    fn write_at(&self, file: &UncachedFile, _: u64, _: &[IoSlice<'_>]) -> Result<(), DiskError> {
        self.refuse(Operation::Write, &file.name)
    }

    fn sync_data(&self, file: &UncachedFile) -> Result<(), DiskError> {
        self.refuse(Operation::Sync, &file.name)
    }

    fn truncate(&self, file: &UncachedFile, _: u64) -> Result<(), DiskError> {
        self.refuse(Operation::Truncate, &file.name)
    }

    fn rename(&self, from: &str, _: &str) -> Result<(), DiskError> {
        self.refuse(Operation::Rename, from)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.refuse(Operation::Remove, name)
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        self.refuse(Operation::Sync, "")
    }
}

#[cfg(target_os = "linux")]
fn open_uncached(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;

    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

    let mut options = File::options();
    let direct = options.read(true).custom_flags(nix::libc::O_DIRECT);
    match direct.open(path) {
        // The file system has no direct I/O. Advice that it does not take only makes the check weaker.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => File::open(path)
            .inspect(|it| _ = posix_fadvise(it, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)),
        opened => opened,
    }
}

#[cfg(not(target_os = "linux"))]
fn open_uncached(path: &Path) -> io::Result<File> {
    File::open(path)
}

#[cfg(test)]
mod tests {
    use dq_raft::testing::rng::Rng;

    use super::*;

    #[test]
    fn reads_equal_ordinary_ones() {
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), Rng::new(1));
        let size = 2 * WINDOW_SIZE + 1234;
        std::fs::write(dir.path().join("file"), rng.bytes(size)).unwrap();
        let disk = FsDisk::new(dir.path()).unwrap();
        let uncached = Uncached {
            disk: &disk,
            is_stopped: &AtomicBool::new(false),
            failure: &RefCell::default(),
        };
        let (plain, direct) = (disk.open("file").unwrap(), uncached.open("file").unwrap());
        for _ in 0..40 {
            let edge = *rng.pick(&[10, WINDOW_SIZE, size]);
            let offset = (edge - 10 + rng.below(20)) as u64;
            let length = *rng.pick(&[0, 16, 5000, size]);
            let (mut wanted, mut found) = (vec![0; length], vec![0; length]);
            let count = disk.read_at(&plain, offset, &mut wanted);
            assert_eq!(uncached.read_at(&direct, offset, &mut found), count);
            assert!(found == wanted, "{length} bytes at {offset}");
        }
    }
}
