//! Finds the backups that another cluster has added to a store, as a job that copies files to the wrong place does.
//!
//! The backups of earlier owners also name another tenure, but they all come before the first one of today's owner.

use std::sync::Arc;

use crate::scheduled::Owner;
use crate::store::{Entry, Response, State, Store, in_parallel};
use crate::stored::{Origin, Stored};

/// Reads the manifests of these backups, which are in the order of their names. One that cannot be read is no stranger's.
pub(crate) fn find(store: &Arc<dyn Store>, entries: &[Entry]) -> Response<Vec<Entry>> {
    let complete = entries.iter().filter(|it| it.state != State::Unfinished);
    let read = |entry: &&Entry| {
        let origin = Stored::of(store, &entry.name()).origin();
        Ok((**entry, origin.unwrap_or_default()))
    };
    let origins: Response<Vec<_>> = in_parallel(&Vec::from_iter(complete), |_| 0, read).collect();
    among(&**store, &origins?)
}

/// Like [`find`], for manifests that have been read.
pub(crate) fn among(store: &dyn Store, backups: &[(Entry, Origin)]) -> Response<Vec<Entry>> {
    let named = (backups.iter()).filter_map(|(entry, it)| Some((*entry, it.owner.as_ref()?)));
    let named = Vec::from_iter(named);
    if named.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Ok(Vec::new());
    }
    let tenure = Owner::read(store)?.and_then(|it| it.tenure());
    let is_foreign = |(_, owner): &(Entry, &String)| Some(*owner) != tenure.as_ref();
    let since_first = named.into_iter().skip_while(is_foreign);
    Ok(since_first
        .filter(is_foreign)
        .map(|(entry, _)| entry)
        .collect())
}
