//! Crash recovery: [`analyze`] reads the files of a data directory, reconstructs the log and plans any repairs.
//!
//! Every state that a dq crash can leave, and nearly every state that a C dqlite crash can, is recovered with
//! everything that was ever reported durable. Anything else yields [`RecoverError::Corrupt`], which names the file and
//! changes nothing: starting with the wrong entries is worse than not starting.
//!
//! ```text
//! metadata1, metadata2   The higher version wins. The two must be consecutive writes. Only the first
//!                        write of each file can be torn, so a torn file is ignored if the other one is
//!                        missing or has version 1, and is corruption otherwise.
//! snapshots              The newest one that has both of its files. If it is corrupt, the one before it,
//!                        provided that the log covers the difference.
//! closed segments        The longest contiguous run that ends with the newest. It starts after a
//!                        corrupt segment that the snapshot covers.
//! open segments          They follow that run (or the snapshot), in counter order.
//! ```
//!
//! The ambiguous cases:
//!
//! - *Two closed segments with the same first index*: a truncation was interrupted. It is undone by removing the
//!   shorter one, which loses no entry.
//! - *Closed segments that end before the snapshot, and no open entries*: a snapshot installation was interrupted. They
//!   are removed immediately, because otherwise the indexes of entries appended after the snapshot would be ambiguous.
//! - *The entry at the snapshot's index has a different term than the snapshot*: also an interrupted installation, at
//!   an earlier stage. The segments from that entry on are set aside. It is rejected if an open segment has entries, or if
//!   there is no other member that could have sent the snapshot.
//! - *An open segment that may repeat a closed one*: see [`MaybeStale`].
//! - *An open segment without a valid batch*: if it is the last one written to, its first write was torn and it is set
//!   aside. If a later segment holds entries, it is corrupt, since a segment is synced before the next one is written
//!   to. The same goes for a bad batch followed by a good one, and for other states that no torn write can produce: see
//!   `torn`.
//! - *A log that ends before the [mark](super::synced)*: its last batches were not torn, but damaged. The node does not vote
//!   until it has them again, and a sole voter [does not start](Analysis::refusal).
//! - *Closed segments that end before the snapshot, and an open segment with entries*: C dqlite can reach this state,
//!   and then assigns the wrong indexes. The files do not say which indexes are right, so it is rejected.
//! - *No metadata files, and a log that ends in a forced configuration*: go-dqlite's recovery procedure copies the log
//!   from another member and deletes them. The node continues in the log's highest term, without a vote.
//!
//! Repairs are [`FileOp`]s, ordered so that a crash during recovery leaves a directory that can be recovered again.

use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{FileName, SnapshotName};

use crate::disk::{Disk, Listed, Operation, store_again};
pub use crate::log::analysis::{Analysis, MaybeStale, RecoverError, RecoverOptions, Suspect};
use crate::log::analysis::{corrupt, mixed_copies, set_aside};
use crate::log::execute::execute;
use crate::log::format;
use crate::log::identity;
use crate::log::listing::Listing;
use crate::log::load::Log;
use crate::log::lost;
use crate::log::plan::{self, FileOp, Segment};
use crate::log::quarantine::analyze_with_quarantine;
use crate::log::rebuild::REBUILDING_FILE;
use crate::log::synced::{Loss, Mark};
use crate::log::writer::{LogFiles, LogWriter};
use crate::types::{EntryKind, LogEntry, Recovered, SnapshotMeta};

/// Opens the log: analyzes the directory, syncs everything that was read, and repairs it. Returns the log and its
/// writer.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover<D: Disk>(
    disk: D,
    options: &RecoverOptions,
) -> Result<(Recovered, LogWriter<D>), RecoverError> {
    let (recovered, writer, ()) = recover_after(disk, options, |_| Ok::<_, RecoverError>(()))?;
    Ok((recovered, writer))
}

