//! A simulated node: a process that runs the real state machine, and a disk that outlives it.
//!
//! The process models the real event loop: the log writer and its queue, the outbound streams and their short queues,
//! and snapshots being written and received. Anything that takes time there, such as an fsync or a job on a worker, is
//! a scheduled event here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{
    Bounds, Compression, DataDir, DiskError, DiskOp, OpenError, Options, ReadMode, RecoverError,
    RecoverOptions, SnapshotError,
};
use dq_server::internals::Fault;
use dq_server::internals::node::read_confirmation::NoReadIndex;
use dq_server::internals::node::{self, Input};
use dq_server::internals::plan::LocalNode;
use dq_server::internals::reconnect::Outbound;
use dq_server::internals::{BackupLocation, Boot, Damage, Loaded, Settings, Symptom};
use dq_server::{RoleTargets, StartError};
use dq_vfs::Vfs;
use dq_wire::disk::names::SnapshotName;

use crate::checks::messages::OnDisk;
use crate::host::{DiskWork, Host, recover_options};
use crate::net::LinkId;
use crate::page_file::SimPageFile;
use crate::plan::DEFAULT_ELECTION_MS;
use crate::plan::Plan;
use crate::world::reads::{ReadIndexRequest, Readers};

/// A queued input for a process.
#[derive(Debug)]
pub(crate) enum Mail {
    /// An input that concerns the node alone.
    Input(Input<'static>),
    Accepted(u64),
    Bytes(u64, Bytes),
    Closed(u64),
    DiskFailed(String),
    /// Another node asks for the read index.
    ReadIndexAsked(ReadIndexRequest),
    /// The leader's response to the read index request with this ID.
    ReadIndex(u64, Result<u64, NoReadIndex>),
}

pub(crate) struct Process {
    /// The real state machine.
    pub(crate) machine: node::Replica,
    /// Set during cluster discovery.
    pub(crate) search: Option<Discovery>,
    /// The input queue.
    pub(crate) mail: VecDeque<Mail>,
    pub(crate) host: Host,
    /// Set if the node takes checkpoints.
    pub(crate) page_file: Option<SimPageFile>,
    pub(crate) disk_queue: VecDeque<DiskWork>,
    /// The in-flight disk work.
    pub(crate) disk_running: Option<Running>,
    pub(crate) accepted: BTreeMap<u64, LinkId>,
    /// The streams to peers.
    pub(crate) outbound: Outbound<LinkId>,
    /// When the next dial is due, in milliseconds on the node's clock.
    pub(crate) dials_at: Option<u64>,
    /// Snapshots that are stored, and not yet reported to the node.
    pub(crate) in_transit: BTreeSet<SnapshotName>,
    /// The directory has changed since its last check.
    pub(crate) files_changed: bool,
    /// The node reported page deltas in its log when its files were last checked.
    pub(crate) had_deltas: bool,
    /// A check for free space is scheduled.
    pub(crate) watches_space: bool,
    /// In-process reads.
    pub(crate) readers: Readers,
    pub(crate) next_conn: u64,
    /// The version of its SQLite.
    pub(crate) sqlite_version: u32,
    /// The last term in which it has finished a check of indexes.
    pub(crate) checked_in: u64,
    /// Term and vote on disk.
    hard_state: (u64, u64),
    /// The highest entry that was stored in each term. It may have been replaced since.
    stored: BTreeMap<u64, u64>,
}

#[derive(Debug)]
pub(crate) enum Running {
    /// The work takes effect at the end of its duration.
    Ahead(Vec<DiskWork>),
    /// The work has already taken effect, and this result is reported at the end of its duration.
    Done(Result<Vec<Mail>, DiskError>),
}

/// The reason why a process did not start.
#[derive(Debug)]
pub(crate) enum BootError {
    /// The disk failed; a later attempt may succeed.
    Disk(String),
    /// The directory is corrupt.
    Corrupt(String),
    /// The directory belongs to another node.
    Foreign(String),
    /// A file is damaged, and the node will heal itself if its cluster is confirmed.
    Damaged(Box<Damage>, String),
}

/// The state of a node's cluster discovery.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// The node, according to its directory at the start.
    pub(crate) local_node: LocalNode,
    /// The addresses to probe.
    pub(crate) targets: Vec<String>,
    /// The addresses of the clusters that its cluster was recovered from.
    pub(crate) earlier: BTreeSet<String>,
    /// The last node that listed this one as a member while it had no log.
    pub(crate) claimant: Option<String>,
    /// Bootstrap a cluster if none is found.
    pub(crate) may_begin: bool,
    pub(crate) began: u64,
}

