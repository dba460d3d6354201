//! Corruption in snapshots, metadata and other files that are not segments.

use super::*;

#[test]
fn temporary_files_are_removed_and_unknown_ones_kept() {
    let mut files = log(&[1; 8], &[4, 8]);
    add_snapshot(&mut files, 4, 1);
    add_snapshot(&mut files, 5, 1);
    add_snapshot(&mut files, 6, 1);
    files.remove("snapshot-1-5-1");
    files.remove("snapshot-1-6-1.meta");
    for name in [
        "tmp-snapshot-1-7-1",
        "tmp-x",
        "cluster.yaml",
        "1-2",
        "open-x",
        "open-01",
    ] {
        files.insert(name.into(), b"x".to_vec());
    }
    files.insert(format!("{:016}-{}", 9, u64::MAX), b"x".to_vec());
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!(recovered.snapshot.unwrap().index, 4);
    let left = disk.files();
    let gone = files.keys().filter(|name| !left.contains_key(*name));
    let gone: Vec<&String> = gone.collect();
    assert_eq!(
        gone,
        [
            "snapshot-1-5-1.meta",
            "snapshot-1-6-1",
            "tmp-snapshot-1-7-1",
            "tmp-x"
        ]
    );
}

#[test]
fn incomplete_snapshot_is_named_in_error() {
    let mut files = log(&[1; 8], &[4, 8]);
    files.remove(&closed(1, 4));
    add_snapshot(&mut files, 4, 1);
    assert_eq!(starts_with(&files), span(5, 8));
    for (lost, alone) in [
        ("snapshot-1-4-1", "snapshot-1-4-1.meta"),
        ("snapshot-1-4-1.meta", "snapshot-1-4-1"),
    ] {
        let mut files = files.clone();
        files.remove(lost);
        let (_, detail) = refusal(&files);
        assert!(
            detail.ends_with(&format!("two files is missing: only {alone} exists")),
            "{detail}"
        );
    }
    // A data file without its `.meta` file or a log. No crash leaves that, so the file is kept.
    let mut files = Files::new();
    add_snapshot(&mut files, 4, 1);
    files.insert("metadata1".into(), metadata(1, 1, 0));
    assert_eq!(start(&files).unwrap().0.snapshot.unwrap().index, 4);
    files.remove("snapshot-1-4-1.meta");
    assert_eq!(refusal(&files).0, "snapshot-1-4-1.meta");
    // A `.meta` file without data means that an installation was interrupted.
    add_snapshot(&mut files, 4, 1);
    files.remove("snapshot-1-4-1");
    assert_eq!(start(&files).unwrap().0.snapshot, None);
}

#[test]
fn corrupt_snapshot_is_set_aside_only_if_the_log_covers_it() {
    let mut files = log(&[1; 8], &[4, 8]);
    add_snapshot(&mut files, 4, 1);
    add_snapshot(&mut files, 6, 1);
    assert_eq!(start(&files).unwrap().0.snapshot.unwrap().index, 6);
    files.get_mut("snapshot-1-4-1.meta").unwrap()[20] ^= 1;
    assert_eq!(start(&files).unwrap().0.snapshot.unwrap().index, 6);
    files.get_mut("snapshot-1-6-1.meta").unwrap()[20] ^= 1;
    assert_eq!(refusal(&files).0, "snapshot-1-6-1.meta");

    add_snapshot(&mut files, 4, 1);
    files.remove(&closed(1, 4));
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!(indexes(&recovered), span(5, 8));
    assert_eq!(recovered.snapshot.unwrap().index, 4);
    for name in ["snapshot-1-6-1", "snapshot-1-6-1.meta"] {
        assert_eq!(disk.files()[&format!("corrupt-77-{name}")], files[name]);
    }

    files.remove(&closed(5, 8));
    // A gap, a short log, another history, and entries that would be taken for 5 and 6.
    for (name, content) in [
        (closed(6, 8), segments_of(&[1; 8], 6, 8)),
        (closed(5, 5), segments_of(&[1; 8], 5, 5)),
        (closed(5, 8), segments_of(&[2; 8], 5, 8)),
        ("open-1".into(), padded(segments_of(&[1; 8], 7, 8))),
    ] {
        let mut files = files.clone();
        files.insert(name, content);
        assert_eq!(refusal(&files).0, "snapshot-1-6-1.meta");
    }
}

