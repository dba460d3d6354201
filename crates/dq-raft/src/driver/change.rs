//! Changes of the membership.
//!
//! One server's role changes per CHANGE entry, and one CHANGE is under way at a time. A server that
//! is to become voter is first brought up to date, in rounds as in section 4.2.1 of the raft
//! thesis: a round brings it to where the log ended when the round began; it is close enough when
//! a round takes less than an election timeout.
//!
//! ```text
//!                 up to date
//!   assign ------------------> Committing ---> ChangeDone
//!      |  not yet                  ^      committed
//!      +---------> CatchingUp -----+
//!   add, remove, demote ---------> Committing
//! ```
//!
//! A CHANGE is proposed only when an entry of the leader's own term is committed. Without that test two leaders one
//! after the other could each commit a change of one server on disjoint majorities.
//!
//! A leader that takes its own vote away stays in raft-rs's tracker as a learner, for raft-rs looks
//! itself up there, and steps down when the CHANGE is committed.

use std::fmt;

use dq_wire::disk::snapshot_meta;
use dq_wire::{Configuration, EntryKind, Role, Server};

use super::{Driver, Effect, ProposeError};
use crate::membership::{is_voter, voters};
use crate::translate::PeerState;
use crate::types::Payload;

/// Longest that one round of catching up may take, ms.
const ROUND_MS_MAX: u64 = 50_000;

/// Rounds of catching up; the change fails after the last one.
const ROUNDS_MAX: u32 = 100;

/// Longest address that is accepted, bytes; a whole configuration has to fit in a message's header.
const ADDRESS_BYTES_MAX: usize = 4096;

/// Identifies a change in its [`Effect::ChangeDone`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChangeToken(pub u64);

/// The reason why a change of the membership, or a transfer, failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeError {
    /// The id is in use.
    DuplicateId,
    /// The address is in use.
    DuplicateAddress,
    /// The server has that role already, or no voter would be left.
    BadRole,
    /// The id is 0, unknown, that of the last voter, or, for a transfer, not that of another voter.
    BadId,
    /// This node does not lead, or is transferring its leadership.
    NotLeader,
    /// Leadership ended before the change was committed; it may still be committed.
    LeadershipLost,
    /// Another change is under way, or no entry of the leader's term is committed yet.
    Busy,
    /// The server did not catch up in time.
    NoConnection,
    /// No such server.
    NotFound,
    /// The other node did not take over within an election timeout.
    TransferFailed,
    /// No snapshot could hold the members with their addresses.
    TooLarge,
}

impl ChangeError {
    /// Returns the code of the FAILURE that a client gets.
    pub fn code(self) -> u64 {
        match self {
            ChangeError::NotLeader => 10250,
            ChangeError::LeadershipLost => 10506,
            ChangeError::Busy => 5,
            _ => 1,
        }
    }

    /// Returns the text that a client gets: that of C dqlite, if it has one.
    pub fn message(self) -> &'static str {
        match self {
            ChangeError::DuplicateId => "server ID already in use",
            ChangeError::DuplicateAddress => "server address already in use",
            ChangeError::BadRole => "server role is not valid",
            ChangeError::BadId => "server ID is not valid",
            ChangeError::NotLeader => "server is not the leader",
            ChangeError::LeadershipLost => "server has lost leadership",
            ChangeError::Busy => "a configuration change is already in progress",
            ChangeError::NoConnection => "no connection to remote server available",
            ChangeError::NotFound => "Resource not found",
            ChangeError::TooLarge => "the list of members would exceed 1 MiB: remove some first",
            ChangeError::TransferFailed => "leadership transfer failed",
        }
    }
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for ChangeError {}

/// The change that is under way.
pub(super) struct Change {
    token: ChangeToken,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    CatchingUp(CatchUp),
    /// The CHANGE is in the log at this index; `leaving` if it takes this node's vote away. A server that has caught up
    /// for it goes on getting entries.
    Committing {
        index: u64,
        leaving: bool,
        promoting: Option<u64>,
    },
}

