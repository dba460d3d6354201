//! Batches: several statements in one request, and all their results in one response. This is a dq extension.
//!
//! `proto-spec/client.md` has the layout and the rules. Build a request with [`Options::begin`] and [`put_script`], and
//! a response with [`ResultsEncoder`].
//!
//! Batches are not variants of [`Request`](crate::Request) and [`Response`](crate::Response), because applications may
//! match on those exhaustively. Their decoders reject batches, just as servers without batch support do.

mod expectation;

use std::net::{IpAddr, Ipv6Addr};

use crate::codec::{DecodeError, Reader, WORD, put_blob, put_i64, put_text, put_u32, put_u64};
use crate::codec::{malformed_at, put_zeros};
use crate::header::{
    Header, SCHEMA_DQ, begin_message, finish_message, request_type, response_type,
};
use crate::rows::{Rows, RowsEncoder, RowsEnd};
use crate::value::{ValueRef, ValueType};
pub use expectation::{Counted, Expectation, Expectations, put_expectations};

/// Takes the place of EXEC_SQL's SQL string, so that a server that ignores the schema reports a syntax error.
const MARKER: &[u8] = b"BATCH";

/// The schema of an [`Options::checked`] batch. The previous release sends it along with the flag.
const SCHEMA_CHECKED: u8 = 114;

/// The same for [`Options::foreign_keys_off`].
const SCHEMA_FOREIGN_KEYS: u8 = 115;

/// Flag in the type code of a named parameter.
const NAMED: u64 = 0x100;

/// The failure code with which servers that do not support batches reject one.
pub const UNSUPPORTED: u64 = 1;

/// The error code of a script that does not meet its [`Expectation`]: an extension of `SQLITE_ERROR`.
pub const ROW_COUNT: u64 = 1 | 113 << 8;

/// The failure message of a node that cannot confirm that its data is fresh enough, because it has no leader.
pub const NO_LEADER: &str = "no leader is known";

/// The error message of the scripts that follow the error which has ended a batch.
pub const NOT_RUN: &str = "not run: an earlier error has ended the request";

/// The error message of a `PRAGMA foreign_keys` that comes too late in an [`Options::transaction`].
pub const LATE_FOREIGN_KEYS: &str = "PRAGMA foreign_keys has no effect once a transaction has \
    written: set it once, in the first statement of the request";

/// The error message of an isolated batch that only switches foreign keys.
pub const LONE_FOREIGN_KEYS: &str = "PRAGMA foreign_keys has no effect on later requests: send it \
    first in the same request as the statements that need it, with `transaction`";

/// The idle transaction timeout, in milliseconds, of a connection that has set [`Options::short_idle_timeout`].
pub const SHORT_IDLE_TIMEOUT_MS: u64 = 5000;

/// Returns the error message of a statement whose rows exceed [`Options::rows_limit`].
pub fn too_large(limit: usize, took_effect: bool) -> String {
    let mib = limit.div_ceil(1 << 20);
    if took_effect {
        // HTTP clients have only this text to tell that they must not retry.
        format!("carried out, but its answer has more than {mib} MiB")
    } else {
        format!("the result has more than {mib} MiB: ask for fewer rows")
    }
}

