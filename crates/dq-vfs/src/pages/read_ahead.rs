//! Read-ahead for the [page file](spill), by page number.
//!
//! The file is mapped for random access, so a read by key costs one page. The kernel could not serve scans anyway: a page
//! moves to another slot whenever it is written, so neighbours in a database end up all over the file.

use std::ops::RangeInclusive;

use super::any_in_file;
use crate::{PageNo, Version};

/// The largest step within a run. The leaves of a table are interspersed with those of its indexes.
const GAP_MAX: u32 = 8;
/// The number of pages from which reads count as a scan.
const SCAN_MIN: u32 = 4;
/// The most pages that are requested ahead of a scan (2 MiB).
const WINDOW_MAX: u32 = 512;
/// A join, or a table with overflow pages, advances in several places at once.
const SCANS: usize = 4;
/// How many unrelated reads may lie between the first pages of a scan.
const CANDIDATES: usize = 16;

/// Detects the scans of one reader, in either direction, and starts to load the pages that they will need next.
///
/// It requests no more pages ahead than the scan has read, and does nothing in a process without a page file.
#[derive(Debug, Default)]
pub struct ReadAhead(Option<Box<Runs>>);

impl ReadAhead {
    /// Records that the reader is about to read this page.
    pub fn record(&mut self, version: &Version, page_no: PageNo) {
        if let Some(numbers) = self.advance(page_no.0) {
            version.prefetch(numbers.map(PageNo));
        }
    }

    /// Records a read at this position of any sequence of pages. Returns the positions to prefetch, which may lie beyond
    /// its end.
    pub(crate) fn advance(&mut self, position: u32) -> Option<RangeInclusive<u32>> {
        any_in_file().then(|| self.0.get_or_insert_default().advance(position))?
    }
}

/// Both lists have their most recent run last. They are separate so that lookups between its pages do not end a scan.
#[derive(Debug, Default)]
struct Runs {
    scans: Vec<Run>,
    candidates: Vec<Run>,
}

impl Runs {
    fn advance(&mut self, position: u32) -> Option<RangeInclusive<u32>> {
        let take_near = |runs: &mut Vec<Run>| {
            let is_near = |run: &Run| run.front.abs_diff(position) <= GAP_MAX;
            runs.iter().rposition(is_near).map(|at| runs.remove(at))
        };
        let near = take_near(&mut self.scans).or_else(|| take_near(&mut self.candidates));
        let mut run = near.unwrap_or(Run::at(position));
        let wanted = run.advance(position);
        let (runs, capacity) = if run.length >= SCAN_MIN {
            (&mut self.scans, SCANS)
        } else {
            (&mut self.candidates, CANDIDATES)
        };
        if runs.len() == capacity {
            runs.remove(0);
        }
        runs.push(run);
        wanted
    }
}

/// Reads that move away from a position in small steps, and use at least half of the pages on their way.
#[derive(Debug, Clone, Copy)]
struct Run {
    start: u32,
    /// The position that is farthest from the start.
    front: u32,
    /// The number of reads that have moved the front.
    length: u32,
    /// The number of positions beyond the front that have been requested.
    ahead: u32,
}

impl Run {
    fn at(position: u32) -> Run {
        Run {
            start: position,
            front: position,
            length: 1,
            ahead: 0,
        }
    }

    fn advance(&mut self, position: u32) -> Option<RangeInclusive<u32>> {
        if position.abs_diff(self.start) <= self.front.abs_diff(self.start) {
            return None;
        }
        self.ahead = self.ahead.saturating_sub(position.abs_diff(self.front));
        self.front = position;
        self.length = self.length.saturating_add(1);
        if position.abs_diff(self.start) / 2 >= self.length {
            // It skips most pages, such as those of a large column that it does not select.
            *self = Run::at(position);
        }
        let window = self.length.min(WINDOW_MAX);
        // Refilling at the half keeps the disk busy while the reader works, and the requests large.
        if self.length < SCAN_MIN || self.ahead > window / 2 {
            return None;
        }
        let (near, far) = (self.ahead + 1, window);
        self.ahead = far;
        Some(if position > self.start {
            position.saturating_add(near)..=position.saturating_add(far)
        } else {
            position.saturating_sub(far)..=position.saturating_sub(near)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// Returns how many of these reads were not requested ahead, and how many pages were requested but never read.
    fn missed_and_wasted(positions: impl IntoIterator<Item = u32>) -> (usize, usize) {
        let (mut runs, mut missed) = (Runs::default(), 0);
        let (mut requested, mut read) = (HashSet::new(), HashSet::new());
        for position in positions {
            missed += usize::from(read.insert(position) && !requested.contains(&position));
            requested.extend(runs.advance(position).into_iter().flatten());
        }
        (missed, requested.difference(&read).count())
    }

    fn scattered(count: u32) -> impl Iterator<Item = u32> {
        (0..count).map(|n| 1_000_000 + n * 7919 % 1_000_003)
    }

    #[test]
    fn lookups_request_nothing() {
        assert_eq!(missed_and_wasted(scattered(5000)), (5000, 0));
        // The roots of small tables are neighbours, and are read over and over.
        assert_eq!(missed_and_wasted([2, 3, 4].repeat(100)), (3, 0));
    }

    #[test]
    fn reads_that_skip_most_pages_request_nothing() {
        for step in 3..12 {
            let sparse = (0..1000).map(|n| 10 + n * step);
            assert_eq!(missed_and_wasted(sparse.clone()), (1000, 0));
            let (missed, _) = missed_and_wasted(sparse.chain(11 + 999 * step..50_000));
            assert!(missed <= 1004, "{missed}");
        }
    }

    #[test]
    fn scans_in_either_direction_wait_only_for_their_first_pages() {
        for length in [4, 25, 300, 20_000] {
            let pages = 50_000..50_000 + length;
            for (missed, wasted) in [
                missed_and_wasted(pages.clone()),
                missed_and_wasted(pages.rev()),
            ] {
                assert_eq!(missed, 4);
                assert!(wasted <= length.min(WINDOW_MAX) as usize, "{wasted}");
            }
        }
    }

    #[test]
    fn scans_survive_gaps_lookups_and_each_other() {
        assert_eq!(missed_and_wasted((1..9000).filter(|n| n % 5 != 0)).0, 4);
        assert_eq!(
            missed_and_wasted((1..3000).flat_map(|n| [n, 90_000 - n])).0,
            8
        );
        // Each page of the outer table of a join leads to many lookups.
        let mut lookups = scattered(100_000);
        let join = (1..=1000).flat_map(|n| {
            let inner = Vec::from_iter(lookups.by_ref().take(if n < 4 { 10 } else { 50 }));
            [n].into_iter().chain(inner)
        });
        assert_eq!(missed_and_wasted(join).0, 4 + 3 * 10 + 997 * 50);
    }

    #[test]
    fn scans_stop_at_both_ends_of_the_numbers() {
        assert_eq!(missed_and_wasted((0..100).rev()), (4, 0));
        assert_eq!(missed_and_wasted(u32::MAX - 99..=u32::MAX), (4, 0));
    }
}
