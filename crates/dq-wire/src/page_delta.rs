//! Page content as the difference from the old content: an LZ4 block that has the old pages as its dictionary.
//!
//! It costs about as much as the bytes that changed, even if the others have moved. The log and continuous backups both
//! use it. A delta has no checksum, and decodes to wrong bytes on another old page, so callers verify the result.

use lz4_flex::block;

use crate::PAGE_SIZE;
use crate::codec::{DecodeError, malformed_at};

/// The old content of a page that did not exist.
pub const ZEROS: &[u8; PAGE_SIZE] = &[0; PAGE_SIZE];

/// The room that [`encode`] needs for one page.
pub const MAX_SIZE: usize = max_size(PAGE_SIZE);

/// Returns the room that [`encode`] needs for this many new bytes.
pub const fn max_size(new: usize) -> usize {
    block::get_maximum_output_size(new)
}

/// Returns the delta that turns `old` into `new`, as a prefix of `buffer`.
///
/// # Panics
/// If the buffer is smaller than [`max_size`].
// A caller that knows the lengths gets a faster loop over the dictionary.
#[inline]
pub fn encode<'a>(old: &[u8], new: &[u8], buffer: &'a mut [u8]) -> &'a [u8] {
    let size = block::compress_into_with_dict(new, buffer, old);
    &buffer[..size.expect("the buffer has the maximum size")]
}

/// Fills `new` with what `delta` makes of `old`.
///
/// # Errors
/// The delta does not decode to exactly that many bytes. `new` then holds garbage.
pub fn decode(old: &[u8], delta: &[u8], new: &mut [u8]) -> Result<(), DecodeError> {
    match block::decompress_into_with_dict(delta, new, old) {
        Ok(size) if size == new.len() => Ok(()),
        _ => Err(malformed_at("page delta", 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise() -> [u8; PAGE_SIZE] {
        let mut state = 1_u32;
        std::array::from_fn(|_| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state.to_be_bytes()[0]
        })
    }

    #[test]
    fn delta_costs_what_has_changed() {
        let (mut moved, mut buffer, mut back) = (noise(), [0; MAX_SIZE], *ZEROS);
        moved[100..].rotate_left(50);
        for (old, size_max) in [(&noise(), 100), (ZEROS, PAGE_SIZE + 32)] {
            let delta = encode(old, &moved, &mut buffer);
            assert!(delta.len() <= size_max, "{}", delta.len());
            assert_eq!(decode(old, delta, &mut back), Ok(()));
            assert_eq!(back, moved);
        }
    }

    #[test]
    fn delta_must_yield_exactly_one_page() {
        for size in [0, PAGE_SIZE - 1, PAGE_SIZE + 1] {
            let delta = block::compress(&vec![1; size]);
            assert!(decode(ZEROS, &delta, &mut noise()).is_err(), "{size}");
        }
    }
}
