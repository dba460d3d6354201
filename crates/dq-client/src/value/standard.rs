//! Conversions for types of the standard library.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{ConversionError, FromValue, Parameter, ToValue, Value, ValueRef, datetime, utf8};

type Result<T> = std::result::Result<T, ConversionError>;

macro_rules! integers {
    ($($t:ty),*) => {$(
        impl ToValue for $t {
            fn to_value(&self) -> Result<Parameter<'_>> {
                match i64::try_from(*self) {
                    Ok(n) => Ok(n.into()),
                    Err(_) => Err(ConversionError::new(format!("{self} is above i64::MAX"))),
                }
            }
        }

        impl FromValue for $t {
            #[inline]
            fn from_value(value: ValueRef<'_>) -> Result<$t> {
                let n = integer(value)?;
                <$t>::try_from(n).map_err(|_| {
                    ConversionError::new(format!("{n} is out of range for {}", stringify!($t)))
                })
            }
        }
    )*};
}

integers!(i8, i16, i32, i64, isize, u8, u16, u32, u64, usize);

#[inline]
fn integer(value: ValueRef<'_>) -> Result<i64> {
    match value {
        ValueRef::Integer(n) | ValueRef::UnixTime(n) => Ok(n),
        // The stored number, with the same bits.
        ValueRef::Boolean(word) => Ok(word as i64),
        _ => Err(ConversionError::mismatch(value, "integer")),
    }
}

/// Implements `From` for types that convert without an error.
macro_rules! plain {
    ($($t:ty: |$value:ident| $parameter:expr;)*) => {$(
        impl<'a> From<$t> for Parameter<'a> {
            fn from($value: $t) -> Parameter<'a> {
                $parameter
            }
        }
    )*};
}

plain! {
    i64: |n| Parameter::Borrowed(ValueRef::Integer(n));
    f64: |x| Parameter::Borrowed(ValueRef::Float(x));
    bool: |b| Parameter::Borrowed(ValueRef::Boolean(u64::from(b)));
    &'a str: |text| Parameter::Borrowed(ValueRef::Text(text.as_bytes()));
    &'a [u8]: |blob| Parameter::Borrowed(ValueRef::Blob(blob));
    String: |text| Parameter::Owned(Value::Text(text));
    Vec<u8>: |blob| Parameter::Owned(Value::Blob(blob));
}

/// Implements `From` for `Value`.
macro_rules! owned {
    ($($variant:ident: $($t:ty),*;)*) => {$($(
        impl From<$t> for Value {
            fn from(value: $t) -> Value {
                Value::$variant(value.into())
            }
        }
    )*)*};
}

owned! {
    Integer: i8, i16, i32, i64, u8, u16, u32;
    Bool: bool;
    Text: String, &String, &str;
    Blob: Vec<u8>, &[u8];
}

/// Implements `TryFrom` for `Value`, for integers that may not fit.
macro_rules! wide {
    ($($t:ty),*) => {$(
        impl TryFrom<$t> for Value {
            type Error = ConversionError;

            fn try_from(n: $t) -> Result<Value> {
                Value::from_value(n.to_value()?.to_wire()?)
            }
        }
    )*};
}

wide!(isize, u64, usize);

/// NaN becomes NULL, as in SQLite.
impl From<f64> for Value {
    fn from(x: f64) -> Value {
        if x.is_nan() {
            Value::Null
        } else {
            Value::Real(x)
        }
    }
}

impl From<f32> for Value {
    fn from(x: f32) -> Value {
        f64::from(x).into()
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Value {
        value.map_or(Value::Null, Into::into)
    }
}

impl ToValue for f64 {
    fn to_value(&self) -> Result<Parameter<'_>> {
        Ok((*self).into())
    }
}

impl FromValue for f64 {
    fn from_value(value: ValueRef<'_>) -> Result<f64> {
        match value {
            ValueRef::Float(x) => Ok(x),
            // A column with INTEGER affinity stores 2.0 as the integer 2.
            ValueRef::Integer(n) => float(n),
            _ => Err(ConversionError::mismatch(value, "number")),
        }
    }
}

/// Converts an integer if a float represents it exactly, which above 2^53 is rarely the case.
fn float(n: i64) -> Result<f64> {
    let x = n as f64;
    // `x as i64` is i64::MAX for 2^63 too.
    if x as i128 == i128::from(n) {
        Ok(x)
    } else {
        Err(ConversionError::new(format!(
            "{n} cannot be converted to f64 without rounding: read it as an i64"
        )))
    }
}

impl ToValue for f32 {
    fn to_value(&self) -> Result<Parameter<'_>> {
        Ok(f64::from(*self).into())
    }
}

