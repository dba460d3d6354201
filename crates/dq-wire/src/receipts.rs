//! Receipts, by which a client finds out what became of a write whose response it never got.
//!
//! `proto-spec/receipts.md` has the formats and the rules.

use std::fmt;
use std::num::NonZeroU16;

use crate::codec::{DecodeError, Reader, WORD, put_u16, put_u32, put_u64};
use crate::header::{Header, SCHEMA_DQ, begin_message, finish_message, request_type};
use crate::pages::{LogPosition, put_position, read_position};

/// The type of the request [`Resolve`].
pub const RESOLVE: u8 = 70;

/// The type of the message that [`encode_position`] writes.
pub const POSITION: u8 = 115;

/// The type of the response [`Resolution`].
pub const RESOLUTION: u8 = 116;

/// The size of the largest response that a receipt holds, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 4096;

/// Precedes the session id in OPEN.
const OPEN_MARKER: &[u8; WORD] = b"receipts";

/// Precedes the receipts in a log entry.
const ENTRY_MARKER: &[u8; 4] = b"rcpt";

/// Precedes the hashes of writes in a log entry.
const HASHES_MARKER: &[u8; 4] = b"hash";

/// The random name of a session. It is a secret, because it gives access to the session's receipt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u128);

impl SessionId {
    /// Adds the id to the OPEN message that begins at `start` and ends at the end of `out`.
    pub fn add_to_open(self, out: &mut Vec<u8>, start: usize) {
        out.extend_from_slice(OPEN_MARKER);
        self.put(out);
        finish_message(out, start, request_type::OPEN, 0);
    }

    /// Returns the id in the body of an OPEN request, if it has one.
    pub fn of_open(body: &[u8]) -> Option<SessionId> {
        let mut r = Reader::new(body);
        let (_name, _flags, _vfs) = (r.text().ok()?, r.u64().ok()?, r.text().ok()?);
        SessionId::read(&mut Reader::new(r.rest().strip_prefix(OPEN_MARKER)?)).ok()
    }

    fn read(r: &mut Reader<'_>) -> Result<SessionId, DecodeError> {
        let (low, high) = (r.u64()?, r.u64()?);
        Ok(SessionId(u128::from(high) << 64 | u128::from(low)))
    }

    fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionId(..)")
    }
}

/// Names a request that may commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteId {
    /// Its session.
    pub session: SessionId,
    /// Its number within the session. Numbers wrap around, so a log position tells equal ones apart.
    pub sequence: NonZeroU16,
}

impl WriteId {
    /// Makes an encoded request ask for a receipt.
    ///
    /// # Panics
    /// If `message` is shorter than a header.
    pub fn mark(self, message: &mut [u8]) {
        message[6..Header::SIZE].copy_from_slice(&self.sequence.get().to_le_bytes());
    }

    fn read(r: &mut Reader<'_>) -> Result<WriteId, DecodeError> {
        let session = SessionId::read(r)?;
        let sequence = NonZeroU16::new(r.u16()?).ok_or(r.malformed("sequence number", 2))?;
        Ok(WriteId { session, sequence })
    }

    fn put(self, out: &mut Vec<u8>) {
        self.session.put(out);
        put_u16(out, self.sequence.get());
    }
}

/// Appends a POSITION message, which may precede any response of a session that has an id.
pub fn encode_position(out: &mut Vec<u8>, position: LogPosition) {
    let start = begin_message(out);
    put_position(out, position);
    finish_message(out, start, POSITION, 0);
}

/// Decodes the body of a POSITION message.
///
/// # Errors
/// It is truncated.
pub fn decode_position(body: &[u8]) -> Result<LogPosition, DecodeError> {
    read_position(&mut Reader::new(body))
}

/// Ends a session, and asks what became of its last request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolve {
    /// That request.
    pub write: WriteId,
    /// The last position that the session had received when it sent the request.
    pub since: LogPosition,
}

impl Resolve {
    /// Decodes a message, or returns `None` if it is another request.
    pub fn from_message(header: &Header, body: &[u8]) -> Option<Result<Resolve, DecodeError>> {
        (header.kind == RESOLVE && header.schema == SCHEMA_DQ).then(|| {
            let mut r = Reader::new(body);
            let write = WriteId::read(&mut r)?;
            r.bytes(6)?;
            let since = read_position(&mut r)?;
            Ok(Resolve { write, since })
        })
    }

    /// Appends the whole message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = begin_message(out);
        self.write.put(out);
        out.extend_from_slice(&[0; 6]);
        put_position(out, self.since);
        finish_message(out, start, RESOLVE, SCHEMA_DQ);
    }
}

/// The response to [`Resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution<'a> {
    /// The leader cannot tell, or the request has committed only in part.
    Unknown,
    /// The request has changed nothing, and never will.
    NotCommitted,
    /// The request has committed. This is its response as a whole message, or empty if that was too large to keep.
    Committed(&'a [u8]),
}

