//! The threads on which the reads of tasks take turns.
//!
//! Each running read needs a SQLite connection, and a new connection has to parse the schema. So only a few reads run at
//! once, on connections that stay warm, and the others queue. Two rules keep slow reads from holding up short ones:
//!
//! - A read gives up its turn once it proves slow, and keeps only its thread. The turn goes to the newest read, since
//!   the older ones may all be slow too.
//! - The queue serves different statements in rotation, each for a time slice, however many reads of one statement are waiting.
//!
//! A semaphore in front of tokio's blocking threads would not do. It also grants turns to futures that nobody is polling,
//! as in a buffered stream, and a read in the body of that stream's loop would then wait for ever.
//!
//! [`State`] makes all decisions. It has no threads or clock, so tests can run it on any schedule.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use dq_client::{Error, ErrorKind, Result};
use dq_os::lock;
use hashlink::LinkedHashMap;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use crate::io::sys::threads::named_thread;

/// A thread exits after this time without work.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// For how long a thread stays with the reads of one statement while others wait.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Bounds the threads when many databases are cold at once.
const WARM_UPS_PER_TURN: usize = 8;

thread_local! {
    /// The queue that this thread serves.
    static OWNER: OnceCell<Arc<ReadThreads>> = const { OnceCell::new() };
    /// When this thread's turn began.
    static TURN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// What the queue tells reads apart by: the hashes of their database's name and of their SQL.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Statement {
    database: u64,
    sql: u64,
}

type Job = Box<dyn FnOnce() + Send>;

type Pop = fn(&mut VecDeque<Job>) -> Option<Job>;

/// A queue of reads, and the threads that run them.
pub(super) struct ReadThreads {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Default)]
struct State {
    /// How many reads run at once, not counting slow ones.
    turns_max: usize,
    slow_after: Duration,
    threads_max: usize,
    /// The waiting reads of each statement. The statement at the front is next.
    queue: LinkedHashMap<Statement, VecDeque<Job>>,
    /// The statement of the read that was queued last.
    newest: Statement,
    /// When each read that has a turn began, oldest first.
    turns: VecDeque<Instant>,
    /// The database of each read that is [warming up](warm_up).
    warming: Vec<u64>,
    threads: usize,
    /// The threads that wait for [`ReadThreads::wake`].
    sleeping: usize,
    /// A thread has been woken or spawned, and has yet to look at the queue.
    is_waking: bool,
    /// A thread sleeps until the oldest turn expires.
    has_timer: bool,
    is_closed: bool,
}

/// What one thread remembers between its steps.
struct Worker {
    /// The statement that it has served last, and since when.
    serving: Option<Statement>,
    since: Instant,
}

/// What a thread does next.
enum Step {
    /// Run a read, whose turn has begun.
    Run(Job),
    Sleep {
        pause: Duration,
        is_timer: bool,
    },
    Exit,
}

/// How to get another thread to look at the queue.
enum Call {
    Wake,
    Spawn,
}

impl ReadThreads {
    /// Returns the threads for queries.
    pub(super) fn for_reads(cpus: usize) -> Arc<ReadThreads> {
        ReadThreads::new(cpus.max(2), Duration::from_millis(20), 512)
    }

    /// Returns the threads for watches. One write can wake thousands of them, and they must leave CPUs to the writers.
    pub(super) fn for_watches(cpus: usize) -> Arc<ReadThreads> {
        ReadThreads::new(cpus.div_ceil(4), Duration::from_millis(50), 32)
    }

    fn new(turns_max: usize, slow_after: Duration, threads_max: usize) -> Arc<ReadThreads> {
        Arc::new(ReadThreads {
            state: Mutex::new(State {
                turns_max,
                slow_after,
                threads_max,
                ..State::default()
            }),
            wake: Condvar::new(),
        })
    }

    /// Queues a read of `sql`, and returns its result or its panic. It is skipped if the future is dropped before it
    /// starts.
    ///
    /// # Errors
    /// No thread can be started.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        database: &[u8],
        sql: &str,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<thread::Result<T>> {
        let ((sender, result), runtime) = (oneshot::channel(), Handle::current());
        let job = Box::new(move || {
            if !sender.is_closed() {
                // Row conversions and SQL functions may expect the runtime, as on one of its blocking threads.
                let _entered = runtime.enter();
                // The caller may have gone meanwhile.
                let _ = sender.send(catch_unwind(AssertUnwindSafe(read)));
            }
        });
        let statement = Statement {
            database: xxh3_64(database),
            sql: xxh3_64(sql.as_bytes()),
        };
        self.push(statement, job).map_err(|error| {
            Error::new(
                ErrorKind::Io,
                format!("cannot start a thread for a read: {error}"),
            )
        })?;
        Ok(result.await.expect("a queued read always runs"))
    }

