//! Words, strings and blobs: the primitives from which all formats are built.
//!
//! Everything is little-endian and padded to a whole number of 8-byte words:
//!
//! ```text
//! text  "dqlite"    64 71 6c 69 74 65 00 00              bytes, one NUL, zeros up to a word
//! text  "12345678"  31 32 33 34 35 36 37 38 | 00 × 8     the NUL may cost a word of its own
//! blob  01 02 03    03 00 00 00 00 00 00 00 | 01 02 03 00 00 00 00 00
//! ```
//!
//! Strings (`text`) are plain bytes. No dqlite implementation checks that they are UTF-8, so neither does this one; any
//! restrictions apply where a string is used.
//!
//! Decoders distinguish two failures. [`DecodeError::Incomplete`] means that the input may be a prefix of something
//! valid and more bytes are needed. [`DecodeError::Malformed`] means that no further input can make it valid. For a
//! complete message, both are the peer's fault.

use std::ffi::CStr;
use std::fmt;

/// Size in bytes of the unit that all formats are aligned to.
pub const WORD: usize = 8;

/// Why the input could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeError {
    /// The input ends too early: at least `more` further bytes are needed (never 0).
    Incomplete {
        /// A lower bound for the number of missing bytes.
        more: usize,
    },
    /// The input is invalid, whatever follows.
    Malformed {
        /// The invalid field.
        field: &'static str,
        /// Offset of the field in bytes from the start of the decoder's input.
        offset: usize,
    },
}

impl DecodeError {
    /// Returns the same error for a decoder whose input begins `by` bytes earlier.
    pub(crate) fn shifted(self, by: usize) -> DecodeError {
        match self {
            DecodeError::Incomplete { .. } => self,
            DecodeError::Malformed { field, offset } => malformed_at(field, by + offset),
        }
    }

    /// Converts an error in a nested field that starts at `start` and is known to be complete. More input cannot extend
    /// such a field, so `Incomplete` becomes `Malformed`.
    pub(crate) fn inside(self, field: &'static str, start: usize) -> DecodeError {
        match self {
            DecodeError::Incomplete { .. } => malformed_at(field, start),
            DecodeError::Malformed { .. } => self.shifted(start),
        }
    }
}

/// Returns the error for a field that begins `offset` bytes after the start of the input.
pub(crate) fn malformed_at(field: &'static str, offset: usize) -> DecodeError {
    DecodeError::Malformed { field, offset }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Incomplete { more } => write!(f, "at least {more} bytes are missing"),
            DecodeError::Malformed { field, offset } => {
                write!(f, "malformed {field} at byte {offset}")
            }
        }
    }
}

impl std::error::Error for DecodeError {}