/// Like [`recover`], but calls `inspect` before changing anything. An error from `inspect` aborts the recovery;
/// otherwise its value is returned too.
///
/// # Errors
/// A [`RecoverError`], or the error from `inspect`.
pub fn recover_after<D: Disk, T, E: From<RecoverError>>(
    disk: D,
    options: &RecoverOptions,
    inspect: impl FnOnce(&Analysis) -> Result<T, E>,
) -> Result<(Recovered, LogWriter<D>, T), E> {
    let (mut analysis, quarantine) = analyze_with_quarantine(&disk, options)?;
    let inspected = inspect(&analysis)?;
    if let Some(quarantine) = quarantine {
        analysis = quarantine.execute(&disk, &analysis, options)?;
    }
    let analysis = make_durable(&disk, options, analysis)?;
    let (recovered, writer) = repair(disk, options, analysis)?;
    Ok((recovered, writer, inspected))
}

/// Makes everything that was read durable. From here on the entries count as persisted and the vote as cast, so a power
/// cut must not undo them.
///
/// After a process crash, the page cache may hold data that never reached the disk. A sync flushes it, unless an
/// earlier sync failed and the kernel marked the pages clean. In that case the data is copied to a new file. Only the
/// files in `maybe_unsynced` need this check: the others were renamed into place after all their syncs had succeeded.
fn make_durable<D: Disk>(
    disk: &D,
    options: &RecoverOptions,
    analysis: Analysis,
) -> Result<Analysis, RecoverError> {
    for name in &analysis.read {
        disk.sync_data(&disk.open(name)?)?;
    }
    // The repairs may delete what a snapshot replaces, whose own name may not be durable yet.
    disk.sync_directory()?;
    let mut was_moved = false;
    for (name, size) in &analysis.maybe_unsynced {
        let is_stored = disk.is_stored(name, *size);
        if is_stored == Some(true) {
            continue;
        }
        match store_again(disk, name, *size) {
            // There is no evidence of missing data, and failing here would make it impossible to start on a full disk.
            Err(error)
                if is_stored.is_none()
                    && error.is_no_space()
                    && error.operation != Operation::Sync =>
            {
                ::log::warn!(
                    "{name}: could not rewrite the file to guard against an earlier failed sync: {error}"
                );
                continue;
            }
            stored => stored?,
        }
        if is_stored == Some(false) {
            ::log::warn!(
                "{name}: rewrote the file, because a failed sync had left its data only in the page cache"
            );
        }
        was_moved = true;
    }
    if !was_moved {
        return Ok(analysis);
    }
    // Read everything again, since the kernel may drop the replaced files' pages at any time.
    drop(analysis);
    analyze(disk, options)
}

fn repair<D: Disk>(
    disk: D,
    options: &RecoverOptions,
    analysis: Analysis,
) -> Result<(Recovered, LogWriter<D>), RecoverError> {
    if analysis.loss.as_ref().is_some_and(|it| it.goal.is_some()) {
        lost::store(&disk, analysis.recovered.lost_log)?;
    }
    execute(&disk, &analysis.repairs)?;
    disk.sync_directory()?;
    for note in &analysis.notes {
        ::log::warn!("{note}");
    }
    let is_term_inferred = analysis.files.metadata.is_none() && analysis.recovered.term > 0;
    let mut writer = LogWriter::new(disk, options.writer.clone(), analysis.files);
    if !analysis.has_reached_mark {
        writer.remove_mark()?;
    }
    if is_term_inferred {
        writer.write_metadata(analysis.recovered.term, 0)?;
    }
    Ok((analysis.recovered, writer))
}

/// Reads the directory and plans repairs, without changing anything.
///
/// # Errors
/// See [`RecoverError`].
pub fn analyze<D: Disk>(disk: &D, options: &RecoverOptions) -> Result<Analysis, RecoverError> {
    analyze_files(disk, &disk.list()?, options)
}

