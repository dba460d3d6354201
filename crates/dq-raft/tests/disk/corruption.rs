//! Directories that a clean shutdown never leaves. Some are recovered to a known state, and the rest are rejected
//! without being changed.

mod files;
mod repairs;

use dq_raft::log::check::{StartReport, check};
use dq_raft::log::recover::{RecoverError, recover};
use dq_raft::log::writer::LogWriter;
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::testing::testutil;
use dq_raft::{LogEntry, Recovered};

use crate::fixtures::*;

/// Returns a log of `terms.len()` entries, with a closed segment ending at each index in `closed_after`. The remaining
/// entries are in `open-1`.
fn log(terms: &[u64], closed_after: &[u64]) -> Files {
    let mut files = Files::new();
    let mut begin = 1;
    for last in closed_after {
        files.insert(closed(begin, *last), segments_of(terms, begin, *last));
        begin = last + 1;
    }
    let last = terms.len() as u64;
    if begin <= last {
        files.insert("open-1".into(), padded(segments_of(terms, begin, last)));
    }
    files.insert("metadata1".into(), metadata(1, 9, 2));
    files
}

/// Returns the name of a closed segment.
fn closed(first: u64, last: u64) -> String {
    format!("{first:016}-{last:016}")
}

/// Pads an open segment with zeros.
fn padded(mut open: Vec<u8>) -> Vec<u8> {
    open.resize(open.len().next_multiple_of(4096), 0);
    open
}

fn metadata(version: u64, term: u64, vote: u64) -> Vec<u8> {
    [1, version, term, vote].map(u64::to_le_bytes).concat()
}

/// Returns the bytes of a segment with these entries, one batch each.
fn segments_of(terms: &[u64], first: u64, last: u64) -> Vec<u8> {
    let entries: Vec<LogEntry> = (first..=last)
        .map(|index| entry(index, terms[index as usize - 1], 2))
        .collect();
    segment(&entries)
}

fn segment(entries: &[LogEntry]) -> Vec<u8> {
    use dq_wire::EntryHeader;
    use dq_wire::disk::segment::{SEGMENT_HEAD, encode_batch_head};

    let mut bytes = SEGMENT_HEAD.to_vec();
    for entry in entries {
        let data = entry.payload.to_bytes();
        let header = EntryHeader {
            term: entry.term,
            kind: entry.kind,
            size: data.len() as u32,
        };
        encode_batch_head(&mut bytes, &[header], [&data[..]]);
        bytes.extend_from_slice(&data);
    }
    bytes
}

fn add_snapshot(files: &mut Files, index: u64, term: u64) {
    let disk = SimDisk::new();
    write_snapshot(&disk, (index, term), b"db").unwrap();
    for (name, content) in disk.files() {
        files.insert(name.strip_prefix("tmp-").unwrap().to_owned(), content);
    }
}

/// Opens the directory twice, checking that the second time needs no repairs and gives the same result.
fn start(files: &Files) -> Result<(Recovered, SimDisk, LogWriter<SimDisk>), RecoverError> {
    let disk = disk_with(files);
    let opened = open(&disk);
    let Ok((recovered, _)) = opened else {
        assert_eq!(&disk.files(), files, "a refused directory is left as it is");
        let predicted = check(&disk, &options()).unwrap().start;
        assert!(
            matches!(predicted, StartReport::Refuses { .. }),
            "{predicted}"
        );
        return Err(opened.err().unwrap());
    };
    let report = check(&disk, &options()).unwrap();
    match report.start {
        // Opening the log does not read the snapshot's data, but starting a node does.
        _ if report.snapshots.last().is_some_and(|s| s.data.is_err()) => {}
        StartReport::Starts { repairs, .. } => assert_eq!(repairs, []),
        refuses => panic!("{refuses}"),
    }
    let (again, writer) = open(&disk).unwrap();
    assert_eq!(again, recovered);
    Ok((recovered, disk, writer))
}

fn refusal(files: &Files) -> (String, String) {
    match start(files) {
        Err(RecoverError::Corrupt { file, detail, .. }) => (file, detail),
        Err(other) => panic!("{other}"),
        Ok((recovered, ..)) => panic!("started: {recovered:?}"),
    }
}

