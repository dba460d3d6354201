//! The node as a function: inputs in, outputs out, nothing else.
//!
//! ```text
//!  bytes, closed, drained ─┐                         ┌─▶ send, close, pause, resume
//!  a job has run ──────────┤                         ├─▶ execute a job
//!  disk work is durable ───┼──▶  Node::step  ─────┼─▶ persist
//!  a deadline, turn's end ─┤     (no clock, no       ├─▶ write a snapshot
//!  a command ──────────────┘      socket, no file)   └─▶ send to a peer
//! ```
//!
//! Life of a write: the client's statement runs against *head* while the client holds the write lock. Its write set
//! makes the next head version and joins the open batch. At the turn's end the batch is proposed as one log entry.
//! When that is durable on a majority and applied here, *committed* moves on and every answer that waited for it
//! leaves.
//!
//! Invariants:
//!
//! - Nothing leaves for a client before the versions that it depends on are committed and applied
//!   here. Exempt are refusals that say nothing about data: busy, not leader, leadership lost.
//! - A leader has no head, and prepares, runs and answers nothing, until it has applied the first
//!   entry of its own term: entries that it had proposed in an earlier term may still commit before that.
//! - A leadership ends in a single step: versions that are not committed are void, and so are the
//!   database handles that may have seen them.
//! - Outputs are carried out in the order in which they are pushed.
//!
//! The state has four parts, each with methods of its own: [`sessions`], [`databases`], [`raft`] and [`leadership`].
//! Methods of [`Node`] need several of them.
//!
//! Submodules, in the order of a request: [`requests`] decodes it, [`questions`] answers those about the node, [`open`] opens
//! databases, [`statements`] runs SQL, [`writers`] queues for the write lock, [`beside`] is for statements that are too long for the
//! event loop, [`apply`] proposes and applies entries, [`answers`] holds answers back until they may leave. [`quiesce`]
//! prepares the end of a leadership or of the node, [`memory`] bounds the memory of clients, [`readers`] the old pages
//! that are kept for readers. [`listing`] shows operators what runs and waits.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::{Driver, LogEntry, LogRange, Persist, SnapshotMeta};
use dq_vfs::{Version, Vfs};
use dq_wire::HostReport;

use crate::config::Settings;
use crate::exec::{Finished, Job};
use crate::node::session::{Conn, ConnId, Origin};
pub(crate) use beside::RunTime;
pub(crate) use cluster::Membership;
use databases::Databases;
use leadership::Leadership;
use members::Members;
use raft::Raft;
use reads::{NoReadIndex, ReadId};
use roles::RoleManager;
pub use roles::{Answer, Polled};
use sessions::Sessions;

mod answers;
mod apply;
mod beside;
pub mod change;
mod cluster;
mod contacts;
pub mod database;
mod databases;
mod head;
mod large;
mod leader;
mod leadership;
mod listing;
mod measure;
mod members;
mod memory;
pub mod messages;
mod open;
pub mod pieces;
mod questions;
mod quiesce;
mod raft;
mod readers;
pub mod reads;
pub mod replay;
mod requests;
mod roles;
pub mod session;
mod sessions;
mod snapshots;
mod stalls;
mod statements;
mod streams;
mod transfer;
mod waiting;
mod writers;

