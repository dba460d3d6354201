//! The thread that turns the leader's commits into ticks. It never waits for the target, and pins only the versions of
//! its last tick.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use dq_server::internals::node::replay::Databases;
use dq_server::{Meter, Node, Reader};
use dq_vfs::PAGE_SIZE;
use indicatif::HumanBytes;
use ring::rand::{SystemRandom, generate};

use super::tick::{self, Versions};
use super::uploader::{QUEUE_MAX, Queue};
use super::{Position, StreamId, Time};
use crate::backup::is_user_data;
use crate::backup::scheduled::reporter::Reporter;
use crate::backup::scheduled::target::Target;
use crate::{Result, lock};

/// An idle stream gets an empty tick this often, which tells it from a dead one.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(60);

/// How often the leadership is confirmed, however rare ticks are.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long after a confirmation ticks may be taken. A deposed leader that wakes up later would claim that nothing had
/// changed meanwhile.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// With this many ticks waiting, they are taken at most once a second, so that a slow target can keep up.
const BACKLOG: usize = 10;

/// A larger step of the clock ends the stream.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(2);

/// A full backup is due early once the ticks since the last one exceed both this many bytes and the data.
const REPLAY_BYTES_MIN: u64 = 256 << 20;

/// How long a stopping node waits for its last ticks to be stored.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Records the changes of a node while it leads.
pub(crate) struct Ticker {
    meter: Meter,
    /// Its reads are confirmed by a quorum.
    reader: Reader,
    queue: Queue,
    stream: Mutex<Option<Stream>>,
}

struct Stream {
    term: u64,
    last: Position,
    versions: Versions,
    /// The monotonic clock at the last tick.
    ticked: Instant,
    /// The last moment at which this node is known to have led.
    confirmed: Instant,
    /// The size of the ticks since the last full backup, or `None` until the first one is published.
    replay_bytes: Option<u64>,
}

/// The committed state of the node.
struct Sample {
    /// The term in which it leads, if it does.
    term: Option<u64>,
    versions: Versions,
    time: Time,
    taken: Instant,
}

/// When to take a tick. The end of a leadership always gets one.
#[derive(Clone, Copy)]
enum Take {
    NotYet,
    IfChanged,
    Always,
}

impl Ticker {
    /// Starts the threads that take and upload ticks. They idle until a full backup begins a stream.
    pub(crate) fn start(
        node: &Node,
        every: Duration,
        target: Target,
        data: PathBuf,
        reporter: Arc<Reporter>,
    ) -> Result<Arc<Ticker>> {
        let ticker = Arc::new(Ticker::new(node)?);
        let (taking, uploading) = (ticker.clone(), ticker.clone());
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        named("dq-ticks").spawn(move || taking.run(every))?;
        named("dq-uploads").spawn(move || uploading.queue.upload(&target, &data, &reporter))?;
        Ok(ticker)
    }

    fn new(node: &Node) -> Result<Ticker> {
        Ok(Ticker {
            meter: node.meter().clone(),
            reader: node.reader("none")?.timeout(CONFIRMED_FOR / 2),
            queue: Queue::default(),
            stream: Mutex::default(),
        })
    }

    fn run(&self, every: Duration) {
        let mut due = Instant::now();
        loop {
            let left = due.saturating_duration_since(Instant::now());
            thread::sleep(left.min(CHECK_INTERVAL));
            let is_due = left <= CHECK_INTERVAL;
            let take = if is_due {
                Take::IfChanged
            } else {
                Take::NotYet
            };
            self.advance(&mut lock(&self.stream), take);
            if is_due {
                let is_behind = self.queue.len() >= BACKLOG;
                let every = if is_behind {
                    every.max(CHECK_INTERVAL)
                } else {
                    every
                };
                // The pause lets the other threads have the lock.
                due = (due + every).max(Instant::now() + every / 10);
            }
        }
    }

    /// Returns whether a full backup is needed to begin a stream, or to keep restores short.
    pub(crate) fn wants_backup(&self) -> bool {
        lock(&self.stream).as_ref().is_none_or(|stream| {
            let pages = stream
                .versions
                .values()
                .map(|it| u64::from(it.page_count()));
            let size = pages.sum::<u64>() * PAGE_SIZE as u64;
            stream.replay_bytes > Some(size.max(REPLAY_BYTES_MIN))
        })
    }

