//! Results of statements as JSON:
//!
//! ```json
//! {"results": [{"last_insert_id": 1, "rows_affected": 1},
//!              {"columns": ["a"], "types": ["integer"], "values": [[1], [2]]},
//!              {"error": "no such table: t",
//!               "error_v2": {"message": "no such table: t", "sqlite": {"code": 1, "extended_code": 1}}}]}
//! ```
//!
//! The node limits rows and error messages to [`RESPONSE_MAX`] bytes together, by the sizes of their values. Escapes and
//! base64 add to that, so the limit is checked again here, except for a transaction that has committed: an error in a
//! transaction always means that it was rolled back. For that reason the node counts them itself in a write transaction.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use dq_client::Error;
use dq_wire::batch::{self, Options, ScriptResult};
use dq_wire::rights::{NOT_AUTHORIZED, REFUSAL_PREFIX};
use dq_wire::{Rows, ValueRef};
use serde::Serialize;

use super::{READONLY, UNKNOWN, types};
use crate::http::parameters::Parameters;
use crate::http::response::RESPONSE_MAX;
use crate::sql::errors::explain;

/// The result format that a client asked for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ResultFormat {
    /// Rows as objects.
    pub(super) associative: bool,
    /// Blobs as arrays of bytes, not in base64.
    pub(super) blob_array: bool,
    /// The duration of each statement.
    pub(super) timings: bool,
    errors: ErrorFormat,
}

/// The fields of a failed statement's result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ErrorFormat {
    #[default]
    Both,
    /// Only `error`.
    V1,
    /// Only `error_v2`.
    V2,
}

impl ResultFormat {
    pub(super) fn of(parameters: &Parameters) -> ResultFormat {
        ResultFormat {
            associative: parameters.has("associative"),
            blob_array: parameters.has("blob_array"),
            timings: parameters.has("timings"),
            errors: match parameters.get("errors") {
                Some("v1" | "V1") => ErrorFormat::V1,
                Some("v2" | "V2") => ErrorFormat::V2,
                _ => ErrorFormat::Both,
            },
        }
    }
}

/// A response that is being written.
#[derive(Debug)]
pub(super) struct Results {
    out: Vec<u8>,
    form: ResultFormat,
    began: Instant,
    /// The size at which rows and messages are refused.
    limit: usize,
    /// The statements ran in a transaction that failed.
    is_rolled_back: bool,
}

const HEAD: &[u8] = b"{\"results\":[";

/// Marks a write that `?transaction` has undone. It is not an `error`, because rqlite's clients take the first result
/// with one for the statement that failed.
const ROLLED_BACK: &str = "\"rolled_back\":true";

/// Characters of an error message that are kept when the response is full.
const MESSAGE_MIN: usize = 100;

impl Results {
    pub(super) fn new(form: ResultFormat) -> Results {
        Results {
            out: HEAD.to_vec(),
            form,
            began: Instant::now(),
            limit: RESPONSE_MAX,
            is_rolled_back: false,
        }
    }

    /// Returns the JSON.
    pub(super) fn finish(mut self, sequence: Option<u64>) -> Vec<u8> {
        self.put("]");
        if let Some(sequence) = sequence {
            self.put(&format!(",\"sequence_number\":{sequence}"));
        }
        self.time(self.began.elapsed());
        self.put("}");
        self.out
    }

