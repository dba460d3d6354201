//! A stopping voter hands its vote to a standby.
//!
//! ```text
//!   a follower stops:   HANDOVER ─▶ barrier ─▶ promotion ─────────────────────────▶ demotion ─▶ stop
//!   the leader stops:               barrier ─▶ promotion ─▶ transfer ─▶ HANDOVER ─▶ demotion ─▶ stop
//! ```
//!
//! Only a standby that has stored the barrier is promoted, which shows that it runs now and has caught up. The stopping
//! node becomes a standby, so that the leader keeps the log for it in case it is only restarting.
//!
//! The vote moves only where that helps. A pair keeps its only vote on the server
//! that had it, since losing the replica would otherwise stop the cluster. A standby that runs C dqlite gets no vote this
//! way, because it could then lead, and it would never hand the vote on.
//!
//! The leader derives each step from the configuration, so its successor can carry on. After a crash at any point there
//! is at most one voter too many, which role management corrects.
//!
//! The leader decides, rather than the stopping node with ASSIGN as in the C library, because only it knows who has
//! caught up and who else is stopping. ASSIGN would also pause role management, just when a deploy needs new standbys.

use std::collections::BTreeSet;

use bytes::Bytes;
use dq_wire::response::Response;
use dq_wire::{BARRIER_PAYLOAD, EntryKind, Role};

use super::role_plan::{RoleChange, best, voters_wanted};
use crate::error::NOT_LEADER;
use crate::node::leader::Leader;
use crate::node::request::{RaftRequest, Request, State};
use crate::node::sessions::connection::{Conn, ConnId};
use crate::node::{Output, Replica, ruled_out};

/// How long a handover may take. A stop waits a second longer, in which a leader can still transfer its leadership.
pub(crate) const HANDOVER_MS: u64 = 4_000;

/// How long the leader waits for any standby to store the barrier.
const BARRIER_MS: u64 = 2_000;

/// How long it waits for all of them, so that it promotes the best one instead of the fastest.
const CHOICE_MS: u64 = 250;

/// How long a stopping node waits for the next leader. There may be none, if all nodes are stopping.
const NEXT_LEADER_MS: u64 = 1_000;

/// The interval at which these limits are checked.
const CHECK_MS: u64 = 50;

// Each of these waits has to fit into the next.
const _: () = {
    assert!(CHECK_MS < CHOICE_MS && CHOICE_MS < BARRIER_MS && BARRIER_MS < HANDOVER_MS);
    assert!(CHECK_MS < NEXT_LEADER_MS && NEXT_LEADER_MS < HANDOVER_MS);
};

/// The state of this node's own handover. Times are in milliseconds.
#[derive(Debug)]
pub(crate) struct Departure {
    until: u64,
    /// The last term whose leader was asked.
    term: u64,
    /// That leader is still at work.
    is_pending: bool,
    next_leader_by: Option<u64>,
}

/// The handovers that a leader has been asked for.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    queue: Vec<Handover>,
    /// The members that are stopping or unreachable, until there is a new stream to them.
    absent: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Handover {
    id: u64,
    /// The connection that waits for it, unless it is the leader's own.
    conn: Option<ConnId>,
    since: u64,
    /// The index of its barrier, once that is proposed.
    barrier: Option<u64>,
}

/// What the leader does next for a handover.
enum Step {
    Wait,
    Barrier,
    Change(RoleChange),
    /// Its own vote has been replaced, and the next leader has to demote it.
    Transfer,
    /// The vote has moved, or cannot.
    End,
}

impl Handovers {
    pub(crate) fn is_active(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn is_absent(&self, id: u64) -> bool {
        self.absent.contains(&id)
    }

    fn add(&mut self, now: u64, id: u64, conn: Option<ConnId>) {
        self.absent.insert(id);
        self.queue.push(Handover {
            id,
            conn,
            since: now,
            barrier: None,
        });
        // The leader's own comes last, because it ends the leadership.
        self.queue.sort_by_key(|handover| handover.conn.is_none());
    }
}

/// The stopping node's side.
impl Replica {
    /// Hands over this node's vote and leadership as far as possible, and then emits [`Output::Transferred`].
    pub(crate) fn depart(&mut self) {
        let has_standby = self.ids_with(Role::Standby).next().is_some();
        let votes = self.ids_with(Role::Voter).any(|id| id == self.settings.id);
        if self.raft.members.departure.is_some() {
            return;
        }
        let is_pair = self.possible_voters() < 3;
        if self.settings.roles.is_none() || is_pair || !has_standby || !votes {
            return self.transfer_away();
        }
        self.raft.members.departure = Some(Departure {
            until: self.now + HANDOVER_MS,
            term: 0,
            is_pending: false,
            next_leader_by: None,
        });
    }

