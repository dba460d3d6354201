//! The event loop, which connects one mio poll to one state machine.
//!
//! Each iteration (a *turn*) feeds all pending events and mail to the node, then signals the end of the turn, at which
//! point the writes of many clients are combined into one log entry. Inline jobs run as soon as the node emits them,
//! with the loop parked in the [`watchdog`]. The loop may change threads during such a job, so the state
//! of an unfinished turn lives in [`EventLoop`] rather than on the stack.
//!
//! The event loop and the simulator share the code that executes the node's outputs, but not a trait. They differ only in threads
//! and timing, and a trait would just repeat the `Output` enum.
//!
//! Each loop iteration recomputes the next deadline, and polls each component for work. Nothing is cached or signalled, so no
//! event can forget to notify a component.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use dq_raft::DataDir;
use dq_vfs::InterruptHandle;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};

use super::disk::background::Background;
use super::disk::log_writer::LogWriterThread;
use super::disk::snapshot_transfer::Receiver;
use super::mailbox::{LoopEnd, Mail, Mailbox};
use super::net::listener::{Listener, PendingConnections};
use super::net::socket::{self, Socket, Sockets};
use super::net::tls::Handshakes;
use super::peer::read_index::{FIRST_TOKEN, ReadIndexClient};
use super::peer::stream::Peers;
use super::pool::priority::Thread;
use super::pool::queue::Client;
use super::pool::{BLOCKED_MICROS, Moved, WorkGuard, Workers};
use super::sys::clock::{now_micros, now_ms};
use super::sys::heap::Heap;
use crate::exec::Job;
use crate::freshness::Wait;
use crate::internals::FATAL_TARGET;
use crate::metrics::ShellMetrics;
use crate::node::for_backups::LastState;
use crate::node::sessions::connection::ConnId;
use crate::node::{Input, Replica};
use crate::reader::mail::ReaderMail;
use crate::reader::registry::{OldRead, ReaderRegistry};
use busy_poll::BusyPoll;
pub(crate) use error::LoopError;
pub(crate) use exit::Exit;
use observer::Observer;
use watchdog::LoopOwner;

mod busy_poll;
mod error;
mod exit;
mod mail;
pub(crate) mod observer;
mod outputs;
mod sockets;
pub(crate) mod watchdog;

/// The token of the loop's waker.
pub(crate) const WAKER: Token = Token(0);
const LISTENER: Token = Token(1);
/// Connection ids double as tokens, above the two fixed ones.
const FIRST_CONN: ConnId = 2;

/// How many bytes are read from one connection before moving on to the others.
const READ_BYTES: usize = 64 * 1024;

/// How many connections are accepted per iteration.
const ACCEPTS: usize = 64;

/// How far the connection limit may be exceeded while pending handshakes are being evicted.
const DISPLACING_MAX: usize = 16;

/// How long to pause accepting after running out of file descriptors.
const ACCEPT_PAUSE_MS: u64 = 100;

/// With up to this many events in an iteration, responses are flushed after each event. With more, all CPUs are busy
/// anyway, and flushing once at the end is cheaper.
const FEW_EVENTS: usize = 8;

/// The longest that a stopping node waits for its lease to expire.
const LEASE_MS_MAX: u64 = 10_000;

/// A job that runs on the event loop's thread.
struct RunningJob {
    conn: ConnId,
    session: u64,
    has_lock: bool,
    interrupt: InterruptHandle,
}

/// How an event loop exited: with the abstract socket it listened on (if any), or with an error.
pub(crate) type LoopResult = Result<Option<Listener>, LoopError>;

