//! A reader for CSV and similar delimited formats.
//!
//! The CSV crates drop empty lines, which are values in a one-column file, and let an unclosed quote swallow the rest
//! of the file. Both would silently lose rows.

use std::io::{self, BufRead};

/// The file's dialect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Format {
    pub(crate) separator: u8,
    /// The row terminator, if it is not a line ending.
    pub(crate) row_end: Option<u8>,
    /// Whether double quotes can enclose separators and line breaks.
    pub(crate) quotes: bool,
    /// Whether spaces around values are dropped.
    pub(crate) trim: bool,
}

/// Separators of files whose values may contain unquoted commas, as in `1;1,50`.
pub(crate) const OTHER_SEPARATORS: [u8; 2] = *b";\t";

/// A row, and the line on which it starts.
#[derive(Debug, Default)]
pub(crate) struct Row {
    pub(crate) line: usize,
    bytes: Vec<u8>,
    /// The end of each value in `bytes`.
    ends: Vec<usize>,
    /// How often each of [`OTHER_SEPARATORS`] occurs in unquoted values.
    pub(crate) others: [usize; 2],
}

impl Row {
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the values.
    pub(crate) fn values(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        (starts.zip(&self.ends)).map(|(start, end)| &self.bytes[start..*end])
    }

    /// Returns the total size of the values.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether the line was empty, or had spaces only.
    pub(crate) fn is_blank(&self) -> bool {
        self.len() == 1 && self.bytes.trim_ascii().is_empty()
    }

    /// Returns whether there are several values, and all of them are empty.
    pub(crate) fn has_no_values(&self) -> bool {
        self.len() > 1 && self.bytes.trim_ascii().is_empty()
    }

    /// Returns the value that is still being read.
    fn unfinished(&self) -> &[u8] {
        &self.bytes[self.ends.last().copied().unwrap_or(0)..]
    }

    fn clear(&mut self, line: usize) {
        self.line = line;
        self.bytes.clear();
        self.ends.clear();
        self.others = [0; 2];
    }

    fn end_value(&mut self) {
        self.ends.push(self.bytes.len());
    }
}

/// Why the next row could not be read.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Reading failed on this line, after this many characters.
    Input(usize, usize, io::Error),
    /// A quote in this line and column is never closed.
    Open(usize, usize),
    /// Something other than a separator is adjacent to a quoted value.
    TextOutsideQuotes {
        line: usize,
        column: usize,
        /// The offending byte.
        byte: u8,
        /// The line of the opening quote.
        opened: usize,
    },
    /// The row that begins in this line is too large.
    Large(usize),
}

/// The scanner's state within a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanState {
    Start,
    Plain,
    Quoted,
    /// After a quote, which is either doubled or closing.
    Quote,
    /// After a closing quote and a space.
    Closed,
}

/// Reads rows.
pub(crate) struct Reader<R> {
    input: R,
    size_max: usize,
    scanner: Scanner,
}

impl<R: BufRead> Reader<R> {
    /// Returns a reader for rows of up to `size_max` bytes.
    pub(crate) fn new(input: R, format: Format, size_max: usize) -> Reader<R> {
        Reader {
            input,
            size_max,
            scanner: Scanner {
                format,
                line: 1,
                column: 0,
                returned: false,
                returned_within: false,
                state: ScanState::Start,
                opened: (0, 0),
            },
        }
    }

    /// Changes the separator from the next row on.
    pub(crate) fn separate_by(&mut self, separator: u8) {
        self.scanner.format.separator = separator;
    }

    /// Reads a row that is to be skipped, as a single value, or returns false at the end. It may be a title, so quotes
    /// count as ordinary characters unless they enclose a value.
    pub(crate) fn skip(&mut self, row: &mut Row) -> Result<bool, Failure> {
        let format = self.scanner.format;
        self.scanner.format = Format {
            quotes: false,
            trim: false,
            ..format
        };
        let skipped = self.skip_lines(row, format);
        self.scanner.format = format;
        skipped
    }

