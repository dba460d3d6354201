//! Turns samples into ticks. During a run it never waits for the store, and pins only the versions of its last tick.
//!
//! A run ends when the term changes, the queue overflows or is stuck, the clock jumps, or samples fail for a while. The next run
//! always begins in the same way, from what the store has.

mod last;

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_os::lock;

use super::resume::{self, Tip};
use super::uploader::{Kind, Queue};
use super::{Context, POLL_INTERVAL, Sample, caught, check_encryption};
use crate::Result;
use crate::archive::lineage::{self, Lineage};
use crate::archive::runs::Runs;
use crate::format::encryption::Identities;
use crate::format::object::Object;
use crate::format::position::{Position, Run};
use crate::format::tick::{self, Before, Keys, Versions};
use crate::format::time::Time;
use crate::format::timing::IDLE_MAX;
use crate::format::timing::{CONFIRMED_FOR, HEARTBEAT};

/// How often the source is sampled, however rare ticks are.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// After this long without a sample, the next tick would wrongly claim that nothing had changed meanwhile.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// With this many ticks waiting, they are taken at most once a second.
const BACKLOG: usize = 10;

/// A larger step of the clock ends the run.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(2);

/// A hash list follows this many ticks or bytes, which bounds what the next writer has to read.
const UNLISTED_TICKS_MAX: usize = 1000;
const UNLISTED_BYTES_MAX: u64 = 64 << 20;

/// The delay after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// How often a writer that stands by looks at the other one's run, and how late that one's ticks may be.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a stopping writer waits for its run to begin, and how long for another writer or a store that is failing.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_GRACE: Duration = Duration::from_secs(2);

/// How long a stopping writer waits for its last ticks to be stored.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Ticker {
    context: Arc<Context>,
    every: Duration,
    queue: Queue,
    /// How often the queue has been emptied without being stored.
    discards: AtomicU64,
    active: Mutex<Option<Active>>,
    standby: Mutex<Option<Standby>>,
    /// The last run that this writer has begun.
    begun: Mutex<Option<Run>>,
}

/// The run being written.
struct Active {
    lineage: Lineage,
    keys: Keys,
    last: Position,
    /// The sample of the last tick.
    sample: Sample,
    /// When the last sample was taken, with or without a tick.
    sampled: Instant,
    /// The number and size of the ticks since the last hash list.
    unlisted: (usize, u64),
}

/// What a writer that stands by last saw.
struct Standby {
    term: Option<u64>,
    /// The other writer's last tick, and the state that it stored, if that can be read.
    end: Option<Position>,
    tip: Option<Tip>,
    /// When its next tick is overdue.
    deadline: Instant,
    /// When to look at the store again.
    next_poll: Instant,
    /// This writer is stopping, and the other one has stored all earlier changes.
    may_stop: bool,
}

impl Standby {
    /// Returns whether the store has this state or a later one. The index alone also moves when a lease is renewed.
    fn covers(&self, sample: &Sample) -> bool {
        self.term == sample.term
            && self.tip.as_ref().is_some_and(|tip| {
                tip.position.index >= sample.index
                    || Before::Hashes(&tip.hashes).ids() == tick::ids(&sample.versions)
            })
    }
}

/// When to take a tick. The end of a term always gets one.
#[derive(Clone, Copy)]
enum Take {
    NotYet,
    IfChanged,
    Always,
}

impl Ticker {
    pub(crate) fn new(context: Arc<Context>, every: Duration) -> Ticker {
        Ticker {
            queue: Queue::new(&context.scratch),
            discards: AtomicU64::default(),
            context,
            every,
            active: Mutex::default(),
            standby: Mutex::default(),
            begun: Mutex::default(),
        }
    }