/// A cursor over the input. After an error it points at the field that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    /// Returns a reader at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, offset: 0 }
    }

    /// Returns a reader of `bytes` at `offset`, or at the end if that lies beyond it.
    pub fn at(bytes: &'a [u8], offset: usize) -> Reader<'a> {
        Reader {
            bytes,
            offset: offset.min(bytes.len()),
        }
    }

    /// Returns the number of bytes consumed so far.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the number of bytes that remain.
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }

    /// Returns true if no bytes remain.
    pub fn is_empty(&self) -> bool {
        self.remaining() == 0
    }

    /// Returns the remaining bytes without consuming them.
    pub fn rest(&self) -> &'a [u8] {
        &self.bytes[self.offset..]
    }

    /// Returns a [`DecodeError::Malformed`] for a field that begins `back` bytes before the current
    /// position.
    pub fn malformed(&self, field: &'static str, back: usize) -> DecodeError {
        malformed_at(field, self.offset.saturating_sub(back))
    }

    /// Reads the next `n` bytes.
    ///
    /// # Errors
    /// `Incomplete` if fewer remain.
    #[inline]
    pub fn bytes(&mut self, n: usize) -> Result<&'a [u8], DecodeError> {
        let rest = self.rest();
        match rest.get(..n) {
            Some(bytes) => {
                self.offset += n;
                Ok(bytes)
            }
            None => Err(DecodeError::Incomplete {
                more: n - rest.len(),
            }),
        }
    }

    /// Fails with `Incomplete` unless `n` bytes remain. Consumes none.
    pub(crate) fn require(&self, n: usize) -> Result<(), DecodeError> {
        self.clone().bytes(n).map(drop)
    }

    /// Reads a count of items that take at least `size_min` bytes each. Rejects a count that cannot fit in the
    /// remaining input, before the caller allocates for it.
    pub(crate) fn count(&mut self, size_min: usize) -> Result<usize, DecodeError> {
        let count = self.u64()?;
        let capacity = (self.remaining() / size_min) as u64;
        if count > capacity {
            let more = (count - capacity).saturating_mul(size_min as u64);
            let more = usize::try_from(more).unwrap_or(usize::MAX);
            return Err(DecodeError::Incomplete { more });
        }
        Ok(count as usize)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut array = [0; N];
        array.copy_from_slice(self.bytes(N)?);
        Ok(array)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// `Incomplete` if none remains.
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    /// Reads two bytes as an unsigned number.
    ///
    /// # Errors
    /// `Incomplete` if fewer remain.
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    /// Reads four bytes as an unsigned number.
    ///
    /// # Errors
    /// `Incomplete` if fewer remain.
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Reads a word as an unsigned number.
    ///
    /// # Errors
    /// `Incomplete` if fewer than 8 bytes remain.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a word as a signed number.
    ///
    /// # Errors
    /// `Incomplete` if fewer than 8 bytes remain.
    #[inline]
    pub fn i64(&mut self) -> Result<i64, DecodeError> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    /// Reads a word as an IEEE-754 number; every bit pattern is accepted and kept.
    ///
    /// # Errors
    /// `Incomplete` if fewer than 8 bytes remain.
    pub fn f64(&mut self) -> Result<f64, DecodeError> {
        Ok(f64::from_le_bytes(self.array()?))
    }

    /// Reads a padded string and returns it without its NUL. The padding is not checked.
    ///
    /// # Errors
    /// `Incomplete` if there is no NUL, or the padding is truncated.
    #[inline]
    pub fn text(&mut self) -> Result<&'a [u8], DecodeError> {
        let rest = self.rest();
        // The distance to the NUL is unknown, but at least the current word must be completed.
        let text = CStr::from_bytes_until_nul(rest)
            .map_err(|_| DecodeError::Incomplete {
                more: padding(rest.len()).max(1),
            })?
            .to_bytes();
        self.bytes((text.len() + 1).next_multiple_of(WORD))?;
        Ok(text)
    }

    /// Returns whether the padding of `text`, which has just been read, is all zeros. Otherwise the sender's string had a NUL.
    pub(crate) fn has_zero_padding(&self, text: &[u8]) -> bool {
        let padding = &self.bytes[self.offset - padding(text.len() + 1)..self.offset];
        padding.iter().all(|byte| *byte == 0)
    }

    /// Reads a blob: a length word, the bytes, and padding. The padding is not checked.
    ///
    /// # Errors
    /// `Malformed` if no buffer could hold that length, `Incomplete` if the input is truncated.
    #[inline]
    pub fn blob(&mut self) -> Result<&'a [u8], DecodeError> {
        let mut ahead = self.clone();
        let len = ahead.u64()?;
        let size = length(len).ok_or(self.malformed("blob length", 0))?;
        let padded = ahead.bytes(size.next_multiple_of(WORD))?;
        *self = ahead;
        Ok(&padded[..size])
    }
}

/// Converts a length from the wire to a `usize`, or `None` if no slice could be that long once padded. This rejects
/// lengths close to 2^64, which would wrap around when rounded up.
fn length(len: u64) -> Option<usize> {
    usize::try_from(len)
        .ok()
        .filter(|&n| n <= isize::MAX as usize - WORD)
}

/// Returns the padding that rounds `len` up to a whole number of words.
fn padding(len: usize) -> usize {
    len.next_multiple_of(WORD) - len
}

/// Appends one byte.
pub fn put_u8(out: &mut Vec<u8>, value: u8) {
    out.push(value);
}

