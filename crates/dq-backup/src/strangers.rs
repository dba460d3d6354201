//! Finds the backups that another cluster has added to a store, as a job that copies files to the wrong place does.
//!
//! The backups of earlier owners also name another tenure, but they all come before the first one of today's owner. The next
//! owner could not tell them apart, so today's records what it finds, in lines of the form `BACKUP [STREAM]`.
//! A tenure would not do, since an earlier owner that returns is a stranger only from then on.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::scheduled::Owner;
use crate::store::{Entry, Response, SMALL, State, Store, in_parallel};
use crate::stored::{Origin, Stored};

const FILE: &str = "dq-foreign";

/// The names of strangers' backups, with their streams.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Recorded(BTreeSet<(String, Option<u64>)>);

impl Recorded {
    pub(crate) fn read(store: &dyn Store) -> Response<Recorded> {
        let content = store.get(FILE, SMALL)?.unwrap_or_default();
        let parse = |line: &str| {
            let (name, stream) = line.split_once(' ').unwrap_or((line, ""));
            (name.to_owned(), u64::from_str_radix(stream, 16).ok())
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

    pub(crate) fn has_stream(&self, stream: u64) -> bool {
        self.0.iter().any(|(_, it)| *it == Some(stream))
    }

    fn write(&self, store: &dyn Store) -> Response<()> {
        let lines = self.0.iter().map(|(name, stream)| match stream {
            Some(stream) => format!("{name} {stream:016x}\n"),
            None => format!("{name}\n"),
        });
        store.put(FILE, String::from_iter(lines).into())
    }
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

/// Records the strangers, so that writers pass over their streams, and later owners over their backups.
pub(crate) fn record(store: &Arc<dyn Store>) -> Response<()> {
    let backups = origins(store, &store.backups()?)?;
    let strangers = among(&**store, &backups)?;
    if strangers.is_empty() {
        return Ok(());
    }
    let before = Recorded::read(&**store)?;
    let (foreign, own): (Vec<_>, Vec<_>) = backups.iter().partition(|it| strangers.contains(&it.0));
    let stream = |origin: &Origin| origin.position.map(|it| it.run.stream);
    let found = (foreign.iter()).map(|(entry, it)| (entry.name(), stream(it)));
    // The owner may have continued a stream whose full backup had not been copied yet.
    let is_foreign = |it: &u64| own.iter().all(|(_, origin)| stream(origin) != Some(*it));
    let all = before.0.iter().cloned().chain(found);
    let after = Recorded(
        all.map(|(name, it)| (name, it.filter(is_foreign)))
            .collect(),
    );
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
