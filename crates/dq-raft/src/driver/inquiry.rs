//! The question of a node without a log to the first leader that contacts it: does it have a vote?
//!
//! ```text
//!   leader ── append, snapshot ──▶ held here ─ ─ ─ ─ ─ ─ ─ ─ ─▶ handled, and answered
//!                                    └─▶ Driver::inquiry ──▶ the leader's members ──▶ Driver::answered
//! ```
//!
//! Raft's messages have no place for it, so the caller asks over the client protocol, which C dqlite serves too. The
//! answer is about a time after this node's start. A configuration in a message need not be: messages wait for the
//! stream that carries them, and the process before this one may have got a vote meanwhile.
//!
//! Without a vote, the node is new, unless [the log shows otherwise](super::stale_configuration). With a vote, or
//! without an answer, it has [lost its log](super::lost_log).

use dq_wire::{Configuration, Role};

use super::{Driver, Effect};
use crate::log::cache::EntryId;
use crate::message::{Message, PeerId};

/// The state of the question.
#[derive(Debug, Default)]
pub(super) enum Inquiry {
    /// The caller asks no questions, or there is an answer.
    #[default]
    Closed,
    /// No leader has contacted this node.
    Open,
    /// The leader of this message is asked; its newest message waits.
    Asked {
        leader: PeerId,
        term: u64,
        since: u64,
        /// The caller has taken the question.
        taken: bool,
        held: Box<Message>,
    },
}

impl Driver {
    /// Has a node without a log ask the first leader whether it has a vote; before [`Driver::start`]. The caller looks
    /// for an [`inquiry`](Driver::inquiry) after each input.
    pub fn with_inquiry(mut self) -> Driver {
        if self.lost_log.is_some() && self.last_index() == 0 {
            self.inquiry = Inquiry::Open;
        }
        self
    }

    /// Returns a leader that is to be asked for the members of its cluster, once. The result goes to
    /// [`Driver::answered`], also if there is none.
    pub fn inquiry(&mut self) -> Option<PeerId> {
        let Inquiry::Asked { leader, taken, .. } = &mut self.inquiry else {
            return None;
        };
        let is_new = !std::mem::replace(taken, true);
        is_new.then(|| leader.clone())
    }

    /// Reports the members that a leader has named, or that it has not answered. Returns false if that was no answer to
    /// an [`inquiry`](Driver::inquiry).
    pub fn answered(&mut self, now_ms: u64, from: u64, members: Option<&Configuration>) -> bool {
        let is_asked = |inquiry: &Inquiry| matches!(inquiry, Inquiry::Asked { leader, taken: true, .. } if leader.id == from);
        if self.failed || !is_asked(&self.inquiry) {
            return false;
        }
        self.advance_to(now_ms);
        self.conclude(members);
        self.drain();
        true
    }

    /// Keeps a leader's message until the question is answered. Returns any other message.
    pub(super) fn hold(&mut self, from: &PeerId, message: Message) -> Option<Message> {
        let is_leaders = matches!(
            message,
            Message::AppendEntries(_) | Message::InstallSnapshot { .. }
        );
        if !is_leaders || message.term() < self.raw.raft.term {
            return Some(message);
        }
        let now = self.clock.now();
        match &mut self.inquiry {
            Inquiry::Closed => return Some(message),
            Inquiry::Asked {
                leader,
                term,
                since,
                held,
                ..
            } if leader == from && *term == message.term() => {
                let late = *since + 2 * self.options.election_timeout_ms <= now;
                // A snapshot is not sent again soon.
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
            Inquiry::Open | Inquiry::Asked { .. } => {}
        }
        let asked = Inquiry::Asked {
            leader: from.clone(),
            term: message.term(),
            since: now,
            taken: false,
            held: Box::new(message),
        };
        if let Inquiry::Asked { held, .. } = std::mem::replace(&mut self.inquiry, asked)
            && let Message::InstallSnapshot { meta, .. } = *held
        {
            self.effects.push(Effect::Discard(meta));
        }
        None
    }

    /// Ends the question, and handles the message that has waited for it.
    fn conclude(&mut self, members: Option<&Configuration>) {
        let Inquiry::Asked { leader, held, .. } = std::mem::take(&mut self.inquiry) else {
            return;
        };
        let members = members.filter(|members| !members.servers.is_empty());
        let own = members.map(|members| members.server(self.options.id));
        if own.is_some_and(|own| own.is_none_or(|server| server.role != Role::Voter)) {
            self.has_lost_nothing();
            self.joined_at = match &*held {
                Message::AppendEntries(append) => Some(append.last()),
                Message::InstallSnapshot { meta, .. } => Some(EntryId {
                    index: meta.index,
                    term: meta.term,
                }),
                _ => None,
            };
        }
        // It was checked when it arrived.
        let _ = self.dispatch(&leader, *held);
    }
}
