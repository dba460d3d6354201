//! The crate's error type.
//!
//! [`Error::kind`] gives the cause, and [`Error::outcome`] says whether the statement took effect. A statement is safe
//! to retry only if it is known to have had no effect. The outcome is derived from the server's error code (10250 "not
//! leader" means rejected before execution; 10506 "leadership lost" means it may still commit) or, if the connection
//! broke, from whether any bytes had been sent. If that leaves a write in doubt, the client asks the leader about it.

use std::fmt;
use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dq_wire::codes::ROLLBACK_ADVICE;
use dq_wire::codes::wire::{
    BUSY, CONSTRAINT, IOERR, LEADERSHIP_LOST, LEGACY_LEADERSHIP_LOST, LEGACY_NOT_LEADER,
    NOT_LEADER, NOTFOUND, PARSE,
};

use crate::obstacle::Obstacle;

const NOT_COMMITTED: &str = "; the write was not committed";
const MAYBE_COMMITTED: &str = "; an earlier attempt may have committed";

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No member of the cluster reported a leader in time.
    NoLeader,
    /// The server is not the leader. The statement was not executed.
    NotLeader,
    /// The server lost leadership while executing the statement, which may still commit.
    LeadershipLost,
    /// Another transaction holds a lock (`SQLITE_BUSY` and its extended codes).
    Busy,
    /// A constraint was violated (`SQLITE_CONSTRAINT` and its extended codes). [`Error::constraint`] says which.
    Constraint,
    /// Any other error reported by the server, or SQL that the client refused to send.
    Sql,
    /// A value cannot be converted to the requested type, a parameter cannot be sent, or the number of
    /// parameters is wrong.
    Type,
    /// A single-row query returned no rows or more than one, or a statement in a [`Batch`](crate::Batch) changed or
    /// returned an unexpected number of rows.
    RowCount,
    /// A network or file error.
    Io,
    /// Timed out waiting for the server or for a free connection.
    Timeout,
    /// The server's response does not match the request.
    Protocol,
    /// The connection or its database handle has been closed. Get another connection.
    Closed,
    /// An earlier error made SQLite roll back the transaction. None of it took effect, so start it again.
    RolledBack,
    /// The leader runs C dqlite, which does not support the request.
    Unsupported,
}

/// Whether a failed statement took effect, and therefore whether it is safe to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The statement did not take effect and never will, so it is safe to retry.
    ///
    /// As in SQLite, `INSERT OR FAIL` and `RAISE (FAIL)` are exceptions: they keep the rows written before the failing
    /// one.
    NotDone,
    /// The statement may have taken effect, or may still do so. Retry it only if it is idempotent.
    Unknown,
    /// The statement took effect, but its result is unusable, for example because a row could not be converted.
    Done,
}

