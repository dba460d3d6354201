//! `.import`: loads a CSV or similar file into a table, atomically.
//!
//! These files come from spreadsheets and from people. A row that does not fit is never guessed at or skipped. The file
//! is rejected instead, with the line number and the option that would resolve the problem.

mod header;
pub(super) mod reader;
mod title;

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::path::Path;

use dq_client::{ErrorKind, Session};
use dq_os::lock;
use dq_vfs::ColumnRef;
use encoding_rs::Encoding;

use self::reader::{Failure, Format, OTHER_SEPARATORS, Reader, Row};
use self::title::Start;
use super::commands::wrong;
use super::{Activity, Shell, ShellError, complain};
use crate::sql::insert_batch::Batch;
use crate::sql::literal::{literal, quoted};
use crate::sql::{STATEMENT_BYTES_MAX, decode};

/// Common separators.
const SEPARATORS: [u8; 4] = *b";\t|,";

/// How to read a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Import {
    pub(crate) format: Format,
    /// Whether the user chose the separator.
    pub(crate) separator_is_chosen: bool,
    /// Number of leading rows to skip.
    pub(crate) skip: usize,
    /// Whether missing values at the end of a row become NULL.
    pub(crate) fill: bool,
    pub(crate) encoding: Option<&'static Encoding>,
}

/// Why a file was not imported.
enum ImportError {
    ShellError(ShellError),
    /// Another client holds the write lock.
    Busy(ShellError),
    /// A problem, and what the user can do about it.
    WithAdvice(String, String),
    /// The same, unless the columns' names were taken from a title. The number is their line.
    MaybeTitle(String, String, usize),
}

impl From<ShellError> for ImportError {
    fn from(problem: ShellError) -> ImportError {
        ImportError::ShellError(problem)
    }
}

impl From<dq_client::Error> for ImportError {
    fn from(error: dq_client::Error) -> ImportError {
        match error.kind() {
            ErrorKind::Busy => ImportError::Busy(error.into()),
            _ => ImportError::ShellError(error.into()),
        }
    }
}

type Rows = Reader<decode::Text<File>>;

/// The target columns.
struct Columns {
    table: String,
    /// Their names, quoted.
    names: Vec<String>,
    /// The line that the names come from, if the table is new.
    line: Option<usize>,
}

/// Inserts rows in batches, and remembers their line numbers for errors.
struct Inserter<'s> {
    session: &'s mut Session,
    batch: Batch,
    columns: usize,
    /// The lines of the rows in the batch.
    lines: VecDeque<usize>,
}

/// Tracks other separators that occur equally often in every row so far, which suggests that one of them is the real
/// separator.
#[derive(Default)]
struct SeparatorCheck(Option<(usize, [usize; 2])>);

