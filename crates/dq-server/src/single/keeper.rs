//! The threads that acquire, renew and release the lease of one call of [`Node::single`](crate::Node::single).

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use atomic_waker::AtomicWaker;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, select};
use dq_client::internals::gate::Gate;
use dq_client::internals::lease::{Candidate, POLL, Renewal};
use dq_client::internals::local::clock;
use dq_client::{Config, Error, ErrorKind, Result};
use dq_os::clock::now_ms;
use dq_os::lock;
use dq_wire::lease::{DATABASE, Fence};
use tokio::sync::{mpsc, oneshot};

use crate::io::sys::threads::named_thread;
use crate::reader::Readers;

/// How often a holder looks at its deadline. The timeouts of threads do not count a suspend.
const TICK: Duration = Duration::from_millis(100);

/// How long a request looks for the leader. A stop waits for the one in progress.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a standby waits for a response, which may be behind large commits.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a stop waits for the work to be dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(500);

/// All keepers of a node. They end before its pools do, which they need for the release.
#[derive(Debug)]
pub(crate) struct Keepers {
    /// A keeper has a pass while it may hold its lease.
    gate: Arc<Gate>,
    /// A channel whose sender is dropped when the gate closes.
    closed: (Mutex<Option<Sender<()>>>, Receiver<()>),
}

impl Keepers {
    pub(crate) fn new() -> Keepers {
        let (open, closed) = bounded(0);
        Keepers {
            gate: Arc::new(Gate::of_this_process()),
            closed: (Mutex::new(Some(open)), closed),
        }
    }

    /// Cancels all work, and makes its calls fail with this message. Returns a gate that drains once the leases are released.
    pub(crate) fn close(&self, message: &str) -> &Gate {
        self.gate.close(message);
        *lock(&self.closed.0) = None;
        &self.gate
    }
}

/// The task's end of a keeper. Dropping it ends the thread.
pub(super) struct Keeper {
    events: mpsc::UnboundedReceiver<Event>,
    /// Each message lets the thread acquire the lease once more.
    wanted: Sender<()>,
}

enum Event {
    /// The first attempt has not got the lease.
    Waiting,
    Acquired(Tenure),
    Failed(Error),
}

/// The time for which this instance holds the lease. Dropping it releases the lease.
pub(super) struct Tenure {
    pub(super) fence: Fence,
    deadline: Arc<Deadline>,
    /// Its threads wait for this to be dropped.
    _working: Sender<()>,
    /// Whether another instance may have taken over.
    deposed: oneshot::Receiver<bool>,
}

/// When the work has to end.
#[derive(Default)]
struct Deadline {
    /// In milliseconds. It stays 0 once it has passed.
    at: AtomicU64,
    waker: AtomicWaker,
    /// Held while the work is polled.
    polling: Mutex<()>,
}

impl Deadline {
    fn has_passed(&self) -> bool {
        let is_late = now_ms() >= self.at.load(Ordering::SeqCst);
        if is_late {
            self.end();
        }
        is_late
    }

    fn extend(&self, to: u64) {
        let later = |at| (at > 0).then_some(to.max(at));
        let _ = (self.at).try_update(Ordering::SeqCst, Ordering::SeqCst, later);
    }

    fn end(&self) {
        if self.at.swap(0, Ordering::SeqCst) > 0 {
            self.waker.wake();
        }
    }
}

impl Tenure {
    /// Polls the work, or returns `None` if it has to end.
    pub(super) fn poll<F: Future>(
        &self,
        work: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<Option<F::Output>> {
        let _polling = lock(&self.deadline.polling);
        self.deadline.waker.register(context.waker());
        if self.deadline.has_passed() {
            Poll::Ready(None)
        } else {
            work.poll(context).map(Some)
        }
    }

    /// Waits for one attempt to release the lease. Returns whether it may have passed on already.
    pub(super) async fn release(self) -> bool {
        let _held = clock::hold();
        drop(self._working);
        self.deposed.await.unwrap_or(false)
    }
}

impl Keeper {
    pub(super) fn start(
        readers: &Readers,
        address: &str,
        name: &str,
        duration: Duration,
    ) -> Result<Keeper> {
        drop(readers.shared().keepers.gate.enter()?);
        let ((sender, events), (wanted, wishes)) = (mpsc::unbounded_channel(), bounded(1));
        let thread = Thread {
            readers: readers.clone(),
            address: address.to_owned(),
            name: name.to_owned(),
            duration,
            events: sender,
            wishes,
        };
        spawn(move || {
            if let Err(error) = thread.run() {
                thread.report(Event::Failed(error));
            }
        })?;
        Ok(Keeper { events, wanted })
    }

