//! Messages from other threads to the event loop: a queue and a waker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use dq_client::internals::pipe::NodeEnd;
use dq_os::fork::Owner;
use dq_os::lock;
use dq_raft::DiskError;
use dq_raft::log::identity::ClusterId;
use dq_wire::HostReport;
use mio::Waker;

use super::event_loop::observer::Observer;
use super::net::dial::Link;
use super::net::tls::Admitted;
use crate::exec::Finished;
use crate::metrics::{Metrics, SlowStatement};
use crate::node::databases::apply::Databases;
use crate::node::for_backups::{LastState, TermStart};
use crate::node::sessions::connection::ConnId;
use crate::node::{BootstrapError, Input, Membership, ReceivedSnapshot, Status};

/// A report or request for the event loop. The loop's own requests bound the queue, with one report per job, disk batch
/// or snapshot.
#[derive(Debug)]
pub enum Mail {
    /// An input that is passed straight to the node.
    Input(Input<'static>),
    /// Disk work up to this id is durable. The second field is how long it took, in microseconds.
    Durable(u64, u64),
    /// The disk failed; the node stops.
    DiskFailed(DiskError),
    /// A worker has finished a job.
    Finished(ConnId, Box<Finished>),
    /// This session's statement started on a worker as a short read but turned out to be slow. It is paused until the
    /// reply says whether it may continue.
    Slow(u64, Sender<bool>),
    /// A read of the host application belongs in the slow statement log.
    SlowRead(SlowStatement),
    /// A dial has finished. Holds the peer's id, the attempt number and the result.
    Dialled(u64, u64, std::io::Result<Link>),
    /// The dial with this number has finished, which was for a request for the read index.
    LeaderDialled(u64, std::io::Result<Link>),
    /// A connection's TLS handshake has finished, or `None` if it failed.
    Admitted(Option<Box<Admitted>>),
    /// A TLS handshake has failed because of the certificate that was presented.
    CertificateRefused,
    /// The CAs and revocations have been reloaded.
    Trust(Arc<dq_tls::Trust>),
    /// The host application has connected through an in-memory pipe, which reports to this mailbox.
    Piped(NodeEnd, Mailbox),
    /// A pipe is readable, writable or closed.
    PipeReady(ConnId),
    /// An incoming snapshot has been stored and loaded, or is unusable.
    SnapshotReceived(ConnId, Box<ReceivedSnapshot>),
    /// A new host report.
    Host(Box<HostReport>),
    /// Transfer leadership; the reply says whether that worked.
    Transfer(Sender<bool>),
    /// The same, and hand over the vote too.
    Depart(Sender<bool>),
    /// Reply with the node's status.
    Status(Sender<Status>),
    /// Reply with the node's metrics.
    Metrics(Sender<Box<Metrics>>),
    /// Reply with the status and the committed databases.
    Databases(Sender<(Status, Databases)>),
    /// Reply with the beginning of the term, if this node leads.
    TermStart(Sender<Option<TermStart>>),
    /// Reply with the node's state once it has stopped.
    LastState(Sender<LastState>),
    /// Reply with the identity of this node's cluster, if it has one.
    ClusterId(Sender<Option<ClusterId>>),
    /// Replace or remove the observer of the Raft state.
    Observe(Option<Box<Observer>>),
    /// Set the failure domain that DESCRIBE reports.
    FailureDomain(u64),
    /// Set how long writers wait for another connection's transaction, in milliseconds.
    BusyTimeout(u64),
    /// Bootstrap a cluster, since there is none to join. If that is refused, the reply gives the reason.
    Begin(Sender<Result<(), BootstrapError>>),
    /// Set the identity of this node's cluster.
    Cluster(ClusterId),
    /// Reply with this node's current view of its cluster.
    Membership(Sender<Membership>),
    /// The node must stop, for this reason.
    Refused(String),
    /// Reply whether the failure detector has yet to start watching a leader.
    AwaitsHeartbeat(Sender<bool>),
    /// The node must stop as if it had crashed, for a test.
    Kill,
}

/// Wakes the event loop only while it waits, which saves a system call for each mail to a busy loop.
///
/// Every access to the flag is a swap. So either a sender sees that the loop waits, or the loop sees the sender's mail.
#[derive(Debug)]
struct LoopWaker {
    /// `None` once the loop has ended.
    waker: Mutex<Option<Waker>>,
    is_waiting: AtomicBool,
    /// The process in which the loop runs.
    process: Owner,
}

impl LoopWaker {
    fn wake(&self) -> std::io::Result<()> {
        if self.is_waiting.swap(false, Ordering::SeqCst)
            && let Some(waker) = &*lock(&self.waker)
        {
            waker.wake()?;
        }
        Ok(())
    }
}

/// The event loop's end of its waker. Dropping it closes the descriptor, because a mailbox can outlive its node by far,
/// as in a VFS, which stays registered.
#[derive(Debug)]
pub(crate) struct LoopEnd(Arc<LoopWaker>);

impl LoopEnd {
    /// Runs the loop's `wait`, which must check for mail before it blocks.
    pub(crate) fn while_waiting<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.0.is_waiting.swap(true, Ordering::SeqCst);
        let result = wait();
        self.0.is_waiting.swap(false, Ordering::SeqCst);
        result
    }
}

