//! Warns if the program opens nothing that is replicated. With the wrong directory, it would seem to work.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{io, thread};

use super::descendants::is_descendant;

/// Most servers have opened their database by then.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The warning for `--mount` and `--preload`.
pub(super) const DATABASES: &str = "the program has not opened a replicated database so far: check that it keeps its databases directly in";
/// The warning for `--volume`.
pub(super) const FILES: &str = "the program has not opened a file in the volume so far. If it leaves its work to a daemon, as `docker run` does, \
     exec cannot stop that work at a failover, and it would serve stale data. Otherwise, check that it keeps its data in";

/// Notices whether the program opens a file. Other processes do not count, since the guard cannot stop them.
#[derive(Default)]
pub(super) struct Openers {
    is_used: OnceLock<bool>,
    /// Saves looking up the same thread again.
    last: AtomicU32,
}

impl Openers {
    pub(super) fn note(&self, thread: u32) {
        if self.is_used.get().is_none()
            && self.last.swap(thread, Relaxed) != thread
            && is_descendant(thread)
        {
            let _ = self.is_used.set(true);
        }
    }

    /// Stops watching, and returns whether the program has opened a file.
    pub(super) fn finish(&self) -> bool {
        *self.is_used.get_or_init(|| false)
    }
}

/// Runs the program, and asks `is_used` once: after [`WARN_AFTER`], or at the program's end if that is sooner.
pub(super) fn watch<T>(
    warning: &str,
    directory: &Path,
    is_used: impl FnOnce() -> bool + Send,
    run: impl FnOnce() -> T,
) -> io::Result<T> {
    thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        thread::Builder::new()
            .name("dq-unused".to_owned())
            .spawn_scoped(scope, move || {
                let _ = ended.recv_timeout(WARN_AFTER);
                if !is_used() {
                    log::warn!("{warning} {}", directory.display());
                }
            })?;
        Ok(run())
    })
}
