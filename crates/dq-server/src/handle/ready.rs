//! Waits for a started node to become ready, or to catch up with its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind, Result};
use dq_raft::ReadMode;
use dq_wire::Role;

use super::Node;
use crate::freshness::Need;
use crate::io::mailbox::Mail;

/// How often the membership is checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks a cluster that this process may bootstrap. Until a majority of the initial nodes are voters, acknowledged
/// writes exist only on this node's disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bootstrap {
    /// The number of voters that the new cluster needs.
    voters: usize,
    /// Equal to `voters` from the bootstrap until the cluster has that many, and otherwise 0.
    awaited: Arc<AtomicUsize>,
}

impl Bootstrap {
    /// Returns the state for a cluster that needs this many voters.
    pub(crate) fn new(voters: usize) -> Bootstrap {
        Bootstrap {
            voters,
            awaited: Arc::default(),
        }
    }

    /// Records that this node is bootstrapping the cluster.
    pub(crate) fn begin(&self) {
        self.awaited.store(self.voters, Ordering::Relaxed);
    }

    /// Records that the cluster has enough voters, or was not bootstrapped after all.
    pub(crate) fn end(&self) {
        self.awaited.store(0, Ordering::Relaxed);
    }
}

impl Node {
    /// Waits until a [`Reader`](crate::Reader) can serve queries: the node is a member of a cluster, knows the leader,
    /// and has applied every write acknowledged before this call. A cluster's first start takes a few seconds and needs
    /// all of its initial nodes. The node that bootstraps it also waits until a majority of them are voters.
    ///
    /// A spare receives no data, so it never becomes ready. With the default
    /// [`NodeBuilder::roles`](crate::NodeBuilder::roles), the seventh node is a spare. A node that was removed from its
    /// cluster is not ready either, although its pools can still write through the leader.
    ///
    /// # Errors
    /// `NoLeader` on timeout, with the reason in the message. `Closed` if the node has stopped.
    pub fn wait_ready(&self, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        if let Err(error) = self.readers().shared().wait(Need::Latest, timeout) {
            return match error.kind() {
                // The leader runs C dqlite, so readers forward their queries to it.
                ErrorKind::Unsupported => Ok(()),
                ErrorKind::NoLeader => Err(self.not_ready(timeout).unwrap_or(error)),
                _ => Err(error),
            };
        }
        loop {
            let missing = self.missing_voters()?;
            if missing == 0 {
                return Ok(());
            }
            if began.elapsed() >= timeout {
                let message = format!(
                    "the node is not ready after {timeout:?}: the new cluster is waiting for {missing} more of its \
                     initial nodes to become voters"
                );
                return Err(Error::new(ErrorKind::NoLeader, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until every local read in this process sees every write that was acknowledged before this call, through any
    /// node. That covers [`Reader::local`](crate::Reader::local), and SQLite drivers with local reads. A transaction that
    /// is already open keeps its snapshot.
    ///
    /// It takes one round trip, which concurrent callers share. Call it at the start of a web request, and the request's
    /// queries need no round trips of their own.
    ///
    /// # Errors
    /// - `NoLeader` on timeout: the node is cut off, lags behind or is a spare, or the cluster has no majority.
    /// - `Unsupported` if the leader runs C dqlite, or the read mode is [`ReadMode::Leader`]. Neither confirms that the
    ///   leader still leads.
    /// - `Closed` if the node has stopped.
    pub fn catch_up(&self, timeout: Duration) -> Result<()> {
        self.check_can_catch_up()?;
        let confirmed = self.readers().shared().wait(Need::Latest, timeout);
        confirmed.map_err(not_caught_up)
    }

    /// The async version of [`Node::catch_up`]. It uses no thread, and is cancel-safe.
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Node::catch_up`].
    #[cfg(feature = "tokio")]
    pub async fn catch_up_async(&self, timeout: Duration) -> Result<()> {
        self.check_can_catch_up()?;
        let confirmed = self.readers().shared().wait_async(Need::Latest, timeout);
        confirmed.await.map_err(not_caught_up)
    }

    fn check_can_catch_up(&self) -> Result<()> {
        let shared = self.readers().shared();
        if shared.read_mode == ReadMode::Leader {
            let message = "cannot catch up in ReadMode::Leader, which trusts a deposed leader: use ReadMode::Quorum";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        shared.check_running()
    }

    /// Returns an error that explains why the node has no leader, if it knows why.
    fn not_ready(&self, timeout: Duration) -> Option<Error> {
        let why = self.status()?.waits_because?;
        let message = format!("the node is not ready after {timeout:?}: {why}");
        Some(Error::new(ErrorKind::NoLeader, message))
    }

    /// Returns how many more voters are needed before the bootstrapping node is ready. Always 0 on other nodes.
    pub(crate) fn missing_voters(&self) -> Result<usize> {
        let founding = &self.0.founding;
        let awaited = founding.awaited.load(Ordering::Relaxed);
        if awaited == 0 {
            return Ok(0);
        }
        let response = self.0.mailbox.ask(Mail::Membership).recv();
        let response = response.map_err(|_| self.readers().shared().stopped())?;
        let voters = response.members.servers.iter();
        let voters = voters.filter(|server| server.role == Role::Voter).count();
        if voters >= awaited {
            founding.end();
        }
        Ok(awaited.saturating_sub(voters))
    }
}

/// Replaces the advice for queries, which can be forwarded to a leader that runs C dqlite.
fn not_caught_up(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }
    let message =
        "cannot catch up with a leader that runs C dqlite: upgrade it, or transfer the leadership";
    Error::new(ErrorKind::Unsupported, message)
}
