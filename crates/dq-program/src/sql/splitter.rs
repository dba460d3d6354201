//! Splits a script into statements.
//!
//! A server returns rows for only one statement at a time, so scripts are split here, by the rules of [`ScanState`].
//! Each byte is scanned once, even if the script arrives in parts.

use dq_wire::sql::{self, Lexeme, ScanState};
pub(crate) use dq_wire::sql::{begins_with, is_in, statements, words};
use memchr::{memchr, memchr_iter};

/// The byte order mark.
pub(crate) const BOM: char = '\u{feff}';

/// A statement, and the line on which it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Statement {
    /// The text, from its first token to its semicolon.
    pub(crate) sql: String,
    /// Line of the first token, from 1.
    pub(crate) line: usize,
}

/// Splits lines into statements.
#[derive(Debug, Default)]
pub(crate) struct Splitter {
    text: String,
    /// The scan position.
    at: usize,
    /// Number of the line that was added last.
    line: usize,
    /// Offset and line of the first token of the current, incomplete statement.
    begins: Option<(usize, usize)>,
    /// The delimiter that closes the quote or comment around `at`.
    until: Option<&'static str>,
    state: ScanState,
}

impl Splitter {
    /// Adds a line, without its terminator. The previous line must have been scanned completely.
    pub(crate) fn push(&mut self, number: usize, line: &str) {
        self.line = number;
        // Finished statements are removed once per line, not one by one.
        let keep = self.begins.map_or(self.at, |(start, _)| start);
        self.text.drain(..keep);
        self.at -= keep;
        self.begins = self.begins.map(|(start, line)| (start - keep, line));
        self.text.push_str(line);
        self.text.push('\n');
    }

    /// Returns the next complete statement.
    pub(crate) fn next(&mut self) -> Option<Statement> {
        while self.at < self.text.len() {
            if self.state == ScanState::Other && self.until.is_none() {
                // Only a semicolon ends such a statement, and only quotes and comments hide one. Each line ends with a line feed.
                let matters = |byte| {
                    matches!(
                        byte,
                        b';' | b'\'' | b'"' | b'`' | b'[' | b'-' | b'/' | b'\n'
                    )
                };
                self.at += self.text[self.at..].bytes().position(matters).unwrap_or(0);
            }
            let rest = &self.text[self.at..];
            let (lexeme, length) = match self.until {
                None => sql::opening(rest.as_bytes()).unwrap_or((Lexeme::Other(0), 1)),
                Some(end) => match find(rest, end) {
                    Some(length) => {
                        self.until = None;
                        (Lexeme::Space, length + end.len())
                    }
                    None => (Lexeme::Space, rest.len()),
                },
            };
            if let Lexeme::Comment(end) | Lexeme::Quote(end) = lexeme {
                self.until = Some(end);
            }
            let state = if lexeme.is_blank() {
                self.state
            } else {
                self.state.after(&rest[..length])
            };
            if state != ScanState::Start && self.begins.is_none() {
                self.begins = Some((self.at, self.line));
            }
            self.at += length;
            self.state = state;
            if state == ScanState::Start
                && let Some(statement) = self.take()
            {
                return Some(statement);
            }
        }
        None
    }

    /// At the end of the input, returns a last statement that has no semicolon.
    pub(crate) fn rest(&mut self) -> Option<Statement> {
        self.state = ScanState::Start;
        self.until = None;
        self.take()
    }

    /// Returns whether no statement has begun, so that a line may be a command.
    pub(crate) fn is_empty(&self) -> bool {
        self.begins.is_none() && self.until.is_none()
    }

    /// Returns whether the next line has a carriage return where only a line feed ends a line: in a `--` comment, or next
    /// to a command. The comment would hide the rest of a script whose lines end that way.
    pub(crate) fn needs_line_feeds(&self, line: &str) -> bool {
        let line = line.trim_start_matches(BOM).trim();
        if memchr(b'\r', line.as_bytes()).is_none() {
            return false;
        }
        let after = |end| line.split_once(end).map_or("", |(_, rest)| rest);
        let rest = self.until.map_or(line, after);
        self.is_empty() && line.starts_with(['.', '#'])
            || sql::lexemes(rest.as_bytes()).any(|(lexeme, span)| match lexeme {
                Lexeme::Comment("\n") => rest[span].contains('\r'),
                Lexeme::Other(b'.' | b'#') => rest[..span.start].ends_with('\r'),
                _ => false,
            })
    }

    /// Returns the size of the incomplete statement, in bytes.
    pub(crate) fn pending(&self) -> usize {
        self.text.len() - self.begins.map_or(self.at, |(start, _)| start)
    }

    fn take(&mut self) -> Option<Statement> {
        let (start, line) = self.begins.take()?;
        let sql = self.text[start..self.at].trim_end().to_owned();
        Some(Statement { sql, line })
    }
}

/// Like [`str::find`], which takes long to start for the few bytes of a literal.
fn find(text: &str, delimiter: &str) -> Option<usize> {
    let mut starts = memchr_iter(*delimiter.as_bytes().first()?, text.as_bytes());
    starts.find(|at| text[*at..].starts_with(delimiter))
}

/// Returns the statements of a script.
pub(crate) fn split(text: &str) -> impl Iterator<Item = Statement> {
    let mut splitter = Splitter::default();
    splitter.push(1, text);
    std::iter::from_fn(move || splitter.next().or_else(|| splitter.rest()))
}