    /// Takes ticks until the writer stops.
    pub(crate) fn take_ticks(&self) {
        let (mut due, mut taken, mut wait) = (Instant::now(), Instant::now(), Duration::ZERO);
        while self.context.sleep(wait) {
            if lock(&self.standby)
                .as_ref()
                .is_some_and(|it| Instant::now() < it.next_poll)
            {
                wait = POLL_INTERVAL;
                continue;
            }
            if self.position().is_none() {
                wait = match caught(|| self.resume()) {
                    // An election is not a failure of the backup.
                    Err(_) if self.context.source.term().is_none() => POLL_INTERVAL,
                    resumed => self.or_report(resumed),
                };
                continue;
            }
            if Instant::now() < due {
                self.advance(&mut lock(&self.active), Take::NotYet);
            } else if taken.elapsed() < self.queue.pace() {
                self.advance(&mut lock(&self.active), Take::NotYet);
                due = Instant::now() + self.every.min(SAMPLE_INTERVAL);
            } else {
                self.advance(&mut lock(&self.active), Take::IfChanged);
                taken = Instant::now();
                let is_behind = self.queue.len() >= BACKLOG;
                let every = self.every.max(SAMPLE_INTERVAL * is_behind.into());
                // The pause lets the other threads have the lock.
                due = (due + every).max(Instant::now() + every / 10);
            }
            wait = due
                .saturating_duration_since(Instant::now())
                .min(SAMPLE_INTERVAL);
        }
    }

    /// Stores ticks until the writer stops.
    pub(crate) fn upload(&self) {
        // The pause lets the scheduler have its turn.
        const PAUSE: Duration = Duration::from_millis(1);
        let mut wait = PAUSE;
        while self.context.sleep(wait) {
            self.queue.wait_while(|count| count == 0, RETRY);
            wait = self.or_report(caught(|| self.store().map(|()| PAUSE)));
        }
    }

    fn or_report(&self, wait: Result<Duration>) -> Duration {
        wait.unwrap_or_else(|error| {
            self.context.reporter.changes_failed(&*error);
            RETRY
        })
    }

    /// Stores the ticks that have been taken.
    pub(crate) fn store(&self) -> Result<()> {
        let stored = self.queue.store(&self.context);
        if self.queue.is_stuck() {
            // The next run takes the same changes from the databases again. No tick may be added in between.
            let (_begun, mut slot) = (lock(&self.begun), lock(&self.active));
            if let Some((Position { time, .. }, why)) = self.queue.discard_if_stuck() {
                log::warn!("changes are not backed up from {time} until the backup resumes: {why}");
                self.discards.fetch_add(1, SeqCst);
                *slot = None;
            }
        }
        Ok(stored?)
    }

    /// Returns the last tick, while a run is being written.
    pub(crate) fn position(&self) -> Option<Position> {
        lock(&self.active).as_ref().map(|active| active.last)
    }

    /// Ends the run, so that the checks for a new one apply.
    pub(crate) fn end_run(&self) {
        *lock(&self.active) = None;
    }

    /// Ends the run if the store has been claimed anew, since the new tenure inherits none of its later ticks.
    pub(crate) fn end_run_unless_under(&self, tenure: Option<&String>) -> bool {
        let is_outdated =
            |it: &mut Active| tenure.is_some() && tenure != it.lineage.tenure.as_ref();
        lock(&self.active).take_if(is_outdated).is_some()
    }

    /// Begins a run if it is this writer's turn. Returns how long to wait afterwards.
    pub(crate) fn resume(&self) -> Result<Duration> {
        let (context, store) = (&self.context, &*self.context.store);
        let wait = self.every.min(SAMPLE_INTERVAL);
        let Some(term) = context.source.term() else {
            return Ok(POLL_INTERVAL);
        };
        let sample = context.sample()?;
        if sample.versions.is_empty() || self.stands_by(term, sample)? {
            return Ok(wait);
        }
        context.ownership.claim()?;
        context.check_members()?;
        let pages = context.settings.recipients.clone();
        check_encryption(store, &pages)?;
        self.store()?;
        let key = self.key()?;
        let lineage = Lineage::of(store, context.ownership.tenure())?;
        let runs = lineage.runs(store)?;
        let end = runs.end(store)?;
        let tip = resume::tip(store, &runs, end, &key)?;
        // A leader that is confirmed after its listing has not seen a successor's run, and so cannot outrank it.
        let sample = context.sample()?;
        if sample.term == Some(term) {
            let hashes = key.recipients();
            let first = self.begin(
                Active::new(lineage, &runs, sample, Keys { pages, hashes }),
                tip,
            )?;
            if let Some((end, _)) = end
                && (first.number == 0 || first.time.since(end.time) > IDLE_MAX)
            {
                context.reporter.gap(end.time.into(), first.time.into());
            }
        }
        Ok(wait)
    }

