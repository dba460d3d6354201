//! The event loop's side of in-process reads: publishes new versions, delivers read confirmations and finds reads that
//! pin old versions.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_client::{Member, Role};
use dq_os::push_live;
use dq_raft::Driver;
use dq_raft::log::identity::ClusterId;
use dq_vfs::Version;

use super::invalidation::{Bell, Confirmation, WatchId, Watched, Watches};
use super::pools::ClusterView;
use super::shared::{Database, LeaseCounts, PinState, ReaderPin, Shared, WatchCounts};
use crate::freshness::Standing;
use crate::in_flight::{InFlight, Tracker};
use crate::io::sys::clock::now_micros;
use crate::node::Replica;
use crate::node::request::read_confirmation::{NoReadIndex, ReadId};

/// The sending half of a one-shot channel for a read confirmation.
#[derive(Debug)]
pub(crate) struct ConfirmationSender {
    // Declared first so that it is dropped before the waker fires. The task then sees either the result or a closed
    // channel.
    response: Sender<Result<(), NoReadIndex>>,
    _waker: WakeOnDrop,
}

#[derive(Debug)]
pub(super) struct WakeOnDrop(pub(super) Arc<AtomicWaker>);

/// The receiving half for a [`ConfirmationSender`]. It can be awaited on a thread or in a task.
#[derive(Debug)]
pub(crate) struct ConfirmationReceiver {
    response: Receiver<Result<(), NoReadIndex>>,
    #[cfg_attr(
        not(feature = "tokio"),
        expect(dead_code, reason = "only tasks use it")
    )]
    waker: Arc<AtomicWaker>,
}

impl ConfirmationSender {
    /// Returns both halves of a new channel.
    pub(crate) fn new() -> (ConfirmationSender, ConfirmationReceiver) {
        ConfirmationSender::waking(Arc::default())
    }

    /// The same, for a receiver that waits with this waker.
    pub(super) fn waking(waker: Arc<AtomicWaker>) -> (ConfirmationSender, ConfirmationReceiver) {
        let (sender, response) = bounded(1);
        let reply = ConfirmationSender {
            response: sender,
            _waker: WakeOnDrop(waker.clone()),
        };
        (reply, ConfirmationReceiver { response, waker })
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake();
    }
}

impl ConfirmationReceiver {
    /// Blocks until the result arrives. `Disconnected` means that the node has stopped.
    pub(crate) fn wait(
        &self,
        timeout: Duration,
    ) -> Result<Result<(), NoReadIndex>, RecvTimeoutError> {
        self.response.recv_timeout(timeout)
    }

    /// Waits asynchronously, without a timeout.
    #[cfg(feature = "tokio")]
    pub(crate) async fn ready(&mut self) -> Result<Result<(), NoReadIndex>, RecvTimeoutError> {
        use crossbeam_channel::TryRecvError;
        use std::task::Poll;

        std::future::poll_fn(|context| {
            // Register before checking, so that no wakeup is lost.
            self.waker.register(context.waker());
            match self.response.try_recv() {
                Ok(response) => Poll::Ready(Ok(response)),
                Err(TryRecvError::Empty) => Poll::Pending,
                Err(TryRecvError::Disconnected) => Poll::Ready(Err(RecvTimeoutError::Disconnected)),
            }
        })
        .await
    }
}

/// The event loop's view of readers.
#[derive(Debug)]
pub(crate) struct ReaderRegistry {
    shared: Arc<Shared>,
    /// The databases that have been opened for reading.
    databases: HashMap<Bytes, Opened>,
    /// Stays set when they are forgotten, because the published standing must still be kept up to date.
    has_opened: bool,
    /// The standing as it was last published.
    standing: Standing,
    tracker: Tracker,
    /// The last leader that the node has known, and its term.
    followed: Option<(u64, Member)>,
    /// The index of the committed configuration and the identity, as they were last published.
    published: Option<(u64, Option<ClusterId>)>,
    /// The watched queries, by database.
    watches: HashMap<Bytes, Watches>,
    confirmation: Confirmation,
    /// Reads waiting for the node to confirm them.
    waiting: HashMap<ReadId, ConfirmationSender>,
    /// Reads that pin old versions and count towards the node's old-page limit.
    old: HashMap<ReadId, Arc<ReaderPin>>,
    /// The databases that have to be scanned again, because a connection was busy during the last scan.
    to_rescan: HashSet<Bytes>,
}

/// A database that has been opened for reading.
#[derive(Debug)]
struct Opened {
    database: Arc<Database>,
    /// Its connections.
    pins: Vec<Arc<ReaderPin>>,
    /// Wakers for its changes.
    watching: Vec<Arc<AtomicWaker>>,
}

/// A read that pins an old version of its database.
pub(crate) type OldRead = (ReadId, Bytes, Version);

