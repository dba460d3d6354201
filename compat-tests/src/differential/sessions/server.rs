//! The sessions on a dq server.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use dq_wire::{PROTOCOL_V1, Response, ValueRef};

use super::program::{Ask, Program, Step};
use super::{Cell, Outcome};
use crate::conformance::{Connection, Frame, Message, Names, Params, Received, Request, Text};

/// Longest wait for one answer.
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
        let mut client = Client {
            connection: Connection::open(address, Some(PROTOCOL_V1))?,
            prepared: BTreeMap::new(),
        };
        let open = Request::Open(Text::literal(database), 0, Text::default());
        client.ask(open)?;
        Ok(client)
    }

    fn ask(&mut self, request: Request) -> io::Result<Frame> {
        let mut bytes = Vec::new();
        Message::from(request).encode(&mut bytes, &Names::default());
        self.connection.send(&bytes)?;
        self.receive()
    }

    fn receive(&mut self) -> io::Result<Frame> {
        match self.connection.receive(DEADLINE)? {
            Received::Frame(frame) => Ok(frame),
            other => Err(io::Error::other(format!("{other:?}"))),
        }
    }

    fn run(&mut self, step: &Step) -> io::Result<Outcome> {
        let sql = || Text::literal(step.sql.as_str());
        let params = Params::Values(Vec::new());
        let request = match (step.is_prepared, step.ask) {
            (false, Ask::Exec) => Request::ExecSql(sql(), params),
            (false, Ask::Query) => Request::QuerySql(sql(), params),
            (true, ask) => {
                let id = match self.prepared.get(&step.sql) {
                    Some(id) => *id,
                    None => {
                        let frame = self.ask(Request::Prepare(0, sql()))?;
                        match response(&frame)? {
                            Response::Stmt { id, .. } => id,
                            other => return refused(&other),
                        }
                    }
                };
                self.prepared.insert(step.sql.clone(), id);
                match ask {
                    Ask::Exec => Request::Exec(id, params),
                    Ask::Query => Request::Query(id, params),
                }
            }
        };
        let mut frame = self.ask(request)?;
        let mut rows = Vec::new();
        loop {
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
            if !frame.is_part() {
                return Ok(Outcome::Rows(rows));
            }
            frame = self.receive()?;
        }
    }
}

fn response(frame: &Frame) -> io::Result<Response<'_>> {
    Response::decode(&frame.header, &frame.body).map_err(io::Error::other)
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
