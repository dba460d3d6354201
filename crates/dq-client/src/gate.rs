//! Lets an embedded node finish its application's calls before it stops.
//!
//! All pools of a node share one gate. A call holds a pass across all its attempts, and so does a connection while it
//! is checked out. A closed gate refuses new calls, but those in progress can still get connections and retry.
//!
//! The gate also refuses a forked child, which has none of the node's threads and shares its sockets with the parent.

use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::Duration;

use dq_os::fork::Owner;
use dq_os::{lock, push_live};

use crate::error::{Error, ErrorKind, Result};
use crate::stream::Stream;

/// Counts the calls in progress, and refuses new ones once it is closed.
#[derive(Debug, Default)]
pub struct Gate {
    state: Mutex<State>,
    drained: Condvar,
    /// The process that runs the node.
    owner: Owner,
}

#[derive(Debug, Default)]
struct State {
    passes: usize,
    /// The error message for new calls, once the gate is closed.
    refusal: Option<String>,
    streams: Vec<Weak<Stream>>,
    is_severed: bool,
}

impl Gate {
    /// Returns an open gate for this process.
    pub fn of_this_process() -> Gate {
        Gate {
            owner: Owner::this_process(),
            ..Gate::default()
        }
    }

    /// Checks that this is the process that runs the node. It takes no lock, which a fork could have left held.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] in a forked child.
    pub fn check_process(&self) -> Result<()> {
        match self.owner.forked_from() {
            Some(owner) => {
                let message = format!(
                    "the node runs in process {owner}, and cannot be used after fork(): start it in the child instead"
                );
                Err(Error::new(ErrorKind::Closed, message))
            }
            None => Ok(()),
        }
    }

    /// Makes new calls fail with [`ErrorKind::Closed`] and this message.
    pub fn close(&self, message: &str) {
        lock(&self.state).refusal = Some(message.to_owned());
    }

    /// Waits for the calls that began before the gate was closed. Returns whether they finished in time.
    pub fn drain(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut State| state.passes > 0;
        let waited = self
            .drained
            .wait_timeout_while(lock(&self.state), timeout, is_busy);
        waited.is_ok_and(|(state, _)| state.passes == 0)
    }

    /// Shuts down all connections, even those in use, and refuses new ones, as the end of the process would.
    pub fn sever(&self) {
        let mut state = lock(&self.state);
        state.is_severed = true;
        let streams = std::mem::take(&mut state.streams);
        drop(state);
        for stream in streams.iter().filter_map(Weak::upgrade) {
            stream.shut_down();
        }
    }

    /// Admits a new connection.
    pub(crate) fn track(&self, stream: &Arc<Stream>) -> Result<()> {
        self.check_process()?;
        let mut state = lock(&self.state);
        if state.is_severed {
            return Err(Error::new(ErrorKind::Closed, "the node has been killed"));
        }
        push_live(&mut state.streams, Arc::downgrade(stream), |it| {
            it.strong_count() > 0
        });
        Ok(())
    }

    /// Admits a new call.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the gate is closed, or in a forked child.
    pub fn enter(self: &Arc<Gate>) -> Result<Pass> {
        self.check_process()?;
        let mut state = lock(&self.state);
        if let Some(message) = &state.refusal {
            return Err(Error::new(ErrorKind::Closed, message.clone()));
        }
        state.passes += 1;
        Ok(Pass(self.clone()))
    }

    /// Returns another pass for a call that has been admitted.
    pub(crate) fn hold(self: &Arc<Gate>) -> Pass {
        lock(&self.state).passes += 1;
        Pass(self.clone())
    }
}

/// Keeps [`Gate::drain`] waiting until it is dropped.
#[derive(Debug)]
pub struct Pass(Arc<Gate>);

impl Drop for Pass {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.passes -= 1;
        if state.passes == 0 && state.refusal.is_some() {
            self.0.drained.notify_all();
        }
    }
}
