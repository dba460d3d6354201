//! The event loop: one mio poll, one state machine.
//!
//! A turn takes all events and mail that are there, gives them to the node one by one, and then tells it that the
//! turn has ended: that is when the writes of many clients become one log entry. Jobs for the event loop run as soon
//! as the node asks for them, while the [watchdog](super::watchdog) holds the loop: the state of an unfinished turn is in
//! [`EventLoop`], not on a thread's stack.

mod mail;
mod outputs;
mod sockets;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use dq_raft::DataDir;
use dq_vfs::InterruptHandle;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};

use super::background::Background;
use super::clock::{now_micros, now_ms};
use super::farewell;
use super::handshakes::Handshakes;
use super::heap::Heap;
use super::listener::Listener;
use super::log_writer::LogWriterThread;
use super::mailbox::Mail;
use super::patience::Patience;
use super::peers::Peers;
use super::priority::Thread;
use super::read_index::Questions;
use super::reads::{OldRead, Reads};
use super::receiver::Receiver;
use super::schedule::Client;
use super::socket::{Socket, Sockets};
use super::unproven::Unproven;
use super::watchdog::Shift;
use super::workers::{AtWork, HELD_UP_MICROS, Moved, Workers};
use crate::exec::Job;
use crate::metrics::ShellMetrics;
use crate::node::session::ConnId;
use crate::node::{Input, Node};

/// The token of the loop's waker.
pub(crate) const WAKER: Token = Token(0);
const LISTENER: Token = Token(1);
/// Connection ids double as tokens, above the two fixed ones.
const FIRST_CONN: ConnId = 2;

/// Bytes read from one connection before the others get their turn.
const READ_BYTES: usize = 64 * 1024;

/// Connections accepted in one go.
const ACCEPTS: usize = 64;

/// Connections above the limit while handshakes are being ended to make room.
const DISPLACING_MAX: usize = 16;

/// Pause of the listener after the process ran out of file descriptors, ms.
const ACCEPT_PAUSE_MS: u64 = 100;

/// Largest number of events in a turn for which each event's answers leave at once. Beyond it, all processors are
/// busy anyway, and answers that leave together disturb them less.
const FEW_EVENTS: usize = 8;

/// Longest wait for a lease to expire when the node stops, ms.
const LEASE_MS_MAX: u64 = 10_000;

/// A job that runs on the event loop's thread.
struct RunningJob {
    conn: ConnId,
    session: u64,
    has_lock: bool,
    interrupt: InterruptHandle,
}

/// The result of an event loop: the abstract socket that it listened on, or why it failed.
pub(crate) type Ended = Result<Option<Listener>, String>;

/// The event loop, with everything that its thread owns.
pub(crate) struct EventLoop {
    parts: Parts,
    patience: Patience,
    sockets: Sockets,
    /// Connections from which nothing has been read yet.
    unproven: Unproven<ConnId>,
    next_conn: ConnId,
    /// Events of this turn that are still to be handled.
    events: VecDeque<Event>,
    /// The last reading of the clock, µs. Inputs from outside get a new one; the end of a turn does not.
    micros: u64,
    /// The node's deadline at the end of the last turn, ms. One that this turn sets is due in the next turn at the earliest.
    due_at: u64,
    /// The turn has few events, so each one's answers leave at once.
    few: bool,
    /// A job that runs on this thread before further outputs are carried out.
    job: Option<(ConnId, Box<Job>)>,
    /// The job that runs now.
    running: Option<RunningJob>,
    /// The thread that this runs on.
    thread: Thread,
    /// Sockets with something new to send.
    to_flush: VecDeque<ConnId>,
    /// Sockets with more to read than one turn takes.
    to_read: BTreeSet<ConnId>,
    /// Sockets of `to_read` that are read in this turn.
    reading: BTreeSet<ConnId>,
    accept_again_at: Option<u64>,
    heap: Heap,
    /// Connections are being refused, and that has been logged.
    refusing: bool,
    /// Replies to callers that wait for a transfer of leadership.
    transferring: Vec<crossbeam_channel::Sender<bool>>,
    /// The time of the next look at the machine and the process.
    look_at: u64,
    scratch: Vec<u8>,
    stopped: Option<Result<(), String>>,
    counted: ShellMetrics,
}