/// The event loop, with everything that its thread owns.
pub(crate) struct EventLoop {
    parts: Parts,
    busy_poll: BusyPoll,
    sockets: Sockets,
    /// How many of them are in memory. Those need no descriptor, and do not count against the limit.
    pipes: usize,
    /// Connections that have not sent anything yet.
    pending: PendingConnections<ConnId>,
    next_conn: ConnId,
    /// The unhandled events of this iteration.
    events: VecDeque<Event>,
    /// The last clock reading, in microseconds. External inputs refresh it, but the end of an iteration does not.
    micros: u64,
    /// The node's deadline as of the end of the last iteration, in milliseconds. A deadline set during this iteration
    /// fires in the next one at the earliest.
    due_at: u64,
    /// This iteration has few events, so responses are flushed after each one.
    few: bool,
    /// A job to run on this thread before any further output is executed.
    job: Option<(ConnId, Box<Job>)>,
    /// The job that is currently running.
    running: Option<RunningJob>,
    /// The thread that the loop is running on.
    thread: Thread,
    /// Sockets with something new to send.
    to_flush: VecDeque<ConnId>,
    /// Sockets with more data than one iteration reads.
    to_read: BTreeSet<ConnId>,
    /// The sockets from `to_read` that are read in this iteration.
    reading: BTreeSet<ConnId>,
    accept_again_at: Option<u64>,
    /// A failure to accept has been logged, and the backlog has not been emptied since.
    accept_failing: bool,
    heap: Heap,
    /// Connections are being refused, and that has been logged.
    refusing: bool,
    /// Replies to callers that wait for a transfer of leadership.
    transferring: Vec<crossbeam_channel::Sender<bool>>,
    /// The reply to a caller that waits for the state in which the node stops.
    wants_last_state: Option<crossbeam_channel::Sender<LastState>>,
    /// Gets the changes of the Raft state, if the host application has asked for them.
    observer: Option<Observer>,
    /// When the next round of housekeeping is due.
    next_housekeeping: u64,
    /// It is also due after the log write that brings the total bytes logged to this number.
    housekeeping_at_bytes: u64,
    /// Whether an erasure was pending at the last round, which has recorded that.
    was_erasing: bool,
    scratch: Vec<u8>,
    stopped: Option<Result<(), LoopError>>,
    metrics: ShellMetrics,
}

/// The parts of an event loop.
pub(crate) struct Parts {
    /// The poll, with the mailbox's waker registered as [`WAKER`].
    pub poll: Poll,
    pub waker: LoopEnd,
    /// Messages from other threads.
    pub mail: crossbeam_channel::Receiver<Mail>,
    /// Their sender, for the threads that the loop starts.
    pub mailbox: Mailbox,
    pub reader_mail: crossbeam_channel::Receiver<ReaderMail>,
    /// Accepts connections.
    pub listener: Listener,
    /// The state machine.
    pub node: Replica,
    /// Makes the log durable.
    pub log_writer: LogWriterThread,
    /// Runs long statements.
    pub workers: Workers,
    /// Writes snapshots.
    pub background: Background,
    /// Streams to other nodes.
    pub peers: Peers,
    /// Stores incoming snapshots.
    pub receiver: Receiver,
    /// The host application's in-process readers.
    pub reads: ReaderRegistry,
    /// Asks the leader for its read index, for those reads.
    pub read_index: ReadIndexClient,
    /// Performs TLS handshakes for TCP connections, if TLS is enabled.
    pub handshakes: Option<Handshakes>,
    /// The data directory, which stays locked while the loop exists.
    pub dir: DataDir,
    /// After a stop, keep the directory locked until the lease that the node granted has expired.
    pub outlasts_lease: bool,
    /// The maximum number of open connections.
    pub connections_max: usize,
    /// The memory budget for the values of running statements, in bytes.
    pub values_max: usize,
    /// The id, for metrics.
    pub id: u64,
    /// The address, for metrics.
    pub address: String,
}

impl EventLoop {
    /// Returns a loop that has not been started.
    pub(crate) fn new(mut parts: Parts) -> io::Result<EventLoop> {
        let registry = parts.poll.registry();
        registry.register(parts.listener.source(), LISTENER, Interest::READABLE)?;
        Ok(EventLoop {
            parts,
            busy_poll: BusyPoll::default(),
            sockets: Sockets::default(),
            pipes: 0,
            pending: PendingConnections::default(),
            next_conn: FIRST_CONN,
            events: VecDeque::new(),
            micros: 0,
            due_at: 0,
            few: false,
            job: None,
            running: None,
            thread: Thread::current(),
            to_flush: VecDeque::new(),
            to_read: BTreeSet::new(),
            reading: BTreeSet::new(),
            accept_again_at: None,
            accept_failing: false,
            heap: Heap::default(),
            refusing: false,
            transferring: Vec::new(),
            wants_last_state: None,
            observer: None,
            next_housekeeping: 0,
            housekeeping_at_bytes: 0,
            was_erasing: false,
            scratch: vec![0; READ_BYTES],
            stopped: None,
            metrics: ShellMetrics::default(),
        })
    }

