//! Snapshot files: round trips and corruption detection.

use std::io::Read;

use dq_raft::SnapshotMeta;
use dq_raft::log::recover::analyze;
use dq_raft::log::snapshot::{Compression, SnapshotError, SnapshotReader, SnapshotWriter};
use dq_raft::log::writer::Published;
use dq_raft::testing::sim_disk::{Fault, SimDisk};

use crate::fixtures::*;

fn data(size: usize) -> Vec<u8> {
    (0..size as u32)
        .map(|i| (i / 7).wrapping_mul(2_654_435_761).to_le_bytes()[(i % 3) as usize])
        .collect()
}

fn write_in_chunks(disk: &SimDisk, data: &[u8], compression: Compression) -> SnapshotMeta {
    let meta = snapshot_meta(3, 1);
    let mut writer =
        SnapshotWriter::create(disk.clone(), meta, data.len() as u64, compression).unwrap();
    for chunk in data.chunks(4097) {
        writer.write(chunk).unwrap();
    }
    writer.finish().unwrap()
}

/// Returns a disk with a log of three entries and a published snapshot.
fn published(data: &[u8], compression: Compression) -> (SimDisk, SnapshotMeta) {
    let (disk, mut writer) = with_entries(3, 2);
    let meta = write_in_chunks(&disk, data, compression);
    assert_eq!(writer.publish_snapshot(&meta), Ok(Published::Newest));
    writer.close().unwrap();
    (disk, meta)
}

fn read(disk: &SimDisk, meta: &SnapshotMeta) -> Result<Vec<u8>, String> {
    let mut reader = SnapshotReader::open(disk, meta).map_err(|e| e.to_string())?;
    let mut data = Vec::new();
    reader.read_to_end(&mut data).map_err(|e| e.to_string())?;
    assert!(reader.is_verified());
    assert_eq!(reader.size(), data.len() as u64);
    Ok(data)
}

#[test]
fn data_of_any_size_round_trips() {
    for size in [1, 100, 65_535, 65_536, 65_537, 300_000, 3_000_000] {
        for compression in [Compression::Lz4, Compression::Raw] {
            let data = data(size);
            let (disk, meta) = published(&data, compression);
            assert_eq!(read(&disk, &meta), Ok(data), "{size} {compression:?}");
        }
    }
}

#[test]
fn frame_has_content_size_and_checksum() {
    let (disk, meta) = published(&data(1000), Compression::Lz4);
    let file = &disk.files()[&format!("snapshot-1-3-{}", meta.timestamp)];
    assert_eq!(file[..4], [0x04, 0x22, 0x4d, 0x18]);
    assert_eq!(
        file[4], 0x4c,
        "version 1, linked blocks, content size, content checksum"
    );
    assert_eq!(file[5], 0x40, "64 KiB blocks");
    assert_eq!(file[6..14], 1000u64.to_le_bytes());
}

#[test]
fn frame_corruption_is_always_detected() {
    let (disk, meta) = published(&data(300), Compression::Lz4);
    let name = format!("snapshot-1-3-{}", meta.timestamp);
    let file = disk.files()[&name].clone();
    let read_corrupt = |file: Vec<u8>| {
        let disk = SimDisk::with_files([(name.as_str(), file)]);
        read(&disk, &meta)
    };
    for bit in 4 * 8..file.len() * 8 {
        let mut file = file.clone();
        file[bit / 8] ^= 1 << (bit % 8);
        assert!(read_corrupt(file).is_err(), "bit {bit}");
    }
    for size in 4..file.len() {
        assert!(read_corrupt(file[..size].to_vec()).is_err(), "{size} bytes");
    }
    assert!(read_corrupt([&file[..], b"x"].concat()).is_err());
}

#[test]
fn frame_without_size_is_readable() {
    use std::io::Write;

    use lz4_flex::frame::{FrameEncoder, FrameInfo};

    let data = data(200_000);
    let info = FrameInfo::new().content_checksum(true);
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
    encoder.write_all(&data).unwrap();
    let meta = snapshot_meta(3, 1);
    let disk = SimDisk::with_files([("snapshot-1-3-1", encoder.finish().unwrap())]);
    assert_eq!(read(&disk, &meta), Ok(data));
}

#[test]
fn size_mismatch_fails_and_removes_files() {
    let announced = 10;
    let size = |actual| SnapshotError::Size { announced, actual };
    for compression in [Compression::Lz4, Compression::Raw] {
        let disk = SimDisk::new();
        let create =
            || SnapshotWriter::create(disk.clone(), snapshot_meta(3, 1), 10, compression).unwrap();
        let mut writer = create();
        assert_eq!(writer.write(&[0; 11]), Err(size(11)));
        let mut writer = create();
        writer.write(&[0; 9]).unwrap();
        assert_eq!(writer.finish(), Err(size(9)));
        create().abort();
        assert!(disk.files().is_empty());
    }
}

#[test]
fn oversized_member_list_is_rejected() {
    let (disk, mut meta) = (SimDisk::new(), snapshot_meta(3, 1));
    meta.configuration.servers[0].address = "a".repeat(1 << 20);
    let writer = SnapshotWriter::create(disk.clone(), meta, 0, Compression::Raw).unwrap();
    let error = writer.finish().unwrap_err().to_string();
    assert!(error.contains("the list of members exceeds"), "{error}");
    assert!(disk.files().is_empty());
}

#[test]
fn timestamp_breaks_ties() {
    let (disk, first) = published(&data(10), Compression::Lz4);
    let second = write_in_chunks(&disk, &data(10), Compression::Lz4);
    let third = write_in_chunks(&disk, &data(10), Compression::Lz4);
    assert_eq!(
        [first.timestamp, second.timestamp, third.timestamp],
        [1, 2, 3]
    );
}

#[test]
fn failed_write_cleans_up() {
    let (disk, meta) = published(&data(10), Compression::Lz4);
    let before = disk.files();
    let begin = disk.operations();
    write_in_chunks(&disk.fork(), &data(3_000_000), Compression::Lz4);
    for at in 0..6 {
        disk.fail(disk.operations() + at, Fault::Error(28));
        match write_snapshot(&disk, (3, 1), &data(3_000_000)) {
            Err(SnapshotError::Disk(error)) => assert!(error.is_no_space()),
            other => panic!("{other:?}"),
        }
        assert_eq!(disk.files(), before, "operation {at}");
    }
    assert!(disk.operations() > begin);
    assert_eq!(read(&disk, &meta), Ok(data(10)));
    let analysis = analyze(&disk, &options()).unwrap();
    assert_eq!(analysis.recovered.snapshot, Some(meta));
}