    fn skip_lines(&mut self, row: &mut Row, format: Format) -> Result<bool, Failure> {
        let (line, mut text, mut opened) = (self.scanner.line, Vec::new(), None);
        while self.read(row)? {
            text.extend_from_slice(&row.values().collect::<Vec<_>>().join(&format.separator));
            match Reader::new(&text[..], format, self.size_max).read(&mut Row::default()) {
                // A quoted value may span lines.
                Err(Failure::Open(_, column)) if text.len() < self.size_max => {
                    opened.get_or_insert(column);
                    text.push(b'\n');
                }
                Err(Failure::TextOutsideQuotes { .. }) if opened.is_some() => break,
                _ => {
                    row.clear(line);
                    row.bytes = text;
                    row.end_value();
                    return Ok(true);
                }
            }
        }
        match opened {
            Some(column) => Err(Failure::Open(line, column)),
            None => Ok(false),
        }
    }

    /// Reads the next row; returns false at the end.
    pub(crate) fn read(&mut self, row: &mut Row) -> Result<bool, Failure> {
        let scanner = &mut self.scanner;
        scanner.state = ScanState::Start;
        row.clear(scanner.line);
        let mut begun = false;
        loop {
            let chunk = match self.input.fill_buf() {
                Ok(chunk) => chunk,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(Failure::Input(scanner.line, scanner.column, error)),
            };
            if chunk.is_empty() {
                if scanner.state == ScanState::Quoted {
                    return Err(scanner.open_quote());
                }
                if begun {
                    scanner.end_value(row);
                }
                return Ok(begun);
            }
            let mut used = 0;
            let mut ended = false;
            while let Some(&byte) = chunk.get(used) {
                used += 1;
                if scanner.ends_return(byte) {
                    continue;
                }
                begun = true;
                match scanner.take(byte, row) {
                    Ok(false) => {}
                    Ok(true) => {
                        ended = true;
                        break;
                    }
                    Err(failure) => {
                        self.input.consume(used);
                        return Err(failure.before(&mut self.input, scanner.format.separator));
                    }
                }
                used += scanner.take_ordinary(&chunk[used..], row);
            }
            self.input.consume(used);
            if ended {
                return Ok(true);
            }
            if row.size() > self.size_max {
                return Err(match scanner.state {
                    ScanState::Quoted => scanner.open_quote(),
                    _ => Failure::Large(row.line),
                });
            }
        }
    }
}

impl Failure {
    /// Reports a tab as a space if the value ends after it, so that it is not taken for the separator.
    fn before(mut self, rest: impl BufRead, separator: u8) -> Failure {
        let mut next = rest
            .bytes()
            .map_while(Result::ok)
            .filter(|byte| *byte != b' ');
        if let Failure::TextOutsideQuotes {
            byte: byte @ b'\t', ..
        } = &mut self
            && (next.next()).is_some_and(|next| [separator, b'\r', b'\n'].contains(&next))
        {
            *byte = b' ';
        }
        self
    }
}

/// The state machine that finds values and rows.
struct Scanner {
    format: Format,
    /// The current line, from 1, and the number of its characters so far.
    line: usize,
    column: usize,
    /// The last byte was an unquoted carriage return, which a line feed may follow.
    returned: bool,
    /// The same within quotes.
    returned_within: bool,
    state: ScanState,
    /// Line and column of the last opening quote.
    opened: (usize, usize),
}

impl Scanner {
    /// Returns whether the byte is the line feed of the CRLF that ended the previous row.
    fn ends_return(&mut self, byte: u8) -> bool {
        std::mem::take(&mut self.returned) && byte == b'\n'
    }

    fn stray_byte(&self, byte: u8, opened: usize) -> Failure {
        Failure::TextOutsideQuotes {
            line: self.line,
            column: self.column,
            byte,
            opened,
        }
    }

    fn open_quote(&self) -> Failure {
        Failure::Open(self.opened.0, self.opened.1)
    }

    fn end_value(&self, row: &mut Row) {
        if self.format.trim && self.state == ScanState::Plain {
            let kept = row.bytes.trim_ascii_end().len();
            row.bytes.truncate(kept);
        }
        row.end_value();
    }

    /// Within a value, adds the first bytes to the row for which [`Scanner::take`] would do no more than that. Returns their number.
    fn take_ordinary(&mut self, bytes: &[u8], row: &mut Row) -> usize {
        if !matches!(self.state, ScanState::Plain | ScanState::Quoted) || self.returned_within {
            return 0;
        }
        let Format {
            separator, row_end, ..
        } = self.format;
        let is_special = |&byte: &u8| {
            matches!(byte, b'"' | b'\r' | b'\n')
                | (byte == separator)
                | (Some(byte) == row_end)
                | OTHER_SEPARATORS.contains(&byte)
        };
        let run = &bytes[..bytes.iter().position(is_special).unwrap_or(bytes.len())];
        self.column += run.iter().filter(|byte| **byte & 0xC0 != 0x80).count();
        row.bytes.extend_from_slice(run);
        run.len()
    }