/// Returns the indexes of the recovered entries.
#[track_caller]
fn starts_with(files: &Files) -> Vec<u64> {
    indexes(&start(files).unwrap().0)
}

fn span(first: u64, last: u64) -> Vec<u64> {
    (first..=last).collect()
}

/// Returns a log with two entries in a closed segment, and a small entry followed by a 3 KiB one in `open-1`. Also
/// returns the start and end offsets of the large entry's batch.
fn with_large_batch() -> (Files, usize, usize) {
    let mut files = log(&[1; 2], &[2]);
    let begin = segment(&[entry(3, 1, 2)]).len();
    let open = segment(&[entry(3, 1, 2), entry(4, 1, 384)]);
    let end = open.len();
    files.insert("open-1".into(), padded(open));
    (files, begin, end)
}

#[test]
fn torn_batch_is_dropped_for_any_missing_sectors() {
    let (files, begin, end) = with_large_batch();
    assert_eq!(starts_with(&files), span(1, 4));
    let first = begin / 512;
    for lost in 1u32..1 << (end.div_ceil(512) - first) {
        let mut files = files.clone();
        let open = files.get_mut("open-1").unwrap();
        for sector in (0..32).filter(|sector| lost >> sector & 1 == 1) {
            let at = (first + sector) * 512;
            open[at.max(begin)..at + 512].fill(0);
        }
        let (recovered, disk, _) = start(&files).unwrap();
        assert_eq!(indexes(&recovered), span(1, 3), "{lost:b}");
        let closed = &disk.files()[&closed(3, 3)];
        assert_eq!(closed.len(), begin);
    }
}

#[test]
fn partial_write_is_dropped_at_any_offset() {
    let (files, begin, end) = with_large_batch();
    for cut in (begin..end).step_by(8) {
        let mut files = files.clone();
        files.get_mut("open-1").unwrap()[cut..].fill(0);
        assert_eq!(starts_with(&files), span(1, 3), "{cut}");
    }
}

#[test]
fn corrupt_last_batch_is_rejected_if_fully_written() {
    // C dqlite starts without the entry.
    let (files, begin, end) = with_large_batch();
    for at in (begin..end).step_by(5) {
        let mut files = files.clone();
        files.get_mut("open-1").unwrap()[at] ^= 0x10;
        let (file, detail) = refusal(&files);
        assert_eq!(file, "open-1");
        let why = "although all of it was written";
        assert_eq!(
            detail,
            format!("open-1: the batch at byte {begin} is damaged {why}")
        );
    }
    // Trailing garbage makes no difference.
    let mut garbage = files;
    garbage.get_mut("open-1").unwrap()[end..end + 80].fill(0xaa);
    assert_eq!(refusal(&garbage).0, "open-1");
}

#[test]
fn missing_batch_before_others_is_rejected() {
    // C dqlite starts without any of them.
    let mut files = log(&[1; 2], &[2]);
    let mut open = padded(segment(&[entry(3, 1, 2), entry(4, 1, 384), entry(5, 1, 2)]));
    let begin = segment(&[entry(3, 1, 2)]).len();
    let end = segment(&[entry(3, 1, 2), entry(4, 1, 384)]).len();
    let mut lost = open.clone();
    lost[begin..end].fill(0);
    files.insert("open-1".into(), lost);
    let (file, detail) = refusal(&files);
    assert_eq!(file, "open-1");
    assert!(detail.ends_with("is damaged, and a valid one follows"));
    // The same for the segment's first write.
    open[..begin].fill(0);
    files.insert("open-1".into(), open);
    assert_eq!(refusal(&files).1, "open-1: the format version is missing");
}

#[test]
fn batch_search_is_bounded() {
    // Every other word looks like the start of a batch of 200,000 entries, but none has a valid checksum.
    let (mut files, begin, _) = with_large_batch();
    let mut open = files["open-1"].clone();
    let pattern = [200_000u64, 1].map(u64::to_le_bytes).concat();
    open.resize(begin, 0);
    open.extend([0; 512]);
    open.extend(pattern.repeat(250_000));
    files.insert("open-1".into(), open);
    assert_eq!(starts_with(&files), span(1, 3));
}

