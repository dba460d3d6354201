//! Members that are capped at standby: a leader neither gives them a vote nor hands them its leadership.
//!
//! A member says so in each response, and nobody is promoted before it has responded. The leader copies that into the configuration,
//! where it outlasts the member's absence and the leadership. A capped member that has a vote anyway is a voter like any other,
//! because the majority may depend on it.

use std::collections::BTreeSet;

use dq_wire::Configuration;

use super::Driver;

impl Driver {
    /// Caps this node at standby.
    pub fn with_cap(mut self) -> Driver {
        self.is_capped = true;
        self
    }

    /// Returns whether a member is capped at standby.
    pub fn is_capped(&self, id: u64) -> bool {
        match self.peers.get(&id).filter(|_| self.leadership.is_some()) {
            _ if id == self.options.id => self.is_capped,
            Some(peer) if peer.runs_dq.is_some() => peer.features.capped,
            _ => self.configuration().capped.contains(&id),
        }
    }

    /// Returns the members that are capped at standby.
    pub fn capped(&self) -> BTreeSet<u64> {
        let ids = self.configuration().servers.iter().map(|it| it.id);
        ids.filter(|id| self.is_capped(*id)).collect()
    }

    /// Starts a change that records the caps, if they have changed and no other change is in progress. Returns whether it did.
    pub fn record_caps(&mut self, now_ms: u64) -> bool {
        let capped = self.capped();
        if capped == self.configuration().capped || self.change.is_some() {
            return false;
        }
        self.advance_to(now_ms);
        let servers = self.configuration().servers.clone();
        self.may_change().is_ok() && self.begin(Configuration { servers, capped }).is_ok()
    }
}