    /// Lets the threads exit as soon as they are idle.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.wake.notify_all();
    }

    fn push(self: &Arc<Self>, statement: Statement, job: Job) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.threads == 0 {
            self.spawn(&mut state)?;
        }
        state.push(statement, job);
        self.attend_queue(state);
        Ok(())
    }

    /// Makes sure that a thread will start the next read, either now or when the oldest turn expires.
    fn attend_queue(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        match state.call() {
            Some(Call::Wake) => {
                drop(state);
                self.wake.notify_one();
            }
            Some(Call::Spawn) => {
                if let Err(error) = self.spawn(&mut state) {
                    log::debug!("a read has to wait: cannot start a thread: {error}");
                }
            }
            None => {}
        }
    }

    fn spawn(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let threads = Arc::clone(self);
        named_thread("dq-read").spawn(move || threads.work())?;
        state.spawned();
        Ok(())
    }

    fn work(self: &Arc<Self>) {
        OWNER.with(|owner| {
            owner.get_or_init(|| Arc::clone(self));
        });
        let mut state = lock(&self.state);
        let mut worker = state.started(Instant::now());
        loop {
            let now = Instant::now();
            match state.step(&mut worker, now) {
                Step::Run(job) => {
                    TURN.set(Some(now));
                    self.attend_queue(state);
                    job();
                    state = lock(&self.state);
                    state.end_turn(TURN.take());
                }
                Step::Sleep { pause, is_timer } => {
                    let woken = self.wake.wait_timeout(state, pause);
                    state = woken.unwrap_or_else(PoisonError::into_inner).0;
                    state.woke(is_timer);
                }
                Step::Exit => return,
            }
        }
    }
}

/// Runs `work`, which opens a connection or loads its schema. That time does not make a read slow. Otherwise a large schema
/// would admit ever more reads, each of which loads it again.
pub(super) fn warm_up<T>(database: &[u8], work: impl FnOnce() -> T) -> T {
    struct Warming(Arc<ReadThreads>, u64);
    impl Drop for Warming {
        fn drop(&mut self) {
            let mut state = lock(&self.0.state);
            let now = Instant::now();
            state.end_warm_up(self.1, now);
            TURN.set(Some(now));
            // A read may have waited only for the limit on warm-ups.
            self.0.attend_queue(state);
        }
    }

    let _warming = TURN.get().and_then(|_| {
        let threads = OWNER.with(|owner| owner.get().cloned())?;
        let mut state = lock(&threads.state);
        let database = xxh3_64(database);
        state.begin_warm_up(database, TURN.take());
        threads.attend_queue(state);
        Some(Warming(threads, database))
    });
    work()
}

impl State {
    fn push(&mut self, statement: Statement, job: Job) {
        self.newest = statement;
        match self.queue.get_mut(&statement) {
            Some(waiting) => waiting.push_back(job),
            None => drop(self.queue.insert(statement, VecDeque::from([job]))),
        }
    }

    /// Returns how to call another thread, if the queue needs one.
    fn call(&mut self) -> Option<Call> {
        let is_timed = self.has_timer && self.next_in_rotation().is_none();
        if self.queue.is_empty() || self.is_waking || is_timed {
            None
        } else if self.sleeping > 0 {
            self.is_waking = true;
            Some(Call::Wake)
        } else {
            (self.threads < self.threads_max).then_some(Call::Spawn)
        }
    }

    fn spawned(&mut self) {
        self.threads += 1;
        self.is_waking = true;
    }

    fn started(&mut self, now: Instant) -> Worker {
        self.is_waking = false;
        Worker {
            serving: None,
            since: now,
        }
    }

    fn woke(&mut self, was_timer: bool) {
        self.sleeping -= 1;
        self.has_timer &= !was_timer;
        self.is_waking = false;
    }

    /// Decides what a thread does that has just started, woken or finished a read.
    fn step(&mut self, worker: &mut Worker, now: Instant) -> Step {
        let taken = self.turns.len();
        self.turns.retain(|began| now - *began < self.slow_after);
        if let Some(next) = self.next_in_rotation() {
            let (preferred, pop): (_, Pop) = if self.turns.len() < taken {
                (Some(self.newest), VecDeque::pop_back)
            } else {
                let has_time = now - worker.since < TIME_SLICE;
                (worker.serving.filter(|_| has_time), VecDeque::pop_front)
            };
            let preferred = preferred.filter(|it| self.has_turn(it));
            let job = preferred.and_then(|it| self.take(it, pop)).or_else(|| {
                (worker.serving, worker.since) = (Some(next), now);
                self.take(next, VecDeque::pop_front)
            });
            self.turns.push_back(now);
            return Step::Run(job.expect("a statement stays in the queue only while it has reads"));
        }
        let is_timer = !self.queue.is_empty() && !self.has_timer;
        // Sleepers are woken in rotation, so a trickle of reads would keep all threads of a burst alive.
        let is_surplus = self.sleeping > 2 * self.turns_max;
        let pause = if is_timer {
            self.slow_after - (now - *self.turns.front().unwrap_or(&now))
        } else if self.is_closed || is_surplus || now - worker.since >= KEEP_ALIVE {
            self.threads -= 1;
            return Step::Exit;
        } else {
            KEEP_ALIVE
        };
        self.has_timer |= is_timer;
        self.sleeping += 1;
        Step::Sleep { pause, is_timer }
    }