/// Something that happened outside the node.
#[derive(Debug)]
pub enum Input<'a> {
    /// A connection was accepted; ids are never used twice.
    Accepted(ConnId, Origin),
    /// A connection's bytes arrived.
    Bytes(ConnId, &'a [u8]),
    /// The other side of a connection sends no more.
    Eof(ConnId),
    /// A connection is gone.
    Closed(ConnId),
    /// All bytes sent with `notify` on a connection have left.
    Drained(ConnId),
    /// The time named by [`Node::deadline`] has come.
    Deadline,
    /// Everything up to the [`Output::Persist`] with this id is durable.
    Durable(u64),
    /// The disk has no space for more of the log, or has space again.
    DiskFull(bool),
    /// A job that was meant for the event loop runs on a thread of its own, or will: other inputs come before its
    /// end.
    Moved(ConnId),
    /// A job has run.
    Finished(ConnId, Box<Finished>),
    /// The entries that [`Output::ReadLog`] asked for, or `None` if they cannot be read.
    LogRead(LogRange, Option<Vec<LogEntry>>),
    /// A snapshot is on disk, or could not be written.
    SnapshotWritten(Box<SnapshotMeta>, bool),
    /// This many bytes of an arriving snapshot are stored.
    SnapshotStored(ConnId, usize),
    /// A snapshot is stored and read, or cannot be used.
    SnapshotReceived(
        ConnId,
        Box<Result<(SnapshotMeta, replay::Databases), String>>,
    ),
    /// The members' answers to [`Output::Poll`].
    Polled(Vec<Polled>),
    /// The program wants to read, and waits for [`Output::ReadReady`]. The ids of its reads are from
    /// [`PROGRAM_READS`](reads::PROGRAM_READS) on, and never used twice.
    Read(ReadId),
    /// A read of the program has ended, or no longer waits.
    ReadEnded(ReadId),
    /// The leader's answer to [`Output::AskReadIndex`].
    ReadIndex(Result<u64, NoReadIndex>),
    /// Transfer leadership, if this node leads, so that it can be stopped: the reply is [`Output::Transferred`].
    Transfer,
    /// Stop: no request begins any more, those at work end and are answered, then comes [`Output::Stopped`].
    Stop,
    /// A new stream to this peer is open.
    PeerConnected(u64),
    /// The stream to this peer broke, or was closed.
    PeerLost(u64),
    /// Sending a snapshot to this peer makes progress.
    SnapshotProgress(u64),
    /// Sending a snapshot to this peer has ended; true if all of it was sent.
    SnapshotSent(u64, bool),
    /// The snapshot at this index could not be read back intact from the disk, to be sent.
    SnapshotUnreadable(u64),
    /// All inputs of one turn of the loop have been given: propose the batches that they made.
    TurnEnd,
}

/// Work for the shell around the node.
#[derive(Debug)]
pub enum Output {
    /// Send these pieces. With `notify`, report when they and all before them have left.
    Send {
        /// The receiver.
        conn: ConnId,
        /// The bytes, in order.
        pieces: Vec<Bytes>,
        /// Answer with [`Input::Drained`].
        notify: bool,
    },
    /// Send what is queued, then close.
    Close(ConnId),
    /// Close at once; queued bytes are lost.
    Cut(ConnId),
    /// Stop reading from the connection for now.
    Pause(ConnId),
    /// Read from the connection again.
    Resume(ConnId),
    /// Run a job: inline or on a worker, as it says.
    Execute(ConnId, Box<Job>),
    /// Make this durable.
    Persist(Persist),
    /// Read these entries of the log back, and answer with [`Input::LogRead`].
    ReadLog(LogRange),
    /// Write a snapshot of these databases.
    Snapshot(Box<SnapshotMeta>, Vec<(Bytes, Version)>),
    /// Send a raft message to another node.
    SendPeer {
        /// The node's id.
        to: u64,
        /// The node's address.
        address: String,
        /// The message.
        message: dq_raft::Message,
    },
    /// A snapshot of this many bytes arrives on a connection: store and read it.
    ReceiveSnapshot(ConnId, Box<SnapshotMeta>, u64),
    /// Data of that snapshot.
    SnapshotData(ConnId, Bytes),
    /// A snapshot that arrived from a leader is not needed: its temporary files can go.
    Discard(Box<SnapshotMeta>),
    /// The leader no longer waits for the snapshot that is sent to this peer.
    CancelSnapshot(u64),
    /// Ask these members for their metadata (DESCRIBE), the leader (LEADER) and the configuration (CLUSTER), and
    /// answer with [`Input::Polled`].
    Poll(Vec<(u64, String)>),
    /// A database is at this version now. Answers that depend on it come later.
    Applied(Bytes, Version),
    /// The applied versions are new enough for this read of the program, or that cannot be found out.
    ReadReady(ReadId, Result<(), NoReadIndex>),
    /// Ask the leader, at this address, for its read index, and answer with [`Input::ReadIndex`].
    AskReadIndex(String),
    /// A read of the program keeps too many old pages: interrupt it.
    EndRead(ReadId),
    /// The answer to [`Input::Transfer`]: this node no longer leads, or could not transfer leadership.
    Transferred(bool),
    /// No request is at work, and no input has an effect any more: close the connections.
    Stopped,
    /// Stop the node: a file or the log cannot be trusted. The text gives the reason.
    Fatal(String),
}

