//! Loads the segments of a data directory and decides which of them make up the log. The rules are described in
//! [`recover`](crate::log::recover).

use bytes::Bytes;
use dq_wire::disk::names::FileName;

use crate::disk::Disk;
use crate::log::analysis::{Analysis, RecoverError, RecoverOptions, Suspect, corrupt, set_aside};
use crate::log::format;
use crate::log::listing::Listing;
use crate::log::plan::{self, FileOp, Segment};
use crate::log::torn;
use crate::types::LogEntry;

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
}

impl Log {
    pub(crate) fn read<D: Disk>(
        disk: &D,
        listing: &Listing,
        analysis: &Analysis,
        options: &RecoverOptions,
    ) -> Result<Log, RecoverError> {
        let snapshot_index = analysis.recovered.snapshot.as_ref().map_or(0, |s| s.index);
        let mut log = Log::default();
        let open = OpenSegments::read(disk, &listing.open)?;
        let closed = log.finish_truncation(disk, &listing.closed, &open)?;
        log.keep_contiguous_run(&closed, snapshot_index, &open, listing)?;
        log.read_closed(disk, snapshot_index, options.trailing_bytes_max)?;
        log.close_open_segments(open, snapshot_index, options.now_nanos);
        Ok(log)
    }

    /// Finishes an interrupted truncation, which leaves two segments with the same first index. The shorter one is kept
    /// and everything after it is removed.
    fn finish_truncation<D: Disk>(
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
        let (short, long) = (closed[pair], closed[pair + 1]);
        let refused = |why: &str| {
            let (short, long) = (short.file_name(), long.file_name());
            Err(corrupt(&long, format!("segments {short} and {long} {why}")))
        };
        if let Some(file) = open.first_with_entries() {
            return refused(&format!("both exist, and {file} has entries"));
        }
        let kept = read_closed_segment(disk, short, Suspect::None)?;
        let all = read_closed_segment(disk, long, Suspect::None)?;
        if !all.starts_with(&kept) {
            return refused("have different entries");
        }
        self.notes.push(format!(
            "completing an interrupted truncation after entry {}",
            short.last
        ));
        self.repairs
            .extend(plan::remove_from_the_end(&closed[pair + 1..]));
        Ok(closed[..=pair].to_vec())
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
        if !begins_right || begin > 0 && closed[begin - 1].last >= first {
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
        snapshot_index: u64,
        trailing_bytes_max: u64,
    ) -> Result<(), RecoverError> {
        let mut parts = Vec::new();
        let mut trailing_bytes = 0;
        for (position, segment) in self.segments.iter().enumerate().rev() {
            self.read.push(segment.file_name());
            if segment.last < snapshot_index && trailing_bytes >= trailing_bytes_max {
                continue;
            }
            let suspect = if position + 1 == self.segments.len() {
                Suspect::LastClosed(*segment)
            } else {
                Suspect::None
            };
            let entries = read_closed_segment(disk, *segment, suspect)?;
            if segment.last < snapshot_index {
                trailing_bytes += entries.iter().map(|e| e.payload.len() as u64).sum::<u64>();
            }
            parts.push(entries);
        }
        self.entries = parts.into_iter().rev().flatten().collect();
        Ok(())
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
                    self.maybe_unsynced.push((name, end));
                    self.segments.push(segment);
                    self.entries.append(&mut entries);
                }
            }
        }
    }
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
            // A torn first write may be missing its first sector, which includes the first batch header.
            Some(0) if torn::lacks_only_format_word(&content, last_byte + 1) => {
                Err(corrupt(format!("{name}: the format version is missing")))
            }
            Some(0) | None => Ok(OpenContent::Torn),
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
pub(crate) fn last_nonzero(content: &[u8]) -> Option<usize> {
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
