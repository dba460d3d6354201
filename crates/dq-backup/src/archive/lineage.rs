//! Tells the backups and runs of the owner's lineage from foreign ones, which a mirror or a mistake has copied into its store.
//!
//! Each backup and each run records the tenure under which it was made, and each tenure begins by recording what it inherits.
//! The lineage is the owner's own and what it has inherited. Everything else is foreign.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::runs::{LAST, Runs};
use super::stored::Origin;
use super::unrecorded::{self, Noted};
use crate::format::entry::{Entry, State};
use crate::format::position::{Position, Run};
use crate::format::time::Time;
use crate::format::timing::RETRY;
use crate::store::{SMALL, Store, in_parallel};
use crate::unavailable::{Response, Unavailable};

/// Holds the last owner's [`Inheritance`]. It is not part of `dq-cluster`, which an operator deletes to hand a store over.
const FILE: &str = "dq-lineage";

/// What a store held when a tenure began, apart from what was foreign then.
#[derive(Serialize, Deserialize)]
struct Inheritance {
    tenure: String,
    predecessors: BTreeMap<String, End>,
    /// Each with the number of its last inherited tick. A writer at another site may go on with it.
    runs: BTreeMap<Run, u64>,
}

/// Where an earlier tenure leaves the lineage. An archive may have more of what lies before than the store had.
#[derive(Clone, Serialize, Deserialize)]
struct End {
    /// The name of the newest backup.
    backup: String,
    tick: Option<Position>,
}

impl Inheritance {
    /// A damaged file counts as missing, and the owner's writer replaces it.
    fn read(store: &dyn Store) -> Response<Option<Inheritance>> {
        let content = store.get(FILE, SMALL)?.unwrap_or_default();
        Ok(serde_json::from_slice(&content).ok())
    }
}

/// The history of one tenure. By default, that of an unknown one.
#[derive(Default)]
pub(crate) struct Lineage {
    pub(crate) tenure: Option<String>,
    /// `None` if the tenure was begun by an earlier release.
    inheritance: Option<Inheritance>,
}

impl Lineage {
    /// Returns the lineage of the owner, or of the last one if the store has been handed over.
    pub(crate) fn read(store: &dyn Store) -> Response<Lineage> {
        if let Some(owner) = Owner::read(store)? {
            return Lineage::of(store, owner.tenure());
        }
        let Some(inheritance) = Inheritance::read(store)? else {
            return Ok(Lineage::default());
        };
        let last = Lineage {
            tenure: Some(inheritance.tenure.clone()),
            inheritance: Some(inheritance),
        };
        // A copy that never overwrites a file keeps the first owner's record, and earlier releases write none.
        let mut backups = origins(store, &store.backups()?)?;
        let runs = last.runs_given(store, Some(&backups))?;
        let foreign = Vec::from_iter(backups.extract_if(.., |it| last.is_foreign(it)));
        let tick = runs.end(store)?.map(|(tick, _)| tick.time);
        let end = tick.max(backups.last().map(|(entry, _)| entry.time.into()));
        let recorded = last.successor(store, &runs)?;
        // The successor may have had one of its own.
        let end = match recorded {
            Some(run) => end.max(run.ticks(store, 0..=LAST)?.pop().map(|it| it.position.time)),
            None => end,
        };
        let Some(end) = end else {
            return Ok(Lineage::default());
        };
        let successor = match last.possible_successor(store, &foreign, end)? {
            Some((first, origin)) => {
                log::warn!(
                    "{store} has no dq-cluster, so the backups from {} on count, although they do not record that they continue \
                     the earlier ones: to restore one of those, name it",
                    first.name()
                );
                origin.owner.clone()
            }
            None => recorded.and_then(|run| runs.tenures.get(&run).cloned()),
        };
        successor.map_or(Ok(last), |it| Lineage::of(store, Some(it)))
    }

    pub(crate) fn of(store: &dyn Store, tenure: Option<String>) -> Response<Lineage> {
        let inheritance = Inheritance::read(store)?;
        Ok(Lineage {
            inheritance: inheritance.filter(|it| Some(&it.tenure) == tenure.as_ref()),
            tenure,
        })
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.inheritance.is_some()
    }

