//! Signals and reaps the processes below this one, which are found in `/proc`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use dq_os::task::Status;
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A process or a thread.
struct Task {
    id: i32,
    parent: i32,
    is_stopped: bool,
}

/// Returns whether there were any.
pub(super) fn signal_descendants(signal: Signal) -> bool {
    let all = descendants();
    for process in &all {
        let _ = kill(Pid::from_raw(process.id), signal);
    }
    !all.is_empty()
}

/// Passes the children that have exited to `exited`. Returns whether any are left.
pub(super) fn reap(mut exited: impl FnMut(Pid, ExitStatus)) -> bool {
    loop {
        let mut status = 0;
        // nix's wrapper would lose a child that a real-time signal has killed.
        // SAFETY: the pointer is valid.
        let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
        if pid <= 0 {
            return pid == 0;
        }
        exited(Pid::from_raw(pid), ExitStatus::from_raw(status));
    }
}

/// Returns whether a thread may belong to a process below this one. With `hidepid`, some of those cannot be seen.
pub(super) fn may_be_descendant(thread: u32) -> bool {
    // The kernel gives 0 for a thread outside this PID namespace.
    if thread != 0 && Status::of(thread).is_err() {
        return true;
    }
    let parent = |id: &u32| Status::of(id).ok()?.parent();
    std::iter::successors(parent(&thread), parent).any(|id| id == std::process::id())
}

/// Returns whether a process below this one has the file with this inode open for writing.
pub(super) fn holds_open(device: u64, inode: u64) -> bool {
    // A process may have exited meanwhile, or belong to another user. Its commits still give it away.
    let descriptors = |it: Task| fs::read_dir(format!("/proc/{}/fd", it.id)).ok();
    let all = descendants().into_iter().filter_map(descriptors).flatten();
    // The mode of a descriptor's link shows how it was opened.
    let is_for_writing =
        |link: &fs::DirEntry| link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0);
    all.flatten()
        .filter(is_for_writing)
        .filter_map(|it| fs::metadata(it.path()).ok())
        .any(|file| (file.dev(), file.ino()) == (device, inode))
}

/// The processes that a pause has stopped. Those that were stopped before it stay so after it.
#[derive(Default)]
pub(super) struct Pause(Vec<i32>);

impl Pause {
    /// Stops whatever runs. It has to be repeated, since anything may send SIGCONT, as a shell does for `fg`.
    pub(super) fn enforce(&mut self) {
        let mut may_have_forked = true;
        while std::mem::take(&mut may_have_forked) {
            for Task { id, .. } in descendants() {
                // A signal for the process can go to a thread that waits for a file system, and the others would run on.
                for thread in tasks(&format!("/proc/{id}/task")).filter(|it| !it.is_stopped) {
                    // SAFETY: the call takes only integers.
                    let result =
                        unsafe { libc::syscall(libc::SYS_tgkill, id, thread.id, libc::SIGSTOP) };
                    if result == 0 && !self.0.contains(&id) {
                        self.0.push(id);
                        may_have_forked = true;
                    }
                }
            }
        }
    }

    /// Continues children before their parents, because a wrapper such as `su` stops itself if it finds its child stopped.
    pub(super) fn end(self) {
        for process in descendants().iter().rev() {
            if self.0.contains(&process.id) {
                let _ = kill(Pid::from_raw(process.id), Signal::SIGCONT);
            }
        }
    }
}

/// Parents come before their children.
fn descendants() -> Vec<Task> {
    let mut others: Vec<Task> = tasks("/proc").collect();
    let (mut found, mut parents) = (Vec::new(), vec![Pid::this().as_raw()]);
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |other| other.parent == parent) {
            parents.push(child.id);
            found.push(child);
        }
    }
    found
}

fn tasks(directory: &str) -> impl Iterator<Item = Task> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let status = Status::of(id).ok()?;
        Some(Task {
            id,
            is_stopped: status.state()? == 'T',
            parent: status.parent()?.cast_signed(),
        })
    })
}
