//! Handles mail from other threads: completion reports, and requests from the host application.

use std::sync::atomic::Ordering;

use super::{EventLoop, LoopError};
use crate::io::mailbox::Mail;
use crate::io::net::listener::Stream;
use crate::io::net::socket::Socket;
use crate::io::net::tls::Admitted;
use crate::io::sys::clock::{now_micros, now_ms};
use crate::metrics::{Metrics, ShellMetrics};
use crate::node::Input;
use crate::reader::mail::ReaderMail;

/// The interval between rounds of housekeeping.
const HOUSEKEEPING_INTERVAL_MS: u64 = 5_000;

/// Housekeeping is also due after this much log, because bulk writes can use up the free space within the interval.
pub(super) const HOUSEKEEPING_LOG_BYTES: u64 = 4 << 20;

impl EventLoop {
    pub(super) fn take_mail(&mut self, mail: Mail) {
        match mail {
            Mail::Input(input) => self.feed(input),
            Mail::Durable(id, took) => {
                self.metrics.log_write.record(took);
                self.parts.log_writer.completed(id);
                self.feed(Input::Durable(id));
                if self.metrics.log_bytes >= self.housekeeping_at_bytes
                    && self.next_housekeeping != u64::MAX
                {
                    self.next_housekeeping = 0;
                }
            }
            // The log writer is gone, but the databases in memory can still be backed up.
            Mail::DiskFailed(error)
                if error.is_not_found() && self.parts.background.is_emptied() =>
            {
                self.feed(Input::DirectoryEmptied);
            }
            Mail::DiskFailed(error) => self.stopped = Some(Err(LoopError::Disk(error))),
            Mail::Finished(conn, mut finished) => {
                // Hold the permit until the node has accounted for the response and enforced its memory limits.
                let _permit = finished.permit.take();
                self.parts.workers.finished(now_ms(), &finished);
                self.feed(Input::Finished(conn, finished));
            }
            Mail::Slow(session, resume) => self.parts.workers.paused(now_ms(), session, resume),
            Mail::SlowRead(slow) => {
                self.parts.node.measure(now_micros());
                self.parts.node.add_slow_read(slow);
            }
            Mail::Admitted(admitted) => {
                if let Some(handshakes) = &mut self.parts.handshakes {
                    handshakes.ended();
                }
                match admitted.map(|it| *it) {
                    Some(Admitted::Secured(stream, connection, peer)) => {
                        let socket = Socket::new(Stream::Tcp(stream), Some(connection));
                        self.adopt(socket, peer.is_node(), Some(&peer));
                    }
                    Some(Admitted::Plain(stream, token)) => {
                        let mut socket = Socket::new(Stream::Tcp(stream), None);
                        socket.plain = token;
                        self.adopt(socket, true, None);
                    }
                    None => {}
                }
            }
            Mail::CertificateRefused => self.parts.node.count_refusal(),
            Mail::Trust(trust) => self.close_revoked(&trust),
            Mail::Piped(pipe, mailbox) => self.adopt_pipe(pipe, mailbox),
            Mail::PipeReady(id) => self.pipe_event(id),
            Mail::Dialled(id, attempt, stream) => self.dialled(id, attempt, stream),
            Mail::LeaderDialled(number, link) => {
                (self.parts.read_index).dialled(now_ms(), number, link, self.parts.poll.registry());
            }
            Mail::SnapshotReceived(conn, received) => {
                self.parts.receiver.ended(conn);
                self.feed(Input::SnapshotReceived(conn, received));
            }
            Mail::Host(report) => {
                let is_outdated = self.metrics.log_bytes >= self.housekeeping_at_bytes;
                self.next_housekeeping = if is_outdated {
                    0
                } else {
                    // Reports about backups must not postpone housekeeping.
                    (now_ms() + HOUSEKEEPING_INTERVAL_MS).min(self.next_housekeeping)
                };
                (self.parts.node).set_host(*report, dq_vfs::pages_exceed_memory());
            }
            Mail::Transfer(reply) => {
                self.transferring.push(reply);
                self.feed(Input::Transfer);
            }
            Mail::Depart(reply) => {
                self.transferring.push(reply);
                self.feed(Input::Depart);
            }
            Mail::Status(reply) => {
                // The caller may have gone.
                let _ = reply.send(self.parts.node.status());
            }
            Mail::Metrics(reply) => {
                let _ = reply.send(Box::new(self.metrics()));
            }
            Mail::Databases(reply) => {
                let node = &self.parts.node;
                let _ = reply.send((node.status(), node.written_databases()));
            }
            Mail::TermStart(reply) => {
                let _ = reply.send(self.parts.node.term_start(now_ms()));
            }
            Mail::LastState(reply) => self.wants_last_state = Some(reply),
            Mail::Observe(observer) => self.observer = observer.map(|observer| *observer),
            Mail::FailureDomain(code) => self.parts.node.set_failure_domain(code),
            Mail::BusyTimeout(ms) => self.parts.node.set_busy_timeout(ms),
            Mail::Begin(reply) => {
                self.micros = now_micros();
                let begun = self.parts.node.begin_cluster(self.micros / 1000);
                self.execute_outputs();
                // Cluster discovery may have ended.
                let _ = reply.send(begun);
            }
            Mail::ClusterId(reply) => {
                // The caller may have given up.
                let _ = reply.send(self.parts.node.cluster_id());
            }
            Mail::Cluster(id) => self.parts.node.join_cluster(id),
            Mail::Membership(reply) => {
                // Cluster discovery may have ended.
                let _ = reply.send(self.parts.node.known_cluster());
            }
            Mail::Refused(why) => self.stopped = Some(Err(LoopError::Aborted(why))),
            Mail::AwaitsHeartbeat(reply) => {
                // The caller is waiting for this reply.
                let _ = reply.send(self.parts.node.driver().awaits_fast_heartbeat());
            }
            Mail::Kill => self.stopped = Some(Err(LoopError::Killed)),
        }
    }