/// The parts of an event loop.
pub(crate) struct Parts {
    /// The poll, with the mailbox's waker registered as [`WAKER`].
    pub poll: Poll,
    /// Messages of the other threads.
    pub mail: crossbeam_channel::Receiver<Mail>,
    /// Accepts connections.
    pub listener: Listener,
    /// The node.
    pub node: Node,
    /// Makes the log durable.
    pub log_writer: LogWriterThread,
    /// Runs long statements.
    pub workers: Workers,
    /// Writes snapshots.
    pub background: Background,
    /// Streams to other nodes.
    pub peers: Peers,
    /// Stores snapshots that arrive.
    pub receiver: Receiver,
    /// The program's reads in this process.
    pub reads: Reads,
    /// Asks the leader for its read index, for those reads.
    pub questions: Questions,
    /// TLS handshakes, if connections over TCP begin with one.
    pub handshakes: Option<Handshakes>,
    /// The data directory, which stays locked while the loop exists.
    pub dir: DataDir,
    /// The directory stays locked after a stop until the lease that the node has granted has expired.
    pub outlasts_lease: bool,
    /// Connections accepted at the same time.
    pub connections_max: usize,
    /// The bound on the values of running statements, bytes.
    pub values_max: usize,
    /// The id, for metrics.
    pub id: u64,
    /// The address, for metrics.
    pub address: String,
}

impl EventLoop {
    /// Returns a loop that has not begun.
    pub(crate) fn new(mut parts: Parts) -> io::Result<EventLoop> {
        let registry = parts.poll.registry();
        registry.register(parts.listener.source(), LISTENER, Interest::READABLE)?;
        Ok(EventLoop {
            parts,
            patience: Patience::default(),
            sockets: Sockets::default(),
            unproven: Unproven::default(),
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
            heap: Heap::default(),
            refusing: false,
            transferring: Vec::new(),
            look_at: 0,
            scratch: vec![0; READ_BYTES],
            stopped: None,
            counted: ShellMetrics::default(),
        })
    }