    /// Returns the state for a full backup, and begins a stream there if none is running. The caller must have checked
    /// that the target is this cluster's. Returns `None` if this node does not lead.
    pub(crate) fn begin_backup(&self) -> Option<(Position, Databases)> {
        let mut stream = lock(&self.stream);
        self.advance(&mut stream, Take::Always);
        if stream.is_none() {
            *stream = self.new_stream();
        }
        let stream = stream.as_ref()?;
        Some((stream.last, stream.versions.clone().into_iter().collect()))
    }

    /// Records that the backup which began last is in the target.
    pub(crate) fn published(&self) {
        if let Some(stream) = &mut *lock(&self.stream) {
            stream.replay_bytes = Some(0);
        }
    }

    /// Drops the stream if its first backup was not published, since its ticks can never be restored.
    pub(crate) fn end_backup(&self) {
        if let Some(stream) = lock(&self.stream).take_if(|it| it.replay_bytes.is_none()) {
            self.queue.discard(stream.last.stream);
        }
    }

    /// Takes a tick now, before the node stops.
    pub(crate) fn flush(&self) {
        self.advance(&mut lock(&self.stream), Take::Always);
    }

    /// Waits a few seconds for the remaining ticks to be stored.
    pub(crate) fn drain(&self) {
        if let Some(Position { time, .. }) = self.queue.drain(DRAIN_TIMEOUT) {
            log::warn!("stopping, although the changes from {time} on are not backed up");
        }
    }

    fn new_stream(&self) -> Option<Stream> {
        let (confirmed, sample) = (self.confirm()?, self.sample()?);
        let name = generate(&SystemRandom::new()).ok()?.expose();
        let term = sample.term?;
        self.queue.make_room();
        Some(Stream {
            term,
            last: Position {
                stream: StreamId(u64::from_le_bytes(name)),
                number: 0,
                time: sample.time,
            },
            versions: sample.versions,
            ticked: sample.taken,
            confirmed,
            replay_bytes: None,
        })
    }

    /// Waits until this node has all that the cluster had committed at the returned moment.
    fn confirm(&self) -> Option<Instant> {
        let asked = Instant::now();
        let read = self.reader.for_each("SELECT 1", (), |_| Ok(()));
        read.ok().map(|_| asked)
    }

    fn sample(&self) -> Option<Sample> {
        let (term, mut databases) = self.meter.databases_with_term()?;
        databases.retain(|(name, _)| is_user_data(name));
        // The clock is read last, so that the versions hold nothing later.
        Some(Sample {
            term,
            time: Time::now(),
            taken: Instant::now(),
            versions: databases.into_iter().collect(),
        })
    }

    /// Takes a tick if one is wanted, and ends the stream if it cannot go on.
    fn advance(&self, slot: &mut Option<Stream>, take: Take) {
        let Some(stream) = slot else { return };
        let is_old = stream.confirmed.elapsed() >= CHECK_INTERVAL / 2;
        let confirmed = is_old.then(|| self.confirm()).flatten();
        let Some(sample) = self.sample() else { return };
        let leads = sample.term == Some(stream.term);
        if leads && let Some(confirmed) = confirmed {
            stream.confirmed = confirmed;
        }
        let take = if leads { take } else { Take::Always };
        let recorded = stream.record(sample, take, &self.queue);
        if let Err(why) = &recorded {
            let time = stream.last.time;
            log::warn!("changes are not backed up from {time} until the next full backup: {why}");
        }
        if !leads || recorded.is_err() {
            *slot = None;
        }
    }
}

