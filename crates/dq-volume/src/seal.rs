//! Takes the write permission off the directories underneath the mount, so that a job fails while the volume is down.
//!
//! A sealed directory also has the sticky bit, which tells it from one that its owner has made read-only. Root is not
//! stopped by any of this. An extended attribute keeps the bits that the seal has changed.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use dq_mount::local::{options, path_of};
use rustix::fs::{XattrFlags, getxattr, setxattr};

const STICKY: u32 = 0o1000;
const WRITERS: u32 = 0o222;
const OWNER_WRITES: u32 = 0o200;
const ATTRIBUTE: &str = "user.dq.mode";

pub(crate) fn is_sealed(mode: u32) -> bool {
    mode & (libc::S_IFMT | STICKY | WRITERS) == libc::S_IFDIR | STICKY
}

/// Returns the mode that a file has without a seal. If the attribute is missing, only the owner gets the permission back.
pub(crate) fn unsealed(path: &Path, mode: u32) -> u32 {
    if !is_sealed(mode) {
        return mode;
    }
    let mut before = [0; 4];
    let before = match getxattr(path, ATTRIBUTE, &mut before) {
        Ok(4) => u32::from_be_bytes(before),
        _ => OWNER_WRITES,
    };
    mode & !STICKY | before & (STICKY | WRITERS)
}

pub(crate) fn apply(directory: &Path) -> io::Result<()> {
    let directory = open(directory)?;
    let mode = directory.metadata()?.mode();
    if mode & WRITERS == 0 {
        return Ok(());
    }
    // Not every file system has extended attributes.
    let _ = setxattr(
        path_of(&directory),
        ATTRIBUTE,
        &mode.to_be_bytes(),
        XattrFlags::empty(),
    );
    set_mode(&directory, mode & !WRITERS | STICKY)
}

/// Removes the seal of a directory, and of those below it.
pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    let Ok(directory) = open(directory) else {
        // It is missing, or no directory.
        return Ok(());
    };
    let mode = directory.metadata()?.mode();
    if !is_sealed(mode) {
        return Ok(());
    }
    set_mode(&directory, unsealed(&path_of(&directory), mode))?;
    fs::read_dir(path_of(&directory))?.try_for_each(|entry| remove(&entry?.path()))
}

/// Lifts the seal of a directory, if it has one, while `change` runs. That may move it, or mount over it.
pub(crate) fn lifted<T>(directory: &Path, change: impl FnOnce() -> T) -> T {
    let sealed = open(directory).ok().and_then(|directory| {
        let mode = directory.metadata().ok()?.mode();
        // If this fails, so does the change, with a better message.
        let open = unsealed(&path_of(&directory), mode) | OWNER_WRITES;
        (is_sealed(mode) && set_mode(&directory, open).is_ok()).then_some((directory, mode))
    });
    let result = change();
    if let Some((directory, mode)) = sealed {
        // The next start seals it again.
        let _ = set_mode(&directory, mode);
    }
    result
}

/// The owner of the parent must not get root to change another directory, by putting a link in this one's place.
fn open(directory: &Path) -> io::Result<File> {
    options(libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW).open(directory)
}

fn set_mode(directory: &File, mode: u32) -> io::Result<()> {
    fs::set_permissions(path_of(directory), Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seal_gives_back_the_mode_that_it_took() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mode) = (directory.path(), || {
            directory.path().metadata().unwrap().mode()
        });
        if setxattr(path, "user.test", b"", XattrFlags::empty()).is_err() {
            return println!("SKIPPED: the temporary directory has no extended attributes");
        }
        for before in [0o2775, 0o1777, 0o700] {
            fs::set_permissions(path, Permissions::from_mode(before)).unwrap();
            apply(path).unwrap();
            lifted(path, || assert_eq!(mode() & 0o7777, before));
            apply(path).unwrap();
            assert!(is_sealed(mode()));
            assert_eq!(unsealed(path, mode()) & 0o7777, before);
            remove(path).unwrap();
            assert_eq!(mode() & 0o7777, before);
        }
    }
}
