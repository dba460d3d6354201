//! Transactions of page clients that outlive their connection, and usually their leader.
//!
//! A client names its transaction with a random id, and the grant of the lock names a position in the log. The id
//! enters the log with the commit, or when the holder is evicted. A client that has lost its connection presents both,
//! and the entries since that position decide whether it has committed, may continue, or has to give up.
//!
//! A missing id only proves something if the earlier COMMIT cannot still take effect:
//!
//! - It cannot on an earlier leader, because this one has applied an entry of its own term.
//! - It cannot on a later leader, because the response waits until this one is confirmed.
//! - It cannot on this leader once the new session holds the lock and the head is committed, or once the committed
//!   version differs from the base. The lock is only granted on a committed head, so the commit would have come first.
//!
//! The holder of a named lock resumes all the time. Its work goes on if it loses the lock, so that stays reserved for it
//! whenever it has not unlocked it itself.

use bytes::Bytes;
use dq_raft::{EntryKind, LogEntry};
use dq_wire::command::{commit_id, encode_eviction, evicted_id};
use dq_wire::pages::{CommitId, LockMode, LockStatus, LogPosition, PageResponse};

use super::pages::PageLock;
use crate::node::Replica;
use crate::node::databases::change_log::version_id;
use crate::node::databases::outcomes::Outcome;
use crate::node::sessions::connection::Conn;

/// How long after a failover a write lock is reserved for its former holder.
const HEAD_START_MS: u64 = 500;

/// The same for a lock of `dq-sqlite`, whose holder may need a while to notice a silent leader or a broken connection.
/// `dq-sqlite` relies on this time to tell whether it may have lost a lock.
const NAMED_LOCK_RESERVED_MS: u64 = 3_000;
const _: () = assert!(HEAD_START_MS <= NAMED_LOCK_RESERVED_MS);

/// Returns whether a database stands for `dq_sqlite::lock` or its import. It is never written, and locked for long.
pub(crate) fn is_named_lock(database: &[u8]) -> bool {
    database.starts_with(b".dq-lock-") || database == b".dq-import"
}

/// SQL sessions only wait for a former holder if a page client has written to their database this recently.
const RECENT_WRITE_MS: u64 = 60_000;

