//! Executes the node's outputs.

use bytes::BytesMut;
use dq_raft::{DiskOp, Message, RaftRole, SnapshotReader};
use dq_server::internals::exec::{Finished, Job};
use dq_server::internals::node::codec::{self, Received};
use dq_server::internals::node::{Input, Output, Polled};
use dq_server::internals::{snapshot, storage};
use dq_sim::host::{DiskWork, Left};

use super::{Deferred, Harness, SENT_MAX, expect_disk, jobs};

impl Harness {
    pub(super) fn execute_outputs(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            if matches!(output, Output::Discard(_)) {
                self.coverage.note("snapshot discarded");
            }
            match self.host.execute(output) {
                Left::Write(work) => self.persist(work),
                Left::Report(inputs) => inputs.into_iter().for_each(|input| self.report(input)),
                Left::Output(output) => self.output(output),
            }
        }
    }

    fn report(&mut self, input: Input<'_>) {
        match &input {
            Input::LogRead(..) => self.coverage.note("log read back"),
            Input::SnapshotReceived(_, it) if it.is_ok() => self.coverage.note("snapshot arrived"),
            Input::SnapshotReceived(..) => self.coverage.note("snapshot refused"),
            _ => {}
        }
        self.feed(input);
    }

    fn feed(&mut self, input: Input<'_>) {
        self.machine.step(self.now, input);
    }

    fn output(&mut self, output: Output) {
        match output {
            Output::Send {
                conn,
                chunks,
                notify,
            } => {
                let Some(connection) = self.connections.get_mut(&conn) else {
                    return;
                };
                connection.take(&chunks, &mut self.coverage);
                if notify && connection.reading {
                    self.feed(Input::Drained(conn));
                } else {
                    connection.notify |= notify;
                }
            }
            Output::Close(conn) | Output::Cut(conn) => _ = self.connections.remove(&conn),
            Output::Pause(conn) => {
                self.coverage.note("connection paused");
                self.pause(conn, true);
            }
            Output::Resume(conn) => self.pause(conn, false),
            Output::Execute(conn, job) => self.execute(conn, job),
            Output::Snapshot(meta, databases) => {
                self.coverage.note("snapshot taken");
                let work = self.host.write_snapshot(meta, databases);
                let written = expect_disk(self.host.write(vec![work.expect("the disk works")]));
                self.written.extend(written);
                if !self.defer_disk
                    && let Some(report) = self.written.pop_front()
                {
                    self.feed(report);
                }
            }
            Output::SendPeer { to, message, .. } => self.send_to_peer(to, message),
            Output::Poll(members) => {
                self.coverage.note("members probed");
                if self.machine.driver().last_index() > 0 {
                    return self.polls.push_back(members);
                }
                // The leader does not say whether the node used to be a voter, so it is treated as a voter that has
                // lost its log.
                let silent = |(id, _)| Polled { id, response: None };
                self.feed(Input::Polled(members.into_iter().map(silent).collect()));
            }
            Output::Fatal(why) => {
                self.coverage.note("fatal error");
                self.fatal = Some(why);
            }
            Output::Stopped => {
                self.coverage.note("stopped");
                self.stopped = true;
            }
            Output::Transferred(done) => self.coverage.note(if done {
                "leadership transferred"
            } else {
                "leadership not transferred"
            }),
            Output::StoreLease(bound_ms) => {
                self.feed(storage::store_lease(self.host.disk(), bound_ms));
            }
            // The harness has no cluster discovery.
            Output::Applied(..) | Output::Claimed(_) | Output::Redial(_) => {}
            Output::AskReadIndex(slot, ..) => self.read_index_slots.push(slot),
            _ => {
                unreachable!("the harness makes no in-process reads, and the host handles the rest")
            }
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
        self.coverage.note("job for a worker");
        if was_inline {
            self.feed(Input::Moved(conn));
        }
        self.jobs.push_back((conn, job));
        if !self.defer_jobs
            && let Some((conn, job)) = self.jobs.pop_front()
        {
            self.finish(conn, job.run_with_limit());
        }
    }

    fn finish(&mut self, conn: u64, finished: Finished) {
        self.feed(Input::Finished(conn, Box::new(finished)));
    }

    fn persist(&mut self, work: DiskWork) {
        for op in work.ops() {
            self.coverage.note(match op {
                DiskOp::HardState { .. } => "disk: term and vote",
                DiskOp::Truncate { .. } => "disk: truncate",
                DiskOp::Append { .. } => "disk: append",
                DiskOp::InstallSnapshot { .. } => "disk: install a snapshot",
                DiskOp::Prune { .. } | DiskOp::RemoveOlderSnapshots => "disk: prune",
                DiskOp::LostLog { .. } => "disk: lost-log marker",
            });
        }
        self.durable
            .extend(expect_disk(self.host.write(vec![work])));
        if !self.defer_disk
            && let Some(report) = self.durable.pop_back()
        {
            self.durable.clear();
            self.feed(report);
        }
    }

    /// Sends a message to a peer, checking that it decodes and that any snapshot is readable.
    fn send_to_peer(&mut self, to: u64, message: Message) {
        let mut size = 0;
        self.coverage.note(match &message {
            Message::AppendEntries(m) if m.entries.is_empty() => "sent: heartbeat",
            Message::AppendEntries(_) => "sent: entries",
            Message::AppendEntriesResult(m) if m.rejected == 0 => "sent: entries accepted",
            Message::AppendEntriesResult(_) => "sent: entries refused",
            Message::RequestVote(m) if m.pre_vote => "sent: pre-vote request",
            Message::RequestVote(_) => "sent: vote request",
            Message::RequestVoteResult(m) if m.granted => "sent: vote granted",
            Message::RequestVoteResult(_) => "sent: vote refused",
            Message::InstallSnapshot { .. } => "sent: snapshot",
            Message::TimeoutNow { .. } => "sent: TimeoutNow",
            Message::ReadLease(_) => "sent: read lease",
        });
        if self.machine.driver().role() == RaftRole::Leader {
            self.coverage.note("led others");
        }
        if let Message::InstallSnapshot { meta, .. } = &message {
            // It may have been replaced by a newer one since.
            if let Ok(mut reader) = SnapshotReader::open(self.host.disk(), meta) {
                size = reader.size();
                snapshot::read_snapshot(&mut reader).expect("a snapshot on disk is intact");
            }
        }
        let chunks = codec::encode(&message, size).expect("peers accept what is sent");
        let mut bytes = BytesMut::from(&chunks.concat()[..]);
        let taken = codec::take(&mut bytes).expect("peers can read it");
        match (taken, &message) {
            (Some(Received::Message(taken)), sent) => assert_eq!(taken, *sent),
            (
                Some(Received::Snapshot { term, .. }),
                Message::InstallSnapshot { term: sent, .. },
            ) => {
                assert_eq!(term, *sent);
            }
            (taken, sent) => panic!("{sent:?} is read as {taken:?}"),
        }
        assert!(bytes.is_empty());
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((to, message));
    }

    fn pause(&mut self, conn: u64, paused: bool) {
        let Some(connection) = self.connections.get_mut(&conn) else {
            return;
        };
        connection.paused = paused;
        while let Some(connection) = self.connections.get_mut(&conn)
            && !connection.paused
            && let Some(bytes) = connection.inbox.pop_front()
        {
            self.feed(Input::Bytes(conn, &bytes));
        }
    }
}