/// The state of a node, for operators and tests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// This node leads and serves clients.
    pub leading: bool,
    /// Current term.
    pub term: u64,
    /// Id and address of the leader, if known.
    pub leader: Option<(u64, String)>,
    /// The reason why this node has no leader, once known.
    pub waits_because: Option<String>,
    /// Last index of the log.
    pub last_index: u64,
    /// Last index known to be committed.
    pub commit_index: u64,
    /// Last index applied here.
    pub applied_index: u64,
    /// Connections.
    pub connections: usize,
    /// Bytes of clients' requests and answers.
    pub client_memory: usize,
    /// Upper bound of the bytes of pages that are kept for readers only.
    pub old_pages: u64,
    /// Bytes of messages from other nodes that have not arrived completely.
    pub peer_memory: usize,
    /// Bytes of the log's entries in memory.
    pub log_memory: u64,
    /// Bytes of entries from a leader that are not durable here.
    pub unstored: u64,
    /// Bytes that this node has executed as leader and not applied.
    pub uncommitted_bytes: usize,
    /// The earlier name of `uncommitted_bytes`.
    #[deprecated(note = "renamed to uncommitted_bytes")]
    pub executed_ahead: usize,
}

/// Returns the earliest of these times.
fn earliest<const N: usize>(times: [Option<u64>; N]) -> Option<u64> {
    // As numbers: of two `None`, the compiler may compare the unused bytes, which valgrind takes for a mistake.
    let times = times.map(|time| time.unwrap_or(u64::MAX));
    times.into_iter().min().filter(|time| *time < u64::MAX)
}

/// A node as a state machine. See the module's documentation.
pub struct Node {
    now: u64,
    settings: Settings,
    /// The node has ended after an error that it cannot recover from.
    failed: bool,
    /// Work for the shell, in order.
    out: VecDeque<Output>,
    sessions: Sessions,
    databases: Databases,
    raft: Raft,
    leadership: Leadership,
}

/// The initial state of a node.
pub struct Start {
    /// The node's settings.
    pub settings: Settings,
    /// The SQLite VFS of its databases.
    pub vfs: Arc<Vfs>,
    /// Raft, with the log and metadata of the directory.
    pub driver: Driver,
    /// The databases of the newest snapshot.
    pub databases: replay::Databases,
    /// The metadata of that snapshot.
    pub snapshot: Option<SnapshotMeta>,
}

impl Node {
    /// Returns a node that has not been started.
    pub fn new(start: Start) -> Node {
        let Start {
            settings,
            vfs,
            driver,
            databases,
            snapshot,
        } = start;
        let members = Members::new(settings.weight, RoleManager::new(settings.roles));
        Node {
            now: 0,
            settings,
            failed: false,
            out: VecDeque::new(),
            sessions: Sessions::default(),
            databases: Databases::new(vfs, databases, snapshot),
            raft: Raft::new(driver.with_inquiry(), members),
            leadership: Leadership::default(),
        }
    }

    /// Starts raft. A sole voter elects itself here.
    pub fn start(&mut self, now: u64) {
        self.now = now;
        self.raft.driver.start(now);
        self.drive();
        self.raft.watch_leader(self.now, self.settings.id);
    }