/// Rounds a REAL to the nearest `f32`. Fails if an integer would be rounded, or a finite number would overflow.
impl FromValue for f32 {
    fn from_value(value: ValueRef<'_>) -> Result<f32> {
        let x = f64::from_value(value)?;
        match value {
            ValueRef::Integer(n) if f64::from(x as f32) != x => Err(ConversionError::new(format!(
                "{n} cannot be converted to f32 without rounding"
            ))),
            _ if x.is_finite() && (x as f32).is_infinite() => Err(ConversionError::new(format!(
                "{x:e} is out of range for f32"
            ))),
            _ => Ok(x as f32),
        }
    }
}

impl ToValue for bool {
    fn to_value(&self) -> Result<Parameter<'_>> {
        Ok((*self).into())
    }
}

impl FromValue for bool {
    fn from_value(value: ValueRef<'_>) -> Result<bool> {
        Ok(integer(value)? != 0)
    }
}

impl ToValue for str {
    fn to_value(&self) -> Result<Parameter<'_>> {
        Ok(self.into())
    }
}

impl ToValue for String {
    fn to_value(&self) -> Result<Parameter<'_>> {
        self.as_str().to_value()
    }
}

impl FromValue for String {
    fn from_value(value: ValueRef<'_>) -> Result<String> {
        match value {
            ValueRef::Text(text) | ValueRef::Iso8601(text) => Ok(utf8(text)?.to_owned()),
            _ => Err(ConversionError::mismatch(value, "text")),
        }
    }
}

impl ToValue for [u8] {
    fn to_value(&self) -> Result<Parameter<'_>> {
        Ok(self.into())
    }
}

impl<const N: usize> ToValue for [u8; N] {
    fn to_value(&self) -> Result<Parameter<'_>> {
        self.as_slice().to_value()
    }
}

impl ToValue for Vec<u8> {
    fn to_value(&self) -> Result<Parameter<'_>> {
        self.as_slice().to_value()
    }
}

/// The bytes of a blob, or of text, which need not be UTF-8.
impl FromValue for Vec<u8> {
    fn from_value(value: ValueRef<'_>) -> Result<Vec<u8>> {
        match value {
            ValueRef::Blob(bytes) | ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) => {
                Ok(bytes.to_vec())
            }
            _ => Err(ConversionError::mismatch(value, "blob")),
        }
    }
}

/// Stored as text in UTC with up to nine digits after the second: `2026-12-18 16:30:00.25+00:00`.
/// SQLite's date functions can read it, and it sorts by time. Limited to the years 0 to 9999.
impl ToValue for SystemTime {
    fn to_value(&self) -> Result<Parameter<'_>> {
        let nanos = match self.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => after.as_nanos() as i128,
            Err(before) => -(before.duration().as_nanos() as i128),
        };
        datetime::instant(nanos)
    }
}

/// Converts text such as that of `CURRENT_TIMESTAMP`, in UTC unless it has an offset, or a number of
/// seconds since 1970.
impl FromValue for SystemTime {
    fn from_value(value: ValueRef<'_>) -> Result<SystemTime> {
        let nanos = datetime::from_value(value)?;
        let distance = nanos.unsigned_abs();
        let distance = u64::try_from(distance / 1_000_000_000)
            .map(|seconds| Duration::new(seconds, (distance % 1_000_000_000) as u32));
        let time = match distance {
            Ok(distance) if nanos < 0 => SystemTime::UNIX_EPOCH.checked_sub(distance),
            Ok(distance) => SystemTime::UNIX_EPOCH.checked_add(distance),
            Err(_) => None,
        };
        time.ok_or_else(|| ConversionError::new("out of range for a time"))
    }
}

impl<T: ToValue> ToValue for Option<T> {
    fn to_value(&self) -> Result<Parameter<'_>> {
        match self {
            Some(value) => value.to_value(),
            None => Ok(Parameter::Borrowed(ValueRef::Null)),
        }
    }
}

/// `None` for NULL, and for the empty text that C dqlite before 1.18.8 sends for NULL in date columns.
///
/// It also sends false for NULL in a BOOLEAN column, which is indistinguishable from a stored false.
impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: ValueRef<'_>) -> Result<Option<T>> {
        match value {
            ValueRef::Null | ValueRef::Iso8601(b"") => Ok(None),
            value => T::from_value(value).map(Some),
        }
    }
}

impl<T: ToValue + ?Sized> ToValue for &T {
    fn to_value(&self) -> Result<Parameter<'_>> {
        (**self).to_value()
    }
}

impl<T: ToValue + ToOwned + ?Sized> ToValue for Cow<'_, T> {
    fn to_value(&self) -> Result<Parameter<'_>> {
        (**self).to_value()
    }
}

impl<T: ToOwned<Owned: FromValue> + ?Sized> FromValue for Cow<'_, T> {
    fn from_value(value: ValueRef<'_>) -> Result<Self> {
        T::Owned::from_value(value).map(Cow::Owned)
    }
}

