//! Recognises a write that go-dqlite sends again because its leader has crashed before it responded.
//!
//! The log has a hash of each write that go-dqlite has sent outside a transaction. Followers keep the hashes of those that may
//! not have been answered, and the next leader refuses the first request that matches each of them. It cannot return the stored
//! result instead, since the request may be a new one with the same text. For the same reason it suspects as few as it can.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_raft::EntryKind;
use dq_wire::DecodeError;
use dq_wire::command::{encode_script_end, ended_script};
use dq_wire::receipts::{WriteHash, WriteHashes};

use crate::node::Replica;

/// A leader that is still heard this long after a follower has applied an entry has answered its writes.
const ANSWERED_MS: u64 = 1_000;

/// For how long a new leader expects the repeated writes.
const EXPECTED_MS: u64 = 30_000;

/// The writes in other leaders' entries that may not have been answered.
#[derive(Debug, Default)]
pub(crate) struct Unanswered {
    /// The term of the last applied entry.
    term: u64,
    /// The writes of that term by their connection, which sends the next one only after a response.
    current: BTreeMap<u64, Write>,
    /// Those of the term before it.
    previous: BTreeMap<u64, Write>,
    /// Writes that were in the log at the start count only after this index.
    pub(crate) ignored_until: u64,
}

#[derive(Debug)]
struct Write {
    hash: u64,
    index: u64,
    applied_at: u64,
    /// Its request has more statements, and is unanswered until an entry says otherwise.
    goes_on: bool,
}

impl Unanswered {
    /// Records the term of an entry that is being applied.
    pub(crate) fn see_term(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.previous = std::mem::take(&mut self.current);
        }
    }

    /// Records the writes in the trailer of an entry.
    pub(crate) fn record(&mut self, now: u64, index: u64, trailer: Result<&[u8], DecodeError>) {
        // Without them, the writes are repeated as on C dqlite.
        let Ok(Some(hashes)) = trailer.and_then(WriteHashes::decode) else {
            return;
        };
        if index <= self.ignored_until {
            return;
        }
        self.current
            .retain(|_, write| write.goes_on || write.index > hashes.answered);
        for WriteHash {
            connection,
            hash,
            goes_on,
        } in hashes.writes
        {
            let write = Write {
                hash,
                index,
                applied_at: now,
                goes_on,
            };
            self.current.insert(connection, write);
        }
    }

    /// Records the end of a script in the payload of a barrier, if it has one.
    pub(crate) fn record_barrier(&mut self, payload: &[u8]) {
        if let Some(connection) = ended_script(payload) {
            self.current.remove(&connection);
        }
    }

    /// Records when the leader was last heard.
    pub(crate) fn leader_heard(&mut self, at: impl FnOnce() -> Option<u64>) {
        if !self.current.is_empty()
            && let Some(at) = at()
        {
            (self.current).retain(|_, write| write.goes_on || write.applied_at + ANSWERED_MS > at);
        }
    }

    /// Returns the hashes for a leader that has just applied its first entry.
    pub(crate) fn take_previous(&mut self) -> Vec<u64> {
        let writes = std::mem::take(&mut self.previous);
        writes.into_values().map(|write| write.hash).collect()
    }
}

impl Replica {
    /// Records that the responses to the writes in the log were all sent, or that their clients have gone.
    pub(crate) fn expect_no_repeats_from_log(&mut self) {
        self.databases.unanswered.ignored_until = self.raft.log_end_at_start.1;
    }

    /// Tells the followers of the scripts that have ended without a last commit. Otherwise a later leader would refuse them.
    pub(crate) fn report_ended_scripts(&mut self) {
        let leader = self.leadership.leader.as_mut();
        let Some(leader) = leader.filter(|it| !it.scripts.is_empty()) else {
            return;
        };
        let mut barriers = Vec::new();
        leader.scripts.retain(|id, hash| {
            let busy = self.sessions.get(*id).filter(|conn| conn.request.is_some());
            let is_running = busy.and_then(|conn| conn.go.as_ref()?.hash) == Some(*hash);
            if !is_running {
                let payload = Bytes::copy_from_slice(&encode_script_end(*id));
                barriers.push((EntryKind::Barrier, payload.into()));
            }
            is_running
        });
        // It fails only if the node stops leading.
        if !barriers.is_empty() && self.raft.driver.propose(self.now, barriers).is_ok() {
            self.drive();
        }
    }

    /// Returns whether a request may be a write that the former leader has stored. Each of those matches only one request.
    pub(super) fn may_be_repeated(&mut self, hash: u64) -> bool {
        let Some(leader) = &mut self.leadership.leader else {
            return false;
        };
        if self.now >= leader.serving_since + EXPECTED_MS {
            leader.unanswered.clear();
        }
        let found = leader.unanswered.iter().position(|other| *other == hash);
        found.map(|at| leader.unanswered.swap_remove(at)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use dq_wire::receipts::ReceiptsEncoder;

    use super::*;

    /// The hash of a request that goes on.
    const SCRIPT: u64 = 99;

    /// Applies an entry of term 1, whose leader had answered all up to `answered`.
    fn apply(to: &mut Unanswered, now: u64, index: u64, answered: u64, writes: &[(u64, u64)]) {
        let mut trailer = ReceiptsEncoder::default();
        for &(connection, hash) in writes {
            let goes_on = hash == SCRIPT;
            trailer.push_hash(
                answered,
                WriteHash {
                    connection,
                    hash,
                    goes_on,
                },
            );
        }
        to.see_term(1);
        to.record(now, index, Ok(&trailer.finish()));
    }

    fn elect(mut unanswered: Unanswered) -> Vec<u64> {
        unanswered.see_term(unanswered.term + 1);
        unanswered.take_previous()
    }

    fn under_load() -> Unanswered {
        let mut unanswered = Unanswered::default();
        apply(&mut unanswered, 0, 1, 0, &[(1, 10)]);
        apply(&mut unanswered, 0, 2, 0, &[(2, 20), (3, 30)]);
        apply(&mut unanswered, 5, 3, 1, &[(2, 21), (4, 21)]);
        unanswered
    }

    #[test]
    fn only_the_last_unanswered_write_of_a_connection_is_expected() {
        assert_eq!(elect(under_load()), [21, 30, 21]);
    }

    #[test]
    fn leader_that_lives_on_has_answered() {
        let mut unanswered = under_load();
        unanswered.leader_heard(|| Some(ANSWERED_MS));
        assert_eq!(elect(unanswered), [21, 21]);
    }

    #[test]
    fn script_is_expected_until_its_last_commit_or_its_end() {
        let mut unanswered = Unanswered::default();
        apply(&mut unanswered, 0, 1, 0, &[(1, SCRIPT)]);
        apply(&mut unanswered, 1, 2, 1, &[(2, SCRIPT), (3, SCRIPT)]);
        apply(&mut unanswered, 2, 3, 2, &[(3, 30)]);
        unanswered.record_barrier(&encode_script_end(1));
        unanswered.leader_heard(|| Some(2 * ANSWERED_MS));
        assert_eq!(elect(unanswered), [SCRIPT]);
    }

    #[test]
    fn writes_of_earlier_leaders_are_not_expected() {
        let mut unanswered = under_load();
        unanswered.see_term(2);
        assert!(elect(unanswered).is_empty());
    }
}
