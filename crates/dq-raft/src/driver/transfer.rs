//! Leadership transfer. The leader recalls the read leases that it has granted, releases its own leases, and then tells the target to
//! campaign.

use super::availability::Unavailable;
use super::{ChangeError, Driver, Effect};
use crate::membership::{is_voter, voters};
use crate::translate::PeerState;

/// The leadership transfer in progress.
#[derive(Clone, Copy)]
pub(super) enum Transfer {
    /// Members still hold read leases.
    Recalling { target: u64 },
    /// The followers are being told that their leases are released.
    Releasing {
        target: u64,
        /// The last sequence number before the release.
        seq: u32,
        /// When to proceed without waiting for acknowledgements, in ms.
        deadline: u64,
    },
    /// raft-rs is performing the transfer.
    Asked,
}

impl Driver {
    /// Transfers leadership to a voter. An `id` of 0 picks the first of [`Driver::successors`]. Nothing can be proposed
    /// until [`Effect::TransferDone`].
    ///
    /// # Errors
    /// See [`ChangeError`]. Later failures are reported by [`Effect::TransferDone`].
    pub fn transfer(&mut self, now_ms: u64, id: u64) -> Result<(), ChangeError> {
        self.advance_to(now_ms);
        let target = self.transfer_target(id)?;
        self.transfer = Some(Transfer::Recalling { target });
        self.recall_leases();
        self.drain();
        Ok(())
    }

    /// Returns the voter that [`Driver::transfer`] would pick for this `id` right now.
    ///
    /// # Errors
    /// The same as [`Driver::transfer`].
    pub fn transfer_target(&self, id: u64) -> Result<u64, ChangeError> {
        if self.leadership.is_none() || self.transferring() {
            return Err(ChangeError::NotLeader);
        }
        if id != 0 {
            let is_other_voter = id != self.options.id && is_voter(self.configuration(), id);
            return match is_other_voter {
                true if self.is_capped(id) => Err(ChangeError::Capped),
                true => Ok(id),
                false => Err(ChangeError::BadId),
            };
        }
        let best = self.successors().first().copied();
        best.ok_or(ChangeError::NotFound)
    }

    /// Returns the other voters that are not capped, starting with the best one to lead next. Those that can store entries and vote come first, then
    /// those that run dq, then the one heard from most recently, and then the most up to date.
    pub fn successors(&self) -> Vec<u64> {
        // A dq node that has just gone away, or is receiving a snapshot, would only make the transfer fail.
        let is_ready_dq = |peer: &PeerState| {
            peer.runs_dq == Some(true) && !peer.is_new && peer.snapshot.is_none()
        };
        let mut others =
            Vec::from_iter(voters(self.configuration()).filter(|id| *id != self.options.id));
        others.retain(|id| !self.is_capped(*id));
        others.sort_by_key(|id| {
            (
                self.can_store(*id) && self.unavailable(*id) != Some(Unavailable::NoVote),
                self.peers.get(id).is_some_and(is_ready_dq),
                self.contacts.get(id),
                self.matched(*id),
            )
        });
        others.reverse();
        others
    }

    /// Advances a transfer. The target is told to campaign once a quorum knows that its leases are released, or when
    /// that times out, which at worst costs the target a lost election. Also reports a transfer that raft-rs has
    /// abandoned.
    pub(super) fn step_transfer(&mut self) {
        match self.transfer {
            Some(Transfer::Recalling { .. }) if self.read_leases_end() > 0 => {}
            Some(Transfer::Recalling { target }) => {
                let deadline = self.clock.now() + self.options.heartbeat_ms;
                // If there is no follower to tell, proceed immediately.
                let (seq, deadline) = self.release().map_or((0, 0), |seq| (seq, deadline));
                self.transfer = Some(Transfer::Releasing {
                    target,
                    seq,
                    deadline,
                });
                self.step_transfer();
            }
            Some(Transfer::Releasing {
                target,
                seq,
                deadline,
            }) => {
                if deadline <= self.clock.now() || self.has_majority_acknowledged(seq) {
                    self.transfer = Some(Transfer::Asked);
                    self.call(|raw| raw.transfer_leader(target));
                    // raft-rs abandons the transfer immediately if it does not accept the target.
                    self.step_transfer();
                }
            }
            Some(Transfer::Asked) if self.raw.raft.lead_transferee.is_none() => {
                self.transfer = None;
                let result = Err(ChangeError::TransferFailed);
                self.effects.push(Effect::TransferDone { result });
                self.transfer_failed();
            }
            Some(Transfer::Asked) | None => {}
        }
    }

    /// Aborts a transfer whose target has closed its connection, typically because it is being shut down at the same
    /// time.
    pub(super) fn transfer_target_lost(&mut self, id: u64) {
        match self.transfer {
            Some(Transfer::Recalling { target } | Transfer::Releasing { target, .. })
                if target == id =>
            {
                self.transfer = Some(Transfer::Asked);
            }
            Some(Transfer::Asked) if self.raw.raft.lead_transferee == Some(id) => {
                self.raw.raft.abort_leader_transfer();
            }
            _ => {}
        }
    }

    /// Returns the latest time at which the transfer target is told to campaign, in ms.
    pub(super) fn transfer_deadline(&self) -> u64 {
        match self.transfer {
            Some(Transfer::Releasing { deadline, .. }) => deadline,
            _ => u64::MAX,
        }
    }
}
