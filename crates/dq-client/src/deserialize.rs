//! Converting rows to structs with `serde`.

use std::marker::PhantomData;

use serde::de::value::{BorrowedStrDeserializer, SeqDeserializer};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use crate::error::{Error, Result};
use crate::row::{Row, type_error};
use crate::value::{FromValue, ValueRef};

impl<'r> Row<'r> {
    /// Deserializes the row into a struct by column name, or into a tuple by column position.
    ///
    /// Requires the `serde` feature.
    ///
    /// Prefer `#[derive(FromRow)]`. This method follows `serde`'s rules, which have two traps:
    ///
    /// - An `Option` field without a matching column is `None`, so a misspelt or forgotten column goes unnoticed.
    /// - JSON text is not parsed. A `serde_json::Value` field becomes a string, and is encoded twice when you store it
    ///   again. [`column()`] avoids that.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`](crate::ErrorKind::Type) if a value cannot be converted, or a field has no matching
    /// column and is neither an `Option` nor has a default.
    pub fn deserialize<T: Deserialize<'r>>(&self) -> Result<T> {
        T::deserialize(Columns {
            row: *self,
            next: 0,
        })
    }
}

/// Deserializes a struct field with [`FromValue`] instead of `serde`. Use it for types whose `serde` format differs
/// from the stored one, such as dates, times, UUIDs and JSON.
///
/// Requires the `serde` feature.
///
/// ```
/// use std::time::SystemTime;
///
/// #[derive(serde::Deserialize)]
/// struct Note {
///     #[serde(deserialize_with = "dq_client::column")]
///     created: SystemTime,
/// }
/// ```
///
/// # Errors
/// Fails if the value cannot be converted.
pub fn column<'de, T: FromValue, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    // As an option, since C dqlite's empty text for a NULL date would otherwise be ordinary text.
    deserializer.deserialize_option(ByValue(PhantomData))
}

struct ByValue<T>(PhantomData<T>);

macro_rules! visits {
    ($($visit:ident($($value:ident: $t:ty)?) $to:expr;)*) => {$(
        fn $visit<E: de::Error>(self $(, $value: $t)?) -> Result<T, E> {
            T::from_value($to).map_err(E::custom)
        }
    )*};
}

impl<'de, T: FromValue> Visitor<'de> for ByValue<T> {
    type Value = T;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the value of a column")
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_any(self)
    }

    visits! {
        visit_unit() ValueRef::Null;
        visit_none() ValueRef::Null;
        visit_bool(b: bool) ValueRef::Boolean(u64::from(b));
        visit_i64(n: i64) ValueRef::Integer(n);
        visit_f64(x: f64) ValueRef::Float(x);
        visit_str(text: &str) ValueRef::Text(text.as_bytes());
        visit_bytes(bytes: &[u8]) ValueRef::Blob(bytes);
    }
}

impl de::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Error {
        type_error(message.to_string())
    }
}

/// The remaining columns of a row.
struct Columns<'r> {
    row: Row<'r>,
    next: usize,
}

impl<'r> Columns<'r> {
    /// Converts the next column's value.
    fn take<S: DeserializeSeed<'r>>(&mut self, seed: S) -> Result<S::Value> {
        let index = self.next;
        self.next += 1;
        let value = self.row.get_ref(index)?;
        seed.deserialize(Cell(value)).map_err(|error| {
            let name = self.row.columns()[index].name();
            type_error(format!("column {index} ({name}): {error}"))
        })
    }

    fn is_end(&self) -> bool {
        self.next == self.row.columns().len()
    }
}

impl<'de> Deserializer<'de> for Columns<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_seq(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct map struct enum identifier ignored_any
    }
}

impl<'de> de::MapAccess<'de> for Columns<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        if self.is_end() {
            return Ok(None);
        }
        let name = self.row.columns()[self.next].name();
        seed.deserialize(BorrowedStrDeserializer::new(name))
            .map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        self.take(seed)
    }
}

impl<'de> de::SeqAccess<'de> for Columns<'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.is_end() {
            Ok(None)
        } else {
            self.take(seed).map(Some)
        }
    }
}

/// The value of one column.
struct Cell<'de>(ValueRef<'de>);

impl Cell<'_> {
    /// Replaces a BOOLEAN by the stored number.
    fn number(self) -> Self {
        match self.0 {
            ValueRef::Boolean(word) => Cell(ValueRef::Integer(word as i64)),
            _ => self,
        }
    }
}

macro_rules! integers {
    ($($deserialize:ident)*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.number().deserialize_any(visitor)
        }
    )*};
}

