//! Streams between nodes, as in the real event loop: dialling, retries, and a separate connection for each snapshot.

use dq_server::internals::plan::{Meeting, meet_asked};
use dq_wire::raft_rpc::Greeting;

use super::*;

impl World {
    pub(super) fn send_peer(
        &mut self,
        node: usize,
        process: &mut Process,
        to: u64,
        address: &str,
        message: Message,
    ) {
        let runs_c = (self.nodes.iter()).any(|slot| slot.is_c && slot.local_node.id == to);
        // The C dqlite model would treat entries that it has compacted, or is still writing, as new.
        let message = if runs_c {
            message
        } else {
            self.with_overlap(process, message)
        };
        if runs_c
            && let Message::AppendEntries(append) = &message
            && append.entries.iter().any(|entry| entry.has_deltas())
        {
            return self.fail_at(node, "sends page deltas to a node that cannot read them");
        }
        self.trace(|| format!("n{} -> n{to} {}", node + 1, brief(&message)));
        let driver = process.machine.driver();
        let claims = self.nodes[node].claims.sends(
            (to, runs_c),
            &message,
            driver,
            process.on_disk(),
            |term| process.stored_in(term),
        );
        self.require(node, claims);
        let checks = &mut self.checks[self.nodes[node].cluster];
        checks.sent(&message);
        let repeats = checks.repeats(node, to, self.now, &message);
        self.require(node, repeats);
        if let Message::InstallSnapshot { term, meta } = message {
            let later = self.delay();
            let send = Deferred::SendSnapshot(to, address.to_owned(), term, meta);
            return self.defer(later, node, send);
        }
        let numbered = message.is_numbered();
        let Some(chunks) = codec::encode(&message, 0) else {
            return self.fail_at(node, "a message is too large");
        };
        if let Some(link) = process.outbound.moved(to, address) {
            self.hang_up(link, 0);
        }
        let local = self.nodes[node].clock.millis(self.now);
        if let Some(link) = process.outbound.stream(to) {
            self.send(*link, 0, Item::Bytes(joined(&chunks)));
        } else if !numbered {
            process.outbound.wait(local, to, address, chunks);
            self.dial(node, process);
        }
    }

    /// Randomly extends an append backwards, so that it overlaps entries that were already sent.
    fn with_overlap(&mut self, process: &Process, message: Message) -> Message {
        let overlaps = self.plan.overlaps;
        let mut append = match message {
            Message::AppendEntries(append) if overlaps > 0 && self.rng.chance(overlaps) => append,
            other => return other,
        };
        let driver = process.machine.driver();
        let earlier = append.prev_index.saturating_sub(1 + self.rng.below(8));
        let more = (earlier + 1..=append.prev_index).map(|index| driver.entry(index));
        let term = match earlier {
            0 => Some(0),
            _ => driver.term_at(earlier),
        };
        if let (Some(term), Some(mut entries)) = (term, more.collect::<Option<Vec<_>>>()) {
            entries.append(&mut append.entries);
            append.entries = entries;
            (append.prev_index, append.prev_term) = (earlier, term);
        }
        Message::AppendEntries(append)
    }

    /// Starts the dials that are due, and schedules the next one.
    pub(super) fn dial(&mut self, node: usize, process: &mut Process) {
        let incarnation = self.nodes[node].incarnation;
        let local = self.nodes[node].clock.millis(self.now);
        while let Some(dial) = process.outbound.dial(local) {
            let there = self.node_at(&dial.address);
            let later = match there {
                Some(there) if self.is_reachable(node, there) => 2 * self.delay(),
                // The kernel refuses the connection.
                Some(there) if self.nodes[there].is_host_up && self.net.reaches(node, there) => {
                    2 * self.delay()
                }
                _ => self.rng.between(1, 3000) * MS,
            };
            self.defer(later, node, Deferred::Dialled(dial.peer, dial.attempt));
        }
        let next = process.outbound.deadline();
        if std::mem::replace(&mut process.dials_at, next) != next
            && let Some(next) = next
        {
            let at = self.nodes[node].clock.time_of(next);
            self.at(at, Event::Redial(node, incarnation));
        }
    }

    pub(super) fn redial(&mut self, node: usize) {
        if self.nodes[node].is_c {
            return self.c_redial(node);
        }
        let Some(mut process) = self.nodes[node].process.take() else {
            return;
        };
        process.dials_at = None;
        self.dial(node, &mut process);
        self.nodes[node].process = Some(process);
    }

    /// Opens a link with a node's handshake. With a `peer`, it is the node's stream to that peer. Otherwise the node
    /// does not notice when it closes.
    pub(super) fn open_stream(&mut self, node: usize, peer: Option<u64>, there: usize) -> LinkId {
        self.open_stream_with(
            node,
            peer,
            there,
            legacy_greeting(&self.nodes[node].local_node),
        )
    }

    fn open_stream_with(
        &mut self,
        node: usize,
        peer: Option<u64>,
        there: usize,
        hello: Bytes,
    ) -> LinkId {
        let incarnation = self.nodes[node].incarnation;
        let ours = peer.map_or(End::Gone, |peer| End::Outbound {
            node,
            incarnation,
            peer,
        });
        let link = self.open_link(ours, node, there);
        self.send(link, 0, Item::Bytes(hello));
        link
    }

