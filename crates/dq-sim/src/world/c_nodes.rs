//! Driving the simulated C dqlite nodes: startup, event loop, disk writes and incoming messages.

use dq_raft::{DiskOp, Effect, PeerId};
use dq_wire::command::encode_undo;
use dq_wire::{Header, PROTOCOL_LEGACY, Response, Role};

use super::*;
use crate::c_node::{CDisk, CMail, CProcess, Conn, Databases, Stream, decode_snapshot};

impl Slot {
    /// Returns whether a process runs here.
    pub(crate) fn runs(&self) -> bool {
        self.process.is_some() || self.c.is_some()
    }

    /// Returns the last applied entry, if that is the end of the log.
    pub(super) fn settled_at(&self) -> Option<u64> {
        if let Some(c) = &self.c {
            let (node, last) = (&c.node, c.node.last());
            return (node.applied() == last && node.stored() == last).then_some(last);
        }
        let status = self.process.as_ref()?.machine.status();
        (status.applied_index == status.last_index).then_some(status.applied_index)
    }

    /// Returns the node's state, for the report on nodes that do not converge.
    pub(super) fn state(&self) -> String {
        match (&self.process, &self.c) {
            (Some(process), _) => format!("{:?}", process.machine.status()),
            (None, Some(process)) => {
                let node = &process.node;
                format!(
                    "C, {:?} in term {}, {} entries, stored {}, committed {}, applied {}",
                    node.role,
                    node.term,
                    node.last(),
                    node.stored(),
                    node.commit(),
                    node.applied()
                )
            }
            (None, None) => "down".to_owned(),
        }
    }
}

impl World {
    pub(super) fn c_boot(&mut self, node: usize) {
        let seed = self.rng.word();
        let slot = &self.nodes[node];
        let local = slot.clock.millis(self.now);
        let mut process = Box::new(CProcess::boot(
            slot.local_node.id,
            &self.plan,
            seed,
            &slot.c_disk,
            local,
        ));
        let incarnation = slot.incarnation;
        self.trace(|| {
            format!(
                "n{} starts as C dqlite, incarnation {incarnation}",
                node + 1
            )
        });
        self.checks[0].started(node, process.node.term);
        let flow = self.c_execute_effects(node, &mut process);
        self.c_put_back(node, process, flow);
    }

    fn c_put_back(&mut self, node: usize, process: Box<CProcess>, flow: ControlFlow<Crash>) {
        self.nodes[node].c = Some(process);
        if let ControlFlow::Break(crash_kind) = flow {
            self.crash(node, crash_kind);
        }
        self.schedule_turn(node);
    }

    pub(super) fn c_post(&mut self, node: usize, mail: CMail) {
        if let Some(process) = &mut self.nodes[node].c {
            process.mail.push_back(mail);
            self.schedule_turn(node);
        }
    }

    pub(super) fn c_turn(&mut self, node: usize) {
        let Some(mut process) = self.nodes[node].c.take() else {
            return;
        };
        let flow = self.c_whole_turn(node, &mut process);
        self.c_put_back(node, process, flow);
    }

    fn c_whole_turn(&mut self, node: usize, process: &mut CProcess) -> ControlFlow<Crash> {
        let local = self.nodes[node].clock.millis(self.now);
        for mail in std::mem::take(&mut process.mail) {
            match mail {
                CMail::Bytes(conn, bytes) => self.c_bytes(node, process, conn, &bytes)?,
                CMail::Closed(conn) => _ = process.conns.remove(&conn),
                CMail::Durable(persist) => process.node.durable(local, persist),
                CMail::Failed(persist, installs) => {
                    // Writes queued since the failure fail too.
                    let disk = &mut self.nodes[node].c_disk;
                    let more = disk.fail().is_some_and(|(_, installs)| installs);
                    disk.failed = false;
                    process.node.write_failed(local, persist);
                    if installs || more {
                        self.c_execute_effects(node, process)?;
                        return ControlFlow::Break(Crash::Kill);
                    }
                }
                CMail::SnapshotWritten(meta, written) => {
                    process.node.snapshot_ended(*meta, written);
                }
            }
            self.c_execute_effects(node, process)?;
        }
        if process.node.deadline() <= local {
            process.node.tick(local);
            self.c_execute_effects(node, process)?;
            self.c_write_while_alone(process, local);
            self.c_hand_over(process, local);
            self.c_execute_effects(node, process)?;
        }
        if let Some(meta) = process.node.begin_snapshot() {
            let later = self.disk_time(node);
            let databases = process.databases.clone();
            self.defer(later, node, Deferred::CSnapshot(meta, databases));
        }
        ControlFlow::Continue(())
    }