    /// Records that a tenure inherits this lineage. That is this lineage's own tenure if an earlier release has begun it.
    pub(crate) fn pass_on(&self, store: &dyn Store, tenure: &str) -> Response<()> {
        let mut backups = origins(store, &store.backups()?)?;
        let foreign = self.foreign_among(store, &backups)?;
        let mut runs = self.runs_given(store, Some(&backups))?;
        backups.retain(|(entry, _)| !foreign.contains(entry));
        // Under the same tenure, its writer may still be running.
        let is_new = self.tenure.as_deref() != Some(tenure);
        if is_new {
            (runs.own).retain(|run| runs.tenures.get(run).is_none_or(|it| it != tenure));
        }
        let end = End {
            backup: backups.last().map_or_default(|(entry, _)| entry.name()),
            tick: runs.end(store)?.map(|(tick, _)| tick).filter(|_| is_new),
        };
        let mut predecessors =
            (self.inheritance.as_ref()).map_or_default(|it| it.predecessors.clone());
        let found = (backups.iter().filter_map(|(_, it)| it.owner.as_ref()))
            .chain(runs.own.iter().filter_map(|run| runs.tenures.get(run)));
        for earlier in found.chain(&self.tenure).filter(|it| *it != tenure) {
            predecessors.entry(earlier.clone()).or_insert(end.clone());
        }
        let inherited = runs.own.iter().map(|&it| (it, runs.last_of(it)));
        let inheritance = Inheritance {
            tenure: tenure.to_owned(),
            predecessors,
            runs: inherited
                .chain(end.tick.map(|it| (it.run, it.number)))
                .collect(),
        };
        let text = serde_json::to_string_pretty(&inheritance);
        let text = text.map_err(|error| Unavailable(error.to_string()))?;
        store.put(FILE, (text + "\n").into())
    }

    fn predecessors(&self) -> impl Iterator<Item = &String> {
        self.inheritance
            .iter()
            .flat_map(|it| it.predecessors.keys())
    }

    /// Returns the path and the content of the record of a new run.
    pub(crate) fn record_of(&self, run: Run) -> Option<(String, Bytes)> {
        let tenure = self.tenure.as_ref()?;
        let lines = self.predecessors().chain([tenure]);
        let content = String::from_iter(lines.map(|it| format!("{it}\n")));
        Some((run.path_of_record(tenure), content.into()))
    }

    /// Returns the highest foreign run whose record names the owner as a predecessor. `dq-cluster` is then outdated, or another site's.
    pub(super) fn successor(&self, store: &dyn Store, runs: &Runs) -> Response<Option<Run>> {
        let mut seen = BTreeSet::from_iter(self.predecessors().chain(&self.tenure));
        for (run, tenure) in runs.tenures.iter().rev().filter(|(_, it)| seen.insert(*it)) {
            let record = store
                .get(&run.path_of_record(tenure), SMALL)?
                .unwrap_or_default();
            let is_owner = |line: &str| Some(line) == self.tenure.as_deref();
            if String::from_utf8_lossy(&record).lines().any(is_owner) {
                return Ok(Some(*run));
            }
        }
        Ok(None)
    }

