//! Decides whether an open segment is left from an earlier copy of the data directory, by trying to apply it.
//!
//! Applying the log takes a second copy of every changed page. After a crash that is rarely needed, because the hashes of
//! a few pages prove that the segment continues the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dq_raft::disk::Disk;
use dq_raft::log::recover::{Analysis, MaybeStale};
use dq_raft::{EntryKind, LogEntry, SnapshotError};
use dq_vfs::{PageNo, Version};
use dq_wire::Command;
use dq_wire::sqlite_header::PAGE_COUNT;

use crate::io::disk::snapshot;
use crate::node::databases::apply::{self, Change, Databases, EntryError, Frames};
use crate::node::databases::{EMPTY_BASE, FINGERPRINT_TAG, base_id};

/// The most pages that a transaction may remove from a database for its result to be derived from hashes (4 GiB).
const REMOVED_PAGES_MAX: u32 = 1 << 20;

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
        let after = |index: u64| log.partition_point(|it| it.index <= index.max(snapshot_index));
        let (begin, end) = (after(indexes.start() - 1), after(*indexes.end()));
        if is_proven(&initial, &log[after(0)..begin], &log[begin..end]) {
            return false;
        }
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
        apply::replay_checked(entries, &mut initial.clone(), fits).is_err_and(|error| {
            indexes.contains(&error.index) && !matches!(error.cause, EntryError::DamagedBase(_))
        })
    })
}

/// Returns whether a segment's first entry for each database states the fingerprint that the `earlier` entries lead to. Its
/// later ones then fit too, since one node wrote them in sequence. False proves nothing.
fn is_proven(initial: &Databases, earlier: &[LogEntry], segment: &[LogEntry]) -> bool {
    let mut firsts = BTreeMap::new();
    for bytes in commands(segment) {
        let Some((name, stated)) = target(&bytes) else {
            return false;
        };
        firsts.entry(name.to_vec()).or_insert((stated, Vec::new()));
    }
    for bytes in commands(earlier) {
        if let Some((_, history)) = target(&bytes).and_then(|(name, _)| firsts.get_mut(name)) {
            history.push(bytes);
        }
    }
    let initial: BTreeMap<_, _> = initial.iter().map(|(name, it)| (&name[..], it)).collect();
    firsts.iter().all(|(name, (stated, history))| {
        base_id_after(initial.get(&name[..]).copied(), history) == Some(*stated)
    })
}

fn commands(entries: &[LogEntry]) -> impl Iterator<Item = Bytes> {
    let commands = entries.iter().filter(|it| it.kind == EntryKind::Command);
    commands.map(|it| it.payload.to_bytes())
}

/// Returns the database that a command writes to, and the [`base_id`] that it states.
pub(crate) fn target(command: &[u8]) -> Option<(&[u8], u64)> {
    match Command::decode(command).ok()? {
        Command::Frames(frames) => Some((frames.name, frames.tx_id)),
        Command::Piece(chunk) => Some((chunk.frames.name, chunk.frames.tx_id)),
        Command::Deltas(deltas) => Some((deltas.name, FINGERPRINT_TAG | deltas.before)),
        Command::Undo { .. } | Command::Open { .. } | Command::Checkpoint { .. } => None,
    }
}

