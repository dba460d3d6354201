//! Messages from other threads to the event loop: a queue and a waker.

use std::sync::Arc;

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use dq_client::pipe::NodeEnd;
use dq_raft::SnapshotMeta;
use dq_raft::log::identity::ClusterId;
use dq_wire::HostReport;
use mio::Waker;

use super::dial::Link;
use super::handshakes::Secured;
use super::reads::Reply;
use super::watches::{Bell, WatchId, Watched};
use crate::exec::Finished;
use crate::metrics::Metrics;
use crate::node::reads::ReadId;
use crate::node::replay::Databases;
use crate::node::session::ConnId;
use crate::node::{Input, Membership, Status};
use crate::reader::shared::{Database, Seat};

/// A report or a request. The queue is bounded by the loop's own requests: one report for each job, disk batch or
/// snapshot.
#[derive(Debug)]
pub enum Mail {
    /// An input that concerns the node alone.
    Input(Input<'static>),
    /// Disk work up to this id is durable, after this many microseconds.
    Durable(u64, u64),
    /// The disk failed; the node stops.
    DiskFailed(String),
    /// A worker has run a job.
    Finished(ConnId, Box<Finished>),
    /// The statement of this session was started on a worker as a short one, and is slow. It is paused until the reply says
    /// whether it may continue.
    Slow(u64, Sender<bool>),
    /// An attempt to dial this peer has ended; the second number counts all attempts.
    Dialled(u64, u64, std::io::Result<Link>),
    /// The TLS handshake of a connection is over; `None` if it failed.
    Secured(Option<Box<Secured>>),
    /// The program has connected in memory; the pipe reports to this mailbox.
    Piped(NodeEnd, Mailbox),
    /// A pipe has new requests or room for answers, or it is closed.
    PipeReady(ConnId),
    /// The snapshot is stored and read, or cannot be used.
    SnapshotReceived(ConnId, Box<Result<(SnapshotMeta, Databases), String>>),
    /// The program opens a reader of this database.
    Reader(Bytes, Sender<Arc<Database>>),
    /// Wake this when the database changes.
    Changes(Bytes, Arc<AtomicWaker>),
    /// The program has run a query that it watches.
    Watch(Box<Watched>),
    /// A watch waits until it is confirmed that the data here are the newest.
    Confirm(WatchId, Bell),
    /// A watch of this database has ended.
    WatchEnded(Bytes, WatchId),
    /// A reader has opened a connection.
    Seat(Arc<Seat>),
    /// A read waits until the versions applied here are new enough.
    Read(ReadId, Reply),
    /// The read no longer waits; or a read of an old version has ended.
    ReadEnded(ReadId),
    /// A report about the machine and the process.
    Host(HostReport),
    /// Transfer leadership; the reply says whether that worked.
    Transfer(Sender<bool>),
    /// Reply with the node's status.
    Status(Sender<Status>),
    /// Reply with the node's metrics.
    Metrics(Sender<Box<Metrics>>),
    /// Reply with the committed databases.
    Databases(Sender<Databases>),
    /// Reply with the identity of this node's cluster, if it has one.
    ClusterId(Sender<Option<ClusterId>>),
    /// Set the failure domain that DESCRIBE reports.
    FailureDomain(u64),
    /// Set how long writers wait for another connection's transaction, ms.
    BusyTimeout(u64),
    /// Begin a cluster, as there is none to join; the reply is the reason if that is refused.
    Begin(Sender<Result<(), String>>),
    /// Set the identity of this node's cluster.
    Cluster(ClusterId),
    /// Reply with the members and the cluster that this node knows now.
    Membership(Sender<Membership>),
    /// The node must not go on, for this reason.
    Refused(String),
}

/// The sending side; cheap to clone.
#[derive(Debug, Clone)]
pub struct Mailbox {
    sender: Sender<Mail>,
    waker: Arc<Waker>,
}

impl Mailbox {
    /// Returns a mailbox that wakes with `waker`, and its receiving side.
    pub fn new(waker: Waker) -> (Mailbox, Receiver<Mail>) {
        let (sender, receiver) = unbounded();
        let waker = Arc::new(waker);
        (Mailbox { sender, waker }, receiver)
    }

    /// Returns a mailbox that wakes no event loop, and its receiving side.
    #[cfg(test)]
    pub(crate) fn detached() -> (Mailbox, Receiver<Mail>) {
        let poll = mio::Poll::new().expect("a poll");
        Mailbox::new(Waker::new(poll.registry(), mio::Token(0)).expect("a waker"))
    }

    /// Sends mail. After the loop has ended there is no receiver, which is no error.
    pub fn send(&self, mail: Mail) {
        self.deliver(mail);
    }

    /// Sends an input for the node.
    pub(crate) fn report(&self, input: Input<'static>) {
        self.send(Mail::Input(input));
    }

    /// Sends a request, and returns the place where its reply arrives.
    pub(crate) fn ask<T>(&self, request: impl FnOnce(Sender<T>) -> Mail) -> Receiver<T> {
        let (reply, answer) = bounded(1);
        self.send(request(reply));
        answer
    }

    /// Sends mail, and returns whether the loop is still there.
    pub(crate) fn deliver(&self, mail: Mail) -> bool {
        let is_there = self.sender.send(mail).is_ok();
        if is_there && let Err(error) = self.waker.wake() {
            log::error!("cannot wake the event loop: {error}");
        }
        is_there
    }
}
