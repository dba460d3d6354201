//! A small event loop without threads: connections whose clients may not read, jobs and disk work that can be deferred,
//! peers that receive the node's messages, a clock that the harness sets.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dq_raft::sim_disk::{Loss, SimDisk};
use dq_raft::{DataDir, DiskError, Message, Options, ReadMode, ReadOptions, Usage};
use dq_server::internals::exec::Finished;
use dq_server::internals::node::session::Origin;
use dq_server::internals::node::{self, Input, Node, Polled};
use dq_server::internals::{Boot, lease, offline};
use dq_sim::host::{Host, recover_options};
use dq_vfs::{Version, Vfs};

use crate::reached::Reached;
pub(crate) use client::open;
pub use client::{exec, opening, prepare, query, request};
pub(crate) use followers::echo;
pub use followers::{Answer, encoded, hello, voters};
pub use jobs::Deferred;
use setup::settings;
pub use setup::{MEMORY_MAX, Setup};
use wire::Wire;

mod client;
mod followers;
mod jobs;
mod setup;
mod wire;
mod world;

/// Most unanswered messages to peers that are kept.
const SAID_MAX: usize = 16;

/// A node and its surroundings.
pub struct Shell {
    /// The node.
    pub machine: Node,
    /// Jobs are run by [`Shell::run_job`], else at once.
    pub defer_jobs: bool,
    /// Disk work is reported by [`Shell::finish_disk`], else at once.
    pub defer_disk: bool,
    /// The reason why the node has ended its participation.
    pub fatal: Option<String>,
    /// The node has ended, as requested.
    pub stopped: bool,
    /// The events so far.
    pub reached: Reached,
    /// Messages to peers that have not been answered.
    pub said: VecDeque<(u64, Message)>,
    setup: Setup,
    host: Host,
    now: u64,
    wires: BTreeMap<u64, Wire>,
    next: u64,
    jobs: VecDeque<(u64, Deferred)>,
    /// Deferred reports: of the log, and of snapshots.
    durable: VecDeque<Input<'static>>,
    written: VecDeque<Input<'static>>,
    polls: VecDeque<Vec<(u64, String)>>,
}

/// Returns the answer of a member that knows a leader, but not the members.
pub fn described(failure_domain: u64, weight: u64) -> node::Answer {
    node::Answer {
        failure_domain,
        weight,
        leader: weight,
        ..node::Answer::default()
    }
}

/// Returns SQLite's VFS, of which a process needs one.
pub fn vfs() -> Arc<Vfs> {
    static VFS: OnceLock<Arc<Vfs>> = OnceLock::new();
    let register = || {
        dq_vfs::use_sqlite_exclusively();
        Vfs::register().expect("SQLite starts")
    };
    VFS.get_or_init(register).clone()
}

impl Shell {
    /// Starts a node on an empty disk.
    pub fn start(setup: Setup) -> Shell {
        Shell::open(SimDisk::new(), setup, 1000).expect("an empty disk is sound")
    }

    /// Starts a node on a disk. The error is the reason why it does not start.
    pub fn open(disk: SimDisk, setup: Setup, now: u64) -> Result<Shell, String> {
        let dir = DataDir::with_disk(disk.clone()).map_err(|error| error.to_string())?;
        let raft = Options {
            id: setup.id,
            election_timeout_ms: 1000,
            heartbeat_ms: 100,
            seed: 1,
            log_bytes_max: if setup.short_log { 0 } else { 1 << 22 },
        };
        if setup.lease {
            // The longest is durable from the start.
            works(lease::store(&disk, ReadOptions::lease_ms(&raft)));
        }
        let boot = Boot {
            raft,
            address: "1",
            read_mode: if setup.lease {
                ReadMode::Lease
            } else {
                ReadMode::Quorum
            },
            bootstrap: setup.bootstrap,
            recover: recover_options(1 << 18),
        };
        let loaded = boot.load(&dir).map_err(|error| error.to_string())?;
        let (machine, writer) = loaded.machine(settings(setup), vfs(), None);
        let mut shell = Shell {
            machine,
            defer_jobs: false,
            defer_disk: false,
            fatal: None,
            stopped: false,
            reached: Reached::default(),
            said: VecDeque::new(),
            setup,
            host: Host::new(dir, writer, vfs(), setup.compression()),
            now,
            wires: BTreeMap::new(),
            next: 2,
            jobs: VecDeque::new(),
            durable: VecDeque::new(),
            written: VecDeque::new(),
            polls: VecDeque::new(),
        };
        shell.machine.start(shell.now);
        shell.carry_out();
        shell.turn();
        Ok(shell)
    }

