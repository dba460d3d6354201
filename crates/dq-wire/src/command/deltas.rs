//! The DELTAS command.

use std::iter::zip;
use std::ops::Range;

use super::{DELTAS, PAGE_NUMBER_MAX, PAGE_SIZE, VERSION, put_command_header};
use crate::codec::{DecodeError, Reader, WORD, put_text, put_u16, put_u32, put_u64};
use crate::page_delta;

/// This many pages share a delta, because SQLite moves rows between pages when it balances a tree. More would crowd LZ4's
/// hash table.
const GROUP: usize = 8;

/// A command is padded to this many bytes per page. Flow control counts bytes, so this limits the work that a follower
/// is sent at once.
const PAGE_BYTES_MIN: usize = 32;

type Page = [u8; PAGE_SIZE];

/// The pages that an entry changes, as [deltas](page_delta).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deltas<'a> {
    /// Name of the database.
    pub name: &'a [u8],
    /// The fingerprint of the version that has the old pages.
    pub before: u64,
    /// The fingerprint of the resulting version.
    pub after: u64,
    /// The page numbers in ascending order, with the bytes that are replaced.
    pages: Vec<(u32, Range<usize>)>,
    /// One delta for each group of pages.
    deltas: Vec<&'a [u8]>,
}

impl<'a> Deltas<'a> {
    /// The most pages in one command. This bounds the memory and time that a small entry can demand.
    pub const PAGES_MAX: usize = 1024;

    pub(super) fn decode(r: &mut Reader<'a>) -> Result<Deltas<'a>, DecodeError> {
        let (name, before, after) = (r.text()?, r.u64()?, r.u64()?);
        let count = r.u32()? as usize;
        if count > Self::PAGES_MAX {
            return Err(r.malformed("page count", 4));
        }
        r.require(count * WORD)?;
        let (mut pages, mut previous) = (Vec::with_capacity(count), 0);
        for _ in 0..count {
            let number = r.u32()?;
            if number <= previous || number > PAGE_NUMBER_MAX {
                return Err(r.malformed("page number", 4));
            }
            previous = number;
            let (start, end) = (usize::from(r.u16()?), usize::from(r.u16()?));
            if start > end || end > PAGE_SIZE {
                return Err(r.malformed("changed range", 4));
            }
            pages.push((number, start..end));
        }
        let mut deltas = Vec::new();
        for _ in 0..count.div_ceil(GROUP) {
            let size = r.u16()?;
            deltas.push(r.bytes(size.into())?);
        }
        Ok(Deltas {
            name,
            before,
            after,
            pages,
            deltas,
        })
    }

    /// Returns the number of pages.
    pub fn page_count(&self) -> usize {
        self.pages.len()
    }

    /// Returns the numbers of the pages, in ascending order.
    pub fn page_numbers(&self) -> impl Iterator<Item = u32> {
        self.pages.iter().map(|(number, _)| *number)
    }

    /// Calls `emit` with the number and the new content of each page.
    ///
    /// # Errors
    /// A delta does not decode. The error is the number of its first page.
    pub fn expand<'p>(
        &self,
        mut old_page: impl FnMut(u32) -> &'p Page,
        mut emit: impl FnMut(u32, &[u8]),
    ) -> Result<(), u32> {
        let mut old = Vec::with_capacity(self.pages.len().min(GROUP) * PAGE_SIZE);
        for (group, delta) in zip(self.pages.chunks(GROUP), &self.deltas) {
            old.clear();
            for (number, _) in group {
                old.extend_from_slice(old_page(*number));
            }
            let mut changes = vec![0; group.iter().map(|(_, range)| range.len()).sum()];
            page_delta::decode(&old, delta, &mut changes).map_err(|_| group[0].0)?;
            let mut rest = &changes[..];
            for ((number, range), page) in zip(group, old.chunks_mut(PAGE_SIZE)) {
                page[range.clone()].copy_from_slice(&rest[..range.len()]);
                rest = &rest[range.len()..];
                emit(*number, page);
            }
        }
        Ok(())
    }
}

