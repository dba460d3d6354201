//! Warns if the program opens nothing that is replicated. With the wrong directory, it would seem to work.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

/// Most servers have opened their database by then.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The warning for `--mount` and `--preload`.
pub(super) const DATABASES: &str = "the program has not opened a replicated database so far: check that it keeps its databases directly in";
/// The warning for `--volume`.
pub(super) const FILES: &str =
    "the program has not opened a file in the volume so far: check that it keeps its data in";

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
