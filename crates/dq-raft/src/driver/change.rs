//! Single-server membership changes.
//!
//! Each CHANGE entry changes one server, and only one is in progress at a time. Before a server is promoted to voter it
//! catches up in rounds, as in section 4.2.1 of the Raft thesis. Each round replicates the log as it was when the round
//! started, and the server is close enough once a round takes less than an election timeout.
//!
//! ```text
//!                 up to date
//!   assign ------------------> Committing ---> ChangeDone
//!      |  not yet                  ^      committed
//!      +---------> CatchingUp -----+
//!   add, remove, demote ---------> Committing
//! ```
//!
//! A leader proposes a CHANGE only after committing an entry in its own term. Otherwise two successive leaders could
//! each commit a single-server change with disjoint quorums.
//!
//! A leader that demotes or removes itself stays in raft-rs's tracker as a learner, because raft-rs looks the local
//! node up there. It steps down when the CHANGE commits.

use std::fmt;

use dq_wire::disk::snapshot_meta;
use dq_wire::{Configuration, EntryKind, Role, Server};

use super::{Driver, Effect, ProposeError};
use crate::membership::{is_voter, voters};
use crate::translate::PeerState;
use crate::types::Payload;

/// The time limit for one catch-up round.
const ROUND_MS_MAX: u64 = 50_000;

/// The number of catch-up rounds after which the change fails.
const ROUNDS_MAX: u32 = 100;

/// The maximum length of an address. A whole configuration has to fit in a message header.
const ADDRESS_BYTES_MAX: usize = 4096;

/// Identifies a change in its [`Effect::ChangeDone`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChangeToken(pub u64);

/// Why a membership change or a leadership transfer failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeError {
    /// The id is in use.
    DuplicateId,
    /// The address is in use.
    DuplicateAddress,
    /// The server already has that role, or no voter would be left.
    BadRole,
    /// The id is 0, is unknown, belongs to the last voter or, for a transfer, does not belong to another voter.
    BadId,
    /// This node is not the leader, or is transferring its leadership.
    NotLeader,
    /// Leadership was lost before the change committed. It may still commit.
    LeadershipLost,
    /// Another change is in progress, or the leader has not yet committed an entry in its term.
    Busy,
    /// The server did not catch up in time.
    NoConnection,
    /// No such server.
    NotFound,
    /// The target did not take over within an election timeout.
    TransferFailed,
    /// The member list would be too large for a snapshot.
    TooLarge,
    /// The server is capped at standby, so it may neither get a vote nor be made the leader.
    Capped,
}

impl ChangeError {
    /// Returns the error code for the client's FAILURE response.
    pub fn code(self) -> u64 {
        match self {
            ChangeError::NotLeader => 10250,
            ChangeError::LeadershipLost => 10506,
            ChangeError::Busy => 5,
            _ => 1,
        }
    }

    /// Returns the error message for the client, which is C dqlite's where it has one.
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
            ChangeError::Capped => {
                "the node is capped at standby: restart it without --standby-only (NodeBuilder::standby_only) first"
            }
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

/// The membership change in progress.
pub(super) struct Change {
    token: ChangeToken,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    CatchingUp(CatchUp),
    /// The CHANGE is in the log at `index`. `leaving` is set if it demotes or removes this node. `promoting` is a
    /// server that caught up for it, and keeps receiving entries.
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
    /// The last index when the round started.
    target: u64,
    /// When the round started, in ms.
    started: u64,
    /// When the round started or a snapshot transfer to the server last made progress, in ms. The round's time limit
    /// counts from here.
    progress: u64,
    /// Whether any other valid change cancels this one.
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
    /// Adds a server as a spare.
    ///
    /// # Errors
    /// See [`ChangeError`]. Later failures are reported by [`Effect::ChangeDone`] with the returned token.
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

    /// Changes a server's address.
    ///
    /// # Errors
    /// See [`Driver::add`].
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

