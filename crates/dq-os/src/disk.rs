//! The size and the free space of file systems.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};

/// The capacity of a file system. *Free* means available to a process without privileges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The size in bytes.
    pub size: u64,
    /// The free bytes.
    pub free: u64,
    /// The number of inodes, or 0 if the file system has no fixed number.
    pub inodes: u64,
    /// The free inodes.
    pub free_inodes: u64,
}

impl Space {
    /// Measures the file system that holds a path. This needs no file descriptor, of which the process may have run out.
    pub fn at(path: &Path) -> io::Result<Space> {
        Ok(Space::new(&statvfs(path)?))
    }

    /// Measures the file system that holds an open file.
    pub fn of(file: impl AsFd) -> io::Result<Space> {
        Ok(Space::new(&fstatvfs(file)?))
    }

    #[allow(
        clippy::unnecessary_cast,
        reason = "the types of the counts vary between platforms"
    )]
    fn new(found: &Statvfs) -> Space {
        let bytes = |blocks| (found.fragment_size() as u64).saturating_mul(blocks);
        Space {
            size: bytes(found.blocks() as u64),
            free: bytes(found.blocks_available() as u64),
            inodes: found.files() as u64,
            free_inodes: found.files_available() as u64,
        }
    }
}
