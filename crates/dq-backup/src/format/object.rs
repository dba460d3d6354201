//! The bytes of a tick or a hash list while they wait for the store: in memory, or in a spill file.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::Mutex;

use bytes::Bytes;
use dq_os::lock;
use dq_os::spill::{Block, Spill};
use ring::digest::{Context, SHA256};

/// The size of the pieces in which a tick is built, spilled and verified.
const CHUNK: usize = 256 << 10;

/// Ticks share a file up to this size. That bounds the open files, and also the space that stored ticks still take.
const FILE_MAX: u64 = 16 << 20;

enum Chunk {
    Memory(Bytes),
    Spilled(Block),
}

/// A finished object.
#[derive(Default)]
pub(crate) struct Object {
    chunks: Vec<Chunk>,
    pub(crate) size: usize,
    /// How many of its bytes are in memory.
    pub(crate) memory: usize,
}

impl From<Bytes> for Object {
    fn from(bytes: Bytes) -> Object {
        Object {
            size: bytes.len(),
            memory: bytes.len(),
            chunks: vec![Chunk::Memory(bytes)],
        }
    }
}

impl Object {
    /// Returns a part of the object.
    ///
    /// # Errors
    /// The spill file does not return what was written to it.
    pub(crate) fn read(&self, range: Range<usize>) -> io::Result<Bytes> {
        if let [Chunk::Memory(whole)] = &self.chunks[..] {
            return Ok(whole.slice(range));
        }
        let (mut part, mut buffer) = (Vec::with_capacity(range.len()), Vec::new());
        let indexes = range.start / CHUNK..range.end.div_ceil(CHUNK);
        for (index, chunk) in indexes.clone().zip(&self.chunks[indexes]) {
            let content = match chunk {
                Chunk::Memory(content) => &content[..],
                Chunk::Spilled(block) => {
                    buffer.resize(block.size(), 0);
                    block.read(&mut buffer)?;
                    &buffer[..]
                }
            };
            let start = index * CHUNK;
            let end = content.len().min(range.end - start);
            part.extend_from_slice(&content[range.start.saturating_sub(start)..end]);
        }
        Ok(part.into())
    }
}

/// How many bytes an object, or all objects that wait, may take.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) total: usize,
    /// Beyond this, they spill.
    pub(crate) memory: usize,
    /// The memory that they may take if no file does.
    pub(crate) memory_max: usize,
}

/// Builds an object, and ends it with its checksum.
pub(crate) struct Builder<'a> {
    room: Room,
    spill: Option<&'a Mutex<Spill>>,
    object: Object,
    /// The beginning of the next chunk.
    pending: Vec<u8>,
    digest: Context,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(room: Room, spill: Option<&'a Mutex<Spill>>) -> Builder<'a> {
        Builder {
            room,
            spill,
            object: Object::default(),
            pending: Vec::new(),
            digest: Context::new(&SHA256),
        }
    }

    /// Fails unless this many more bytes are within the total.
    pub(crate) fn check_size(&self, more: usize) -> io::Result<()> {
        if self.object.size + self.pending.len() + more > self.room.total {
            let why = "too many changes would have to wait for the store";
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Object> {
        let checksum = self.digest.clone().finish();
        self.write_all(checksum.as_ref())?;
        if !self.pending.is_empty() {
            self.end_chunk()?;
        }
        Ok(self.object)
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        let content = std::mem::take(&mut self.pending);
        let memory = self.object.memory + content.len();
        self.object.size += content.len();
        if memory > self.room.memory {
            match self.spill(&content) {
                Ok(block) => {
                    self.object.chunks.push(Chunk::Spilled(block));
                    return Ok(());
                }
                Err(error) if memory > self.room.memory_max => {
                    let why =
                        format!("the changes fit neither into memory nor into a file ({error})");
                    return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
                }
                // A full disk must not leave a gap in the backup while the chunk still fits into memory.
                Err(_) => {}
            }
        }
        self.object.memory = memory;
        // The queue does not count spare capacity.
        let content = content.into_boxed_slice().into();
        self.object.chunks.push(Chunk::Memory(content));
        Ok(())
    }

    fn spill(&self, content: &[u8]) -> io::Result<Block> {
        let unusable = || io::Error::other("the last one has lost data");
        let mut spill = lock(self.spill.ok_or_else(unusable)?);
        if spill.file_size() >= Some(FILE_MAX) {
            spill.release();
        }
        spill.append(content)
    }
}

impl Write for Builder<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.check_size(data.len())?;
        self.digest.update(data);
        // The writer of an encryption header takes a short write for an error.
        let mut rest = data;
        while let Some(filling) = rest.split_off(..CHUNK - self.pending.len()) {
            self.pending.extend_from_slice(filling);
            self.end_chunk()?;
        }
        self.pending.extend_from_slice(rest);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_reads_the_same_wherever_it_waits() {
        let content = Vec::from_iter((0..3 * CHUNK + 5).map(|at| (at % 251) as u8));
        let file = Mutex::new(Spill::new("dq-test", None));
        let build = |spill, memory_max| {
            let (total, memory) = (usize::MAX, CHUNK);
            let mut builder = Builder::new(
                Room {
                    total,
                    memory,
                    memory_max,
                },
                spill,
            );
            builder.write_all(&content).and_then(|()| builder.finish())
        };
        assert!(build(None, 2 * CHUNK).is_err());
        for (object, memory) in [
            (build(Some(&file), CHUNK), CHUNK),
            (build(None, 4 * CHUNK), content.len() + 32),
        ] {
            let object = object.expect("it fits");
            assert_eq!(object.memory, memory);
            for range in [
                0..content.len(),
                7..9,
                CHUNK - 1..2 * CHUNK,
                2 * CHUNK + 1..3 * CHUNK + 1,
            ] {
                assert!(object.read(range.clone()).expect("read") == content[range]);
            }
        }
    }
}
