//! Address space for the slabs of the page allocator.
//!
//! A process may have only so many mappings, 65,530 by default on Linux (`vm.max_map_count`): one for each slab would end
//! the process at 64 GiB of pages. So slabs are parts of larger mappings. These grow with the memory that is in use, so
//! that a small database reserves little, and 1 TiB takes about a thousand.
//!
//! ```text
//!   mapping                          mapping, twice as large and more
//!  +--------+--------+--------+     +--------+--------+-- ~ --+--------+
//!  | slab   | vacant | slab   |     | slab   | slab   |       | vacant |
//!  +--------+--------+--------+     +--------+--------+-- ~ --+--------+
//! ```
//!
//! A vacant slab is an address range without memory. A mapping whose slabs are all vacant is unmapped.

use std::collections::{BTreeMap, BTreeSet};

use crate::page_file;

/// Size and alignment of a slab in bytes.
pub(crate) const SLAB_SIZE: usize = 1 << 20;

/// Numbers of slabs in the smallest and in the largest mapping.
const SLABS_MIN: usize = 4;
const SLABS_MAX: usize = 1024;

/// The part of the address space in use that a new mapping adds, as a divisor.
const GROWTH: usize = 8;

/// The mappings of a pool.
pub(crate) struct Space {
    /// By address.
    mappings: BTreeMap<usize, Mapping>,
    /// Addresses of the vacant slabs. The lowest is used first, so that other mappings become empty.
    vacant: BTreeSet<usize>,
    /// Number of slabs in all mappings.
    slabs: usize,
}

struct Mapping {
    /// Number of slabs.
    slabs: usize,
    /// Number of slabs that are not vacant.
    used: usize,
}

/// A mapping that nothing uses any more. It is unmapped when dropped.
pub(crate) struct Unused {
    base: usize,
    size: usize,
}

impl Space {
    pub(crate) const fn new() -> Space {
        Space {
            mappings: BTreeMap::new(),
            vacant: BTreeSet::new(),
            slabs: 0,
        }
    }

    /// Returns the address of a slab that reads as zeros; `None` if the operating system has no memory.
    pub(crate) fn take(&mut self) -> Option<usize> {
        if self.vacant.is_empty() {
            let wanted = (self.slabs / GROWTH).clamp(SLABS_MIN, SLABS_MAX);
            // A limit of the process may leave room for a small mapping only.
            self.map(wanted).or_else(|| self.map(1))?;
        }
        let slab = self.vacant.pop_first()?;
        self.mapping_of(slab).1.used += 1;
        Some(slab)
    }

    /// Takes back a slab whose memory was returned to the operating system.
    pub(crate) fn give_back(&mut self, slab: usize) -> Option<Unused> {
        let (base, mapping) = self.mapping_of(slab);
        mapping.used -= 1;
        let slabs = mapping.slabs;
        if mapping.used > 0 {
            self.vacant.insert(slab);
            return None;
        }
        for number in 0..slabs {
            self.vacant.remove(&(base + number * SLAB_SIZE));
        }
        self.mappings.remove(&base);
        self.slabs -= slabs;
        Some(Unused {
            base,
            size: slabs * SLAB_SIZE,
        })
    }

    /// Returns the mapping with this slab, and its address.
    fn mapping_of(&mut self, slab: usize) -> (usize, &mut Mapping) {
        let before = self.mappings.range_mut(..=slab);
        let (base, mapping) = before.last().expect("every slab lies in a mapping");
        (*base, mapping)
    }

    fn map(&mut self, slabs: usize) -> Option<()> {
        let size = slabs * SLAB_SIZE;
        // One slab more leaves room for an aligned range inside; the rest is unmapped.
        let start = page_file::map(None, size + SLAB_SIZE).ok()?;
        let base = start.next_multiple_of(SLAB_SIZE);
        let (before, after) = (base - start, start + SLAB_SIZE - base);
        // SAFETY: both ranges lie in the mapping just made and outside of the slabs. The advice keeps the kernel from
        // putting huge pages under a slab of which only a few pages are in use.
        unsafe {
            if before > 0 {
                libc::munmap(start as *mut libc::c_void, before);
            }
            if after > 0 {
                libc::munmap((base + size) as *mut libc::c_void, after);
            }
            #[cfg(target_os = "linux")]
            libc::madvise(base as *mut libc::c_void, size, libc::MADV_NOHUGEPAGE);
        }
        let addresses = (0..slabs).map(|number| base + number * SLAB_SIZE);
        self.vacant.extend(addresses);
        self.mappings.insert(base, Mapping { slabs, used: 0 });
        self.slabs += slabs;
        Some(())
    }
}

impl Drop for Unused {
    fn drop(&mut self) {
        // SAFETY: the range is a whole mapping of a `Space`, which has forgotten it, and no slab in it was in use.
        unsafe { libc::munmap(self.base as *mut libc::c_void, self.size) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_slabs_take_few_mappings_and_all_go_back() {
        let mut space = Space::new();
        let mut slabs: Vec<usize> = (0..100_000).map(|_| space.take().unwrap()).collect();
        assert!(space.mappings.len() < 200, "{}", space.mappings.len());
        assert!(space.slabs < 100_000 + SLABS_MAX);
        assert!(slabs.iter().all(|slab| slab % SLAB_SIZE == 0));
        slabs.sort_unstable();
        slabs.dedup();
        assert_eq!(slabs.len(), 100_000);

        // Every second one stays: the others are used again, and no mapping is split.
        let mappings = space.mappings.len();
        let (kept, freed): (Vec<_>, Vec<_>) = (0..).zip(slabs).partition(|(n, _)| n % 2 == 0);
        for (_, slab) in &freed {
            assert!(space.give_back(*slab).is_none());
        }
        let again: Vec<usize> = freed.iter().map(|_| space.take().unwrap()).collect();
        assert_eq!(space.mappings.len(), mappings);

        let all = again
            .into_iter()
            .chain(kept.into_iter().map(|(_, slab)| slab));
        let unused = all.filter_map(|slab| space.give_back(slab)).count();
        assert_eq!(unused, mappings);
        assert_eq!((space.slabs, space.vacant.len()), (0, 0));
    }
}
