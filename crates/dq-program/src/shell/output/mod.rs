//! Formats results in the output modes of `sqlite3`.

mod grid;
mod json;
pub(super) mod plan;
mod sink;

use std::borrow::Cow;
use std::io::{self, Write};

use clap::ValueEnum;
use dq_client::{Column, Rows, ValueRef};
use dq_os::lock;
use unicode_width::UnicodeWidthStr;

use self::grid::{BOX, COLUMN, Grid, MARKDOWN, TABLE, Width};
use self::plan::Step;
use self::sink::Sink;
use super::ShellError;
use super::interrupt::{Activity, SharedInterrupt};
use crate::sql::format::{plain, quoted, shown, stored, visible};
use crate::sql::literal;

/// The first this many rows determine a table's column widths.
const MEASURED_ROWS: usize = 10_000;

/// An output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Values separated by bars.
    List,
    /// A table of ASCII characters.
    Table,
    /// A table drawn with box characters.
    Box,
    /// Aligned columns.
    Column,
    /// A Markdown table.
    Markdown,
    /// Comma-separated values.
    Csv,
    /// Tab-separated values.
    Tabs,
    /// An array of objects.
    Json,
    /// One line per value.
    Line,
    /// SQL literals.
    Quote,
    /// INSERT statements.
    Insert,
}

impl Mode {
    fn grid(self) -> Option<&'static Grid> {
        match self {
            Mode::Table => Some(&TABLE),
            Mode::Box => Some(&BOX),
            Mode::Column => Some(&COLUMN),
            Mode::Markdown => Some(&MARKDOWN),
            _ => None,
        }
    }

    /// Returns this mode's default separators, if it uses any.
    fn separators(self) -> Option<Separators> {
        let (column, row) = match self {
            Mode::List => ("|", "\n"),
            Mode::Tabs => ("\t", "\n"),
            Mode::Csv => (",", "\r\n"),
            Mode::Quote => (",", "\n"),
            _ => return None,
        };
        Some(Separators {
            column: column.to_owned(),
            row: row.to_owned(),
            are_chosen: false,
        })
    }
}

/// The column and row separators.
#[derive(Debug, Clone)]
pub(crate) struct Separators {
    pub(crate) column: String,
    pub(crate) row: String,
    /// Whether the user chose them.
    pub(crate) are_chosen: bool,
}

/// Writes rows.
pub(crate) struct Output<W> {
    pub(crate) out: Sink<W>,
    pub(crate) mode: Mode,
    pub(crate) separators: Separators,
    /// Whether to print column names. By default, the mode decides.
    pub(crate) headers: Option<bool>,
    /// The text for NULL.
    pub(crate) null: String,
    /// Column widths as given to `.width`: 0 is automatic, and negative is right-aligned.
    pub(crate) wanted_widths: Vec<i32>,
    /// Width of the terminal, if output goes to one.
    pub(crate) line_width: Option<usize>,
    /// The table name for INSERT statements.
    pub(crate) table: String,
    names: Vec<String>,
    /// Rows of the current result so far, whether printed or buffered in `cells`.
    count: usize,
    cells: Vec<Vec<String>>,
    widths: Vec<Width>,
    /// Stops the output of a long result.
    pub(crate) interrupt: SharedInterrupt,
}

impl<W: Write> Output<W> {
    pub(crate) fn new(out: W, mode: Mode, headers: Option<bool>) -> Output<W> {
        let separators = mode.separators().or_else(|| Mode::List.separators());
        Output {
            out: Sink::new(out),
            mode,
            separators: separators.expect("a list has them"),
            headers,
            null: String::new(),
            wanted_widths: Vec::new(),
            line_width: None,
            table: "table".to_owned(),
            names: Vec::new(),
            count: 0,
            cells: Vec::new(),
            widths: Vec::new(),
            interrupt: SharedInterrupt::default(),
        }
    }

