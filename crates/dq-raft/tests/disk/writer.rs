//! The files that the log writer produces, and how many disk operations it needs.

use dq_raft::log::plan::Segment;
use dq_raft::log::recover::{analyze, recover};
use dq_raft::log::writer::{LogWriter, Prepared, Published, WriterOptions};
use dq_raft::testing::sim_disk::{Fault, SimDisk};
use dq_raft::{DiskOp, Recovered};

use crate::fixtures::*;

fn prepare(writer: &mut LogWriter<SimDisk>) -> Prepared {
    loop {
        match writer.prepare().unwrap() {
            Prepared::Unfinished => {}
            prepared => return prepared,
        }
    }
}

/// Opens a directory with full-size segments.
fn open_large(disk: &SimDisk) -> (Recovered, LogWriter<SimDisk>) {
    let mut large = options();
    large.writer = WriterOptions::default();
    recover(disk.clone(), &large).unwrap()
}

fn segments(disk: &SimDisk) -> Vec<(u64, u64)> {
    let analysis = analyze(disk, &options()).unwrap();
    let pair = |segment: &Segment| (segment.first, segment.last);
    analysis.segments().iter().map(pair).collect()
}

#[test]
fn append_costs_one_write_and_one_sync() {
    let disk = SimDisk::new();
    let (_, mut writer) = open_large(&disk);
    assert_eq!(prepare(&mut writer), Prepared::Ready);
    for index in 1..100 {
        let before = disk.operations();
        let words = 12 * 1024 / 8;
        write(&mut writer, index, [append([entry(index, 1, words)])]);
        assert_eq!(disk.operations() - before, 2, "entry {index}");
    }
}

#[test]
fn zero_fill_is_only_for_small_batches() {
    for (batch, zeros_wanted) in [(4 << 10, true), (32 << 10, false)] {
        let disk = SimDisk::new();
        let (_, mut writer) = open_large(&disk);
        prepare(&mut writer);
        let mut zeros = 0;
        for index in 1..=(4 << 20) / batch {
            let entry = entry(index, 1, batch as usize / 8);
            writer.write(&[persist(index, [append([entry])])]).unwrap();
            let before = disk.operations();
            assert_eq!(prepare(&mut writer), Prepared::Ready);
            // The first batch takes a segment, so another is preallocated. The remaining batches fill half of the
            // first.
            if index > 1 {
                zeros += disk.operations() - before;
            }
        }
        assert_eq!(zeros > 0, zeros_wanted, "batches of {batch} bytes");
    }
}

#[test]
fn group_commit_shares_one_sync() {
    let (disk, mut writer) = empty();
    write(&mut writer, 1, [hard_state(1, 1)]);
    write(&mut writer, 2, [hard_state(2, 1)]);
    prepare(&mut writer);
    let before = disk.operations();
    let batches = [
        persist(3, [hard_state(3, 1), append([entry(1, 3, 0)])]),
        persist(4, [append([entry(2, 3, 4)])]),
        persist(5, []),
        persist(6, [hard_state(4, 2), append([entry(3, 4, 4)])]),
    ];
    assert_eq!(writer.write(&batches), Ok(6));
    assert_eq!(
        disk.operations() - before,
        4,
        "metadata and log, each written and synced"
    );
    let recovered = content(&disk);
    assert_eq!((recovered.term, recovered.vote), (4, 2));
    assert_eq!(recovered.entries.len(), 3);
}

#[test]
fn unchanged_term_and_vote_are_not_rewritten() {
    let (disk, mut writer) = empty();
    write(&mut writer, 1, [hard_state(5, 3)]);
    let before = disk.operations();
    write(&mut writer, 2, [hard_state(5, 3)]);
    assert_eq!(disk.operations(), before);
}

#[test]
fn full_segments_are_closed_between_entries() {
    let (disk, mut writer) = with_entries(40, 60);
    for index in 41..=80 {
        write(&mut writer, index, [append([entry(index, 1, 60)])]);
    }
    writer.close().unwrap();
    assert!(disk.files().keys().all(|name| !name.starts_with("open-")));
    let bounds = segments(&disk);
    assert!(bounds.len() > 9, "{bounds:?}");
    assert_eq!(content(&disk).entries, entries(1..=80, 1, 60));
}

#[test]
fn oversized_entry_gets_own_segment() {
    let (disk, mut writer) = empty();
    prepare(&mut writer);
    let entries = [entry(1, 1, 0), entry(2, 1, 5000), entry(3, 1, 1)];
    write(&mut writer, 1, [hard_state(1, 0), append(entries.clone())]);
    assert_eq!(segments(&disk), [(1, 1), (2, 2), (3, 3)]);
    assert_eq!(content(&disk).entries, entries);
}

#[test]
fn segments_of_every_batch_size_are_valid_for_c_dqlite() {
    for words in 0..600 {
        let (disk, mut writer) = with_entries(1, 0);
        let entries = [entry(2, 1, words), entry(3, 1, 2)];
        write(&mut writer, 2, [append(entries)]);
        for (name, content) in disk.files() {
            if name.starts_with("open-") {
                let last = content.iter().rposition(|byte| *byte != 0);
                let used = last.map_or(0, |last| last + 1);
                let free = content.len() - used.next_multiple_of(8);
                assert_ne!(free, 8, "{words} words, {name}");
            }
        }
        assert_eq!(content(&disk).entries.len(), 3);
    }
}