impl<W: Write> Shell<'_, W> {
    /// Loads a file. If the table does not exist, it is created with column names from the first row.
    pub(crate) fn import(
        &mut self,
        file: &Path,
        (schema, table): (Option<&str>, &str),
        import: Import,
    ) -> Result<(), ShellError> {
        let name = file.display();
        let opened = File::open(file).map_err(|error| wrong(format!("{name}: {error}")))?;
        let text = decode::text(opened, import.encoding.or(self.encoding));
        let mut rows = Reader::new(text, import.format, *STATEMENT_BYTES_MAX);
        // A rejected file must leave the user's open transaction as it was.
        let within = self.link.is_in_transaction();
        let [begin, end] = if within {
            ["SAVEPOINT \".import\"", "RELEASE \".import\""]
        } else {
            ["BEGIN IMMEDIATE", "COMMIT"]
        };
        self.link.run(begin, |_| Ok(()))?;
        let refusal = match self.load(&mut rows, (schema, table), import) {
            Ok(()) => match self.link.run(end, |_| Ok(())) {
                // A deferred foreign key violation fails the commit but leaves the transaction open.
                Err(problem) if self.link.has_open_transaction() => problem.into(),
                ended => return ended,
            },
            Err(refusal) => refusal,
        };
        if within && matches!(refusal, ImportError::Busy(_)) {
            self.link.lose_transaction();
        }
        let mut text = match refusal {
            ImportError::ShellError(problem) | ImportError::Busy(problem) => {
                format!("{problem}; nothing was imported")
            }
            ImportError::WithAdvice(problem, advice) => {
                format!("{problem}; nothing was imported: {advice}")
            }
            ImportError::MaybeTitle(problem, advice, names) => {
                // A pipe cannot be read again.
                let again = file.is_file().then(|| File::open(file).ok()).flatten();
                let again = again.map(|it| decode::text(it, import.encoding.or(self.encoding)));
                let starts = again.map_or_default(|text| title::candidates(text, import));
                // Only the user can tell names from values.
                let offers = String::from_iter(starts.iter().filter(|it| it.line > names).map(|Start { skip, line, text }| {
                    format!("If line {line} ({text}) has the names of the columns, add --skip {skip}. ")
                }));
                format!(
                    "{problem}; nothing was imported. {offers}To begin at any other line, pass --skip the number of rows before it. Otherwise: {advice}"
                )
            }
        };
        if !within {
            self.link.roll_back();
        } else if let Err(lost) = self.link.undo(".import") {
            text = format!("{text}; {lost}");
        }
        Err(wrong(text))
    }

    fn load(
        &mut self,
        rows: &mut Rows,
        (schema, table): (Option<&str>, &str),
        import: Import,
    ) -> Result<(), ImportError> {
        let full_name = match schema {
            Some(schema) => format!("{}.{}", quoted(schema), quoted(table)),
            None => quoted(table),
        };
        let mut row = Row::default();
        let mut more = begin(rows, &mut row, import)?;
        let mut separator_check = SeparatorCheck::default();
        let mut columns = Columns {
            table: table.to_owned(),
            names: self.columns(schema, table)?,
            line: None,
        };
        if columns.names.is_empty() {
            while more && row.is_blank() {
                more = next(rows, &mut row)?;
            }
            if !more {
                return Err(wrong("the file has no rows".to_owned()).into());
            }
            columns.names = self.create((table, &full_name), &row, import)?;
            columns.line = Some(row.line);
            let may_be_title = row.len() == 1;
            separator_check.add(&row, import);
            more = next(rows, &mut row)?;
            // A title has none of the tabs of the table below it.
            if may_be_title && more && row.values().any(|it| it.contains(&b'\t')) {
                separator_check = SeparatorCheck::default();
            }
        } else if more && has_names(&row, &columns.names) {
            let text = "the first row has the names of the columns, and is imported too: add --skip 1 to leave it out";
            complain(table, &text);
        } else if !more && import.skip > 0 {
            let text = format!("the file has no rows after --skip {}", import.skip);
            complain(table, &text);
        }
        let interrupt = self.link.interrupt.clone();
        let mut sender = Inserter {
            session: self.link.session()?,
            batch: Batch::new(&full_name, &columns.names.join(",")),
            columns: columns.names.len(),
            lines: VecDeque::new(),
        };
        let (mut empty, mut first_empty) = (0, 0);
        while more {
            separator_check.add(&row, import);
            if !row.is_blank() || columns.names.len() == 1 {
                let fits = columns.check(&row, import);
                let fits = fits.map_err(|misfit| separator_check.refusal(import).unwrap_or(misfit));
                fits.map_err(|misfit| sender.earliest(misfit))?;
                sender.add(&row)?;
            }
            if row.has_no_values() {
                first_empty = if empty == 0 { row.line } else { first_empty };
                empty += 1;
            }
            if lock(&interrupt).state == Activity::Interrupted {
                return Err(wrong("interrupted".to_owned()).into());
            }
            more = next(rows, &mut row).map_err(|refusal| sender.earliest(refusal))?;
        }
        if empty > 0 {
            let text =
                format!("{empty} rows without values are imported too, from line {first_empty} on");
            complain(table, &text);
        }
        match separator_check.refusal(import) {
            Some(refusal) => Err(sender.earliest(refusal)),
            None => sender.finish(),
        }
    }

    /// Creates a table with the column names in this row, and returns them quoted.
    fn create(
        &mut self,
        (table, full_name): (&str, &str),
        row: &Row,
        import: Import,
    ) -> Result<Vec<String>, ImportError> {
        if let Some(refusal) = doubtful_header(row, import) {
            return Err(refusal);
        }
        let names = row.values().map(String::from_utf8_lossy);
        let names: Vec<String> = names.map(String::from).collect();
        let unique = header::unique(&names);
        let pairs = names.iter().zip(&unique);
        for (before, now) in pairs.filter(|(before, now)| before != now) {
            complain(table, &format!("column \"{before}\" is named \"{now}\""));
        }
        if names.iter().any(|name| name.trim() != name) {
            let text = "some column names begin or end with a space: add --trim to remove it";
            complain(table, &text);
        }
        let columns: Vec<String> = unique.iter().map(|name| quoted(name)).collect();
        let sql = format!("CREATE TABLE {full_name}({} TEXT)", columns.join(" TEXT,"));
        self.link.run(&sql, |_| Ok(()))?;
        Ok(columns)
    }

    /// Returns a table's writable columns, quoted. The result is empty if the table does not exist.
    fn columns(&mut self, schema: Option<&str>, table: &str) -> Result<Vec<String>, ShellError> {
        let names = [Some(table), schema].into_iter().flatten().map(literal);
        let sql = format!(
            "SELECT name FROM pragma_table_xinfo({}) WHERE hidden = 0",
            names.collect::<Vec<_>>().join(",")
        );
        Ok(self.list(&sql)?.iter().map(|name| quoted(name)).collect())
    }
}