    /// Returns whether a read of this statement may start. A warm-up takes a turn only from its own database.
    fn has_turn(&self, statement: &Statement) -> bool {
        let own = self.warming.iter().filter(|it| **it == statement.database);
        self.turns.len() + own.count() < self.turns_max
    }

    fn next_in_rotation(&self) -> Option<Statement> {
        if self.turns.len() >= self.turns_max
            || self.warming.len() >= WARM_UPS_PER_TURN * self.turns_max
        {
            return None;
        }
        self.queue.keys().copied().find(|it| self.has_turn(it))
    }

    fn begin_warm_up(&mut self, database: u64, turn: Option<Instant>) {
        self.end_turn(turn);
        self.warming.push(database);
    }

    /// Gives the read a new turn, even if none is free.
    fn end_warm_up(&mut self, database: u64, now: Instant) {
        if let Some(at) = self.warming.iter().position(|it| *it == database) {
            self.warming.swap_remove(at);
        }
        self.turns.push_back(now);
    }

    /// Ends the turn that began at this time, unless it has expired.
    fn end_turn(&mut self, own: Option<Instant>) {
        if let Some(at) = self.turns.iter().position(|began| Some(*began) == own) {
            self.turns.remove(at);
        }
    }

    /// Takes a read of this statement, and sends its others to the back of the queue.
    fn take(&mut self, statement: Statement, pop: Pop) -> Option<Job> {
        let mut waiting = self.queue.remove(&statement)?;
        let job = pop(&mut waiting);
        if !waiting.is_empty() {
            self.queue.insert(statement, waiting);
        }
        job
    }
}

impl fmt::Debug for ReadThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadThreads").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod schedules;

#[cfg(test)]
mod tests {
    use crossbeam_channel::{Receiver, Sender, unbounded};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(120);

    /// Queues a read of each statement. It reports its start, and runs until the returned sender is dropped.
    fn queue(
        threads: &Arc<ReadThreads>,
        database: &[u8],
        statements: &[u64],
    ) -> (Receiver<u64>, Sender<()>) {
        let ((report, started), (hold, released)) = (unbounded(), unbounded::<()>());
        let database = xxh3_64(database);
        for &sql in statements {
            let (report, released) = (report.clone(), released.clone());
            let job = Box::new(move || {
                report.send(sql).unwrap();
                released.recv().unwrap_err();
                thread::sleep(TIME_SLICE);
            });
            threads.push(Statement { database, sql }, job).unwrap();
        }
        (started, hold)
    }

    #[test]
    fn statements_take_turns_on_few_threads() {
        let threads = ReadThreads::new(1, TIMEOUT, 512);
        let (first, hold) = queue(&threads, b"a", &[0]);
        first.recv_timeout(TIMEOUT).unwrap();
        let (started, _) = queue(&threads, b"a", &[1, 1, 1, 1, 2, 2, 3]);
        drop(hold);
        assert_eq!(Vec::from_iter(started), [1, 2, 3, 1, 2, 1, 1]);
        assert!(lock(&threads.state).threads <= 2);
    }

    #[test]
    fn warm_up_holds_only_its_database_and_an_expired_turn_goes_to_the_newest_read() {
        let threads = ReadThreads::new(1, Duration::from_millis(1), 2);
        let (proceed, proceeds) = crossbeam_channel::bounded::<()>(0);
        let job = Box::new(move || {
            warm_up(b"a", || proceeds.iter().take(2).count());
            proceeds.recv().unwrap_err();
        });
        threads.push(Statement::default(), job).unwrap();
        proceed.send(()).unwrap();
        let (other, _) = queue(&threads, b"b", &[1]);
        other.recv_timeout(TIMEOUT).unwrap();
        let (started, _hold) = queue(&threads, b"a", &[1, 2, 3]);
        started.recv_timeout(Duration::from_millis(50)).unwrap_err();
        proceed.send(()).unwrap();
        assert_eq!(started.recv_timeout(TIMEOUT), Ok(3));
    }

    #[test]
    fn slow_reads_give_up_their_turns_up_to_the_thread_limit() {
        let threads = ReadThreads::new(2, Duration::from_millis(1), 10);
        let (started, hold) = queue(&threads, b"a", &[1; 30]);
        for _ in 0..10 {
            started.recv_timeout(TIMEOUT).unwrap();
        }
        assert_eq!(lock(&threads.state).threads, 10);
        drop(hold);
        assert_eq!(started.iter().count(), 20);
    }
}
