//! A tick of a continuous backup: what has changed in all databases since the tick before it. See
//! `proto-spec/backup.md`.
//!
//! This is only the framing. The caller compresses the pages, encrypts the parts, and adds and verifies the
//! checksum that follows.

use crate::codec::{DecodeError, Reader, put_u16, put_u32, put_u64};
use crate::pages::VersionId;

const MAGIC: &[u8; 4] = b"dqtk";
const FORMAT: u32 = 1;

/// The magic number and format of a tick with two parts.
const TWO_PARTS: &[u8; 8] = b"dqtk\x02\0\0\0";

/// Stands for a database that does not exist.
pub const ABSENT: VersionId = VersionId {
    fingerprint: 0,
    page_count: 0,
};

/// Identifies a tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TickHead {
    /// Identifies its stream and run.
    pub stream: u64,
    /// Its number in the stream.
    pub number: u64,
    /// Milliseconds since 1970.
    pub time: i64,
}

/// Says which database has changed, and between which versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeHead<'a> {
    /// The database's name.
    pub database: &'a [u8],
    /// [`ABSENT`] if the database was created.
    pub before: VersionId,
    /// [`ABSENT`] if the database was deleted.
    pub after: VersionId,
}

/// The change of one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change<'a> {
    /// The database and its versions.
    pub head: ChangeHead<'a>,
    /// The number and compressed content of each page that differs, in ascending order and within the new size.
    pub pages: Vec<(u32, &'a [u8])>,
}

/// A decoded tick.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tick<'a> {
    /// Which tick it is.
    pub head: TickHead,
    /// Empty if nothing has changed.
    pub changes: Vec<Change<'a>>,
}

/// The parts of a stored tick. Once decrypted, each is a [`Tick`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parts<'a> {
    /// Has the hash of each page in place of its content. Empty in format 1.
    pub hashes: &'a [u8],
    /// Has the compressed pages.
    pub pages: &'a [u8],
}

impl<'a> Parts<'a> {
    /// Splits a tick of either format, without its checksum.
    ///
    /// # Errors
    /// The input is truncated, or has another format.
    pub fn decode(bytes: &'a [u8]) -> Result<Parts<'a>, DecodeError> {
        let mut reader = Reader::new(bytes);
        if reader.bytes(TWO_PARTS.len())? != TWO_PARTS {
            return Tick::decode(bytes).map(|_| Parts {
                hashes: &[],
                pages: bytes,
            });
        }
        let length = reader.u32()?;
        Ok(Parts {
            hashes: reader.bytes(length as usize)?,
            pages: reader.rest(),
        })
    }
}

/// Returns the offset of the part with the pages, or `None` if these are not enough of the first bytes of a tick of format 2.
pub fn start_of_pages(beginning: &[u8]) -> Option<usize> {
    let length = beginning.strip_prefix(TWO_PARTS)?.first_chunk::<4>()?;
    (TWO_PARTS.len() + 4).checked_add(u32::from_le_bytes(*length) as usize)
}

/// Appends the start of a tick of format 2, up to the part with the pages.
pub fn encode_hashes(out: &mut Vec<u8>, hashes: &[u8]) {
    out.extend_from_slice(TWO_PARTS);
    put_u32(out, hashes.len() as u32);
    out.extend_from_slice(hashes);
}

/// Makes all that has been appended to a tick since [`encode_hashes`] count as its hashes.
///
/// # Panics
/// `tick` does not begin with what that function appends.
pub fn end_hashes(tick: &mut [u8]) {
    let (length, hashes) = tick[TWO_PARTS.len()..].split_at_mut(4);
    length.copy_from_slice(&(hashes.len() as u32).to_le_bytes());
}

impl TickHead {
    /// Appends the start of a tick. Any number of changes may follow.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        put_u32(out, FORMAT);
        put_u64(out, self.stream);
        put_u64(out, self.number);
        put_u64(out, self.time as u64);
    }
}