    /// Adds the encoded results of a batch that ran with these options.
    pub(super) fn add_all(&mut self, encoded: &[u8], options: &Options) {
        let is_query = options.read_only;
        let is_atomic_write = options.transaction && !is_query;
        self.is_rolled_back = is_atomic_write && error_codes(encoded).any(|code| code.is_some());
        if is_atomic_write && !self.is_rolled_back {
            self.limit = usize::MAX;
        }
        for result in batch::Results::from_bytes(encoded) {
            let (result, micros) = match result {
                Ok(result) => result,
                Err(error) => {
                    return self.error(&format!("bad response: {error}; {UNKNOWN}"), None);
                }
            };
            let took = Duration::from_micros(micros);
            match result {
                ScriptResult::Failed {
                    code,
                    message,
                    completed,
                } => {
                    let error = Error::failure(code, message);
                    let text = describe(&error, is_query);
                    let text = match completed {
                        1.. if !is_query => format!(
                            "{text}; this is statement {} of the script, and those before it were executed",
                            u64::from(completed) + 1
                        ),
                        _ => text,
                    };
                    self.error(&text, error.sqlite_code());
                }
                ScriptResult::Done {
                    last_insert_id,
                    rows_affected,
                } => self.done(last_insert_id, rows_affected, took),
                ScriptResult::Rows {
                    writes,
                    types,
                    rows,
                } => {
                    let mark = self.out.len();
                    if self.rows(&types, rows, took).is_err() {
                        self.out.truncate(mark);
                        let took_effect = writes && !options.transaction;
                        self.error(&batch::too_large(RESPONSE_MAX, took_effect), None);
                    } else if writes && self.is_rolled_back {
                        self.out.pop();
                        self.put(&format!(",{ROLLED_BACK}}}"));
                    }
                }
            }
        }
    }

    /// Adds the result of a statement that failed, with SQLite's extended code if it has one.
    pub(super) fn error(&mut self, message: &str, code: Option<i32>) {
        self.separate();
        let mut text = to_json(&message);
        if self.reserve(2 * text.len()).is_err() {
            text = to_json(&String::from_iter(message.chars().take(MESSAGE_MIN)));
        }
        let codes = code
            .filter(|code| *code != 0)
            .map_or_else(String::new, |code| {
                format!(
                    ",\"sqlite\":{{\"code\":{},\"extended_code\":{code}}}",
                    code & 0xff
                )
            });
        let (v1, v2) = (
            format!("\"error\":{text}"),
            format!("\"error_v2\":{{\"message\":{text}{codes}}}"),
        );
        self.put(&match self.form.errors {
            ErrorFormat::Both => format!("{{{v1},{v2}}}"),
            ErrorFormat::V1 => format!("{{{v1}}}"),
            ErrorFormat::V2 => format!("{{{v2}}}"),
        });
    }

    /// Adds the same error for this many statements, or for as many as fit.
    pub(super) fn repeat_error(&mut self, message: &str, count: usize) {
        for _ in 0..count.min(RESPONSE_MAX / (2 * message.len() + 48)) {
            self.error(message, None);
        }
    }

    /// Adds the result of a statement without columns. Numbers that are 0 are left out, as rqlite does.
    fn done(&mut self, last_insert_id: i64, rows_affected: u64, took: Duration) {
        let before = self.out.len();
        let fields = [
            (last_insert_id != 0).then(|| format!("\"last_insert_id\":{last_insert_id}")),
            (rows_affected != 0).then(|| format!("\"rows_affected\":{rows_affected}")),
            self.is_rolled_back.then(|| ROLLED_BACK.to_owned()),
            (self.form.associative).then(|| "\"rows\":null".to_owned()),
            (self.form.timings).then(|| format!("\"time\":{:?}", took.as_secs_f64())),
        ];
        self.separate();
        self.put("{");
        for (at, field) in fields.iter().flatten().enumerate() {
            self.put(if at == 0 { "" } else { "," });
            self.put(field);
        }
        self.put("}");
        // A client has to learn what each of its writes did, however many there are.
        self.limit = self.limit.saturating_add(self.out.len() - before);
    }

    fn rows(&mut self, types: &[&[u8]], mut rows: Rows<'_>, took: Duration) -> io::Result<()> {
        let text = |bytes: &&[u8]| String::from_utf8_lossy(bytes).into_owned();
        let names: Vec<String> = rows.columns().iter().map(text).collect();
        let mut table = self.table(types.iter().map(|it| text(it).to_lowercase()).collect());
        let mut row = Vec::new();
        while rows.next_row(&mut row).map_err(io::Error::other)? {
            table.row(names.iter().map(String::as_str).zip(row.iter().copied()))?;
        }
        table.end(&names, took)
    }

