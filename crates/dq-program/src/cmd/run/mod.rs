//! `dq-server run`: the node's options, its start-up, and signal handling.

pub(crate) mod config_file;
mod extensions;
pub(crate) mod logs;
pub(crate) mod systemd;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{OsStringValueParser, PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use crossbeam_channel::{Receiver, bounded, select_biased, unbounded};
use dq_raft::{OpenError, RecoverError, SnapshotError};
use dq_server::internals::dial::check_reachable;
use dq_server::internals::options::{self, Unit};
use dq_server::internals::{BOOTSTRAP_ID, Fault};
use dq_server::{BindAddr, Node, NodeBuilder, ReadMode, RoleTargets, StartError, TlsConfig};
use dq_wire::disk::names::LOCK_FILE;
use nix::sys::signal::{SigSet, Signal};

use crate::backup::options::Schedule;
use crate::connect::{Tls, Unprotected, trimmed};
use crate::lock_holder::holder;
use crate::{Result, http};

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Address at which clients and other nodes reach this node: HOST:PORT or @NAME.
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Data directory; created if it does not exist.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Address to listen on: HOST:PORT or @NAME. Default: the value of --address.
    #[arg(long, value_name = "HOST:PORT")]
    bind: Option<String>,
    /// Node id, unique in the cluster. Default: chosen at the first start and stored in the data directory.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// Configuration file in TOML. Its keys are the options without the leading dashes: busy-timeout-ms = 500. The
    /// command line overrides the environment, which overrides the file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Format of the log on standard error.
    #[arg(long, value_enum, default_value_t = logs::Format::Text, value_name = "FORMAT")]
    pub(crate) log_format: logs::Format,

