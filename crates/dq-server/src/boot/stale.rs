//! Decides whether an open segment is left from an earlier copy of the data directory, by trying to apply it.

use dq_raft::disk::Disk;
use dq_raft::log::recover::{Analysis, MaybeStale};
use dq_raft::{EntryKind, LogEntry, SnapshotError};
use dq_vfs::Version;

use crate::io::disk::snapshot;
use crate::node::databases::apply::{self, Change, Databases, Frames};
use crate::node::databases::{EMPTY_BASE, base_id};

/// Returns an open segment that [may be stale](MaybeStale), and whose entries do not fit the state before them.
///
/// # Errors
/// The snapshot cannot be loaded.
pub fn stale_segment<'a, D: Disk>(
    disk: &D,
    analysis: &'a Analysis,
) -> Result<Option<&'a MaybeStale>, SnapshotError> {
    if analysis.maybe_stale.is_empty() {
        return Ok(None);
    }
    Ok(find(analysis, initial_state(disk, analysis)?))
}

/// Loads the databases of the snapshot, if there is one.
pub(super) fn initial_state<D: Disk>(
    disk: &D,
    analysis: &Analysis,
) -> Result<Databases, SnapshotError> {
    match &analysis.recovered.snapshot {
        None => Ok(Databases::new()),
        Some(meta) => snapshot::load_snapshot(disk, meta),
    }
}

/// Like [`stale_segment`], for a caller that has loaded the snapshot.
pub(super) fn find(analysis: &Analysis, mut initial: Databases) -> Option<&MaybeStale> {
    let snapshot_index = analysis
        .recovered
        .snapshot
        .as_ref()
        .map_or(0, |it| it.index);
    // A node drops these before it applies any entry.
    initial.retain(|(_, version)| !version.holds_nothing());
    let log = &analysis.recovered.entries;
    analysis.maybe_stale.iter().find(|segment| {
        let indexes = &segment.indexes;
        // Only the first transaction is examined this way, because it takes a pass over the log.
        let unmarked = (log.iter().filter(|it| indexes.contains(&it.index)))
            .find_map(|it| Some((it, frames(it)?)))
            .filter(|(entry, first)| first.tx_id == 0 && is_from_dq(log, entry))
            .map(|(entry, _)| entry.index);
        // The entry that creates a database has no fingerprint, so it would also apply to one that has tables.
        let fits = |index: u64, frames: &Frames, base: &Version| {
            let creates = frames.tx_id == EMPTY_BASE || unmarked == Some(index);
            !creates || base_id(base) == EMPTY_BASE
        };
        let entries = log
            .iter()
            .filter(|it| it.index > snapshot_index && it.index <= *indexes.end());
        apply::replay_checked(entries, &mut initial.clone(), fits)
            .is_err_and(|error| indexes.contains(&error.index))
    })
}

/// Returns whether an entry with a `tx_id` of 0 comes from dq 0.3.0 or earlier, because a fingerprint follows its first
/// occurrence in the same term. An earlier fingerprint would prove nothing: C dqlite, which writes none, continues the
/// term if it is the only voter.
fn is_from_dq(log: &[LogEntry], entry: &LogEntry) -> bool {
    log.iter()
        .filter(|it| it.term == entry.term)
        .skip_while(|it| it.payload != entry.payload)
        .any(|it| frames(it).is_some_and(|frames| frames.tx_id != 0))
}

fn frames(entry: &LogEntry) -> Option<Frames> {
    match (entry.kind == EntryKind::Command).then(|| apply::change(&entry.payload)) {
        Some(Ok(Change::Frames(frames))) => Some(frames),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dq_vfs::PAGE_SIZE;
    use dq_wire::command::encode_frames_header;

    use super::*;
    use crate::node::databases::FINGERPRINT_TAG;

    fn entry(term: u64, tx_id: u64) -> LogEntry {
        let mut command = encode_frames_header(b"db", tx_id, [2]);
        command.extend([0; PAGE_SIZE]);
        LogEntry {
            index: 1,
            term,
            kind: EntryKind::Command,
            payload: Bytes::from(command).into(),
        }
    }

    #[test]
    fn unmarked_entry_is_from_dq_if_a_fingerprint_follows_in_its_term() {
        let unmarked = || entry(2, 0);
        let marked = |term| entry(term, FINGERPRINT_TAG);
        assert!(is_from_dq(&[unmarked(), marked(2)], &unmarked()));
        assert!(!is_from_dq(&[unmarked(), marked(3)], &unmarked()));
        assert!(!is_from_dq(&[marked(2), unmarked()], &unmarked()));
    }
}
