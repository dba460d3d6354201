//! Finds out what became of a write whose connection or leader was lost.
//!
//! The client asks the leader for the write's receipt, on another connection. If the write has committed, the stored
//! response takes the place of the lost one, so the code that handles responses sees no difference. If it has not, the
//! error's outcome becomes [`Outcome::NotDone`], which the pools retry. The connection is broken either way.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use dq_wire::Request;
use dq_wire::codes::AUTH;
use dq_wire::header::VFS_PLAIN_NULL;
use dq_wire::receipts::{Resolution, Resolve, SessionId, WriteId};
use dq_wire::rights::Right;

use super::Conn;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::leader::{self, Connector, IsCancelled};
use crate::retry::RetryOn;

/// How often the caller's limits are checked while a leader does not answer.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a connection needs in order to ask for the outcome of its writes.
pub(super) struct Resolver {
    connector: Arc<Connector>,
    database: Vec<u8>,
    /// Whether the session has the right to write. A later connection may present another certificate.
    may_write: bool,
}

impl Conn {
    /// Opens a database, and names the session if it may write. Servers that keep no receipts ignore the name.
    pub(crate) fn open_database(&mut self, name: &[u8], read_only: bool) -> Result<()> {
        self.send_open(name, u64::from(read_only), VFS_PLAIN_NULL, !read_only)?;
        self.receive().map(drop)
    }

    pub(super) fn send_open(
        &mut self,
        name: &[u8],
        flags: u64,
        vfs: &[u8],
        is_named: bool,
    ) -> Result<()> {
        let request = Request::Open { name, flags, vfs };
        let id = (self.has_exact_refusals && is_named).then(new_session_id);
        self.send_with(|protocol, out| {
            let start = out.len();
            protocol.send(&request, out);
            if let Some(id) = id {
                id.add_to_open(out, start);
            }
        })?;
        let sequence = NonZeroU16::MAX;
        self.last_write = id.map(|session| WriteId { session, sequence });
        Ok(())
    }

    /// Returns the body of the next response. A timeout ends the wait only once `is_over` returns true.
    fn receive_while(&mut self, is_over: IsCancelled<'_>) -> Result<Vec<u8>> {
        while let Err(error) = self.fill() {
            if error.kind() != ErrorKind::Timeout || is_over() {
                return Err(self.fail(error));
            }
        }
        self.receive_with(|reply| Ok(reply.body.to_vec()))
    }

    /// Makes later writes find out their outcome through `connector` if their response is lost.
    pub(crate) fn resolve_through(&mut self, connector: &Arc<Connector>, database: &[u8]) {
        let (config, right) = (&connector.config, Right::Write(database));
        let may_write = (config.tls.as_ref()).is_none_or(|tls| tls.rights().allows(right))
            && (config.restriction.as_ref()).is_none_or(|it| it.rights.allows(right));
        self.resolver = Some(Resolver {
            may_write,
            connector: Arc::clone(connector),
            database: database.to_owned(),
        });
    }

    /// Makes the next request ask for a receipt, if the server keeps them.
    pub(crate) fn want_receipt(&mut self) {
        if let (Some(_), Some(write), Some(since)) = (
            &self.resolver,
            &mut self.last_write,
            self.protocol.position(),
        ) {
            write.sequence = write.sequence.checked_add(1).unwrap_or(NonZeroU16::MIN);
            let write = *write;
            self.next_receipt = Some(Resolve { write, since });
        }
    }

    /// Handles the loss of the response to the request in flight. On success, that response is ready to be received.
    /// Like an interrupt handle, `gives_up` can end the wait for a leader.
    ///
    /// # Errors
    /// Returns `error`, with the outcome of the request as far as it can be found out.
    pub(super) fn recover_response(
        &mut self,
        error: Error,
        gives_up: IsCancelled<'_>,
    ) -> Result<()> {
        let error = error.with_outcome(Outcome::Unknown);
        let (Some(resolve), Some(resolver)) = (self.receipt.take(), &self.resolver) else {
            return Err(error);
        };
        // After a request timeout, the caller has waited for as long as it is willing to.
        if error.slow_server().is_some() {
            return Err(error);
        }
        resolver.connector.forget_leader(&self.address);
        let is_cancelled = || gives_up() || self.interrupt.lock().is_cancelled;
        let body = match resolver.ask(&resolve, self.timeout, &is_cancelled) {
            Ok(body) => body,
            // RESOLVE needs the right to write. The refusal shows that the cluster enforces it, so nothing was written.
            Err(cause) if cause.sqlite_code() == Some(AUTH) && !resolver.may_write => {
                return Err(error.not_committed());
            }
            Err(cause) => return Err(error.unresolved(&cause)),
        };
        match Resolution::decode(&body).map_err(Error::malformed)? {
            Resolution::Unknown => Err(error),
            Resolution::NotCommitted => Err(error.not_committed()),
            Resolution::Committed([]) => {
                let message = "the write has committed, but its result was lost with the connection to the leader";
                Err(Error::new(error.kind(), message).with_outcome(Outcome::Done))
            }
            Resolution::Committed(response) => {
                self.protocol.replace_response(response);
                Ok(())
            }
        }
    }
}

impl Resolver {
    /// Returns the body of a leader's response. `timeout` is that of the lost request.
    fn ask(
        &self,
        resolve: &Resolve,
        timeout: Option<Duration>,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Vec<u8>> {
        let (connector, config) = (&self.connector, &self.connector.config);
        let timeout = timeout.unwrap_or(Duration::MAX);
        let deadline = leader::deadline(timeout.min(config.acquire_timeout));
        // The store of an embedded node fails once that node has ended.
        let node_ended = || {
            config
                .gate
                .as_ref()
                .and_then(|_| connector.roster().given().err())
        };
        let is_over = || Instant::now() >= deadline || is_cancelled() || node_ended().is_some();
        while !is_cancelled() {
            let asked = connector
                .connect_unless(deadline, is_cancelled)
                .and_then(|mut conn| {
                    let asked = self.ask_on(&mut conn, resolve, &is_over);
                    asked.inspect_err(|_| connector.forget_leader(conn.address()))
                });
            match asked {
                Err(_) if is_cancelled() => break,
                Err(error) if RetryOn::Transient.allows(&error, true) && !is_over() => {
                    log::debug!("cannot find out whether a write has committed: {error}");
                }
                asked => return asked.map_err(|error| node_ended().unwrap_or(error)),
            }
            thread::sleep(config.backoff_min);
        }
        Err(Error::new(ErrorKind::Io, "the call was cancelled"))
    }

    fn ask_on(
        &self,
        conn: &mut Conn,
        resolve: &Resolve,
        is_over: IsCancelled<'_>,
    ) -> Result<Vec<u8>> {
        conn.set_timeout(Some(CHECK_INTERVAL))?;
        conn.send_open(&self.database, 0, VFS_PLAIN_NULL, true)?;
        conn.receive_while(is_over)?;
        if conn.protocol.position().is_none() {
            return Err(Error::new(
                ErrorKind::Unsupported,
                "the leader keeps no receipts",
            ));
        }
        conn.send_with(|protocol, out| protocol.send_resolve(resolve, out))?;
        conn.receive_while(is_over)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

fn new_session_id() -> SessionId {
    SessionId(u128::from(dq_os::random()) << 64 | u128::from(dq_os::random()))
}
