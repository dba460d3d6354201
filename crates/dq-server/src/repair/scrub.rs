//! Decides which stored pages to read next, and when to read the other files, in search of damage that nobody would meet otherwise.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use dq_vfs::Version;

/// How long it takes to read everything. It is a little less than a week, so that a node that is down at the same time
/// every week does not always miss the same pages.
const PERIOD: Duration = Duration::from_secs(160 * 3600);

/// The most pages that are read at a time (1 MiB).
const BATCH_PAGES: u32 = 256;

/// The time from a start to the first reading of the snapshots and the log, and the least time between two.
const FILES_DELAY: Duration = Duration::from_secs(600);

/// When to read the snapshots and the log. Each file has to be read whole, so this work is not spread over the week.
#[derive(Debug)]
pub(crate) struct FileSchedule {
    next: Duration,
    earliest: Duration,
}

impl FileSchedule {
    /// Returns the schedule of a node that starts `now`. It does not wait a week, or one that restarts often would never
    /// get around to it.
    pub(crate) fn new(now: Duration) -> FileSchedule {
        FileSchedule {
            next: now + FILES_DELAY,
            earliest: now,
        }
    }

    /// Returns whether to read the files now.
    pub(crate) fn poll(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next;
        if is_due {
            (self.next, self.earliest) = (now + PERIOD, now + FILES_DELAY);
        }
        is_due
    }

    /// Makes the next reading as early as possible.
    pub(crate) fn hurry(&mut self) {
        self.next = self.earliest;
    }
}

/// How far the reading of each database has come.
#[derive(Debug, Default)]
pub(super) struct Scrubber(BTreeMap<Bytes, Progress>);

#[derive(Debug, Default)]
struct Progress {
    /// The number of pages before the next one to read.
    position: u32,
    /// How many pages are due.
    due: f64,
}

impl Scrubber {
    /// Makes the share of each database due that belongs to the `elapsed` time. A database is begun where the wall clock
    /// points, so that a node that restarts often still gets around.
    pub(super) fn pass_time(
        &mut self,
        databases: &[(Bytes, Version)],
        now: Duration,
        elapsed: Duration,
    ) {
        let share = |time: Duration| time.as_secs_f64() / PERIOD.as_secs_f64();
        let mut before = std::mem::take(&mut self.0);
        for (name, version) in databases {
            let pages = f64::from(version.page_count());
            let mut progress = before.remove(name).unwrap_or_else(|| {
                let point = share(now.saturating_sub(elapsed)).fract() * pages;
                Progress {
                    position: point as u32,
                    due: point.fract(),
                }
            });
            progress.due = (progress.due + share(elapsed) * pages).min(pages);
            self.0.insert(name.clone(), progress);
        }
    }

    /// Makes all pages due.
    pub(super) fn begin_pass(&mut self, databases: &[(Bytes, Version)]) {
        let all = |(name, version): &(Bytes, Version)| {
            let due = version.page_count().into();
            (name.clone(), Progress { position: 0, due })
        };
        self.0 = databases.iter().map(all).collect();
    }

    /// Returns the next pages that are due, with the position of their database.
    pub(super) fn next(
        &mut self,
        databases: &[(Bytes, Version)],
    ) -> Option<(usize, RangeInclusive<u32>)> {
        let mut databases = databases.iter().enumerate();
        databases.find_map(|(database, (name, version))| {
            let pages = version.page_count();
            let progress = self
                .0
                .get_mut(name)
                .filter(|it| it.due >= 1.0 && pages > 0)?;
            let before = Some(progress.position)
                .filter(|it| *it < pages)
                .unwrap_or(0);
            let count = (progress.due as u32).min(BATCH_PAGES).min(pages - before);
            (progress.position, progress.due) = (before + count, progress.due - f64::from(count));
            Some((database, before + 1..=before + count))
        })
    }
}

#[cfg(test)]
mod tests {
    use dq_vfs::Page;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn files_are_read_soon_after_a_start_then_weekly_and_after_other_damage() {
        let (minute, mut schedule) = (HOUR / 60, FileSchedule::new(Duration::ZERO));
        let mut is_due = |minutes: &u32| {
            if (10_000..10_015).contains(minutes) {
                schedule.hurry();
            }
            schedule.poll(*minutes * minute)
        };
        let readings = Vec::from_iter((0..14 * 24 * 60).filter(&mut is_due));
        assert_eq!(readings, [10, 9610, 10_000, 10_010, 10_020, 19_620]);
    }

    #[test]
    fn every_page_is_read_about_once_a_week_despite_restarts() {
        let database = |pages| Version::from_pages(1, vec![Page::copy_from(&[1]); pages]);
        let databases = [
            ("large".into(), database(1000)),
            ("small".into(), database(3)),
        ];
        for hours_between_restarts in [5, 1000] {
            let (mut scrubber, mut reads) = (Scrubber::default(), BTreeMap::new());
            for hour in 1..=7 * 24 {
                scrubber.pass_time(&databases, (500_000 + hour) * HOUR, HOUR);
                while let Some((database, numbers)) = scrubber.next(&databases) {
                    assert!(numbers.clone().count() < 10, "the work is spread out");
                    numbers.for_each(|number| *reads.entry((database, number)).or_insert(0) += 1);
                }
                if u32::is_multiple_of(hour, hours_between_restarts) {
                    scrubber = Scrubber::default();
                }
            }
            assert_eq!(reads.len(), 1003);
            assert!(reads.values().sum::<u32>() < 1100);
        }
    }
}
