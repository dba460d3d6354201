//! Loads the segments of a data directory and decides which of them make up the log. The rules are described in
//! [`recover`](crate::log::recover).

use bytes::Bytes;
use dq_wire::disk::names::FileName;

use crate::disk::Disk;
use crate::log::analysis::{
    Analysis, MaybeStale, RecoverError, RecoverOptions, Suspect, corrupt, mixed_copies, set_aside,
};
use crate::log::format;
use crate::log::generation::Generation;
use crate::log::listing::Listing;
use crate::log::plan::{self, FileOp, Segment};
use crate::log::torn;
use crate::types::{LogEntry, SnapshotMeta};

/// The log as loaded from its segments.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The closed segments after the repairs.
    pub(crate) segments: Vec<Segment>,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) repairs: Vec<FileOp>,
    pub(crate) notes: Vec<String>,
    pub(crate) read: Vec<String>,
    /// Open segments with entries, and the size of their valid batches.
    pub(crate) maybe_unsynced: Vec<(String, u64)>,
    /// The same files, and the indexes that their entries were given.
    pub(crate) open: Vec<(String, Segment)>,
    pub(crate) maybe_stale: Vec<MaybeStale>,
}

impl Log {
    pub(crate) fn read<D: Disk>(
        disk: &D,
        listing: &Listing,
        analysis: &Analysis,
        options: &RecoverOptions,
    ) -> Result<Log, RecoverError> {
        let snapshot = analysis.recovered.snapshot.as_ref();
        let snapshot_index = snapshot.map_or(0, |s| s.index);
        let mut log = Log::default();
        let open = OpenSegments::read(disk, &listing.open)?;
        let closed = log.undo_truncation(disk, &listing.closed, &open)?;
        log.keep_contiguous_run(&closed, snapshot_index, &open, listing)?;
        log.read_closed(disk, snapshot, options)?;
        log.close_open_segments(open, snapshot_index, options.now_nanos);
        log.look_for_stale_segments(disk, &closed)?;
        Ok(log)
    }

    /// Undoes an interrupted truncation, which leaves two segments with the same first index, by removing the shorter
    /// one. Completing it would be as correct after a crash, but two copies of a directory can leave the same files.
    fn undo_truncation<D: Disk>(
        &mut self,
        disk: &D,
        closed: &[Segment],
        open: &OpenSegments,
    ) -> Result<Vec<Segment>, RecoverError> {
        let pair = closed
            .windows(2)
            .position(|pair| pair[0].first == pair[1].first);
        let Some(pair) = pair else {
            return Ok(closed.to_vec());
        };
        let (short, long) = (closed[pair].file_name(), closed[pair + 1].file_name());
        let refused = |why: &str| {
            Err(mixed_copies(
                &long,
                &format!("segments {short} and {long} {why}"),
            ))
        };
        if let Some(file) = open.first_with_entries() {
            return refused(&format!("both exist, and {file} has entries"));
        }
        let prefix = read_closed_segment(disk, closed[pair], Suspect::None)?;
        let all = read_closed_segment(disk, closed[pair + 1], Suspect::None)?;
        if !all.starts_with(&prefix) {
            return refused("have different entries");
        }
        self.notes.push(format!(
            "removing {short}, because {long} has all its entries"
        ));
        self.repairs
            .extend(plan::remove_from_the_end(&[closed[pair]]));
        Ok([&closed[..pair], &closed[pair + 1..]].concat())
    }