#[derive(Clone, Copy)]
struct CatchUp {
    id: u64,
    round: u32,
    /// The end of the log when the round began.
    target: u64,
    /// The start of the round, ms.
    started: u64,
    /// When a snapshot to the server last made progress in it, or when it began, ms. Its time is limited from there.
    progress: u64,
    /// Any other valid change cancels this one.
    preemptible: bool,
}

fn check_address(address: &str) -> Result<(), ChangeError> {
    if address.len() > ADDRESS_BYTES_MAX || address.contains('\0') {
        Err(ChangeError::BadId)
    } else {
        Ok(())
    }
}

fn check_size(configuration: &Configuration) -> Result<(), ChangeError> {
    let fits = snapshot_meta::fits(configuration);
    fits.then_some(()).ok_or(ChangeError::TooLarge)
}

impl Driver {
    /// Adds a server as spare.
    ///
    /// # Errors
    /// At once as described in [`ChangeError`]; later by [`Effect::ChangeDone`] with the token.
    pub fn add(&mut self, now_ms: u64, id: u64, address: &str) -> Result<ChangeToken, ChangeError> {
        self.advance_to(now_ms);
        self.may_change()?;
        let mut configuration = self.configuration().clone();
        check_address(address)?;
        if id == 0 {
            return Err(ChangeError::BadId);
        }
        if configuration.server(id).is_some() {
            return Err(ChangeError::DuplicateId);
        }
        if configuration.servers.iter().any(|s| s.address == address) {
            return Err(ChangeError::DuplicateAddress);
        }
        configuration.servers.push(Server {
            id,
            address: address.to_owned(),
            role: Role::Spare,
        });
        check_size(&configuration)?;
        self.begin(configuration)
    }

    /// Gives a server another address.
    ///
    /// # Errors
    /// As for [`Driver::add`].
    pub fn change_address(
        &mut self,
        now_ms: u64,
        id: u64,
        address: &str,
    ) -> Result<ChangeToken, ChangeError> {
        self.advance_to(now_ms);
        self.may_change()?;
        check_address(address)?;
        let mut configuration = self.configuration().clone();
        if configuration.servers.iter().any(|s| s.address == address) {
            return Err(ChangeError::DuplicateAddress);
        }
        let server = configuration.servers.iter_mut().find(|s| s.id == id);
        address.clone_into(&mut server.ok_or(ChangeError::NotFound)?.address);
        check_size(&configuration)?;
        self.begin(configuration)
    }

    /// Gives a server another role. One that becomes voter is brought up to date first.
    ///
    /// # Errors
    /// As for [`Driver::add`].
    pub fn assign(&mut self, now_ms: u64, id: u64, role: Role) -> Result<ChangeToken, ChangeError> {
        self.advance_to(now_ms);
        self.may_change()?;
        let server = self
            .configuration()
            .server(id)
            .ok_or(ChangeError::NotFound)?;
        if server.role == role || (role != Role::Voter && self.is_last_voter(id)) {
            return Err(ChangeError::BadRole);
        }
        if role != Role::Voter || self.matched(id) == Some(self.last_index()) {
            return self.begin(self.with_role(id, role));
        }
        self.preempt();
        let token = self.take_token();
        let catch_up = CatchUp {
            id,
            round: 1,
            target: self.last_index(),
            started: self.clock.now(),
            progress: self.clock.now(),
            preemptible: false,
        };
        self.change = Some(Change {
            token,
            stage: Stage::CatchingUp(catch_up),
        });
        self.drain();
        Ok(token)
    }