macro_rules! pointers {
    ($($pointer:ident)*) => {$(
        impl<T: ToValue + ?Sized> ToValue for $pointer<T> {
            fn to_value(&self) -> Result<Parameter<'_>> {
                (**self).to_value()
            }
        }

        impl FromValue for $pointer<str> {
            fn from_value(value: ValueRef<'_>) -> Result<Self> {
                String::from_value(value).map(Self::from)
            }
        }

        impl FromValue for $pointer<[u8]> {
            fn from_value(value: ValueRef<'_>) -> Result<Self> {
                Vec::from_value(value).map(Self::from)
            }
        }
    )*};
}

pointers!(Arc Box Rc);

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn sent(value: impl ToValue, want: ValueRef<'_>) {
        let parameter = value.to_value().expect("it has a value");
        assert_eq!(parameter.to_wire().expect("it can be sent"), want);
    }

    #[test]
    fn values_map_to_wire_types() {
        sent(7i32, ValueRef::Integer(7));
        sent(u64::from(u32::MAX), ValueRef::Integer(4_294_967_295));
        sent(true, ValueRef::Boolean(1));
        sent(0.5f32, ValueRef::Float(0.5));
        sent("x", ValueRef::Text(b"x"));
        sent([1u8, 2], ValueRef::Blob(&[1, 2]));
        sent(None::<i64>, ValueRef::Null);
        sent(Some("x"), ValueRef::Text(b"x"));
        sent(Arc::<str>::from("x"), ValueRef::Text(b"x"));
        sent(Cow::Borrowed(&[1u8][..]), ValueRef::Blob(&[1]));
        sent(Value::UnixTime(5), ValueRef::Integer(5));
        sent(Parameter::from("made".to_owned()), ValueRef::Text(b"made"));
        let time = SystemTime::UNIX_EPOCH - Duration::from_millis(1500);
        sent(time, ValueRef::Text(b"1969-12-31 23:59:58.5+00:00"));
    }

    #[test]
    fn unrepresentable_values_are_rejected() {
        assert!("a\0b".to_value().expect("borrowed").to_wire().is_err());
        assert!(u64::MAX.to_value().is_err());
        let late = SystemTime::UNIX_EPOCH + Duration::from_secs(300_000_000_000);
        assert!(late.to_value().is_err());
    }

    #[track_caller]
    fn read<T: FromValue + PartialEq + std::fmt::Debug>(value: ValueRef<'_>, want: T) {
        assert_eq!(T::from_value(value), Ok(want));
    }

    #[test]
    fn columns_convert_to_compatible_types() {
        read(ValueRef::UnixTime(-7), -7i64);
        read(ValueRef::Boolean(u64::MAX), -1i64);
        read(ValueRef::Integer(5), true);
        read(ValueRef::Integer(2), 2.0f64);
        read(ValueRef::Integer(i64::MIN), -9_223_372_036_854_775_808.0f64);
        read(ValueRef::Float(0.1), 0.1f32);
        let date = ValueRef::Iso8601(b"2020");
        read(date, "2020".to_owned());
        read(date, Arc::<str>::from("2020"));
        read(date, Cow::Borrowed("2020"));
        read(ValueRef::Text(b"\xff"), vec![0xffu8]);
        read(ValueRef::Iso8601(b""), None::<String>);
        read(ValueRef::Null, None::<i64>);
        read(ValueRef::Boolean(2), Value::Bool(true));
    }

    #[test]
    fn times_convert_from_text_and_seconds() {
        let hour_before = SystemTime::UNIX_EPOCH - Duration::from_secs(3600);
        for value in [
            ValueRef::UnixTime(-3600),
            ValueRef::Integer(-3600),
            ValueRef::Text(b"1969-12-31 23:00:00"),
            ValueRef::Iso8601(b"1970-01-01T01:00:00+02:00"),
        ] {
            assert_eq!(SystemTime::from_value(value), Ok(hour_before), "{value:?}");
        }
        assert!(SystemTime::from_value(ValueRef::Text(b"yesterday")).is_err());
    }

    #[test]
    fn lossy_conversions_are_rejected() {
        assert!(i64::from_value(ValueRef::Null).is_err());
        assert!(u8::from_value(ValueRef::Integer(256)).is_err());
        for n in [(1 << 53) + 1, -(1 << 53) - 1, i64::MAX] {
            assert!(f64::from_value(ValueRef::Integer(n)).is_err(), "{n}");
        }
        assert!(f32::from_value(ValueRef::Integer((1 << 24) + 1)).is_err());
        assert!(f32::from_value(ValueRef::Float(-1e39)).is_err());
        assert!(i64::from_value(ValueRef::Text(b"7")).is_err());
        assert!(String::from_value(ValueRef::Text(b"\xff")).is_err());
        assert!(Value::from_value(ValueRef::Text(b"\xff")).is_err());
    }
}
