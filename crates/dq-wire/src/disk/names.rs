//! The names of the files in a data directory.
//!
//! Only canonical names are recognised, so that formatting a parsed name gives back the original. Any other file
//! belongs to other software and is left alone.

use std::fmt;

/// The file that a node locks (`flock`) while it uses the directory.
pub const LOCK_FILE: &str = "dqlite-lock";

/// The file that holds the pages which a [checkpoint](super::checkpoint) names.
pub const PAGE_FILE: &str = "dq-pages";

/// The file that tells a starting node that [`PAGE_FILE`] may have damaged pages.
pub const DAMAGE_FILE: &str = "dq-damaged";

/// Names of this length in bytes or more are ignored.
const SIZE_END: usize = 128;

const TEMPORARY_PREFIX: &str = "tmp-";
const OPEN_PREFIX: &str = "open-";
const SNAPSHOT_PREFIX: &str = "snapshot-";
const META_SUFFIX: &str = ".meta";

/// Identifies a snapshot. Snapshots sort from oldest to newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// Term of the last entry that it contains.
    pub term: u64,
    /// Index of that entry.
    pub index: u64,
    /// Distinguishes snapshots of the same entry: milliseconds of any clock.
    pub timestamp: u64,
}

/// A parsed file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileName {
    /// Term and vote, odd versions.
    Metadata1,
    /// Term and vote, even versions.
    Metadata2,
    /// The segment that is being written, or a preallocated one.
    OpenSegment {
        /// Counts from 1 in each process.
        counter: u64,
    },
    /// A segment that is complete.
    ClosedSegment {
        /// Index of its first entry, from 1.
        first: u64,
        /// Index of its last entry.
        last: u64,
    },
    /// The databases of a snapshot.
    Snapshot(SnapshotName),
    /// The configuration of a snapshot.
    SnapshotMeta(SnapshotName),
}

impl FileName {
    /// Parses a file name. Returns `None` for foreign files and for [temporary](is_temporary) ones.
    pub fn parse(name: &str) -> Option<FileName> {
        if name.len() >= SIZE_END {
            return None;
        }
        // Numbers are only recognised in the exact form that dqlite writes.
        Some(match name {
            "metadata1" => FileName::Metadata1,
            "metadata2" => FileName::Metadata2,
            _ => {
                if let Some(counter) = name.strip_prefix(OPEN_PREFIX) {
                    FileName::OpenSegment {
                        counter: number(counter, 1)?,
                    }
                } else if let Some(rest) = name.strip_prefix(SNAPSHOT_PREFIX) {
                    match rest.strip_suffix(META_SUFFIX) {
                        Some(rest) => FileName::SnapshotMeta(parse_snapshot(rest)?),
                        None => FileName::Snapshot(parse_snapshot(rest)?),
                    }
                } else {
                    let (first, last) = name.split_once('-')?;
                    let (first, last) = (number(first, 16)?, number(last, 16)?);
                    if first == 0 || first > last {
                        return None;
                    }
                    FileName::ClosedSegment { first, last }
                }
            }
        })
    }
}

/// Parses a number that is zero-padded to `width` digits and no further.
fn number(text: &str, width: usize) -> Option<u64> {
    let is_ours = text.bytes().all(|digit| digit.is_ascii_digit())
        && (text.len() == width || text.len() > width && !text.starts_with('0'));
    is_ours.then(|| text.parse().ok()).flatten()
}

fn parse_snapshot(numbers: &str) -> Option<SnapshotName> {
    let mut numbers = numbers.splitn(3, '-').map(|text| number(text, 1));
    Some(SnapshotName {
        term: numbers.next()??,
        index: numbers.next()??,
        timestamp: numbers.next()??,
    })
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileName::Metadata1 => f.write_str("metadata1"),
            FileName::Metadata2 => f.write_str("metadata2"),
            FileName::OpenSegment { counter } => write!(f, "{OPEN_PREFIX}{counter}"),
            FileName::ClosedSegment { first, last } => write!(f, "{first:016}-{last:016}"),
            FileName::Snapshot(SnapshotName {
                term,
                index,
                timestamp,
            }) => {
                write!(f, "{SNAPSHOT_PREFIX}{term}-{index}-{timestamp}")
            }
            FileName::SnapshotMeta(name) => write!(f, "{}{META_SUFFIX}", FileName::Snapshot(*name)),
        }
    }
}