impl Replica {
    /// Returns the response to a LOCK that tries to resume a transaction which cannot continue.
    pub(super) fn final_response(
        &mut self,
        name: &Bytes,
        lock: PageLock,
    ) -> Option<PageResponse<'static>> {
        let (LockMode::Resume(base, granted), Some(id)) = (lock.mode, lock.id) else {
            return None;
        };
        let latest = version_id(&self.committed(name));
        let (version, status) = match self.databases.outcomes.find(id, granted.index) {
            Some(Outcome::Committed(version)) => (version, LockStatus::Committed),
            _ if !self.knows_outcomes_since(granted) => (latest, LockStatus::Unknown),
            Some(Outcome::Evicted) => (latest, LockStatus::Evicted),
            None if latest != base => (latest, LockStatus::Overtaken),
            None => return None,
        };
        Some(PageResponse {
            status: Some(status),
            ..PageResponse::of(version)
        })
    }

    pub(super) fn knows_outcomes_since(&self, LogPosition { term, index }: LogPosition) -> bool {
        // After a forced recovery or a restore, the position may belong to another log.
        let is_ours = index <= self.databases.applied
            && (self.raft.driver.term_at(index)).is_none_or(|found| found == term);
        is_ours && self.databases.outcomes.is_complete_after(index)
    }

    /// Moves a queued session that resumes a transaction ahead of all other writers.
    pub(super) fn reclaim_lock(&mut self, conn: &Conn, name: &Bytes, id: Option<CommitId>) {
        if let Some(head) = self.leadership.head(name) {
            head.lock.move_to_front(conn.id);
        }
        let holder = self.leadership.lock_holder(name);
        // The client has given up on that connection, but this node has not noticed.
        if let Some(former) = holder.and_then(|holder| self.sessions.get(holder))
            && id.is_some()
            && former.commit_id() == id
            && former.request.is_none()
        {
            self.with(former.id, Replica::abort_connection);
            // That has reserved a named lock, for this very client.
            if let Some(head) = self.leadership.head(name) {
                head.lock.reserved_until = None;
            }
        }
        self.next_writer(name);
    }

    /// Reserves a named lock that is about to be taken from this connection, against its client's will.
    pub(super) fn reserve_named_lock(&mut self, conn: &Conn, name: &Bytes) {
        if let Some(leader) = &mut self.leadership.leader
            && let Some(head) = leader.heads.get_mut(name)
            && head.lock.is_held_by(conn.id)
            && is_named_lock(name)
        {
            head.lock.reserved_until = Some(self.now + NAMED_LOCK_RESERVED_MS);
            leader.contended.insert(name.clone());
        }
    }

    /// Closes a connection unless it [must stay open](Conn::must_stay_open), and keeps its client from resuming its transaction on this or any later leader.
    pub(crate) fn evict(&mut self, conn: &mut Conn) {
        if let Some(id) = conn.commit_id() {
            let applied = self.databases.applied;
            (self.databases.outcomes).record(applied, id, Outcome::Evicted);
            let payload = Bytes::copy_from_slice(&encode_eviction(id));
            let barrier = vec![(EntryKind::Barrier, payload.into())];
            if let Err(error) = self.raft.driver.propose(self.now, barrier) {
                let node = self.settings.id;
                log::debug!("node {node}: cannot replicate an eviction: {error}");
            }
        }
        if !self.end_go_transaction(conn) {
            self.abort_connection(conn);
        }
    }

    /// Records the eviction in an applied barrier, if it has one.
    pub(crate) fn record_eviction(&mut self, entry: &LogEntry) {
        if let Some(id) = evicted_id(&entry.payload.to_bytes()) {
            (self.databases.outcomes).record(entry.index, id, Outcome::Evicted);
        }
    }

    /// Records the commit id, if any, of the entry that has just produced a database's committed version.
    pub(crate) fn record_commit(&mut self, entry: &LogEntry, name: &Bytes) {
        let bytes = entry.payload.chunks().iter().flatten();
        if let Some(id) = commit_id(bytes.copied())
            && let Some(database) = self.databases.by_name.get_mut(name)
        {
            database.has_page_clients = true;
            database.page_commit_at = Some(self.now);
            let outcome = Outcome::Committed(version_id(&database.committed));
            self.databases.outcomes.record(entry.index, id, outcome);
        }
    }

    /// Returns until when a database's lock is reserved, as the first writer of this leadership opens it. The leader
    /// does not know whether the lock was held, so it waits wherever page clients are at work.
    pub(super) fn head_start(&self, name: &Bytes, for_pages: bool) -> Option<u64> {
        let since = self.leadership.serving()?.serving_since;
        if is_named_lock(name) {
            let has_others = self.raft.driver.configuration().servers.len() > 1;
            return Some(since + NAMED_LOCK_RESERVED_MS)
                .filter(|until| has_others && self.now < *until);
        }
        let until = since + HEAD_START_MS;
        let database = self.databases.by_name.get(name)?;
        let is_recent = |at| self.now < at + RECENT_WRITE_MS;
        let has_page_writers = for_pages || database.page_commit_at.is_some_and(is_recent);
        // Before a transfer, the former leader has waited for the holders itself.
        let is_failover = self.leadership.transfer.offered_term != self.raft.driver.term();
        (self.now < until && has_page_writers && is_failover && !database.committed.holds_nothing())
            .then_some(until)
    }

    /// Passes on the reserved locks that nobody has reclaimed in time.
    pub(crate) fn end_head_starts(&mut self) {
        let is_transferring = self.is_transferring();
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        let mut ended = Vec::new();
        for name in &leader.contended {
            let Some(head) = leader.heads.get_mut(name) else {
                continue;
            };
            // Nobody can claim a lock during a transfer, which may fail.
            if let Some(until) = &mut head.lock.reserved_until
                && is_transferring
                && is_named_lock(name)
            {
                *until = self.now + NAMED_LOCK_RESERVED_MS;
            }
            if head.lock.expire_reservation(self.now) {
                ended.push(name.clone());
            }
        }
        for name in ended {
            self.next_writer(&name);
            self.drop_if_unused(&name);
        }
    }
}