    /// Returns the key for page hashes, if backups are encrypted.
    fn key(&self) -> Result<Identities> {
        match self.context.settings.recipients[..] {
            [] => Ok(Identities::default()),
            _ => resume::key(&*self.context.source),
        }
    }

    /// Queues the first tick of a run: a bridge if possible, or else the empty tick 0 of a new stream. Returns its position.
    fn begin(&self, mut active: Active, tip: Result<Tip>) -> Result<Position> {
        let store = &self.context.store;
        // The run must be known as this writer's own by the time that a listing can show it.
        let mut begun = lock(&self.begun);
        match tip.and_then(|tip| active.bridge(&tip, &self.queue)) {
            Ok(time) => log::info!("continuing the backup in {store} from {time}"),
            Err(why) => {
                log::info!(
                    "a new stream of changes begins in {store}, and needs a full backup: {why}"
                );
                let same = &active.sample.versions;
                let object = tick::encode(
                    &active.last,
                    &Before::Pages(same),
                    same,
                    &active.keys,
                    self.queue.builder(),
                )?;
                active.push(active.last, object, &self.queue)?;
                active.list_hashes(&self.queue)?;
            }
        }
        let first = active.last;
        *begun = Some(first.run);
        *lock(&self.active) = Some(active);
        Ok(first)
    }

    /// Returns whether this writer has the highest run. Otherwise it ends its run, and stands by.
    pub(crate) fn is_in_charge(&self) -> Result<bool> {
        let store = &*self.context.store;
        let lineage = Lineage::read(store)?;
        if self.end_run_unless_under(lineage.tenure.as_ref()) {
            return Ok(false);
        }
        let highest = lineage.runs(store)?.highest();
        let begun = lock(&self.begun);
        if highest <= *begun {
            return Ok(true);
        }
        let mut slot = lock(&self.active);
        if let Some(active) = slot.take() {
            log::info!("standing by, since another process backs up this cluster to {store}");
            *lock(&self.standby) = Some(Standby {
                term: active.sample.term,
                end: None,
                tip: None,
                deadline: Instant::now() + STANDBY_INTERVAL,
                next_poll: Instant::now(),
                may_stop: false,
            });
        }
        Ok(false)
    }

    /// Returns whether another writer is in charge, and keeps up.
    fn stands_by(&self, term: u64, sample: Sample) -> Result<bool> {
        let store = &*self.context.store;
        let Some(seen) = lock(&self.standby).as_ref().map(|standby| standby.end) else {
            return Ok(false);
        };
        let runs = lineage::runs(store)?;
        let run = runs.highest().unwrap_or_default();
        let end = runs.end_of(
            store,
            run,
            seen.filter(|it| it.run == run).map_or(0, |it| it.number),
        )?;
        let mut tip = None;
        if let Some(end) = end.filter(|_| end != seen) {
            let key = self.key()?;
            let known = lock(&self.standby).as_mut().and_then(|it| it.tip.take());
            let read = match known.filter(|it| it.position.run == run) {
                Some(it) => resume::advance(store, &runs, (it.position, it.hashes), end, &key)?,
                None => resume::tip(store, &runs, runs.end(store)?, &key)?,
            };
            tip = read.ok();
        }
        let (mut slot, now) = (lock(&self.standby), Instant::now());
        slot.take_if(|standby| {
            standby.next_poll = now + STANDBY_INTERVAL;
            if end != seen {
                (standby.end, standby.tip) = (end, tip);
                standby.deadline = now + HEARTBEAT + STANDBY_INTERVAL;
            }
            if !standby.covers(&sample) {
                standby.deadline = standby.deadline.min(now + self.every + STANDBY_INTERVAL);
            }
            standby.term != Some(term) || standby.deadline <= now
        });
        if let Some(end) = end {
            self.context.reporter.stored(end);
        }
        Ok(slot.is_some())
    }