/// The constraint that a statement has violated; see [`Error::constraint`].
///
/// Columns are written as `table.column`, and several are separated by `, `.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Constraint<'e> {
    /// The primary key with these columns, or the rowid.
    PrimaryKey(&'e str),
    /// The unique constraint or index on these columns. An index on an expression appears as `index 'name'`.
    Unique(&'e str),
    /// The `NOT NULL` of this column.
    NotNull(&'e str),
    /// The `CHECK` with this name, or with this expression if it has no name.
    Check(&'e str),
    /// A foreign key. SQLite does not say which.
    ForeignKey,
    /// `RAISE` in a trigger. Its text is the error's [message](Error::message).
    Trigger,
    /// Any other, such as the type of a column in a `STRICT` table.
    Other,
}

/// An error from a database or cluster operation.
///
/// [`Error::kind`] tells you what went wrong, and [`Error::outcome`] whether the statement took effect.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    code: Option<i32>,
    outcome: Outcome,
    /// Whether a leader has confirmed that a lost write was not committed.
    pub(crate) is_ruled_out: bool,
    /// Set for the application's own I/O error, which says nothing about the cluster.
    pub(crate) is_foreign: bool,
    /// Set when the transaction of the failed statement has been rolled back.
    rolled_back: Option<Arc<AtomicBool>>,
    message: String,
    source: Option<io::Error>,
    obstacle: Option<Obstacle>,
    /// The server that did not respond within the request timeout.
    slow_server: Option<Box<str>>,
    /// The statement of a batch, counted from 1 so that it fits in the padding.
    statement: Option<NonZeroU32>,
}

impl Error {
    /// Returns the kind of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the extended SQLite or dqlite result code, or `None` if the error did not come from the server.
    pub fn sqlite_code(&self) -> Option<i32> {
        self.code
    }

    /// Returns the constraint that was violated, if that is the cause.
    ///
    /// ```
    /// use dq_client::{Constraint, Error};
    ///
    /// fn is_email_taken(error: &Error) -> bool {
    ///     error.constraint() == Some(Constraint::Unique("user.email"))
    /// }
    /// ```
    pub fn constraint(&self) -> Option<Constraint<'_>> {
        let code = self.code.filter(|_| self.kind == ErrorKind::Constraint)?;
        let subject = self.message.split_once(" constraint failed: ");
        let subject = subject.map_or("", |(_, subject)| subject);
        let subject = (subject.trim_end_matches(MAYBE_COMMITTED)).trim_end_matches(ROLLBACK_ADVICE);
        // The numbers of SQLite's extended codes.
        Some(match code >> 8 {
            1 => Constraint::Check(subject),
            3 => Constraint::ForeignKey,
            5 => Constraint::NotNull(subject),
            6 | 10 => Constraint::PrimaryKey(subject),
            // `ON DELETE RESTRICT` is implemented as a trigger.
            7 if self.message.contains("FOREIGN KEY constraint failed") => Constraint::ForeignKey,
            7 => Constraint::Trigger,
            8 => Constraint::Unique(subject),
            _ => Constraint::Other,
        })
    }

    /// Returns whether the statement took effect, taking all of the call's attempts into account.
    ///
    /// For a statement in an async transaction, this changes to [`Outcome::NotDone`] once the transaction is rolled
    /// back.
    pub fn outcome(&self) -> Outcome {
        match &self.rolled_back {
            Some(rolled_back) if rolled_back.load(Ordering::Relaxed) => Outcome::NotDone,
            _ => self.outcome,
        }
    }

    /// Returns the message without the result code. For a server error, this is the server's message.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the zero-based index of the statement in a [`Batch`](crate::Batch) that caused this error. Returns `None`
    /// outside a batch, and if no single statement is the cause, as with a lost connection or a deferred foreign key.
    pub fn statement(&self) -> Option<usize> {
        self.statement.map(|position| position.get() as usize - 1)
    }

    /// Returns why a node did not serve this client, if it is a reason that calls for more than a retry.
    #[doc(hidden)]
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.obstacle
    }

    pub(crate) fn with_obstacle(self, obstacle: Option<Obstacle>) -> Error {
        Error { obstacle, ..self }
    }

    /// Creates an error that the server did not send.
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error {
            kind,
            code: None,
            outcome: Outcome::NotDone,
            is_ruled_out: false,
            is_foreign: false,
            rolled_back: None,
            message: message.into(),
            source: None,
            obstacle: None,
            slow_server: None,
            statement: None,
        }
    }

    /// Creates an error for a network failure or a timeout, which `std` reports as an I/O error.
    pub(crate) fn io(context: &str, error: io::Error) -> Error {
        // A socket's read timeout is WouldBlock on Unix and TimedOut elsewhere.
        let (kind, message) = match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                (ErrorKind::Timeout, format!("{context}: timeout"))
            }
            _ => (ErrorKind::Io, format!("{context}: {error}")),
        };
        Error {
            obstacle: Obstacle::of(&error),
            source: Some(error),
            ..Error::new(kind, message)
        }
    }

    /// Creates the error for a FAILURE response.
    #[doc(hidden)]
    pub fn failure(code: u64, message: &[u8]) -> Error {
        let message = String::from_utf8_lossy(message).into_owned();
        let (kind, outcome) = classify(code, &message);
        Error {
            code: i32::try_from(code).ok(),
            obstacle: (code == 1 && message == dq_wire::codes::TLS_ONLY)
                .then_some(Obstacle::TlsRequired),
            outcome,
            ..Error::new(kind, message)
        }
    }

    /// Reports a response that cannot be decoded.
    #[doc(hidden)]
    pub fn malformed(error: dq_wire::DecodeError) -> Error {
        Error::new(ErrorKind::Protocol, format!("response: {error}")).with_outcome(Outcome::Unknown)
    }

    /// Replaces the server's error for executing a query with one that suggests the right method.
    pub(crate) fn or_use_query(mut self) -> Error {
        if self.message == "rows yielded when none expected for EXEC request" {
            self.message = "the statement returns rows: use `query`, not `execute`".to_owned();
        }
        self
    }

    /// Records the server of a request that has exceeded the request timeout.
    pub(crate) fn at_server(mut self, address: &str) -> Error {
        // The kernel's own timeout means that the connection is dead, not that the statement is slow.
        let is_dead = |error: &io::Error| {
            error.kind() == io::ErrorKind::TimedOut && error.raw_os_error().is_some()
        };
        if self.kind == ErrorKind::Timeout && !self.source.as_ref().is_some_and(is_dead) {
            self.slow_server = Some(address.into());
        }
        self
    }

    pub(crate) fn slow_server(&self) -> Option<&str> {
        self.slow_server.as_deref()
    }

    /// Returns whether TLS has failed, as it does when either side rejects the other's certificate.
    pub(crate) fn is_tls(&self) -> bool {
        self.source.as_ref().map(io::Error::kind) == Some(io::ErrorKind::InvalidData)
    }

    pub(crate) fn is_connection_refused(&self) -> bool {
        (self.source.as_ref()).is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Error {
        (self.outcome, self.rolled_back) = (outcome, None);
        self
    }

    /// Corrects the error of a write whose outcome was unknown, now that a leader has ruled out that it commits.
    pub(crate) fn not_committed(mut self) -> Error {
        self.message += NOT_COMMITTED;
        if self.kind == ErrorKind::LeadershipLost {
            self = Error::failure(NOT_LEADER, self.message.as_bytes());
        }
        self.is_ruled_out = true;
        self.with_outcome(Outcome::NotDone)
    }

    /// Combines this error with what is known about an earlier attempt of the same call.
    pub(crate) fn after(mut self, earlier: &Error) -> Error {
        match (earlier.outcome(), self.outcome()) {
            (Outcome::Unknown, Outcome::NotDone | Outcome::Unknown) => {
                self.message = self.message.replace(NOT_COMMITTED, MAYBE_COMMITTED);
                self.with_outcome(Outcome::Unknown)
            }
            // A server's own error speaks for itself, and `OR FAIL` may have kept rows.
            (_, Outcome::NotDone)
                if earlier.is_ruled_out && !self.is_ruled_out && self.code.is_none() =>
            {
                self.not_committed()
            }
            _ => self,
        }
    }

    /// Adds the reason why the outcome of a write remains unknown.
    pub(crate) fn unresolved(mut self, cause: &Error) -> Error {
        self.message += &format!("; cannot find out the write's outcome: {cause}");
        if cause.kind == ErrorKind::Closed {
            (self.kind, self.code) = (cause.kind, cause.code);
        }
        self
    }

    /// Ties the outcome to that of the statement's transaction. The application may wrap this error in a type of its
    /// own, where the pool cannot correct it after the rollback.
    #[cfg(feature = "tokio")]
    pub(crate) fn in_transaction(mut self, rolled_back: &Arc<AtomicBool>) -> Error {
        self.rolled_back = Some(Arc::clone(rolled_back));
        self
    }

    pub(crate) fn at_statement(mut self, index: usize) -> Error {
        self.statement = u32::try_from(index + 1).ok().and_then(NonZeroU32::new);
        self
    }

    /// Prefixes the message with the statement of [`Config::setup`](crate::Config::setup) that has failed.
    pub(crate) fn in_setup(self, statement: &str) -> Error {
        self.during(&format!("`{statement}` of Config::setup"))
    }

    /// Prefixes the message with what was being done.
    pub(crate) fn during(mut self, activity: &str) -> Error {
        self.message = format!("{activity}: {}", self.message);
        self
    }

    /// Prefixes the message with a line number in the SQL.
    pub(crate) fn at_line(self, line: usize) -> Error {
        self.during(&format!("line {line}"))
    }

    /// Corrects the outcome of an error that the application returned for a row, given that the row's statement has
    /// completed. `writes` says whether that statement may have changed the database.
    pub(crate) fn of_row(self, writes: bool) -> Error {
        // Other kinds of error may come from a separate statement that the application ran for this row.
        let is_about_row = matches!(self.kind, ErrorKind::Type | ErrorKind::RowCount);
        match self.outcome {
            Outcome::NotDone if writes || is_about_row => self.with_outcome(Outcome::Done),
            _ => self,
        }
    }

    /// Returns whether the connection cannot be used any more: it broke, or the server has closed its
    /// database.
    pub(crate) fn ends_connection(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::NotLeader
                | ErrorKind::LeadershipLost
                | ErrorKind::Io
                | ErrorKind::Timeout
                | ErrorKind::Protocol
                | ErrorKind::Closed
        )
    }
}