/// Like [`analyze`], but considers only the given files.
pub(crate) fn analyze_files<D: Disk>(
    disk: &D,
    files: &[Listed],
    options: &RecoverOptions,
) -> Result<Analysis, RecoverError> {
    if files.iter().any(|file| file.name == REBUILDING_FILE) {
        let why = "a rebuild was interrupted, so only some of the files are left; start the node to continue it";
        return Err(corrupt(
            REBUILDING_FILE,
            format!("{REBUILDING_FILE}: {why}"),
        ));
    }
    let mut listing = Listing::of(files);
    let Some(&newest) = listing.snapshots.last() else {
        return analyze_listing(disk, &listing, options);
    };
    let names = format::snapshot_files(newest);
    let damage = match &options.snapshot_damage {
        Some(detail) => corrupt(&names.data.to_string(), detail.clone()),
        None => match analyze_listing(disk, &listing, options) {
            Err(RecoverError::Corrupt { file, detail, .. }) if file == names.meta.to_string() => {
                corrupt(&file, detail)
            }
            Err(RecoverError::Disk(error))
                if error.is_unreadable() && error.file == names.meta.to_string() =>
            {
                corrupt(&error.file, error.to_string())
            }
            analysis => return analysis,
        },
    };
    // Only closed segments count: the entries of open ones may owe their indexes to this snapshot.
    if listing
        .closed
        .last()
        .is_none_or(|segment| segment.last < newest.index)
    {
        return Err(damage);
    }
    listing.snapshots.pop();
    let is_its_last = |entry: &LogEntry| (entry.index, entry.term) == (newest.index, newest.term);
    let mut analysis = match analyze_listing(disk, &listing, options) {
        Ok(analysis) if analysis.recovered.entries.iter().any(is_its_last) => analysis,
        Err(error @ RecoverError::Disk(_)) => return Err(error),
        _ => return Err(damage),
    };
    // The data goes first, because the next start would delete whichever file a crash leaves behind.
    for file in [names.data, names.meta] {
        analysis
            .repairs
            .extend([set_aside(&file, options.now_nanos), FileOp::SyncDirectory]);
    }
    analysis.notes.push(format!(
        "setting a corrupt snapshot aside and replaying the log instead; nothing is lost, but check the disk: {damage}"
    ));
    Ok(analysis)
}

fn analyze_listing<D: Disk>(
    disk: &D,
    listing: &Listing,
    options: &RecoverOptions,
) -> Result<Analysis, RecoverError> {
    let mut analysis = Analysis {
        recovered: Recovered::default(),
        repairs: Vec::new(),
        notes: Vec::new(),
        maybe_stale: Vec::new(),
        has_crashed: false,
        loss: None,
        has_reached_mark: false,
        read: Vec::new(),
        maybe_unsynced: Vec::new(),
        files: LogFiles {
            snapshots: listing.snapshots.clone(),
            ..LogFiles::default()
        },
    };
    for file in listing.temporaries.iter().chain(&listing.orphans) {
        analysis.repairs.push(FileOp::Remove { file: file.clone() });
    }
    let mark = Mark::read(disk)?;
    analysis.recovered.lost_log = lost::read(disk)?;
    analysis.read_metadata(disk, listing)?;
    analysis.read_snapshot(disk)?;
    analysis.remove_old_snapshots();
    let log = Log::read(disk, listing, &analysis, options)?;
    let open = log.open.first().map(|(file, _)| file.clone());
    analysis.has_crashed = open.is_some();
    analysis.take_log(log, listing)?;
    analysis.finish_installation(open.as_deref(), options.now_nanos)?;
    analysis.check_orphans(listing, open.as_deref())?;
    let mark =
        mark.filter(|it| it.describes(listing, analysis.files.metadata, &analysis.recovered));
    analysis.compare_with_mark(disk, mark)?;
    analysis.notes.extend(analysis.missing_entries());
    Ok(analysis)
}

impl Analysis {
    fn compare_with_mark<D: Disk>(
        &mut self,
        disk: &D,
        mark: Option<Mark>,
    ) -> Result<(), RecoverError> {
        let (index, term) = self.last_entry();
        let is_change = |entry: &&LogEntry| entry.kind == EntryKind::Change;
        let last_change = self.recovered.entries.iter().rfind(is_change);
        self.files.last_change = last_change.map_or(0, |entry| entry.index);
        self.files.last_term = (index > 0).then_some(term);
        let Some(mark) = mark else {
            return Ok(());
        };
        self.files.committed = mark.committed.min(index);
        self.has_reached_mark = mark.last.index <= index;
        if !self.has_reached_mark {
            let loss = Loss::behind(&mark, identity::read(disk)?, &self.recovered);
            // A goal that is still unknown lies beyond any that the mark could give.
            if self.recovered.lost_log != Some((0, 0)) {
                self.recovered.lost_log = self.recovered.lost_log.max(loss.goal);
            }
            self.loss = Some(loss);
        }
        Ok(())
    }