impl<'a> Resolution<'a> {
    /// Decodes the body of the message.
    ///
    /// # Errors
    /// It is truncated, or has an unknown status or an invalid response.
    pub fn decode(body: &'a [u8]) -> Result<Resolution<'a>, DecodeError> {
        let mut r = Reader::new(body);
        match r.u64()? {
            0 => Ok(Resolution::Unknown),
            1 => Ok(Resolution::NotCommitted),
            2 => read_response(&mut r, body.len() - WORD).map(Resolution::Committed),
            _ => Err(r.malformed("status", WORD)),
        }
    }

    /// Appends the whole message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (status, response) = match *self {
            Resolution::Unknown => (0, &[][..]),
            Resolution::NotCommitted => (1, &[][..]),
            Resolution::Committed(response) => (2, response),
        };
        let start = begin_message(out);
        put_u64(out, status);
        out.extend_from_slice(response);
        finish_message(out, start, RESOLUTION, 0);
    }
}

/// Returns whether a receipt can hold a response. It must be a single message, so that a client cannot have consumed a
/// part of it already.
pub fn fits_receipt(response: &[u8]) -> bool {
    let is_whole = |header: Header| header.body_size() == (response.len() - Header::SIZE) as u64;
    response.len() <= RESPONSE_BYTES_MAX && Header::decode(response).is_ok_and(is_whole)
}

fn read_response<'a>(r: &mut Reader<'a>, size: usize) -> Result<&'a [u8], DecodeError> {
    let response = r.bytes(size)?;
    if response.is_empty() || fits_receipt(response) {
        Ok(response)
    } else {
        Err(r.malformed("stored response", size))
    }
}

/// Records that a log entry has pages of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt<'a> {
    /// The request.
    pub write: WriteId,
    /// As in [`Resolution::Committed`], or `None` if the request had not finished.
    pub response: Option<&'a [u8]>,
}

impl<'a> Receipt<'a> {
    /// Decodes the receipts in the [trailer](crate::command::trailer) of a command.
    ///
    /// # Errors
    /// The trailer has the marker of receipts, but is truncated or invalid.
    pub fn decode_all(trailer: &'a [u8]) -> Result<Vec<Receipt<'a>>, DecodeError> {
        Receipt::read_all(&mut Reader::new(trailer))
    }

    fn read_all(r: &mut Reader<'a>) -> Result<Vec<Receipt<'a>>, DecodeError> {
        let mut receipts = Vec::new();
        if !r.rest().starts_with(ENTRY_MARKER) {
            return Ok(receipts);
        }
        r.bytes(ENTRY_MARKER.len())?;
        for _ in 0..r.u32()? {
            let write = WriteId::read(r)?;
            let response = match (r.u16()?, r.u32()?) {
                (0, 0) => None,
                (1, size) => Some(read_response(r, size as usize)?),
                _ => return Err(r.malformed("receipt state", 6)),
            };
            receipts.push(Receipt { write, response });
        }
        Ok(receipts)
    }
}

/// The writes in a log entry that go-dqlite has sent outside a transaction, and would send again if it got no response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WriteHashes {
    /// The leader had sent the responses for all entries up to this index.
    pub answered: u64,
    /// The writes, in the order of their commits.
    pub writes: Vec<WriteHash>,
}

/// One of the [`WriteHashes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteHash {
    /// The leader's number for its connection.
    pub connection: u64,
    /// The hash of its request.
    pub hash: u64,
    /// The request has more statements, so its response may come much later.
    pub goes_on: bool,
}

impl WriteHashes {
    /// Decodes those in the [trailer](crate::command::trailer) of a command, if it has any.
    ///
    /// # Errors
    /// The trailer is truncated or invalid.
    pub fn decode(trailer: &[u8]) -> Result<Option<WriteHashes>, DecodeError> {
        let mut r = Reader::new(trailer);
        Receipt::read_all(&mut r)?;
        if !r.rest().starts_with(HASHES_MARKER) {
            return Ok(None);
        }
        r.bytes(HASHES_MARKER.len())?;
        let (count, answered) = (r.u32()?, r.u64()?);
        let writes = (0..count).map(|_| {
            Ok(WriteHash {
                connection: r.u64()?,
                hash: r.u64()?,
                goes_on: r.u64()? & 1 != 0,
            })
        });
        let writes = writes.collect::<Result<_, DecodeError>>()?;
        Ok(Some(WriteHashes { answered, writes }))
    }
}

/// Builds the trailer of a command.
#[derive(Debug, Default)]
pub struct ReceiptsEncoder {
    bytes: Vec<u8>,
    count: u32,
    /// The last receipt, and its offset.
    last: Option<(WriteId, usize)>,
    /// The encoded [`WriteHashes`].
    hashes: Vec<u8>,
}

