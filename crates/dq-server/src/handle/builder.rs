//! The builder that configures a node.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dq_raft::log::writer::WriterOptions;
use dq_raft::{ReadMode, RecoverOptions};
use dq_tls::TlsConfig;
use dq_vfs::Extension;

use super::StartError;
use crate::config::{RoleTargets, Settings};
use crate::io::net::dial::{Dial, check_form, check_reachable};
use crate::io::net::listener::{BindAddr, UnixPeers};
use crate::join;

/// The default pool size. Group commit only combines writes that are in flight together, so it is fairly large.
const POOL_SIZE: usize = 64;

/// Configures and starts a node. Every setting except [`NodeBuilder::address`] has a default.
///
/// Some messages name an option of the `dq-server` binary, such as `--join`. Use the method with that name.
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until it is started"]
pub struct NodeBuilder {
    pub(super) settings: Settings,
    pub(super) id: Option<u64>,
    pub(super) dir: PathBuf,
    pub(super) bind: Option<BindAddr>,
    pub(super) unix_peers: UnixPeers,
    pub(super) latency_ms: Option<u64>,
    pub(super) sql_threads: NonZeroUsize,
    pub(super) connections_max: usize,
    pub(super) files_reserved: u64,
    pub(super) auto_recovery: bool,
    pub(super) keeps_only_copy: bool,
    pub(super) grants_leases: bool,
    pub(super) compress: bool,
    pub(super) read_mode: ReadMode,
    pub(super) outlasts_lease: bool,
    pub(super) log_memory: u64,
    pub(super) log_layout: WriterOptions,
    pub(super) memory: Option<u64>,
    pub(super) checkpoint_above: Option<u64>,
    pub(super) bootstrap: bool,
    pub(super) dialer: Option<Arc<dyn Dial>>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) insecure: Option<bool>,
    pub(super) serves_all_users: bool,
    pub(super) extensions: Vec<Extension>,
    pub(super) search: join::Search,
    pub(super) identity: bool,
    pub(super) is_temporary: bool,
    /// Whether the variables for credentials do not apply.
    pub(super) ignores_environment: bool,
    pub(super) client: dq_client::Config,
}

impl NodeBuilder {
    pub(super) fn new(dir: PathBuf) -> NodeBuilder {
        let settings = Settings {
            roles: Some(RoleTargets::default()),
            busy_timeout_ms: crate::node::leader::write_lock::DEFAULT_BUSY_TIMEOUT_MS,
            ..Settings::new(0, "")
        };
        NodeBuilder {
            settings,
            id: None,
            dir,
            bind: None,
            unix_peers: UnixPeers::SameUser,
            latency_ms: None,
            sql_threads: NonZeroUsize::new(2).expect("2 is not 0"),
            connections_max: 65_536,
            files_reserved: 0,
            auto_recovery: false,
            keeps_only_copy: false,
            grants_leases: false,
            compress: true,
            read_mode: ReadMode::Quorum,
            outlasts_lease: true,
            log_memory: super::load::LOG_BYTES_MAX,
            log_layout: WriterOptions::default(),
            memory: None,
            checkpoint_above: None,
            bootstrap: true,
            dialer: None,
            tls: None,
            insecure: None,
            serves_all_users: false,
            extensions: Vec::new(),
            search: join::Search::default(),
            identity: true,
            is_temporary: false,
            ignores_environment: false,
            client: dq_client::Config::new().pool_size(POOL_SIZE),
        }
    }

    /// Sets the address that other nodes and clients connect to: `HOST:PORT`, or `@NAME` for an abstract unix socket.
    /// This setting is required. The node also listens there, unless [`NodeBuilder::bind`] overrides that.
    pub fn address(mut self, address: impl Into<String>) -> NodeBuilder {
        self.settings.address = address.into();
        self
    }

