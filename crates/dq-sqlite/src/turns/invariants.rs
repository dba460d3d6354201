//! What holds between any two calls of the state machine. It is checked in builds with debug assertions.

use std::collections::BTreeSet;

use super::{TURN_PAGES, Turn, Turns};
use crate::ahead::id_of;

impl<S> Turns<S> {
    pub(crate) fn assert_invariants(&self) {
        assert!(self.queue.iter().is_sorted_by_key(|it| it.arrival));
        let mut placed = BTreeSet::from_iter(self.outcomes.keys().copied());
        for turn in &self.turns {
            turn.assert_invariants();
            assert!(
                turn.held_reads.is_empty() || turn.is_ahead(&self.queue),
                "a read waits for nothing"
            );
            let gathered = turn.gathering.iter().flat_map(|group| &group.members);
            for id in gathered
                .chain(&turn.in_flight)
                .map(|it| it.id)
                .chain(turn.holder)
            {
                assert!(placed.insert(id), "a writer is in two places");
            }
        }
        for waiter in &self.queue {
            match self.turns.iter().find(|it| it.holder == Some(waiter.id)) {
                Some(turn) => {
                    assert!(waiter.request.is_none(), "a request would be left behind");
                    assert!(
                        waiter.arrival <= turn.confirmed || turn.gathering.is_some(),
                        "nothing confirms the holder's version"
                    );
                }
                None => assert!(placed.insert(waiter.id), "a waiter is in two places"),
            }
        }
    }
}

impl<S> Turn<S> {
    fn assert_invariants(&self) {
        assert_eq!(self.session.is_some(), self.in_flight.is_empty());
        assert!(self.gathered_pages() < 2 * TURN_PAGES);
        if self.holder.is_some() {
            assert!(!self.is_paused);
            assert!(
                self.holder_joins || !self.has_pending(),
                "a writer without group commit sees pending commits"
            );
        } else {
            assert!(
                self.has_pending() && !self.is_ending,
                "nobody will end the turn"
            );
        }
        let mut latest = self.in_flight.last().map(|it| it.version);
        if let Some(group) = &self.gathering {
            assert!(latest.is_none_or(|it| it == group.base));
            latest = group.members.last().map(|it| it.version);
        }
        assert!(latest.is_none_or(|it| it == id_of(&self.head)));
    }
}