#[test]
fn open_segments_are_removed_if_unused() {
    let mut files = log(&[1; 4], &[2]);
    files.insert("open-2".into(), Vec::new());
    files.insert("open-3".into(), vec![0; 4096]);
    files.insert("open-10".into(), vec![0; 4096]);
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!(indexes(&recovered), span(1, 4));
    assert!(disk.files().keys().all(|name| !name.starts_with("open-")));
}

#[test]
fn open_segments_are_ordered_by_counter() {
    let mut files = log(&[1; 3], &[1]);
    files.insert("open-10".into(), padded(segment(&[entry(4, 1, 2)])));
    files.insert("open-2".into(), vec![0; 4096]);
    let (recovered, ..) = start(&files).unwrap();
    assert_eq!(recovered.entries[3], entry(4, 1, 2));
}

#[test]
fn open_segment_with_torn_first_write_is_set_aside() {
    let mut files = log(&[1; 2], &[2]);
    let whole = padded(segment(&[entry(3, 1, 200)]));
    for lost in [0..512, 512..1024, 0..1024, 1024..4096, 40..4096] {
        files.insert("open-1".into(), whole.clone());
        files.get_mut("open-1").unwrap()[lost].fill(0);
        let (recovered, disk, _) = start(&files).unwrap();
        assert_eq!(indexes(&recovered), span(1, 2));
        assert!(disk.files().contains_key("corrupt-77-open-1"));
    }
    // The sector with the format word may be missing, but never just part of it.
    for lost in [0..8, 0..40] {
        files.insert("open-1".into(), whole.clone());
        files.get_mut("open-1").unwrap()[lost].fill(0);
        assert_eq!(refusal(&files).1, "open-1: the format version is missing");
    }
    files.insert("open-1".into(), whole);
    files.get_mut("open-1").unwrap()[8..12].fill(0);
    assert_eq!(refusal(&files).0, "open-1");
}

#[test]
fn corruption_before_valid_entries_is_rejected() {
    // C dqlite deletes open-1 and gives the entries of open-2 its indexes.
    let mut files = log(&[1; 4], &[2]);
    files.insert("open-2".into(), padded(segment(&[entry(5, 1, 2)])));
    assert_eq!(starts_with(&files), span(1, 5));
    let mut broken = files.clone();
    broken.get_mut("open-1").unwrap()[9] ^= 1;
    assert_eq!(refusal(&broken).0, "open-1");
    let mut torn = files.clone();
    torn.get_mut("open-1").unwrap()[2000] = 1;
    assert_eq!(refusal(&torn).0, "open-1");
    // The same for a bad batch before a good one, since only the last batch can be torn.
    let mut inside = log(&[1; 4], &[2]);
    inside.get_mut("open-1").unwrap()[8 + 32 + 3] ^= 1;
    let (file, detail) = refusal(&inside);
    assert_eq!(file, "open-1");
    assert_eq!(
        detail,
        "open-1: the batch at byte 8 is damaged, and a valid one follows"
    );
}

#[test]
fn interrupted_truncation_is_undone() {
    // C dqlite refuses to start.
    let mut files = log(&[1; 6], &[1, 3, 6]);
    files.insert(closed(2, 2), segment(&[entry(2, 1, 2)]));
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!(indexes(&recovered), span(1, 6));
    assert!(!disk.files().contains_key(&closed(2, 2)));
    // If the shorter one has different entries, it did not come from a truncation.
    files.insert(closed(2, 2), segment(&[entry(2, 2, 2)]));
    assert_eq!(refusal(&files).0, closed(2, 3));
}

#[test]
fn closed_segment_must_match_its_name() {
    // C dqlite moves it away and starts without its entries.
    let mut files = log(&[1; 4], &[2]);
    files.insert(closed(3, 3), segments_of(&[1; 4], 3, 4));
    files.remove("open-1");
    let (file, detail) = refusal(&files);
    assert_eq!(file, "0000000000000003-0000000000000003");
    assert_eq!(
        detail,
        "closed segment 0000000000000003-0000000000000003: 2 entries instead of 1"
    );
}