/// Options that may differ between two starts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CommandLine {
    /// The plan's timeouts are divided by this.
    pub(crate) divisor: u64,
    pub(crate) mode: ReadMode,
    /// Without this, only a leader uses leases, as in the C library and in the previous release.
    pub(crate) read_leases: bool,
    pub(crate) busy_timeout_ms: u64,
}

/// The arguments for starting a process.
pub(crate) struct StartArgs<'a> {
    pub(crate) local_node: &'a Identity,
    pub(crate) plan: &'a Plan,
    pub(crate) options: CommandLine,
    pub(crate) page_deltas: bool,
    pub(crate) is_capped: bool,
    pub(crate) weight: u64,
    /// The identity for a cluster that has none, or `None` for a node of the C library.
    pub(crate) fresh: Option<ClusterId>,
    /// Addresses to probe in addition to the known members, or `None` to skip discovery.
    pub(crate) asks: Option<Vec<String>>,
    /// Bootstrap a cluster if none is found.
    pub(crate) may_begin: bool,
    /// Bootstrap a cluster in the first generation if the directory is empty, without looking for one.
    pub(crate) bootstraps_at_once: bool,
    /// The seed for its randomized timeouts.
    pub(crate) seed: u64,
    /// The time, microseconds.
    pub(crate) now: u64,
}