    /// Changes a server's role. A server that is promoted to voter catches up first.
    ///
    /// # Errors
    /// See [`Driver::add`].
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
        // What is recorded about a spare may be outdated. It says so itself while it catches up.
        if (server.role, role) == (Role::Standby, Role::Voter) && self.is_capped(id) {
            return Err(ChangeError::Capped);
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

    /// Like [`Driver::assign`], for background changes that nobody is waiting for. While the server catches up, any
    /// other valid change cancels this one with [`ChangeError::Busy`].
    ///
    /// # Errors
    /// See [`Driver::add`].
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
    /// See [`Driver::add`].
    pub fn remove(&mut self, now_ms: u64, id: u64) -> Result<ChangeToken, ChangeError> {
        self.advance_to(now_ms);
        self.may_change()?;
        if self.configuration().server(id).is_none() || self.is_last_voter(id) {
            return Err(ChangeError::BadId);
        }
        let mut configuration = self.configuration().clone();
        configuration.servers.retain(|server| server.id != id);
        configuration.capped.remove(&id);
        self.begin(configuration)
    }

    /// Returns the server that is receiving entries because it is being promoted.
    pub(super) fn promoting(&self) -> Option<u64> {
        match self.change.as_ref()?.stage {
            Stage::CatchingUp(catch_up) => Some(catch_up.id),
            Stage::Committing { promoting, .. } => promoting,
        }
    }

    /// Returns whether a change is in the log and waiting to commit. [`Effect::ChangeDone`] reports the outcome.
    pub fn is_committing_change(&self) -> bool {
        let change = self.change.as_ref();
        change.is_some_and(|change| matches!(change.stage, Stage::Committing { .. }))
    }

    /// Returns true while a change that demotes or removes this node is waiting to commit.
    pub fn is_leaving(&self) -> bool {
        let change = self.change.as_ref();
        change.is_some_and(|change| matches!(change.stage, Stage::Committing { leaving: true, .. }))
    }

    /// Returns when the current catch-up round times out and [`Driver::step_change`] must run, in ms.
    pub(super) fn change_deadline(&self) -> u64 {
        match self.change.as_ref().map(|change| change.stage) {
            Some(Stage::CatchingUp(catch_up)) => {
                catch_up.progress + self.round_limit(catch_up.round)
            }
            _ => u64::MAX,
        }
    }

    /// Extends the catch-up round of a peer whose snapshot transfer is making progress.
    pub(super) fn extend_catch_up_round(&mut self, id: u64) {
        let now = self.clock.now();
        if let Some(change) = &mut self.change
            && let Stage::CatchingUp(catch_up) = &mut change.stage
            && catch_up.id == id
        {
            catch_up.progress = now;
        }
    }

    /// Advances a change that is catching up. Returns true if its state changed.
    pub(super) fn step_change(&mut self) -> bool {
        let Some(Change {
            token,
            stage: Stage::CatchingUp(catch_up),
        }) = self.change
        else {
            return false;
        };
        // A spare says so only now that it gets entries. As a spare again, it would be forgotten, and chosen once more.
        if self
            .peers
            .get(&catch_up.id)
            .is_some_and(|it| it.features.capped)
        {
            let mut configuration = self.with_role(catch_up.id, Role::Standby);
            configuration.capped.insert(catch_up.id);
            self.fail_change(ChangeError::Capped);
            let token = self.take_token();
            // This fails only while the leadership is ending.
            let _ = self.append_change(token, configuration);
            return true;
        }
        let now = self.clock.now();
        let took = now.saturating_sub(catch_up.started);
        let matched = self.matched(catch_up.id).unwrap_or(0);
        let last = self.last_index();
        // If a server that cannot read chunks or deltas became a voter before getting past them, nothing could commit
        // until it had been sent a snapshot.
        let peer = self.peers.get(&catch_up.id);
        let reads_chunks = peer.and_then(PeerState::reads_chunks) == Some(true);
        let reads_deltas = peer.and_then(PeerState::reads_deltas) == Some(true);
        let can_continue = (reads_chunks || Some(matched) >= self.raw.store().last_chunk())
            && (reads_deltas || matched >= self.last_with_deltas());
        let is_close = matched >= catch_up.target && took < self.options.election_timeout_ms;
        let has_reached_goal = peer.and_then(|peer| peer.initial_end) <= Some(matched);
        let done = has_reached_goal && (matched == last || (is_close && can_continue));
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

    /// Completes the change whose entry at `index` has been committed and applied.
    pub(super) fn change_committed(&mut self, index: u64) {
        let ours = |change: &mut Change| matches!(change.stage, Stage::Committing { index: at, .. } if at == index);
        if let Some(change) = self.change.take_if(ours) {
            self.effects.push(Effect::ChangeDone {
                token: change.token,
                result: Ok(()),
            });
        }
    }

    /// Steps down once a configuration in which this leader is not a voter has committed.
    pub(super) fn step_down_if_not_voter(&mut self) {
        let Some(leadership) = self.leadership.filter(|_| !self.membership.is_changing()) else {
            return;
        };
        if !is_voter(self.configuration(), self.options.id) {
            self.call(|raw| raw.raft.become_follower(leadership.term, 0));
        }
    }

    /// Fails the change in progress, if any.
    pub(super) fn fail_change(&mut self, error: ChangeError) {
        if let Some(change) = self.change.take() {
            self.effects.push(Effect::ChangeDone {
                token: change.token,
                result: Err(error),
            });
        }
    }

    pub(super) fn may_change(&self) -> Result<(), ChangeError> {
        if self.leadership.is_none() || self.transferring() {
            return Err(ChangeError::NotLeader);
        }
        let occupied = self.change.is_some() && !self.is_preemptible();
        let changing = occupied || self.membership.is_changing();
        let busy = changing || !self.raw.raft.commit_to_current_term();
        if busy { Err(ChangeError::Busy) } else { Ok(()) }
    }

    pub(super) fn begin(
        &mut self,
        configuration: Configuration,
    ) -> Result<ChangeToken, ChangeError> {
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
