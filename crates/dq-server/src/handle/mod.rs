//! The public handle to a running node.

use std::mem::{forget, take};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use dq_client::Pool;
use dq_client::internals::pipe::Entrance;
use dq_os::lock;
use tempfile::TempDir;

use crate::io::event_loop::Exit;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::listener::{BindAddr, Listener};
use crate::io::net::socket::Pipes;
use crate::metrics::Metrics;
use crate::metrics::meter::Meter;
use crate::node::{Input, Status};
use crate::reader::{Reader, Readers};
pub use builder::NodeBuilder;
use builder::millis;
pub use error::{Fault, StartCause, StartError, StopError};
use ready::Bootstrap;
pub use start::FILES_RESERVED;
pub(crate) use start::open_file_limit;
pub use temporary_cluster::TemporaryCluster;

mod builder;
mod databases;
mod error;
mod heal;
pub(crate) mod load;
pub mod page_memory;
mod partition;
mod protection;
pub(crate) mod ready;
mod sqlite_versions;
mod start;
mod temporary;
mod temporary_cluster;

/// A node with this id, like one with id 1, bootstraps a new cluster if its directory is empty.
pub const BOOTSTRAP_ID: u64 = 0x2dc1_7185_8c31_55be;

/// How long a stop waits for the calls of the node's own pools.
const OWN_CALLS: Duration = Duration::from_secs(5);

/// How long a stop waits for another node to take over the vote and the leadership.
const HAND_OVER: Duration = Duration::from_secs(5);

/// A running node. Clones are handles to the same node, which stops when the last one is dropped. Its pools and
/// readers do not keep it running. Prefer [`Node::stop`], which first finishes their calls and transfers leadership.
///
/// The child of a `fork` has none of the node's threads. Calls that need them fail there with `Closed`, and dropping the
/// node leaves it running in the parent.
///
/// ```no_run
/// use std::time::Duration;
///
/// use dq_server::Node;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // DQ_SECRET_FILE names the cluster's secret.
/// let node = Node::builder("/var/lib/notes").address("10.0.0.2:9000").start()?;
/// node.wait_ready(Duration::from_secs(60))?;
/// println!("listening on {}", node.local_addr());
/// node.stop()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Node(Arc<Running>);

/// The state shared by a node's handles. Dropping it stops the node.
#[derive(Debug)]
struct Running {
    id: u64,
    address: String,
    local_addr: BindAddr,
    mailbox: Mailbox,
    meter: Meter,
    pipes: Arc<Pipes>,
    readers: Readers,
    founding: Bootstrap,
    exit: Arc<Exit>,
    /// Dropping this sender stops cluster discovery.
    search: Mutex<Option<Sender<()>>>,
    /// The directory of a [temporary](Node::temporary) node, until it stops.
    temporary_dir: Mutex<Option<TempDir>>,
    is_temporary: bool,
}

impl Node {
    /// Returns a builder for a node that keeps its data in `dir`. The directory is created if necessary, but its parent
    /// must exist.
    pub fn builder(dir: impl Into<PathBuf>) -> NodeBuilder {
        NodeBuilder::new(dir.into())
    }

    /// Returns the node's id.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the address that the node advertises.
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// Returns the bound address, with port 0 resolved.
    pub fn local_addr(&self) -> &BindAddr {
        &self.0.local_addr
    }

    /// Returns the node's status, or `None` if it has stopped.
    pub fn status(&self) -> Option<Status> {
        let response = self.0.mailbox.ask(Mail::Status);
        response.recv_timeout(Duration::from_secs(10)).ok()
    }

    /// Returns the node's metrics, which display in the Prometheus text format, or `None` if it has stopped. Costs the node about as much as a small request.
    pub fn metrics(&self) -> Option<Metrics> {
        self.0.meter.read()
    }

    /// Returns a handle that reads the node's state from any thread without keeping the node running.
    #[doc(hidden)]
    pub fn meter(&self) -> &Meter {
        &self.0.meter
    }

    /// Returns an in-process [`Reader`] for a database. This works on any node, and the database need not exist yet.
    /// Create a reader once and reuse it.
    ///
    /// # Errors
    /// The name is not a valid database name, or the node has stopped.
    pub fn reader(&self, database: &str) -> dq_client::Result<Reader> {
        self.0.readers.open(database)
    }

    /// Returns a pool of connections to the cluster's leader for a database, which is created on first use. The pool
    /// connects lazily, so this works before there is a leader. Create a pool once and reuse it.
    pub fn pool(&self, database: &str) -> Pool {
        if !dq_wire::catalog::is_internal(database.as_bytes()) {
            return self.0.readers.pool(database);
        }
        // The application's setup is not meant for dq's own databases, and may forbid writes.
        let config = self.readers().config().setup("");
        self.readers().pools().pool(config, database.as_bytes())
    }

    /// Returns the in-memory connector for other clients in this process.
    #[doc(hidden)]
    pub fn entrance(&self) -> Arc<dyn Entrance> {
        self.0.pipes.clone()
    }

    /// Returns the factory behind [`Node::reader`], for use on other threads.
    #[doc(hidden)]
    pub fn readers(&self) -> &Readers {
        &self.0.readers
    }

    /// Changes the failure domain that the node reports.
    #[doc(hidden)]
    pub fn set_failure_domain(&self, code: u64) {
        self.0.mailbox.send(Mail::FailureDomain(code));
    }