    /// Begins the result of a query, whose columns were declared with these types.
    pub(super) fn table(&mut self, types: Vec<String>) -> Table<'_> {
        self.separate();
        Table {
            start: self.out.len(),
            hold_texts: types.iter().map(|name| types::is_text(name)).collect(),
            types,
            results: self,
        }
    }

    fn put(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    fn json(&mut self, value: &(impl Serialize + ?Sized)) -> io::Result<()> {
        Ok(serde_json::to_writer(self, value)?)
    }

    /// Writes a comma if an earlier result precedes.
    fn separate(&mut self) {
        if self.out.len() > HEAD.len() {
            self.put(",");
        }
    }

    fn time(&mut self, took: Duration) {
        if self.form.timings {
            self.put(&format!(",\"time\":{:?}", took.as_secs_f64()));
        }
    }

    /// Writes a value and returns the name of its type. In a text column, a blob that is valid UTF-8 is written as a
    /// string.
    fn value(&mut self, value: ValueRef<'_>, holds_text: bool) -> io::Result<&'static str> {
        let (written, name) = match value {
            ValueRef::Null => (self.write_all(b"null"), ""),
            ValueRef::Integer(n) => (self.json(&n), "integer"),
            ValueRef::UnixTime(n) => match types::unix_time(n) {
                Some(date) => (self.json(&date), "integer"),
                None => (self.json(&n), "integer"),
            },
            // As `sqlite3` writes them.
            ValueRef::Float(f64::INFINITY) => (self.write_all(b"1e999"), "real"),
            ValueRef::Float(f64::NEG_INFINITY) => (self.write_all(b"-1e999"), "real"),
            ValueRef::Float(x) => (write!(self, "{x:?}"), "real"),
            ValueRef::Boolean(word) => (self.json(&(word != 0)), "boolean"),
            ValueRef::Text(text) => (self.text(text), "text"),
            ValueRef::Iso8601(text) => {
                let date = types::date(&String::from_utf8_lossy(text));
                (self.json(&date), "text")
            }
            ValueRef::Blob(blob) => (self.blob(blob, holds_text), "blob"),
        };
        written.map(|()| name)
    }

    fn text(&mut self, text: &[u8]) -> io::Result<()> {
        self.reserve(text.len())?;
        self.json(&String::from_utf8_lossy(text))
    }

    fn blob(&mut self, blob: &[u8], holds_text: bool) -> io::Result<()> {
        if holds_text && let Ok(text) = str::from_utf8(blob) {
            return self.json(text);
        }
        if self.form.blob_array {
            return self.json(blob);
        }
        self.reserve(blob.len().div_ceil(3) * 4)?;
        self.put("\"");
        let mut encoder = EncoderWriter::new(&mut self.out, &STANDARD);
        encoder.write_all(blob)?;
        encoder.finish()?.push(b'"');
        Ok(())
    }

    /// Fails unless this many more bytes fit.
    fn reserve(&self, bytes: usize) -> io::Result<()> {
        if self.out.len() + bytes > self.limit {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(())
    }
}

impl Write for Results {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.reserve(bytes.len())?;
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the error code of each of these encoded results; `None` for a success.
pub(super) fn error_codes(encoded: &[u8]) -> impl Iterator<Item = Option<u64>> {
    batch::Results::from_bytes(encoded).map(|result| match result {
        Ok((ScriptResult::Failed { code, .. }, _)) => Some(code),
        _ => None,
    })
}

/// Returns the message for the first statement that the node has refused for lack of a right.
pub(super) fn refusal(encoded: &[u8]) -> Option<String> {
    batch::Results::from_bytes(encoded).find_map(|result| match result {
        Ok((ScriptResult::Failed { code, message, .. }, _))
            if code == NOT_AUTHORIZED && message.starts_with(REFUSAL_PREFIX.as_bytes()) =>
        {
            Some(String::from_utf8_lossy(message).into_owned())
        }
        _ => None,
    })
}

/// Returns the text for the error of a statement.
pub(super) fn describe(error: &Error, is_query: bool) -> String {
    match error.sqlite_code() {
        Some(code) if is_query && code == READONLY as i32 => {
            "a query cannot write: use /db/execute or /db/request".to_owned()
        }
        _ => explain(error),
    }
}

/// The result of a query that is being written. Its methods fail if the response gets too large.
#[derive(Debug)]
pub(super) struct Table<'r> {
    results: &'r mut Results,
    start: usize,
    /// The declared type of each column, or else that of its first value that is not NULL.
    types: Vec<String>,
    /// Whether each column has a declared text type.
    hold_texts: Vec<bool>,
}

impl Table<'_> {
    /// Adds a row: the name and the value of each column.
    pub(super) fn row<'v>(
        &mut self,
        cells: impl ExactSizeIterator<Item = (&'v str, ValueRef<'v>)>,
    ) -> io::Result<()> {
        self.types.resize(cells.len(), String::new());
        let results = &mut *self.results;
        let associative = results.form.associative;
        results.put(if results.out.len() > self.start {
            ","
        } else {
            ""
        });
        results.put(if associative { "{" } else { "[" });
        for (at, (column, value)) in cells.enumerate() {
            results.put(if at == 0 { "" } else { "," });
            if associative {
                results.json(column)?;
                results.put(":");
            }
            let name = results.value(value, self.hold_texts.get(at) == Some(&true))?;
            if self.types[at].is_empty() {
                self.types[at].push_str(name);
            }
        }
        results.put(if associative { "}" } else { "]" });
        Ok(())
    }

    /// Writes the parts around the rows.
    pub(super) fn end(mut self, names: &[String], took: Duration) -> io::Result<()> {
        self.types.resize(names.len(), String::new());
        let (results, start) = (self.results, self.start);
        let (head, end) = if results.form.associative {
            let types: BTreeMap<_, _> = names.iter().zip(&self.types).collect();
            (format!("{{\"types\":{},\"rows\":[", to_json(&types)), "]")
        } else {
            let (names, types) = (to_json(&names), to_json(&self.types));
            let head = format!("{{\"columns\":{names},\"types\":{types}");
            if results.out.len() == start {
                (head, "")
            } else {
                (head + ",\"values\":[", "]")
            }
        };
        results.reserve(head.len())?;
        results.out.splice(start..start, head.into_bytes());
        results.put(end);
        results.time(took);
        results.put("}");
        Ok(())
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("strings can be serialized")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(form: ResultFormat, rows: &[[ValueRef<'_>; 2]]) -> String {
        let mut results = Results::new(form);
        results.error("no \"such\" table", Some(2067));
        let mut table = results.table(Vec::new());
        for row in rows {
            let cells = ["a", "b"].into_iter().zip(*row);
            table.row(cells).expect("it is small");
        }
        let ended = table.end(&["a", "b"].map(String::from), Duration::ZERO);
        ended.expect("it is small");
        results.done(7, 1, Duration::ZERO);
        results.done(0, 0, Duration::ZERO);
        String::from_utf8(results.finish(None)).expect("text")
    }

    #[test]
    fn results_match_rqlite_formats() {
        let rows = [
            [ValueRef::Null, ValueRef::Text(b"x")],
            [ValueRef::Integer(1), ValueRef::Blob(b"\x00\xff")],
            [ValueRef::Float(2.0), ValueRef::Boolean(1)],
        ];
        assert_eq!(
            written(ResultFormat::default(), &rows),
            r#"{"results":[{"error":"no \"such\" table","error_v2":{"message":"no \"such\" table","sqlite":{"code":19,"extended_code":2067}}},{"columns":["a","b"],"types":["integer","text"],"values":[[null,"x"],[1,"AP8="],[2.0,true]]},{"last_insert_id":7,"rows_affected":1},{}]}"#
        );
        let form = ResultFormat {
            associative: true,
            blob_array: true,
            timings: false,
            errors: ErrorFormat::V1,
        };
        assert_eq!(
            written(form, &rows[1..2]),
            r#"{"results":[{"error":"no \"such\" table"},{"types":{"a":"integer","b":"blob"},"rows":[{"a":1,"b":[0,255]}]},{"last_insert_id":7,"rows_affected":1,"rows":null},{"rows":null}]}"#
        );
        let empty = written(ResultFormat::default(), &[]);
        let table = r#"{"columns":["a","b"],"types":["",""]},"#;
        assert!(empty.contains(table), "{empty}");
    }
}
