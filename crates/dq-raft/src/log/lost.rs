//! The marker file of a node that may have lost its log and is catching up from a leader.
//!
//! It holds the term and index of the leader's last entry at the time the node first heard from it, written twice in
//! decimal to detect corruption. The node removes the file once its log reaches that entry. C dqlite ignores it.

use crate::disk::{self, Disk, DiskError};

/// The name of the marker file.
pub const LOST_LOG_FILE: &str = "dq-lost-log";

/// Returns the term and index in the file, or `None` if there is no file. A corrupt file yields zeros, meaning that the
/// log is incomplete and the target entry is unknown.
///
/// # Errors
/// Any disk error.
pub fn read<D: Disk>(disk: &D) -> Result<Option<(u64, u64)>, DiskError> {
    match disk.read(LOST_LOG_FILE, 128) {
        Ok(bytes) => Ok(Some(parse(&bytes).unwrap_or_default())),
        Err(error) if error.is_damage() => Ok(Some((0, 0))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse(bytes: &[u8]) -> Option<(u64, u64)> {
    let text = std::str::from_utf8(bytes).ok()?.strip_suffix('\n')?;
    let words: Vec<u64> = text
        .split(' ')
        .map(|word| word.parse().ok())
        .collect::<Option<_>>()?;
    match words[..] {
        [term, index, again, and] if (term, index) == (again, and) => Some((term, index)),
        _ => None,
    }
}

/// Durably writes the file, or removes it if `goal` is `None`.
///
/// # Errors
/// Any disk error.
pub fn store<D: Disk>(disk: &D, goal: Option<(u64, u64)>) -> Result<(), DiskError> {
    match goal {
        Some((term, index)) => {
            let text = format!("{term} {index} {term} {index}\n");
            disk::replace(disk, LOST_LOG_FILE, text.as_bytes())
        }
        None => disk::remove_durably(disk, LOST_LOG_FILE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sim_disk::SimDisk;

    #[test]
    fn goal_is_stored_replaced_and_removed() {
        let disk = SimDisk::new();
        assert_eq!(read(&disk), Ok(None));
        for goal in [Some((3, 12)), Some((4, 1)), None, None] {
            store(&disk, goal).unwrap();
            assert_eq!(read(&disk), Ok(goal));
        }
        assert!(disk.files().is_empty());
    }

    #[test]
    fn corrupt_goal_reads_as_unknown() {
        for content in [
            "",
            "1 2",
            "1 2 1 2",
            "1 2 1 3\n",
            "x 2 x 2\n",
            &"1".repeat(200),
        ] {
            let disk = SimDisk::with_files([(LOST_LOG_FILE, content.as_bytes().to_vec())]);
            assert_eq!(read(&disk), Ok(Some((0, 0))), "{content:?}");
        }
    }
}