    /// Comma-separated addresses of all nodes, including this one. Use the same list on every node. A node without data
    /// joins the others' cluster. If none has data, one of them bootstraps it.
    #[arg(
        long,
        help_heading = "Cluster",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = trimmed,
        conflicts_with = "join"
    )]
    peers: Vec<String>,
    /// Comma-separated addresses of members of the cluster to join. Ignored if this node is already a member.
    #[arg(long, help_heading = "Cluster", value_name = "HOST:PORT", value_delimiter = ',', value_parser = trimmed)]
    join: Vec<String>,
    /// Join again after this node was removed from its cluster.
    #[arg(long, help_heading = "Cluster")]
    rejoin: bool,
    /// Automatic role management. Use the same value on all nodes.
    #[arg(long, help_heading = "Cluster", value_enum, default_value_t = Roles::On, value_name = "MODE")]
    roles: Roles,
    /// Number of the zone or rack that this node is in. The leader spreads the voters across failure domains.
    #[arg(
        long,
        help_heading = "Cluster",
        default_value_t = 0,
        value_name = "NUMBER"
    )]
    failure_domain: u64,
    /// Within a failure domain, the members with the lowest weight vote. A leader that stops prefers a lighter successor.
    #[arg(
        long,
        help_heading = "Cluster",
        default_value_t = 0,
        value_name = "NUMBER"
    )]
    weight: u64,
    /// Cap this node at standby, as for a replica in another region. It gets all data, but never a vote or the lead.
    #[arg(long, help_heading = "Cluster")]
    standby_only: bool,
    /// How a read is confirmed to be current. Use the same value on all nodes.
    #[arg(long, help_heading = "Cluster", default_value = "quorum", value_name = "MODE", value_parser = read_modes())]
    reads: ReadMode,
    /// One-way network latency, the same on all nodes. Sets the heartbeat interval to 1.5 times this and the election
    /// timeout to 15 times, and turns off fast failure detection. Unset by default, which gives a 500 ms heartbeat and a
    /// 3 s election timeout.
    #[arg(long, help_heading = "Cluster", value_name = "DURATION",
          value_parser = Unit::Ms.within(1..=3_600_000))]
    network_latency_ms: Option<u64>,

    #[command(flatten, next_help_heading = "TLS")]
    tls: Tls,
    /// DNS name that every node certificate must contain. Use it with a CA that issues server certificates to others
    /// too, since any of those could otherwise act as a node. Use the same value on all nodes.
    #[arg(long, help_heading = "TLS", value_name = "NAME", requires = "tls_cert")]
    tls_node_name: Option<String>,
    /// Certificate revocation list, in addition to those in the file of --tls-ca. The file is reloaded when it changes, and connections
    /// with a revoked certificate are closed.
    #[arg(long, help_heading = "TLS", value_name = "FILE", requires = "tls_cert")]
    tls_crl: Option<PathBuf>,
    /// Refuse client certificates that state no rights. By default they have all rights if they name this cluster.
    #[arg(long, help_heading = "TLS", requires = "tls_cert")]
    tls_require_rights: bool,

    #[command(flatten, next_help_heading = "HTTP")]
    http: http::Options,

    #[command(flatten, next_help_heading = "Backups")]
    backups: Schedule,

    /// How long a writer waits for another connection's open transaction.
    #[arg(long, help_heading = "SQL", default_value = "5s", value_name = "DURATION",
          value_parser = options::timeout_ms)]
    busy_timeout_ms: u64,
    /// Let a transaction that has read go on to write after another one has committed, if its queries still yield the same. An
    /// update can then be lost if the program computes it from what it has read outside the transaction.
    #[arg(long, help_heading = "SQL")]
    refresh_transactions: bool,
    /// In a transaction, report changed rows without waiting for other clients' commits, so that transactions share syncs. A
    /// transaction that never commits may then have seen a count or a row id from a lost commit.
    #[arg(long, help_heading = "SQL")]
    early_results: bool,
    /// How long a client may leave a transaction idle while other writers wait, before its connection is closed. 0 means
    /// no limit.
    #[arg(long, help_heading = "SQL", default_value = "60s", value_name = "DURATION",
          value_parser = options::timeout_ms)]
    idle_transaction_timeout_ms: u64,
    /// How long a statement may run before it fails with code 9, such as 30s. A bare number is in ms, and 0 means no
    /// limit.
    #[arg(long, help_heading = "SQL", default_value = "0", value_name = "DURATION",
          value_parser = options::timeout_ms)]
    statement_timeout: u64,
    /// Log statements that take at least this long, and list them on the dashboard.
    #[arg(long, help_heading = "SQL", value_name = "DURATION",
          value_parser = Unit::Ms.within(1..=u64::MAX))]
    slow_statement_ms: Option<u64>,
    /// SQLite extension to load into every connection, such as sqlite-vec's vec0.so; can be repeated or comma-separated.
    /// Use the same ones on all nodes.
    #[arg(long, help_heading = "SQL", value_name = "FILE", value_delimiter = ',',
          value_parser = OsStringValueParser::new().map(PathBuf::from))]
    extension: Vec<PathBuf>,
    /// Send NULL in columns declared BOOLEAN, DATE, DATETIME or TIMESTAMP to go-dqlite as NULL. With false, it gets false or an
    /// empty date, as from C dqlite before 1.18.8. Python and Rust clients always get NULL. Use the same setting on all nodes.
    #[arg(long, help_heading = "SQL", value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1,
          default_value = "true", default_missing_value = "true", value_parser = dq_os::parse_switch)]
    null_in_typed_columns: bool,

    /// Memory for database pages, such as 512M or 4G. Pages beyond it spill to a file in the data directory. Default:
    /// half of the machine's memory or of the cgroup's limit.
    #[arg(long, help_heading = "Memory", value_name = "SIZE", value_parser = dq_server::internals::page_memory::parse)]
    memory: Option<u64>,
    /// Size of the databases above which their pages are kept in the file dq-pages, so that a snapshot stores only what has
    /// changed, and a start does not read the data. C dqlite cannot open the directory until the node has run
    /// with `never`. Default: 1G or --memory, whichever is less.
    #[arg(long, help_heading = "Memory", value_name = "SIZE", value_parser = dq_server::internals::page_memory::parse_threshold)]
    checkpoint_above: Option<u64>,
    /// Memory for all clients' requests together. Unread responses may use the same amount again.
    #[arg(long, help_heading = "Memory", default_value = "256M", value_name = "SIZE",
          value_parser = Unit::MiB.within(1..=u32::MAX.into()))]
    client_memory_mib: u64,
    /// Memory for old pages that only long-running readers still need. Above it, the oldest reader fails with code 10. Pages on the disk count only if it has less than 1 GiB free.
    #[arg(long, help_heading = "Memory", default_value = "256M", value_name = "SIZE",
          value_parser = Unit::MiB.within(1..=u32::MAX.into()))]
    old_pages_mib: u64,
    /// Memory for caching the log. Lagging members get older entries from disk.
    #[arg(long, help_heading = "Memory", default_value = "16M", value_name = "SIZE",
          value_parser = Unit::KiB.within(0..=u64::MAX))]
    log_memory_kib: u64,

    /// Minimum number of log entries between two snapshots, unless the disk is nearly full. By default, a snapshot is
    /// taken once the log has grown by the size of the databases, and by at least 1024 entries or 64 MiB. Above
    /// --checkpoint-above, a 64th of that size is enough, or 64 MiB if that is more.
    #[arg(long, help_heading = "Raft log", value_name = "NUMBER")]
    snapshot_threshold: Option<u64>,
    /// Number of log entries to keep after a snapshot has replaced them, so that lagging members can catch up. It must
    /// be at least --snapshot-threshold, and at least 4. Default: 8192, and what a member that is down has missed, up to
    /// the size of the databases.
    #[arg(long, help_heading = "Raft log", value_name = "NUMBER")]
    snapshot_trailing: Option<u64>,
    /// Log only the changes within each page, which saves disk writes and network traffic. C dqlite cannot read such a
    /// log. Use the same setting on all nodes.
    #[arg(long, help_heading = "Raft log")]
    page_deltas: bool,
    /// Set a corrupt tail of the log aside and start without it. This may lose acknowledged entries, so use it only if
    /// there is no intact member or backup to restore from.
    #[arg(long, help_heading = "Raft log")]
    auto_recovery: bool,
}

