//! The directory underneath the mount. It holds the local copy, the local directories, the originals of an import,
//! and stray files.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use dq_mount::local::{is_in_use, options, path_of};
use nix::unistd::{AccessFlags, access};

use crate::{Error, Result, seal};

pub(crate) const COPY: &str = ".dq-volume";
pub(crate) const ORIGINALS: &str = "dq-imported";
const STRAYS: &str = "dq-stray";
const RESERVED: [&str; 5] = [
    COPY,
    ORIGINALS,
    STRAYS,
    dq_mount::ACCESS_RECORD,
    "lost+found",
];

/// A file in the copy that says which volume it belongs to.
const IDENTITY: &str = "id";
/// A file in the copy that exists from the end of an import until the originals have moved.
const IMPORTED: &str = "imported";

pub(crate) struct Directory {
    /// For messages. It leads to the mount, so files are reached through [`Directory::bare`].
    pub(crate) path: PathBuf,
    top: File,
    /// Relative paths, of which none is inside another.
    pub(crate) local: Vec<PathBuf>,
    /// It is locked.
    pub(crate) copy: File,
}

impl Directory {
    pub(crate) fn open(path: &Path, local: &[PathBuf]) -> Result<Directory> {
        let mut local = local
            .iter()
            .map(|it| relative(path, it))
            .collect::<Result<Vec<_>>>()?;
        local.sort();
        local.dedup_by(|inner, outer| inner.starts_with(outer));
        for part in local
            .iter()
            .flat_map(|it| it.ancestors())
            .map(|it| path.join(it))
        {
            if part.symlink_metadata().is_ok_and(|it| !it.is_dir()) {
                return Err(not_a_directory(&part));
            }
        }
        let copy = path.join(COPY);
        let copy =
            seal::lifted(path, || open_private(&copy)).map_err(Error::at("create", &copy))?;
        match copy.try_lock() {
            Ok(()) => Ok(Directory {
                path: path.to_owned(),
                top: File::open(path).map_err(Error::at("open", path))?,
                local,
                copy,
            }),
            Err(TryLockError::Error(error)) => Err(error.into()),
            Err(TryLockError::WouldBlock) => Err(Error::Permanent(format!(
                "{} is in use by another `dq-server exec`: stop that, or use another directory",
                path.display()
            ))),
        }
    }

    /// Returns a path that leads underneath the mount.
    pub(crate) fn bare(&self, relative: impl AsRef<Path>) -> PathBuf {
        path_of(&self.top).join(relative)
    }

    /// Runs `change` with the permission to write to a directory underneath the mount.
    pub(crate) fn unsealed<T>(&self, relative: &Path, change: impl FnOnce() -> T) -> T {
        seal::lifted(&self.bare(relative), change)
    }

    /// Keeps jobs from writing underneath the mount while there is none, except to the local directories.
    pub(crate) fn seal(&self) {
        // An earlier run may have had other local directories.
        for local in &self.local {
            if let Err(error) = seal::remove(&self.bare(local)) {
                let path = self.path.join(local);
                log::warn!(
                    "cannot make {} writable again: {error}: run `chmod -R u+w,-t` on it",
                    path.display()
                );
            }
        }
        // Without /proc, `bare` leads nowhere, so the warning below says enough.
        let mounts = dq_mount::mounts().unwrap_or_default();
        let mut pending = vec![PathBuf::new()];
        while let Some(relative) = pending.pop() {
            if let Err(error) = seal::apply(&self.bare(&relative)) {
                log::warn!(
                    "cannot keep jobs from writing to {} while the volume is not mounted: {error}: give it to this user",
                    self.path.join(&relative).display()
                );
            }
            let is_directory = |path: &PathBuf| {
                let file = self.bare(path).symlink_metadata();
                // What is mounted there may be a share that other machines write to.
                let is_mounted = mounts.iter().any(|(it, _)| *it == self.path.join(path));
                file.is_ok_and(|it| it.is_dir()) && !is_mounted && !self.local.contains(path)
            };
            let entries = self.list(&relative).unwrap_or_default();
            pending.extend(entries.into_iter().filter(is_directory));
        }
    }

