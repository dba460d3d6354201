//! Outbound connections of the simulated C dqlite nodes. A connection is opened for the first message, and reopened as
//! soon as a write fails. A failed dial is retried after a second.

use dq_raft::AppendEntriesResult;

use super::streams::{brief, chunks};
use super::*;
use crate::c_node::{CPeer, CProcess, KEPT, Stream, encode_snapshot};

impl World {
    pub(super) fn c_send(
        &mut self,
        node: usize,
        process: &mut CProcess,
        to: u64,
        address: &str,
        message: Message,
    ) {
        self.trace(|| format!("n{} -> n{to} {}", node + 1, brief(&message)));
        self.checks[0].sent(&message);
        let slot = &self.nodes[node];
        // C dqlite's rejection of a stale leader's append that starts at the first entry looks like an acknowledgement
        // of the whole log. Only the leader of the response's term would treat it as one.
        if let Message::AppendEntriesResult(AppendEntriesResult {
            term,
            rejected: 0,
            last_index,
            ..
        }) = message
            && last_index > slot.c_disk.last()
            && self.checks[0]
                .leader(term)
                .is_none_or(|leader| self.nodes[leader].local_node.id == to)
        {
            let last = slot.c_disk.last();
            self.fail(format!(
                "node {} of C dqlite acknowledges {last_index}, its disk has {last}",
                node + 1
            ));
        }
        match message {
            Message::InstallSnapshot { term, .. } => {
                let later = self.disk_time(node);
                let address = address.to_owned();
                self.defer(later, node, Deferred::CSendSnapshot(to, address, term));
            }
            message => match codec::encode(&message, 0) {
                Some(chunks) => self.c_write(node, process, to, address, message, chunks),
                None => self.fail_at(node, "a message is too large"),
            },
        }
    }

    /// Sends the latest snapshot, which has just been read from disk, on the normal connection.
    pub(super) fn c_send_snapshot(&mut self, node: usize, to: u64, address: &str, term: u64) {
        let Some(mut process) = self.nodes[node].c.take() else {
            return;
        };
        let disk = &self.nodes[node].c_disk;
        if let Some(meta) = disk.durable.snapshot.clone() {
            let data = Bytes::from(encode_snapshot(&disk.databases, &mut self.rng));
            let message = Message::InstallSnapshot { term, meta };
            if let Some(mut encoded) = codec::encode(&message, data.len() as u64) {
                encoded.extend(chunks(&data));
                self.c_write(node, &mut process, to, address, message, encoded);
            }
        }
        self.nodes[node].c = Some(process);
    }

    fn c_write(
        &mut self,
        node: usize,
        process: &mut CProcess,
        to: u64,
        address: &str,
        message: Message,
        chunks: Vec<Bytes>,
    ) {
        let has_moved = |peer: &CPeer| peer.address != address;
        if process.peers.get(&to).is_some_and(has_moved)
            && let Some(peer) = process.peers.remove(&to)
        {
            for (message, _) in peer.waiting {
                process.node.send_failed(to, &message);
            }
            if let Stream::Connected(link) = peer.stream {
                self.hang_up(link, 0);
            }
        }
        let peer = process.peers.entry(to).or_insert_with(|| CPeer {
            address: address.to_owned(),
            stream: Stream::Idle,
            waiting: VecDeque::new(),
        });
        match peer.stream {
            Stream::Connected(link) => {
                for chunk in chunks {
                    self.send(link, 0, Item::Bytes(chunk));
                }
                return;
            }
            Stream::Broken => {
                peer.stream = Stream::Idle;
                process.node.send_failed(to, &message);
            }
            _ => peer.waiting.push_back((message, chunks)),
        }
        if peer.stream == Stream::Idle {
            self.c_dial(node, process, to);
        }
    }

    fn c_dial(&mut self, node: usize, process: &mut CProcess, to: u64) {
        process.attempts += 1;
        let attempt = process.attempts;
        let Some(peer) = process.peers.get_mut(&to) else {
            return;
        };
        peer.stream = Stream::Dialling(attempt);
        let later = match self.reachable_at(node, &peer.address) {
            Some(_) => 2 * self.delay(),
            None => self.rng.between(1, 3000) * MS,
        };
        self.defer(later, node, Deferred::Dialled(to, attempt));
    }

    pub(super) fn c_dialled(&mut self, node: usize, to: u64, attempt: u64) {
        let Some(mut process) = self.nodes[node].c.take() else {
            return;
        };
        let incarnation = self.nodes[node].incarnation;
        let local = self.nodes[node].clock.millis(self.now);
        if let Some(peer) = process.peers.get_mut(&to)
            && peer.stream == Stream::Dialling(attempt)
        {
            if let Some(there) = self.reachable_at(node, &peer.address) {
                let link = self.open_stream(node, Some(to), there);
                for chunk in peer.waiting.drain(..).flat_map(|(_, chunks)| chunks) {
                    self.send(link, 0, Item::Bytes(chunk));
                }
                peer.stream = Stream::Connected(link);
            } else {
                while peer.waiting.len() > KEPT
                    && let Some((message, _)) = peer.waiting.pop_front()
                {
                    process.node.send_failed(to, &message);
                }
                let retry = local + RETRY_MS;
                peer.stream = Stream::Waiting(retry);
                let at = self.nodes[node].clock.time_of(retry);
                self.at(at, Event::Redial(node, incarnation));
            }
        }
        self.nodes[node].c = Some(process);
    }

    pub(super) fn c_redial(&mut self, node: usize) {
        let Some(mut process) = self.nodes[node].c.take() else {
            return;
        };
        let local = self.nodes[node].clock.millis(self.now);
        let due = |peer: &CPeer| matches!(peer.stream, Stream::Waiting(at) if at <= local);
        let peers = process.peers.iter().filter(|(_, peer)| due(peer));
        let ids: Vec<u64> = peers.map(|(id, _)| *id).collect();
        for id in ids {
            self.c_dial(node, &mut process, id);
        }
        self.nodes[node].c = Some(process);
    }
}