    /// Sets the node's id. It must be non-zero, unique in the cluster and the same on every start. By default the node
    /// picks a random id on its first start and stores it in the directory.
    ///
    /// With id 1, and neither [`NodeBuilder::peers`] nor
    /// [`NodeBuilder::join`], a node that starts in an empty directory bootstraps a new cluster and leads it
    /// immediately. Without an id this takes an extra second.
    pub fn id(mut self, id: u64) -> NodeBuilder {
        self.id = Some(id);
        self
    }

    /// Configures the connections that [`Node::pool`](crate::Node::pool) opens: pool size, timeouts and retries. They
    /// use the node's TLS settings. The default pool size is 64. The PRAGMAs of
    /// [`Config::setup`](dq_client::Config::setup) also apply to the node's readers.
    pub fn client(mut self, client: dq_client::Config) -> NodeBuilder {
        self.client = client.or_pool_size(POOL_SIZE);
        self
    }

    /// Sets the address to listen on. The default is the advertised address.
    pub fn bind(mut self, addr: BindAddr) -> NodeBuilder {
        self.bind = Some(addr);
        self
    }

    /// Sets which processes may connect to an abstract socket. The default is those of the same user.
    #[doc(hidden)]
    pub fn unix_peers(mut self, peers: UnixPeers) -> NodeBuilder {
        self.unix_peers = peers;
        self
    }

    /// Sets the one-way network latency, from 1 ms to an hour. The heartbeat interval is 1.5 times this and the
    /// election timeout 15 times. Use the same value on every node.
    ///
    /// By default they are 500 and 3000 ms, and the nodes also run a failure detector, which replaces a crashed leader
    /// at once and a silent one after about half a second.
    pub fn network_latency(mut self, latency: Duration) -> NodeBuilder {
        self.latency_ms = Some(millis(latency));
        self
    }

