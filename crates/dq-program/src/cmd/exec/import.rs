//! `--import`: moves the SQLite files that are already in the directory into the cluster.

use std::fs::File;
use std::path::{Path, PathBuf};

pub(super) use dq_sqlite_vfs::originals::ORIGINALS;
use dq_sqlite_vfs::originals::{is_in_use, move_aside};
use dq_sqlite_vfs::stubs;
use nix::unistd::{AccessFlags, access};

use super::Exec;
use crate::Result;
use crate::backup::restore;
use crate::load::{Options, Source};

/// Returns the names of the SQLite files that have to be imported, and fails if there are any without `--import`.
pub(super) fn candidates(
    directory: &Path,
    may_import: bool,
    existing: &[String],
) -> Result<Vec<String>> {
    let paths = stubs::ordinary_databases(directory);
    let mut paths = paths.map_err(|error| {
        format!(
            "cannot read {}: {error}: check its permissions",
            directory.display()
        )
    })?;
    for path in paths.extract_if(.., |path| stays_local(path, may_import, existing)) {
        log::warn!(
            "{} stays local, and is not replicated. Unless it is just a copy, move it away and load it with \
             `dq-server restore`, or replicate the whole directory with --volume",
            path.display()
        );
    }
    let name = |path: &PathBuf| match path.file_name().and_then(|name| name.to_str()) {
        _ if !may_import => bail!(
            "{} is an ordinary SQLite file, which is not replicated: pass --import to load it into the cluster, or \
             move it away",
            path.display()
        ),
        Some(name) => Ok(name.to_owned()),
        None => bail!("the name of {} is not UTF-8: rename it", path.display()),
    };
    paths.iter().map(name).collect()
}

/// Fails unless the cluster has data for the program. With the wrong directory, it would otherwise start empty.
pub(super) fn check_is_done(exec: &Exec, directory: &Path, existing: &[String]) -> Result<()> {
    for name in existing.iter().filter(|name| !name.ends_with(".volume")) {
        let database = format!("{}{name}", exec.prefix);
        match restore::has_schema(&exec.target, &database) {
            Ok(false) => {}
            // The certificate may not be allowed to read it.
            Ok(true) | Err(_) => {
                log::warn!(
                    "--import found no SQLite files in {}, and takes the cluster's database {database:?} for an earlier import. \
                     If that is another application's, check the directory",
                    directory.display()
                );
                return Ok(());
            }
        }
    }
    bail!(
        "--import found no SQLite files directly in {}, and the cluster has no data either: check the directory, and \
         start the instance that has the files first. To start without data, leave out --import",
        directory.display()
    )
}

/// Programs copy their database before a migration. That must not keep them from starting again, nor from replacing the
/// copy, as they could not once it was imported.
fn stays_local(path: &Path, may_import: bool, existing: &[String]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if existing.is_empty() || existing.iter().any(|it| *it == name) {
        return false;
    }
    // A name like `app.db.bak` tells even if the mount has not marked the file.
    let mut suffixes = existing
        .iter()
        .filter(|it| it.contains('.'))
        .filter_map(|it| name.strip_prefix(it));
    !may_import
        || dq_mount::is_copy(path)
        || suffixes.any(|it| it.starts_with(['.', '-', '_', '~']))
}

/// Loads each file in one transaction, and then moves it aside. `existing` are the names that the cluster has.
pub(super) fn adopt(
    exec: &Exec,
    directory: &Path,
    names: &[String],
    existing: &[String],
) -> Result<()> {
    if let Err(error) = access(directory, AccessFlags::W_OK) {
        bail!(
            "cannot move files in {}: {error}: let this user write to it",
            directory.display()
        );
    }
    for name in names {
        let (path, database) = (directory.join(name), format!("{}{name}", exec.prefix));
        if existing.contains(name) && restore::has_schema(&exec.target, &database)? {
            bail!(
                "{} was not imported, because the cluster already has a database {database:?}: move the file away to \
                 use that database, pass --prefix to keep both, or replace it with `dq-server restore --replace`",
                path.display()
            );
        }
        if is_in_use(&File::open(&path)?)? {
            bail!(
                "{} is in use: stop the program that has it open",
                path.display()
            );
        }
    }
    for name in names {
        let (path, database) = (directory.join(name), format!("{}{name}", exec.prefix));
        let shown = path.display();
        // The program goes on with the SQLite that has computed the indexes.
        let options = Options {
            trust_indexes: true,
            ..Options::default()
        };
        let counts = Source::of_file(&path)
            .and_then(|source| restore::load(&exec.target, database.as_bytes(), &source, options))
            .map_err(|error| format!("cannot import {shown}: {error}; the file is unchanged"))?;
        let created = super::directory::create(&directory.join(ORIGINALS));
        let kept = created.and_then(|()| move_aside(&path)).map_err(|error| {
            format!("{shown} was imported, but cannot be moved: {error}: move it away")
        })?;
        log::info!(
            "imported {database:?} ({counts}); the original is {}",
            kept.display()
        );
    }
    Ok(())
}