/// Returns the kind and outcome for the code of a FAILURE response.
fn classify(code: u64, message: &str) -> (ErrorKind, Outcome) {
    match code {
        NOT_LEADER | LEGACY_NOT_LEADER => (ErrorKind::NotLeader, Outcome::NotDone),
        LEADERSHIP_LOST | LEGACY_LEADERSHIP_LOST => (ErrorKind::LeadershipLost, Outcome::Unknown),
        // "no database opened", "no statement with the given id": the server has lost its leadership in
        // the meantime, and closed the database.
        NOTFOUND => (ErrorKind::Closed, Outcome::NotDone),
        PARSE => (ErrorKind::Protocol, Outcome::NotDone),
        // C dqlite garbles errors of running queries: code and message hold the number of columns and the
        // first column's name. This text is the only one with the code 0 that is certainly a message.
        0 if message == "empty statement" => (ErrorKind::Sql, Outcome::NotDone),
        0 => (ErrorKind::Sql, Outcome::Unknown),
        _ => match code & 0xff {
            BUSY => (ErrorKind::Busy, Outcome::NotDone),
            CONSTRAINT => (ErrorKind::Constraint, Outcome::NotDone),
            // "leader exec failed" and similar: Raft rejected the entry without giving a reason.
            IOERR => (ErrorKind::Sql, Outcome::Unknown),
            _ => (ErrorKind::Sql, Outcome::NotDone),
        },
    }
}

