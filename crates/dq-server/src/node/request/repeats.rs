//! Recognises a write that go-dqlite sends again because its leader has crashed before it responded.
//!
//! The log has a hash of each write that go-dqlite has sent outside a transaction. Followers keep the hashes of those that may
//! not have been answered, and the next leader refuses the first request that matches each of them. It cannot return the stored
//! result instead, since the request may be a new one with the same text. For the same reason it suspects as few as it can.

use std::collections::BTreeMap;

use dq_wire::DecodeError;
use dq_wire::receipts::{WriteHash, WriteHashes};

use crate::node::Replica;

/// A leader that is still heard this long after a follower has applied an entry has answered its writes.
const ANSWERED_MS: u64 = 1_000;

/// For how long a new leader expects the repeated writes.
const EXPECTED_MS: u64 = 30_000;

/// For how long a script is taken to be running after its last commit. Nothing tells the followers when it ends without another.
const SCRIPT_MS: u64 = 600_000;

/// For how many connections such a script is remembered.
const SCRIPTS_MAX: usize = 1_024;

/// The writes in other leaders' entries that may not have been answered.
#[derive(Debug, Default)]
pub(crate) struct Unanswered {
    /// The term of the last applied entry.
    term: u64,
    /// The writes of that term by their connection, which sends the next one only after a response.
    current: BTreeMap<u64, Write>,
    /// The same for requests that have gone on after their commit.
    scripts: BTreeMap<u64, Write>,
    /// Both of those for the term before it.
    previous: [BTreeMap<u64, Write>; 2],
    /// Writes that were in the log at the start count only after this index.
    pub(crate) ignored_until: u64,
}

#[derive(Debug)]
struct Write {
    hash: u64,
    index: u64,
    applied_at: u64,
}

impl Unanswered {
    /// Records the term of an entry that is being applied.
    pub(crate) fn see_term(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.previous = [&mut self.current, &mut self.scripts].map(std::mem::take);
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
            .retain(|_, write| write.index > hashes.answered);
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
            };
            let (to, other) = if goes_on {
                (&mut self.scripts, &mut self.current)
            } else {
                (&mut self.current, &mut self.scripts)
            };
            to.insert(connection, write);
            other.remove(&connection);
            if self.scripts.len() > SCRIPTS_MAX {
                self.scripts.pop_first();
            }
        }
    }

    /// Records when the leader was last heard.
    pub(crate) fn leader_heard(&mut self, at: impl FnOnce() -> Option<u64>) {
        if !self.current.is_empty()
            && let Some(at) = at()
        {
            (self.current).retain(|_, write| write.applied_at + ANSWERED_MS > at);
        }
    }

    /// Returns the hashes for a leader that has just applied its first entry.
    pub(crate) fn take_previous(&mut self, now: u64) -> Vec<u64> {
        let [writes, mut scripts] = std::mem::take(&mut self.previous);
        scripts.retain(|_, write| write.applied_at + SCRIPT_MS > now);
        let all = writes.into_values().chain(scripts.into_values());
        all.map(|write| write.hash).collect()
    }
}

impl Replica {
    /// Records that the responses to the writes in the log were all sent, or that their clients have gone.
    pub(crate) fn expect_no_repeats_from_log(&mut self) {
        self.databases.unanswered.ignored_until = self.raft.log_end_at_start.1;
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
        unanswered.take_previous(SCRIPT_MS)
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
    fn script_is_expected_until_its_next_commit_or_for_long() {
        let mut unanswered = Unanswered::default();
        apply(&mut unanswered, 0, 1, 0, &[(1, SCRIPT)]);
        apply(&mut unanswered, 1, 2, 1, &[(2, SCRIPT), (3, SCRIPT)]);
        apply(&mut unanswered, 2, 3, 2, &[(3, 30)]);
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
