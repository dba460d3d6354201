//! The sessions on a dq server.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use dq_wire::{Response, ValueRef};

use super::program::{Ask, Program, Step};
use super::{Cell, Outcome};
use crate::conformance::Connection;
use crate::conformance::text::quote;
use crate::wire::Frame;

/// Longest wait for one response.
const DEADLINE: Duration = Duration::from_secs(120);

/// Plays a program, without the steps that SQLite has skipped.
pub(super) fn play(
    address: &str,
    database: &str,
    program: &Program,
    theirs: &[Outcome],
) -> io::Result<Vec<Outcome>> {
    let mut clients = Vec::new();
    for _ in 0..program.connections {
        clients.push(Client::open(address, database)?);
    }
    let mut outcomes = Vec::new();
    for (step, theirs) in program.steps.iter().zip(theirs) {
        let outcome = match theirs {
            Outcome::Skipped => Outcome::Skipped,
            _ if step.is_fresh => Client::open(address, database)?.run(step)?,
            _ => (clients[step.connection].run(step))
                .map_err(|error| io::Error::other(format!("{step}: {error}")))?,
        };
        if outcome == Outcome::locked() {
            clients[step.connection] = Client::open(address, database)?;
        }
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

struct Client {
    connection: Connection,
    /// The ids of prepared statements by their text.
    prepared: BTreeMap<String, u32>,
}

impl Client {
    fn open(address: &str, database: &str) -> io::Result<Client> {
        let mut connection = Connection::open(address, DEADLINE)?;
        connection.ask(&format!("OPEN {} 0 \"\"", quote(database)))?;
        let prepared = BTreeMap::new();
        Ok(Client {
            connection,
            prepared,
        })
    }

    fn run(&mut self, step: &Step) -> io::Result<Outcome> {
        let sql = quote(&step.sql);
        let verb = match step.ask {
            Ask::Exec => "EXEC",
            Ask::Query => "QUERY",
        };
        let request = if !step.is_prepared {
            format!("{verb}_SQL {sql}")
        } else if let Some(id) = self.prepared.get(&sql) {
            format!("{verb} {id}")
        } else {
            match response(&self.connection.ask(&format!("PREPARE {sql}"))?[0])? {
                Response::Stmt { id, .. } => {
                    format!("{verb} {}", self.prepared.entry(sql).or_insert(id))
                }
                other => return refused(&other),
            }
        };
        let mut rows = Vec::new();
        for frame in self.connection.ask(&request)? {
            match response(&frame)? {
                Response::Rows(mut batch) => {
                    let mut row = Vec::new();
                    while batch.next_row(&mut row).map_err(io::Error::other)? {
                        rows.push(row.iter().map(cell).collect());
                    }
                }
                Response::Result {
                    last_insert_id,
                    rows_affected: changes,
                } => {
                    let last_insert_rowid = last_insert_id.cast_signed();
                    return Ok(Outcome::Done {
                        last_insert_rowid,
                        changes,
                    });
                }
                other => return refused(&other),
            }
        }
        Ok(Outcome::Rows(rows))
    }
}

fn response(frame: &Frame) -> io::Result<Response<'_>> {
    frame.response().map_err(io::Error::other)
}

fn refused(response: &Response<'_>) -> io::Result<Outcome> {
    let Response::Failure { message, .. } = response else {
        return Err(io::Error::other(format!("unexpected: {response:?}")));
    };
    let message = String::from_utf8_lossy(message);
    // Sometimes followed by the client whose transaction is open.
    Ok(if message.starts_with("database is locked") {
        Outcome::locked()
    } else {
        Outcome::Refused(message.into_owned())
    })
}

fn cell(value: &ValueRef<'_>) -> Cell {
    match value {
        ValueRef::Null => Cell::Null,
        ValueRef::Integer(n) | ValueRef::UnixTime(n) => Cell::Integer(*n),
        ValueRef::Boolean(word) => Cell::Integer(word.cast_signed()),
        ValueRef::Float(x) => Cell::Real(*x),
        ValueRef::Text(text) | ValueRef::Iso8601(text) => Cell::Text(text.to_vec()),
        ValueRef::Blob(blob) => Cell::Blob(blob.to_vec()),
    }
}
