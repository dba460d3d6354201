//! Connections that pass another client's requests on to the leader, for `dq-server proxy`. Not part of the public API.
//!
//! A [`Relay`] neither binds parameters nor decodes rows, and it never blocks without also watching that client. Leader
//! discovery, the watchdog and receipts work as for any other connection.
//!
//! ```text
//!   send ──> take ── the last message ──> done
//!             ▲ │ more to come                  an error from take or wait
//!             │ ▼                                           ▼
//!             wait                     take <── committed ── recover ──> an error with the outcome
//! ```

use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_wire::header::response_type;
use dq_wire::rights::Restrict;
use dq_wire::{Header, Request};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::fill_once;
use crate::address::Network;
use crate::config::Config;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::leader::{self, Connector, Discovery};
use crate::roster::{Contact, Greeting, Identity, Roster};
use crate::rows::SKIP_MAX;
use crate::session::Session;
use crate::stream::Stream;

/// The size of the send buffer that a connection keeps after a large request.
const SEND_BUFFER_KEPT_MAX: usize = 16 * 1024;

/// The way to a cluster's leader, with one client's rights. Clones share their search and their watchdog.
#[derive(Clone)]
pub struct Route {
    discovery: Arc<Discovery>,
    connector: Arc<Connector>,
}

/// What a request can leave behind if its connection is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Commits {
    /// Nothing: it only reads, or belongs to a transaction that it does not commit.
    #[default]
    Never,
    /// It is one statement, which may commit.
    Once,
    /// It has several statements, which may commit one by one.
    Repeatedly,
}

/// A connection to the leader.
pub struct Relay {
    connector: Arc<Connector>,
    session: Session,
    exchange: Exchange,
    holds_messages: bool,
}

/// The state of the latest request.
#[derive(Default)]
struct Exchange {
    commits: Commits,
    /// A whole message of its rows has been taken.
    has_rows: bool,
    /// The last thing taken was part of a message.
    is_within_message: bool,
    /// The last read has returned data, so TLS may hold more, which a poll would not report.
    may_hold_more: bool,
    /// The response comes from a receipt.
    is_recovered: bool,
    is_half_closed: bool,
}

impl Route {
    /// Returns the route to the cluster of this roster. Does not connect yet.
    pub fn new(config: Config, roster: Roster) -> Route {
        let discovery = Discovery::new(config.clone(), roster);
        let connector = discovery.connector(config);
        Route {
            discovery,
            connector,
        }
    }

    /// Narrows the rights of later connections, as [`Config::restrict`] does.
    pub fn restrict(&mut self, Restrict { name, rights }: Restrict) {
        let config = self.connector.config.clone().restrict(&name, rights);
        self.connector = self.discovery.connector(config);
    }

    /// Returns whether the search for the leader may be failing only because it cannot reach the members.
    ///
    /// A firewall can refuse connections as a stopped node does. If no member responds, `trusts_refusals` decides.
    pub fn is_cut_off(&self, trusts_refusals: bool) -> bool {
        self.discovery.is_cut_off(trusts_refusals)
    }

    /// Connects to the leader.
    ///
    /// # Errors
    /// There is none by the deadline, or until `gives_up` returns true.
    pub fn connect(&self, deadline: Instant, gives_up: &dyn Fn() -> bool) -> Result<Relay> {
        let conn = self.connector.connect_unless(deadline, gives_up)?;
        Ok(Relay {
            connector: Arc::clone(&self.connector),
            session: Session::on(conn),
            exchange: Exchange::default(),
            holds_messages: false,
        })
    }
}

impl Relay {
    /// Opens a database, for a session whose writes get receipts.
    ///
    /// # Errors
    /// The server's refusal, or the connection is lost.
    pub fn open(&mut self, name: &[u8], flags: u64, vfs: &[u8]) -> Result<()> {
        let conn = self.session.conn();
        conn.send_open(name, flags, vfs, true)?;
        conn.receive()?;
        conn.resolve_through(&self.connector, name);
        Ok(())
    }

    /// Returns the session, for queries of the proxy's own. It does not know the relayed client's transaction.
    pub fn session(&mut self) -> &mut Session {
        &mut self.session
    }

