//! Recognises foreign backups and runs by the order of their names, where an earlier release has left no record of the lineage.
//!
//! The backups of earlier owners also name another tenure, but they all come before the first one of today's owner.

use std::collections::BTreeSet;

use super::runs::{LAST, Runs};
use super::stored::Origin;
use crate::format::entry::Entry;
use crate::format::position::{Position, Run};
use crate::store::{SMALL, Store};
use crate::unavailable::Response;

/// dq 0.11 lists what it has found here, in lines of the form `BACKUP [STREAM or RUN]`.
const FILE: &str = "dq-foreign";

/// The names in that file.
pub(super) struct Noted(BTreeSet<String>);

impl Noted {
    pub(super) fn read(store: &dyn Store) -> Response<Noted> {
        let content = store.get(FILE, SMALL)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        Ok(Noted(text.split_whitespace().map(str::to_owned).collect()))
    }

    pub(super) fn has_backup(&self, entry: &Entry) -> bool {
        self.0.contains(&entry.name())
    }

    fn has_run(&self, run: Run) -> bool {
        self.0.contains(&format!("{:016x}", run.stream)) || self.0.contains(&String::from(run))
    }
}

/// Returns the foreign ones among these backups, which are in the order of their names.
pub(super) fn foreign_backups(
    store: &dyn Store,
    owner: Option<&String>,
    backups: &[(Entry, Origin)],
) -> Response<Vec<Entry>> {
    let named = (backups.iter()).filter_map(|(entry, it)| Some((*entry, it.owner.as_ref()?)));
    let named = Vec::from_iter(named);
    if named.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Ok(Vec::new());
    }
    let (noted, mut found, mut has_begun) = (Noted::read(store)?, Vec::new(), false);
    for (entry, tenure) in named {
        if Some(tenure) == owner {
            has_begun = true;
        } else if has_begun || noted.has_backup(&entry) {
            found.push(entry);
        }
    }
    Ok(found)
}

/// Returns the runs that go with these foreign backups.
pub(super) fn foreign_runs(
    store: &dyn Store,
    runs: &Runs,
    backups: &[(Entry, Origin)],
    foreign: &[Entry],
) -> Response<BTreeSet<Run>> {
    let positions = |is_foreign: bool| {
        let chosen = (backups.iter()).filter(|(entry, _)| foreign.contains(entry) == is_foreign);
        Vec::from_iter(chosen.filter_map(|(_, origin)| origin.position))
    };
    let (own, mut found) = (positions(false), BTreeSet::<Run>::new());
    if runs.has_branches() {
        let noted = Noted::read(store)?;
        for &run in &runs.own {
            if noted.has_run(run) || found.iter().any(|it| it.is_parent_of(&run)) {
                found.insert(run);
            }
        }
    }
    for at in positions(true) {
        if own.iter().any(|it| it.run.stream == at.run.stream) {
            found.extend(beside(runs, &at, &own));
        } else {
            found.extend(runs.own.iter().filter(|it| it.stream == at.run.stream));
        }
    }
    Ok(found)
}

/// Returns the runs that another cluster has added to a stream that it shares with the owner, given the positions of its backup
/// and of the owner's. An earlier owner that returns at another site shares the stream.
fn beside(runs: &Runs, foreign: &Position, own: &[Position]) -> Vec<Run> {
    let ancestors = |of: &Position| runs.chain(of.run, of.number).map(|(run, _)| run);
    let shared = Vec::from_iter(own.iter().flat_map(ancestors));
    let before = Vec::from_iter(ancestors(foreign));
    let may_be_own = |run| own.last().is_none_or(|it| runs.leads_to(it, run, LAST));
    let (mut found, mut kept) = (Vec::new(), Vec::new());
    for &run in (runs.own.iter().rev()).filter(|it| it.stream == foreign.run.stream) {
        // The owner may have continued a run before the foreign backup was copied.
        let is_needed = shared.contains(&run) || kept.iter().any(|it| run.is_parent_of(it));
        let leads_there = before.contains(&run) && !may_be_own(run);
        if !is_needed && (leads_there || runs.leads_to(foreign, run, LAST)) {
            found.push(run);
        } else {
            kept.push(run);
        }
    }
    found
}