#[test]
fn metadata_states_are_all_classified() {
    let good = log(&[1; 2], &[]);
    let with = |one: Option<&[u8]>, two: Option<&[u8]>| {
        let mut files = good.clone();
        files.remove("metadata1");
        for (name, content) in [("metadata1", one), ("metadata2", two)] {
            if let Some(content) = content {
                files.insert(name.into(), content.to_vec());
            }
        }
        files
    };
    let terms = |files: &Files| {
        let recovered = start(files).unwrap().0;
        (recovered.term, recovered.vote)
    };
    let (old, new) = (metadata(3, 7, 1), metadata(4, 8, 2));
    assert_eq!(terms(&with(Some(&old), Some(&new))), (8, 2));
    assert_eq!(terms(&with(Some(&metadata(5, 9, 0)), Some(&new))), (9, 0));
    // The first write of the second file was torn. For any later write both files already exist, so a vote may be lost.
    let first = metadata(1, 7, 1);
    assert_eq!(terms(&with(Some(&first), None)), (7, 1));
    let cut = (0..32).map(|size| new[..size].to_vec());
    for torn in cut.chain([vec![0; 32]]) {
        assert_eq!(terms(&with(Some(&first), Some(&torn))), (7, 1));
        assert_eq!(refusal(&with(Some(&old), Some(&torn))).0, "metadata2");
        assert_eq!(refusal(&with(Some(&torn), Some(&new))).0, "metadata1");
    }
    assert_eq!(refusal(&with(Some(&old), None)).0, "metadata2");
    assert_eq!(
        refusal(&with(None, Some(&new))).1,
        "metadata1 is missing or empty, although metadata2 holds version 4: the newest vote may be lost"
    );
    let longer = [&new[..], &[0]].concat();
    let (file, detail) = refusal(&with(Some(&old), Some(&longer)));
    assert_eq!(file, "metadata2");
    assert_eq!(detail, "metadata2 has size 33 instead of 32");
    // If the two are not consecutive writes, one of them is corrupt.
    for (one, two, file) in [
        ((3, 7, 1), (3, 8, 2), "metadata2"),
        ((4, 7, 1), (3, 8, 2), "metadata1"),
        ((1, 7, 1), (4, 8, 2), "metadata1"),
        ((7, 7, 1), (4, 8, 2), "metadata1"),
        ((3, 9, 1), (4, 8, 2), "metadata1"),
        ((5, 7, 1), (4, 8, 2), "metadata1"),
        ((3, 7, 1), (4, 7, 2), "metadata1"),
        ((3, 7, 1), (4, 7, 0), "metadata1"),
    ] {
        let [one, two] = [one, two].map(|(version, term, vote)| metadata(version, term, vote));
        assert_eq!(refusal(&with(Some(&one), Some(&two))).0, file);
    }
    let voted = with(Some(&metadata(3, 7, 0)), Some(&metadata(4, 7, 2)));
    assert_eq!(terms(&voted), (7, 2));
    let mut other = new.clone();
    other[0] = 2;
    assert_eq!(
        refusal(&with(Some(&old), Some(&other))).1,
        "decode content of metadata2: bad format version 2"
    );
    refusal(&with(Some(&old), Some(&metadata(0, 1, 1))));
    // Losing both would forget votes, and the entries prove that metadata once existed.
    assert_eq!(refusal(&with(None, None)).0, "metadata1");
}

#[test]
fn snapshot_with_huge_index_is_recovered() {
    // Peers may send indexes below 1 << 62, and entries may follow.
    let index = (1 << 62) + 1;
    let mut files = log(&[1; 2], &[]);
    files.remove("open-1");
    add_snapshot(&mut files, index, 1);
    let (recovered, ..) = start(&files).unwrap();
    assert_eq!(recovered.snapshot.unwrap().index, index);
}

#[test]
fn metadata_near_overflow_is_rejected() {
    for (version, term) in [(u64::MAX, 9), (1 << 63, 9), (3, u64::MAX), (3, 15 << 60)] {
        let mut files = log(&[1; 2], &[]);
        files.insert("metadata1".into(), metadata(version, term, 0));
        let (file, detail) = refusal(&files);
        assert_eq!(file, "metadata1", "{detail}");
    }
    let mut files = log(&[1; 2], &[]);
    files.insert("metadata1".into(), metadata((1 << 62) - 1, 9, 0));
    files.insert("metadata2".into(), metadata(1 << 62, 9, 0));
    let (_, disk, mut writer) = start(&files).unwrap();
    write(&mut writer, 1, [hard_state(11, 0)]);
    assert_eq!(disk.files()["metadata1"], metadata((1 << 62) + 1, 11, 0));
}

#[test]
fn metadata_writes_resume_in_older_file() {
    let mut files = log(&[1; 2], &[]);
    files.insert("metadata2".into(), metadata(2, 10, 3));
    let (_, disk, mut writer) = start(&files).unwrap();
    write(&mut writer, 1, [hard_state(11, 0)]);
    assert_eq!(disk.files()["metadata1"], metadata(3, 11, 0));
    assert_eq!(disk.files()["metadata2"], metadata(2, 10, 3));
}

#[test]
fn metadata_may_be_missing_only_after_a_forced_configuration() {
    let mut files = log(&[1, 5, 7], &[3]);
    add_snapshot(&mut files, 2, 5);
    files.remove("metadata1");
    files.insert("dq-lost-log".into(), b"7 3 7 3\n".to_vec());
    let change = |term| segment(&[testutil::change(4, term, &testutil::voters(2))]);
    files.insert(closed(4, 4), change(7));
    assert_eq!(refusal(&files).0, "metadata1");

    files.insert(closed(4, 4), change(1));
    let (recovered, disk, _) = start(&files).unwrap();
    assert_eq!((recovered.term, recovered.lost_log), (7, None));
    assert_eq!(disk.files()["metadata1"], metadata(1, 7, 0));

    files.insert("metadata1".into(), Vec::new());
    assert_eq!(refusal(&files).0, "metadata1");
}
