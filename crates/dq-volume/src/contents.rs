//! The local copy's contents, in files that are named by inode number, so that no stored name becomes a path.
//!
//! The disk is not trusted, and so never synced. Memory has the hash of what each block should hold, and every read is
//! checked against it. A write first reads the blocks that it changes, so damage never gets a valid hash. A file may be
//! shorter than its inode's size, or missing: the rest is zeros.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use dq_mount::local::{self, path_of};
use nix::fcntl::{FallocateFlags, OFlag, fallocate, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::BLOCK;
use crate::change::hash;

const OPEN_MAX: usize = 128;

pub(crate) struct Contents {
    directory: File,
    /// A file that somebody else has deleted must give an error rather than zeros.
    existing: HashSet<u64>,
    open: HashMap<u64, Arc<File>>,
    /// By inode and block number, without blocks of zeros.
    hashes: BTreeMap<(u64, u64), i64>,
    /// The first sign that the copy is damaged, or that its disk has failed.
    fault: Option<String>,
}

/// A read that can run without access to the [`Contents`]. It fails if the blocks are changed meanwhile.
pub(crate) struct Reading {
    file: Option<Arc<File>>,
    ino: u64,
    range: Range<u64>,
    hashes: Vec<Option<i64>>,
}

impl Reading {
    pub(crate) fn run(self) -> io::Result<Vec<u8>> {
        let first = self.range.start / BLOCK;
        let (start, length) = (first * BLOCK, self.hashes.len() as u64 * BLOCK);
        let mut data = read_padded(self.file.as_deref(), start, length)?;
        for ((block, expected), n) in data.chunks(BLOCK as usize).zip(self.hashes).zip(first..) {
            if self.file.is_some() && hash(block) != expected {
                let message = format!("block {n} of inode {} is damaged", self.ino);
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            }
        }
        data.truncate((self.range.end - start) as usize);
        data.drain(..(self.range.start - start) as usize);
        Ok(data)
    }
}

impl Contents {
    pub(crate) fn new(directory: File) -> io::Result<Contents> {
        let mut existing = HashSet::new();
        for entry in fs::read_dir(path_of(&directory))? {
            existing.extend(
                entry?
                    .file_name()
                    .to_str()
                    .and_then(|name| name.parse::<u64>().ok()),
            );
        }
        Ok(Contents {
            directory,
            existing,
            open: HashMap::new(),
            hashes: BTreeMap::new(),
            fault: None,
        })
    }

    /// Returns the inodes that have a file, in ascending order.
    pub(crate) fn inodes(&self) -> Vec<u64> {
        let mut inodes = Vec::from_iter(self.existing.iter().copied());
        inodes.sort_unstable();
        inodes
    }

    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Returns the hash of what a block should hold.
    pub(crate) fn hash_of(&self, ino: u64, n: u64) -> Option<i64> {
        self.hashes.get(&(ino, n)).copied()
    }

    /// Returns the inode and number of each block that is not all zeros.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = (u64, u64)> {
        self.hashes.keys().copied()
    }

    fn get(&mut self, ino: u64) -> io::Result<Option<Arc<File>>> {
        self.existing
            .contains(&ino)
            .then(|| self.get_or_create(ino))
            .transpose()
    }

    pub(crate) fn get_or_create(&mut self, ino: u64) -> io::Result<Arc<File>> {
        if let Some(file) = self.open.get(&ino) {
            return Ok(file.clone());
        }
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
        }
        let mut flags = OFlag::O_RDWR | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        flags.set(
            OFlag::O_CREAT | OFlag::O_EXCL,
            !self.existing.contains(&ino),
        );
        let file = openat(
            &self.directory,
            &*ino.to_string(),
            flags,
            Mode::S_IRUSR | Mode::S_IWUSR,
        )?;
        self.existing.insert(ino);
        Ok(self
            .open
            .entry(ino)
            .or_insert(Arc::new(file.into()))
            .clone())
    }

    /// Hashes what a file holds now, up to `size`. The caller has to compare that with the cluster.
    pub(crate) fn survey(&mut self, ino: u64, size: u64) -> io::Result<()> {
        self.forget_hashes(ino, 0);
        let file = self.get_or_create(ino)?;
        let length = file.metadata()?.len();
        if length > size {
            file.set_len(size)?;
        }
        for n in blocks(0..length.min(size)) {
            self.record(ino, n, &read_padded(Some(&file), n * BLOCK, BLOCK)?);
        }
        Ok(())
    }

    pub(crate) fn begin_read(&mut self, ino: u64, offset: u64, length: u64) -> io::Result<Reading> {
        let range = offset..offset + length;
        let hashes = Vec::from_iter(blocks(range.clone()).map(|n| self.hash_of(ino, n)));
        // Zeros need no disk.
        let file = if hashes.iter().any(Option::is_some) {
            Some(self.get_or_create(ino)?)
        } else {
            None
        };
        Ok(Reading {
            file,
            ino,
            range,
            hashes,
        })
    }

    pub(crate) fn read(&mut self, ino: u64, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        self.watch(|it| it.begin_read(ino, offset, length)?.run())
    }

    /// The count is short if the disk fills up.
    pub(crate) fn write_some(&mut self, ino: u64, offset: u64, data: &[u8]) -> io::Result<usize> {
        let Range { start: first, end } = blocks(offset..offset + data.len() as u64);
        let mut content = self.read(ino, first * BLOCK, (end - first) * BLOCK)?;
        let count = self.watch(|it| it.get_or_create(ino)?.write_at(data, offset))?;
        content[(offset % BLOCK) as usize..][..count].copy_from_slice(&data[..count]);
        for (block, n) in content.chunks(BLOCK as usize).zip(first..) {
            self.record(ino, n, block);
        }
        Ok(count)
    }

    pub(crate) fn write(&mut self, ino: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.write_some(ino, offset, data)? < data.len() {
            return Err(nix::Error::ENOSPC.into());
        }
        Ok(())
    }

    /// Overwrites a block, which may be damaged. Only the last block of a file may be short.
    pub(crate) fn replace(&mut self, ino: u64, n: u64, block: &[u8]) -> io::Result<()> {
        self.get_or_create(ino)?.write_all_at(block, n * BLOCK)?;
        self.record(ino, n, block);
        Ok(())
    }

    pub(crate) fn allocate(&mut self, ino: u64, offset: u64, length: u64) -> io::Result<()> {
        self.watch(|it| {
            let file = it.get_or_create(ino)?;
            Ok(fallocate(
                file,
                FallocateFlags::empty(),
                offset as _,
                length as _,
            )?)
        })
    }

    pub(crate) fn truncate(&mut self, ino: u64, size: u64) -> io::Result<()> {
        let rest = self.read(ino, size - size % BLOCK, size % BLOCK)?;
        self.cut(ino, size)?;
        self.record(ino, size / BLOCK, &rest);
        Ok(())
    }

    /// Truncates without reading. If `size` is within a block, the caller has to replace that block.
    pub(crate) fn cut(&mut self, ino: u64, size: u64) -> io::Result<()> {
        self.watch(|it| it.get(ino)?.map_or(Ok(()), |file| file.set_len(size)))?;
        self.forget_hashes(ino, size.div_ceil(BLOCK));
        Ok(())
    }

    pub(crate) fn remove(&mut self, ino: u64) -> io::Result<()> {
        self.open.remove(&ino);
        self.forget_hashes(ino, 0);
        if self.existing.contains(&ino) {
            let name = ino.to_string();
            self.watch(|it| Ok(unlinkat(&it.directory, &*name, UnlinkatFlags::NoRemoveDir)?))?;
            self.existing.remove(&ino);
        }
        Ok(())
    }

    fn record(&mut self, ino: u64, n: u64, block: &[u8]) {
        match hash(block) {
            Some(hash) => self.hashes.insert((ino, n), hash),
            None => self.hashes.remove(&(ino, n)),
        };
    }

    fn forget_hashes(&mut self, ino: u64, first: u64) {
        while let Some((&key, _)) = self.hashes.range((ino, first)..=(ino, u64::MAX)).next() {
            self.hashes.remove(&key);
        }
    }

    /// Accesses the disk, and notes any error that a sound one would not give.
    fn watch<T>(&mut self, access: impl FnOnce(&mut Contents) -> io::Result<T>) -> io::Result<T> {
        use libc::{EDQUOT, EFBIG, ENOSPC, EOPNOTSUPP};
        access(self).inspect_err(|error| {
            if !matches!(
                error.raw_os_error(),
                Some(ENOSPC | EDQUOT | EFBIG | EOPNOTSUPP)
            ) {
                self.fault.get_or_insert_with(|| error.to_string());
            }
        })
    }
}

/// Returns the numbers of the blocks that a range of bytes touches.
fn blocks(bytes: Range<u64>) -> Range<u64> {
    bytes.start / BLOCK..bytes.end.div_ceil(BLOCK)
}

/// Reads exactly `length` bytes, with zeros for those that the file lacks.
fn read_padded(file: Option<&File>, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let read = file.map(|file| local::read(file, offset, length as usize));
    let mut data = read.transpose()?.unwrap_or_default();
    data.resize(length as usize, 0);
    Ok(data)
}
