//! Chooses the state to restore. That takes only manifests and listings.
//!
//! Runs and log indexes give the order of the states. Times are only labels: each run has those of its writer's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::lineage::Lineage;
use super::periods::{Period, Survey};
use super::runs::{LAST, Runs, damaged_ticks};
use super::stored::{Origin, Stored};
use crate::Result;
use crate::format::entry::{Entry, State};
use crate::format::position::Position;
use crate::format::time::Time;
use crate::format::timing::{CONFIRMED_FOR, IDLE_MAX, RETRY};
use crate::store::{Store, in_parallel};
use crate::unavailable::Unavailable;

/// A full backup that belongs to a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) entry: Entry,
    pub(crate) position: Position,
}

/// The streams of a store's owner and of its predecessors.
pub struct History {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) runs: Runs,
    /// Oldest first.
    pub(crate) bases: Vec<Base>,
    /// The ticks that have failed [`History::verify`].
    pub(crate) damaged: BTreeSet<Position>,
    lineage: Lineage,
    /// The backups that are not part of it.
    foreign: Vec<(Entry, Origin)>,
    /// The backups that are not encrypted, although an earlier one is. No writer adds such a backup.
    unencrypted: Vec<Entry>,
    /// The newest complete backup without a stream.
    plain: Option<Entry>,
    /// Why an older manifest could not be read. Its times must not be taken for a gap.
    unread: Option<Unavailable>,
}

impl History {
    /// Reads the manifests of these backups, which are in the order of their names.
    pub fn read(store: &Arc<dyn Store>, entries: &[Entry]) -> Result<History> {
        History::of(store, entries, Lineage::read(&**store)?, false)
    }

    /// Like [`History::read`], for the lineage of the first of these backups, whoever owns the store.
    pub fn read_from_first(store: &Arc<dyn Store>, entries: &[Entry]) -> Result<History> {
        let lineage = Lineage::read(&**store).unwrap_or_else(|error| {
            log::warn!("{error}");
            Lineage::default()
        });
        History::of(store, entries, lineage, true)
    }

    fn of(
        store: &Arc<dyn Store>,
        entries: &[Entry],
        mut lineage: Lineage,
        follows_first: bool,
    ) -> Result<History> {
        let complete = entries.iter().filter(|it| it.state != State::Unfinished);
        let complete: Vec<Entry> = complete.copied().collect();
        let read = |entry: &Entry| Ok(Origin::read(&**store, &entry.name()));
        let (mut origins, mut unread) = (Vec::new(), None);
        for (&entry, origin) in complete.iter().zip(in_parallel(&complete, |_| 0, read)) {
            match origin? {
                Ok(origin) => origins.push((entry, origin)),
                Err(error) if Some(&entry) == complete.last() => return Err(error.into()),
                // A lifecycle rule may have archived it.
                Err(error) => {
                    log::warn!("skipping {}: {error}", entry.name());
                    unread = Some(error);
                }
            }
        }
        let from = &**store;
        let mut foreign = lineage.foreign_among(from, &origins)?;
        if let Some((entry, origin)) = origins.first().filter(|_| follows_first)
            && (foreign.contains(entry) || lineage.tenure.is_none())
        {
            lineage = Lineage::of(from, origin.owner.clone())?;
            foreign = lineage.foreign_among(from, &origins)?;
        }
        let mut runs = lineage.runs_given(from, Some(&origins))?;
        let foreign = Vec::from_iter(origins.extract_if(.., |(entry, _)| foreign.contains(entry)));
        let (mut bases, mut plain, mut unencrypted) = (Vec::new(), None, Vec::new());
        let mut was_encrypted = false;
        for (entry, origin) in origins {
            match origin.position {
                Some(position) => bases.push(Base { entry, position }),
                None => plain = Some(entry),
            }
            unencrypted.extend((was_encrypted && !origin.is_encrypted).then_some(entry));
            was_encrypted |= origin.is_encrypted;
        }
        // A stream of format 1 may have no ticks.
        runs.own.extend(bases.iter().map(|base| base.position.run));
        runs.own.sort();
        runs.own.dedup();
        Ok(History {
            store: store.clone(),
            runs,
            bases,
            lineage,
            foreign,
            unencrypted,
            plain,
            unread,
            damaged: BTreeSet::new(),
        })
    }