    /// Advances the node by one input at time `now`, in milliseconds, which never goes back.
    pub fn step(&mut self, now: u64, input: Input<'_>) {
        self.now = now;
        if self.failed {
            return;
        }
        match input {
            Input::Accepted(id, origin) => self.sessions.accept(id, origin),
            Input::Bytes(id, bytes) => self.with(id, |node, conn| node.received(conn, bytes)),
            Input::Eof(id) => self.with(id, |node, conn| node.sessions.half_closed(now, conn)),
            Input::Closed(id) => self.with(id, Node::closed),
            Input::Drained(id) => self.with(id, Node::drained),
            Input::Deadline => self.do_what_is_due(),
            Input::Durable(id) => {
                self.raft.driver.durable(id);
                self.drive();
            }
            Input::DiskFull(full) => {
                self.raft.driver.set_disk_full(full);
                if !full {
                    self.wake_backpressured();
                }
            }
            Input::Moved(id) => self.with(id, Node::runs_beside),
            Input::Finished(id, finished) => {
                self.with(id, |node, conn| node.finished(conn, *finished));
            }
            Input::LogRead(range, entries) => {
                self.raft.driver.log_read(now, range, entries);
                self.drive();
            }
            Input::SnapshotWritten(meta, written) => self.snapshot_written(*meta, written),
            Input::SnapshotStored(id, size) => {
                self.with(id, |node, conn| node.snapshot_stored(conn, size));
            }
            Input::SnapshotReceived(conn, received) => {
                self.snapshot_received(conn, *received);
            }
            Input::Polled(answers) => self.polled(&answers),
            Input::Read(id) => self.read_arrived(id),
            Input::ReadEnded(id) => {
                self.leadership.reads.forget(id);
                self.databases.readers.let_go(id);
            }
            Input::ReadIndex(answer) => self.leader_answered(answer),
            Input::Transfer => self.transfer_away(),
            Input::Stop => self.stop(),
            Input::PeerConnected(id) => self.raft.driver.connected(id),
            Input::PeerLost(id) => {
                self.raft.driver.unreachable(id);
                self.drive();
            }
            Input::SnapshotProgress(id) => self.snapshot_goes_on(id),
            Input::SnapshotUnreadable(index) => self.snapshot_unreadable(index),
            Input::SnapshotSent(id, sent) => self.snapshot_sent(id, sent),
            Input::TurnEnd => self.end_turn(),
        }
        self.serve_runnable();
        self.bound_memory();
        self.raft.watch_leader(self.now, self.settings.id);
        self.watch_members();
        self.ask_for_vote();
    }

    fn do_what_is_due(&mut self) {
        let successor_by = self.leadership.transfer.successor_by;
        let successor_due = successor_by.is_some_and(|by| by <= self.now);
        if self.raft.driver.deadline() <= self.now || successor_due {
            self.raft.driver.tick(self.now);
            self.drive();
        }
        self.settle_askers();
        self.end_idle_transactions();
        self.expire_waiters(None);
        self.refuse_late_changes();
        self.interrupt_leavers();
        self.poll_if_due();
        self.look_for_leader();
    }

    fn end_turn(&mut self) {
        self.propose_piece();
        self.serve_runnable();
        self.propose_batches();
        self.ask_leader();
        self.confirm_reads();
        self.drive();
        // A stop waits for answers that are ready.
        self.serve_runnable();
        self.settle_quiesce();
    }

    /// Ends what takes too much memory, and lets those go on that have waited for it.
    fn bound_memory(&mut self) {
        loop {
            self.bound_readers();
            self.make_room();
            if !self.sessions.has_runnable() {
                return;
            }
            self.serve_runnable();
        }
    }

    /// Continues a connection, which is taken out of the map meanwhile. Raft's effects and reads that are ready may
    /// concern any connection: they wait until it is back.
    fn with(&mut self, id: ConnId, go_on: impl FnOnce(&mut Node, &mut Conn)) {
        let Some(mut conn) = self.sessions.take(id) else {
            return;
        };
        go_on(self, &mut conn);
        self.sessions.put_back(conn);
        if self.sessions.are_all_here() {
            if self.raft.effects.due {
                self.drive();
            }
            if self.leadership.reads.is_due {
                self.settle_other_reads();
            }
        }
    }

