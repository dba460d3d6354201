//! Ending the statements of a request whose client is gone, or whose time is up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use dq_client::{InterruptHandle, Session};
use dq_server::Interrupter;
use tokio::runtime::Handle;

use crate::lock;

/// Ends the work of one request, from any thread.
#[derive(Debug, Clone, Default)]
pub(super) struct Stop(Arc<State>);

#[derive(Debug, Default)]
struct State {
    is_stopped: AtomicBool,
    /// The session that runs the request's statements now.
    session: Mutex<Option<InterruptHandle>>,
    readers: Interrupter,
}

impl Stop {
    pub(super) fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns the part for queries in this process.
    pub(super) fn readers(&self) -> &Interrupter {
        &self.0.readers
    }

    /// Notes that this session runs the request's statements. It is not closed if the request has been stopped before.
    pub(super) fn watch(&self, session: &Session) {
        *lock(&self.0.session) = Some(session.interrupt_handle());
    }

    /// Notes that the session is about to serve others, unless the request has been stopped: then it is closed.
    pub(super) fn unwatch(&self) {
        *lock(&self.0.session) = None;
    }

    fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
        self.0.readers.interrupt();
        // The lock is held meanwhile, so the session serves no other request yet.
        let session = lock(&self.0.session);
        if let Some(session) = &*session {
            if let Err(error) = session.interrupt() {
                log::debug!("HTTP: {error}");
            }
            // It may be between two statements, where an interrupt is lost.
            session.close();
        }
    }
}

/// Stops the work when it is dropped, unless the work has ended.
#[derive(Debug, Default)]
pub(super) struct StopOnDrop(pub(super) Option<Stop>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        // The socket of the session may block.
        if let (Some(stop), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn_blocking(move || stop.stop());
        }
    }
}
