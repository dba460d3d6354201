//! Watches: live queries that deliver their rows again whenever they change.
//!
//! ```text
//!             ┌───────────── rows are equal ◀──────────────┐
//!             ▼                                            │
//!   wait for the alarm ─▶ pause ─▶ run the query ─▶ report its pages ─▶ rows are new: return them
//!     ▲                             (connection.rs)         │
//!     └── a page changed ── event loop (invalidation.rs) ◀──┘
//! ```
//!
//! A query's result depends only on the pages that it reads, so it is only rerun when one of them changes.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use dq_client::internals::local;
use dq_client::{Error, ErrorKind, FromRow, Params, Result};

use super::connection::ReadSet;
use super::invalidation::{Alarm, Bell, WatchId, Watched};
#[cfg(feature = "tokio")]
use super::long_run::LongRun;
use super::mail::ReaderMail;
use super::own_writes::OwnWrites;
use super::result_hash::ResultHash;
use super::shared::FreshnessCheck;
use super::{Outcome, Reader, Take, wait};
use crate::freshness::{Need, Supply, Verdict};
use crate::io::sys::clock::{now_micros, thread_cpu_micros};

/// The maximum number of watches per node.
const WATCHES_MAX: usize = 10_000;

/// How often the rows are confirmed to be current, unless [`Reader::at_most`] sets another interval.
const CONFIRM: Duration = Duration::from_secs(10);
const CONFIRM_MIN: Duration = Duration::from_secs(1);

/// How long a call with a shorter timeout waits for its process's writes. Otherwise polling would never get rows while that
/// process keeps writing.
const LAG: Duration = Duration::from_millis(100);

/// Rate limit: a watch may use 1/`SHARE` of a CPU's time, with a burst allowance of `BURST` microseconds.
const SHARE: u64 = 10;
const BURST: u64 = 1_000;

/// A live query that delivers its rows again whenever they change. Created by [`Reader::watch`].
///
/// It reports states, not events, so of several changes in quick succession only the last may be seen. Any node can
/// watch, and sees a change once it is committed and applied there. The query runs again only if a page that it read has
/// changed. Inserts of other rows can cause that too, by changing the inner pages of a table or index. Any read-only query
/// works, but pass the time as a parameter instead of using `date('now')`, since the passage of time does not trigger a watch.
///
/// A result includes every write that was acknowledged through the same node before the call began. So a queue can watch for
/// pending rows, and mark them as done. Only a [local](Reader::local) watch goes on without them, if there is no leader or
/// its node cannot catch up within the reader's timeout.
///
/// An SQLite error is a result like any other: after `no such table`, the rows follow once the table exists. The same
/// goes for rows that cannot be converted. With the `tokio` feature, `into_stream` turns a watch into a `Stream`.
///
/// ```no_run
/// # use std::time::Duration;
/// # fn serve(node: &dq_server::Node) -> dq_client::Result<()> {
/// let sql = "SELECT text FROM note WHERE tag = ? ORDER BY id";
/// let mut notes = node.reader("notes")?.watch(sql, ("home",))?;
/// loop {
///     if let Some(texts) = notes.wait::<String>(Duration::from_secs(60))? {
///         println!("{texts:?}"); // at first, and after each change
///     }
/// }
/// # }
/// ```
///
/// Limits: 10,000 watches per node and 16 MiB per result. A query that reads more than 1,000 pages is rerun after every
/// change to the database. A watch uses at most a tenth of a CPU: if a run takes 1 s of CPU time, the next one starts
/// 10 s after it did. All watches of a node together get a quarter of the machine's CPUs, and run less often beyond that.
pub struct Watch {
    reader: Reader,
    query: Arc<Query>,
    id: WatchId,
    alarm: Arc<Alarm>,
    /// The query needs to run.
    is_due: bool,
    /// The earliest start of the next run, in microseconds.
    not_before: u64,
    /// When the time that the watch has used is paid off under the rate limit, in microseconds.
    paid_off_at: u64,
    /// The minimum time between the starts of two runs, in microseconds.
    interval: u64,
    /// The hash of the result that was reported last.
    seen: Option<u64>,
    /// The maximum age of the confirmation that the rows are current, in microseconds. `None` means no limit.
    age: Option<u64>,
    /// The rows have been confirmed since the watch was created or last failed.
    is_confirmed: bool,
    check: Option<FreshnessCheck>,
    own_writes: OwnWrites,
    /// When the wait for a restarted node's replay fails, in microseconds.
    replay_due_at: Option<u64>,
    #[cfg(feature = "tokio")]
    long_run: Option<LongRun>,
    /// The own writes that the latest run has waited for.
    #[cfg(feature = "tokio")]
    run_includes: (u64, u64),
}