    /// Waits until this instance holds the lease.
    pub(super) async fn acquired(&mut self) -> Result<Tenure> {
        // A test's paused clock waits for a free lease, but not for one that is taken.
        let mut held = clock::hold();
        loop {
            match self.events.recv().await {
                Some(Event::Waiting) => drop(held.take()),
                Some(Event::Acquired(tenure)) => return Ok(tenure),
                Some(Event::Failed(error)) => return Err(error),
                None => {
                    return Err(Error::new(
                        ErrorKind::Closed,
                        "the lease's thread has ended",
                    ));
                }
            }
        }
    }

    /// Competes for the lease again, after a tenure.
    pub(super) fn stand_by(&self) {
        // If the thread has ended, it has reported why.
        let _ = self.wanted.send(());
    }
}

struct Thread {
    readers: Readers,
    address: String,
    name: String,
    duration: Duration,
    events: mpsc::UnboundedSender<Event>,
    wishes: Receiver<()>,
}

impl Thread {
    fn run(&self) -> Result<()> {
        let keepers = &self.readers.shared().keepers;
        let (mut candidate, mut unreleased) = (self.candidate(), None);
        loop {
            let pass = keepers.gate.enter()?;
            // After an outage, this instance would otherwise have to wait for its own lease to expire.
            unreleased.take_if(|former: &mut Candidate| former.release().is_ok());
            if let Some(deadline) = candidate.try_acquire() {
                let is_released = self.hold(&candidate, deadline)?;
                drop(pass);
                let former = std::mem::replace(&mut candidate, self.candidate());
                unreleased = (!is_released).then_some(former);
                if self.wishes.recv().is_err() {
                    return Ok(());
                }
                continue;
            }
            drop(pass);
            self.report(Event::Waiting);
            select! {
                recv(self.wishes) -> _ => return Ok(()),
                recv(keepers.closed.1) -> _ => {}
                default(POLL) => {}
            }
        }
    }

    fn candidate(&self) -> Candidate {
        // The application's setup and rights are meant for its own databases.
        let config = self.readers.config().only_transport();
        let config = config
            .acquire_timeout(SEARCH_TIMEOUT)
            .request_timeout(Some(STANDBY_TIMEOUT));
        let connect = |config: Config| self.readers.pools().pool(config, DATABASE.as_bytes());
        Candidate::new(
            self.name.clone(),
            &self.address,
            self.duration,
            config,
            connect,
        )
    }

    /// Lets the work run, and releases the lease once it is gone. Returns whether the cluster has responded to that.
    fn hold(&self, holder: &Candidate, until: u64) -> Result<bool> {
        let ((working, finished), (verdict, deposed)) = (bounded(0), oneshot::channel());
        let deadline = Arc::new(Deadline::default());
        deadline.at.store(until, Ordering::SeqCst);
        let renewing = (holder.clone(), deadline.clone(), finished.clone());
        spawn(move || renew(renewing.0, &renewing.1, &renewing.2))?;
        let closed = &self.readers.shared().keepers.closed.1;
        self.report(Event::Acquired(Tenure {
            fence: holder.fence(),
            deadline: deadline.clone(),
            _working: working,
            deposed,
        }));
        loop {
            select! {
                recv(finished) -> _ => break,
                recv(closed) -> _ => break,
                default(TICK) => if deadline.has_passed() {
                    log::warn!("cancelled the work of the lease {:?}, which was not renewed in time", self.name);
                    break;
                }
            }
        }
        deadline.end();
        // The work is not polled again, so a task that nobody drives must not keep a stop from handing the lease over.
        select! {
            recv(finished) -> _ => {}
            recv(closed) -> _ => {
                let _ = finished.recv_timeout(DROP_TIMEOUT);
            }
        }
        // Work that blocks in the middle of a poll is still running.
        drop(lock(&deadline.polling));
        let released = holder.release();
        // A refusal, as for a full disk, shows that the cluster is reachable.
        let is_refused = (released.as_ref()).is_err_and(|it| it.kind() == ErrorKind::Sql);
        // The call may have been dropped.
        let _ = verdict.send(!is_refused && !matches!(released, Ok(true)));
        if let Err(error) = &released {
            log::info!("cannot release the lease {:?}: {error}", self.name);
        }
        Ok(released.is_ok())
    }

    fn report(&self, event: Event) {
        // The call may have been dropped, which the thread finds out through its other channels.
        let _ = self.events.send(event);
    }
}

/// Moves the deadline until it has passed, or the work has finished.
fn renew(mut holder: Candidate, deadline: &Deadline, finished: &Receiver<()>) {
    while finished.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) && !deadline.has_passed() {
        if now_ms() >= holder.renewal_due(deadline.at.load(Ordering::SeqCst)) {
            match holder.renew() {
                Renewal::Until(time) => deadline.extend(time),
                Renewal::Lost => deadline.end(),
                Renewal::Unknown => {}
            }
        }
    }
}

fn spawn(run: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = named_thread("dq-lease").spawn(run);
    spawned.map(drop).map_err(|error| {
        let message = format!("cannot start a thread for a lease: {error}");
        Error::new(ErrorKind::Io, message)
    })
}
