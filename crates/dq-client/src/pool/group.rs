//! What the pools of an embedded node share: one leader search with its watchdog, and one budget of idle connections.
//!
//! A service may have a thousand databases, each with a pool. If each pool searched for the leader and kept its
//! connections, a slow moment would start a thousand searches, and idle pools would use up the file descriptors. A pool
//! outside a node is a group of one.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use dq_os::{lock, push_live};

use super::{Inner, Pool};
use crate::config::Config;
use crate::leader::Discovery;
use crate::roster::Roster;
use crate::session::Session;
use crate::store::NodeStore;
use crate::stream::Stream;

/// How many tasks may open or check a connection at once. Each occupies one of tokio's blocking threads.
#[cfg(feature = "tokio")]
const CONNECTING_MAX: usize = 64;

/// How many more connections than necessary are evicted, so that the scan for the oldest ones is rare.
const EVICTED_AHEAD: usize = 16;

/// Creates pools that share their leader search and their budget of idle connections.
pub struct PoolGroup {
    pub(super) discovery: Arc<Discovery>,
    pools: Mutex<Vec<Weak<Inner>>>,
    idle: Arc<AtomicUsize>,
    idle_max: usize,
    idle_timeout: Duration,
    /// Time of the last update of the node store.
    pub(super) refreshed: Mutex<Option<Instant>>,
    #[cfg(feature = "tokio")]
    pub(crate) connecting: Arc<tokio::sync::Semaphore>,
}

/// An unused session.
#[derive(Debug)]
pub(super) struct Idle {
    pub(super) session: Session,
    pub(super) since: Instant,
    _counted: Counted,
}

/// One unit of a group's count of idle sessions.
#[derive(Debug)]
struct Counted(Arc<AtomicUsize>);

impl PoolGroup {
    /// Returns a group that reaches the members with `config`. It keeps up to `idle_max` idle connections, or those of
    /// one full pool if that is more.
    pub fn new(config: Config, store: impl NodeStore + 'static, idle_max: usize) -> Arc<PoolGroup> {
        Arc::new(PoolGroup {
            pools: Mutex::default(),
            idle: Arc::default(),
            idle_max: idle_max.max(config.pool_size),
            idle_timeout: config.idle_timeout,
            refreshed: Mutex::default(),
            #[cfg(feature = "tokio")]
            connecting: Arc::new(tokio::sync::Semaphore::new(CONNECTING_MAX)),
            discovery: Discovery::new(config, Roster::saved_in(store)),
        })
    }

    /// Returns a pool of connections to the leader. `config` gives its size, rights, timeouts and retries.
    pub fn pool(self: &Arc<Self>, config: Config, database: &[u8]) -> Pool {
        self.add(Pool::in_group(self, config, database, None))
    }

    /// Returns a pool of read-only sessions with one node, which need not know a leader.
    pub fn pool_at(self: &Arc<Self>, config: Config, database: &[u8], node: &str) -> Pool {
        self.add(Pool::in_group(
            self,
            config,
            database,
            Some(node.to_owned()),
        ))
    }

    fn add(&self, pool: Pool) -> Pool {
        push_live(&mut lock(&self.pools), Arc::downgrade(&pool.inner), |it| {
            it.strong_count() > 0
        });
        pool
    }

    /// Returns the [`Config::idle_timeout`] that the group was created with.
    pub fn idle_timeout(&self) -> Duration {
        self.idle_timeout
    }

    /// Closes the connections that have been idle for too long.
    pub fn close_expired(&self) {
        let pools = lock(&self.pools).clone();
        for pool in pools.iter().filter_map(Weak::upgrade) {
            let timeout = pool.connector.config.idle_timeout;
            lock(&pool.state).remove_oldest(|since| since.elapsed() >= timeout);
        }
    }

    /// Closes all idle connections.
    pub fn close_idle(&self) {
        let pools = lock(&self.pools).clone();
        for pool in pools.iter().filter_map(Weak::upgrade) {
            lock(&pool.state).remove_oldest(|_| true);
        }
    }

    pub(super) fn count_as_idle(&self, session: Session) -> Idle {
        self.idle.fetch_add(1, Ordering::Relaxed);
        Idle {
            session,
            since: Instant::now(),
            _counted: Counted(Arc::clone(&self.idle)),
        }
    }

    /// Closes the least recently used connections if too many are idle. The caller must not have locked a pool.
    pub(super) fn enforce_budget(&self) {
        self.evict_beyond(self.idle_max);
    }

    /// Gives up half of the budget, for a caller that cannot get a new connection. Idle ones may have used up the leader's
    /// limit, or the descriptors of this process.
    pub(super) fn make_room(&self) {
        self.evict_beyond(self.idle_max / 2);
    }

    fn evict_beyond(&self, idle_max: usize) {
        if self.idle.load(Ordering::Relaxed) <= idle_max {
            return;
        }
        let pools = lock(&self.pools);
        let mut idle = Vec::new();
        for pool in pools.iter().filter_map(Weak::upgrade) {
            let state = lock(&pool.state);
            idle.extend(state.idle.iter().map(|it| (it.since, Arc::clone(&pool))));
        }
        // Another thread may have been faster.
        let Some(last) = idle.len().checked_sub(idle_max + 1) else {
            return;
        };
        let last = last + EVICTED_AHEAD.min(idle_max / 8);
        idle.select_nth_unstable_by_key(last, |(since, _)| *since);
        let mut evicted = Vec::new();
        for (newest, pool) in &idle[..=last] {
            let removed = lock(&pool.state).remove_oldest(|since| since <= *newest);
            evicted.extend(removed.into_iter().map(|idle| idle.session));
        }
        drop(pools);
        for mut session in evicted {
            // Beyond the budget, each call may close a connection, and ports in TIME_WAIT would soon run out.
            if let Stream::Network(network) = &*session.conn().shared_stream()
                && let Err(error) = network.reset_on_close()
            {
                log::debug!("cannot reset an idle connection: {error}");
            }
        }
    }
}

impl fmt::Debug for PoolGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolGroup")
            .field("idle", &self.idle)
            .finish_non_exhaustive()
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
