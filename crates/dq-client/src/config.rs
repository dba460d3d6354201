//! Client configuration.

use std::sync::Arc;
use std::time::Duration;

use dq_tls::TlsConfig;
use dq_wire::lease::Fence;
use dq_wire::rights::{Restrict, Rights};

use crate::error::Result;
use crate::gate::Gate;
use crate::names::Names;
use crate::pipe::{Entrance, Tunnel};
use crate::pool::Pool;
use crate::progress::Progress;
use crate::retry::RetryPolicy;
use crate::sql::{Script, pragma};
use crate::store::NodeStore;

/// A builder for the settings of a [`Pool`](crate::Pool) or [`Cluster`](crate::Cluster).
#[derive(Debug, Clone)]
#[must_use]
pub struct Config {
    pub(crate) dial_timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) acquire_timeout: Duration,
    pub(crate) backoff_min: Duration,
    pub(crate) backoff_max: Duration,
    pub(crate) probes: usize,
    pub(crate) pool_size: usize,
    is_pool_size_set: bool,
    pub(crate) idle_timeout: Duration,
    pub(crate) refresh_interval: Duration,
    pub(crate) retry: RetryPolicy,
    pub(crate) tls: Option<TlsConfig>,
    pub(crate) setup: Option<Arc<str>>,
    pub(crate) read_only: bool,
    pub(crate) restriction: Option<Arc<Restrict>>,
    pub(crate) fence: Option<Arc<Fence>>,
    pub(crate) entrance: Option<Arc<dyn Entrance>>,
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) progress: Option<Arc<Progress>>,
    pub(crate) tunnel: Option<Arc<dyn Tunnel>>,
    pub(crate) names: Names,
    pub(crate) is_lxd: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            dial_timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(15),
            request_timeout: Some(Duration::from_secs(60)),
            acquire_timeout: Duration::from_secs(30),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            probes: 10,
            pool_size: 8,
            is_pool_size_set: false,
            idle_timeout: Duration::from_secs(60),
            refresh_interval: Duration::from_secs(30),
            retry: RetryPolicy::default(),
            tls: None,
            setup: None,
            read_only: false,
            restriction: None,
            fence: None,
            entrance: None,
            gate: None,
            progress: None,
            tunnel: None,
            names: Names::default(),
            is_lxd: false,
        }
    }
}

impl Config {
    /// Returns the default settings. Each setter documents its default.
    pub fn new() -> Config {
        Config::default()
    }

