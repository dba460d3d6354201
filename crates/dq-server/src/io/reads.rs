//! The event loop's side of reads in the program's process: see [`crate::reader`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_vfs::Version;

use super::clock::now_micros;
use super::watches::{Bell, Confirmation, WatchId, Watched, Watches};
use crate::node::reads::{NoReadIndex, ReadId};
use crate::reader::shared::{Database, Found, Seat, Shared, WatchCounts, push_live};

/// Takes the node's answer, for which a read waits.
#[derive(Debug)]
pub struct Reply {
    // Dropped before the waker wakes, so that the task sees either the answer or that there will be none.
    answer: Sender<Result<(), NoReadIndex>>,
    _waker: WakeOnDrop,
}

#[derive(Debug)]
struct WakeOnDrop(Arc<AtomicWaker>);

/// Waits for the answer to a [`Reply`], on a thread or in a task.
#[derive(Debug)]
pub struct Answer {
    answer: Receiver<Result<(), NoReadIndex>>,
    #[cfg_attr(
        not(feature = "tokio"),
        expect(dead_code, reason = "only tasks use it")
    )]
    waker: Arc<AtomicWaker>,
}

impl Reply {
    /// Returns a reply and the place where its answer arrives.
    pub fn new() -> (Reply, Answer) {
        let (sender, answer) = bounded(1);
        let waker = Arc::new(AtomicWaker::new());
        let reply = Reply {
            answer: sender,
            _waker: WakeOnDrop(waker.clone()),
        };
        (reply, Answer { answer, waker })
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake();
    }
}

impl Answer {
    /// Waits on this thread. `Disconnected`: the node has stopped.
    pub fn wait(&self, timeout: Duration) -> Result<Result<(), NoReadIndex>, RecvTimeoutError> {
        self.answer.recv_timeout(timeout)
    }

    /// Waits in a task, without a time limit.
    #[cfg(feature = "tokio")]
    pub async fn ready(&mut self) -> Result<Result<(), NoReadIndex>, RecvTimeoutError> {
        use crossbeam_channel::TryRecvError;
        use std::task::Poll;

        std::future::poll_fn(|context| {
            // Registered before the check, so that a later answer wakes.
            self.waker.register(context.waker());
            match self.answer.try_recv() {
                Ok(answer) => Poll::Ready(Ok(answer)),
                Err(TryRecvError::Empty) => Poll::Pending,
                Err(TryRecvError::Disconnected) => Poll::Ready(Err(RecvTimeoutError::Disconnected)),
            }
        })
        .await
    }
}

/// The event loop's view of readers.
#[derive(Debug)]
pub(crate) struct Reads {
    shared: Arc<Shared>,
    /// The databases that have been opened for reading.
    databases: HashMap<Bytes, Arc<Database>>,
    /// Their connections.
    seats: Vec<Arc<Seat>>,
    /// Wakers for changes of databases.
    watching: Vec<(Bytes, Arc<AtomicWaker>)>,
    /// Queries that the program watches, by database.
    watches: HashMap<Bytes, Watches>,
    confirmation: Confirmation,
    /// Reads that wait for an answer of the node.
    waiting: HashMap<ReadId, Reply>,
    /// Reads that the node counts, as they keep old versions.
    old: HashMap<ReadId, Arc<Seat>>,
    /// A connection was in use when it was looked at.
    is_unclear: bool,
}

/// A read that keeps a version which is not the newest of its database.
pub(crate) type OldRead = (ReadId, Bytes, Version);

impl Reads {
    /// Returns the state of a program without readers.
    pub(crate) fn new(shared: Arc<Shared>) -> Reads {
        Reads {
            shared,
            databases: HashMap::new(),
            seats: Vec::new(),
            watching: Vec::new(),
            watches: HashMap::new(),
            confirmation: Confirmation::default(),
            waiting: HashMap::new(),
            old: HashMap::new(),
            is_unclear: false,
        }
    }

    /// Returns whether the program has readers.
    pub(crate) fn are_possible(&self) -> bool {
        !self.databases.is_empty()
    }

    /// Returns a database for readers. `newest` returns its version if it has not been opened before.
    pub(crate) fn open(&mut self, name: Bytes, newest: impl FnOnce() -> Version) -> Arc<Database> {
        // Connections that are idle in a database without a reader are closed with it.
        self.databases
            .retain(|known, database| *known == name || database.is_in_use());
        let new = |name: &Bytes| Arc::new(Database::new(name.clone(), newest()));
        let database = self.databases.entry(name);
        let database = database.or_insert_with_key(new);
        database.clone()
    }

