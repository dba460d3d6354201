//! The retention policy for scheduled backups.

use std::time::{Duration, SystemTime};

use jiff::SignedDuration;

use super::entry::{Entry, State};
use super::position::Position;

/// The options that decide how long backups are kept, as far as somebody has given them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// The time between two full backups.
    pub every: Option<Duration>,
    /// The number of good full backups to keep.
    pub keep: Option<u32>,
}

impl Retention {
    pub(crate) fn of(every: Duration, keep: u32) -> Retention {
        let (every, keep) = (Some(every), Some(keep));
        Retention { every, keep }
    }

    /// Returns the time between two full backups, or its default.
    pub fn every(self) -> Duration {
        self.every.unwrap_or(Duration::from_secs(24 * 60 * 60))
    }

    /// Returns the number of backups to keep, or its default.
    pub fn keep(self) -> u32 {
        self.keep.unwrap_or(7)
    }

    /// Returns the retention of a store that has recorded one, once a writer with these options uses it. Only `keep` shortens it.
    pub(crate) fn after(self, recorded: Retention) -> Retention {
        let period = |it: Retention| it.every().saturating_mul(it.keep());
        match (self.keep, recorded.keep) {
            (Some(keep), _) => Retention::of(self.every.unwrap_or(recorded.every()), keep),
            (None, Some(_)) if period(recorded) >= period(self) => recorded,
            (None, keep) => Retention::of(self.every(), self.keep().max(keep.unwrap_or(0))),
        }
    }

    /// Returns how many backups a writer with this interval has to keep, so that neither the number nor the period is cut short.
    pub(crate) fn count(self, every: Duration) -> u32 {
        let period = self.every().as_millis().saturating_mul(self.keep().into());
        let count = period.div_ceil(every.as_millis());
        self.keep().max(count.try_into().unwrap_or(u32::MAX))
    }
}

/// Returns the entries to delete now that `made` is complete: good ones beyond the number to keep, and unfinished ones
/// that are older than a complete one. Corrupt ones are the only recent backups of the other databases, so as many are
/// kept, until there is a newer good one.
///
/// Every other entry is older than `made`, whatever its name says. Those with a later time were made while a clock was
/// wrong, and count as the oldest.
pub(crate) fn obsolete(mut entries: Vec<Entry>, made: &Entry, keep: usize) -> Vec<Entry> {
    let age = |entry: &Entry| {
        let is_from_future = entry.time > made.time;
        (entry != made, is_from_future, std::cmp::Reverse(entry.time))
    };
    entries.sort_by_key(age);
    let (mut good, mut complete) = (0, 0);
    entries.retain(|entry| {
        let is_newest = complete == 0;
        match entry.state {
            State::Good => {
                complete += 1;
                good += 1;
                good > keep
            }
            State::Corrupt => {
                complete += 1;
                good > 0 || complete > keep
            }
            State::Unfinished => !is_newest,
        }
    });
    entries
}

/// Returns the oldest backup that is needed to restore the last `keep` × `every`. Each is given by the time in its name
/// and its position, oldest first. If they cover less, any backup is needed, and this returns the epoch. If none has a
/// position, no period was promised.
///
/// The time between two runs is measured by two clocks, of which one may be wrong. It therefore counts for at most
/// `every`, and the longest such step does not count at all.
pub(crate) fn oldest_needed(
    backups: &[(SystemTime, Option<Position>)],
    every: Duration,
    keep: usize,
) -> Option<SystemTime> {
    if backups.iter().all(|(_, position)| position.is_none()) {
        return None;
    }
    let every = every.as_millis() as i128;
    let (mut covered, mut longest) = (0, 0);
    for pair in backups.windows(2).rev() {
        let [(from, run), (to, next)] = [pair[0], pair[1]].map(|(name, position)| {
            position.map_or((name, None), |it| (it.time.into(), Some(it.run)))
        });
        let mut step = SignedDuration::system_until(from, to).map_or(0, |it| it.as_millis());
        if run.is_none() || run != next {
            step = step.clamp(-every, every);
            longest = step.max(longest);
        }
        covered += step;
        if covered - longest >= every * keep as i128 {
            return Some(pair[0].0);
        }
    }
    Some(SystemTime::UNIX_EPOCH)
}

/// Like [`oldest_needed`], but measured back from `now`, and trusting the clocks.
pub(crate) fn oldest_unexpired(
    backups: &[(SystemTime, Option<Position>)],
    now: SystemTime,
    every: Duration,
    keep: usize,
) -> Option<SystemTime> {
    let start = now.checked_sub(every.checked_mul(keep as u32)?)?;
    let before = backups
        .iter()
        .take_while(|(name, position)| position.map_or(*name, |it| it.time.into()) <= start);
    before.last().map(|(name, _)| *name)
}

/// Returns the first second from `now` on that no backup is named after. Times repeat when a clock is set back.
pub(crate) fn free_time(now: SystemTime, entries: &[Entry]) -> SystemTime {
    let since = now.duration_since(SystemTime::UNIX_EPOCH);
    let mut time = now - Duration::from_nanos(since.unwrap_or_default().subsec_nanos().into());
    while entries.iter().any(|entry| entry.time == time) {
        time += Duration::from_secs(1);
    }
    time
}

