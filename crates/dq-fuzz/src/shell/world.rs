//! Carries out the node's outputs.

use bytes::{Bytes, BytesMut};
use dq_raft::{DiskOp, Message, Persist, RaftRole, SnapshotMeta, SnapshotReader, SnapshotWriter};
use dq_server::internals::exec::Job;
use dq_server::internals::node::messages::{self, Received};
use dq_server::internals::node::replay::Databases;
use dq_server::internals::node::{Input, Output, Polled};
use dq_server::internals::receiver;
use dq_server::internals::snapshot;

use super::{SAID_MAX, Shell, jobs, works};

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Arriving {
    meta: SnapshotMeta,
    size: u64,
    chunks: Vec<Bytes>,
}

impl Shell {
    pub(super) fn carry_out(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            self.output(output);
        }
    }

    fn again(&mut self, input: Input<'_>) {
        self.machine.step(self.now, input);
    }

    fn output(&mut self, output: Output) {
        match output {
            Output::Send {
                conn,
                pieces,
                notify,
            } => {
                let Some(wire) = self.wires.get_mut(&conn) else {
                    return;
                };
                wire.take(&pieces, &mut self.reached);
                if notify && wire.reading {
                    self.again(Input::Drained(conn));
                } else {
                    wire.notify |= notify;
                }
            }
            Output::Close(conn) | Output::Cut(conn) => {
                self.wires.remove(&conn);
                self.arriving.remove(&conn);
            }
            Output::Pause(conn) => {
                self.reached.note("connection paused");
                self.pause(conn, true);
            }
            Output::Resume(conn) => self.pause(conn, false),
            Output::Execute(conn, job) => self.execute(conn, job),
            Output::Persist(persist) => self.persist(persist),
            Output::ReadLog(range) => {
                self.reached.note("log read back");
                let entries = self.reader.read(range).ok();
                self.again(Input::LogRead(range, entries));
            }
            Output::Snapshot(meta, databases) => {
                self.reached.note("snapshot taken");
                let compression = self.setup.compression();
                let meta =
                    snapshot::write_snapshot(self.dir.disk(), *meta, &databases, compression)
                        .expect("the disk works");
                works(self.writer.publish_snapshot(&meta));
                self.written.push_back(Box::new(meta));
                if !self.defer_disk
                    && let Some(meta) = self.written.pop_front()
                {
                    self.again(Input::SnapshotWritten(meta, true));
                }
            }
            Output::ReceiveSnapshot(conn, meta, size) => {
                let arriving = Arriving {
                    meta: *meta,
                    size,
                    chunks: Vec::new(),
                };
                self.arriving.insert(conn, arriving);
                self.arrived(conn);
            }
            Output::SnapshotData(conn, bytes) => {
                if let Some(arriving) = self.arriving.get_mut(&conn) {
                    let size = bytes.len();
                    arriving.chunks.push(bytes);
                    self.again(Input::SnapshotStored(conn, size));
                    self.arrived(conn);
                }
            }
            Output::SendPeer { to, message, .. } => self.carry_to_peer(to, message),
            Output::Poll(members) => {
                self.reached.note("members asked how they are");
                if self.machine.driver().last_index() > 0 {
                    return self.polls.push_back(members);
                }
                // The leader does not say whether the node had a vote, so it counts as a voter that has lost its log.
                let silent = |(id, _)| Polled { id, answer: None };
                self.again(Input::Polled(members.into_iter().map(silent).collect()));
            }
            Output::Fatal(why) => {
                self.reached.note("gave up");
                self.fatal = Some(why);
            }
            Output::Stopped => {
                self.reached.note("stopped");
                self.stopped = true;
            }
            Output::Transferred(done) => self.reached.note(if done {
                "leadership handed over"
            } else {
                "leadership not handed over"
            }),
            Output::Discard(meta) => {
                self.reached.note("snapshot discarded");
                dq_raft::discard_snapshot(self.dir.disk(), &meta);
            }
            Output::CancelSnapshot(_) | Output::Applied(..) => {}
            Output::ReadReady(..) | Output::AskReadIndex(_) | Output::EndRead(_) => {
                unreachable!("no program reads here")
            }
        }
    }

    fn execute(&mut self, conn: u64, job: Box<Job>) {
        if job.inline && !self.setup.move_jobs {
            return self.finish(conn, *job);
        }
        self.reached.note("job for a worker");
        if job.inline {
            self.again(Input::Moved(conn));
        }
        self.jobs.push_back((conn, job));
        if !self.defer_jobs
            && let Some((conn, job)) = self.jobs.pop_front()
        {
            self.finish(conn, *job);
        }
    }

    fn finish(&mut self, conn: u64, job: Job) {
        let finished = Box::new(jobs::run(job));
        self.again(Input::Finished(conn, finished));
    }

    fn persist(&mut self, persist: Persist) {
        for op in &persist.ops {
            self.reached.note(match op {
                DiskOp::HardState { .. } => "disk: term and vote",
                DiskOp::Truncate { .. } => "disk: truncate",
                DiskOp::Append { .. } => "disk: append",
                DiskOp::InstallSnapshot { .. } => "disk: install a snapshot",
                DiskOp::Prune { .. } => "disk: prune",
                DiskOp::LostLog { .. } => "disk: a log that was lost",
            });
        }
        let id = works(self.writer.write(&[persist]));
        self.durable.push_back(id);
        if !self.defer_disk
            && let Some(id) = self.durable.pop_back()
        {
            self.durable.clear();
            self.again(Input::Durable(id));
        }
    }

    /// Sends a message to a peer, which can read it down to the last byte of a snapshot.
    fn carry_to_peer(&mut self, to: u64, message: Message) {
        let mut size = 0;
        self.reached.note(match &message {
            Message::AppendEntries(m) if m.entries.is_empty() => "said: heartbeat",
            Message::AppendEntries(_) => "said: entries",
            Message::AppendEntriesResult(m) if m.rejected == 0 => "said: entries taken",
            Message::AppendEntriesResult(_) => "said: entries refused",
            Message::RequestVote(m) if m.pre_vote => "said: would you vote",
            Message::RequestVote(_) => "said: vote",
            Message::RequestVoteResult(m) if m.granted => "said: vote granted",
            Message::RequestVoteResult(_) => "said: vote refused",
            Message::InstallSnapshot { .. } => "said: snapshot",
            Message::TimeoutNow { .. } => "said: take over",
        });
        if self.machine.driver().role() == RaftRole::Leader {
            self.reached.note("led others");
        }
        if let Message::InstallSnapshot { meta, .. } = &message {
            // It may have been replaced by a newer one since.
            if let Ok(mut reader) = SnapshotReader::open(self.dir.disk(), meta) {
                size = reader.size();
                snapshot::read_snapshot(&mut reader).expect("a snapshot on disk is sound");
            }
        }
        let pieces = messages::encode(&message, size).expect("peers accept what is sent");
        let mut bytes = BytesMut::from(&pieces.concat()[..]);
        let taken = messages::take(&mut bytes).expect("peers can read it");
        match (taken, &message) {
            (Some(Received::Message(taken)), said) => assert_eq!(taken, *said),
            (
                Some(Received::Snapshot { term, .. }),
                Message::InstallSnapshot { term: said, .. },
            ) => {
                assert_eq!(term, *said);
            }
            (taken, said) => panic!("{said:?} is read as {taken:?}"),
        }
        assert!(bytes.is_empty());
        if self.said.len() == SAID_MAX {
            self.said.pop_front();
        }
        self.said.push_back((to, message));
    }

    fn pause(&mut self, conn: u64, paused: bool) {
        let Some(wire) = self.wires.get_mut(&conn) else {
            return;
        };
        wire.paused = paused;
        while let Some(wire) = self.wires.get_mut(&conn)
            && !wire.paused
            && let Some(bytes) = wire.inbox.pop_front()
        {
            self.again(Input::Bytes(conn, &bytes));
        }
    }

    /// Checks a received snapshot, as the receiver does.
    fn arrived(&mut self, conn: u64) {
        let whole = |arriving: &Arriving| {
            let arrived: usize = arriving.chunks.iter().map(Bytes::len).sum();
            arrived as u64 >= arriving.size
        };
        if !self.arriving.get(&conn).is_some_and(whole) {
            return;
        }
        let Some(arriving) = self.arriving.remove(&conn) else {
            return;
        };
        let received = Box::new(self.store(arriving));
        self.reached.note(match *received {
            Ok(_) => "snapshot arrived",
            Err(_) => "snapshot refused",
        });
        self.again(Input::SnapshotReceived(conn, received));
    }

    fn store(&self, arriving: Arriving) -> Result<(SnapshotMeta, Databases), String> {
        let Arriving { meta, size, chunks } = arriving;
        let disk = self.dir.disk().clone();
        let writer = SnapshotWriter::create(disk, meta, size, self.setup.compression())
            .map_err(|error| error.to_string())?;
        receiver::receive(writer, size, &self.vfs, chunks.into_iter(), |_| ())
    }
}
