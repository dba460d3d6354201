//! Conversions for types of other crates, each behind the feature with the crate's name.

use super::{ConversionError, FromValue, Parameter, ToValue, ValueRef};

type Result<T> = std::result::Result<T, ConversionError>;

/// Dates and times: stored as text that SQLite's functions can read; also read from seconds since 1970.
#[cfg(any(feature = "chrono", feature = "time"))]
macro_rules! times {
    ($($(#[$doc:meta])* $t:ty: |$value:ident| $to:expr, |$column:ident| $from:expr;)*) => {$(
        $(#[$doc])*
        impl ToValue for $t {
            fn to_value(&self) -> Result<Parameter<'_>> {
                let $value = *self;
                $to
            }
        }

        $(#[$doc])*
        impl FromValue for $t {
            fn from_value($column: ValueRef<'_>) -> Result<$t> {
                let value: Option<$t> = $from;
                value.ok_or_else(|| ConversionError::new("out of range for a time"))
            }
        }
    )*};
}

#[cfg(feature = "chrono")]
mod of_chrono {
    use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, TimeZone, Timelike, Utc};

    use super::super::datetime::{self, Timestamp, written};
    use super::*;

    const NANOS: i128 = 1_000_000_000;

    fn nanos<Tz: TimeZone>(time: &DateTime<Tz>) -> Timestamp {
        // Leap seconds have more nanoseconds, and SQLite does not support them.
        let part = time.timestamp_subsec_nanos().min(999_999_999);
        i128::from(time.timestamp()) * NANOS + i128::from(part)
    }

    fn utc(nanos: Timestamp) -> Option<DateTime<Utc>> {
        let seconds = i64::try_from(nanos.div_euclid(NANOS)).ok()?;
        DateTime::from_timestamp(seconds, nanos.rem_euclid(NANOS) as u32)
    }

    /// Stored as text in UTC: `2026-12-18 16:30:00.25+00:00`.
    impl<Tz: TimeZone> ToValue for DateTime<Tz> {
        fn to_value(&self) -> Result<Parameter<'_>> {
            datetime::instant(nanos(self))
        }
    }

    /// Converts text, in UTC unless it has an offset, or seconds since 1970.
    impl FromValue for DateTime<Utc> {
        fn from_value(value: ValueRef<'_>) -> Result<DateTime<Utc>> {
            let time = utc(datetime::from_value(value)?);
            time.ok_or_else(|| ConversionError::new("out of range for a time"))
        }
    }

    times! {
        /// Stored as text without an offset: `2026-12-18 16:30:00.25`. Text with an offset is converted to UTC.
        NaiveDateTime:
            |time| written(datetime::format(nanos(&time.and_utc()))),
            |value| utc(datetime::from_value(value)?).map(|time| time.naive_utc());
        /// Stored as `2026-12-18`. When reading, any time of day is ignored.
        NaiveDate:
            |date| written(datetime::format_date(nanos(&date.and_time(NaiveTime::MIN).and_utc()))),
            |value| utc(datetime::from_value(value)?).map(|time| time.date_naive());
        /// Stored as `16:30:00.25`.
        NaiveTime:
            |time| {
                let part = time.nanosecond().min(999_999_999);
                let seconds = u64::from(time.num_seconds_from_midnight());
                Ok(datetime::format_time(seconds * 1_000_000_000 + u64::from(part)).into())
            },
            |value| {
                let nanos = datetime::time_of_day(value)?;
                let (seconds, part) = (nanos / 1_000_000_000, nanos % 1_000_000_000);
                NaiveTime::from_num_seconds_from_midnight_opt(seconds as u32, part as u32)
            };
    }
}

#[cfg(feature = "time")]
mod of_time {
    use time::{Date, OffsetDateTime, PrimitiveDateTime, Time};

    use super::super::datetime::{self, Timestamp, written};
    use super::*;

    fn utc(nanos: Timestamp) -> Option<OffsetDateTime> {
        OffsetDateTime::from_unix_timestamp_nanos(nanos).ok()
    }

    times! {
        /// Stored as text in UTC: `2026-12-18 16:30:00.25+00:00`. Converts text, in UTC unless it has an
        /// offset, or seconds since 1970.
        OffsetDateTime:
            |time| datetime::instant(time.unix_timestamp_nanos()),
            |value| utc(datetime::from_value(value)?);
        /// Stored as text without an offset: `2026-12-18 16:30:00.25`. Text with an offset is converted to UTC.
        PrimitiveDateTime:
            |time| written(datetime::format(time.assume_utc().unix_timestamp_nanos())),
            |value| utc(datetime::from_value(value)?)
                .map(|time| PrimitiveDateTime::new(time.date(), time.time()));
        /// Stored as `2026-12-18`. When reading, any time of day is ignored.
        Date:
            |date| {
                let time = date.midnight().assume_utc().unix_timestamp_nanos();
                written(datetime::format_date(time))
            },
            |value| utc(datetime::from_value(value)?).map(OffsetDateTime::date);
        /// Stored as `16:30:00.25`.
        Time:
            |time| {
                let (hour, minute, second, nanos) = time.as_hms_nano();
                let seconds = u64::from(hour) * 3600 + u64::from(minute) * 60 + u64::from(second);
                Ok(datetime::format_time(seconds * 1_000_000_000 + u64::from(nanos)).into())
            },
            |value| {
                let nanos = datetime::time_of_day(value)?;
                let (seconds, part) = (nanos / 1_000_000_000, (nanos % 1_000_000_000) as u32);
                let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
                Time::from_hms_nano(hour as u8, minute as u8, second as u8, part).ok()
            };
    }
}