#[test]
fn open_segment_may_end_in_eight_free_bytes() {
    // C dqlite 1.11.1 crashes.
    let mut files = log(&[1; 4], &[2]);
    let open = files.get_mut("open-1").unwrap();
    open.truncate(8 + 2 * 48 + 8);
    assert_eq!(starts_with(&files), span(1, 4));
}

#[test]
fn ambiguous_indexes_are_rejected() {
    // C dqlite renumbers them.
    let mut files = log(&[1; 4], &[4]);
    add_snapshot(&mut files, 6, 1);
    assert_eq!(starts_with(&files), span(1, 0), "an installation cut short");
    let open = segment(&[entry(7, 1, 2), entry(8, 1, 2)]);
    files.insert("open-1".into(), padded(open));
    assert_eq!(refusal(&files).0, "open-1");
}

#[test]
fn interrupted_installation_is_completed() {
    let mut files = log(&[1; 8], &[4, 6, 8]);
    add_snapshot(&mut files, 5, 2);
    let (recovered, disk, mut writer) = start(&files).unwrap();
    assert_eq!(recovered.entries, []);
    assert_eq!(writer.last_index(), 5);
    assert!(disk.files().keys().all(|name| !name.starts_with('0')));
    for name in [closed(5, 6), closed(7, 8)] {
        assert_eq!(disk.files()[&format!("corrupt-77-{name}")], files[&name]);
    }
    write(&mut writer, 1, [append([entry(6, 2, 1)])]);
    assert_eq!(indexes(&content(&disk)), [6]);
    // If the term at the snapshot's index matches, it is an ordinary snapshot and the entries stay.
    let mut files = log(&[1; 8], &[4, 6, 8]);
    add_snapshot(&mut files, 5, 1);
    assert_eq!(starts_with(&files), span(1, 8));
}

#[test]
fn gap_is_accepted_only_if_snapshot_covers_it() {
    let mut files = log(&[1; 8], &[2, 4, 6, 8]);
    files.remove(&closed(3, 4));
    assert_eq!(
        refusal(&files).1,
        "unexpected closed segment 0000000000000005-0000000000000006: first index should have been 3"
    );
    add_snapshot(&mut files, 4, 1);
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!(indexes(&recovered), span(5, 8));
    assert!(!disk.files().contains_key(&closed(1, 2)));
    files.remove(&closed(5, 6));
    assert_eq!(refusal(&files).0, closed(7, 8));
}

#[test]
fn overlapping_segments_are_rejected() {
    let mut files = log(&[1; 6], &[4]);
    files.remove("open-1");
    files.insert(closed(3, 6), segments_of(&[1; 6], 3, 6));
    assert_eq!(refusal(&files).0, closed(3, 6));
    add_snapshot(&mut files, 4, 1);
    assert_eq!(refusal(&files).0, closed(3, 6));
}

#[test]
fn log_without_snapshot_starts_with_configuration() {
    let mut files = log(&[1; 3], &[2, 3]);
    files.remove(&closed(1, 2));
    let (_, detail) = refusal(&files);
    assert!(detail.ends_with("first index should have been 1; is a snapshot missing?"));
    let mut command = entry(2, 1, 2);
    command.index = 1;
    files = log(&[1; 3], &[1, 3]);
    files.insert(closed(1, 1), segment(&[command]));
    assert_eq!(refusal(&files).0, closed(1, 1));
}

#[test]
fn terms_may_fall_but_not_exceed_the_stored_one() {
    // C dqlite writes a forced configuration with term 1, regardless of earlier terms.
    let files = log(&[1, 5, 5, 1], &[3]);
    assert_eq!(starts_with(&files), span(1, 4));
    let files = log(&[1, 5, 10, 10], &[3]);
    assert_eq!(refusal(&files).0, "metadata1");
    let mut files = log(&[1; 2], &[]);
    add_snapshot(&mut files, 1, 10);
    assert_eq!(refusal(&files).0, "metadata1");
}

