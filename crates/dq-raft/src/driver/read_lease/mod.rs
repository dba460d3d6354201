//! Read leases for followers. A *holder* reads its own data without asking anybody, because the leader commits no entry until
//! each holder has received it, or its lease has ended.
//!
//! ```text
//!  holder    |-- result: wants a lease --->|  leader
//!            |<-- grant of nothing --------|  an offer
//!            |-- receipt, sent at h ------>|  arrives at a
//!            |<-- grant until h + d - M ---|  commits wait for this holder until a + d
//!            |<-- entry 8 -----------------|
//!            |-- receipt for 8 ----------->|  at once, without a sync
//! ```
//!
//! A lease lies within the [promises](super::lease) of a quorum not to vote, and the leader gives one too. So no other leader is
//! elected while it runs, and that leader need not know about it: it may run C dqlite, or have another read mode.
//!
//! Only the holder's clock is at risk. If it misses more than the margin M, the holder reads on after the leader has stopped
//! waiting for it. [`clocks`] finds that out afterwards.
//!
//! Invariants:
//! - While a lease runs, the leader's commit index is at most the last index that the holder has received, or the index in the
//!   grant. So responses, other followers, watches and snapshots need no rule of their own.
//! - A lease belongs to one process. What an earlier one had received may be lost.
//! - A lease ends when its holder receives a configuration. The quorum behind it overlaps every quorum of that configuration, but
//!   not of the next, which cannot be proposed before the holder has sent its receipt.
//! - Only its holder or the time ends a lease on the leader. A closed stream or a refused connection may be a firewall.
//! - The leader releases no promise before all leases have ended.
//! - These messages go only to a peer that has shown, on the current connection, that it knows them.

mod clocks;
mod granting;
mod holding;
mod lateness;

use dq_wire::raft_rpc::{Moment, ReadLease};

use super::Driver;
use super::read_index::ReadMode;
use crate::message::Message;

/// The longest lease, and so the longest time for which a dead holder pauses writes.
pub(super) const LEASE_MS_MAX: u64 = 500;

/// The state of read leases.
#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    /// Whether this node holds and grants them in [`ReadMode::Lease`].
    is_enabled: bool,
    /// Identifies this process. It is 0 until the start.
    pub(super) run: u64,
    granting: granting::Granting,
    holding: holding::Holding,
    clocks: clocks::Clocks,
    /// The time for which commits have waited for holders, in ms.
    held_ms: u64,
}

impl Driver {
    /// Lets this node hold read leases as a follower, and grant them as the leader, if its mode is [`ReadMode::Lease`].
    pub fn with_read_leases(mut self) -> Driver {
        self.read_leases.is_enabled = true;
        self
    }

    /// Makes this node hold and grant no further read lease, because it is about to stop. Writers then need not wait for it.
    pub fn give_up_read_leases(&mut self) {
        self.read_leases.is_enabled = false;
        if !self.failed {
            self.withdraw_requests();
            self.send_receipt();
            self.recall_leases();
        }
    }

    /// Returns the total time for which commits have waited for holders, in ms.
    pub fn commits_held_ms(&self) -> u64 {
        self.read_leases.held_ms
    }

    /// Returns whether this node holds and grants read leases.
    pub fn uses_read_leases(&self) -> bool {
        self.read_leases.is_enabled && self.lease.options.mode == ReadMode::Lease
    }

    /// Handles a grant or a receipt. It never changes the term, since only a leader's appends lead to it.
    pub(super) fn read_lease_received(&mut self, from: u64, message: &ReadLease) {
        self.check_clock(from, message);
        if message.term != self.term() {
            return;
        }
        if self.leadership.is_some() {
            self.receipt_received(from, message);
        } else if from == self.leader_id() {
            self.grant_received(message);
        }
    }

    /// Notes that the next stream to a peer may reach a process that does not know these messages.
    pub(super) fn forget_read_lease_peer(&mut self, id: u64) {
        self.read_leases.granting.forget(id);
        self.read_leases.holding.forget(id);
    }

    fn send_read_lease(&mut self, to: u64, echo: Moment, index: u64, time: u64) {
        let message = ReadLease {
            term: self.term(),
            sent: Moment {
                run: self.read_leases.run,
                ms: self.clock.now(),
            },
            echo,
            index,
            time,
        };
        self.send_when_durable(to, Message::ReadLease(message));
    }
}