    /// Asks each new leader for the handover, until time is up.
    fn advance_departure(&mut self) {
        let (now, is_transferring) = (self.now, self.is_transferring());
        let Some(departure) = &mut self.raft.members.departure else {
            return;
        };
        if now >= departure.until {
            return self.end_departure();
        }
        let term = self.raft.driver.term();
        match self.raft.driver.leader() {
            _ if is_transferring => {}
            Some((id, address)) if departure.term != term => {
                (
                    departure.term,
                    departure.is_pending,
                    departure.next_leader_by,
                ) = (term, true, None);
                match &mut self.leadership.leader {
                    Some(leader) => leader.handovers.add(now, id, None),
                    None => self.out.push_back(Output::AskHandover(address, term)),
                }
            }
            Some(_) if departure.is_pending => {}
            _ => {
                let by = *departure.next_leader_by.get_or_insert(now + NEXT_LEADER_MS);
                if now >= by {
                    self.end_departure();
                }
            }
        }
    }

    /// Handles the response of the leader of `term`. Unless it is final, the next leader is asked.
    pub(crate) fn handover_answered(&mut self, term: u64, is_final: bool) {
        match self
            .raft
            .members
            .departure
            .as_mut()
            .filter(|it| it.term == term)
        {
            Some(_) if is_final => self.end_departure(),
            Some(departure) => departure.is_pending = false,
            None => {}
        }
    }

    fn end_departure(&mut self) {
        self.raft.members.departure = None;
        self.transfer_to_staying_voter();
        self.transfer_away();
    }

    /// Starts a transfer of leadership, if this node leads and another voter is neither stopping nor unreachable.
    fn transfer_to_staying_voter(&mut self) {
        let Some(leader) = &self.leadership.leader else {
            return;
        };
        let stays = |id: &u64| !leader.handovers.absent.contains(id);
        let target = self.raft.driver.successors().into_iter().find(stays);
        let target = target.map(|id| self.lighter_successor(id).unwrap_or(id));
        if let Some(Err(error)) = target.map(|id| self.transfer(id)) {
            log::debug!(
                "node {}: cannot transfer leadership: {error}",
                self.settings.id
            );
        }
    }
}

/// The leader's side.
impl Replica {
    /// Handles HANDOVER. The term keeps out requests that were delayed, or meant for another cluster.
    pub(crate) fn handle_handover(&mut self, conn: &mut Conn, id: u64, term: u64) {
        let is_other_voter =
            id != self.settings.id && self.ids_with(Role::Voter).any(|it| it == id);
        let is_current = term == self.raft.driver.term() && !self.leadership.is_stopping();
        match self.leadership.leader.as_mut().filter(|_| is_current) {
            Some(leader) if is_other_voter => {
                leader.handovers.add(self.now, id, Some(conn.id));
                conn.request = Some(Request::new(State::AwaitingRaft(RaftRequest::Handover), 0));
            }
            Some(_) => self.respond(conn, &Response::Empty),
            None => self.refuse_with(conn, &NOT_LEADER),
        }
    }

    /// Records whether there is a stream to a member.
    pub(crate) fn record_reachable(&mut self, id: u64, is_reachable: bool) {
        match &mut self.leadership.leader {
            Some(leader) if is_reachable => _ = leader.handovers.absent.remove(&id),
            Some(leader) => _ = leader.handovers.absent.insert(id),
            None => {}
        }
    }

    /// Returns when [`Replica::advance_handovers`] is due at the latest.
    pub(crate) fn handover_deadline(&self) -> Option<u64> {
        let leader = self.leadership.leader.as_ref();
        let is_active = self.raft.members.departure.is_some()
            || leader.is_some_and(|it| it.handovers.is_active());
        is_active.then_some(self.now + CHECK_MS)
    }

    /// Advances both sides. Called at the end of a loop iteration.
    pub(crate) fn advance_handovers(&mut self) {
        self.advance_departure();
        while let Some(leader) = self.leadership.serving()
            && let Some(&handover) = leader.handovers.queue.first()
            && !self.is_transferring()
        {
            match self.next_handover_step(leader, handover) {
                Step::Wait => return,
                Step::Barrier => return self.propose_handover_barrier(),
                Step::Change(change) => return self.change_role(change),
                Step::Transfer => {
                    self.end_handover(false);
                    self.transfer_to_staying_voter();
                }
                Step::End => self.end_handover(true),
            }
        }
    }