    /// Returns the disk after a power cut, without the data that were not durable.
    fn disk_after_power_cut(&self) -> SimDisk {
        let disk = self.host.disk().fork();
        disk.power_cut(Loss::Everything);
        disk
    }

    /// Returns the same node after a power cut.
    ///
    /// # Panics
    /// If its disk does not open, or holds another state than the node.
    pub fn reopened(&self) -> Shell {
        self.check_disk();
        let disk = self.disk_after_power_cut();
        Shell::open(disk, self.setup, self.now).expect("a node can read what it has written")
    }

    /// Checks that a sole voter leads after a start, with the same databases.
    ///
    /// # Panics
    /// If it does not.
    pub fn starts_again(&self) {
        let mut again = self.reopened();
        // The node may have granted a lease.
        again.pass(10_000);
        again.settle();
        assert!(again.machine.status().leading);
        self.compare(&again.contents());
    }

    /// Checks that the snapshot and the log on disk lead to the node's applied state, whether or not it would lead
    /// after a start.
    fn check_disk(&self) {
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

    /// Compares the state after a start with that of the node.
    fn compare(&self, found: &BTreeMap<Bytes, Vec<u8>>) {
        let had = self.contents();
        let names = |contents: &BTreeMap<Bytes, Vec<u8>>| {
            let sizes = contents.iter();
            let sizes = sizes.map(|(name, pages)| (name.clone(), pages.len()));
            sizes.collect::<Vec<_>>()
        };
        assert_eq!(names(found), names(&had), "a start finds other databases");
        assert!(*found == had, "a start finds other pages");
    }

    /// Cuts the power and starts the node again, without connections.
    pub fn restart(&mut self) {
        let mut again = self.reopened();
        again.reached.add(&self.reached);
        again.reached.note("restart");
        *self = again;
    }

    /// Returns the files on its disk.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        self.host.disk().files()
    }

    /// Returns the databases that have more than the page that opening one makes, with all their pages.
    pub fn contents(&self) -> BTreeMap<Bytes, Vec<u8>> {
        contents(self.machine.databases())
    }

    /// Opens a connection of a client.
    pub fn connect(&mut self) -> u64 {
        self.accept(None)
    }

    /// Opens a connection of a node.
    pub fn connect_peer(&mut self, peer: u64) -> u64 {
        self.accept(Some(peer))
    }

    fn accept(&mut self, peer: Option<u64>) -> u64 {
        let id = self.next;
        self.next += 1;
        self.wires.insert(id, Wire::new(peer));
        self.step(Input::Accepted(id, Origin::default()));
        id
    }

    /// Returns the ids of the open connections.
    pub fn connections(&self) -> Vec<u64> {
        self.wires.keys().copied().collect()
    }

    /// Returns an open connection of a node.
    pub fn connection_of(&self, peer: u64) -> Option<u64> {
        let mut wires = self.wires.iter();
        wires
            .find(|(_, wire)| wire.peer == Some(peer))
            .map(|(id, _)| *id)
    }

    /// Sends bytes to the node; they are kept back while the node does not want to read.
    pub fn send(&mut self, id: u64, bytes: &[u8]) {
        let Some(wire) = self.wires.get_mut(&id) else {
            return;
        };
        if wire.paused || !wire.inbox.is_empty() {
            // As much as a kernel would accept.
            if wire.inbox.iter().map(Bytes::len).sum::<usize>() < 1 << 18 {
                wire.inbox.push_back(Bytes::copy_from_slice(bytes));
            }
            return;
        }
        self.step(Input::Bytes(id, bytes));
    }

    /// Ends the sending side of a connection.
    pub fn end_sending(&mut self, id: u64) {
        if self.wires.get(&id).is_some_and(|wire| !wire.paused) {
            self.step(Input::Eof(id));
        }
    }

    /// Closes a connection from the other side.
    pub fn close(&mut self, id: u64) {
        if self.wires.remove(&id).is_some() {
            self.host.closed(id);
            self.step(Input::Closed(id));
        }
    }