/// A statement with its values.
#[derive(Debug)]
struct Query {
    sql: String,
    values: local::Owned,
}

/// A query that has been run.
struct Run {
    outcome: Outcome,
    /// The hash of the result.
    hash: u64,
    /// The read set, or `None` if the query could not start.
    read_set: Option<ReadSet>,
    /// When the run started, in microseconds.
    began: u64,
    /// Its CPU time in microseconds. Elapsed time would charge a watch for waiting while others run.
    cpu_time: u64,
}

/// What a watch does next.
enum Next {
    Run,
    /// Wait until woken, or until this time in microseconds.
    Wait(u64),
}

impl Watch {
    pub(super) fn new(reader: &Reader, sql: &str, params: &impl Params) -> Result<Watch> {
        static NEXT: AtomicU64 = AtomicU64::new(0);

        let values = local::owned(sql, params)?;
        reader.shared.check_running()?;
        reader
            .with_connection(|connection| connection.check_watchable(&reader.database, sql))??;
        let counts = &reader.shared.watches;
        if counts.open.fetch_add(1, Ordering::Relaxed) >= WATCHES_MAX {
            counts.open.fetch_sub(1, Ordering::Relaxed);
            let message = format!(
                "a node allows at most {WATCHES_MAX} watches: share them, or use another node"
            );
            return Err(Error::new(ErrorKind::Busy, message));
        }
        let age = match reader.need {
            Need::Any | Need::Seen(_) => None,
            Need::Latest => Some(CONFIRM),
            Need::Within(age) => Some(Duration::from_micros(age).max(CONFIRM_MIN)),
        };
        let (sql, alarm) = (sql.to_owned(), Arc::<Alarm>::default());
        reader.shared.wake_on_stop(&alarm.waker);
        Ok(Watch {
            reader: reader.clone(),
            query: Arc::new(Query { sql, values }),
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            alarm,
            is_due: true,
            not_before: 0,
            paid_off_at: 0,
            interval: 0,
            seen: None,
            age: age.map(micros),
            is_confirmed: false,
            check: None,
            own_writes: OwnWrites::default(),
            replay_due_at: None,
            #[cfg(feature = "tokio")]
            long_run: None,
            #[cfg(feature = "tokio")]
            run_includes: (0, 0),
        })
    }

    /// Sets the minimum time between the starts of two runs of the query. Useful for rows that change often and are not
    /// needed immediately.
    #[must_use = "this is the watch"]
    pub fn at_most_every(mut self, interval: Duration) -> Watch {
        self.interval = micros(interval);
        self
    }