#[test]
fn appending_continues_after_a_truncation() {
    for from in 1..=21 {
        let (disk, mut writer) = empty();
        write(&mut writer, 1, [hard_state(1, 0)]);
        for index in 1..=20 {
            write(&mut writer, index, [append([entry(index, 1, 100)])]);
        }
        let new = entries(from..=from + 2, 2, 5);
        let ops = [
            hard_state(2, 0),
            DiskOp::Truncate { from },
            append(new.clone()),
        ];
        write(&mut writer, 21, ops);
        let recovered = content(&disk);
        let expected = [entries(1..=from - 1, 1, 100), new].concat();
        assert_eq!(recovered.entries, expected, "truncated at {from}");
    }
}

#[test]
fn pruning_after_a_snapshot_keeps_the_trailing_entries() {
    let (disk, mut writer) = empty();
    write(&mut writer, 1, [hard_state(1, 0)]);
    let mut id = 1;
    for index in 1..=30 {
        id += 1;
        write(&mut writer, id, [append([entry(index, 1, 100)])]);
        if index % 10 == 0 {
            let meta = write_snapshot(&disk, (index - 2, 1), b"hello").unwrap();
            assert_eq!(writer.publish_snapshot(&meta), Ok(Published::Newest));
            id += 1;
            write(&mut writer, id, [prune(meta.index, 4)]);
        }
    }
    let analysis = analyze(&disk, &options()).unwrap();
    let snapshots: Vec<u64> = analysis.snapshots().iter().map(|s| s.index).collect();
    assert_eq!(snapshots, [18, 28]);
    let first = analysis.recovered.entries[0].index;
    assert!((21..=25).contains(&first), "{first}");
    assert_eq!(analysis.last_entry(), (30, 1));
    assert_eq!(analysis.recovered.snapshot.unwrap().index, 28);
}

#[test]
fn installed_snapshot_replaces_log_and_older_snapshots() {
    let (disk, mut writer) = with_entries(10, 100);
    let own = write_snapshot(&disk, (8, 1), b"hello").unwrap();
    let meta = write_snapshot(&disk, (50, 2), b"hello").unwrap();
    let ops = [
        hard_state(2, 0),
        DiskOp::InstallSnapshot { meta: meta.clone() },
        append([entry(51, 2, 3)]),
    ];
    write(&mut writer, 2, ops);
    assert_eq!(writer.publish_snapshot(&own), Ok(Published::Superseded));
    let recovered = content(&disk);
    assert_eq!(recovered.snapshot, Some(meta));
    assert_eq!(recovered.entries, [entry(51, 2, 3)]);
    assert!(disk.files().keys().all(|name| !name.starts_with("tmp-")));
}

/// An entry forced by a C dqlite recovery has term 1, regardless of earlier terms.
#[test]
fn newest_snapshot_wins_despite_older_term() {
    let (disk, mut writer) = empty();
    let term = |index| if index <= 10 { 5 } else { 1 };
    let entries: Vec<_> = (1..=20)
        .map(|index| entry(index, term(index), 100))
        .collect();
    write(&mut writer, 1, [hard_state(5, 0), append(entries)]);
    for (id, index) in [(2, 8), (3, 15)] {
        let meta = write_snapshot(&disk, (index, term(index)), b"hello").unwrap();
        assert_eq!(writer.publish_snapshot(&meta), Ok(Published::Newest));
        write(&mut writer, id, [prune(index, 0)]);
    }
    let analysis = analyze(&disk, &options()).unwrap();
    let snapshots: Vec<u64> = analysis.snapshots().iter().map(|s| s.index).collect();
    assert_eq!(snapshots, [15]);
    assert_eq!(analysis.last_entry(), (20, 1));

    let meta = write_snapshot(&disk, (40, 1), b"hello").unwrap();
    let older = write_snapshot(&disk, (18, 7), b"hello").unwrap();
    assert_eq!(writer.publish_snapshot(&older), Ok(Published::Newest));
    let install = DiskOp::InstallSnapshot { meta: meta.clone() };
    write(&mut writer, 4, [install]);
    let recovered = content(&disk);
    assert_eq!(recovered.snapshot, Some(meta));
}

#[test]
fn trailing_entries_beyond_limit_are_not_loaded() {
    let (disk, mut writer) = with_entries(60, 60);
    let meta = write_snapshot(&disk, (50, 1), b"hello").unwrap();
    writer.publish_snapshot(&meta).unwrap();
    writer.close().unwrap();
    let mut options = options();
    let first = |options: &_| recover(disk.clone(), options).unwrap().0.entries[0].index;
    assert_eq!(first(&options), 1);
    options.trailing_bytes_max = 0;
    assert!((44..=50).contains(&first(&options)));
    options.trailing_bytes_max = 6000;
    assert!((25..=43).contains(&first(&options)));
}

