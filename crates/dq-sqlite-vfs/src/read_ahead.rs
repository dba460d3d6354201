//! Chooses the pages to request after a cache miss.
//!
//! Blocks are aligned, so they serve a scan in any direction, and they double while misses fall near recent blocks. Once
//! the cache is full, pages may be evicted unread, so blocks then only grow if enough of them is used.

use dq_client::internals::pages::READ_PAGES_MAX;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// Transferring this many pages takes about as long as a round trip on a local network.
const CHEAP_PAGES: u32 = 16;
/// A join or an index scan advances in several places at once.
const RECENT_MAX: usize = 32;

#[derive(Default)]
pub(crate) struct ReadAhead {
    /// The latest is first.
    recent: VecDeque<Block>,
}

struct Block {
    first: u32,
    size: u32,
    /// A bit for each page that was read.
    used: u64,
}

const _: () = assert!(READ_PAGES_MAX <= u64::BITS);

/// Sizes in pages.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) cache: usize,
    /// The unused part of the cache.
    pub(crate) room: usize,
}

impl ReadAhead {
    pub(crate) fn record_hit(&mut self, number: u32) {
        let has_it = |block: &&mut Block| number.wrapping_sub(block.first) < block.size;
        if let Some(block) = self.recent.iter_mut().find(has_it) {
            block.used |= 1 << (number - block.first);
        }
    }

    /// Returns a block that contains page `number`.
    pub(crate) fn block(&mut self, number: u32, sizes: Sizes) -> RangeInclusive<u32> {
        let is_near = |Block { first, size, .. }: &&Block| {
            (first.saturating_sub(CHEAP_PAGES)..first.saturating_add(size + CHEAP_PAGES))
                .contains(&number)
        };
        let has_room = sizes.room >= READ_PAGES_MAX as usize;
        let wanted = match self.recent.iter().find(is_near) {
            Some(near) if has_room => near.size * 2,
            // This doubles a block of which half was used, and shrinks one with less than a sixth.
            Some(near) => (near.size * 2).min((near.used.count_ones() * 3 - 1).next_power_of_two()),
            None => 1,
        };
        let least = if has_room { CHEAP_PAGES } else { 1 };
        let most = (sizes.cache / 4).clamp(1, READ_PAGES_MAX as usize) as u32;
        let size = wanted.max(least).min(most);
        let offset = number.saturating_sub(1) % size;
        let (first, used) = (number - offset, 1 << offset);
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front(Block { first, size, used });
        first..=first.saturating_add(size - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    const FULL: Sizes = Sizes {
        cache: 16_384,
        room: 0,
    };

    /// Returns how many requests and pages it takes to read these pages with a full cache.
    fn cost(numbers: impl Iterator<Item = u32>) -> (usize, usize) {
        let (mut ahead, mut received, mut requests) = (ReadAhead::default(), HashSet::new(), 0);
        for number in numbers {
            if received.contains(&number) {
                ahead.record_hit(number);
            } else {
                received.extend(ahead.block(number, FULL));
                requests += 1;
            }
            assert!(received.contains(&number));
        }
        (requests, received.len())
    }

    #[test]
    fn scans_in_any_direction_take_large_blocks() {
        assert_eq!(cost(1..=6400), (106, 6400));
        assert_eq!(cost((1..=6400).rev()), (106, 6400));
        assert_eq!(cost((1..=3200).flat_map(|n| [n, 64_001 - n])), (112, 6400));
    }

    #[test]
    fn scattered_reads_take_blocks_only_while_there_is_room() {
        assert_eq!(cost((1..=1000).map(|n| n * 7919 % 100_000)), (1000, 1000));
        assert_eq!(cost((1..=1000).map(|n| n * 10)), (1000, 1999));
        assert_eq!(
            ReadAhead::default().block(20, Sizes { room: 100, ..FULL }),
            17..=32
        );
        assert_eq!(
            ReadAhead::default().block(20, Sizes { cache: 0, ..FULL }),
            20..=20
        );
    }
}