    fn read_metadata<D: Disk>(&mut self, disk: &D, listing: &Listing) -> Result<(), RecoverError> {
        let mut found: [Option<Metadata>; 2] = [None; 2];
        for (slot, name) in format::METADATA_NAMES.into_iter().enumerate() {
            let Some(size) = listing.metadata_sizes[slot] else {
                continue;
            };
            let wanted = Metadata::SIZE as u64;
            if size > wanted {
                let detail = format!("{name} has size {size} instead of {wanted}");
                return Err(corrupt(name, detail));
            }
            let content = disk.read(name, wanted)?;
            if content.len() < Metadata::SIZE || content.iter().all(|byte| *byte == 0) {
                // The first write was torn, or only the new file size reached the disk.
                self.repairs.push(FileOp::Remove { file: name.into() });
                continue;
            }
            let metadata = Metadata::decode(&content).map_err(|e| {
                let why = match content.first_chunk().map(|word| u64::from_le_bytes(*word)) {
                    Some(format) if format != 1 => format!("bad format version {format}"),
                    _ => e.to_string(),
                };
                corrupt(name, format!("decode content of {name}: {why}"))
            })?;
            for (what, number, end) in [
                ("version", metadata.version, format::INDEX_END),
                ("term", metadata.term, format::TERM_END),
            ] {
                if number >= end {
                    let detail =
                        format!("{name} holds {what} {number}, which is implausibly large");
                    return Err(corrupt(name, detail));
                }
            }
            if format::metadata_slot(&metadata) != slot {
                let other = format::METADATA_NAMES[1 - slot];
                let detail = format!(
                    "{name} holds version {}, which belongs in {other}",
                    metadata.version
                );
                return Err(corrupt(name, detail));
            }
            found[slot] = Some(metadata);
            self.files.metadata_exists[slot] = true;
            self.read.push(name.to_owned());
            self.maybe_unsynced.push((name.to_owned(), wanted));
        }
        let [one, two] = found;
        self.files.metadata =
            Metadata::newer(one, two).map_err(|e| corrupt("metadata1", e.to_string()))?;
        if let [Some(one), Some(two)] = found
            && let Some(detail) = contradiction(one, two)
        {
            return Err(corrupt("metadata1", detail));
        }
        if let Some(newest) = self.files.metadata {
            let lost = found.iter().position(Option::is_none);
            if let Some(lost) = lost.filter(|_| newest.version > 1) {
                return Err(lost_metadata(lost, newest));
            }
            self.recovered.term = newest.term;
            self.recovered.vote = newest.voted_for;
        }
        Ok(())
    }

    fn read_snapshot<D: Disk>(&mut self, disk: &D) -> Result<(), RecoverError> {
        let Some(newest) = self.files.snapshots.last() else {
            return Ok(());
        };
        let meta = read_snapshot_meta(disk, *newest)?;
        let files = format::snapshot_files(*newest);
        self.read
            .extend([files.meta.to_string(), files.data.to_string()]);
        self.recovered.snapshot = Some(meta);
        Ok(())
    }

    /// Removes old snapshots, which would pile up if the node kept crashing between taking a snapshot and cleaning up.
    fn remove_old_snapshots(&mut self) {
        let snapshots = &mut self.files.snapshots;
        let old = snapshots.len().saturating_sub(plan::SNAPSHOTS_KEPT);
        for snapshot in snapshots.drain(..old) {
            let files = format::snapshot_files(snapshot);
            for file in [files.data, files.meta] {
                let file = file.to_string();
                self.repairs.push(FileOp::Remove { file });
            }
        }
    }

