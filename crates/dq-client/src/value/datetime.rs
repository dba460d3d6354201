//! Dates and times as SQLite's functions read and write them: `2026-12-18 16:30:00.25+00:00`.
//!
//! All conversions use nanoseconds since 1970 in UTC, so that the types of the standard library and of
//! the crates `chrono` and `time` agree with each other. Text is written in UTC, with only as many
//! digits after the second as needed.

use super::{ConversionError, Parameter, ValueRef};

const NANOS: i128 = 1_000_000_000;
const DAY: i64 = 24 * 60 * 60;

/// Nanoseconds since 1970 in UTC.
pub(super) type Timestamp = i128;

/// Converts the value of a column: text, in UTC unless it has an offset, or seconds since 1970.
pub(super) fn from_value(value: ValueRef<'_>) -> Result<Timestamp, ConversionError> {
    match value {
        ValueRef::Text(text) | ValueRef::Iso8601(text) => str::from_utf8(text)
            .ok()
            .and_then(parse)
            .ok_or_else(|| unreadable(text, "YYYY-MM-DD HH:MM:SS")),
        ValueRef::Integer(seconds) | ValueRef::UnixTime(seconds) => Ok(i128::from(seconds) * NANOS),
        _ => Err(ConversionError::mismatch(value, "date")),
    }
}

/// Converts the value of a column to a time of day, in nanoseconds since midnight.
#[cfg(any(feature = "chrono", feature = "time"))]
pub(super) fn time_of_day(value: ValueRef<'_>) -> Result<u64, ConversionError> {
    let (ValueRef::Text(text) | ValueRef::Iso8601(text)) = value else {
        return Err(ConversionError::mismatch(value, "time of day"));
    };
    let time = str::from_utf8(text).ok().and_then(|text| {
        let (time, rest) = parse_time(text)?;
        rest.is_empty().then_some(time)
    });
    time.map(|nanos| nanos as u64)
        .ok_or_else(|| unreadable(text, "HH:MM:SS"))
}

fn unreadable(text: &[u8], wanted: &str) -> ConversionError {
    let text = String::from_utf8_lossy(text);
    let text: String = text.chars().take(40).collect();
    ConversionError::new(format!("{text:?} is not of the form {wanted}"))
}

/// Returns the parameter for a point in time.
pub(super) fn instant(time: Timestamp) -> Result<Parameter<'static>, ConversionError> {
    written(format(time).map(|text| text + "+00:00"))
}

/// Returns the parameter for a formatted time, or an error if the year was out of range.
pub(super) fn written(text: Option<String>) -> Result<Parameter<'static>, ConversionError> {
    let outside = || ConversionError::new("the year is not within 0 to 9999");
    Ok(text.ok_or_else(outside)?.into())
}

/// Formats as `YYYY-MM-DD HH:MM:SS.fff`; `None` outside of the years 0 to 9999, SQLite's range.
pub(super) fn format(time: Timestamp) -> Option<String> {
    let nanos = time.rem_euclid(DAY as i128 * NANOS) as u64;
    Some(format!("{} {}", format_date(time)?, format_time(nanos)))
}

/// Formats as `YYYY-MM-DD`; `None` as with [`format`].
pub(super) fn format_date(time: Timestamp) -> Option<String> {
    let days = i64::try_from(time.div_euclid(DAY as i128 * NANOS)).ok()?;
    let (year, month, day) = date_of(days)?;
    Some(format!("{year:04}-{month:02}-{day:02}"))
}

/// Formats nanoseconds since midnight as `HH:MM:SS.fff`.
pub(super) fn format_time(nanos: u64) -> String {
    let (seconds, nanos) = (nanos / NANOS as u64, nanos % NANOS as u64);
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let mut text = format!("{hour:02}:{minute:02}:{second:02}.{nanos:09}");
    let kept = text.trim_end_matches('0').trim_end_matches('.').len();
    text.truncate(kept.max(8));
    text
}

/// Parses a date with an optional time of day and offset.
fn parse(text: &str) -> Option<Timestamp> {
    let (year, rest) = digits(text, 4)?;
    let (month, rest) = digits(rest.strip_prefix('-')?, 2)?;
    let (day, rest) = digits(rest.strip_prefix('-')?, 2)?;
    let days = days_of(year, month, day)?;
    let date = i128::from(days) * i128::from(DAY) * NANOS;
    let Some(time) = rest.strip_prefix([' ', 'T']) else {
        return rest.is_empty().then_some(date);
    };
    let (time, offset) = parse_time(time)?;
    let offset = match offset.trim_start_matches(' ') {
        "" | "Z" | "z" => 0,
        offset => {
            let sign = if offset.starts_with('-') { -1 } else { 1 };
            let (hours, rest) = digits(offset.strip_prefix(['+', '-'])?, 2)?;
            let (minutes, rest) = digits(rest.strip_prefix(':')?, 2)?;
            if !rest.is_empty() || hours > 23 || minutes > 59 {
                return None;
            }
            sign * (hours * 3600 + minutes * 60)
        }
    };
    Some(date + time - i128::from(offset) * NANOS)
}