    /// Warns of foreign changes after the owner's last state, at `end`.
    ///
    /// # Errors
    /// They may be a later owner's. A copy that never overwrites a file keeps the first owner's `dq-cluster`.
    pub fn check_is_latest(&self, end: Time) -> Result<()> {
        let (store, runs, lineage) = (&*self.store, &self.runs, &self.lineage);
        let why = if let Some(run) = lineage.successor(store, runs)? {
            Some(format!(
                "another cluster has stored changes in {store}/{} after it took over from the owner",
                run.path()
            ))
        } else {
            let first = lineage.possible_successor(store, &self.foreign, end)?;
            first.map(|(first, _)| {
                let first = first.name();
                format!("the owner of {store} has stored nothing after {end}, and the backups from {first} on are not its own")
            })
        };
        if let Some(why) = why {
            bail!(
                "{why}. If those are the ones to restore, as after `recover`, --take-over or a new disk, the file dq-cluster is \
                 outdated: delete it. Otherwise, restore with --at {end}"
            );
        }
        let highest =
            BTreeMap::from_iter(runs.foreign.iter().map(|it| (runs.tenures.get(it), *it)));
        let inherited = runs.own.iter().filter(|it| runs.last_of(**it) < LAST);
        let continued = inherited.map(|it| (*it, runs.last_of(*it) + 1));
        for (run, from) in highest.into_values().map(|it| (it, 0)).chain(continued) {
            let last = run.ticks(store, from..=LAST)?.pop();
            if let Some(time) = last.map(|it| it.position.time).filter(|it| *it > end) {
                log::warn!(
                    "skipping newer changes up to {time} in {store}/{}, which another cluster has stored",
                    run.path()
                );
            }
        }
        Ok(())
    }

    /// Returns whether another cluster has made a backup that was then copied here.
    pub fn is_foreign(&self, entry: &Entry) -> bool {
        self.foreign.iter().any(|(it, _)| it == entry)
    }

    /// Reads every tick, and leaves the damaged ones out of the periods. Returns how many there are.
    pub fn verify(&mut self) -> Result<usize> {
        let store = &*self.store;
        for run in &self.runs.own {
            for (position, why) in
                damaged_ticks(store, &run.ticks(store, 0..=self.runs.last_of(*run))?)?
            {
                log::warn!("{why}");
                self.damaged.insert(position);
            }
        }
        Ok(self.damaged.len())
    }

    /// Returns the latest stored state, or `None` if that is a backup without a stream.
    ///
    /// # Errors
    /// That state cannot be reached. An older one is never returned instead.
    pub fn latest(&self) -> Result<Option<Position>> {
        let survey = self.survey(Some(Time::now()))?;
        let Some(end) = self.end(&survey) else {
            return Ok(None);
        };
        if let Some(plain) = self.plain {
            let (backup, time) = (self.backup(&plain), end.time);
            let is_newest = self.bases.iter().all(|base| base.entry.time < plain.time);
            let is_from_the_future = time.since(Time::now()) > RETRY;
            // Its name is rounded down.
            if is_newest
                && !is_from_the_future
                && time.since(plain.time.into()) < Duration::from_secs(1)
            {
                // It may have lost the manifest that names its stream.
                if backup.manifest()?.is_none() {
                    bail!(
                        "{backup} has no valid manifest: {}",
                        self.advice(Time::now())?
                    );
                }
                return Ok(None);
            }
            if is_from_the_future || Time::from(plain.time) > time {
                bail!(
                    "a clock was wrong, so it is not clear which backup is the latest: restore {backup}, or the changes \
                     with --at {time}"
                );
            }
        }
        if !survey.periods.iter().any(|period| period.last == end) {
            let (store, time, advice) = (&self.store, end.time, self.advice(end.time)?);
            bail!(
                "{store} has changes up to {time}, but lacks the full backup or a change before them, so nothing was \
                 restored; for older data, use --at: {advice}"
            );
        }
        Ok(Some(end))
    }

    /// Returns the latest stored state of any stream.
    fn end(&self, survey: &Survey) -> Option<Position> {
        let (old, new): (Vec<Position>, Vec<_>) =
            survey.ends.iter().partition(|it| it.run.is_format_1());
        // A lower run has it if its writer has outlived the one that took over.
        let highest = new.iter().max().map_or_default(|it| it.run);
        let tenure = |run| self.runs.tenures.get(&run);
        let is_of_same_owner = |run| {
            tenure(run)
                .zip(tenure(highest))
                .is_none_or(|(one, other)| one == other)
        };
        let new = (new.into_iter())
            .filter(|it| it.run.stream == highest.stream && is_of_same_owner(it.run));
        let new = new.max_by_key(|it| (it.index, *it));
        // A stream of format 1 is over once another has a newer backup. Beyond that, only its times can tell.
        let old = old.into_iter().filter(|end| {
            let base = self.bases.iter().rfind(|it| it.position.run == end.run);
            base.is_none() || base == self.bases.last()
        });
        old.chain(new).max_by_key(|it| it.time)
    }

