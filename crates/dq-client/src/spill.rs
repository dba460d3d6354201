//! Nameless files for data that does not fit into memory.
//!
//! A successful write proves little, because the kernel writes to the disk later. If that fails, the data stays readable
//! until it is evicted, and then comes back as zeros, as older content, or as an error. So every [`Block`] keeps a
//! checksum in memory, and is verified whenever it is read. Nothing is read through a mapping, where an error of the disk
//! would end the process with SIGBUS.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{env, io, process};

use dq_wire::disk::checksum::checksum;
use nix::sys::resource::{Resource, getrlimit};

/// Data in a spill file. The file is deleted together with its last block.
#[derive(Clone)]
pub struct Block {
    file: Arc<SpillFile>,
    offset: u64,
    length: u32,
    checksum: u32,
}

struct SpillFile {
    file: File,
    directory: PathBuf,
    /// A write beyond this size would end the process with SIGXFSZ.
    size_max: u64,
}

/// Appends blocks to a file, which it creates when it is first needed.
pub struct Spill {
    /// What the name of the file begins with, as `lsof` shows it.
    name: &'static str,
    /// The file, and its size.
    open: Option<(Arc<SpillFile>, u64)>,
}

impl Spill {
    /// Creates a spill without a file.
    pub fn new(name: &'static str) -> Spill {
        Spill { name, open: None }
    }

    /// Stores up to 4 GiB in the first of SQLite's temporary directories that is on a disk.
    ///
    /// # Errors
    /// There is no such directory, or the write fails.
    pub fn append(&mut self, data: &[u8]) -> io::Result<Block> {
        let (file, size) = match &mut self.open {
            Some(open) => open,
            none => {
                let created = temporary_directories().find_map(|it| create(it, self.name).ok());
                let lack = || io::Error::other("no temporary directory is writable and on a disk");
                none.insert((created.ok_or_else(lack)?, 0))
            }
        };
        let block = Block::write(file, *size, data)?;
        *size += data.len() as u64;
        Ok(block)
    }

    /// Lets go of the file.
    pub fn release(&mut self) {
        self.open = None;
    }
}

impl Block {
    fn write(file: &Arc<SpillFile>, offset: u64, data: &[u8]) -> io::Result<Block> {
        let length = u32::try_from(data.len()).ok();
        let length = length.filter(|it| offset + u64::from(*it) <= file.size_max);
        let length = length.ok_or_else(|| file.failed(io::ErrorKind::FileTooLarge.into()))?;
        let written = file.file.write_all_at(data, offset);
        written.map_err(|error| file.failed(error))?;
        Ok(Block {
            file: file.clone(),
            offset,
            length,
            checksum: checksum(data),
        })
    }

    /// Returns the number of bytes.
    pub fn size(&self) -> usize {
        self.length as usize
    }

    /// Reads the block, and verifies it.
    ///
    /// # Errors
    /// The disk fails, or returns something else than was written. The buffer must then not be used.
    ///
    /// # Panics
    /// The buffer has another size.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<()> {
        assert_eq!(buffer.len(), self.size());
        let read = self.file.file.read_exact_at(buffer, self.offset);
        read.map_err(|error| self.file.failed(error))?;
        if checksum(buffer) != self.checksum {
            let why = "the disk has returned other data than was written";
            return Err((self.file).failed(io::Error::new(io::ErrorKind::InvalidData, why)));
        }
        Ok(())
    }

    /// Replaces the content in place.
    ///
    /// # Errors
    /// The write fails. A later read then returns the old content, or an error.
    ///
    /// # Panics
    /// The data has another size.
    pub fn overwrite(&mut self, data: &[u8]) -> io::Result<()> {
        assert_eq!(data.len(), self.size());
        *self = Block::write(&self.file, self.offset, data)?;
        Ok(())
    }
}

impl SpillFile {
    fn failed(&self, error: io::Error) -> io::Error {
        let message = format!("{}: {error}", self.directory.display());
        io::Error::new(error.kind(), message)
    }
}

fn temporary_directories() -> impl Iterator<Item = PathBuf> {
    let chosen = ["SQLITE_TMPDIR", "TMPDIR"].into_iter();
    let chosen = chosen.filter_map(env::var_os).filter(|it| !it.is_empty());
    (chosen.chain(["/var/tmp".into(), "/tmp".into()])).map(PathBuf::from)
}

/// Creates a nameless file, unless the directory's files take memory, so that spilling to it would save none.
fn create(directory: PathBuf, name: &str) -> io::Result<Arc<SpillFile>> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    if is_in_memory(&directory) {
        return Err(io::Error::other("it is not on a disk"));
    }
    let (size_max, _) = getrlimit(Resource::RLIMIT_FSIZE)?;
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(0o600);
    loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = directory.join(format!("{name}.{}.{number}", process::id()));
        let file = match options.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            opened => opened?,
        };
        fs::remove_file(&path)?;
        return Ok(Arc::new(SpillFile {
            file,
            directory,
            size_max,
        }));
    }
}

#[cfg(target_os = "linux")]
fn is_in_memory(directory: &Path) -> bool {
    use nix::sys::statfs::{FsType, TMPFS_MAGIC, statfs};
    const RAMFS_MAGIC: FsType = FsType(0x8584_58f6);
    statfs(directory).is_ok_and(|it| [TMPFS_MAGIC, RAMFS_MAGIC].contains(&it.filesystem_type()))
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_outdated_and_missing_data_is_an_error() {
        let mut spill = Spill::new("dq-test");
        let [mut first, second] = [1, 2].map(|byte| spill.append(&[byte; 100]).unwrap());
        let read = |block: &Block| {
            let mut buffer = [0; 100];
            block.read(&mut buffer).ok().map(|()| buffer[0])
        };
        first.overwrite(&[3; 100]).unwrap();
        assert_eq!((read(&first), read(&second)), (Some(3), Some(2)));
        let file = &first.file.file;
        for lost in [0, 1] {
            file.write_all_at(&[lost; 100], 0).unwrap();
            assert_eq!((read(&first), read(&second)), (None, Some(2)));
        }
        file.set_len(150).unwrap();
        assert_eq!(read(&second), None);
    }
}
