//! A minimal SQL lexer that follows SQLite's tokenizer: whitespace, comments, quotes and words.
//!
//! The client, the node and the shell all use it to find statement boundaries and keywords, so that they agree.

mod classify;
mod numbering;
mod pattern;
mod tokens;

pub use classify::*;
pub use numbering::{Numbering, has_numbered_name};
pub use pattern::pattern;
pub use tokens::{Token, Tokens};

/// The kind of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lexeme {
    /// White space, or a byte order mark, which some editors on Windows write.
    Space,
    /// A comment, with the delimiter that closes it.
    Comment(&'static str),
    /// A quoted literal or identifier, with the delimiter that closes it. An escaped (doubled) quote splits it into two
    /// tokens that end in the same place.
    Quote(&'static str),
    /// A keyword, an identifier or a number.
    Word,
    /// Any other byte.
    Other(u8),
}

impl Lexeme {
    /// Returns whether SQLite skips it.
    #[inline]
    pub fn is_blank(self) -> bool {
        matches!(self, Lexeme::Space | Lexeme::Comment(_))
    }
}

/// Returns whether a byte can be part of an identifier.
#[inline]
pub fn is_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || byte >= 0x80
}

/// Returns the first token and its length. For a comment or quote, the length covers only the opening delimiter.
/// Returns `None` at the end of the input and at a NUL, where SQLite stops reading.
#[inline]
pub fn opening(text: &[u8]) -> Option<(Lexeme, usize)> {
    Some(match text {
        [] | [0, ..] => return None,
        // SQLite takes a vertical tab for a space only after another one, and otherwise for an error.
        [b' ' | b'\t' | b'\n' | b'\x0b' | b'\x0c' | b'\r', ..] => (Lexeme::Space, 1),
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

/// Like [`opening`], but includes the whole comment or quote. An unterminated one extends to the end of the input.
#[inline]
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

/// Returns the tokens of `text` with their byte ranges. Each ends after an ASCII character or a whole word, so none
/// splits a UTF-8 character.
pub fn lexemes(text: &[u8]) -> impl Iterator<Item = (Lexeme, std::ops::Range<usize>)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (lexeme, length) = first(&text[end..])?;
        end += length;
        Some((lexeme, end - length..end))
    })
}

/// What has been scanned of the current statement. As for `sqlite3_complete`, a statement ends at a semicolon, and
/// CREATE TRIGGER at `; END;`.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum ScanState {
    /// Nothing.
    #[default]
    Start,
    /// EXPLAIN.
    Explain,
    /// CREATE, perhaps TEMP.
    Create,
    /// CREATE TRIGGER.
    Trigger,
    /// A semicolon within CREATE TRIGGER.
    TriggerStep,
    /// END after that semicolon.
    TriggerEnd,
    /// Any other statement.
    Other,
}

impl ScanState {
    /// Returns the state after a token that is not blank: `Start` if it ends the statement.
    pub fn after(self, word: &str) -> ScanState {
        let is = |other: &str| word.eq_ignore_ascii_case(other);
        match self {
            ScanState::Trigger | ScanState::TriggerStep | ScanState::TriggerEnd if word == ";" => {
                match self {
                    ScanState::TriggerEnd => ScanState::Start,
                    _ => ScanState::TriggerStep,
                }
            }
            ScanState::TriggerStep if is("END") => ScanState::TriggerEnd,
            ScanState::Trigger | ScanState::TriggerStep | ScanState::TriggerEnd => {
                ScanState::Trigger
            }
            _ if word == ";" => ScanState::Start,
            ScanState::Start if is("EXPLAIN") => ScanState::Explain,
            ScanState::Explain if is("QUERY") || is("PLAN") => ScanState::Explain,
            ScanState::Start | ScanState::Explain if is("CREATE") => ScanState::Create,
            ScanState::Create if is("TEMP") || is("TEMPORARY") => ScanState::Create,
            ScanState::Create if is("TRIGGER") => ScanState::Trigger,
            _ => ScanState::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lexemes_match_sqlite() {
        for (text, want) in [
            ("a$b $c;", &["a$b", " ", "$", "c", ";"][..]),
            ("\u{feff}größe", &["\u{feff}", "größe"]),
            ("'a'';'[;]`;", &["'a'", "';'", "[;]", "`;"]),
            ("-- ;\n/*/;*/-", &["-- ;\n", "/*/;*/", "-"]),
            ("/*", &["/", "*"]),
            ("/* a\0*/ b", &["/* a"]),
        ] {
            let found = lexemes(text.as_bytes()).map(|(_, range)| &text[range]);
            assert_eq!(found.collect::<Vec<_>>(), want, "{text}");
        }
    }
}
