//! SQL values, and their conversion from and to Rust types.
//!
//! The protocol has eight types. Five are SQLite's; the others mark values of columns declared as
//! DATETIME, DATE or TIMESTAMP ([`Value::UnixTime`], [`Value::Iso8601`]) or as BOOLEAN
//! ([`Value::Bool`]). [`FromValue`] ignores the difference: a number in a date column converts to an
//! `i64`.
//!
//! Two kinds of values are refused, because the protocol would change them: text that contains a NUL
//! (the protocol ends text at the first NUL), and integers above `i64::MAX`.

#[cfg(any(
    feature = "chrono",
    feature = "serde_json",
    feature = "time",
    feature = "uuid"
))]
mod crates;
mod datetime;
#[cfg(feature = "serde_json")]
pub(crate) mod json;
mod standard;

use std::fmt;

pub use dq_wire::ValueRef;

use crate::error::{Error, ErrorKind, Result};

/// An owned SQL value. It converts from numbers, text, bytes and their `Option`s, for parameters that are chosen at run time:
///
/// ```
/// # use dq_client::Value;
/// let values: Vec<Value> = vec![7.into(), "home".into(), None::<f64>.into()];
/// assert_eq!(values, [Value::Integer(7), Value::Text("home".to_owned()), Value::Null]);
/// ```
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// NULL.
    Null,
    /// A signed 64-bit integer.
    Integer(i64),
    /// A floating-point number; never NaN, which SQLite stores as NULL.
    Real(f64),
    /// Text.
    Text(String),
    /// A blob.
    Blob(Vec<u8>),
    /// A number in a column declared as BOOLEAN: true if it is not zero.
    Bool(bool),
    /// A number in a column declared as DATETIME, DATE or TIMESTAMP, by convention in seconds since 1970.
    /// Sent as an integer.
    UnixTime(i64),
    /// Text in a column declared as DATETIME, DATE or TIMESTAMP. C dqlite before 1.18.8 sends NULL as empty text.
    Iso8601(String),
}

/// A type that can be bound to a parameter.
///
/// The implementations for `chrono`, `serde_json`, `time` and `uuid` require the [features](crate#features) with those names.
///
/// ```
/// use dq_client::{ConversionError, Parameter, ToValue};
///
/// /// Stored as `#rrggbb`.
/// struct Color(u32);
///
/// impl ToValue for Color {
///     fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
///         if self.0 > 0xff_ff_ff {
///             return Err(ConversionError::new("a color has 24 bits"));
///         }
///         Ok(format!("#{:06x}", self.0).into())
///     }
/// }
/// ```
pub trait ToValue {
    /// Returns the value to send, borrowed from `self` if possible.
    ///
    /// # Errors
    /// Fails if `self` cannot be represented as a SQL value.
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError>;
}

/// A type that can be built from a column's value.
///
/// The implementations for `chrono`, `serde_json`, `time` and `uuid` require the [features](crate#features) with those names.
#[diagnostic::on_unimplemented(
    note = "to read `{Self}` from a column, implement `FromValue` for it, or wrap it in `dq_client::Json`"
)]
pub trait FromValue: Sized {
    /// Converts the value to this type.
    ///
    /// # Errors
    /// Fails if the value has the wrong type or is out of range.
    fn from_value(value: ValueRef<'_>) -> Result<Self, ConversionError>;
}

/// A value for a parameter. Implements `From` for numbers, text, bytes, [`Value`] and [`ValueRef`].
#[derive(Debug, Clone, PartialEq)]
pub enum Parameter<'a> {
    /// A borrowed value.
    Borrowed(ValueRef<'a>),
    /// An owned value produced by the conversion.
    Owned(Value),
}

impl Parameter<'_> {
    /// Returns the value in the protocol's types.
    pub(crate) fn to_wire(&self) -> Result<ValueRef<'_>, ConversionError> {
        let value = match self {
            Parameter::Borrowed(value) => *value,
            Parameter::Owned(value) => value.to_wire(),
        };
        match value {
            ValueRef::Text(text) | ValueRef::Iso8601(text) if text.contains(&0) => {
                Err(ConversionError::new("the text contains a NUL"))
            }
            // Servers do not accept this type in parameters.
            ValueRef::UnixTime(n) => Ok(ValueRef::Integer(n)),
            value => Ok(value),
        }
    }
}

impl<'a> From<ValueRef<'a>> for Parameter<'a> {
    fn from(value: ValueRef<'a>) -> Parameter<'a> {
        Parameter::Borrowed(value)
    }
}

impl From<Value> for Parameter<'_> {
    fn from(value: Value) -> Self {
        Parameter::Owned(value)
    }
}

/// An error converting between a SQL value and a Rust type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConversionError {
    message: String,
}

impl ConversionError {
    /// Creates an error with a message such as "out of range".
    pub fn new(message: impl Into<String>) -> ConversionError {
        ConversionError {
            message: message.into(),
        }
    }

    fn mismatch(value: ValueRef<'_>, wanted: &str) -> ConversionError {
        ConversionError::new(format!(
            "cannot convert {:?} to {wanted}",
            value.value_type()
        ))
    }
}

impl fmt::Display for ConversionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ConversionError {}

impl From<ConversionError> for Error {
    fn from(error: ConversionError) -> Error {
        Error::new(ErrorKind::Type, error.message)
    }
}

impl Value {
    fn to_wire(&self) -> ValueRef<'_> {
        match self {
            Value::Null => ValueRef::Null,
            Value::Integer(n) | Value::UnixTime(n) => ValueRef::Integer(*n),
            Value::Real(x) => ValueRef::Float(*x),
            Value::Text(text) => ValueRef::Text(text.as_bytes()),
            Value::Blob(blob) => ValueRef::Blob(blob),
            Value::Bool(b) => ValueRef::Boolean(u64::from(*b)),
            Value::Iso8601(text) => ValueRef::Iso8601(text.as_bytes()),
        }
    }
}

impl ToValue for Value {
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
        Ok(Parameter::Borrowed(self.to_wire()))
    }
}

impl FromValue for Value {
    fn from_value(value: ValueRef<'_>) -> Result<Value, ConversionError> {
        Ok(match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(n) => Value::Integer(n),
            ValueRef::Float(x) => Value::Real(x),
            ValueRef::Text(text) => Value::Text(utf8(text)?.to_owned()),
            ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
            ValueRef::Boolean(word) => Value::Bool(word != 0),
            ValueRef::UnixTime(n) => Value::UnixTime(n),
            ValueRef::Iso8601(text) => Value::Iso8601(utf8(text)?.to_owned()),
        })
    }
}

impl ToValue for Parameter<'_> {
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
        match self {
            Parameter::Borrowed(value) => Ok(Parameter::Borrowed(*value)),
            Parameter::Owned(value) => value.to_value(),
        }
    }
}

fn utf8(text: &[u8]) -> Result<&str, ConversionError> {
    str::from_utf8(text).map_err(|_| ConversionError::new("the text is not UTF-8"))
}

/// Returns the bytes of a text, or an error if it contains a NUL.
pub(crate) fn without_nul<T: AsRef<[u8]> + ?Sized>(text: &T) -> Result<&[u8]> {
    match text.as_ref() {
        bytes if bytes.contains(&0) => Err(Error::new(ErrorKind::Type, "text contains a NUL")),
        bytes => Ok(bytes),
    }
}
