//! Runs a program on one server and records the responses.

use std::collections::BTreeMap;
use std::io;

use dq_wire::Response;

use super::program::{Ask, CONNECTIONS, Op};
use crate::conformance::Connection;
use crate::testutil::TIMEOUT;
use crate::wire::Frame;

/// The id of a statement that does not exist.
const NO_STATEMENT: u32 = 999_999;

/// A request, and its response.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    pub(super) connection: usize,
    /// As a line of a conformance case.
    pub(super) request: String,
    pub(super) response: Vec<Frame>,
}

/// The responses to a program, and the error that cut it short, if any: a closed connection or a timeout.
pub(super) type Played = (Vec<Exchange>, Option<io::Error>);

/// Runs a program on a fresh database, with up to `pipeline` requests sent before their responses are
/// read.
pub(super) fn play(address: &str, database: &str, ops: &[Op], pipeline: usize) -> Played {
    let mut player = Player {
        connections: Vec::new(),
        statements: BTreeMap::new(),
        pipeline,
        pending: Vec::new(),
        done: Vec::with_capacity(ops.len()),
    };
    let error = player.run(address, database, ops).err();
    (player.done, error)
}

struct Player {
    connections: Vec<Connection>,
    /// Ids by name.
    statements: BTreeMap<usize, u32>,
    pipeline: usize,
    /// Requests in flight, all on the same connection. A PREPARE also carries the statement's name.
    pending: Vec<(usize, String, Option<usize>)>,
    done: Vec<Exchange>,
}

impl Player {
    fn run(&mut self, address: &str, database: &str, ops: &[Op]) -> io::Result<()> {
        for connection in 0..CONNECTIONS {
            self.connections.push(Connection::open(address, TIMEOUT)?);
            // With go-dqlite's VFS name, dq encodes NULL as C dqlite does.
            let open = format!("OPEN \"{database}\" 0 \"volatile\"");
            self.send(connection, open, None)?;
            self.settle()?;
        }
        for op in ops {
            let changes = self.pending.first().is_some_and(|p| p.0 != op.connection);
            let named = !matches!(op.ask, Ask::Request(_) | Ask::Prepare(..));
            let unknown = named && self.pending.iter().any(|p| p.2.is_some());
            // It would cancel a query that is still running, which depends on timing.
            let interrupts = matches!(&op.ask, Ask::Request(request) if request == "INTERRUPT");
            if changes || unknown || interrupts || self.pending.len() >= self.pipeline {
                self.settle()?;
            }
            let id = |name| *self.statements.get(name).unwrap_or(&NO_STATEMENT);
            let (request, name) = match &op.ask {
                Ask::Request(request) => (request.clone(), None),
                Ask::Prepare(name, sql) => (format!("PREPARE {sql}"), Some(*name)),
                Ask::Exec(name, params) => (format!("EXEC {}{params}", id(name)), None),
                Ask::Query(name, params) => (format!("QUERY {}{params}", id(name)), None),
                Ask::Finalize(name) => {
                    let id = self.statements.remove(name).unwrap_or(NO_STATEMENT);
                    (format!("FINALIZE {id}"), None)
                }
            };
            self.send(op.connection, request, name)?;
        }
        self.settle()
    }

    fn send(&mut self, connection: usize, request: String, name: Option<usize>) -> io::Result<()> {
        self.connections[connection].queue(&request)?;
        self.pending.push((connection, request, name));
        Ok(())
    }

    /// Reads the responses to all requests.
    fn settle(&mut self) -> io::Result<()> {
        for (connection, request, name) in std::mem::take(&mut self.pending) {
            let response = self.connections[connection].response().map_err(|error| {
                io::Error::new(error.kind(), format!("{request} is not answered: {error}"))
            })?;
            if let (Some(name), [frame]) = (name, response.as_slice())
                && let Ok(Response::Stmt { id, .. }) = frame.response()
            {
                self.statements.insert(name, id);
            }
            self.done.push(Exchange {
                connection,
                request,
                response,
            });
        }
        Ok(())
    }
}