    /// Starts Raft and waits for its initial disk work. A sole voter is the leader when this returns.
    pub(crate) fn start(&mut self) -> Result<(), LoopError> {
        self.micros = now_micros();
        self.parts.node.start(self.micros / 1000);
        self.execute_outputs();
        while self.parts.log_writer.is_busy() && self.stopped.is_none() {
            match self.parts.mail.recv() {
                Ok(mail) => self.take_mail(mail),
                Err(_) => break,
            }
            self.feed(Input::TurnEnd);
        }
        // Startup read the whole log, but only the newest entries are still cached.
        dq_vfs::trim_heap();
        self.stopped.take().transpose()?;
        self.parts.dir.disk().wait_for_descriptors(true);
        Ok(())
    }

    /// Runs the loop until the node stops or fails. Returns `None` if another thread took the loop over in the middle
    /// of an iteration.
    ///
    /// If this thread has itself just taken over, `is_stuck` says whether the job left behind is blocked in a single
    /// long step.
    pub(crate) fn run(
        mut self: Box<Self>,
        owner: LoopOwner<'_>,
        is_stuck: bool,
    ) -> Option<LoopResult> {
        self.adopt_thread(is_stuck);
        let mut events = Events::with_capacity(1024);
        let result = loop {
            let began = self.micros;
            while let Some((conn, job)) = self.turn() {
                let session = job.session;
                self.running = Some(RunningJob {
                    conn,
                    session,
                    has_lock: job.rights.has_write_lock,
                    interrupt: job.handle.interrupt_handle(),
                });
                let began = now_micros();
                let (event_loop, mut finished, was_leaving) = owner.run_job(self, conn, *job)?;
                self = event_loop;
                self.running = None;
                let micros = now_micros();
                let took = micros.saturating_sub(began);
                // If a handoff was already requested, the delay is the OS scheduler's fault rather than the
                // statement's.
                if took >= BLOCKED_MICROS && !was_leaving {
                    let client = self.client(conn);
                    self.parts
                        .workers
                        .blocked_loop(micros / 1000, client, session, took);
                }
                let _permit = finished.permit.take();
                self.step_at(micros, Input::Finished(conn, finished));
                self.execute_outputs();
            }
            let ended = now_micros();
            let busy = ended.saturating_sub(began);
            self.metrics.turn.record(busy);
            self.heap.trim_when_quiet(ended, busy);
            if let Some(result) = self.stopped.take() {
                break result;
            }
            self.due_at = self.parts.node.deadline();
            self.micros = match self.wait(&mut events, ended) {
                Ok(micros) => micros,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => now_micros(),
                Err(error) => break Err(LoopError::Poll(error)),
            };
            self.few = events.iter().count() <= FEW_EVENTS;
            self.events.extend(events.iter().cloned());
            self.reading.append(&mut self.to_read);
        };
        // Release this thread's guard, because stopping waits for all threads that may run a statement.
        drop(owner);
        Some(self.close(result))
    }

    /// Adopts the current thread. After a takeover, hands the job that is still running on the old thread to the worker
    /// pool.
    fn adopt_thread(&mut self, is_stuck: bool) {
        let before = std::mem::replace(&mut self.thread, Thread::current());
        if let Some(job) = self.running.take() {
            let moved = Moved {
                session: job.session,
                client: self.client(job.conn),
                is_stuck,
                thread: before,
                interrupt: job.interrupt,
            };
            self.parts.workers.moved(now_ms(), moved, job.has_lock);
            self.feed(Input::Moved(job.conn));
        }
    }

    /// Waits for events, mail or the next deadline. `now` and the result are times in microseconds.
    fn wait(&mut self, events: &mut Events, now: u64) -> io::Result<u64> {
        let timeout = self.timeout(now / 1000);
        let parts = &mut self.parts;
        parts.waker.while_waiting(|| {
            let has_mail = !parts.mail.is_empty() || !parts.reader_mail.is_empty();
            let timeout = if has_mail { Duration::ZERO } else { timeout };
            self.busy_poll.wait(&mut parts.poll, events, timeout, now)
        })
    }