#[test]
fn automatic_recovery_sets_aside_the_same_files_as_c_dqlite() {
    let start = |files: &Files| {
        let disk = disk_with(files);
        let opened = recover(disk.clone(), &automatic()).map(|(recovered, _)| indexes(&recovered));
        (opened, disk.files())
    };
    let mut files = log(&[1; 6], &[2, 4]);
    files.get_mut(&closed(3, 4)).unwrap()[50] ^= 1;
    let (opened, left) = start(&files);
    assert_eq!(opened, Ok(span(1, 2)));
    assert!(left.contains_key("corrupt-77-0000000000000003-0000000000000004"));
    assert!(left.contains_key("corrupt-77-open-1"));

    let mut files = log(&[1; 6], &[2, 4]);
    files.get_mut("open-1").unwrap()[0] = 2;
    let (opened, left) = start(&files);
    assert_eq!(opened, Ok(span(1, 4)));
    assert!(left.contains_key("corrupt-77-open-1"));

    let mut files = log(&[1; 6], &[2, 4]);
    files.get_mut(&closed(1, 2)).unwrap()[50] ^= 1;
    let (opened, left) = start(&files);
    assert!(opened.is_err());
    assert_eq!(left, files, "an earlier closed segment is never moved");
}

#[test]
fn every_flipped_bit_and_every_truncation_is_classified() {
    let mut files = log(&[1, 1, 2, 2, 3], &[2, 3]);
    add_snapshot(&mut files, 2, 1);
    let open = files.get_mut("open-1").unwrap();
    open.truncate(8 + 2 * 48 + 40);
    let whole = start(&files).unwrap().0;
    for (name, content) in &files {
        let (mut started, mut refused, mut lost) = (0, 0, 0);
        let size = content.len();
        let mut try_with = |content: Vec<u8>| {
            let mut files = files.clone();
            files.insert(name.clone(), content.clone());
            match start(&files) {
                Ok((recovered, disk, mut writer)) => {
                    started += 1;
                    let next = writer.last_index() + 1;
                    let entries = &recovered.entries;
                    let kept = entries.len().min(whole.entries.len());
                    assert_eq!(entries[..kept], whole.entries[..kept], "{name}");
                    if content.len() == size && kept < whole.entries.len() {
                        assert_eq!(kept + 1, whole.entries.len());
                        lost += 1;
                    }
                    // Terms never go backwards.
                    let term = recovered.term.max(98) + 1;
                    let last = entry(next, term, 1);
                    let ops = [hard_state(term, 1), append([last.clone()])];
                    write(&mut writer, 1, ops);
                    let (again, _) = crate::fixtures::open(&disk).unwrap();
                    assert_eq!(again.entries.last(), Some(&last));
                }
                Err(RecoverError::Corrupt { file, detail, .. }) => {
                    refused += 1;
                    assert!(detail.contains(&file), "{file}: {detail}");
                }
                Err(other) => panic!("{other}"),
            }
            check(&disk_with(&files), &options()).unwrap();
        };
        for size in 0..content.len() {
            try_with(content[..size].to_vec());
        }
        for bit in 0..content.len() * 8 {
            let mut content = content.clone();
            content[bit / 8] ^= 1 << (bit % 8);
            try_with(content);
        }
        // One flip can go unnoticed: raising the last batch's entry count makes it look like an interrupted write.
        assert!(lost <= 1, "{name}: {lost} bits lose an entry");
        match name.as_str() {
            "open-1" => assert!(started > 250 && refused > 8 * 100, "{started} {refused}"),
            "metadata1" => assert!(started > 0 && refused > 0),
            // The log has everything that the snapshot does.
            "snapshot-1-2-1" | "snapshot-1-2-1.meta" => assert_eq!(refused, 0),
            _ => assert_eq!(started, 0, "{name}"),
        }
    }
}

#[test]
fn snapshot_provides_configuration() {
    let mut files = log(&[1; 4], &[4]);
    add_snapshot(&mut files, 3, 1);
    let recovered = start(&files).unwrap().0;
    assert_eq!(
        recovered.snapshot.unwrap().configuration,
        testutil::voters(3)
    );
}