#[test]
fn errors_are_fatal() {
    let (disk, mut writer) = with_entries(1, 0);
    disk.fail(disk.operations() + 1, Fault::Error(5));
    let error = writer
        .write(&[persist(2, [append([entry(2, 1, 1)])])])
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "sync open-1: Input/output error (os error 5)"
    );
    assert_eq!(writer.write(&[]), Err(error.clone()));
    assert_eq!(writer.prepare(), Err(error.clone()));
    let meta = snapshot_meta(1, 1);
    assert_eq!(writer.publish_snapshot(&meta), Err(error.clone()));
    assert_eq!(writer.close(), Err(error));
}

#[test]
fn full_disk_is_detected_by_preallocation() {
    let disk = SimDisk::new();
    disk.set_space(Some(9000));
    let (_, mut writer) = open(&disk).unwrap();
    assert_eq!(prepare(&mut writer), Prepared::Ready);
    assert_eq!(writer.reserved_bytes(), 2 * 4088, "two segments fit");
    write(&mut writer, 1, [hard_state(1, 0), append([entry(1, 1, 0)])]);
    let mut index = 1;
    while writer.reserved_bytes() >= 2 * (32 + 800) {
        index += 1;
        write(&mut writer, index, [append([entry(index, 1, 100)])]);
        assert_eq!(prepare(&mut writer), Prepared::NoSpace);
    }
    assert!(index > 7);
    disk.set_space(None);
    assert_eq!(prepare(&mut writer), Prepared::Ready);
    assert!(writer.reserved_bytes() > 8000);
    assert_eq!(content(&disk).entries.len() as u64, index);
}

#[test]
fn reserve_allows_start_on_full_disk() {
    let disk = SimDisk::new();
    let (_, mut writer) = open_large(&disk);
    let elected = |term| [hard_state(term, 1), append([entry(term, term, 1)])];
    for term in 1..=2 {
        write(&mut writer, term, elected(term));
    }
    writer.close().unwrap();
    for term in 3..=6 {
        // Other programs have taken all free space.
        disk.fill();
        let (recovered, mut writer) = open_large(&disk);
        assert_eq!(recovered.entries.len() as u64, term - 1);
        assert_eq!(writer.prepare(), Ok(Prepared::NoSpace));
        write(&mut writer, 1, elected(term));
        // Space that a killed node had preallocated is freed at its next start.
        if term != 4 {
            writer.close().unwrap();
        }
    }
}

#[test]
fn reserve_is_ignored_if_corrupt() {
    let disk = SimDisk::with_files([("dq-reserve", vec![1; 64])]);
    disk.set_space(Some(100));
    let (_, mut writer) = open(&disk).unwrap();
    let error = writer.write(&[persist(1, [append([entry(1, 1, 0)])])]);
    assert!(error.unwrap_err().is_no_space());
}

#[test]
fn large_entry_reclaims_preallocated_space() {
    let disk = SimDisk::new();
    disk.set_space(Some(12_500));
    let (_, mut writer) = open(&disk).unwrap();
    prepare(&mut writer);
    write(&mut writer, 1, [hard_state(1, 0)]);
    write(&mut writer, 2, [append([entry(1, 1, 0)])]);
    prepare(&mut writer);
    write(&mut writer, 3, [append([entry(2, 1, 900)])]);
    assert_eq!(content(&disk).entries.len(), 2);
}

/// Lets another program take all free space. The node has preallocated enough to keep writing.
fn fill_disk(disk: &SimDisk, writer: &mut LogWriter<SimDisk>) {
    assert_eq!(prepare(writer), Prepared::Ready);
    disk.fill();
    assert_eq!(prepare(writer), Prepared::Ready);
}

#[test]
fn truncation_reclaims_preallocated_space() {
    for from in 2..=5 {
        let (disk, mut writer) = empty();
        write(&mut writer, 1, [hard_state(1, 0)]);
        write(&mut writer, 2, [hard_state(2, 0)]);
        for index in 1..=4 {
            write(&mut writer, index + 2, [append([entry(index, 1, 100)])]);
        }
        fill_disk(&disk, &mut writer);
        let new = entries(from..=from + 1, 2, 100);
        let ops = [DiskOp::Truncate { from }, append(new.clone())];
        assert_eq!(writer.write(&[persist(7, ops)]), Ok(7), "from {from}");
        let expected = [entries(1..=from - 1, 1, 100), new].concat();
        assert_eq!(content(&disk).entries, expected);
    }
}

#[test]
fn metadata_write_reclaims_preallocated_space() {
    let (disk, mut writer) = empty();
    write(&mut writer, 1, [hard_state(1, 0)]);
    fill_disk(&disk, &mut writer);
    write(&mut writer, 2, [hard_state(2, 3)]);
    let recovered = content(&disk);
    assert_eq!((recovered.term, recovered.vote), (2, 3));
}

#[test]
#[should_panic(expected = "entries follow the log's last one")]
fn append_with_gap_panics() {
    let (_, mut writer) = open(&SimDisk::new()).unwrap();
    let _ = writer.write(&[persist(1, [append([entry(2, 1, 1)])])]);
}
