//! Snapshot files, which hold the databases and the configuration as of some log entry.
//!
//! ```text
//! snapshot-<term>-<index>-<timestamp>        the databases, one LZ4 frame (or raw)
//! snapshot-<term>-<index>-<timestamp>.meta   the configuration
//! ```
//!
//! [`SnapshotWriter`] streams both files to temporary names, whether the snapshot is taken locally or received from a
//! leader. They become a snapshot when [`LogWriter::publish_snapshot`](crate::log::writer::LogWriter::publish_snapshot)
//! or [`DiskOp::InstallSnapshot`](crate::DiskOp::InstallSnapshot) renames them, which happens on the disk thread so
//! that it is ordered with log writes. Files that are never renamed are deleted at the next start.
//!
//! The LZ4 frame always includes the content size (C dqlite 1.18.3 and later return garbage without it) and a content
//! checksum, and uses linked 64 KiB blocks. [`SnapshotReader`] accepts any LZ4 frame as well as raw data. It reports
//! end of file only after verifying the size and checksum, and the data must not be used before then.
//!
//! Neither holds more than a few blocks in memory, and neither takes locks: a reader keeps reading from its open file
//! even if that is deleted.

use std::fmt;
use std::io::{self, IoSlice, Write};

use bytes::Bytes;
use dq_wire::disk::names::{self, FileName};
use dq_wire::disk::snapshot_meta;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use crate::disk::{Disk, DiskError, remove_if_present};
use crate::log::execute::write_new;
use crate::log::format;
use crate::types::SnapshotMeta;
pub use reader::SnapshotReader;

mod reader;

/// The storage format of a snapshot's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// An LZ4 frame. All releases of C dqlite can read it, unless configured for raw data.
    #[default]
    Lz4,
    /// Uncompressed.
    Raw,
}

/// Writes a snapshot under temporary names.
#[derive(Debug)]
pub struct SnapshotWriter<D: Disk> {
    disk: D,
    meta: SnapshotMeta,
    size: u64,
    written: u64,
    sink: Sink<D>,
}

#[derive(Debug)]
enum Sink<D: Disk> {
    Lz4(Box<FrameEncoder<FileSink<D>>>),
    Raw(FileSink<D>),
}

impl<D: Disk> SnapshotWriter<D> {
    /// Starts a snapshot with `size` bytes of data. If a snapshot with the same term and index exists, the timestamp in
    /// `meta` is raised above that one's.
    ///
    /// # Errors
    /// Any disk error.
    pub fn create(
        disk: D,
        mut meta: SnapshotMeta,
        size: u64,
        compression: Compression,
    ) -> Result<SnapshotWriter<D>, SnapshotError> {
        for file in disk.list()? {
            let name = file.name.strip_prefix("tmp-").unwrap_or(&file.name);
            if let Some(FileName::Snapshot(other) | FileName::SnapshotMeta(other)) =
                FileName::parse(name)
                && (other.term, other.index) == (meta.term, meta.index)
            {
                meta.timestamp = meta.timestamp.max(other.timestamp.saturating_add(1));
            }
        }
        let name = FileName::Snapshot(format::snapshot_name(&meta));
        let file = disk.create(&names::temporary(&name))?;
        let sink = FileSink {
            disk: disk.clone(),
            file,
            offset: 0,
            buffer: Vec::with_capacity(BUFFER_SIZE),
            unsynced: 0,
            error: None,
        };
        let sink = match compression {
            Compression::Lz4 => {
                let info = FrameInfo::new()
                    .content_size(Some(size))
                    .content_checksum(true)
                    .block_size(BlockSize::Max64KB)
                    .block_mode(BlockMode::Linked);
                Sink::Lz4(Box::new(FrameEncoder::with_frame_info(info, sink)))
            }
            Compression::Raw => Sink::Raw(sink),
        };
        Ok(SnapshotWriter {
            disk,
            meta,
            size,
            written: 0,
            sink,
        })
    }

