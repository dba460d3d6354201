//! A single-threaded stand-in for the server's event loop. The test controls the clock, whether clients read their
//! responses, when jobs and disk writes complete, and how peers respond.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dq_raft::testing::sim_disk::{Loss, SimDisk};
use dq_raft::{DataDir, DiskError, Message, Options, ReadMode, ReadOptions, Usage};
use dq_server::internals::exec::Finished;
use dq_server::internals::node::connection::Origin;
use dq_server::internals::node::{self, Input, Polled, Replica};
use dq_server::internals::{Boot, lease_file, offline};
use dq_sim::host::{Host, recover_options};
use dq_vfs::{Version, Vfs};
use dq_wire::Header;

use crate::coverage::Coverage;
pub(crate) use client::open;
pub use client::{exec, opening, prepare, query, request};
use connection::Connection;
pub use jobs::Deferred;
pub(crate) use peers::echo;
pub use peers::{PeerResponse, encoded, hello, voters};
use setup::settings;
pub use setup::{MEMORY_MAX, Setup};

mod client;
mod connection;
mod jobs;
mod outputs;
mod peers;
mod setup;

/// The maximum number of unanswered peer messages to keep.
const SENT_MAX: usize = 16;

/// A node with its simulated environment.
pub struct Harness {
    /// The node's state machine.
    pub machine: Replica,
    /// If set, jobs wait for [`Harness::run_job`] instead of running immediately.
    pub defer_jobs: bool,
    /// If set, disk completions wait for [`Harness::finish_disk`] instead of being reported immediately.
    pub defer_disk: bool,
    /// The fatal error that stopped the node, if any.
    pub fatal: Option<String>,
    /// Whether the node has completed a requested shutdown.
    pub stopped: bool,
    /// The events covered so far.
    pub coverage: Coverage,
    /// Messages sent to peers that have not been answered.
    pub sent: VecDeque<(u64, Message)>,
    setup: Setup,
    host: Host,
    now: u64,
    connections: BTreeMap<u64, Connection>,
    next: u64,
    jobs: VecDeque<(u64, Deferred)>,
    /// Deferred completions of log writes. Those of snapshots are in `written`.
    durable: VecDeque<Input<'static>>,
    written: VecDeque<Input<'static>>,
    /// The requests for the read index that the leader has not answered.
    read_index_slots: Vec<usize>,
    polls: VecDeque<Vec<(u64, String)>>,
}

/// Returns the probe response of a member that knows a leader but not the membership.
pub fn probe_response(failure_domain: u64, weight: u64) -> node::ProbeResponse {
    node::ProbeResponse {
        failure_domain,
        weight,
        leader: weight,
        ..node::ProbeResponse::default()
    }
}

/// Returns the process-wide SQLite VFS.
pub fn vfs() -> Arc<Vfs> {
    static VFS: OnceLock<Arc<Vfs>> = OnceLock::new();
    let register = || {
        dq_vfs::use_sqlite_exclusively();
        Vfs::register().expect("SQLite starts")
    };
    VFS.get_or_init(register).clone()
}

impl Harness {
    /// Starts a node on an empty disk.
    pub fn start(setup: Setup) -> Harness {
        Harness::open(SimDisk::new(), setup, 1000).expect("a node starts on an empty disk")
    }

