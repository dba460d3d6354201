//! The local copy's contents, in files that are named by inode number, so that no stored name becomes a path.
//!
//! They are never synced, since each start compares them with the cluster. A file may be shorter than its inode's size,
//! or missing: the rest is zeros.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use dq_mount::local::path_of;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

const OPEN_MAX: usize = 128;

pub(crate) struct Contents {
    directory: File,
    /// A file that somebody else has deleted must give an error rather than zeros.
    existing: HashSet<u64>,
    open: HashMap<u64, Arc<File>>,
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
        })
    }

    /// Returns the inodes that have a file, in ascending order.
    pub(crate) fn inodes(&self) -> Vec<u64> {
        let mut inodes = Vec::from_iter(self.existing.iter().copied());
        inodes.sort_unstable();
        inodes
    }

    pub(crate) fn get(&mut self, ino: u64) -> io::Result<Option<Arc<File>>> {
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

    pub(crate) fn read(&mut self, ino: u64, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        read_padded(self.get(ino)?.as_deref(), offset, length)
    }

    pub(crate) fn write(&mut self, ino: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        self.get_or_create(ino)?.write_all_at(data, offset)
    }

    pub(crate) fn truncate(&mut self, ino: u64, size: u64) -> io::Result<()> {
        self.get(ino)?.map_or(Ok(()), |file| file.set_len(size))
    }

    pub(crate) fn remove(&mut self, ino: u64) -> io::Result<()> {
        self.open.remove(&ino);
        if self.existing.contains(&ino) {
            unlinkat(
                &self.directory,
                &*ino.to_string(),
                UnlinkatFlags::NoRemoveDir,
            )?;
            self.existing.remove(&ino);
        }
        Ok(())
    }
}

/// Reads exactly `length` bytes, with zeros for those that the file lacks.
pub(crate) fn read_padded(file: Option<&File>, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let (mut data, mut filled) = (vec![0; length as usize], 0);
    while let Some(file) = file.filter(|_| filled < data.len()) {
        match file.read_at(&mut data[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(data)
}
