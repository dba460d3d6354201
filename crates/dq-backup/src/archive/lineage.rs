//! Tells the backups and runs of the owner's lineage from foreign ones, which a mirror or a mistake has copied into its store.
//!
//! Each backup and each run records the tenure under which it was made, and each tenure begins by recording what it inherits.
//! The lineage is the owner's own and what it has inherited. Everything else is foreign.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::runs::{LAST, Runs};
use super::stored::Origin;
use super::unrecorded::{self, Noted};
use crate::format::entry::{Entry, State};
use crate::format::position::Run;
use crate::store::{SMALL, Store, in_parallel};
use crate::unavailable::{Response, Unavailable};

/// Holds the last owner's [`Inheritance`]. It is not part of `dq-cluster`, which an operator deletes to hand a store over.
const FILE: &str = "dq-lineage";

/// What a store held when a tenure began, apart from what was foreign then.
#[derive(Serialize, Deserialize)]
struct Inheritance {
    tenure: String,
    /// The earlier tenures.
    predecessors: BTreeSet<String>,
    /// Each with its tenure, if that is known. Two sites can choose the same name.
    backups: BTreeMap<String, Option<String>>,
    /// Each with the number of its last inherited tick. A writer at another site may go on with it.
    runs: BTreeMap<Run, u64>,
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
        let mut complete = store.backups()?;
        complete.retain(|it| it.state != State::Unfinished);
        let newest = origins(store, complete.last().copied().as_slice())?;
        if let [backup @ (entry, origin)] = &newest[..]
            && last.is_foreign(backup) == Some(true)
            && last.may_be_replaced_by(store, &Runs::list_all(store)?, (*entry, origin))?
        {
            return Ok(Lineage::default());
        }
        Ok(last)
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
        let runs = self.runs_given(store, Some(&backups))?;
        backups.retain(|(entry, _)| !foreign.contains(entry));
        let tenures = (backups.iter().filter_map(|(_, it)| it.owner.as_ref()))
            .chain(runs.own.iter().filter_map(|run| runs.tenures.get(run)))
            .chain(self.predecessors())
            .chain(&self.tenure);
        let mut inherited = BTreeMap::from_iter(runs.own.iter().map(|&it| (it, runs.last_of(it))));
        if self.tenure.as_deref() != Some(tenure)
            && let Some((end, _)) = runs.end(store)?
        {
            inherited.insert(end.run, end.number);
        }
        let inheritance = Inheritance {
            tenure: tenure.to_owned(),
            predecessors: tenures.filter(|it| *it != tenure).cloned().collect(),
            backups: backups
                .iter()
                .map(|(entry, it)| (entry.name(), it.owner.clone()))
                .collect(),
            runs: inherited,
        };
        let text = serde_json::to_string_pretty(&inheritance);
        let text = text.map_err(|error| Unavailable(error.to_string()))?;
        store.put(FILE, (text + "\n").into())
    }

    fn predecessors(&self) -> impl Iterator<Item = &String> {
        self.inheritance.iter().flat_map(|it| &it.predecessors)
    }

    /// Returns the path and the content of the record of a new run.
    pub(crate) fn record_of(&self, run: Run) -> Option<(String, Bytes)> {
        let tenure = self.tenure.as_ref()?;
        let lines = self.predecessors().chain([tenure]);
        let content = String::from_iter(lines.map(|it| format!("{it}\n")));
        Some((run.path_of_record(tenure), content.into()))
    }

    /// Returns whether this run's record names the owner as a predecessor. `dq-cluster` is then outdated, or another site's.
    pub(super) fn is_continued_by(
        &self,
        store: &dyn Store,
        runs: &Runs,
        run: Run,
    ) -> Response<bool> {
        let Some((own, other)) = self.tenure.as_ref().zip(runs.tenures.get(&run)) else {
            return Ok(false);
        };
        let record = store
            .get(&run.path_of_record(other), SMALL)?
            .unwrap_or_default();
        Ok(own != other && String::from_utf8_lossy(&record).lines().any(|it| it == own))
    }

    /// Returns whether the maker of a foreign backup may have taken the store over from the owner.
    pub(super) fn may_be_replaced_by(
        &self,
        store: &dyn Store,
        runs: &Runs,
        (entry, origin): (Entry, &Origin),
    ) -> Response<bool> {
        let is_maker = |tenure: &String| Some(tenure) == origin.owner.as_ref();
        match runs.tenures.iter().rfind(|(_, tenure)| is_maker(tenure)) {
            Some((&run, _)) => self.is_continued_by(store, runs, run),
            None => {
                Ok(!self.predecessors().any(is_maker) && !Noted::read(store)?.has_backup(&entry))
            }
        }
    }

    /// Returns whether a backup is foreign, if the records say so. One that names no tenure never is.
    fn is_foreign(&self, (entry, origin): &(Entry, Origin)) -> Option<bool> {
        let inheritance = self.inheritance.as_ref()?;
        let inherited = inheritance.backups.get(&entry.name());
        let is_inherited = inherited.is_some_and(|it| it.is_none() || *it == origin.owner);
        Some(
            !is_inherited
                && origin
                    .owner
                    .as_ref()
                    .is_some_and(|it| *it != inheritance.tenure),
        )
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
        let foreign = backups
            .iter()
            .filter(|it| self.is_foreign(it) == Some(true));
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
            let is_of_another = runs.tenures.contains_key(&run);
            match &self.inheritance {
                Some(inheritance) if inheritance.runs.contains_key(&run) => false,
                Some(_) if is_of_another => foreign.insert(run),
                // A tenure's first run is higher than all that it inherits.
                None if is_of_another && first_own.is_some_and(|it| it < run) => {
                    foreign.insert(run)
                }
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
        for (&run, &last) in self.inheritance.iter().flat_map(|it| &it.runs) {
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
        is_inherited || Some(tenure) == self.tenure.as_ref()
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
