//! The result rows of a query.
//!
//! The body of a ROWS message is one batch of rows:
//!
//! ```text
//! u64 number of columns, then each column's name as text
//! row*    type codes: 4 bits per column, low nibble first, zero-padded to a word
//!         values:     in order
//! end     ee × 8: another ROWS message follows without a request    [`RowsEnd::Part`]
//!         ff × 8: the result is complete                            [`RowsEnd::Done`]
//! ```
//!
//! No type has code 14 or 15, so the first byte of a row cannot be mistaken for an end marker. Each batch repeats the
//! column names.
//!
//! [`RowsEncoder`] copies values straight from SQLite into the socket buffer, with no intermediate list.

use crate::codec::{DecodeError, Reader, WORD, malformed_at, put_text, put_u64, put_zeros};
use crate::header::{begin_message, finish_message, response_type};
use crate::value::{ValueRef, ValueType};

/// The marker that ends a batch of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsEnd {
    /// More rows follow in another message.
    Part,
    /// The result is complete.
    Done,
}

impl RowsEnd {
    const PART: u64 = 0xeeee_eeee_eeee_eeee;
    const DONE: u64 = 0xffff_ffff_ffff_ffff;

    fn from_marker(word: u64) -> Option<RowsEnd> {
        match word {
            RowsEnd::PART => Some(RowsEnd::Part),
            RowsEnd::DONE => Some(RowsEnd::Done),
            _ => None,
        }
    }

    fn marker(self) -> u64 {
        match self {
            RowsEnd::Part => RowsEnd::PART,
            RowsEnd::Done => RowsEnd::DONE,
        }
    }
}

/// Returns the size in bytes of the type codes that precede a row's values.
fn codes_size(columns: usize) -> usize {
    columns.div_ceil(2).next_multiple_of(WORD)
}

/// Writes one ROWS message at the end of a buffer.
///
/// ```
/// use dq_wire::{RowsEncoder, RowsEnd, ValueRef};
///
/// let mut rows = RowsEncoder::begin(Vec::new(), [&b"n"[..]]);
/// rows.push_row(&[ValueRef::Integer(1)]);
/// let message = rows.finish(RowsEnd::Done);
/// assert_eq!(message.len(), 8 + 5 * 8); // header; count, name, codes, value, end
/// ```
#[derive(Debug)]
pub struct RowsEncoder {
    out: Vec<u8>,
    /// Start of the message in `out`.
    start: usize,
    columns: usize,
    rows: usize,
    /// Number of values still to be written for the current row.
    missing: usize,
}

impl RowsEncoder {
    /// Begins a batch at the end of `out`: reserves space for the header and writes the columns.
    pub fn begin<'n>(
        mut out: Vec<u8>,
        names: impl IntoIterator<Item = &'n [u8], IntoIter: ExactSizeIterator>,
    ) -> RowsEncoder {
        let names = names.into_iter();
        let columns = names.len();
        let start = begin_message(&mut out);
        put_u64(&mut out, columns as u64);
        for name in names {
            put_text(&mut out, name);
        }
        RowsEncoder {
            out,
            start,
            columns,
            rows: 0,
            missing: 0,
        }
    }

    /// Starts a row by writing its type codes. Follow it with one [`put_value`](RowsEncoder::put_value) per column.
    ///
    /// # Panics
    /// If there is not exactly one type per column, if there are no columns (an empty row would be indistinguishable
    /// from no row), or if the previous row is incomplete.
    pub fn begin_row(&mut self, types: impl IntoIterator<Item = ValueType>) {
        self.write_row(types, |value_type, _| value_type);
        self.missing = self.columns;
    }

    /// Writes the codes of a row. `write` returns the type of a column, and may write its value.
    fn write_row<T>(
        &mut self,
        columns: impl IntoIterator<Item = T>,
        write: impl Fn(T, &mut Vec<u8>) -> ValueType,
    ) {
        assert_eq!(self.missing, 0, "the last row is complete");
        assert_ne!(self.columns, 0, "a row has columns");
        let codes = self.out.len();
        put_zeros(&mut self.out, codes_size(self.columns));
        let mut count = 0;
        for column in columns {
            assert!(count < self.columns, "one type per column");
            let code = write(column, &mut self.out).code();
            self.out[codes + count / 2] |= code << (count % 2 * 4);
            count += 1;
        }
        assert_eq!(count, self.columns, "one type per column");
        self.rows += 1;
    }

    /// Writes the next value of the current row. It must have the type that was given to `begin_row`.
    ///
    /// # Panics
    /// If the row is already complete.
    pub fn put_value(&mut self, value: ValueRef<'_>) {
        assert_ne!(self.missing, 0, "the row is already complete");
        self.missing -= 1;
        value.encode(&mut self.out);
    }

    /// Writes a row.
    ///
    /// # Panics
    /// As [`begin_row`](RowsEncoder::begin_row).
    pub fn push_row(&mut self, row: &[ValueRef<'_>]) {
        self.push_values(row.iter().copied());
    }

    /// Writes a row in a single pass over its values.
    ///
    /// # Panics
    /// As [`begin_row`](RowsEncoder::begin_row).
    pub fn push_values<'v>(&mut self, row: impl IntoIterator<Item = ValueRef<'v>>) {
        self.write_row(row, |value, out| {
            value.encode(out);
            value.value_type()
        });
    }

    /// Returns the size of the message so far in bytes, with its header.
    pub fn len(&self) -> usize {
        self.out.len() - self.start
    }

    /// Returns the size of the whole buffer in bytes.
    pub(crate) fn buffer_len(&self) -> usize {
        self.out.len()
    }

    /// Returns true while the batch has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Returns the number of rows started so far.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Finishes the batch and returns the buffer, with the message at its end.
    ///
    /// # Panics
    /// If the last row is incomplete, or the message is larger than 32 GiB. Servers end a batch long before that.
    pub fn finish(mut self, end: RowsEnd) -> Vec<u8> {
        assert_eq!(self.missing, 0, "the last row is complete");
        put_u64(&mut self.out, end.marker());
        finish_message(&mut self.out, self.start, response_type::ROWS, 0);
        self.out
    }

    /// Discards the batch and returns the buffer as it was before. Use this when a statement fails midway, since the
    /// failure must be a separate message.
    pub fn discard(mut self) -> Vec<u8> {
        self.out.truncate(self.start);
        self.out
    }
}

