//! The settings of a node to start.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dq_raft::ReadMode;
use dq_tls::TlsConfig;

use super::StartError;
use crate::config::Settings;
use crate::io::address::{check_form, check_reachable};
use crate::io::dial::Dial;
use crate::io::listener::{BindAddr, UnixPeers};
use crate::join;
use crate::roles::RoleTargets;

/// Connections of a pool. Only writes that are under way together share a sync of the log.
const POOL_SIZE: usize = 64;

/// The settings of a node to start. All but [`NodeBuilder::address`] have a default.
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
    pub(super) compress: bool,
    pub(super) read_mode: ReadMode,
    pub(super) outlasts_lease: bool,
    pub(super) log_memory: u64,
    pub(super) memory: Option<u64>,
    pub(super) bootstrap: bool,
    pub(super) dialer: Option<Arc<dyn Dial>>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) extension: Option<dq_vfs::Extension>,
    pub(super) search: join::Search,
    pub(super) identity: bool,
    pub(super) client: dq_client::Config,
}

impl NodeBuilder {
    pub(super) fn new(dir: PathBuf) -> NodeBuilder {
        let settings = Settings {
            roles: Some(RoleTargets::default()),
            busy_timeout_ms: 5000,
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
            compress: true,
            read_mode: ReadMode::Quorum,
            outlasts_lease: true,
            log_memory: super::load::LOG_BYTES_MAX,
            memory: None,
            bootstrap: true,
            dialer: None,
            tls: None,
            extension: None,
            search: join::Search::default(),
            identity: true,
            client: dq_client::Config::new().pool_size(POOL_SIZE),
        }
    }

    /// Sets the address that other nodes and clients connect to: `HOST:PORT`, or `@NAME` for an abstract unix socket.
    /// It has to be set. The node also listens there, unless [`NodeBuilder::bind`] says otherwise.
    pub fn address(mut self, address: impl Into<String>) -> NodeBuilder {
        self.settings.address = address.into();
        self
    }

    /// Sets the node's id, never 0, unique in the cluster and the same at each start. Unless set, the node draws a
    /// random one at its first start, and keeps it in the directory.
    ///
    /// With id 1 or [`BOOTSTRAP_ID`](crate::BOOTSTRAP_ID), and neither [`NodeBuilder::peers`] nor
    /// [`NodeBuilder::join`], a node leads a new cluster as soon as it has started on an empty directory. Without an id
    /// this takes another second.
    pub fn id(mut self, id: u64) -> NodeBuilder {
        self.id = Some(id);
        self
    }

    /// Sets the settings of the connections that [`Node::pool`](crate::Node::pool) opens: pool size, time limits,
    /// retries. TLS is that of the node. Unless the pool size is set, a pool opens up to 64 connections.
    pub fn client(mut self, client: dq_client::Config) -> NodeBuilder {
        self.client = client.or_pool_size(POOL_SIZE);
        self
    }

    /// Sets the address to listen on; the advertised address unless set.
    pub fn bind(mut self, addr: BindAddr) -> NodeBuilder {
        self.bind = Some(addr);
        self
    }

    /// Sets which processes may connect to an abstract socket; those of the same user unless set.
    pub fn unix_peers(mut self, peers: UnixPeers) -> NodeBuilder {
        self.unix_peers = peers;
        self
    }

    /// Sets the one-way network latency, from 1 ms to an hour, from which the heartbeat (1.5 times) and election (15
    /// times) timeouts follow. The same on every node.
    ///
    /// Unless it is set they are 500 and 3000 ms, and the nodes also run a failure detector, which replaces a crashed
    /// leader at once and a silent one after about half a second.
    pub fn network_latency(mut self, latency: Duration) -> NodeBuilder {
        self.latency_ms = Some(millis(latency));
        self
    }