/// Parses `HH:MM`, `HH:MM:SS` or `HH:MM:SS.fff`. Returns nanoseconds since midnight, and the rest.
fn parse_time(text: &str) -> Option<(i128, &str)> {
    let (hour, rest) = digits(text, 2)?;
    let (minute, rest) = digits(rest.strip_prefix(':')?, 2)?;
    let (second, rest) = match rest.strip_prefix(':') {
        Some(rest) => digits(rest, 2)?,
        None => (0, rest),
    };
    if hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    let (nanos, rest) = match rest.strip_prefix('.') {
        Some(fraction) => {
            let len = fraction.bytes().take_while(u8::is_ascii_digit).count();
            // Digits after the ninth are fractions of a nanosecond.
            let kept = &fraction[..len.min(9)];
            let nanos = kept.parse::<i64>().ok()? * 10i64.pow(9 - kept.len() as u32);
            (nanos, &fraction[len..])
        }
        None => (0, rest),
    };
    let seconds = hour * 3600 + minute * 60 + second;
    Some((i128::from(seconds) * NANOS + i128::from(nanos), rest))
}

/// Parses a number of exactly `count` digits. Returns it, and the rest.
fn digits(text: &str, count: usize) -> Option<(i64, &str)> {
    let number = text.get(..count)?;
    let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
    let number = is_number.then(|| number.parse().ok()).flatten()?;
    Some((number, &text[count..]))
}

/// Returns the days from 1970-01-01 to a date of the Gregorian calendar; `None` if the date is invalid.
fn days_of(year: i64, month: i64, day: i64) -> Option<i64> {
    // Years begin in March here, so that the leap day is the last day of a year.
    let years = if month <= 2 { year - 1 } else { year };
    let month_from_march = (month + 9) % 12;
    let in_year = (153 * month_from_march + 2) / 5 + day - 1;
    let leap_days = years.div_euclid(4) - years.div_euclid(100) + years.div_euclid(400);
    let days = years * 365 + leap_days + in_year - DAYS_TO_1970;
    // An invalid date, such as 02-30, converts back to a different one.
    (date_of(days) == Some((year, month, day))).then_some(days)
}

/// Days from 0000-03-01 to 1970-01-01.
const DAYS_TO_1970: i64 = 719_468;

/// Returns the date `days` after 1970-01-01; `None` outside of the years 0 to 9999.
fn date_of(days: i64) -> Option<(i64, i64, i64)> {
    const CYCLE: i64 = 146_097;
    let days = days.checked_add(DAYS_TO_1970)?;
    let (cycle, day) = (days.div_euclid(CYCLE), days.rem_euclid(CYCLE));
    // In a cycle of 400 years, each fourth has a leap day, except the last of the first three centuries.
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let in_year = day - (365 * year + year / 4 - year / 100);
    let month_from_march = (5 * in_year + 2) / 153;
    let day = in_year - (153 * month_from_march + 2) / 5 + 1;
    let month = (month_from_march + 2) % 12 + 1;
    let year = cycle * 400 + year + i64::from(month <= 2);
    (0..=9999).contains(&year).then_some((year, month, day))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(text: &str) -> Option<Timestamp> {
        from_value(ValueRef::Text(text.as_bytes())).ok()
    }

    #[test]
    fn sqlite_formats_are_parsed() {
        const NOON: i128 = 1_582_977_600 * NANOS;
        for (text, want) in [
            ("2020-02-29 12:00:00", NOON),
            ("2020-02-29 12:00", NOON),
            ("2020-02-29T12:00:00Z", NOON),
            ("2020-02-29 14:30:00.0+02:30", NOON),
            ("2020-02-28 23:00:00 -13:00", NOON),
            ("2020-02-29 12:00:00.000000001999", NOON + 1),
            ("2020-02-29", NOON - 43_200 * NANOS),
            ("1970-01-01", 0),
            ("0000-01-01", -62_167_219_200 * NANOS),
        ] {
            assert_eq!(read(text), Some(want), "{text}");
        }
    }

    #[test]
    fn invalid_dates_are_rejected() {
        for text in [
            "",
            "2021-02-29",
            "2020-13-01",
            "2020-00-01",
            "2020-1-1",
            "2020-01-01 24:00",
            "2020-01-01 10:00:00 CET",
            "2020-01-01x",
            "+020-01-01",
            "now",
            "é020-01-01",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn timestamps_round_trip(seconds in -62_167_219_200i64..253_402_300_800, nanos in 0..NANOS) {
            let time = i128::from(seconds) * NANOS + nanos;
            let text = format(time).expect("a year of four digits");
            prop_assert_eq!(read(&text), Some(time));
        }
    }

    #[test]
    fn years_out_of_range_are_rejected() {
        assert_eq!(format(253_402_300_800 * NANOS), None);
        assert_eq!(format(-62_167_219_201 * NANOS), None);
        assert_eq!(format(i128::MAX), None);
        assert_eq!(format(0).as_deref(), Some("1970-01-01 00:00:00"));
    }
}
