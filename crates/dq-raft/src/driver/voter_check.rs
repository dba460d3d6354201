//! A node without a log asks the first leader that contacts it whether it is a voter.
//!
//! ```text
//!   leader ── append, snapshot ──▶ held here ─ ─ ─ ─ ─ ─ ─ ─ ─▶ handled and answered
//!                                    └─▶ Driver::inquiry ──▶ the leader's members ──▶ Driver::answered
//! ```
//!
//! The Raft messages cannot carry this query, so the caller sends it over the client protocol, which C dqlite also
//! serves. The response describes a time after this node started. A configuration in a Raft message might not: messages
//! queue up while there is no connection, and the previous process may have been promoted in the meantime.
//!
//! If the node is not a voter, it is new, unless [the log shows otherwise](super::stale_configuration). If it is a
//! voter, or there is no response, it has [lost its log](super::lost_log).

use dq_wire::{Configuration, Role};

use super::{Driver, Effect};
use crate::log::cache::EntryId;
use crate::message::{Message, PeerId};

/// The state of the check.
#[derive(Debug, Default)]
pub(super) enum VoterCheck {
    /// The check is disabled or has finished.
    #[default]
    Closed,
    /// No leader has contacted this node yet.
    Open,
    /// This leader is being asked, and its latest message is held back.
    Asked {
        leader: PeerId,
        term: u64,
        since: u64,
        /// Whether the caller has picked up the check.
        taken: bool,
        held: Box<Message>,
    },
}

impl Driver {
    /// Makes a node without a log ask its first leader whether it is a voter. Call it before [`Driver::start`], and
    /// poll [`inquiry`](Driver::inquiry) after each input.
    pub fn with_inquiry(mut self) -> Driver {
        if self.lost_log.is_some() && self.last_index() == 0 {
            self.voter_check = VoterCheck::Open;
        }
        self
    }

    /// Returns, once, a leader whose member list the caller should fetch. Pass the result to [`Driver::answered`], even
    /// on failure.
    pub fn inquiry(&mut self) -> Option<PeerId> {
        let VoterCheck::Asked { leader, taken, .. } = &mut self.voter_check else {
            return None;
        };
        let is_new = !std::mem::replace(taken, true);
        is_new.then(|| leader.clone())
    }

    /// Reports the members that a leader listed, or `None` if it did not respond. Returns false if no
    /// [`inquiry`](Driver::inquiry) to that leader was pending.
    pub fn answered(&mut self, now_ms: u64, from: u64, members: Option<&Configuration>) -> bool {
        let is_asked = |voter_check: &VoterCheck| matches!(voter_check, VoterCheck::Asked { leader, taken: true, .. } if leader.id == from);
        if self.failed || !is_asked(&self.voter_check) {
            return false;
        }
        self.advance_to(now_ms);
        self.conclude(members);
        self.drain();
        true
    }

    /// Holds back a leader's message until the check finishes. Any other message is returned.
    pub(super) fn hold(&mut self, from: &PeerId, message: Message) -> Option<Message> {
        let is_leaders = matches!(
            message,
            Message::AppendEntries(_) | Message::InstallSnapshot { .. }
        );
        if !is_leaders || message.term() < self.raw.raft.term {
            return Some(message);
        }
        let now = self.clock.now();
        match &mut self.voter_check {
            VoterCheck::Closed => return Some(message),
            VoterCheck::Asked {
                leader,
                term,
                since,
                held,
                ..
            } if leader == from && *term == message.term() => {
                let late = *since + 2 * self.options.election_timeout_ms <= now;
                // Prefer to keep a snapshot, since it would not be resent soon.
                if !matches!(**held, Message::InstallSnapshot { .. }) {
                    **held = message;
                } else if let Message::InstallSnapshot { meta, .. } = message {
                    self.effects.push(Effect::Discard(meta));
                }
                if late {
                    self.conclude(None);
                }
                return None;
            }
            VoterCheck::Open | VoterCheck::Asked { .. } => {}
        }
        let asked = VoterCheck::Asked {
            leader: from.clone(),
            term: message.term(),
            since: now,
            taken: false,
            held: Box::new(message),
        };
        if let VoterCheck::Asked { held, .. } = std::mem::replace(&mut self.voter_check, asked)
            && let Message::InstallSnapshot { meta, .. } = *held
        {
            self.effects.push(Effect::Discard(meta));
        }
        None
    }

    /// Finishes the check and handles the message that was held back.
    fn conclude(&mut self, members: Option<&Configuration>) {
        let VoterCheck::Asked { leader, held, .. } = std::mem::take(&mut self.voter_check) else {
            return;
        };
        let members = members.filter(|members| !members.servers.is_empty());
        let own = members.map(|members| members.server(self.options.id));
        if own.is_some_and(|own| own.is_none_or(|server| server.role != Role::Voter)) {
            self.clear_lost_log();
            self.joined_at = match &*held {
                Message::AppendEntries(append) => Some(append.last()),
                Message::InstallSnapshot { meta, .. } => Some(EntryId {
                    index: meta.index,
                    term: meta.term,
                }),
                _ => None,
            };
        }
        // It was validated when it arrived.
        let _ = self.dispatch(&leader, *held);
    }
}
