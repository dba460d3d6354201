//! The payload of COMMAND entries in the Raft log.
//!
//! ```text
//! u8 1 (version), u8 type, u48 commit id or zero
//! OPEN 1        text name                     no effect
//! FRAMES 2      text name                     the pages of one or more transactions
//!               u64 tx_id
//!               u32 truncate   u8 is_commit   u8[3] zero
//!               u32 number of pages   u16 page size   u16 zero
//!               u64 page number, per page
//!               page, per page
//! UNDO 3        u64 tx_id                     aborts a chunked transaction before its last chunk
//! CHECKPOINT 4  text name                     no effect
//! PIECE 5       like FRAMES                   one chunk of a large transaction
//!               truncate is the chunk's index, from 0; is_commit is 1 only in the last chunk
//! DELTAS 6      text name                     like FRAMES, with the pages as deltas
//!               u64 fingerprint before   u64 fingerprint after   u32 number of pages
//!               u32 page number   u16 start   u16 end of the changed bytes, per page
//!               u16 size   delta, per eight pages
//! ```
//!
//! Old versions of C dqlite wrote OPEN, UNDO and CHECKPOINT, which are decoded so that their logs stay readable. Only very old
//! leaders wrote a FRAMES command that is not a commit. It is rejected, as in C dqlite since 1.18.2; older versions
//! buffered such pages until the next commit of any database. PIECE and DELTAS are dq extensions, and every release of
//! C dqlite stops at them.
//!
//! Pages are never copied here. The encoder writes only the header that precedes them, and the decoder returns slices
//! of the entry, which [`bytes::Bytes::slice_ref`] can turn into shared buffers.

use crate::codec::{
    DecodeError, Reader, WORD, malformed_at, put_text, put_u8, put_u16, put_u32, put_u64, put_zeros,
};
use crate::pages::CommitId;
pub use deltas::{Deltas, begins_deltas, encode_deltas};

mod deltas;

/// Size of a database page in bytes. C dqlite never sets another.
pub const PAGE_SIZE: usize = 4096;

/// The highest page number in an entry.
pub const PAGE_NUMBER_MAX: u32 = (1 << 31) - 1;

/// The payload of a BARRIER entry. An empty entry would exercise untested paths in C dqlite.
pub const BARRIER_PAYLOAD: [u8; 8] = [0; 8];

const VERSION: u8 = 1;
const OPEN: u8 = 1;
const FRAMES: u8 = 2;
const UNDO: u8 = 3;
const CHECKPOINT: u8 = 4;
const PIECE: u8 = 5;
const DELTAS: u8 = 6;

/// The first bytes of a BARRIER entry that records an eviction.
const EVICTION: [u8; 2] = *b"ev";

/// The same for one that records the end of a script.
const SCRIPT_END: [u8; 2] = *b"se";

/// The payload of a COMMAND entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command<'a> {
    /// A database was opened; nothing to do.
    Open {
        /// Its name.
        name: &'a [u8],
    },
    /// Pages of a database have new contents.
    Frames(Frames<'a>),
    /// One chunk of a transaction that spans several entries.
    Piece(Piece<'a>),
    /// Pages of a database have new contents, given as differences from the old ones.
    Deltas(Deltas<'a>),
    /// A transaction was aborted, so its chunks in the log have no effect.
    Undo {
        /// Its id.
        tx_id: u64,
    },
    /// A database was checkpointed; nothing to do.
    Checkpoint {
        /// Its name.
        name: &'a [u8],
    },
}

/// One chunk of a large transaction's pages. None of them takes effect until the last chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece<'a> {
    /// Index of this chunk, from 0.
    pub number: u32,
    /// Whether this is the transaction's last chunk.
    pub last: bool,
    /// The pages.
    pub frames: Frames<'a>,
}

/// The pages that an entry changes. The new size of the database is in the header of page 1, which is included whenever
/// the size changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frames<'a> {
    /// Name of the database.
    pub name: &'a [u8],
    /// C dqlite writes zero and ignores it.
    pub tx_id: u64,
    /// C dqlite writes zero and ignores it.
    pub truncate: u32,
    /// Encoded page numbers, a word each.
    numbers: &'a [u8],
    /// The pages, concatenated.
    pages: &'a [u8],
}

impl<'a> Frames<'a> {
    /// Returns the number of pages.
    pub fn len(&self) -> usize {
        self.numbers.len() / WORD
    }

