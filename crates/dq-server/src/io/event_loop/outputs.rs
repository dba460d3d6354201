//! Dispatches the node's outputs to sockets and threads.

use std::time::Duration;

use dq_raft::{DiskOp, HeartbeatSeq, Message, Persist};

use super::{EventLoop, LoopError};
use crate::exec::Job;
use crate::io::disk::storage::DiskWork;
use crate::io::indexes;
use crate::io::peer::read_index::Question;
use crate::io::sys::clock::{now_ms, thread_cpu_micros};
use crate::node::raft::codec;
use crate::node::sessions::connection::ConnId;
use crate::node::{Input, Output};

/// Long enough to amortise the cost of a job, and well below the resolution of statement timeouts and the slow log.
const TIME_SLICE: Duration = Duration::from_micros(200);

impl EventLoop {
    /// Executes the node's outputs, stopping at the first job that has to run on this thread.
    pub(super) fn execute_outputs(&mut self) {
        self.parts.read_index.follow(self.parts.node.leader_id());
        while self.job.is_none()
            && let Some(output) = self.parts.node.poll_output()
        {
            match output {
                Output::Send {
                    conn,
                    chunks,
                    notify,
                } => {
                    if let Some(socket) = self.sockets.get_mut(&conn) {
                        for chunk in chunks {
                            socket.push(chunk);
                        }
                        socket.notify |= notify;
                        self.to_flush.push_back(conn);
                    }
                }
                Output::Close(conn) => {
                    if let Some(socket) = self.sockets.get_mut(&conn) {
                        socket.closing = true;
                        self.to_flush.push_back(conn);
                    }
                }
                Output::Cut(conn) => self.remove(conn),
                Output::Pause(conn) => {
                    if let Some(socket) = self.sockets.get_mut(&conn) {
                        socket.paused = true;
                    }
                }
                Output::Resume(conn) => {
                    if let Some(socket) = self.sockets.get_mut(&conn) {
                        socket.paused = false;
                        if !socket.drained {
                            self.to_read.insert(conn);
                        }
                    }
                }
                Output::ProbeClient(conn, seconds) => {
                    if let Some(socket) = self.sockets.get_mut(&conn) {
                        socket.probe(seconds);
                    }
                }
                Output::Execute(conn, job) => self.execute(conn, job),
                Output::Persist(persist) => {
                    self.metrics.log_bytes += entry_bytes(&persist);
                    if matches!(persist.ops[..], [DiskOp::Prune { .. }]) {
                        self.housekeeping_at_bytes = 0;
                    }
                    if matches!(persist.ops[..], [DiskOp::RemoveOlderSnapshots]) {
                        self.parts.background.erase_free_slots();
                    }
                    self.parts.log_writer.persist(persist);
                }
                Output::ReadLog(range) => self.parts.background.read_log(range),
                Output::LoadPages(conn, version, numbers) => {
                    self.parts.background.loader.load(conn, version, numbers);
                }
                Output::Snapshot(meta, databases) => {
                    let of_c = self.parts.node.written_by_c();
                    self.parts.background.snapshot(meta, databases, of_c);
                }
                Output::StoreLease(bound_ms) => self.parts.background.store_lease(bound_ms),
                Output::StoreCluster(id) => {
                    (self.parts.log_writer.queue()).push(DiskWork::StoreCluster(id));
                    self.parts.peers.set_cluster(id);
                }
                Output::Claimed(address) => self.parts.peers.doubt(address),
                Output::Redial(id) => self.parts.peers.redial(now_ms(), id),
                Output::SendPeer {
                    to,
                    address,
                    message,
                } => self.send_peer(to, &address, message),
                Output::ReceiveSnapshot(conn, meta, size) => {
                    self.parts.receiver.begin(conn, *meta, size);
                }
                Output::SnapshotData(conn, bytes) => self.parts.receiver.data(conn, bytes),
                Output::CancelSnapshot(to) => self.parts.background.cancel_snapshot(to),
                Output::Poll(members) => self.parts.peers.poll(members),
                Output::AskHandover(address, term) => {
                    self.parts.peers.ask_handover(address, self.parts.id, term);
                }
                Output::CheckIndexes(check) => {
                    let (client, node) = dq_client::internals::pipe::pair();
                    self.adopt_pipe(node, self.parts.mailbox.clone());
                    indexes::start(client, &self.parts.mailbox, self.parts.id, *check);
                }
                Output::Applied(name, version) => {
                    let old = self.parts.reads.applied(&name, version);
                    self.hold(old);
                }
                Output::ReadReady(id, response) => self.parts.reads.ready(id, response),
                Output::AskReadIndex(slot, address, state) => {
                    let (cluster, registry) =
                        (self.parts.node.cluster_id(), self.parts.poll.registry());
                    let question = Question {
                        address,
                        cluster,
                        state,
                    };
                    self.parts
                        .read_index
                        .ask(now_ms(), slot, question, registry);
                }
                Output::EndRead(id) => self.parts.reads.interrupt(id),
                Output::Transferred(done) => {
                    for reply in self.transferring.drain(..) {
                        // The caller may have given up.
                        let _ = reply.send(done);
                    }
                }
                Output::Discard(meta) => self.parts.receiver.discard(&meta),
                Output::Fatal(why) => self.stopped = Some(Err(LoopError::Replica(why))),
                Output::Stopped => {
                    self.stopped.get_or_insert(Ok(()));
                }
            }
        }
        if self.job.is_none() {
            self.parts.reads.observe(&self.parts.node);
        }
    }

    fn execute(&mut self, conn: ConnId, mut job: Box<Job>) {
        job.rights.values_max = self.parts.values_max;
        job.rights.time_slice = TIME_SLICE;
        job.rights.cpu_clock = Some(thread_cpu_micros);
        if job.rights.inline {
            let is_penalised = self.parts.workers.any_penalised() && {
                let client = self.client(conn);
                let workers = &mut self.parts.workers;
                workers.is_penalised(now_ms(), client, job.session)
                    || !workers.has_capacity(client, job.rights.has_write_lock)
            };
            if !is_penalised {
                self.job = Some((conn, job));
                return;
            }
            self.step(Input::Moved(conn));
        }
        let client = self.client(conn);
        self.parts.workers.run(now_ms(), conn, client, job);
    }

    fn send_peer(&mut self, to: u64, address: &str, message: Message) {
        if let Message::InstallSnapshot { term, meta } = message {
            return self
                .parts
                .background
                .send_snapshot(&self.parts.peers, to, address, term, meta);
        }
        let Some(chunks) = codec::encode(&message, 0) else {
            log::error!("message to node {to} dropped: larger than nodes accept");
            return;
        };
        if matches!(&message, Message::AppendEntries(m) if m.stamp == HeartbeatSeq::FAST_HEARTBEAT)
        {
            self.parts.peers.keep_alive(to, address);
        }
        let numbered = message.is_numbered();
        if !self
            .parts
            .peers
            .send(now_ms(), to, address, chunks, numbered)
        {
            self.feed(Input::PeerLost(to));
        }
    }
}

/// Returns the total payload size of the entries to persist, in bytes.
fn entry_bytes(persist: &Persist) -> u64 {
    let bytes = |op: &DiskOp| match op {
        DiskOp::Append { entries } => entries.iter().map(|entry| entry.payload.len() as u64).sum(),
        _ => 0,
    };
    persist.ops.iter().map(bytes).sum()
}
