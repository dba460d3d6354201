//! Nameless files for data that does not fit into memory: the node's pages, and a client's large transactions.
//!
//! A successful write proves little, because the kernel writes to the disk later. If that fails, the data stays readable
//! until it is evicted, and then comes back as zeros, as older content, or as an error. The disk may also damage it
//! afterwards. So every write returns a [`Checksum`], which the owner keeps in memory and verifies whenever it reads.

#![forbid(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, process};

use nix::sys::resource::{Resource, getrlimit};

pub mod hash;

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
    /// Creates a file that only this user can read. If the process dies meanwhile, it leaves an empty file whose name begins
    /// with `prefix`.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn create(directory: &Path, prefix: &str) -> io::Result<NamelessFile> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let (size_max, _) = getrlimit(Resource::RLIMIT_FSIZE)?;
        let mut options = OpenOptions::new();
        // Others may be able to write to the directory, so this never follows a link.
        options.read(true).write(true).create_new(true).mode(0o600);
        loop {
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = directory.join(format!("{prefix}{}.{number}", process::id()));
            let file = match options.open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                opened => opened?,
            };
            return match fs::remove_file(&path) {
                // A node that starts in this directory removes such files too.
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(NamelessFile {
                    file,
                    directory: directory.to_owned(),
                    size_max,
                }),
            };
        }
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