    /// Returns the state for a full backup, once the ticks up to it are stored, so that a successor continues after it.
    pub(crate) fn state_for_backup(&self) -> Result<Option<(Position, Versions)>> {
        let mut slot = lock(&self.active);
        let is_current = self.advance(&mut slot, Take::Always);
        let Some(active) = slot.as_mut().filter(|_| is_current) else {
            return Ok(None);
        };
        active.list_hashes(&self.queue)?;
        let state = (active.last, active.sample.versions.clone());
        let discards = self.discards.load(SeqCst);
        drop(slot);
        self.store()?;
        // Another thread may have emptied the queue instead.
        let _slot = lock(&self.active);
        Ok((self.discards.load(SeqCst) == discards).then_some(state))
    }

    /// Waits until this writer has a run for its last tick, or needs none. Returns false if it gives up.
    pub(crate) fn prepare_to_stop(&self) -> bool {
        let (context, began) = (&self.context, Instant::now());
        if self.position().is_some() || context.source.term().is_none() {
            return true;
        }
        let Ok(sample) = context.sample() else {
            return false;
        };
        while self.position().is_none() && !sample.versions.is_empty() {
            let is_late = began.elapsed() >= STOP_GRACE;
            let mut slot = lock(&self.standby);
            match &mut *slot {
                Some(standby) if standby.covers(&sample) => {
                    standby.may_stop = true;
                    break;
                }
                Some(standby) if !is_late => standby.next_poll = began,
                _ => *slot = None,
            }
            drop(slot);
            if began.elapsed() >= RESUME_TIMEOUT
                || (is_late && context.reporter.are_changes_failing())
                || context.source.term().is_none()
            {
                return false;
            }
            context.sleep(POLL_INTERVAL);
        }
        true
    }

    /// Takes a tick now. Returns whether it did, or [`Ticker::prepare_to_stop`] has found that another writer did.
    pub(crate) fn flush(&self) -> bool {
        self.advance(&mut lock(&self.active), Take::Always)
            || lock(&self.standby).as_ref().is_some_and(|it| it.may_stop)
    }

    /// Waits a few seconds for the remaining ticks to be stored, and returns whether they are.
    pub(crate) fn drain(&self) -> bool {
        let left = self.queue.wait_while(|count| count > 0, DRAIN_TIMEOUT);
        if let Some(Position { time, .. }) = left {
            log::warn!("stopping, although the changes from {time} on are not backed up");
        }
        left.is_none()
    }

    /// Takes a tick if one is wanted, and ends the run if it cannot go on. Returns whether all went well.
    fn advance(&self, slot: &mut Option<Active>, take: Take) -> bool {
        let Some(active) = slot else { return false };
        let term = active.sample.term;
        let recorded = match self.context.sample() {
            Err(_) if active.sampled.elapsed() <= SILENCE_MAX => return false,
            Err(error) => Err(error),
            Ok(sample) if sample.term == term => {
                active.record(Time::of(sample.taken), sample, take, &self.queue)
            }
            Ok(sample) => {
                // A successor may never come, and a node that is elected again may be stopping.
                if sample.term.is_some() && !self.context.source.is_one_cluster() {
                    *slot = None;
                    return false;
                }
                let closed = if sample.taken - active.sampled <= CONFIRMED_FOR {
                    active.record(Time::of(sample.taken), sample, Take::Always, &self.queue)
                } else {
                    Err("the term has ended too long ago for a last tick".into())
                };
                if closed.is_ok() {
                    *slot = None;
                    return true;
                }
                closed
            }
        };
        if let Err(why) = &recorded {
            let time = active.last.time;
            log::warn!("changes are not backed up from {time} until the backup resumes: {why}");
            *slot = None;
        }
        recorded.is_ok()
    }
}

impl Active {
    /// Returns a run above all others, which begins a stream unless it gets a bridge.
    fn new(lineage: Lineage, runs: &Runs, sample: Sample, keys: Keys) -> Active {
        let run = Run {
            generation: runs.next_generation(),
            index: sample.index,
            id: dq_os::random() as u32,
            stream: dq_os::random(),
            ..Run::default()
        };
        Active {
            lineage,
            keys,
            last: Position {
                run,
                number: 0,
                time: Time::of(sample.taken),
                index: sample.index,
            },
            sampled: sample.taken,
            sample,
            unlisted: (0, 0),
        }
    }

