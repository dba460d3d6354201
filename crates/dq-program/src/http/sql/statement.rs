//! Parses the statements in a request body:
//!
//! ```json
//! ["SELECT 1", ["SELECT ?, ?", 1, "x"], ["SELECT :a", {"a": null}]]
//! ```
//!
//! A blob is a string such as `x'00ff'`, or an array of bytes.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use dq_client::internals::batch::Encoded;
use dq_wire::Value;
use dq_wire::batch::{Options, Scripts, put_script};
use dq_wire::sql::lexemes;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::sql::splitter::{is_in, words};

/// Maximum statements and values per request, since each takes more memory than its JSON.
pub(super) const PARTS_MAX: usize = 1_000_000;

/// A statement with its parameters.
#[derive(Debug, Clone, PartialEq)]
struct Statement {
    sql: String,
    values: Values,
}

/// The values of parameters.
#[derive(Debug, Clone, PartialEq)]
enum Values {
    Ordered(Vec<Value>),
    Named(Vec<(String, Value)>),
}

impl Statement {
    /// Returns a statement without parameters.
    fn plain(sql: impl Into<String>) -> Statement {
        Statement {
            sql: sql.into(),
            values: Values::Ordered(Vec::new()),
        }
    }

    /// Returns the SQL to run. Nodes refuse `PRAGMA read_uncommitted`, as C dqlite does, but it is the first thing that
    /// SQLAlchemy sends. Connections to a node share no cache, so its value is always 0.
    ///
    /// SQLite counts `PRAGMA journal_mode` as a write even if it only reads the mode, so `/db/query` would refuse it.
    fn sql(&self) -> &str {
        let mut words = words(&self.sql);
        let mut next_is = |list| words.next().map(|word| is_in(list, word));
        let is_question = next_is(&["PRAGMA"]) == Some(true)
            && next_is(&["READ_UNCOMMITTED"]) == Some(true)
            && next_is(&["0", "OFF", "FALSE", "NO"]) != Some(false)
            && next_is(&[]).is_none();
        if is_question {
            "SELECT 0 AS read_uncommitted"
        } else if asks_journal_mode(&self.sql) {
            "SELECT journal_mode FROM pragma_journal_mode"
        } else {
            &self.sql
        }
    }
}

fn asks_journal_mode(sql: &str) -> bool {
    let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    let mut tokens = tokens.map(|(_, span)| &sql[span]).peekable();
    let mut take = |word| tokens.next_if(|token| is_in(&[word], token)).is_some();
    let begins_so = take("PRAGMA") && (!take("main") || take(".")) && take("journal_mode");
    begins_so && tokens.all(|token| token == ";")
}

/// The statements of a request. Each is encoded as soon as it is parsed, since its parsed form is several times as large.
#[derive(Debug, Default)]
pub(super) struct Statements {
    scripts: Vec<u8>,
    pub(super) count: usize,
}

impl Statements {
    /// Returns the script in a plain-text body.
    ///
    /// # Errors
    /// It is not UTF-8.
    pub(super) fn from_text(body: &[u8]) -> Result<Statements, String> {
        let sql =
            str::from_utf8(body).map_err(|error| format!("the statement is not UTF-8: {error}"))?;
        let mut statements = Statements::default();
        statements.push(&Statement::plain(sql));
        Ok(statements)
    }

    /// Parses the statements in a JSON body.
    ///
    /// # Errors
    /// The body is not JSON, has the wrong shape, or has too many parts.
    pub(super) fn from_json(body: &[u8]) -> Result<Statements, String> {
        let mut statements = Statements {
            scripts: Vec::with_capacity(body.len() + 128),
            count: 0,
        };
        parse_each(body, &mut |statement| statements.push(&statement))?;
        Ok(statements)
    }

    fn push(&mut self, statement: &Statement) {
        let (out, sql) = (&mut self.scripts, statement.sql().as_bytes());
        match &statement.values {
            Values::Ordered(values) => {
                put_script(out, sql, values.iter().map(|it| (None, it.into())));
            }
            Values::Named(values) => {
                let values = values.iter();
                let named = values.map(|(name, value)| (Some(name.as_bytes()), value.into()));
                put_script(out, sql, named);
            }
        }
        self.count += 1;
    }

