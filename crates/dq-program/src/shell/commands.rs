//! The shell's dot-commands, modelled on those of `sqlite3`.

use std::io::{self, Write};
use std::path::Path;

use clap::ValueEnum;
use dq_client::ValueRef;

use super::arguments::{Options, is_on, split};
use super::csv_import::Import;
use super::csv_import::reader::Format;
use super::output::{Mode, Separators};
use super::{Next, Shell, ShellError};
use crate::backup::dump;
use crate::sql::decode;
use crate::sql::format::strings;
use crate::sql::literal::literal;
use crate::sql::splitter::ended;

/// Each command's name, arguments and description.
pub(crate) const COMMANDS: [(&str, &str, &str); 23] = [
    (
        ".bail",
        "on|off",
        "Stop at the first error; on by default, except for typed input",
    ),
    (
        ".changes",
        "on|off",
        "Show how many rows each statement changes",
    ),
    (
        ".databases",
        "",
        "List the databases of the cluster, with their sizes in bytes",
    ),
    (
        ".dump",
        "?--data-only? ?--nosys? ?PATTERN...?",
        "Write the database as SQL",
    ),
    (".exit", "?CODE?", "Exit the shell, with this exit status"),
    (".headers", "on|off", "Print column names"),
    (".help", "", "Show this list"),
    (
        ".import",
        "?OPTIONS? FILE TABLE",
        "Load comma-separated values; the first row names the columns of a new table",
    ),
    (".indexes", "?PATTERN?", "List the indexes of tables"),
    (
        ".mode",
        "?MODE? ?TABLE?",
        "Output format: list, table, box, column, markdown, csv, tabs, json, line, quote, insert",
    ),
    (".nullvalue", "TEXT", "Print this for NULL"),
    (
        ".once",
        "FILE",
        "Write the output of the next statement to a file",
    ),
    (".open", "NAME", "Switch to another database of the cluster"),
    (
        ".output",
        "?FILE?",
        "Write to a file, or to standard output",
    ),
    (".print", "TEXT...", "Print text"),
    (".quit", "", "Exit the shell"),
    (".read", "FILE", "Run the statements and commands of a file"),
    (".schema", "?PATTERN?", "Show the CREATE statements"),
    (
        ".separator",
        "COLUMN ?ROW?",
        "Set the column and row separators for output and .import",
    ),
    (".tables", "?PATTERN?", "List tables and views"),
    (".timer", "on|off", "Show how long each statement takes"),
    (
        ".width",
        "?NUMBER...?",
        "Column widths; 0 is automatic, and negative is right-aligned",
    ),
    (".indices", "?PATTERN?", "The same as .indexes"),
];

/// The options of `.import`, and whether each takes a value.
const IMPORT_OPTIONS: [(&str, bool); 9] = [
    ("ascii", false),
    ("csv", false),
    ("encoding", true),
    ("fill", false),
    ("no-quotes", false),
    ("schema", true),
    ("separator", true),
    ("skip", true),
    ("trim", false),
];

/// The options of `.dump`.
const DUMP_OPTIONS: [(&str, bool); 2] = [("data-only", false), ("nosys", false)];

/// Commands that win when an abbreviation is ambiguous.
const FREQUENT: [&str; 2] = [".import", ".schema"];

/// Assumed terminal width for the list of tables.
const LINE_WIDTH: usize = 80;

/// Maximum width of a column.
const WIDTH_MAX: i32 = 10_000;

/// Returns whether the lines after this command are not meant for the current database, even if it fails.
pub(super) fn leaves_database(line: &str) -> bool {
    let mut words = line.split(|c: char| c.is_whitespace() || c == ';');
    matches!(
        words.next().map(find),
        Some(Ok(".open" | ".exit" | ".quit"))
    )
}