    /// Appends data. After an error, the files are deleted and the writer is unusable.
    ///
    /// # Errors
    /// A disk error, or [`SnapshotError::Size`] if there is more data than announced.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        self.written += chunk.len() as u64;
        if self.written > self.size {
            self.remove_files();
            return Err(self.wrong_size());
        }
        let written = match &mut self.sink {
            Sink::Lz4(encoder) => encoder.write_all(chunk),
            Sink::Raw(file) => file.write_all(chunk),
        };
        written.map_err(|_| self.fail())
    }

    /// Syncs both files, still under their temporary names, and returns the snapshot's metadata with its final
    /// timestamp. After an error, the files are deleted.
    ///
    /// # Errors
    /// A disk error, [`SnapshotError::Size`] if there is less data than announced, or [`SnapshotError::Corrupt`] if the
    /// member list is too large to be read back.
    pub fn finish(mut self) -> Result<SnapshotMeta, SnapshotError> {
        if self.written != self.size {
            self.remove_files();
            return Err(self.wrong_size());
        }
        let meta_name = FileName::SnapshotMeta(format::snapshot_name(&self.meta));
        // The configuration may come from a leader that runs another release and has no such limit.
        if !snapshot_meta::fits(&self.meta.configuration) {
            self.remove_files();
            let file = meta_name.to_string();
            let detail = format!("{file}: the list of members exceeds 1 MiB; remove some members");
            return Err(SnapshotError::Corrupt { file, detail });
        }
        let finished = match &mut self.sink {
            Sink::Lz4(encoder) => match encoder.try_finish() {
                Ok(()) => encoder.get_mut().sync(),
                Err(_) => return Err(self.fail()),
            },
            Sink::Raw(file) => file.sync(),
        };
        let content = Bytes::from(format::encode_snapshot_meta(&self.meta));
        let finished = finished
            .and_then(|()| write_new(&self.disk, &names::temporary(&meta_name), &[content]));
        match finished {
            Ok(()) => Ok(self.meta),
            Err(error) => {
                self.remove_files();
                Err(SnapshotError::Disk(error))
            }
        }
    }

    /// Abandons the snapshot and deletes its files.
    pub fn abort(self) {
        self.remove_files();
    }

    fn wrong_size(&self) -> SnapshotError {
        SnapshotError::Size {
            announced: self.size,
            actual: self.written,
        }
    }

    fn fail(&mut self) -> SnapshotError {
        self.remove_files();
        let file = match &mut self.sink {
            Sink::Lz4(encoder) => encoder.get_mut(),
            Sink::Raw(file) => file,
        };
        match file.error.take() {
            Some(error) => SnapshotError::Disk(error),
            // The encoder itself only fails if the size differs from the announced one.
            None => self.wrong_size(),
        }
    }

    fn remove_files(&self) {
        discard_snapshot(&self.disk, &self.meta);
    }
}

/// Deletes the temporary files of an unwanted snapshot. Any that cannot be deleted now are deleted at the next start.
pub fn discard_snapshot<D: Disk>(disk: &D, meta: &SnapshotMeta) {
    let files = format::snapshot_files(format::snapshot_name(meta));
    for file in [files.data, files.meta] {
        if let Err(error) = remove_if_present(disk, &names::temporary(&file)) {
            ::log::warn!("{error}");
        }
    }
}

const BUFFER_SIZE: usize = 1 << 20;
/// Sync after this many bytes, so that the log's small syncs never have to wait for a whole snapshot to be flushed.
const SYNC_INTERVAL: u64 = 16 << 20;

/// A buffered sequential file writer.
#[derive(Debug)]
struct FileSink<D: Disk> {
    disk: D,
    file: D::File,
    offset: u64,
    buffer: Vec<u8>,
    unsynced: u64,
    /// The disk's error, which an `io::Error` cannot carry.
    error: Option<DiskError>,
}

impl<D: Disk> FileSink<D> {
    fn write_buffer(&mut self) -> Result<(), DiskError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunks = [IoSlice::new(&self.buffer)];
        self.disk.write_at(&self.file, self.offset, &chunks)?;
        let size = self.buffer.len() as u64;
        self.buffer.clear();
        self.offset += size;
        self.unsynced += size;
        if self.unsynced >= SYNC_INTERVAL {
            self.disk.sync_data(&self.file)?;
            self.unsynced = 0;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.write_buffer()?;
        self.disk.sync_data(&self.file)
    }
}

impl<D: Disk> Write for FileSink<D> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_SIZE {
            self.write_buffer().map_err(|error| {
                let text = error.to_string();
                self.error = Some(error);
                io::Error::other(text)
            })?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        // A no-op, so that only full buffers are written. The encoder would otherwise force a write on each of its own
        // flushes.
        Ok(())
    }
}

/// Why a snapshot cannot be written or read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotError {
    /// The data is longer or shorter than announced.
    Size {
        /// Bytes announced.
        announced: u64,
        /// Bytes given.
        actual: u64,
    },
    /// The file is corrupt.
    Corrupt {
        /// The file name.
        file: String,
        /// A description of the corruption that includes the file name.
        detail: String,
    },
    /// The disk failed.
    Disk(DiskError),
}

impl SnapshotError {
    /// Returns whether the snapshot's own file is corrupt, so that a start may set it aside if the log can replace it. A
    /// page file that does not fit shows that the directory was copied wrongly, which is for the operator to put right.
    pub fn may_be_set_aside(&self) -> bool {
        match self {
            SnapshotError::Corrupt { file, .. } => file != names::PAGE_FILE,
            SnapshotError::Disk(error) => error.is_unreadable() && error.file != names::PAGE_FILE,
            SnapshotError::Size { .. } => false,
        }
    }
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotError::Size { announced, actual } => {
                write!(
                    f,
                    "the snapshot has {actual} bytes instead of the announced {announced}"
                )
            }
            SnapshotError::Corrupt { detail, .. } => f.write_str(detail),
            SnapshotError::Disk(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SnapshotError {}

impl From<DiskError> for SnapshotError {
    fn from(error: DiskError) -> SnapshotError {
        SnapshotError::Disk(error)
    }
}