    /// Returns the SQL of each statement.
    pub(super) fn texts(&self) -> impl Iterator<Item = Cow<'_, str>> {
        Scripts(&self.scripts).map(|script| String::from_utf8_lossy(script.sql))
    }

    /// Returns the batch request.
    pub(super) fn encode(&self, options: &Options) -> Encoded {
        let (mut body, read_only) = (options.begin(), options.read_only);
        body.extend_from_slice(&self.scripts);
        Encoded { body, read_only }
    }
}

fn parse_each(body: &[u8], each: &mut dyn FnMut(Statement)) -> Result<(), String> {
    let left = Cell::new(PARTS_MAX);
    let mut json = serde_json::Deserializer::from_slice(body);
    let parsed = json.deserialize_seq(All(&left, each));
    match parsed.and_then(|()| json.end()) {
        Ok(()) if left.get() == PARTS_MAX => Err("there are no statements".to_owned()),
        Ok(()) => Ok(()),
        Err(error) => bail!("the body has to be a JSON array of statements: {error}"),
    }
}

/// Counts one more part of the request.
fn count<E: Error>(left: &Cell<usize>) -> Result<(), E> {
    let too_many = || E::custom(format!("more than {PARTS_MAX} statements and values"));
    left.set(left.get().checked_sub(1).ok_or_else(too_many)?);
    Ok(())
}

struct All<'l>(&'l Cell<usize>, &'l mut dyn FnMut(Statement));
struct One<'l>(&'l Cell<usize>);
struct Item<'l>(&'l Cell<usize>);

/// An element that follows a statement's SQL.
enum Given {
    Value(Value),
    Named(Vec<(String, Value)>),
}

impl<'de> Visitor<'de> for All<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of statements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<(), A::Error> {
        while let Some(statement) = parts.next_element_seed(One(self.0))? {
            count(self.0)?;
            (self.1)(statement);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for One<'_> {
    type Value = Statement;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Statement, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for One<'_> {
    type Value = Statement;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SQL, or an array of SQL and values")
    }

    fn visit_str<E: Error>(self, sql: &str) -> Result<Statement, E> {
        Ok(Statement::plain(sql))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Statement, A::Error> {
        let missing = || A::Error::invalid_length(0, &self);
        let sql = parts.next_element::<String>()?.ok_or_else(missing)?;
        let (mut ordered, mut named) = (Vec::new(), Vec::new());
        while let Some(given) = parts.next_element_seed(Item(self.0))? {
            match given {
                Given::Value(value) => ordered.push(value),
                Given::Named(values) => named.extend(values),
            }
        }
        let values = match (ordered.is_empty(), named.is_empty()) {
            (_, true) => Values::Ordered(ordered),
            (true, false) => Values::Named(named),
            (false, false) => {
                let message = "a statement has values by position or by name, not both";
                return Err(A::Error::custom(message));
            }
        };
        Ok(Statement { sql, values })
    }
}

impl<'de> DeserializeSeed<'de> for Item<'_> {
    type Value = Given;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Given, D::Error> {
        count(self.0)?;
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Item<'_> {
    type Value = Given;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number, a text, a boolean, null, an array of bytes, or an object of values")
    }

