//! The SQL worker pool, which runs statements that are too slow for the event loop.
//!
//! A few core threads always exist. When the [`Schedule`] admits more statements than that, an extra thread is spawned
//! for each and exits afterwards. Only then do long statements have their CPU priority lowered, since that also makes
//! them yield to every other program on the host.
//! Those that hold a write lock are exempt, because every other writer of their database is waiting for them.

use std::convert::Infallible;
use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use dq_os::lock;
use dq_vfs::{InterruptHandle, Notice};

use super::mailbox::{Mail, Mailbox};
use super::sys::threads;
use crate::exec::{self, Finished, Job, Outcome};
use crate::node::sessions::connection::ConnId;
use priority::{Priority, Thread};
use queue::{Client, LONG_MS, LaneKind, Schedule};

pub(crate) mod priority;
pub(crate) mod queue;

/// How long a stop waits for interrupted statements. A single call to an SQL function cannot be interrupted.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of recent statements that forced the event loop to change threads. Beyond it, the rest of a burst
/// starts on workers.
const MOVED_MAX: usize = 8;

/// Once this many statements have started, one that would have to pause is cancelled instead, because each occupies a
/// thread.
const STARTED_MAX: usize = 1024;

const TOO_MANY: &str = "interrupted: this node has too many long statements; try again later";

/// How often a paused statement checks for an interrupt.
const PAUSE_POLL: Duration = Duration::from_millis(100);

/// An inline statement that runs this long counts as having blocked the event loop.
pub(crate) const BLOCKED_MICROS: u64 = 5000;

/// Its session's statements then run on workers for this multiple of the blocking time.
const PENALTY_FACTOR: u64 = 10;

/// Once this many penalties apply to one address, they cover all of its connections.
const ADDRESS_PENALTIES_MAX: usize = 4;

/// The same happens once their blocking times add up to this. A single penalty contributes at most half.
const ADDRESS_BLOCKED_MICROS: u64 = 30_000;

/// With more statements than core threads, a statement's priority is lowered after it has run this long.
const LOWERED_MS: u64 = 100;

/// The same threshold when many statements are running, since a burst would otherwise starve the event loop.
const LOWERED_SOON_MS: u64 = 3;

/// A guard held by every thread that may run a statement. A stop waits until all are dropped.
pub(crate) type WorkGuard = Sender<Infallible>;

/// The thread that is currently running a job, if any.
type RunnerSlot = Arc<Mutex<Option<Runner>>>;

#[derive(Debug)]
struct Runner {
    thread: Thread,
    /// Its index, if it is a core thread.
    number: Option<usize>,
}

type Queued = (ConnId, Box<Job>, RunnerSlot, LaneKind);

/// A statement in the schedule.
#[derive(Debug)]
enum QueueEntry {
    Start(Queued, Client),
    /// It has already started, and is paused until it receives a message.
    Resume(Sender<bool>),
}

/// A statement that started on the event loop and kept its thread when the loop moved.
#[derive(Debug)]
pub(crate) struct Moved {
    /// Serial number of its session.
    pub session: u64,
    pub client: Client,
    /// It blocked the event loop in a single step.
    pub is_stuck: bool,
    /// The thread that it runs on.
    pub thread: Thread,
    /// Interrupts it.
    pub interrupt: InterruptHandle,
}

/// A statement running off the event loop.
#[derive(Debug)]
struct Running {
    session: u64,
    client: Client,
    since: u64,
    slot: RunnerSlot,
    interrupt: InterruptHandle,
    /// It started on the event loop.
    is_moved: bool,
    has_write_lock: bool,
    /// It may still be in the schedule's queue.
    has_paused: bool,
    priority: Priority,
}

/// State shared by the worker threads.
#[derive(Clone, Debug)]
struct Pool {
    mailbox: Mailbox,
    queue: Receiver<Queued>,
    work_guard: WorkGuard,
}

