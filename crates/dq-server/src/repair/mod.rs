//! The decisions of repair: which stored pages to read, whom to ask for a damaged one, and when to give up on it.
//!
//! ```text
//!   a reader, or the scrubber ─▶ damaged slot ─▶ the kernel's cache, or ─▶ matches the hash? ─▶ same slot, sync
//!                                                another member
//! ```
//!
//! Members serve only their newest version, so a page that the log has replaced usually cannot be repaired. The node then
//! takes a checkpoint that no longer names its slot. A reader or a backup that has pinned an earlier version may still
//! need that page: it gets an error, and succeeds when it begins again.
//!
//! Damage seldom comes alone, so any begins a *pass* that reads all pages. Until that has ended and they are repaired, the
//! directory is *marked*, which makes a start begin the pass again.
//!
//! [`Repair`] does no I/O and has no clock. It works in rounds: its caller shows it the damage with [`Repair::begin`], and
//! then executes what [`Repair::poll`] returns, up to an [`Action::Pause`].

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use dq_vfs::{DamagedSlot, Version};

use scrub::Scrubber;

pub(crate) mod scrub;
#[cfg(test)]
mod tests;

/// How often the pages that have become due are read.
const SCRUB_INTERVAL: Duration = Duration::from_secs(600);

/// For this long, readers wait for a page that no member has supplied. One may be a moment behind, or in an election.
const PATIENCE: Duration = Duration::from_secs(2);

/// The time between attempts while readers wait, and afterwards.
const SOON: Duration = Duration::from_millis(100);
const LATER: Duration = Duration::from_secs(1);

/// The most slots in one attempt (1 MiB).
const BATCH_SLOTS: usize = 256;

/// What a round is based on.
#[derive(Debug)]
pub struct Observation<'a> {
    /// A monotonic time.
    pub now: Duration,
    /// The time since the Unix epoch.
    pub wall: Duration,
    /// The databases of the newest checkpoint.
    pub databases: &'a [(Bytes, Version)],
    /// The damaged slots of each page file, in order. Actions name a file by its position here.
    pub damaged: Vec<Vec<DamagedSlot>>,
}

/// Where the content of a page may be found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The kernel's cache, which may still have what the disk has lost.
    Cache,
    /// The member with this id.
    Member(u64),
}

/// Work for the caller.
#[derive(Debug)]
pub enum Action {
    /// Read these pages of the database at this position from the disk, and record those that are damaged.
    Scrub(usize, RangeInclusive<u32>),
    /// Read the checkpoint's seal. No member has this node's, but the next checkpoint gets a new one.
    CheckSeal,
    /// A pass has begun. Check the snapshots and the log too.
    PassBegan,
    /// A pass has read all pages.
    PassEnded,
    /// Get the content of a file's slots from a source, write what matches, and call [`Repair::fetched`].
    Fetch(usize, Source, Vec<DamagedSlot>),
    /// No source has supplied these slots. Tell the node, which takes a checkpoint if the log has replaced their pages.
    AskForCheckpoint(usize, Vec<DamagedSlot>),
    /// Let the readers of these slots fail. The attempts go on.
    GiveUp(usize, Vec<DamagedSlot>),
    /// Let readers wait for these slots again.
    Await(usize, Vec<DamagedSlot>),
    /// Publish the number of damaged pages with which the directory is marked, or `None` to remove the mark.
    Report(Option<u64>),
    /// The round is over. Begin another after this time, or as soon as there is new damage or the cluster changes.
    Pause(Duration),
}

/// The state of the pass over all pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Pass {
    #[default]
    None,
    /// The node has started with a mark.
    Due,
    Running,
    /// It has ended, but some of the damage is left.
    Done,
}

/// Decides which stored pages to read, whom to ask for a damaged one, and when to give up on it. It does no I/O and has no clock.
#[derive(Debug, Default)]
pub struct Repair {
    /// The other members. One that was of no use has moved to the end.
    members: Vec<u64>,
    /// Something has changed that makes it worthwhile to wait for the slots that were given up.
    has_new_hope: bool,
    scrubber: Scrubber,
    pass: Pass,
    scrubbed_at: Option<Duration>,
    /// Since when readers have waited, by file and slot.
    awaited: BTreeMap<(usize, u32), Duration>,
    /// When the slots that nobody waits for are tried next, and with which of them that attempt begins.
    retry: (Duration, u32),
    /// The number in the mark at the start, which stands until the pass has ended.
    remembered: u64,
    round: Round,
}