    /// As [`Driver::assign`], for changes that nobody waits for. While the server catches up, any other valid change
    /// cancels this one with [`ChangeError::Busy`].
    ///
    /// # Errors
    /// As for [`Driver::add`].
    pub fn assign_preemptibly(
        &mut self,
        now_ms: u64,
        id: u64,
        role: Role,
    ) -> Result<ChangeToken, ChangeError> {
        let token = self.assign(now_ms, id, role)?;
        if let Some(change) = &mut self.change
            && let Stage::CatchingUp(catch_up) = &mut change.stage
        {
            catch_up.preemptible = true;
        }
        Ok(token)
    }

    fn is_preemptible(&self) -> bool {
        let stage = self.change.as_ref().map(|change| change.stage);
        matches!(stage, Some(Stage::CatchingUp(catch_up)) if catch_up.preemptible)
    }

    fn preempt(&mut self) {
        if self.is_preemptible() {
            self.fail_change(ChangeError::Busy);
        }
    }

    /// Removes a server.
    ///
    /// # Errors
    /// As for [`Driver::add`].
    pub fn remove(&mut self, now_ms: u64, id: u64) -> Result<ChangeToken, ChangeError> {
        self.advance_to(now_ms);
        self.may_change()?;
        if self.configuration().server(id).is_none() || self.is_last_voter(id) {
            return Err(ChangeError::BadId);
        }
        let mut configuration = self.configuration().clone();
        configuration.servers.retain(|server| server.id != id);
        self.begin(configuration)
    }

    /// Returns the server that gets entries because it is to become voter.
    pub(super) fn promoting(&self) -> Option<u64> {
        match self.change.as_ref()?.stage {
            Stage::CatchingUp(catch_up) => Some(catch_up.id),
            Stage::Committing { promoting, .. } => promoting,
        }
    }

    /// Returns whether a change is in the log, and waits to be committed. [`Effect::ChangeDone`] tells its end.
    pub fn is_committing_change(&self) -> bool {
        let change = self.change.as_ref();
        change.is_some_and(|change| matches!(change.stage, Stage::Committing { .. }))
    }

    /// Returns true while a change that takes this node's vote away waits to be committed.
    pub(super) fn is_leaving(&self) -> bool {
        let change = self.change.as_ref();
        change.is_some_and(|change| matches!(change.stage, Stage::Committing { leaving: true, .. }))
    }

    /// Returns the time at which a change that catches up needs [`Driver::step_change`] again, ms.
    pub(super) fn change_deadline(&self) -> u64 {
        match self.change.as_ref().map(|change| change.stage) {
            Some(Stage::CatchingUp(catch_up)) => {
                catch_up.progress + self.round_limit(catch_up.round)
            }
            _ => u64::MAX,
        }
    }

    /// A snapshot to this peer makes progress: a change that waits for the peer goes on waiting.
    pub(super) fn note_snapshot_progress(&mut self, id: u64) {
        let now = self.clock.now();
        if let Some(change) = &mut self.change
            && let Stage::CatchingUp(catch_up) = &mut change.stage
            && catch_up.id == id
        {
            catch_up.progress = now;
        }
    }

    /// Continues a change that catches up. Returns true if its state changed.
    pub(super) fn step_change(&mut self) -> bool {
        let Some(Change {
            token,
            stage: Stage::CatchingUp(catch_up),
        }) = self.change
        else {
            return false;
        };
        let now = self.clock.now();
        let took = now.saturating_sub(catch_up.started);
        let matched = self.matched(catch_up.id).unwrap_or(0);
        let last = self.last_index();
        // A server may not be able to read pieces of transactions: with its vote, the next entry could never commit before
        // a snapshot.
        let peer = self.peers.get(&catch_up.id);
        let reads_pieces = peer.and_then(PeerState::reads_pieces) == Some(true);
        let can_go_on = reads_pieces || Some(matched) >= self.raw.store().last_piece();
        let is_close = matched >= catch_up.target && took < self.options.election_timeout_ms;
        let knows_the_log = peer.and_then(|peer| peer.shown) <= Some(matched);
        let done = knows_the_log && (matched == last || (is_close && can_go_on));
        if done && !self.transferring() {
            let configuration = self.with_role(catch_up.id, Role::Voter);
            if self.append_change(token, configuration).is_err() {
                self.fail_change(ChangeError::LeadershipLost);
            }
            return true;
        }
        if now >= catch_up.progress + self.round_limit(catch_up.round) {
            self.fail_change(ChangeError::NoConnection);
            return true;
        }
        if matched >= catch_up.target && !done {
            let round = catch_up.round + 1;
            let next = CatchUp {
                round,
                target: last,
                started: now,
                progress: now,
                ..catch_up
            };
            self.change = Some(Change {
                token,
                stage: Stage::CatchingUp(next),
            });
            return true;
        }
        false
    }