impl Drop for LoopEnd {
    fn drop(&mut self) {
        *lock(&self.0.waker) = None;
    }
}

/// The sending side; cheap to clone.
#[derive(Debug)]
pub struct Mailbox<M = Mail> {
    sender: Sender<M>,
    waker: Arc<LoopWaker>,
}

impl Clone for Mailbox {
    fn clone(&self) -> Mailbox {
        let (sender, waker) = (self.sender.clone(), self.waker.clone());
        Mailbox { sender, waker }
    }
}

impl Mailbox {
    /// Returns a mailbox that wakes with `waker`, and its receiving side.
    pub fn new(waker: Waker) -> (Mailbox, Receiver<Mail>) {
        let (sender, receiver) = unbounded();
        let waker = Arc::new(LoopWaker {
            waker: Mutex::new(Some(waker)),
            is_waiting: AtomicBool::new(false),
            process: Owner::this_process(),
        });
        (Mailbox { sender, waker }, receiver)
    }

    /// Returns the loop's end of the waker. Call it only once.
    pub(crate) fn waker(&self) -> LoopEnd {
        LoopEnd(self.waker.clone())
    }

    /// Returns a mailbox that wakes no event loop, and its receiving side.
    #[cfg(test)]
    pub(crate) fn detached() -> (Mailbox, Receiver<Mail>) {
        let poll = mio::Poll::new().expect("a poll");
        Mailbox::new(Waker::new(poll.registry(), mio::Token(0)).expect("a waker"))
    }

    /// Returns a mailbox for another kind of mail that wakes the same loop, and its receiving side.
    pub(crate) fn sibling<M>(&self) -> (Mailbox<M>, Receiver<M>) {
        let (sender, receiver) = unbounded();
        let waker = self.waker.clone();
        (Mailbox { sender, waker }, receiver)
    }

    /// Sends an input for the node.
    pub(crate) fn report(&self, input: Input<'static>) {
        self.send(Mail::Input(input));
    }
}

impl<M> Mailbox<M> {
    /// Sends mail. It is silently dropped if the loop has exited.
    pub fn send(&self, mail: M) {
        self.deliver(mail);
    }

    /// Sends a request, and returns the channel for its reply.
    pub(crate) fn ask<T>(&self, request: impl FnOnce(Sender<T>) -> M) -> Receiver<T> {
        let (reply, response) = bounded(1);
        self.send(request(reply));
        response
    }

    /// Sends mail, and returns whether the loop is still running. In a forked child, it is not.
    pub(crate) fn deliver(&self, mail: M) -> bool {
        let is_there = self.waker.process.forked_from().is_none() && self.sender.send(mail).is_ok();
        if is_there && let Err(error) = self.waker.wake() {
            log::error!("cannot wake the event loop: {error}");
        }
        is_there
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mio::{Events, Poll, Token};

    use super::*;

    #[test]
    fn only_the_first_mail_of_a_wait_wakes_the_loop() {
        let mut poll = Poll::new().unwrap();
        let (mailbox, mail) = Mailbox::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let mut events = Events::with_capacity(1);
        let mut wakes = || {
            mailbox.send(Mail::CertificateRefused);
            poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
            !events.is_empty()
        };
        let waker = mailbox.waker();
        for _ in 0..2 {
            assert!(!wakes());
            let woken = waker.while_waiting(|| [wakes(), wakes()]);
            assert_eq!(woken, [true, false]);
        }
        assert_eq!(mail.len(), 6);
    }
}