    /// Starts a node on a disk, or returns why it does not start.
    pub fn open(disk: SimDisk, setup: Setup, now: u64) -> Result<Harness, String> {
        let dir = DataDir::with_disk(disk.clone()).map_err(|error| error.to_string())?;
        let raft = Options {
            id: setup.id,
            election_timeout_ms: 1000,
            heartbeat_ms: 100,
            seed: 1,
            log_bytes_max: if setup.short_log { 0 } else { 1 << 22 },
        };
        if setup.lease {
            // Persist the longest lease up front.
            expect_disk(lease_file::store(&disk, ReadOptions::lease_ms(&raft)));
        }
        let boot = Boot {
            path: "data".as_ref(),
            raft,
            address: "1",
            read_mode: if setup.lease {
                ReadMode::Lease
            } else {
                ReadMode::Quorum
            },
            bootstrap: setup.bootstrap.then_some(1),
            detects_moves: true,
            recover: recover_options(1 << 18),
        };
        let mut loaded = boot.load(&dir).map_err(|error| error.to_string())?;
        if setup.failure_detector {
            loaded.driver = loaded.driver.with_failure_detector();
        }
        let (machine, writer) = loaded.machine(settings(setup), vfs(), None);
        let mut harness = Harness {
            machine,
            defer_jobs: false,
            defer_disk: false,
            fatal: None,
            stopped: false,
            coverage: Coverage::default(),
            sent: VecDeque::new(),
            setup,
            host: Host::new(dir, writer, vfs(), setup.compression()),
            now,
            connections: BTreeMap::new(),
            next: 2,
            jobs: VecDeque::new(),
            durable: VecDeque::new(),
            written: VecDeque::new(),
            read_index_slots: Vec::new(),
            polls: VecDeque::new(),
        };
        harness.machine.start(harness.now);
        harness.execute_outputs();
        harness.turn();
        Ok(harness)
    }

    /// Returns a copy of the disk as it would be after a power cut.
    fn disk_after_power_cut(&self) -> SimDisk {
        let disk = self.host.disk().fork();
        disk.power_cut(Loss::Everything);
        disk
    }

    /// Returns a copy of the node, restarted after a power cut.
    ///
    /// # Panics
    /// If the disk cannot be recovered, or its state differs from the node's.
    pub fn reopened(&self) -> Harness {
        self.check_disk();
        let disk = self.disk_after_power_cut();
        Harness::open(disk, self.setup, self.now).expect("a node can read what it has written")
    }

    /// Returns whether the log has an entry that cannot be applied, and a restart is refused. No real leader sends such
    /// an entry, so the node may take it for the remains of an earlier copy of its directory.
    pub fn has_unusable_log(&self) -> bool {
        let disk = self.disk_after_power_cut();
        let replayed = offline::databases_at(&disk, u64::MAX, &vfs());
        matches!(replayed, Err(offline::ReadError::Corrupt(_)))
            && Harness::open(disk, self.setup, self.now).is_err()
    }

    /// Checks that after a restart a sole voter becomes leader and has the same databases.
    ///
    /// # Panics
    /// If it does not.
    pub fn check_restart(&self) {
        let mut again = self.reopened();
        // Wait out any lease that the node may have granted.
        again.pass(10_000);
        again.settle();
        assert!(again.machine.status().leading);
        self.compare(&again.contents());
    }

    /// Checks that replaying the snapshot and log on disk yields the node's applied state. This works even if the node
    /// would not become leader after a restart.
    pub(crate) fn check_disk(&self) {
        if self.fatal.is_some() {
            return; // it ended halfway through an entry
        }
        let applied = self.machine.status().applied_index;
        let disk = self.disk_after_power_cut();
        let files = disk.files();
        let mut snapshots = files.keys().filter_map(|name| {
            let index = name.strip_suffix(".meta")?.split('-').nth(2)?;
            index.parse::<u64>().ok()
        });
        if snapshots.any(|index| index > applied) {
            return; // a leader's snapshot is durable, and the node has not been told so
        }
        let found = offline::databases_at(&disk, applied, &vfs());
        let found = found.expect("a node can read what it has written");
        self.compare(&contents(
            found.iter().map(|(name, version)| (name, version)),
        ));
    }

    /// Compares recovered databases with the node's.
    fn compare(&self, found: &BTreeMap<Bytes, Vec<u8>>) {
        let had = self.contents();
        let names = |contents: &BTreeMap<Bytes, Vec<u8>>| {
            let sizes = contents.iter();
            let sizes = sizes.map(|(name, pages)| (name.clone(), pages.len()));
            sizes.collect::<Vec<_>>()
        };
        assert_eq!(
            names(found),
            names(&had),
            "a restart recovers different databases"
        );
        assert!(*found == had, "a restart recovers different pages");
    }

    /// Cuts the power and restarts the node, dropping all connections.
    pub fn restart(&mut self) {
        let mut again = self.reopened();
        again.coverage.add(&self.coverage);
        again.coverage.note("restart");
        *self = again;
    }