    /// Keeps the longest contiguous run that ends with the newest segment.
    fn keep_contiguous_run(
        &mut self,
        closed: &[Segment],
        snapshot_index: u64,
        open: &OpenSegments,
        listing: &Listing,
    ) -> Result<(), RecoverError> {
        let Some(newest) = closed.last() else {
            return Ok(());
        };
        let mut begin = closed.len() - 1;
        while begin > 0 && closed[begin - 1].last + 1 == closed[begin].first {
            begin -= 1;
        }
        let first = closed[begin].first;
        let begins_right = match snapshot_index {
            0 => begin == 0 && first == 1,
            snapshot => first <= snapshot + 1,
        };
        if !begins_right || closed[..begin].iter().any(|segment| segment.last >= first) {
            if let Some(pair) = closed
                .windows(2)
                .rfind(|pair| pair[0].last >= pair[1].first)
            {
                let (one, other) = (pair[0].file_name(), pair[1].file_name());
                return Err(mixed_copies(
                    &other,
                    &format!("segments {one} and {other} overlap"),
                ));
            }
            let (expected, missing) = match begin {
                0 => (snapshot_index + 1, listing.missing_snapshot_hint()),
                _ => (closed[begin - 1].last + 1, String::new()),
            };
            let name = closed[begin].file_name();
            let detail = format!(
                "unexpected closed segment {name}: first index should have been \
                 {expected}{missing}"
            );
            return Err(corrupt(&name, detail));
        }
        if newest.last < snapshot_index {
            if let Some(file) = open.first_with_entries() {
                let detail = format!(
                    "{file} has entries of unknown index: closed segments end at {}, before the \
                     snapshot at {snapshot_index}",
                    newest.last
                );
                return Err(corrupt(&file, detail));
            }
            begin = closed.len();
        }
        if begin > 0 {
            self.notes.push(format!(
                "removing {begin} leftover closed segments from before the snapshot"
            ));
        }
        self.repairs
            .extend(plan::remove_from_the_end(&closed[..begin]));
        self.segments = closed[begin..].to_vec();
        Ok(())
    }

    /// Reads the closed segments from newest to oldest, skipping the rest once enough trailing entries are loaded.
    fn read_closed<D: Disk>(
        &mut self,
        disk: &D,
        snapshot: Option<&SnapshotMeta>,
        options: &RecoverOptions,
    ) -> Result<(), RecoverError> {
        let snapshot_index = snapshot.map_or(0, |s| s.index);
        let mut parts: Vec<Vec<LogEntry>> = Vec::new();
        let mut trailing_bytes = 0;
        for (position, segment) in self.segments.iter().enumerate().rev() {
            self.read.push(segment.file_name());
            if segment.last < snapshot_index && trailing_bytes >= options.trailing_bytes_max {
                continue;
            }
            let suspect = if position + 1 == self.segments.len() {
                Suspect::LastClosed(*segment)
            } else {
                Suspect::None
            };
            let next = parts.last().and_then(|later| later.first());
            let entries = match read_closed_segment(disk, *segment, suspect) {
                Err(error)
                    if error.is_about_content()
                        && snapshot.is_some_and(|snapshot| replaces(snapshot, *segment, next)) =>
                {
                    self.start_after(position, &error.to_string(), options.now_nanos);
                    break;
                }
                entries => entries?,
            };
            if segment.last < snapshot_index {
                trailing_bytes += entries.iter().map(|e| e.payload.len() as u64).sum::<u64>();
            }
            parts.push(entries);
        }
        self.entries = parts.into_iter().rev().flatten().collect();
        Ok(())
    }

    /// Sets the corrupt segment at `position` aside. The ones before it go first, because the entries of open segments
    /// would otherwise seem to follow them after a crash.
    fn start_after(&mut self, position: usize, damage: &str, now_nanos: u64) {
        let file = format::closed_segment(self.segments[position]);
        self.repairs
            .extend(plan::remove_from_the_end(&self.segments[..position]));
        self.repairs
            .extend([set_aside(&file, now_nanos), FileOp::SyncDirectory]);
        self.segments.drain(..=position);
        self.notes.push(format!(
            "setting a corrupt segment aside, because the snapshot covers it; nothing is lost, but check the disk: {damage}"
        ));
    }

