//! What holds whenever raft-rs has been drained. Builds with debug assertions check it each time.

use raft::StateRole;

use super::Driver;

impl Driver {
    /// Panics if the driver's state contradicts that of raft-rs.
    pub(super) fn check_invariants(&self) {
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let last = log.last_index();
        assert_eq!(
            self.hard_state,
            (raft.term, raft.vote),
            "the term and vote have been submitted to the disk"
        );
        assert_eq!(self.raw.store().last(), last, "the cache has every entry");
        assert!(
            log.applied <= log.committed,
            "only committed entries are applied"
        );
        assert!(log.committed <= last, "committed entries are in the log");
        assert!(
            self.membership.effective().1 <= last,
            "the configuration's entry is in the log"
        );
        assert!(
            !self.pending.is_empty() || log.persisted == last,
            "an entry is durable or being written"
        );
        assert_eq!(
            self.leadership.map(|leadership| leadership.term),
            (raft.state == StateRole::Leader).then_some(raft.term),
            "a leadership lasts as long as the role and the term"
        );
        match self.leadership {
            Some(leadership) => assert_eq!(
                log.last_term(),
                leadership.term,
                "a leader's log ends in its own term"
            ),
            None => {
                assert!(self.change.is_none(), "only a leader changes the members");
                assert!(self.transfer.is_none(), "only a leader hands over");
            }
        }
    }
}
