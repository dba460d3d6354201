//! Reads the data of a snapshot, in any format that C dqlite or dq writes.

use std::fmt;
use std::io::{self, BufReader, Read};

use dq_wire::disk::names::{FileName, SnapshotName};
use lz4_flex::frame::FrameDecoder;

use super::SnapshotError;
use crate::disk::Disk;
use crate::log::format;
use crate::types::SnapshotMeta;

/// Reads a snapshot's data, decompressed.
pub struct SnapshotReader<D: Disk> {
    name: String,
    source: Source<D>,
    size: u64,
    read: u64,
    is_verified: bool,
}

enum Source<D: Disk> {
    Lz4(Box<FrameDecoder<BufReader<FileSource<D>>>>),
    Raw(BufReader<FileSource<D>>),
}

impl<D: Disk> SnapshotReader<D> {
    /// Opens the data of a published snapshot.
    ///
    /// # Errors
    /// A disk error, or [`SnapshotError::Corrupt`].
    pub fn open(disk: &D, meta: &SnapshotMeta) -> Result<SnapshotReader<D>, SnapshotError> {
        SnapshotReader::open_named(disk, format::snapshot_name(meta))
    }

    /// Opens the data of the snapshot with this name.
    ///
    /// # Errors
    /// A disk error, or [`SnapshotError::Corrupt`].
    pub fn open_named(disk: &D, name: SnapshotName) -> Result<SnapshotReader<D>, SnapshotError> {
        let name = FileName::Snapshot(name).to_string();
        let reader = |source, size| SnapshotReader {
            name: name.clone(),
            source,
            size,
            read: 0,
            is_verified: false,
        };
        let (source, size) = Source::open(disk, &name)?;
        let size = match size {
            Some(size) => size,
            None => {
                // A frame without a content size is legal, although no release writes one by default. Count the bytes.
                let (source, _) = Source::open(disk, &name)?;
                let mut reader = reader(source, u64::MAX);
                io::copy(&mut reader, &mut io::sink()).map_err(|e| SnapshotError::Corrupt {
                    file: name.clone(),
                    detail: e.to_string(),
                })?
            }
        };
        Ok(reader(source, size))
    }

    /// Returns the decompressed size in bytes, as declared by the file.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the file is a checksummed LZ4 frame, as opposed to the raw data that C dqlite writes when
    /// compression is disabled.
    pub fn is_compressed(&self) -> bool {
        matches!(self.source, Source::Lz4(_))
    }

    /// Returns true once all data has been read and its checksum verified.
    pub fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Converts a read error into a corruption error that names the file.
    pub fn damage(&self, why: &io::Error) -> SnapshotError {
        let text = why.to_string();
        let detail = match text.contains(&self.name) {
            true => text,
            false if why.kind() == io::ErrorKind::UnexpectedEof => {
                format!("snapshot {}: cut short", self.name)
            }
            false => format!("snapshot {}: {text}", self.name),
        };
        SnapshotError::Corrupt {
            file: self.name.clone(),
            detail,
        }
    }

    fn corrupt(&self, why: impl fmt::Display) -> io::Error {
        let text = format!("snapshot {}: {why}", self.name);
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

impl<D: Disk> Read for SnapshotReader<D> {
    /// Returns 0 only once the data is complete and its checksum verified.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_verified || buffer.is_empty() {
            return Ok(0);
        }
        let got = match &mut self.source {
            Source::Lz4(decoder) => decoder.read(buffer),
            Source::Raw(file) => file.read(buffer),
        };
        let got = got.map_err(|e| self.corrupt(e))?;
        self.read += got as u64;
        if got > 0 {
            if self.read > self.size {
                return Err(self.corrupt("more data than announced"));
            }
            return Ok(got);
        }
        let file = match &self.source {
            Source::Lz4(decoder) => decoder.get_ref(),
            Source::Raw(file) => file,
        };
        let left = file.buffer().len() as u64 + file.get_ref().rest();
        let counts_only = self.size == u64::MAX;
        if self.source.is_truncated() || (self.read != self.size && !counts_only) {
            return Err(self.corrupt("cut short"));
        }
        if left > 0 {
            return Err(self.corrupt(format!("{left} trailing bytes after the end of the data")));
        }
        self.is_verified = true;
        Ok(0)
    }
}

impl<D: Disk> fmt::Debug for SnapshotReader<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader")
            .field("name", &self.name)
            .field("size", &self.size)
            .field("read", &self.read)
            .finish_non_exhaustive()
    }
}

impl<D: Disk> Source<D> {
    /// Returns the source and its declared size.
    fn open(disk: &D, name: &str) -> Result<(Source<D>, Option<u64>), SnapshotError> {
        const MAGIC: [u8; 4] = 0x184D_2204u32.to_le_bytes();
        const FLAG_CONTENT_SIZE: u8 = 0x08;

        let file = disk.open(name)?;
        let size = disk.size(&file)?;
        let mut head = [0; 14];
        let got = disk.read_at(&file, 0, &mut head)?;
        let file = BufReader::with_capacity(
            256 << 10,
            FileSource {
                disk: disk.clone(),
                file,
                offset: 0,
                size,
                is_truncated: false,
            },
        );
        if !head[..got].starts_with(&MAGIC) {
            return Ok((Source::Raw(file), Some(size)));
        }
        let announced = match head {
            [_, _, _, _, flags, _, size @ ..] if flags & FLAG_CONTENT_SIZE != 0 => {
                Some(u64::from_le_bytes(size))
            }
            _ => None,
        };
        let decoder = Source::Lz4(Box::new(FrameDecoder::new(file)));
        Ok((decoder, announced))
    }

    /// Returns whether the frame's end mark is missing. The decoder silently accepts end of file in its place.
    fn is_truncated(&self) -> bool {
        match self {
            Source::Lz4(decoder) => decoder.get_ref().get_ref().is_truncated,
            Source::Raw(_) => false,
        }
    }
}

/// A sequential file reader.
struct FileSource<D: Disk> {
    disk: D,
    file: D::File,
    offset: u64,
    size: u64,
    /// Set when the decoder wanted more bytes than there are.
    is_truncated: bool,
}

impl<D: Disk> FileSource<D> {
    fn rest(&self) -> u64 {
        self.size.saturating_sub(self.offset)
    }
}

impl<D: Disk> Read for FileSource<D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let got = self
            .disk
            .read_at(&self.file, self.offset, buffer)
            .map_err(|e| io::Error::other(e.to_string()))?;
        self.offset += got as u64;
        self.is_truncated |= got == 0 && !buffer.is_empty();
        Ok(got)
    }
}
