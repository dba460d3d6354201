//! Message framing for the client protocol, in both directions.
//!
//! A client opens with one word that names the protocol, [`PROTOCOL_V1`] or [`PROTOCOL_LEGACY`], to which the server
//! does not respond. After that both sides send messages, each an 8-byte [`Header`] and a body of whole words:
//!
//! ```text
//! 0        4      5        6       8
//! | words  | type | schema | extra | body: 8 × words bytes
//! ```
//!
//! Servers ignore `extra` in a request, unless its session has asked for [receipts](crate::receipts).

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_zeros};

/// First word of a client that speaks the current protocol.
pub const PROTOCOL_V1: u64 = 1;

/// First word of a client that predates version 1. The only difference is the response to LEADER, which has an address
/// but no ID.
pub const PROTOCOL_LEGACY: u64 = 0x8610_4dd7_6043_3fe5;

/// Largest request body that a server may be configured to accept: C dqlite's buffers overflow above it.
pub const BODY_SIZE_HARD_MAX: u64 = 1 << 31;

/// The schema that marks dq's protocol extensions: [`Batch`](crate::batch::Batch),
/// [`Request::Move`](crate::Request::Move), [`Request::Databases`](crate::Request::Databases),
/// [`Request::Status`](crate::Request::Status), [`Request::Statements`](crate::Request::Statements),
/// [`Request::EndStatement`](crate::Request::EndStatement), [`Request::Identity`](crate::Request::Identity) and
/// [`Request::ReadIndex`](crate::Request::ReadIndex).
///
/// C dqlite 1.18.6 rejects them. Releases that ignore the schema (1.11.1) mistake them for ADD, which they reject
/// because the ID is in use, for CLUSTER, which returns the members, or for INTERRUPT, DESCRIBE or LEADER.
pub const SCHEMA_DQ: u8 = 113;

/// The database id with which [`Request::Interrupt`](crate::Request::Interrupt) also cancels a write. Servers that do not
/// know it ignore the id.
pub const INTERRUPT_WRITE: u64 = u64::from_le_bytes(*b"CANCEL\0\0");

/// The VFS name that a client passes in [`Request::Open`](crate::Request::Open) to get NULL as NULL whatever the
/// column's declared type, and text that contains a NUL as a blob instead of truncated. C dqlite ignores VFS names.
pub const VFS_PLAIN_NULL: &[u8] = b"plain null";

/// The id that a client passes in [`Request::Client`](crate::Request::Client) to ask whether code 10250 means that no
/// statement of a script took effect. A server that promises this returns the id in place of the heartbeat timeout.
pub const CLIENT_EXACT_REFUSALS: u64 = u64::from_le_bytes(*b"dq exact");

/// Returns whether the first word of a response to [`Request::Identity`](crate::Request::Identity) is a cluster
/// identity rather than a failure domain. An identity's two highest bytes are `dq`.
pub const fn is_identity(word: u64) -> bool {
    word >> 48 == 0x6471
}

/// Returns whether a cluster identity descends from `former` through one or more recoveries. Those keep the first word,
/// and count up in the highest 16 bits of the second.
pub const fn identity_succeeds(identity: [u64; 2], former: [u64; 2]) -> bool {
    let recoveries = (identity[1] >> 48).wrapping_sub(former[1] >> 48) & 0xffff;
    identity[0] == former[0] && 0 < recoveries && recoveries < 1 << 15
}

/// Request types. Type 2 was a heartbeat, which no server supports any more.
pub mod request_type {
    #[cfg(doc)]
    use crate::Request;

    /// [`Request::Leader`].
    pub const LEADER: u8 = 0;
    /// [`Request::Client`].
    pub const CLIENT: u8 = 1;
    /// [`Request::Open`].
    pub const OPEN: u8 = 3;
    /// [`Request::Prepare`].
    pub const PREPARE: u8 = 4;
    /// [`Request::Exec`].
    pub const EXEC: u8 = 5;
    /// [`Request::Query`].
    pub const QUERY: u8 = 6;
    /// [`Request::Finalize`].
    pub const FINALIZE: u8 = 7;
    /// [`Request::ExecSql`].
    pub const EXEC_SQL: u8 = 8;
    /// [`Request::QuerySql`].
    pub const QUERY_SQL: u8 = 9;
    /// [`Request::Interrupt`].
    pub const INTERRUPT: u8 = 10;
    /// [`Request::Connect`].
    pub const CONNECT: u8 = 11;
    /// [`Request::Add`].
    pub const ADD: u8 = 12;
    /// [`Request::Assign`] and, with a shorter body, [`Request::Promote`].
    pub const ASSIGN: u8 = 13;
    /// [`Request::Remove`].
    pub const REMOVE: u8 = 14;
    /// [`Request::Dump`].
    pub const DUMP: u8 = 15;
    /// [`Request::Cluster`].
    pub const CLUSTER: u8 = 16;
    /// [`Request::Transfer`].
    pub const TRANSFER: u8 = 17;
    /// [`Request::Describe`].
    pub const DESCRIBE: u8 = 18;
    /// [`Request::Weight`].
    pub const WEIGHT: u8 = 19;
}

/// Response types.
pub mod response_type {
    #[cfg(doc)]
    use crate::Response;

