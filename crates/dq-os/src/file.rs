//! Temporary files, and the replacement of a file in one step.
//!
//! A [`NamelessFile`] holds data that does not fit into memory: the node's pages, or a client's large transactions.
//! A successful write proves little, because the kernel writes to the disk later. If that fails, the data stays readable
//! until it is evicted, and then comes back as zeros, as older content, or as an error. The disk may also damage it
//! afterwards. So every write returns a [`Checksum`], which the owner keeps in memory and verifies whenever it reads.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use tempfile::NamedTempFile;

use crate::hash;

/// Creates a file with a new name. Unlike tempfile's own errors, these do not mention that name, which means nothing to a user.
fn create_in(directory: &Path, prefix: &str, mode: u32) -> io::Result<NamedTempFile> {
    let mut options = OpenOptions::new();
    // Others may be able to write to the directory, so this never follows a link.
    options.read(true).write(true).create_new(true).mode(mode);
    tempfile::Builder::new()
        .prefix(prefix)
        .make_in(directory, |path| options.open(path))
}

/// Creates a file that only this user can read, and deletes its name. If the process dies meanwhile, it leaves an empty file whose
/// name begins with `prefix`.
///
/// # Errors
/// The directory is not writable.
pub fn nameless(directory: &Path, prefix: &str) -> io::Result<File> {
    let (file, name) = create_in(directory, prefix, 0o600)?.into_parts();
    match name.close() {
        // A node that starts in this directory removes such files too.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(file),
    }
}

/// Returns whether a file is on a read-only mount.
pub fn is_on_read_only_mount(file: &File) -> bool {
    fstatvfs(file).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY))
}

/// Returns whether a file has been mounted by itself, which only Linux can do.
pub fn is_mount_point(file: &File) -> bool {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};

        let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::empty());
        status.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }
    #[cfg(not(target_os = "linux"))]
    {
        let _ = file;
        false
    }
}

/// The new content of a file, which is on the disk but not yet in place. Dropping it leaves the file as it was.
#[derive(Debug)]
pub struct Replacement<'a> {
    new: NamedTempFile,
    target: &'a Path,
}

impl<'a> Replacement<'a> {
    /// Writes the content beside `target`. The umask applies to `mode`.
    pub fn write(target: &'a Path, content: &[u8], mode: u32) -> io::Result<Replacement<'a>> {
        let name = target.file_name().unwrap_or_default().display();
        let new = create_in(parent(target), &format!("{name}-tmp-"), mode)?;
        new.as_file().write_all(content)?;
        new.as_file().sync_all()?;
        Ok(Replacement { new, target })
    }

    /// Returns where the new content is until the commit.
    pub fn path(&self) -> &Path {
        self.new.path()
    }

    /// Puts the content in place, durably. A reader, or a start after a crash, finds either the old content or the new.
    pub fn commit(self) -> io::Result<()> {
        self.new.persist(self.target)?;
        File::open(parent(self.target))?.sync_all()
    }
}

/// Returns a path that keeps its meaning if the program changes its working directory.
///
/// A relative path stays as it is if that directory cannot be reached from the root, as when a user runs a command in another
/// one's private home.
pub fn anchored(path: &Path) -> PathBuf {
    let base = std::env::current_dir().ok().filter(|it| it.exists());
    base.unwrap_or_default().join(path)
}

/// Appends to a file's name, as SQLite does for a database's WAL and journal.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Returns the directory that contains a path.
pub fn parent(path: &Path) -> &Path {
    let named = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    named.unwrap_or(Path::new("."))
}

/// A file that is deleted when it is closed. The errors of its reads and writes name its directory.
#[derive(Debug)]
pub struct NamelessFile {
    file: File,
    directory: PathBuf,
    /// A write beyond this size would end the process with SIGXFSZ.
    size_max: u64,
}

/// The checksum of data that has been written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum(pub u32);

impl Checksum {
    fn of(data: &[u8]) -> Checksum {
        Checksum(hash::xxh3(0, data) as u32)
    }
}

impl NamelessFile {
    /// Creates a [`nameless`] file.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn create(directory: &Path, prefix: &str) -> io::Result<NamelessFile> {
        let (size_max, _) = getrlimit(Resource::RLIMIT_FSIZE)?;
        Ok(NamelessFile {
            file: nameless(directory, prefix)?,
            directory: directory.to_owned(),
            size_max,
        })
    }

    /// Returns the descriptor.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the directory in which the file was created.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Writes data. Returns the checksum of each piece of `piece_size` bytes, for pieces that are read separately.
    ///
    /// # Errors
    /// The disk is full or has failed, or the file would exceed the process's limit.
    pub fn write_pieces<'a>(
        &self,
        offset: u64,
        data: &'a [u8],
        piece_size: usize,
    ) -> io::Result<impl Iterator<Item = Checksum> + use<'a>> {
        self.write_all(offset, data)?;
        Ok(data.chunks(piece_size).map(Checksum::of))
    }

    /// Like [`NamelessFile::write_pieces`], for a single piece.
    ///
    /// # Errors
    /// The same.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<Checksum> {
        self.write_all(offset, data)?;
        Ok(Checksum::of(data))
    }

    fn write_all(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset.saturating_add(data.len() as u64) > self.size_max {
            return Err(self.failed(&io::ErrorKind::FileTooLarge.into()));
        }
        (self.file.write_all_at(data, offset)).map_err(|error| self.failed(&error))
    }

    /// Reads a piece, and verifies it.
    ///
    /// # Errors
    /// The disk fails, or returns something else than was written. The buffer must then not be used.
    pub fn read(&self, offset: u64, buffer: &mut [u8], expected: Checksum) -> io::Result<()> {
        (self.file.read_exact_at(buffer, offset)).map_err(|error| self.failed(&error))?;
        self.verify(buffer, expected)
    }

    /// Verifies a piece that is read through a mapping.
    ///
    /// # Errors
    /// It is not what was written.
    pub fn verify(&self, piece: &[u8], expected: Checksum) -> io::Result<()> {
        if Checksum::of(piece) == expected {
            return Ok(());
        }
        let why = "the disk has returned other data than was written";
        Err(self.failed(&io::Error::new(io::ErrorKind::InvalidData, why)))
    }

    /// Adds the file's directory to an error.
    pub fn failed(&self, error: &io::Error) -> io::Error {
        failed_in(&self.directory, error)
    }
}

/// Adds a directory to an error.
pub fn failed_in(directory: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", directory.display()))
}
