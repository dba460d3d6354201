//! Activity monitoring for operators: lists running and waiting statements, cancels one, and logs stalled writes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use dq_wire::response::Response;
use dq_wire::rights::Right;
use dq_wire::{BlockerReport, Role, RowsEncoder, RowsEnd, ValueRef};

use super::connection::{Conn, ConnId, Session};
use crate::exec::Source;
use crate::node::Replica;
use crate::node::leader::head::Head;
use crate::node::request::open::OpenRequest;
use crate::node::request::pages::PageWait;
use crate::node::request::resume::is_named_lock;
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
    /// Handles STATEMENTS: lists connections with a statement or an open transaction on a database that the client may
    /// read, longest-running first.
    pub(crate) fn list_statements(&mut self, conn: &mut Conn) {
        let names = [
            &b"id"[..],
            b"client",
            b"database",
            b"state",
            b"ms",
            b"sql",
            b"flags",
        ];
        let mut rows = RowsEncoder::begin(Vec::new(), names);
        let conns = self.sessions.iter();
        let mut listed: Vec<Activity<'_>> = conns.filter_map(|conn| self.listed(conn)).collect();
        listed.retain(|one| conn.access.allows(Right::Read(one.database)));
        listed.sort_by_key(|one| Reverse(one.ms));
        for one in listed {
            let client = client_name(one.conn);
            rows.push_row(&[
                ValueRef::Integer(one.conn.id as i64),
                ValueRef::Text(client.as_bytes()),
                ValueRef::Text(one.database),
                ValueRef::Text(one.state.as_bytes()),
                ValueRef::Integer(one.ms as i64),
                text(one.conn).map_or(ValueRef::Null, ValueRef::Text),
                ValueRef::Integer(
                    (one.conn.session.as_ref()).map_or(0, |it| it.page_flags.cast_signed()),
                ),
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
            None if self
                .leadership
                .holds_write_lock(conn.id, &conn.session.as_ref()?.database) =>
            {
                "has a transaction open".to_owned()
            }
            None => return None,
        };
        Some(Activity {
            conn,
            database,
            state,
            ms: self.sessions.stats.micros.saturating_sub(conn.began) / 1000,
        })
    }

    /// Returns whether a connection's next request belongs to a transaction that has already begun. A page client also
    /// sends requests while it waits for the write lock.
    pub(crate) fn continues_transaction(&mut self, conn: &Conn) -> bool {
        conn.session.as_ref().is_some_and(|session| {
            has_transaction(session)
                || session.pages.is_some()
                    && (self.leadership.head_of(conn))
                        .is_some_and(|head| head.lock.involves(conn.id))
        })
    }

    fn describe_state(&self, state: &State, database: &[u8]) -> String {
        let state = match state {
            State::Ready(..) | State::Running => "runs",
            State::AwaitingLeader(_) | State::AwaitingChange(..) | State::AwaitingRaft(_) => {
                "waits for the cluster"
            }
            State::AwaitingIndex { .. } | State::Pages(PageWait::Index { .. }) => {
                "waits for newer data"
            }
            State::AwaitingLock(_) | State::Pages(PageWait::Lock { .. }) => {
                return match self.leadership.lock_holder(database) {
                    Some(holder) => format!("waits to write, after {holder}"),
                    None => "waits to write".to_owned(),
                };
            }
            State::Pages(PageWait::Read { .. }) => {
                "waits for pages from the disk or another member"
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
            let message = format!("connection {ended} is no longer running a statement");
            return self.refuse(conn, 12, &message);
        };
        let state = other.state();
        if let Some(State::AwaitingCommit { .. }) = state {
            return self.refuse(
                conn,
                5,
                "the statement has finished, and is being committed",
            );
        }
        let waits_for_client = matches!(state, None | Some(State::Sending(_)));
        log::info!(
            "node {}: an operator cancelled the statement of {}",
            self.settings.id,
            other.origin
        );
        self.with(ended, |node, other| {
            if waits_for_client && other.pages().is_some() {
                node.cancel_page_transaction(other);
            } else if waits_for_client {
                if !node.end_go_transaction(other) {
                    node.abort_connection(other);
                }
            } else if let Some(request) = &mut other.request {
                request.is_cancelled = true;
                node.sessions.schedule_check(other, node.now);
            }
        });
        self.respond(conn, &Response::Empty);
    }
}

fn client_name(conn: &Conn) -> String {
    match conn.on_behalf_of() {
        Some(client) => client.to_string(),
        None => conn.origin.to_string(),
    }
}

fn has_transaction(session: &Session) -> bool {
    let handle = session.handle.as_ref();
    let has_pin = (session.pages.as_ref()).is_some_and(|pages| pages.pin.is_some());
    has_pin || handle.is_some_and(|handle| !handle.autocommit())
}

/// Returns the beginning of the current statement's SQL.
pub(crate) fn text(conn: &Conn) -> Option<&[u8]> {
    if let Some(sql) = conn.batch().and_then(|batch| batch.cursor.sql()) {
        return Some(beginning(sql));
    }
    match conn.request.as_ref()?.source.as_ref()? {
        Source::Text(sql) => Some(beginning(sql.rest(0))),
        Source::Prepared(id) => {
            let session = conn.session.as_ref()?;
            session.texts.get(id).map(|text| &text[..])
        }
    }
}

/// Writes that have waited this long are logged as stalled.
const STALL_SECONDS: u64 = 10;

/// The databases whose writes have been logged as stalled.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    databases: BTreeSet<Bytes>,
    /// The first uncommitted entry at the previous check, if any.
    pending: Option<u64>,
}

impl Replica {
    /// Logs the databases whose writes have stalled or resumed. Called once a second.
    pub(crate) fn check_stalled_writes(&mut self) {
        let Some(leader) = &self.leadership.leader else {
            return;
        };
        let id = self.settings.id;
        let driver = &self.raft.driver;
        let pending = Some(driver.commit_index() + 1).filter(|next| *next <= driver.last_index());
        // Only blame replication if the log has not advanced, since a slow statement may have reached its commit just
        // now.
        let log_is_stuck = pending.is_some() && pending == leader.stalls.pending;
        let mut stalled = BTreeSet::new();
        for (name, head) in &leader.heads {
            let Some(cause) = self.cause_of_stall(head, log_is_stuck) else {
                continue;
            };
            stalled.insert(name.clone());
            if !leader.stalls.databases.contains(name) {
                let name = String::from_utf8_lossy(name);
                log::warn!(
                    "node {id}: writes to {name:?} have waited {STALL_SECONDS} s for {cause}"
                );
            }
        }
        for name in leader.stalls.databases.difference(&stalled) {
            let name = String::from_utf8_lossy(name);
            log::info!("node {id}: writes to {name:?} are no longer blocked");
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.stalls = Stalls {
                databases: stalled,
                pending,
            };
        }
    }

    /// If a database's oldest write is stalled, returns what it is waiting for and what the operator should check.
    fn cause_of_stall(&self, head: &Head, log_is_stuck: bool) -> Option<String> {
        let is_old = |id| {
            let since = self.sessions.get(id).map_or(u64::MAX, |conn| conn.asked.1);
            self.sessions.stats.micros.saturating_sub(since) >= STALL_SECONDS * 1_000_000
        };
        if log_is_stuck && head.awaiting.first().is_some_and(|(_, id)| is_old(*id)) {
            let voters = self.late_voters().join(", ");
            let voters = if voters.is_empty() {
                "this node's disk"
            } else {
                &voters
            };
            return Some(format!("{voters}: see `dq-server status`"));
        }
        if self.blocker_of(head).is_none() {
            head.lock.first_waiter().filter(|id| is_old(*id))?;
        }
        let holder = self.sessions.get(head.lock.holder()?)?;
        Some(format!(
            "the client {}: see `dq-server statements`",
            client_name(holder)
        ))
    }

    /// Returns the holder of a write lock that has kept other writers out for too long, and for how many milliseconds.
    fn blocker_of(&self, head: &Head) -> Option<(&Conn, u64)> {
        let ms = self.now.saturating_sub(head.lock.contended_since()?);
        let holder = self.sessions.get(head.lock.holder()?)?;
        // A holder that waits for replication is not to blame.
        let awaits_commit = || head.awaiting.iter().any(|(_, id)| *id == holder.id);
        (ms >= STALL_SECONDS * 1000 && !awaits_commit()).then_some((holder, ms))
    }

    /// Returns each database whose writes are blocked, with the client that blocks them, and for how many milliseconds.
    pub(crate) fn blocked_databases(&self) -> impl Iterator<Item = (&Bytes, &Conn, u64)> {
        self.leadership.leader.iter().flat_map(|leader| {
            // The locks of `dq-sqlite` are meant to be held for long. Ending one would let a second migrator start.
            let stalled = leader
                .stalls
                .databases
                .iter()
                .filter(|name| !is_named_lock(name));
            stalled.filter_map(|name| {
                let (holder, ms) = self.blocker_of(leader.heads.get(name)?)?;
                Some((name, holder, ms))
            })
        })
    }

    /// Returns the clients that block writes to the databases that `asker` may read.
    pub(crate) fn blockers(&self, asker: &Conn) -> Vec<BlockerReport> {
        self.blocked_databases()
            .filter(|(name, ..)| asker.access.allows(Right::Read(name)))
            .map(|(_, holder, ms)| {
                let mut blocker = BlockerReport::default();
                (blocker.id, blocker.client, blocker.ms) = (holder.id, client_name(holder), ms);
                blocker
            })
            .collect()
    }

    /// Returns the names of the voters that have not acknowledged the first uncommitted entry.
    fn late_voters(&self) -> Vec<String> {
        let driver = &self.raft.driver;
        let members = driver.configuration();
        let votes = |id| {
            members
                .server(id)
                .is_some_and(|one| one.role == Role::Voter)
        };
        let peers = driver.progress().into_iter();
        peers
            .filter(|peer| votes(peer.id) && peer.match_index <= driver.commit_index())
            .map(|peer| members.name(peer.id))
            .collect()
    }
}