    fn timeout(&self, now: u64) -> Duration {
        if !self.to_read.is_empty() {
            return Duration::ZERO;
        }
        let mut at = self.due_at;
        let others = [
            self.accept_again_at,
            self.parts.peers.deadline(),
            self.parts.read_index.deadline(),
            self.parts.workers.deadline(now),
        ];
        for other in others.into_iter().flatten() {
            at = at.min(other);
        }
        Duration::from_millis(at.saturating_sub(now).min(60_000))
    }

    /// Continues the iteration. Returns a job that has to run first, or `None` when the iteration is complete.
    fn turn(&mut self) -> Option<(ConnId, Box<Job>)> {
        loop {
            if self.few {
                // Flush now, so that this client can work while we serve the next one.
                self.flush();
            }
            if self.job.is_some() {
                return self.job.take();
            }
            match self.events.pop_front() {
                Some(event) => self.event(&event),
                None => break,
            }
        }
        self.few = false;
        while self.job.is_none()
            && let Some(id) = self.reading.pop_first()
        {
            self.read(id);
        }
        while self.job.is_none()
            && let Ok(mail) = self.parts.mail.try_recv()
        {
            self.take_mail(mail);
        }
        while self.job.is_none()
            && let Ok(mail) = self.parts.reader_mail.try_recv()
        {
            self.take_reader_mail(mail);
        }
        if self.job.is_none() {
            self.end_turn();
        }
        self.job.take()
    }