    /// Ends the change whose CHANGE, at `index`, is committed and applied.
    pub(super) fn change_committed(&mut self, index: u64) {
        let ours = |change: &mut Change| matches!(change.stage, Stage::Committing { index: at, .. } if at == index);
        if let Some(change) = self.change.take_if(ours) {
            self.effects.push(Effect::ChangeDone {
                token: change.token,
                result: Ok(()),
            });
        }
    }

    /// Makes a leader step down once a committed configuration has taken its vote away.
    pub(super) fn step_down_if_not_voter(&mut self) {
        let Some(leadership) = self.leadership.filter(|_| !self.membership.is_changing()) else {
            return;
        };
        if !is_voter(self.configuration(), self.options.id) {
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
        }
    }

    /// Ends the change that is under way.
    pub(super) fn fail_change(&mut self, error: ChangeError) {
        if let Some(change) = self.change.take() {
            self.effects.push(Effect::ChangeDone {
                token: change.token,
                result: Err(error),
            });
        }
    }

    fn may_change(&self) -> Result<(), ChangeError> {
        if self.leadership.is_none() || self.transferring() {
            return Err(ChangeError::NotLeader);
        }
        let occupied = self.change.is_some() && !self.is_preemptible();
        let changing = occupied || self.membership.is_changing();
        let busy = changing || !self.raw.raft.commit_to_current_term();
        if busy { Err(ChangeError::Busy) } else { Ok(()) }
    }

    fn begin(&mut self, configuration: Configuration) -> Result<ChangeToken, ChangeError> {
        self.preempt();
        let token = self.take_token();
        let result = self.append_change(token, configuration);
        self.drain();
        result.map(|()| token).map_err(|_| ChangeError::NotLeader)
    }

    fn append_change(
        &mut self,
        token: ChangeToken,
        configuration: Configuration,
    ) -> Result<(), ProposeError> {
        let leaving = !is_voter(&configuration, self.options.id);
        let promoting = self.promoting();
        let payload = Payload::of_change(&configuration);
        let index = self.append(vec![(EntryKind::Change, payload)])?;
        self.change = Some(Change {
            token,
            stage: Stage::Committing {
                index,
                leaving,
                promoting,
            },
        });
        Ok(())
    }

    fn take_token(&mut self) -> ChangeToken {
        self.next_token += 1;
        ChangeToken(self.next_token - 1)
    }

    fn round_limit(&self, round: u32) -> u64 {
        if round >= ROUNDS_MAX {
            self.options.election_timeout_ms
        } else {
            ROUND_MS_MAX
        }
    }

    pub(super) fn matched(&self, id: u64) -> Option<u64> {
        self.raw.raft.prs().get(id).map(|progress| progress.matched)
    }

    fn is_last_voter(&self, id: u64) -> bool {
        voters(self.configuration()).all(|voter| voter == id)
    }

    fn with_role(&self, id: u64, role: Role) -> Configuration {
        let mut configuration = self.configuration().clone();
        for server in configuration.servers.iter_mut().filter(|s| s.id == id) {
            server.role = role;
        }
        configuration
    }
}