    /// Returns true if there are no pages.
    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Returns the pages and their numbers, in entry order. Numbers range from 1 to [`PAGE_NUMBER_MAX`]. If a number
    /// occurs twice, the later page wins.
    pub fn pages(&self) -> impl ExactSizeIterator<Item = (u32, &'a [u8])> + use<'a> {
        let numbers = self.numbers.as_chunks::<WORD>().0.iter().map(|word| {
            // The decoder has checked that the upper half is zero.
            u32::from_le_bytes([word[0], word[1], word[2], word[3]])
        });
        numbers.zip(
            self.pages
                .as_chunks::<PAGE_SIZE>()
                .0
                .iter()
                .map(|page| &page[..]),
        )
    }

    /// Returns all pages, concatenated.
    pub fn page_bytes(&self) -> &'a [u8] {
        self.pages
    }
}

impl<'a> Command<'a> {
    /// Decodes a command, ignoring trailing bytes.
    ///
    /// # Errors
    /// The command is truncated, is a FRAMES that is not a commit, or has an unknown version or type, a page size other
    /// than [`PAGE_SIZE`], or a page number or count out of range.
    pub fn decode(bytes: &'a [u8]) -> Result<Command<'a>, DecodeError> {
        Command::read(&mut Reader::new(bytes))
    }

    fn read(r: &mut Reader<'a>) -> Result<Command<'a>, DecodeError> {
        if r.u8()? != VERSION {
            return Err(r.malformed("command version", 1));
        }
        let kind = r.u8()?;
        r.bytes(6)?;
        Ok(match kind {
            OPEN => Command::Open { name: r.text()? },
            FRAMES => Command::Frames(decode_frames(r, false)?.0),
            PIECE => {
                let (frames, last) = decode_frames(r, true)?;
                Command::Piece(Piece {
                    number: frames.truncate,
                    last,
                    frames,
                })
            }
            DELTAS => Command::Deltas(Deltas::decode(r)?),
            UNDO => Command::Undo { tx_id: r.u64()? },
            CHECKPOINT => Command::Checkpoint { name: r.text()? },
            _ => return Err(malformed_at("command type", 1)),
        })
    }
}

/// Returns the bytes after a command, where its [receipts](crate::receipts) are. They cannot be found from the end of
/// the entry, because any client can write a page that looks like them.
///
/// # Errors
/// See [`Command::decode`].
pub fn trailer(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let mut r = Reader::new(bytes);
    let end = match Command::read(&mut r)? {
        Command::Deltas(deltas) => deltas::padded_size(r.offset(), deltas.page_count()),
        _ => r.offset(),
    };
    Ok(bytes.get(end..).unwrap_or_default())
}

/// Returns the pages and whether they are a commit. Only a PIECE may be a non-commit.
fn decode_frames<'a>(r: &mut Reader<'a>, piece: bool) -> Result<(Frames<'a>, bool), DecodeError> {
    let name = r.text()?;
    let tx_id = r.u64()?;
    let truncate = r.u32()?;
    let is_commit = r.u8()? != 0;
    if !is_commit && !piece {
        return Err(r.malformed("is_commit", 1));
    }
    r.bytes(3)?;
    let count = r.u32()? as usize;
    let page_size = usize::from(r.u16()?);
    if page_size != PAGE_SIZE && count != 0 {
        return Err(r.malformed("page size", 2));
    }
    r.bytes(2)?;
    // Both products fit: a count has 32 bits, and a target with 32-bit sizes could not hold the
    // entry in the first place.
    let too_many = r.malformed("page count", WORD);
    let numbers_size = count.checked_mul(WORD).ok_or(too_many)?;
    let pages_size = count.checked_mul(PAGE_SIZE).ok_or(too_many)?;
    let start = r.offset();
    let numbers = r.bytes(numbers_size)?;
    for (i, word) in numbers.as_chunks::<WORD>().0.iter().enumerate() {
        let number = Reader::new(word).u64()?;
        if number == 0 || number > u64::from(PAGE_NUMBER_MAX) {
            return Err(malformed_at("page number", start + i * WORD));
        }
    }
    let frames = Frames {
        name,
        tx_id,
        truncate,
        numbers,
        pages: r.bytes(pages_size)?,
    };
    Ok((frames, is_commit))
}

/// Returns the header of a FRAMES command. The pages must follow it in the order of `page_numbers`, [`PAGE_SIZE`] bytes
/// each.
///
/// # Panics
/// If there are 2^32 pages or more.
pub fn encode_frames_header(
    name: &[u8],
    tx_id: u64,
    page_numbers: impl IntoIterator<Item = u32, IntoIter: ExactSizeIterator>,
) -> Vec<u8> {
    encode_pages_header(FRAMES, name, tx_id, (0, true), page_numbers)
}

/// Like [`encode_frames_header`], for a PIECE command. `number` is the index of the chunk, from 0.
///
/// # Panics
/// If there are 2^32 pages or more.
pub fn encode_piece_header(
    name: &[u8],
    tx_id: u64,
    (number, last): (u32, bool),
    page_numbers: impl IntoIterator<Item = u32, IntoIter: ExactSizeIterator>,
) -> Vec<u8> {
    encode_pages_header(PIECE, name, tx_id, (number, last), page_numbers)
}

/// Returns an UNDO command.
pub fn encode_undo(tx_id: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 * WORD);
    put_command_header(&mut out, UNDO);
    put_u64(&mut out, tx_id);
    out
}

