//! A `dqlite_node`: its settings, its lifecycle, and the operations on its data directory.
//!
//! ```text
//!   new ──start──▶ running ──stop──▶ stopped      destroy: from any state
//!    └─ recover, describe_last_entry (not while running) ─┘
//! ```
//!
//! This module handles no raw pointers. Most setters that only apply at startup return `DQLITE_MISUSE` while the node
//! is running. The failure domain and the busy timeout take effect immediately.

use std::ffi::CString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dq_raft::disk::Disk;
use dq_raft::log::identity;
use dq_raft::{OpenError, RecoverError, RecoverOptions};
use dq_server::internals::{
    BoundSocket, Dial, Fault, Meter, MetricsEndpoint, PlainDialer, UnixPeers, directory,
};
use dq_server::{BindAddr, Node, NodeBuilder, RoleTargets, StartError};
use dq_vfs::Extension;
use dq_wire::disk::metadata::Metadata;
use dq_wire::{Configuration, Role};

use crate::address;
use crate::code::{Result, error, misuse};
use crate::dial::{Dialer, SharedDialer};
use crate::handover::Handover;
use crate::{defaults, linger, silent_leader, trace, version};

/// Maximum network latency: one hour.
const LATENCY_MS_MAX: u64 = 3_600_000;

/// Minimum number of trailing entries kept after a snapshot.
const TRAILING_MIN: u32 = 4;

/// Maximum number of threads that the application can request.
const THREADS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct NodeObject {
    id: u64,
    address: String,
    dir: PathBuf,
    state: State,
    metrics: Option<MetricsEndpoint>,
    leader_watch: Option<silent_leader::Watch>,
    bind: Option<Bound>,
    dialer: Option<Arc<Dialer>>,
    latency_ms: Option<u64>,
    failure_domain: u64,
    weight: u64,
    extension: Option<Extension>,
    /// Threshold and trailing entries.
    snapshots: Option<(u64, u64)>,
    dynamic_trailing: bool,
    compress: bool,
    /// What the application or the environment has asked for.
    auto_recovery: Option<bool>,
    busy_timeout: Duration,
    threads: Option<NonZeroUsize>,
    targets: RoleTargets,
    manages_roles: bool,
}

#[derive(Debug)]
enum State {
    New,
    Running(Box<Node>),
    Stopped,
}

/// The address that `set_bind_address` has bound.
#[derive(Debug)]
struct Bound {
    addr: BindAddr,
    /// The address as reported to the application.
    text: CString,
    /// Whether the address may have to stay open after the node stops; see [`linger`].
    outlives_node: bool,
    /// `None` once the node has started on it.
    socket: Option<BoundSocket>,
}

impl NodeObject {
    /// Creates a node without starting it. [`NodeObject::probe`] checks the directory.
    pub(crate) fn new(id: u64, address: String, dir: PathBuf) -> NodeObject {
        trace::begin();
        NodeObject {
            id,
            address,
            dir,
            state: State::New,
            metrics: None,
            leader_watch: None,
            bind: None,
            dialer: None,
            latency_ms: None,
            failure_domain: 0,
            weight: 0,
            extension: None,
            snapshots: None,
            dynamic_trailing: false,
            compress: true,
            auto_recovery: defaults::auto_recovery(),
            busy_timeout: defaults::busy_timeout(),
            threads: None,
            targets: RoleTargets {
                standbys: 0,
                ..RoleTargets::default()
            },
            manages_roles: false,
        }
    }

    /// Checks that a node can use the directory. Modifies nothing, and works even while another node is running on it.
    pub(crate) fn probe(&self) -> Result<()> {
        if cfg!(feature = "bundled-sqlite") {
            // The library hides the symbols of its own copy.
            dq_vfs::use_sqlite_exclusively();
        }
        dq_vfs::check_sqlite().map_err(|why| error(String::from_utf8_lossy(&why.message)))?;
        let disk = directory::look(&self.dir).map_err(|why| match why {
            OpenError::PathTooLong => error(format!("raft_uv_init(): {why}")),
            why => error(format!("raft_init(): io: {why}")),
        })?;
        for name in ["metadata1", "metadata2"] {
            let content = match disk.read(name, Metadata::SIZE as u64 + 1) {
                Ok(content) => content,
                Err(why) if why.is_not_found() => continue,
                Err(why) => return Err(error(format!("raft_init(): io: {why}"))),
            };
            check_metadata(name, &content)?;
        }
        Ok(())
    }

