//! Automatic recovery, and whether a node may vote after its log tail was quarantined.

use dq_raft::log::lost;
use dq_raft::log::recover::recover;
use dq_raft::testing::sim_disk::{Fault, Loss, SimDisk};
use dq_raft::testing::testutil;
use dq_raft::{LogEntry, Recovered};
use dq_wire::Role;

use crate::fixtures::*;

/// Returns a configuration entry with this many voters. The other members are standbys.
fn change(index: u64, voters: usize) -> LogEntry {
    let mut members = testutil::voters(3);
    for server in members.servers.iter_mut().skip(voters) {
        server.role = Role::Standby;
    }
    testutil::change(index, 1, &members)
}

/// Returns the files of a log with one closed segment for `first` and another for `second`.
fn files(first: &[LogEntry], second: &[LogEntry]) -> Files {
    let (disk, mut writer) = empty();
    write(&mut writer, 1, [hard_state(1, 0), append(first)]);
    writer.close().unwrap();
    let (_, mut writer) = open(&disk).unwrap();
    for (id, entry) in second.iter().enumerate() {
        write(&mut writer, id as u64, [append([entry.clone()])]);
    }
    writer.close().unwrap();
    disk.files()
}

/// Returns the content of the last closed segment.
fn last_closed(files: &mut Files) -> &mut Vec<u8> {
    let last = files.iter_mut().rfind(|(name, _)| name.starts_with('0'));
    last.unwrap().1
}

fn corrupted(mut files: Files, at: usize) -> SimDisk {
    last_closed(&mut files)[at] ^= 1;
    disk_with(&files)
}

fn start(disk: &SimDisk) -> Recovered {
    recover(disk.clone(), &automatic()).unwrap().0
}

#[test]
fn quarantine_marks_log_as_lost() {
    let whole = files(&[change(1, 3), entry(2, 1, 9)], &[entry(3, 1, 9)]);
    let disk = corrupted(whole, 60);
    open(&disk).expect_err("refused without automatic recovery");
    let found = start(&disk);
    assert_eq!(found.entries.len(), 2);
    assert_eq!(found.lost_log, Some((0, 0)));
    disk.power_cut(Loss::Everything);
    // The next start remembers it, whatever its options.
    assert_eq!(content(&disk).lost_log, Some((0, 0)));
}

#[test]
fn quarantine_keeps_known_goal() {
    let disk = corrupted(files(&[change(1, 3)], &[entry(2, 1, 9)]), 60);
    lost::store(&disk, Some((3, 12))).unwrap();
    assert_eq!(start(&disk).lost_log, Some((3, 12)));
}

#[test]
fn one_or_two_voters_keep_voting() {
    for voters in [1, 2] {
        let disk = corrupted(files(&[change(1, voters)], &[entry(2, 1, 9)]), 60);
        assert_eq!(start(&disk).lost_log, None, "{voters}");
    }
}

#[test]
fn configuration_in_corrupt_segment_counts() {
    let ends = [entry(2, 1, 9), change(3, 3), entry(4, 1, 9)];
    let mut whole = files(&[change(1, 1)], &ends);
    let size = last_closed(&mut whole).len();
    // The corruption is either before or after the configuration entry.
    for at in [60, size - 10] {
        let found = start(&corrupted(whole.clone(), at));
        assert_eq!((found.entries.len(), found.lost_log), (1, Some((0, 0))));
    }
    let alone = files(&[change(1, 3)], &[entry(2, 1, 9), change(3, 1)]);
    assert_eq!(start(&corrupted(alone, 60)).lost_log, None);
}

#[test]
fn third_voter_counts_if_its_entry_is_corrupt() {
    for second in [vec![change(2, 3)], vec![change(2, 3), entry(3, 1, 9)]] {
        let whole = files(&[change(1, 2)], &second);
        let end = last_closed(&mut files(&[change(1, 2)], &second[..1])).len();
        for bit in 8 * 8..end * 8 {
            let mut files = whole.clone();
            last_closed(&mut files)[bit / 8] ^= 1 << (bit % 8);
            let lost_log = start(&disk_with(&files)).lost_log;
            assert_eq!(lost_log, Some((0, 0)), "bit {bit}");
        }
    }
}

#[test]
fn lost_log_marker_survives_a_power_cut() {
    let whole = corrupted(files(&[change(1, 3)], &[entry(2, 1, 9)]), 60);
    for operation in 0.. {
        for loss in [Loss::Nothing, Loss::Everything, Loss::Random(operation)] {
            let disk = whole.fork();
            disk.fail(disk.operations() + operation, Fault::PowerCut);
            if recover(disk.clone(), &automatic()).is_ok() {
                assert!(operation > 5);
                return;
            }
            disk.power_cut(loss);
            let found = start(&disk);
            assert_eq!((found.entries.len(), found.lost_log), (1, Some((0, 0))));
        }
    }
}

#[test]
fn unrecoverable_log_is_left_unchanged() {
    let mut files = files(&[change(1, 3)], &[entry(2, 1, 9)]);
    for (name, content) in &mut files {
        if name.starts_with('0') {
            content[40] ^= 1;
        }
    }
    let disk = disk_with(&files);
    recover(disk.clone(), &automatic()).expect_err("its beginning is corrupt");
    assert_eq!(disk.files(), files);
}