    fn visit_unit<E: Error>(self) -> Result<Given, E> {
        Ok(Given::Value(Value::Null))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Given, E> {
        Ok(Given::Value(Value::Boolean(value.into())))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Given, E> {
        Ok(Given::Value(Value::Integer(value)))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Given, E> {
        Ok(Given::Value(match i64::try_from(value) {
            Ok(value) => Value::Integer(value),
            // As SQLite reads such a number, but not rounded.
            Err(_) if value as f64 as u128 == u128::from(value) => Value::Float(value as f64),
            Err(_) => return Err(E::custom(format!("{value} is too large for an integer"))),
        }))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Given, E> {
        Ok(Given::Value(Value::Float(value)))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Given, E> {
        Ok(Given::Value(match blob(text) {
            Some(blob) => Value::Blob(blob),
            None => Value::Text(text.into()),
        }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Given, A::Error> {
        let mut blob = Vec::new();
        while let Some(byte) = parts.next_element::<u8>()? {
            blob.push(byte);
        }
        Ok(Given::Value(Value::Blob(blob)))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut parts: A) -> Result<Given, A::Error> {
        let mut values = Vec::new();
        while let Some(name) = parts.next_key::<String>()? {
            match parts.next_value_seed(Item(self.0))? {
                Given::Value(value) => values.push((name, value)),
                Given::Named(_) => {
                    return Err(A::Error::custom("the value of a parameter is an object"));
                }
            }
        }
        Ok(Given::Named(values))
    }
}

/// Decodes a string such as `x'00ff'`.
fn blob(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix(['x', 'X'])?;
    let digits = digits.strip_prefix('\'')?.strip_suffix('\'')?.as_bytes();
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| match *pair {
        [high, low] => u8::try_from(digit(high)? * 16 + digit(low)?).ok(),
        _ => None,
    };
    digits.chunks(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: &[u8]) -> Result<Vec<Statement>, String> {
        let mut all = Vec::new();
        parse_each(body, &mut |statement| all.push(statement))?;
        Ok(all)
    }

    #[test]
    fn statements_have_values_by_position_or_by_name() {
        let body = br#"["SELECT 1", ["SELECT 2"],
            ["INSERT INTO t VALUES (?, ?)", 1, -2.5, true, null, "x", "x'00fF'", "x'0'", [7, 255], 9223372036854775808],
            ["SELECT :a", {"a": "b", ":c": [1]}]]"#;
        let statements = parse(body).expect("valid");
        let plain = ["SELECT 1", "SELECT 2"].map(Statement::plain);
        assert_eq!(statements[..2], plain);
        let ordered = vec![
            Value::Integer(1),
            Value::Float(-2.5),
            Value::Boolean(1),
            Value::Null,
            Value::Text("x".into()),
            Value::Blob(vec![0, 255]),
            Value::Text("x'0'".into()),
            Value::Blob(vec![7, 255]),
            Value::Float(9_223_372_036_854_775_808.0),
        ];
        assert_eq!(statements[2].values, Values::Ordered(ordered));
        let named = vec![
            ("a".to_owned(), Value::Text("b".into())),
            (":c".to_owned(), Value::Blob(vec![1])),
        ];
        assert_eq!(statements[3].values, Values::Named(named));
    }

    #[test]
    fn reals_are_parsed_exactly() {
        let mut bits = 0x9e37_79b9_7f4a_7c15_u64;
        for _ in 0..2000 {
            bits = bits.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            let real = (bits >> 11) as f64 / (1u64 << 43) as f64;
            let statements = parse(format!("[[\"\", {real:?}]]").as_bytes()).expect("valid");
            assert_eq!(
                statements[0].values,
                Values::Ordered(vec![Value::Float(real)])
            );
        }
    }

    #[test]
    fn read_uncommitted_pragma_is_emulated() {
        for (sql, is_replaced) in [
            ("PRAGMA read_uncommitted", true),
            ("pragma READ_UNCOMMITTED = 0;", true),
            ("PRAGMA read_uncommitted = 1", false),
            ("PRAGMA read_uncommitted; DELETE FROM t", false),
            ("PRAGMA foreign_keys", false),
            ("SELECT 'PRAGMA read_uncommitted'", false),
        ] {
            assert_eq!(Statement::plain(sql).sql() != sql, is_replaced, "{sql}");
        }
    }

    #[test]
    fn malformed_bodies_are_refused() {
        for (body, part) in [
            ("", "EOF"),
            ("[", "EOF"),
            ("{}", "an array of statements"),
            ("[]", "no statements"),
            ("[1]", "SQL, or an array"),
            ("[[]]", "SQL, or an array"),
            ("[[1]]", "a string"),
            ("[\"SELECT 1\"] x", "trailing"),
            ("[[\"SELECT ?\", [256]]]", "256"),
            ("[[\"SELECT ?\", 18446744073709551615]]", "too large"),
            ("[[\"SELECT ?\", [[]]]]", "u8"),
            ("[[\"SELECT ?\", 1, {\"a\": 1}]]", "not both"),
            ("[[\"SELECT :a\", {\"a\": {}}]]", "an object"),
        ] {
            let why = parse(body.as_bytes()).expect_err(body);
            assert!(why.contains(part), "{body}: {why}");
        }
        let deep = "[".repeat(100_000);
        assert!(parse(deep.as_bytes()).is_err());
        let many = format!("[[\"\"{}]]", ",1".repeat(PARTS_MAX + 1));
        let why = parse(many.as_bytes()).expect_err("too many");
        assert!(why.contains("more than"), "{why}");
    }
}
