//! Private copies of pages that are in a file, which SQLite reads in their place.
//!
//! The kernel may evict a mapped page and read it again at any time, so a page that was intact when it was checked can be
//! damaged when a paused query continues. SQLite's own page cache would also hold a copy, but a scan cycles through megabytes
//! of it. The few buffers here stay in the processor's cache.

use std::cell::RefCell;
use std::ops::Range;
use std::ptr::NonNull;

use crate::PAGE_SIZE;

/// How many unused buffers a thread keeps: enough for a path through a table and one through its index.
const SPARE_MAX: usize = 8;

const CACHE_LINE: usize = 64;
const LINES: usize = PAGE_SIZE / CACHE_LINE;

/// A page and its padding, since SQLite may read slightly past the end of a page in a corrupt database.
#[repr(align(4096))]
struct Buffer([[u8; PAGE_SIZE]; 2]);

thread_local! {
    /// Not kept for each connection, since thousands of those may be idle. A thread that is ending has none.
    static SPARE: RefCell<Vec<Vec<Buffer>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
pub(super) struct Copies {
    /// Each buffer is in a vector of its own, whose pointers stay valid when it moves.
    lent: Vec<Vec<Buffer>>,
}

impl Copies {
    /// Returns a copy that lives until it is [taken back](Copies::take_back), unless `is_intact` rejects it. `next` is the page
    /// that a scan will probably want next.
    pub(super) fn lend(
        &mut self,
        content: &[u8; PAGE_SIZE],
        next: Option<NonNull<u8>>,
        is_intact: impl FnOnce(&[u8; PAGE_SIZE]) -> bool,
    ) -> Option<NonNull<u8>> {
        let new = || vec![Buffer([[0; PAGE_SIZE]; 2])];
        let spare = SPARE.try_with(|it| it.borrow_mut().pop());
        let mut buffer = spare.ok().flatten().unwrap_or_else(new);
        let copy = &mut buffer[0].0[0];
        // The processor's own prefetching ends with the page, and it has few loads in flight. So the next page is requested in
        // three parts, which arrive while this one is copied, hashed and used.
        let next = next.map_or(content.as_ptr(), |it| it.as_ptr());
        copy_page(copy, content, next);
        prefetch(next, LINES / 2..LINES * 3 / 4);
        let is_intact = is_intact(copy);
        prefetch(next, LINES * 3 / 4..LINES);
        if !is_intact {
            return None;
        }
        let address = NonNull::new(buffer.as_mut_ptr().cast());
        self.lent.push(buffer);
        address
    }

    /// Does nothing if the page at `address` is not a copy.
    pub(super) fn take_back(&mut self, address: *const u8) {
        let is_it = |buffer: &Vec<Buffer>| buffer.as_ptr().cast() == address;
        if let Some(position) = self.lent.iter().rposition(is_it) {
            let buffer = self.lent.swap_remove(position);
            let _ = SPARE.try_with(|spare| {
                let mut spare = spare.borrow_mut();
                if spare.len() < SPARE_MAX {
                    spare.push(buffer);
                }
            });
        }
    }
}

/// Also prefetches the first half of `next`.
fn copy_page(to: &mut [u8; PAGE_SIZE], from: &[u8; PAGE_SIZE], next: *const u8) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has that feature.
        return unsafe { copy_with_avx2(to, from, next) };
    }
    *to = *from;
    prefetch(next, 0..LINES / 2);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn copy_with_avx2(to: &mut [u8; PAGE_SIZE], from: &[u8; PAGE_SIZE], next: *const u8) {
    let pairs = to.as_chunks_mut::<{ 2 * CACHE_LINE }>().0.iter_mut();
    for (line, (to, from)) in pairs.zip(from.as_chunks().0).enumerate() {
        prefetch(next, line..line + 1);
        *to = *from;
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn prefetch(page: *const u8, lines: Range<usize>) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    for line in lines {
        // SAFETY: it is a hint, which never faults.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(page.wrapping_add(line * CACHE_LINE).cast()) };
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn prefetch(_: *const u8, _: Range<usize>) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_keeps_its_content_until_it_is_taken_back() {
        let mut copies = Copies::default();
        let content = |seed: usize| std::array::from_fn(|at| (at / 7 + seed) as u8);
        let mut lend = |seed| copies.lend(&content(seed), None, |copy| *copy == content(seed));
        let lent = Vec::from_iter((0..3 * SPARE_MAX).map(|seed| lend(seed).unwrap()));
        for other in lent.iter().skip(1).step_by(2) {
            copies.take_back(other.as_ptr());
            copies.lend(&[0; PAGE_SIZE], None, |_| true).unwrap();
        }
        assert_eq!(copies.lend(&content(0), None, |_| false), None);
        for (seed, address) in lent.iter().enumerate().step_by(2) {
            // SAFETY: it is still lent.
            let found = unsafe { address.cast::<[u8; PAGE_SIZE]>().read() };
            assert_eq!(found, content(seed));
        }
        lent.iter().for_each(|it| copies.take_back(it.as_ptr()));
        assert_eq!(
            (copies.lent.len(), SPARE.with_borrow(Vec::len)),
            (0, SPARE_MAX)
        );
    }
}
