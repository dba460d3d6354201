//! Lets operators list running and waiting statements, and cancel one that is blocking the cluster.

use std::cmp::Reverse;

use dq_wire::response::Response;
use dq_wire::{RowsEncoder, RowsEnd, ValueRef};

use super::connection::{Conn, ConnId, Session};
use crate::exec::Source;
use crate::node::Replica;
use crate::node::request::open::OpenRequest;
use crate::node::request::{State, Task};
use crate::sql::until_nul;

/// The error message for a statement that an operator cancelled.
pub(crate) const CANCELLED_BY_OPERATOR: &str = "interrupted: ended by an operator";

/// How much of a statement's SQL is stored and shown, in bytes.
const TEXT_MAX: usize = 1000;

/// Truncates SQL to the part that is shown.
pub(crate) fn beginning(sql: &[u8]) -> &[u8] {
    let sql = until_nul(sql);
    &sql[..sql.len().min(TEXT_MAX)]
}

/// A connection with a statement or an open transaction.
struct Activity<'c> {
    conn: &'c Conn,
    database: &'c [u8],
    state: String,
    ms: u64,
}

impl Replica {
    /// Handles STATEMENTS: lists connections with a statement or an open transaction, longest-running first.
    pub(crate) fn list_statements(&mut self, conn: &mut Conn) {
        let names = [&b"id"[..], b"client", b"database", b"state", b"ms", b"sql"];
        let mut rows = RowsEncoder::begin(Vec::new(), names);
        let conns = self.sessions.iter();
        let mut listed: Vec<Activity<'_>> = conns.filter_map(|conn| self.listed(conn)).collect();
        listed.sort_by_key(|one| Reverse(one.ms));
        for one in listed {
            let client = match one.conn.on_behalf_of() {
                Some(client) => client.to_string(),
                None => one.conn.origin.to_string(),
            };
            rows.push_row(&[
                ValueRef::Integer(one.conn.id as i64),
                ValueRef::Text(client.as_bytes()),
                ValueRef::Text(one.database),
                ValueRef::Text(one.state.as_bytes()),
                ValueRef::Integer(one.ms as i64),
                text(one.conn).map_or(ValueRef::Null, ValueRef::Text),
            ]);
        }
        self.send(conn, vec![rows.finish(RowsEnd::Done).into()], false);
    }

    fn listed<'c>(&self, conn: &'c Conn) -> Option<Activity<'c>> {
        let database = match (&conn.session, conn.state()) {
            (Some(session), _) => &session.database,
            (None, Some(State::AwaitingLeader(Task::Open(OpenRequest { name, .. })))) => name,
            _ => return None,
        };
        let state = match &conn.request {
            Some(request) => self.describe_state(&request.state, database),
            None if has_transaction(conn.session.as_ref()?) => "has a transaction open".to_owned(),
            None => return None,
        };
        Some(Activity {
            conn,
            database,
            state,
            ms: self.sessions.stats.micros.saturating_sub(conn.asked.1) / 1000,
        })
    }

    fn describe_state(&self, state: &State, database: &[u8]) -> String {
        let state = match state {
            State::Ready(..) | State::Running => "runs",
            State::AwaitingLeader(_) | State::AwaitingChange(..) | State::AwaitingRaft(_) => {
                "waits for the cluster"
            }
            State::AwaitingIndex { .. } => "waits for newer data",
            State::AwaitingLock(_) => {
                return match self.leadership.lock_holder(database) {
                    Some(holder) => format!("waits to write, after {holder}"),
                    None => "waits to write".to_owned(),
                };
            }
            State::AwaitingCommit { .. } => "commits",
            State::Sending(_) => "waits for its client to read rows",
        };
        state.to_owned()
    }

    /// Cancels a connection's statement with an error. If the connection is waiting for its client to read rows or
    /// finish a transaction, it is closed instead, which rolls the transaction back.
    pub(crate) fn end_statement(&mut self, conn: &mut Conn, ended: ConnId) {
        let other = self.sessions.get(ended);
        let other = other.filter(|other| self.listed(other).is_some());
        let Some(other) = other else {
            let message = format!("connection {ended} has no statement any more");
            return self.refuse(conn, 12, &message);
        };
        let state = other.state();
        if let Some(State::AwaitingCommit { .. }) = state {
            return self.refuse(conn, 5, "the statement is done, and being committed");
        }
        let waits_for_client = matches!(state, None | Some(State::Sending(_)));
        log::info!(
            "node {}: an operator cancelled the statement of {}",
            self.settings.id,
            other.origin
        );
        self.with(ended, |node, other| {
            if waits_for_client {
                node.abort_connection(other);
            } else if let Some(request) = &mut other.request {
                request.is_cancelled = true;
                node.sessions.schedule_check(other, node.now);
            }
        });
        self.respond(conn, &Response::Empty);
    }
}

fn has_transaction(session: &Session) -> bool {
    let handle = session.handle.as_ref();
    handle.is_some_and(|handle| !handle.autocommit())
}

/// Returns the beginning of the current statement's SQL.
fn text(conn: &Conn) -> Option<&[u8]> {
    match conn.request.as_ref()?.source.as_ref()? {
        Source::Text(sql) => Some(beginning(sql.rest(0))),
        Source::Prepared(id) => {
            let session = conn.session.as_ref()?;
            session.texts.get(id).map(|text| &text[..])
        }
    }
}