    pub(crate) fn bind(&mut self, text: &str) -> Result<()> {
        self.ensure_not_running()?;
        let wanted = address::parse(text)
            .ok_or_else(|| error(format!("'{text}' is not a valid bind address")))?;
        // Release the old socket first, in case the same address is bound again.
        self.bind = None;
        linger::release(&wanted);
        let socket = BoundSocket::bind(&wanted)
            .map_err(|why| error(format!("cannot bind {text}: {why}")))?;
        let addr = socket.local_addr().clone();
        let shown = match (&wanted, &addr) {
            (BindAddr::Tcp(wanted), _) if wanted.port() != 0 => text.to_owned(),
            _ => addr.to_string(),
        };
        let text = CString::new(shown).map_err(|_| error("the address contains a NUL"))?;
        self.bind = Some(Bound {
            addr,
            text,
            outlives_node: linger::applies_to(&wanted),
            socket: Some(socket),
        });
        Ok(())
    }

    /// Turns off [`linger`] for the bound address, for callers other than go-dqlite.
    pub(crate) fn release_address_at_stop(&mut self) {
        if let Some(bound) = &mut self.bind {
            bound.outlives_node = false;
        }
    }

    /// Returns the bound address, as a string that lives until the next bind.
    pub(crate) fn bind_address(&self) -> Option<&CString> {
        self.bind.as_ref().map(|bound| &bound.text)
    }

    pub(crate) fn set_dialer(&mut self, dialer: Option<Dialer>) -> Result<()> {
        self.ensure_not_running()?;
        // A stopped node no longer dials, and `destroy` must still wait for calls to its old function.
        if matches!(self.state, State::New) {
            self.dialer = dialer.map(Arc::new);
        }
        Ok(())
    }

    pub(crate) fn set_latency_ns(&mut self, ns: u64) -> Result<()> {
        if ns > LATENCY_MS_MAX * 1_000_000 {
            return Err(misuse("the network latency must be at most an hour"));
        }
        self.set_latency_ms(ns / 1_000_000)
    }

    pub(crate) fn set_latency_ms(&mut self, ms: u64) -> Result<()> {
        self.ensure_not_running()?;
        if ms == 0 || ms > LATENCY_MS_MAX {
            return Err(misuse(
                "the network latency must be between 1 ms and an hour",
            ));
        }
        self.latency_ms = Some(ms);
        Ok(())
    }

    pub(crate) fn set_failure_domain(&mut self, code: u64) -> Result<()> {
        self.failure_domain = code;
        if let State::Running(node) = &self.state {
            node.set_failure_domain(code);
        }
        Ok(())
    }

    /// Sets the weight that DESCRIBE reports until a client changes it.
    pub(crate) fn set_weight(&mut self, weight: u64) -> Result<()> {
        self.ensure_not_running()?;
        self.weight = weight;
        Ok(())
    }

    pub(crate) fn set_extension(&mut self, extension: Option<Extension>) -> Result<()> {
        self.ensure_not_running()?;
        self.extension = extension;
        Ok(())
    }

    pub(crate) fn set_snapshots(
        &mut self,
        threshold: u32,
        trailing: u32,
        dynamic: bool,
    ) -> Result<()> {
        self.ensure_not_running()?;
        if trailing < TRAILING_MIN || trailing < threshold {
            return Err(misuse(
                "the number of trailing entries must be at least 4 and at least the threshold",
            ));
        }
        self.snapshots = Some((threshold.into(), trailing.into()));
        self.dynamic_trailing = dynamic;
        Ok(())
    }

    /// Only validates the size: segments are always written in whole file system blocks.
    pub(crate) fn set_block_size(&mut self, size: usize) -> Result<()> {
        self.ensure_not_running()?;
        if !size.is_power_of_two() || !(512..=262_144).contains(&size) {
            return Err(error(
                "the block size must be a power of two from 512 to 262144",
            ));
        }
        Ok(())
    }

    /// Does nothing: databases are always in memory, and the replicated and stored data are the
    /// same in either mode.
    pub(crate) fn enable_disk_mode(&mut self) -> Result<()> {
        self.ensure_not_running()?;
        log::warn!(
            "node {}: disk mode is not supported, databases stay in memory",
            self.id
        );
        Ok(())
    }

    pub(crate) fn set_auto_recovery(&mut self, on: bool) -> Result<()> {
        self.auto_recovery = Some(on);
        Ok(())
    }

    pub(crate) fn set_compression(&mut self, on: bool) -> Result<()> {
        self.compress = on;
        Ok(())
    }

    pub(crate) fn set_threads(&mut self, count: u32) -> Result<()> {
        let count = usize::try_from(count).unwrap_or(THREADS_MAX);
        self.threads = NonZeroUsize::new(count.min(THREADS_MAX));
        Ok(())
    }

    /// Takes effect at the next start, like the next two methods.
    pub(crate) fn set_target_voters(&mut self, voters: i32) -> Result<()> {
        self.targets.voters = usize::try_from(voters).unwrap_or(0).max(1);
        Ok(())
    }

