//! The ordinary SQLite files that `exec --import` and `dq_sqlite::import` load into a cluster.

use std::fs::{self, File};
use std::io;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use dq_os::file::with_suffix;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// The subdirectory to which they move afterwards.
pub const ORIGINALS: &str = "dq-imported";

/// The suffixes of the files that belong to a database.
const COMPANIONS: [&str; 3] = ["-wal", "-journal", "-shm"];

/// Moves the database at an absolute path into [`ORIGINALS`], and returns its new path. It never overwrites the original
/// of an earlier import.
///
/// Without its WAL, a database looks complete but is outdated. So the WAL is in both places while the database moves.
///
/// # Errors
/// The directory cannot be written.
pub fn move_aside(path: &Path) -> io::Result<PathBuf> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let originals = directory.join(ORIGINALS);
    fs::create_dir_all(&originals)?;
    let mut kept = originals.join(name);
    for number in 2.. {
        if kept.symlink_metadata().is_err() {
            break;
        }
        kept = with_suffix(&originals.join(name), &format!(".{number}"));
    }
    let companions = COMPANIONS.map(|it| (with_suffix(path, it), with_suffix(&kept, it)));
    for (from, to) in &companions {
        remove_if_present(to)?;
        if from.try_exists()? && fs::hard_link(from, to).is_err() {
            fs::copy(from, to)?;
            File::open(to)?.sync_all()?;
        }
    }
    fs::rename(path, &kept)?;
    File::open(originals)?.sync_all()?;
    for (from, _) in &companions {
        remove_if_present(from)?;
    }
    File::open(directory)?.sync_all()?;
    Ok(kept)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns whether a program has a file locked, or open for writing. `file` must be open only for reading.
///
/// # Errors
/// The file system cannot report locks.
pub fn is_in_use(file: &File) -> io::Result<bool> {
    Ok(is_locked(file)? || has_writer(file))
}

/// The kernel refuses a read lease while a file is open for writing. It tells only the owner and root.
#[cfg(target_os = "linux")]
fn has_writer(file: &File) -> bool {
    use nix::sys::statfs::{NFS_SUPER_MAGIC, fstatfs};

    /// The libc crate lacks it for glibc.
    const F_SETSIG: i32 = 10;
    let set = |command, value: i32| {
        // SAFETY: the commands below take only an integer.
        nix::Error::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // A writer that comes during the lease would end this process with SIGIO, whereas SIGURG is ignored.
    let leased = set(F_SETSIG, libc::SIGURG).and_then(|_| set(libc::F_SETLEASE, libc::F_RDLCK));
    let _ = set(libc::F_SETLEASE, libc::F_UNLCK);
    // NFS also refuses whenever the server has not delegated the file.
    leased == Err(nix::Error::EAGAIN)
        && fstatfs(file).is_ok_and(|it| it.filesystem_type() != NFS_SUPER_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn has_writer(_: &File) -> bool {
    false
}

/// SQLite holds a lock during a transaction, and in WAL mode for as long as the database is open.
fn is_locked(file: &File) -> io::Result<bool> {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_GETLK(&mut lock))?;
    Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
}