/// Returns the [`base_id`] of a database after the commands in `history`, without copying a page. It follows from the one
/// that the last command states, and the hashes of the pages that this command replaces.
///
/// Returns `None` if the command states none, or if deltas or chunks may have written those pages.
fn base_id_after(initial: Option<&Version>, history: &[Bytes]) -> Option<u64> {
    let Some((last, earlier)) = history.split_last() else {
        return Some(initial.map_or(EMPTY_BASE, base_id));
    };
    let last = match Command::decode(last).ok()? {
        Command::Frames(frames) => frames,
        Command::Deltas(deltas) => return Some(FINGERPRINT_TAG | deltas.after),
        _ => return None,
    };
    let written: BTreeMap<u32, &[u8]> = last.pages().collect();
    let hash = |number, page: &[u8]| Version::hash_of(PageNo(number), page);
    let size_in = |page: &[u8]| Some(u32::from_be_bytes(*page[PAGE_COUNT..].first_chunk()?));
    let new_size = written.get(&1).and_then(|page| size_in(page));
    if new_size.is_some_and(|size| size <= 1) {
        return Some(EMPTY_BASE);
    }
    let mut sum = (written.iter()).fold(0, |sum: u64, (no, it)| sum.wrapping_add(hash(*no, it)));
    if last.tx_id != EMPTY_BASE {
        (last.tx_id & FINGERPRINT_TAG != 0).then_some(())?;
        let newest_first = || {
            earlier.iter().rev().map(|it| match Command::decode(it) {
                Ok(Command::Frames(frames)) => Some(frames),
                _ => None,
            })
        };
        let mut replaced: BTreeSet<u32> = written.into_keys().collect();
        if let Some(new_size) = new_size {
            let mut old_size = initial.map(Version::page_count);
            for frames in newest_first() {
                if let Some((_, page)) = frames?.pages().find(|(number, _)| *number == 1) {
                    old_size = size_in(page);
                    break;
                }
            }
            let old_size = old_size?;
            // A damaged size must not decide how much memory this takes.
            (old_size.saturating_sub(new_size) <= REMOVED_PAGES_MAX).then_some(())?;
            replaced.retain(|number| *number <= old_size);
            replaced.extend((new_size..old_size).map(|before| before + 1));
        }
        for frames in newest_first() {
            if replaced.is_empty() {
                break;
            }
            for (number, page) in frames?.pages().filter(|(no, _)| replaced.remove(no)) {
                sum = sum.wrapping_sub(hash(number, page));
            }
        }
        for number in replaced {
            sum = sum.wrapping_sub(initial.map_or(0, |it| it.page_hash(PageNo(number))));
        }
        sum = sum.wrapping_add(last.tx_id);
    }
    Some(FINGERPRINT_TAG | sum & (FINGERPRINT_TAG - 1))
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
    use dq_raft::testing::rng::Rng;
    use dq_vfs::{PAGE_SIZE, Page};
    use dq_wire::command::encode_frames_header;

    use super::*;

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

    /// Returns a random transaction that may grow, shrink or delete the database, and applies it.
    fn transaction(version: &mut Version, random: &mut Rng) -> LogEntry {
        let old_size = version.page_count();
        let size = match random.below(3) {
            0 if old_size > 1 => old_size,
            _ => 1 + random.below(12_u32),
        };
        let is_written = |number: &u32| {
            *number > old_size || *number == 1 && size != old_size || random.below(3) == 0
        };
        let mut numbers: Vec<u32> = (1..=size).filter(is_written).collect();
        numbers.extend(numbers.is_empty().then_some(size));
        let mut command = encode_frames_header(b"db", base_id(version), numbers.iter().copied());
        let mut pages = Vec::new();
        for number in numbers {
            let mut page = [1; PAGE_SIZE];
            page[..8].copy_from_slice(&random.word().to_le_bytes());
            page[PAGE_COUNT..][..4].copy_from_slice(&size.to_be_bytes());
            command.extend(page);
            pages.push((PageNo(number), Page::copy_from(&page)));
        }
        *version = version
            .apply(version.number() + 1, &pages)
            .expect("it fits");
        LogEntry {
            payload: Bytes::from(command).into(),
            ..entry(1, 0)
        }
    }

    #[test]
    fn hashes_prove_exactly_the_segments_that_continue_the_log() {
        for seed in 0..20 {
            let (mut random, mut version) = (Rng::new(seed), Version::empty(1));
            for _ in 0..seed % 4 {
                transaction(&mut version, &mut random);
            }
            let initial = vec![(Bytes::from_static(b"db"), version.clone())];
            let (mut log, mut bases) = (Vec::new(), Vec::new());
            for _ in 0..12 {
                bases.push(base_id(&version));
                log.push(transaction(&mut version, &mut random));
            }
            for end in 0..log.len() {
                for first in 0..=end {
                    let found = is_proven(&initial, &log[..end], &log[first..]);
                    assert_eq!(
                        found,
                        bases[first] == bases[end],
                        "seed {seed}: {first}, {end}"
                    );
                }
            }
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