    /// Returns a number that grows with each request, including those of [`Relay::session`].
    pub fn requests_sent(&mut self) -> u64 {
        self.session.conn().sends
    }

    /// Checks that the server still leads, and learns the members from it. Returns the cluster's identity.
    ///
    /// # Errors
    /// It does not lead, or does not respond as quickly as a search demands.
    pub fn confirm_leader(&mut self) -> Result<Option<Identity>> {
        let (config, conn) = (&self.connector.config, self.session.conn());
        conn.set_timeout(Some(config.probe_timeout()))?;
        let mut greeting = Greeting::ask_with_leader(conn)?;
        greeting.is_c = !conn.has_exact_refusals;
        let leads = leader::receive_leader(conn)?.is_some_and(|it| it.address == conn.address);
        let roster = self.connector.roster();
        if leads && roster.admit(config, &conn.address, &greeting, Contact::Leader) {
            // A leader that runs C dqlite tells none.
            return Ok(roster.identity());
        }
        let message = format!("{} no longer leads", conn.address);
        Err(Error::new(ErrorKind::NotLeader, message))
    }

    /// Waits until the server closes the idle connection, or until the deadline.
    pub fn idle_until(&mut self, deadline: Instant) {
        self.session.conn().is_readable_by(deadline);
    }

    /// Sends DUMP, and returns the body of the response as it arrives. Its limit is its size.
    ///
    /// # Errors
    /// The server's refusal, or the connection is lost.
    pub fn into_dump(self, name: &[u8]) -> Result<io::Take<impl Read + use<>>> {
        self.session.into_conn().into_dump(name)
    }

    /// Sets whether the caller keeps the parts of a message back until it has taken all of them.
    pub fn hold_messages(&mut self, holds: bool) {
        self.holds_messages = holds;
    }

    /// Sends a request. It must not be INTERRUPT or CONNECT.
    ///
    /// # Errors
    /// The connection is lost. The error has the request's outcome.
    pub fn send(&mut self, request: &Request<'_>, commits: Commits) -> Result<()> {
        self.exchange = Exchange {
            commits,
            ..Exchange::default()
        };
        let conn = self.session.conn();
        if commits != Commits::Never {
            conn.want_receipt();
        }
        let sent = conn.send(request);
        conn.out.shrink_to(SEND_BUFFER_KEPT_MAX);
        sent.map_err(|error| match commits {
            Commits::Never => error.with_outcome(Outcome::NotDone),
            Commits::Once | Commits::Repeatedly => error,
        })
    }

    /// Moves what has arrived of the response to `out`, without blocking. Once the response is complete, returns the
    /// offset of its last message there. Rows that an interrupt has cut short have none, and the offset is that of the end.
    ///
    /// Large rows are moved as they arrive, and the offset is that of the end for them too. The exception is a request that
    /// may commit, since its client has to be told if the connection is lost, which is impossible within a message.
    ///
    /// # Errors
    /// The session has ended. Pass the error to [`Relay::recover`].
    pub fn take(&mut self, out: &mut Vec<u8>) -> Result<Option<usize>> {
        let (conn, exchange) = (self.session.conn(), &mut self.exchange);
        if let Some(error) = conn.lost.take() {
            return Err(Error::io(&conn.address, error));
        }
        let was_within_message = exchange.is_within_message;
        while conn.has_reply()? {
            if let Some((code, message)) = conn.protocol.peek_failure() {
                let error = Error::failure(code, message);
                if let ErrorKind::NotLeader | ErrorKind::LeadershipLost | ErrorKind::Closed =
                    error.kind()
                {
                    return Err(error);
                }
            }
            let reply = conn
                .protocol
                .raw_reply()
                .map_err(Error::malformed)?
                .expect("a message has arrived");
            let mut start = out.len();
            if std::mem::take(&mut exchange.is_within_message) {
                out.extend_from_slice(reply.body);
                start = out.len();
            } else if reply.header.kind != response_type::EMPTY || !conn.interrupt.lock().sent {
                out.reserve(Header::SIZE + reply.body.len());
                out.extend_from_slice(&reply.header.encode());
                out.extend_from_slice(reply.body);
            }
            if reply.is_last {
                conn.interrupt.lock().busy = false;
                conn.broken |= exchange.is_half_closed;
                // Until the response to an INTERRUPT has been read, the connection would look closed.
                conn.abandon_requests(SKIP_MAX);
                conn.watched.iter().for_each(|watched| watched.end());
                return Ok(Some(start));
            }
            exchange.has_rows = true;
        }
        // A call that ends one message begins no other, so that the caller sees where it may stop holding back.
        if exchange.commits == Commits::Never
            && exchange.is_within_message == was_within_message
            && conn.protocol.take_part(out, was_within_message)
        {
            exchange.is_within_message = true;
        }
        Ok(None)
    }

