//! The directory that takes the place of an imported file.
//!
//! If the path were free, `sqlite3 FILE .backup` would create an empty database there, save it, and succeed.

use std::path::Path;
use std::{fs, io};

use dq_sqlite_vfs::originals::{ORIGINALS, with_suffix};

const NOTE: &str = "moved-to-dq.txt";

const TEXT: &str = "The SQLite database of this name is now replicated by dq. Back it up with `dq-server backup`.\n\
    This directory makes jobs that still use the file fail. The file, as it was at the import, is in ../dq-imported.\n";

pub(super) fn exists(path: &Path) -> bool {
    path.join(NOTE).exists()
}

/// Occupies the path if an import has moved its file away. The path must be free, an empty file, or occupied already.
pub(super) fn create_if_moved(path: &Path) {
    let original = path.file_name().map(|name| Path::new(ORIGINALS).join(name));
    let is_moved = original.is_some_and(|it| path.with_file_name(it).exists());
    if is_moved
        && !exists(path)
        && let Err(error) = create(path)
        // Another instance on this machine may have been faster.
        && !exists(path)
    {
        log::warn!(
            "cannot put a directory in the place of {}, so check that no job backs up that path: {error}",
            path.display()
        );
    }
}

/// The directory appears together with its note, or a later import would take it for a bad file.
fn create(path: &Path) -> io::Result<()> {
    let draft = with_suffix(path, ".dq-draft");
    fs::create_dir_all(&draft)?;
    fs::write(draft.join(NOTE), TEXT)?;
    fs::File::open(&draft)?.sync_all()?;
    if path.metadata().is_ok_and(|it| it.len() == 0) {
        fs::remove_file(path)?;
    }
    fs::rename(&draft, path).inspect_err(|_| drop(fs::remove_dir_all(&draft)))
}