    /// Grows the log of the node that bootstrapped the cluster, as its clients would.
    fn c_write_while_alone(&mut self, process: &mut CProcess, local: u64) {
        let forms = self.shared.borrow().phase == Phase::Setup;
        if forms && process.node.is_settled_leader() {
            for _ in 0..self.rng.below(8) {
                process.node.propose(local, encode_undo(0).into());
            }
        }
    }

    /// The model executes no SQL, so after a while it transfers leadership to a dq node, promoting it to voter if
    /// needed.
    fn c_hand_over(&mut self, process: &mut CProcess, local: u64) {
        let election = self.plan.election_ms;
        if process.leads_until.is_none_or(|until| local < until)
            || !process.node.is_settled_leader()
        {
            return;
        }
        process.leads_until = Some(local + election / 2);
        let ours = self.nodes.iter().filter(|slot| !slot.is_c);
        let ours: Vec<&Identity> = ours.map(|slot| &slot.local_node).collect();
        let members = process.node.configuration();
        let votes = |id: &u64| members.server(*id).is_some_and(|s| s.role == Role::Voter);
        let voters: Vec<u64> = ours
            .iter()
            .map(|identity| identity.id)
            .filter(votes)
            .collect();
        let any = self.rng.below(ours.len());
        if let Some(to) = voters.get(any % voters.len().max(1)) {
            process.node.transfer(local, *to);
        } else {
            let Identity { id, address } = ours[any].clone();
            process.node.give_vote(local, &PeerId { id, address });
        }
    }

    /// Executes the model's effects in order.
    fn c_execute_effects(&mut self, node: usize, process: &mut CProcess) -> ControlFlow<Crash> {
        let durable = &mut self.nodes[node].c_disk.durable;
        (durable.term, durable.vote) = (process.node.term, process.node.vote);
        if let Some(why) = process.node.unavailable() {
            self.fail(format!("node {} of C dqlite shuts down: {why}", node + 1));
            return ControlFlow::Break(Crash::Kill);
        }
        let mut effects = Vec::new();
        process.node.ready(&mut effects);
        for effect in effects {
            if let Some(left) = &mut self.nodes[node].crashes_in {
                if *left == 0 {
                    return ControlFlow::Break(Crash::Kill);
                }
                *left -= 1;
            }
            self.c_effect(node, process, effect);
        }
        let checked = self.checks[0].check_c_node(node, process);
        self.note(1, &[node as u64, process.node.applied()]);
        if let Err(why) = checked {
            self.fail(format!("node {} of C dqlite: {why}", node + 1));
        }
        ControlFlow::Continue(())
    }

