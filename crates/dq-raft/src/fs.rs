//! The [`Disk`] implementation for a directory on a real file system.
//!
//! It uses plain buffered writes at exact offsets, followed by `fdatasync`. C dqlite's block-aligned writes leave no
//! trace in the files, so neither `O_DIRECT` nor kernel AIO is needed for writing. Files are created with mode 0600 and
//! close-on-exec. This is the only place that retries on `EINTR`.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dq_wire::disk::names::FileName;
use nix::errno::Errno;

use crate::disk::{Cause, Disk, DiskError, Listed, Operation, libc_errno};

/// The files of one directory.
#[derive(Debug, Clone)]
pub struct FsDisk {
    directory: Arc<PathBuf>,
    view: Option<View>,
    /// Whether `view` is also used for files that a node would modify.
    maps_open_segments: bool,
    /// The user and group that should own new files.
    owner: Option<(u32, u32)>,
    /// See [`FsDisk::wait_for_descriptors`].
    waits_for_descriptors: Arc<AtomicBool>,
}

/// Memory-maps the given number of bytes from the start of a file.
pub type View = fn(&File, usize) -> io::Result<Bytes>;

/// Smaller files are read instead of mapped, which is faster and takes little memory.
const VIEW_SIZE_MIN: u64 = 1 << 20;

/// An open file, with the name it was opened by for use in error messages.
#[derive(Debug)]
pub struct FsFile {
    file: File,
    name: String,
    /// The id of the process that locked it.
    locked_by: Option<u32>,
}

impl Drop for FsFile {
    fn drop(&mut self) {
        // A forked child shares the lock and would keep it held after we close the file, so unlock explicitly. The
        // child itself must not unlock.
        if self.locked_by.is_some_and(|id| id == std::process::id()) {
            let _ = self.file.unlock();
        }
    }
}

impl FsDisk {
    /// Returns the disk for the directory at `path`. The path is made absolute, so that the process
    /// may change its working directory later.
    pub fn new(path: &Path) -> io::Result<FsDisk> {
        Ok(FsDisk {
            directory: Arc::new(path.canonicalize()?),
            view: None,
            maps_open_segments: false,
            owner: None,
            waits_for_descriptors: Arc::default(),
        })
    }

    /// Returns a copy of this disk that memory-maps large log files.
    pub(crate) fn with_view(&self, view: View) -> FsDisk {
        FsDisk {
            maps_open_segments: true,
            ..self.with_unlocked_view(view)
        }
    }

    /// Returns a copy of this disk that memory-maps only closed segments, for use without the directory's lock. A running
    /// node truncates its open segment, and reading the removed part of a mapping would kill this process.
    pub fn with_unlocked_view(&self, view: View) -> FsDisk {
        FsDisk {
            view: Some(view),
            maps_open_segments: false,
            ..self.clone()
        }
    }

    /// Makes new files belong to the owner of the existing log, if there is one. This is for tools that root runs on a
    /// service's directory.
    pub fn keeping_owner(self) -> FsDisk {
        let log = std::fs::metadata(self.directory.join("metadata1"));
        FsDisk {
            owner: log.ok().map(|log| (log.uid(), log.gid())),
            ..self
        }
    }

    /// Returns the directory's absolute path.
    pub fn path(&self) -> &Path {
        &self.directory
    }

    /// Sets whether this disk and its clones wait indefinitely while the process or system is out of file descriptors.
    /// Otherwise they give up after a second. Turning it off also ends the waits in progress.
    ///
    /// A running node waits, because an error would stop it for good, whereas the host application and its clients
    /// release their descriptors eventually.
    pub fn wait_for_descriptors(&self, on: bool) {
        self.waits_for_descriptors.store(on, Ordering::Relaxed);
    }

    /// Like [`Disk::lock`], but the file must exist and the directory need not be writable.
    pub(crate) fn lock_to_read(&self, name: &str) -> Result<FsFile, DiskError> {
        locked(self.open_to_read(name)?)
    }

    fn open_to_read(&self, name: &str) -> Result<FsFile, DiskError> {
        let file = self.open_with_retry(|| File::open(self.directory.join(name)));
        Ok(FsFile {
            file: file.map_err(|e| error(Operation::Open, name, &e))?,
            name: name.to_owned(),
            locked_by: None,
        })
    }

    /// Runs `open`, retrying while there is no free file descriptor.
    fn open_with_retry<T>(&self, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
        const WAIT: Duration = Duration::from_millis(10);
        const WAITS: u64 = 100;

        let is_shortage = |error: &io::Error| {
            let errno = error.raw_os_error().map(Errno::from_raw);
            matches!(errno, Some(Errno::EMFILE | Errno::ENFILE))
        };
        let may_wait =
            |waits: &u64| *waits < WAITS || self.waits_for_descriptors.load(Ordering::Relaxed);
        for waits in (0..).take_while(may_wait) {
            match open() {
                Err(error) if is_shortage(&error) => {
                    if waits == 0 {
                        ::log::warn!("log blocked until a file descriptor is free: {error}");
                    }
                    std::thread::sleep(WAIT);
                }
                opened => return opened,
            }
        }
        open()
    }