    /// Adds a byte to the row, and returns whether it ends the row.
    fn take(&mut self, byte: u8, row: &mut Row) -> Result<bool, Failure> {
        self.column += usize::from(byte & 0xC0 != 0x80);
        let is_end = match self.format.row_end {
            Some(end) => byte == end,
            None => matches!(byte, b'\r' | b'\n'),
        };
        self.state = match (self.state, byte) {
            (ScanState::Quoted, b'"') => ScanState::Quote,
            (ScanState::Quoted, _) | (ScanState::Quote, b'"') => {
                row.bytes.push(byte);
                ScanState::Quoted
            }
            _ if is_end => {
                self.end_value(row);
                self.returned = byte == b'\r';
                ScanState::Start
            }
            (_, byte) if byte == self.format.separator => {
                self.end_value(row);
                ScanState::Start
            }
            (ScanState::Start, b' ' | b'\t') if self.format.trim => ScanState::Start,
            (ScanState::Quote | ScanState::Closed, b' ' | b'\t') if self.format.trim => {
                ScanState::Closed
            }
            (ScanState::Quote | ScanState::Closed, _) => {
                return Err(self.stray_byte(byte, self.opened.0));
            }
            (ScanState::Plain, b'"')
                if self.format.quotes && row.unfinished().trim_ascii().is_empty() =>
            {
                return Err(self.stray_byte(byte, self.line));
            }
            (ScanState::Start, b'"') if self.format.quotes => {
                self.opened = (self.line, self.column);
                ScanState::Quoted
            }
            _ => {
                // A leading tab may only be there for alignment.
                let is_padding = self.state == ScanState::Start && byte == b'\t';
                for (count, other) in row.others.iter_mut().zip(OTHER_SEPARATORS) {
                    *count += usize::from(byte == other && !is_padding);
                }
                row.bytes.push(byte);
                ScanState::Plain
            }
        };
        self.count_line(byte);
        Ok(is_end && self.state == ScanState::Start)
    }