/// Lets a callback use `?` on its own I/O. The kind is [`ErrorKind::Io`], and the call is not retried.
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let plain = Error::new(ErrorKind::Io, error.to_string());
        Error {
            is_foreign: true,
            source: Some(error),
            ..plain
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.statement() {
            write!(f, "batch statement at index {index}: ")?;
        }
        match self.code {
            Some(code) => write!(f, "{} (code {code})", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|error| error as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(code: u64, message: &str, kind: ErrorKind, outcome: Outcome) {
        let error = Error::failure(code, message.as_bytes());
        let got = (error.kind(), error.outcome());
        assert_eq!(got, (kind, outcome), "{code} {message}");
        assert_eq!(error.sqlite_code(), Some(code as i32));
        assert_eq!(error.message(), message);
    }

    #[test]
    fn server_codes_map_to_kind_and_outcome() {
        use ErrorKind::{Busy, Closed, Constraint, LeadershipLost, NotLeader, Protocol, Sql};
        use Outcome::{NotDone, Unknown};
        check(10250, "not leader", NotLeader, NotDone);
        check(10506, "leadership lost", LeadershipLost, Unknown);
        check(5, "database is locked", Busy, NotDone);
        check(517, "database is locked", Busy, NotDone);
        check(2067, "UNIQUE constraint failed: t.a", Constraint, NotDone);
        check(12, "no database opened", Closed, NotDone);
        check(1, "near \"selct\": syntax error", Sql, NotDone);
        check(10, "leader exec failed", Sql, Unknown);
        check(0, "empty statement", Sql, NotDone);
        check(0, "\u{13}\u{6}", Sql, Unknown);
        check(1005, "unrecognized request type", Protocol, NotDone);
    }

    #[test]
    fn obstacle_is_not_inferred_from_a_name() {
        let tls_only = dq_wire::codes::TLS_ONLY;
        let of = |message: &str| Error::failure(1, message.as_bytes()).obstacle();
        assert_eq!(of(tls_only), Some(Obstacle::TlsRequired));
        assert_eq!(of(&format!("no such table: {tls_only}")), None);
        let named = io::Error::new(io::ErrorKind::InvalidData, "CertificateRevoked");
        assert_eq!(Error::io("read", named).obstacle(), None);
    }

    #[test]
    fn would_block_maps_to_timeout() {
        let error = Error::io("read", io::Error::from(io::ErrorKind::WouldBlock));
        assert_eq!(error.kind(), ErrorKind::Timeout);
        let error = Error::io("read", io::Error::from(io::ErrorKind::ConnectionReset));
        assert_eq!(error.kind(), ErrorKind::Io);
        assert!(std::error::Error::source(&error).is_some());
    }

    #[test]
    fn invalid_utf8_in_a_message_is_replaced() {
        assert_eq!(Error::failure(1, b"a\xffb").message(), "a\u{fffd}b");
    }
}
