//! Changes and blocks, and their encoding in the database.

use dq_wire::Reader;
use dq_wire::codec::{put_i64, put_u32, put_u64};
use libc::{S_IFDIR, S_IFIFO, S_IFLNK, S_IFREG, S_IFSOCK};
use lz4_flex::block as lz4;

use crate::tree::{Attributes, Name};
use crate::{BLOCK, Error, Result};

/// The limits keep arithmetic on stored numbers from overflowing.
pub(crate) const SIZE_MAX: u64 = 1 << 40;
const INODE_MAX: u64 = 1 << 51;

/// How much of the earlier rows a row of the log may refer to.
const WINDOW: usize = 32 << 10;
/// LZ4 cannot compress any better.
const RATIO_MAX: usize = 255;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Inode {
        ino: u64,
        attributes: Attributes,
    },
    Remove {
        ino: u64,
    },
    Entry {
        parent: u64,
        name: Name,
        ino: Option<u64>,
    },
    /// The content from `size` on is zeros.
    Truncate {
        ino: u64,
        size: u64,
    },
    Write {
        ino: u64,
        offset: u64,
        data: Vec<u8>,
    },
    /// A row of `block` has changed.
    Block {
        ino: u64,
        n: u64,
    },
}

impl Change {
    /// Checks a change that comes from the database.
    pub(crate) fn checked(self) -> Result<Change> {
        let is_valid = match &self {
            Change::Inode { ino, attributes } => {
                (1..INODE_MAX).contains(ino)
                    && match attributes.kind() {
                        S_IFREG => attributes.size <= SIZE_MAX,
                        S_IFLNK => attributes.size < libc::PATH_MAX as u64,
                        S_IFDIR | S_IFIFO | S_IFSOCK => attributes.size == 0,
                        _ => false,
                    }
            }
            Change::Truncate { size: offset, .. } | Change::Write { offset, .. } => {
                *offset <= SIZE_MAX
            }
            Change::Block { n, .. } => *n <= SIZE_MAX / BLOCK,
            Change::Remove { .. } | Change::Entry { .. } => true,
        };
        is_valid
            .then_some(self)
            .ok_or_else(|| Error::corrupt("an inode has an invalid number, type or size"))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let mut begin = |tag: u8, numbers: &[u64]| {
            out.push(tag);
            numbers.iter().for_each(|number| put_u64(out, *number));
        };
        match self {
            Change::Inode { ino, attributes } => {
                begin(1, &[*ino, attributes.size]);
                put_u32(out, attributes.mode);
                put_u32(out, attributes.uid);
                put_u32(out, attributes.gid);
                put_i64(out, attributes.mtime);
                put_i64(out, attributes.ctime);
            }
            Change::Remove { ino } => begin(2, &[*ino]),
            Change::Entry { parent, name, ino } => {
                begin(3, &[*parent, ino.unwrap_or(0)]);
                put_bytes(out, name);
            }
            Change::Truncate { ino, size } => begin(4, &[*ino, *size]),
            Change::Write { ino, offset, data } => {
                begin(5, &[*ino, *offset]);
                put_bytes(out, data);
            }
            Change::Block { ino, n } => begin(6, &[*ino, *n]),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Change> {
        let (tag, ino) = (reader.u8()?, reader.u64()?);
        let change = match tag {
            1 => {
                let attributes = Attributes {
                    size: reader.u64()?,
                    mode: reader.u32()?,
                    uid: reader.u32()?,
                    gid: reader.u32()?,
                    mtime: reader.i64()?,
                    ctime: reader.i64()?,
                };
                Change::Inode { ino, attributes }
            }
            2 => Change::Remove { ino },
            3 => Change::Entry {
                parent: ino,
                ino: Some(reader.u64()?).filter(|ino| *ino != 0),
                name: bytes(reader)?.into(),
            },
            4 => Change::Truncate {
                ino,
                size: reader.u64()?,
            },
            5 => Change::Write {
                ino,
                offset: reader.u64()?,
                data: bytes(reader)?.into(),
            },
            6 => Change::Block {
                ino,
                n: reader.u64()?,
            },
            _ => return Err(Error::corrupt("a change has an unknown type")),
        };
        change.checked()
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u32(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}

fn bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8]> {
    let length = reader.u32()?;
    Ok(reader.bytes(length as usize)?)
}

/// Compresses each list of changes against the ones before it. Successive commits of SQLite write nearly the same
/// pages, so a commit's row shrinks to a fraction of a page.
#[derive(Default)]
pub(crate) struct Codec {
    window: Vec<u8>,
}

impl Codec {
    pub(crate) fn encode(&mut self, changes: &[Change]) -> Vec<u8> {
        let mut plain = Vec::new();
        changes.iter().for_each(|change| change.encode(&mut plain));
        let packed = lz4::compress_prepend_size_with_dict(&plain, &self.window);
        self.slide(&plain);
        packed
    }

    pub(crate) fn decode(&mut self, packed: &[u8]) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        if packed.is_empty() {
            return Ok(changes);
        }
        if Reader::new(packed).u32()? as usize / RATIO_MAX > packed.len() {
            return Err(Error::corrupt("a list of changes has an impossible size"));
        }
        let plain = lz4::decompress_size_prepended_with_dict(packed, &self.window)
            .map_err(Error::corrupt)?;
        let mut reader = Reader::new(&plain);
        while !reader.is_empty() {
            changes.push(Change::decode(&mut reader)?);
        }
        self.slide(&plain);
        Ok(changes)
    }

    fn slide(&mut self, plain: &[u8]) {
        self.window.extend_from_slice(plain);
        self.window
            .drain(..self.window.len().saturating_sub(WINDOW));
    }
}

/// Returns a block's hash, or `None` for a hole. It ignores trailing zeros, so it stays valid if the file is extended.
pub(crate) fn hash(mut block: &[u8]) -> Option<i64> {
    while let Some(rest) = block.strip_suffix(&[0; 128]) {
        block = rest;
    }
    let last = block.iter().rposition(|byte| *byte != 0)?;
    Some(dq_os::hash::xxh3(0, &block[..=last]) as i64)
}

pub(crate) fn pack_block(block: &[u8]) -> Vec<u8> {
    lz4::compress(block)
}

/// Returns a whole block, given its row's values.
pub(crate) fn unpack_block(expected: Option<i64>, packed: &[u8]) -> Result<Vec<u8>> {
    let mut block = vec![0; BLOCK as usize];
    if expected.is_some() {
        let length = lz4::decompress_into(packed, &mut block).map_err(Error::corrupt)?;
        // The decoder uses the rest as scratch space.
        block[length..].fill(0);
        if hash(&block[..length]) != expected {
            return Err(Error::corrupt("a block does not match its hash"));
        }
    }
    Ok(block)
}
