//! The failures that the proxy reports by itself. Their codes decide whether a driver repeats the statement.

use dq_client::{Error, Outcome};
use dq_wire::codes::wire::{CANTOPEN, IOERR, NOT_LEADER};

use crate::connect::with_connection_advice;

/// Why a request gets no response from the leader.
#[derive(Debug)]
pub(super) enum Failure {
    /// The client gets a FAILURE, and may go on.
    Refuse(u64, String),
    /// The same, but its connection is then closed.
    RefuseAndClose(u64, String),
    /// The client has gone, or cannot be told anything any more.
    Close,
}

impl Failure {
    pub(super) fn new(code: u64, message: &str) -> Failure {
        Failure::Refuse(code, message.to_owned())
    }

    /// For a request that had no effect, on a connection that is of no further use. Drivers open another one.
    pub(super) fn start_over(why: &str) -> Failure {
        Failure::RefuseAndClose(NOT_LEADER, why.to_owned())
    }

    /// For a request that the proxy has given up on before it took effect. After code 10250, go-dqlite would hide the
    /// message, and wait for a leader all over again.
    pub(super) fn not_run(error: Error) -> Failure {
        let error = with_connection_advice(error.into());
        Failure::Refuse(CANTOPEN, format!("the statement was not run: {error}"))
    }

    /// For a request whose response was lost, and which has or may have taken effect.
    pub(super) fn in_doubt(error: &Error) -> Failure {
        let outcome = match error.outcome() {
            Outcome::Done => "was carried out, but its result was lost",
            Outcome::Unknown | Outcome::NotDone => "may have been carried out",
        };
        let message = format!("the statement {outcome}: {}", error.message());
        Failure::Refuse(IOERR, message)
    }

    /// For an error of the leader's, which keeps its code and its message, or else of the way there.
    pub(super) fn passed_on(error: Error) -> Failure {
        match error.sqlite_code().and_then(|code| code.try_into().ok()) {
            Some(code) => Failure::new(code, error.message()),
            None => Failure::not_run(error),
        }
    }
}

impl From<std::io::Error> for Failure {
    /// For an error of the client's socket.
    fn from(error: std::io::Error) -> Failure {
        log::debug!("a client has gone: {error}");
        Failure::Close
    }
}