impl ChangeHead<'_> {
    /// Appends the start of a change. [`encode_page`] adds its pages, and [`encode_end_of_change`] ends it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_u32(out, self.database.len() as u32);
        out.extend_from_slice(self.database);
        for id in [self.before, self.after] {
            put_u64(out, id.fingerprint);
            put_u32(out, id.page_count);
        }
    }
}

/// Appends a compressed page.
///
/// # Panics
/// The block has 64 KiB or more, which no page compresses to.
pub fn encode_page(out: &mut Vec<u8>, number: u32, block: &[u8]) {
    put_u32(out, number);
    put_u16(out, block.len().try_into().expect("a compressed page"));
    out.extend_from_slice(block);
}

/// Appends the end of a change.
pub fn encode_end_of_change(out: &mut Vec<u8>) {
    put_u32(out, 0);
}

impl<'a> Tick<'a> {
    /// Decodes a tick without its checksum.
    ///
    /// # Errors
    /// The input is truncated, has another format, or has a page that is out of order or beyond its database's end.
    pub fn decode(bytes: &'a [u8]) -> Result<Tick<'a>, DecodeError> {
        let (head, mut rest) = Changes::decode(bytes)?;
        let mut changes = Vec::new();
        while let Some(head) = rest.next_change()? {
            let pages = std::iter::from_fn(|| rest.next_page().transpose());
            let pages = pages.collect::<Result<_, _>>()?;
            changes.push(Change { head, pages });
        }
        Ok(Tick { head, changes })
    }
}

/// Decodes a tick piece by piece. A [`Tick`] would take twice the memory of a hash list.
#[derive(Debug)]
pub struct Changes<'a> {
    reader: Reader<'a>,
    /// Within a change, the number of the last page and the size of the database.
    within: Option<(u32, u32)>,
}

impl<'a> Changes<'a> {
    /// Decodes the head of a tick without its checksum.
    ///
    /// # Errors
    /// As for [`Tick::decode`].
    pub fn decode(bytes: &'a [u8]) -> Result<(TickHead, Changes<'a>), DecodeError> {
        let mut reader = Reader::new(bytes);
        if reader.bytes(MAGIC.len())? != MAGIC {
            return Err(reader.malformed("magic number", 4));
        }
        if reader.u32()? != FORMAT {
            return Err(reader.malformed("format number", 4));
        }
        let head = TickHead {
            stream: reader.u64()?,
            number: reader.u64()?,
            time: reader.i64()?,
        };
        let within = None;
        Ok((head, Changes { reader, within }))
    }

    /// Moves on to the next change, if there is one.
    ///
    /// # Errors
    /// As for [`Tick::decode`].
    pub fn next_change(&mut self) -> Result<Option<ChangeHead<'a>>, DecodeError> {
        while self.next_page()?.is_some() {}
        let reader = &mut self.reader;
        if reader.is_empty() {
            return Ok(None);
        }
        let length = reader.u32()?;
        let head = ChangeHead {
            database: reader.bytes(length as usize)?,
            before: decode_version(reader)?,
            after: decode_version(reader)?,
        };
        self.within = Some((0, head.after.page_count));
        Ok(Some(head))
    }

    /// Returns the next page of the current change, as in [`Change::pages`].
    ///
    /// # Errors
    /// As for [`Tick::decode`].
    pub fn next_page(&mut self) -> Result<Option<(u32, &'a [u8])>, DecodeError> {
        let Some((previous, page_count)) = self.within.take() else {
            return Ok(None);
        };
        let number = self.reader.u32()?;
        if number == 0 {
            return Ok(None);
        }
        if number <= previous || number > page_count {
            return Err(self.reader.malformed("page number", 4));
        }
        self.within = Some((number, page_count));
        let length = self.reader.u16()?;
        Ok(Some((number, self.reader.bytes(length.into())?)))
    }
}

fn decode_version(reader: &mut Reader<'_>) -> Result<VersionId, DecodeError> {
    Ok(VersionId {
        fingerprint: reader.u64()?,
        page_count: reader.u32()?,
    })
}
