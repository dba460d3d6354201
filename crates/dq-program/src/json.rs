//! Parts of JSON, for formatting.

use std::fmt::{self, Write};

/// Returns an array with the JSON that `element` makes of each item.
pub(crate) fn array<I: IntoIterator>(items: I, element: impl FnMut(I::Item) -> String) -> String {
    let elements: Vec<String> = items.into_iter().map(element).collect();
    format!("[{}]", elements.join(","))
}

/// Returns an array of strings.
pub(crate) fn texts(items: &[impl ToString]) -> String {
    array(items, |item| Text(&item.to_string()).to_string())
}

/// A value, or `null`.
pub(crate) struct Maybe<T>(pub(crate) Option<T>);

impl<T: fmt::Display> fmt::Display for Maybe<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("null"),
        }
    }
}

/// A JSON string.
pub(crate) struct Text<'a>(pub(crate) &'a str);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                c if c.is_control() => write!(f, "\\u{:04x}", u32::from(c))?,
                c => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_as_json_wants_them() {
        assert_eq!(
            Text("a\"b\\c\n\u{7f}ü").to_string(),
            r#""a\"b\\c\n\u007fü""#
        );
    }
}