/// A batch of rows, borrowed from a message's body.
#[derive(Debug, Clone, PartialEq)]
pub struct Rows<'a> {
    body: &'a [u8],
    columns: Vec<&'a [u8]>,
    /// Offset of the next row, or of the end.
    offset: usize,
    end: Option<RowsEnd>,
}

impl<'a> Rows<'a> {
    /// Decodes the column names of a batch.
    ///
    /// # Errors
    /// They are truncated.
    pub fn decode(body: &'a [u8]) -> Result<Rows<'a>, DecodeError> {
        let mut reader = Reader::new(body);
        // Each name takes at least one word.
        let count = reader.count(WORD)?;
        let mut columns = Vec::with_capacity(count);
        for _ in 0..count {
            columns.push(reader.text()?);
        }
        Ok(Rows {
            body,
            columns,
            offset: reader.offset(),
            end: None,
        })
    }

    /// Returns the column names, which may be empty or duplicated.
    pub fn columns(&self) -> &[&'a [u8]] {
        &self.columns
    }

    /// Returns the encoded batch.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.body
    }

    /// Reads the next row into `row`, replacing its content. Returns false after the last row, at which point
    /// [`end`](Rows::end) returns the end marker.
    ///
    /// # Errors
    /// The row has an unknown type code, or the batch is truncated.
    pub fn next_row(&mut self, row: &mut Vec<ValueRef<'a>>) -> Result<bool, DecodeError> {
        row.clear();
        if self.end.is_some() {
            return Ok(false);
        }
        let mut reader = Reader::at(self.body, self.offset);
        self.end = RowsEnd::from_marker(reader.clone().u64()?);
        if self.end.is_some() {
            return Ok(false);
        }
        if self.columns.is_empty() {
            return Err(reader.malformed("end of rows", 0));
        }
        let codes = reader.bytes(codes_size(self.columns.len()))?;
        for i in 0..self.columns.len() {
            let code = codes[i / 2] >> (i % 2 * 4) & 0xf;
            let value_type = ValueType::from_code(code)
                .ok_or(malformed_at("column type", self.offset + i / 2))?;
            row.push(ValueRef::decode(value_type, &mut reader)?);
        }
        self.offset = reader.offset();
        Ok(true)
    }

    /// Returns the end of the batch, once all rows have been read.
    pub fn end(&self) -> Option<RowsEnd> {
        self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::is_incomplete;
    use crate::header::Header;
    use crate::value::Value;
    use crate::value::tests::any_value;
    use proptest::prelude::*;

    fn all_rows(body: &[u8]) -> Result<(Vec<Vec<Value>>, Option<RowsEnd>), DecodeError> {
        let mut rows = Rows::decode(body)?;
        let mut row = Vec::new();
        let mut all = Vec::new();
        while rows.next_row(&mut row)? {
            all.push(row.iter().map(|v| v.to_value()).collect());
        }
        Ok((all, rows.end()))
    }

    fn names(n: usize) -> Vec<&'static [u8]> {
        vec![b"n"; n]
    }

