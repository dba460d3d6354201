//! A fault in which a non-member requests votes, with terms up to almost `u64::MAX`.

use dq_raft::RequestVote;

use super::streams::legacy_greeting;
use super::*;

/// The non-member's ID, which no node has.
const ID: u64 = 1 << 40;

impl World {
    /// Sends a node one vote request. Returns false if no dq process is running there.
    pub(crate) fn ask_as_non_member(&mut self, node: usize) -> bool {
        let Some(process) = &self.nodes[node].process else {
            return false;
        };
        let near = process.machine.driver().term();
        let local_node = Identity {
            id: ID,
            address: "non-member".to_owned(),
        };
        let term = *self.rng.pick(&[near + 1, near + 2, 1 << 62, u64::MAX - 1]);
        let pre_vote = self.rng.chance(200);
        let request = Message::RequestVote(RequestVote {
            term,
            candidate: ID,
            last_index: 1 << 40,
            last_term: term,
            disrupt_leader: self.rng.chance(800),
            pre_vote,
        });
        // With a live leader the request changes no term.
        if !self.plan.spares_majority {
            self.checks[0].is_in_term(term - u64::from(pre_vote));
        }
        let Some(chunks) = codec::encode(&request, 0) else {
            return false;
        };
        let link = self.open_link(End::Gone, node, node);
        self.send(link, 0, Item::Bytes(legacy_greeting(&local_node)));
        self.send(link, 0, Item::Bytes(joined(&chunks)));
        self.hang_up(link, 0);
        true
    }
}