    /// Changes the mode, and resets the separators to its defaults.
    pub(crate) fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
        if let Some(separators) = mode.separators() {
            self.separators = separators;
        }
    }

    /// Writes the rows of EXPLAIN QUERY PLAN.
    pub(crate) fn plan(&mut self, rows: &mut Rows<'_>) -> Result<(), ShellError> {
        let mut steps = Vec::new();
        while let Some(row) = rows.next()? {
            steps.push(Step {
                id: row.get(0)?,
                parent: row.get(1)?,
                detail: row.get(3)?,
            });
        }
        plan::write(&mut self.out, &steps)?;
        Ok(self.out.flush()?)
    }

    /// Writes the rows of EXPLAIN.
    pub(crate) fn program(&mut self, rows: &mut Rows<'_>) -> Result<(), ShellError> {
        let mut instructions = Vec::new();
        while let Some(row) = rows.next()? {
            let cell = |index| Ok(self.cell(&row.get_ref(index)?));
            let cells = (0..row.columns().len()).map(cell);
            instructions.push(cells.collect::<dq_client::Result<Vec<String>>>()?);
        }
        let names: Vec<&str> = rows.columns().iter().map(Column::name).collect();
        plan::write_program(&mut self.out, &names, &instructions)?;
        Ok(self.out.flush()?)
    }

    /// Writes all rows of a statement.
    pub(crate) fn rows(&mut self, rows: &mut Rows<'_>, sends_null: bool) -> Result<(), ShellError> {
        self.begin(rows.columns().iter().map(Column::name));
        while let Some(row) = rows.next()? {
            // Printing rows that have already arrived can take long.
            if lock(&self.interrupt).state == Activity::Interrupted {
                bail!("interrupted");
            }
            let values = (0..self.names.len()).map(|at| Ok(stored(row.get_ref(at)?, sends_null)));
            let values: Vec<ValueRef<'_>> = values.collect::<dq_client::Result<_>>()?;
            self.row(&values)?;
        }
        Ok(self.end()?)
    }

    /// Begins a result with these columns.
    pub(crate) fn begin<'n>(&mut self, names: impl IntoIterator<Item = &'n str>) {
        self.names = names.into_iter().map(str::to_owned).collect();
        self.count = 0;
        self.cells.clear();
        self.widths.clear();
    }

    /// Writes one row, or buffers it until the column widths are known.
    pub(crate) fn row(&mut self, values: &[ValueRef<'_>]) -> io::Result<()> {
        let first = self.count == 0;
        self.count += 1;
        match self.mode {
            Mode::List | Mode::Tabs | Mode::Csv | Mode::Quote => self.separated(values, first),
            Mode::Insert => self.insert(values),
            Mode::Json => self.object(values, first),
            Mode::Line => self.lines(values, first),
            Mode::Table | Mode::Box | Mode::Column | Mode::Markdown => {
                let cells = values.iter().map(|value| self.cell(value));
                self.cells.push(cells.collect());
                match self.cells.len() {
                    MEASURED_ROWS.. => self.flush_cells(),
                    _ if !self.widths.is_empty() => self.flush_cells(),
                    _ => Ok(()),
                }
            }
        }
    }

    /// Ends the result.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        match self.mode {
            Mode::Json if self.count > 0 => self.out.write_all(b"]\n")?,
            // A statement without columns has no result.
            Mode::Json if !self.names.is_empty() => self.out.write_all(b"[]\n")?,
            mode => {
                if let Some(grid) = mode.grid()
                    && self.count > 0
                {
                    self.flush_cells()?;
                    grid.rule(&mut self.out, &self.widths, grid.bottom)?;
                }
            }
        }
        self.out.flush()
    }

    fn separated(&mut self, values: &[ValueRef<'_>], first: bool) -> io::Result<()> {
        let Separators { column, row, .. } = &self.separators;
        let (out, between) = (&mut self.out, column.as_bytes());
        if first && self.headers == Some(true) {
            let names = self.names.iter().map(|name| match self.mode {
                Mode::Csv => quoted(name.as_bytes(), between),
                Mode::Quote => Cow::from(crate::sql::literal::literal(name).into_bytes()),
                _ => Cow::from(name.as_bytes()),
            });
            out.write_all(&names.collect::<Vec<_>>().join(between))?;
            out.write_all(row.as_bytes())?;
        }
        for (index, value) in values.iter().enumerate() {
            out.write_all(if index > 0 { between } else { b"" })?;
            match self.mode {
                Mode::Quote => out.write_all(&literal::value(value))?,
                _ if *value == ValueRef::Null => out.write_all(self.null.as_bytes())?,
                Mode::Csv => out.write_all(&quoted(&plain(value), between))?,
                _ => out.write_all(&plain(value))?,
            }
        }
        out.write_all(row.as_bytes())
    }

    fn insert(&mut self, values: &[ValueRef<'_>]) -> io::Result<()> {
        let out = &mut self.out;
        write!(out, "INSERT INTO {}", literal::name(&self.table))?;
        if self.headers == Some(true) {
            let names = self.names.iter().map(|name| literal::name(name));
            write!(out, "({})", names.collect::<Vec<_>>().join(","))?;
        }
        out.write_all(b" VALUES(")?;
        for (index, value) in values.iter().enumerate() {
            out.write_all(if index > 0 { b"," } else { b"" })?;
            out.write_all(&literal::portable(literal::value(value)))?;
        }
        out.write_all(b");\n")
    }

    fn object(&mut self, values: &[ValueRef<'_>], first: bool) -> io::Result<()> {
        self.out.write_all(if first { b"[" } else { b",\n" })?;
        json::write_object(&mut self.out, self.names.iter().zip(values))
    }

    fn lines(&mut self, values: &[ValueRef<'_>], first: bool) -> io::Result<()> {
        if !first {
            writeln!(self.out)?;
        }
        let width = self.names.iter().map(|name| name.width()).max();
        let width = width.unwrap_or(0).max(5);
        for (name, value) in self.names.iter().zip(values) {
            let gap = width - name.width();
            let cell = self.cell(value);
            writeln!(self.out, "{:gap$}{name} = {cell}", "")?;
        }
        Ok(())
    }

    fn cell(&self, value: &ValueRef<'_>) -> String {
        if *value == ValueRef::Null {
            self.null.clone()
        } else {
            shown(value)
        }
    }

    /// Computes the column widths from these names and the buffered rows.
    fn measure(&self, names: &[String]) -> Vec<Width> {
        let width = |index: usize| {
            let wanted = self.wanted_widths.get(index).copied().unwrap_or(0);
            let needed = || {
                let cells = self.cells.iter().map(|row| row[index].width());
                cells.max().unwrap_or(0).max(names[index].width())
            };
            Width {
                width: match wanted {
                    0 => needed(),
                    wanted => usize::try_from(wanted.unsigned_abs()).unwrap_or(usize::MAX),
                },
                right: wanted < 0,
                wraps: wanted != 0,
            }
        };
        (0..names.len()).map(width).collect()
    }

    /// Writes the buffered rows, preceded by the header the first time.
    fn flush_cells(&mut self) -> io::Result<()> {
        let Some(grid) = self.mode.grid() else {
            return Ok(());
        };
        if self.widths.is_empty() {
            let names: Vec<String> = self.names.iter().map(|name| visible(name)).collect();
            self.widths = self.measure(&names);
            // Markdown cells cannot wrap.
            if let Some(most) = self.line_width.filter(|_| !self.out.is_file())
                && self.mode != Mode::Markdown
            {
                grid.fit(&mut self.widths, most);
            }
            grid.rule(&mut self.out, &self.widths, grid.top)?;
            if self.mode != Mode::Column || self.headers != Some(false) {
                grid.names(&mut self.out, &self.widths, &names)?;
                grid.rule(&mut self.out, &self.widths, grid.middle)?;
            }
        }
        grid.rows(&mut self.out, &self.widths, self.cells.drain(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(mode: Mode, rows: &[[ValueRef<'_>; 2]]) -> String {
        let mut output = Output::new(Vec::new(), mode, None);
        output.begin(["a", "long"]);
        for row in rows {
            output.row(row).expect("memory takes everything");
        }
        output.end().expect("memory takes everything");
        String::from_utf8(output.out.main).expect("all of it is text")
    }

    #[test]
    fn tables_escape_control_characters() {
        let row = [ValueRef::Text(b"\x1b[2J\n"), ValueRef::Blob(b"\x00\xff")];
        let table = written(Mode::Table, &[row]);
        assert!(table.contains("| \\u{1b}[2J\\n | x'00ff' |"), "{table}");
        assert!(written(Mode::Line, &[row]).contains("    a = \\u{1b}[2J\\n\n"));
    }

    #[test]
    fn empty_result_is_an_empty_json_array() {
        assert_eq!(written(Mode::Json, &[]), "[]\n");
        assert_eq!(written(Mode::Table, &[]), "");
    }

    #[test]
    fn rows_fit_the_terminal() {
        let mut output = Output::new(Vec::new(), Mode::Box, None);
        output.line_width = Some(40);
        output.begin(["id", "text", "more"]);
        let text = "word ".repeat(20);
        let row = [
            ValueRef::Integer(1_000_000),
            ValueRef::Text(text.as_bytes()),
            ValueRef::Text(b"short"),
        ];
        output.row(&row).expect("written");
        output.end().expect("written");
        let table = String::from_utf8(output.out.main).expect("all of it is text");
        assert!(table.lines().all(|line| line.width() == 40), "{table}");
        assert!(table.contains("│ 1000000 │ word"), "{table}");
        assert_eq!(table.matches('w').count(), 20, "{table}");
    }

    #[test]
    fn long_tables_are_streamed() {
        let mut output = Output::new(Vec::new(), Mode::Column, None);
        output.begin(["a"]);
        for _ in 0..MEASURED_ROWS {
            output.row(&[ValueRef::Integer(7)]).expect("written");
        }
        output.row(&[ValueRef::Integer(77)]).expect("written");
        assert!(output.cells.is_empty() && output.out.main.ends_with(b"7\n77\n"));
    }
}
