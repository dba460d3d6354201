//! Reading entries back while the log grows.

use dq_raft::disk::Disk;
use dq_raft::log::writer::LogWriter;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::{DiskOp, FsDisk, LogEntry, LogRange, LogReader, ReadError};

use crate::fixtures::*;

fn range(first: u64, last: u64) -> LogRange {
    LogRange {
        term: 1,
        first,
        last,
    }
}

fn log(first: u64, last: u64) -> Vec<LogEntry> {
    // These sizes give several batches in some segments, and a single one in others.
    let words = |index| (index * 37 % 300) as usize;
    (first..=last).map(|i| entry(i, 1, words(i))).collect()
}

/// Writes a log of `last` entries, in batches of three.
fn written<D: Disk>(disk: &D, last: u64) -> LogWriter<D> {
    let (_, mut writer) = open(disk).unwrap();
    write(&mut writer, 1, [hard_state(1, 1)]);
    append_range(&mut writer, 1, last);
    writer
}

fn append_range<D: Disk>(writer: &mut LogWriter<D>, first: u64, last: u64) {
    for begin in (first..=last).step_by(3) {
        let batch = log(begin, last.min(begin + 2));
        write(writer, begin + 1, [append(batch)]);
    }
}

/// Checks that every entry is read back, from any first index and with any length.
fn check<D: Disk>(disk: &D) {
    let mut writer = written(disk, 100);
    for step in [1, 2, 5, 40, 100] {
        let mut reader = LogReader::new(disk.clone());
        for first in (1..=100).step_by(step) {
            let last = 100.min(first + step as u64 - 1);
            let read = reader.read(range(first, last));
            assert_eq!(read.as_ref(), Ok(&log(first, last)), "{first} to {last}");
        }
    }
    // Two interleaved cursors do not disturb each other. Nor does the writer, when it closes a segment that one of them
    // has open.
    let mut reader = LogReader::new(disk.clone());
    for first in 90..=100 {
        assert_eq!(reader.read(range(first, first)), Ok(log(first, first)));
        let other = first - 60;
        assert_eq!(reader.read(range(other, other)), Ok(log(other, other)));
    }
    append_range(&mut writer, 101, 160);
    assert_eq!(reader.read(range(101, 160)), Ok(log(101, 160)));
    writer.close().unwrap();
    assert_eq!(reader.read(range(1, 160)), Ok(log(1, 160)));
}

#[test]
fn entries_are_read_back_from_closed_and_open_segments() {
    check(&SimDisk::new());
}

#[test]
fn entries_are_read_back_from_a_real_directory() {
    let dir = tempfile::tempdir().unwrap();
    check(&FsDisk::new(dir.path()).unwrap());
}

#[test]
fn only_pruned_entries_are_gone() {
    let disk = SimDisk::new();
    let mut writer = written(&disk, 60);
    let mut reader = LogReader::new(disk.clone());
    let meta = write_snapshot(&disk, (50, 1), b"hello").unwrap();
    writer.publish_snapshot(&meta).unwrap();
    write(&mut writer, 100, [prune(50, 10)]);
    assert_eq!(reader.read(range(1, 3)), Err(ReadError::Gone(1)));
    assert_eq!(reader.read(range(41, 60)), Ok(log(41, 60)));
    assert_eq!(reader.read(range(61, 61)), Err(ReadError::Gone(61)));
    // Without a closed segment, indexes are counted on from the snapshot.
    let (disk, mut writer) = empty();
    let meta = write_snapshot(&disk, (70, 1), b"hello").unwrap();
    let install = DiskOp::InstallSnapshot { meta };
    write(&mut writer, 1, [hard_state(1, 0), install]);
    write(&mut writer, 2, [append(log(71, 72))]);
    let mut reader = LogReader::new(disk);
    assert_eq!(reader.read(range(72, 72)), Ok(log(72, 72)));
    assert_eq!(reader.read(range(70, 72)), Err(ReadError::Gone(70)));
}

#[test]
fn segment_missed_by_listing_does_not_shift_indexes() {
    let (disk, mut writer) = empty();
    // The entries have the same size, so only their payloads tell them apart.
    let log = entries(1..=30, 1, 60);
    write(&mut writer, 1, [hard_state(1, 1)]);
    for (entry, id) in log.iter().zip(2..) {
        write(&mut writer, id, [append([entry.clone()])]);
    }
    let mut closed = disk.names();
    closed.retain(|name| name.starts_with("0000"));
    assert!(closed.len() > 2);
    let mut reader = LogReader::new(disk.clone());
    for entry in &log {
        for name in &closed {
            disk.overlook(name);
            let read = reader.read(range(entry.index, entry.index));
            assert_eq!(read, Ok(vec![entry.clone()]), "without {name}");
            reader = LogReader::new(disk.clone());
        }
    }
}

#[test]
fn entries_replaced_by_another_leader_are_not_read() {
    let disk = SimDisk::new();
    let mut writer = written(&disk, 30);
    let mut reader = LogReader::new(disk.clone());
    assert_eq!(reader.read(range(1, 20)), Ok(log(1, 20)));
    let new = entries(21..=30, 2, 9);
    let ops = [DiskOp::Truncate { from: 21 }, append(new.clone())];
    write(&mut writer, 90, ops);
    let again = LogRange {
        term: 2,
        ..range(21, 30)
    };
    assert_eq!(reader.read(again), Ok(new));
}

#[test]
fn bit_flips_never_return_wrong_entries() {
    let disk = SimDisk::new();
    written(&disk, 12).close().unwrap();
    let files = disk.files();
    let mut noticed = 0;
    for (name, content) in &files {
        if !name.starts_with("0000") {
            continue;
        }
        for at in (0..content.len()).step_by(7) {
            let mut corrupted = files.clone();
            corrupted.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
            let disk = disk_with(&corrupted);
            match LogReader::new(disk).read(range(1, 12)) {
                Ok(read) => assert_eq!(read, log(1, 12), "byte {at} of {name}"),
                Err(error) => {
                    noticed += 1;
                    assert!(!error.to_string().is_empty());
                }
            }
        }
    }
    assert!(noticed > 100);
}

#[test]
fn verification_notices_every_change_to_a_rotated_segment() {
    let disk = SimDisk::new();
    let (_, mut writer) = open(&disk).unwrap();
    write(
        &mut writer,
        1,
        [hard_state(1, 1), append(entries(1..=2, 1, 3))],
    );
    write(&mut writer, 2, [append(entries(3..=3, 1, 3))]);
    for _ in 0..2 {
        writer.rotate().unwrap();
    }
    let &[segment] = writer.segments() else {
        panic!("an empty segment stays open");
    };
    let name = segment.file_name();
    let verify = |content: Vec<u8>| {
        LogReader::new(SimDisk::with_files([(&name[..], content)])).verify(segment)
    };
    let whole = &disk.files()[&name];
    assert_eq!(verify(whole.clone()), Ok(()));
    assert!(verify([whole, &[0; 16][..]].concat()).is_err());
    for at in 0..whole.len() {
        let (mut flipped, mut zeroed) = (whole.clone(), whole.clone());
        flipped[at] ^= 1 << (at % 8);
        zeroed[at..].fill(0);
        for changed in [flipped, zeroed, whole[..at].to_vec()] {
            assert!(changed == *whole || verify(changed).is_err(), "byte {at}");
        }
    }
    write(&mut writer, 3, [append(entries(4..=4, 1, 3))]);
    assert_eq!(content(&disk.fork()).entries, entries(1..=4, 1, 3));
}