    /// Returns the last state at or before this time.
    ///
    /// # Errors
    /// No period covers the time.
    pub fn at(&self, time: Time) -> Result<Position> {
        let survey = self.survey(Some(time))?;
        let (covering, ended): (Vec<Period>, Vec<_>) =
            survey.periods.iter().partition(|it| time <= it.last.time);
        let mut covering: Vec<_> = covering
            .iter()
            .filter_map(|it| Some((it.found?, it.last.time)))
            .collect();
        // A time that was printed must lead to the same state again.
        if let Some((exact, _)) = covering.iter().find(|(it, _)| it.time == time) {
            return Ok(*exact);
        }
        // A later stream may be that of a restored cluster, beside which the replaced one has gone on writing for a while.
        if let Some(later) = covering.iter().map(|(it, _)| it.run).max()
            && !later.is_format_1()
        {
            covering.sort_by_key(|(it, _)| it.run.stream != later.stream);
        }
        // Of two writers of a stream whose clocks both showed this time, only the first is sure to have nothing later.
        if let [(first, end), others @ ..] = &covering[..] {
            // A leader takes its last tick a little after its successor has begun.
            for (other, _) in others.iter().filter(|_| end.since(time) > CONFIRMED_FOR) {
                log::warn!(
                    "two writers have stored a state of {time}: for the one that is not restored, give --at {}",
                    other.time
                );
            }
            return Ok(*first);
        }
        let bridged = ended.iter().filter_map(|it| Some((it.last, it.bridge?)));
        let bridged = bridged.filter(|(_, bridge)| time < *bridge);
        if let Some((last, bridge)) = bridged.max_by_key(|(last, _)| last.time) {
            log::warn!(
                "the backup has no state between {} and {bridge}, when it resumed, so the earlier one is restored",
                last.time
            );
            return Ok(last);
        }
        match self
            .end(&survey)
            .filter(|end| ended.iter().any(|it| it.last == *end))
        {
            Some(last) if time.since(last.time) <= IDLE_MAX && time <= Time::now() => {
                log::warn!(
                    "the backup ends at {}: any later write is missing",
                    last.time
                );
                Ok(last)
            }
            _ => bail!(
                "{} does not cover {time}: {}",
                self.store,
                self.advice(time)?
            ),
        }
    }

    /// Fails if this state, or else the newest backup without a stream, is plaintext in a store of encrypted backups.
    pub fn check_is_encrypted(&self, end: Option<Position>) -> Result<()> {
        let entry = end.map_or(self.plain, |end| self.base_of(&end).map(|it| it.entry));
        match entry.filter(|it| self.unencrypted.contains(it)) {
            Some(entry) => bail!(
                "{} is not encrypted, although an earlier backup is, so this cluster has probably not made it: move it \
                 away, or restore it by its name",
                self.backup(&entry)
            ),
            None => Ok(()),
        }
    }

    /// Returns the newest full backup from which this state descends.
    pub(crate) fn base_of(&self, end: &Position) -> Option<Base> {
        let mut bases = self.bases.iter().copied();
        bases.rfind(|base| self.runs.leads_to(&base.position, end.run, end.number))
    }

    pub(crate) fn backup(&self, entry: &Entry) -> Stored {
        Stored::of(&self.store, &entry.name())
    }

    /// Names the restorable times around one that is not.
    pub(crate) fn advice(&self, time: Time) -> Result<String> {
        if let Some(error) = &self.unread {
            return Err(error.clone().into());
        }
        let periods = self.periods()?;
        let before = periods.iter().filter(|period| period.last.time < time);
        let before = before.max_by_key(|period| period.last.time);
        let starts = periods.iter().map(|period| period.first.time);
        let after = starts.filter(|start| *start > time).min();
        let advice = match (before.map(|period| period.last.time), after) {
            (Some(before), Some(after)) => {
                format!("{} before it, and {after} after it", nearest(before))
            }
            (Some(time), None) | (None, Some(time)) => nearest(time),
            (None, None) => format!(
                "no usable backup there has the changes after it: `dq-server list-backups {}` shows those \
                 that can be restored by name",
                self.store
            ),
        };
        let advice = match self.foreign[..] {
            [] => advice,
            _ => format!(
                "{advice}; to restore from a foreign backup, append its name to the location"
            ),
        };
        Ok(match before.and_then(Period::defect) {
            Some(defect) => format!("{defect}: {advice}"),
            None => advice,
        })
    }
}

pub(crate) fn nearest(time: Time) -> String {
    format!("the nearest restorable time is {time}")
}