impl ReaderRegistry {
    /// Returns a registry without readers.
    pub(crate) fn new(shared: Arc<Shared>) -> ReaderRegistry {
        ReaderRegistry {
            shared,
            databases: HashMap::new(),
            has_opened: false,
            standing: Standing::UNKNOWN,
            tracker: Tracker::default(),
            followed: None,
            published: None,
            watches: HashMap::new(),
            confirmation: Confirmation::default(),
            waiting: HashMap::new(),
            old: HashMap::new(),
            to_rescan: HashSet::new(),
        }
    }

    /// Returns whether the host application has ever opened a reader.
    pub(crate) fn are_possible(&self) -> bool {
        self.has_opened
    }

    /// Publishes the standing from now on, even if no reader is opened.
    pub(crate) fn activate(&mut self) {
        self.has_opened = true;
    }

    /// Returns the shared state for readers of a database. `newest` supplies its version the first time it is opened.
    pub(crate) fn open(&mut self, name: Bytes, newest: impl FnOnce() -> Version) -> Arc<Database> {
        self.has_opened = true;
        if self.databases.len() == self.databases.capacity() && !self.databases.contains_key(&name)
        {
            self.sweep();
            self.databases.reserve(self.databases.len());
        }
        let opened = self
            .databases
            .entry(name)
            .or_insert_with_key(|name| Opened {
                database: Arc::new(Database::new(name.clone(), newest())),
                pins: Vec::new(),
                watching: Vec::new(),
            });
        opened.database.clone()
    }

    /// Forgets the databases that have no readers. Returns all, so that the caller's thread can close their connections.
    pub(crate) fn sweep(&mut self) -> Vec<Arc<Database>> {
        let mut all = Vec::new();
        self.databases.retain(|_, opened| {
            let is_in_use = opened.database.is_in_use();
            all.push(opened.database.clone());
            is_in_use
        });
        all
    }

    /// Tells the node's clients about a new leader, new members or the cluster's identity.
    pub(crate) fn follow(&mut self, driver: &Driver, cluster: Option<ClusterId>) {
        if (self.followed.as_ref()).is_none_or(|(term, _)| *term != driver.term())
            && let Some((id, address)) = driver.leader()
        {
            let role = Role::Voter;
            self.followed = Some((driver.term(), Member { id, address, role }));
            self.published = None;
        }
        let current = (driver.committed_configuration().1, cluster);
        if self.published.replace(current) == Some(current) {
            return;
        }
        let mut members = Vec::from_iter(self.followed.iter().map(|(_, it)| it.clone()));
        let servers = driver.configuration().servers.iter();
        members.extend(servers.map(|it| Member {
            id: it.id,
            address: it.address.clone(),
            role: it.role,
        }));
        let identity = cluster.map(|it| it.0);
        let view = ClusterView { members, identity };
        self.shared.cluster.store(Arc::new(view));
    }

    /// Publishes a database's new version. Returns the reads that now pin an old one.
    pub(crate) fn applied(&mut self, name: &Bytes, version: Version) -> Vec<OldRead> {
        let Some(Opened {
            database, watching, ..
        }) = self.databases.get_mut(name)
        else {
            return Vec::new();
        };
        let watches = self.watches.get_mut(name);
        if let Some(watches) = watches.filter(|watches| !watches.is_empty()) {
            let before = database.newest();
            database.set_newest(version.clone());
            watches.applied(&before, &version);
        } else {
            database.set_newest(version);
        }
        watching.retain(|waker| {
            waker.wake();
            Arc::strong_count(waker) > 1
        });
        self.scan(name)
    }

    /// Registers a waker for changes to a database. It stays registered for as long as the host application holds it.
    pub(crate) fn watch(&mut self, name: Bytes, waker: Arc<AtomicWaker>) {
        // The database may have changed since the caller last checked.
        waker.wake();
        if let Some(opened) = self.databases.get_mut(&name) {
            push_live(&mut opened.watching, waker, |it| Arc::strong_count(it) > 1);
        }
    }

    /// Registers a watched query, to be notified when its result may have changed.
    pub(crate) fn watch_pages(&mut self, watched: Watched) {
        if let Some(Opened { database, .. }) = self.databases.get(&watched.database) {
            let watches = self.watches.entry(watched.database.clone());
            watches.or_default().add(watched, &database.newest());
        }
    }

    /// Removes a watch.
    pub(crate) fn watch_ended(&mut self, name: &Bytes, id: WatchId) {
        self.confirmation.remove(id);
        if let Some(watches) = self.watches.get_mut(name) {
            watches.remove(id);
            if watches.is_empty() {
                self.watches.remove(name);
            }
        }
    }

    /// Wakes a watch once it is known whether the local data is current.
    pub(crate) fn confirm(&mut self, id: WatchId, bell: Bell) {
        self.confirmation.wait(id, bell);
    }

    /// If a confirmation is due, returns the id of one read that serves all waiting watches.
    pub(crate) fn next_confirmation(&mut self) -> Option<ReadId> {
        self.confirmation.is_due().then(|| {
            let id = self.shared.next_read();
            self.confirmation.begin(id, now_micros());
            id
        })
    }