/// Puts a commit id into the header of a command, in bytes that C dqlite ignores.
///
/// # Panics
/// If `header` is shorter than a word.
pub fn set_commit_id(header: &mut [u8], id: CommitId) {
    header[2..WORD].copy_from_slice(&id.get().to_le_bytes()[..6]);
}

/// Returns the commit id of the command that begins with these bytes, if it has one.
pub fn commit_id(bytes: impl IntoIterator<Item = u8>) -> Option<CommitId> {
    let mut word = [0; WORD];
    for (to, from) in word.iter_mut().zip(bytes) {
        *to = from;
    }
    CommitId::new(u64::from_le_bytes(word) >> 16)
}

/// Returns the payload of a BARRIER entry which records that a transaction has lost its write lock for good.
pub fn encode_eviction(id: CommitId) -> [u8; WORD] {
    let mut payload = BARRIER_PAYLOAD;
    payload[..2].copy_from_slice(&EVICTION);
    set_commit_id(&mut payload, id);
    payload
}

/// Returns the evicted transaction in the payload of a BARRIER entry, if it names one.
pub fn evicted_id(payload: &[u8]) -> Option<CommitId> {
    commit_id(payload.iter().copied()).filter(|_| payload.starts_with(&EVICTION))
}

/// Returns the payload of a BARRIER entry which records that a request has ended after a write that
/// [went on](crate::receipts::WriteHash::goes_on). The number of its connection has 48 bits.
pub fn encode_script_end(connection: u64) -> [u8; WORD] {
    let mut payload = (connection << 16).to_le_bytes();
    payload[..2].copy_from_slice(&SCRIPT_END);
    payload
}

/// Returns the connection in the payload of a BARRIER entry, if that records the end of its script.
pub fn ended_script(payload: &[u8]) -> Option<u64> {
    let word = payload
        .first_chunk()
        .filter(|it| it.starts_with(&SCRIPT_END))?;
    Some(u64::from_le_bytes(*word) >> 16)
}

/// Returns whether a command that begins with these bytes is a PIECE.
pub fn begins_piece(bytes: &[u8]) -> bool {
    bytes.starts_with(&[VERSION, PIECE])
}

fn encode_pages_header(
    kind: u8,
    name: &[u8],
    tx_id: u64,
    (truncate, is_commit): (u32, bool),
    page_numbers: impl IntoIterator<Item = u32, IntoIter: ExactSizeIterator>,
) -> Vec<u8> {
    let page_numbers = page_numbers.into_iter();
    let count = u32::try_from(page_numbers.len()).expect("an entry has fewer than 2^32 pages");
    let mut out = Vec::with_capacity(48 + name.len() + page_numbers.len() * WORD);
    put_command_header(&mut out, kind);
    put_text(&mut out, name);
    put_u64(&mut out, tx_id);
    put_u32(&mut out, truncate);
    put_u8(&mut out, u8::from(is_commit));
    put_zeros(&mut out, 3);
    put_u32(&mut out, count);
    put_u16(&mut out, PAGE_SIZE as u16);
    put_u16(&mut out, 0);
    for number in page_numbers {
        put_u64(&mut out, u64::from(number));
    }
    out
}