    /// Assigns indexes to the entries of the open segments, and plans to close those segments.
    fn close_open_segments(&mut self, open: OpenSegments, snapshot_index: u64, now_nanos: u64) {
        for (counter, content) in open.segments {
            let name = format::open_segment_name(counter);
            match content {
                OpenContent::Nothing => self.repairs.push(FileOp::Remove { file: name }),
                OpenContent::Torn => {
                    self.notes.push(format!(
                        "setting {name} aside because its first write was torn"
                    ));
                    let file = FileName::OpenSegment { counter };
                    self.repairs.push(set_aside(&file, now_nanos));
                }
                OpenContent::Entries {
                    mut entries,
                    end,
                    discarded,
                } => {
                    let last = self.segments.last();
                    let first = last.map_or(snapshot_index + 1, |segment| segment.last + 1);
                    format::number(&mut entries, first);
                    let segment = Segment {
                        first,
                        last: first + entries.len() as u64 - 1,
                    };
                    if discarded > 0 {
                        self.notes.push(format!(
                            "{name}: discarding an incomplete batch of {discarded} bytes after entry {}",
                            segment.last
                        ));
                    }
                    self.repairs.extend(plan::close(&name, end, segment));
                    self.read.push(name.clone());
                    self.open.push((name.clone(), segment));
                    self.maybe_unsynced.push((name, end));
                    self.segments.push(segment);
                    self.entries.append(&mut entries);
                }
            }
        }
    }

    /// Finds the open segments that may be [left from an earlier copy](MaybeStale), and rejects one whose term shows it.
    fn look_for_stale_segments<D: Disk>(
        &mut self,
        disk: &D,
        closed: &[Segment],
    ) -> Result<(), RecoverError> {
        if self.open.is_empty() {
            return Ok(());
        }
        // The closed segment that it became may be gone.
        let is_pruned = self.segments.first().is_some_and(|it| it.first > 1);
        let compared = closed.iter().filter(|_| !is_pruned);
        let heads = compared.map(|it| read_head(disk, &it.file_name()));
        let heads = heads.collect::<Result<Vec<_>, _>>()?;
        for (file, segment) in &self.open {
            if !is_pruned && !heads.contains(&read_head(disk, file)?) {
                continue;
            }
            let maybe_stale = MaybeStale {
                file: file.clone(),
                indexes: segment.first..=segment.last,
            };
            let goes_back = |pair: &[LogEntry]| {
                pair[1].index == segment.first
                    && pair[1].term < pair[0].term
                    && !format::is_forced(&pair[1])
            };
            // A cluster's first entry looks like a forced configuration, so the entry after it decides.
            let starts_over = |three: &[LogEntry]| {
                three[1].index == segment.first
                    && Generation::of(three[2].term) < Generation::of(three[0].term)
                    && !format::is_forced(&three[2])
            };
            if self.entries.windows(2).any(goes_back) || self.entries.windows(3).any(starts_over) {
                return Err(maybe_stale.error());
            }
            self.maybe_stale.push(maybe_stale);
        }
        Ok(())
    }
}

/// Returns whether a snapshot makes a closed segment unnecessary. `next` is the first entry of the next closed one.
fn replaces(snapshot: &SnapshotMeta, segment: Segment, next: Option<&LogEntry>) -> bool {
    // Without the entry at the snapshot's index, something else has to show that the later segments continue the
    // snapshot, and are not what an interrupted installation was about to remove.
    let is_continued = snapshot.configuration.servers.len() == 1
        || next.is_none_or(|next| next.term == snapshot.term);
    segment.last < snapshot.index || segment.last == snapshot.index && is_continued
}

/// Returns a segment's format word and the checksums of its first batch.
fn read_head<D: Disk>(disk: &D, name: &str) -> Result<[u8; 16], RecoverError> {
    let mut head = [0; 16];
    disk.read_at(&disk.open(name)?, 0, &mut head)?;
    Ok(head)
}

/// The open segments' content, in the order of their counters.
#[derive(Debug)]
struct OpenSegments {
    segments: Vec<(u64, OpenContent)>,
}

#[derive(Debug)]
enum OpenContent {
    /// Only zeros, or an empty file.
    Nothing,
    /// Nonzero bytes, but no valid batch.
    Torn,
    /// Valid batches up to `end`; their indexes are not known yet.
    Entries {
        entries: Vec<LogEntry>,
        end: u64,
        /// Bytes after `end` up to the last one that is not zero.
        discarded: u64,
    },
}