    /// Makes the client read, or stop reading.
    pub fn read(&mut self, id: u64, reading: bool) {
        if let Some(wire) = self.wires.get_mut(&id) {
            wire.reading = reading;
            if reading && std::mem::take(&mut wire.notify) {
                self.step(Input::Drained(id));
            }
        }
    }

    /// Returns the types of the answers to a client since the last call.
    pub fn answers(&mut self, id: u64) -> Vec<u8> {
        let results = self.results(id).into_iter();
        results.map(|(kind, _)| kind).collect()
    }

    /// As [`Shell::answers`], each with the code of a failure, or the rows that a write has changed.
    pub fn results(&mut self, id: u64) -> Vec<(u8, u64)> {
        let wire = self.wires.get_mut(&id);
        wire.map_or(Vec::new(), |wire| std::mem::take(&mut wire.answers))
    }

    /// Makes the disk full, or ends that.
    pub fn disk_full(&mut self, full: bool) {
        self.step(Input::DiskFull(full));
    }

    /// Opens or breaks the stream to a peer.
    pub fn peer(&mut self, id: u64, connected: bool) {
        self.step(if connected {
            Input::PeerConnected(id)
        } else {
            Input::PeerLost(id)
        });
    }

    /// Reports progress of a snapshot to a peer, or its end.
    pub fn snapshot_sent(&mut self, id: u64, sent: Option<bool>) {
        self.step(match sent {
            None => Input::SnapshotProgress(id),
            Some(sent) => Input::SnapshotSent(id, sent),
        });
    }

    /// Answers the node's questions to members, each by `answer`. Returns false if there were none.
    pub fn answer_poll(&mut self, mut answer: impl FnMut(u64) -> Option<node::Answer>) -> bool {
        let Some(members) = self.polls.pop_front() else {
            return false;
        };
        let polled = |(id, _)| Polled {
            id,
            answer: answer(id),
        };
        let answers = members.into_iter().map(polled).collect();
        self.step(Input::Polled(answers));
        true
    }

    /// Asks the node to transfer its leadership.
    pub fn hand_over(&mut self) {
        self.step(Input::Transfer);
    }

    /// Asks the node to end. It has ended when `stopped` is set.
    pub fn stop(&mut self) {
        self.step(Input::Stop);
    }

    /// Lets time pass, with everything that is due.
    pub fn pass(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.fatal.is_none() && self.machine.deadline() <= until {
            self.now = self.now.max(self.machine.deadline());
            let before = self.machine.deadline();
            self.step(Input::Deadline);
            self.turn();
            if self.machine.deadline() <= before {
                // Something due may stay due until another event.
                break;
            }
        }
        self.now = until;
        self.turn();
    }

    /// Ends a turn of the event loop.
    pub fn turn(&mut self) {
        self.step(Input::TurnEnd);
    }

    /// Returns a deferred job, for the caller to run.
    pub fn take_job(&mut self) -> Option<(u64, Deferred)> {
        self.jobs.pop_front()
    }

    /// Returns a finished job to the node.
    pub fn job_is_back(&mut self, id: u64, finished: Finished) {
        self.step(Input::Finished(id, Box::new(finished)));
    }

    /// Runs a deferred job.
    pub fn run_job(&mut self) -> bool {
        self.run_job_at(0)
    }

    /// Runs a job of this connection that was put off.
    pub fn run_job_of(&mut self, id: u64) -> bool {
        let at = self.jobs.iter().position(|(of, _)| *of == id);
        at.is_some_and(|at| self.run_job_at(at))
    }

    fn run_job_at(&mut self, at: usize) -> bool {
        let Some((id, job)) = self.jobs.remove(at) else {
            return false;
        };
        self.job_is_back(id, job.run_with_limit());
        true
    }

    /// Reports deferred disk work.
    pub fn finish_disk(&mut self) -> bool {
        let report = self.durable.pop_front();
        let report = report.or_else(|| self.written.pop_front());
        report.map(|report| self.step(report)).is_some()
    }

    /// Defers nothing any more, and runs everything to its end.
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
        self.carry_out();
        let status = self.machine.status();
        let held = status.client_memory;
        // Both bounds, one answer that is always let through, and the last read.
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

/// Unwraps a result of the disk, which works in a harness, except that a peer can make the node use names that exist
/// already.
fn works<T>(done: Result<T, DiskError>) -> T {
    done.unwrap_or_else(|error| panic!("the disk works, but: {error}"))
}