    /// [`Response::Failure`].
    pub const FAILURE: u8 = 0;
    /// [`Response::Server`].
    pub const SERVER: u8 = 1;
    /// [`Response::Welcome`].
    pub const WELCOME: u8 = 2;
    /// [`Response::Servers`].
    pub const SERVERS: u8 = 3;
    /// [`Response::Db`].
    pub const DB: u8 = 4;
    /// [`Response::Stmt`].
    pub const STMT: u8 = 5;
    /// [`Response::Result`].
    pub const RESULT: u8 = 6;
    /// [`Response::Rows`].
    pub const ROWS: u8 = 7;
    /// [`Response::Empty`].
    pub const EMPTY: u8 = 8;
    /// [`Response::Files`].
    pub const FILES: u8 = 9;
    /// [`Response::Metadata`].
    pub const METADATA: u8 = 10;
    /// [`Results`](crate::batch::Results), which only dq nodes send.
    pub const RESULTS: u8 = 113;
}

/// The first 8 bytes of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Size of the body in words.
    pub words: u32,
    /// One of [`request_type`] or [`response_type`].
    pub kind: u8,
    /// Version of the body's layout.
    pub schema: u8,
    /// The sequence number of a request that asks for a receipt. 0 in responses.
    pub extra: u16,
}

impl Header {
    /// Size of an encoded header in bytes.
    pub const SIZE: usize = 8;

    pub(crate) fn new(words: u32, kind: u8, schema: u8) -> Header {
        Header {
            words,
            kind,
            schema,
            extra: 0,
        }
    }

    /// Reads a header from the first 8 bytes of `bytes`.
    ///
    /// # Errors
    /// `Incomplete` if there are fewer.
    pub fn decode(bytes: &[u8]) -> Result<Header, DecodeError> {
        let mut reader = Reader::new(bytes);
        reader.require(Header::SIZE)?;
        Ok(Header {
            words: reader.u32()?,
            kind: reader.u8()?,
            schema: reader.u8()?,
            extra: reader.u16()?,
        })
    }

    /// Returns the header's 8 bytes.
    pub fn encode(&self) -> [u8; Header::SIZE] {
        let mut bytes = [0; Header::SIZE];
        bytes[..4].copy_from_slice(&self.words.to_le_bytes());
        bytes[4] = self.kind;
        bytes[5] = self.schema;
        bytes[6..].copy_from_slice(&self.extra.to_le_bytes());
        bytes
    }

    /// Returns the size of the body in bytes. It can be up to 32 GiB, so check it before allocating.
    pub fn body_size(&self) -> u64 {
        u64::from(self.words) * WORD as u64
    }

    /// Returns the size of the body in bytes, checking that it is at most `max` and not zero. Every request and
    /// response has a body of at least one word, and C dqlite hangs on an empty one.
    ///
    /// # Errors
    /// `Malformed`, after which the connection is unusable.
    pub fn checked_body_size(&self, max: u64) -> Result<usize, DecodeError> {
        let size = self.body_size();
        usize::try_from(size)
            .ok()
            .filter(|_| size > 0 && size <= max)
            .ok_or(malformed_at("body size", 0))
    }
}

/// Reserves space for a header at the end of `out`, which [`finish_message`] fills in.
pub(crate) fn begin_message(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    put_zeros(out, Header::SIZE);
    start
}

/// Fills in the header of the message that began at `start` and ends at the end of `out`.
///
/// # Panics
/// If the body is not a whole number of words, or larger than 32 GiB. All encoders append whole words, and callers with
/// large bodies check their size first.
pub(crate) fn finish_message(out: &mut [u8], start: usize, kind: u8, schema: u8) {
    let size = out.len() - start - Header::SIZE;
    assert!(
        size.is_multiple_of(WORD),
        "a body is a whole number of words"
    );
    let words = u32::try_from(size / WORD).expect("a body is smaller than 32 GiB");
    let header = Header::new(words, kind, schema);
    out[start..start + Header::SIZE].copy_from_slice(&header.encode());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn truncated_header_is_incomplete() {
        assert_eq!(
            Header::decode(&[1, 0, 0, 0, 0]),
            Err(DecodeError::Incomplete { more: 3 })
        );
    }

    #[test]
    fn largest_word_count_does_not_overflow() {
        let header = Header::new(u32::MAX, 0, 0);
        assert_eq!(header.body_size(), 0x7_ffff_fff8);
        assert!(header.checked_body_size(BODY_SIZE_HARD_MAX).is_err());
    }

    #[test]
    fn empty_body_is_rejected() {
        let header = Header::new(0, 0, 0);
        assert!(header.checked_body_size(BODY_SIZE_HARD_MAX).is_err());
    }

    #[test]
    fn body_at_the_limit_is_accepted() {
        let header = Header::new(2, 0, 0);
        assert_eq!(header.checked_body_size(16), Ok(16));
        assert!(header.checked_body_size(15).is_err());
    }

    proptest! {
        #[test]
        fn header_round_trips(words: u32, kind: u8, schema: u8, extra: u16) {
            let header = Header { words, kind, schema, extra };
            prop_assert_eq!(Header::decode(&header.encode()), Ok(header));
        }
    }
}