    /// Changes how long writers wait for another connection's open transaction.
    #[doc(hidden)]
    pub fn set_busy_timeout(&self, timeout: Duration) {
        self.0.mailbox.send(Mail::BusyTimeout(millis(timeout)));
    }

    /// Returns whether the node has stopped.
    pub fn is_finished(&self) -> bool {
        self.0.exit.is_set() || self.0.check_process().is_err()
    }

    /// Waits until the node has ended, because it was stopped or because it failed. A failed node does not recover, so
    /// exit and let your supervisor restart the process.
    ///
    /// Requires the `tokio` feature.
    ///
    /// The future is cancel-safe, and does not keep the node running.
    ///
    /// # Errors
    /// The node has failed, for example because its disk did, or the log could not be closed.
    #[cfg(feature = "tokio")]
    pub fn stopped(&self) -> impl Future<Output = Result<(), StopError>> + Send + use<> {
        let (exit, process) = (self.0.exit.clone(), self.0.check_process());
        async move {
            process.map_err(StopError::new)?;
            exit.outcome().await.map_err(StopError::new)
        }
    }

    /// Transfers leadership to another voter if this node leads, so that stopping it disrupts clients for only
    /// milliseconds. Writes in flight are committed and acknowledged first, and new ones are rejected with code 10250
    /// (not executed). Returns whether this node no longer leads, which is false if no other voter could take over.
    pub fn hand_over(&self, timeout: Duration) -> bool {
        let response = self.0.mailbox.ask(Mail::Transfer);
        response.recv_timeout(timeout).unwrap_or(false)
    }

    /// Stops the node gracefully, for all clones of this handle. If it leads, it first transfers leadership to another
    /// voter, so clients are disrupted for only milliseconds. With automatic [roles](NodeBuilder::roles), a voter also
    /// hands its vote to a standby that has caught up, and becomes a standby itself.
    ///
    /// The application's own calls finish first, on a follower too. The node's pools refuse new calls with `Closed`, and
    /// it waits up to 5 s for those in progress and for connections that are checked out. Before that, it cancels the work of
    /// `Node::single`, and hands its leases over.
    ///
    /// Then other clients' requests are rejected with code 10250 (not executed), their writes in flight are committed and
    /// acknowledged, and connections and the log are closed. An idle node stops in milliseconds. It waits at most 5 s for
    /// another voter to take over and 3 s for an unresponsive quorum, after which clients get 10506 (outcome unknown).
    ///
    /// A call to an SQL function cannot be interrupted. After one second the node stops without waiting for its thread,
    /// which exits by itself and has no further effect.
    ///
    /// # Errors
    /// The node had already failed, or the log could not be closed.
    pub fn stop(self) -> Result<(), StopError> {
        self.0.check_process().map_err(StopError::new)?;
        self.0.finish_own_calls();
        let departed = self.0.mailbox.ask(Mail::Depart);
        if departed.recv_timeout(HAND_OVER).unwrap_or(false) {
            log::debug!("node {}: not the leader any more, stopping", self.0.id);
        }
        self.0.end().map(drop)
    }

    /// Like [`Node::stop`], but does not transfer leadership first, and returns the node's abstract unix socket.
    /// Connections keep queueing on the socket until it is dropped. Returns `None` for a node on TCP.
    ///
    /// # Errors
    /// As [`Node::stop`]. The socket is closed.
    #[doc(hidden)]
    pub fn stop_and_keep_socket(self) -> Result<Option<UnixListener>, StopError> {
        self.0.check_process().map_err(StopError::new)?;
        self.0.finish_own_calls();
        Ok(match self.0.end()? {
            Some(Listener::Unix(listener, _)) => Some(listener.into()),
            Some(Listener::Tcp(_, _)) | None => None,
        })
    }
}

impl Running {
    /// Fails in a forked child.
    fn check_process(&self) -> dq_client::Result<()> {
        self.readers.shared().gate.check_process()
    }

    /// Closes the node's pools, and waits for their calls. The event loop cannot do that, because a follower's pools
    /// talk to the leader directly.
    fn finish_own_calls(&self) {
        if self.exit.is_set() {
            return;
        }
        let (shared, why, began) = (
            self.readers.shared(),
            "the node is stopping",
            Instant::now(),
        );
        #[cfg(feature = "tokio")]
        shared.keepers.close(why).drain(OWN_CALLS / 2);
        shared.gate.close(why);
        if !shared.gate.drain(OWN_CALLS.saturating_sub(began.elapsed())) {
            log::warn!(
                "node {}: its pools are still in use after {OWN_CALLS:?}, stopping anyway",
                self.id
            );
        }
    }

    /// Stops the node if it is running, and returns its listening socket.
    fn end(&self) -> Result<Option<Listener>, StopError> {
        *lock(&self.search) = None;
        self.mailbox.report(Input::Stop);
        let exited = self.exit.take();
        *lock(&self.temporary_dir) = None;
        exited.map_err(StopError::new)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.check_process().is_err() {
            // The directory is the parent's, and the rest may need locks that its threads held during the fork.
            let (dir, search) = (take(&mut self.temporary_dir), take(&mut self.search));
            forget((dir, search, self.readers.clone(), self.mailbox.clone()));
        } else if let Err(error) = self.end() {
            log::error!("node {} stopped with an error: {error}", self.id);
        }
    }
}