impl Pool {
    /// Spawns a worker. A core thread (one with a number) runs jobs until the queue closes or its priority is lowered.
    /// An extra thread exits after one job.
    fn spawn(&self, number: Option<usize>) -> io::Result<()> {
        let pool = self.clone();
        let name = number.map_or("dq-sql".to_owned(), |number| format!("dq-sql-{number}"));
        // A panic must stop the node, because the lost job may hold its database's write lock.
        threads::spawn(&name, &self.mailbox, move || {
            if number.is_none() {
                let job = pool.queue.try_iter().take(1);
                return job.for_each(|job| pool.run(job, None));
            }
            while !Thread::current().is_lowered()
                && let Ok(job) = pool.queue.recv()
            {
                pool.run(job, number);
            }
        })?;
        Ok(())
    }

    fn run(&self, (conn, job, slot, kind): Queued, number: Option<usize>) {
        let thread = Thread::current();
        *lock(&slot) = Some(Runner { thread, number });
        // Without mutexes in SQLite, a paused statement would block all others.
        let finished = Box::new(
            if kind == LaneKind::ShortRead && !dq_vfs::is_single_threaded() {
                self.run_short(*job)
            } else {
                exec::run(*job)
            },
        );
        *lock(&slot) = None;
        self.mailbox.send(Mail::Finished(conn, finished));
    }

    /// Runs a read that is expected to be short. If it turns out to be slow, it pauses until the schedule has a slot
    /// for a long read, so that it uses neither CPU nor a short read's slot meanwhile.
    fn run_short(&self, job: Job) -> Finished {
        let (mailbox, session) = (self.mailbox.clone(), job.session);
        let interrupt = job.handle.interrupt_handle();
        let was_cancelled = Arc::new(AtomicBool::new(false));
        let cancelled = was_cancelled.clone();
        let pause: Notice = Arc::new(move || {
            let resume = mailbox.ask(|reply| Mail::Slow(session, reply));
            let mut reply = resume.recv_timeout(PAUSE_POLL);
            while reply == Err(RecvTimeoutError::Timeout) && !interrupt.is_pending() {
                reply = resume.recv_timeout(PAUSE_POLL);
            }
            if reply == Ok(false) {
                cancelled.store(true, Ordering::Relaxed);
                interrupt.interrupt();
            }
        });
        let mut finished = exec::run_with_notice(job, &pause);
        if let Outcome::Failed { message, .. } = &mut finished.outcome
            && was_cancelled.load(Ordering::Relaxed)
        {
            *message = TOO_MANY.into();
        }
        finished
    }

    /// Lowers the priority of a job's thread, first replacing it if it is a core thread. Returns `None` if the job has
    /// no thread or the replacement cannot be spawned.
    fn lower(&self, slot: &RunnerSlot, priority: Priority) -> Option<()> {
        let mut slot = lock(slot);
        let runner = slot.as_mut()?;
        if runner.number.is_some() {
            let log_failure =
                |error| log::debug!("cannot lower the priority of a long statement: {error}");
            self.spawn(runner.number).map_err(log_failure).ok()?;
            runner.number = None;
        }
        runner.thread.lower(priority);
        Some(())
    }
}

/// The worker threads and their queue of statements.
#[derive(Debug)]
pub(crate) struct Workers {
    pool: Pool,
    /// The number of core threads.
    threads: usize,
    jobs: Sender<Queued>,
    schedule: Schedule<QueueEntry>,
    running: Vec<Running>,
    /// Sessions that blocked the event loop, and whose statements run on workers until the penalty expires.
    penalties: Vec<Penalty>,
    ended: Receiver<Infallible>,
}

#[derive(Debug)]
struct Penalty {
    until: u64,
    client: Client,
    session: u64,
    /// Its contribution towards [`ADDRESS_BLOCKED_MICROS`].
    micros: u64,
}