    /// Returns the id of the volume that this is a copy of.
    pub(crate) fn identity(&self) -> io::Result<Option<u64>> {
        match fs::read(self.note(IDENTITY)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => Ok(String::from_utf8_lossy(&text?).trim().parse().ok()),
        }
    }

    pub(crate) fn set_identity(&self, id: u64) -> io::Result<()> {
        self.write_note(IDENTITY, &format!("{id}\n"))
    }

    pub(crate) fn is_imported(&self) -> bool {
        self.note(IMPORTED).exists()
    }

    pub(crate) fn set_imported(&self) -> io::Result<()> {
        self.write_note(IMPORTED, "")
    }

    /// Returns the relative paths in a subdirectory, without what is dq's own or local.
    pub(crate) fn list(&self, parent: &Path) -> Result<Vec<PathBuf>> {
        let (mut found, path) = (Vec::new(), self.path.join(parent));
        if !self.local.iter().any(|local| local == parent) {
            for entry in fs::read_dir(self.bare(parent)).map_err(Error::at("read", &path))? {
                found.push(parent.join(entry.map_err(Error::at("read", &path))?.file_name()));
            }
        }
        found.retain(|path| !RESERVED.iter().any(|name| path == Path::new(name)));
        found.sort();
        Ok(found)
    }

    /// Returns the topmost files and directories that the mount would hide.
    pub(crate) fn strangers(&self) -> Result<Vec<PathBuf>> {
        self.leaves(|path| self.local.iter().any(|local| local.starts_with(path)))
    }

    /// Returns what the mount would hide, other than directories that can be read.
    pub(crate) fn strange_files(&self) -> Result<Vec<PathBuf>> {
        self.leaves(|path| {
            let path = self.bare(path);
            !path.is_symlink() && fs::read_dir(path).is_ok()
        })
    }

    fn leaves(&self, should_enter: impl Fn(&Path) -> bool) -> Result<Vec<PathBuf>> {
        let (mut found, mut pending) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(parent) = pending.pop() {
            for path in self.list(&parent)? {
                if should_enter(&path) {
                    pending.push(path)
                } else {
                    found.push(path)
                }
            }
        }
        Ok(found)
    }

    /// Fails if a program is using the files, or [`Directory::move_originals`] would stop halfway.
    pub(crate) fn check_importable(&self) -> Result<()> {
        for (path, _) in dq_mount::mounts()? {
            if let Ok(relative) = path.strip_prefix(&self.path)
                && path != self.path
                && !relative.starts_with(COPY)
                && !self.local.iter().any(|local| relative.starts_with(local))
                && self.bare(relative).exists()
            {
                let why = if self.bare(relative).is_dir() {
                    "it is a mount point: unmount it, or leave it out with --local"
                } else {
                    "it is a mounted file: unmount it"
                };
                return Err(Error::at("import", &path)(why));
            }
        }
        for relative in self.strangers()? {
            let path = self.bare(&relative);
            // Moving a directory changes its `..`.
            let is_stuck = |it: fs::Metadata| {
                it.is_dir()
                    && !seal::is_sealed(it.mode())
                    && access(&path, AccessFlags::W_OK).is_err()
            };
            if path.symlink_metadata().is_ok_and(is_stuck) {
                let why = "it has to move afterwards: let this user write to it";
                return Err(Error::at("import", &self.path.join(relative))(why));
            }
        }
        for relative in self.strange_files()? {
            if self
                .bare(&relative)
                .symlink_metadata()
                .is_ok_and(|it| it.is_file())
            {
                self.open_original(&relative)
                    .map_err(Error::at("import", &self.path.join(&relative)))?;
            }
        }
        Ok(())
    }

