//! Results of statements as JSON:
//!
//! ```json
//! {"results": [{"last_insert_id": 1, "rows_affected": 1},
//!              {"columns": ["a"], "types": ["integer"], "values": [[1], [2]]},
//!              {"error": "no such table: t"}]}
//! ```
//!
//! They are written as they arrive, so an answer is in memory once.

use std::collections::BTreeMap;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dq_client::{Column, Done, Row, ValueRef};

use super::types;
use crate::http::parameters::Parameters;

/// Largest answer, bytes.
pub(super) const ANSWER_MAX: usize = 16 << 20;

/// The form of results that a client asks for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Form {
    /// Rows as objects.
    pub(super) associative: bool,
    /// Blobs as arrays of bytes, not in base64.
    pub(super) blob_array: bool,
    /// The duration of each statement.
    pub(super) timings: bool,
}

impl Form {
    pub(super) fn of(parameters: &Parameters) -> Form {
        Form {
            associative: parameters.has("associative"),
            blob_array: parameters.has("blob_array"),
            timings: parameters.has("timings"),
        }
    }
}

/// An answer that is being written.
#[derive(Debug)]
pub(super) struct Results {
    out: Vec<u8>,
    form: Form,
    began: Instant,
}

const HEAD: &[u8] = b"{\"results\":[";

impl Results {
    pub(super) fn new(form: Form) -> Results {
        Results {
            out: HEAD.to_vec(),
            form,
            began: Instant::now(),
        }
    }

    /// Returns the number of bytes, for [`Results::cut`].
    pub(super) fn mark(&self) -> usize {
        self.out.len()
    }

    /// Removes everything after this mark.
    pub(super) fn cut(&mut self, mark: usize) {
        self.out.truncate(mark);
    }

    /// Removes everything.
    pub(super) fn clear(&mut self) {
        self.cut(HEAD.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.out.len() == HEAD.len()
    }

    /// Returns the JSON.
    pub(super) fn finish(mut self, sequence: Option<u64>) -> Vec<u8> {
        self.put("]");
        if let Some(sequence) = sequence {
            self.put(&format!(",\"sequence_number\":{sequence}"));
        }
        self.time(self.began);
        self.put("}");
        self.out
    }

    /// Adds the result of a statement that failed.
    pub(super) fn error(&mut self, message: &str) {
        self.separate();
        self.put("{\"error\":");
        self.text(message);
        self.put("}");
    }

    /// Adds the result of a statement without columns. Numbers that are 0 are left out, as rqlite does.
    pub(super) fn done(&mut self, done: Option<Done>, inserts: bool, since: Instant) {
        self.separate();
        self.put("{");
        let before = self.mark();
        if let Some(done) = done {
            if inserts && done.last_insert_id != 0 {
                self.put(&format!("\"last_insert_id\":{}", done.last_insert_id));
            }
            if done.rows_affected != 0 {
                self.comma(before);
                self.put(&format!("\"rows_affected\":{}", done.rows_affected));
            }
        }
        if self.form.associative {
            self.comma(before);
            self.put("\"rows\":null");
        }
        if self.form.timings {
            self.comma(before);
            self.put(&format!("\"time\":{:?}", since.elapsed().as_secs_f64()));
        }
        self.put("}");
    }

    /// Begins the result of a query, whose columns may have been declared with types.
    pub(super) fn table(&mut self, declared: Option<Vec<String>>) -> Table<'_> {
        self.separate();
        let types = declared.unwrap_or_default();
        Table {
            start: self.mark(),
            hold_texts: types.iter().map(|name| types::is_text(name)).collect(),
            types,
            is_empty: true,
            since: Instant::now(),
            results: self,
        }
    }