/// Returns whether this names an unfinished file, which is deleted on startup.
pub fn is_temporary(name: &str) -> bool {
    name.len() < SIZE_END && name.starts_with(TEMPORARY_PREFIX)
}

/// Returns the name of a file while it is being written.
pub fn temporary(name: &impl fmt::Display) -> String {
    format!("{TEMPORARY_PREFIX}{name}")
}

/// Returns the name under which an unreadable file is quarantined. `nanoseconds` is the current time on any clock.
pub fn set_aside(name: &FileName, nanoseconds: u64) -> String {
    format!("corrupt-{nanoseconds}-{name}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn known_names_round_trip() {
        let snapshot = SnapshotName {
            term: 2,
            index: 1024,
            timestamp: 90,
        };
        for (name, meaning) in [
            ("metadata1", FileName::Metadata1),
            ("metadata2", FileName::Metadata2),
            ("open-1", FileName::OpenSegment { counter: 1 }),
            (
                "0000000000000001-0000000000000042",
                FileName::ClosedSegment { first: 1, last: 42 },
            ),
            ("snapshot-2-1024-90", FileName::Snapshot(snapshot)),
            ("snapshot-2-1024-90.meta", FileName::SnapshotMeta(snapshot)),
        ] {
            assert_eq!(FileName::parse(name), Some(meaning));
            assert_eq!(meaning.to_string(), name);
        }
    }

    #[test]
    fn foreign_names_are_ignored() {
        for name in [
            "",
            "-",
            "metadata3",
            "open-",
            "open-01",
            "open-+1",
            "open-99999999999999999999",
            "1-2",
            "0000000000000001",
            "0000000000000000-0000000000000001",
            "0000000000000002-0000000000000001",
            "0000000000000001-0000000000000001.old",
            "snapshot-1-2",
            "snapshot-1-2-3-4",
            "snapshot-1-2-3.meta.meta",
            "snapshot-1-2-03",
            "corrupt-17-open-1",
            "tmp-open-1",
            "dqlite-lock",
            "cluster.yaml",
        ] {
            assert_eq!(FileName::parse(name), None, "{name}");
        }
    }

    #[test]
    fn temporary_and_quarantined_names_have_prefixes() {
        let segment = FileName::OpenSegment { counter: 1 };
        assert_eq!(temporary(&segment), "tmp-open-1");
        assert!(is_temporary("tmp-open-1"));
        assert!(!is_temporary("open-1"));
        assert!(!is_temporary(&format!("tmp-{:0>124}", 1)));
        assert_eq!(set_aside(&segment, 17), "corrupt-17-open-1");
    }

    #[test]
    fn snapshots_are_ordered_by_term_then_index_then_time() {
        let name = |term, index, timestamp| SnapshotName {
            term,
            index,
            timestamp,
        };
        let ordered = [name(1, 9, 9), name(2, 1, 9), name(2, 2, 1), name(2, 2, 2)];
        assert!(ordered.is_sorted());
    }

    proptest! {
        #[test]
        fn numbers_round_trip(a in 1u64.., b: u64, c: u64) {
            let snapshot = SnapshotName { term: a, index: b, timestamp: c };
            for name in [
                FileName::OpenSegment { counter: a },
                FileName::ClosedSegment { first: a, last: a.max(b) },
                FileName::Snapshot(snapshot),
                FileName::SnapshotMeta(snapshot),
            ] {
                prop_assert_eq!(FileName::parse(&name.to_string()), Some(name));
            }
        }

        #[test]
        fn only_canonical_names_are_parsed(name in "\\PC{0,40}|[0-9-]{1,40}") {
            if let Some(meaning) = FileName::parse(&name) {
                prop_assert_eq!(meaning.to_string(), name);
            }
        }
    }
}