    /// Opens a file to import, unless a program could go on writing to it.
    pub(crate) fn open_original(&self, relative: &Path) -> io::Result<File> {
        let file = options(libc::O_NOFOLLOW).open(self.bare(relative))?;
        if is_in_use(&file)? {
            return Err(io::Error::other(
                "it is in use: stop the program that has it open",
            ));
        }
        Ok(file)
    }

    /// Completes an import. It can be repeated.
    pub(crate) fn move_originals(&self) -> Result<()> {
        for relative in self.strangers()? {
            self.move_into(ORIGINALS, &relative).map_err(Error::at(
                "move away the imported",
                &self.path.join(&relative),
            ))?;
        }
        self.top.sync_all()?;
        Ok(fs::remove_file(self.note(IMPORTED))?)
    }

    /// Sets aside what was written to the bare directory. The mount hides it anyway, so it may also stay where it is.
    pub(crate) fn move_strays(&self) -> Result<()> {
        let files = self.strange_files()?;
        for relative in self.strangers()? {
            if files.iter().any(|file| file.starts_with(&relative)) {
                let outcome = match self.move_into(STRAYS, &relative) {
                    Ok(to) => format!(
                        "moved it to {}, which is visible while exec is stopped",
                        to.display()
                    ),
                    Err(error) => format!("cannot move it aside: {error}"),
                };
                log::warn!(
                    "{} was written while the volume was not mounted, and is not part of it: {outcome}",
                    self.path.join(relative).display()
                );
            }
        }
        Ok(())
    }

    /// Moves a file or directory into one of the reserved directories, and returns its new path. It replaces nothing.
    fn move_into(&self, reserved: &str, relative: &Path) -> io::Result<PathBuf> {
        self.unsealed(Path::new(""), || open_private(&self.bare(reserved)))?;
        let mut to = Path::new(reserved).join(relative);
        while self.bare(&to).symlink_metadata().is_ok() {
            to.as_mut_os_string().push("~");
        }
        fs::create_dir_all(self.bare(to.parent().expect("it is in a directory")))?;
        let rename = || fs::rename(self.bare(relative), self.bare(&to));
        let parent = relative.parent().expect("it is in a directory");
        self.unsealed(parent, || self.unsealed(relative, rename))?;
        Ok(self.path.join(to))
    }

    fn note(&self, name: &str) -> PathBuf {
        path_of(&self.copy).join(name)
    }

    fn write_note(&self, name: &str, text: &str) -> io::Result<()> {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC | libc::O_NOFOLLOW;
        let mut file = options(flags).open(self.note(name))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        self.copy.sync_all()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // A directory that was refused is left as it was found.
        if !self.note(IDENTITY).exists() {
            let _ = self.unsealed(Path::new(""), || fs::remove_dir(self.bare(COPY)));
        }
        // The sending thread has a duplicate of the descriptor, and may be waiting for the cluster.
        let _ = self.copy.unlock();
    }
}

/// Opens a directory. If it is missing, it is created for this user alone.
pub(crate) fn open_private(path: &Path) -> io::Result<File> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => options(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path),
    }
}

pub(crate) fn not_a_directory(path: &Path) -> Error {
    Error::Permanent(format!(
        "{} is not a directory, as --local requires",
        path.display()
    ))
}

fn relative(top: &Path, local: &Path) -> Result<PathBuf> {
    let parts = local.strip_prefix(top).unwrap_or(local).components();
    let path: PathBuf = parts.filter(|part| *part != Component::CurDir).collect();
    if path.as_os_str().is_empty()
        || path
            .components()
            .any(|part| !matches!(part, Component::Normal(_)))
        || path.starts_with(COPY)
    {
        return Err(Error::Permanent(format!(
            "--local {} is not a subdirectory of the volume",
            local.display()
        )));
    }
    Ok(path)
}