    fn put(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    fn text(&mut self, text: &str) {
        serde_json::to_writer(&mut self.out, text).expect("memory takes every text");
    }

    /// Writes a comma behind an earlier result.
    fn separate(&mut self) {
        self.comma(HEAD.len());
    }

    /// Writes a comma if something follows the mark.
    fn comma(&mut self, mark: usize) {
        if self.out.len() > mark {
            self.put(",");
        }
    }

    fn time(&mut self, since: Instant) {
        if self.form.timings {
            self.put(&format!(",\"time\":{:?}", since.elapsed().as_secs_f64()));
        }
    }

    /// Writes a value, and returns its type's name. A blob in a column for texts is written as a text, if it is one.
    fn value(&mut self, value: ValueRef<'_>, holds_text: bool) -> &'static str {
        match value {
            ValueRef::Null => {
                self.put("null");
                ""
            }
            ValueRef::Integer(n) => {
                self.put(&n.to_string());
                "integer"
            }
            ValueRef::UnixTime(n) => {
                match types::unix_time(n) {
                    Some(date) => self.text(&date),
                    None => self.put(&n.to_string()),
                }
                "integer"
            }
            // As `sqlite3` writes it.
            ValueRef::Float(x) if x.is_infinite() => {
                self.put(if x < 0.0 { "-1e999" } else { "1e999" });
                "real"
            }
            ValueRef::Float(x) => {
                self.put(&format!("{x:?}"));
                "real"
            }
            ValueRef::Boolean(word) => {
                self.put(if word == 0 { "false" } else { "true" });
                "boolean"
            }
            ValueRef::Text(text) => {
                self.text(&String::from_utf8_lossy(text));
                "text"
            }
            ValueRef::Iso8601(text) => {
                self.text(&types::date(&String::from_utf8_lossy(text)));
                "text"
            }
            ValueRef::Blob(blob) => {
                if let (true, Ok(text)) = (holds_text, str::from_utf8(blob)) {
                    self.text(text);
                } else if self.form.blob_array {
                    serde_json::to_writer(&mut self.out, blob).expect("memory takes every blob");
                } else {
                    self.put("\"");
                    self.put(&STANDARD.encode(blob));
                    self.put("\"");
                }
                "blob"
            }
        }
    }
}

/// The result of a query that is being written.
#[derive(Debug)]
pub(super) struct Table<'r> {
    results: &'r mut Results,
    start: usize,
    /// The declared type of each column, or else that of its first value that is not NULL.
    types: Vec<String>,
    /// Whether each column was declared for texts.
    hold_texts: Vec<bool>,
    is_empty: bool,
    since: Instant,
}

/// The answer would be too large.
#[derive(Debug)]
pub(super) struct TooLarge;

impl Table<'_> {
    pub(super) fn row(&mut self, row: &Row<'_>) -> Result<(), TooLarge> {
        let columns = row.columns();
        self.types.resize(columns.len(), String::new());
        let results = &mut *self.results;
        let associative = results.form.associative;
        results.put(if self.is_empty { "" } else { "," });
        self.is_empty = false;
        results.put(if associative { "{" } else { "[" });
        for (at, column) in columns.iter().enumerate() {
            results.put(if at == 0 { "" } else { "," });
            if associative {
                results.text(column.name());
                results.put(":");
            }
            let value = row.get_ref(at).unwrap_or(ValueRef::Null);
            let name = results.value(value, self.hold_texts.get(at) == Some(&true));
            if self.types[at].is_empty() {
                self.types[at].push_str(name);
            }
        }
        results.put(if associative { "}" } else { "]" });
        if results.out.len() > ANSWER_MAX {
            Err(TooLarge)
        } else {
            Ok(())
        }
    }

    /// Writes the parts around the rows.
    pub(super) fn end(mut self, columns: &[Column]) {
        self.types.resize(columns.len(), String::new());
        let names: Vec<&str> = columns.iter().map(Column::name).collect();
        let associative = self.results.form.associative;
        let (head, end) = if associative {
            let types: BTreeMap<_, _> = names.iter().zip(&self.types).collect();
            (format!("{{\"types\":{},\"rows\":[", json(&types)), "]")
        } else {
            let (names, types) = (json(&names), json(&self.types));
            let head = format!("{{\"columns\":{names},\"types\":{types}");
            if self.is_empty {
                (head, "")
            } else {
                (head + ",\"values\":[", "]")
            }
        };
        let (results, start) = (self.results, self.start);
        results.out.splice(start..start, head.into_bytes());
        results.put(end);
        results.time(self.since);
        results.put("}");
    }
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("texts can be written")
}

#[cfg(test)]
mod tests {
    use dq_client::local::LocalRow;

    use super::*;

    fn written(form: Form, rows: &[[ValueRef<'_>; 2]]) -> String {
        let mut results = Results::new(form);
        results.error("no \"such\" table");
        let mut local = LocalRow::default();
        local.set_columns([&b"a"[..], b"b"].into_iter());
        let mut table = results.table(None);
        for row in rows {
            local.clear();
            row.iter().for_each(|value| local.push(*value));
            table.row(&local.row()).expect("it is small");
        }
        table.end(&local.columns());
        let done = Done {
            last_insert_id: 7,
            rows_affected: 1,
        };
        results.done(Some(done), true, Instant::now());
        results.done(None, false, Instant::now());
        String::from_utf8(results.finish(None)).expect("text")
    }

    #[test]
    fn results_have_the_forms_of_rqlite() {
        let rows = [
            [ValueRef::Null, ValueRef::Text(b"x")],
            [ValueRef::Integer(1), ValueRef::Blob(b"\x00\xff")],
            [ValueRef::Float(2.0), ValueRef::Boolean(1)],
        ];
        assert_eq!(
            written(Form::default(), &rows),
            r#"{"results":[{"error":"no \"such\" table"},{"columns":["a","b"],"types":["integer","text"],"values":[[null,"x"],[1,"AP8="],[2.0,true]]},{"last_insert_id":7,"rows_affected":1},{}]}"#
        );
        let form = Form {
            associative: true,
            blob_array: true,
            timings: false,
        };
        assert_eq!(
            written(form, &rows[1..2]),
            r#"{"results":[{"error":"no \"such\" table"},{"types":{"a":"integer","b":"blob"},"rows":[{"a":1,"b":[0,255]}]},{"last_insert_id":7,"rows_affected":1,"rows":null},{"rows":null}]}"#
        );
        let empty = written(Form::default(), &[]);
        let table = r#"{"columns":["a","b"],"types":["",""]},"#;
        assert!(empty.contains(table), "{empty}");
    }
}