    /// Asks a peer for its cluster, before the stream to it is opened.
    pub(super) fn dialled(&mut self, node: usize, to: u64, attempt: u64) {
        if self.nodes[node].is_c {
            return self.c_dialled(node, to, attempt);
        }
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        let there = self.resolve(node, process.outbound.address(to));
        let there = there.filter(|there| !self.is_rejected(node, *there));
        let response = there
            .filter(|there| self.gets_response(node, *there))
            .map(|there| {
                let process = self.nodes[there].process.as_ref();
                process.and_then(|process| process.machine.cluster_id())
            });
        match response {
            Some(theirs) if self.is_probe_disrupted(node, to) => {
                let later = self.rng.between(1, 2000) * MS;
                self.defer(later, node, Deferred::Responded(to, attempt, theirs));
            }
            _ => self.connect(node, to, attempt, response),
        }
    }

    /// Opens the stream to a peer, if it has responded to the cluster identity probe.
    pub(super) fn connect(
        &mut self,
        node: usize,
        to: u64,
        attempt: u64,
        response: Option<Option<ClusterId>>,
    ) {
        let Some(mut process) = self.nodes[node].process.take() else {
            return;
        };
        let local = self.nodes[node].clock.millis(self.now);
        if process.outbound.is_dialling(to, attempt) {
            let address = process.outbound.address(to).to_owned();
            let ours = process.machine.cluster_id();
            let meeting = meet_asked(ours, response.ok_or("no answer")).ok();
            if meeting.is_some_and(|meeting| meeting != Meeting::Same) {
                let later = 2 * self.delay();
                self.defer(later, node, Deferred::RecheckCluster(address.clone()));
            }
            let local_node = &self.nodes[node].local_node;
            let hello = greeting(local_node, ours, to, &address);
            // A stale name may resolve to this node itself.
            self.nodes[node].process = Some(process);
            let there = meeting.and_then(|_| self.resolve(node, &address));
            process = self.nodes[node].process.take().expect("just put back");
            match there.map(|there| self.open_stream_with(node, Some(to), there, hello)) {
                Some(link) if meeting != Some(Meeting::Foreign) => {
                    for chunks in process.outbound.connected(local, to, link) {
                        self.send(link, 0, Item::Bytes(joined(&chunks)));
                    }
                    let connected = Mail::Input(Input::PeerConnected(to));
                    process.mail.push_back(connected);
                }
                link => {
                    if let Some(link) = link {
                        self.hang_up(link, 0);
                    }
                    process.outbound.ended(local, to);
                    process.mail.push_back(Mail::Input(Input::DialFailed(to)));
                }
            }
            self.dial(node, &mut process);
        }
        self.nodes[node].process = Some(process);
        self.schedule_turn(node);
    }

    pub(super) fn send_snapshot(
        &mut self,
        node: usize,
        to: u64,
        address: &str,
        term: u64,
        meta: SnapshotMeta,
    ) {
        let there = self.resolve(node, address);
        let process = self.nodes[node].process.as_ref();
        let cluster = process.and_then(|process| process.machine.cluster_id());
        let hello = greeting(&self.nodes[node].local_node, cluster, to, address);
        let index = meta.index;
        let reader = snapshot::open_to_send(&self.nodes[node].disk, &meta).ok();
        if reader.is_none() {
            self.post(node, Mail::Input(Input::SnapshotUnreadable(index)));
        }
        let head = reader.as_ref().and_then(|reader| {
            codec::encode(&Message::InstallSnapshot { term, meta }, reader.size())
        });
        let (Some(there), Some(mut reader), Some(head)) = (there, reader, head) else {
            return self.post(node, Mail::Input(Input::SnapshotSent(to, false)));
        };
        let mut data = Vec::new();
        let whole = snapshot::hand_on_snapshot(&mut reader, SNAPSHOT_CHUNK, |chunk| {
            data.extend_from_slice(chunk);
            Ok(())
        });
        let link = self.open_stream_with(node, None, there, hello);
        self.send(link, 0, Item::Bytes(head.concat().into()));
        for chunk in chunks(&data.into()) {
            self.send(link, 0, Item::Bytes(chunk));
        }
        self.hang_up(link, 0);
        if let Err(why) = whole {
            self.trace(|| format!("n{} aborts a snapshot transfer: {why}", node + 1));
            self.post(node, Mail::Input(Input::SnapshotUnreadable(index)));
            return self.post(node, Mail::Input(Input::SnapshotSent(to, false)));
        }
        // The send may be reported as failed even though all data arrived, and the snapshot is then sent again.
        let sent = self.rng.chance(700);
        let later = self.delay();
        self.mail_after(later, node, Mail::Input(Input::SnapshotSent(to, sent)));
    }
}

/// Splits a snapshot into chunks for sending.
pub(super) fn chunks(data: &Bytes) -> impl Iterator<Item = Bytes> {
    let chunks = data.chunks(SNAPSHOT_CHUNK);
    chunks.map(|chunk| data.slice_ref(chunk))
}

/// Returns a dq node's handshake on a stream to node `to`.
fn greeting(local_node: &Identity, cluster: Option<ClusterId>, to: u64, address: &str) -> Bytes {
    let greeting = Greeting {
        cluster: cluster.map(|cluster| cluster.0),
        to,
        dialled: address.as_bytes(),
    };
    let mut bytes = Vec::new();
    greeting.encode_connect(&mut bytes, local_node.id, local_node.address.as_bytes());
    bytes.into()
}

/// Returns the handshake of C dqlite.
pub(super) fn legacy_greeting(local_node: &Identity) -> Bytes {
    let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
    let (id, address) = (local_node.id, local_node.address.as_bytes());
    Request::Connect { id, address }.encode(&mut bytes);
    bytes.into()
}

pub(super) fn brief(message: &Message) -> String {
    match message {
        Message::AppendEntries(m) => format!(
            "append t{} prev {}/{} commit {} entries {} seq {}",
            m.term,
            m.prev_index,
            m.prev_term,
            m.leader_commit,
            m.entries.len(),
            m.stamp.seq
        ),
        other => format!("{:.160}", format!("{other:?}")),
    }
}