impl Inserter<'_> {
    /// Adds a row, with NULL for the values that it lacks.
    fn add(&mut self, row: &Row) -> Result<(), ImportError> {
        let mut values = row.values();
        let cells =
            (0..self.columns).map(|_| values.next().map_or(ColumnRef::Null, ColumnRef::Text));
        let added = self.batch.add(self.session, cells, row.size());
        added.map_err(|error| self.with_line(error))?;
        self.lines.push_back(row.line);
        self.forget_sent_lines();
        Ok(())
    }

    fn forget_sent_lines(&mut self) {
        let sent = self.lines.len() - self.batch.values() / self.columns;
        self.lines.drain(..sent);
    }

    /// Returns the error of a row that is far earlier in the file than this fault, or else the fault.
    fn earliest(&mut self, fault: ImportError) -> ImportError {
        let sent = self.batch.send_full(self.session);
        sent.map_or_else(|error| self.with_line(error), |()| fault)
    }

    fn finish(&mut self) -> Result<(), ImportError> {
        let sent = self.batch.send(self.session);
        sent.map_err(|error| self.with_line(error))
    }

    /// Adds the offending row's line number to a constraint or SQL error.
    fn with_line(&mut self, error: dq_client::Error) -> ImportError {
        if !matches!(error.kind(), ErrorKind::Constraint | ErrorKind::Sql) {
            return error.into();
        }
        self.forget_sent_lines();
        let refused = self.batch.find_refused(self.session, self.columns);
        let location = match refused.and_then(|index| self.lines.get(index)) {
            Some(line) => format!("line {line}"),
            None => format!("from line {} on", self.lines.front().unwrap_or(&1)),
        };
        wrong(format!("{location}: {}", ShellError::from(error))).into()
    }
}

impl SeparatorCheck {
    fn add(&mut self, row: &Row, import: Import) {
        if import.separator_is_chosen || row.is_blank() {
            return;
        }
        let (_, counts) = self.0.get_or_insert((row.line, row.others));
        for (count, found) in counts.iter_mut().zip(row.others) {
            *count = if *count == found { found } else { 0 };
        }
    }

    fn refusal(&self, import: Import) -> Option<ImportError> {
        let (line, counts) = self.0?;
        let mut others = OTHER_SEPARATORS.into_iter().zip(counts);
        let (other, count) = others.find(|(_, count)| *count > 0)?;
        let name = other.escape_ascii();
        Some(ImportError::WithAdvice(
            format!("line {line} and the rows after it each have '{name}' {count} times"),
            choose_separator(other, import),
        ))
    }
}

fn choose_separator(other: u8, import: Import) -> String {
    let (other, used) = (other.escape_ascii(), import.format.separator.escape_ascii());
    format!("add --separator '{other}', or --separator '{used}' if it is right")
}

/// Reads the first row after the skipped ones. Returns false if there is none.
fn begin(rows: &mut Rows, row: &mut Row, import: Import) -> Result<bool, ImportError> {
    let mut left = import.skip;
    let read = |rows: &mut Rows, row: &mut Row, left| match left {
        0 => next(rows, row),
        _ => rows.skip(row).map_err(refusal),
    };
    let mut more = read(rows, row, left)?;
    // Excel may declare the separator on a line of its own.
    if let Some(separator) = stated_separator(row) {
        if !import.separator_is_chosen {
            rows.separate_by(separator);
        }
        left = left.max(1);
    }
    while more && left > 0 {
        left -= 1;
        more = read(rows, row, left)?;
    }
    Ok(more)
}