    fn c_effect(&mut self, node: usize, process: &mut CProcess, effect: Effect) {
        match effect {
            Effect::Send {
                to,
                address,
                message,
            } => self.c_send(node, process, to, &address, message),
            Effect::Persist(persist) => {
                let disk = &mut self.nodes[node].c_disk;
                let installs = |op: &DiskOp| matches!(op, DiskOp::InstallSnapshot { .. });
                if persist.ops.iter().any(installs) {
                    disk.arrived = process.arriving.take().unwrap_or_default();
                }
                disk.queue.push_back(persist);
                self.c_start_disk(node, process);
            }
            Effect::Apply(entry) => {
                if let Err(why) = process.apply(&entry) {
                    let (node, index) = (node + 1, entry.index);
                    self.fail(format!("node {node} of C dqlite: entry {index}: {why}"));
                }
            }
            Effect::Restore(_) => process.databases = self.nodes[node].c_disk.databases.clone(),
            Effect::LeadershipBegan(leadership) => {
                self.trace(|| format!("n{} leads term {} as C dqlite", node + 1, leadership.term));
                let local = self.nodes[node].clock.millis(self.now);
                let while_ms = self.rng.below(3 * self.plan.election_ms);
                process.leads_until = Some(local + while_ms);
            }
            Effect::LeadershipEnded(_) => process.leads_until = None,
            _ => self.fail(format!(
                "node {} of C dqlite: an effect that only dq has",
                node + 1
            )),
        }
    }

    fn c_start_disk(&mut self, node: usize, process: &mut CProcess) {
        if !process.disk_busy && self.nodes[node].c_disk.begin() {
            process.disk_busy = true;
            let later = self.disk_time(node);
            self.after(later, Event::Disk(node, self.nodes[node].incarnation));
        }
    }

    pub(super) fn c_disk_done(&mut self, node: usize) {
        let Some(mut process) = self.nodes[node].c.take() else {
            return;
        };
        process.disk_busy = false;
        let flow = self.c_disk_work(node, &mut process);
        self.c_start_disk(node, &mut process);
        self.c_put_back(node, process, flow);
    }

    fn c_disk_work(&mut self, node: usize, process: &mut CProcess) -> ControlFlow<Crash> {
        let disk: &mut CDisk = &mut self.nodes[node].c_disk;
        if let Some(left) = &mut disk.cut_in {
            if *left == 0 {
                return ControlFlow::Break(Crash::Power);
            }
            *left -= 1;
        }
        if disk.failed {
            return ControlFlow::Continue(());
        }
        if disk.writes() && (disk.full || disk.fails) {
            disk.fails = false;
            if let Some((first, installs)) = disk.fail() {
                process.mail.push_back(CMail::Failed(first, installs));
            }
        } else if let Some(persist) = disk.complete() {
            process.mail.push_back(CMail::Durable(persist));
        }
        ControlFlow::Continue(())
    }

    pub(super) fn c_snapshot_due(&mut self, node: usize, meta: SnapshotMeta, databases: Databases) {
        let disk = &mut self.nodes[node].c_disk;
        let written = !disk.full;
        if written {
            disk.durable.snapshot = Some(meta.clone());
            disk.databases = databases;
        }
        self.trace(|| format!("n{} writes a snapshot at {}", node + 1, meta.index));
        self.c_post(node, CMail::SnapshotWritten(Box::new(meta), written));
    }

    /// Handles an item that arrives on a link.
    pub(super) fn c_arrive(&mut self, node: usize, id: LinkId, end: usize, conn: u64, item: Item) {
        let incarnation = self.nodes[node].incarnation;
        match item {
            Item::Open => {
                let Some(process) = &mut self.nodes[node].c else {
                    return;
                };
                let conn = process.next_conn;
                process.next_conn += 1;
                let accepted = Conn {
                    link: id,
                    buffer: BytesMut::new(),
                    greeted: false,
                    peer: None,
                    arriving: None,
                };
                process.conns.insert(conn, accepted);
                if let Some(link) = self.net.links.get_mut(id) {
                    link.ends[end] = End::Accepted {
                        node,
                        incarnation,
                        conn,
                    };
                }
            }
            Item::Bytes(bytes) => {
                self.hash = xxh3_64_with_seed(&bytes, self.hash);
                self.c_post(node, CMail::Bytes(conn, bytes));
            }
            Item::Eof => self.c_post(node, CMail::Closed(conn)),
        }
    }