    pub(crate) fn set_target_standbys(&mut self, standbys: i32) -> Result<()> {
        self.targets.standbys = usize::try_from(standbys).unwrap_or(0);
        Ok(())
    }

    pub(crate) fn enable_role_management(&mut self) -> Result<()> {
        self.manages_roles = true;
        Ok(())
    }

    pub(crate) fn set_busy_timeout(&mut self, ms: u32) -> Result<()> {
        self.busy_timeout = Duration::from_millis(ms.into());
        if let State::Running(node) = &self.state {
            node.set_busy_timeout(self.busy_timeout);
        }
        Ok(())
    }

    pub(crate) fn start(&mut self) -> Result<()> {
        match self.state {
            State::New => {}
            State::Running(_) => return Err(misuse("the node is already running")),
            State::Stopped => return Err(misuse("a stopped node cannot be started again")),
        }
        trace::begin();
        let Some(bound) = &mut self.bind else {
            return Err(misuse("no bind address"));
        };
        if !self.dir.exists() {
            // The builder would create it; C dqlite does not.
            let dir = self.dir.display().to_string();
            return Err(start_failure(StartError::directory(
                OpenError::DoesNotExist { dir },
            )));
        }
        // A failed start has consumed the socket.
        let socket = match bound.socket.take() {
            Some(socket) => socket,
            None => BoundSocket::bind(&bound.addr)
                .map_err(|why| error(format!("cannot bind {}: {why}", bound.addr)))?,
        };
        let node = self.builder().start_on(socket).map_err(start_failure)?;
        if let Some(address) = defaults::metrics_address() {
            let meter = node.meter().clone();
            match MetricsEndpoint::start(address, move || Some(meter.read()?.to_string())) {
                Ok(endpoint) => self.metrics = Some(endpoint),
                Err(why) => {
                    log::warn!("node {}: cannot serve metrics on {address}: {why}", self.id)
                }
            }
        }
        if defaults::reset_silent_leader() {
            self.leader_watch = silent_leader::Watch::start(&node, self.effective_dialer());
        }
        self.state = State::Running(Box::new(node));
        Ok(())
    }

    fn builder(&self) -> NodeBuilder {
        let read_mode = defaults::read_mode();
        let mut builder = Node::builder(&self.dir)
            .id(self.id)
            .address(&self.address)
            .unix_peers(UnixPeers::SameProcess)
            .unprotected()
            .failure_domain(self.failure_domain)
            .weight(self.weight)
            .dynamic_trailing(self.dynamic_trailing)
            .snapshot_compression(self.compress)
            .auto_recovery(self.auto_recovery != Some(false))
            .keeps_only_copy(self.auto_recovery.is_none())
            .busy_timeout(self.busy_timeout)
            .idle_transaction_timeout(defaults::idle_transaction_timeout())
            .refresh_transactions(defaults::refresh_transactions())
            .early_results(defaults::early_results())
            .read_mode(read_mode.unwrap_or_else(defaults::read_mode_for_this_machine))
            .grants_leases(read_mode.is_none())
            .page_deltas(defaults::page_deltas())
            .checkpoint_above(Some(defaults::checkpoint_above()))
            // C dqlite has no such limit, so applications have no way to raise it.
            .client_memory(isize::MAX as u64)
            .follow_c_dqlite()
            .null_in_typed_columns(version::sends_null_in_typed_columns())
            .outlasts_lease(false)
            .roles(self.manages_roles.then_some(self.targets))
            .cluster_identity(false);
        if let Some((threshold, trailing)) = self.snapshots {
            builder = builder
                .snapshot_threshold(threshold)
                .snapshot_trailing(trailing);
        }
        if let Some(ms) = self.latency_ms {
            builder = builder.network_latency(Duration::from_millis(ms));
        }
        if let Some(count) = self.threads {
            builder = builder.sql_threads(count);
        }
        if let Some(extension) = self.extension {
            builder = builder.extension(extension);
        }
        match &self.dialer {
            Some(dialer) => builder.dialer(SharedDialer(Arc::clone(dialer))),
            None => builder,
        }
    }

    /// Prepares a handover. It is slow, so the caller runs it after releasing the node's lock.
    pub(crate) fn handover(&self) -> Result<Handover> {
        let State::Running(_) = &self.state else {
            return Err(misuse("the node is not running"));
        };
        Ok(Handover {
            dialer: self.effective_dialer(),
            id: self.id,
            address: self.address.clone(),
        })
    }

    /// Returns the node's meter while it is running.
    pub(crate) fn meter(&self) -> Option<Meter> {
        match &self.state {
            State::Running(node) => Some(node.meter().clone()),
            State::New | State::Stopped => None,
        }
    }

