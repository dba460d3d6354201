//! The examples of files and log entries.

use dq_wire::command::encode_deltas;
use dq_wire::disk::checkpoint;
use dq_wire::disk::fsm_snapshot::{
    DatabaseHead, DatabaseImage, decode_snapshot, encode_database_head, encode_snapshot_head,
};
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::segment::{Batches, SEGMENT_HEAD, encode_batch_head};
use dq_wire::disk::snapshot_meta::SnapshotMetaFile;

use super::*;

#[test]
fn files_and_entries_match_the_spec() {
    let mut examples = Examples::load(include_str!("../../../../proto-spec/disk.md"));
    let one = configuration(&[(1, "1", Role::Voter)]);

    let metadata = Metadata {
        version: 1,
        term: 1,
        voted_for: 0,
    };
    let encode = |metadata: &Metadata| metadata.encode().to_vec();
    examples.both_ways("metadata", &metadata, Metadata::decode, encode);
    let meta = SnapshotMetaFile {
        configuration_index: 1,
        configuration: one.clone(),
    };
    let (decode, encode) = (SnapshotMetaFile::decode, SnapshotMetaFile::encode);
    examples.both_ways("snapshot-meta", &meta, decode, encode);
    let three = configuration(&[
        (1, "a:1", Role::Voter),
        (2, "b:2", Role::Standby),
        (3, "c:30", Role::Spare),
    ]);
    let (decode, encode) = (Configuration::decode, encode_configuration);
    examples.both_ways("configuration", &three, decode, encode);
    let garbage = examples.take("configuration-garbage");
    assert_eq!(Configuration::decode(&garbage), Ok(one.clone()));

    segments(&mut examples, &one);
    snapshots_and_commands(&mut examples);
    assert_eq!(examples.take("barrier"), BARRIER_PAYLOAD);
    examples.finish();
}

fn segments(examples: &mut Examples, one: &Configuration) {
    let bootstrap = examples.take("segment-bootstrap");
    let mut batches = Batches::new(&bootstrap).unwrap();
    let batch = batches.next().unwrap().unwrap();
    assert_eq!(batches.next(), None);
    let [entry] = &batch.entries[..] else {
        panic!("the first segment has one entry");
    };
    assert_eq!(entry.header, entry_header(1, EntryKind::Change, 24));
    let first = Configuration::decode(&bootstrap[entry.data.clone()]);
    assert_eq!(first.as_ref(), Ok(one));
    let data = encode_configuration(one);
    let mut out = SEGMENT_HEAD.to_vec();
    encode_batch_head(&mut out, &[entry.header], [&data[..]]);
    assert_eq!([out, data].concat(), bootstrap);

    let open = examples.take("segment-open");
    let mut batches = Batches::new(&open).unwrap();
    let batch = batches.next().unwrap().unwrap();
    let torn = batches.next();
    assert!(matches!(torn, Some(Err(DecodeError::Malformed { .. }))));
    assert!(batches.rest_is_zero());
    let [barrier, command] = &batch.entries[..] else {
        panic!("the batch has two entries");
    };
    assert_eq!(open[barrier.data.clone()], BARRIER_PAYLOAD);
    assert_eq!(
        Command::decode(&open[command.data.clone()]),
        Ok(Command::Undo { tx_id: 9 })
    );
    let mut out = SEGMENT_HEAD.to_vec();
    let payloads = [&open[barrier.data.clone()], &open[command.data.clone()]];
    encode_batch_head(&mut out, &[barrier.header, command.header], payloads);
    out.extend(payloads.concat());
    assert_eq!(out, open[..batches.offset()]);
}

