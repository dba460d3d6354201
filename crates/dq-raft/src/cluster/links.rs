//! Connections between nodes, and the checks of what is sent on them.

use bytes::Bytes;
use dq_wire::raft_rpc::{self, Preamble};

use super::Cluster;
use super::events::Event;
use crate::{LogEntry, Message};

/// One direction between two nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Link {
    /// Number of the connection: messages on an earlier one are lost.
    life: u64,
    /// Additional delay.
    pub(super) late: u64,
    /// Arrival of the last message: none overtakes another on the same connection.
    last_arrival: u64,
    /// Nothing arrives before.
    pub(super) held_until: u64,
    /// Messages that are sent before are lost.
    cut_until: u64,
}

impl Cluster {
    pub(super) fn link(&mut self, from: u64, to: u64) -> &mut Link {
        &mut self.links[from as usize - 1][to as usize - 1]
    }

    pub(super) fn are_plugged(&self, one: u64, other: u64) -> bool {
        !self.unplugged.contains(&one) && !self.unplugged.contains(&other)
    }

    /// Breaks a connection: its messages are lost, or overtaken by later ones.
    pub(super) fn reset(&mut self, from: u64, to: u64, lost: bool) {
        let link = self.link(from, to);
        link.life += u64::from(lost);
        (link.last_arrival, link.held_until) = (0, 0);
        self.schedule(self.now, Event::Reconnect(from, to));
    }

    /// Breaks all connections of a node. The messages to it are lost, and perhaps its own.
    pub fn reset_all(&mut self, id: u64, lost: bool) {
        for peer in self.ids().filter(|peer| *peer != id) {
            self.reset(peer, id, true);
            self.reset(id, peer, lost);
        }
    }

    /// Loses the messages that are sent for a while, and perhaps those under way.
    pub(super) fn cut(&mut self, from: u64, to: u64, lost: bool, length: u64) {
        let until = self.now + length;
        let link = self.link(from, to);
        link.cut_until = until;
        link.life += u64::from(lost);
        self.schedule(until, Event::Reconnect(from, to));
    }

    pub(super) fn send(&mut self, from: u64, to: u64, mut message: Message) {
        if !self.ids().contains(&to) {
            return;
        }
        if self.plan.examines {
            self.examine(&message);
        }
        match &mut message {
            Message::AppendEntriesResult(result) if self.plan.silent.contains(&from) => {
                result.echo = None;
            }
            Message::RequestVote(request) if self.rng.chance(self.plan.disrupt) => {
                request.disrupt_leader = true;
            }
            Message::InstallSnapshot { .. } => {
                if let Some(driver) = self.node_mut(from).driver_mut() {
                    driver.snapshot_sent(to, true);
                }
            }
            _ => {}
        }
        if self.plan.loss > 0 && self.rng.chance(self.plan.loss) {
            return self.reset(from, to, true);
        }
        let (now, (shortest, longest)) = (self.now, self.plan.delay);
        let sent = now + self.rng.between(shortest, longest);
        let link = self.link(from, to);
        if link.cut_until <= now {
            let at = (sent + link.late)
                .max(link.last_arrival)
                .max(link.held_until);
            link.last_arrival = at;
            let life = link.life;
            self.schedule(at, Event::Deliver(from, to, life, message));
        }
    }

    pub(super) fn arrive(&mut self, from: u64, to: u64, life: u64, message: Message) {
        if self.link(from, to).life == life && self.are_plugged(from, to) && self.is_up(to) {
            self.say(format_args!("{from} -> {to}: {message:?}"));
            let result = self.deliver(to, from, message);
            assert_eq!(result, Ok(()), "node {to} refuses what node {from} said");
        }
    }

    /// Checks that a message is the same after it was encoded and decoded, and that its entries match all others.
    fn examine(&mut self, message: &Message) {
        let mut payload = Vec::new();
        if let Message::AppendEntries(append) = message {
            let mut before = append.prev_term;
            for entry in &append.entries {
                self.check_entry(before, entry);
                before = entry.term;
                payload.extend_from_slice(&entry.payload.to_bytes());
            }
        }
        let (header, seq) = message.to_wire(0);
        let mut bytes = Vec::new();
        header.encode(seq, &mut bytes).expect("is small");
        let preamble = Preamble::decode(&bytes).expect("was encoded");
        let header = raft_rpc::Message::decode(preamble.kind, &bytes[Preamble::SIZE..]);
        let decoded = Message::from_wire(
            header.expect("was encoded"),
            preamble.seq,
            &Bytes::from(payload),
        );
        let mut decoded = decoded.expect("was encoded");
        if let Message::InstallSnapshot { meta: decoded, .. } = &mut decoded
            && let Message::InstallSnapshot { meta: sent, .. } = message
        {
            decoded.timestamp = sent.timestamp;
        }
        assert_eq!(decoded, *message);
    }

    /// Checks log matching: the same index and term mean the same entry and the same predecessor, in all messages and
    /// in all durable logs. Entries that are only in memory do not count: a sole voter that crashes before its term is
    /// durable takes the same term again.
    fn check_entry(&mut self, before: u64, entry: &LogEntry) {
        let this = (before, entry.payload.clone());
        let known = self.seen.entry((entry.index, entry.term));
        assert_eq!(*known.or_insert_with(|| this.clone()), this, "logs match");
    }

    pub(super) fn check_durable(&mut self, id: u64) {
        if self.plan.examines {
            let entries = &self.node(id).disk.durable.entries;
            let recent = entries[entries.len().saturating_sub(20)..].to_vec();
            for pair in recent.windows(2) {
                self.check_entry(pair[0].term, &pair[1]);
            }
        }
    }
}
