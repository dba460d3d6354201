//! The directory `NAME-wal`, which takes the place of an imported file.
//!
//! The file's own path stays free, because `tar` and `rsync` accept anything that is there. But `sqlite3 FILE .backup` would
//! create an empty database there, save it, and succeed. SQLite first has to delete the WAL of an empty database, and
//! fails if that is a directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dq_os::file::with_suffix;
use dq_sqlite_vfs::originals::ORIGINALS;

const NOTE: &str = "moved-to-dq.txt";

const TEXT: &str = "The SQLite database that was beside this directory is now replicated by dq. Back it up with `dq-server backup`.\n\
    This directory makes jobs that still use the file fail, so delete it before you put a database there.\n\
    The file, as it was at the import, is in ../dq-imported.\n";

pub(super) fn of(path: &Path) -> PathBuf {
    with_suffix(path, "-wal")
}

pub(super) fn exists(path: &Path) -> bool {
    of(path).join(NOTE).exists()
}

/// Creates the directory if an import has moved the file away, and deletes an empty file that a job has left at the path.
pub(super) fn create_if_moved(path: &Path) {
    let original = path.file_name().map(|name| Path::new(ORIGINALS).join(name));
    let is_moved = original.is_some_and(|it| path.with_file_name(it).exists());
    if is_moved
        && let Err(error) = create(path)
        // Another instance on this machine may have been faster.
        && !exists(path)
    {
        log::warn!(
            "cannot put a directory beside {}, so check that no job backs up that path: {error}",
            path.display()
        );
    }
}

/// The directory appears together with its note, or a later import would take it for a bad file.
fn create(path: &Path) -> io::Result<()> {
    if path.metadata().is_ok_and(|it| it.len() == 0) {
        fs::remove_file(path)?;
    }
    if exists(path) {
        return Ok(());
    }
    let draft = with_suffix(path, ".dq-draft");
    fs::create_dir_all(&draft)?;
    fs::write(draft.join(NOTE), TEXT)?;
    fs::File::open(&draft)?.sync_all()?;
    fs::rename(&draft, of(path)).inspect_err(|_| drop(fs::remove_dir_all(&draft)))
}
