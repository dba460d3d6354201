//! Writes a volume as ordinary files: it makes a local copy inside the target, and links its contents into place.
//!
//! Nothing can be written outside the target. The tree is checked first, every name is created exclusively in a directory
//! that was made here, and no other user can enter one until all that is in it is complete.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown, symlink};
use std::path::Path;
use std::sync::Arc;

use libc::{S_IFDIR, S_IFLNK, S_IFREG, S_ISGID, S_ISUID};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{geteuid, syncfs};

use crate::directory::open_private;
use crate::follower::{Follower, Replica};
use crate::snapshot::{self, Snapshot};
use crate::tree::{Attributes, ROOT};
use crate::{Error, Result, Usage, unique};

/// Writes a volume's files into a directory that is missing or empty. Only root preserves their owners.
///
/// # Errors
/// The volume is missing, incomplete or corrupt, or the directory cannot be used.
pub fn export(database: &mut dyn Snapshot, target: &Path) -> Result<Usage> {
    snapshot::identity(database)?;
    match snapshot::head(database)? {
        None => return Err(Error::Permanent("there is no volume of this name".into())),
        Some(head) if head.is_importing => {
            return Err(Error::Permanent(
                "the volume's import is not complete".into(),
            ));
        }
        Some(_) => {}
    }
    let top = open_private(target).map_err(Error::at("create", target))?;
    if fs::read_dir(target)?.next().is_some() {
        return Err(Error::Permanent(format!(
            "{} is not empty: give a new directory",
            target.display()
        )));
    }
    top.set_permissions(Permissions::from_mode(0o700))
        .map_err(Error::at("use", target))?;
    let staging = target.join(format!("incomplete-export-{:x}", unique()));
    let fetched = fetch(database, &staging).inspect_err(|_| _ = fs::remove_dir_all(&staging));
    let (mut replica, usage) = fetched?;

    let (mut paths, mut order) = (HashMap::from([(ROOT, target.to_owned())]), vec![ROOT]);
    for (parent, name, ino) in replica.tree.walk() {
        let path = paths[&parent].join(OsStr::from_bytes(&name));
        if let Some(first) = paths.get(&ino) {
            fs::hard_link(first, &path).map_err(Error::at("create", &path))?;
        } else {
            create(&mut replica, ino, &staging, &path).map_err(Error::at("create", &path))?;
            paths.insert(ino, path);
            order.push(ino);
        }
    }
    fs::remove_dir_all(&staging)?;
    for ino in order.into_iter().rev() {
        let path = &paths[&ino];
        set_attributes(path, &replica.tree.node(ino)?.attributes)
            .map_err(Error::at("set the attributes of", path))?;
    }
    syncfs(&top).map_err(Error::at("sync", target))?;
    Ok(usage)
}

fn fetch(database: &mut dyn Snapshot, staging: &Path) -> Result<(Replica, Usage)> {
    let mut follower = Follower::new(open_private(staging)?, Arc::default())?;
    follower.catch_up(database)?;
    let mut replica = follower.replica;
    for change in snapshot::log(database)?.0 {
        replica.apply(&change)?;
    }
    let usage = replica.tree.index()?;
    Ok((replica, usage))
}

fn create(replica: &mut Replica, ino: u64, staging: &Path, path: &Path) -> io::Result<()> {
    let attributes = replica.tree.node(ino)?.attributes;
    match attributes.kind() {
        S_IFDIR => DirBuilder::new().mode(0o700).create(path),
        S_IFLNK => symlink(
            OsStr::from_bytes(&replica.contents.read(ino, 0, attributes.size)?),
            path,
        ),
        S_IFREG => {
            replica
                .contents
                .get_or_create(ino)?
                .set_len(attributes.size)?;
            fs::hard_link(staging.join(ino.to_string()), path)
        }
        kind => Ok(mknod(
            path,
            SFlag::from_bits_truncate(kind),
            Mode::empty(),
            0,
        )?),
    }
}

pub(crate) fn set_attributes(path: &Path, attributes: &Attributes) -> io::Result<()> {
    const SECOND: i64 = 1_000_000_000;
    let Attributes { mode, mtime, .. } = *attributes;
    if geteuid().is_root() {
        lchown(path, Some(attributes.uid), Some(attributes.gid))?;
    }
    match attributes.kind() {
        S_IFLNK => {}
        S_IFDIR => fs::set_permissions(path, Permissions::from_mode(mode))?,
        // These bits have no effect in the mount. Here they would give root to whoever can write the database.
        _ => fs::set_permissions(path, Permissions::from_mode(mode & !(S_ISUID | S_ISGID)))?,
    }
    let time = TimeSpec::new(mtime.div_euclid(SECOND) as _, mtime.rem_euclid(SECOND) as _);
    Ok(utimensat(
        AT_FDCWD,
        path,
        &time,
        &time,
        UtimensatFlags::NoFollowSymlink,
    )?)
}