/// Appends two bytes.
pub fn put_u16(out: &mut Vec<u8>, value: u16) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends four bytes.
#[inline]
pub fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a word.
#[inline]
pub fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a signed word.
#[inline]
pub fn put_i64(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a floating-point word, bit for bit.
#[inline]
pub fn put_f64(out: &mut Vec<u8>, value: f64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a padded string. On the wire a string ends at its first NUL, so anything after a NUL in `text` is dropped,
/// as in C dqlite.
#[inline]
pub fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    let text = CStr::from_bytes_until_nul(text).map_or(text, CStr::to_bytes);
    out.extend_from_slice(text);
    put_zeros(out, 1 + padding(text.len() + 1));
}

/// Appends a blob: length, bytes, zero padding.
#[inline]
pub fn put_blob(out: &mut Vec<u8>, blob: &[u8]) {
    put_u64(out, blob.len() as u64);
    out.extend_from_slice(blob);
    put_zeros(out, padding(blob.len()));
}

/// Appends `n` zero bytes.
pub fn put_zeros(out: &mut Vec<u8>, n: usize) {
    out.resize(out.len() + n, 0);
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn is_incomplete<T>(result: Result<T, DecodeError>) -> bool {
        matches!(result, Err(DecodeError::Incomplete { .. }))
    }

    /// Returns the field of an input that must be malformed.
    #[track_caller]
    pub(crate) fn malformed_field(result: Result<impl fmt::Debug, DecodeError>) -> &'static str {
        match result {
            Err(DecodeError::Malformed { field, .. }) => field,
            other => panic!("decoded to {other:?}"),
        }
    }

    #[test]
    fn text_of_whole_words_needs_another_for_nul() {
        let mut out = Vec::new();
        put_text(&mut out, b"12345678");
        assert_eq!(out, b"12345678\0\0\0\0\0\0\0\0");
        assert_eq!(Reader::new(&out).text(), Ok(&b"12345678"[..]));
    }

    #[test]
    fn empty_text_is_one_zero_word() {
        let mut out = Vec::new();
        put_text(&mut out, b"");
        assert_eq!(out, [0; 8]);
    }

    #[test]
    fn text_is_truncated_at_nul() {
        let mut out = Vec::new();
        put_text(&mut out, b"a\0b");
        assert_eq!(out, b"a\0\0\0\0\0\0\0");
    }

    #[test]
    fn text_without_nul_is_incomplete() {
        let mut reader = Reader::new(b"abcdefgh");
        assert_eq!(reader.text(), Err(DecodeError::Incomplete { more: 1 }));
        assert_eq!(reader.offset(), 0);
    }

    #[test]
    fn blob_is_zero_padded() {
        let mut out = Vec::new();
        put_blob(&mut out, &[1, 2, 3]);
        put_blob(&mut out, &[]);
        assert_eq!(out[8..16], [1, 2, 3, 0, 0, 0, 0, 0]);
        assert_eq!(out[16..], [0; 8]);
    }

    #[test]
    fn blob_length_overflow_is_malformed() {
        for len in [u64::MAX, u64::MAX - 6, u64::MAX - 7, 1 << 63] {
            let mut bytes = len.to_le_bytes().to_vec();
            bytes.extend_from_slice(&[0; 16]);
            let mut reader = Reader::new(&bytes);
            assert_eq!(reader.blob(), Err(malformed_at("blob length", 0)));
            assert_eq!(reader.offset(), 0);
        }
    }

    #[test]
    fn truncated_blob_reports_missing_bytes() {
        let mut bytes = 100u64.to_le_bytes().to_vec();
        bytes.extend_from_slice(&[0; 8]);
        assert_eq!(
            Reader::new(&bytes).blob(),
            Err(DecodeError::Incomplete { more: 96 })
        );
    }

    proptest! {
        #[test]
        fn primitives_round_trip(
            a: u8, b: u16, c: u32, d: u64, e: i64, f: u64,
            text in proptest::collection::vec(1u8.., 0..40),
            blob: Vec<u8>,
        ) {
            let mut out = Vec::new();
            put_text(&mut out, &text);
            put_blob(&mut out, &blob);
            put_f64(&mut out, f64::from_bits(f));
            put_i64(&mut out, e);
            put_u64(&mut out, d);
            put_u32(&mut out, c);
            put_u16(&mut out, b);
            put_u8(&mut out, a);
            let mut reader = Reader::new(&out);
            prop_assert_eq!(reader.text(), Ok(&text[..]));
            prop_assert_eq!(reader.blob(), Ok(&blob[..]));
            prop_assert_eq!(reader.f64().map(f64::to_bits), Ok(f));
            prop_assert_eq!(reader.i64(), Ok(e));
            prop_assert_eq!(reader.u64(), Ok(d));
            prop_assert_eq!(reader.u32(), Ok(c));
            prop_assert_eq!(reader.u16(), Ok(b));
            prop_assert_eq!(reader.u8(), Ok(a));
            prop_assert!(reader.is_empty());
        }
    }
}