    /// Sets how long a writer waits for another connection's open transaction before it fails because the database is
    /// locked; 5 s unless set.
    pub fn busy_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.busy_timeout_ms = millis(timeout);
        self
    }

    /// Sets how long a client may leave its transaction open between requests while others wait to write, a minute unless
    /// set; 0 is no limit. Then the node closes the client's connection, which rolls the transaction back.
    pub fn idle_transaction_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.idle_transaction_timeout_ms = millis(timeout);
        self
    }

    /// Sets how long a statement may run, in whole milliseconds, before it fails with code 9 (SQLITE_INTERRUPT) and
    /// is undone; without limit unless set. In a transaction, a statement that writes takes the whole transaction
    /// with it. Time spent waiting for the write lock, or for the client to read rows, does not count.
    pub fn statement_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.settings.statement_timeout_ms = millis(timeout);
        self
    }

    /// Sets how many voters and standbys the leader makes of the members; three voters and up to three standbys
    /// unless set. `None` leaves roles to clients. The same on every node.
    pub fn roles(mut self, targets: impl Into<Option<RoleTargets>>) -> NodeBuilder {
        self.settings.roles = targets.into();
        self
    }

    /// Sets whether NULL in a column declared BOOLEAN, DATE, DATETIME or TIMESTAMP is sent as NULL. Unless set it is
    /// sent as false or as an empty date, as C dqlite 1.18.6 does. The same on every node.
    pub fn null_in_typed_columns(mut self, on: bool) -> NodeBuilder {
        self.settings.null_in_typed_columns = on;
        self
    }

    /// Sets the failure domain, which is reported to clients that place replicas; 0 unless set.
    pub fn failure_domain(mut self, code: u64) -> NodeBuilder {
        self.settings.failure_domain = code;
        self
    }

    /// Sets the weight, which is reported to clients that place replicas and prefer lighter nodes, until a client
    /// sets another; 0 unless set.
    pub fn weight(mut self, weight: u64) -> NodeBuilder {
        self.settings.weight = weight;
        self
    }

    /// Adds SQL functions, collations and virtual tables to all connections of this node; none unless set. Replicas
    /// apply pages, so only the leader calls them; but each member may become leader.
    pub fn extension(mut self, extension: dq_vfs::Extension) -> NodeBuilder {
        self.extension = Some(extension);
        self
    }

    /// A snapshot is due `threshold` entries after the last one and keeps `trailing` entries of the
    /// log behind it, at least 4 and at least `threshold`; 1024 and 8192 unless set.
    pub fn snapshots(mut self, threshold: u64, trailing: u64) -> NodeBuilder {
        self.settings.snapshot_threshold = threshold;
        self.settings.snapshot_trailing = trailing;
        self
    }

    /// Keeps only as many of the trailing entries as fit in the size of the snapshot, but at least the threshold;
    /// followers that need older ones get the snapshot. Unless set, the limit is the size of the snapshot or 64 MiB,
    /// whichever is more.
    pub fn dynamic_trailing(mut self, on: bool) -> NodeBuilder {
        self.settings.snapshot_trailing_dynamic = on;
        self
    }

    /// Sets how many bytes of the log are kept in memory; 16 MiB unless set. Older entries are on disk only and are
    /// read from there for followers that lag.
    pub fn log_memory(mut self, bytes: u64) -> NodeBuilder {
        self.log_memory = bytes;
        self
    }

    /// Sets the memory for pages of databases, in bytes, from 1 MiB. Unless set, it is half of the memory that the
    /// machine, or the control group of the process, allows. Pages beyond that lie in an unlinked file in the data
    /// directory, which the kernel reads and writes as it needs memory. Limit and file are shared by all nodes of the
    /// process; the last node started sets the limit.
    ///
    /// A page that cannot be read back from the disk ends the process with a message and status 1.
    pub fn memory(mut self, bytes: u64) -> NodeBuilder {
        self.memory = Some(bytes);
        self
    }

    /// Sets whether snapshots are compressed; on unless set.
    pub fn snapshot_compression(mut self, on: bool) -> NodeBuilder {
        self.compress = on;
        self
    }

    /// Sets whether the node sets a damaged end of the log aside, under names that begin with `corrupt-`, and starts
    /// without it, as C dqlite does; unless set, it refuses to start. **This loses entries**, perhaps acknowledged
    /// ones. So a node with two other voters or more does not vote before a leader has sent them again.
    pub fn auto_recovery(mut self, on: bool) -> NodeBuilder {
        self.auto_recovery = on;
        self
    }

    /// Sets the number of threads that are kept for long statements; 2 unless set. While they run very long
    /// statements, other statements get threads of their own.
    pub fn sql_threads(mut self, count: NonZeroUsize) -> NodeBuilder {
        self.sql_threads = count;
        self
    }

    /// Sets how many connections are accepted at the same time; 65536 unless set. Fewer if the limit on open files
    /// would not leave [`FILES_RESERVED`](crate::FILES_RESERVED) for the log and the other nodes.
    pub fn connections_max(mut self, count: usize) -> NodeBuilder {
        self.connections_max = count;
        self
    }

    /// Sets how many files, beyond [`FILES_RESERVED`](crate::FILES_RESERVED), the node leaves to the program's own
    /// connections; none unless set.
    pub fn reserve_files(mut self, count: u64) -> NodeBuilder {
        self.files_reserved = count;
        self
    }

    /// Sets the memory for the requests of all clients together, in bytes, from 1 MiB, and the same again for answers
    /// that wait to be read; 256 MiB each unless set. Above it, large requests that are still arriving are refused
    /// with code 7 (SQLITE_NOMEM), and clients that do not read large answers are disconnected, beginning with the
    /// connection that holds most. A single answer is let through, however large.
    pub fn client_memory(mut self, bytes: usize) -> NodeBuilder {
        self.settings.client_memory_max = bytes;
        self
    }

    /// Sets the memory for old pages of all databases, in bytes, from 1 MiB; 256 MiB unless set. Old pages are kept
    /// only for readers of earlier versions. Above the limit the oldest reader is ended with code 10; if it is in a
    /// transaction, that is rolled back, and the next request fails with the reason.
    pub fn old_pages_memory(mut self, bytes: usize) -> NodeBuilder {
        self.settings.old_pages_max = bytes;
        self
    }

    /// Sets whether the node starts a new cluster in an empty directory; on unless set, for nodes without
    /// [`NodeBuilder::id`] and those of id 1 or [`BOOTSTRAP_ID`](crate::BOOTSTRAP_ID). Other nodes wait to be added.
    pub fn bootstrap(mut self, on: bool) -> NodeBuilder {
        self.bootstrap = on;
        self
    }

    /// Sets the members of the cluster to join. The node asks them until the cluster has it as a member; a node that
    /// is a member already goes on as one. A directory with a cluster of its own is refused.
    pub fn join<A: Into<String>>(mut self, members: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.search.join = members.into_iter().map(Into::into).collect();
        self.bootstrap = false;
        self
    }

    /// Sets the addresses of all nodes of the cluster, the same on each node. A node without data joins the cluster
    /// that any of them is a member of. If all answer and none of them has data, the first one begins the cluster.
    /// With no other address than its own, a node begins a cluster at once.
    pub fn peers<A: Into<String>>(mut self, nodes: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.search.peers = Some(nodes.into_iter().map(Into::into).collect());
        self.bootstrap = false;
        self
    }

    /// Sets whether a node that was removed from its cluster asks to be added again; off unless set.
    pub fn rejoin(mut self, on: bool) -> NodeBuilder {
        self.search.rejoin = on;
        self
    }

    /// Sets whether clusters that this node begins get an identity, which tells their members from nodes of other
    /// clusters; on unless set. Clusters of C dqlite have none.
    #[doc(hidden)]
    pub fn cluster_identity(mut self, on: bool) -> NodeBuilder {
        self.identity = on;
        self
    }

    /// Sets how the leader is confirmed before it answers reads; [`ReadMode::Quorum`] unless set. The same on every
    /// node.
    pub fn read_mode(mut self, mode: ReadMode) -> NodeBuilder {
        self.read_mode = mode;
        self
    }

    /// Sets whether a node that stops keeps its directory locked until the lease that it has granted has expired; on
    /// unless set. Only a program that knows no leases needs this: started at once, it could vote too early, and the
    /// leader answer with old data, as C dqlite does at any time.
    #[doc(hidden)]
    pub fn outlasts_lease(mut self, on: bool) -> NodeBuilder {
        self.outlasts_lease = on;
        self
    }

    /// Sets the duration, in whole milliseconds, from which statements are logged, and listed in
    /// [`Levels::slow_statements`](crate::metrics::Levels::slow_statements); none unless set. It counts from the whole
    /// request to its last answer, as [`Counters::exec`](crate::metrics::Counters::exec) does.
    pub fn slow_statements(mut self, from: Duration) -> NodeBuilder {
        self.settings.slow_statement_ms = Some(millis(from));
        self
    }

    /// Sets the URL where the program serves HTTP, which the node tells other nodes and clients; none unless set.
    pub fn http_url(mut self, url: impl Into<String>) -> NodeBuilder {
        self.settings.http_url = Some(url.into());
        self
    }

    /// Sets how connections to other nodes are opened; plain TCP and abstract unix sockets unless set.
    pub fn dialer(mut self, dialer: impl Dial) -> NodeBuilder {
        self.dialer = Some(Arc::new(dialer));
        self
    }

    /// Uses TLS on all TCP connections, to and from clients and other nodes; off unless set. On all nodes of a
    /// cluster or on none. Abstract unix sockets stay plain. TLS runs over the streams that [`NodeBuilder::dialer`]
    /// opens.
    pub fn tls(mut self, tls: TlsConfig) -> NodeBuilder {
        self.tls = Some(tls);
        self
    }

    /// Refuses addresses that are none, or that other nodes could not reach.
    pub(super) fn check_addresses(&self) -> Result<(), StartError> {
        let own = &self.settings.address;
        // Alone, a node may have any address that it can listen on.
        let check = if self.search.addresses().any(|address| address != own) {
            check_reachable
        } else {
            check_form
        };
        let addresses = std::iter::once(own).chain(self.search.addresses());
        // An address without a port has the default one.
        let mut full = addresses.filter(|address| address.parse::<IpAddr>().is_err());
        full.try_for_each(|address| check(address).map_err(StartError::Config))
    }

    pub(super) fn check(&self) -> Result<(), StartError> {
        let bad = |text: &str| Err(StartError::Config(text.to_owned()));
        if self.id == Some(0) {
            return bad("a node id is never 0");
        }
        if self.settings.address.is_empty() || self.settings.address.contains('\0') {
            return bad("a node has an address, which holds no NUL: see NodeBuilder::address");
        }
        if self.latency_ms.is_some_and(|ms| ms == 0 || ms > 3_600_000) {
            return bad("network latency is from 1 ms to an hour");
        }
        if self.settings.client_memory_max < 1 << 20 {
            return bad("clients' memory is at least 1 MiB");
        }
        if self.settings.old_pages_max < 1 << 20 {
            return bad("memory for old pages is at least 1 MiB");
        }
        if let Some(tls) = &self.tls
            && let Err(error) = tls.check_node()
        {
            return bad(&error.to_string());
        }
        let Settings {
            snapshot_threshold,
            snapshot_trailing,
            ..
        } = self.settings;
        if snapshot_trailing < 4 || snapshot_trailing < snapshot_threshold {
            return bad(&format!(
                "--snapshot-trailing {snapshot_trailing} (NodeBuilder::snapshots) is too small: it is at least 4, and at \
                 least the threshold, {snapshot_threshold}"
            ));
        }
        Ok(())
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