    fn event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {}
            LISTENER => self.accept(),
            Token(token @ FIRST_TOKEN..) => {
                (self.parts.read_index).event(token - FIRST_TOKEN, self.parts.poll.registry())
            }
            Token(token) if self.parts.peers.has(token as ConnId) => {
                if let Some(peer) = self.parts.peers.event(now_ms(), token as ConnId, event) {
                    self.feed(Input::PeerLost(peer));
                }
            }
            Token(token) => self.socket_event(token as ConnId, event),
        }
    }

    /// Handles due deadlines and signals the end of the iteration to the node. If that produces a job, this is called
    /// again after the job has run.
    fn end_turn(&mut self) {
        let now = self.micros / 1000;
        if self.accept_again_at.is_some_and(|at| at <= now) {
            self.accept();
        }
        if self.due_at <= now {
            self.feed(Input::Deadline);
            self.due_at = self.parts.node.deadline();
        }
        self.parts.workers.tick(now);
        if self.parts.reads.needs_rescan() {
            let old = self.parts.reads.rescan();
            self.hold(old);
        }
        if self.parts.reads.take_lease_demand() {
            self.feed(Input::WantsLease);
        }
        if let Some(id) = self.parts.reads.next_confirmation() {
            self.feed(Input::Read(id, Wait::Confirmation));
        }
        self.step_at(self.micros, Input::TurnEnd);
        self.execute_outputs();
        self.flush();
        self.parts.peers.tick(now);
        self.parts.read_index.tick(now);
        for id in self.parts.peers.flush(now, self.parts.poll.registry()) {
            self.feed(Input::PeerLost(id));
        }
        if self.parts.node.driver().leadership().is_none() {
            self.parts.peers.stop_keepalive();
        }
        let node = &self.parts.node;
        self.parts.reads.follow(node.driver(), node.cluster_id());
        if let Some(observer) = &mut self.observer {
            observer.follow(node.driver());
        }
        self.parts
            .log_writer
            .note_committed(node.driver().committed_on_disk());
        (self.parts.peers).look_ahead(now, self.parts.id, node.driver().configuration());
        (self.parts.background.repairer).follow(self.parts.id, node.driver(), &self.parts.peers);
        let held = self.parts.node.held_bytes();
        self.heap.trim_after_peak(self.sockets.len(), held);
        // No timer is needed, because heartbeats wake the loop. If the disk hangs, no further round starts.
        let is_erasing = self.parts.node.is_erasure_pending();
        let is_wanted = is_erasing != self.was_erasing || self.parts.node.awaits_measurement();
        if self.next_housekeeping <= now || is_wanted && self.next_housekeeping != u64::MAX {
            (self.next_housekeeping, self.was_erasing) = (u64::MAX, is_erasing);
            self.housekeeping_at_bytes = self.metrics.log_bytes + mail::HOUSEKEEPING_LOG_BYTES;
            self.parts.background.start_housekeeping(is_erasing);
        }
    }

    /// Returns a guard to hold while a thread may run a job of this node.
    pub(crate) fn work_guard(&self) -> WorkGuard {
        self.parts.workers.work_guard()
    }

    /// Returns the client that a connection belongs to; closed connections count as one client.
    fn client(&self, conn: ConnId) -> Client {
        let peer = || self.sockets.get(&conn).and_then(Socket::client);
        self.parts.node.client_of(conn).or_else(peer)
    }

    /// Feeds one input to the node and executes the resulting outputs.
    fn feed(&mut self, input: Input<'_>) {
        self.step(input);
        self.execute_outputs();
    }

    fn step(&mut self, input: Input<'_>) {
        self.step_at(now_micros(), input);
    }

    fn step_at(&mut self, micros: u64, input: Input<'_>) {
        self.micros = micros;
        self.parts.node.measure(micros);
        self.parts.node.step(micros / 1000, input);
        self.lower_confirmation();
    }

    /// Shortens the readers' lease if the node's has shrunk, and publishes its term and the entries that it has received. This must
    /// happen before any output that could let another node change the databases.
    fn lower_confirmation(&mut self) {
        if self.parts.reads.are_possible() {
            self.parts.reads.lower_standing(&self.parts.node);
            let state = self.parts.node.follower_state();
            self.parts.reads.set_follower_state(state);
        }
    }

    /// Tells the node about reads that pin old versions.
    fn hold(&mut self, reads: Vec<OldRead>) {
        for (id, name, version) in reads {
            self.parts.node.hold_version(id, &name, version);
        }
    }

    /// Shuts down the threads. The log is only closed after a clean stop, so a failed disk is left untouched.
    fn close(mut self: Box<Self>, result: Result<(), LoopError>) -> LoopResult {
        let is_killed = matches!(result, Err(LoopError::Killed));
        if let Err(error) = &result {
            if !is_killed {
                log::error!(target: FATAL_TARGET, "node {} has failed and is stopping: {error}", self.parts.id);
            }
            self.parts.reads.fail(&error.to_string());
            if let Some(observer) = &self.observer {
                observer.fail(self.parts.node.driver());
            }
        }
        if let Some(reply) = &self.wants_last_state {
            // The caller may have gone.
            let _ = reply.send(self.parts.node.last_state(std::time::Instant::now()));
        }
        self.parts.peers.stop_keepalive();
        // Tell readers right away that no new versions will come.
        drop((self.parts.reads, self.parts.mail, self.parts.reader_mail));
        self.parts.node.interrupt_all();
        self.parts.background.repairer.stop();
        // Send new clients to another node right away. An abstract socket is handed back to the host application.
        let kept = self.parts.listener.close_tcp();
        let linger_ms = if is_killed { 0 } else { socket::LINGER_MS };
        socket::close_lingering(self.parts.poll, self.sockets, linger_ms);
        if let Some(handshakes) = &mut self.parts.handshakes {
            handshakes.stop();
        }
        // Another implementation that opened this directory would not know about the lease.
        let promised = if self.parts.outlasts_lease && !is_killed {
            self.parts.node.granted_until().saturating_sub(now_ms())
        } else {
            0
        };
        if promised > 0 && result.is_ok() {
            log::info!(
                "stopped; data directory stays locked for {promised} ms, until the read lease expires"
            );
        }
        std::thread::sleep(Duration::from_millis(promised.min(LEASE_MS_MAX)));
        // Otherwise a thread that needs a file descriptor could never be joined.
        self.parts.dir.disk().wait_for_descriptors(false);
        self.parts.workers.stop();
        (self.parts.background).stop(self.parts.node.stop_awaits_snapshot());
        let is_checkpoint_lost = self.parts.background.is_checkpoint_lost();
        if result.is_ok()
            && let Some(snapshot) = self.parts.node.final_snapshot(is_checkpoint_lost)
        {
            (self.parts.background).write_final_snapshot(snapshot, &mut self.parts.log_writer);
        }
        let closed = match self.parts.log_writer.stop(result.is_ok()) {
            Ok(closed) => closed.map_err(LoopError::Disk),
            Err(_) => Err(LoopError::LogWriterPanicked),
        };
        self.parts.background.close(
            result.is_ok() && closed.is_ok(),
            self.parts.node.is_erasure_pending(),
        );
        // Unlock the directory last, once the log writer is done with it.
        drop(self.parts.dir);
        result.and(closed).map(|()| kept)
    }
}
