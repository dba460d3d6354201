//! The lexical rules of SQL texts, as in SQLite's tokenizer: what is space, a comment, quoted, or a word.
//!
//! Client, node and shell look for the ends of statements and for keywords with these, so that they agree.

/// The kind of a part of an SQL text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lexeme {
    /// White space, or a byte order mark, which some editors on Windows write.
    Space,
    /// A comment, which this text ends.
    Comment(&'static str),
    /// A literal or a name in quotes, which this text ends. One with a doubled quote looks like two, with the same end.
    Quote(&'static str),
    /// A keyword, a name or a number.
    Word,
    /// Any other byte.
    Other(u8),
}

impl Lexeme {
    /// Returns whether SQLite skips it.
    pub fn is_blank(self) -> bool {
        matches!(self, Lexeme::Space | Lexeme::Comment(_))
    }
}

/// Returns whether a byte can be part of a name.
pub fn is_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || byte >= 0x80
}

/// Returns the first lexeme and its length; of a comment or quote, that of the opening alone. `None` at the end of the
/// text, and at a zero byte, behind which SQLite does not read.
pub fn opening(text: &[u8]) -> Option<(Lexeme, usize)> {
    Some(match text {
        [] | [0, ..] => return None,
        [b' ' | b'\t' | b'\n' | b'\x0c' | b'\r', ..] => (Lexeme::Space, 1),
        [0xef, 0xbb, 0xbf, ..] => (Lexeme::Space, 3),
        [b'-', b'-', ..] => (Lexeme::Comment("\n"), 2),
        [b'/', b'*', 1..=255, ..] => (Lexeme::Comment("*/"), 2),
        [b'\'', ..] => (Lexeme::Quote("'"), 1),
        [b'"', ..] => (Lexeme::Quote("\""), 1),
        [b'`', ..] => (Lexeme::Quote("`"), 1),
        [b'[', ..] => (Lexeme::Quote("]"), 1),
        [first, ..] if is_name(*first) && *first != b'$' => {
            let word = text.iter().take_while(|byte| is_name(**byte));
            (Lexeme::Word, word.count())
        }
        [other, ..] => (Lexeme::Other(*other), 1),
    })
}

/// As [`opening`], with all of a comment or quote. One that is not closed ends with the text.
pub fn first(text: &[u8]) -> Option<(Lexeme, usize)> {
    let (lexeme, mut length) = opening(text)?;
    if let Lexeme::Comment(end) | Lexeme::Quote(end) = lexeme {
        while !matches!(text[length..], [] | [0, ..]) {
            if text[length..].starts_with(end.as_bytes()) {
                return Some((lexeme, length + end.len()));
            }
            length += 1;
        }
    }
    Some((lexeme, length))
}

/// Returns the lexemes of a text with their places. Each ends after an ASCII character or a whole word, so none splits
/// a character of UTF-8.
pub fn lexemes(text: &[u8]) -> impl Iterator<Item = (Lexeme, std::ops::Range<usize>)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (lexeme, length) = first(&text[end..])?;
        end += length;
        Some((lexeme, end - length..end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lexemes_end_where_sqlite_ends_them() {
        for (text, want) in [
            ("a$b $c;", &["a$b", " ", "$", "c", ";"][..]),
            ("\u{feff}größe", &["\u{feff}", "größe"]),
            ("'a'';'[;]`;", &["'a'", "';'", "[;]", "`;"]),
            ("-- ;\n/*/;*/-", &["-- ;\n", "/*/;*/", "-"]),
            ("/*", &["/", "*"]),
            ("/* a\0*/ b", &["/* a"]),
        ] {
            let found = lexemes(text.as_bytes()).map(|(_, place)| &text[place]);
            assert_eq!(found.collect::<Vec<_>>(), want, "{text}");
        }
    }
}