/// Returns a DELTAS command, given the two fingerprints, and the number, old content and new content of each page in
/// ascending order.
///
/// # Panics
/// If there are more than [`Deltas::PAGES_MAX`] pages.
pub fn encode_deltas<'a>(
    name: &[u8],
    (before, after): (u64, u64),
    pages: impl ExactSizeIterator<Item = (u32, &'a Page, &'a Page)>,
) -> Vec<u8> {
    let count = pages.len();
    assert!(count <= Deltas::PAGES_MAX, "too many pages");
    let mut out = Vec::with_capacity(PAGE_SIZE);
    put_command_header(&mut out, DELTAS);
    put_text(&mut out, name);
    put_u64(&mut out, before);
    put_u64(&mut out, after);
    put_u32(&mut out, count as u32);
    let (mut old_pages, mut changes) = (Vec::new(), Vec::new());
    for (number, old, new) in pages {
        let range = changed_range(old, new);
        put_u32(&mut out, number);
        put_u16(&mut out, range.start as u16);
        put_u16(&mut out, range.end as u16);
        old_pages.push(&old[..]);
        changes.push(&new[range]);
    }
    for (old, new) in zip(old_pages.chunks(GROUP), changes.chunks(GROUP)) {
        let (old, new) = (old.concat(), new.concat());
        let mut buffer = vec![0; page_delta::max_size(new.len())];
        let delta = page_delta::encode(&old, &new, &mut buffer);
        put_u16(&mut out, delta.len() as u16);
        out.extend_from_slice(delta);
    }
    out.resize(padded_size(out.len(), count), 0);
    out
}

/// Returns the size of a command with its padding.
pub(super) fn padded_size(size: usize, pages: usize) -> usize {
    size.max(pages * PAGE_BYTES_MIN).next_multiple_of(WORD)
}

/// Returns the range from the first byte that differs to the last.
fn changed_range(old: &Page, new: &Page) -> Range<usize> {
    const STEP: usize = 32;
    let mut steps = zip(old.as_chunks::<STEP>().0, new.as_chunks::<STEP>().0);
    let first = steps.clone().position(|(old, new)| old != new);
    let Some((first, last)) = first.zip(steps.rposition(|(old, new)| old != new)) else {
        return 0..0;
    };
    let (mut start, mut end) = (first * STEP, (last + 1) * STEP);
    while old[start] == new[start] {
        start += 1;
    }
    while old[end - 1] == new[end - 1] {
        end -= 1;
    }
    start..end
}

/// Returns whether a command that begins with these bytes is a DELTAS.
pub fn begins_deltas(bytes: &[u8]) -> bool {
    bytes.starts_with(&[VERSION, DELTAS])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::codec::tests::malformed_field;
    use crate::page_delta::ZEROS;

    fn command(numbers: &[u32]) -> Vec<u8> {
        encode_deltas(b"db", (1, 2), numbers.iter().map(|no| (*no, ZEROS, ZEROS)))
    }

    #[test]
    fn content_that_moves_between_pages_is_cheap() {
        let mut state = 1_u32;
        let old: [Page; 20] = std::array::from_fn(|_| {
            std::array::from_fn(|_| {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                state.to_be_bytes()[0]
            })
        });
        // The second group stays as it is.
        let mut new = old;
        new.swap(5, 7);
        new[16][0] ^= 1;
        new[19][PAGE_SIZE - 1] ^= 1;
        let pages = (0..20).map(|at| (at as u32 + 1, &old[at], &new[at]));
        let bytes = encode_deltas(b"db", (1, 2), pages);
        assert_eq!(bytes.len(), 20 * PAGE_BYTES_MIN);
        let Ok(Command::Deltas(deltas)) = Command::decode(&bytes) else {
            panic!("refused");
        };
        let mut found = Vec::new();
        let expanded = deltas.expand(
            |no| &old[no as usize - 1],
            |_, page| found.extend_from_slice(page),
        );
        assert_eq!(expanded, Ok(()));
        assert!(found == new.concat());
    }

    #[test]
    fn invalid_and_truncated_deltas_are_refused() {
        for numbers in [[0, 1], [2, 2], [3, 2], [1, PAGE_NUMBER_MAX + 1]] {
            assert_eq!(
                malformed_field(Command::decode(&command(&numbers))),
                "page number"
            );
        }
        let mut bytes = command(&[1, PAGE_NUMBER_MAX]);
        assert!(Command::decode(&bytes).is_ok());
        // The rest is padding.
        for size in 0..55 {
            assert!(Command::decode(&bytes[..size]).is_err(), "{size}");
        }
        for (at, byte) in [(40, 1), (43, 17)] {
            let mut bytes = bytes.clone();
            bytes[at] = byte;
            assert_eq!(malformed_field(Command::decode(&bytes)), "changed range");
        }
        bytes[32..36].copy_from_slice(&1025_u32.to_le_bytes());
        assert_eq!(malformed_field(Command::decode(&bytes)), "page count");
    }
}
