//! Formats a single value as text.

use std::borrow::Cow;

use data_encoding::HEXLOWER;
use dq_client::{Rows, ValueRef};
use memchr::memchr_iter;

/// Returns a value as SQLite converts it to text.
pub(crate) fn plain<'v>(value: &ValueRef<'v>) -> Cow<'v, [u8]> {
    match value {
        ValueRef::Null => Cow::from(&b""[..]),
        ValueRef::Integer(n) | ValueRef::UnixTime(n) => n.to_string().into_bytes().into(),
        // The stored number, bit for bit.
        ValueRef::Boolean(word) => (*word as i64).to_string().into_bytes().into(),
        ValueRef::Float(x) => real(*x).into_bytes().into(),
        ValueRef::Text(bytes) | ValueRef::Iso8601(bytes) | ValueRef::Blob(bytes) => {
            Cow::from(*bytes)
        }
    }
}

/// Returns a value as it is stored. Unless the server `sends_null` as such, an empty date stands for it.
pub(crate) fn stored(value: ValueRef<'_>, sends_null: bool) -> ValueRef<'_> {
    match value {
        ValueRef::Iso8601(b"") if !sends_null => ValueRef::Null,
        value => value,
    }
}

/// Reads the rest of a result as strings. NULL becomes an empty string.
pub(crate) fn strings(rows: &mut Rows<'_>) -> dq_client::Result<Vec<Vec<String>>> {
    let mut all = Vec::new();
    while let Some(row) = rows.next()? {
        let string = |at| Ok(String::from_utf8_lossy(&plain(&row.get_ref(at)?)).into_owned());
        let row: dq_client::Result<_> = (0..row.columns().len()).map(string).collect();
        all.push(row?);
    }
    Ok(all)
}

/// Formats a value on one line, with control characters escaped.
pub(crate) fn shown(value: &ValueRef<'_>) -> String {
    match value {
        ValueRef::Blob(bytes) => format!("x'{}'", HEXLOWER.encode(bytes)),
        value => visible(&String::from_utf8_lossy(&plain(value))),
    }
}

/// Escapes the control characters in a string.
pub(crate) fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() {
            shown.extend(c.escape_default())
        } else {
            shown.push(c)
        }
    }
    shown
}

/// Formats a CSV field, quoting it in the same cases as `sqlite3` does.
pub(crate) fn quoted<'f>(field: &'f [u8], separator: &[u8]) -> Cow<'f, [u8]> {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"\"'".contains(byte);
    let has_separator = || match separator {
        [] => false,
        [byte] => field.contains(byte),
        _ => field.windows(separator.len()).any(|part| part == separator),
    };
    if !field.is_empty() && field.iter().all(is_plain) && !has_separator() {
        return Cow::from(field);
    }
    enclosed(field, b'"').into()
}

/// Wraps bytes in quotes, doubling any quotes inside.
pub(crate) fn enclosed(bytes: &[u8], quote: u8) -> Vec<u8> {
    let mut enclosed = Vec::with_capacity(bytes.len() + 2);
    enclosed.push(quote);
    let mut start = 0;
    for at in memchr_iter(quote, bytes) {
        // The quote ends this part, and begins the next.
        enclosed.extend_from_slice(&bytes[start..=at]);
        start = at;
    }
    enclosed.extend_from_slice(&bytes[start..]);
    enclosed.push(quote);
    enclosed
}

/// Formats a number in SQLite's notation, with the fewest digits that read back as the same number.
fn real(x: f64) -> String {
    if x.is_infinite() {
        return if x > 0.0 { "Inf" } else { "-Inf" }.to_owned();
    }
    // Turns negative zero into zero.
    let x = x + 0.0;
    let fraction = |digits: &str| if digits.contains('.') { "" } else { ".0" };
    if x == 0.0 || (1e-4..1e17).contains(&x.abs()) {
        let digits = x.to_string();
        let fraction = fraction(&digits);
        return digits + fraction;
    }
    let scientific = format!("{x:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    format!("{digits}{}e{exponent:+03}", fraction(digits))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reals_choose_their_notation_by_the_exponent(digits in -10.0..10.0_f64, power in -7..20, nudge in -2_i64..3) {
            let near = |x: f64| f64::from_bits(x.to_bits().wrapping_add_signed(nudge));
            for x in [digits * 10_f64.powi(power), near(1e-4), near(1e17), near(-1e17)] {
                let scientific = format!("{x:e}");
                let (digits, exponent) = scientific.split_once('e').unwrap();
                let (digits, suffix) = match exponent.parse().unwrap() {
                    -4..17 => (x.to_string(), String::new()),
                    exponent => (digits.to_owned(), format!("e{exponent:+03}")),
                };
                let fraction = if digits.contains('.') { "" } else { ".0" };
                prop_assert_eq!(real(x), format!("{digits}{fraction}{suffix}"));
            }
        }

        #[test]
        fn fields_are_quoted_if_they_need_it(field in "[a,;\"' é]{0,6}", separator in "[a,;]{0,2}") {
            let has_separator = !separator.is_empty() && field.contains(&separator);
            let want = if field.is_empty() || has_separator || field.contains(['"', '\'', ' ', 'é']) {
                format!("\"{}\"", field.replace('"', "\"\""))
            } else {
                field.clone()
            };
            prop_assert_eq!(quoted(field.as_bytes(), separator.as_bytes()), want.as_bytes());
        }

        #[test]
        fn blobs_have_two_digits_for_each_byte(bytes: Vec<u8>) {
            let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let blob = ValueRef::Blob(&bytes);
            prop_assert_eq!(shown(&blob), format!("x'{digits}'"));
            let literal = format!("X'{}'", digits.to_uppercase());
            prop_assert_eq!(crate::sql::literal::value(&blob), literal.as_bytes());
        }
    }

    #[test]
    fn reals_are_formatted_like_sqlite() {
        for (x, want) in [
            (1.0, "1.0"),
            (-0.0, "0.0"),
            (0.1 + 0.2, "0.30000000000000004"),
            (1_700_000_000.123_456, "1700000000.123456"),
            (1e300, "1.0e+300"),
            (1e16, "10000000000000000.0"),
            (1e17, "1.0e+17"),
            (123_456_789_012_345.0, "123456789012345.0"),
            (0.0001, "0.0001"),
            (-1.25e-5, "-1.25e-05"),
            (1e23, "1.0e+23"),
            (f64::NEG_INFINITY, "-Inf"),
        ] {
            assert_eq!(real(x), want);
        }
    }
}
