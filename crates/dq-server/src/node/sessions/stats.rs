//! Request statistics: counters, latency histograms and the slow statement log.

use std::collections::VecDeque;
use std::sync::Arc;

use dq_wire::rights::Right;
use dq_wire::{RowsEncoder, RowsEnd, ValueRef};

use super::activity;
use super::connection::Conn;
use crate::exec::Source;
use crate::metrics::{Counters, Levels, MemberMetrics, SlowStatement};
use crate::node::Replica;
use crate::node::leader::head::Head;
use crate::sql::until_nul;

/// How many slow statements are retained.
const SLOW_MAX: usize = 50;

/// How much of a slow statement's SQL is retained, in bytes.
const SLOW_BYTES_MAX: usize = 1000;

/// The counters of a node.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    pub(crate) counters: Counters,
    /// The current time in microseconds, for measuring durations.
    pub(crate) micros: u64,
    /// The leader that was counted last.
    leader_counted: u64,
    /// The most recent slow statements, each with its completion time.
    slow: VecDeque<(u64, SlowStatement)>,
}

impl Stats {
    /// Records the latency of a connection's request, and logs the statement if it took at least `slow_ms`.
    pub(crate) fn record_response(
        &mut self,
        slow_ms: Option<u64>,
        conn: &Conn,
        source: Option<Source>,
    ) {
        self.counters.record_response(conn.asked, self.micros);
        let duration_us = self.duration_if_slow(slow_ms, conn);
        let (Some(duration_us), Some(source), Some(session)) = (duration_us, source, &conn.session)
        else {
            return;
        };
        let sql = match &source {
            Source::Text(sql) => until_nul(sql.rest(0)),
            Source::Prepared(id) => {
                let handle = session.handle.as_ref();
                handle
                    .and_then(|handle| handle.sql(*id))
                    .unwrap_or_default()
            }
        };
        self.add_slow(log_slow_statement(&session.database, sql, duration_us));
    }

    /// Logs the statement in flight on a connection that is closing, if it has taken at least `slow_ms`. Closing is how
    /// a client gives up at its own timeout.
    pub(crate) fn record_abandoned(&mut self, slow_ms: Option<u64>, conn: &Conn) {
        let (Some(duration_us), Some(session)) =
            (self.duration_if_slow(slow_ms, conn), &conn.session)
        else {
            return;
        };
        let earlier = conn.batch().and_then(|it| it.longest_earlier(self.micros));
        if let Some(sql) = earlier.or_else(|| activity::text(conn)) {
            self.add_slow(log_slow_statement(&session.database, sql, duration_us));
        }
    }

    /// Returns the age of a connection's latest request in microseconds, if that is at least `slow_ms`.
    fn duration_if_slow(&self, slow_ms: Option<u64>, conn: &Conn) -> Option<u64> {
        let duration_us = self.micros.saturating_sub(conn.asked.1);
        (duration_us >= slow_ms?.saturating_mul(1000)).then_some(duration_us)
    }

    fn add_slow(&mut self, slow: SlowStatement) {
        if self.slow.len() == SLOW_MAX {
            self.slow.pop_front();
        }
        self.slow.push_back((self.micros, slow));
    }
}

/// Logs a slow statement, and returns its entry for the metrics.
pub(crate) fn log_slow_statement(database: &[u8], sql: &[u8], duration_us: u64) -> SlowStatement {
    let part = &sql[..sql.len().min(SLOW_BYTES_MAX)];
    let dots = if part.len() < sql.len() { "…" } else { "" };
    let sql: Arc<str> = format!("{}{dots}", String::from_utf8_lossy(part)).into();
    let database: Arc<str> = String::from_utf8_lossy(database).into();
    log::info!(
        "slow statement: {} ms on database {database:?}: {sql:?}",
        duration_us / 1000
    );
    SlowStatement {
        ago_us: 0,
        duration_us,
        database,
        sql,
    }
}

impl Replica {
    /// Lists a slow read of the host application among the slow statements.
    pub(crate) fn add_slow_read(&mut self, slow: SlowStatement) {
        self.sessions.stats.add_slow(slow);
    }