    /// Waits for more of the response or for an event of `client`, and returns the latter's events.
    ///
    /// # Errors
    /// The connection is lost. Pass the error to [`Relay::recover`].
    pub fn wait(&mut self, client: PollFd<'_>, timeout: Duration) -> Result<PollFlags> {
        let (conn, may_hold_more) = (self.session.conn(), &mut self.exchange.may_hold_more);
        let network = network(&conn.stream);
        let timeout = match PollTimeout::try_from(timeout) {
            _ if *may_hold_more => PollTimeout::ZERO,
            timeout => timeout.unwrap_or(PollTimeout::MAX),
        };
        let mut sockets = [client, PollFd::new(network.socket(), PollFlags::POLLIN)];
        match poll(&mut sockets, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(Error::io("poll", error.into())),
        }
        let [client, server] = sockets.map(|it| it.revents().unwrap_or(PollFlags::POLLERR));
        if *may_hold_more || !server.is_empty() {
            *may_hold_more = match fill_once(|into| network.read_now(into), &mut conn.protocol) {
                Ok(_) => true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
                Err(error) => return Err(Error::io(&conn.address, error)),
            };
        }
        Ok(client)
    }

    /// Sends INTERRUPT with this argument, unless this request has had one. The response to it is never taken.
    pub fn interrupt(&mut self, db: u64) {
        if !self.exchange.is_half_closed {
            // If the connection is lost, the next read fails too.
            let _ = self.session.conn().interrupt.lock().interrupt(db);
        }
    }

    /// Tells the server that the client has stopped sending, so that it ends a long statement. The session ends with the
    /// response.
    pub fn half_close(&mut self) {
        if !std::mem::replace(&mut self.exchange.is_half_closed, true) {
            // If the connection is lost, the next read fails too.
            let _ = network(&self.session.conn().stream).end_sending();
        }
    }

    /// Ends the session after an error, and finds out what became of the request. If it has committed, its response can
    /// be taken. `gives_up` ends the wait for a leader.
    ///
    /// # Errors
    /// Returns the error, with the outcome of the request.
    pub fn recover(&mut self, error: Error, gives_up: &dyn Fn() -> bool) -> Result<()> {
        let conn = self.session.conn();
        // The response in a receipt can be a failure, after earlier statements have committed.
        let is_recovered = std::mem::replace(&mut self.exchange.is_recovered, true);
        let is_refusal = matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Closed);
        let has_no_effect = match self.exchange.commits {
            Commits::Never => true,
            _ if is_recovered => false,
            Commits::Once => is_refusal,
            Commits::Repeatedly => error.kind() == ErrorKind::NotLeader && conn.has_exact_refusals,
        };
        let error = conn.fail(error);
        if has_no_effect {
            return Err(error.with_outcome(Outcome::NotDone));
        }
        conn.recover_response(error, gives_up)
    }

    /// Returns whether a whole message of the latest request's rows has been taken, so that it cannot run again.
    pub fn has_rows(&self) -> bool {
        self.exchange.has_rows
    }

    /// Returns whether only part of a message has been passed on, so that no other can follow.
    pub fn is_within_message(&self) -> bool {
        self.exchange.is_within_message && !self.holds_messages
    }

    /// Returns whether only part of a message has been taken, which the caller has to [keep back](Relay::hold_messages).
    pub fn is_holding_back(&self) -> bool {
        self.exchange.is_within_message && self.holds_messages
    }
}

fn network(stream: &Stream) -> &Network {
    match stream {
        Stream::Network(network) => network,
        Stream::Pipe(_) => unreachable!("a proxy has no node in its process"),
    }
}
