//! Watches whether the program uses what is replicated. With the wrong directory, or without dq, it would seem to work.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::FAILED;
use super::descendants::may_be_descendant;
use super::guard::Control;
use crate::Result;

/// Most servers have opened their database by then.
const PATIENCE: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The kernel reports a closed file in the background.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// The warning for `--mount` and `--preload`.
pub(super) const DATABASES: &str = "the program has not opened a replicated database so far: check that it keeps its databases directly in";
/// The warning for `--single` without a directory.
pub(super) const EXTENSION: &str = "the program has not opened a database through dq's extension so far: if it uses files, pass --mount";
/// The warning for `--volume`.
pub(super) const FILES: &str =
    "the program has not opened a file in the volume so far: check that it keeps its data in";

/// Notices whether the program opens a file. Other processes do not count, since the guard cannot stop them.
#[derive(Default)]
pub(super) struct Openers {
    is_used: AtomicBool,
    /// Saves looking up the same thread again.
    last: AtomicU32,
}

impl Openers {
    pub(super) fn note(&self, thread: u32) {
        if !self.is_used() && self.last.swap(thread, Relaxed) != thread && may_be_descendant(thread)
        {
            self.is_used.store(true, Relaxed);
        }
    }

    pub(super) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }
}

/// Returns a check for [`watch`] that fails if the program has left a volume to a daemon. `has_writer` tells whether any
/// process has a file open for writing. A cron job is soon done with its files, so it does not fail a slow program.
pub(super) fn daemon_check(
    has_writer: impl Fn() -> bool + Send,
) -> impl FnMut(bool, bool) -> Result<()> + Send {
    let mut held_since = None;
    move |is_used, has_ended| {
        let is_held = || !is_used && has_writer();
        if has_ended && is_held() {
            thread::sleep(RELEASE_DELAY);
        }
        held_since = is_held().then(|| held_since.unwrap_or_else(Instant::now));
        if held_since.is_some_and(|time| has_ended || time.elapsed() >= PATIENCE) {
            bail!(
                "a process that exec has not started keeps a file in the volume open for writing, and the program has \
                 opened none. exec cannot stop such a daemon at a failover, so it would serve stale data: stop it, and \
                 give exec the application itself, or use Podman instead of Docker"
            );
        }
        Ok(())
    }
}

/// Runs the program, and warns if `is_used` is false after [`PATIENCE`], or at the program's end if that is sooner.
///
/// `check` is told every few seconds, and at the end, whether dq is used and whether the program has ended. Its error
/// is logged, ends the program, and makes `exec` fail.
pub(super) fn watch(
    (warning, directory): (&str, Option<&Path>),
    control: &Control,
    is_used: impl Fn() -> bool + Send,
    mut check: impl FnMut(bool, bool) -> Result<()> + Send,
    run: impl FnOnce() -> Result<u8>,
) -> Result<u8> {
    let (running, ended) = mpsc::channel::<()>();
    let mut warn_at = Some(Instant::now() + PATIENCE);
    let keep_checking = move || loop {
        let has_ended = ended.recv_timeout(CHECK_INTERVAL) != Err(RecvTimeoutError::Timeout);
        let is_used = is_used();
        if let Err(error) = check(is_used, has_ended) {
            log::error!("{error}");
            control.signal(Signal::SIGKILL);
            return false;
        }
        let is_due = warn_at.take_if(|time| has_ended || Instant::now() >= *time);
        if is_due.is_some() && !is_used {
            let directory = directory.map_or_default(|it| format!(" {}", it.display()));
            log::warn!("{warning}{directory}");
        }
        if has_ended {
            return true;
        }
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("dq-unused".to_owned());
        let checker = thread.spawn_scoped(scope, keep_checking)?;
        let status = run();
        drop(running);
        let has_passed = checker.join().expect("the checks do not panic");
        status.map(|status| if has_passed { status } else { FAILED })
    })
}