impl Stream {
    /// Queues a tick if one is wanted.
    ///
    /// # Errors
    /// The stream has to end.
    fn record(&mut self, sample: Sample, take: Take, queue: &Queue) -> Result<()> {
        let elapsed = sample.taken - self.ticked;
        let step = sample.time.millis() - self.last.time.millis() - elapsed.as_millis() as i64;
        if Duration::from_millis(step.unsigned_abs()) > CLOCK_STEP_MAX {
            bail!("the clock has jumped by {} s", step / 1000);
        }
        let is_wanted = match take {
            _ if elapsed >= HEARTBEAT => true,
            Take::NotYet => false,
            Take::IfChanged => tick::differ(&self.versions, &sample.versions),
            Take::Always => true,
        };
        if !is_wanted || sample.taken - self.confirmed > CONFIRMED_FOR {
            return Ok(());
        }
        let position = Position {
            stream: self.last.stream,
            number: self.last.number + 1,
            time: sample.time.max(self.last.time.next()),
        };
        let encoded = tick::encode(&position, &self.versions, &sample.versions, queue.room());
        let Some(object) = encoded else {
            let limit = HumanBytes(QUEUE_MAX as u64);
            bail!("more than {limit} of them would have to wait in memory");
        };
        self.replay_bytes = self.replay_bytes.map(|bytes| bytes + object.len() as u64);
        (self.last, self.versions, self.ticked) = (position, sample.versions, sample.taken);
        queue.push(position, object);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::scheduled::tests::node;

    /// Runs a test with a ticker that has a stream, and no threads.
    fn with_stream(test: impl FnOnce(&Ticker, Position, &dyn Fn())) {
        let dir = tempfile::tempdir().expect("a directory");
        let node = node(dir.path());
        let write = || {
            let sql = "CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (randomblob(9000))";
            node.pool("app").execute(sql, ()).expect("written");
        };
        write();
        let ticker = Ticker::new(&node).expect("it runs");
        let (first, _) = ticker.begin_backup().expect("it leads");
        test(&ticker, first, &write);
    }

    #[test]
    fn overflow_starts_a_new_stream_and_keeps_the_oldest_ticks() {
        with_stream(|ticker, first, write| {
            ticker.published();
            write();
            ticker.flush();
            assert!(!ticker.wants_backup());
            let filler = vec![0; ticker.queue.room() - 5000];
            ticker.queue.push(first, filler.into());
            write();
            ticker.flush();
            assert!(ticker.wants_backup());
            assert_eq!(ticker.queue.len(), 2);
            let (second, _) = ticker.begin_backup().expect("it leads");
            assert_ne!(second.stream, first.stream);
            write();
            ticker.flush();
            assert_eq!(ticker.queue.len(), 2);
            // The backup fails.
            ticker.end_backup();
            assert!(ticker.wants_backup());
            assert_eq!(ticker.queue.len(), 1);
        });
    }

    #[test]
    fn many_changes_bring_the_full_backup_forward() {
        with_stream(|ticker, first, _| {
            lock(&ticker.stream).as_mut().expect("begun").replay_bytes = Some(REPLAY_BYTES_MIN);
            assert!(!ticker.wants_backup());
            ticker.flush();
            assert!(ticker.wants_backup());
            assert_eq!(
                ticker.begin_backup().expect("it leads").0.stream,
                first.stream
            );
            ticker.published();
            assert!(!ticker.wants_backup());
        });
    }

    #[test]
    fn idle_stream_gets_heartbeats_while_it_is_confirmed_and_the_clock_is_steady() {
        with_stream(|ticker, _, _| {
            // The seconds that pass, the clock after them, the age of the confirmation, and the ticks taken.
            for (seconds, clock, age, ticks) in [
                (59, "12:00:59", 0, Some(0)),
                (60, "12:01:00", 0, Some(1)),
                (60, "12:01:00", 6, Some(0)),
                (1, "12:00:09", 0, None),
                (30, "12:00:01", 0, None),
            ] {
                let time = |clock| Time::parse(&format!("2026-12-29T{clock}Z")).expect("a time");
                let (mut stream, queue) =
                    (ticker.new_stream().expect("it leads"), Queue::default());
                let mut sample = ticker.sample().expect("it responds");
                (stream.last.time, sample.time) = (time("12:00:00"), time(clock));
                sample.taken = stream.ticked + Duration::from_secs(seconds);
                stream.confirmed = sample.taken - Duration::from_secs(age);
                let recorded = stream.record(sample, Take::IfChanged, &queue);
                assert_eq!(recorded.ok().map(|()| queue.len()), ticks, "{clock}");
            }
        });
    }
}