fn put_command_header(out: &mut Vec<u8>, kind: u8) {
    put_u8(out, VERSION);
    put_u8(out, kind);
    put_zeros(out, 6);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::malformed_field;
    use proptest::prelude::*;

    fn frames(name: &[u8], tx_id: u64, pages: &[(u32, u8)]) -> Vec<u8> {
        let mut out = encode_frames_header(name, tx_id, pages.iter().map(|&(n, _)| n));
        for &(_, fill) in pages {
            out.extend_from_slice(&[fill; PAGE_SIZE]);
        }
        out
    }

    fn head(kind: u8) -> Vec<u8> {
        let mut out = Vec::new();
        put_command_header(&mut out, kind);
        out
    }

    #[test]
    fn frames_header_matches_the_spec() {
        let bytes = encode_frames_header(b"test.db", 0, [3]);
        let mut want = head(2);
        want.extend_from_slice(b"test.db\0");
        want.extend_from_slice(&[0; 8]);
        want.extend_from_slice(&[0, 0, 0, 0, 1, 0, 0, 0]);
        want.extend_from_slice(&[1, 0, 0, 0, 0, 0x10, 0, 0]);
        want.extend_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes, want);
    }

    #[test]
    fn legacy_commands_are_decoded() {
        for (kind, rest, want) in [
            (1, b"a\0\0\0\0\0\0\0", Command::Open { name: b"a" }),
            (3, &[9, 0, 0, 0, 0, 0, 0, 0], Command::Undo { tx_id: 9 }),
            (4, b"a\0\0\0\0\0\0\0", Command::Checkpoint { name: b"a" }),
        ] {
            let bytes = [head(kind), rest.to_vec()].concat();
            assert_eq!(Command::decode(&bytes), Ok(want));
        }
    }

    #[test]
    fn invalid_fields_are_malformed() {
        let good = frames(b"db", 0, &[(1, 7)]);
        let malformed = |at: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[at] = byte;
            malformed_field(Command::decode(&bytes))
        };
        assert_eq!(malformed(0, 2), "command version");
        assert_eq!(malformed(1, 0), "command type");
        assert_eq!(malformed(1, 7), "command type");
        assert_eq!(malformed(16 + 8 + 4, 0), "is_commit");
        assert_eq!(malformed(16 + 16 + 5, 0), "page size");
        assert_eq!(malformed(40, 0), "page number");
        assert_eq!(malformed(40 + 3, 0x80), "page number");
        assert_eq!(malformed(40 + 7, 1), "page number");
    }

    #[test]
    fn piece_round_trips() {
        for (number, last) in [(0, false), (7, false), (u32::MAX, true)] {
            let mut bytes = encode_piece_header(b"db", 9, (number, last), [2]);
            assert!(begins_piece(&bytes));
            bytes.extend_from_slice(&[3; PAGE_SIZE]);
            let Ok(Command::Piece(piece)) = Command::decode(&bytes) else {
                panic!("refused");
            };
            assert_eq!((piece.number, piece.last), (number, last));
            assert_eq!((piece.frames.name, piece.frames.tx_id), (&b"db"[..], 9));
            let pages: Vec<(u32, &[u8])> = piece.frames.pages().collect();
            assert_eq!(pages, [(2, &[3; PAGE_SIZE][..])]);
        }
        assert!(!begins_piece(&encode_frames_header(b"db", 9, [2])));
        assert_eq!(
            Command::decode(&encode_undo(9)),
            Ok(Command::Undo { tx_id: 9 })
        );
    }

    #[test]
    fn page_size_is_ignored_without_pages() {
        let mut bytes = frames(b"db", 0, &[]);
        bytes[16 + 16 + 5] = 0;
        let Ok(Command::Frames(frames)) = Command::decode(&bytes) else {
            panic!("refused");
        };
        assert!(frames.is_empty());
        assert_eq!(frames.pages().count(), 0);
    }

    proptest! {
        #[test]
        fn frames_round_trip_and_reject_truncation(
            name in proptest::collection::vec(1u8.., 0..20),
            tx_id: u64,
            pages in proptest::collection::vec((1u32..=PAGE_NUMBER_MAX, any::<u8>()), 0..4),
            cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 50),
        ) {
            let bytes = frames(&name, tx_id, &pages);
            let Ok(Command::Frames(frames)) = Command::decode(&bytes) else {
                panic!("refused");
            };
            prop_assert_eq!(frames.name, &name[..]);
            prop_assert_eq!(frames.tx_id, tx_id);
            prop_assert_eq!(frames.len(), pages.len());
            prop_assert_eq!(frames.page_bytes().len(), pages.len() * PAGE_SIZE);
            let back: Vec<(u32, u8)> = frames.pages().map(|(n, page)| (n, page[0])).collect();
            prop_assert_eq!(back, pages);
            for cut in cuts {
                prop_assert!(Command::decode(&bytes[..cut.index(bytes.len())]).is_err());
            }
        }
    }
}
