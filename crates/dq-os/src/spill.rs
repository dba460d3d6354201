//! Blocks of data that do not fit into memory, in whichever temporary directory has room.
//!
//! Every [`Block`] keeps a checksum in memory, and is verified whenever it is read, for the reasons given in [`crate::file`].
//! Nothing is read through a mapping, where an error of the disk would end the process with SIGBUS.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, io};

use crate::disk::Space;
use crate::file::{Checksum, NamelessFile, failed_in};

/// How many bytes are written between two looks at a disk's free space.
const GRANT: u64 = 1 << 20;

/// Data in a spill file. The file is deleted together with its last block.
#[derive(Clone)]
pub struct Block {
    file: Arc<NamelessFile>,
    offset: u64,
    length: u32,
    checksum: Checksum,
}

/// A directory that a [`Spill`] tries as well, because its owner is known to have it.
#[derive(Clone)]
pub struct Home {
    /// Its path.
    pub directory: PathBuf,
    /// How many bytes its owner needs to stay free on that disk, through whichever directory the disk is reached.
    pub free_min: u64,
    /// Whether it comes before the temporary directories, instead of after them.
    pub is_first: bool,
}

/// Appends blocks to a file in its home, or in one of SQLite's temporary directories that is on a disk. When a file takes
/// no more, it goes on in the next directory.
pub struct Spill {
    /// What the name of the file begins with, as `lsof` shows it.
    name: &'static str,
    home: Option<Home>,
    /// How many bytes have to stay free on other disks than the home's.
    free_min: u64,
    open: Option<Open>,
    /// For each directory that has been given up, in order, why.
    failures: Vec<String>,
}

/// The file that is being filled.
struct Open {
    file: Arc<NamelessFile>,
    size: u64,
    free_min: u64,
    /// The size up to which the disk was last found to have room.
    granted: u64,
}

impl Spill {
    /// Creates a spill, which has no file until it needs one.
    pub fn new(name: &'static str, home: Option<Home>) -> Spill {
        Spill {
            name,
            home,
            free_min: 0,
            open: None,
            failures: Vec::new(),
        }
    }

    /// Creates a spill without a home, which leaves `free_min` bytes free on every disk.
    pub fn with_reserve(name: &'static str, free_min: u64) -> Spill {
        Spill {
            free_min,
            ..Spill::new(name, None)
        }
    }

    /// Stores up to 4 GiB.
    ///
    /// # Errors
    /// Every directory has failed since the last [`release`](Self::release). The message has the reasons.
    pub fn append(&mut self, data: &[u8]) -> io::Result<Block> {
        loop {
            let appended = match &mut self.open {
                Some(open) => open.append(data),
                None => {
                    let next = directories(self.home.as_ref()).nth(self.failures.len());
                    let next = next.ok_or_else(|| io::Error::other(self.failures.join("; ")))?;
                    let open = Open::create(&next, self);
                    (open.map_err(|error| failed_in(&next, &error)))
                        .and_then(|open| self.open.insert(open).append(data))
                }
            };
            match appended {
                Ok(block) => return Ok(block),
                Err(error) => self.failures.push(error.to_string()),
            }
            self.open = None;
        }
    }

    /// Changes how many bytes have to stay free on the home's disk, from the next block on.
    pub fn keep_free(&mut self, bytes: u64) {
        if let Some(home) = &mut self.home {
            home.free_min = bytes;
        }
        if let Some(open) = self.open.as_mut().filter(|open| open.free_min > 0) {
            (open.free_min, open.granted) = (bytes, 0);
        }
    }

    /// Returns the size of the file that is being filled, if there is one.
    pub fn file_size(&self) -> Option<u64> {
        self.open.as_ref().map(|open| open.size)
    }

    /// Lets go of the file, and gives all directories another chance.
    pub fn release(&mut self) {
        self.open = None;
        self.failures.clear();
    }
}

impl Open {
    fn create(directory: &Path, spill: &Spill) -> io::Result<Open> {
        let file = create(directory, spill.name)?;
        let device = file.file().metadata()?.dev();
        let is_shared = |home: &&Home| home.directory.metadata().is_ok_and(|it| it.dev() == device);
        let home = spill.home.as_ref().filter(is_shared);
        Ok(Open {
            file,
            size: 0,
            free_min: home.map_or(spill.free_min, |home| home.free_min),
            granted: 0,
        })
    }

