//! States that resemble a crash, in which its repair would destroy committed entries, and damage that costs none.

use dq_raft::SnapshotMeta;
use dq_raft::log::recover::{analyze, recover_after};
use dq_raft::log::snapshot::{Compression, SnapshotWriter};
use dq_raft::testing::sim_disk::{Fault, Loss};

use super::*;

#[test]
fn copy_over_an_earlier_copy_has_every_entry_or_is_rejected() {
    let terms = [1, 1, 1, 1, 1, 2, 2, 2];
    let ends = [2, 5, 8];
    for copied in 1..=8 {
        // The earlier copy was started, which closed its segment, and may have written entries of its own.
        for written in 0..6 {
            let mut earlier = terms[..copied as usize].to_vec();
            earlier.resize((copied + written) as usize, 3);
            let mut closed_after: Vec<u64> = ends.into_iter().filter(|end| *end < copied).collect();
            closed_after.extend([copied, copied + written]);
            closed_after.dedup();
            let mut files = log(&earlier, &closed_after);
            files.extend(log(&terms, &ends));
            match start(&files) {
                Ok((recovered, ..)) => {
                    let found: Vec<u64> = recovered.entries.iter().map(|it| it.term).collect();
                    assert!(found.starts_with(&terms), "{:?}", files.keys());
                }
                Err(error) => assert!(
                    written > 0 && error.to_string().contains("copy it again"),
                    "{error}"
                ),
            }
        }
    }
}

#[test]
fn overlap_is_rejected_behind_a_gap() {
    let mut files = log(&[1; 9], &[9]);
    files.insert(closed(2, 2), segments_of(&[1; 9], 2, 2));
    files.insert(closed(5, 6), segments_of(&[1; 9], 5, 6));
    add_snapshot(&mut files, 4, 1);
    assert_eq!(refusal(&files).0, closed(2, 2));
}

#[test]
fn open_segment_of_an_earlier_copy_is_noticed() {
    let noticed = |files: &Files| analyze(&disk_with(files), &options()).unwrap().maybe_stale;
    let mut files = log(&[1; 4], &[2]);
    assert_eq!(noticed(&files), []);
    files.extend(log(&[1; 8], &[2, 5, 8]));
    assert_eq!(noticed(&files)[0].indexes, 9..=10);
    // The segment that it became has been pruned.
    files.remove(&closed(3, 5));
    add_snapshot(&mut files, 6, 1);
    assert_eq!(noticed(&files)[0].indexes, 9..=10);
    files.remove(&closed(1, 2));
    assert_eq!(noticed(&files)[0].indexes, 9..=10);
    files.insert(closed(9, 9), segment(&[entry(9, 2, 2)]));
    assert_eq!(refusal(&files).0, "open-1");
}

#[test]
fn conflicting_snapshot_is_rejected_unless_it_can_have_been_received() {
    let mut files = log(&[1; 8], &[4, 6]);
    add_snapshot(&mut files, 5, 2);
    assert_eq!(refusal(&files).0, "snapshot-2-5-1");

    let mut files = log(&[1; 8], &[4, 8]);
    files.remove(&closed(1, 4));
    let disk = SimDisk::new();
    let alone = SnapshotMeta {
        configuration: testutil::voters(1),
        ..snapshot_meta(5, 2)
    };
    let writer = SnapshotWriter::create(disk.clone(), alone, 0, Compression::Lz4);
    writer.unwrap().finish().unwrap();
    for (name, content) in disk.files() {
        files.insert(name.replace("tmp-", ""), content);
    }
    assert_eq!(refusal(&files).0, "snapshot-2-5-1");
}

#[test]
fn open_entries_are_not_counted_from_an_older_snapshot() {
    let mut files = log(&[1; 9], &[4]);
    files.remove(&closed(1, 4));
    add_snapshot(&mut files, 2, 1);
    add_snapshot(&mut files, 4, 1);
    assert_eq!(starts_with(&files), span(5, 9));
    for lost in ["snapshot-1-4-1", "snapshot-1-4-1.meta"] {
        let mut files = files.clone();
        files.remove(lost);
        assert_eq!(refusal(&files).0, "open-1");
    }
}

#[test]
fn lost_block_across_two_batches_is_not_a_torn_write() {
    let mut files = log(&[1; 2], &[2]);
    let mut open = padded(segment(&entries(3..=6, 1, 384)));
    open[4096..8192].fill(0);
    files.insert("open-1".into(), open);
    assert!(refusal(&files).1.ends_with("a valid one follows"));
}

#[test]
fn corrupt_segment_is_set_aside_only_if_the_snapshot_covers_it() {
    for (first, last) in [(1, 2), (3, 4), (5, 6)] {
        for snapshot in 1..=6 {
            let (mut files, name) = (log(&[1; 8], &[2, 4, 6]), closed(first, last));
            add_snapshot(&mut files, snapshot, 1);
            files.get_mut(&name).unwrap()[50] ^= 1;
            if snapshot < last {
                assert_eq!(refusal(&files).0, name);
                continue;
            }
            // Neither automatic recovery nor a power cut may cost the entries after it.
            for operation in 0.. {
                let disk = disk_with(&files);
                disk.fail(disk.operations() + operation, Fault::PowerCut);
                let is_done = recover(disk.clone(), &automatic()).is_ok();
                disk.clear_faults();
                disk.power_cut(Loss::Random(operation));
                assert_eq!(content(&disk).entries, entries(last + 1..=8, 1, 2));
                assert_eq!(disk.files()[&format!("corrupt-77-{name}")], files[&name]);
                if is_done {
                    break;
                }
            }
        }
    }
}

#[test]
fn corrupt_segment_does_not_hide_an_interrupted_installation() {
    let mut files = log(&[1; 8], &[4, 8]);
    add_snapshot(&mut files, 4, 2);
    files.get_mut(&closed(1, 4)).unwrap()[50] ^= 1;
    assert_eq!(refusal(&files).0, closed(1, 4));
}

#[test]
fn automatic_recovery_changes_nothing_if_the_caller_objects() {
    let mut files = log(&[1; 6], &[2, 4]);
    files.get_mut(&closed(3, 4)).unwrap()[50] ^= 1;
    let disk = disk_with(&files);
    let opened = recover_after(disk.clone(), &automatic(), |_| {
        Err::<(), _>(RecoverError::NeverStarted)
    });
    assert_eq!(opened.err(), Some(RecoverError::NeverStarted));
    assert_eq!(disk.files(), files);
}