    /// Adds a connection that a reader has opened.
    pub(crate) fn opened(&mut self, pin: Arc<ReaderPin>) -> Vec<OldRead> {
        let name = pin.database().clone();
        if let Some(opened) = self.databases.get_mut(&name) {
            opened.pins.push(pin);
        }
        self.scan(&name)
    }

    /// Repeats the scans that met a busy connection.
    pub(crate) fn rescan(&mut self) -> Vec<OldRead> {
        let names = std::mem::take(&mut self.to_rescan);
        names.iter().flat_map(|name| self.scan(name)).collect()
    }

    /// Returns whether a rescan may find more reads.
    pub(crate) fn needs_rescan(&self) -> bool {
        !self.to_rescan.is_empty()
    }

    /// Scans a database's connections for reads that pin old versions.
    fn scan(&mut self, name: &Bytes) -> Vec<OldRead> {
        let mut found = Vec::new();
        let Some(Opened { database, pins, .. }) = self.databases.get_mut(name) else {
            return found;
        };
        // Forget the connections that have been closed.
        pins.retain(|pin| Arc::strong_count(pin) > 1);
        for pin in pins {
            match pin.inspect(&self.shared, database.number()) {
                PinState::Nothing => {}
                PinState::Contended => drop(self.to_rescan.insert(name.clone())),
                PinState::Old(id, version) => {
                    self.old.insert(id, pin.clone());
                    found.push((id, pin.database().clone(), version));
                }
            }
        }
        found
    }

    /// Adds a read that is waiting for confirmation.
    pub(crate) fn wait(&mut self, id: ReadId, reply: ConfirmationSender) {
        self.waiting.insert(id, reply);
    }

    /// Delivers the result of a read confirmation.
    pub(crate) fn ready(&mut self, id: ReadId, response: Result<(), NoReadIndex>) {
        if let Some((at, _woken)) = self.confirmation.end(id) {
            self.shared.watches_confirmed(at, response);
        } else if let Some(reply) = self.waiting.remove(&id) {
            // The reader may have given up.
            let _ = reply.response.send(response);
        }
    }

    /// Removes a read that has finished or given up.
    pub(crate) fn ended(&mut self, id: ReadId) {
        self.waiting.remove(&id);
        self.old.remove(&id);
    }

    /// Interrupts a read that pins too many old pages.
    pub(crate) fn interrupt(&mut self, id: ReadId) {
        if let Some(pin) = self.old.remove(&id) {
            pin.interrupt(id);
        }
    }

    /// Shortens the lease under which reads need no confirmation, and tells them about new entries. Called after an input, before
    /// its outputs are executed, so readers may not have what the node has applied.
    pub(crate) fn lower_standing(&mut self, node: &Replica) {
        self.tracker.settle(node);
        let until = node.reads_confirmed_until();
        let standing = Standing {
            confirmed_until: until.min(self.standing.confirmed_until),
            lease: node.read_lease(),
            ..self.standing
        };
        self.publish(node, standing);
    }

    fn publish(&mut self, node: &Replica, standing: Standing) {
        if std::mem::replace(&mut self.standing, standing) == standing {
            return;
        }
        let in_flight = if let (Some(_), Some(shown)) = (standing.lease, standing.applied) {
            let newest = |name: &Bytes| Some(self.databases.get(name)?.database.newest());
            self.tracker.in_flight(node, shown, newest)
        } else {
            self.tracker.clear();
            InFlight::default()
        };
        self.shared.publish(standing, in_flight);
    }

    /// Returns whether there have been reads that a lease would serve, since the last call.
    pub(crate) fn take_lease_demand(&self) -> bool {
        let is_wanted = &self.shared.leases.is_wanted;
        is_wanted.load(Ordering::Relaxed) && is_wanted.swap(false, Ordering::Relaxed)
    }

    /// Returns the counters of reads under a lease.
    pub(crate) fn lease_counts(&self) -> &LeaseCounts {
        &self.shared.leases
    }

    /// Publishes the node's term, at the same moment.
    pub(crate) fn set_follower_state(&self, state: Option<dq_wire::request::FollowerState>) {
        self.shared.follower.set(state);
    }

    /// Publishes the node's standing, once all outputs have been executed.
    pub(crate) fn observe(&mut self, node: &Replica) {
        let is_spare = node.is_idle_spare();
        if self.shared.is_spare() != is_spare {
            self.shared.is_spare.store(is_spare, Ordering::Relaxed);
        }
        if !self.has_opened {
            return;
        }
        let standing = Standing {
            confirmed_at: None,
            ..node.standing()
        };
        self.publish(node, standing);
    }

    /// Records the node's fatal error, for readers to report.
    pub(crate) fn fail(&self, why: &str) {
        self.shared.stop(why);
    }

    /// Returns the watch counters.
    pub(crate) fn watch_counts(&self) -> &WatchCounts {
        &self.shared.watches
    }

    /// Returns the bytes that SQLite holds for readers.
    pub(crate) fn memory(&self) -> usize {
        self.shared.memory.load(Ordering::Relaxed)
    }
}

impl Drop for ReaderRegistry {
    fn drop(&mut self) {
        self.shared.stop("");
    }
}
