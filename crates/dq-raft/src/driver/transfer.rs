//! Transfers of leadership: the leader releases its leases, and then asks the target to stand.

use super::{ChangeError, Driver, Effect};
use crate::membership::{is_voter, voters};

/// The transfer of leadership that is under way.
#[derive(Clone, Copy)]
pub(super) enum Transfer {
    /// The followers are told that their leases are released.
    Releasing {
        target: u64,
        /// The last sequence number before the release.
        seq: u32,
        /// The transfer goes on without acknowledgements from here on, ms.
        deadline: u64,
    },
    /// raft-rs carries out the transfer.
    Asked,
}

impl Driver {
    /// Transfers leadership to a voter; 0 chooses the most up to date one. Nothing can be proposed until
    /// [`Effect::TransferDone`].
    ///
    /// # Errors
    /// At once as described in [`ChangeError`]; later by [`Effect::TransferDone`].
    pub fn transfer(&mut self, now_ms: u64, id: u64) -> Result<(), ChangeError> {
        self.advance_to(now_ms);
        let target = self.transfer_target(id)?;
        let deadline = self.clock.now() + self.options.heartbeat_ms;
        // Without a follower to tell, the deadline is now.
        let (seq, deadline) = self.release().map_or((0, 0), |seq| (seq, deadline));
        self.transfer = Some(Transfer::Releasing {
            target,
            seq,
            deadline,
        });
        self.drain();
        Ok(())
    }

    /// Returns the voter that [`Driver::transfer`] would make the leader now; 0 stands for the best one.
    ///
    /// # Errors
    /// Those of the transfer itself.
    pub fn transfer_target(&self, id: u64) -> Result<u64, ChangeError> {
        if self.leadership.is_none() || self.transferring() {
            return Err(ChangeError::NotLeader);
        }
        if id != 0 {
            let is_other_voter = id != self.options.id && is_voter(self.configuration(), id);
            return is_other_voter.then_some(id).ok_or(ChangeError::BadId);
        }
        voters(self.configuration())
            .filter(|id| *id != self.options.id)
            .max_by_key(|id| (self.contacts.get(id), self.matched(*id)))
            .ok_or(ChangeError::NotFound)
    }

    /// Continues a transfer. The target is asked to stand once a majority knows that its leases are released, or when
    /// the time for that is over, which costs the target at most a refused election. A transfer that raft-rs has given
    /// up ends here.
    pub(super) fn step_transfer(&mut self) {
        match self.transfer {
            Some(Transfer::Releasing {
                target,
                seq,
                deadline,
            }) => {
                if deadline <= self.clock.now() || self.has_majority_acknowledged(seq) {
                    self.transfer = Some(Transfer::Asked);
                    self.call(|raw| raw.transfer_leader(target));
                    // raft-rs has given up at once if it does not accept the target.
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

    /// Ends a transfer whose target has closed its connection: it has been told to stop at the same time.
    pub(super) fn transfer_target_lost(&mut self, id: u64) {
        match self.transfer {
            Some(Transfer::Releasing { target, .. }) if target == id => {
                self.transfer = Some(Transfer::Asked);
            }
            Some(Transfer::Asked) if self.raw.raft.lead_transferee == Some(id) => {
                self.raw.raft.abort_leader_transfer();
            }
            _ => {}
        }
    }

    /// Returns the latest time at which the target of a transfer is asked, ms.
    pub(super) fn transfer_deadline(&self) -> u64 {
        match self.transfer {
            Some(Transfer::Releasing { deadline, .. }) => deadline,
            _ => u64::MAX,
        }
    }
}
