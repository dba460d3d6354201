//! Carries out the node's outputs.

use bytes::BytesMut;
use dq_raft::{DiskOp, Message, RaftRole, SnapshotReader};
use dq_server::internals::exec::{Finished, Job};
use dq_server::internals::node::messages::{self, Received};
use dq_server::internals::node::{Input, Output, Polled};
use dq_server::internals::{snapshot, storage};
use dq_sim::host::{DiskWork, Left};

use super::{Deferred, SAID_MAX, Shell, jobs, works};

impl Shell {
    pub(super) fn carry_out(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            if matches!(output, Output::Discard(_)) {
                self.reached.note("snapshot discarded");
            }
            match self.host.carry_out(output) {
                Left::Write(work) => self.persist(work),
                Left::Report(inputs) => inputs.into_iter().for_each(|input| self.report(input)),
                Left::Output(output) => self.output(output),
            }
        }
    }

    fn report(&mut self, input: Input<'_>) {
        match &input {
            Input::LogRead(..) => self.reached.note("log read back"),
            Input::SnapshotReceived(_, it) if it.is_ok() => self.reached.note("snapshot arrived"),
            Input::SnapshotReceived(..) => self.reached.note("snapshot refused"),
            _ => {}
        }
        self.again(input);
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
            Output::Close(conn) | Output::Cut(conn) => _ = self.wires.remove(&conn),
            Output::Pause(conn) => {
                self.reached.note("connection paused");
                self.pause(conn, true);
            }
            Output::Resume(conn) => self.pause(conn, false),
            Output::Execute(conn, job) => self.execute(conn, job),
            Output::Snapshot(meta, databases) => {
                self.reached.note("snapshot taken");
                let work = self.host.write_snapshot(meta, databases);
                let written = works(self.host.write(vec![work.expect("the disk works")]));
                self.written.extend(written);
                if !self.defer_disk
                    && let Some(report) = self.written.pop_front()
                {
                    self.again(report);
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
            Output::StoreLease(bound_ms) => {
                self.again(storage::store_lease(self.host.disk(), bound_ms));
            }
            // There is no search for a cluster here.
            Output::Applied(..) | Output::Claimed(_) | Output::Redial(_) => {}
            _ => unreachable!("no program reads here, and the host has carried out the rest"),
        }
    }

    fn execute(&mut self, conn: u64, job: Box<Job>) {
        let was_inline = job.rights.inline;
        let job = if !was_inline || self.setup.move_jobs {
            Deferred::new(job)
        } else if self.defer_jobs {
            match Deferred::start(*job) {
                Ok(finished) => return self.finish(conn, finished),
                Err(paused) => paused,
            }
        } else {
            return self.finish(conn, jobs::run(*job));
        };
        self.reached.note("job for a worker");
        if was_inline {
            self.again(Input::Moved(conn));
        }
        self.jobs.push_back((conn, job));
        if !self.defer_jobs
            && let Some((conn, job)) = self.jobs.pop_front()
        {
            self.finish(conn, job.run_with_limit());
        }
    }

    fn finish(&mut self, conn: u64, finished: Finished) {
        self.again(Input::Finished(conn, Box::new(finished)));
    }

    fn persist(&mut self, work: DiskWork) {
        for op in work.ops() {
            self.reached.note(match op {
                DiskOp::HardState { .. } => "disk: term and vote",
                DiskOp::Truncate { .. } => "disk: truncate",
                DiskOp::Append { .. } => "disk: append",
                DiskOp::InstallSnapshot { .. } => "disk: install a snapshot",
                DiskOp::Prune { .. } => "disk: prune",
                DiskOp::LostLog { .. } => "disk: a log that was lost",
            });
        }
        self.durable.extend(works(self.host.write(vec![work])));
        if !self.defer_disk
            && let Some(report) = self.durable.pop_back()
        {
            self.durable.clear();
            self.again(report);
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
            if let Ok(mut reader) = SnapshotReader::open(self.host.disk(), meta) {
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
}