    /// Returns the rows on the first call, and afterwards whenever they have changed. This method is cancel safe.
    ///
    /// Requires the `tokio` feature.
    ///
    /// As with [`AsyncReader`](crate::AsyncReader), a run that takes longer than 100 µs moves to another thread. If
    /// the future is dropped, that run continues for the next call, which repeats it if it may lack a write through this node.
    /// While such writes go on, only a call that lasts for a whole run returns rows; [`Watch::into_stream`] never drops one.
    /// The run is cancelled when the watch is dropped.
    ///
    /// # Errors
    /// Those of [`Reader::query`]. After any error except `Closed`, the next call waits for the next result.
    ///
    /// `NoLeader` means that no leader has confirmed the rows as current for 10 s, or for the age given to
    /// [`Reader::at_most`] (at least 1 s). It also occurs on a node that was removed from its cluster, but never with
    /// [`Reader::local`]. Once there is a leader again, the rows are returned even if they have not changed.
    ///
    /// # Panics
    /// If the conversion of a row panics.
    #[cfg(feature = "tokio")]
    pub async fn next<T: FromRow + Send + 'static>(&mut self) -> Result<Vec<T>> {
        loop {
            self.due().await.inspect_err(|_| self.long_run = None)?;
            // Otherwise a task that only reads would never yield.
            tokio::task::coop::consume_budget().await;
            let Some((run, rows)) = self.rows().await.transpose()? else {
                continue;
            };
            if self.run_includes != self.own_writes.included && self.is_outdated(&run) {
                self.charge(&run);
            } else if let Some(result) = self.settle(run) {
                return result.map(|_| rows);
            }
        }
    }

    /// Returns whether a page that a run has read has changed since.
    #[cfg(feature = "tokio")]
    fn is_outdated(&self, run: &Run) -> bool {
        run.read_set.as_ref().is_some_and(|read| {
            let changes = read.version.changes_to(&self.reader.database.newest());
            (changes.iter()).any(|page| {
                read.pages
                    .as_ref()
                    .is_none_or(|it| it.binary_search(page).is_ok())
            })
        })
    }

    /// Runs the query, or awaits the run that an earlier call started. Returns `None` if it has to be rerun.
    #[cfg(feature = "tokio")]
    async fn rows<T: FromRow + Send + 'static>(&mut self) -> Option<Result<(Run, Vec<T>)>> {
        use super::connection::is_too_long;

        if self.long_run.is_none() {
            self.run_includes = self.own_writes.included;
            let (run, rows) = self.query.rows(&self.reader.short());
            if !run.outcome.as_ref().is_err_and(is_too_long) {
                return Some(Ok((run, rows)));
            }
            let query = self.query.clone();
            let rows = move |reader: &Reader| query.rows::<T>(reader);
            self.long_run = Some(LongRun::start(&self.reader, self.query.sql.clone(), rows));
        }
        let (long_run, shared) = (self.long_run.as_mut()?, &self.reader.shared);
        let finished = std::future::poll_fn(|context| {
            self.alarm.waker.register(context.waker());
            match shared.check_running() {
                Ok(()) => long_run.poll(context),
                Err(stopped) => Some(Err(stopped)).into(),
            }
        });
        let _held = dq_client::internals::local::clock::hold();
        let finished = finished.await;
        self.long_run = None;
        match finished? {
            // The downcast fails if an earlier call started the run with a different row type.
            Ok(Ok(result)) => result.downcast().ok().map(|result| Ok(*result)),
            Ok(Err(panic)) => std::panic::resume_unwind(panic),
            Err(error) => Some(Err(error)),
        }
    }

    /// The blocking version of `next`. Returns `None` if nothing changed within `timeout`.
    ///
    /// # Errors
    /// Those of [`Reader::query`], and `NoLeader` if the rows may be stale. After any error except `Closed`, the next
    /// call waits for the next result.
    pub fn wait<T: FromRow>(&mut self, timeout: Duration) -> Result<Option<Vec<T>>> {
        let began = Instant::now();
        while self.due_within(began, timeout)? {
            let (run, rows) = self.query.rows(&self.reader.local());
            if let Some(result) = self.settle(run) {
                return result.map(|_| Some(rows));
            }
        }
        Ok(None)
    }

    /// Waits until the query needs to be run with [`Watch::run`].
    ///
    /// # Errors
    /// As [`Watch::next`], except for errors of the query itself.
    #[cfg(feature = "tokio")]
    #[doc(hidden)]
    pub async fn due(&mut self) -> Result<()> {
        use std::task::Poll;

        use dq_client::internals::local::clock;

        self.own_writes.begin();
        let mut held = self.reader.shared.hold_paused_clock().await;
        let mut sleep = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        std::future::poll_fn(|context| {
            loop {
                // Register before checking, so that no wakeup is lost.
                self.alarm.waker.register(context.waker());
                let until = match self.advance() {
                    Ok(Next::Wait(until)) => until,
                    Ok(Next::Run) => return Poll::Ready(Ok(())),
                    Err(error) => return Poll::Ready(Err(error)),
                };
                // An idle watch may be waiting for a job that runs after an hour of the paused clock.
                let awaits_node = self.check.is_some() || self.is_due;
                held = awaits_node
                    .then(|| held.take().or_else(clock::hold))
                    .flatten();
                sleep
                    .as_mut()
                    .reset(tokio::time::Instant::now() + left(until));
                if sleep.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// The blocking version of [`Watch::due`]. Returns false on timeout.
    fn due_within(&mut self, began: Instant, timeout: Duration) -> Result<bool> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        self.own_writes.begin();
        loop {
            self.alarm.waker.register(&waker);
            let Next::Wait(until) = self.advance()? else {
                return Ok(true);
            };
            let least = if self.own_writes.is_waiting() {
                LAG
            } else {
                Duration::ZERO
            };
            let rest = timeout.max(least).saturating_sub(began.elapsed());
            if rest.is_zero() {
                return Ok(false);
            }
            thread::park_timeout(rest.min(left(until)));
        }
    }

    /// Runs the query on this thread, passing the rows to `take`. Returns the columns if the result has changed.
    #[doc(hidden)]
    pub fn run(&mut self, take: Take<'_>) -> Option<Outcome> {
        let run = self.query.run(&self.reader.local(), take);
        self.settle(run)
    }

    /// The hash of the result that was reported last. It is the same on all nodes.
    #[doc(hidden)]
    pub fn seen(&mut self) -> &mut Option<u64> {
        &mut self.seen
    }

    /// Decides what to do next from the alarm, the clock and the confirmation state.
    fn advance(&mut self) -> Result<Next> {
        let shared = &self.reader.shared;
        shared.check_running()?;
        self.is_due |= self.alarm.take();
        let now = now_micros();
        let confirmed_at = shared.standing().complete_as_of(now);
        let mut wake_at = u64::MAX;
        // A local watch would otherwise stay silent for ever on a node that gets no more data.
        let is_left_behind = shared.standing().supply == Supply::LeftBehind;
        let age = (self.age).or(is_left_behind.then_some(micros(CONFIRM)));
        if age.is_none() {
            if shared.admit(Need::Any) != Verdict::Now {
                let timeout = wait::replay_timeout(self.reader.timeout);
                let until = now.saturating_add(micros(timeout));
                let until = *self.replay_due_at.get_or_insert(until);
                if now < until {
                    return Ok(Next::Wait(until));
                }
                self.replay_due_at = None;
                return Err(wait::not_replayed(timeout));
            }
            self.replay_due_at = None;
            (self.check, self.is_confirmed) = (None, true);
        }
        if let Some(age) = age {
            let ask_at = confirmed_at.map_or(0, |at| at + age / 2);
            if self.check.is_none() && (!self.is_confirmed || now >= ask_at) {
                self.check = Some(self.ask(now, age));
            }
            match &self.check {
                None => wake_at = ask_at,
                Some(check) if confirmed_at >= Some(check.since) => {
                    self.check = None;
                    self.is_confirmed = true;
                    return self.advance();
                }
                Some(check) => match shared.check_expired(check, now) {
                    Ok(()) => wake_at = check.until,
                    Err(error) => {
                        self.check = None;
                        self.is_confirmed = false;
                        // Deliver the next rows even if they have not changed.
                        (self.is_due, self.seen) = (true, None);
                        return Err(error);
                    }
                },
            }
        }
        if !self.is_due || !self.is_confirmed {
            return Ok(Next::Wait(wake_at));
        }
        if now < self.not_before {
            return Ok(Next::Wait(wake_at.min(self.not_before)));
        }
        let limits = (self.age.is_none(), self.reader.timeout);
        let until = (self.own_writes).poll(shared, &self.alarm.waker, limits, now);
        let until = until.inspect_err(|_| self.seen = None)?;
        Ok(until.map_or(Next::Run, |until| Next::Wait(wake_at.min(until))))
    }

    /// Requests confirmation that the local data is current. The event loop batches these across all watches.
    fn ask(&self, now: u64, age: u64) -> FreshnessCheck {
        let shared = &self.reader.shared;
        let confirmed_at = shared.standing().complete_as_of(now);
        let check = match (self.is_confirmed, self.reader.need) {
            // The first confirmation follows the same rules as a query.
            (false, need @ (Need::Latest | Need::Within(_))) => FreshnessCheck {
                asked_at: now,
                since: if let Need::Within(age) = need {
                    now.saturating_sub(age)
                } else {
                    now
                },
                until: now.saturating_add(micros(self.reader.timeout)),
                limit: self.reader.timeout,
            },
            // A refresh, which starts when half of the allowed age has passed.
            _ => FreshnessCheck {
                asked_at: now,
                since: confirmed_at.map_or(0, |at| at + 1),
                until: now + age / 2,
                limit: Duration::from_micros(age),
            },
        };
        if confirmed_at < Some(check.since) {
            let bell = Bell(self.alarm.clone());
            shared.mailbox.send(ReaderMail::Confirm(self.id, bell));
        }
        check
    }

    /// Counts a run towards the rate limits.
    fn charge(&mut self, run: &Run) {
        let shared = &self.reader.shared;
        shared.watches.runs.fetch_add(1, Ordering::Relaxed);
        self.paid_off_at = self.paid_off_at.max(run.began) + SHARE * run.cpu_time;
        let watches = shared.watches.open.load(Ordering::Relaxed);
        let all_rested = shared
            .watch_allowance
            .charge(run.began, run.cpu_time, watches);
        let rested = self.paid_off_at.saturating_sub(BURST).max(all_rested);
        self.not_before = rested.max(run.began.saturating_add(self.interval));
    }

    /// Reports a run's read set to the event loop. Returns the result if it differs from the previous one.
    fn settle(&mut self, run: Run) -> Option<Outcome> {
        // Drop any run that a task abandoned, because its rows would be older than these.
        #[cfg(feature = "tokio")]
        drop(self.long_run.take());
        self.charge(&run);
        let shared = &self.reader.shared;
        let is_transient = run.outcome.as_ref().is_err_and(is_transient);
        let Some(read_set) = run.read_set.filter(|_| !is_transient) else {
            // A transient error says nothing about the rows, and the read set may be incomplete.
            self.seen = None;
            return Some(run.outcome);
        };
        self.is_due = false;
        shared.mailbox.send(ReaderMail::Watch(Box::new(Watched {
            id: self.id,
            database: self.reader.database.name.clone(),
            version: read_set.version,
            pages: read_set.pages,
            bell: Bell(self.alarm.clone()),
        })));
        if self.seen.replace(run.hash) == Some(run.hash) {
            return None;
        }
        shared.watches.results.fetch_add(1, Ordering::Relaxed);
        Some(run.outcome)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let shared = &self.reader.shared;
        shared.watches.open.fetch_sub(1, Ordering::Relaxed);
        let database = self.reader.database.name.clone();
        shared
            .mailbox
            .send(ReaderMail::WatchEnded(database, self.id));
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("database", &self.reader.database.name)
            .field("sql", &self.query.sql)
            .finish_non_exhaustive()
    }
}

impl Query {
    fn rows<T: FromRow>(&self, reader: &Reader) -> (Run, Vec<T>) {
        let mut rows = Vec::new();
        let run = self.run(reader, &mut |row| {
            rows.push(T::from_row(row)?);
            Ok(())
        });
        (run, rows)
    }

    /// Runs the query on the newest local version.
    fn run(&self, reader: &Reader, take: Take<'_>) -> Run {
        let (began, cpu_before) = (now_micros(), thread_cpu_micros());
        let mut sum = ResultHash::default();
        let (outcome, read_set) = reader.read_with_read_set(&self.sql, &self.values, &mut |row| {
            sum.add(row)?;
            take(row)
        });
        match &outcome {
            Ok(columns) => columns
                .iter()
                .for_each(|one| sum.put(b'c', one.name().as_bytes())),
            Err(error) => sum.put(b'e', error.to_string().as_bytes()),
        }
        Run {
            outcome,
            hash: sum.digest(),
            read_set,
            began,
            cpu_time: thread_cpu_micros().saturating_sub(cpu_before),
        }
    }
}

/// Returns whether an error may go away without any page changing: memory and disk errors, and interrupts.
fn is_transient(error: &Error) -> bool {
    const CODES: [i32; 6] = [5, 7, 9, 10, 13, 14];
    error.kind() == ErrorKind::Closed
        || (error.sqlite_code()).is_some_and(|code| CODES.contains(&(code & 0xff)))
}

fn micros(time: Duration) -> u64 {
    // Cap at half the range so that additions cannot overflow.
    u64::try_from(time.as_micros())
        .unwrap_or(u64::MAX)
        .min(u64::MAX / 2)
}

/// Returns the time remaining until `until`, capped at one day.
fn left(until: u64) -> Duration {
    let left = Duration::from_micros(until.saturating_sub(now_micros()));
    left.min(Duration::from_secs(24 * 60 * 60))
}

/// Wakes a thread.
pub(super) struct Unpark(pub(super) Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