/// Whether the leader manages the members' roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Roles {
    /// The leader keeps three voters and up to three standbys.
    On,
    /// Clients assign the roles.
    Off,
}

/// Returns the parser of `--reads`, which also describes the modes in the help.
fn read_modes() -> impl TypedValueParser<Value = ReadMode> {
    let modes = options::READ_MODES.map(|(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(modes).try_map(|name| options::read_mode(&name))
}

/// Validates the addresses and turns the options into a node builder.
fn settings(run: &Run, tls: Option<&TlsConfig>) -> Result<NodeBuilder> {
    for (option, addresses) in [
        ("address", std::slice::from_ref(&run.address)),
        ("peers", &run.peers),
        ("join", &run.join),
    ] {
        for address in addresses {
            check_reachable(address).map_err(|why| format!("--{option} {why}"))?;
        }
    }
    let extensions = extensions::load(&run.extension)?;
    std::fs::create_dir_all(&run.dir).map_err(|error| {
        with_denial(
            format!("data directory {}: {error}", run.dir.display()),
            &run.dir,
        )
    })?;
    let mut builder = Node::builder(&run.dir)
        .address(&run.address)
        .busy_timeout(Duration::from_millis(run.busy_timeout_ms))
        .idle_transaction_timeout(Duration::from_millis(run.idle_transaction_timeout_ms))
        .statement_timeout(Duration::from_millis(run.statement_timeout))
        .log_memory(run.log_memory_kib.saturating_mul(1024))
        .client_memory(run.client_memory_mib << 20)
        .old_pages_memory(run.old_pages_mib << 20)
        .auto_recovery(run.auto_recovery)
        .read_mode(run.reads)
        .refresh_transactions(run.refresh_transactions)
        .early_results(run.early_results)
        .null_in_typed_columns(run.null_in_typed_columns)
        .page_deltas(run.page_deltas)
        .roles((run.roles == Roles::On).then(RoleTargets::default))
        .failure_domain(run.failure_domain)
        .weight(run.weight)
        .standby_only(run.standby_only)
        .insecure(run.tls.insecure)
        .serves_all_users()
        .rejoin(run.rejoin);
    if let Some(id) = run.id {
        builder = builder.id(id);
    }
    builder = if !run.join.is_empty() {
        builder.join(run.join.iter().cloned())
    } else if !run.peers.is_empty() || run.id.is_none_or(|id| id == 1 || id == BOOTSTRAP_ID) {
        builder.peers(run.peers.iter().cloned())
    } else {
        builder.bootstrap(false)
    };
    if let Some(tls) = tls {
        builder = builder.tls(tls.clone());
    }
    for extension in extensions {
        builder = builder.extension(extension);
    }
    if let Some(threshold) = run.snapshot_threshold {
        builder = builder.snapshot_threshold(threshold);
    }
    if let Some(entries) = run.snapshot_trailing {
        builder = builder.snapshot_trailing(entries);
    }
    if let Some(memory) = run.memory {
        builder = builder.memory(memory);
    }
    if let Some(bytes) = run.checkpoint_above {
        builder = builder.checkpoint_above(Some(bytes));
    }
    if let Some(slow) = run.slow_statement_ms {
        builder = builder.slow_statements(Duration::from_millis(slow));
    }
    if let Some(latency) = run.network_latency_ms {
        builder = builder.network_latency(Duration::from_millis(latency));
    }
    if let Some(bind) = &run.bind {
        let wrong = |error| format!("--bind {bind}: {error}: write HOST:PORT, as in 0.0.0.0:9000");
        builder = builder.bind(BindAddr::parse(bind).map_err(wrong)?);
    }
    Ok(builder)
}

/// Runs a node until a signal stops it, or it fails.
pub(crate) fn serve(run: &Run) -> Result<()> {
    let signals = signal_channel()?;
    let tls = tls_config(run)?;
    let backups = run.backups.builder()?;
    let mut builder = settings(run, tls.as_ref())?;
    if backups.is_some() {
        builder = builder.awaits_backups();
    }
    let http = run.http.bind(tls.as_ref(), run.tls.insecure)?;
    if let Some(url) = http.url(&run.address) {
        builder = builder.http_url(url).reserve_files(http.files_max());
    }
    let started = exit_on_signal(&signals, tls.as_ref(), || builder.start())?;
    let node = match started {
        Err(StartError::Unprotected(risk)) => return Err(Unprotected::without_secret(&risk).into()),
        started => started.map_err(|error| explain(&error, run))?,
    };
    log::info!(
        "node {} is starting at {}: dq {}, data in {}",
        node.id(),
        node.address(),
        env!("CARGO_PKG_VERSION"),
        run.dir.display()
    );
    log_memory(node.id(), run.memory);
    let latency = run.network_latency_ms.map(Duration::from_millis);
    let http = http.serve(&node, latency, Duration::from_millis(run.statement_timeout))?;
    let announced = writeln!(std::io::stdout(), "listening on {}", node.local_addr());
    if let Err(error) = announced.and_then(|()| std::io::stdout().flush()) {
        // Standard output may be a file on a full disk, which should not stop the node from serving reads.
        log::warn!("cannot write to standard output: {error}");
    }
    systemd::notify("READY=1");
    let backups = backups.map(|it| it.start(&node)).transpose()?;

    loop {
        // Poll, so that the process exits if the node fails.
        let signal = signals.recv_timeout(Duration::from_millis(500)).ok();
        match signal {
            Some(Signal::SIGHUP) => reload(tls.as_ref()),
            Some(signal) => {
                log::info!("{signal}: stopping");
                systemd::notify("STOPPING=1");
                drop(http);
                let id = node.id();
                match backups {
                    Some(backups) => backups.stop_node(node)?,
                    None => node.stop()?,
                }
                log::info!("node {id} has stopped");
                return Ok(());
            }
            None if node.is_finished() => {
                logs::write_last_events();
                return Ok(node.stop()?);
            }
            // Expiry is otherwise checked only when someone connects.
            None => drop(tls.as_ref().map(TlsConfig::expiries)),
        }
        if let Some(http) = &http {
            http.reload(signal == Some(Signal::SIGHUP));
        }
    }
}

/// Handles SIGHUP, also while the node starts. It may already answer clients then.
fn reload(tls: Option<&TlsConfig>) {
    match tls {
        Some(tls) => tls.reload(),
        None => log::info!("SIGHUP: there are no certificates to reload"),
    }
}

/// States the memory that the node has found, which in a container should be the container's limit.
fn log_memory(id: u64, configured: Option<u64>) {
    if let Some(allowed) = dq_os::memory::allowed(Path::new("/")) {
        let pages = configured.unwrap_or_else(dq_server::internals::page_memory::default_limit);
        let (allowed, pages) = (allowed >> 20, pages >> 20);
        log::info!(
            "node {id}: this process may use {allowed} MiB of memory, of which database pages get up to {pages} MiB"
        );
    }
}

/// Reads the credentials and the revocation list, if TLS is in use.
fn tls_config(run: &Run) -> Result<Option<TlsConfig>> {
    let Some(mut tls) = run.tls.config()? else {
        return Ok(None);
    };
    if let Some(name) = &run.tls_node_name {
        tls = tls.node_name(name)?;
    }
    if let Some(file) = &run.tls_crl {
        tls = tls.revocation_list(file)?;
    }
    if run.tls_require_rights {
        tls = tls.require_rights()?;
    }
    if let Some(hosts) = run
        .http
        .hosts(&run.address)
        .filter(|_| tls.is_from_secret())
    {
        tls = tls.for_hosts(hosts)?;
    }
    Ok(Some(tls.allow_plain(run.tls.insecure)))
}

/// Returns a start-up error as one line, with the path concerned and what to do next.
fn explain(error: &StartError, run: &Run) -> String {
    let dir = run.dir.display();
    match error {
        _ if let Some(Fault::Directory(OpenError::Locked)) = error.fault() => {
            let who = holder(&run.dir).map_or("another node".to_owned(), |process| {
                format!("process {process}")
            });
            format!(
                "{error}: {dir}/{LOCK_FILE} is locked by {who}: stop that node, or give this one a \
                 directory of its own"
            )
        }
        StartError::Bind { .. } => {
            let option = run.bind.as_ref().map_or("address", |_| "bind");
            format!("{error}: give --{option} an address of this machine, with a free port")
        }
        _ if let Some(
            Fault::Recover(RecoverError::Corrupt { .. })
            | Fault::Snapshot(SnapshotError::Corrupt { .. }),
        ) = error.fault() =>
        {
            format!(
                "{error} (in {dir}); nothing was changed; if the rest of the cluster is healthy, move the directory aside and \
                 start again; a node without such a cluster needs a backup; `dq-server check {dir}` lists all corruption"
            )
        }
        StartError::Io(cause) if cause.kind() != std::io::ErrorKind::PermissionDenied => {
            error.to_string()
        }
        StartError::Directory(_)
        | StartError::Io(_)
        | StartError::Recover(_)
        | StartError::Snapshot(_) => with_denial(error.to_string(), &run.dir),
        other => other.to_string(),
    }
}

/// Adds who may write to the data directory, if this process may not.
fn with_denial(error: String, dir: &Path) -> String {
    match crate::files::denial(dir) {
        Some(denial) => format!("{error}: {denial}: change its owner, or run dq as that user"),
        None => error,
    }
}

/// Runs `start`, which can take many seconds, and exits the process if it is told to stop meanwhile. A node that is
/// starting has nothing to hand over, and its directory is crash-safe.
fn exit_on_signal<T>(
    signals: &Receiver<Signal>,
    tls: Option<&TlsConfig>,
    start: impl FnOnce() -> T,
) -> std::io::Result<T> {
    let (starting, started) = bounded::<()>(0);
    let watch = || {
        loop {
            select_biased! {
                recv(started) -> _ => return,
                recv(signals) -> signal => match signal {
                    Ok(Signal::SIGHUP) => reload(tls),
                    Ok(signal) => {
                        log::info!("{signal}: stopping before the node has started");
                        std::process::exit(0);
                    }
                    Err(_) => return,
                },
            }
        }
    };
    std::thread::scope(|scope| {
        // Dropping this ends the thread, even if `start` panics.
        let _starting = starting;
        let thread = std::thread::Builder::new().name("dq-starting".to_owned());
        thread.spawn_scoped(scope, watch)?;
        Ok(start())
    })
}

/// Starts a thread that forwards SIGTERM, SIGINT and SIGHUP. Call this before any other thread starts, so that they all
/// inherit the blocked signals.
pub(crate) fn signal_channel() -> std::io::Result<Receiver<Signal>> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block()?;
    let (sender, arrived) = unbounded();
    let pass_on = move || {
        while let Ok(signal) = signals.wait()
            && sender.send(signal).is_ok()
        {}
    };
    let thread = std::thread::Builder::new().name("dq-signals".to_owned());
    thread.spawn(pass_on)?;
    Ok(arrived)
}