#[cfg(feature = "uuid")]
mod of_uuid {
    use uuid::Uuid;

    use super::super::utf8;
    use super::*;

    /// Stored as a blob of 16 bytes.
    impl ToValue for Uuid {
        fn to_value(&self) -> Result<Parameter<'_>> {
            Ok(self.as_bytes().as_slice().into())
        }
    }

    /// Converts a blob of 16 bytes, or text in any format that the crate `uuid` parses.
    impl FromValue for Uuid {
        fn from_value(value: ValueRef<'_>) -> Result<Uuid> {
            let uuid = match value {
                ValueRef::Blob(bytes) => Uuid::from_slice(bytes),
                ValueRef::Text(text) => Uuid::parse_str(utf8(text)?),
                _ => return Err(ConversionError::mismatch(value, "UUID")),
            };
            uuid.map_err(|error| ConversionError::new(error.to_string()))
        }
    }
}

#[cfg(feature = "serde_json")]
mod of_json {
    use serde_json::Value;

    use super::super::json::Json;
    use super::*;

    /// Stored as JSON text, for SQLite's JSON functions. `Value::Null` is the text `null`; for NULL, use
    /// `None`.
    impl ToValue for Value {
        fn to_value(&self) -> Result<Parameter<'_>> {
            Ok(self.to_string().into())
        }
    }

    /// Converts JSON text, or a number: a column with numeric affinity stores JSON numbers as such.
    impl FromValue for Value {
        fn from_value(value: ValueRef<'_>) -> Result<Value> {
            Json::from_value(value).map(|Json(value)| value)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// Asserts that a value is sent as `wire`, and converted back to the same value.
    #[track_caller]
    fn assert_round_trip<T: ToValue + FromValue + PartialEq + Debug>(value: T, wire: ValueRef<'_>) {
        let parameter = value.to_value().expect("it has a value");
        assert_eq!(parameter.to_wire().expect("it can be sent"), wire);
        assert_eq!(T::from_value(wire).expect("it is read"), value);
    }

    #[cfg(feature = "chrono")]
    #[test]
    fn chrono_types_round_trip() {
        use chrono::{DateTime, FixedOffset, NaiveDate, NaiveTime, Utc};
        let date = NaiveDate::from_ymd_opt(2020, 2, 29).expect("a leap year");
        let time = NaiveTime::from_hms_milli_opt(1, 2, 3, 40).expect("a time");
        assert_round_trip(date, ValueRef::Text(b"2020-02-29"));
        assert_round_trip(time, ValueRef::Text(b"01:02:03.04"));
        assert_round_trip(
            date.and_time(time),
            ValueRef::Text(b"2020-02-29 01:02:03.04"),
        );
        let utc = date.and_time(time).and_utc();
        assert_round_trip(utc, ValueRef::Text(b"2020-02-29 01:02:03.04+00:00"));
        let zone = FixedOffset::east_opt(7200).expect("a zone");
        let same = utc.with_timezone(&zone);
        assert_eq!(same.to_value(), utc.to_value(), "in UTC");
        let seconds = DateTime::<Utc>::from_value(ValueRef::UnixTime(-1));
        assert_eq!(seconds.expect("a time").timestamp(), -1);
        assert!(DateTime::<Utc>::MAX_UTC.to_value().is_err());
        assert!(NaiveTime::from_value(ValueRef::Text(b"01:02:03Z")).is_err());
    }

    #[cfg(feature = "time")]
    #[test]
    fn time_types_round_trip() {
        use time::{Date, Month, OffsetDateTime, PrimitiveDateTime, Time, UtcOffset};
        let date = Date::from_calendar_date(2020, Month::February, 29).expect("a leap year");
        let time = Time::from_hms_milli(1, 2, 3, 40).expect("a time");
        assert_round_trip(date, ValueRef::Text(b"2020-02-29"));
        assert_round_trip(time, ValueRef::Text(b"01:02:03.04"));
        let both = PrimitiveDateTime::new(date, time);
        assert_round_trip(both, ValueRef::Text(b"2020-02-29 01:02:03.04"));
        let utc = both.assume_utc();
        assert_round_trip(utc, ValueRef::Text(b"2020-02-29 01:02:03.04+00:00"));
        let zone = UtcOffset::from_hms(2, 0, 0).expect("a zone");
        assert_eq!(utc.to_offset(zone).to_value(), utc.to_value(), "in UTC");
        assert!(OffsetDateTime::from_value(ValueRef::Integer(i64::MAX)).is_err());
    }

    #[cfg(feature = "uuid")]
    #[test]
    fn uuid_is_stored_as_blob_and_parsed_from_text() {
        use uuid::Uuid;
        let uuid = Uuid::from_bytes([7; 16]);
        assert_round_trip(uuid, ValueRef::Blob(&[7; 16]));
        let text = uuid.to_string();
        assert_eq!(Uuid::from_value(ValueRef::Text(text.as_bytes())), Ok(uuid));
        assert!(Uuid::from_value(ValueRef::Blob(&[7; 15])).is_err());
        assert!(Uuid::from_value(ValueRef::Text(b"7")).is_err());
    }

    #[cfg(feature = "serde_json")]
    #[test]
    fn json_is_stored_as_text() {
        use serde_json::{Value, json};
        assert_round_trip(json!({"a": [1, null]}), ValueRef::Text(b"{\"a\":[1,null]}"));
        assert_round_trip(Value::Null, ValueRef::Text(b"null"));
        assert_eq!(Value::from_value(ValueRef::Integer(5)), Ok(json!(5)));
        assert!(Value::from_value(ValueRef::Text(b"{")).is_err());
        assert!(Value::from_value(ValueRef::Null).is_err());
    }
}
