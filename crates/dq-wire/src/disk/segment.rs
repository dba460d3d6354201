//! Segments: the files that hold the Raft log.
//!
//! ```text
//! u64 1 (format)
//! batch*    u32 checksum of the header   u32 checksum of the data
//!           header                       as in AppendEntries: crate::entry
//!           data                         of the entries, back to back
//! ```
//!
//! A closed segment ends with its last batch. An open one is preallocated, so its last batch is followed by zeros or by
//! the remains of a torn write. Entries do not store their indexes, so the caller has to count: a closed segment's
//! first index is in its name, and an open segment's follows from the files before it.
//!
//! [`Batches`] reads either kind. It borrows the caller's buffer and returns entries as ranges within it, so that pages
//! can share that buffer instead of being copied.

use std::ops::Range;

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_u32};
use crate::disk::checksum::{Checksum, checksum};
use crate::entry::{EntryHeader, batch_header_size, decode_batch_header, encode_batch_header};

/// The first word of a segment.
pub const SEGMENT_HEAD: [u8; WORD] = [1, 0, 0, 0, 0, 0, 0, 0];

/// Initial size of open segments, in bytes. A larger batch gets a segment of its own.
pub const SEGMENT_SIZE: usize = 8 << 20;

/// Maximum number of entries in a batch. Readers reject more.
pub const BATCH_ENTRIES_MAX: usize = 262_144;

/// Size of the two checksums.
const CHECKSUMS_SIZE: usize = 8;

/// Returns the size in bytes of an encoded batch with its data.
pub fn batch_size(entries: &[EntryHeader]) -> u64 {
    let data: u64 = entries.iter().map(|entry| u64::from(entry.size)).sum();
    (CHECKSUMS_SIZE + batch_header_size(entries.len())) as u64 + data
}

/// Appends the checksums and header of a batch. `data` may be split into any number of chunks, which the caller must
/// write afterwards in the same order.
///
/// # Panics
/// If there are no entries or more than [`BATCH_ENTRIES_MAX`], if an entry's size is not a multiple of 8, or if the
/// size of `data` does not match the entries. Any of these would produce an unreadable file.
pub fn encode_batch_head<'d>(
    out: &mut Vec<u8>,
    entries: &[EntryHeader],
    data: impl IntoIterator<Item = &'d [u8]>,
) {
    assert!(
        !entries.is_empty(),
        "a batch without entries reads as the end of the segment"
    );
    assert!(
        entries.len() <= BATCH_ENTRIES_MAX,
        "a batch has at most 262144 entries"
    );
    let mut size = 0u64;
    let mut data_checksum = Checksum::new();
    for chunk in data {
        size += chunk.len() as u64;
        data_checksum.update(chunk);
    }
    let start = out.len();
    out.extend_from_slice(&[0; CHECKSUMS_SIZE]);
    encode_batch_header(out, entries);
    let header = start + CHECKSUMS_SIZE;
    assert_eq!(
        batch_size(entries),
        (out.len() - start) as u64 + size,
        "the size of the data must match the entries"
    );
    let mut checksums = Vec::with_capacity(CHECKSUMS_SIZE);
    put_u32(&mut checksums, checksum(&out[header..]));
    put_u32(&mut checksums, data_checksum.value());
    out[start..header].copy_from_slice(&checksums);
}

/// One entry of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentEntry {
    /// Its header in the batch.
    pub header: EntryHeader,
    /// The range of its data in the bytes of the segment.
    pub data: Range<usize>,
}

/// One batch of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Its range in the bytes of the segment.
    pub range: Range<usize>,
    /// Its entries, at least one.
    pub entries: Vec<SegmentEntry>,
}

/// An iterator over the batches of a segment. It stops after the first error, because the log position of anything
/// after an invalid batch is unknown.
#[derive(Debug, Clone)]
pub struct Batches<'a> {
    segment: &'a [u8],
    /// The end of the last batch that was read.
    offset: usize,
    failed: bool,
}