    /// Parses and handles the complete messages in a connection's buffer.
    fn c_bytes(
        &mut self,
        node: usize,
        process: &mut CProcess,
        id: u64,
        bytes: &Bytes,
    ) -> ControlFlow<Crash> {
        if let Some(conn) = process.conns.get_mut(&id) {
            conn.buffer.extend_from_slice(bytes);
        }
        loop {
            let Some(conn) = process.conns.get_mut(&id) else {
                return ControlFlow::Continue(());
            };
            let Some(peer) = conn.peer.clone() else {
                if self.c_greeting(process, id) {
                    continue;
                }
                return ControlFlow::Continue(());
            };
            let message = match conn.arriving.take() {
                Some((term, meta, size)) => {
                    if (conn.buffer.len() as u64) < size {
                        conn.arriving = Some((term, meta, size));
                        return ControlFlow::Continue(());
                    }
                    let data = conn.buffer.split_to(size as usize);
                    match decode_snapshot(&data) {
                        Ok(databases) => process.arriving = Some(databases),
                        Err(why) => self.fail(format!("node {} got a snapshot: {why}", node + 1)),
                    }
                    Message::InstallSnapshot { term, meta }
                }
                None => match codec::take(&mut conn.buffer) {
                    Ok(Some(codec::Received::Message(message))) => message,
                    Ok(Some(codec::Received::Snapshot {
                        term,
                        meta,
                        data_size,
                    })) => {
                        conn.arriving = Some((term, meta, data_size));
                        continue;
                    }
                    Ok(None) => return ControlFlow::Continue(()),
                    Err(why) => {
                        self.fail(format!("node {} heard {why}", node + 1));
                        return ControlFlow::Continue(());
                    }
                },
            };
            let local = self.nodes[node].clock.millis(self.now);
            process.node.receive(local, &peer, message);
            self.c_execute_effects(node, process)?;
        }
    }

    /// Handles a peer's handshake or a client's LEADER request. Any other request closes the connection. Returns true
    /// if the buffer may hold more.
    fn c_greeting(&mut self, process: &mut CProcess, id: u64) -> bool {
        let Some(conn) = process.conns.get_mut(&id) else {
            return false;
        };
        if !conn.greeted {
            let Some(word) = conn.buffer.first_chunk::<8>() else {
                return false;
            };
            conn.greeted = [PROTOCOL_V1, PROTOCOL_LEGACY].contains(&u64::from_le_bytes(*word));
            if conn.greeted {
                bytes::Buf::advance(&mut conn.buffer, 8);
                return true;
            }
        } else {
            let Ok(header) = Header::decode(&conn.buffer) else {
                return false;
            };
            let size = Header::SIZE + header.body_size() as usize;
            if conn.buffer.len() < size {
                return false;
            }
            let message = conn.buffer.split_to(size);
            match Request::decode(&header, &message[Header::SIZE..]) {
                Ok(Request::Connect { id, address }) => {
                    let address = String::from_utf8_lossy(address).into_owned();
                    conn.peer = Some(PeerId { id, address });
                    return true;
                }
                Ok(Request::Leader) => {
                    let link = conn.link;
                    let leader = process.node.leader();
                    let mut response = Vec::new();
                    Response::Server {
                        id: leader.map_or(0, |peer| peer.id),
                        address: leader.map_or(b"", |peer| peer.address.as_bytes()),
                    }
                    .encode(&mut response);
                    self.send(link, 1, Item::Bytes(response.into()));
                    return true;
                }
                _ => {}
            }
        }
        if let Some(conn) = process.conns.remove(&id) {
            self.hang_up(conn.link, 1);
        }
        false
    }

    /// Breaks a stream. Its node notices when it next sends something.
    pub(super) fn c_broken(&mut self, node: usize, peer: u64, id: LinkId) {
        if let Some(process) = &mut self.nodes[node].c
            && let Some(known) = process.peers.get_mut(&peer)
            && known.stream == Stream::Connected(id)
        {
            known.stream = Stream::Broken;
        }
    }
}
