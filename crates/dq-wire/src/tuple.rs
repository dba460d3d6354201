//! Parameter tuples: the values that a request binds to its statements.
//!
//! ```text
//! schema 0   u8  count, one code per value, zeros up to a word, the values
//! schema 1   u32 count, one code per value, zeros up to a word, the values
//! ```
//!
//! A tuple is the tail of a request's body. If the body ends before it, there are no parameters. A header (count and codes)
//! that overruns the body makes the whole request malformed, and [`Params::decode`] reports it. A request whose values
//! do not fill the rest [exactly](Params::is_exact) is refused.
//!
//! The statements of one request share a tuple, each taking as many values as it has parameters, so [`Params`] is a
//! cursor that is consumed from left to right.

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_u8, put_u32, put_zeros};
use crate::value::{ValueRef, ValueType};

/// A position in a tuple. The bytes are stored separately, borrowed or owned, and must be the same in every call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Cursor {
    /// Offset of the codes.
    codes: usize,
    /// Number of values in the tuple.
    count: usize,
    /// Number of values read.
    taken: usize,
    /// Offset of the next value.
    offset: usize,
}

impl Cursor {
    fn decode(bytes: &[u8], schema: u8) -> Result<Cursor, DecodeError> {
        if bytes.is_empty() {
            return Ok(Cursor::default());
        }
        let mut reader = Reader::new(bytes);
        let count = match schema {
            0 => u64::from(reader.u8()?),
            1 => u64::from(reader.u32()?),
            _ => return Err(reader.malformed("tuple schema", 0)),
        };
        let codes = reader.offset();
        // At most 2^32 + 11: exact in 64 bits, and compared before it becomes a length.
        let size = (codes as u64 + count).next_multiple_of(WORD as u64);
        let have = bytes.len() as u64;
        if size > have {
            let more = usize::try_from(size - have).unwrap_or(usize::MAX);
            return Err(DecodeError::Incomplete { more });
        }
        // Both are at most `bytes.len()` now.
        Ok(Cursor {
            codes,
            count: count as usize,
            taken: 0,
            offset: size as usize,
        })
    }

    #[inline]
    fn next_value<'a>(&mut self, bytes: &'a [u8]) -> Option<Result<ValueRef<'a>, DecodeError>> {
        if self.taken == self.count {
            return None;
        }
        let at = self.codes + self.taken;
        // Date parameters are sent as Iso8601; UnixTime only occurs in rows.
        let value_type =
            ValueType::from_code(bytes[at]).filter(|&code| code != ValueType::UnixTime);
        let Some(value_type) = value_type else {
            return Some(Err(malformed_at("parameter type", at)));
        };
        let mut reader = Reader::at(bytes, self.offset);
        let value = ValueRef::decode(value_type, &mut reader);
        if value.is_ok() {
            self.taken += 1;
            self.offset = reader.offset();
        }
        Some(value)
    }
}

/// A cursor over a request's parameters, borrowed from its body. The default is an empty tuple.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Params<'a> {
    bytes: &'a [u8],
    schema: u8,
    cursor: Cursor,
}

