//! The threads that carry out requests, with places for short queries that long ones cannot take.
//!
//! ```text
//!   query ─▶ short place ── ends within 25 ms; sooner beside many long ones ───▶ answer
//!                  │ does not
//!                  ├─ a long place is free ─▶ goes on, at a low priority ──────▶ answer
//!                  └─ none is ─▶ is ended ─▶ again, for 50, 100, 200, 400 ms ──▶ answer
//!                                              └─▶ waits for a long place ─────▶ answer
//!   other ─▶ a writers' place of its database ─────────────────────────────────▶ answer
//! ```
//!
//! On a busy machine, a query by key may exceed its first attempt, too. Without the others it would wait for queries that
//! take hours. They have places of their own, so that a new query waits for first attempts only.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dq_server::internals::priority::Priority;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::runners::{Runners, Seat};
use super::stop::{Stop, StopOnDrop};
use crate::http::places::{Place, Places};
use crate::lock;

/// Places for queries that take long, for first attempts, and for further ones.
const LONG_MAX: usize = 12;
const SHORT_MAX: usize = 4;
const AGAIN_MAX: usize = 4;

/// Queries at work at the same time.
pub(super) const READERS_MAX: usize = LONG_MAX + SHORT_MAX + AGAIN_MAX;

/// Places for requests that write to one database, where they wait for each other, and those of one client.
pub(super) const WRITERS_MAX: usize = 12;
const WRITERS_EACH: usize = 8;

/// Number of long queries from which they are many.
const MANY: usize = 3;

/// Time after which a query gives its short place to others.
const SHORT_MS: u64 = 25;

/// Processor time after which it does so beside many long ones, so that a burst passes quickly. A query by key takes less, however
/// long it waits for the processor.
const BRIEF: Duration = Duration::from_millis(2);

/// Times of the further attempts.
const AGAIN_MS: [u64; 4] = [50, 100, 200, 400];

/// Places for all requests.
#[derive(Debug)]
pub(super) struct Threads {
    runners: Runners,
    short: Places,
    again: Places,
    long: Places,
    /// Each database has its own, so that long writes hold up no other database. Their threads only wait for the leader, and
    /// the number of connections bounds their sum.
    writers: Places<String>,
    /// Turns to wait for a writers' place.
    turns: Places<(IpAddr, String)>,
}

/// Work has panicked, or there was no thread for it. The log says which.
#[derive(Debug)]
pub(super) struct Lost;

impl Threads {
    pub(super) fn new() -> Threads {
        Threads {
            runners: Runners::new(),
            short: Places::new(SHORT_MAX),
            again: Places::new(AGAIN_MAX),
            long: Places::new(LONG_MAX),
            writers: Places::with_share(usize::MAX, WRITERS_MAX),
            turns: Places::with_share(usize::MAX, WRITERS_EACH),
        }
    }

    /// Carries out a request that may write to this database.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        (client, database): (IpAddr, &str),
        work: impl FnOnce(Stop) -> T + Send + 'static,
    ) -> Result<T, Lost> {
        let turn = self.turns.take((client, database.to_owned())).await;
        let place = self.writers.take(database.to_owned()).await;
        let stop = Stop::default();
        let mut guard = StopOnDrop(Some(stop.clone()));
        let done = spawn_blocking(move || {
            let _held = (turn, place);
            work(stop)
        });
        let done = done.await;
        guard.0.take();
        done.map_err(|_| Lost)
    }

    /// Carries out queries, perhaps several times.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        client: IpAddr,
        work: impl Fn(Stop) -> T + Send + Sync + 'static,
    ) -> Result<T, Lost> {
        let work = Arc::new(work);
        let has_many = || self.long.taken() >= MANY;
        for attempt in 0..=AGAIN_MS.len() {
            let (place, priority, ms) = match attempt.checked_sub(1) {
                None => {
                    let place = self.short.take_again(client, 0).await;
                    (place, Priority::Usual, SHORT_MS)
                }
                Some(again) => {
                    let place = self.again.take_again(client, again).await;
                    (place, Priority::Low, AGAIN_MS[again])
                }
            };
            let mut running = Running::begin(&self.runners, &work, place, priority);
            let is_brief = attempt == 0 && has_many();
            let done = timeout(Duration::from_millis(ms), running.attempt(is_brief)).await;
            if let Ok(Some(done)) = done {
                return done;
            }
            let priority = Priority::of_long(has_many());
            if let Some(place) = self.long.try_take(client) {
                running.move_to(place, priority);
                return running.result().await;
            }
        }
        let place = self.long.take(client).await;
        let priority = Priority::of_long(has_many());
        let mut running = Running::begin(&self.runners, &work, place, priority);
        running.result().await
    }
}

/// Queries on a thread. Dropping this ends them.
struct Running<T> {
    done: oneshot::Receiver<T>,
    stop: StopOnDrop,
    seat: Seat,
    /// Where they are at work, until the thread has ended them.
    place: Arc<Mutex<Place>>,
}

impl<T: Send + 'static> Running<T> {
    fn begin(
        runners: &Runners,
        work: &Arc<impl Fn(Stop) -> T + Send + Sync + 'static>,
        place: Place,
        priority: Priority,
    ) -> Running<T> {
        let (stop, work) = (Stop::default(), work.clone());
        let (sender, done) = oneshot::channel();
        let running = Running {
            done,
            stop: StopOnDrop(Some(stop.clone())),
            seat: Seat::default(),
            place: Arc::new(Mutex::new(place)),
        };
        running.seat.lower(priority);
        let held = running.place.clone();
        let begun = runners.begin(running.seat.clone(), move || {
            let done = work(stop);
            drop(held);
            // The request may be gone.
            let _ = sender.send(done);
        });
        if let Err(error) = begun {
            log::warn!("HTTP: query refused: cannot start a thread: {error}");
        }
        running
    }

    fn move_to(&self, place: Place, priority: Priority) {
        self.seat.lower(priority);
        let before = std::mem::replace(&mut *lock(&self.place), place);
        drop(before);
    }

    /// Waits for the result; if `is_brief`, only until the queries have taken the processor for [`BRIEF`].
    async fn attempt(&mut self, is_brief: bool) -> Option<Result<T, Lost>> {
        if !is_brief {
            return Some(self.result().await);
        }
        while self.seat.processor_time().is_none_or(|used| used < BRIEF) {
            if let Ok(done) = timeout(BRIEF, self.result()).await {
                return Some(done);
            }
        }
        None
    }

    async fn result(&mut self) -> Result<T, Lost> {
        let done = (&mut self.done).await;
        self.stop.0 = None;
        done.map_err(|_| Lost)
    }
}