    /// Opens databases read-only, on whichever node responds first, leader or not. This takes read load off the leader.
    /// Reads remain linearizable: they see every write that was acknowledged before they began. Writes fail with
    /// `SQLITE_READONLY` (code 8).
    ///
    /// Requires dq nodes, because C dqlite does not support follower reads.
    ///
    /// ```no_run
    /// use dq_client::{Config, MemStore};
    ///
    /// # fn main() -> dq_client::Result<()> {
    /// let nodes = MemStore::new(["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"]);
    /// let nearby = Config::new().read_only().connect(nodes, "notes")?;
    /// let texts: Vec<String> = nearby.query("SELECT text FROM note", (), |row| row.get("text"))?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn read_only(mut self) -> Config {
        self.read_only = true;
        self
    }

    /// Sets the timeout for connecting to a single address, including the lookup of its name. Default: 5 s.
    pub fn dial_timeout(mut self, timeout: Duration) -> Config {
        self.dial_timeout = timeout;
        self
    }

    /// Sets how long leader discovery waits for a single member. Default: 15 s. The [dial
    /// timeout](Config::dial_timeout) applies instead if it is shorter.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Config {
        self.attempt_timeout = timeout;
        self
    }

    /// Sets how long a request may go without sending or receiving any data. `None` disables the timeout. Default: 60
    /// s. It does not apply to migrations.
    ///
    /// A write that waits for another one's statement fails after nine tenths of this time, as
    /// [`ErrorKind::Busy`](crate::ErrorKind::Busy) and without effect.
    ///
    /// If a write loses its connection or leader, the clock starts again: the client tries to find out whether it has
    /// committed for this long, or for the [acquire timeout](Config::acquire_timeout) if that is shorter.
    pub fn request_timeout(mut self, timeout: Option<Duration>) -> Config {
        self.request_timeout = timeout;
        self
    }

    /// Sets the overall timeout for getting a connection, including waiting for a free one and finding the leader.
    /// Default: 30 s.
    ///
    /// Like the [request timeout](Config::request_timeout), it also limits the wait for the outcome of a lost write,
    /// counted from the loss.
    pub fn acquire_timeout(mut self, timeout: Duration) -> Config {
        self.acquire_timeout = timeout;
        self
    }

    /// Sets the minimum and maximum delay between rounds of leader discovery. Within these bounds, the delay is 1/32 of
    /// the time spent without a leader so far. Default: 10 ms to 1 s.
    pub fn backoff(mut self, first: Duration, last: Duration) -> Config {
        self.backoff_min = first;
        self.backoff_max = last.max(first);
        self
    }

    /// Sets how many members leader discovery probes concurrently (at least 1). Default: 10.
    pub fn probes(mut self, probes: usize) -> Config {
        self.probes = probes.max(1);
        self
    }

    /// Sets the maximum number of connections in a pool (at least 1). Default: 8, or 64 for the pools of an embedded
    /// node.
    pub fn pool_size(mut self, size: usize) -> Config {
        (self.pool_size, self.is_pool_size_set) = (size.max(1), true);
        self
    }

    /// Sets the pool size, unless the application has set one.
    #[doc(hidden)]
    pub fn or_pool_size(self, size: usize) -> Config {
        if self.is_pool_size_set {
            self
        } else {
            self.pool_size(size)
        }
    }

    /// Sets how long a connection may stay idle before the pool discards it instead of reusing it. Default: 60 s.
    ///
    /// An embedded node closes the expired connections of its pools and readers by itself. Other pools do so at their
    /// next call.
    pub fn idle_timeout(mut self, timeout: Duration) -> Config {
        self.idle_timeout = timeout;
        self
    }

    /// Sets how often the node store is refreshed from the leader. Default: 30 s.
    pub fn refresh_interval(mut self, interval: Duration) -> Config {
        self.refresh_interval = interval;
        self
    }

    /// Sets the retry policy for [`Pool::execute`], the pool's queries and async transactions. Default: ten attempts.
    pub fn retry(mut self, policy: RetryPolicy) -> Config {
        self.retry = policy;
        self
    }

    /// Enables TLS for TCP connections. `tls` holds the client's certificate and the CAs used to verify servers. Off by
    /// default. Connections over abstract Unix sockets are never encrypted.
    pub fn tls(mut self, tls: TlsConfig) -> Config {
        self.tls = Some(tls);
        self
    }

    /// Narrows every connection to these rights, for a service that acts on behalf of a user. The node enforces them,
    /// and refers to the user by `name` in its log. This never adds to the rights of the certificate, or to those of an
    /// earlier call.
    ///
    /// C dqlite cannot enforce rights. Calls that would reach such a node fail with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported), unless `rights` allows everything.
    pub fn restrict(mut self, name: &str, rights: Rights) -> Config {
        let rights = match &self.restriction {
            Some(earlier) => earlier.rights.intersection(&rights),
            None => rights,
        };
        let name = name.to_owned();
        self.restriction = (!rights.is_all()).then(|| Arc::new(Restrict { name, rights }));
        self
    }

    /// Sets SQL to execute on each new pooled connection, such as `PRAGMA foreign_keys = ON`. Default: none.
    /// Separate several statements with semicolons, because a second call replaces the first.
    ///
    /// The readers and watches of an embedded node run its PRAGMAs too, except those that write to the database.
    pub fn setup(mut self, sql: &str) -> Config {
        self.setup = Some(sql.into());
        self
    }

    /// Returns the PRAGMA statements of [`Config::setup`].
    #[doc(hidden)]
    pub fn setup_pragmas(&self) -> Vec<String> {
        let script = Script::new(self.setup.as_deref().unwrap_or_default());
        let texts = script.statements().iter().map(|statement| statement.text);
        let pragmas = texts.filter(|text| pragma(text).is_some());
        pragmas.map(str::to_owned).collect()
    }

    /// Treats the addresses as the HTTPS ports of an LXD cluster.
    #[doc(hidden)]
    pub fn lxd(mut self, is_lxd: bool) -> Config {
        self.is_lxd = is_lxd;
        self
    }

    /// Makes the commits of pools and page sessions depend on a lease.
    #[doc(hidden)]
    pub fn fence(mut self, fence: Option<Fence>) -> Config {
        self.fence = fence.map(Arc::new);
        self
    }

    /// Connects to a node in this process without a socket.
    #[doc(hidden)]
    pub fn entrance(mut self, entrance: Arc<dyn Entrance>) -> Config {
        self.entrance = Some(entrance);
        self
    }

    /// Returns the default settings, with this configuration's way to reach the cluster.
    #[doc(hidden)]
    pub fn only_transport(&self) -> Config {
        Config {
            tls: self.tls.clone(),
            entrance: self.entrance.clone(),
            gate: self.gate.clone(),
            progress: self.progress.clone(),
            tunnel: self.tunnel.clone(),
            names: self.names.clone(),
            ..Config::new()
        }
    }

    /// Lets a node in this process wait for the pool's calls when it stops.
    #[doc(hidden)]
    pub fn gate(mut self, gate: Arc<Gate>) -> Config {
        self.gate = Some(gate);
        self
    }

    /// Reports to an embedded node what its clients have been told.
    #[doc(hidden)]
    pub fn progress(mut self, progress: Arc<Progress>) -> Config {
        self.progress = Some(progress);
        self
    }

    /// Opens all sockets with a node's custom dialer.
    #[doc(hidden)]
    pub fn tunnel(mut self, tunnel: Arc<dyn Tunnel>) -> Config {
        self.tunnel = Some(tunnel);
        self
    }

    /// Shares a node's lookups of host names.
    #[doc(hidden)]
    pub fn names(mut self, names: Names) -> Config {
        self.names = names;
        self
    }

    /// Returns a copy whose timeouts do not cover the wait for a name's first address.
    pub(crate) fn with_patient_lookups(&self) -> Config {
        self.clone().names(self.names.patiently())
    }

    /// Returns the time limit for asking one server whether it leads.
    pub(crate) fn probe_timeout(&self) -> Duration {
        self.dial_timeout.min(self.attempt_timeout)
    }

    /// Creates a pool with these settings; see [`Pool::connect`].
    ///
    /// # Errors
    /// See [`Pool::connect`].
    pub fn connect(self, store: impl NodeStore + 'static, database: &str) -> Result<Pool> {
        self.connect_named(store, database.as_bytes())
    }

    /// Like [`Config::connect`], but defers connecting until the pool is first used, so the cluster does not need a
    /// leader yet.
    pub fn connect_lazy(self, store: impl NodeStore + 'static, database: &str) -> Pool {
        Pool::new(self, store, database.as_bytes())
    }

    /// Like [`Config::connect`], for a database name that may not be UTF-8.
    ///
    /// # Errors
    /// See [`Pool::connect`].
    #[doc(hidden)]
    pub fn connect_named(self, store: impl NodeStore + 'static, name: &[u8]) -> Result<Pool> {
        let pool = Pool::new(self, store, name);
        pool.get()?;
        Ok(pool)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_at_least_one() {
        let config = Config::new().probes(0).pool_size(0);
        assert_eq!((config.probes, config.pool_size), (1, 1));
    }
}