impl<W: Write> Shell<'_, W> {
    /// Runs a command.
    pub(super) fn command(&mut self, line: &str) -> Result<Next, ShellError> {
        let words = split(line)?;
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (given, arguments) = words.split_first().unwrap_or((&".", &[]));
        let name = find(given)?;
        let next = if self.change_setting(name, arguments)? {
            Next::Line
        } else {
            self.act(name, arguments)?
        };
        self.output.out.step()?;
        self.output.out.flush()?;
        Ok(next)
    }

    /// Runs a command if it changes a setting, and returns whether it did.
    fn change_setting(&mut self, name: &str, arguments: &[&str]) -> Result<bool, ShellError> {
        let output = &mut self.output;
        match (name, arguments) {
            (".bail", [switch]) => self.bail = Some(is_on(switch)?),
            (".changes", [switch]) => self.changes = is_on(switch)?,
            (".headers", [switch]) => output.headers = Some(is_on(switch)?),
            (".mode", [mode, table @ ..]) if table.len() <= 1 => {
                let mode = find_mode(mode)?;
                match table {
                    [table] if mode == Mode::Insert => output.table = (*table).to_owned(),
                    [] => output.table = "table".to_owned(),
                    _ => return Err(usage(name)),
                }
                output.set_mode(mode);
            }
            (".nullvalue", [text]) => output.null = (*text).to_owned(),
            (".separator", [column, row @ ..]) if row.len() <= 1 => {
                let row = row.first().copied().unwrap_or(&output.separators.row);
                output.separators = Separators {
                    row: row.to_owned(),
                    column: (*column).to_owned(),
                    are_chosen: true,
                };
            }
            (".timer", [switch]) => self.timer = is_on(switch)?,
            (".width", widths) => {
                let widths = widths.iter().map(|width| number::<i32>(width));
                let widths: Result<Vec<i32>, ShellError> = widths.collect();
                let widths = widths?.into_iter();
                output.wanted_widths = widths.map(|w| w.clamp(-WIDTH_MAX, WIDTH_MAX)).collect();
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn act(&mut self, name: &str, arguments: &[&str]) -> Result<Next, ShellError> {
        match (name, arguments) {
            (".databases", []) => self.databases()?,
            (".dump", arguments) => self.dump(arguments)?,
            (".exit" | ".quit", []) => return Ok(Next::End),
            (".exit", [code]) => {
                // As in a POSIX shell, only the low byte counts.
                self.exit_status = number::<i32>(code)? as u8;
                return Ok(Next::End);
            }
            (".help", []) => self.help()?,
            (".import", arguments) => self.import_file(arguments)?,
            (".indexes" | ".indices", []) => self.indexes("%")?,
            (".indexes" | ".indices", [pattern]) => self.indexes(pattern)?,
            (".mode", []) => {
                let mode = self.output.mode.to_possible_value();
                let mode = mode.as_ref().map_or("", |mode| mode.get_name());
                writeln!(self.output.out, "current output mode: {mode}")?;
            }
            (".once", [file]) => self.write_to(file, true)?,
            (".open", [database]) => self.open(database)?,
            (".output", [] | ["stdout"]) => self.output.out.close()?,
            (".output", [file]) => self.write_to(file, false)?,
            (".print", texts) => writeln!(self.output.out, "{}", texts.join(" "))?,
            (".read", [file]) => {
                refuse_program(file)?;
                return self.run_file(Path::new(file));
            }
            (".schema", []) => self.schema("%")?,
            (".schema", [pattern]) => self.schema(pattern)?,
            (".tables", []) => self.tables("%")?,
            (".tables", [pattern]) => self.tables(pattern)?,
            _ => return Err(usage(name)),
        }
        Ok(Next::Line)
    }

    fn import_file(&mut self, arguments: &[&str]) -> Result<(), ShellError> {
        let options = Options::parse(arguments, &IMPORT_OPTIONS)?;
        let [file, table] = options.rest[..] else {
            return Err(usage(".import"));
        };
        refuse_program(file)?;
        let is_ascii = options.has("ascii");
        let separators = &self.output.separators;
        let chosen = match options.value("separator") {
            Some(separator) => Some(separator),
            None if is_ascii => Some("\x1f"),
            None if options.has("csv") => None,
            None => separators.are_chosen.then_some(separators.column.as_str()),
        };
        let separator = match chosen.map(str::as_bytes) {
            Some([separator]) => *separator,
            // Error messages suggest `'\t'`, and single quotes suppress escapes.
            Some(b"\\t") => b'\t',
            Some(_) => bail!("the separator for .import must be one character"),
            None if self.output.mode == Mode::Tabs && !options.has("csv") => b'\t',
            None => b',',
        };
        let row_end = match separators.row.as_bytes() {
            _ if is_ascii => Some(0x1e),
            _ if options.has("csv") => None,
            b"\n" | b"\r\n" => None,
            [end] => Some(*end),
            _ => bail!("the row separator for .import must be one character"),
        };
        let encoding = options.value("encoding").map(|name| {
            decode::encoding(name)
                .map_err(|known| wrong(format!("unknown encoding {name}: {known}")))
        });
        let import = Import {
            format: Format {
                separator,
                row_end,
                quotes: !is_ascii && !options.has("no-quotes"),
                trim: options.has("trim"),
            },
            separator_is_chosen: chosen.is_some(),
            skip: options.value("skip").map_or(Ok(0), number)?,
            fill: options.has("fill"),
            encoding: encoding.transpose()?,
        };
        let table = (options.value("schema"), table);
        self.import(Path::new(file), table, import)
    }

    /// Redirects output to a file, from now on or for one statement.
    fn write_to(&mut self, file: &str, once: bool) -> Result<(), ShellError> {
        refuse_program(file)?;
        if file.starts_with('-') {
            bail!("no option {file}: for a file of this name, write ./{file}");
        }
        let opened = self.output.out.open(Path::new(file), once);
        opened.map_err(|error| wrong(format!("{file}: {error}")))
    }

    /// Returns the values of a query as strings. NULL becomes an empty string.
    fn texts(&mut self, sql: &str) -> Result<Vec<Vec<String>>, ShellError> {
        let mut found = Vec::new();
        self.link.run(sql, |rows| {
            found = strings(rows)?;
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the first column of a query's rows.
    pub(super) fn list(&mut self, sql: &str) -> Result<Vec<String>, ShellError> {
        let rows = self.texts(sql)?;
        let first = rows.into_iter().filter_map(|row| row.into_iter().next());
        Ok(first.collect())
    }

    /// Writes SQL that recreates the objects matching any of the patterns, and their dependent objects.
    fn dump(&mut self, arguments: &[&str]) -> Result<(), ShellError> {
        let options = Options::parse(arguments, &DUMP_OPTIONS)?;
        let is_like = |name: &str| {
            let like = |pattern: &&str| format!("{name} LIKE {}", literal(pattern));
            let likes: Vec<String> = options.rest.iter().map(like).collect();
            likes.join(" OR ")
        };
        let mut chosen = match options.rest[..] {
            [] => "1".to_owned(),
            _ => dump::objects(is_like),
        };
        if options.has("nosys") {
            chosen += " AND s.name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";
        }
        let within = self.link.is_in_transaction();
        if !within {
            self.link.run("BEGIN", |_| Ok(()))?;
        }
        let (create, out) = (!options.has("data-only"), &mut self.output.out);
        let done = self.link.session().and_then(|session| {
            dump::write(session, &chosen, create, out).map_err(|error| match error {
                dump::Error::Query(error) => error.into(),
                dump::Error::Output(error) => ShellError::Output(error),
            })
        });
        if !within {
            self.link.run("ROLLBACK", |_| Ok(()))?;
        }
        done
    }

    fn databases(&mut self) -> Result<(), ShellError> {
        let databases = self.link.cluster().databases()?;
        self.output.begin(["name", "bytes"]);
        for database in databases {
            let bytes = ValueRef::Integer(i64::try_from(database.bytes).unwrap_or(i64::MAX));
            self.output
                .row(&[ValueRef::Text(database.name.as_bytes()), bytes])?;
        }
        Ok(self.output.end()?)
    }

    fn help(&mut self) -> io::Result<()> {
        for (name, usage, meaning) in COMMANDS {
            let command = format!("{name} {usage}");
            writeln!(self.output.out, "{command:<30} {meaning}")?;
        }
        Ok(())
    }

    fn schema(&mut self, pattern: &str) -> Result<(), ShellError> {
        let pattern = literal(pattern);
        let sql = format!(
            "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND tbl_name LIKE {pattern} ORDER BY rowid"
        );
        for sql in self.list(&sql)? {
            writeln!(self.output.out, "{}", ended(&sql))?;
        }
        Ok(())
    }

    fn tables(&mut self, pattern: &str) -> Result<(), ShellError> {
        let pattern = literal(pattern);
        self.write_names(&format!(
            "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
             AND name LIKE {pattern} ORDER BY 1"
        ))
    }

    fn indexes(&mut self, pattern: &str) -> Result<(), ShellError> {
        let pattern = literal(pattern);
        self.write_names(&format!(
            "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name LIKE {pattern} ORDER BY 1"
        ))
    }

    /// Lists names in column-major order, in as many columns as fit on a line.
    fn write_names(&mut self, sql: &str) -> Result<(), ShellError> {
        let names = self.list(sql)?;
        let width = names.iter().map(|name| name.chars().count()).max();
        let width = width.unwrap_or(0);
        let columns = (LINE_WIDTH / (width + 2)).max(1);
        let lines = names.len().div_ceil(columns);
        for line in 0..lines {
            let row = names.iter().skip(line).step_by(lines);
            let row: Vec<String> = row.map(|name| format!("{name:width$}")).collect();
            writeln!(self.output.out, "{}", row.join("  "))?;
        }
        Ok(())
    }
}

/// Returns the command with this name or abbreviation.
fn find(given: &str) -> Result<&'static str, ShellError> {
    let names = COMMANDS.iter().map(|(name, ..)| *name);
    let mut found: Vec<&str> = names.filter(|name| name.starts_with(given)).collect();
    if found.len() > 1 && given.len() > 1 {
        found.sort_by_key(|name| (*name != given, !FREQUENT.contains(name)));
        if found[0] == given || FREQUENT.contains(&found[0]) {
            found.truncate(1);
        }
    }
    match found[..] {
        [name] => Ok(name),
        _ => Err(wrong(format!("unknown command {given}: see .help"))),
    }
}

/// Returns the mode with this name or abbreviation.
fn find_mode(given: &str) -> Result<Mode, ShellError> {
    let begun = given.to_ascii_lowercase();
    // Aliases that `sqlite3` accepts.
    let begun = match begun.as_str() {
        "tab" => "tabs",
        "columns" => "column",
        "lines" => "line",
        other => other,
    };
    let fits = |mode: &&Mode| {
        let name = mode.to_possible_value();
        name.is_some_and(|name| name.get_name().starts_with(begun))
    };
    let mut found = Mode::value_variants().iter().filter(fits);
    match (found.next(), found.next()) {
        (Some(mode), None) => Ok(*mode),
        _ => Err(wrong(format!("unknown mode {given}: see .help"))),
    }
}

/// Refuses `|PROGRAM` in place of a file, since an untrusted script could use it to run anything.
fn refuse_program(file: &str) -> Result<(), ShellError> {
    if file.starts_with('|') {
        bail!(
            "the shell does not run programs: use a pipe around dq-server sql, with the file /dev/stdin or /dev/stdout"
        );
    }
    Ok(())
}

fn usage(name: &str) -> ShellError {
    let usage = COMMANDS.iter().find(|(found, ..)| *found == name);
    let usage = usage.map_or("", |(_, usage, _)| usage);
    wrong(format!("usage: {name} {usage}"))
}

fn number<N: std::str::FromStr>(text: &str) -> Result<N, ShellError> {
    let parsed = text.parse();
    parsed.map_err(|_| wrong(format!("{text} is not a number")))
}

pub(super) fn wrong(text: String) -> ShellError {
    ShellError::Statement(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_can_be_abbreviated() {
        let found = |given| find(given).ok();
        assert_eq!(found(".i"), Some(".import"));
        assert_eq!(found(".s"), Some(".schema"));
        assert_eq!(found(".se"), Some(".separator"));
        assert_eq!(found(".q"), Some(".quit"));
        assert_eq!(found(".indexes"), Some(".indexes"));
        assert_eq!(found(".t"), None);
        assert_eq!(found("."), None);
    }
}
