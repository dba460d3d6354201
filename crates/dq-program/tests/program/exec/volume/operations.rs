//! Random file operations. Each but `Map` changes the directory with at most one system call.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use dq_blackbox::rng::Rng;
use nix::errno::Errno;
use nix::libc::{O_CREAT, O_EXCL, O_TRUNC};

use super::digest;
use super::mapping::Mapping;

const HANDLES: usize = 3;
const PAGE: usize = 4096;
const SIZE_MAX: usize = 20 * PAGE;

static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| Rng::new(0).bytes(2 * SIZE_MAX));

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Open {
        handle: usize,
        path: String,
        flags: i32,
    },
    /// Writes the part of [`NOISE`] that starts at `from`.
    Write {
        handle: usize,
        at: usize,
        len: usize,
        from: usize,
    },
    Read {
        handle: usize,
        at: usize,
        len: usize,
    },
    Truncate {
        handle: usize,
        len: usize,
    },
    /// Changes a byte through a shared mapping, before and after a `pwrite` next to it.
    Map {
        handle: usize,
        at: usize,
    },
    Sync(usize),
    Close(usize),
    MakeDirectory(String),
    RemoveDirectory(String),
    Remove(String),
    Rename(String, String),
    Link(String, String),
    Symlink(String, String),
    SetMode(String, u32),
    SetOwner(String, u32),
}

use Operation::*;

impl Operation {
    pub(super) fn random(rng: &mut Rng) -> Operation {
        // Few names, so that they collide. Those of SQLite's files must not be special with other contents.
        let mut path = || {
            let parent = rng.pick(&["", "", "", "", "a/", "b/", "c/", "a/b/"]);
            let name = rng.pick(&["a", "a", "b", "b", "c", "c-wal", "c-journal"]);
            format!("{parent}{name}")
        };
        let (path, other) = (path(), path());
        let mut size = || match rng.below(3) {
            0 => rng.below(SIZE_MAX / PAGE) * PAGE,
            1 => rng.below(SIZE_MAX),
            _ => rng.below(300),
        };
        let (at, len, from) = (size(), size(), size());
        let handle = rng.below(HANDLES);
        let flags = *rng.pick(&[0, O_CREAT, O_CREAT, O_CREAT | O_TRUNC, O_CREAT | O_EXCL]);
        match rng.below(32) {
            0..5 => Open {
                handle,
                path,
                flags,
            },
            5..12 => Write {
                handle,
                at,
                len,
                from,
            },
            12..14 => Read { handle, at, len },
            14..16 => Truncate { handle, len },
            16 => Sync(handle),
            17 => Close(handle),
            18..21 => MakeDirectory(path),
            21 => RemoveDirectory(path),
            22..25 => Remove(path),
            25..28 => Rename(path, other),
            28 => Link(path, other),
            29 => Symlink(path, other),
            30 => SetMode(path, rng.below(0o10000)),
            _ => SetOwner(path, rng.below(3)),
        }
    }

    /// Like [`Operation::random`], with mappings, whose writes a crash may reorder.
    pub(super) fn random_or_mapped(rng: &mut Rng) -> Operation {
        match Operation::random(rng) {
            Write { handle, at, .. } if rng.percent(30) => Map { handle, at },
            operation => operation,
        }
    }

    /// Returns the steps between which a crash may fall, since the kernel can split a write at any page.
    pub(super) fn atomic_steps(&self) -> Vec<Operation> {
        let &Write {
            handle,
            at,
            len,
            from,
        } = self
        else {
            return vec![self.clone()];
        };
        let prefixes = (PAGE - at % PAGE..len).step_by(PAGE).chain([len]);
        prefixes
            .map(|len| Write {
                handle,
                at,
                len,
                from,
            })
            .collect()
    }
}

/// A directory, and a program's open files in it.
pub(super) struct Session {
    top: PathBuf,
    files: [Option<File>; HANDLES],
}

impl Session {
    pub(super) fn new(top: impl AsRef<Path>) -> Session {
        Session {
            top: top.as_ref().to_owned(),
            files: Default::default(),
        }
    }

    /// Returns whether the operation, if it succeeds now, promises that everything up to it is replicated.
    pub(super) fn is_barrier(&self, operation: &Operation) -> bool {
        let inode = |path| {
            self.top
                .join(path)
                .symlink_metadata()
                .ok()
                .map(|it| it.ino())
        };
        match operation {
            // Between two names of one file, it never reaches the file system.
            Rename(from, to) => inode(from) != inode(to),
            // The deletion of an empty WAL is exempt, and any file here may also have a WAL's name.
            Remove(path) => self
                .top
                .join(path)
                .symlink_metadata()
                .is_ok_and(|it| it.len() > 0),
            _ => matches!(operation, Sync(_) | Link(..) | RemoveDirectory(_)),
        }
    }

    /// Returns a digest of what was read, or the error.
    pub(super) fn apply(&mut self, operation: &Operation) -> Result<u64, String> {
        self.call(operation).map_err(|error| error.to_string())
    }

    fn call(&mut self, operation: &Operation) -> io::Result<u64> {
        let full = |path: &String| self.top.join(path);
        let file = |handle: usize| self.files[handle].as_ref().ok_or(Errno::EBADF);
        match operation {
            Open {
                handle,
                path,
                flags,
            } => {
                let mut options = File::options();
                options.read(true).write(true).custom_flags(*flags);
                self.files[*handle] = Some(options.open(full(path))?);
            }
            &Write {
                handle,
                at,
                len,
                from,
            } => file(handle)?.write_all_at(&NOISE[from..][..len], at as u64)?,
            &Read { handle, at, len } => {
                let (mut bytes, it) = (vec![0; len], file(handle)?.metadata()?);
                let count = file(handle)?.read_at(&mut bytes, at as u64)?;
                return Ok(digest((&bytes[..count], it.len(), it.nlink())));
            }
            &Map { handle, at } => {
                let mut mapping = Mapping::new(file(handle)?)?;
                let at = at % mapping.bytes().len();
                mapping.bytes()[at] ^= 1;
                file(handle)?.write_all_at(b"written", at as u64 + 1)?;
                mapping.bytes()[at] ^= 2;
                return Ok(digest(mapping.bytes()));
            }
            &Truncate { handle, len } => file(handle)?.set_len(len as u64)?,
            &Sync(handle) => file(handle)?.sync_all()?,
            &Close(handle) => nix::unistd::close(self.files[handle].take().ok_or(Errno::EBADF)?)?,
            MakeDirectory(path) => fs::create_dir(full(path))?,
            RemoveDirectory(path) => fs::remove_dir(full(path))?,
            Remove(path) => fs::remove_file(full(path))?,
            Rename(from, to) => fs::rename(full(from), full(to))?,
            Link(from, to) => fs::hard_link(full(from), full(to))?,
            Symlink(path, target) => symlink(target, full(path))?,
            SetMode(path, mode) => fs::set_permissions(full(path), Permissions::from_mode(*mode))?,
            SetOwner(path, id) => lchown(full(path), Some(*id), Some(id + 1))?,
        }
        Ok(0)
    }
}
