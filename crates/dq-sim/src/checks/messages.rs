//! Checks each outgoing Raft message against the sender's durable state.
//!
//! A message may be sent only if what it claims would survive an immediate power cut: its term, a vote, or acknowledged
//! entries. An append's commit index must not exceed its last entry. An append to C dqlite, which acknowledges entries
//! that the leader has not verified, must reach the first entry of the leader's term.
//!
//! Claims are remembered across restarts, and checked against the disk at each start.

use dq_raft::{AppendEntriesResult, Driver, Message};

/// The state of a node's disk, as its log writer reported it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OnDisk {
    pub(crate) term: u64,
    /// The vote in that term, or 0 for none.
    pub(crate) vote: u64,
    /// The last entry or snapshot index that no pending write removes or replaces.
    pub(crate) certain: u64,
}

/// Everything that a node has claimed, across restarts.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    term: u64,
    /// Its last vote: the term and the candidate.
    vote: Option<(u64, u64)>,
    /// The last entry that it acknowledged, and that entry's term.
    stored: Option<(u64, u64)>,
    /// The last entry that it applied. Tracked separately because a leader sends no acknowledgements for its own
    /// entries.
    applied: u64,
    /// The last entry that it had applied before a rebuild.
    set_aside: u64,
}

/// Returns the term that a message claims as its sender's.
fn claimed_term(message: &Message) -> u64 {
    match message {
        Message::AppendEntries(m) => m.term,
        Message::AppendEntriesResult(m) => m.term,
        Message::ReadLease(m) => m.term,
        Message::RequestVote(m) if !m.pre_vote => m.term,
        Message::RequestVoteResult(m) if m.own_term || m.pre_vote != Some(true) => m.term,
        Message::InstallSnapshot { term, .. } | Message::TimeoutNow { term, .. } => *term,
        // Pre-votes are about future terms.
        Message::RequestVote(_) | Message::RequestVoteResult(_) => 0,
    }
}

impl Claims {
    /// Checks an outgoing message to node `to`, which may run C dqlite.
    pub(crate) fn sends(
        &mut self,
        (to, runs_c): (u64, bool),
        message: &Message,
        driver: &Driver,
        disk: OnDisk,
        stored_in: impl Fn(u64) -> u64,
    ) -> Result<(), String> {
        let term = claimed_term(message);
        if term > disk.term {
            return Err(format!(
                "claims term {term}, but its disk has term {}: {message:?}",
                disk.term
            ));
        }
        self.term = self.term.max(term);
        match message {
            Message::AppendEntries(m) => {
                let (end, first) = (m.end(), driver.term_start().unwrap_or(0));
                if driver.term() == m.term && end < first && runs_c {
                    return Err(format!(
                        "sends C dqlite an append that ends at {end}, before {first}, where its term begins"
                    ));
                }
                if m.leader_commit > end {
                    let commit = m.leader_commit;
                    return Err(format!(
                        "sends an append that ends at {end} and commits {commit}"
                    ));
                }
            }
            Message::AppendEntriesResult(AppendEntriesResult {
                term: answered,
                rejected: 0,
                last_index,
                ..
            }) => {
                let stored = if term == driver.term() {
                    disk.certain
                } else {
                    // A delayed response to a deposed leader. The entry may have been replaced since.
                    stored_in(term)
                };
                if *last_index > stored {
                    return Err(format!("acknowledges {last_index}, its disk has {stored}"));
                }
                // A response to an earlier leader may be sent after the next leader has replaced the entry.
                if let Some(term) = driver.term_at(*last_index)
                    && term <= *answered
                    && self.stored.is_none_or(|(index, _)| index <= *last_index)
                {
                    self.stored = Some((*last_index, term));
                }
            }
            Message::RequestVoteResult(m) if m.granted && m.pre_vote != Some(true) => {
                if disk.term == m.term && disk.vote != to {
                    return Err(format!(
                        "votes for {to} in term {term}, its disk says {}",
                        disk.vote
                    ));
                }
                if driver.last_index() < self.set_aside {
                    let index = self.set_aside;
                    return Err(format!(
                        "votes before it has entry {index} again, which it has set aside"
                    ));
                }
                self.vote = Some((m.term, to));
            }
            _ => {}
        }
        Ok(())
    }

    /// Updates the claims after a step. Entries truncated by a leader no longer need to be on disk.
    pub(crate) fn stepped(&mut self, driver: &Driver) {
        if self.lacks(driver).is_some() {
            self.stored = None;
        }
        self.applied = self.applied.max(driver.applied_index());
    }

    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the acknowledged entry that the node does not have, if there is one.
    fn lacks(&self, driver: &Driver) -> Option<u64> {
        let (index, term) = self.stored?;
        let other = driver.term_at(index).is_some_and(|found| found != term);
        (driver.last_index() < index || other).then_some(index)
    }

    /// Returns the last entry that it has acknowledged or applied.
    pub(crate) fn last(&self) -> u64 {
        self.stored.map_or(0, |(index, _)| index).max(self.applied)
    }

    /// Permits losing the entries from this index on, because every other node has them.
    pub(crate) fn excuse(&mut self, from: u64) {
        self.stored = self.stored.filter(|(index, _)| *index < from);
        self.applied = self.applied.min(from - 1);
    }

    /// Permits losing the whole log in a rebuild. The node must not vote until it has the entries again that it had applied.
    pub(crate) fn rebuilt(&mut self, keeps_vote: bool) {
        let (term, vote) = if keeps_vote {
            (self.term, self.vote)
        } else {
            (0, None)
        };
        let set_aside = self.set_aside.max(self.applied);
        *self = Claims {
            term,
            vote,
            set_aside,
            ..Claims::default()
        };
    }

    /// Checks the disk of a node that has started.
    pub(crate) fn started(&self, driver: &Driver, disk: OnDisk) -> Result<(), String> {
        if disk.term < self.term {
            return Err(format!(
                "restarted in term {}, but had claimed term {}",
                disk.term, self.term
            ));
        }
        if let Some((term, to)) = self.vote
            && disk.term == term
            && disk.vote != to
        {
            return Err(format!("has forgotten its vote for {to} in term {term}"));
        }
        if driver.last_index() < self.applied {
            let applied = self.applied;
            return Err(format!("applied entry {applied} but restarted without it"));
        }
        match self.lacks(driver) {
            Some(index) => Err(format!(
                "acknowledged entry {index} but restarted without it"
            )),
            None => Ok(()),
        }
    }
}
