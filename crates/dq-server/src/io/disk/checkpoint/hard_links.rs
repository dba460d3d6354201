//! Separates the page file from its hard links.
//!
//! Tools such as `cp -al` and rsnapshot copy a stopped node by linking its files. That is safe for snapshots and closed
//! segments, which never change. The page file does change, so running either directory would destroy the other.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dq_wire::disk::names::{self, PAGE_FILE};

/// Replaces the page file with a copy if it has another link. The directory must be locked.
///
/// # Errors
/// The copy cannot be made. The page file is then unchanged.
pub(crate) fn unshare(directory: &Path) -> io::Result<()> {
    let path = directory.join(PAGE_FILE);
    // If the file is needed and cannot be read, loading the checkpoint says so.
    if !fs::metadata(&path).is_ok_and(|file| file.is_file() && file.nlink() > 1) {
        return Ok(());
    }
    log::warn!("{} has another hard link: copying it", path.display());
    let copy = directory.join(names::temporary(&PAGE_FILE));
    let replace = || {
        fs::copy(&path, &copy)?;
        File::open(&copy)?.sync_all()?;
        fs::rename(&copy, &path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| {
        // There may be no copy yet, and a later start deletes one that is left.
        let _ = fs::remove_file(&copy);
        let path = path.display();
        let why = format!("{path} has another hard link, and cannot be copied: {error}; remove that link or free some space");
        io::Error::new(error.kind(), why)
    })
}
