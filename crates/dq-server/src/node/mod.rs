//! The deterministic state machine at the core of a node. It takes inputs, produces outputs, and does no I/O.
//!
//! ```text
//!  bytes, closed, drained ─┐                         ┌─▶ send, close, pause, resume
//!  job finished ───────────┤                         ├─▶ execute a job
//!  log write is durable ───┼──▶  Replica::step  ─────┼─▶ persist
//!  deadline, end of turn ──┤     (no clock, no       ├─▶ write a snapshot
//!  command ────────────────┘      socket, no file)   └─▶ send to a peer
//! ```
//!
//! Life of a write: the statement runs against the *head* version while its client holds the write lock. Its write set
//! becomes the next head and joins the open batch. At the end of the loop iteration (a *turn*), the batch is proposed
//! as one log entry. Once that entry is durable on a majority and applied here, the *committed* version advances and
//! the responses that were waiting for it are sent.
//!
//! Invariants:
//!
//! - No response is sent before the versions it depends on are committed and applied here. The exceptions are errors
//!   that reveal no data (busy, not leader, leadership lost), and early results if they are turned on. The
//!   [rules of a transaction](crate::transaction) decide that.
//! - A leader has no head, and does not prepare, run or respond to any statement, until it has applied the first entry
//!   of its own term. Entries it proposed in an earlier term may still commit before that one.
//! - Leadership ends atomically. Uncommitted versions are discarded, along with the database handles that may have seen
//!   them.
//! - Raft's effects run only from the top level, which is this file, and never while a connection is being served.
//! - Outputs are executed in the order they were emitted.
//!
//! [`request`] takes a client request from its bytes to its response, and [`gate`] decides whether it may go on. The state has four parts, each with its own
//! methods:
//!
//! - [`sessions`]: connections, their scheduling and their memory limits;
//! - [`databases`]: committed versions, pinned old versions and snapshots;
//! - [`leader`]: the write lock, the write pipeline, and winning, losing and transferring leadership;
//! - [`raft`]: the Raft driver, messages from peers, membership and roles.
//!
//! Operations that need several parts are methods of [`Replica`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::{Driver, SnapshotMeta};
use dq_vfs::{Version, Vfs};
use dq_wire::HostReport;

use crate::config::Settings;
use databases::DatabaseRegistry;
pub use interface::{Input, Output, Status};
use leader::leadership_change::Leadership;
pub use raft::cluster_identity::BootstrapError;
pub(crate) use raft::cluster_identity::Membership;
pub use raft::inbound::{IncomingSnapshotError, ReceivedSnapshot};
use raft::membership::Members;
pub use raft::roles::{Polled, ProbeResponse};
use raft::{Due, Raft};
pub(crate) use request::interrupt::RunTime;
use request::restore_only::RestoreOnly;
use sessions::Sessions;
use sessions::connection::{Conn, ConnId};

pub mod databases;
pub(crate) mod for_backups;
pub mod gate;
mod interface;
mod invariants;
pub(crate) mod leader;
pub(crate) mod raft;
pub(crate) mod request;
pub(crate) mod sessions;

/// Returns the earliest of these times.
fn earliest<const N: usize>(times: [Option<u64>; N]) -> Option<u64> {
    // Compare plain numbers. For two `None`s the compiler may compare the uninitialised payload, which valgrind reports
    // as an error.
    let times = times.map(|time| time.unwrap_or(u64::MAX));
    times.into_iter().min().filter(|time| *time < u64::MAX)
}

/// Marks a branch that the callers have ruled out, because `fact` holds. With debug assertions, it panics. Otherwise it
/// returns nothing or false, so that one request is stuck instead of the whole node.
#[cold]
#[track_caller]
fn ruled_out<T: Default>(fact: &str) -> T {
    if cfg!(debug_assertions) {
        panic!("assertion failed: {fact}");
    }
    log::error!("internal error, please report it: assertion failed: {fact}");
    T::default()
}