    #[test]
    fn result_without_columns_is_two_words() {
        let message = RowsEncoder::begin(Vec::new(), []).finish(RowsEnd::Done);
        assert_eq!(Header::decode(&message).unwrap().body_size(), 16);
        assert_eq!(all_rows(&message[8..]), Ok((vec![], Some(RowsEnd::Done))));
    }

    #[test]
    fn seventeen_columns_need_two_words_of_codes() {
        let mut rows = RowsEncoder::begin(Vec::new(), names(17));
        let before = rows.len();
        rows.push_row(&[ValueRef::Integer(7); 17]);
        assert_eq!(rows.len() - before, 16 + 17 * 8);
    }

    #[test]
    fn codes_are_packed_low_nibble_first() {
        for (row, byte) in [
            ([ValueRef::UnixTime(5), ValueRef::Boolean(1)], 0xb9),
            (
                [ValueRef::Iso8601(b"2020-01-02"), ValueRef::Boolean(0)],
                0xba,
            ),
        ] {
            let mut rows = RowsEncoder::begin(Vec::new(), names(2));
            let before = rows.len();
            rows.push_row(&row);
            assert_eq!(rows.finish(RowsEnd::Done)[before], byte);
        }
    }

    #[test]
    fn batch_sizes_match_c_dqlite() {
        // One integer per row in a column with a short name: 16 bytes each, 24 without rows.
        for (count, body) in [(253, 4072), (254, 4088), (255, 4104), (0, 24)] {
            let mut rows = RowsEncoder::begin(Vec::new(), names(1));
            for i in 0..count {
                rows.push_row(&[ValueRef::Integer(i)]);
            }
            let message = rows.finish(RowsEnd::Done);
            assert_eq!(message.len() - Header::SIZE, body);
        }
    }

    #[test]
    fn discard_restores_the_buffer() {
        let mut rows = RowsEncoder::begin(b"before".to_vec(), names(1));
        rows.push_row(&[ValueRef::Null]);
        assert_eq!(rows.len(), 8 + 16 + 16);
        assert_eq!(rows.rows(), 1);
        assert!(!rows.is_empty());
        assert_eq!(rows.discard(), b"before");
    }

    #[test]
    fn oversized_column_count_is_rejected() {
        for count in [2, u64::MAX / 8, u64::MAX] {
            let mut body = count.to_le_bytes().to_vec();
            body.extend_from_slice(&[0; 8]);
            assert!(is_incomplete(Rows::decode(&body)));
        }
    }

    #[test]
    fn batch_without_columns_has_no_rows() {
        assert_eq!(all_rows(&[0; 16]), Err(malformed_at("end of rows", 8)));
    }

    #[test]
    fn unknown_type_code_is_malformed() {
        let mut rows = RowsEncoder::begin(Vec::new(), names(1));
        rows.push_row(&[ValueRef::Integer(1)]);
        let mut message = rows.finish(RowsEnd::Done);
        for code in [0, 6, 7, 8, 12, 13, 14, 15] {
            message[8 + 16] = code;
            assert_eq!(
                all_rows(&message[8..]),
                Err(malformed_at("column type", 16))
            );
        }
    }

    proptest! {
        #[test]
        fn rows_round_trip_and_reject_truncation(
            columns in 1usize..20,
            values in proptest::collection::vec(any_value(), 0..60),
            part: bool,
        ) {
            let end = if part { RowsEnd::Part } else { RowsEnd::Done };
            let mut encoder = RowsEncoder::begin(Vec::new(), names(columns));
            let want: Vec<Vec<Value>> =
                values.chunks_exact(columns).map(<[Value]>::to_vec).collect();
            for row in &want {
                let row: Vec<ValueRef<'_>> = row.iter().map(Value::as_value_ref).collect();
                encoder.push_row(&row);
            }
            let message = encoder.finish(end);
            let body = &message[Header::SIZE..];
            prop_assert_eq!(
                Header::decode(&message).map(|h| h.body_size()),
                Ok(body.len() as u64)
            );
            prop_assert_eq!(all_rows(body), Ok((want, Some(end))));
            for len in 0..body.len() {
                prop_assert!(all_rows(&body[..len]).is_err());
            }
        }
    }
}