impl ReceiptsEncoder {
    /// Adds a receipt, whose response must be empty or [fit](fits_receipt). It replaces the last one if that is for the
    /// same request.
    pub fn push(&mut self, Receipt { write, response }: Receipt<'_>) {
        if self.bytes.is_empty() {
            // Enough for one receipt with a RESULT.
            self.bytes.reserve_exact(7 * WORD);
            self.bytes.extend_from_slice(ENTRY_MARKER);
            put_u32(&mut self.bytes, 0);
        }
        match self.last {
            Some((last, offset)) if last == write => self.bytes.truncate(offset),
            _ => self.count += 1,
        }
        self.last = Some((write, self.bytes.len()));
        write.put(&mut self.bytes);
        put_u16(&mut self.bytes, response.is_some().into());
        let response = response.unwrap_or_default();
        put_u32(&mut self.bytes, response.len() as u32);
        self.bytes.extend_from_slice(response);
    }

    /// Adds a write to the [`WriteHashes`].
    pub fn push_hash(&mut self, answered: u64, write: WriteHash) {
        const HEADER: usize = 2 * WORD;
        const WRITE: usize = 3 * WORD;
        let out = &mut self.hashes;
        if out.is_empty() {
            // Most entries have one write, and `finish` then neither copies nor shrinks this.
            *out = Vec::with_capacity(HEADER + WRITE);
            out.extend_from_slice(HASHES_MARKER);
            out.resize(HEADER, 0);
        }
        put_u64(out, write.connection);
        put_u64(out, write.hash);
        put_u64(out, write.goes_on.into());
        let count = ((out.len() - HEADER) / WRITE) as u32;
        out[HASHES_MARKER.len()..WORD].copy_from_slice(&count.to_le_bytes());
        out[WORD..HEADER].copy_from_slice(&answered.to_le_bytes());
    }

    /// Returns the request of the last receipt.
    pub fn last(&self) -> Option<WriteId> {
        self.last.map(|(write, _)| write)
    }

    /// Returns the trailer, which is empty if there are neither receipts nor hashes.
    pub fn finish(mut self) -> Box<[u8]> {
        let Some(count) = self.bytes.get_mut(ENTRY_MARKER.len()..WORD) else {
            return self.hashes.into();
        };
        count.copy_from_slice(&self.count.to_le_bytes());
        self.bytes.append(&mut self.hashes);
        self.bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{encode_deltas, trailer};
    use crate::page_delta::ZEROS;
    use crate::{PAGE_SIZE, encode_frames_header, encode_piece_header};

    const RECEIPT: Receipt<'_> = Receipt {
        write: WriteId {
            session: SessionId(7),
            sequence: NonZeroU16::MIN,
        },
        response: Some(&[1, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    };

    fn encoded() -> Box<[u8]> {
        let mut encoder = ReceiptsEncoder::default();
        let response = None;
        encoder.push(Receipt {
            response,
            ..RECEIPT
        });
        encoder.push(RECEIPT);
        encoder.finish()
    }

    #[test]
    fn receipts_follow_the_pages_and_cannot_be_forged_in_them() {
        let receipts = encoded();
        let page = [&ZEROS[..PAGE_SIZE - receipts.len()], &receipts].concat();
        let deltas =
            |count| encode_deltas(b"db", (1, 2), (0..count).map(|n| (n + 1, ZEROS, ZEROS)));
        for mut command in [
            [encode_frames_header(b"db", 0, [2]), page.clone()].concat(),
            [encode_piece_header(b"db", 0, (3, true), [2]), page].concat(),
            deltas(1),
            deltas(20),
        ] {
            assert_eq!(trailer(&command), Ok(&[][..]));
            command.extend_from_slice(&receipts);
            let found = trailer(&command).and_then(Receipt::decode_all);
            assert_eq!(found, Ok(vec![RECEIPT]));
        }
    }

    #[test]
    fn hashes_follow_the_receipts() {
        let write = |connection, hash, goes_on| WriteHash {
            connection,
            hash,
            goes_on,
        };
        let (answered, writes) = (5, vec![write(1, 10, true), write(2, 20, false)]);
        for receipts in [vec![], vec![RECEIPT]] {
            let mut encoder = ReceiptsEncoder::default();
            encoder.push_hash(4, writes[0]);
            receipts.iter().for_each(|receipt| encoder.push(*receipt));
            encoder.push_hash(answered, writes[1]);
            let (trailer, writes) = (encoder.finish(), writes.clone());
            assert_eq!(Receipt::decode_all(&trailer), Ok(receipts));
            let hashes = WriteHashes::decode(&trailer);
            assert_eq!(hashes, Ok(Some(WriteHashes { answered, writes })));
        }
        assert_eq!(WriteHashes::decode(&encoded()), Ok(None));
    }

    #[test]
    fn truncated_receipts_are_not_taken_for_none() {
        let receipts = encoded();
        for size in ENTRY_MARKER.len()..receipts.len() {
            assert!(Receipt::decode_all(&receipts[..size]).is_err(), "{size}");
        }
    }
}