/// The state machine of one node. See the module documentation.
pub struct Replica {
    now: u64,
    settings: Settings,
    /// The node has stopped, or hit an unrecoverable error, and ignores further inputs.
    failed: bool,
    /// Pending outputs for the I/O layer, in order.
    out: VecDeque<Output>,
    sessions: Sessions,
    databases: DatabaseRegistry,
    raft: Raft,
    leadership: Leadership,
    restore_only: RestoreOnly,
}

/// The initial state of a node.
pub struct Start {
    /// The node's settings.
    pub settings: Settings,
    /// The SQLite VFS of its databases.
    pub vfs: Arc<Vfs>,
    /// The Raft driver, holding the recovered log and metadata.
    pub driver: Driver,
    /// The databases of the newest snapshot.
    pub databases: databases::apply::Databases,
    /// The metadata of that snapshot.
    pub snapshot: Option<SnapshotMeta>,
}

impl Replica {
    /// Returns a node that has not been started.
    pub fn new(start: Start) -> Replica {
        let members = Members::new(&start.settings);
        Replica {
            now: 0,
            restore_only: RestoreOnly::new(start.settings.backup_location.clone()),
            settings: start.settings,
            failed: false,
            out: VecDeque::new(),
            sessions: Sessions::default(),
            databases: DatabaseRegistry::new(start.vfs, start.databases, start.snapshot),
            raft: Raft::new(start.driver.with_inquiry(), members),
            leadership: Leadership::default(),
        }
    }

    /// Starts Raft. A sole voter elects itself here.
    pub fn start(&mut self, now: u64) {
        self.now = now;
        self.raft.driver.start(now);
        self.drive();
    }

    /// Processes one input. `now` is a monotonic time in milliseconds.
    pub fn step(&mut self, now: u64, input: Input<'_>) {
        self.now = now;
        if self.failed {
            return;
        }
        match input {
            Input::Accepted(id, origin) => self.sessions.accept(id, origin),
            Input::Authenticated(id, origin, access) => {
                self.sessions.accept_with(id, origin, *access)
            }
            Input::Revoked(id) => self.with(id, Replica::revoke),
            Input::Refusal(client, why) => self.record_refusal(&client, &why),
            Input::Bytes(id, bytes) => self.with(id, |node, conn| node.received(conn, bytes)),
            Input::Eof(id) => self.with(id, Replica::half_closed),
            Input::Closed(id) => self.with(id, Replica::closed),
            Input::Drained(id) => self.with(id, Replica::drained),
            Input::Deadline => self.handle_deadlines(),
            Input::Durable(id) => {
                self.raft.driver.durable(id);
                self.drive();
            }
            Input::DiskFull(full) => {
                self.raft.driver.set_disk_full(full);
                self.raft.driver.report_disk_to_leader();
                self.drive();
                self.check_space();
            }
            Input::DiskReserve(bytes) => self.raft.driver.set_disk_reserve(bytes),
            Input::DirectoryEmptied => self.directory_emptied(),
            Input::Moved(id) => self.with(id, Replica::job_left_loop),
            Input::Finished(id, job) => self.with(id, |node, conn| node.finished(conn, *job)),
            Input::LogRead(range, entries) => {
                self.raft.driver.log_read(now, range, entries);
                self.drive();
            }
            Input::PagesLoaded(id) => self.with(id, Replica::pages_loaded),
            Input::SnapshotWritten(meta, written) => self.snapshot_written(*meta, written),
            Input::LeaseStored(bound_ms) => self.raft.lease_stored(now, bound_ms),
            Input::PagesStored(relocations) => self.relocate(relocations),
            Input::PagesDamaged(index, pages) => self.pages_damaged(index, &pages),
            Input::SnapshotStored(id, size) => {
                self.with(id, |node, conn| node.snapshot_stored(conn, size));
            }
            Input::SnapshotReceived(conn, received) => self.snapshot_received(conn, *received),
            Input::Polled(responses) => self.polled(&responses),
            Input::Read(id, wait) => self.hold_read(id, wait),
            Input::ReadEnded(id) => {
                self.leadership.reads.forget(id);
                self.databases.pins.unpin(id);
            }
            Input::WantsLease => self.want_read_lease(),
            Input::ReadIndex(slot, response) => self.read_index_received(slot, response),
            Input::Transfer => self.transfer_away(),
            Input::Depart => self.depart(),
            Input::HandoverAnswered(term, is_final) => self.handover_answered(term, is_final),
            Input::IndexesChecked(check, progress) => self.indexes_checked(&check, progress),
            Input::BackupLocation(location) => self.set_backup_location(location),
            Input::Stop => self.stop(),
            Input::PeerConnected(id) => {
                self.record_reachable(id, true);
                self.raft.driver.connected(id);
            }
            Input::PeerLost(id) => {
                self.record_reachable(id, false);
                self.raft.driver.unreachable(id);
                self.drive();
            }
            Input::DialFailed(id) => {
                self.record_reachable(id, false);
                self.raft.driver.dial_failed(id);
            }
            Input::SnapshotProgress(id) => self.snapshot_progressed(id),
            Input::SnapshotUnreadable(index) => self.snapshot_unreadable(index),
            Input::LogDamaged(last) => self.log_damaged(last),
            Input::SnapshotSent(id, sent) => self.snapshot_sent(id, sent),
            Input::TurnEnd => self.end_turn(),
        }
        self.serve_runnable();
        self.enforce_memory_limits();
        if cfg!(debug_assertions) && !self.failed {
            self.check_invariants();
        }
    }

