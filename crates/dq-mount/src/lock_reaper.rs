//! Gives back the write locks, and the places in their queues, that were taken for a write which never came.

use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use dq_os::lock;
use dq_sqlite_vfs::{Session, Source};

/// SQLite's busy handler sleeps for at most 100 ms.
pub(crate) const RETRY_WITHIN: Duration = Duration::from_millis(200);

/// A connection's session, which it shares with the reaper.
#[derive(Default)]
pub(crate) struct Slot {
    pub(crate) session: Option<Session>,
    /// Whoever takes this decides what becomes of the lock or the place.
    pub(crate) reservation: Option<Arc<Reservation>>,
}

/// A write lock, or a place in its queue, that a session holds until SQLite retries the write.
pub(crate) struct Reservation {
    deadline: Instant,
    database: usize,
    slot: Weak<Mutex<Slot>>,
}

pub(crate) struct LockReaper {
    expiring: mpsc::Sender<Weak<Reservation>>,
    open: Mutex<Vec<Weak<Reservation>>>,
}

impl LockReaper {
    pub(crate) fn start() -> io::Result<LockReaper> {
        let (expiring, receiver) = mpsc::channel();
        thread::Builder::new()
            .name("dq-mount-reaper".to_owned())
            .spawn(move || {
                for reservation in receiver {
                    reap(&reservation);
                }
            })?;
        Ok(LockReaper {
            expiring,
            open: Mutex::default(),
        })
    }

    /// Lets a session keep its lock or its place for [`RETRY_WITHIN`].
    pub(crate) fn reserve(&self, database: usize, slot: &Arc<Mutex<Slot>>) {
        let reservation = Arc::new(Reservation {
            deadline: Instant::now() + RETRY_WITHIN,
            database,
            slot: Arc::downgrade(slot),
        });
        let weak = Arc::downgrade(&reservation);
        lock(slot).reservation = Some(reservation);
        let mut open = lock(&self.open);
        open.retain(|it| it.strong_count() > 0);
        open.push(weak.clone());
        // The thread runs as long as the sender exists.
        let _ = self.expiring.send(weak);
    }

    pub(crate) fn reservations(&self, database: usize) -> Reservations {
        let mut open = lock(&self.open).clone();
        open.retain(|it| it.upgrade().is_some_and(|it| it.database == database));
        Reservations(open)
    }
}

/// The reservations that a database had at one moment.
pub(crate) struct Reservations(Vec<Weak<Reservation>>);

impl Reservations {
    /// Waits until each is claimed or given back. Returns whether there were any.
    pub(crate) fn wait(&self) -> bool {
        while self.0.iter().any(|it| it.strong_count() > 0) {
            thread::sleep(Duration::from_millis(1));
        }
        !self.0.is_empty()
    }
}

/// Returns `None` if the reservation was claimed in time.
fn reap(reservation: &Weak<Reservation>) -> Option<()> {
    let deadline = reservation.upgrade()?.deadline;
    thread::sleep(deadline.saturating_duration_since(Instant::now()));
    // The slot of a claimed reservation is not touched, since its connection may hold that for a long wait.
    let slot = reservation.upgrade()?.slot.upgrade()?;
    let mut slot = lock(&slot);
    let _expired = slot.reservation.take_if(|it| it.deadline == deadline)?;
    slot.session.as_mut().map(Session::unlock)
}