    /// Makes this new run a child of the stored one, and returns the time from which it continues.
    fn bridge(&mut self, tip: &Tip, queue: &Queue) -> Result<Time> {
        let (parent, mut first) = (tip.position, self.last);
        // The operator has handed the store over.
        if first.index < parent.index {
            bail!(
                "the log index has gone back from {} to {}",
                parent.index,
                first.index
            );
        }
        first.number = parent.number + 1;
        (first.run.stream, first.run.parent) = (parent.run.stream, parent.run.id);
        first.run.first = first.number;
        let before = Before::Hashes(&tip.hashes);
        let object = tick::encode(
            &first,
            &before,
            &self.sample.versions,
            &self.keys,
            queue.builder(),
        )?;
        self.unlisted = (
            tip.ticks.len(),
            tip.ticks.iter().map(|tick| tick.size).sum(),
        );
        self.push(first, object, queue)?;
        Ok(parent.time)
    }

    /// Queues a tick if one is wanted.
    ///
    /// # Errors
    /// The run has to end.
    fn record(&mut self, time: Time, sample: Sample, take: Take, queue: &Queue) -> Result<()> {
        let silence = sample.taken - std::mem::replace(&mut self.sampled, sample.taken);
        if silence > SILENCE_MAX {
            bail!("the databases were not read for {} s", silence.as_secs());
        }
        let elapsed = sample.taken - self.sample.taken;
        let step = time.millis() - self.last.time.millis() - elapsed.as_millis() as i64;
        if Duration::from_millis(step.unsigned_abs()) > CLOCK_STEP_MAX {
            bail!("the clock has jumped by {} s", step / 1000);
        }
        let is_wanted = match take {
            _ if elapsed >= HEARTBEAT => true,
            Take::NotYet => false,
            Take::IfChanged => tick::ids(&self.sample.versions) != tick::ids(&sample.versions),
            Take::Always => true,
        };
        if !is_wanted {
            return Ok(());
        }
        let position = Position {
            run: self.last.run,
            number: self.last.number + 1,
            time: time.max(self.last.time.next()),
            index: sample.index,
        };
        let before = Before::Pages(&self.sample.versions);
        let object = tick::encode(
            &position,
            &before,
            &sample.versions,
            &self.keys,
            queue.builder(),
        )?;
        self.sample = sample;
        self.push(position, object, queue)
    }

    fn push(&mut self, position: Position, object: Object, queue: &Queue) -> Result<()> {
        let (ticks, bytes) = (self.unlisted.0 + 1, self.unlisted.1 + object.size as u64);
        (self.last, self.unlisted) = (position, (ticks, bytes));
        if position.number == position.run.first
            && let Some((path, record)) = self.lineage.record_of(position.run)
        {
            queue.push(Kind::Record(path), position, record.into());
        }
        queue.push(Kind::Tick, position, object);
        // During an outage, lists would pile up in memory.
        if (ticks >= UNLISTED_TICKS_MAX || bytes >= UNLISTED_BYTES_MAX) && !queue.has_list() {
            self.list_hashes(queue)?;
        }
        Ok(())
    }