    pub(super) fn take_reader_mail(&mut self, mail: ReaderMail) {
        match mail {
            ReaderMail::Reader(name, reply) => {
                let node = &mut self.parts.node;
                let database = self
                    .parts
                    .reads
                    .open(name.clone(), || node.committed(&name));
                self.parts.reads.observe(&self.parts.node);
                // The caller is waiting for this reply.
                let _ = reply.send(database);
            }
            ReaderMail::Databases(reply) => {
                // The caller is waiting for this reply.
                let _ = reply.send(self.parts.reads.sweep());
            }
            ReaderMail::Changes(name, waker) => self.parts.reads.watch(name, waker),
            ReaderMail::Watch(watched) => self.parts.reads.watch_pages(*watched),
            ReaderMail::Confirm(id, bell) => self.parts.reads.confirm(id, bell),
            ReaderMail::WatchEnded(name, id) => self.parts.reads.watch_ended(&name, id),
            ReaderMail::Activate => self.parts.reads.activate(),
            ReaderMail::ReaderPin(pin) => {
                let old = self.parts.reads.opened(pin);
                self.hold(old);
            }
            ReaderMail::Read(id, wait, reply) => {
                self.parts.reads.wait(id, reply);
                self.feed(Input::Read(id, wait));
            }
            ReaderMail::ReadEnded(id) => {
                self.parts.reads.ended(id);
                self.feed(Input::ReadEnded(id));
            }
        }
    }

    fn metrics(&self) -> Metrics {
        let mut levels = self.parts.node.levels();
        levels.sqlite_memory += self.parts.reads.memory();
        let (watches, host) = (self.parts.reads.watch_counts(), &self.parts.background.host);
        let mut counters = self.parts.node.counters().clone();
        let leases = self.parts.reads.lease_counts();
        counters.lease_reads += leases.reads.load(Ordering::Relaxed);
        counters.lease_waits += leases.waits.load(Ordering::Relaxed);
        Metrics {
            id: self.parts.id,
            address: self.parts.address.clone(),
            status: self.parts.node.status(),
            counters,
            levels,
            shell: ShellMetrics {
                log_queue: self.parts.log_writer.queued(),
                sql_queue: self.parts.workers.queued(),
                watches: watches.open.load(Ordering::Relaxed),
                watch_runs: watches.runs.load(Ordering::Relaxed),
                watch_results: watches.results.load(Ordering::Relaxed),
                damaged_pages: host.damaged_pages.load(Ordering::Relaxed),
                repaired_pages: host.repaired_pages.load(Ordering::Relaxed),
                damaged_files: host.damaged_files.load(Ordering::Relaxed),
                ..self.metrics.clone()
            },
            disk: None,
            certificates: Vec::new(),
            backups: None,
            backup_settings: Default::default(),
            rebuilds: Default::default(),
            page_memory: dq_vfs::resident_bytes(),
            page_file: dq_vfs::page_file_bytes(),
        }
    }
}