/// Returns the separator that a row such as `sep=;` declares.
fn stated_separator(row: &Row) -> Option<u8> {
    let mut values = row.values();
    match (values.next()?, values.next(), values.next()) {
        ([b's', b'e', b'p', b'=', separator], None, _) => Some(*separator),
        (b"sep=", Some(b""), None) => Some(b','),
        _ => None,
    }
}

fn next(rows: &mut Rows, row: &mut Row) -> Result<bool, ImportError> {
    rows.read(row).map_err(refusal)
}

fn refusal(failure: Failure) -> ImportError {
    match failure {
        Failure::Input(line, column, error) => {
            let column = column + 1;
            wrong(format!("line {line}, column {column}: {error}")).into()
        }
        Failure::Open(line, column) => quotes(format!(
            "line {line}, column {column}: this quote is never closed"
        )),
        Failure::TextOutsideQuotes {
            line,
            column,
            byte,
            opened,
        } => {
            let mut problem =
                format!("line {line}, column {column}: there is text outside the quotes");
            if opened < line {
                problem += &format!(", or a quote in line {opened} is not closed");
            }
            if SEPARATORS.contains(&byte) {
                let advice = format!("add --separator '{}'", byte.escape_ascii());
                ImportError::WithAdvice(problem, advice)
            } else {
                quotes(problem)
            }
        }
        Failure::Large(line) => wrong(format!(
            "line {line} has more than {} bytes, more than a request can hold",
            *STATEMENT_BYTES_MAX
        ))
        .into(),
    }
}

fn quotes(problem: String) -> ImportError {
    let advice = "--trim removes spaces next to quotes, and --no-quotes treats quotes as data";
    ImportError::WithAdvice(problem, advice.to_owned())
}

/// Returns whether a row consists of these quoted column names.
fn has_names(row: &Row, names: &[String]) -> bool {
    let values = row.values().map(String::from_utf8_lossy);
    row.len() == names.len()
        && (values.zip(names)).all(|(value, name)| quoted(&value).eq_ignore_ascii_case(name))
}

/// Returns a refusal if this row does not look like a header.
fn doubtful_header(row: &Row, import: Import) -> Option<ImportError> {
    let line = row.line;
    let named = row.values().filter(|name| !name.trim_ascii().is_empty());
    if row.len() > 1 && named.count() <= 1 {
        let count = row.len();
        return Some(ImportError::MaybeTitle(
            format!("line {line} has names for fewer than two of {count} columns"),
            "create the table first".to_owned(),
            line,
        ));
    }
    let (other, count) = other_separator(row, import)?;
    let name = other.escape_ascii();
    Some(ImportError::WithAdvice(
        format!("line {line} is one value that has '{name}' {count} times"),
        choose_separator(other, import),
    ))
}

/// Guesses the real separator of a single-value row, and returns it with its count.
fn other_separator(row: &Row, import: Import) -> Option<(u8, usize)> {
    if row.len() > 1 || import.separator_is_chosen {
        return None;
    }
    let value = row.values().next()?;
    let count = |separator: u8| value.iter().filter(|byte| **byte == separator).count();
    let counted = SEPARATORS.map(|separator| (separator, count(separator)));
    let (separator, count) = counted.into_iter().max_by_key(|(_, count)| *count)?;
    (count > 0).then_some((separator, count))
}

impl Columns {
    /// Refuses a row with too many values, or too few.
    fn check(&self, row: &Row, import: Import) -> Result<(), ImportError> {
        let count = self.names.len();
        let is_long = row.values().skip(count).any(|value| !value.is_empty());
        if is_long || (row.len() < count && !import.fill) {
            return Err(self.misfit(row, import));
        }
        Ok(())
    }

    fn misfit(&self, row: &Row, import: Import) -> ImportError {
        let (line, fields, count) = (row.line, row.len(), self.names.len());
        let table = &self.table;
        let text =
            format!("line {line} has {fields} fields, but table {table} has {count} columns");
        let advice = match (other_separator(row, import), self.line) {
            (Some((other, _)), _) => format!("--separator '{}' may be right", other.escape_ascii()),
            (None, Some(names)) if fields > count => format!(
                "the columns are those of line {names}; quote any value that contains the separator, or create the table first"
            ),
            (None, _) if fields < count => "--fill uses NULL for missing values".to_owned(),
            _ => return ImportError::ShellError(wrong(text)),
        };
        match self.line.filter(|_| other_separator(row, import).is_none()) {
            Some(names) => ImportError::MaybeTitle(text, advice, names),
            None => ImportError::WithAdvice(text, advice),
        }
    }
}