    fn open_with(
        &self,
        operation: Operation,
        name: &str,
        options: &mut OpenOptions,
    ) -> Result<FsFile, DiskError> {
        let options = options.read(true).write(true).mode(0o600);
        let file = self
            .open_with_retry(|| options.open(self.directory.join(name)))
            .map_err(|e| error(operation, name, &e))?;
        Ok(FsFile {
            file,
            name: name.to_owned(),
            locked_by: None,
        })
    }
}

impl Disk for FsDisk {
    type File = FsFile;

    fn list(&self) -> Result<Vec<Listed>, DiskError> {
        let failed = |e: io::Error| error(Operation::List, "", &e);
        let mut files = Vec::new();
        for entry in self
            .open_with_retry(|| std::fs::read_dir(&*self.directory))
            .map_err(failed)?
        {
            let entry = entry.map_err(failed)?;
            // A name that is not UTF-8 is not one of a node's files.
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let metadata = match entry.metadata() {
                Ok(metadata) => metadata,
                // The owning process removed it after the directory was read.
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => return Err(error(Operation::List, &name, &e)),
            };
            if metadata.is_file() {
                files.push(Listed {
                    name,
                    size: metadata.len(),
                });
            }
        }
        Ok(files)
    }

    fn open(&self, name: &str) -> Result<FsFile, DiskError> {
        match self.open_with(Operation::Open, name, &mut OpenOptions::new()) {
            // Fall back to read-only access on a read-only file system.
            Err(error) if error.is_read_only() => self.open_to_read(name),
            opened => opened,
        }
    }

    fn create(&self, name: &str) -> Result<FsFile, DiskError> {
        let created =
            self.open_with(Operation::Create, name, OpenOptions::new().create_new(true))?;
        if let Some((user, group)) = self.owner {
            let failed = |e: io::Error| error(Operation::Create, name, &e);
            if created.file.metadata().map_err(failed)?.uid() != user {
                fchown(&created.file, Some(user), Some(group)).map_err(failed)?;
            }
        }
        Ok(created)
    }

    fn lock(&self, name: &str) -> Result<FsFile, DiskError> {
        if self.owner.is_some()
            && let Err(error) = self.create(name)
            && error.cause != Cause::Os(libc_errno::EEXIST)
        {
            return Err(error);
        }
        let file = self.open_with(Operation::Lock, name, OpenOptions::new().create(true))?;
        locked(file)
    }

    fn allocate(&self, file: &FsFile, size: u64) -> Result<(), DiskError> {
        let failed = |e: &io::Error| error(Operation::Allocate, &file.name, e);
        let current = file.file.metadata().map_err(|e| failed(&e))?.len();
        if current >= size {
            return Ok(());
        }
        match fallocate(&file.file, current, size - current) {
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {
                // The file system does not support preallocation, so write zeros instead.
                write_zeros(&file.file, current, size).map_err(|e| failed(&e))
            }
            done => done.map_err(|errno| failed(&errno.into())),
        }
    }

    fn size(&self, file: &FsFile) -> Result<u64, DiskError> {
        match file.file.metadata() {
            Ok(metadata) => Ok(metadata.len()),
            Err(e) => Err(error(Operation::Read, &file.name, &e)),
        }
    }

    fn read_at(&self, file: &FsFile, offset: u64, buffer: &mut [u8]) -> Result<usize, DiskError> {
        let mut done = 0;
        while done < buffer.len() {
            match file.file.read_at(&mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(error(Operation::Read, &file.name, &e)),
            }
        }
        Ok(done)
    }

    fn write_at(
        &self,
        file: &FsFile,
        offset: u64,
        chunks: &[IoSlice<'_>],
    ) -> Result<(), DiskError> {
        write_all_vectored(&file.file, offset, chunks)
            .map_err(|cause| DiskError::new(Operation::Write, &file.name, cause))
    }

    fn sync_data(&self, file: &FsFile) -> Result<(), DiskError> {
        file.file
            .sync_data()
            .map_err(|e| error(Operation::Sync, &file.name, &e))
    }

    fn is_stored(&self, name: &str, size: u64) -> Option<bool> {
        let path = self.directory.join(name);
        // Not every file system supports direct I/O.
        let stored = open_direct(&path).ok()?;
        match File::open(&path).and_then(|cached| prefixes_equal(&cached, &stored, size)) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => None,
            // Data that cannot be read back counts as not stored.
            equal => Some(equal.unwrap_or(false)),
        }
    }

    fn truncate(&self, file: &FsFile, size: u64) -> Result<(), DiskError> {
        file.file
            .set_len(size)
            .map_err(|e| error(Operation::Truncate, &file.name, &e))
    }

    fn directory(&self) -> Option<&Path> {
        Some(self.path())
    }