/// How a batch runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// Statements that write fail with code 8.
    pub read_only: bool,
    /// The batch runs as if on a fresh SQLite connection, and leaves no state behind.
    pub isolated: bool,
    /// The batch is one transaction, which the first error rolls back. Implies `isolated`, unless it is `checked`.
    pub transaction: bool,
    /// Nothing runs after the first error.
    pub stop_on_error: bool,
    /// The batch stops before the first statement that has result columns.
    pub stop_at_rows: bool,
    /// Results include their durations.
    pub timings: bool,
    /// The column names count against [`Options::rows_limit`] in every row, because the client will repeat them.
    pub names_in_rows: bool,
    /// Statements are prepared but not executed. The first one that may write fails with code 8 and stops the batch.
    pub prepare_only: bool,
    /// From now on, the connection is closed if its open transaction keeps other writers waiting for
    /// [`SHORT_IDLE_TIMEOUT_MS`] without a request.
    pub short_idle_timeout: bool,
    /// A result column that comes from a table is named `TABLE.COLUMN`. Nodes that do not know this flag close the
    /// connection.
    pub qualify_columns: bool,
    /// Each script has an [`Expectation`], and behaves as it would in a request of its own on this session. Implies
    /// `transaction`.
    pub checked: bool,
    /// An isolated batch starts with foreign keys off. They may stay off until the session's next isolated batch.
    pub foreign_keys_off: bool,
    /// Maximum total size of the rows and error messages in the response, in bytes of content.
    pub rows_limit: u32,
    /// Each statement waits at least this long for another client's transaction, regardless of the node's busy timeout.
    pub busy_timeout_ms: u32,
    /// Bounded staleness: a read-only session may miss writes that were acknowledged less than this long ago. With
    /// `u32::MAX` it reads whatever the node has.
    pub max_age_ms: u32,
    /// The client on whose behalf the batch is sent.
    pub client: Option<IpAddr>,
}

impl Options {
    /// Returns the start of a request body, to which [`put_script`] appends. In a checked batch, [`put_expectations`]
    /// comes first.
    pub fn begin(&self) -> Vec<u8> {
        let flags = [
            self.isolated,
            self.transaction,
            self.stop_on_error,
            self.stop_at_rows,
            self.timings,
            self.names_in_rows,
            self.prepare_only,
            self.short_idle_timeout,
            self.qualify_columns,
            self.checked,
            self.foreign_keys_off,
        ];
        let flags = flags
            .iter()
            .zip(0..)
            .map(|(&set, bit)| u32::from(set) << bit);
        let client = match self.client {
            None => Ipv6Addr::UNSPECIFIED,
            Some(IpAddr::V4(address)) => address.to_ipv6_mapped(),
            Some(IpAddr::V6(address)) => address,
        };
        let mut out = Vec::with_capacity(256);
        put_u64(&mut out, 0);
        put_text(&mut out, MARKER);
        put_u32(&mut out, flags.sum());
        put_u32(&mut out, self.rows_limit);
        put_u32(&mut out, self.busy_timeout_ms);
        put_u32(&mut out, self.max_age_ms);
        out.extend_from_slice(&client.octets());
        out
    }

    fn decode(reader: &mut Reader<'_>, read_only: bool) -> Result<Options, DecodeError> {
        if reader.u64()? != 0 || reader.text()? != MARKER {
            return Err(malformed_at("batch marker", 0));
        }
        let flags = reader.u32()?;
        if flags >> 11 != 0 {
            return Err(reader.malformed("batch flags", 4));
        }
        let flag = |bit: u32| flags >> bit & 1 == 1;
        Ok(Options {
            read_only,
            isolated: flag(0) || flag(1) && !flag(9),
            transaction: flag(1) || flag(9),
            stop_on_error: flag(2),
            stop_at_rows: flag(3),
            timings: flag(4),
            names_in_rows: flag(5),
            prepare_only: flag(6),
            short_idle_timeout: flag(7),
            qualify_columns: flag(8),
            checked: flag(9),
            foreign_keys_off: flag(10),
            rows_limit: reader.u32()?,
            busy_timeout_ms: reader.u32()?,
            max_age_ms: reader.u32()?,
            client: {
                let mut octets = [0; 16];
                octets.copy_from_slice(reader.bytes(16)?);
                let address = Ipv6Addr::from(octets);
                (!address.is_unspecified()).then(|| address.to_canonical())
            },
        })
    }
}

/// The value of a parameter, with its name if it is bound by name.
pub type Parameter<'a> = (Option<&'a [u8]>, ValueRef<'a>);