    fn take_log(&mut self, log: Log, listing: &Listing) -> Result<(), RecoverError> {
        let snapshot = self.recovered.snapshot.as_ref();
        let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.index);
        self.maybe_stale = log.maybe_stale;
        self.notes.extend(log.notes);
        self.read.extend(log.read);
        self.maybe_unsynced.extend(log.maybe_unsynced);
        self.repairs.extend(log.repairs);
        self.files.segments = log.segments;
        let last = self.files.segments.last().copied();
        self.files.next_index = last.map_or(snapshot_index, |segment| segment.last) + 1;
        self.recovered.entries = log.entries;

        self.check_term(listing)?;
        if snapshot_index == 0 {
            self.check_beginning(listing)?;
        }
        Ok(())
    }

    /// Drops a log that contradicts the snapshot, if an interrupted installation can have left it. `open` is an open
    /// segment with entries.
    fn finish_installation(
        &mut self,
        open: Option<&str>,
        now_nanos: u64,
    ) -> Result<(), RecoverError> {
        let Some(snapshot) = &self.recovered.snapshot else {
            return Ok(());
        };
        let index = snapshot.index;
        let at_snapshot = self.recovered.entries.iter().find(|e| e.index == index);
        if at_snapshot.is_none_or(|entry| entry.term == snapshot.term) {
            return Ok(());
        }
        let file = FileName::Snapshot(format::snapshot_name(snapshot)).to_string();
        let conflict = format!("entry {index} conflicts with {file}");
        let is_alone = snapshot.configuration.servers.len() == 1
            && identity::configuration(&self.recovered).is_some_and(|last| last.servers.len() == 1);
        // An installation closes the open segment first, and needs a sender.
        if open.is_some() || is_alone {
            return Err(mixed_copies(&file, &conflict));
        }
        self.notes.push(format!(
            "setting the log aside after an interrupted snapshot installation: {conflict}"
        ));
        while let Some(segment) = self.files.segments.pop_if(|it| it.last >= index) {
            let file = format::closed_segment(segment);
            self.repairs
                .extend([set_aside(&file, now_nanos), FileOp::SyncDirectory]);
        }
        self.drop_log(index);
        Ok(())
    }

    /// Checks that the stored term is not behind the log or the snapshot, which would mean that a vote may be lost.
    fn check_term(&mut self, listing: &Listing) -> Result<(), RecoverError> {
        let in_log = self.recovered.entries.iter().map(|entry| entry.term).max();
        let in_log = in_log.zip(self.files.segments.last().map(|last| last.file_name()));
        let snapshot = self.files.snapshots.last();
        let in_snapshot = snapshot.map(|name| (name.term, FileName::Snapshot(*name).to_string()));
        let (term, file) = in_log.max(in_snapshot).unwrap_or_default();
        if term <= self.recovered.term {
            return Ok(());
        }
        if self.recovered.term == 0 && self.is_bootstrap_only() {
            // An interrupted bootstrap. It writes the segment first, because metadata without a log would look like a
            // joining node and wait forever.
            self.drop_log(0);
        } else if listing.metadata_sizes == [None; 2]
            && self.recovered.entries.last().is_some_and(format::is_forced)
        {
            self.recovered.term = term;
            // The marker was about the log that this one has replaced.
            if self.recovered.lost_log.take().is_some() {
                let file = lost::LOST_LOG_FILE.into();
                self.repairs.push(FileOp::Remove { file });
            }
        } else {
            return Err(older_metadata(&file, term, self));
        }
        Ok(())
    }

    /// Checks that a log without a snapshot starts with a configuration.
    fn check_beginning(&self, listing: &Listing) -> Result<(), RecoverError> {
        match self.recovered.entries.first() {
            Some(first) if first.kind != EntryKind::Change => {
                let segment = self.files.segments.first().copied();
                let file = segment.map(Segment::file_name).unwrap_or_default();
                let detail = format!(
                    "segment {file} does not begin with a configuration{}",
                    listing.missing_snapshot_hint()
                );
                Err(corrupt(&file, detail))
            }
            _ => Ok(()),
        }
    }

    /// Rejects a snapshot without a `.meta` file unless the log covers it. The `.meta` file is written first, so a
    /// crash cannot cause this, and the data file may be the only remaining copy of acknowledged entries.
    ///
    /// Also rejects either half of a snapshot from which the entries of the segment `open` may be counted.
    fn check_orphans(&self, listing: &Listing, open: Option<&str>) -> Result<(), RecoverError> {
        let newest = listing.snapshots.last();
        if let Some(open) = open
            && listing.closed.is_empty()
            && let Some(orphan) = listing
                .orphaned_data
                .iter()
                .chain(&listing.orphaned_metas)
                .max()
            && newest.is_none_or(|newest| newest.index < orphan.index)
        {
            let orphan = FileName::Snapshot(*orphan);
            let detail = format!(
                "{open} has entries of unknown index: one of the two files of {orphan} is missing"
            );
            return Err(corrupt(open, detail));
        }
        let Some(orphan) = listing.orphaned_data.last() else {
            return Ok(());
        };
        if newest.is_some_and(|newest| newest > orphan) || self.last_entry().0 >= orphan.index {
            return Ok(());
        }
        let meta = FileName::SnapshotMeta(*orphan).to_string();
        let data = FileName::Snapshot(*orphan);
        let detail = format!("{meta} is missing: the log does not reach the snapshot {data}");
        Err(corrupt(&meta, detail))
    }

    fn is_bootstrap_only(&self) -> bool {
        let only_change = |entries: &[LogEntry]| matches!(entries, [entry] if entry.index == 1 && entry.kind == EntryKind::Change);
        self.recovered.snapshot.is_none() && only_change(&self.recovered.entries)
    }

    fn drop_log(&mut self, snapshot_index: u64) {
        let segments = std::mem::take(&mut self.files.segments);
        self.repairs.extend(plan::remove_from_the_end(&segments));
        self.recovered.entries.clear();
        self.files.next_index = snapshot_index + 1;
    }
}

