//! Failed syncs: the node stops, restarts, and finds data in the page cache that never reached the disk.

use dq_raft::disk::{Disk, DiskError, Operation};
use dq_raft::testing::sim_disk::{Aim, Fault, Loss, SimDisk};
use dq_raft::testing::testutil::last_index;

use crate::fixtures::*;

const EIO: i32 = 5;
const OF_LOG: Aim = |operation, name| operation == Operation::Sync && name.starts_with("open-");
const OF_METADATA: Aim =
    |operation, name| operation == Operation::Sync && name.starts_with("metadata");

/// Returns a directory with three entries, and a fourth one whose sync has failed.
fn fourth_entry_fails(words: usize) -> SimDisk {
    let (disk, mut writer) = with_entries(3, 2);
    disk.fail_when(OF_LOG, Fault::Error(EIO));
    let fourth = [append(entries(4..=4, 1, words))];
    writer.write(&[persist(2, fourth)]).unwrap_err();
    disk
}

#[test]
fn entries_are_durable_after_restart() {
    // The largest entry gets a segment of its own, which is copied in several chunks.
    for words in [2, 400, 300_000] {
        for is_opaque in [false, true] {
            let disk = fourth_entry_fails(words);
            disk.set_opaque(is_opaque);
            let (found, mut writer) = open(&disk).unwrap();
            let more = entries(last_index(&found) + 1..=9, 1, 2);
            write(&mut writer, 1, [append(more)]);
            writer.close().unwrap();
            disk.power_cut(Loss::Everything);
            let after = content(&disk);
            assert_eq!(last_index(&after), 9);
            assert_eq!(after.entries[..found.entries.len()], found.entries);
        }
    }
}

#[test]
fn vote_is_durable_after_restart() {
    for is_opaque in [false, true] {
        let (disk, mut writer) = with_entries(3, 2);
        for term in 2..6 {
            write(&mut writer, term, [hard_state(term, 1)]);
        }
        disk.fail_when(OF_METADATA, Fault::Error(EIO));
        let vote = [persist(9, [hard_state(6, 3)])];
        writer.write(&vote).unwrap_err();
        disk.set_opaque(is_opaque);
        let found = content(&disk);
        disk.power_cut(Loss::Everything);
        let after = content(&disk);
        assert_eq!((after.term, after.vote), (found.term, found.vote));
    }
}

#[test]
fn recovery_fails_without_space_for_rewrite() {
    let disk = fourth_entry_fails(300);
    disk.set_space(Some(0));
    let before = disk.files();
    let refused = open(&disk).map(drop).unwrap_err().to_string();
    assert!(refused.contains("No space left"), "{refused}");
    assert_eq!(disk.files(), before);
    disk.set_space(None);
    assert_eq!(last_index(&content(&disk)), 4);
}

#[test]
fn recovery_needs_no_space_if_nothing_was_lost() {
    for is_opaque in [false, true] {
        let (disk, _) = with_entries(3, 2);
        disk.set_opaque(is_opaque);
        disk.set_space(Some(0));
        assert_eq!(last_index(&content(&disk)), 3);
    }
}

#[test]
fn recovery_does_not_rewrite_stored_data() -> Result<(), DiskError> {
    let (disk, _) = with_entries(3, 2);
    let write: Aim = |operation, _| operation == Operation::Write;
    disk.fail_when(write, Fault::Error(EIO));
    open(&disk).unwrap();
    assert!(disk.take_hits().is_empty());
    disk.create("another").map(drop)
}