impl<'a> Params<'a> {
    /// Decodes the header of a tuple. `rest` is what follows the fixed fields of the request's body; if it is empty,
    /// there are no parameters.
    ///
    /// # Errors
    /// `Incomplete` if the header does not fit in `rest`, which closes the connection. `Malformed` for a schema other
    /// than 0 or 1.
    pub fn decode(rest: &'a [u8], schema: u8) -> Result<Params<'a>, DecodeError> {
        Ok(Params {
            bytes: rest,
            schema,
            cursor: Cursor::decode(rest, schema)?,
        })
    }

    /// Returns the number of values in the tuple, including those already read.
    pub fn count(&self) -> usize {
        self.cursor.count
    }

    /// Returns the number of values not yet read.
    pub fn remaining(&self) -> usize {
        self.cursor.count - self.cursor.taken
    }

    /// Returns whether the remaining values are valid, each text is padded with zeros, and nothing follows the last value.
    ///
    /// go-dqlite sends all of a string that contains a NUL, so the values after it would be read from that string's tail.
    /// The padding of the header and of blobs is not checked, because go-dqlite and C dqlite leave it uninitialised.
    pub fn is_exact(&self) -> bool {
        let mut cursor = self.cursor;
        while let Some(value) = cursor.next_value(self.bytes) {
            match value {
                Ok(ValueRef::Text(text) | ValueRef::Iso8601(text))
                    if !Reader::at(self.bytes, cursor.offset).has_zero_padding(text) =>
                {
                    return false;
                }
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        cursor.offset == self.bytes.len()
    }

    /// Returns the schema of the request, 0 or 1.
    pub fn schema(&self) -> u8 {
        self.schema
    }

    /// Returns the encoded tuple, including values already read.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Reads the next value, or returns `None` after the last one.
    ///
    /// # Errors
    /// The value's type is not allowed for parameters, or its bytes are invalid or truncated. The cursor does not
    /// advance, so every later call returns the same error.
    #[inline]
    pub fn next_value(&mut self) -> Option<Result<ValueRef<'a>, DecodeError>> {
        self.cursor.next_value(self.bytes)
    }
}

/// An owned [`Params`], for a statement that waits or runs on another thread. Creating one from [`Bytes`] copies
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ParamsBuf {
    bytes: Bytes,
    schema: u8,
    cursor: Cursor,
}

impl ParamsBuf {
    /// Like [`Params::decode`].
    ///
    /// # Errors
    /// As for [`Params::decode`].
    pub fn decode(rest: Bytes, schema: u8) -> Result<ParamsBuf, DecodeError> {
        let cursor = Cursor::decode(&rest, schema)?;
        Ok(ParamsBuf {
            bytes: rest,
            schema,
            cursor,
        })
    }

    /// Returns a tuple of the given values, in the smallest schema that can hold them.
    ///
    /// # Panics
    /// As [`encode_params`] with schema 1.
    pub fn from_values(values: &[ValueRef<'_>]) -> ParamsBuf {
        let schema = params_schema(values.len());
        let mut out = Vec::new();
        encode_params(&mut out, values, schema);
        let cursor = Cursor::decode(&out, schema).expect("an encoded tuple has its whole head");
        ParamsBuf {
            bytes: out.into(),
            schema,
            cursor,
        }
    }

    /// Returns the same parameters, borrowed, at the same position.
    pub fn as_params(&self) -> Params<'_> {
        Params {
            bytes: &self.bytes,
            schema: self.schema,
            cursor: self.cursor,
        }
    }

    /// Returns the number of values in the tuple, including those already read.
    pub fn count(&self) -> usize {
        self.cursor.count
    }

    /// Returns the number of values not yet read.
    pub fn remaining(&self) -> usize {
        self.cursor.count - self.cursor.taken
    }

    /// Returns the types and the values of the whole tuple, without the padding between them, which may hold anything.
    pub fn content(&self) -> [&[u8]; 2] {
        let Cursor { codes, count, .. } = self.cursor;
        let (header, values) = self.bytes.split_at((codes + count).next_multiple_of(WORD));
        [&header[codes..codes + count], values]
    }

    /// Like [`Params::next_value`].
    ///
    /// # Errors
    /// As for [`Params::next_value`].
    #[inline]
    pub fn next_value(&mut self) -> Option<Result<ValueRef<'_>, DecodeError>> {
        self.cursor.next_value(&self.bytes)
    }
}

impl From<Params<'_>> for ParamsBuf {
    fn from(params: Params<'_>) -> ParamsBuf {
        ParamsBuf {
            bytes: Bytes::copy_from_slice(params.bytes),
            schema: params.schema,
            cursor: params.cursor,
        }
    }
}

/// Returns the schema that a request needs for `count` parameters. Servers before 1.12 know only 0.
pub fn params_schema(count: usize) -> u8 {
    if count > usize::from(u8::MAX) { 1 } else { 0 }
}