/// Terminates a statement from the schema. SQLite preserves a trailing comment, which could swallow the semicolon.
pub(crate) fn ended(sql: &str) -> String {
    let mut splitter = Splitter::default();
    splitter.push(1, &format!("{sql};"));
    match (splitter.next(), splitter.until) {
        (Some(_), _) => format!("{sql};"),
        (None, Some("*/")) => format!("{sql} */;"),
        (None, _) => format!("{sql}\n;"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the statements of a text with their lines; the last one may have no semicolon.
    #[track_caller]
    fn check(text: &str, want: &[(usize, &str)]) {
        let mut splitter = Splitter::default();
        let mut found = Vec::new();
        for (line, number) in text.lines().zip(1..) {
            splitter.push(number, line);
            found.extend(std::iter::from_fn(|| splitter.next()));
        }
        found.extend(splitter.rest());
        let found: Vec<_> = found.iter().map(|one| (one.line, &*one.sql)).collect();
        assert_eq!(found, want);
        let texts = want.iter().map(|(_, sql)| *sql);
        assert_eq!(Vec::from_iter(statements(text)), Vec::from_iter(texts));
    }

    proptest::proptest! {
        #[test]
        fn splitter_agrees_with_the_lexer(text in "(a|é| |\n|;|'|\"|`|\\[|\\]|-|--|/|\\*|/\\* |\\*/| CREATE TRIGGER | END ){0,30}") {
            let mut splitter = Splitter::default();
            let mut found = Vec::new();
            for line in text.split('\n') {
                splitter.push(1, line);
                found.extend(std::iter::from_fn(|| splitter.next()).map(|it| it.sql));
            }
            let text = text + "\n";
            let mut expected = Vec::from_iter(statements(&text));
            // Without a semicolon, only the splitter keeps a comment at the end.
            if let Some(rest) = splitter.rest() {
                proptest::prop_assert!(expected.pop().is_some_and(|it| rest.sql.starts_with(it.trim_end())));
            }
            proptest::prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn statements_end_at_semicolons_outside_of_quotes_and_comments() {
        check("a; b ;\n;;c", &[(1, "a;"), (1, "b ;"), (2, "c")]);
        check(
            "x ';' \"a;\"\"\" [b;] `c;` /* ;\n; */ 'it''s;' -- ;\n;",
            &[(1, "x ';' \"a;\"\"\" [b;] `c;` /* ;\n; */ 'it''s;' -- ;\n;")],
        );
        check("-- only\n/* comments\n*/\n", &[]);
        check(
            "-- before\n\n  SELECT\n1;\nü;",
            &[(3, "SELECT\n1;"), (5, "ü;")],
        );
        check("a 'never\nclosed; b", &[(1, "a 'never\nclosed; b")]);
    }

    #[test]
    fn trigger_ends_at_its_own_end() {
        let trigger =
            "create temp trigger t after insert on u begin\nselect 'end'; delete from v; end;";
        check(&format!("{trigger} x;"), &[(1, trigger), (2, "x;")]);
        let explained = "EXPLAIN QUERY PLAN CREATE TRIGGER t BEGIN x; END;";
        check(&format!("{explained}y"), &[(1, explained), (1, "y")]);
        check(
            "CREATE TABLE trigger_; END;",
            &[(1, "CREATE TABLE trigger_;"), (1, "END;")],
        );
        // The END of a CASE does not end the trigger.
        let case = "CREATE TRIGGER t BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END;";
        check(case, &[(1, case)]);
    }

    #[test]
    fn words_are_found_outside_of_quotes_and_comments() {
        let found = |text| words(text).collect::<Vec<_>>().join(" ");
        assert_eq!(found("/* a */ rollback -- b\nto x;y"), "rollback to x y");
        assert_eq!(found("SELECT 'it''s',[a b]+1 FROM t"), "SELECT 1 FROM t");
        assert_eq!(found("-- a"), "");
    }

    #[test]
    fn carriage_return_matters_only_in_comments_and_commands() {
        for (before, line, needs) in [
            ("", "-- a\rb;", true),
            ("DELETE FROM t", "-- a\rWHERE b;", true),
            ("", "# a\rb;", true),
            ("", ".print a\rb;", true),
            ("", "a;\r.tables", true),
            ("'a", "' -- b\rc", true),
            ("", "a; -- b\r", false),
            ("", "a,\rb;\rc /* -- \r */ '-- \r.';", false),
            ("'a", "# -- b\rc'", false),
        ] {
            let mut splitter = Splitter::default();
            splitter.push(1, before);
            assert_eq!(splitter.next(), None);
            assert_eq!(splitter.needs_line_feeds(line), needs, "{line:?}");
        }
    }

    #[test]
    fn statement_is_pending_until_its_semicolon() {
        let mut splitter = Splitter::default();
        assert!(splitter.is_empty());
        splitter.push(1, "  SELECT 1,");
        assert_eq!(splitter.next(), None);
        assert!(!splitter.is_empty());
        assert_eq!(splitter.pending(), "SELECT 1,\n".len());
        splitter.push(1, "2; /* a comment");
        assert_eq!(splitter.next().expect("complete").sql, "SELECT 1,\n2;");
        assert_eq!(splitter.next(), None);
        assert!(
            !splitter.is_empty(),
            "a line within a comment is not a command"
        );
        splitter.push(1, "*/");
        assert_eq!(splitter.next(), None);
        assert!(splitter.is_empty());
        assert_eq!(splitter.pending(), 0);
    }
}
