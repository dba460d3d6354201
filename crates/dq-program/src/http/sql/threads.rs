//! The threads that carry out requests, with places for short queries that long ones cannot take.
//!
//! ```text
//!   query ─▶ short place ── ends within 50 ms ───────────────────────▶ answer
//!              ▲     │ does not
//!              │     ├─ a long place is free ─▶ goes on ──────────────▶ answer
//!              │     └─ none is ─▶ is ended ─▶ waits for one ─▶ again ▶ answer
//!              └── first, again for 100, 200 and 400 ms ──┘
//!   other ─▶ writers' place ─────────────────────────────────────────▶ answer
//! ```
//!
//! On a busy machine, a query by key may take longer than 50 ms, too. Without its other attempts it would wait for queries
//! that take hours.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::stop::{Stop, StopOnDrop};
use crate::http::places::{Place, Places};

/// Places for queries that take long, for others, and for requests that write.
const LONG_MAX: usize = 12;
const SHORT_MAX: usize = 4;
const WRITERS_MAX: usize = 16;

/// Places for requests of one client that write to the same database. They wait for each other there, and those to other
/// databases need not.
const WRITERS_EACH: usize = 8;

/// Sessions of a pool: one for each place.
pub(super) const SESSIONS_MAX: usize = 16;

const _: () = assert!(SESSIONS_MAX >= LONG_MAX + SHORT_MAX && SESSIONS_MAX >= WRITERS_MAX);

/// Threads at work at the same time.
pub(super) const THREADS_MAX: usize = LONG_MAX + SHORT_MAX + WRITERS_MAX;

/// Times after which a query gives its short place to others, for each attempt.
const SHORT_MS: [u64; 4] = [50, 100, 200, 400];

/// Places for all requests.
#[derive(Debug)]
pub(super) struct Threads {
    short: Places,
    long: Places,
    writers: Places,
    /// Turns to wait for a writers' place.
    turns: Places<(IpAddr, String)>,
}

impl Threads {
    pub(super) fn new() -> Threads {
        Threads {
            short: Places::new(SHORT_MAX),
            long: Places::new(LONG_MAX),
            writers: Places::new(WRITERS_MAX),
            turns: Places::with_share(usize::MAX, WRITERS_EACH),
        }
    }

    /// Carries out a request that may write to this database.
    ///
    /// # Errors
    /// The work has panicked.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        (client, database): (IpAddr, &str),
        work: impl Fn(Stop) -> T + Send + Sync + 'static,
    ) -> Result<T, JoinError> {
        let turn = self.turns.take((client, database.to_owned())).await;
        let place = self.writers.take(client).await;
        let work = move |stop| {
            // Until the thread has ended.
            let _turn = &turn;
            work(stop)
        };
        Running::begin(&Arc::new(work), place).await
    }

    /// Carries out queries, perhaps several times.
    ///
    /// # Errors
    /// The work has panicked.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        client: IpAddr,
        work: impl Fn(Stop) -> T + Send + Sync + 'static,
    ) -> Result<T, JoinError> {
        let work = Arc::new(work);
        for (attempt, ms) in SHORT_MS.into_iter().enumerate() {
            let mut running = Running::begin(&work, self.short.take_again(client, attempt).await);
            if let Ok(done) = timeout(Duration::from_millis(ms), &mut running).await {
                return done;
            }
            if let Some(place) = self.long.try_take(client) {
                running.move_to(place);
                return running.await;
            }
        }
        Running::begin(&work, self.long.take(client).await).await
    }
}

/// Work on a thread. Dropping this ends it.
struct Running<T> {
    thread: JoinHandle<T>,
    stop: StopOnDrop,
    /// Where it is at work, until the thread has ended.
    place: Arc<Mutex<Place>>,
}

impl<T: Send + 'static> Running<T> {
    fn begin(work: &Arc<impl Fn(Stop) -> T + Send + Sync + 'static>, place: Place) -> Running<T> {
        let (stop, work) = (Stop::default(), work.clone());
        let guard = StopOnDrop(Some(stop.clone()));
        let place = Arc::new(Mutex::new(place));
        let held = place.clone();
        let thread = spawn_blocking(move || {
            let done = work(stop);
            drop(held);
            done
        });
        Running {
            thread,
            stop: guard,
            place,
        }
    }

    fn move_to(&mut self, place: Place) {
        let mut held = self.place.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *held, place);
        drop(held);
        drop(before);
    }
}

impl<T> Future for Running<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let done = std::task::ready!(Pin::new(&mut self.thread).poll(context));
        self.stop.0 = None;
        Poll::Ready(done)
    }
}
