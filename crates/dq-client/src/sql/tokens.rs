//! A tokenizer for SQL, simplified from SQLite's rules.
//!
//! Comments and white space are skipped. Literals, quoted names and operators are all [`Token::Other`],
//! since they contain no keywords, parameters, parentheses or semicolons.

/// A token of an SQL text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Token<'a> {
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

/// The tokens of a text, from left to right.
#[derive(Debug, Clone)]
pub(super) struct Tokens<'a> {
    /// The text from the last token on.
    last: &'a str,
    rest: &'a str,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(sql: &'a str) -> Tokens<'a> {
        Tokens {
            last: sql,
            rest: sql,
        }
    }

    /// Returns the text from the last token on; none is left after the end.
    pub(super) fn since_last(&self) -> &'a str {
        self.last
    }

    /// Returns the last token as it is written.
    pub(super) fn text(&self) -> &'a str {
        &self.last[..self.last.len() - self.rest.len()]
    }

    /// Removes and returns the first `len` bytes, or all if there are fewer.
    fn take(&mut self, len: usize) -> &'a str {
        // Tokens end after an ASCII character or at the end of the text, so no character is split.
        let (token, rest) = self.rest.split_at(len.min(self.rest.len()));
        self.rest = rest;
        token
    }
}

impl Tokens<'_> {
    /// Skips spaces and comments, and a byte order mark, which some editors on Windows write.
    fn skip_ignored(&mut self) {
        loop {
            let bytes = self.rest.as_bytes();
            let len = match bytes {
                [b' ' | b'\t' | b'\n' | b'\x0c' | b'\r', ..] => 1,
                [0xef, 0xbb, 0xbf, ..] => 3,
                [b'-', b'-', ..] => end_of(bytes, 2, b"\n"),
                [b'/', b'*', ..] => end_of(bytes, 2, b"*/"),
                _ => return,
            };
            self.take(len);
        }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        self.skip_ignored();
        let bytes = self.rest.as_bytes();
        self.last = self.rest;
        Some(match bytes {
            [] => return None,
            [b';', ..] => {
                self.take(1);
                Token::Semicolon
            }
            [b'(', ..] => {
                self.take(1);
                Token::Open
            }
            [b')', ..] => {
                self.take(1);
                Token::Close
            }
            // A doubled quote is an escaped one. Reading two literals instead gives the same end.
            [quote @ (b'\'' | b'"' | b'`'), ..] => {
                self.take(end_of(bytes, 1, &[*quote]));
                Token::Other
            }
            [b'[', ..] => {
                self.take(end_of(bytes, 1, b"]"));
                Token::Other
            }
            [b'?', digits @ ..] => {
                let digits = digits.iter().take_while(|byte| byte.is_ascii_digit());
                Token::Parameter(self.take(1 + digits.count()))
            }
            [b':' | b'@' | b'#' | b'$', ..] => match parameter_len(bytes) {
                Some(len) => Token::Parameter(self.take(len)),
                None => {
                    self.take(1);
                    Token::Other
                }
            },
            [first, ..] if is_name(*first) => {
                let len = bytes.iter().take_while(|byte| is_name(**byte)).count();
                let word = self.take(len);
                if first.is_ascii_digit() {
                    Token::Other
                } else {
                    Token::Word(word)
                }
            }
            [..] => {
                self.take(1);
                Token::Other
            }
        })
    }
}

/// Returns the position after the first `end` at or after `from`, or the text's length.
fn end_of(bytes: &[u8], from: usize, end: &[u8]) -> usize {
    let found = bytes[from..]
        .windows(end.len())
        .position(|part| part == end);
    found.map_or(bytes.len(), |at| from + at + end.len())
}

/// Returns whether a byte can be part of a name.
fn is_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || byte >= 0x80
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
    fn told(sql: &str) -> String {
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
    fn words_parameters_and_semicolons_are_told_from_the_rest() {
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
            assert_eq!(told(sql), want, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn any_text_has_an_end(sql in "[-;?:$#'\"`\\[\\]()/*a1 é\u{feff}\n]{0,40}") {
            prop_assert!(Tokens::new(&sql).count() <= sql.len());
        }
    }
}