    fn handle_deadlines(&mut self) {
        let successor_by = self.leadership.transfer.successor_by;
        let successor_due = successor_by.is_some_and(|by| by <= self.now);
        if self.raft.driver.deadline() <= self.now || successor_due {
            self.raft.driver.tick(self.now);
            self.drive();
        }
        self.respond_to_deferred_leader_requests();
        self.end_head_starts();
        self.end_wait_for_backup_location();
        self.end_idle_transactions();
        self.end_lost_transactions();
        self.probe_lock_holders();
        self.expire_waiters(None);
        self.run_interrupt_checks();
        self.record_caps();
        self.poll_if_due();
        self.diagnose_missing_leader();
    }

    fn end_turn(&mut self) {
        self.propose_chunk();
        self.serve_runnable();
        self.propose_batches();
        self.run_due();
        self.request_read_index();
        self.confirm_reads();
        self.report_vote_despite_cap();
        self.purge_deltas_if_due();
        self.erase_if_due();
        self.check_next_database_of_c();
        self.drive();
        self.resume_dumps();
        self.resume_changes();
        // Send the responses that are ready first, because a graceful stop waits for them.
        self.serve_runnable();
        self.report_ended_scripts();
        self.advance_handovers();
        self.run_due();
        let stops = self.poll_quiesce();
        self.run_due();
        if stops {
            self.failed = true;
            self.out.push_back(Output::Stopped);
        }
        if let Some(leader) = &mut self.leadership.leader {
            leader.forget_empty_queues();
            leader.answered = self.databases.applied;
        }
        (self.databases.unanswered).leader_heard(|| self.raft.driver.leader_heard_at());
        self.raft.store_lease(self.now, &mut self.out);
        self.raft.members.cluster.report(&mut self.out);
        self.check_liveness();
    }

    /// Enforces the memory limits, and serves the sessions that this unblocks.
    fn enforce_memory_limits(&mut self) {
        loop {
            self.evict_old_readers();
            self.shed_connections();
            self.run_due();
            if !self.sessions.has_runnable() {
                return;
            }
            self.serve_runnable();
        }
    }

    /// Serves the runnable sessions round-robin, one request at a time, until none is left.
    fn serve_runnable(&mut self) {
        self.run_due();
        while let Some(id) = self.sessions.next_runnable() {
            self.with(id, Replica::serve);
            self.run_due();
        }
    }

