//! Executes the file operations produced by [`plan`](crate::log::plan).

use std::io::IoSlice;

use bytes::Bytes;
use dq_wire::disk::names::{self, FileName};
use dq_wire::disk::segment::{BATCH_ENTRIES_MAX, SEGMENT_HEAD};

use crate::disk::{Cause, Disk, DiskError, Operation};
use crate::log::format;
use crate::log::plan::FileOp;
use crate::types::LogEntry;

/// Executes the operations in order, stopping at the first failure.
pub(crate) fn execute<D: Disk>(disk: &D, ops: &[FileOp]) -> Result<(), DiskError> {
    for op in ops {
        match op {
            FileOp::Remove { file } => disk.remove(file)?,
            FileOp::Rename { from, to } => disk.rename(from, to)?,
            FileOp::Cut { file, size } => {
                let open = disk.open(file)?;
                disk.truncate(&open, *size)?;
                disk.sync_data(&open)?;
            }
            FileOp::CopyPrefix { segment, last, to } => {
                let name = segment.file_name();
                let content = Bytes::from(disk.read(&name, format::SEGMENT_SIZE_MAX)?);
                // The segment was valid when it was written or loaded, so this is a disk failure.
                let mut entries = format::decode_closed_segment(&content, *segment)
                    .map_err(|_| DiskError::new(Operation::Read, &name, Cause::Incomplete))?;
                entries.truncate(usize::try_from(last + 1 - segment.first).unwrap_or(usize::MAX));
                write_new(disk, to, &encode_segment(&entries))?;
            }
            FileOp::SyncDirectory => disk.sync_directory()?,
        }
    }
    Ok(())
}

/// Creates a file and syncs its content. The directory entry is not yet durable.
pub(crate) fn write_new<D: Disk>(disk: &D, name: &str, chunks: &[Bytes]) -> Result<(), DiskError> {
    let file = disk.create(name)?;
    let slices: Vec<IoSlice<'_>> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
    disk.write_at(&file, 0, &slices)?;
    disk.sync_data(&file)
}

/// Creates or replaces a small file atomically and durably.
pub(crate) fn put_file<D: Disk>(
    disk: &D,
    name: FileName,
    chunks: &[Bytes],
) -> Result<(), DiskError> {
    let temporary = names::temporary(&name);
    write_new(disk, &temporary, chunks)?;
    disk.rename(&temporary, &name.to_string())?;
    disk.sync_directory()
}

/// Encodes the entries as a closed segment, in as few batches as readers allow.
pub(crate) fn encode_segment(entries: &[LogEntry]) -> Vec<Bytes> {
    let mut chunks = vec![Bytes::from_static(&SEGMENT_HEAD)];
    for batch in entries.chunks(BATCH_ENTRIES_MAX) {
        let batch: Vec<&LogEntry> = batch.iter().collect();
        chunks.push(format::encode_batch_head(&batch).into());
        for entry in batch {
            chunks.extend_from_slice(entry.payload.chunks());
        }
    }
    chunks
}
