//! Finds the backups that another cluster has added to a store, as a job that copies files to the wrong place does.
//!
//! The backups of earlier owners also name another tenure, but they all come before the first one of today's owner. The next
//! owner could not tell them apart, so today's records what it finds, in lines of the form `BACKUP [STREAM or RUN]`.
//! A tenure would not do, since an earlier owner that returns is a stranger only from then on.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::owner::Owner;
use super::runs::Runs;
use super::stored::{Origin, Stored};
use crate::format::entry::{Entry, State};
use crate::format::position::Run;
use crate::store::{SMALL, Store, in_parallel};
use crate::unavailable::Response;

const FILE: &str = "dq-foreign";

/// The names of strangers' backups, each with the name of a stream, of a run, or of nothing.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Recorded(BTreeSet<(String, String)>);

impl Recorded {
    pub(crate) fn read(store: &dyn Store) -> Response<Recorded> {
        let content = store.get(FILE, SMALL)?.unwrap_or_default();
        let parse = |line: &str| {
            let (backup, changes) = line.split_once(' ').unwrap_or((line, ""));
            (backup.to_owned(), changes.to_owned())
        };
        Ok(Recorded(
            String::from_utf8_lossy(&content)
                .lines()
                .map(parse)
                .collect(),
        ))
    }

    pub(crate) fn has_backup(&self, entry: &Entry) -> bool {
        let name = entry.name();
        self.0.iter().any(|(it, _)| *it == name)
    }

    pub(crate) fn has_run(&self, run: Run) -> bool {
        let names = [stream_name(run), run.into()];
        self.0.iter().any(|(_, it)| names.contains(it))
    }

    fn write(&self, store: &dyn Store) -> Response<()> {
        let line = |(backup, changes): &(String, String)| match &**changes {
            "" => format!("{backup}\n"),
            _ => format!("{backup} {changes}\n"),
        };
        store.put(FILE, String::from_iter(self.0.iter().map(line)).into())
    }
}

fn stream_name(run: Run) -> String {
    format!("{:016x}", run.stream)
}

/// Returns the runs of strangers in the owner's streams, each with the backup that shows it.
pub(crate) fn runs_beside(
    runs: &Runs,
    foreign: &[&(Entry, Origin)],
    own: &[&(Entry, Origin)],
) -> Vec<(Entry, Run)> {
    let own = Vec::from_iter(own.iter().filter_map(|(_, it)| it.position));
    (foreign.iter())
        .filter_map(|(entry, it)| Some((*entry, it.position?)))
        .filter(|(_, at)| own.iter().any(|it| it.run.stream == at.run.stream))
        .flat_map(|(entry, at)| std::iter::repeat(entry).zip(runs.beside(&at, &own)))
        .collect()
}

/// Reads the manifests of these backups, which are in the order of their names. One that cannot be read is no stranger's.
pub(crate) fn find(store: &Arc<dyn Store>, entries: &[Entry]) -> Response<Vec<Entry>> {
    among(&**store, &origins(store, entries)?)
}

/// Like [`find`], for manifests that have been read.
pub(crate) fn among(store: &dyn Store, backups: &[(Entry, Origin)]) -> Response<Vec<Entry>> {
    let named = (backups.iter()).filter_map(|(entry, it)| Some((*entry, it.owner.as_ref()?)));
    let named = Vec::from_iter(named);
    if named.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Ok(Vec::new());
    }
    let (own, recorded) = (
        Owner::read(store)?.and_then(|it| it.tenure()),
        Recorded::read(store)?,
    );
    let (mut found, mut has_begun) = (Vec::new(), false);
    for (entry, tenure) in named {
        if Some(tenure) == own.as_ref() {
            has_begun = true;
        } else if has_begun || recorded.has_backup(&entry) {
            found.push(entry);
        }
    }
    Ok(found)
}

/// Records the strangers, so that writers pass over their changes, and later owners over their backups.
pub(crate) fn record(store: &Arc<dyn Store>) -> Response<()> {
    let backups = origins(store, &store.backups()?)?;
    let strangers = among(&**store, &backups)?;
    if strangers.is_empty() {
        return Ok(());
    }
    let before = Recorded::read(&**store)?;
    let (foreign, own): (Vec<_>, Vec<_>) = backups.iter().partition(|it| strangers.contains(&it.0));
    let stream = |origin: &Origin| origin.position.map(|it| stream_name(it.run));
    let streams =
        (foreign.iter()).map(|(entry, it)| (entry.name(), stream(it).unwrap_or_default()));
    let runs = runs_beside(&Runs::list(&**store)?, &foreign, &own).into_iter();
    let runs = runs.map(|(entry, run)| (entry.name(), run.into()));
    // The owner may have continued a stream whose full backup had not been copied yet.
    let own_streams = Vec::from_iter(own.iter().filter_map(|(_, it)| stream(it)));
    let all = before.0.iter().cloned().chain(streams).chain(runs);
    let after = Recorded(BTreeSet::from_iter(all.map(|(backup, changes)| {
        let is_own = own_streams.contains(&changes);
        (backup, if is_own { String::new() } else { changes })
    })));
    if after != before {
        after.write(&**store)?;
    }
    Ok(())
}

fn origins(store: &Arc<dyn Store>, entries: &[Entry]) -> Response<Vec<(Entry, Origin)>> {
    let complete = entries.iter().filter(|it| it.state != State::Unfinished);
    let read = |entry: &&Entry| {
        let origin = Stored::of(store, &entry.name()).origin();
        Ok((**entry, origin.unwrap_or_default()))
    };
    in_parallel(&Vec::from_iter(complete), |_| 0, read).collect()
}
