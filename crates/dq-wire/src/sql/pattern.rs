//! Normalises SQL, to group statements that differ only in their literals, and to log them without data.

use super::{Lexeme, first, is_name};

/// Returns a statement with `?` for each string, blob and number, and one space for each run of whitespace and comments.
pub fn pattern(sql: &str) -> String {
    let (mut out, mut rest) = (String::new(), sql);
    while let Some((lexeme, mut length)) = first(rest.as_bytes()) {
        // A sign belongs to its number only where it cannot be a subtraction.
        let is_operand = out.trim_end().ends_with(['(', ',', '=', '<', '>']);
        // Digits that name a parameter, as in `?1`, are not a literal.
        let is_parameter = out.ends_with(['?', ':', '@', '$']);
        match literal_length(rest.as_bytes(), is_operand) {
            Some(literal) if !is_parameter => {
                length = literal;
                out.push('?');
            }
            _ if !lexeme.is_blank() => out.push_str(&rest[..length]),
            _ if out.is_empty() || out.ends_with(' ') => {}
            _ => out.push(' '),
        }
        rest = &rest[length..];
    }
    out.trim_end().to_owned()
}

/// Returns the length of the literal at the start of `text`, if there is one.
fn literal_length(text: &[u8], allows_sign: bool) -> Option<usize> {
    match text {
        [b'x' | b'X', b'\'', ..] => Some(1 + literal_length(&text[1..], false)?),
        [b'-' | b'+', rest @ ..] if allows_sign => Some(1 + literal_length(rest, false)?),
        [b'\'', ..] => {
            // The lexer splits a string at each doubled quote.
            let mut length = 0;
            while let Some((Lexeme::Quote("'"), part)) = first(&text[length..]) {
                length += part;
            }
            Some(length)
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let is_hex = matches!(text, [b'0', b'x' | b'X', ..]);
            let continues = |pair: &&[u8]| match pair {
                [b'e' | b'E', b'+' | b'-'] => !is_hex,
                _ => pair[1] == b'.' || is_name(pair[1]),
            };
            Some(1 + text.windows(2).take_while(continues).count())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_replaces_literals_and_keeps_names() {
        for (sql, wanted) in [
            (
                "SELECT 1, -2.5e-3, .5, 1_000, 0xE-1",
                "SELECT ?, ?, ?, ?, ?-?",
            ),
            ("VALUES ('it''s -- ä', x'00ff', '')", "VALUES (?, ?, ?)"),
            (
                "SELECT t1.c2, \"3\", [4 'a'], größe - 1",
                "SELECT t1.c2, \"3\", [4 'a'], größe - ?",
            ),
            (
                "WHERE a = ?1 AND b = :2 AND c = -7",
                "WHERE a = ?1 AND b = :2 AND c = ?",
            ),
            (" SELECT /* 1 */\n  2 -- 3", "SELECT ?"),
            // Long statements are recorded only in part.
            ("SELECT 'cut of", "SELECT ?"),
            ("", ""),
        ] {
            assert_eq!(pattern(sql), wanted);
        }
    }
}