impl Workers {
    /// Starts `count` threads.
    pub(crate) fn start(count: NonZeroUsize, mailbox: &Mailbox) -> io::Result<Workers> {
        let (jobs, queue) = unbounded();
        let (work_guard, ended) = bounded(0);
        let pool = Pool {
            mailbox: mailbox.clone(),
            queue,
            work_guard,
        };
        for number in 0..count.get() {
            pool.spawn(Some(number))?;
        }
        Ok(Workers {
            pool,
            threads: count.get(),
            jobs,
            schedule: Schedule::new(count.get()),
            running: Vec::new(),
            penalties: Vec::new(),
            ended,
        })
    }

    /// Queues a job. The queue is bounded because each connection has at most one request in flight.
    pub(crate) fn run(&mut self, now: u64, conn: ConnId, client: Client, job: Box<Job>) {
        let session = job.session;
        let has_blocked_loop = self
            .penalties
            .iter()
            .any(|penalty| penalty.session == session);
        let kind = if job.rights.has_write_lock {
            LaneKind::Write
        } else if job.rights.inline && !has_blocked_loop {
            LaneKind::ShortRead
        } else {
            LaneKind::Read
        };
        let start = QueueEntry::Start((conn, job, RunnerSlot::default(), kind), client);
        self.schedule.push(client, session, kind, start);
        self.tick(now);
    }

    /// Requeues a statement that turned out to be slow as a long read, or cancels it if too many have started.
    pub(crate) fn paused(&mut self, now: u64, session: u64, resume: Sender<bool>) {
        let is_crowded = self.running.len() > STARTED_MAX;
        let Some(running) = self.running.iter_mut().find(|it| it.session == session) else {
            return;
        };
        running.has_paused = true;
        let client = running.client;
        self.schedule.ended(session);
        if is_crowded && !self.schedule.has_capacity(client, LaneKind::Read) {
            // The receiver is gone if the statement was interrupted.
            let _ = resume.send(false);
        } else {
            self.schedule
                .push(client, session, LaneKind::Read, QueueEntry::Resume(resume));
        }
        self.tick(now);
    }

    /// Starts the jobs that may run now, and adjusts the priorities of running ones.
    pub(crate) fn tick(&mut self, now: u64) {
        self.deprioritise_long(now);
        while let Some(next) = self.schedule.next(now) {
            let (next, client) = match next {
                QueueEntry::Start(next, client) => (next, client),
                QueueEntry::Resume(resume) => {
                    // The receiver is gone if the statement was interrupted.
                    let _ = resume.send(true);
                    continue;
                }
            };
            let (_, job, slot, _) = &next;
            self.running.push(Running {
                session: job.session,
                client,
                has_write_lock: job.rights.has_write_lock,
                has_paused: false,
                since: now,
                slot: slot.clone(),
                interrupt: job.handle.interrupt_handle(),
                is_moved: false,
                priority: Priority::Usual,
            });
            // The threads live as long as the sender.
            let _ = self.jobs.send(next);
            let is_here = |it: &&Running| !it.is_moved && it.priority == Priority::Usual;
            let here = self.running.iter().filter(is_here);
            // If another thread has already taken the job, that thread was idle anyway.
            if here.count() > self.threads
                && let Err(error) = self.pool.spawn(None)
            {
                log::warn!("a long statement has to wait: cannot start a thread: {error}");
            }
        }
    }

    /// Lowers the priority of long statements. An interrupted statement gives up its slot even if it has not finished,
    /// because it may spend hours in one step for a client that has gone.
    fn deprioritise_long(&mut self, now: u64) {
        let steps = self.lowering();
        for running in &mut self.running {
            let due = steps.iter().rfind(|(ms, _)| now >= running.since + ms);
            if let Some(&(_, priority)) = due
                && priority > running.priority
                && !running.has_write_lock
                && self.pool.lower(&running.slot, priority).is_some()
            {
                running.priority = priority;
            }
            if now >= running.since + LOWERED_MS && running.interrupt.is_pending() {
                self.schedule.ended(running.session);
            }
        }
    }

