//! Fork detection: the process that owns an object.
//!
//! A forked child has a copy of the object but none of its threads, so waiting for them, or for a lock that one of them
//! held, would hang forever. An object that has not started has no threads, so an application may daemonise before
//! then.

use std::process;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::code::{Result, misuse};

/// The ID of the process that an object is bound to, or 0.
#[derive(Debug, Default)]
pub(crate) struct Owner(AtomicU32);

impl Owner {
    /// Returns whether this process may use the object.
    pub(crate) fn is_this_process(&self) -> bool {
        let id = self.0.load(Ordering::Relaxed);
        id == 0 || id == process::id()
    }

    /// Fails in a forked child.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_this_process() {
            return Ok(());
        }
        let id = self.0.load(Ordering::Relaxed);
        Err(misuse(format!(
            "only process {id}, which started it, can use it"
        )))
    }

    /// Binds the object to this process, or unbinds it.
    pub(crate) fn bind(&self, is_bound: bool) {
        let id = if is_bound { process::id() } else { 0 };
        self.0.store(id, Ordering::Relaxed);
    }
}