/// Appends a script, one or more statements with their parameters, to the body of a request.
pub fn put_script<'v>(
    out: &mut Vec<u8>,
    sql: &[u8],
    parameters: impl IntoIterator<Item = Parameter<'v>>,
) {
    // With a terminating NUL, SQLite parses the SQL in place instead of copying it.
    put_u64(out, sql.len() as u64 + 1);
    out.extend_from_slice(sql);
    put_zeros(out, WORD - sql.len() % WORD);
    put_u64(out, 0);
    let start = out.len();
    for (name, value) in parameters {
        let code = u64::from(value.value_type().code());
        put_u64(out, if name.is_some() { code | NAMED } else { code });
        if let Some(name) = name {
            put_blob(out, name);
        }
        match value {
            ValueRef::Text(text) => put_blob(out, text),
            value => value.encode(out),
        }
    }
    let size = (out.len() - start) as u64;
    out[start - WORD..start].copy_from_slice(&size.to_le_bytes());
}

/// A batch request, borrowed from its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch<'a> {
    /// How it runs.
    pub options: Options,
    body: &'a [u8],
    expectations: &'a [u8],
    scripts: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Decodes and validates the whole body. `read_only` comes from the request type, since it is not in the body.
    ///
    /// # Errors
    /// The body is truncated, has an unknown flag or type, or is checked and does not have one expectation per script.
    pub fn decode(body: &'a [u8], read_only: bool) -> Result<Batch<'a>, DecodeError> {
        let mut reader = Reader::new(body);
        let options = Options::decode(&mut reader, read_only)?;
        let expectations = if options.checked { reader.blob()? } else { &[] };
        let mut unmatched = Reader::new(expectations);
        let scripts = reader.rest();
        while !reader.is_empty() {
            if options.checked {
                Expectation::decode(&mut unmatched)?;
            }
            let mut parameters = Reader::new(decode_script(&mut reader)?.parameters.0);
            while !parameters.is_empty() {
                decode_parameter(&mut parameters)?;
            }
        }
        if !unmatched.is_empty() {
            return Err(reader.malformed("number of expectations", 0));
        }
        Ok(Batch {
            options,
            body,
            expectations,
            scripts,
        })
    }

    /// Like [`Batch::decode`], for a whole message. Returns `None` if the message is not a batch.
    pub fn from_message(header: &Header, body: &'a [u8]) -> Option<Result<Batch<'a>, DecodeError>> {
        let read_only = header.kind == request_type::QUERY_SQL;
        let is_batch = matches!(
            header.schema,
            SCHEMA_DQ | SCHEMA_CHECKED | SCHEMA_FOREIGN_KEYS
        ) && (read_only || header.kind == request_type::EXEC_SQL);
        is_batch.then(|| Batch::decode(body, read_only))
    }

    /// Appends the whole message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let kind = if self.options.read_only {
            request_type::QUERY_SQL
        } else {
            request_type::EXEC_SQL
        };
        let schema = if self.options.foreign_keys_off {
            SCHEMA_FOREIGN_KEYS
        } else if self.options.checked {
            SCHEMA_CHECKED
        } else {
            SCHEMA_DQ
        };
        let start = begin_message(out);
        out.extend_from_slice(self.body);
        finish_message(out, start, kind, schema);
    }

    /// Returns the expectations of the scripts. There are none unless the batch is checked.
    pub fn expectations(&self) -> Expectations<'a> {
        Expectations(self.expectations)
    }

    /// Returns the scripts in order.
    pub fn scripts(&self) -> Scripts<'a> {
        Scripts(self.scripts)
    }
}

/// An iterator over the scripts of a decoded batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scripts<'a>(pub &'a [u8]);

/// One or more statements with their parameters. A script produces one result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Script<'a> {
    /// The SQL. It is followed by a NUL in the body.
    pub sql: &'a [u8],
    /// The parameters.
    pub parameters: Parameters<'a>,
}

/// An iterator over the parameters of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameters<'a>(pub &'a [u8]);

impl<'a> Iterator for Scripts<'a> {
    type Item = Script<'a>;

    #[inline]
    fn next(&mut self) -> Option<Script<'a>> {
        take(&mut self.0, decode_script)
    }
}