#[cfg(test)]
mod tests {
    use super::State::{Corrupt, Good, Unfinished};
    use super::*;
    use crate::format::position::Run;

    fn at(hour: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(hour * 3600)
    }

    fn entries(list: &[(u64, State)]) -> Vec<Entry> {
        let entry = |&(hour, state): &(u64, State)| Entry {
            time: at(hour),
            state,
        };
        list.iter().map(entry).collect()
    }

    #[test]
    fn only_backups_beyond_the_number_to_keep_are_obsolete() {
        // The last one is the newest.
        for (list, keep, hours) in [
            (&[(1, Good), (2, Good), (3, Good)][..], 2, &[1][..]),
            (&[(1, Good), (3, Unfinished), (2, Corrupt)], 1, &[3]),
            (
                &[(1, Good), (2, Corrupt), (3, Unfinished), (4, Good)],
                2,
                &[3, 2],
            ),
            (&[(1, Good), (2, Corrupt), (3, Corrupt)], 1, &[2]),
            (
                &[(1, Good), (2, Corrupt), (3, Corrupt), (4, Corrupt)],
                2,
                &[2],
            ),
            // A clock was wrong, and is right again: the newest stays.
            (&[(80, Good), (90, Good), (3, Good)], 2, &[80]),
            (
                &[(80, Good), (90, Good), (3, Good), (4, Good)],
                2,
                &[90, 80],
            ),
            (&[(90, Good), (91, Corrupt), (3, Good), (4, Good)], 3, &[91]),
            // The clock is wrong now, and has been for a while.
            (&[(80, Good), (90, Good), (1, Good), (2, Good)], 3, &[80]),
        ] {
            let entries = entries(list);
            let made = *entries.last().expect("one");
            let obsolete = obsolete(entries, &made, keep);
            let found: Vec<_> = obsolete.iter().map(|entry| entry.time).collect();
            let want: Vec<_> = hours.iter().copied().map(at).collect();
            assert_eq!(found, want, "{list:?}");
        }
    }

    #[test]
    fn promised_period_survives_leader_changes_and_wrong_clocks() {
        // The run and hour of each backup, and the index of the oldest that 2 × 10 hours need.
        for (list, oldest) in [
            (&[(1, 0), (1, 10), (1, 20), (1, 30)][..], 1),
            (&[(1, 0), (1, 10), (1, 20), (1, 29)], 0),
            // A rolling restart.
            (
                &[(1, 0), (1, 10), (1, 20), (1, 30), (2, 31), (3, 31), (4, 31)],
                1,
            ),
            // The leader changes all the time.
            (&[(1, 0), (2, 8), (3, 16), (4, 24), (5, 32), (6, 40)], 1),
            // A clock that is a year ahead leads once, or again and again.
            (&[(1, 0), (1, 10), (1, 20), (1, 30), (2, 9000)], 1),
            (
                &[
                    (1, 0),
                    (1, 10),
                    (1, 20),
                    (1, 30),
                    (2, 9000),
                    (3, 31),
                    (4, 9001),
                    (5, 32),
                    (6, 9002),
                ],
                1,
            ),
            // Backups from the future expire too.
            (&[(1, 9000), (2, 0), (2, 10), (2, 20)], 1),
        ] {
            let backups = (0..).zip(list).map(|(index, &(run, hour))| {
                let time = humantime::format_rfc3339(at(hour)).to_string();
                let position = Position {
                    run: Run {
                        id: run,
                        ..Run::default()
                    },
                    index,
                    number: index,
                    time: time.try_into().expect("a time"),
                };
                (at(index), Some(position))
            });
            let found = oldest_needed(&backups.collect::<Vec<_>>(), Duration::from_secs(36_000), 2);
            assert_eq!(found, Some(at(oldest)), "{list:?}");
        }
    }

    #[test]
    fn only_the_number_to_keep_shortens_a_recorded_retention() {
        let retention = |(hours, keep): (Option<u64>, Option<u32>)| Retention {
            every: hours.map(Duration::from_hours),
            keep,
        };
        // What was recorded, what a writer was given, and how many backups it keeps.
        for (recorded, given, count) in [
            ((None, None), (Some(1), None), 7),
            ((Some(24), Some(7)), (Some(1), None), 168),
            ((Some(24), Some(30)), (None, None), 30),
            ((Some(1), Some(100)), (None, None), 100),
            ((Some(168), Some(7)), (None, Some(2)), 14),
            ((Some(24), Some(30)), (Some(1), Some(3)), 3),
        ] {
            let (recorded, given) = (retention(recorded), retention(given));
            let kept = given.after(recorded).count(given.every());
            assert_eq!(kept, count, "{recorded:?} {given:?}");
        }
    }

    #[test]
    fn backup_names_are_unique() {
        let taken = entries(&[(1, Good), (2, Unfinished)]);
        let second = Duration::from_secs(1);
        let half = Duration::from_millis(500);
        assert_eq!(free_time(at(1) + half, &taken), at(1) + second);
        assert_eq!(free_time(at(2), &taken), at(2) + second);
        assert_eq!(free_time(at(3), &taken), at(3));
    }
}
