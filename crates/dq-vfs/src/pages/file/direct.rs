//! Reads slots from the device.
//!
//! The kernel's cache hides damage while it has a page. It also exaggerates it: a folio of many pages fails as a whole if
//! one of its sectors does.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::offset_of;
use crate::PAGE_SIZE;

/// Reads the slots of a page file past the kernel's cache, where the file system allows that.
#[derive(Debug)]
pub struct SlotReader<'a> {
    cached: &'a File,
    direct: Option<File>,
    /// It has room for the slots at an aligned address.
    buffer: Vec<u8>,
}

impl<'a> SlotReader<'a> {
    /// Creates a reader for a file that was opened by this path.
    pub fn new(file: &'a File, path: &Path) -> SlotReader<'a> {
        SlotReader {
            cached: file,
            direct: open_direct(file, path),
            buffer: Vec::new(),
        }
    }

    /// Returns the content of `count` slots from `first` on.
    ///
    /// # Errors
    /// One of them cannot be read, or lies beyond the end of the file.
    pub fn read(&mut self, first: u32, count: usize) -> io::Result<&[[u8; PAGE_SIZE]]> {
        let size = self.buffer.len().max((count + 1) * PAGE_SIZE);
        self.buffer.resize(size, 0);
        let start = self.buffer.as_ptr().align_offset(PAGE_SIZE);
        let bytes = &mut self.buffer[start..][..count * PAGE_SIZE];
        let direct = self.direct.as_ref();
        match direct.map(|file| file.read_exact_at(bytes, offset_of(first))) {
            // The device's blocks may be larger than a page.
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => self.direct = None,
            Some(read) => return read.map(|()| bytes.as_chunks().0),
            None => {}
        }
        self.cached.read_exact_at(bytes, offset_of(first))?;
        Ok(bytes.as_chunks().0)
    }
}

#[cfg(target_os = "linux")]
fn open_direct(file: &File, path: &Path) -> Option<File> {
    use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

    let mut options = File::options();
    options.read(true).custom_flags(libc::O_DIRECT);
    let direct = options.open(path).ok()?;
    let identity = |file: &File| file.metadata().ok().map(|it| (it.dev(), it.ino()));
    (identity(file)? == identity(&direct)?).then_some(direct)
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_: &File, _: &Path) -> Option<File> {
    None
}