    fn append(&mut self, data: &[u8]) -> io::Result<Block> {
        let end = self.size + data.len() as u64;
        if self.free_min > 0 && end > self.granted {
            let disk = Space::of(self.file.file()).map_err(|error| self.file.failed(&error))?;
            if disk.free < self.free_min.saturating_add(end + GRANT - self.size) {
                let why = format!("{} MiB have to stay free", self.free_min >> 20);
                return Err((self.file).failed(&io::Error::new(io::ErrorKind::StorageFull, why)));
            }
            self.granted = end + GRANT;
        }
        let block = Block::write(&self.file, self.size, data)?;
        self.size = end;
        Ok(block)
    }
}

impl Block {
    fn write(file: &Arc<NamelessFile>, offset: u64, data: &[u8]) -> io::Result<Block> {
        let too_large = |_| file.failed(&io::ErrorKind::FileTooLarge.into());
        Ok(Block {
            file: file.clone(),
            offset,
            length: u32::try_from(data.len()).map_err(too_large)?,
            checksum: file.write(offset, data)?,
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
        self.file.read(self.offset, buffer, self.checksum)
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

fn directories(home: Option<&Home>) -> impl Iterator<Item = PathBuf> {
    let home = |is_first| {
        home.filter(|it| it.is_first == is_first)
            .map(|it| it.directory.clone())
    };
    (home(true).into_iter().chain(temporary_directories())).chain(home(false))
}

fn temporary_directories() -> impl Iterator<Item = PathBuf> {
    let chosen = ["SQLITE_TMPDIR", "TMPDIR"].into_iter();
    let chosen = chosen.filter_map(env::var_os).filter(|it| !it.is_empty());
    (chosen.chain(["/var/tmp".into(), "/tmp".into()])).map(PathBuf::from)
}

/// Creates a nameless file, unless the directory's files take memory, so that spilling to it would save none.
fn create(directory: &Path, name: &str) -> io::Result<Arc<NamelessFile>> {
    if is_in_memory(directory) {
        return Err(io::Error::other("it is not on a disk"));
    }
    NamelessFile::create(directory, &format!("{name}.")).map(Arc::new)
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
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn full_file_is_continued_elsewhere_and_the_home_keeps_its_reserve() {
        // The system's temporary directory may be a tmpfs.
        let directory = env::current_exe().unwrap().parent().unwrap().to_owned();
        let home = |free_min| {
            let directory = directory.clone();
            Some(Home {
                directory,
                free_min,
                is_first: true,
            })
        };
        let mut spill = Spill::new("dq-test", home(1));
        let first = spill.append(b"a").unwrap();
        assert_eq!(first.file.directory(), directory);
        spill.open.as_mut().unwrap().size = u64::MAX / 2;
        assert_ne!(spill.append(b"b").unwrap().file.directory(), directory);
        first.read(&mut [0]).unwrap();
        spill.release();
        assert_eq!(spill.append(b"c").unwrap().file.directory(), directory);

        spill.keep_free(u64::MAX);
        let moved = spill.append(b"c").map(|it| it.file.directory().to_owned());
        assert!(moved.is_err() || moved.is_ok_and(|it| it != directory));

        let last = home(1).map(|it| Home {
            is_first: false,
            ..it
        });
        let order = Vec::from_iter(directories(last.as_ref()));
        assert_eq!(
            order.iter().position(|it| *it == directory),
            Some(order.len() - 1)
        );

        let device = |file: &File| file.metadata().unwrap().dev();
        match Spill::new("dq-test", home(u64::MAX)).append(b"d") {
            Ok(block) => assert_ne!(device(block.file.file()), device(first.file.file())),
            Err(error) => assert!(error.to_string().contains("have to stay free")),
        }
    }

    #[test]
    fn reserve_holds_on_every_disk() {
        Spill::with_reserve("dq-test", 1).append(b"a").unwrap();
        let refused = Spill::with_reserve("dq-test", u64::MAX).append(b"a");
        assert!(refused.is_err_and(|error| error.to_string().contains("have to stay free")));
    }

    #[test]
    fn changed_outdated_and_missing_data_is_an_error() {
        let mut spill = Spill::new("dq-test", None);
        let [mut first, second] = [1, 2].map(|byte| spill.append(&[byte; 100]).unwrap());
        let read = |block: &Block| {
            let mut buffer = [0; 100];
            block.read(&mut buffer).ok().map(|()| buffer[0])
        };
        first.overwrite(&[3; 100]).unwrap();
        assert_eq!((read(&first), read(&second)), (Some(3), Some(2)));
        let file = first.file.file();
        for lost in [0, 1] {
            file.write_all_at(&[lost; 100], 0).unwrap();
            assert_eq!((read(&first), read(&second)), (None, Some(2)));
        }
        file.set_len(150).unwrap();
        assert_eq!(read(&second), None);
    }
}
