//! Fixtures: data directories, entries and disk operations.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use dq_raft::disk::Disk;
use dq_raft::log::recover::{RecoverError, RecoverOptions, recover};
use dq_raft::log::snapshot::{Compression, SnapshotError, SnapshotWriter};
use dq_raft::log::writer::{LogWriter, WriterOptions};
use dq_raft::testing::sim_disk::SimDisk;
use dq_raft::testing::testutil;
use dq_raft::{DiskOp, EntryKind, LogEntry, Persist, Recovered, SnapshotMeta};

pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// Returns the files of a directory under `tests/golden`. Open segments are checked in without their trailing zeros.
pub(crate) fn golden(name: &str) -> Files {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(path).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let mut content = std::fs::read(entry.path()).unwrap();
        if name.starts_with("open-") {
            content.resize(8 << 20, 0);
        }
        files.insert(name, content);
    }
    files
}

pub(crate) fn disk_with(files: &Files) -> SimDisk {
    SimDisk::with_files(files.iter().map(|(name, bytes)| (&**name, bytes.clone())))
}

/// Returns options with small segments, so that a test sees many of them.
pub(crate) fn options() -> RecoverOptions {
    RecoverOptions {
        now_nanos: 77,
        writer: WriterOptions {
            segment_size: 4096,
            prepared_count: 2,
        },
        ..RecoverOptions::default()
    }
}

/// Like [`options`], with automatic recovery.
pub(crate) fn automatic() -> RecoverOptions {
    RecoverOptions {
        auto_recovery: true,
        ..options()
    }
}

pub(crate) fn open<D: Disk>(disk: &D) -> Result<(Recovered, LogWriter<D>), RecoverError> {
    recover(disk.clone(), &options())
}

/// Opens a directory, which must succeed, and returns its content.
#[track_caller]
pub(crate) fn content<D: Disk>(disk: &D) -> Recovered {
    open(disk).unwrap().0
}

/// Returns a directory with `count` entries of term 1, written in one call, and its writer.
pub(crate) fn with_entries(count: u64, words: usize) -> (SimDisk, LogWriter<SimDisk>) {
    let (disk, mut writer) = empty();
    let log = append(entries(1..=count, 1, words));
    write(&mut writer, 1, [hard_state(1, 0), log]);
    (disk, writer)
}

/// Returns an empty directory and its writer.
pub(crate) fn empty() -> (SimDisk, LogWriter<SimDisk>) {
    let disk = SimDisk::new();
    let (_, writer) = open(&disk).unwrap();
    (disk, writer)
}

/// Returns an entry with a payload of `words` words derived from its index and term. Entry 1 is a configuration.
pub(crate) fn entry(index: u64, term: u64, words: usize) -> LogEntry {
    if index == 1 {
        return testutil::change(index, term, &testutil::voters(3));
    }
    let mut payload = Vec::with_capacity(8 * words);
    for word in 0..words as u64 {
        let word = index.wrapping_mul(0x1_0000_0001) ^ term << 48 ^ word << 20 ^ 0x5555;
        payload.extend_from_slice(&word.to_le_bytes());
    }
    testutil::entry(index, term, EntryKind::Command, Bytes::from(payload).into())
}

pub(crate) fn snapshot_meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        timestamp: 1,
        ..testutil::snapshot(index, term, &testutil::voters(3))
    }
}

/// Returns entries of one term and size.
pub(crate) fn entries(indexes: RangeInclusive<u64>, term: u64, words: usize) -> Vec<LogEntry> {
    indexes.map(|index| entry(index, term, words)).collect()
}

/// Writes a snapshot under its temporary names.
pub(crate) fn write_snapshot<D: Disk>(
    disk: &D,
    (index, term): (u64, u64),
    data: &[u8],
) -> Result<SnapshotMeta, SnapshotError> {
    let (meta, size) = (snapshot_meta(index, term), data.len() as u64);
    let mut writer = SnapshotWriter::create(disk.clone(), meta, size, Compression::Lz4)?;
    writer.write(data)?;
    writer.finish()
}

/// Writes one `Persist`, which must succeed.
pub(crate) fn write<D: Disk>(writer: &mut LogWriter<D>, id: u64, ops: impl Into<Vec<DiskOp>>) {
    assert_eq!(writer.write(&[persist(id, ops)]), Ok(id));
}

pub(crate) fn persist(id: u64, ops: impl Into<Vec<DiskOp>>) -> Persist {
    Persist {
        id,
        ops: ops.into(),
    }
}

pub(crate) fn append(entries: impl Into<Vec<LogEntry>>) -> DiskOp {
    DiskOp::Append {
        entries: entries.into(),
    }
}

pub(crate) fn hard_state(term: u64, vote: u64) -> DiskOp {
    DiskOp::HardState { term, vote }
}

pub(crate) fn prune(snapshot_index: u64, trailing: u64) -> DiskOp {
    DiskOp::Prune {
        snapshot_index,
        trailing,
    }
}

pub(crate) fn indexes(recovered: &Recovered) -> Vec<u64> {
    recovered.entries.iter().map(|entry| entry.index).collect()
}