    /// Returns the first backup of the last foreign tenure that has begun after the owner's last state, at `end`. A successor records
    /// no predecessor if it has an earlier release, or has begun on an empty disk.
    pub(super) fn possible_successor<'b>(
        &self,
        store: &dyn Store,
        foreign: &'b [(Entry, Origin)],
        end: Time,
    ) -> Response<Option<&'b (Entry, Origin)>> {
        // A backup's name is rounded down.
        let follows = |time: Time| {
            end.since(time) < Duration::from_secs(1) && time.since(Time::now()) <= RETRY
        };
        let mut seen = BTreeSet::from_iter(self.predecessors().map(Some));
        let firsts = foreign
            .iter()
            .filter(|(_, it)| seen.insert(it.owner.as_ref()));
        let later = Vec::from_iter(firsts.filter(|(entry, _)| follows(entry.time.into())));
        if later.is_empty() {
            return Ok(None);
        }
        let noted = Noted::read(store)?;
        Ok(later
            .into_iter()
            .rfind(|(entry, _)| !noted.has_backup(entry)))
    }

    /// Returns where a predecessor leaves the lineage.
    fn end_of(&self, tenure: &str) -> Option<&End> {
        self.inheritance.as_ref()?.predecessors.get(tenure)
    }

    /// Returns whether a backup is foreign by the records. One that names no tenure never is.
    fn is_foreign(&self, (entry, origin): &(Entry, Origin)) -> bool {
        let maker = (origin.owner.as_ref()).filter(|it| Some(*it) != self.tenure.as_ref());
        maker.is_some_and(|it| self.end_of(it).is_none_or(|end| entry.name() > end.backup))
    }

    /// Returns the foreign ones among these backups, which are in the order of their names.
    pub(super) fn foreign_among(
        &self,
        store: &dyn Store,
        backups: &[(Entry, Origin)],
    ) -> Response<Vec<Entry>> {
        if !self.is_recorded() {
            return unrecorded::foreign_backups(store, self.tenure.as_ref(), backups);
        }
        let foreign = backups.iter().filter(|it| self.is_foreign(it));
        Ok(foreign.map(|(entry, _)| *entry).collect())
    }

    /// Returns the store's backups without the foreign ones, oldest first. This reads all manifests.
    pub(crate) fn backups(&self, store: &dyn Store) -> Response<Vec<Entry>> {
        let mut entries = store.backups()?;
        let foreign = self.foreign_among(store, &origins(store, &entries)?)?;
        entries.retain(|entry| !foreign.contains(entry));
        Ok(entries)
    }

    /// Like [`Lineage::backups`], but only the newest is sure not to be foreign. That usually takes one manifest.
    pub(crate) fn backups_up_to_newest(&self, store: &dyn Store) -> Response<Vec<Entry>> {
        let entries = store.backups()?;
        let newest = entries.iter().rfind(|it| it.state != State::Unfinished);
        match &origins(store, newest.copied().as_slice())?[..] {
            [(_, origin)] if origin.owner != self.tenure => self.backups(store),
            _ => Ok(entries),
        }
    }

    pub(crate) fn runs(&self, store: &dyn Store) -> Response<Runs> {
        self.runs_given(store, None)
    }

    /// Like [`Lineage::runs`], with the manifests if they have been read.
    pub(super) fn runs_given(
        &self,
        store: &dyn Store,
        backups: Option<&[(Entry, Origin)]>,
    ) -> Response<Runs> {
        let mut runs = Runs::list_all(store)?;
        let is_own =
            |run: &&Run| self.tenure.is_some() && runs.tenures.get(run) == self.tenure.as_ref();
        let first_own = runs.own.iter().find(is_own).copied();
        let (mut foreign, mut unknown) = (BTreeSet::new(), BTreeSet::new());
        for &run in runs.own.iter().filter(|run| !is_own(run)) {
            match (&self.inheritance, runs.tenures.get(&run)) {
                (Some(inheritance), _) if inheritance.runs.contains_key(&run) => false,
                (Some(_), Some(tenure)) => !self.has_run(run, tenure) && foreign.insert(run),
                // A tenure's first run is higher than all that it inherits.
                (None, Some(_)) if first_own.is_some_and(|it| it < run) => foreign.insert(run),
                _ => unknown.insert(run),
            };
        }
        if !unknown.is_empty() && (backups.is_some() || runs.has_branches()) {
            let backups = match backups {
                Some(read) => read,
                None => &origins(store, &store.backups()?)?,
            };
            let of_others = self.foreign_among(store, backups)?;
            let suspects = unrecorded::foreign_runs(store, &runs, backups, &of_others)?;
            foreign.extend(suspects.intersection(&unknown));
        }
        runs.foreign = runs.own.extract_if(.., |it| foreign.contains(it)).collect();
        let ends = self.predecessors().filter_map(|it| self.end_of(it)?.tick);
        let listed = self.inheritance.iter().flat_map(|it| it.runs.clone());
        for (run, last) in ends.map(|it| (it.run, it.number)).chain(listed) {
            // A writer of an earlier release may have continued it from a later tick.
            let children = runs
                .own
                .iter()
                .filter(|it| last < LAST && run.is_parent_of(it));
            let last = children.map(|child| child.first - 1).fold(last, u64::max);
            runs.limits.insert(run, last);
        }
        Ok(runs)
    }

    /// Returns whether a run is the owner's or an inherited one, given the tenure in its record.
    pub(crate) fn has_run(&self, run: Run, tenure: &String) -> bool {
        let is_inherited = (self.inheritance.iter()).any(|it| it.runs.contains_key(&run));
        let end = self.end_of(tenure).and_then(|it| it.tick);
        is_inherited || end.is_some_and(|it| run <= it.run) || Some(tenure) == self.tenure.as_ref()
    }
}

/// Returns the runs of the owner's lineage.
pub(crate) fn runs(store: &dyn Store) -> Response<Runs> {
    Lineage::read(store)?.runs(store)
}

/// Reads the manifests of the complete backups among these. One that cannot be read, such as an archived one, names no tenure.
fn origins(store: &dyn Store, entries: &[Entry]) -> Response<Vec<(Entry, Origin)>> {
    let complete = entries.iter().filter(|it| it.state != State::Unfinished);
    let read = |entry: &&Entry| {
        Ok((
            **entry,
            Origin::read(store, &entry.name()).unwrap_or_default(),
        ))
    };
    in_parallel(&Vec::from_iter(complete), |_| 0, read).collect()
}
