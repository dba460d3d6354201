//! What clients and operators are told when the cluster cannot store writes.

use dq_raft::DiskTrouble;
use dq_vfs::PAGE_SIZE;

use super::Raft;
use crate::error::{EXEC_FAILED, FULL};
use crate::node::Replica;
use crate::node::request::{Executor, State};
use crate::node::sessions::connection::Conn;

/// How long writes in flight may go without progress once a majority is out of space. Most fit in preallocated space.
const IN_FLIGHT_MS: u64 = 5_000;

const DISK_FULL: &str = "the disk is full; free some space or inodes on it";
const DISK_HANGS: &str = "the disk does not answer; check the machine's storage";
const MAJORITY_FULL: &str =
    "too few voters have disk space; free some on those that `dq-server status` names";
const EMPTIED: &str = "the data directory has been emptied, so this node's data will not survive a restart; run \
    `dq-server backup` now, and only then restart the node";

impl Raft {
    /// Returns why this node, or the cluster that it leads, cannot store writes, and what to do about it.
    pub(crate) fn why_not_storing(&self) -> Option<&'static str> {
        match self.driver.disk_trouble() {
            Some(DiskTrouble::Emptied) => Some(EMPTIED),
            _ if self.driver.majority_lacks_space() => Some(MAJORITY_FULL),
            Some(DiskTrouble::Full) => Some(DISK_FULL),
            Some(DiskTrouble::Hangs) => Some(DISK_HANGS),
            None => None,
        }
    }

    /// Returns the error message for a write that is refused for lack of space.
    pub(crate) fn no_space_message(&self) -> String {
        let why = self.why_not_storing().unwrap_or(DISK_FULL);
        format!("{}: node {}: {why}", FULL.message, self.driver.id())
    }
}

impl Replica {
    /// Returns the size of the largest transaction that can currently be stored and replicated, in bytes.
    pub(crate) fn transaction_limit(&self) -> usize {
        let max = self.raft.replication_limit(&self.settings);
        // A margin for the page numbers, and for log that was written since the free space was measured.
        (self.space_left()).map_or(max, |left| max.min(left - left / 4))
    }

    /// Returns the disk space that is not promised to writes in flight, if it is known.
    fn space_left(&self) -> Option<usize> {
        let space = self.settings.append_max()? as usize;
        let left = space.saturating_sub(self.leadership.uncommitted_bytes());
        // The driver also counts what has been committed since the space was measured.
        Some(left.min(self.raft.driver.append_max()? as usize))
    }

    /// Returns whether this many pages still fit.
    pub(crate) fn has_space_for(&self, pages: usize) -> bool {
        (self.space_left()).is_none_or(|left| pages * PAGE_SIZE <= left)
    }

    /// Returns the error message for a transaction above that limit.
    pub(crate) fn too_large_message(&self) -> Vec<u8> {
        if self.transaction_limit() < self.raft.replication_limit(&self.settings) {
            let why = "the transaction does not fit on the leader's disk; free some space there";
            format!("{}: {why}", FULL.message).into()
        } else {
            self.raft.too_large_message(&self.settings)
        }
    }

    /// Stops storing entries. The node keeps running, because its memory may hold the only copy of the data.
    pub(crate) fn directory_emptied(&mut self) {
        if self.raft.driver.disk_trouble() != Some(DiskTrouble::Emptied) {
            log::error!("node {}: {EMPTIED}", self.settings.id);
            self.raft.driver.directory_emptied();
            self.check_space();
        }
    }

    /// Fails the requests that would otherwise wait until an operator frees space. A leader calls this periodically.
    pub(crate) fn check_space(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        let (now, applied, driver) = (self.now, self.databases.applied, &self.raft.driver);
        let is_emptied = driver.disk_trouble() == Some(DiskTrouble::Emptied);
        let may_be_stuck = is_emptied || driver.majority_lacks_space();
        leader.stuck_at = match leader.stuck_at {
            _ if !may_be_stuck || applied == driver.last_index() => None,
            Some((index, since)) if index == applied => Some((index, since)),
            _ => Some((applied, now)),
        };
        if (leader.stuck_at).is_some_and(|(_, since)| now >= since + IN_FLIGHT_MS) {
            self.with_each(Replica::awaits_commit, Replica::fail_uncommitted);
        }
        if self.raft.driver.is_out_of_space() {
            let is_queued =
                |_: &Replica, conn: &Conn| matches!(conn.state(), Some(State::AwaitingLock(_)));
            self.with_each(is_queued, Replica::refuse_queued);
        } else {
            self.wake_backpressured();
        }
    }

    fn refuse_queued(&mut self, conn: &mut Conn) {
        let head = self.leadership.head_of(conn);
        if head.is_some_and(|head| head.lock.leave(conn.id)) {
            self.refuse_write(conn, FULL.code, &self.raft.no_space_message());
        } else {
            // It holds the lock, and was waiting for capacity. Its commit will be refused.
            self.sessions.make_ready(conn, Executor::EventLoop);
        }
    }

    /// Returns whether a request cannot finish until more entries commit.
    fn awaits_commit(&self, conn: &Conn) -> bool {
        let Some(leader) = &self.leadership.leader else {
            return false;
        };
        match (conn.state(), &conn.session) {
            (Some(State::AwaitingCommit { version, .. }), Some(session)) => {
                let database = self.databases.by_name.get(&session.database);
                database.is_some_and(|database| *version > database.committed.number())
            }
            (Some(State::AwaitingLeader(_)), _) => !leader.serving,
            (Some(State::Running), _) => leader.large.iter().any(|large| large.conn == conn.id),
            _ => false,
        }
    }

    fn fail_uncommitted(&mut self, conn: &mut Conn) {
        if let Some(leader) = &mut self.leadership.leader {
            leader.forget(conn.id);
        }
        // The session has seen a version that may never commit.
        self.close_session(conn);
        if conn.has_written {
            let message = format!(
                "{}: the write may still commit later, so reconnect and check: {}",
                EXEC_FAILED.message,
                self.raft.why_not_storing().unwrap_or(MAJORITY_FULL)
            );
            self.finish_failed(conn, EXEC_FAILED.code, &message);
        } else {
            self.finish_failed(conn, FULL.code, &self.raft.no_space_message());
        }
    }
}
