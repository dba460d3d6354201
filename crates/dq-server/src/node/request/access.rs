//! Access control: the right that each request needs, and what happens when a client lacks it.
//!
//! A connection's rights come from its certificate. RESTRICT can narrow them until it opens a database, and nothing
//! widens them. SQL is never inspected:
//!
//! - A session has only one database, which OPEN has checked.
//! - A commit needs the write lock, which is only given to a client that may write.
//! - The VFS refuses to delete or replace a database for a client that is not an administrator.

use std::sync::Arc;

use dq_wire::codes::wire::MISUSE;
use dq_wire::pages::PageRequest;
use dq_wire::request::Request;
use dq_wire::response::Response;
use dq_wire::rights::{NOT_AUTHORIZED, Restrict, Right, Rights};

use crate::node::Replica;
use crate::node::sessions::connection::Conn;

/// The minimum interval between log messages about refusals.
const LOG_INTERVAL_MS: u64 = 1000;

/// How many characters of a client's name are kept.
const NAME_CHARS_MAX: usize = 100;

/// Who a client is, and what it may do. The default is a connection without TLS, which may do everything.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// The name in its certificate.
    name: Option<Box<str>>,
    /// The name that it gave in RESTRICT.
    user: Option<Box<str>>,
    /// `None` stands for all rights.
    rights: Option<Arc<Rights>>,
}

impl Access {
    /// Returns the access of a client whose certificate has this name and these rights.
    pub fn new(name: &str, rights: Arc<Rights>) -> Access {
        Access {
            name: Some(shortened(name)),
            user: None,
            rights: Some(rights).filter(|rights| !rights.is_all()),
        }
    }

    pub(crate) fn allows(&self, right: Right<'_>) -> bool {
        let rights = self.rights.as_ref();
        rights.is_none_or(|rights| rights.allows(right))
    }
}

fn shortened(name: &str) -> Box<str> {
    name.chars().take(NAME_CHARS_MAX).collect()
}

impl Conn {
    /// Returns whether the client may write to its open database.
    pub(crate) fn may_write(&self) -> bool {
        let session = self.session.as_ref();
        session.is_some_and(|session| self.access.allows(Right::Write(&session.database)))
    }

    /// Describes the client for the log.
    fn client(&self) -> String {
        let origin = self.origin;
        let peer = match &self.access.name {
            Some(name) => format!("{name:?} at {origin}"),
            None => origin.to_string(),
        };
        match &self.access.user {
            Some(user) => format!("{user:?} through {peer}"),
            None => peer,
        }
    }
}

/// Returns the right that a request needs, or `None` if every client may send it. There is no wildcard, so that a new
/// request does not compile until it is listed.
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn required<'a>(request: &Request<'a>) -> Option<Right<'a>> {
    match *request {
        // Clients need these to find the leader, and they reveal nothing about any database.
        Request::Leader
        | Request::Client { .. }
        | Request::Cluster { .. }
        | Request::Describe { .. }
        | Request::Identity
        | Request::ReadIndex
        | Request::FollowerReadIndex(_) => None,
        // The responses leave out the databases that the client may not read.
        Request::Databases | Request::Status | Request::Statements | Request::SlowStatements => {
            None
        }
        // These only reach the connection's own session, as a batch does.
        Request::Prepare { .. }
        | Request::Exec { .. }
        | Request::Query { .. }
        | Request::ExecSql { .. }
        | Request::QuerySql { .. }
        | Request::Finalize { .. }
        | Request::Interrupt { .. } => None,
        Request::Open { name, .. } | Request::Dump { name } => Some(Right::Read(name)),
        // CONNECT needs a node certificate as well.
        Request::Connect { .. }
        | Request::Add { .. }
        | Request::Move { .. }
        | Request::Assign { .. }
        | Request::Promote { .. }
        | Request::Remove { .. }
        | Request::Transfer { .. }
        | Request::Handover { .. }
        | Request::Weight { .. }
        | Request::EndStatement { .. } => Some(Right::Admin),
    }
}