    /// Returns the files on its disk.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        self.host.disk().files()
    }

    /// Returns the content of every database that has grown beyond its initial page.
    pub fn contents(&self) -> BTreeMap<Bytes, Vec<u8>> {
        contents(self.machine.databases())
    }

    /// Opens a client connection.
    pub fn connect(&mut self) -> u64 {
        self.accept(None)
    }

    /// Opens a peer connection.
    pub fn connect_peer(&mut self, peer: u64) -> u64 {
        self.accept(Some(peer))
    }

    fn accept(&mut self, peer: Option<u64>) -> u64 {
        let id = self.next;
        self.next += 1;
        self.connections.insert(id, Connection::new(peer));
        self.step(Input::Accepted(id, Origin::default()));
        id
    }

    /// Returns the ids of the open connections.
    pub fn connections(&self) -> Vec<u64> {
        self.connections.keys().copied().collect()
    }

    /// Returns an open connection from this peer.
    pub fn connection_of(&self, peer: u64) -> Option<u64> {
        let mut connections = self.connections.iter();
        connections
            .find(|(_, connection)| connection.peer == Some(peer))
            .map(|(id, _)| *id)
    }

    /// Sends bytes to the node. They are buffered while the node applies backpressure.
    pub fn send(&mut self, id: u64, bytes: &[u8]) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if connection.paused || !connection.inbox.is_empty() {
            // About as much as a socket buffer would hold.
            if connection.inbox.iter().map(Bytes::len).sum::<usize>() < 1 << 18 {
                connection.inbox.push_back(Bytes::copy_from_slice(bytes));
            }
            return;
        }
        self.step(Input::Bytes(id, bytes));
    }

    /// Half-closes a connection from the client's side.
    pub fn end_sending(&mut self, id: u64) {
        if self
            .connections
            .get(&id)
            .is_some_and(|connection| !connection.paused)
        {
            self.step(Input::Eof(id));
        }
    }

    /// Closes a connection from the client's side.
    pub fn close(&mut self, id: u64) {
        if self.connections.remove(&id).is_some() {
            self.host.closed(id);
            self.step(Input::Closed(id));
        }
    }

    /// Makes the client start or stop reading responses.
    pub fn read(&mut self, id: u64, reading: bool) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.reading = reading;
            if reading && std::mem::take(&mut connection.notify) {
                self.step(Input::Drained(id));
            }
        }
    }

    /// Returns the types of the responses that a client has received since the last call.
    pub fn responses(&mut self, id: u64) -> Vec<u8> {
        let results = self.results(id).into_iter();
        results.map(|(kind, _)| kind).collect()
    }

    /// Like [`Harness::responses`], but pairs each type with the error code or the number of changed rows.
    pub fn results(&mut self, id: u64) -> Vec<(u8, u64)> {
        let connection = self.connections.get_mut(&id);
        connection.map_or(Vec::new(), |connection| {
            std::mem::take(&mut connection.responses)
        })
    }

    /// Returns the responses that a client has received since the last call, in full. The first call starts to keep them.
    pub fn messages(&mut self, id: u64) -> Vec<(Header, Vec<u8>)> {
        let connection = self.connections.get_mut(&id);
        let messages = connection.and_then(|connection| connection.messages.replace(Vec::new()));
        messages.unwrap_or_default()
    }

    /// Tells the node whether the disk is full.
    pub fn disk_full(&mut self, full: bool) {
        self.step(Input::DiskFull(full));
    }

    /// Connects or disconnects the outbound stream to a peer.
    pub fn peer(&mut self, id: u64, connected: bool) {
        self.step(if connected {
            Input::PeerConnected(id)
        } else {
            Input::PeerLost(id)
        });
    }

    /// Reports progress or completion of a snapshot transfer to a peer.
    pub fn snapshot_sent(&mut self, id: u64, sent: Option<bool>) {
        self.step(match sent {
            None => Input::SnapshotProgress(id),
            Some(sent) => Input::SnapshotSent(id, sent),
        });
    }

    /// Completes the node's oldest probe of other members, calling `response` for each one. Returns false if no probe is
    /// pending.
    pub fn respond_to_poll(
        &mut self,
        mut response: impl FnMut(u64) -> Option<node::ProbeResponse>,
    ) -> bool {
        let Some(members) = self.polls.pop_front() else {
            return false;
        };
        let polled = |(id, _)| Polled {
            id,
            response: response(id),
        };
        let responses = members.into_iter().map(polled).collect();
        self.step(Input::Polled(responses));
        true
    }

    /// Asks the node to transfer its leadership.
    pub fn transfer_leadership(&mut self) {
        self.step(Input::Transfer);
    }

    /// Asks the node to shut down. `stopped` is set once it has.
    pub fn stop(&mut self) {
        self.step(Input::Stop);
    }

    /// Advances the clock, firing every timer that comes due.
    pub fn pass(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.fatal.is_none() && self.machine.deadline() <= until {
            self.now = self.now.max(self.machine.deadline());
            let before = self.machine.deadline();
            self.step(Input::Deadline);
            self.turn();
            if self.machine.deadline() <= before {
                // A deadline may stay due until some other event happens.
                break;
            }
        }
        self.now = until;
        self.turn();
    }

    /// Answers the node's requests for the read index. Returns how many there were.
    pub fn tell_read_index(&mut self, index: u64) -> usize {
        let slots = std::mem::take(&mut self.read_index_slots);
        for &slot in &slots {
            self.step(Input::ReadIndex(slot, Ok(index)));
        }
        self.turn();
        slots.len()
    }

    /// Ends an iteration of the event loop.
    pub fn turn(&mut self) {
        self.step(Input::TurnEnd);
    }

    /// Takes a deferred job for the caller to run.
    pub fn take_job(&mut self) -> Option<(u64, Deferred)> {
        self.jobs.pop_front()
    }

    /// Returns a finished job to the node.
    pub fn finish_job(&mut self, id: u64, finished: Finished) {
        self.step(Input::Finished(id, Box::new(finished)));
    }

    /// Runs a deferred job.
    pub fn run_job(&mut self) -> bool {
        self.run_job_at(0)
    }

    /// Runs a deferred job of this connection.
    pub fn run_job_of(&mut self, id: u64) -> bool {
        let at = self.jobs.iter().position(|(of, _)| *of == id);
        at.is_some_and(|at| self.run_job_at(at))
    }

    fn run_job_at(&mut self, at: usize) -> bool {
        let Some((id, job)) = self.jobs.remove(at) else {
            return false;
        };
        self.finish_job(id, job.run_with_limit());
        true
    }

    /// Reports one deferred disk completion.
    pub fn finish_disk(&mut self) -> bool {
        let report = self.durable.pop_front();
        let report = report.or_else(|| self.written.pop_front());
        report.map(|report| self.step(report)).is_some()
    }

    /// Stops deferring, and runs all pending work to completion.
    pub fn settle(&mut self) {
        self.defer_jobs = false;
        self.defer_disk = false;
        self.disk_full(false);
        for _ in 0..4 {
            while self.run_job() || self.finish_disk() {}
            self.turn();
        }
    }

    fn step(&mut self, input: Input<'_>) {
        self.machine.step(self.now, input);
        self.execute_outputs();
        let status = self.machine.status();
        let held = status.client_memory;
        // The request and response budgets, one response that is always admitted, and the last read.
        assert!(
            held <= 2 * MEMORY_MAX + (5 << 20),
            "clients hold {held} bytes"
        );
        self.machine.usage(|Usage { what, held, bound }| {
            assert!(held <= bound, "{held} {what}, the bound is {bound}");
        });
        assert!(status.applied_index <= status.commit_index);
        assert!(status.commit_index <= status.last_index);
    }
}

fn contents<'a>(
    databases: impl Iterator<Item = (&'a Bytes, &'a Version)>,
) -> BTreeMap<Bytes, Vec<u8>> {
    databases
        .filter(|(_, version)| version.page_count() > 1)
        .map(|(name, version)| {
            let pages: Vec<&[u8]> = version.pages().map(|page| page.as_ref()).collect();
            (name.clone(), pages.concat())
        })
        .collect()
}

/// Unwraps a disk result. The disk never fails here, so an error means that a peer made the node reuse a file name.
fn expect_disk<T>(done: Result<T, DiskError>) -> T {
    done.unwrap_or_else(|error| panic!("unexpected disk error: {error}"))
}