impl<'a> Batches<'a> {
    /// Starts reading a segment.
    ///
    /// # Errors
    /// `Incomplete` if the format word is truncated, `Malformed` if the format is unknown.
    pub fn new(segment: &'a [u8]) -> Result<Batches<'a>, DecodeError> {
        let mut reader = Reader::new(segment);
        if reader.bytes(WORD)? != SEGMENT_HEAD {
            return Err(reader.malformed("segment format", WORD));
        }
        Ok(Batches {
            segment,
            offset: WORD,
            failed: false,
        })
    }

    /// Starts reading at the batch that begins at `offset`, ignoring everything before it.
    pub fn at(segment: &'a [u8], offset: usize) -> Batches<'a> {
        Batches {
            segment,
            offset: offset.min(segment.len()),
            failed: false,
        }
    }

    /// Returns the end of the batches read so far. After an error, this is the end of the segment's valid prefix.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns true if only zeros follow the batches read so far: the rest was never written.
    pub fn rest_is_zero(&self) -> bool {
        // Open segments have megabytes of zeros, and slices compare much faster than single bytes.
        const ZEROS: &[u8] = &[0; 4096];
        let mut blocks = self.segment[self.offset..].chunks(ZEROS.len());
        blocks.all(|block| ZEROS.starts_with(block))
    }
}

impl Iterator for Batches<'_> {
    type Item = Result<Batch, DecodeError>;

    /// Returns the next batch.
    ///
    /// Fails with `Incomplete` if it is truncated, and with `Malformed` if it has no entries (as in unwritten space),
    /// too many, an invalid one, or a wrong checksum.
    fn next(&mut self) -> Option<Result<Batch, DecodeError>> {
        if self.failed || self.offset == self.segment.len() {
            return None;
        }
        let batch = decode_batch(self.segment, self.offset);
        match &batch {
            Ok(batch) => self.offset = batch.range.end,
            Err(_) => self.failed = true,
        }
        Some(batch)
    }
}

fn decode_batch(segment: &[u8], start: usize) -> Result<Batch, DecodeError> {
    let mut reader = Reader::at(segment, start);
    let header_checksum = reader.u32()?;
    let data_checksum = reader.u32()?;
    let header_start = reader.offset();
    let headers = decode_batch_header(&mut reader, BATCH_ENTRIES_MAX)?;
    if headers.is_empty() {
        return Err(malformed_at("entry count", header_start));
    }
    let data_start = reader.offset();
    if checksum(&segment[header_start..data_start]) != header_checksum {
        return Err(malformed_at("header checksum", start));
    }
    let mut entries = Vec::with_capacity(headers.len());
    for header in headers {
        let begin = reader.offset();
        reader.bytes(header.size as usize)?;
        entries.push(SegmentEntry {
            header,
            data: begin..reader.offset(),
        });
    }
    let end = reader.offset();
    if checksum(&segment[data_start..end]) != data_checksum {
        return Err(malformed_at("data checksum", start + 4));
    }
    Ok(Batch {
        range: start..end,
        entries,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::EntryKind;
    use crate::entry::tests::any_entries;
    use proptest::prelude::*;

    /// Appends a batch in which each entry is filled with its own number, counting from `first`.
    fn put_batch(out: &mut Vec<u8>, entries: &[EntryHeader], first: u8) {
        let data: Vec<Vec<u8>> = entries
            .iter()
            .zip(first..)
            .map(|(entry, number)| vec![number; entry.size as usize])
            .collect();
        encode_batch_head(out, entries, data.iter().map(Vec::as_slice));
        out.extend(data.concat());
    }

    fn entry(size: u32) -> EntryHeader {
        crate::entry::tests::entry(3, EntryKind::Command, size)
    }

    fn two_batches() -> Vec<u8> {
        let mut segment = SEGMENT_HEAD.to_vec();
        put_batch(&mut segment, &[entry(8), entry(16)], 1);
        put_batch(&mut segment, &[entry(24)], 3);
        segment
    }

    #[test]
    fn closed_segment_ends_with_its_last_batch() {
        let segment = two_batches();
        let mut batches = Batches::new(&segment).unwrap();
        let first = batches.next().unwrap().unwrap();
        assert_eq!(first.range, 8..8 + 8 + 40 + 24);
        assert_eq!(segment[first.entries[1].data.clone()], [2; 16]);
        let second = batches.next().unwrap().unwrap();
        assert_eq!(segment[second.entries[0].data.clone()], [3; 24]);
        assert_eq!(batches.next(), None);
        assert_eq!(batches.offset(), segment.len());
        assert!(batches.rest_is_zero());
    }

    #[test]
    fn open_segment_ends_at_zeros() {
        let mut segment = two_batches();
        let used = segment.len();
        segment.resize(used + 4096, 0);
        let mut batches = Batches::new(&segment).unwrap();
        assert_eq!(batches.by_ref().take(2).filter(Result::is_ok).count(), 2);
        let error = malformed_at("entry count", used + 8);
        assert_eq!(batches.next(), Some(Err(error)));
        assert_eq!(batches.next(), None, "nothing can follow an error");
        assert_eq!(batches.offset(), used);
        assert!(batches.rest_is_zero());
    }

    #[test]
    fn trailing_garbage_is_detected() {
        let mut segment = two_batches();
        let used = segment.len();
        segment.extend_from_slice(&[0x55; 64]);
        let mut batches = Batches::new(&segment).unwrap();
        assert_eq!(batches.by_ref().filter(Result::is_ok).count(), 2);
        assert_eq!(batches.offset(), used);
        assert!(!batches.rest_is_zero());
    }

    #[test]
    fn one_byte_is_found_anywhere_among_zeros() {
        let (mut segment, offset) = (vec![0; 10_000], 8);
        for at in 0..segment.len() {
            segment[at] = 1;
            assert_eq!(Batches::at(&segment, offset).rest_is_zero(), at < offset);
            segment[at] = 0;
        }
    }

    #[test]
    fn bit_flip_loses_its_batch_and_later_ones() {
        let good = two_batches();
        let whole: Vec<Batch> = Batches::new(&good).unwrap().map(Result::unwrap).collect();
        for at in WORD..good.len() {
            for bit in 0..8 {
                let mut segment = good.clone();
                segment[at] ^= 1 << bit;
                let read: Vec<Batch> = Batches::new(&segment)
                    .unwrap()
                    .map_while(Result::ok)
                    .collect();
                let kept = usize::from(at >= whole[0].range.end);
                assert_eq!(read, whole[..kept], "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn format_word_is_required() {
        assert!(matches!(
            Batches::new(&[1, 0]),
            Err(DecodeError::Incomplete { more: 6 })
        ));
        for format in [0, 2] {
            let mut segment = two_batches();
            segment[0] = format;
            let error = malformed_at("segment format", 0);
            assert_eq!(Batches::new(&segment).err(), Some(error));
        }
    }

    #[test]
    #[should_panic(expected = "the size of the data must match the entries")]
    fn mismatched_data_size_panics() {
        encode_batch_head(&mut Vec::new(), &[entry(8)], [&[0u8; 16][..]]);
    }

    proptest! {
        #[test]
        fn segments_round_trip_and_truncate_to_whole_batches(
            batches in proptest::collection::vec(any_entries(), 0..4),
        ) {
            let mut segment = SEGMENT_HEAD.to_vec();
            let mut ends = vec![segment.len()];
            let batches: Vec<_> = batches.into_iter().filter(|b| !b.is_empty()).collect();
            for batch in &batches {
                put_batch(&mut segment, batch, 1);
                ends.push(segment.len());
                let size = (ends[ends.len() - 1] - ends[ends.len() - 2]) as u64;
                prop_assert_eq!(size, batch_size(batch));
            }
            let read: Vec<Vec<EntryHeader>> = Batches::new(&segment)
                .unwrap()
                .map(|batch| batch.unwrap().entries.iter().map(|e| e.header).collect())
                .collect();
            prop_assert_eq!(&read, &batches);
            for len in WORD..segment.len() {
                let mut cut = Batches::new(&segment[..len]).unwrap();
                let whole = cut.by_ref().map_while(Result::ok).count();
                prop_assert_eq!(whole, ends.iter().filter(|&&end| end <= len).count() - 1);
                prop_assert_eq!(cut.offset(), ends[whole]);
            }
        }
    }
}