    /// Sets how long a writer waits for another connection's open transaction before failing with "database is locked".
    /// The default is 5 s.
    pub fn busy_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.busy_timeout_ms = millis(timeout);
        self
    }

    /// Sets how long a client may idle in a transaction while others are waiting to write. After that the node closes
    /// its connection, which rolls the transaction back. The default is one minute, and 0 means no limit. It does not
    /// apply to programs that run their own SQLite.
    pub fn idle_transaction_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.idle_transaction_timeout_ms = millis(timeout);
        self
    }

    /// Sets how long a statement may run, in whole milliseconds, before it fails with code 9 (SQLITE_INTERRUPT) and is
    /// rolled back. By default there is no limit. Interrupting a write inside a transaction rolls back the whole
    /// transaction. Time spent waiting for the write lock, or for the client to read rows, does not count.
    pub fn statement_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.statement_timeout_ms = millis(timeout);
        self
    }

    /// Sets whether a transaction that has only read may still write after another one has committed, provided that its queries
    /// yield the same on the latest data. It is off by default, so such a write fails with code 517, as in SQLite. Use the same
    /// value on every node.
    ///
    /// Only the transaction's own queries are compared. If the program computes a write from what it has read on another connection
    /// or from a cache, an update can be lost. This does not apply to programs that run their own SQLite.
    pub fn refresh_transactions(mut self, on: bool) -> NodeBuilder {
        self.settings.refresh_transactions = on;
        self
    }

    /// Sets whether a statement that has changed rows in a transaction returns without waiting for other clients' commits, so that
    /// transactions share syncs. It is off by default. Use the same value on every node.
    ///
    /// If the leader then fails, the count of rows or the row id may have come from a commit that is lost. Such a transaction
    /// never commits, so act on them only after `COMMIT`. The node's readers may not see those commits yet, so read in the
    /// transaction what it depends on. This does not apply to programs that run their own SQLite.
    pub fn early_results(mut self, on: bool) -> NodeBuilder {
        self.settings.early_results = on;
        self
    }

    /// Sets how many voters and standbys the leader maintains. The default is three voters and up to three standbys.
    /// `None` leaves roles to clients. Use the same value on every node.
    ///
    /// With two members, only one votes, and losing it stops writes.
    pub fn roles(mut self, targets: impl Into<Option<RoleTargets>>) -> NodeBuilder {
        self.settings.roles = targets.into();
        self
    }

    /// Sets whether NULL in a column declared BOOLEAN, DATE, DATETIME or TIMESTAMP is sent to go-dqlite as NULL, which is the
    /// default. Otherwise it gets false or an empty date, as from C dqlite before 1.18.8. Python and Rust clients always get NULL.
    /// Use the same value on every node.
    pub fn null_in_typed_columns(mut self, on: bool) -> NodeBuilder {
        self.settings.null_in_typed_columns = on;
        self
    }

    /// Keeps the behaviour that programs on C dqlite were written for, where dq has a safer one.
    #[doc(hidden)]
    pub fn follow_c_dqlite(mut self) -> NodeBuilder {
        self.settings.follows_c_dqlite = true;
        // Such programs read from the leader, and a follower's crash must not pause them.
        self.settings.read_leases = false;
        self
    }

    /// Sets whether the log carries only the changes within each page, which saves most of its disk writes and network
    /// traffic. Use the same value on every node.
    ///
    /// It is off by default, because C dqlite cannot read such a log. Once all nodes have been restarted
    /// without it, they remove the deltas from their logs.
    pub fn page_deltas(mut self, on: bool) -> NodeBuilder {
        self.settings.page_deltas = on;
        self
    }

    /// Sets the failure domain, which is reported to clients that place replicas. The default is 0.
    pub fn failure_domain(mut self, code: u64) -> NodeBuilder {
        self.settings.failure_domain = code;
        self
    }

    /// Sets the initial weight, which clients can change later. Within a failure domain, the lightest nodes vote, and a leader that
    /// stops prefers a lighter successor. The default is 0.
    pub fn weight(mut self, weight: u64) -> NodeBuilder {
        self.settings.weight = weight;
        self
    }

    /// Caps the node at standby, as for a replica in another region. It gets all data and serves reads, but it never gets a vote or
    /// the lead, and no commit waits for it. It can only join an existing cluster. If it has a vote already, it keeps that until
    /// another member has taken it. It is off by default.
    pub fn standby_only(mut self, on: bool) -> NodeBuilder {
        self.settings.is_capped = on;
        self
    }

    /// Adds SQL functions, collations and virtual tables to all of this node's connections. Replication works on pages,
    /// so replicas never call them to apply a write, but any member may become the leader.
    ///
    /// Call this once for each extension. They are initialised in that order.
    ///
    /// This example uses rusqlite with its `functions` feature:
    ///
    /// ```rust
    /// use std::ffi::{c_char, c_int, c_void};
    ///
    /// use dq_server::{Extension, NodeBuilder};
    /// use rusqlite::functions::FunctionFlags;
    ///
    /// /// SQLite's own `lower` only handles ASCII.
    /// fn register(db: rusqlite::Connection) -> rusqlite::Result<()> {
    ///     let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    ///     db.create_scalar_function("unicode_lower", 1, flags, |call| {
    ///         Ok(call.get::<Option<String>>(0)?.map(|text| text.to_lowercase()))
    ///     })
    /// }
    ///
    /// unsafe extern "C" fn init(db: *mut c_void, error: *mut *mut c_char, _: *const c_void) -> c_int {
    ///     // SAFETY: the arguments come from the SQLite that dq and rusqlite share.
    ///     unsafe { rusqlite::auto_extension::init_auto_extension(db.cast(), error, register) }
    /// }
    ///
    /// fn with_functions(builder: NodeBuilder) -> NodeBuilder {
    ///     // SAFETY: `init` only registers functions, and can run on any thread.
    ///     builder.extension(unsafe { Extension::new(init) })
    /// }
    /// ```
    ///
    /// Give every node the same extensions, because writes and migrations run on whichever node leads. So **ship an extension one release
    /// before the SQL that uses it**. Otherwise an old leader rejects the migration, and the first upgraded instance cannot start.
    pub fn extension(mut self, extension: Extension) -> NodeBuilder {
        self.extensions.push(extension);
        self
    }

    /// Takes a snapshot every `threshold` entries (less often for large databases, and sooner if the disk is nearly
    /// full). By default, snapshots follow the size of the log instead.
    pub fn snapshot_threshold(mut self, threshold: u64) -> NodeBuilder {
        self.settings.snapshot_threshold = Some(threshold);
        self
    }

    /// Sets how many entries are retained behind a snapshot, for lagging members: at least 4, and at least the
    /// threshold, or 1024 if there is none. By default it is 8192, and a leader also retains what a member that is down
    /// has missed, up to the size of the databases.
    pub fn snapshot_trailing(mut self, entries: u64) -> NodeBuilder {
        self.settings.log_awaits_absent = false;
        self.settings.snapshot_trailing = entries;
        self
    }

    /// Retains only as many trailing entries as fit in the size of the snapshot, but at least `threshold` of them if
    /// those fit in 64 MiB. Followers that need older entries are sent the snapshot. By default the limit is the size
    /// of the snapshot or 64 MiB, whichever is larger.
    #[doc(hidden)]
    pub fn dynamic_trailing(mut self, on: bool) -> NodeBuilder {
        self.settings.snapshot_trailing_dynamic = on;
        self
    }

    /// Sets the size of the in-memory log cache, in bytes. The default is 16 MiB. Older entries are read from disk for
    /// followers that lag.
    pub fn log_memory(mut self, bytes: u64) -> NodeBuilder {
        self.log_memory = bytes;
        self
    }

    /// Sets the memory limit for database pages, in bytes (at least 1 MiB). The default is half of what the machine or
    /// the process's cgroup allows. Further pages spill to an unlinked file in the data directory, which the kernel
    /// pages in and out as needed. All nodes in a process share the limit and the file, and the last node started sets
    /// the limit.
    ///
    /// If the disk fails to read such a page back, the process prints a message and exits with status 1.
    pub fn memory(mut self, bytes: u64) -> NodeBuilder {
        self.memory = Some(bytes);
        self
    }

    /// Sets the size of the databases, in bytes, above which the node keeps their pages in the file `dq-pages`. Its snapshots
    /// are then *checkpoints*, which store only the changed pages, and a start does not read the data. The default is 1 GiB
    /// or the [memory limit](NodeBuilder::memory), whichever is less.
    ///
    /// C dqlite cannot open such a directory. With `None`, the node writes no checkpoint, and replaces the one
    /// that it starts from by an ordinary snapshot.
    pub fn checkpoint_above(mut self, bytes: Option<u64>) -> NodeBuilder {
        self.checkpoint_above = Some(bytes.unwrap_or(u64::MAX));
        self
    }

    /// Sets whether snapshots are compressed. On by default.
    #[doc(hidden)]
    pub fn snapshot_compression(mut self, on: bool) -> NodeBuilder {
        self.compress = on;
        self
    }

    /// Sets whether the node moves a corrupt log tail aside (to files starting with `corrupt-`) and starts without it,
    /// as C dqlite does. By default it refuses to start. **This loses entries**, possibly acknowledged ones, so a node
    /// with at least two other voters does not vote until a leader has sent them again.
    pub fn auto_recovery(mut self, on: bool) -> NodeBuilder {
        self.auto_recovery = on;
        self
    }

    /// Sets whether a cluster's only voter is exempt from [`NodeBuilder::auto_recovery`].
    #[doc(hidden)]
    pub fn keeps_only_copy(mut self, on: bool) -> NodeBuilder {
        self.keeps_only_copy = on;
        self
    }

    /// Sets whether the node grants leases to other leaders, whatever its own [`NodeBuilder::read_mode`].
    #[doc(hidden)]
    pub fn grants_leases(mut self, on: bool) -> NodeBuilder {
        self.grants_leases = on;
        self
    }

    /// Sets the number of permanent threads for long statements. The default is 2. While these are busy with very long
    /// statements, extra threads are spawned for others.
    #[doc(hidden)]
    pub fn sql_threads(mut self, count: NonZeroUsize) -> NodeBuilder {
        self.sql_threads = count;
        self
    }

    /// Sets the maximum number of open connections. The default is 65536. It is reduced if the open file limit would
    /// not leave enough descriptors for the log and the other nodes.
    pub fn connections_max(mut self, count: usize) -> NodeBuilder {
        self.connections_max = count;
        self
    }

    /// Sets how many file descriptors, in addition to [`FILES_RESERVED`](crate::internals::FILES_RESERVED), the node leaves for
    /// your application's own use. The default is none.
    #[doc(hidden)]
    pub fn reserve_files(mut self, count: u64) -> NodeBuilder {
        self.files_reserved = count;
        self
    }

    /// Sets the memory budget for all clients' requests, in bytes (at least 1 MiB). Unread responses have a separate
    /// budget of the same size. The default is 256 MiB each.
    ///
    /// Over budget, large requests that are still arriving are rejected with code 7 (SQLITE_NOMEM), and clients that do
    /// not read large responses are disconnected, largest first. A single response is always allowed, however large.
    ///
    /// The same amount limits the schemas and statements of all sessions, and again the caches of this node's readers.
    pub fn client_memory(mut self, bytes: u64) -> NodeBuilder {
        self.settings.client_memory_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        self
    }

    /// Sets the memory budget for old pages across all databases, in bytes (at least 1 MiB). The default is 256 MiB.
    /// Old pages are those that only readers of earlier versions still need. Those on the disk count only if it has less than 1 GiB free. Over budget, the oldest reader is aborted
    /// with code 10. If it is in a transaction, that is rolled back and its next request fails with the reason.
    pub fn old_pages_memory(mut self, bytes: u64) -> NodeBuilder {
        self.settings.old_pages_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        self
    }

    /// Sets whether the node bootstraps a new cluster when its directory is empty. On by default, but it only applies
    /// to nodes without an [`NodeBuilder::id`] or with id 1 or [`BOOTSTRAP_ID`](crate::internals::BOOTSTRAP_ID). Other nodes wait
    /// to be added.
    #[doc(hidden)]
    pub fn bootstrap(mut self, on: bool) -> NodeBuilder {
        self.bootstrap = on;
        self
    }

    /// Sets the addresses of members of the cluster to join. The node keeps contacting them until it has been added,
    /// and a node that is already a member simply resumes. A directory that holds a cluster of its own is rejected.
    pub fn join<A: Into<String>>(mut self, members: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.search.join = members.into_iter().map(Into::into).collect();
        self.bootstrap = false;
        self
    }

    /// Sets the addresses of all nodes in the cluster. Use the same list on every node. A node without data joins the
    /// cluster that any of them belongs to. If all of them respond and none has data, one of them bootstraps the
    /// cluster. A node that lists only its own address bootstraps right away.
    ///
    /// To grow a cluster, start the new nodes with the full list. The others need no restart, but give them the list for
    /// their next start.
    pub fn peers<A: Into<String>>(mut self, nodes: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.search.peers = Some(nodes.into_iter().map(Into::into).collect());
        self.bootstrap = false;
        self
    }

    /// Sets whether a node that was removed from its cluster asks to be added again. Off by default.
    pub fn rejoin(mut self, on: bool) -> NodeBuilder {
        self.search.rejoin = on;
        self
    }

    /// Sets whether clusters bootstrapped by this node get an identity, which distinguishes their members from nodes of
    /// other clusters. On by default. C dqlite clusters have none.
    #[doc(hidden)]
    pub fn cluster_identity(mut self, on: bool) -> NodeBuilder {
        self.identity = on;
        self
    }

    /// Sets how reads are confirmed to be current. The default is [`ReadMode::Quorum`]. Use the same value
    /// on every node.
    pub fn read_mode(mut self, mode: ReadMode) -> NodeBuilder {
        self.read_mode = mode;
        self
    }

    /// Sets whether a stopping node keeps its directory locked until the lease it granted has expired. On by default.
    /// This only matters if an implementation without leases opens the directory next: it could vote too early, and the
    /// leader could then serve stale reads, as C dqlite can at any time.
    #[doc(hidden)]
    pub fn outlasts_lease(mut self, on: bool) -> NodeBuilder {
        self.outlasts_lease = on;
        self
    }

    /// Enables the slow statement log, with a threshold in whole milliseconds. The time runs from receiving the whole request to
    /// sending the last response. The queries of readers and watches are logged too, with the time that they ran.
    pub fn slow_statements(mut self, from: Duration) -> NodeBuilder {
        self.settings.slow_statement_ms = Some(millis(from));
        self
    }

    /// Sets the URL at which your application serves HTTP. The node advertises it to other nodes and clients.
    #[doc(hidden)]
    pub fn http_url(mut self, url: impl Into<String>) -> NodeBuilder {
        self.settings.http_url = Some(url.into());
        self
    }

    /// Makes the first clients of an empty cluster wait for the backups, which the caller starts right after the node.
    #[doc(hidden)]
    pub fn awaits_backups(mut self) -> NodeBuilder {
        self.settings.backup_location = crate::internals::BackupLocation::Unknown;
        self
    }

    /// Sets how connections to other nodes are opened. The default is plain TCP and abstract unix sockets.
    #[doc(hidden)]
    pub fn dialer(mut self, dialer: impl Dial) -> NodeBuilder {
        self.dialer = Some(Arc::new(dialer));
        self
    }

    /// Returns how to recover and write the log.
    pub(super) fn recover_options(&self) -> RecoverOptions {
        RecoverOptions {
            writer: self.log_layout.clone(),
            keeps_only_copy: self.keeps_only_copy,
            ..super::load::options(self.auto_recovery)
        }
    }

    /// Rejects addresses that are malformed or that other nodes could not reach.
    pub(super) fn check_addresses(&self) -> Result<(), StartError> {
        let own = &self.settings.address;
        // A standalone node may use any address that it can listen on.
        let check = if self.search.addresses().any(|address| address != own) {
            check_reachable
        } else {
            check_form
        };
        let addresses = std::iter::once(own).chain(self.search.addresses());
        // A bare IP address uses the default port.
        let mut full = addresses.filter(|address| address.parse::<IpAddr>().is_err());
        full.try_for_each(|address| check(address).map_err(StartError::Config))?;
        let ip = own
            .parse()
            .or_else(|_| own.parse().map(|full: SocketAddr| full.ip()));
        if ip.is_ok_and(|ip| ip.is_unspecified()) {
            log::warn!(
                "clients and nodes on other machines cannot connect to {own}: set --address (NodeBuilder::address) to \
                 this machine's network address, and listen on all of its addresses with --bind (NodeBuilder::bind)"
            );
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), StartError> {
        let bad = |text: &str| Err(StartError::Config(text.to_owned()));
        if self.id == Some(0) {
            return bad("the node id must not be 0");
        }
        if self.settings.address.is_empty() || self.settings.address.contains('\0') {
            return bad(
                "the address is missing or contains a NUL: set it with NodeBuilder::address",
            );
        }
        if self.latency_ms.is_some_and(|ms| ms == 0 || ms > 3_600_000) {
            return bad("the network latency must be from 1 ms to an hour");
        }
        if self.settings.client_memory_max < 1 << 20 {
            return bad("the client memory must be at least 1 MiB");
        }
        if self.settings.old_pages_max < 1 << 20 {
            return bad("the memory for old pages must be at least 1 MiB");
        }
        if let Some(tls) = &self.tls
            && let Err(error) = tls.check_node()
        {
            return bad(&error.to_string());
        }
        let snapshot_threshold = self.settings.snapshot_entries();
        let snapshot_trailing = self.settings.snapshot_trailing;
        if snapshot_trailing < 4 || snapshot_trailing < snapshot_threshold {
            return bad(&format!(
                "--snapshot-trailing {snapshot_trailing} (NodeBuilder::snapshot_trailing) is too small: it must be at \
                 least 4, and at least the threshold, {snapshot_threshold}"
            ));
        }
        Ok(())
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
