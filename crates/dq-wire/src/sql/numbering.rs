//! Numbers a script's parameters as SQLite does, without preparing it.
//!
//! `?` and the first use of a name in a statement get the next number, whereas `?NNN` has an explicit one. A
//! statement's parameter count is its highest number. The next statement's parameters follow.

use super::{Token, Tokens};

/// The highest supported `NNN` in `?NNN`: Debian's limit, which is above SQLite's default. The server
/// enforces its own limit.
const NUMBER_MAX: usize = 250_000;

/// The parameters of all statements in a script.
#[derive(Debug, Clone, Default)]
pub struct Numbering<'a> {
    /// The first spelling of each parameter; empty for unused numbers.
    texts: Vec<&'a str>,
    /// Index of the current statement's first parameter.
    start: usize,
    /// The first name such as `$2` that does not get the value of that number, with that number and the value that it gets.
    misnumbered: Option<(&'a str, usize, usize)>,
}

/// Returns false if SQL has no parameter such as `$2`. This is much faster than numbering it.
pub fn has_numbered_name(sql: &[u8]) -> bool {
    // Without a branch, this compiles to vector instructions.
    let pairs = sql.iter().zip(sql.get(1..).unwrap_or_default());
    pairs.fold(false, |found, (&sign, digit)| {
        found | (((sign == b'$') | (sign == b':') | (sign == b'@')) & digit.is_ascii_digit())
    })
}

/// Returns the number in a name such as `$2`, `:2` or `$2::int`.
fn number_in(name: &str) -> Option<usize> {
    let rest = name.strip_prefix(['$', ':', '@'])?;
    rest.split(':').next()?.parse().ok()
}

impl<'a> Numbering<'a> {
    /// Numbers a whole script.
    pub fn of(sql: &'a str) -> Numbering<'a> {
        let mut numbering = Numbering::default();
        for token in Tokens::new(sql) {
            match token {
                // Other semicolons are in triggers, which cannot have parameters.
                Token::Semicolon => numbering.begin_statement(),
                Token::Parameter(text) => numbering.add(text),
                _ => {}
            }
        }
        numbering
    }

    /// Ends the current statement.
    pub fn begin_statement(&mut self) {
        self.start = self.texts.len();
    }

    /// Adds a [`Token::Parameter`] to the current statement.
    pub fn add(&mut self, text: &'a str) {
        let current = &self.texts[self.start..];
        let index = match text.strip_prefix('?') {
            Some("") => current.len(),
            Some(number) => match number.parse::<usize>() {
                Ok(number @ 1..=NUMBER_MAX) => number - 1,
                _ => return,
            },
            None if current.contains(&text) => return,
            None => current.len(),
        };
        if let Some(number) = number_in(text) {
            // A script may number its parameters throughout, or anew in each statement, and from 0 or from 1.
            let is_in_place = |from: usize| {
                let first = self.texts.get(from).unwrap_or(&text);
                number == self.start + index - from + usize::from(number_in(first) != Some(0))
            };
            if !is_in_place(self.start) && !is_in_place(0) {
                self.misnumbered.get_or_insert((text, number, index + 1));
            }
        }
        if index >= current.len() {
            self.texts.resize(self.start + index + 1, "");
        }
        let slot = &mut self.texts[self.start + index];
        if slot.is_empty() {
            *slot = text;
        }
    }

    /// Returns the spelling of each parameter, in the order of their values. That of an unused number is empty.
    pub fn texts(&self) -> &[&'a str] {
        &self.texts
    }

    /// Returns why values cannot be given by position, if a name such as `$2` would not get the value of its number.
    pub fn misnumbered(&self) -> Option<String> {
        let (name, number, gets) = self.misnumbered?;
        Some(format!(
            "{name} would get the statement's value {gets}, because SQLite numbers such a parameter by where it first \
             appears: write ?{} instead, and the same for the others",
            number.max(1)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_numbers_have_to_be_in_order() {
        for (sql, count, wrong) in [
            ("$1, $2, $1", 2, None),
            ("?, $2, :name, @4", 4, None),
            ("$1, $2; $1; $4", 4, None),
            ("@0, @1; @0", 3, None),
            ("?2, ?1, '$2', :2nd -- $1", 3, None),
            ("$2, $1", 2, Some("$2")),
            ("$1, $3", 2, Some("$3")),
            ("?, $1", 2, Some("$1")),
            (":2, :1", 2, Some(":2")),
            ("@1, @0", 2, Some("@0")),
            ("$2::int, $1::int", 2, Some("$2::int")),
            ("$1, $1::int", 2, Some("$1::int")),
            ("$1; $3, $2", 3, Some("$3")),
        ] {
            let numbering = Numbering::of(sql);
            let found = (numbering.texts.len(), numbering.misnumbered.map(|it| it.0));
            assert_eq!(found, (count, wrong), "{sql}");
            assert!(
                wrong.is_none() || has_numbered_name(sql.as_bytes()),
                "{sql}"
            );
        }
    }
}