impl OpenSegments {
    fn read<D: Disk>(disk: &D, counters: &[u64]) -> Result<OpenSegments, RecoverError> {
        let mut segments: Vec<(u64, OpenContent)> = Vec::new();
        for counter in counters {
            let content = read_open_segment(disk, *counter)?;
            if let OpenContent::Entries { .. } = content {
                // A segment is synced before the next one is written to, so all earlier ones must be intact.
                let corrupt = segments.iter().find(|(_, earlier)| match earlier {
                    OpenContent::Nothing => false,
                    OpenContent::Torn => true,
                    OpenContent::Entries { discarded, .. } => *discarded > 0,
                });
                if let Some((corrupt, _)) = corrupt {
                    let name = format::open_segment_name(*corrupt);
                    let detail = format!(
                        "{name} is damaged: {} after it has valid entries",
                        format::open_segment_name(*counter)
                    );
                    return Err(RecoverError::Corrupt {
                        file: name,
                        detail,
                        suspect: Suspect::OpenFrom(*corrupt),
                    });
                }
            }
            segments.push((*counter, content));
        }
        Ok(OpenSegments { segments })
    }

    fn first_with_entries(&self) -> Option<String> {
        self.segments
            .iter()
            .find(|(_, content)| matches!(content, OpenContent::Entries { .. }))
            .map(|(counter, _)| format::open_segment_name(*counter))
    }
}

fn read_open_segment<D: Disk>(disk: &D, counter: u64) -> Result<OpenContent, RecoverError> {
    let name = format::open_segment_name(counter);
    let corrupt = |detail: String| RecoverError::Corrupt {
        file: name.clone(),
        detail,
        suspect: Suspect::OpenFrom(counter),
    };
    let content = view_segment_file(disk, &name)?;
    let Some(last_byte) = last_nonzero(&content) else {
        return Ok(OpenContent::Nothing);
    };
    let Ok(end) = format::valid_size(&content) else {
        return match content.first_chunk().map(|word| u64::from_le_bytes(*word)) {
            _ if torn::is_first_write_torn(&content) => Ok(OpenContent::Torn),
            Some(0) | None => Err(corrupt(format!("{name}: the format version is missing"))),
            Some(other) => Err(corrupt(format!(
                "{name}: unexpected format version {other}"
            ))),
        };
    };
    if let Some(why) = torn::corruption(&content, end, last_byte + 1) {
        return Err(corrupt(format!(
            "{name}: the batch at byte {end} is damaged{why}"
        )));
    }
    // Entries are slices of this buffer, and should not pin megabytes of zeros in memory.
    let content = if end < content.len() / 2 {
        Bytes::copy_from_slice(&content[..end])
    } else {
        content.slice(..end)
    };
    match format::decode_segment(&content, 0) {
        Ok(decoded) if !decoded.entries.is_empty() => Ok(OpenContent::Entries {
            entries: decoded.entries,
            end: end as u64,
            discarded: (last_byte + 1).saturating_sub(end) as u64,
        }),
        _ => Ok(OpenContent::Torn),
    }
}

/// Returns the position of the last nonzero byte. It compares whole blocks, since an open segment is mostly zeros.
pub fn last_nonzero(content: &[u8]) -> Option<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];

    let mut end = content.len();
    for chunk in content.rchunks(ZEROS.len()) {
        if chunk != &ZEROS[..chunk.len()] {
            let begin = end - chunk.len();
            return chunk
                .iter()
                .rposition(|byte| *byte != 0)
                .map(|at| begin + at);
        }
        end -= chunk.len();
    }
    None
}

/// Reads a closed segment, which must be intact.
pub(crate) fn read_closed_segment<D: Disk>(
    disk: &D,
    segment: Segment,
    suspect: Suspect,
) -> Result<Vec<LogEntry>, RecoverError> {
    let name = segment.file_name();
    let content = view_segment_file(disk, &name)?;
    format::decode_closed_segment(&content, segment).map_err(|e| RecoverError::Corrupt {
        detail: format!("closed segment {name}: {e}"),
        file: name,
        suspect,
    })
}

pub(crate) fn view_segment_file<D: Disk>(disk: &D, name: &str) -> Result<Bytes, RecoverError> {
    match disk.view(name, format::SEGMENT_SIZE_MAX) {
        Err(e) if e.is_too_large() => Err(corrupt(name, format!("segment {name}: {}", e.cause))),
        content => Ok(content?),
    }
}