    /// Returns the running times after which statements get a lower priority.
    fn lowering(&self) -> &'static [(u64, Priority)] {
        if self.running.len() > 2 * self.threads {
            &[
                (LOWERED_SOON_MS, Priority::Low),
                (LONG_MS, Priority::Lowest),
            ]
        } else if self.running.len() > self.threads {
            &[(LOWERED_MS, Priority::Low)]
        } else {
            &[]
        }
    }

    /// Records that a job has finished.
    pub(crate) fn finished(&mut self, now: u64, job: &Finished) {
        self.schedule.ended(job.session);
        for running in self.running.extract_if(.., |it| it.session == job.session) {
            if running.has_paused {
                self.schedule.withdraw(running.client, running.session);
            }
        }
        self.tick(now);
    }

    /// Adopts a job that started on the event loop and kept its thread.
    pub(crate) fn moved(&mut self, now: u64, moved: Moved, has_lock: bool) {
        let kind = LaneKind::of_long(has_lock);
        self.schedule.began(now, moved.client, moved.session, kind);
        if moved.is_stuck {
            self.penalise(
                u64::MAX,
                moved.client,
                moved.session,
                ADDRESS_BLOCKED_MICROS,
            );
        }
        // The event loop has only just changed threads, and must not compete with the many statements it left behind.
        let priority = if self.running.len() >= self.threads && !has_lock {
            Priority::Low
        } else {
            Priority::Usual
        };
        moved.thread.lower(priority);
        let runner = Runner {
            thread: moved.thread,
            number: None,
        };
        self.running.push(Running {
            session: moved.session,
            client: moved.client,
            has_write_lock: has_lock,
            has_paused: false,
            since: now,
            slot: Arc::new(Mutex::new(Some(runner))),
            interrupt: moved.interrupt,
            is_moved: true,
            priority,
        });
    }

    /// Penalises a session whose job blocked the event loop for this long.
    pub(crate) fn blocked_loop(&mut self, now: u64, client: Client, session: u64, micros: u64) {
        self.penalise(
            now + micros * PENALTY_FACTOR / 1000,
            client,
            session,
            micros,
        );
    }

    fn penalise(&mut self, until: u64, client: Client, session: u64, micros: u64) {
        self.penalties.push(Penalty {
            until,
            client,
            session,
            micros: micros.min(ADDRESS_BLOCKED_MICROS / 2),
        });
    }

    /// A cheap check for whether any statement might have to be kept off the event loop.
    pub(crate) fn any_penalised(&self) -> bool {
        !self.penalties.is_empty() || !self.running.is_empty()
    }

    /// Returns whether one more statement of this client could continue at once if it turned out to be long.
    pub(crate) fn has_capacity(&self, client: Client, has_lock: bool) -> bool {
        self.schedule
            .has_capacity(client, LaneKind::of_long(has_lock))
    }

    /// Returns whether this session's statements must stay off the event loop, because it or several others at its
    /// address recently blocked the loop.
    pub(crate) fn is_penalised(&mut self, now: u64, client: Client, session: u64) -> bool {
        let running = &self.running;
        // The penalty for a stuck statement lasts until it finishes.
        let is_stuck = |penalty: &Penalty| running.iter().any(|it| it.session == penalty.session);
        self.penalties.retain(|penalty| match penalty.until {
            u64::MAX => is_stuck(penalty),
            until => until > now,
        });
        let is_recent = |running: &&Running| running.is_moved && now < running.since + LOWERED_MS;
        let moved = self.running.iter().filter(is_recent);
        let mut here = self
            .penalties
            .iter()
            .filter(|penalty| penalty.client == client);
        moved.count() >= MOVED_MAX
            || here.clone().count() >= ADDRESS_PENALTIES_MAX
            || here.clone().map(|penalty| penalty.micros).sum::<u64>() >= ADDRESS_BLOCKED_MICROS
            || here.any(|penalty| penalty.session == session)
    }

    /// Returns the time at which [`Workers::tick`] is due.
    pub(crate) fn deadline(&self, now: u64) -> Option<u64> {
        let steps = self.lowering();
        let running = self.running.iter();
        let times = steps.iter().map(|(ms, _)| *ms).chain([LOWERED_MS]);
        let lowered = running.flat_map(|it| times.clone().map(move |ms| it.since + ms));
        let next = lowered.filter(|at| *at > now).min();
        next.into_iter().chain(self.schedule.deadline(now)).min()
    }

    /// Returns the number of waiting jobs.
    pub(crate) fn queued(&self) -> usize {
        self.schedule.waiting()
    }

    /// Returns a guard for a thread outside the pool that runs jobs.
    pub(crate) fn work_guard(&self) -> WorkGuard {
        self.pool.work_guard.clone()
    }

    /// Waits for the running jobs, which the caller has interrupted. Jobs that do not stop in time keep running
    /// harmlessly, since each owns its data.
    pub(crate) fn stop(self) {
        drop((self.jobs, self.schedule, self.pool));
        if self.ended.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            log::warn!("stopping without waiting for a statement that cannot be interrupted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pool with one worker, and the receiver for its mail.
    fn workers() -> (Workers, Receiver<Mail>) {
        let (mailbox, mail) = Mailbox::detached();
        let workers = Workers::start(NonZeroUsize::MIN, &mailbox);
        (workers.expect("started"), mail)
    }

    /// Returns which of ten sessions at this address are kept off the event loop.
    fn penalised(workers: &mut Workers, now: u64, client: Client) -> Vec<u64> {
        let is_penalised = |session: &u64| workers.is_penalised(now, client, *session);
        (0..10).filter(is_penalised).collect()
    }

    #[test]
    fn interrupted_statement_frees_its_slot() {
        let (mut workers, _mail) = workers();
        let vfs = dq_vfs::Vfs::register().expect("registered");
        let db = dq_vfs::Db::open(&vfs, b"stuck", dq_vfs::Version::empty(1)).expect("opens");
        let moved = Moved {
            session: 1,
            client: None,
            is_stuck: true,
            thread: Thread::current(),
            interrupt: db.interrupt_handle(),
        };
        workers.moved(0, moved, false);
        workers.tick(LOWERED_MS);
        assert_eq!(workers.schedule.running(), 1);
        db.interrupt_handle().interrupt();
        workers.tick(LOWERED_MS + 1);
        assert_eq!(workers.schedule.running(), 0);
    }

    #[test]
    fn penalty_covers_session_then_whole_address() {
        let (mut workers, _mail) = workers();
        let [one, other] = [1, 2].map(|number| Some([10, 0, 0, number].into()));
        for session in 0..3 {
            workers.blocked_loop(1000, one, session, BLOCKED_MICROS);
        }
        let until = 1000 + BLOCKED_MICROS * PENALTY_FACTOR / 1000;
        assert_eq!(penalised(&mut workers, until - 1, one), [0, 1, 2]);
        workers.blocked_loop(1000, one, 3, BLOCKED_MICROS);
        assert_eq!(penalised(&mut workers, until - 1, one).len(), 10);
        assert!(penalised(&mut workers, until - 1, other).is_empty());
        assert!(penalised(&mut workers, until, one).is_empty());
        assert!(!workers.any_penalised());

        workers.blocked_loop(2000, one, 0, ADDRESS_BLOCKED_MICROS);
        assert_eq!(penalised(&mut workers, 2000, one), [0]);
        workers.blocked_loop(2000, one, 1, ADDRESS_BLOCKED_MICROS / 2);
        assert_eq!(
            penalised(&mut workers, 2000, one).len(),
            10,
            "two long ones"
        );
    }
}
