//! The mount, which covers the directory for as long as an instance runs.
//!
//! It refuses all access until the instance is the holder. On the bare directory, a job would seem to succeed.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fs, io, thread};

use dq_mount::local::{self, Local, path_of};
use dq_os::lock;
use fuser::{MountOption, Session, SessionUnmounter};
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;

use crate::directory::{Directory, not_a_directory};
use crate::export::set_attributes;
use crate::files::Files;
use crate::filesystem::{Requests, Served};
use crate::queue::Queue;
use crate::tree::{Attributes, ROOT};
use crate::{Error, Result, namespace, seal};

/// The threads that serve the kernel's requests. A few are enough, since they wait only for the local disk.
const THREADS: usize = 4;

/// A mounted directory, which is unmounted when this is dropped. Only other processes may use it.
pub struct Mount {
    attachment: Arc<Attachment>,
    local: Arc<Mutex<Local>>,
    served: Arc<OnceLock<Served>>,
}

struct Attachment {
    path: PathBuf,
    /// It is taken when the mount ends. After that, the path may name another mount.
    unmounter: Mutex<Option<SessionUnmounter>>,
    lost: Box<dyn Fn(Error) + Send + Sync>,
}

impl Mount {
    /// Mounts the directory of a [`Standby`](crate::Standby). `opened` is told which thread opens a file. If somebody
    /// else removes the mount, `lost` is called, and must have the program killed.
    ///
    /// # Errors
    /// FUSE is not available.
    pub fn new(
        path: &Path,
        opened: impl Fn(u32) + Send + Sync + 'static,
        lost: impl Fn(Error) + Send + Sync + 'static,
    ) -> Result<Mount> {
        let (local, served) = (Arc::new(Mutex::new(Local::new(path)?)), Arc::default());
        let requests = Requests::new(local.clone(), Arc::clone(&served), Box::new(opened));
        // fusermount3 requires the permission to write.
        let mut session = seal::lifted(path, || session(requests, path))?;
        let attachment = Arc::new(Attachment {
            path: path.to_owned(),
            unmounter: Mutex::new(Some(session.unmount_callable())),
            lost: Box::new(lost),
        });
        let mount = Mount {
            attachment: attachment.clone(),
            local,
            served,
        };
        thread::Builder::new()
            .name("dq-volume".to_owned())
            .spawn(move || {
                let _ = session.run();
                attachment.report_loss();
            })?;

        // This descriptor makes a plain `umount` fail. Opening and closing it sends no request.
        let root = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        let root = File::from(root.map_err(Error::at("open", path))?);
        if namespace::hides(&root) {
            log::warn!(
                "{} is mounted in a private mount namespace, so backups and cron jobs outside it see the bare directory: \
                 remove settings such as PrivateTmp= and ProtectSystem= from the service",
                path.display()
            );
        }
        let (attachment, table) = (mount.attachment.clone(), File::open("/proc/self/mounts")?);
        thread::Builder::new()
            .name("dq-volume-watch".to_owned())
            .spawn(move || attachment.watch(&root, &table))?;
        Ok(mount)
    }

    pub(crate) fn serve(&self, queue: &Arc<Queue>, directory: &Directory) -> Result<()> {
        let (mut covered, mut pinned) = (HashMap::new(), HashSet::new());
        for relative in &directory.local {
            let (ino, number) = queue.with(|files| {
                cover(
                    files,
                    &mut lock(&self.local),
                    &mut pinned,
                    directory,
                    relative,
                )
            })?;
            covered.insert(ino, number);
        }
        directory.seal();
        let queue = queue.clone();
        self.served.get_or_init(|| Served {
            queue,
            covered,
            pinned,
        });
        Ok(())
    }

    /// Returns a function that unmounts, for a process that exits without dropping this.
    pub fn unmounter(&self) -> impl Fn() + Send + Sync + use<> {
        let attachment = self.attachment.clone();
        move || attachment.unmount()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.attachment.unmount();
    }
}

impl Attachment {
    /// Notices a lazy unmount, which does not end the session.
    fn watch(&self, root: &File, table: &File) {
        while fs::read_link(path_of(root)).is_ok_and(|path| path == self.path) {
            let _ = poll(
                &mut [PollFd::new(table.as_fd(), PollFlags::POLLPRI)],
                PollTimeout::NONE,
            );
        }
        self.report_loss();
    }

    fn report_loss(&self) {
        if lock(&self.unmounter).take().is_some() {
            (self.lost)(Error::Permanent(format!(
                "{} was unmounted",
                self.path.display()
            )));
        }
    }

    fn unmount(&self) {
        if let Some(mut unmounter) = lock(&self.unmounter).take() {
            // After a failure, the next start cleans up.
            let _ = unmounter.unmount();
        }
    }
}

fn session(requests: Requests, directory: &Path) -> Result<Session<Requests>> {
    let mut config = dq_mount::config(THREADS);
    config.mount_options.push(MountOption::NoAtime);
    Session::new(requests, directory, &config)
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
    directory: &Directory,
    relative: &Path,
) -> Result<(u64, u64)> {
    let (mut ino, mut number, mut path) = (ROOT, 0, directory.path.clone());
    let mut bare = directory.bare("");
    for name in relative {
        path.push(name);
        bare.push(name);
        let (place, parent) = ((ino, name.as_bytes()), files.node(ino)?.attributes);
        let existing = bare.symlink_metadata().ok().filter(|it| it.is_dir());
        let model = existing.map_or(parent, |it| Attributes::like(&bare, &it));
        let explain = Error::at("create", &path);
        ino = match files.find(place).map_err(&explain)? {
            Some(ino) => ino,
            None => files
                .create(place, model.mode, (model.uid, model.gid), b"")
                .map_err(&explain)?,
        };
        pinned.insert(ino);
        let attributes = files.node(ino)?.attributes;
        match bare.symlink_metadata() {
            _ if !attributes.is_directory() => return Err(not_a_directory(&path)),
            Ok(found) if !found.is_dir() => return Err(not_a_directory(&path)),
            Ok(_) => {}
            Err(_) => seal::lifted(&bare.with_file_name(""), || fs::create_dir(&bare))
                .and_then(|()| set_attributes(&bare, &attributes))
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
