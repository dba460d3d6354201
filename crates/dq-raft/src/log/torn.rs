//! Distinguishes a torn write from corruption in the bytes after an open segment's valid batches.
//!
//! At most one batch is unsynced at a time, because the writer syncs each batch before writing the next, and it is
//! written over zeros. After a power cut, each of its 512-byte sectors therefore holds either zeros or the new bytes.
//! After a process crash, it holds a prefix followed by zeros. Neither can produce the following states, so they
//! indicate corruption or a misdirected write:
//!
//! - an unreadable batch with a valid one further on;
//! - an invalid header, although all of its sectors were written;
//! - a data checksum mismatch, although all of the batch's sectors were written.
//!
//! Everything else is treated as torn. If the last batch has an all-zero sector, as database pages often do, bit rot in
//! its other sectors is indistinguishable from a torn write.
//!
//! A lost header also loses the batch's size, so we scan for the next valid batch. As a result, a torn write that lost
//! its header and happens to contain a valid, word-aligned batch in its payload is reported as corruption. Refusing to
//! start is the safer mistake.

use std::ops::Range;

use dq_wire::disk::checksum::checksum;
use dq_wire::disk::segment::{BATCH_ENTRIES_MAX, Batches, SEGMENT_HEAD};
use dq_wire::entry::decode_batch_header;
use dq_wire::{DecodeError, EntryHeader, EntryKind, Reader};

use crate::log::format;

const SECTOR: usize = 512;
const WORD: usize = 8;
/// The two checksums of a batch.
pub(crate) const CHECKSUMS_SIZE: usize = 8;
/// Bounds the bytes checksummed while scanning for a batch, since pages can be crafted to look like many batch headers.
const SEARCH_BYTES_MAX: usize = 256 << 20;

/// Examines the bytes from `end` on, which follow the valid batches of `content`. Returns `None` if they could be a
/// torn write, and otherwise a phrase to append to the error message. All bytes from `used` on are zero.
pub(crate) fn corruption(content: &[u8], end: usize, used: usize) -> Option<&'static str> {
    const FOLLOWED: Option<&str> = Some(", and a valid one follows");
    const WRITTEN: Option<&str> = Some(" although all of it was written");

    if used <= end {
        return None;
    }
    let header = end..header_end(content, end)?;
    let Some(data_size) = valid_header(content, header.clone()) else {
        if batch_follows(content, end + WORD, used) {
            return FOLLOWED;
        }
        return WRITTEN.filter(|_| was_written(content, header, used));
    };
    let next = usize::try_from(header.end as u64 + data_size).ok()?;
    if next > content.len() {
        return None;
    }
    if batch_follows(content, next, used) {
        return FOLLOWED;
    }
    WRITTEN.filter(|_| was_written(content, end..next, used))
}

/// Returns whether a segment's format word is missing although its sector, or a later batch, was written. All bytes
/// from `used` on are zero.
fn lacks_only_format_word(content: &[u8], used: usize) -> bool {
    let head = SEGMENT_HEAD.len();
    let first_sector = &content[head.min(used)..SECTOR.min(used)];
    first_sector.iter().any(|byte| *byte != 0) || batch_follows(content, head, used)
}

/// Returns whether a segment has no format word because its first write, if any, has lost the first sector.
pub(crate) fn is_first_write_torn(content: &[u8]) -> bool {
    match (
        content.first_chunk::<WORD>(),
        super::load::last_nonzero(content),
    ) {
        (Some(word), Some(last)) => {
            *word == [0; WORD] && !lacks_only_format_word(content, last + 1)
        }
        _ => true,
    }
}

/// Returns where the batch header at `start` ends according to its entry count, or where the count itself ends if it is
/// implausible. Returns `None` if the segment ends first.
fn header_end(content: &[u8], start: usize) -> Option<usize> {
    let fixed = start + format::BATCH_HEADER_SIZE as usize;
    let count = u64::from_le_bytes(*content.get(..fixed)?.last_chunk()?);
    let capacity = ((content.len() - fixed) / EntryHeader::SIZE).min(BATCH_ENTRIES_MAX);
    let count = usize::try_from(count)
        .ok()
        .filter(|count| *count <= capacity);
    Some(fixed + count.unwrap_or(0) * EntryHeader::SIZE)
}

/// Returns the data size declared by a batch header, if the header is valid.
fn valid_header(content: &[u8], header: Range<usize>) -> Option<u64> {
    let bytes = &content[header];
    let (sum, rest) = bytes.split_first_chunk()?;
    let summed = &rest[CHECKSUMS_SIZE - sum.len()..];
    let entries = decode_batch_header(&mut Reader::new(summed), BATCH_ENTRIES_MAX).ok()?;
    let is_whole = !entries.is_empty() && checksum(summed) == u32::from_le_bytes(*sum);
    is_whole.then(|| entries.iter().map(|entry| u64::from(entry.size)).sum())
}

/// Returns whether every sector of this previously zeroed range was written in full. An interrupted write would leave
/// zeros from some word on.
fn was_written(content: &[u8], range: Range<usize>, used: usize) -> bool {
    let mut at = range.start;
    while at < range.end {
        let sector_end = ((at / SECTOR + 1) * SECTOR).min(range.end);
        if content[at..sector_end].iter().all(|byte| *byte == 0) {
            return false;
        }
        at = sector_end;
    }
    used + WORD > range.end
}

/// Returns whether there is a valid batch at any word from `start` on.
fn batch_follows(content: &[u8], start: usize, used: usize) -> bool {
    next_batch(content, start, used).is_some()
}

/// Returns the offset of the first valid, word-aligned batch from `start` on. All bytes from `used` on are zero.
pub(crate) fn next_batch(content: &[u8], start: usize, used: usize) -> Option<usize> {
    let mut left = SEARCH_BYTES_MAX;
    for at in (start..used).step_by(WORD) {
        if !may_be_batch(&content[at..]) {
            continue;
        }
        match Batches::at(content, at).next() {
            Some(Ok(_)) => return Some(at),
            Some(Err(DecodeError::Malformed { field, .. })) => {
                let summed = match field {
                    "data checksum" => content.len() - at,
                    _ => header_end(content, at).map_or(0, |end| end - at),
                };
                left = left.saturating_sub(summed);
                if left == 0 {
                    return None;
                }
            }
            _ => {}
        }
    }
    None
}

/// A cheap test of whether a batch could start here, based on its entry count and the kind of its first entry.
fn may_be_batch(bytes: &[u8]) -> bool {
    const FIRST_KIND: usize = format::BATCH_HEADER_SIZE as usize + WORD;

    let Some((count, kind)) = bytes
        .get(CHECKSUMS_SIZE..)
        .and_then(|rest| rest.first_chunk())
        .zip(bytes.get(FIRST_KIND))
    else {
        return false;
    };
    let count = u64::from_le_bytes(*count);
    (1..=BATCH_ENTRIES_MAX as u64).contains(&count) && EntryKind::from_code(*kind).is_some()
}