/// What is left of a round.
#[derive(Debug, Default)]
struct Round {
    /// These come before the next step of an attempt.
    actions: VecDeque<Action>,
    attempts: VecDeque<Attempt>,
    /// When the [`Action::Scrub`] that is being executed began.
    scrub_began: Option<Duration>,
    /// The number of damaged slots.
    damaged: u64,
    pause: Duration,
}

/// An attempt to repair some slots of one file.
#[derive(Debug)]
struct Attempt {
    file: usize,
    left: Vec<DamagedSlot>,
    /// The sources that have not answered yet.
    sources: VecDeque<Source>,
    has_repaired: bool,
}

impl Repair {
    /// Returns the state of a node that has just started. `mark` is the number in its directory's mark, if there is one.
    pub fn new(mark: Option<u64>) -> Repair {
        Repair {
            pass: mark.map_or(Pass::None, |_| Pass::Due),
            remembered: mark.unwrap_or(0),
            ..Repair::default()
        }
    }

    /// Sets the ids of the other members. Call it between rounds, whenever they or the leader have changed.
    pub fn set_members(&mut self, members: Vec<u64>) {
        self.has_new_hope = !members.is_empty();
        self.members = members;
    }

    /// Begins a round.
    pub fn begin(&mut self, seen: Observation<'_>) {
        self.round = Round {
            damaged: seen.damaged.iter().map(|it| it.len() as u64).sum(),
            pause: SCRUB_INTERVAL,
            ..Round::default()
        };
        if self.pass == Pass::Due {
            self.begin_pass(&seen);
            let report = Action::Report(Some(self.remembered));
            self.round.actions.push_back(report);
        }
        if !self.track_readers(&seen) {
            self.plan_scrub(&seen);
        }
        if self.pass == Pass::None && self.round.damaged > 0 {
            self.begin_pass(&seen);
        }
        for (file, damaged) in seen.damaged.into_iter().enumerate() {
            if !damaged.is_empty() {
                self.plan_attempt(seen.now, file, damaged);
            }
        }
    }

    /// Returns what to do next, once the previous action is complete.
    pub fn poll(&mut self, now: Duration) -> Action {
        if let Some(began) = self.round.scrub_began.take() {
            // The scrubber leaves the disk half of its time.
            self.pause_at_most(now.saturating_sub(began));
        }
        loop {
            if let Some(action) = self.round.actions.pop_front() {
                self.round.scrub_began = matches!(action, Action::Scrub(..)).then_some(now);
                return action;
            }
            if let Some(attempt) = self.round.attempts.front()
                && !attempt.left.is_empty()
                && let Some(&source) = attempt.sources.front()
            {
                return Action::Fetch(attempt.file, source, attempt.left.clone());
            }
            match self.round.attempts.pop_front() {
                Some(attempt) => self.end_attempt(now, attempt),
                None => self.end_round(),
            }
        }
    }

    /// Reports which slots an [`Action::Fetch`] has repaired.
    pub fn fetched(&mut self, repaired: &[DamagedSlot]) {
        let attempt = self.round.attempts.front_mut();
        let attempt = attempt.expect("a fetch is part of an attempt");
        let source = attempt.sources.pop_front();
        for done in repaired {
            attempt.left.retain(|it| it.slot != done.slot);
            self.awaited.remove(&(attempt.file, done.slot));
        }
        attempt.has_repaired |= !repaired.is_empty();
        self.round.damaged = self.round.damaged.saturating_sub(repaired.len() as u64);
        if let Some(Source::Member(id)) = source.filter(|_| repaired.is_empty()) {
            // It may be silent, which would cost every attempt a timeout.
            self.members.retain(|other| *other != id);
            self.members.push(id);
        }
    }

    fn pause_at_most(&mut self, time: Duration) {
        self.round.pause = self.round.pause.min(time);
    }