/// Appends a tuple. If there are no values it appends nothing, which is equivalent to an empty tuple and is what
/// clients do.
///
/// # Panics
/// If there are too many values: more than 255 in schema 0 (see [`params_schema`]) or 2^32 - 1 in schema 1.
pub fn encode_params(out: &mut Vec<u8>, values: &[ValueRef<'_>], schema: u8) {
    if values.is_empty() {
        return;
    }
    let start = out.len();
    if schema == 0 {
        put_u8(
            out,
            u8::try_from(values.len()).expect("schema 0 is for up to 255 values"),
        );
    } else {
        put_u32(
            out,
            u32::try_from(values.len()).expect("schema 1 is for up to 2^32 - 1 values"),
        );
    }
    out.extend(values.iter().map(|value| value.value_type().code()));
    let size = out.len() - start;
    put_zeros(out, size.next_multiple_of(WORD) - size);
    for value in values {
        value.encode(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value;
    use crate::value::tests::any_value;
    use proptest::prelude::*;

    fn collect(params: &mut Params<'_>) -> Vec<Result<Value, DecodeError>> {
        let mut values = Vec::new();
        while let Some(value) = params.next_value() {
            let failed = value.is_err();
            values.push(value.map(|v| v.to_value()));
            if failed {
                break;
            }
        }
        values
    }

    #[test]
    fn empty_input_has_no_parameters() {
        let mut params = Params::decode(&[], 0).unwrap();
        assert_eq!(params.count(), 0);
        assert_eq!(params.next_value(), None);
        assert_eq!(params, Params::default());
    }

    #[test]
    fn empty_tuple_is_valid() {
        for schema in [0, 1] {
            let mut params = Params::decode(&[0; 8], schema).unwrap();
            assert_eq!(params.count(), 0);
            assert_eq!(params.next_value(), None);
        }
    }

    #[test]
    fn oversized_header_fails_immediately() {
        let mut bytes = [1u8; 8];
        bytes[0] = 200;
        assert_eq!(
            Params::decode(&bytes, 0),
            Err(DecodeError::Incomplete { more: 208 - 8 })
        );
        assert!(Params::decode(&[0xff; 8], 1).is_err());
    }

    #[test]
    fn invalid_code_fails_at_its_value() {
        for code in [0, 6, 9, 12, 255] {
            let mut bytes = vec![2, 1, code, 0, 0, 0, 0, 0];
            bytes.extend_from_slice(&[0; 16]);
            let mut params = Params::decode(&bytes, 0).unwrap();
            assert_eq!(params.next_value(), Some(Ok(ValueRef::Integer(0))));
            let error = malformed_at("parameter type", 2);
            assert_eq!(params.next_value(), Some(Err(error)));
            assert_eq!(params.next_value(), Some(Err(error)), "the error stays");
            assert_eq!(params.remaining(), 1);
        }
    }

    #[test]
    fn missing_value_fails_when_read() {
        let mut params = Params::decode(&[1, 1, 0, 0, 0, 0, 0, 0], 0).unwrap();
        assert_eq!(
            params.next_value(),
            Some(Err(DecodeError::Incomplete { more: 8 }))
        );
    }

    #[test]
    fn blob_length_overflow_is_malformed() {
        let mut bytes = vec![1, 4, 0, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(&[0xff; 8]);
        bytes.extend_from_slice(&[7; 8]);
        let mut params = Params::decode(&bytes, 0).unwrap();
        assert_eq!(
            params.next_value(),
            Some(Err(malformed_at("blob length", 8)))
        );
    }

    #[test]
    fn owned_params_keep_their_position() {
        let values = [ValueRef::Integer(1), ValueRef::Text(b"two"), ValueRef::Null];
        let buf = ParamsBuf::from_values(&values);
        let mut params = buf.as_params();
        assert_eq!(params.next_value(), Some(Ok(values[0])));
        let mut kept = ParamsBuf::from(params);
        assert_eq!(kept.remaining(), 2);
        assert_eq!(kept.next_value(), Some(Ok(values[1])));
        assert_eq!(kept.next_value(), Some(Ok(values[2])));
        assert_eq!(kept.next_value(), None);
        assert_eq!(kept.count(), 3);
    }

    #[test]
    fn more_than_255_values_take_schema_1() {
        let values = vec![ValueRef::Null; 256];
        let buf = ParamsBuf::from_values(&values);
        assert_eq!(buf.as_params().schema(), 1);
        assert_eq!(buf.count(), 256);
        assert_eq!(buf.as_params().as_bytes().len(), 264 + 256 * 8);
        assert_eq!(
            ParamsBuf::from_values(&values[..255]).as_params().schema(),
            0
        );
    }

    proptest! {
        #[test]
        fn tuple_round_trips(
            values in proptest::collection::vec(any_value(), 0..20),
            schema in 0u8..2,
        ) {
            // UnixTime is the one type that parameters cannot have.
            let values: Vec<Value> =
                values.into_iter().filter(|v| !matches!(v, Value::UnixTime(_))).collect();
            let refs: Vec<ValueRef<'_>> = values.iter().map(Value::as_value_ref).collect();
            let mut out = Vec::new();
            encode_params(&mut out, &refs, schema);
            let mut params = Params::decode(&out, schema).unwrap();
            prop_assert_eq!(params.count(), values.len());
            let back: Result<Vec<Value>, DecodeError> = collect(&mut params).into_iter().collect();
            prop_assert_eq!(back, Ok(values));
        }

        #[test]
        fn truncated_tuple_is_an_error(
            values in proptest::collection::vec(any_value(), 1..10),
            schema in 0u8..2,
        ) {
            let refs: Vec<ValueRef<'_>> = values.iter().map(Value::as_value_ref).collect();
            let mut out = Vec::new();
            encode_params(&mut out, &refs, schema);
            for len in 1..out.len() {
                if let Ok(mut params) = Params::decode(&out[..len], schema) {
                    prop_assert!(collect(&mut params).last().is_some_and(Result::is_err));
                }
            }
        }
    }
}
