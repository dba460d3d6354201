//! Frees the write lock of a client whose machine has died.
//!
//! An application that embeds a node writes from every member's machine. If one of them freezes inside a transaction, or
//! loses power behind a proxy, its connection stays open, and looks like that of a client that is taking its time. But
//! the leader also stops hearing the member there. Addresses cannot link the two, because go-dqlite passes every
//! connection through a local proxy. So time does: a client that has sent nothing since a member fell silent is taken
//! to have died with it. If that is wrong, a slow client has to repeat its transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use dq_raft::PeerProgress;

use crate::error::{ABORTED, Refusal};
use crate::node::request::State;
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Output, Replica};

/// A machine counts as lost after an election timeout of silence, but no sooner than this. The writers that wait for it
/// then get the lock before the default busy timeout.
const SILENCE_MS_MIN: u64 = 3_000;
const _: () = assert!(SILENCE_MS_MIN < super::write_lock::DEFAULT_BUSY_TIMEOUT_MS);

const TAKEN_FOR_LOST: Refusal = Refusal {
    code: ABORTED,
    message: "the transaction was rolled back: it blocked other writers, and its client had been silent since a \
              member's machine stopped responding",
};

/// The members that have fallen silent under this leader. Times are in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct LostMachines {
    /// When each of them was last heard. That is remembered even after it has become a spare.
    lost: BTreeMap<u64, u64>,
    /// When a stream from each member last ended.
    closed: BTreeMap<u64, u64>,
    checked_at: u64,
    /// Since when the checks have been regular. A leader that did not run has heard nobody.
    awake_since: u64,
}

impl LostMachines {
    /// Records the end of a member's stream. When a process exits, its machine closes its clients' connections too.
    pub(crate) fn stream_closed(&mut self, now: u64, id: u64) {
        self.closed.insert(id, now);
    }

    /// Returns the member that was lost most recently, and when it was last heard.
    fn check(
        &mut self,
        now: u64,
        led_since: u64,
        silence_ms: u64,
        peers: &[PeerProgress],
    ) -> Option<(u64, u64)> {
        if now > self.checked_at + silence_ms / 2 {
            self.awake_since = now;
        }
        self.checked_at = now;
        self.closed
            .retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        for peer in peers {
            let is_lost = |heard: &u64| {
                *heard >= led_since
                    && now >= self.awake_since.max(*heard) + silence_ms
                    && self
                        .closed
                        .get(&peer.id)
                        .is_none_or(|closed| closed < heard)
            };
            match peer.last_contact_ms.filter(is_lost) {
                Some(heard) => self.lost.insert(peer.id, heard),
                None => self.lost.remove(&peer.id),
            };
        }
        let lost = self.lost.iter().map(|(id, heard)| (*id, *heard));
        lost.max_by_key(|(_, heard)| *heard)
    }
}

/// Returns whether a lock holder seems to have died with a member that was last heard at `lost_at`.
fn is_lost_client(conn: &Conn, now: u64, lost_at: u64, silence_ms: u64) -> bool {
    // Page clients send keepalives instead.
    let runs_sql = conn.session.as_ref().is_some_and(|it| it.pages.is_none());
    let is_awaited = matches!(conn.state(), None | Some(State::Sending(_)));
    // The machine may have run until the next heartbeat was due, which takes at most a sixth of an election timeout.
    let is_silent = conn.heard_at <= lost_at + silence_ms / 4;
    // A client in the queue had nothing to say. It gets little time, since a whole pool of dead ones may be queued.
    let had_time = now >= conn.sent_at + silence_ms / 6;
    // A load over HTTP has a limit of a few seconds already.
    let is_exempt = conn.origin.is_in_process || conn.has_short_idle_timeout;
    runs_sql && !is_exempt && is_awaited && is_silent && had_time
}

impl Replica {
    /// Rolls back the transactions of lost machines that block other writers. Heartbeats are frequent enough that this
    /// needs no deadline.
    pub(crate) fn end_lost_transactions(&mut self) {
        let Some(leader) = &mut self.leadership.leader else {
            return;
        };
        let (now, driver) = (self.now, &self.raft.driver);
        let silence_ms = driver.election_timeout_ms().max(SILENCE_MS_MIN);
        let lost =
            leader
                .lost_machines
                .check(now, leader.serving_since, silence_ms, &driver.progress());
        // An idle timeout of 0 means never, and a short one comes first anyway.
        let applies = self.settings.idle_transaction_timeout_ms > silence_ms;
        let Some((member, lost_at)) = lost.filter(|_| applies) else {
            return;
        };
        let ended = leader.heads.iter().filter_map(|(name, head)| {
            head.lock.contended_since()?;
            let holder = self.sessions.get(head.lock.holder()?)?;
            is_lost_client(holder, now, lost_at, silence_ms).then(|| (holder.id, name.clone()))
        });
        for (id, name) in ended.collect::<Vec<(ConnId, Bytes)>>() {
            log::warn!(
                "node {}: rolled back the transaction of {}: it blocked other writers, and has been silent since {} \
                 stopped responding",
                self.settings.id,
                self.sessions.origin(id),
                self.raft.driver.configuration().name(member)
            );
            self.with(id, |node, conn| node.end_lost_transaction(conn, &name));
        }
    }

    fn end_lost_transaction(&mut self, conn: &mut Conn, name: &Bytes) {
        if conn.request.is_some() {
            // It is in the middle of a write's rows, and resetting that statement could commit it.
            return self.evict(conn);
        }
        self.abort_transaction(conn, Some(&TAKEN_FOR_LOST));
        self.release_write_lock(conn, name, false);
        // An empty response ends the probes, which would close the connection before a client that returns could learn why.
        self.out.push_back(Output::Send {
            conn: conn.id,
            chunks: vec![Bytes::new()],
            notify: false,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every 100 ms in this period, on a node that has led since 1000, and returns the last result.
    fn check(
        machines: &mut LostMachines,
        from: u64,
        to: u64,
        heard: Option<u64>,
    ) -> Option<(u64, u64)> {
        let peer = heard.map(|at| PeerProgress {
            id: 2,
            match_index: 1,
            next_index: 2,
            last_contact_ms: Some(at),
        });
        let times = (from..=to).step_by(100);
        times.fold(None, |_, now| {
            machines.check(now, 1000, 3000, peer.as_slice())
        })
    }

    #[test]
    fn member_stays_lost_as_a_spare_until_it_is_heard() {
        let machines = &mut LostMachines::default();
        assert_eq!(check(machines, 2000, 4900, Some(2000)), None);
        assert_eq!(check(machines, 5000, 5000, Some(2000)), Some((2, 2000)));
        assert_eq!(check(machines, 5100, 9000, None), Some((2, 2000)));
        assert_eq!(check(machines, 9100, 9100, Some(9100)), None);
    }

    #[test]
    fn former_leader_and_own_pause_do_not_count() {
        let machines = &mut LostMachines::default();
        assert_eq!(check(machines, 1000, 9000, Some(900)), None);
        assert_eq!(check(machines, 20_000, 22_900, Some(9000)), None);
        assert_eq!(check(machines, 23_000, 23_000, Some(9000)), Some((2, 9000)));
    }
}
