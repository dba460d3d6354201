//! The active instance.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::directory::Directory;
use crate::files::{Files, Wait};
use crate::queue::Queue;
use crate::{Mount, Result, import};

/// How often a wait asks whether to give up.
const POLL: Duration = Duration::from_millis(50);

/// The instance that may change the volume. Dropping it discards what is not replicated, and fails all waiting calls.
pub struct Holder {
    pub(crate) queue: Arc<Queue>,
    pub(crate) directory: Directory,
}

impl Holder {
    /// Imports the directory's files, if there are any to import.
    ///
    /// # Errors
    /// A file cannot be read or does not fit, or `should_stop` has returned true. The import can then be repeated.
    pub fn import(&self, should_stop: &dyn Fn() -> bool) -> Result<()> {
        if self.queue.with(|files| files.is_importing) {
            import::run(self, should_stop)?;
        }
        Ok(())
    }

    /// Makes the volume's files appear in the mount.
    ///
    /// # Errors
    /// A local directory cannot be created.
    pub fn serve(&self, mount: &Mount) -> Result<()> {
        mount.serve(&self.queue, &self.directory)
    }

    /// Returns whether any process has a replicated file open for writing.
    pub fn has_writer(&self) -> bool {
        self.queue.with(|files| files.writers > 0)
    }

    /// Sends the last changes, unless `should_stop` returns true first. Returns whether the cluster has them all.
    pub fn finish(self, should_stop: &dyn Fn() -> bool) -> bool {
        let is_complete = self.flush(should_stop, |_| {}).is_ok();
        if is_complete {
            // This only spares the successor the replay.
            let _ = self.flush(should_stop, |files| files.wants_merge = true);
        }
        is_complete
    }

    /// Makes a change, and waits until it is replicated.
    pub(crate) fn flush(
        &self,
        should_stop: &dyn Fn() -> bool,
        change: impl FnOnce(&mut Files),
    ) -> io::Result<()> {
        self.call(should_stop, |files| {
            change(files);
            files.wait = Wait::Barrier;
            Ok(())
        })
    }

    /// Runs an operation, and waits as a program would.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        should_stop: &dyn Fn() -> bool,
        operation: impl FnOnce(&mut Files) -> io::Result<T>,
    ) -> io::Result<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.queue
            .call(operation, move |result| _ = sender.send(result));
        loop {
            match receiver.recv_timeout(POLL) {
                Ok(result) => return result,
                Err(_) if should_stop() => return Err(io::ErrorKind::Interrupted.into()),
                Err(_) => {}
            }
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.queue.close();
    }
}