impl<'a> Iterator for Parameters<'a> {
    type Item = Parameter<'a>;

    #[inline]
    fn next(&mut self) -> Option<Parameter<'a>> {
        take(&mut self.0, decode_parameter)
    }
}

/// Decodes the next item from bytes that have already been validated.
#[inline]
fn take<'a, T>(
    bytes: &mut &'a [u8],
    decode: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Option<T> {
    let mut reader = Reader::new(bytes);
    let item = decode(&mut reader).ok()?;
    *bytes = reader.rest();
    Some(item)
}

#[inline]
fn decode_script<'a>(reader: &mut Reader<'a>) -> Result<Script<'a>, DecodeError> {
    let malformed = reader.malformed("SQL of a batch", 0);
    Ok(Script {
        sql: reader.blob()?.strip_suffix(&[0]).ok_or(malformed)?,
        parameters: Parameters(reader.blob()?),
    })
}

#[inline]
fn decode_parameter<'a>(reader: &mut Reader<'a>) -> Result<Parameter<'a>, DecodeError> {
    let code = reader.u64()?;
    let value_type = u8::try_from(code & !NAMED).ok();
    let value_type = value_type.and_then(ValueType::from_code);
    let value_type = value_type.filter(|found| *found != ValueType::UnixTime);
    let value_type = value_type.ok_or(reader.malformed("parameter type", WORD))?;
    let name = (code & NAMED != 0).then(|| reader.blob()).transpose()?;
    let value = match value_type {
        ValueType::Text => ValueRef::Text(reader.blob()?),
        other => ValueRef::decode(other, reader)?,
    };
    Ok((name, value))
}

const FAILED: u32 = 0;
const DONE: u32 = 1;
const ROWS: u32 = 2;

/// The result of a script: that of its last statement, or of the one that failed.
#[derive(Debug, Clone, PartialEq)]
pub enum ScriptResult<'a> {
    /// A statement failed, and the rest of the script has not run.
    Failed {
        /// An SQLite extended result code.
        code: u64,
        /// The message.
        message: &'a [u8],
        /// The number of earlier statements whose effects were kept. A checked batch keeps none, and has the script's
        /// position here instead: from 1, or 0 if BEGIN or COMMIT failed.
        completed: u32,
    },
    /// The statement has no columns. In a checked batch, the values are the connection's, as in a RESULT response.
    Done {
        /// The last row id, if the statement is an INSERT that changed rows. Otherwise 0.
        last_insert_id: i64,
        /// The number of rows that the statement changed.
        rows_affected: u64,
    },
    /// The statement has columns.
    Rows {
        /// The statement may have written.
        writes: bool,
        /// The declared type of each column; empty for an expression.
        types: Vec<&'a [u8]>,
        /// All rows.
        rows: Rows<'a>,
    },
}

/// An iterator over the results in a response, each with its duration in microseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Results<'a>(&'a [u8]);

impl<'a> Results<'a> {
    /// Returns the results in the body of a response.
    ///
    /// # Errors
    /// The body is empty.
    pub fn decode(body: &'a [u8]) -> Result<Results<'a>, DecodeError> {
        let mut reader = Reader::new(body);
        reader.u64()?;
        Ok(Results(reader.rest()))
    }

    /// Wraps bytes that came from [`Results::as_bytes`].
    pub fn from_bytes(bytes: &'a [u8]) -> Results<'a> {
        Results(bytes)
    }

    /// Returns the encoded results.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.0
    }
}

impl<'a> Iterator for Results<'a> {
    type Item = Result<(ScriptResult<'a>, u64), DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let mut reader = Reader::new(self.0);
        let result = decode_result(&mut reader);
        self.0 = if result.is_ok() { reader.rest() } else { &[] };
        Some(result)
    }
}

fn decode_result<'a>(reader: &mut Reader<'a>) -> Result<(ScriptResult<'a>, u64), DecodeError> {
    let (kind, detail, micros) = (reader.u32()?, reader.u32()?, reader.u64()?);
    let result = match kind {
        FAILED => ScriptResult::Failed {
            code: reader.u64()?,
            message: reader.text()?,
            completed: detail,
        },
        DONE => ScriptResult::Done {
            last_insert_id: reader.i64()?,
            rows_affected: reader.u64()?,
        },
        ROWS => {
            let count = reader.count(WORD)?;
            let types = (0..count).map(|_| reader.text());
            let types = types.collect::<Result<_, _>>()?;
            let size = Header::decode(reader.bytes(Header::SIZE)?)?.checked_body_size(u64::MAX)?;
            ScriptResult::Rows {
                writes: detail != 0,
                types,
                rows: Rows::decode(reader.bytes(size)?)?,
            }
        }
        _ => return Err(reader.malformed("kind of result", 2 * WORD)),
    };
    Ok((result, micros))
}

