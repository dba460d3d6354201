//! Mounting and unmounting.

use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, thread};

use dq_mount::local::{self, Local};
use fuser::{Filesystem, MountOption, Session, SessionUnmounter};

use crate::directory::{Directory, not_a_directory};
use crate::export::set_attributes;
use crate::files::Files;
use crate::filesystem::Requests;
use crate::queue::Queue;
use crate::tree::{Attributes, ROOT};
use crate::{Error, Result};

/// They wait only for the local disk.
const THREADS: usize = 4;

/// A mounted volume, which is unmounted when this is dropped. Only other processes may use it.
pub struct Mount {
    unmounter: SessionUnmounter,
    is_used: Arc<AtomicBool>,
}

impl Mount {
    pub(crate) fn new(queue: &Arc<Queue>, directory: &Directory) -> Result<Mount> {
        let (mut local, mut covered) = (Local::new(&directory.path)?, HashMap::new());
        let mut pinned = HashSet::new();
        for relative in &directory.local {
            let (ino, number) = queue
                .with(|files| cover(files, &mut local, &mut pinned, &directory.path, relative))?;
            covered.insert(ino, number);
        }
        let requests = Requests::new(queue.clone(), local, covered, pinned);
        let is_used = requests.is_used.clone();
        let mut session = session(requests, &directory.path)?;
        let mount = Mount {
            unmounter: session.unmount_callable(),
            is_used,
        };
        thread::Builder::new()
            .name("dq-volume".to_owned())
            .spawn(move || session.run())?;
        Ok(mount)
    }

    /// Returns whether any process has opened a file in the volume.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // After a failure, the next start cleans up.
        let _ = self.unmounter.unmount();
    }
}

/// Mounts and unmounts a directory, so that a standby does not find out during a failover that it cannot.
///
/// # Errors
/// FUSE is not available.
pub fn check_mount(directory: &Path) -> Result<()> {
    struct Empty;
    impl Filesystem for Empty {}
    session(Empty, directory)?
        .unmount()
        .map_err(Error::at("unmount", directory))
}

fn session<F: Filesystem>(filesystem: F, directory: &Path) -> Result<Session<F>> {
    let mut config = dq_mount::config(THREADS);
    config.mount_options.push(MountOption::NoAtime);
    Session::new(filesystem, directory, &config)
        .map_err(|error| {
            format!(
                "{}. {}",
                error.to_string().trim_end(),
                dq_mount::REQUIREMENTS
            )
        })
        .map_err(Error::at("mount", directory))
}

/// Creates a local directory where it is missing, in the volume and underneath. Returns its number in each.
fn cover(
    files: &mut Files,
    local: &mut Local,
    pinned: &mut HashSet<u64>,
    top: &Path,
    relative: &Path,
) -> Result<(u64, u64)> {
    let (mut ino, mut number, mut path) = (ROOT, 0, top.to_owned());
    for name in relative {
        path.push(name);
        let (place, parent) = ((ino, name.as_bytes()), files.node(ino)?.attributes);
        let existing = path.symlink_metadata().ok().filter(|it| it.is_dir());
        let model = existing.map_or(parent, |it| Attributes::like(&it));
        let explain = Error::at("create", &path);
        ino = match files.find(place).map_err(&explain)? {
            Some(ino) => ino,
            None => files
                .create(place, model.mode, (model.uid, model.gid), b"")
                .map_err(&explain)?,
        };
        pinned.insert(ino);
        let attributes = files.node(ino)?.attributes;
        match path.symlink_metadata() {
            _ if !attributes.is_directory() => return Err(not_a_directory(&path)),
            Ok(found) if !found.is_dir() => return Err(not_a_directory(&path)),
            Ok(_) => {}
            Err(_) => fs::create_dir(&path)
                .and_then(|()| set_attributes(&path, &attributes))
                .map_err(&explain)?,
        }
        let found = local
            .look_up(number, name)
            .and_then(|found| local::number(found.ino));
        number = found.map_err(|error| explain(io::Error::from_raw_os_error(error.into())))?;
    }
    if files.replica.tree.has_children(ino) {
        log::warn!(
            "--local hides the files that the volume has in {}",
            path.display()
        );
    }
    Ok((ino, number))
}