fn snapshots_and_commands(examples: &mut Examples) {
    let snapshot = examples.take("fsm-snapshot");
    let image = |name| DatabaseImage {
        name,
        main: &[],
        wal: &[],
    };
    assert_eq!(
        decode_snapshot(&snapshot),
        Ok(vec![image(b"one"), image(b"two")])
    );
    let mut out = Vec::new();
    encode_snapshot_head(&mut out, 2);
    for name in [b"one", b"two"] {
        let head = DatabaseHead {
            name,
            main_size: 0,
            wal_size: 0,
        };
        encode_database_head(&mut out, &head);
    }
    assert_eq!(out, snapshot);

    let entry = |slot, hash| Some(checkpoint::StoredPage { slot, hash });
    let pages = [
        entry(2, 0x1111_1111_1111_1111),
        entry(0, 0x2222_2222_2222_2222),
        None,
    ];
    let mut out = [checkpoint::FORMAT, 1u64.to_le_bytes()].concat();
    out.extend(checkpoint::encode_entry(pages[0]));
    let head = DatabaseHead {
        name: b"one",
        main_size: 2 * 4096,
        wal_size: 0,
    };
    encode_database_head(&mut out, &head);
    out.extend(
        pages[1..]
            .iter()
            .flat_map(|it| checkpoint::encode_entry(*it)),
    );
    assert_eq!(out, examples.take("checkpoint"));
    assert_eq!(
        pages.map(|it| checkpoint::decode_entry(checkpoint::encode_entry(it))),
        pages
    );

    let head = examples.take("command-frames-head");
    assert_eq!(encode_frames_header(b"test.db", 0, [1, 5]), head);
    let command = [head, vec![7; PAGE_SIZE], vec![8; PAGE_SIZE]].concat();
    let Ok(Command::Frames(frames)) = Command::decode(&command) else {
        panic!("not frames");
    };
    assert_eq!(
        (frames.name, frames.tx_id, frames.truncate),
        (&b"test.db"[..], 0, 0)
    );
    let pages = frames.pages().map(|(number, page)| (number, page[0]));
    assert_eq!(pages.collect::<Vec<_>>(), [(1, 7), (5, 8)]);

    let head = examples.take("command-piece-head");
    assert_eq!(encode_piece_header(b"test.db", 0, (2, false), [7]), head);
    let command = [head, vec![9; PAGE_SIZE]].concat();
    let Ok(Command::Piece(piece)) = Command::decode(&command) else {
        panic!("not a chunk of a transaction");
    };
    assert_eq!((piece.number, piece.last), (2, false));
    assert_eq!(piece.frames.pages().next(), Some((7, &[9; PAGE_SIZE][..])));

    let command = examples.take("command-deltas");
    let old: [u8; PAGE_SIZE] = std::array::from_fn(|at| (at % 251) as u8);
    let mut new = old;
    new.copy_within(..8, PAGE_SIZE - 16);
    new[PAGE_SIZE - 8..].copy_from_slice(b"new data");
    let fingerprints = (0x11_1111_1111_1111, 0x22_2222_2222_2222);
    // LZ4 has many encodings of a page, so the encoder's bytes may differ from the example's.
    let ours = encode_deltas(b"test.db", fingerprints, [(2, &old, &new)].into_iter());
    for command in [command, ours] {
        let Ok(Command::Deltas(deltas)) = Command::decode(&command) else {
            panic!("not deltas");
        };
        assert_eq!(deltas.name, b"test.db");
        assert_eq!((deltas.before, deltas.after), fingerprints);
        let mut found = Vec::new();
        let expanded = deltas.expand(|_| &old, |number, page| found.push((number, page.to_vec())));
        assert_eq!((expanded, found), (Ok(()), vec![(2, new.to_vec())]));
    }

    let name = b"test.db";
    for (example, want) in [
        ("command-open", Command::Open { name }),
        ("command-undo", Command::Undo { tx_id: 9 }),
        ("command-checkpoint", Command::Checkpoint { name }),
    ] {
        let bytes = examples.take(example);
        assert_eq!(Command::decode(&bytes), Ok(want), "{example}");
    }
}
