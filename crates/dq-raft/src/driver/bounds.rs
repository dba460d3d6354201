//! Limits on the driver's memory use.
//!
//! | what | limit |
//! |---|---|
//! | log payloads | [`Options::log_bytes_max`](super::Options), or whatever is not yet durable and applied |
//! | received entries that are not durable | [`Bounds::unstored_bytes_max`], or a single message |
//! | messages waiting for the disk | [`HELD_MAX`]; the oldest are dropped |
//! | unacknowledged heartbeat sequence numbers | [`HEARTBEAT_SEQS_MAX`]; the oldest are forgotten |
//! | known non-members | [`NON_MEMBERS_MAX`](super::receive::NON_MEMBERS_MAX) |
//!
//! The caller limits a leader's own proposals. Dropping a message is like losing it on the network: Raft retransmits it
//! if it matters.

use super::Driver;
use crate::message::AppendEntries;

/// The maximum number of messages waiting for the disk. A hung disk must not accumulate one response per heartbeat.
pub(super) const HELD_MAX: usize = 1024;

/// The maximum number of heartbeat sequence numbers to remember.
pub(super) const HEARTBEAT_SEQS_MAX: usize = 1 << 16;

/// The memory charged per entry on top of its payload, so that many tiny entries still count.
const ENTRY_COST: u64 = 64;

/// Memory limits that the operator can set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The limit on received entries that are not yet durable, in bytes. Further ones are dropped, since the leader
    /// keeps sending while one follower's disk hangs. A single larger message is accepted.
    pub unstored_bytes_max: u64,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            unstored_bytes_max: 64 << 20,
        }
    }
}

/// The current use of a limited resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The name of the resource.
    pub what: &'static str,
    /// The amount in use.
    pub held: u64,
    /// The limit.
    pub bound: u64,
}

impl Driver {
    /// Sets the memory limits. Call it before [`Driver::start`].
    pub fn with_bounds(mut self, bounds: Bounds) -> Driver {
        self.bounds = bounds;
        self
    }

    /// Returns the current memory use and its limits. The cost is linear in the number of in-flight disk writes.
    pub fn usage(&self) -> [Usage; 7] {
        let store = self.raw.store();
        let largest = self.pending.iter().map(|p| p.received_bytes).max();
        let non_members = super::receive::NON_MEMBERS_MAX + self.configuration().servers.len();
        [
            Usage {
                what: "bytes of the log",
                held: store.payload_bytes(),
                bound: store
                    .bytes_between(self.evictable() + 1, store.last())
                    .max(self.options.log_bytes_max),
            },
            Usage {
                what: "bytes of entries that are not durable",
                held: self.unstored_bytes(),
                bound: largest.unwrap_or(0).max(self.bounds.unstored_bytes_max),
            },
            Usage {
                what: "messages that wait for the disk",
                held: self.held() as u64,
                bound: HELD_MAX as u64,
            },
            Usage {
                what: "heartbeats awaiting acknowledgement",
                held: self.read_index.heartbeats.remembered() as u64,
                bound: HEARTBEAT_SEQS_MAX as u64,
            },
            Usage {
                what: "peers remembered",
                held: self.addresses.len().max(self.contacts.len()) as u64,
                // Former members count as non-members.
                bound: 2 * non_members as u64,
            },
            Usage {
                what: "reads of the log",
                held: self.reads.len() as u64,
                bound: self.reads_max as u64,
            },
            Usage {
                what: "entries given to raft-rs and not taken",
                held: store.staged() as u64,
                bound: 0,
            },
        ]
    }

    /// Returns the size of the received entries that are not yet durable.
    pub fn unstored_bytes(&self) -> u64 {
        self.pending.iter().map(|p| p.received_bytes).sum()
    }

    fn held(&self) -> usize {
        self.pending.iter().map(|pending| pending.held.len()).sum()
    }

    /// Returns whether this message's entries would exceed the limit on unstored bytes.
    pub(super) fn exceeds_unstored_limit(&self, append: &AppendEntries) -> bool {
        let unstored = self.unstored_bytes();
        let sizes = append.entries.iter().map(|e| cost(e.payload.len()));
        unstored > 0
            && !append.entries.is_empty()
            && unstored.saturating_add(sizes.sum()) > self.bounds.unstored_bytes_max
    }

    /// Drops the oldest messages waiting for the disk if there are too many.
    pub(super) fn limit_held(&mut self) {
        let mut excess = self.held().saturating_sub(HELD_MAX);
        for pending in &mut self.pending {
            let lost = excess.min(pending.held.len());
            pending.held.drain(..lost);
            excess -= lost;
        }
    }
}

/// Returns the memory charged for an entry while it waits for the disk.
pub(super) fn cost(payload: usize) -> u64 {
    payload as u64 + ENTRY_COST
}