/// Floats go through `FromValue`, because `serde` would silently round integers and overflow to infinity.
macro_rules! floats {
    ($($deserialize:ident $visit:ident $t:ty;)*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            match self.0 {
                ValueRef::Integer(_) | ValueRef::Float(_) => {
                    let x = <$t>::from_value(self.0)
                        .map_err(|error| type_error(error.to_string()))?;
                    visitor.$visit(x)
                }
                _ => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for Cell<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            ValueRef::Null => visitor.visit_unit(),
            ValueRef::Integer(n) | ValueRef::UnixTime(n) => visitor.visit_i64(n),
            ValueRef::Float(x) => visitor.visit_f64(x),
            ValueRef::Text(text) | ValueRef::Iso8601(text) => match str::from_utf8(text) {
                Ok(text) => visitor.visit_borrowed_str(text),
                Err(_) => visitor.visit_borrowed_bytes(text),
            },
            ValueRef::Blob(bytes) => visitor.visit_borrowed_bytes(bytes),
            ValueRef::Boolean(word) => visitor.visit_bool(word != 0),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            ValueRef::Integer(n) => visitor.visit_bool(n != 0),
            _ => self.deserialize_any(visitor),
        }
    }

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    floats! {
        deserialize_f32 visit_f32 f32;
        deserialize_f64 visit_f64 f64;
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            ValueRef::Null | ValueRef::Iso8601(b"") => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    /// `serde` treats `Vec<u8>` as a sequence.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            ValueRef::Blob(bytes) => visitor.visit_seq(SeqDeserializer::new(bytes.iter().copied())),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    /// Text is the name of a variant without fields.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        match self.0 {
            ValueRef::Text(text) => match str::from_utf8(text) {
                Ok(text) => visitor.visit_enum(text.into_deserializer()),
                Err(_) => self.deserialize_any(visitor),
            },
            _ => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        char str string bytes byte_buf unit unit_struct tuple tuple_struct map struct
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use dq_wire::{RowsEncoder, RowsEnd};
    use serde::Deserialize;

    use super::*;
    use crate::error::{ErrorKind, Outcome};
    use crate::rows::Batch;

    /// Returns a batch of one row with these columns.
    fn batch(columns: &[(&str, ValueRef<'_>)]) -> Batch {
        let names = columns.iter().map(|(name, _)| name.as_bytes());
        let mut encoder = RowsEncoder::begin(Vec::new(), names);
        let values: Vec<ValueRef<'_>> = columns.iter().map(|(_, value)| *value).collect();
        encoder.push_row(&values);
        let message = encoder.finish(RowsEnd::Done);
        let mut batch = Batch::default();
        let rows = dq_wire::Rows::decode(&message[8..]).expect("columns");
        batch.decode(rows).expect("rows and an end");
        batch
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum State {
        Open,
        Done,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Id(u32);

    #[derive(Debug, PartialEq, Deserialize)]
    struct Task {
        id: Id,
        state: State,
        urgent: bool,
        weight: f32,
        owner: Option<String>,
        due: Option<String>,
        data: Vec<u8>,
        #[serde(deserialize_with = "column")]
        created: SystemTime,
        #[serde(default)]
        notes: Vec<u8>,
    }

    const TASK: [(&str, ValueRef<'static>); 9] = [
        ("created", ValueRef::Iso8601(b"1970-01-01 00:01:00")),
        ("id", ValueRef::Integer(7)),
        ("state", ValueRef::Text(b"done")),
        ("urgent", ValueRef::Boolean(1)),
        ("weight", ValueRef::Integer(2)),
        ("owner", ValueRef::Null),
        ("due", ValueRef::Iso8601(b"")),
        ("data", ValueRef::Blob(&[0, 255])),
        ("other", ValueRef::Null),
    ];

    #[test]
    fn struct_fields_match_columns_by_name() {
        let task = Task {
            id: Id(7),
            state: State::Done,
            urgent: true,
            weight: 2.0,
            owner: None,
            due: None,
            data: vec![0, 255],
            created: SystemTime::UNIX_EPOCH + Duration::from_secs(60),
            notes: Vec::new(),
        };
        let batch = batch(&TASK);
        let got = Row::new(&batch, 0).deserialize::<Task>();
        assert_eq!(got.expect("a task"), task);
    }

    #[test]
    fn tuple_fields_can_borrow_text() {
        let batch = batch(&TASK[..3]);
        let row = Row::new(&batch, 0).deserialize::<(&str, i64, &str)>();
        assert_eq!(row.expect("a tuple"), ("1970-01-01 00:01:00", 7, "done"));
    }

    #[test]
    fn conversion_error_names_the_column() {
        use ValueRef::{Integer, Null, Text};
        let check = |index: usize, value, message: &str| {
            let mut columns = TASK;
            columns[index].1 = value;
            let error = Row::new(&batch(&columns), 0).deserialize::<Task>();
            let error = error.expect_err("it does not fit");
            let want = format!("column {index} {message}");
            assert!(error.message().starts_with(&want), "{error}");
            assert_eq!(error.kind(), ErrorKind::Type);
            assert_eq!(error.outcome(), Outcome::Done);
        };
        check(2, Text(b"lost"), "(state): unknown variant `lost`");
        check(1, Integer(-1), "(id): invalid value: integer `-1`");
        check(0, Text(b"now"), "(created): \"now\" is not of the form");
        check(7, Null, "(data): invalid type");
        check(
            4,
            Integer((1 << 24) + 1),
            "(weight): 16777217 cannot be converted to f32",
        );
        let batch = batch(&TASK[..8]);
        let missing = Row::new(&batch, 0).deserialize::<std::collections::BTreeMap<String, i64>>();
        assert!(missing.is_err());
    }
}