    /// Starts raft and carries out its disk work until there is no more: a sole voter leads when this returns.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        self.micros = now_micros();
        self.parts.node.start(self.micros / 1000);
        self.carry_out();
        while self.parts.log_writer.is_busy() && self.stopped.is_none() {
            match self.parts.mail.recv() {
                Ok(mail) => self.take_mail(mail),
                Err(_) => break,
            }
            self.give(Input::TurnEnd);
        }
        // All of the log was read, and only its newest entries are still held.
        dq_vfs::trim_heap();
        match self.stopped.take() {
            Some(Err(why)) => Err(why),
            _ => Ok(()),
        }
    }

    /// Runs until the node is stopped, and returns the abstract socket that it listened on, or an error with the
    /// reason of a failure. `None` if another thread has taken the loop over, in the middle of a turn. `is_stuck`: the
    /// job that ran when this thread did so is in a single step that takes long.
    pub(crate) fn run(mut self: Box<Self>, shift: Shift<'_>, is_stuck: bool) -> Option<Ended> {
        self.go_on_without_job(is_stuck);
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
                let (event_loop, mut finished, was_leaving) = shift.run_job(self, conn, *job)?;
                self = event_loop;
                self.running = None;
                let micros = now_micros();
                let took = micros.saturating_sub(began);
                // If the loop should have left, it was up to the processors.
                if took >= HELD_UP_MICROS && !was_leaving {
                    let client = self.client(conn);
                    self.parts
                        .workers
                        .held_up(micros / 1000, client, session, took);
                }
                let _permit = finished.permit.take();
                self.step_at(micros, Input::Finished(conn, finished));
                self.carry_out();
            }
            let ended = now_micros();
            self.counted.turn.record(ended.saturating_sub(began));
            if let Some(result) = self.stopped.take() {
                break result;
            }
            self.due_at = self.parts.node.deadline();
            let timeout = self.timeout(ended / 1000);
            let waited = (self.patience).wait(&mut self.parts.poll, &mut events, timeout, ended);
            self.micros = match waited {
                Ok(micros) => micros,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => now_micros(),
                Err(error) => break Err(format!("poll: {error}")),
            };
            self.few = events.iter().count() <= FEW_EVENTS;
            self.events.extend(events.iter().cloned());
            self.reading.append(&mut self.to_read);
        };
        // A stop waits for all threads that may run a statement.
        drop(shift);
        Some(self.close(result))
    }

    /// Continues on this thread. If it has taken the loop over from another one, the job that was running there goes on
    /// beside the loop.
    fn go_on_without_job(&mut self, is_stuck: bool) {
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
            self.give(Input::Moved(job.conn));
        }
    }

    fn timeout(&self, now: u64) -> Duration {
        if !self.to_read.is_empty() {
            return Duration::ZERO;
        }
        let mut at = self.due_at;
        let others = [
            self.accept_again_at,
            self.parts.peers.deadline(),
            self.parts.workers.deadline(now),
        ];
        for other in others.into_iter().flatten() {
            at = at.min(other);
        }
        Duration::from_millis(at.saturating_sub(now).min(60_000))
    }

    /// Continues the turn. Returns a job that has to run before the turn can continue, or `None` at its end.
    fn turn(&mut self) -> Option<(ConnId, Box<Job>)> {
        loop {
            if self.few {
                // This client is at work again while the next one is served.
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
        if self.job.is_none() {
            self.end_turn();
        }
        self.job.take()
    }

    fn event(&mut self, event: &Event) {
        match event.token() {
            WAKER => {}
            LISTENER => self.accept(),
            Token(token) if self.parts.peers.has(token as ConnId) => {
                if let Some(peer) = self.parts.peers.event(now_ms(), token as ConnId, event) {
                    self.give(Input::PeerLost(peer));
                }
            }
            Token(token) => self.socket_event(token as ConnId, event),
        }
    }

    /// Handles due deadlines and tells the node that the turn has ended. If that makes a job, this is called again
    /// when the job has run.
    fn end_turn(&mut self) {
        let now = self.micros / 1000;
        if self.accept_again_at.is_some_and(|at| at <= now) {
            self.accept();
        }
        if self.due_at <= now {
            self.give(Input::Deadline);
            self.due_at = self.parts.node.deadline();
        }
        self.parts.workers.tick(now);
        if self.parts.reads.is_unclear() {
            let old = self.parts.reads.look_again();
            self.hold(old);
        }
        if let Some(id) = self.parts.reads.next_confirmation() {
            self.give(Input::Read(id));
        }
        self.step_at(self.micros, Input::TurnEnd);
        self.carry_out();
        self.flush();
        self.parts.peers.tick(now);
        for id in self.parts.peers.flush(now, self.parts.poll.registry()) {
            self.give(Input::PeerLost(id));
        }
        if self.parts.node.driver().leadership().is_none() {
            self.parts.peers.stop_keepalive();
        }
        let held = self.parts.node.held_bytes();
        self.heap.give_back(self.sockets.len(), held);
        // Heartbeats make turns, so this needs no deadline. On a disk that hangs there is no further look.
        if self.look_at <= now {
            self.look_at = u64::MAX;
            self.parts.background.look_at_host();
        }
    }

    /// Returns a token for a thread that runs a job of this node.
    pub(crate) fn at_work(&self) -> AtWork {
        self.parts.workers.at_work()
    }

    /// Returns the client that a connection belongs to; closed connections count as one client.
    fn client(&self, conn: ConnId) -> Client {
        let peer = || self.sockets.get(&conn).and_then(Socket::client);
        self.parts.node.client_of(conn).or_else(peer)
    }

    /// Gives the node one input and carries out its outputs.
    fn give(&mut self, input: Input<'_>) {
        self.step(input);
        self.carry_out();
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

    /// Lowers the time until which readers need not ask the leader, before an output leaves that lets another node
    /// change the databases.
    fn lower_confirmation(&self) {
        if self.parts.reads.are_possible() {
            let until = self.parts.node.reads_confirmed_until();
            self.parts.reads.confirm_no_later_than(until);
        }
    }

    /// Reports reads that keep old versions to the node.
    fn hold(&mut self, reads: Vec<OldRead>) {
        for (id, name, version) in reads {
            self.parts.node.hold_version(id, &name, version);
        }
    }

    /// Ends the threads. The log is closed only after a clean stop: a failed disk is left as it is.
    fn close(mut self: Box<Self>, result: Result<(), String>) -> Ended {
        if let Err(why) = &result {
            self.parts.reads.fail(why);
        }
        self.parts.peers.stop_keepalive();
        // Readers learn at once that no new versions will come.
        drop((self.parts.reads, self.parts.mail));
        self.parts.node.interrupt_all();
        // New clients go to another node at once. The program decides about an abstract socket.
        let kept = self.parts.listener.close_tcp();
        farewell::close(self.parts.poll, self.sockets);
        if let Some(handshakes) = &mut self.parts.handshakes {
            handshakes.stop();
        }
        // Another program that uses this directory would not know of the lease.
        let promised = if self.parts.outlasts_lease {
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
        self.parts.workers.stop();
        self.parts.background.stop();
        let closed = self.parts.log_writer.stop(result.is_ok());
        // Unlocked last: the log writer has used it until now.
        drop(self.parts.dir);
        result.and(closed).map(|()| kept)
    }
}