/// Writes a RESULTS message.
#[derive(Debug)]
pub struct ResultsEncoder {
    /// Empty while `rows` has the buffer.
    out: Vec<u8>,
    rows: Option<RowsEncoder>,
    /// The offset of the last result.
    last: usize,
}

impl Default for ResultsEncoder {
    fn default() -> ResultsEncoder {
        let mut out = Vec::with_capacity(256);
        begin_message(&mut out);
        put_u64(&mut out, 0);
        ResultsEncoder {
            last: out.len(),
            out,
            rows: None,
        }
    }
}

impl ResultsEncoder {
    /// Returns the size of the message so far, in bytes. Between results, it can serve as a mark for
    /// [`ResultsEncoder::truncate`].
    pub fn size(&self) -> usize {
        match &self.rows {
            Some(rows) => rows.buffer_len(),
            None => self.out.len(),
        }
    }

    /// Removes the results after a mark.
    pub fn truncate(&mut self, mark: usize) {
        self.discard_rows();
        self.out.truncate(mark);
    }

    /// Like [`ResultsEncoder::truncate`], but returns the removed results for [`Results::from_bytes`].
    pub fn split_off(&mut self, mark: usize) -> Vec<u8> {
        self.discard_rows();
        self.out.split_off(mark)
    }

    /// Adds [`ScriptResult::Failed`], discarding any unfinished rows.
    pub fn failed(&mut self, code: u64, message: &[u8], completed: u32) {
        self.begin(FAILED, completed);
        put_u64(&mut self.out, code);
        put_text(&mut self.out, message);
    }

    /// Adds [`ScriptResult::Done`].
    pub fn done(&mut self, last_insert_id: i64, rows_affected: u64) {
        self.begin(DONE, 0);
        put_i64(&mut self.out, last_insert_id);
        put_u64(&mut self.out, rows_affected);
    }