    fn list_hashes(&mut self, queue: &Queue) -> Result<()> {
        let list = tick::encode_hash_list(&self.last, &self.sample.versions, &self.keys)?;
        queue.push(Kind::HashList, self.last, list.into());
        self.unlisted = (0, 0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use bytes::Bytes;

    use super::*;
    use crate::writer::tests::{Process, World};

    #[test]
    fn overflow_ends_the_run_and_a_bridge_follows() {
        let world = World::new(1);
        let writer = world.writer();
        writer.work(&world).expect("backed up");
        let (ticker, first) = (writer.ticker(), writer.ticker().position().expect("begun"));
        let queue = Queue::new(&ticker.context.scratch);
        queue.push(
            Kind::Tick,
            first,
            Bytes::from(vec![0; queue.room().total - 10]).into(),
        );
        world.write();
        let mut active = lock(&ticker.active).take().expect("begun");
        let sample = ticker.context.sample().expect("sampled");
        assert!(
            active
                .record(Time::now(), sample, Take::IfChanged, &queue)
                .is_err()
        );
        assert_eq!(queue.len(), 1);
        writer.work(&world).expect("resumed");
        assert!(
            first
                .run
                .is_parent_of(&ticker.position().expect("resumed").run)
        );
        world.check(true);
    }

    /// Returns the ticker of a writer that takes over, and whose ticks all spill.
    fn spilling(world: &Arc<World>) -> (Ticker, Process) {
        world.writer().work(world).expect("backed up");
        let writer = world.writer();
        let mut ticker = Ticker::new(writer.ticker().context.clone(), SAMPLE_INTERVAL);
        ticker.queue.capacity.memory = 0;
        ticker
            .resume()
            .and_then(|_| ticker.store())
            .expect("resumed");
        (ticker, writer)
    }

    #[test]
    fn damaged_file_ends_the_run_and_a_bridge_has_its_changes() {
        let world = World::new(1);
        let (ticker, _writer) = spilling(&world);
        let first = ticker.position().expect("begun");
        for _ in 0..3 {
            world.write();
            assert!(ticker.flush());
        }
        // No other test's ticks spill.
        let descriptors = fs::read_dir("/proc/self/fd").expect("listed").flatten();
        let is_spill = |path: &_| {
            fs::read_link(path).is_ok_and(|it| it.to_string_lossy().contains("/dq-ticks."))
        };
        let path = descriptors
            .map(|it| it.path())
            .find(is_spill)
            .expect("spilled");
        let file = File::options().write(true).open(path).expect("opened");
        file.set_len(file.metadata().expect("its size").len() - 1)
            .expect("cut");
        assert!(ticker.store().is_err());
        assert_eq!((ticker.position(), ticker.queue.len()), (None, 0));
        ticker
            .resume()
            .and_then(|_| ticker.store())
            .expect("resumed");
        let bridge = ticker.position().expect("resumed");
        assert!(first.run.is_parent_of(&bridge.run));
        assert_eq!(
            bridge.number,
            first.number + 3,
            "the intact ticks are stored"
        );
        world.check(true);
    }

    #[test]
    fn change_that_is_too_large_to_wait_is_reported_as_a_gap() {
        let world = World::new(1);
        let writer = world.writer();
        writer.work(&world).expect("backed up");
        let mut ticker = Ticker::new(writer.ticker().context.clone(), SAMPLE_INTERVAL);
        ticker
            .resume()
            .and_then(|_| ticker.store())
            .expect("resumed");
        let has_gaps = |count: u32| {
            let text = dq_server::internals::backup_metrics_text(Some(writer.metrics()), true);
            text.contains(&format!("\ndq_backup_gaps_total {count}\n"))
        };
        assert!(has_gaps(0));
        let mut wanted = writer.metrics();
        let end = ticker.position().expect("begun").time;
        // That is enough for a tick without changes.
        ticker.queue.capacity.total = 400;
        (0..9).for_each(|_| world.write());
        assert!(!ticker.flush());
        ticker.resume().expect("begun");
        let first = ticker.position().expect("begun").time;
        wanted.add_gap(end.into(), first.into());
        assert_eq!(writer.metrics(), wanted);
        assert!(has_gaps(1));
    }

    #[test]
    fn ticks_slow_down_for_a_slow_store_only_while_others_wait() {
        const UPLOAD: Duration = Duration::from_millis(30);
        let world = World::new(1);
        let writer = world.slow_writer(UPLOAD);
        writer.work(&world).expect("backed up");
        let ticker = writer.ticker();
        assert!(ticker.flush());
        assert_eq!(ticker.queue.pace(), Duration::ZERO);
        assert!(ticker.flush() && ticker.queue.pace() > UPLOAD);
    }

    #[test]
    fn hash_list_takes_no_room_from_ticks() {
        let world = World::new(1);
        let writer = world.writer();
        writer.work(&world).expect("backed up");
        let ticker = writer.ticker();
        let mut active = lock(&ticker.active).take().expect("begun");
        let queue = Queue::new(&ticker.context.scratch);
        queue.push(
            Kind::HashList,
            active.last,
            Bytes::from(vec![0; 2 * queue.capacity.total]).into(),
        );
        active.unlisted.0 = UNLISTED_TICKS_MAX;
        world.write();
        let sample = ticker.context.sample().expect("sampled");
        let recorded = active.record(Time::now(), sample, Take::IfChanged, &queue);
        assert_eq!(
            recorded.ok().map(|()| queue.len()),
            Some(2),
            "a tick, and no second list"
        );
    }

    #[test]
    fn node_that_is_elected_again_takes_the_last_tick_of_its_run() {
        for is_node in [true, false] {
            let world = World::new(1);
            let writer = world.writer();
            writer.work(&world).expect("backed up");
            world.write();
            writer.begin_another_term(is_node);
            let ticker = writer.ticker();
            assert_eq!((ticker.flush(), ticker.position()), (is_node, None));
            assert_eq!(ticker.queue.len(), usize::from(is_node));
            ticker.store().expect("stored");
            world.check(is_node);
        }
    }

    #[test]
    fn idle_run_gets_heartbeats_while_it_is_sampled_and_the_clock_is_steady() {
        let world = World::new(1);
        let writer = world.writer();
        // The seconds that pass, the clock after them, the age of the last sample, and the ticks taken.
        for (seconds, clock, age, ticks) in [
            (59, "12:00:59", 0, Some(0)),
            (60, "12:01:00", 0, Some(1)),
            (60, "12:01:00", 11, None),
            (1, "12:00:09", 0, None),
            (30, "12:00:01", 0, None),
        ] {
            let time = |clock| Time::parse(&format!("2026-12-29T{clock}Z")).expect("a time");
            let ticker = writer.ticker();
            let queue = Queue::new(&ticker.context.scratch);
            ticker.resume().expect("begun");
            let mut active = lock(&ticker.active).take().expect("begun");
            let mut sample = ticker.context.sample().expect("sampled");
            active.last.time = time("12:00:00");
            sample.taken = active.sampled + Duration::from_secs(seconds);
            active.sampled = sample.taken - Duration::from_secs(age);
            let recorded = active.record(time(clock), sample, Take::IfChanged, &queue);
            assert_eq!(recorded.ok().map(|()| queue.len()), ticks, "{clock}");
        }
    }

    #[test]
    fn stopping_writer_resumes_unless_another_has_stored_everything() {
        for (is_standby, is_behind) in [(false, true), (true, true), (true, false)] {
            let world = World::new(1);
            let (writer, other) = (world.writer(), world.writer());
            if is_standby {
                writer.work(&world).expect("backed up");
            }
            other.work(&world).expect("backed up");
            let ticker = writer.ticker();
            assert!(!ticker.is_in_charge().expect("listed"));
            if is_standby {
                ticker.resume().expect("polled");
            }
            if is_behind {
                world.write();
            }
            assert!(!ticker.flush());
            std::thread::scope(|scope| {
                let stop = scope.spawn(|| ticker.prepare_to_stop() && ticker.flush());
                while !stop.is_finished() && ticker.position().is_none() {
                    std::thread::sleep(POLL_INTERVAL);
                    ticker.resume().expect("no error");
                }
                assert!(stop.join().expect("no panic"));
            });
            assert_eq!(ticker.position().is_some(), is_behind);
            ticker.store().expect("stored");
            world.check(true);
        }
    }

    #[test]
    fn writer_stands_by_until_the_other_one_falls_behind() {
        let world = World::new(1);
        let [first, second] = [world.writer(), world.writer()];
        first
            .work(&world)
            .and(second.work(&world))
            .expect("backed up");
        let ticker = first.ticker();
        assert!(!ticker.is_in_charge().expect("listed"));
        let takes_over_within = |seconds| {
            ticker.resume().expect("no error");
            lock(&ticker.standby)
                .as_mut()
                .expect("standing by")
                .deadline -= Duration::from_secs(seconds);
            ticker.resume().expect("no error");
            ticker.position().is_some()
        };
        assert!(!takes_over_within(30));
        second.work(&world).expect("backed up");
        world.renew_lease();
        assert!(!takes_over_within(30));
        // The other one's last tick and a later write appear in the same poll.
        second.work(&world).expect("backed up");
        world.write();
        assert!(takes_over_within(6));
        ticker.store().expect("stored");
        world.check(true);
    }
}
