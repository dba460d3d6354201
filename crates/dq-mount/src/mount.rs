//! Mounting and unmounting.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io, thread};

use dq_client::internals::Roster;
use dq_client::internals::pages::Reads;
use fuser::{MountOption, Session, SessionACL, SessionUnmounter};

use crate::cluster::Cluster;
use crate::filesystem::Requests;
use crate::local::Local;
use crate::tree::Tree;

/// The source of a mount in the mount table.
const SOURCE: &str = "dq";

/// The advice if mounting fails.
pub const REQUIREMENTS: &str = "A mount needs access to /dev/fuse, and either root (CAP_SYS_ADMIN in a container) or \
                                fusermount3 from the package fuse3";

/// Which databases to mount.
pub struct Options {
    /// How to connect.
    pub config: dq_client::Config,
    /// The addresses of some nodes. Reads go to the one on this machine, or to the first that responds.
    pub nodes: Vec<String>,
    /// Which version a read starts from.
    pub reads: Reads,
    /// The file `NAME` is the database `{prefix}NAME`.
    pub prefix: String,
    /// The size of the page cache, which all connections share.
    pub cache_pages: usize,
}

/// Whoever runs the program that uses a mount.
pub trait Supervisor: Send + Sync + 'static {
    /// Kills the program, which might otherwise take a lost transaction for committed. It must not wait for the
    /// program's end, which needs the mount's reply. The mount itself kills the process of the thread
    /// `caller`, which need not belong to the program, and is 0 if it is unknown.
    fn end_program(&self, caller: u32, reason: &str);

    /// Tells the user why a call failed, which an error number cannot.
    fn report(&self, message: &str);
}

/// A mounted directory, which is unmounted when this is dropped. Only other processes may use it.
pub struct Mount {
    unmounter: SessionUnmounter,
    cluster: Arc<Cluster>,
}

impl Mount {
    /// Mounts the cluster's databases over an existing directory, whose files stay accessible.
    ///
    /// # Errors
    /// The directory cannot be opened, the cluster does not respond, or FUSE is not available.
    pub fn new(
        directory: &Path,
        options: Options,
        supervisor: Arc<dyn Supervisor>,
    ) -> io::Result<Mount> {
        let roster = Roster::new(options.nodes.clone());
        Mount::with_roster(directory, options, roster, supervisor)
    }

    /// Like [`Mount::new`], for a process with other clients of the cluster. `roster` takes the place of [`Options::nodes`].
    ///
    /// # Errors
    /// See [`Mount::new`].
    #[doc(hidden)]
    pub fn with_roster(
        directory: &Path,
        options: Options,
        roster: Roster,
        supervisor: Arc<dyn Supervisor>,
    ) -> io::Result<Mount> {
        let explain = |error: io::Error, advice: &str| {
            let cause = error.to_string();
            let message = format!(
                "cannot mount {}: {}{advice}",
                directory.display(),
                cause.trim_end()
            );
            io::Error::new(error.kind(), message)
        };
        let local = Local::new(directory).map_err(|error| explain(error, ""))?;
        let cluster =
            Cluster::new(options, roster, supervisor).map_err(|error| explain(error, ""))?;
        cluster
            .list()
            .map_err(|error| explain(io::Error::other(error), ""))?;
        let notifier = Arc::default();
        let tree = Tree::new(cluster.clone(), local, Arc::clone(&notifier))
            .map_err(|error| explain(error, ""))?;

        let advice = format!(". {REQUIREMENTS}. Without FUSE, use --preload");
        let mut session = Session::new(Requests::new(tree), directory, &config(crate::THREADS))
            .map_err(|error| explain(error, &advice))?;
        notifier.get_or_init(|| session.notifier());
        let mount = Mount {
            unmounter: session.unmount_callable(),
            cluster,
        };
        thread::Builder::new()
            .name("dq-mount".to_owned())
            .spawn(move || session.run())?;
        Ok(mount)
    }

    /// Makes later reads include every write acknowledged so far, even if they are local.
    pub fn require_latest(&self) {
        self.cluster.client.watermark().require_latest();
    }

    /// Updates the list of databases, which is otherwise done once a second.
    ///
    /// # Errors
    /// The cluster does not respond.
    pub fn refresh(&self) -> dq_client::Result<()> {
        self.cluster.list()
    }

    /// Returns whether any database has been opened.
    pub fn is_used(&self) -> bool {
        self.cluster.is_used.load(Relaxed)
    }

    /// Detaches the mount. Files that are still open work until this process ends.
    ///
    /// # Errors
    /// The system refuses.
    pub fn unmount(mut self) -> io::Result<()> {
        self.unmounter.unmount()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // After a failure, the next start cleans up.
        let _ = self.unmounter.unmount();
    }
}

/// Returns the settings of a mount that [`clean_up`] recognises.
pub fn config(threads: usize) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(SOURCE.to_owned()),
        MountOption::DefaultPermissions,
    ];
    config.n_threads = Some(threads);
    if nix::unistd::geteuid().is_root() {
        // The program may drop its privileges.
        config.acl = SessionACL::All;
    }
    config
}

/// Detaches the mount that a killed process has left on a directory, if any.
///
/// # Errors
/// The mount is still being served, or cannot be detached.
pub fn clean_up(directory: &Path) -> io::Result<()> {
    // Without a trailing slash, resolving the path sends no request to a dead mount.
    let Ok(directory) = directory.components().collect::<PathBuf>().canonicalize() else {
        return Ok(());
    };
    let shown = directory.display();
    while is_mounted(&directory)? {
        // The kernel caches the result of `stat`, but not this.
        match nix::sys::statvfs::statvfs(&directory) {
            Err(nix::Error::ENOTCONN | nix::Error::ECONNABORTED) => {}
            _ => {
                let message = format!(
                    "{shown} is already mounted by another `dq-server exec`: stop that, or use another directory"
                );
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
        }
        detach(&directory).map_err(|error| {
            io::Error::other(format!(
                "cannot remove the dead mount on {shown}: {error}. Run `umount -l {shown}` as root"
            ))
        })?;
    }
    Ok(())
}

/// Whether the topmost mount on a directory is one of dq.
fn is_mounted(directory: &Path) -> io::Result<bool> {
    let topmost = mounts()?.into_iter().rfind(|(path, _)| path == directory);
    Ok(topmost.is_some_and(|(_, is_dq)| is_dq))
}

/// Returns each mount's path and whether it is one of dq, the oldest first.
///
/// # Errors
/// `/proc` is not mounted.
pub fn mounts() -> io::Result<Vec<(PathBuf, bool)>> {
    let parse = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let (source, target, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let mut parts = target.split(|byte| *byte == b'\\');
        let mut path = parts.next()?.to_vec();
        for part in parts {
            let (octal, rest) = part.split_at_checked(3)?;
            path.push(u8::from_str_radix(str::from_utf8(octal).ok()?, 8).ok()?);
            path.extend(rest);
        }
        let is_dq = source == SOURCE.as_bytes() && kind.starts_with(b"fuse");
        Some((OsStr::from_bytes(&path).into(), is_dq))
    };
    let table = fs::read("/proc/self/mounts")?;
    Ok(table
        .split(|byte| *byte == b'\n')
        .filter_map(parse)
        .collect())
}

fn detach(directory: &Path) -> io::Result<()> {
    let path = CString::new(directory.as_os_str().as_bytes())?;
    // SAFETY: the path is a C string that outlives the call.
    if unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) } == 0 {
        return Ok(());
    }
    let output = Command::new("fusermount3")
        .arg("-uz")
        .arg(directory)
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim_end(),
    ))
}
