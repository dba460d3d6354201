//! The simulated network, and checks on the messages sent over it.

use bytes::Bytes;
use dq_wire::raft_rpc::{self, Preamble};

use super::Cluster;
use super::events::Event;
use super::plan::DEFAULT_TIMEOUTS;
use crate::{LogEntry, Message};

/// The connection from one node to another.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Link {
    /// The connection's generation. Messages from earlier generations are dropped.
    generation: u64,
    /// Additional delay.
    pub(super) late: u64,
    /// When the last message arrives. Messages on one connection are never reordered.
    last_arrival: u64,
    /// Nothing arrives before this time.
    pub(super) held_until: u64,
    /// Messages sent before this time are dropped.
    cut_until: u64,
}

impl Cluster {
    pub(super) fn link(&mut self, from: u64, to: u64) -> &mut Link {
        &mut self.links[from as usize - 1][to as usize - 1]
    }

    pub(super) fn are_plugged(&self, one: u64, other: u64) -> bool {
        !self.unplugged.contains(&one) && !self.unplugged.contains(&other)
    }

    /// Resets a connection. Its in-flight messages are either lost or may be overtaken by later ones.
    pub(super) fn reset(&mut self, from: u64, to: u64, lost: bool) {
        let link = self.link(from, to);
        link.generation += u64::from(lost);
        (link.last_arrival, link.held_until) = (0, 0);
        self.schedule(self.now, Event::Reconnect(from, to));
    }

    /// Resets all of a node's connections. Messages to it are lost, and so are its own if `lost` is set.
    pub fn reset_all(&mut self, id: u64, lost: bool) {
        for peer in self.ids().filter(|peer| *peer != id) {
            self.reset(peer, id, true);
            self.reset(id, peer, lost);
        }
    }

    /// Drops the messages sent for a while and, if `lost` is set, those in flight.
    pub(super) fn cut(&mut self, from: u64, to: u64, lost: bool, length: u64) {
        let until = self.now + length;
        let link = self.link(from, to);
        link.cut_until = until;
        link.generation += u64::from(lost);
        self.schedule(until, Event::Reconnect(from, to));
        if lost && self.plan.timeouts == [DEFAULT_TIMEOUTS] {
            // To the failure detector, a firewall that resets and refuses connections looks like a crash.
            self.with(to, |driver, now| {
                driver.stream_closed(now, from);
                driver.dial_failed(from);
            });
        }
    }

    pub(super) fn send(&mut self, from: u64, to: u64, mut message: Message) {
        if !self.ids().contains(&to) {
            return;
        }
        if self.plan.examines {
            self.check_message(&message);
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
            let generation = link.generation;
            self.schedule(at, Event::Deliver(from, to, generation, message));
        }
    }

    pub(super) fn arrive(&mut self, from: u64, to: u64, generation: u64, message: Message) {
        if self.link(from, to).generation == generation
            && self.are_plugged(from, to)
            && self.is_up(to)
        {
            self.trace(format_args!("{from} -> {to}: {message:?}"));
            let result = self.deliver(to, from, message);
            assert_eq!(result, Ok(()), "node {to} refuses what node {from} said");
        }
    }

    /// Checks that a message round-trips through the wire format, and that its entries satisfy log matching.
    fn check_message(&mut self, message: &Message) {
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

    /// Checks the log matching property: across all messages and durable logs, the same index and term imply the same
    /// entry and the same predecessor. Entries that are only in memory are exempt, because a sole voter that crashes
    /// before its term is durable reuses that term.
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