    /// Does the work that has been left to the top level.
    fn run_due(&mut self) {
        match self.raft.due {
            Due::Nothing => {}
            Due::Reads => {
                self.raft.due = Due::Nothing;
                self.release_ready_reads();
            }
            Due::Effects | Due::Running => self.drive(),
        }
    }

    /// Checks a connection out of the table and runs `f` with it.
    fn with(&mut self, id: ConnId, f: impl FnOnce(&mut Replica, &mut Conn)) {
        if let Some(mut conn) = self.sessions.take(id) {
            f(self, &mut conn);
            self.sessions.put_back(conn);
        }
    }

    /// Calls [`Replica::with`] for each connection that matches, in the order they were accepted.
    fn with_each(
        &mut self,
        filter: impl Fn(&Replica, &Conn) -> bool,
        f: impl Fn(&mut Replica, &mut Conn),
    ) {
        let matching = self.sessions.iter().filter(|conn| filter(self, conn));
        for id in matching.map(|conn| conn.id).collect::<Vec<_>>() {
            self.with(id, &f);
        }
    }

    /// Returns the next output. The I/O layer must execute outputs in order.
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
            self.handover_deadline(),
            self.restore_only.waits_until,
        ];
        earliest(parts).unwrap_or(u64::MAX)
    }

    /// Sets the failure domain that DESCRIBE reports.
    pub fn set_failure_domain(&mut self, code: u64) {
        self.settings.failure_domain = code;
    }

    /// Sets the host report that STATUS includes, and from which the node learns its free space.
    pub fn set_host(&mut self, host: HostReport, spills_pages: bool) {
        self.settings.spills_pages = spills_pages;
        self.settings.host = Some(host);
        self.databases.snapshots.space_measured();
        self.leadership.space_measured();
        self.raft.driver.set_append_max(self.settings.append_max());
    }

    /// Sets how long writers wait for another connection's open transaction, in milliseconds.
    pub fn set_busy_timeout(&mut self, ms: u64) {
        self.settings.busy_timeout_ms = ms;
    }

    /// Interrupts all running and queued statements, so that their threads can exit.
    pub fn interrupt_all(&self) {
        let conns = self.sessions.iter();
        for session in conns.filter_map(|conn| conn.session.as_ref()) {
            session.interrupt.end();
        }
    }

    /// Returns when the lease that this node granted expires. Until then it must not vote, and its directory stays
    /// locked.
    pub fn granted_until(&self) -> u64 {
        self.raft.driver.granted_until()
    }

    /// Returns the node's state.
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
            client_memory: self.sessions.held.requests
                + self.sessions.held.responses
                + self.sessions.held.results,
            old_pages: self.databases.pins.at_most() * dq_vfs::PAGE_SIZE as u64,
            peer_memory: self.sessions.held.peers,
            log_memory: self.raft.driver.log_bytes(),
            unstored: self.raft.driver.unstored_bytes(),
            uncommitted_bytes: self.leadership.uncommitted_bytes(),
        }
    }

    /// Returns the Raft driver, so that the simulator can compare its state across nodes.
    pub fn driver(&self) -> &Driver {
        &self.raft.driver
    }

    /// Returns the received snapshots that have been neither installed nor rejected yet.
    pub fn arrived(&self) -> impl Iterator<Item = &SnapshotMeta> {
        let arrived = self.databases.arrived.iter();
        arrived.map(|(meta, _)| meta)
    }

    /// Returns the index of the last entry that the databases include. It may be [ahead](Driver::apply_ahead) of the driver's.
    pub fn applied_index(&self) -> u64 {
        self.databases.applied
    }

    /// Returns the databases by name, each in its committed version.
    pub fn databases(&self) -> impl Iterator<Item = (&Bytes, &Version)> {
        let databases = self.databases.by_name.iter();
        databases.map(|(name, database)| (name, &database.committed))
    }

    /// Stops the node after an unrecoverable error.
    fn fail(&mut self, why: String) {
        self.failed = true;
        self.end_leadership();
        self.out.push_back(Output::Fatal(why));
    }
}
