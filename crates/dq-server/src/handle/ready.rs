//! When a node that has started is of use.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind, Result};
use dq_wire::Role;

use super::Node;
use crate::io::mailbox::Mail;

/// Time between two looks at the members.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A cluster that this process may begin. Until a majority of its first nodes votes, what it acknowledges is on the
/// founder's disk only.
#[derive(Debug, Clone, Default)]
pub(crate) struct Founding {
    /// Voters that the new cluster needs.
    voters: usize,
    /// The same number from the beginning of the cluster until it has them, else 0.
    awaited: Arc<AtomicUsize>,
}

impl Founding {
    /// Returns the state for a cluster that needs so many voters.
    pub(crate) fn new(voters: usize) -> Founding {
        Founding {
            voters,
            awaited: Arc::default(),
        }
    }

    /// Notes that this node begins the cluster.
    pub(crate) fn begin(&self) {
        self.awaited.store(self.voters, Ordering::Relaxed);
    }

    /// Notes that the cluster has its voters, or did not begin.
    pub(crate) fn end(&self) {
        self.awaited.store(0, Ordering::Relaxed);
    }
}

impl Node {
    /// Waits until the node is a member of a cluster, has everything that was acknowledged before this call, and
    /// knows the leader: until a [`Reader`](crate::Reader) can answer. At the first start of a cluster that takes
    /// seconds, and all nodes that begin it; the node that begins it also waits until a majority of them votes.
    ///
    /// A spare gets no data, so it is never ready; with the default [`NodeBuilder::roles`](crate::NodeBuilder::roles),
    /// that is a seventh node.
    ///
    /// # Errors
    /// `NoLeader`: the time is over, and the message has the reason. `Closed`: the node has stopped.
    pub fn wait_ready(&self, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        if let Err(error) = self.readers().shared().confirm(Duration::ZERO, timeout) {
            return match error.kind() {
                // The leader runs C dqlite, and answers readers itself.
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
                    "the node is not ready after {timeout:?}: the new cluster waits for {missing} more of its first \
                     nodes to get a vote"
                );
                return Err(Error::new(ErrorKind::NoLeader, message));
            }
            thread::sleep(LOOK_AGAIN);
        }
    }

    /// Returns the error that has the node's own reason why it knows no leader, if there is one.
    fn not_ready(&self, timeout: Duration) -> Option<Error> {
        let why = self.status()?.waits_because?;
        let message = format!("the node is not ready after {timeout:?}: {why}");
        Some(Error::new(ErrorKind::NoLeader, message))
    }

    /// Returns the number of voters that the cluster needs before its founder is ready; 0 on other nodes.
    pub(crate) fn missing_voters(&self) -> Result<usize> {
        let founding = &self.0.founding;
        let awaited = founding.awaited.load(Ordering::Relaxed);
        if awaited == 0 {
            return Ok(0);
        }
        let answer = self.0.mailbox.ask(Mail::Membership).recv();
        let answer = answer.map_err(|_| self.readers().shared().stopped())?;
        let voters = answer.members.servers.iter();
        let voters = voters.filter(|server| server.role == Role::Voter).count();
        if voters >= awaited {
            founding.end();
        }
        Ok(awaited.saturating_sub(voters))
    }
}