    fn next_handover_step(&self, leader: &Leader, handover: Handover) -> Step {
        let driver = &self.raft.driver;
        let is_late = self.now >= handover.since + HANDOVER_MS || self.leadership.is_stopping();
        let Some(targets) = self.settings.roles.filter(|_| !is_late) else {
            return Step::End;
        };
        let present = self.ids_with(Role::Voter).filter(|id| {
            let is_waiting = leader.handovers.queue.iter().any(|it| it.id == *id);
            is_waiting || !leader.handovers.absent.contains(id)
        });
        let voters = self.ids_with(Role::Voter).count();
        if 2 * present.count() <= voters && self.now >= handover.since + CHOICE_MS {
            return Step::End;
        }
        if driver.is_committing_change() {
            return Step::Wait;
        }
        let wanted = voters_wanted(self.possible_voters(), &targets);
        if voters < wanted || self.ids_with(Role::Voter).all(|id| id != handover.id) {
            Step::End
        } else if voters == wanted {
            self.next_promotion_step(leader, handover)
        } else if handover.id == self.settings.id {
            Step::Transfer
        } else {
            Step::Change(RoleChange {
                id: handover.id,
                role: Role::Standby,
                why: "it is stopping",
            })
        }
    }

    fn next_promotion_step(&self, leader: &Leader, handover: Handover) -> Step {
        let driver = &self.raft.driver;
        let views = Vec::from_iter(self.member_views().into_iter().flatten());
        let weight = |id| {
            views
                .iter()
                .find(|view| view.id == id)
                .map(|view| view.weight)
        };
        // A slow or distant standby would hold up commits until the vote has moved back.
        let is_heavier = |id| {
            weight(id)
                .zip(weight(handover.id))
                .is_some_and(|(new, old)| new > old)
        };
        let mut standbys = driver.progress();
        standbys.retain(|peer| {
            let heard_at = peer.last_contact_ms.unwrap_or(0).max(leader.serving_since);
            let is_heard = self.now < heard_at + driver.election_timeout_ms().max(BARRIER_MS);
            is_heard
                && !is_heavier(peer.id)
                && !driver.is_capped(peer.id)
                && !driver.runs_c_dqlite(peer.id)
                && self.ids_with(Role::Standby).any(|id| id == peer.id)
                && !leader.handovers.absent.contains(&peer.id)
        });
        if standbys.is_empty() || driver.is_out_of_space() {
            return Step::End;
        }
        let Some(barrier) = handover.barrier else {
            return Step::Barrier;
        };
        let (all, waited) = (standbys.len(), self.now - handover.since);
        // If the voters cannot commit the barrier, a promotion would only enlarge the quorum.
        standbys.retain(|peer| peer.match_index.min(driver.commit_index()) >= barrier);
        let Some(first) = standbys.first() else {
            return if waited < BARRIER_MS {
                Step::Wait
            } else {
                Step::End
            };
        };
        if standbys.len() < all && waited < CHOICE_MS {
            return Step::Wait;
        }
        let staying = Vec::from_iter(views.into_iter().filter(|view| view.id != handover.id));
        let candidates = staying
            .iter()
            .filter(|view| standbys.iter().any(|peer| peer.id == view.id));
        Step::Change(RoleChange {
            // A new leader has not polled the members yet.
            id: best(candidates, &staying, Role::Voter).map_or(first.id, |view| view.id),
            role: Role::Voter,
            why: "a voter is stopping",
        })
    }

    fn propose_handover_barrier(&mut self) {
        let payload = Bytes::from_static(&BARRIER_PAYLOAD);
        let proposed = self
            .raft
            .driver
            .propose(self.now, vec![(EntryKind::Barrier, payload.into())]);
        match (proposed, &mut self.leadership.leader) {
            (Ok(index), Some(leader)) => {
                for handover in &mut leader.handovers.queue {
                    handover.barrier.get_or_insert(index);
                }
            }
            _ => self.end_handover(true),
        }
        self.raft.mark_due();
    }

    /// Removes the first handover from the queue, and answers it.
    fn end_handover(&mut self, is_final: bool) {
        let Some(leader) = &mut self.leadership.leader else {
            return ruled_out("only a leader has handovers");
        };
        match leader.handovers.queue.remove(0).conn {
            Some(id) => self.with(id, |node, conn| {
                if let Some(State::AwaitingRaft(RaftRequest::Handover)) = conn.state() {
                    node.finish(conn, &Response::Empty);
                }
            }),
            None => self.handover_answered(self.raft.driver.term(), is_final),
        }
    }

    pub(super) fn ids_with(&self, role: Role) -> impl Iterator<Item = u64> {
        let servers = self.raft.driver.configuration().servers.iter();
        servers.filter(move |it| it.role == role).map(|it| it.id)
    }
}
