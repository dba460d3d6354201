//! When a leader writes page deltas, and when a node purges them from its log.

use crate::node::Replica;

/// A purge starts after this many election timeouts, so that a restarting member can still catch up from the log.
const PURGE_DELAY: u64 = 3;

impl Replica {
    fn wants_deltas(&self) -> bool {
        self.settings.page_deltas && self.leadership.leader.is_some()
    }

    /// Returns whether this node's next entries may carry deltas.
    pub(crate) fn writes_deltas(&self) -> bool {
        // If this node's pages have spilled, the followers' probably have too. Reading the old pages would then block their
        // event loops on the disk.
        self.wants_deltas()
            && !self.settings.spills_pages
            && self.raft.driver.not_known_to_read_deltas().is_none()
    }

    /// Explains why a leader that is configured to write deltas does not.
    pub(crate) fn why_no_deltas(&self) -> Option<String> {
        let reason = || match self.raft.driver.not_known_to_read_deltas() {
            Some((id, true)) => format!("node {id} cannot read them: upgrade it"),
            Some((id, false)) => {
                format!("node {id} has not responded to this leader: start it, or remove it")
            }
            None => {
                "the leader's pages have spilled to disk: give the nodes more memory".to_owned()
            }
        };
        (self.wants_deltas() && !self.writes_deltas()).then(reason)
    }

    /// Works towards a log without deltas if they are turned off. No timer is needed, because heartbeats wake the loop.
    pub(crate) fn purge_deltas_if_due(&mut self) {
        let (driver, snapshots) = (&mut self.raft.driver, &mut self.databases.snapshots);
        // A leader that has written deltas will write more, and each of them would cost a snapshot.
        let have_ended = driver
            .deltas_term()
            .is_some_and(|term| term != driver.term());
        if self.settings.page_deltas || !have_ended {
            return snapshots.cancel_purge();
        }
        if snapshots.poll_purge(self.now, PURGE_DELAY * driver.election_timeout_ms()) {
            driver.purge_deltas();
        }
    }
}