    /// Returns the dialer for connections to other nodes.
    pub(crate) fn effective_dialer(&self) -> Arc<dyn Dial> {
        match &self.dialer {
            Some(dialer) => dialer.clone(),
            None => Arc::new(PlainDialer),
        }
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        let State::Running(_) = &self.state else {
            return Err(misuse("the node is not running"));
        };
        let State::Running(node) = std::mem::replace(&mut self.state, State::Stopped) else {
            return Ok(());
        };
        self.metrics = None;
        self.leader_watch = None;
        if let Some(dialer) = &self.dialer {
            dialer.close();
        }
        let socket = node
            .stop_and_keep_socket()
            .map_err(|why| error(format!("stop: {why}")))?;
        if let (Some(socket), Some(bound)) = (socket, &self.bind)
            && bound.outlives_node
            && self.dialer.is_some()
        {
            linger::keep_open(&bound.addr, socket);
        }
        Ok(())
    }

    /// Stops the node if it is running, and waits for calls to the application's connect function to return.
    pub(crate) fn destroy(mut self) {
        if let State::Running(_) = &self.state
            && let Err(failure) = self.stop()
        {
            log::error!("node {}: {}", self.id, failure.message);
        }
        if let Some(dialer) = &self.dialer {
            dialer.close();
            dialer.wait();
        }
    }

    /// Forces a configuration onto the directory.
    pub(crate) fn recover(&mut self, configuration: &Configuration) -> Result<()> {
        self.ensure_not_running()?;
        trace::begin();
        let dir = directory::open(&self.dir).map_err(|why| match why {
            OpenError::Locked => error(why.to_string()),
            why => error(format!("raft_recover(): io: {why}")),
        })?;
        let has_other_voter = || {
            // go-dqlite passes ID 1 for every member, so the directory's ID comes first.
            let id = identity::read(dir.disk()).ok().flatten().unwrap_or(self.id);
            configuration
                .servers
                .iter()
                .any(|member| member.id != id && member.role == Role::Voter)
        };
        match dir.force_configuration(configuration, &self.recover_options()) {
            Ok(_) => Ok(()),
            // A member that has always been a spare has no log. It gets the configuration when it is sent one.
            Err(RecoverError::NeverStarted) if has_other_voter() => Ok(()),
            Err(RecoverError::NeverStarted) => Err(error("raft_recover(): nothing to recover")),
            Err(why) => Err(error(format!("raft_recover(): io: {why}"))),
        }
    }

    /// Returns the index and term of the last entry in the directory.
    pub(crate) fn last_entry(&self) -> Result<(u64, u64)> {
        self.ensure_not_running()?;
        let disk = directory::look(&self.dir).map_err(|why| error(format!("io: {why}")))?;
        dq_raft::log::data_dir::last_entry(&disk, &self.recover_options())
            .map_err(|why| error(format!("io: {why}")))
    }

    fn recover_options(&self) -> RecoverOptions {
        RecoverOptions {
            auto_recovery: self.auto_recovery != Some(false),
            now_nanos: wall_nanos(),
            ..RecoverOptions::default()
        }
    }

    /// Returns whether the node may have threads of its own.
    pub(crate) fn has_started(&self) -> bool {
        !matches!(self.state, State::New)
    }

    fn ensure_not_running(&self) -> Result<()> {
        match self.state {
            State::Running(_) => Err(misuse("not allowed while the node is running")),
            State::New | State::Stopped => Ok(()),
        }
    }
}

/// Returns nanoseconds since 1970.
pub(crate) fn wall_nanos() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX)
}

fn check_metadata(name: &str, content: &[u8]) -> Result<()> {
    if content.len() > Metadata::SIZE {
        return Err(error(format!(
            "raft_init(): io: {name} is larger than {} bytes",
            Metadata::SIZE
        )));
    }
    // A file left by a torn write counts as missing.
    let torn = content.len() < Metadata::SIZE || content.iter().all(|byte| *byte == 0);
    match content.first_chunk::<8>() {
        Some(format) if !torn && Metadata::decode(content).is_err() => {
            let format = u64::from_le_bytes(*format);
            Err(error(format!(
                "raft_init(): io: decode content of {name}: bad format version {format}"
            )))
        }
        _ => Ok(()),
    }
}

fn start_failure(why: StartError) -> crate::code::Failure {
    error(match why {
        StartError::Bind { .. } => why.to_string(),
        _ if let Some(Fault::Directory(OpenError::Locked)) = why.fault() => why.to_string(),
        StartError::Config(text) => text,
        why => format!("raft_start(): io: {why}"),
    })
}