    /// Begins [`ScriptResult::Rows`] with the name and the declared type of each column.
    pub fn begin_rows<'c>(
        &mut self,
        writes: bool,
        columns: impl ExactSizeIterator<Item = (&'c [u8], &'c [u8])> + Clone,
    ) {
        self.begin(ROWS, u32::from(writes));
        put_u64(&mut self.out, columns.len() as u64);
        for (_, declared) in columns.clone() {
            put_text(&mut self.out, declared);
        }
        let out = std::mem::take(&mut self.out);
        self.rows = Some(RowsEncoder::begin(out, columns.map(|(name, _)| name)));
    }

    /// Adds a row to the current result.
    ///
    /// # Panics
    /// If there is not exactly one value per column.
    pub fn push_row<'v>(&mut self, values: impl IntoIterator<Item = ValueRef<'v>>) {
        if let Some(rows) = &mut self.rows {
            rows.push_values(values);
        }
    }

    /// Finishes the rows of the current result.
    pub fn end_rows(&mut self) {
        if let Some(rows) = self.rows.take() {
            self.out = rows.finish(RowsEnd::Done);
        }
    }

    /// Discards the current result if its rows are unfinished.
    pub fn discard_rows(&mut self) {
        if let Some(rows) = self.rows.take() {
            self.out = rows.discard();
            self.out.truncate(self.last);
        }
    }

    /// Sets the duration of the result that was just completed.
    pub fn set_duration(&mut self, micros: u64) {
        if let Some(field) = self.out.get_mut(self.last + WORD..self.last + 2 * WORD) {
            field.copy_from_slice(&micros.to_le_bytes());
        }
    }

    /// Returns the message with its header.
    pub fn finish(mut self) -> Vec<u8> {
        self.discard_rows();
        finish_message(&mut self.out, 0, response_type::RESULTS, 0);
        self.out
    }

    fn begin(&mut self, kind: u32, detail: u32) {
        self.discard_rows();
        self.last = self.out.len();
        put_u32(&mut self.out, kind);
        put_u32(&mut self.out, detail);
        put_u64(&mut self.out, 0);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn request_round_trips_and_rejects_truncation() {
        let options = Options {
            read_only: true,
            isolated: true,
            timings: true,
            names_in_rows: true,
            short_idle_timeout: true,
            qualify_columns: true,
            rows_limit: 7,
            busy_timeout_ms: 8,
            max_age_ms: 9,
            client: Some([10, 0, 0, 1].into()),
            ..Options::default()
        };
        let parameters = [
            (None, ValueRef::Text(b"a\0b")),
            (Some(&b""[..]), ValueRef::Float(0.1)),
        ];
        let mut body = options.begin();
        let head = body.len();
        put_script(&mut body, b"SELECT ?", parameters);
        let batch = Batch::decode(&body, true).unwrap();
        assert_eq!(batch.options, options);
        let scripts: Vec<_> = batch.scripts().collect();
        assert_eq!((scripts.len(), scripts[0].sql), (1, &b"SELECT ?"[..]));
        assert_eq!(scripts[0].parameters.collect::<Vec<_>>(), parameters);
        for length in (0..body.len()).filter(|length| *length != head) {
            assert!(Batch::decode(&body[..length], true).is_err(), "{length}");
        }
    }

    #[test]
    fn checked_batch_needs_one_expectation_per_script() {
        let options = Options {
            transaction: true,
            checked: true,
            ..Options::default()
        };
        let expectation = Expectation {
            counted: Counted::Returned,
            min: 1,
            max: 2,
        };
        for count in 0..3 {
            let mut body = options.begin();
            put_expectations(&mut body, std::iter::repeat_n(expectation, count));
            put_script(&mut body, b"SELECT 1", []);
            let decoded = Batch::decode(&body, false).ok();
            let decoded = decoded.map(|it| (it.options, it.expectations().collect()));
            assert_eq!(decoded, (count == 1).then(|| (options, vec![expectation])));
        }
    }

    #[test]
    fn failure_replaces_unfinished_rows() {
        let mut encoder = ResultsEncoder::default();
        encoder.done(3, 1);
        encoder.set_duration(5);
        encoder.begin_rows(false, [(&b"a"[..], &b"INT"[..])].into_iter());
        encoder.push_row([ValueRef::Integer(1)]);
        encoder.failed(19, b"no", 2);
        let message = encoder.finish();
        let results = Results::decode(&message[Header::SIZE..]).unwrap();
        let done = ScriptResult::Done {
            last_insert_id: 3,
            rows_affected: 1,
        };
        let failed = ScriptResult::Failed {
            code: 19,
            message: b"no",
            completed: 2,
        };
        assert_eq!(
            results.collect::<Vec<_>>(),
            [Ok((done, 5)), Ok((failed, 0))]
        );
    }

    proptest! {
        #[test]
        fn decoders_accept_arbitrary_input(words in proptest::collection::vec(0u64..20, 0..30)) {
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            let body = [Options::default().begin(), bytes.clone()].concat();
            if let Ok(batch) = Batch::decode(&body, false) {
                prop_assert!(batch.scripts().count() <= words.len() / 3);
            }
            prop_assert!(Results::from_bytes(&bytes).count() <= words.len());
        }
    }
}
