//! The lease file, which records the longest lease that this node may have granted.
//!
//! After a crash the node must honour leases that it no longer remembers, so a higher bound is made durable before any
//! such lease is granted. The bound is stored twice, in decimal milliseconds, because a single corrupt digit could
//! shorten it. C dqlite ignores the file, and a node without the file does not wait.

use dq_raft::DiskError;
use dq_raft::disk::{self, Disk};

/// Name of the file.
pub const LEASE_FILE: &str = "dq-promise";

/// One day, in milliseconds. No lease is this long, so such a value means that the file is corrupt.
const BOUND_END: u64 = 86_400_000;

/// Returns the stored bound, 0 if there is no file, or `unreadable` if the file is corrupt.
pub fn read<D: Disk>(disk: &D, unreadable: u64) -> Result<u64, DiskError> {
    match disk.read(LEASE_FILE, 32) {
        Ok(bytes) => Ok(std::str::from_utf8(&bytes)
            .ok()
            .and_then(|text| text.strip_suffix('\n')?.split_once(' '))
            .filter(|(bound, again)| bound == again)
            .and_then(|(bound, _)| bound.parse().ok())
            .filter(|bound| *bound < BOUND_END)
            .unwrap_or(unreadable)),
        Err(error) if error.is_damage() => Ok(unreadable),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}

/// Makes a new bound durable. A bound of 0 removes the file.
pub fn store<D: Disk>(disk: &D, bound_ms: u64) -> Result<(), DiskError> {
    if bound_ms == 0 {
        return match disk.remove(LEASE_FILE) {
            Err(error) if !error.is_not_found() => Err(error),
            _ => disk.sync_directory(),
        };
    }
    disk::replace(
        disk,
        LEASE_FILE,
        format!("{bound_ms} {bound_ms}\n").as_bytes(),
    )
}

#[cfg(test)]
mod tests {
    use dq_raft::testing::sim_disk::{Fault, SimDisk};

    use super::*;

    #[test]
    fn corrupt_file_means_longest_lease() {
        let long = [b'1'; 33];
        let absurd = format!("{0} {0}\n", u64::MAX);
        let odd = [
            &b""[..],
            b"x",
            b"\xff",
            b"-1 -1\n",
            b"1\n",
            b"1 2\n",
            b"1 1",
        ];
        for content in odd.into_iter().chain([absurd.as_bytes(), &long]) {
            let disk = SimDisk::with_files([(LEASE_FILE, content.to_vec())]);
            assert_eq!(read(&disk, 7), Ok(7), "{content:?}");
        }
    }

    #[test]
    fn bit_flip_never_shortens_lease() {
        let disk = SimDisk::new();
        store(&disk, 1500).expect("stored");
        let whole = disk.files()[LEASE_FILE].clone();
        for bit in 0..whole.len() * 8 {
            let mut content = whole.clone();
            content[bit / 8] ^= 1 << (bit % 8);
            let disk = SimDisk::with_files([(LEASE_FILE, content)]);
            assert_eq!(read(&disk, 3000), Ok(3000), "bit {bit}");
        }
    }

    #[test]
    fn failed_store_leaves_no_file() {
        for operation in 0..4 {
            let disk = SimDisk::new();
            disk.fail(disk.operations() + operation, Fault::Error(5));
            store(&disk, 1500).expect_err("the disk fails");
            assert!(disk.files().is_empty(), "at operation {operation}");
            store(&disk, 1500).expect("the next time it is stored");
        }
    }

    #[test]
    fn bound_is_stored_replaced_and_removed() {
        let disk = SimDisk::new();
        assert_eq!(read(&disk, 7), Ok(0));
        for bound in [1500, 60, 0, 0, 9] {
            store(&disk, bound).expect("stored");
            assert_eq!(read(&disk, 7), Ok(bound));
        }
        let names: Vec<String> = disk.files().into_keys().collect();
        assert_eq!(names, [LEASE_FILE]);
        store(&disk, 0).expect("removed");
        assert!(disk.files().is_empty());
    }
}
