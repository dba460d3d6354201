//! A SQL tokenizer that distinguishes only words, parameters and the structure of a script.
//!
//! Comments and whitespace are skipped. Literals, quoted names and operators are all [`Token::Other`], since they
//! contain no keywords, parameters, parentheses or semicolons.

use crate::sql::{self, Lexeme, is_name};

/// A SQL token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token<'a> {
    /// A keyword, or an unquoted name.
    Word(&'a str),
    /// `?`, `?NNN`, `:name`, `@name`, `#name` or `$name`.
    Parameter(&'a str),
    /// The end of a statement, or a semicolon in a trigger's body.
    Semicolon,
    /// `(`.
    Open,
    /// `)`.
    Close,
    /// Anything else.
    Other,
}

/// An iterator over the tokens of a SQL string.
#[derive(Debug, Clone)]
pub struct Tokens<'a> {
    /// The text from the last token on.
    last: &'a str,
    rest: &'a str,
}

impl<'a> Tokens<'a> {
    /// Starts before the first token.
    pub fn new(sql: &'a str) -> Tokens<'a> {
        Tokens {
            last: sql,
            rest: sql,
        }
    }

    /// Returns the input from the start of the last token, which is empty once the iterator is exhausted.
    pub fn since_last(&self) -> &'a str {
        self.last
    }

    /// Returns the last token as it is written.
    pub fn text(&self) -> &'a str {
        &self.last[..self.last.len() - self.rest.len()]
    }

    /// Removes and returns the first `len` bytes.
    fn take(&mut self, len: usize) -> &'a str {
        // Tokens end after an ASCII character or at the end of the text, so no character is split.
        let (token, rest) = self.rest.split_at(len);
        self.rest = rest;
        token
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let (lexeme, len) = loop {
            self.last = self.rest;
            // SQL that contains a NUL is rejected later, when it is sent.
            let zero = (!self.rest.is_empty()).then_some((Lexeme::Other(0), 1));
            match sql::first(self.rest.as_bytes()).or(zero)? {
                (lexeme, len) if lexeme.is_blank() => self.take(len),
                found => break found,
            };
        };
        let bytes = self.rest.as_bytes();
        let parameter = match bytes {
            [b'?', rest @ ..] => Some(1 + rest.iter().take_while(|b| b.is_ascii_digit()).count()),
            [b':' | b'@' | b'#' | b'$', ..] => parameter_len(bytes),
            _ => None,
        };
        let text = self.take(parameter.unwrap_or(len));
        Some(match lexeme {
            _ if parameter.is_some() => Token::Parameter(text),
            Lexeme::Word if !bytes[0].is_ascii_digit() => Token::Word(text),
            Lexeme::Other(b';') => Token::Semicolon,
            Lexeme::Other(b'(') => Token::Open,
            Lexeme::Other(b')') => Token::Close,
            _ => Token::Other,
        })
    }
}

/// Returns the length of a named parameter. Tcl syntax is allowed in names: `$a::b(c)`.
fn parameter_len(bytes: &[u8]) -> Option<usize> {
    let mut len = 1;
    let mut is_named = false;
    loop {
        match &bytes[len..] {
            [byte, ..] if is_name(*byte) => {
                is_named = true;
                len += 1;
            }
            [b':', b':', ..] => len += 2,
            [b'(', rest @ ..] if is_named => {
                let inner = |byte: &&u8| !byte.is_ascii_whitespace() && **byte != b')';
                let inner = rest.iter().take_while(inner).count();
                return (rest.get(inner) == Some(&b')')).then_some(len + inner + 2);
            }
            _ => return is_named.then_some(len),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the words, parameters and semicolons of a text, and `_` for each other token.
    fn describe(sql: &str) -> String {
        let tokens: Vec<&str> = Tokens::new(sql)
            .map(|token| match token {
                Token::Word(text) | Token::Parameter(text) => text,
                Token::Semicolon => ";",
                Token::Open => "(",
                Token::Close => ")",
                Token::Other => "_",
            })
            .collect();
        tokens.join(" ")
    }

    #[test]
    fn tokens_are_classified() {
        for (sql, want) in [
            ("SELECT a1, \"b;?\" FROM t;", "SELECT a1 _ _ FROM t ;"),
            ("'it''s ; ?' [a;b] `c;d`", "_ _ _ _"),
            ("a -- b ; ?\nc /* d ; */ e", "a c e"),
            ("\u{feff}a - b / c", "a _ b _ c"),
            ("? ?12a :b @c $d #e", "? ?12 a :b @c $d #e"),
            ("$a::b(c d) $a::b(cd)", "_ a _ _ b ( c d ) $a::b(cd)"),
            ("a->>'$.b' 0x1f 1e5", "a _ _ _ _ _ _"),
            ("größe x'00' a$b", "größe x _ a$b"),
            ("'open ; ?", "_"),
            ("/* open ; ?", ""),
        ] {
            assert_eq!(describe(sql), want, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn tokenizer_terminates_on_any_input(sql in "[-;?:$#'\"`\\[\\]()/*a1 é\u{feff}\n]{0,40}") {
            prop_assert!(Tokens::new(&sql).count() <= sql.len());
        }
    }
}