    /// Sets the newest version of a database. Returns the reads that keep the version before.
    pub(crate) fn applied(&mut self, name: &Bytes, version: Version) -> Vec<OldRead> {
        let Some(database) = self.databases.get(name) else {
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
        self.watching.retain(|(watched, waker)| {
            if watched == name {
                waker.wake();
            }
            Arc::strong_count(waker) > 1
        });
        self.look(|seat| seat.database() == name)
    }

    /// Wakes this when the database changes, as long as the program keeps it.
    pub(crate) fn watch(&mut self, name: Bytes, waker: Arc<AtomicWaker>) {
        // It may have changed since the program looked.
        waker.wake();
        push_live(&mut self.watching, (name, waker), |(_, waker)| {
            Arc::strong_count(waker) > 1
        });
    }

    /// Rings when the result of a query may have changed.
    pub(crate) fn watch_pages(&mut self, watched: Watched) {
        if let Some(database) = self.databases.get(&watched.database) {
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

    /// Wakes a watch when it is known whether the data here are the newest.
    pub(crate) fn confirm(&mut self, id: WatchId, bell: Bell) {
        self.confirmation.wait(id, bell);
    }

    /// Returns a read for the node whose answer serves all watches that wait, if it is due.
    pub(crate) fn next_confirmation(&mut self) -> Option<ReadId> {
        self.confirmation.is_due().then(|| {
            let id = self.shared.next_read();
            self.confirmation.begin(id, now_micros());
            id
        })
    }

    /// Adds a connection that a reader has opened.
    pub(crate) fn opened(&mut self, seat: Arc<Seat>) -> Vec<OldRead> {
        self.seats.push(seat);
        self.look_again()
    }

    /// Looks at all connections again, as some were in use before.
    pub(crate) fn look_again(&mut self) -> Vec<OldRead> {
        self.is_unclear = false;
        self.look(|_| true)
    }

    /// Returns whether [`Reads::look_again`] may find more reads.
    pub(crate) fn is_unclear(&self) -> bool {
        self.is_unclear
    }

    fn look(&mut self, which: impl Fn(&Seat) -> bool) -> Vec<OldRead> {
        // Forget the connections that have been closed.
        self.seats.retain(|seat| Arc::strong_count(seat) > 1);
        let mut found = Vec::new();
        for seat in self.seats.iter().filter(|seat| which(seat)) {
            let Some(database) = self.databases.get(seat.database()) else {
                continue;
            };
            match seat.look(&self.shared, database.number()) {
                Found::Nothing => {}
                Found::Unclear => self.is_unclear = true,
                Found::Old(id, version) => {
                    self.old.insert(id, seat.clone());
                    found.push((id, seat.database().clone(), version));
                }
            }
        }
        found
    }

    /// Adds a read that waits for an answer of the node.
    pub(crate) fn wait(&mut self, id: ReadId, reply: Reply) {
        self.waiting.insert(id, reply);
    }

    /// Passes the node's answer on.
    pub(crate) fn ready(&mut self, id: ReadId, answer: Result<(), NoReadIndex>) {
        if let Some((at, _woken)) = self.confirmation.end(id) {
            self.shared.watches_confirmed(at, answer);
        } else if let Some(reply) = self.waiting.remove(&id) {
            // The reader may have given up.
            let _ = reply.answer.send(answer);
        }
    }

    /// Removes a read that has ended, or no longer waits.
    pub(crate) fn ended(&mut self, id: ReadId) {
        self.waiting.remove(&id);
        self.old.remove(&id);
    }

    /// Ends a read that keeps too many old pages.
    pub(crate) fn interrupt(&mut self, id: ReadId) {
        if let Some(seat) = self.old.remove(&id) {
            seat.interrupt(id);
        }
    }

    /// Lowers the time until which reads are confirmed at once, ms, after an input whose outputs are still to be
    /// carried out.
    pub(crate) fn confirm_no_later_than(&self, time: u64) {
        self.shared.confirm_no_later_than(time);
    }

    /// Sets this time when all of them are carried out.
    pub(crate) fn confirm_until(&self, time: u64) {
        self.shared.confirm_until(time);
    }

    /// Notes the error that ends the node, for readers.
    pub(crate) fn fail(&self, why: &str) {
        self.shared.stop(why);
    }

    /// Returns the numbers of watches.
    pub(crate) fn watch_counts(&self) -> &WatchCounts {
        &self.shared.watches
    }

    /// Returns the bytes that SQLite holds for readers.
    pub(crate) fn memory(&self) -> usize {
        self.shared.memory.load(Ordering::Relaxed)
    }
}

impl Drop for Reads {
    fn drop(&mut self) {
        self.shared.stop("");
    }
}
