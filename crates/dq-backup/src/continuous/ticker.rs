//! Turns samples into ticks. During a run it never waits for the store, and pins only the versions of its last tick.
//!
//! A run ends when the term changes, the queue overflows, the clock jumps, or samples fail for a while. The next run
//! always begins in the same way, from what the store has.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::resume::{self, Tip};
use super::runs::Runs;
use super::tick::{self, Before, Keys};
use super::uploader::{Kind, Queue};
use super::{Position, Run, Time};
use crate::encryption::Identities;
use crate::files::HumanBytes;
use crate::scheduled::{Context, POLL_INTERVAL, Sample, Versions, caught, check_encryption};
use crate::store::random;
use crate::{Result, lock};

/// An idle run gets an empty tick this often, which tells it from a dead one.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(60);

/// How often the source is sampled, however rare ticks are.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// After this long without a sample, the next tick would wrongly claim that nothing had changed meanwhile.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// For how long after its last confirmed sample a writer may take the tick that ends its run.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// With this many ticks waiting, they are taken at most once a second, so that a slow store can keep up.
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
    active: Mutex<Option<Active>>,
    standby: Mutex<Option<Standby>>,
    /// The last run that this writer has begun.
    begun: Mutex<Option<Run>>,
}

/// The run being written.
struct Active {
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
            context,
            every,
            queue: Queue::default(),
            active: Mutex::default(),
            standby: Mutex::default(),
            begun: Mutex::default(),
        }
    }

    /// Takes ticks until the writer stops.
    pub(crate) fn take_ticks(&self) {
        let (mut due, mut wait) = (Instant::now(), Duration::ZERO);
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
            } else {
                self.advance(&mut lock(&self.active), Take::IfChanged);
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
        Ok(self.queue.store(&self.context)?)
    }

    /// Returns the last tick, while a run is being written.
    pub(crate) fn position(&self) -> Option<Position> {
        lock(&self.active).as_ref().map(|active| active.last)
    }

    /// Ends the run, so that the checks for a new one apply.
    pub(crate) fn end_run(&self) {
        *lock(&self.active) = None;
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
        let runs = Runs::list(store)?;
        let tip = resume::tip(store, &runs, &key)?;
        // A leader that is confirmed after its listing has not seen a successor's run, and so cannot outrank it.
        let sample = context.sample()?;
        if sample.term == Some(term) {
            let hashes = key.recipients();
            self.begin(&runs, tip, sample, Keys { pages, hashes })?;
        }
        Ok(wait)
    }

    /// Returns the key for page hashes, if backups are encrypted.
    fn key(&self) -> Result<Identities> {
        match self.context.settings.recipients[..] {
            [] => Ok(Identities::default()),
            _ => resume::key(&self.context.source.leases()?),
        }
    }

    /// Queues the first tick of a run: a bridge if possible, or else the empty tick 0 of a new stream.
    fn begin(&self, runs: &Runs, tip: Result<Tip>, sample: Sample, keys: Keys) -> Result<()> {
        let run = Run {
            generation: runs
                .highest()
                .unwrap_or_default()
                .generation
                .saturating_add(1),
            index: sample.index,
            id: random() as u32,
            stream: random(),
            ..Run::default()
        };
        let mut active = Active {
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
        };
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
                    self.queue.capacity,
                )?;
                self.queue.push(
                    Kind::Tick,
                    active.last,
                    object.ok_or_else(|| overflow(&self.queue))?,
                );
                active.list_hashes(&self.queue)?;
            }
        }
        *begun = Some(active.last.run);
        *lock(&self.active) = Some(active);
        Ok(())
    }

    /// Returns whether this writer has the highest run. Otherwise it ends its run, and stands by.
    pub(crate) fn is_in_charge(&self) -> Result<bool> {
        let store = &*self.context.store;
        let highest = Runs::list(store)?.highest();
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
        let runs = Runs::list(store)?;
        let run = runs.highest().unwrap_or_default();
        let end = run.end(
            store,
            seen.filter(|it| it.run == run).map_or(0, |it| it.number),
        )?;
        let mut tip = None;
        if let Some(end) = end.filter(|_| end != seen) {
            let key = self.key()?;
            let known = lock(&self.standby).as_mut().and_then(|it| it.tip.take());
            let read = match known.filter(|it| it.position.run == run) {
                Some(it) => resume::advance(store, &runs, (it.position, it.hashes), end, &key)?,
                None => resume::tip(store, &runs, &key)?,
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
        drop(slot);
        self.store().map(|()| Some(state))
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
            queue.room(),
        )?;
        self.unlisted = (
            tip.ticks.len(),
            tip.ticks.iter().map(|tick| tick.size).sum(),
        );
        self.push(first, object.ok_or_else(|| overflow(queue))?, queue)?;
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
            queue.room(),
        )?;
        self.sample = sample;
        self.push(position, object.ok_or_else(|| overflow(queue))?, queue)
    }

    fn push(&mut self, position: Position, object: Bytes, queue: &Queue) -> Result<()> {
        let (ticks, bytes) = (self.unlisted.0 + 1, self.unlisted.1 + object.len() as u64);
        (self.last, self.unlisted) = (position, (ticks, bytes));
        queue.push(Kind::Tick, position, object);
        // During an outage, lists would pile up in memory.
        if (ticks >= UNLISTED_TICKS_MAX || bytes >= UNLISTED_BYTES_MAX) && !queue.has_list() {
            self.list_hashes(queue)?;
        }
        Ok(())
    }

    fn list_hashes(&mut self, queue: &Queue) -> Result<()> {
        let list = tick::encode_hash_list(&self.last, &self.sample.versions, &self.keys)?;
        queue.push(Kind::HashList, self.last, list);
        self.unlisted = (0, 0);
        Ok(())
    }
}

fn overflow(queue: &Queue) -> String {
    format!(
        "more than {} of changes would have to wait in memory",
        HumanBytes(queue.capacity as u64)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduled::tests::World;

    #[test]
    fn overflow_ends_the_run_and_a_bridge_follows() {
        let world = World::new(1);
        let writer = world.writer();
        writer.work(&world).expect("backed up");
        let (ticker, first) = (writer.ticker(), writer.ticker().position().expect("begun"));
        let queue = Queue::default();
        queue.push(Kind::Tick, first, vec![0; queue.room() - 10].into());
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

    #[test]
    fn hash_list_takes_no_room_from_ticks() {
        let world = World::new(1);
        let writer = world.writer();
        writer.work(&world).expect("backed up");
        let ticker = writer.ticker();
        let mut active = lock(&ticker.active).take().expect("begun");
        let queue = Queue::default();
        queue.push(
            Kind::HashList,
            active.last,
            vec![0; 2 * queue.capacity].into(),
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
            let (ticker, queue) = (writer.ticker(), Queue::default());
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
