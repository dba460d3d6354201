//! A session checked out from a pool.

use std::ops::{Deref, DerefMut};

use super::Pool;
use crate::gate::{Gate, Pass};
use crate::session::Session;

/// A [`Session`] checked out from a [`Pool`]. Dropping it returns it to the pool.
#[derive(Debug)]
pub struct Connection {
    pool: Pool,
    /// `None` only while the session is being opened, and when it ends.
    pub(super) session: Option<Session>,
    _pass: Option<Pass>,
}

impl Connection {
    pub(super) fn new(pool: &Pool, session: Option<Session>) -> Connection {
        Connection {
            pool: pool.clone(),
            session,
            _pass: pool.config().gate.as_ref().map(Gate::hold),
        }
    }

    /// Returns the inactivity timeout for requests.
    #[cfg(feature = "tokio")]
    pub(crate) fn request_timeout(&self) -> Option<std::time::Duration> {
        self.pool.config().request_timeout
    }

    /// Asks for the members if that is due. The pool does so at checkout, which a long-lived connection does not repeat.
    #[doc(hidden)]
    pub fn refresh_members(&mut self) {
        self.pool.clone().refresh(self);
    }

    /// Closes the connection instead of returning it to the pool. Use this if the next user must not see the session's
    /// temporary tables. A connection whose settings a PRAGMA has changed is always closed.
    pub fn close(mut self) {
        self.session = None;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut lost_server = None;
        let mut state = self.pool.lock();
        match self.session.take() {
            Some(mut session) if session.is_reusable() => {
                session.conn().next_generation();
                state
                    .idle
                    .push(self.pool.inner.group.count_as_idle(session));
            }
            session => {
                state.open -= 1;
                // Whatever broke this session has probably broken the other sessions with that server too.
                if let Some(ended) = session.filter(Session::is_closed)
                    && self.pool.follows_leader()
                {
                    let before = state.idle.len();
                    (state.idle).retain(|idle| idle.session.address() != ended.address());
                    state.open -= before - state.idle.len();
                    lost_server = Some(ended.address().to_owned());
                }
            }
        }
        let has_waiters = state.waiters > 0;
        drop(state);
        // Not under the pool's lock, which a search may take while it holds its own.
        if let Some(address) = lost_server {
            self.pool.inner.connector.forget_leader(&address);
        }
        // A notification costs a system call even if nobody waits.
        if has_waiters {
            self.pool.inner.returned.notify_one();
        }
        self.pool.inner.group.enforce_budget();
    }
}

impl Deref for Connection {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.session
            .as_ref()
            .expect("a connection is handed out with its session")
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut Session {
        self.session
            .as_mut()
            .expect("a connection is handed out with its session")
    }
}
