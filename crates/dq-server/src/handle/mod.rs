//! The handle of a running node, and its builder.

use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dq_client::Pool;
use dq_client::pipe::Entrance;

use crate::io::event_loop::Ended;
use crate::io::listener::{BindAddr, Listener};
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::meter::Meter;
use crate::io::pipes::Pipes;
use crate::io::threads::lock;
use crate::metrics::Metrics;
use crate::node::{Input, Status};
use crate::reader::{Reader, Readers};
pub use builder::NodeBuilder;
use builder::millis;
pub use error::{StartError, StopError};
use ready::Founding;
pub use start::FILES_RESERVED;

mod builder;
mod error;
pub(crate) mod load;
pub mod page_memory;
pub(crate) mod ready;
mod start;

/// The id, beside 1, whose node starts a new cluster if its directory is empty.
pub const BOOTSTRAP_ID: u64 = 0x2dc1_7185_8c31_55be;

/// Longest wait for another node to take over, before a stop.
const HAND_OVER: Duration = Duration::from_secs(5);

/// A running node. Clones are handles of the same node, which stops when the last of them is dropped.
///
/// ```no_run
/// use std::time::Duration;
///
/// use dq_server::Node;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::builder("/var/lib/notes").address("10.0.0.2:9000").start()?;
/// node.wait_ready(Duration::from_secs(60))?;
/// println!("listening on {}", node.local_addr());
/// node.stop()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Node(Arc<Running>);

/// A running node, which ends when this is dropped.
#[derive(Debug)]
struct Running {
    id: u64,
    address: String,
    local_addr: BindAddr,
    mailbox: Mailbox,
    meter: Meter,
    pipes: Arc<Pipes>,
    readers: Readers,
    founding: Founding,
    /// Receives the event loop's result, with its listening socket; `None` once that was received.
    result: Mutex<Option<Receiver<Ended>>>,
    /// Dropping the sender ends the search for a cluster.
    search: Mutex<Option<Sender<()>>>,
}

impl Node {
    /// Returns a builder for a node whose state is in this directory, which is created if only its parent exists.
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

    /// Returns the address that is bound, with port 0 resolved.
    pub fn local_addr(&self) -> &BindAddr {
        &self.0.local_addr
    }

    /// Returns the node's status, or `None` if it has stopped.
    pub fn status(&self) -> Option<Status> {
        let answer = self.0.mailbox.ask(Mail::Status);
        answer.recv_timeout(Duration::from_secs(10)).ok()
    }

    /// Returns the node's metrics, or `None` if it has stopped. Costs the node about as much as a small request.
    pub fn metrics(&self) -> Option<Metrics> {
        self.0.meter.read()
    }

    /// Returns a value that reads the node's state from any thread, and does not keep the node running.
    pub fn meter(&self) -> &Meter {
        &self.0.meter
    }

    /// Returns a reader of a database in this process; see [`Reader`]. Each node of a cluster has readers, and the
    /// database need not exist yet. Create a reader once and keep it.
    ///
    /// # Errors
    /// The name is not valid for a database, or the node has stopped.
    pub fn reader(&self, database: &str) -> dq_client::Result<Reader> {
        self.0.readers.open(database)
    }

    /// Returns a pool of connections to the leader of this node's cluster, for a database, which is created by its
    /// first use. The pool connects when it is used, so this works before there is a leader. Create a pool once and
    /// keep it.
    pub fn pool(&self, database: &str) -> Pool {
        self.0.readers.pool(database)
    }

    /// Returns the way into this node for other clients of its process.
    #[doc(hidden)]
    pub fn entrance(&self) -> Arc<dyn Entrance> {
        self.0.pipes.clone()
    }

    /// Returns the source of [`Node::reader`], for other threads.
    #[doc(hidden)]
    pub fn readers(&self) -> &Readers {
        &self.0.readers
    }

    /// Changes the failure domain that the node reports.
    pub fn set_failure_domain(&self, code: u64) {
        self.0.mailbox.send(Mail::FailureDomain(code));
    }

    /// Changes how long writers wait for another connection's open transaction.
    pub fn set_busy_timeout(&self, timeout: Duration) {
        self.0.mailbox.send(Mail::BusyTimeout(millis(timeout)));
    }

    /// Returns whether the node has stopped.
    pub fn is_finished(&self) -> bool {
        // The lock is held while the node is being stopped.
        let result = self.0.result.try_lock();
        result.is_ok_and(|result| result.as_ref().is_none_or(|result| !result.is_empty()))
    }

    /// Transfers leadership to another voter if this node leads, so that stopping it interrupts clients for
    /// milliseconds only. Writes at work are committed and answered first, new ones refused with code 10250 (not
    /// done). Returns whether this node no longer leads; false if no other voter could take over.
    pub fn hand_over(&self, timeout: Duration) -> bool {
        let answer = self.0.mailbox.ask(Mail::Transfer);
        answer.recv_timeout(timeout).unwrap_or(false)
    }

    /// Transfers leadership to another voter, if this node leads and there is one, and stops the node, for all clones of
    /// this handle. Clients are interrupted for milliseconds only.
    ///
    /// New requests are refused with code 10250 (not done), writes at work are committed and answered, then
    /// connections and the log are closed. Without work this takes milliseconds. The longest wait is 5 s for another
    /// voter, and 3 s for a majority that does not answer; clients then get 10506 (perhaps done).
    ///
    /// A call of an SQL function cannot be interrupted. After a second the node stops without waiting for the thread
    /// that runs it, which ends by itself and has no effect any more.
    ///
    /// # Errors
    /// The node had failed before, or the log could not be closed.
    pub fn stop(self) -> Result<(), StopError> {
        if self.hand_over(HAND_OVER) {
            log::debug!("node {}: leadership is elsewhere", self.0.id);
        }
        self.stop_and_keep_socket().map(drop)
    }

    /// Stops the node as [`Node::stop`] does, but keeps its leadership until then, and returns its abstract unix
    /// socket: connections still queue there until it is dropped. `None` for a node on TCP.
    ///
    /// # Errors
    /// As [`Node::stop`]; the socket is closed.
    pub fn stop_and_keep_socket(self) -> Result<Option<UnixListener>, StopError> {
        Ok(match self.0.end()? {
            Some(Listener::Unix(listener, _)) => Some(listener.into()),
            Some(Listener::Tcp(_)) | None => None,
        })
    }
}

impl Running {
    /// Stops the node if it runs, and returns its listening socket.
    fn end(&self) -> Result<Option<Listener>, StopError> {
        // Another thread that stops the node waits here until it has stopped.
        let mut result = lock(&self.result);
        let Some(receiver) = result.take() else {
            return Ok(None);
        };
        *lock(&self.search) = None;
        self.mailbox.report(Input::Stop);
        let ended = receiver.recv();
        ended
            .unwrap_or_else(|_| Err("the event loop is gone".to_owned()))
            .map_err(StopError)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            log::error!("node {} has ended with an error: {error}", self.id);
        }
    }
}