    fn view(&self, name: &str, size_max: u64) -> Result<Bytes, DiskError> {
        let is_closed = matches!(FileName::parse(name), Some(FileName::ClosedSegment { .. }));
        if let Some(view) = self.view
            && (is_closed || self.maps_open_segments)
        {
            let file = self.open(name)?;
            let size = self.size(&file)?;
            if (VIEW_SIZE_MIN..=size_max).contains(&size)
                && let Ok(size) = usize::try_from(size)
                && let Ok(content) = view(&file.file, size)
            {
                // A bad sector in a mapping would end the process, whereas here it is an error.
                let mut whole = io::BufReader::with_capacity(256 << 10, &file.file);
                io::copy(&mut whole, &mut io::sink())
                    .map_err(|e| error(Operation::Read, name, &e))?;
                return Ok(content);
            }
        }
        // Not every file system supports mmap.
        self.read(name, size_max).map(Bytes::from)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        std::fs::rename(self.directory.join(from), self.directory.join(to))
            .map_err(|e| error(Operation::Rename, from, &e))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        std::fs::remove_file(self.directory.join(name))
            .map_err(|e| error(Operation::Remove, name, &e))
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        self.open_with_retry(|| File::open(&*self.directory))
            .and_then(|directory| directory.sync_all())
            .map_err(|e| error(Operation::Sync, "", &e))
    }
}

fn locked(mut file: FsFile) -> Result<FsFile, DiskError> {
    file.locked_by = Some(std::process::id());
    let failed = |cause| Err(DiskError::new(Operation::Lock, &file.name, cause));
    loop {
        match file.file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => return failed(Cause::Os(libc_errno::EWOULDBLOCK)),
            Err(TryLockError::Error(e)) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(TryLockError::Error(e)) => return Err(error(Operation::Lock, &file.name, &e)),
        }
    }
}

fn error(operation: Operation, name: &str, e: &io::Error) -> DiskError {
    let cause = match e.raw_os_error() {
        Some(errno) => Cause::Os(errno),
        None => Cause::Incomplete,
    };
    DiskError::new(operation, name, cause)
}

#[cfg(target_os = "linux")]
fn fallocate(file: &File, offset: u64, length: u64) -> Result<(), Errno> {
    use nix::fcntl::{FallocateFlags, fallocate};

    let offset = i64::try_from(offset).map_err(|_| Errno::EFBIG)?;
    let length = i64::try_from(length).map_err(|_| Errno::EFBIG)?;
    loop {
        match fallocate(file, FallocateFlags::empty(), offset, length) {
            Err(Errno::EINTR) => {}
            done => return done,
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn fallocate(_file: &File, _offset: u64, _length: u64) -> Result<(), Errno> {
    Err(Errno::EOPNOTSUPP)
}

/// Opens a file for direct I/O, bypassing the page cache.
#[cfg(target_os = "linux")]
fn open_direct(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_DIRECT)
        .open(path)
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_path: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether the first `size` bytes of two files are equal. The second file is read in large aligned chunks into
/// an aligned buffer, as direct I/O requires.
fn prefixes_equal(cached: &File, stored: &File, size: u64) -> io::Result<bool> {
    const CHUNK_SIZE: usize = 1 << 20;
    const ALIGNMENT: usize = 4096;

    let mut one = vec![0; CHUNK_SIZE];
    let mut other = vec![0; CHUNK_SIZE + ALIGNMENT];
    let aligned = other.as_ptr().align_offset(ALIGNMENT);
    let other = &mut other[aligned..aligned + CHUNK_SIZE];
    for offset in (0..size).step_by(CHUNK_SIZE) {
        let wanted = usize::try_from(size - offset).map_or(CHUNK_SIZE, |rest| rest.min(CHUNK_SIZE));
        cached.read_exact_at(&mut one[..wanted], offset)?;
        if stored.read_at(other, offset)? < wanted || one[..wanted] != other[..wanted] {
            return Ok(false);
        }
    }
    Ok(true)
}

fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    let mut at = from;
    while at < to {
        let length = usize::try_from(to - at).map_or(zeros.len(), |rest| rest.min(zeros.len()));
        file.write_all_at(&zeros[..length], at)?;
        at += length as u64;
    }
    Ok(())
}

/// Writes with `pwritev`, looping over short writes and the kernel's limit on buffers. Only the largest batches need
/// more than one call.
fn write_all_vectored(file: &File, offset: u64, chunks: &[IoSlice<'_>]) -> Result<(), Cause> {
    /// IOV_MAX of Linux and macOS.
    const IOV_MAX: usize = 1024;

    let mut at = offset;
    for group in chunks.chunks(IOV_MAX) {
        let mut group = group.to_vec();
        let mut rest = &mut group[..];
        // Skip leading empty buffers. The call after each write does the same.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let position = i64::try_from(at).map_err(|_| Cause::Os(Errno::EFBIG as i32))?;
            let written = match nix::sys::uio::pwritev(file, rest, position) {
                Ok(0) => return Err(Cause::Incomplete),
                Ok(written) => written,
                Err(Errno::EINTR) => continue,
                Err(errno) => return Err(Cause::Os(errno as i32)),
            };
            at += written as u64;
            IoSlice::advance_slices(&mut rest, written);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
