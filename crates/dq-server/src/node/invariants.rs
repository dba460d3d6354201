//! What holds between two steps of a node. Builds with debug assertions check it after each one.

use bytes::Bytes;

use super::Replica;
use super::leader::Leader;
use super::leader::head::Head;
use super::raft::Due;
use super::request::State;
use super::sessions::connection::Conn;

/// How many connections and databases are checked, so that a test with thousands of them does not take quadratic time.
const CHECKED_MAX: usize = 16;

impl Replica {
    /// Panics if the node's parts contradict each other.
    pub(super) fn check_invariants(&self) {
        assert!(
            self.sessions.none_checked_out(),
            "every connection is back in the table"
        );
        assert_eq!(
            self.raft.due,
            Due::Nothing,
            "no work is left to the top level"
        );
        assert!(
            self.databases.applied <= self.raft.driver.commit_index(),
            "only committed entries are applied"
        );
        for conn in self.sessions.iter().take(CHECKED_MAX) {
            self.check_connection(conn);
        }
        let Some(leader) = &self.leadership.leader else {
            return;
        };
        if leader.serving {
            assert!(
                self.databases.applied >= leader.first_index,
                "a leader serves only after applying its first entry"
            );
        } else {
            assert!(leader.heads.is_empty(), "only a serving leader has heads");
        }
        assert!(
            leader.has_uncommitted() || leader.pipeline.bytes() == 0,
            "applied writes cause no backpressure"
        );
        for (name, head) in leader.heads.iter().take(CHECKED_MAX) {
            let database = self.databases.by_name.get(name);
            let committed = &database.expect("a head has a database").committed;
            assert!(
                head.version.number() >= committed.number(),
                "a head is not behind the committed version"
            );
            assert!(
                !head.is_ahead() || leader.has_uncommitted(),
                "an executed write is in the pipeline"
            );
            self.check_write_lock(leader, name, head);
        }
    }

    fn check_connection(&self, conn: &Conn) {
        let state = conn.state();
        assert!(
            !matches!(state, Some(State::Ready(..))),
            "a request that is ready has been dispatched"
        );
        let Some(session) = &conn.session else {
            return;
        };
        assert!(
            self.databases.by_name.contains_key(&session.database),
            "a session's database exists"
        );
        assert!(
            session.handle.is_some()
                || session.pages.is_some()
                || matches!(state, Some(State::Running)),
            "only a running request takes the SQLite connection"
        );
        session.transaction.check_invariants();
        assert!(
            !session.transaction.is_writing() || !session.read_only,
            "a read-only session does not write"
        );
        if !session.read_only {
            let leader = self.leadership.serving();
            let head = leader.and_then(|leader| leader.heads.get(&session.database));
            let lock = &head.expect("a session that may write has a head").lock;
            assert!(
                !matches!(state, Some(State::AwaitingLock(_)))
                    || lock.waiting() > 0
                    || lock.is_held_by(conn.id),
                "a request that waits for the write lock is queued"
            );
        }
    }

    fn check_write_lock(&self, leader: &Leader, name: &Bytes, head: &Head) {
        let (holder, waiter) = (head.lock.holder(), head.lock.first_waiter());
        for id in holder.into_iter().chain(waiter) {
            let session = self.sessions.get(id).and_then(|conn| conn.session.as_ref());
            assert!(
                session.is_some_and(|session| session.database == *name && !session.read_only),
                "a writer has its database open for writing"
            );
        }
        if waiter.is_some() {
            assert_ne!(holder, waiter, "the holder does not wait for itself");
            assert!(
                leader.contended.contains(name),
                "the timeouts of waiters run"
            );
            assert!(
                holder.is_some()
                    || head.lock.reserved_until.is_some()
                    || leader.backpressured.contains(name),
                "writers wait only for a holder, a reservation or capacity"
            );
        }
    }
}