    /// Records which slots readers may wait for. Returns whether one of them has been needed.
    fn track_readers(&mut self, seen: &Observation<'_>) -> bool {
        let (is_renewed, mut before) = (take(&mut self.has_new_hope), take(&mut self.awaited));
        if is_renewed {
            before.clear();
        }
        let mut is_any_needed = false;
        for (file, damaged) in seen.damaged.iter().enumerate() {
            if is_renewed && !damaged.is_empty() {
                let renew = Action::Await(file, damaged.clone());
                self.round.actions.push_back(renew);
            }
            for it in damaged {
                if is_renewed || it.awaited_since.is_some() {
                    let since = before.get(&(file, it.slot)).unwrap_or(&seen.now);
                    self.awaited.insert((file, it.slot), *since);
                    is_any_needed |= it.is_needed;
                }
            }
        }
        is_any_needed
    }

    fn begin_pass(&mut self, seen: &Observation<'_>) {
        self.scrubber.begin_pass(seen.databases);
        self.pass = Pass::Running;
        self.round.actions.push_back(Action::PassBegan);
    }

    /// Plans to read some of the pages that are due.
    fn plan_scrub(&mut self, seen: &Observation<'_>) {
        let mut elapsed = self.scrubbed_at.map(|at| seen.now.saturating_sub(at));
        if elapsed.is_none_or(|elapsed| elapsed >= SCRUB_INTERVAL) {
            self.scrubbed_at = Some(seen.now);
            let elapsed = elapsed.take().unwrap_or_default();
            self.scrubber.pass_time(seen.databases, seen.wall, elapsed);
            self.round.actions.push_back(Action::CheckSeal);
        }
        if let Some((database, numbers)) = self.scrubber.next(seen.databases) {
            let scrub = Action::Scrub(database, numbers);
            return self.round.actions.push_back(scrub);
        }
        if self.pass == Pass::Running {
            (self.pass, self.remembered) = (Pass::Done, 0);
            (self.round.actions).extend([Action::CheckSeal, Action::PassEnded]);
        }
        self.pause_at_most((SCRUB_INTERVAL - elapsed.unwrap_or_default()).max(LATER));
    }

    /// Chooses the slots to try: first those that readers need, then those that they would wait for, and now and then the
    /// others, in turns.
    fn plan_attempt(&mut self, now: Duration, file: usize, damaged: Vec<DamagedSlot>) {
        let is_awaited = |it: &DamagedSlot| self.awaited.contains_key(&(file, it.slot));
        let (mut batch, mut others): (Vec<_>, Vec<_>) = damaged.into_iter().partition(is_awaited);
        batch.sort_by_key(|it| !it.is_needed);
        let is_retry = batch.len() < BATCH_SLOTS && now >= self.retry.0;
        if is_retry {
            let tried = others.partition_point(|it| it.slot < self.retry.1);
            others.rotate_left(tried);
            batch.append(&mut others);
        }
        batch.truncate(BATCH_SLOTS);
        if is_retry {
            self.retry = (now + LATER, batch.last().map_or(0, |it| it.slot + 1));
        }
        let members = self.members.iter().map(|id| Source::Member(*id));
        self.round.attempts.push_back(Attempt {
            file,
            left: batch,
            sources: [Source::Cache].into_iter().chain(members).collect(),
            has_repaired: false,
        });
    }

    fn end_attempt(&mut self, now: Duration, attempt: Attempt) {
        let Attempt { file, left, .. } = attempt;
        let since = |it: &DamagedSlot| self.awaited.get(&(file, it.slot));
        let has_waited = |since: &Duration| self.members.is_empty() || now >= *since + PATIENCE;
        let given_up = left.iter().filter(|it| since(it).is_some_and(has_waited));
        let given_up = Vec::from_iter(given_up.cloned());
        if attempt.has_repaired {
            // A member may have come back, and have the rest too.
            self.retry.0 = now;
            self.pause_at_most(Duration::ZERO);
        } else if left.iter().any(|it| since(it).is_some()) {
            self.pause_at_most(SOON);
        } else {
            self.pause_at_most(LATER);
        }
        if !left.is_empty() {
            (self.round.actions).push_back(Action::AskForCheckpoint(file, left));
        }
        if !given_up.is_empty() {
            (self.round.actions).push_back(Action::GiveUp(file, given_up));
        }
    }

    fn end_round(&mut self) {
        let count = self.round.damaged.max(self.remembered);
        match self.pass {
            Pass::Done if count == 0 => self.pass = Pass::None,
            Pass::Running => self.pause_at_most(SOON),
            _ => {}
        }
        let report = Action::Report((self.pass != Pass::None).then_some(count));
        let pause = Action::Pause(self.round.pause);
        self.round.actions.extend([report, pause]);
    }
}
