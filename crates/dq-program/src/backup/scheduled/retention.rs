//! The retention policy for scheduled backups.

use std::time::{Duration, SystemTime};

use super::target::{Entry, State};

/// Returns the entries to delete now that `made` is complete: good ones beyond the number to keep, and unfinished ones
/// that are older than a complete one. Corrupt ones are the only recent backups of the other databases, so as many are
/// kept, until there is a newer good one.
///
/// Every other entry is older than `made`, whatever its name says. Those with a later time were made while a clock was
/// wrong, and count as the oldest.
pub(super) fn obsolete(mut entries: Vec<Entry>, made: &Entry, keep: usize) -> Vec<Entry> {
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

/// Returns the first second from `now` on that no backup is named after. Times repeat when a clock is set back.
pub(super) fn free_time(now: SystemTime, entries: &[Entry]) -> SystemTime {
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
    fn backup_names_are_unique() {
        let taken = entries(&[(1, Good), (2, Unfinished)]);
        let second = Duration::from_secs(1);
        let half = Duration::from_millis(500);
        assert_eq!(free_time(at(1) + half, &taken), at(1) + second);
        assert_eq!(free_time(at(2), &taken), at(2) + second);
        assert_eq!(free_time(at(3), &taken), at(3));
    }
}