/// Like [`required`], for a page request in a session of this database.
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn required_for_pages<'a>(
    request: &PageRequest<'_>,
    database: &'a [u8],
) -> Option<Right<'a>> {
    match request {
        PageRequest::Pin { .. } | PageRequest::Read { .. } => Some(Right::Read(database)),
        PageRequest::Lock { .. } | PageRequest::Write { .. } | PageRequest::Commit { .. } => {
            Some(Right::Write(database))
        }
        // It has no response, and only gives up or keeps what the session already has.
        PageRequest::Notify(_) => None,
    }
}

/// Limits the rate of log messages about refusals.
#[derive(Debug, Default)]
pub(crate) struct RefusalLog {
    /// When the last one was logged, in milliseconds.
    logged_at: Option<u64>,
    /// The number of refusals since then.
    suppressed: u64,
}

impl Replica {
    /// Returns whether a client has a right. If not, this responds with the failure, so call it before the request is
    /// in flight.
    #[must_use]
    pub(crate) fn require(&mut self, conn: &mut Conn, right: Right<'_>) -> bool {
        let is_allowed = conn.access.allows(right);
        if !is_allowed {
            let message = self.deny(conn, right);
            self.refuse(conn, NOT_AUTHORIZED, &message);
        }
        is_allowed
    }

    /// Fails a statement that needs the write lock, of a client that may not write.
    pub(crate) fn deny_write(&mut self, conn: &mut Conn) {
        let name = conn.session.as_ref().map(|session| &session.database[..]);
        let message = self.deny(conn, Right::Write(name.unwrap_or_default()));
        self.refuse_write(conn, NOT_AUTHORIZED, &message);
    }

    /// Records that a client lacks a right, and returns the error message for it.
    pub(crate) fn deny(&mut self, conn: &Conn, right: Right<'_>) -> String {
        let message = right.refusal();
        self.record_refusal(&conn.client(), &message);
        message
    }

    /// Counts a refusal that is logged elsewhere.
    pub(crate) fn count_refusal(&mut self) {
        self.sessions.stats.counters.access_refusals += 1;
    }

    /// Counts a refusal, and logs it unless another one was logged a moment ago.
    pub(crate) fn record_refusal(&mut self, client: &str, why: &str) {
        self.count_refusal();
        let (now, log) = (self.now, &mut self.sessions.refusals);
        if log.logged_at.is_some_and(|at| now < at + LOG_INTERVAL_MS) {
            log.suppressed += 1;
            return;
        }
        log.logged_at = Some(now);
        let others = match std::mem::take(&mut log.suppressed) {
            0 => String::new(),
            count => format!(" ({count} others since the last such line)"),
        };
        let line = format!("{client}: {why}").replace(char::is_control, "\u{fffd}");
        log::warn!("node {}: refused {line}{others}", self.settings.id);
    }

    /// Handles RESTRICT.
    pub(crate) fn restrict(&mut self, conn: &mut Conn, request: Restrict) {
        if conn.session.is_some() {
            return self.refuse(conn, MISUSE, "RESTRICT must come before OPEN");
        }
        let access = &mut conn.access;
        access.user = Some(shortened(&request.name));
        access.rights = Some(Arc::new(match &access.rights {
            Some(rights) => rights.intersection(&request.rights),
            None => request.rights,
        }));
        self.respond(conn, &Response::Empty);
    }

    /// Closes the connection of a client or node whose certificate has been revoked. Its transaction is rolled back,
    /// and the requests that it has pipelined are dropped.
    pub(crate) fn revoke(&mut self, conn: &mut Conn) {
        self.record_refusal(
            &conn.client(),
            "its certificate has been revoked, or its CA or secret is no longer trusted",
        );
        conn.access.rights = Some(Arc::new(Rights::none()));
        self.abort_connection(conn);
    }
}
