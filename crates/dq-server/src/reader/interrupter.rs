//! Cancels readers' queries from other threads.

use std::sync::{Arc, Mutex};

use dq_os::lock;
use dq_vfs::InterruptHandle;

/// Cancels the running and future queries of the [readers](super::Reader::interrupter) that it is attached to.
#[derive(Debug, Clone, Default)]
pub struct Interrupter(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    interrupted: bool,
    /// The connections with a query in progress.
    running: Vec<(u64, InterruptHandle)>,
    next: u64,
}

/// Cancels a query when its future is dropped.
#[cfg(feature = "tokio")]
#[derive(Default)]
pub(crate) struct CancelOnDrop(pub(crate) Interrupter);

#[cfg(feature = "tokio")]
impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.interrupt();
    }
}

/// A query in progress.
pub(super) struct Running<'i> {
    interrupter: &'i Interrupter,
    number: u64,
}

impl Interrupter {
    /// Cancels all running and future queries.
    pub fn interrupt(&self) {
        let mut state = lock(&self.0);
        state.interrupted = true;
        for (_, handle) in &state.running {
            // Interrupt permanently, because a plain interrupt is lost on a statement that is about to start.
            handle.end();
        }
    }

    /// Registers a query that is about to start on this connection.
    pub(super) fn begin(&self, handle: InterruptHandle) -> Running<'_> {
        let mut state = lock(&self.0);
        if state.interrupted {
            handle.end();
        }
        let number = state.next;
        state.next += 1;
        state.running.push((number, handle));
        Running {
            interrupter: self,
            number,
        }
    }
}

impl Running<'_> {
    /// Unregisters the query. Returns whether its connection was interrupted and cannot be reused.
    pub(super) fn end(self) -> bool {
        let interrupter = self.interrupter;
        drop(self);
        lock(&interrupter.0).interrupted
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.interrupter.0);
        state.running.retain(|(number, _)| *number != self.number);
    }
}