    /// Handles SLOW_STATEMENTS: lists those on the databases that the client may read.
    pub(crate) fn list_slow_statements(&mut self, conn: &mut Conn) {
        if self.settings.slow_statement_ms.is_none() {
            return self.refuse(conn, 12, "this node does not record slow statements");
        }
        let names = [&b"ago_us"[..], b"duration_us", b"database", b"sql"];
        let mut rows = RowsEncoder::begin(Vec::new(), names);
        let stats = &self.sessions.stats;
        for (at, slow) in &stats.slow {
            if conn.access.allows(Right::Read(slow.database.as_bytes())) {
                rows.push_row(&[
                    ValueRef::Integer(stats.micros.saturating_sub(*at) as i64),
                    ValueRef::Integer(slow.duration_us as i64),
                    ValueRef::Text(slow.database.as_bytes()),
                    ValueRef::Text(until_nul(slow.sql.as_bytes())),
                ]);
            }
        }
        self.send(conn, vec![rows.finish(RowsEnd::Done).into()], false);
    }

    /// Sets the current time in microseconds, for measuring durations. If it is never set, all durations are 0.
    pub fn measure(&mut self, micros: u64) {
        self.sessions.stats.micros = micros;
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Counters {
        &self.sessions.stats.counters
    }

    /// Counts a leader change.
    pub(crate) fn count_leader(&mut self) {
        let leader = self.raft.driver.leader_id();
        if leader != 0 && leader != self.sessions.stats.leader_counted {
            self.sessions.stats.leader_counted = leader;
            self.sessions.stats.counters.leader_changes += 1;
        }
    }

    /// Returns the current values of the node's gauges.
    pub fn levels(&self) -> Levels {
        let last = self.raft.driver.last_index();
        let progress = self.raft.driver.progress();
        let members = self.raft.driver.configuration().servers.iter();
        let members = members.map(|server| {
            let known = progress.iter().find(|peer| peer.id == server.id);
            let contact = known.and_then(|peer| peer.last_contact_ms);
            MemberMetrics {
                id: server.id,
                address: server.address.clone(),
                role: server.role,
                lag: known.map(|peer| last.saturating_sub(peer.match_index)),
                silent_ms: contact.map(|at| self.now.saturating_sub(at)),
            }
        });
        let count = |of: fn(&Head) -> usize| self.leadership.heads().map(of).sum();
        Levels {
            members: members.collect(),
            databases: self.databases.user_count(),
            database_bytes: self.databases.bytes(),
            sessions: self.databases.by_name.values().map(|db| db.opens).sum(),
            writers_waiting: count(|head| head.lock.waiting()),
            writers_blocked_ms: self
                .blocked_databases()
                .map(|(.., ms)| ms)
                .max()
                .unwrap_or(0),
            is_capped: self.settings.is_capped,
            commits_waiting: count(|head| head.awaiting.len()),
            log_memory: self.raft.driver.log_bytes(),
            request_memory: self.sessions.held.requests,
            answer_memory: self.sessions.held.responses + self.sessions.held.results,
            peer_memory: self.sessions.held.peers,
            sqlite_memory: self.sessions.held.sqlite,
            uncommitted_memory: self.leadership.uncommitted_bytes(),
            unstored_memory: self.raft.driver.unstored_bytes(),
            snapshot_index: self.databases.snapshots.index(),
            has_checkpoint: self.databases.snapshots.has_checkpoint(),
            writes_page_deltas: self.writes_deltas(),
            disk_full: self.raft.driver.is_disk_full(),
            cannot_store: self.raft.why_not_storing(),
            commits_held_ms: self.raft.driver.commits_held_ms(),
            has_clock_stopped: self.raft.driver.has_clock_stopped(),
            slow_statement_ms: self.settings.slow_statement_ms,
            slow_statements: (self.sessions.stats.slow.iter())
                .map(|(at, slow)| SlowStatement {
                    ago_us: self.sessions.stats.micros.saturating_sub(*at),
                    ..slow.clone()
                })
                .collect(),
        }
    }
}
