//! Turns what the user has given into a file that SQLite can read, without changing the original.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use dq_vfs::sqlite_image::copy_with_journals;
use dq_vfs::{Db, Vfs};
use dq_wire::codes::{CANTOPEN, READONLY};

use crate::files::{StagingDir, at};
use crate::sqlite_file::SqliteFile;
pub(crate) use crate::sqlite_file::is_database;
use crate::{Result, gzip, temporary};

/// The user's own file, or a temporary one.
pub(crate) struct Input {
    pub(crate) path: PathBuf,
    _directory: Option<StagingDir>,
}

impl Input {
    pub(super) fn at(path: &Path) -> Input {
        Input {
            path: path.to_owned(),
            _directory: None,
        }
    }

    /// Chooses a path for a file that is deleted on drop.
    pub(crate) fn temporary() -> Result<Input> {
        let directory = temporary::directory("input")?;
        Ok(Input {
            path: directory.path().join("file"),
            _directory: Some(directory),
        })
    }

    /// Returns the content of a file or a pipe as a regular, uncompressed file.
    pub(super) fn unpack(path: &Path) -> Result<Input> {
        // A journal is next to the target of a link.
        let mut input = match path.canonicalize() {
            Ok(path) if path.is_file() => Input::at(&path),
            _ => {
                let spooled = Input::temporary()?;
                copy(path, &spooled.path)?;
                spooled
            }
        };
        if gzip::is_gzip(&input.path) {
            let plain = Input::temporary()?;
            match gzip::decompress(&input.path, &plain.path, u64::MAX) {
                Ok(_) => input = plain,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(error.into());
                }
                Err(error) => return Err(at(&plain.path, &error).into()),
            }
        }
        // SQLite treats an empty file as an empty database. No backup contains one, but copying to a full disk produces
        // them.
        if input.path.metadata()?.len() == 0 {
            bail!("the file is empty: this copy is not complete");
        }
        Ok(input)
    }

    /// Opens the file as a database. It is replaced with a copy if SQLite cannot read it in place: its path is too long,
    /// a crash has left a transaction to roll back, or its WAL is in a read-only directory.
    pub(super) fn open(&mut self) -> Result<SqliteFile> {
        if !is_database(&self.path)? {
            bail!("file is not a database");
        }
        let vfs = Vfs::register()?;
        let open = |path: &Path| -> Result<SqliteFile> {
            let mut file = SqliteFile::open(&vfs, path)?;
            file.run("SELECT count(*) FROM sqlite_schema")?;
            Ok(file)
        };
        let needs_copy = |error: &dq_vfs::Error| matches!(error.code & 0xff, CANTOPEN | READONLY);
        match open(&self.path) {
            Err(error) if error.downcast_ref().is_some_and(needs_copy) => {}
            opened => return opened,
        }
        let recovered = Input::temporary()?;
        copy_with_journals(&self.path, &recovered.path).map_err(|error| {
            format!(
                "cannot copy it, with its WAL or journal, to {}: {error}",
                recovered.path.display()
            )
        })?;
        Db::recover_file(&vfs, &recovered.path)?;
        *self = recovered;
        open(&self.path)
    }
}

/// Unlike `fs::copy`, this reads pipes.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let mut source =
        File::open(from).map_err(|error| format!("cannot read {}: {error}", from.display()))?;
    let copied = File::create_new(to).and_then(|mut copy| io::copy(&mut source, &mut copy));
    copied.map(drop).map_err(|error| at(to, &error).into())
}
