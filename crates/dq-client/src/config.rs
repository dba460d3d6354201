//! Settings of a client.

use std::sync::Arc;
use std::time::Duration;

use dq_tls::TlsConfig;

use crate::error::Result;
use crate::pipe::{Entrance, Tunnel};
use crate::pool::Pool;
use crate::retry::RetryPolicy;
use crate::store::NodeStore;

/// Settings of a [`Pool`](crate::Pool) or [`Cluster`](crate::Cluster).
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
    pub(crate) entrance: Option<Arc<dyn Entrance>>,
    pub(crate) tunnel: Option<Arc<dyn Tunnel>>,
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
            entrance: None,
            tunnel: None,
        }
    }
}

impl Config {
    /// Returns the default settings, which the setters below list.
    pub fn new() -> Config {
        Config::default()
    }

    /// Opens databases to read only, on the node that answers first, whether it leads or not. So reads need not go to the
    /// leader, and still see everything that was acknowledged before they began. Statements that write fail with code 8.
    ///
    /// Works with nodes of dq; C dqlite has no reads on followers.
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

    /// Limits the time to connect to one address. Default: 5 s.
    pub fn dial_timeout(mut self, timeout: Duration) -> Config {
        self.dial_timeout = timeout;
        self
    }

    /// Limits the time that a search for the leader waits for one member. Default: 15 s; the dial timeout limits it too.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Config {
        self.attempt_timeout = timeout;
        self
    }

    /// Limits the time that a request may wait without a byte sent or received. Default: 60 s. `None`:
    /// no limit.
    pub fn request_timeout(mut self, timeout: Option<Duration>) -> Config {
        self.request_timeout = timeout;
        self
    }

    /// Limits the time to get a connection, including the wait for a free one and repeated searches for
    /// the leader. Default: 30 s.
    pub fn acquire_timeout(mut self, timeout: Duration) -> Config {
        self.acquire_timeout = timeout;
        self
    }

    /// Sets the bounds of the pause between searches for the leader, which is 1/32 of the time that the cluster has
    /// been without one. Default: 10 ms to 1 s.
    pub fn backoff(mut self, first: Duration, last: Duration) -> Config {
        self.backoff_min = first;
        self.backoff_max = last.max(first);
        self
    }

    /// Sets the number of members that a search asks at the same time, at least 1. Default: 10.
    pub fn probes(mut self, probes: usize) -> Config {
        self.probes = probes.max(1);
        self
    }

    /// Sets the maximum number of connections of a pool, at least 1. Default: 8; 64 for the pools of an embedded node.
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

    /// Sets the time after which an idle connection is not used again. Default: 60 s.
    pub fn idle_timeout(mut self, timeout: Duration) -> Config {
        self.idle_timeout = timeout;
        self
    }

    /// Sets the interval at which the node store is updated from the leader. Default: 30 s.
    pub fn refresh_interval(mut self, interval: Duration) -> Config {
        self.refresh_interval = interval;
        self
    }

    /// Sets the retry policy of [`Pool::execute`] and the pool's queries. Default: ten attempts.
    pub fn retry(mut self, policy: RetryPolicy) -> Config {
        self.retry = policy;
        self
    }

    /// Enables TLS on TCP connections, with the client's certificate and the CAs that must have signed the
    /// servers' certificates. Off by default. Connections over abstract Unix sockets are not encrypted.
    pub fn tls(mut self, tls: TlsConfig) -> Config {
        self.tls = Some(tls);
        self
    }

    /// Sets SQL that runs on each new connection of a pool, such as `PRAGMA foreign_keys = ON`. Off by default.
    pub fn setup(mut self, sql: &str) -> Config {
        self.setup = Some(sql.into());
        self
    }

    /// Connects to a node in this process without a socket.
    #[doc(hidden)]
    pub fn entrance(mut self, entrance: Arc<dyn Entrance>) -> Config {
        self.entrance = Some(entrance);
        self
    }

    /// Opens all sockets with the dialer of a node.
    #[doc(hidden)]
    pub fn tunnel(mut self, tunnel: Arc<dyn Tunnel>) -> Config {
        self.tunnel = Some(tunnel);
        self
    }

    /// Returns the time limit for asking one server whether it leads.
    pub(crate) fn probe_timeout(&self) -> Duration {
        self.dial_timeout.min(self.attempt_timeout)
    }

    /// Creates a pool with these settings; see [`Pool::connect`].
    ///
    /// # Errors
    /// As [`Pool::connect`].
    pub fn connect(self, store: impl NodeStore + 'static, database: &str) -> Result<Pool> {
        self.connect_named(store, database.as_bytes())
    }

    /// As [`Config::connect`], but connects only when the pool is used, so that there need not be a leader yet.
    pub fn connect_lazy(self, store: impl NodeStore + 'static, database: &str) -> Pool {
        Pool::new(self, store, database.as_bytes())
    }

    /// As [`Config::connect`], for a database whose name need not be UTF-8.
    ///
    /// # Errors
    /// As [`Pool::connect`].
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
    fn counts_have_a_least_value() {
        let config = Config::new().probes(0).pool_size(0);
        assert_eq!((config.probes, config.pool_size), (1, 1));
    }
}