/// Returns why `metadata1` and `metadata2` cannot both be intact, if so. They have no checksum, but they are written
/// alternately, and terms and votes never go backwards.
fn contradiction(one: Metadata, two: Metadata) -> Option<String> {
    let (old, new) = if one.version < two.version {
        (one, two)
    } else {
        (two, one)
    };
    let (was, is) = (
        format!("term {}, vote {}", old.term, old.voted_for),
        format!("term {}, vote {}", new.term, new.voted_for),
    );
    let keeps_vote = old.voted_for == 0 || new.voted_for == old.voted_for;
    if new.version - old.version != 1 {
        Some(format!(
            "metadata1 and metadata2 hold versions {} and {}: one is damaged",
            one.version, two.version
        ))
    } else if new.term < old.term || new.term == old.term && !keeps_vote {
        Some(format!(
            "metadata1 and metadata2 hold {was}, and after it {is}: one is damaged"
        ))
    } else {
        None
    }
}

/// Returns the error for a missing or empty metadata file when the other file's version shows that it was once durable.
/// It may have held the newest vote.
fn lost_metadata(slot: usize, other: Metadata) -> RecoverError {
    let name = format::METADATA_NAMES[slot];
    let detail = format!(
        "{name} is missing or empty, although {} holds version {}: the newest vote may be lost",
        other.file_name(),
        other.version
    );
    corrupt(name, detail)
}

/// Reads and validates a snapshot's `.meta` file.
///
/// # Errors
/// [`RecoverError::Corrupt`] if it is corrupt.
pub fn read_snapshot_meta<D: Disk>(
    disk: &D,
    name: SnapshotName,
) -> Result<SnapshotMeta, RecoverError> {
    let file = FileName::SnapshotMeta(name).to_string();
    let content = match disk.read(&file, format::SNAPSHOT_META_SIZE_MAX) {
        Err(e) if e.is_too_large() => {
            return Err(corrupt(&file, format!("load {file}: {}", e.cause)));
        }
        content => content?,
    };
    format::decode_snapshot_meta(name, &content)
        .map_err(|e| corrupt(&file, format!("load {file}: {e}")))
}

fn older_metadata(file: &str, term: u64, analysis: &Analysis) -> RecoverError {
    let detail = format!(
        "term {} of metadata1 and metadata2 is older than term {term} of {file}",
        analysis.recovered.term
    );
    corrupt("metadata1", detail)
}