    /// Returns the next output. The shell carries outputs out in their order.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the time at which [`Input::Deadline`] is due.
    pub fn deadline(&self) -> u64 {
        let parts = [
            Some(self.raft.driver.deadline()),
            self.sessions.deadline(),
            self.leadership.deadline(&self.settings),
            self.raft.members.waiting.deadline(),
            self.poll_deadline(),
        ];
        earliest(parts).unwrap_or(u64::MAX)
    }

    /// Sets the failure domain that DESCRIBE reports.
    pub fn set_failure_domain(&mut self, code: u64) {
        self.settings.failure_domain = code;
    }

    /// Sets the report about the machine and the process.
    pub fn set_host(&mut self, host: HostReport) {
        self.settings.host = Some(host);
    }

    /// Sets how long writers wait for another connection's open transaction, in milliseconds.
    pub fn set_busy_timeout(&mut self, ms: u64) {
        self.settings.busy_timeout_ms = ms;
    }

    /// Ends all statements that run or are about to, so that their threads end.
    pub fn interrupt_all(&self) {
        let conns = self.sessions.iter();
        for session in conns.filter_map(|conn| conn.session.as_ref()) {
            session.interrupt.end();
        }
    }

    /// Returns the time until which this node's lease forbids it to vote; the directory stays locked until then.
    pub fn granted_until(&self) -> u64 {
        self.raft.driver.granted_until()
    }

    /// Returns a bound on leases that has to be made durable: see [`Driver::lease_bound_wanted`]. A lower bound
    /// takes effect at once.
    pub fn lease_bound_to_store(&mut self) -> Option<u64> {
        let bound_ms = self.raft.driver.lease_bound_wanted()?;
        if bound_ms < self.raft.driver.lease_bound() {
            self.raft.driver.set_lease_bound(bound_ms);
        }
        Some(bound_ms)
    }

    /// Reports that this bound on leases is durable.
    pub fn lease_bound_stored(&mut self, bound_ms: u64) {
        self.raft.driver.set_lease_bound(bound_ms);
    }

    /// Returns the node's state.
    #[expect(deprecated, reason = "fields with earlier names are filled too")]
    pub fn status(&self) -> Status {
        Status {
            leading: self.is_serving(),
            term: self.raft.driver.term(),
            leader: self.raft.driver.leader(),
            waits_because: self.raft.members.waiting.reason().map(str::to_owned),
            last_index: self.raft.driver.last_index(),
            commit_index: self.raft.driver.commit_index(),
            applied_index: self.databases.applied,
            connections: self.sessions.len(),
            client_memory: self.sessions.held.requests + self.sessions.held.answers,
            old_pages: self.databases.readers.at_most() * dq_vfs::PAGE_SIZE as u64,
            peer_memory: self.sessions.held.peers,
            log_memory: self.raft.driver.log_bytes(),
            unstored: self.raft.driver.unstored_bytes(),
            uncommitted_bytes: self.leadership.uncommitted_bytes(),
            executed_ahead: self.leadership.uncommitted_bytes(),
        }
    }

    /// Returns the raft driver, whose state a simulator's checks compare between nodes.
    pub fn driver(&self) -> &Driver {
        &self.raft.driver
    }

    /// Returns the snapshots that have arrived and are neither installed nor refused.
    pub fn arrived(&self) -> impl Iterator<Item = &SnapshotMeta> {
        let arrived = self.databases.snapshots.arrived.iter();
        arrived.map(|(meta, _)| meta)
    }

    /// Returns the databases by name, each in its committed version.
    pub fn databases(&self) -> impl Iterator<Item = (&Bytes, &Version)> {
        let databases = self.databases.by_name.iter();
        databases.map(|(name, database)| (name, &database.committed))
    }

    /// Ends this node's participation.
    fn fail(&mut self, why: String) {
        self.failed = true;
        self.end_leadership();
        self.out.push_back(Output::Fatal(why));
    }
}