impl StartArgs<'_> {
    fn settings(&self) -> Settings {
        let plan = self.plan;
        let mut settings = Settings::new(self.local_node.id, self.local_node.address.clone());
        settings.busy_timeout_ms = self.options.busy_timeout_ms;
        settings.read_leases = self.options.read_leases;
        settings.idle_transaction_timeout_ms = plan.idle_transaction_timeout_ms;
        settings.refresh_transactions = plan.refresh_transactions;
        settings.early_results = plan.early_results;
        settings.roles = plan.roles.then(|| RoleTargets {
            voters: plan.voters,
            ..RoleTargets::default()
        });
        (settings.is_capped, settings.weight) = (self.is_capped, self.weight);
        settings.uncommitted_bytes_max = plan.limits.ahead;
        settings.client_memory_max = plan.limits.clients;
        settings.peer_memory_max = plan.limits.peers;
        settings.old_pages_max = plan.limits.old_pages;
        settings.receipt_bytes_max = plan.limits.receipts;
        settings.chunks_above = plan.limits.chunks;
        settings.entry_bytes_safe = plan.limits.chunks.saturating_mul(2);
        settings.chunk_bytes = plan.limits.chunks / 2;
        settings.page_deltas = self.page_deltas;
        settings.snapshot_threshold = Some(plan.snapshot_threshold);
        settings.snapshot_trailing = plan.snapshot_trailing;
        if plan.checkpoints {
            settings.checkpoint_above = 0;
        }
        if plan.checks_indexes {
            settings.checks_indexes = true;
            settings.sqlite_version += (self.now / 1000 % 2) as u32;
        }
        if plan.has_foreign_location {
            settings.backup_location = BackupLocation::Unknown;
        }
        // Plans with a short log are meant to send snapshots.
        settings.log_awaits_absent = plan.snapshot_trailing >= 500;
        settings
    }

    /// Returns the initial discovery state, which also probes the members in the directory.
    fn search(self, loaded: &Loaded<SimDisk>) -> Option<Discovery> {
        let members = loaded.members.clone();
        let others = (members.servers.iter()).filter(|server| server.id != self.local_node.id);
        let known = others.map(|server| server.address.clone());
        let mut targets: Vec<String> = self.asks?.into_iter().chain(known).collect();
        let to_rejoin = loaded.members_to_rejoin();
        targets.extend_from_slice(to_rejoin.unwrap_or_default());
        targets.retain(|address| *address != self.local_node.address);
        targets.sort();
        targets.dedup();
        Some(Discovery {
            local_node: LocalNode {
                id: self.local_node.id,
                address: self.local_node.address.clone(),
                members,
                cluster: loaded.cluster,
                generation: Generation::of(loaded.driver.term()),
                rejoin: false,
                is_catching_up: loaded.driver.has_lost_log(),
            },
            targets,
            earlier: loaded.earlier_addresses.clone(),
            claimant: None,
            may_begin: self.may_begin && to_rejoin.is_none(),
            began: self.now,
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    pub(crate) address: String,
}

impl Process {
    /// Starts a process on a disk, as `dq-server` does.
    pub(crate) fn boot(
        command: StartArgs<'_>,
        disk: &SimDisk,
        vfs: &Arc<Vfs>,
    ) -> Result<Process, BootError> {
        let StartArgs {
            local_node, plan, ..
        } = command;
        let dir = DataDir::with_disk(disk.clone()).map_err(StartError::directory)?;
        let heartbeat_ms = plan.heartbeat_ms / command.options.divisor;
        let boot = Boot {
            path: "data".as_ref(),
            raft: Options {
                id: local_node.id,
                election_timeout_ms: plan.election_ms / command.options.divisor,
                heartbeat_ms,
                seed: command.seed,
                log_bytes_max: plan.limits.log,
            },
            address: &local_node.address,
            read_mode: command.options.mode,
            bootstrap: command.bootstraps_at_once.then_some(1),
            detects_moves: command.fresh.is_some(),
            recover: RecoverOptions {
                auto_recovery: plan.c_library,
                ..recover_options(plan.segment_size)
            },
        };
        let mut loaded = boot.load(&dir).map_err(|error| {
            let Identity { id, address } = local_node;
            let damage = Damage::find(disk, Symptom::Error(&error), Some(*id), address);
            match damage.filter(|_| command.asks.is_some()) {
                Some(damage) => BootError::Damaged(Box::new(damage), error.to_string()),
                None => error.into(),
            }
        })?;
        loaded.driver = loaded.driver.with_bounds(Bounds {
            unstored_bytes_max: plan.limits.unstored,
        });
        if loaded.driver.election_timeout_ms() == DEFAULT_ELECTION_MS {
            loaded.driver = loaded.driver.with_failure_detector();
        }
        let hard_state = loaded.hard_state;
        let stored = BTreeMap::from([(hard_state.0, loaded.writer.last_index())]);
        let settings = command.settings();
        let (fresh, sqlite_version) = (command.fresh, settings.sqlite_version);
        let page_file = plan
            .checkpoints
            .then(|| SimPageFile::new(command.seed ^ command.now));
        let search = command.search(&loaded);
        let (machine, writer) = loaded.machine(settings, vfs.clone(), fresh);
        Ok(Process {
            machine,
            search,
            mail: VecDeque::new(),
            host: Host::new(dir, writer, vfs.clone(), Compression::Lz4),
            page_file,
            disk_queue: VecDeque::new(),
            disk_running: None,
            accepted: BTreeMap::new(),
            outbound: Outbound::new(heartbeat_ms),
            dials_at: None,
            in_transit: BTreeSet::new(),
            had_deltas: false,
            files_changed: true,
            watches_space: false,
            readers: Readers::default(),
            next_conn: 2,
            sqlite_version,
            checked_in: 0,
            hard_state,
            stored,
        })
    }

    /// Preallocates segments for later writes, and reports whether there is free space.
    pub(crate) fn prepare(&mut self) -> Result<(), DiskError> {
        let mut report = |input| {
            self.mail.push_back(Mail::Input(input));
            self.files_changed = true;
        };
        while !self.host.log.prepare(&mut report)? {}
        Ok(())
    }

    /// Performs a batch of disk work. Returns the inputs to deliver at the end of its duration.
    pub(crate) fn write(&mut self, work: Vec<DiskWork>) -> Result<Vec<Mail>, DiskError> {
        let mut last = self.host.log.writer.last_index();
        let ops: Vec<DiskOp> = work.iter().flat_map(DiskWork::ops).cloned().collect();
        let committed = self.machine.driver().committed_on_disk();
        self.host.log.writer.note_committed(committed);
        let inputs = self.host.write(work)?;
        for op in &ops {
            match op {
                DiskOp::HardState { term, vote } => self.hard_state = (*term, *vote),
                DiskOp::Append { entries } => {
                    last = entries.last().map_or(last, |entry| entry.index)
                }
                DiskOp::Truncate { from } => last = from.saturating_sub(1),
                DiskOp::InstallSnapshot { meta } => last = meta.index,
                DiskOp::Prune { .. } | DiskOp::RemoveOlderSnapshots | DiskOp::LostLog { .. } => {}
            }
            let stored = self.stored.entry(self.hard_state.0).or_default();
            *stored = (*stored).max(last);
        }
        Ok(inputs.into_iter().map(Mail::Input).collect())
    }

    /// Returns the state of the disk, including work that is about to be reported durable.
    pub(crate) fn on_disk(&self) -> OnDisk {
        let (term, vote) = self.hard_state;
        OnDisk {
            term,
            vote,
            certain: self.certain(),
        }
    }

    /// Returns the highest entry that was stored while the node was in a term. It may have been replaced since.
    pub(crate) fn stored_in(&self, term: u64) -> u64 {
        self.stored.get(&term).copied().unwrap_or(0)
    }

    /// Returns the last entry on disk that no pending write removes or replaces.
    fn certain(&self) -> u64 {
        let ahead = match &self.disk_running {
            Some(Running::Ahead(work)) => &work[..],
            _ => &[],
        };
        let ops = ahead.iter().chain(&self.disk_queue).flat_map(DiskWork::ops);
        dq_raft::testing::testutil::untouched(self.host.log.writer.last_index(), ops)
    }
}

impl From<StartError> for BootError {
    fn from(error: StartError) -> BootError {
        let text = error.to_string();
        match error {
            StartError::Foreign(_) => BootError::Foreign(text),
            _ if let Some(
                Fault::Directory(OpenError::Disk(error))
                | Fault::Recover(RecoverError::Disk(error))
                | Fault::Snapshot(SnapshotError::Disk(error)),
            ) = error.fault()
                && !error.is_unreadable() =>
            {
                BootError::Disk(text)
            }
            _ => BootError::Corrupt(text),
        }
    }
}

/// A node's clock, which drifts and may jump forward.
#[derive(Debug, Clone, Default)]
pub(crate) struct Clock {
    base: u64,
    local: u64,
    /// Parts per million, around a million.
    rate: u64,
}

impl Clock {
    /// Returns a clock that shows `local` at time 0 and runs at `rate` parts per million.
    pub(crate) fn new(local: u64, rate: u64) -> Clock {
        Clock {
            base: 0,
            local,
            rate,
        }
    }

    /// Returns its time at `now`, in microseconds.
    pub(crate) fn micros(&self, now: u64) -> u64 {
        self.local + (now - self.base) * self.rate / 1_000_000
    }

    /// Returns its time at `now`, in milliseconds.
    pub(crate) fn millis(&self, now: u64) -> u64 {
        self.micros(now) / 1000
    }

    /// Returns the time at which it will show `millis`.
    pub(crate) fn time_of(&self, millis: u64) -> u64 {
        let left = millis.saturating_mul(1000).saturating_sub(self.local);
        let world = u128::from(left) * 1_000_000 / u128::from(self.rate) + 1;
        self.base + world.min(u128::from(u64::MAX / 4)) as u64
    }

    pub(crate) fn jump(&mut self, now: u64, by: u64) {
        self.local = self.micros(now) + by;
        self.base = now;
    }
}