    /// Counts lines as editors do, with CRLF as a single line ending.
    fn count_line(&mut self, byte: u8) {
        let is_within = byte == b'\r' && self.state == ScanState::Quoted;
        let is_counted = std::mem::replace(&mut self.returned_within, is_within);
        if byte == b'\n' || self.returned || is_within {
            self.line += usize::from(!(is_counted && byte == b'\n'));
            self.column = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CSV: Format = Format {
        separator: b',',
        row_end: None,
        quotes: true,
        trim: false,
    };

    /// Returns the rows as `LINE:value|value`, and the failure that ends them.
    fn rows(text: &str, format: Format) -> (Vec<String>, Option<Failure>) {
        // Read two bytes at a time, so that every state occurs at a chunk boundary.
        let input = io::BufReader::with_capacity(2, text.as_bytes());
        let mut reader = Reader::new(input, format, 1000);
        let (mut found, mut row) = (Vec::new(), Row::default());
        loop {
            match reader.read(&mut row) {
                Ok(false) => return (found, None),
                Err(failure) => return (found, Some(failure)),
                Ok(true) => {}
            }
            let values = row.values().map(String::from_utf8_lossy);
            let values: Vec<_> = values.collect();
            found.push(format!("{}:{}", row.line, values.join("|")));
        }
    }

    proptest::proptest! {
        #[test]
        fn runs_of_bytes_are_read_like_single_bytes(
            text in "(ab|é| |\t|,|;|\\||\"|\"\"|,\"|\",|\r|\n){0,25}",
            separator in proptest::sample::select(&b",;\t"[..]),
            row_end in proptest::option::of(proptest::strategy::Just(b'|')),
            (quotes, trim) in proptest::prelude::any::<(bool, bool)>(),
        ) {
            let format = Format { separator, row_end, quotes, trim };
            // With a buffer of one byte, there is never a run.
            let [single, whole] = [1, 1000].map(|capacity| {
                let input = io::BufReader::with_capacity(capacity, text.as_bytes());
                let (mut reader, mut row, mut seen) = (Reader::new(input, format, 1000), Row::default(), Vec::new());
                loop {
                    let read = reader.read(&mut row);
                    seen.push(format!("{read:?} {row:?}"));
                    if !matches!(read, Ok(true)) {
                        return seen;
                    }
                }
            });
            proptest::prop_assert_eq!(single, whole);
        }
    }

    #[test]
    fn every_line_is_a_row() {
        for (text, want) in [
            ("", &[][..]),
            ("a,b\n1,2", &["1:a|b", "2:1|2"]),
            ("a,b\r\n1,2\r\n", &["1:a|b", "2:1|2"]),
            ("a,b\r1,\r", &["1:a|b", "2:1|"]),
            ("a\n\n1\n\n", &["1:a", "2:", "3:1", "4:"]),
            ("a\r\n\r\n1", &["1:a", "2:", "3:1"]),
            (
                "\"a,\"\"b\"\"\r\nc\",\"\"\nd,5\" x",
                &["1:a,\"b\"\r\nc|", "3:d|5\" x"],
            ),
            (",\n,", &["1:|", "2:|"]),
            ("\"a\rb\"\rc", &["1:a\rb", "3:c"]),
        ] {
            let (found, failure) = rows(text, CSV);
            assert_eq!(found, want, "{text:?}");
            assert!(failure.is_none(), "{text:?}: {failure:?}");
        }
        let tabs = Format {
            separator: b'\t',
            quotes: false,
            ..CSV
        };
        assert_eq!(rows("\"a\t5\"\n", tabs).0, ["1:\"a|5\""]);
        let ascii = Format {
            separator: 0x1f,
            row_end: Some(0x1e),
            quotes: false,
            trim: false,
        };
        let text = "a\x1f\"b\n\x1e1\x1f2\r\x1e3\x1f";
        assert_eq!(rows(text, ascii).0, ["1:a|\"b\n", "2:1|2\r", "2:3|"]);
        let trimmed = Format { trim: true, ..CSV };
        let text = "a , b c, \" d, \" ,\n ,\t\n";
        assert_eq!(rows(text, trimmed).0, ["1:a|b c| d, |", "2:|"]);
    }

    #[test]
    fn titles_are_skipped_with_their_quotes() {
        let rest = |text: &str| {
            let mut reader = Reader::new(text.as_bytes(), CSV, 1000);
            let mut row = Row::default();
            let skipped = reader.skip(&mut row)?;
            let title: String = row.values().map(String::from_utf8_lossy).collect();
            let next = skipped && reader.read(&mut row)?;
            Ok::<_, Failure>((title, next.then_some((row.line, row.len()))))
        };
        for (text, title, next) in [
            (
                "\"Sales\" 2024, all\na,b\n",
                "\"Sales\" 2024, all",
                Some((2, 2)),
            ),
            ("for 5\" pipes\r\na,b\n", "for 5\" pipes", Some((2, 2))),
            (
                "\"Sales\n\"\"2024\"\"\",\na,b\n",
                "\"Sales\n\"\"2024\"\"\",",
                Some((3, 2)),
            ),
            ("\n\na,b", "", Some((2, 1))),
            ("title", "title", None),
        ] {
            let found = rest(text).expect("it can be skipped");
            assert_eq!(found, (title.to_owned(), next), "{text:?}");
        }
        for text in ["\"Sales 2024\na,\"b\"\n", "a,\"Sales\n1,2\n"] {
            let failure = rest(text).expect_err("the quote is not closed");
            assert!(matches!(failure, Failure::Open(1, 1 | 3)), "{failure:?}");
        }
    }

    #[test]
    fn bad_quotes_report_their_position() {
        let (found, failure) = rows("a,b\n1,ü\n2,\"ü\n3,4\n", CSV);
        assert_eq!(found.len(), 2);
        assert!(matches!(failure, Some(Failure::Open(3, 3))), "{failure:?}");
        for (text, state) in [("a,\"b\" c\n", 6), ("a, \"b\"\n", 4)] {
            let (_, failure) = rows(text, CSV);
            let is_there = matches!(failure, Some(Failure::TextOutsideQuotes { line: 1, column, .. }) if column == state);
            assert!(is_there, "{text}: {failure:?}");
        }
        let (_, failure) = rows(&"x".repeat(2000), CSV);
        assert!(matches!(failure, Some(Failure::Large(1))), "{failure:?}");
    }
}
