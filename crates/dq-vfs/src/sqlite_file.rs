//! Reads and checks an SQLite database file, for backups, restores and imports. Not a stable API.

use std::collections::BTreeSet;
use std::error::Error;
use std::ffi::CString;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dq_wire::codes::ERROR;
use dq_wire::sql::{is_in, lexemes};

use crate::{ColumnRef, Db, Step, Stmt, Vfs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// How those findings of SQLite's checks begin that do not depend on any collation or function.
const STRUCTURAL: [&str; 2] = ["*** in database ", WRONG_COUNT];

/// A row that fails a CHECK is not corruption, since a client may have switched the constraints off.
const IGNORE_CHECKS: &str = "PRAGMA ignore_check_constraints = ON";

/// Enough for a schema of hundreds of thousands of objects.
const SCHEMA_TIME_LIMIT: Duration = Duration::from_secs(10);

/// What precedes a function's name if SQLite rejects a schema because its own function of that name does not fit.
const OVERLOADED: [&str; 3] = [
    " - wrong number of arguments to function ",
    " - misuse of aggregate function ",
    " - misuse of window function ",
];

/// How the finding begins that an index has too many or too few entries.
const WRONG_COUNT: &str = "wrong # of entries in index ";

/// What precedes the name of an index, or of a table without rowids, in findings about the values of its keys.
const KEY_MISMATCHES: [&str; 4] = [
    " missing from index ",
    " values differ from index ",
    "non-unique entry in index ",
    "row not in PRIMARY KEY order for ",
];

/// What follows the name of an index whose key is off in its last digits.
const IMPRECISE: &str = " stores an imprecise floating-point value for row ";

/// Selects for each index: its name in findings, whether its keys are computed, whether it has a collation, its SQL,
/// and the virtual columns of its table. Releases of SQLite differ in functions such as `round`, and an
/// application may have redefined a built-in one, as ICU does with `lower`.
const INDEXES: &str = "SELECT iif(l.wr AND i.origin = 'pk', l.name, i.name), EXISTS ( \
    SELECT 1 FROM pragma_index_xinfo(i.name) x WHERE x.cid = -2 OR upper(coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM') \
    OR x.cid IN (SELECT cid FROM pragma_table_xinfo(l.name) WHERE hidden = 2)), \
    EXISTS (SELECT 1 FROM pragma_index_xinfo(i.name) WHERE upper(coll) <> 'BINARY'), \
    (SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = i.name), \
    (SELECT group_concat(name) FROM pragma_table_xinfo(l.name) WHERE hidden = 2) \
    FROM pragma_table_list l, pragma_index_list(l.name) i WHERE l.type = 'table'";

/// The functions that round real numbers, which releases of SQLite do differently.
const ROUNDING: &str = "round,printf";

/// Selects the application's tables from `sqlite_schema s` and `pragma_table_list l`.
const TABLES: &str = "FROM sqlite_schema s \
                      JOIN pragma_table_list l ON l.schema = 'main' AND l.name = s.name \
                      WHERE s.type = 'table' AND s.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                      ORDER BY s.rowid";

/// A table of the file.
pub struct Table {
    /// Its name, without quotes.
    pub name: String,
    /// The statement that creates it.
    pub sql: String,
    /// What provides its rows.
    pub kind: Kind,
    /// Whether it is declared `WITHOUT ROWID`.
    pub without_rowid: bool,
}

/// The type of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Stores its own rows.
    Plain,
    /// Is implemented by a module.
    Virtual,
    /// Holds the data of a virtual table.
    Shadow,
}

/// The amount of data in a file.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    /// The number of tables, without shadow tables.
    pub tables: usize,
    /// The number of rows that are stored.
    pub rows: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counted = |count, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let tables = counted(self.tables as u64, "table");
        write!(f, "{tables}, {}", counted(self.rows, "row"))
    }
}

/// What SQLite's check has found in a file that is not corrupt.
#[derive(Debug, Default)]
pub struct Findings {
    /// A full-text index is out of date, or the check was incomplete.
    note: Option<String>,
    /// The indexes for which this SQLite computes other keys, or another order.
    indexes: BTreeSet<String>,
    /// Whether one of them has a collation.
    pub has_other_order: bool,
    /// Whether one of them points to a redefined function or collation, rather than to another release of SQLite.
    pub has_redefined: bool,
}

impl Findings {
    /// Returns the statements that rebuild the indexes which were computed differently.
    pub fn remedy(&self) -> String {
        let indexes = self.indexes.iter();
        Vec::from_iter(indexes.map(|name| format!("REINDEX {}", quoted(name)))).join("; ")
    }

    /// Returns the warning about indexes that were computed differently, with the remedy.
    pub fn index_warning(&self) -> Option<String> {
        let remedy = self.remedy();
        (!remedy.is_empty()).then(|| {
            format!(
                "an index differs from what dq's SQLite computes: another release of SQLite or a redefined function or \
                 collation wrote it, or the file is damaged. If `PRAGMA integrity_check` also fails in the SQLite that \
                 wrote it, use another copy. Otherwise, writing its table with both damages the index, so choose \
                 either the application's own SQLite or dq's clients, and run `{remedy}` there"
            )
        })
    }

    /// Returns all of the findings as one warning.
    pub fn warning(&self) -> Option<String> {
        let parts = self.note.clone().into_iter().chain(self.index_warning());
        parts.reduce(|first, second| format!("{first}; {second}"))
    }
}

/// An open database file.
pub struct SqliteFile {
    db: Db,
    vfs: Arc<Vfs>,
    path: PathBuf,
    /// The functions that have been replaced by stubs, whose results are wrong.
    stubs: Vec<CString>,
    is_trusted: bool,
}

impl SqliteFile {
    /// Opens a file. If it is not a database, the first statement fails.
    pub fn open(vfs: &Arc<Vfs>, path: &Path) -> Result<SqliteFile> {
        SqliteFile::with(Db::open_file(vfs, path)?, vfs, path, false)
    }

    /// Like [`SqliteFile::open`], for this program's own file, whose schema may use any function.
    pub fn open_trusted(vfs: &Arc<Vfs>, path: &Path) -> Result<SqliteFile> {
        SqliteFile::with(Db::open_file(vfs, path)?, vfs, path, true)
    }

    /// Loads the schema. SQLite calls it malformed if it uses an overload of a built-in function, such as ICU's
    /// `lower(text, locale)`, so these get stubs.
    fn with(db: Db, vfs: &Arc<Vfs>, path: &Path, is_trusted: bool) -> Result<SqliteFile> {
        let mut file = SqliteFile {
            db,
            vfs: Arc::clone(vfs),
            path: path.to_owned(),
            stubs: Vec::new(),
            is_trusted,
        };
        if is_trusted {
            file.run("PRAGMA trusted_schema = ON")?;
        }
        loop {
            let Some(loaded) = file.db.load_schema(SCHEMA_TIME_LIMIT) else {
                return Err("its schema is malformed, and cannot be read to its end".into());
            };
            let error = loaded.err();
            let mut has_added = false;
            for (error, marker) in error
                .iter()
                .flat_map(|it| OVERLOADED.map(|marker| (it, marker)))
            {
                has_added |= file.add_stub(error, marker)?;
            }
            if !has_added {
                return Ok(file);
            }
        }
    }

    /// Adds a stub for the function that an error names after `marker`. Returns false if there is none to add.
    fn add_stub(&mut self, error: &crate::Error, marker: &str) -> Result<bool> {
        let message = String::from_utf8_lossy(&error.message);
        let name = message.split_once(marker).map(|(_, name)| name);
        match name.and_then(|name| CString::new(name.strip_suffix("()")?).ok()) {
            Some(name) if !self.stubs.contains(&name) => {
                self.db.stub_function(&name)?;
                self.stubs.push(name);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Fails if the schema's expressions would give wrong results, so that nothing may be rebuilt from them.
    pub fn refuse_stubs(&self) -> Result<()> {
        match self.stubs.first() {
            Some(name) => {
                Err(format!("its schema needs another function {name:?} than SQLite's").into())
            }
            None => Ok(()),
        }
    }

    /// Runs SQLite's integrity check on the whole file, and returns the findings that do not mean corruption.
    ///
    /// # Errors
    /// The first corruption found.
    pub fn check(&mut self) -> Result<Findings> {
        let mut findings = Findings::default();
        if let Err(why) = self.refuse_stubs() {
            self.without_modules()?.check_structure()?;
            findings.note = Some(format!("{why}, so only its structure was checked"));
            return Ok(findings);
        }
        // SQLite collects all findings about the structure before it returns one, so the first pass has a limit.
        let mut checked = self.sift(b"PRAGMA integrity_check(1)", &mut findings);
        if checked.is_ok() && findings.warning().is_some() {
            let all = format!("PRAGMA integrity_check({})", i32::MAX);
            checked = self.sift(all.as_bytes(), &mut findings);
        }
        match checked {
            Err(why) if is_missing_extension(&*why) => {
                self.without_modules()?.check_structure()?;
                self.without_modules()?.check_each_table(&mut findings)?;
                findings.note = Some(format!(
                    "{why}, so only the structure of what depends on it was checked"
                ));
            }
            checked => checked?,
        }
        Ok(findings)
    }

    /// Runs one of SQLite's checks. Collects the harmless findings, and returns the first other one as an error.
    fn sift(&mut self, sql: &[u8], findings: &mut Findings) -> Result<()> {
        self.run(IGNORE_CHECKS)?;
        let (mut check, mut indexes) = (self.prepare(sql)?, None);
        while check.step()? == Step::Row {
            let finding = match check.column(0) {
                ColumnRef::Text(b"ok") => continue,
                ColumnRef::Text(text) => String::from_utf8_lossy(text),
                _ => return Err("SQLite gives no reason".into()),
            };
            // A file in which this fails is certainly corrupt.
            let indexes =
                indexes.get_or_insert_with(|| self.rows(INDEXES.as_bytes()).unwrap_or_default());
            let (by_key, by_count) = (
                mismatched_index(&finding),
                finding.strip_prefix(WRONG_COUNT),
            );
            let name = by_key.or(by_count).unwrap_or_default();
            let index = indexes
                .iter()
                .find(|row| name.as_bytes() == row[0])
                .filter(|row| {
                    let sql = String::from_utf8_lossy(&row[3]);
                    let filter = where_clause(&sql);
                    let has_other_rows =
                        may_vary(filter) || mentions_any(filter, &String::from_utf8_lossy(&row[4]));
                    has_other_rows
                        || by_key.is_some()
                            && (row[1] == b"1"
                                || findings.indexes.contains(name)
                                || row[2] == b"1"
                                    && self.is_only_reordered(name, filter).unwrap_or(false))
                });
            if let Some(row) = index {
                findings.indexes.insert(name.to_owned());
                findings.has_other_order |= row[2] == b"1";
                let sql = String::from_utf8_lossy(&row[3]);
                findings.has_redefined |= (row[2] == b"1" || mentions_any(&sql, "lower,upper"))
                    && !mentions_any(&sql, ROUNDING);
            } else if self.is_about_external_content(&finding)? {
                findings.note.get_or_insert(finding.into_owned());
            } else {
                return Err(finding.into());
            }
        }
        Ok(())
    }

    /// Returns whether an index has exactly the values of its table, as it does if an application redefines NOCASE.
    /// The key of a table without rowids has no second copy to differ from, so it always passes.
    fn is_only_reordered(&mut self, name: &str, filter: &str) -> Result<bool> {
        let name = literal(name);
        // NOT INDEXED has no effect on a table without rowids.
        let found = self.texts(&format!(
            "SELECT l.name, i.name, iif(l.wr, (SELECT format('INDEXED BY \"%w\"', name) FROM pragma_index_list(l.name) \
             WHERE origin = 'pk'), 'NOT INDEXED') FROM pragma_table_list l, pragma_index_list(l.name) i \
             WHERE iif(l.wr AND i.origin = 'pk', l.name, i.name) = {name}"
        ))?;
        let row = found.first().ok_or("no such index")?;
        let (table, index, unindexed) = (quoted(&row[0]), quoted(&row[1]), &row[2]);
        let lists = self.texts(&format!(
            "SELECT group_concat(format('\"%w\" COLLATE BINARY', ifnull(name, '_rowid_'))) FROM pragma_index_xinfo({})",
            literal(&row[1])
        ))?;
        let columns = &lists[0][0];
        let differing = format!(
            "SELECT {columns} FROM {table} {unindexed} {filter}\nEXCEPT \
             SELECT {columns} FROM {table} INDEXED BY {index} {filter}\nLIMIT 1"
        );
        Ok(self.rows(differing.as_bytes())?.is_empty())
    }

    /// Returns whether a finding concerns an FTS4 index with external content. Keeping such an index current is up to
    /// the application, yet SQLite reports any difference.
    fn is_about_external_content(&mut self, finding: &str) -> Result<bool> {
        let Some(table) = finding.strip_prefix("malformed inverted index for FTS4 table main.")
        else {
            return Ok(false);
        };
        let own = literal(&format!("{table}_content"));
        let sql = format!("SELECT 1 FROM sqlite_schema WHERE name = {own}");
        Ok(self.rows(sql.as_bytes())?.is_empty())
    }

    /// Opens the file again. Virtual tables are then not checked, but their shadow tables are.
    fn without_modules(&self) -> Result<SqliteFile> {
        let db = Db::open_file_without_modules(&self.vfs, &self.path)?;
        SqliteFile::with(db, &self.vfs, &self.path, self.is_trusted)
    }

    /// Checks all B-trees and the freelist, with stubs for the missing collations and functions.
    fn check_structure(&mut self) -> Result<()> {
        self.db.stub_collations()?;
        loop {
            let Err(error) = self.verify(b"PRAGMA quick_check(1)") else {
                return Ok(());
            };
            let Some(failure) = error.downcast_ref::<crate::Error>() else {
                // SQLite reports these findings first. The others are about values, which the stubs get wrong.
                let finding = error.to_string();
                let is_structural = STRUCTURAL.iter().any(|start| finding.starts_with(start));
                return if is_structural { Err(error) } else { Ok(()) };
            };
            if !self.add_stub(failure, "unknown function: ")? {
                unless_missing_extension::<()>(Err(error))?;
                // Checking `sqlite_schema` also covers the freelist.
                return self.verify(b"PRAGMA quick_check(sqlite_schema)");
            }
        }
    }

    /// Runs the full check on each table that needs no missing collation or function.
    fn check_each_table(&mut self, findings: &mut Findings) -> Result<()> {
        let each = "SELECT 'PRAGMA integrity_check(' || quote(name) || ')' FROM sqlite_schema WHERE type = 'table'";
        for row in self.rows(each.as_bytes())? {
            unless_missing_extension(self.sift(&row[0], findings))?;
        }
        Ok(())
    }

    /// Runs one of SQLite's checks, and returns its first finding as an error.
    fn verify(&mut self, sql: &[u8]) -> Result<()> {
        self.run(IGNORE_CHECKS)?;
        match self.rows(sql)?.first().and_then(|row| row.first()) {
            Some(text) if text == b"ok" => Ok(()),
            Some(text) => Err(String::from_utf8_lossy(text).into()),
            None => Err("SQLite gives no reason".into()),
        }
    }

    /// Writes an exact copy to a new file, including the transactions in the WAL.
    pub fn copy_to(&mut self, path: &Path) -> Result<()> {
        Ok(self.db.copy_to_file(&std::path::absolute(path)?)?)
    }

    /// Rebuilds the database in a new temporary file.
    pub fn vacuum_into(&mut self, path: &Path) -> Result<()> {
        self.refuse_stubs()?;
        // The path need not be UTF-8.
        let parts = Vec::from_iter(path.as_os_str().as_bytes().split(|byte| *byte == b'\''));
        let sql = [&b"VACUUM INTO '"[..], &parts.join(&b"''"[..]), b"'"].concat();
        self.rows(&sql).map(drop)
    }

    /// Prepares one statement.
    pub fn prepare(&mut self, sql: impl AsRef<[u8]>) -> Result<Stmt> {
        let prepared = self.db.prepare(sql.as_ref())?;
        Ok(prepared.stmt.ok_or("an empty statement")?)
    }

    /// Runs one statement, and discards its rows.
    pub fn run(&mut self, sql: &str) -> Result<()> {
        let mut stmt = self.prepare(sql)?;
        while stmt.step()? == Step::Row {}
        Ok(())
    }

    /// Returns a query's values as byte strings, which need not be UTF-8. NULL becomes an empty string.
    fn rows(&mut self, sql: &[u8]) -> Result<Vec<Vec<Vec<u8>>>> {
        let mut stmt = self.prepare(sql)?;
        let mut rows = Vec::new();
        while stmt.step()? == Step::Row {
            let column = |index| match stmt.column(index) {
                ColumnRef::Text(text) | ColumnRef::Blob(text) => text.to_vec(),
                ColumnRef::Integer(number) => number.to_string().into_bytes(),
                ColumnRef::Float(number) => number.to_string().into_bytes(),
                ColumnRef::Null => Vec::new(),
            };
            rows.push((0..stmt.column_count()).map(column).collect());
        }
        Ok(rows)
    }

    /// Returns the values of a schema query as strings. NULL becomes an empty string.
    pub fn texts(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        let text = |bytes| {
            String::from_utf8(bytes).map_err(|error| {
                let text = String::from_utf8_lossy(error.as_bytes());
                format!("{text:?} is not UTF-8: such a schema needs a leader that runs dq, and no --in-parts").into()
            })
        };
        let rows = self.rows(sql.as_bytes())?.into_iter();
        rows.map(|row| row.into_iter().map(text).collect())
            .collect()
    }

    /// Counts the tables, and the rows that they store.
    pub fn count(&mut self) -> Result<Counts> {
        let sql = format!(
            "SELECT l.type, s.rootpage, format('SELECT count(*) FROM \"%w\" NOT INDEXED', s.name) {TABLES}"
        );
        let mut counts = Counts { tables: 0, rows: 0 };
        // A table without rowids cannot even be opened without the collations of its key.
        let mut stubbed = self.without_modules()?;
        stubbed.db.stub_collations()?;
        for table in self.rows(sql.as_bytes())? {
            counts.tables += usize::from(table[0] != b"shadow");
            if table[1] != b"0"
                && let Some(rows) = unless_missing_extension(stubbed.rows(&table[2]))?
            {
                counts.rows += str::from_utf8(&rows[0][0])?.parse::<u64>()?;
            }
        }
        Ok(counts)
    }

    /// Returns the application's tables, in the order of their creation.
    pub fn tables(&mut self) -> Result<Vec<Table>> {
        let sql = format!("SELECT s.name, s.sql, l.type, l.wr {TABLES}");
        let mut tables = Vec::new();
        for row in self.texts(&sql)? {
            let [name, sql, kind, without_rowid] =
                <[String; 4]>::try_from(row).map_err(|_| "SQLite returned unexpected columns")?;
            tables.push(Table {
                name,
                sql,
                kind: match kind.as_str() {
                    "virtual" => Kind::Virtual,
                    "shadow" => Kind::Shadow,
                    _ => Kind::Plain,
                },
                without_rowid: without_rowid == "1",
            });
        }
        Ok(tables)
    }

    /// Returns the quoted names of a table's stored columns, plus the rowid unless a column is an alias for it.
    pub fn columns(&mut self, table: &Table) -> Result<Vec<String>> {
        let name = literal(&table.name);
        let sql = format!("SELECT name, type, pk, hidden FROM pragma_table_xinfo({name})");
        let rows = self.texts(&sql)?;
        let keys = rows.iter().filter(|row| row[2] != "0").count();
        // A key with its own index (`INTEGER PRIMARY KEY DESC`) is not a rowid alias.
        let sql = format!("SELECT 1 FROM pragma_index_list({name}) WHERE origin = 'pk'");
        let has_index = !self.texts(&sql)?.is_empty();
        let is_row_id = |row: &Vec<String>| {
            keys == 1 && !has_index && row[2] != "0" && row[1].eq_ignore_ascii_case("INTEGER")
        };
        let mut columns = Vec::new();
        if !table.without_rowid && !rows.iter().any(is_row_id) {
            let free = ["rowid", "_rowid_", "oid"]
                .into_iter()
                .find(|name| !rows.iter().any(|row| row[0].eq_ignore_ascii_case(name)));
            columns.extend(free.map(str::to_owned));
        }
        let stored = rows.iter().filter(|row| row[3] == "0");
        columns.extend(stored.map(|row| quoted(&row[0])));
        Ok(columns)
    }
}

/// Quotes a name as an SQL identifier.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string as an SQL literal.
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the WHERE clause of a CREATE INDEX, or an empty string.
fn where_clause(sql: &str) -> &str {
    let keyword = lexemes(sql.as_bytes()).find(|(_, span)| is_in(&["WHERE"], &sql[span.clone()]));
    keyword.map_or("", |(_, span)| &sql[span.start..])
}

/// Returns whether a WHERE clause calls a function or has a decimal number, in which builds of SQLite may differ.
fn may_vary(filter: &str) -> bool {
    let tokens = lexemes(filter.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    let mut before = "";
    tokens.map(|(_, span)| &filter[span]).any(|token| {
        let before = std::mem::replace(&mut before, token);
        token == "(" && !is_in(&["WHERE", "AND", "OR", "NOT", "IN", "("], before)
            || is_in(&["LIKE", "GLOB", "REGEXP", "COLLATE"], token)
            || (before, token) == ("-", ">")
            || token == "." && before.starts_with(|it: char| it.is_ascii_digit())
    })
}

/// Returns whether a WHERE clause has all words of one of these comma-separated names, however it quotes them.
fn mentions_any(filter: &str, names: &str) -> bool {
    let is_gap = |it: char| !it.is_alphanumeric() && it != '_';
    let words: Vec<&str> = filter.split(is_gap).collect();
    let is_mentioned = |name: &str| name.split(is_gap).all(|word| is_in(&words, word));
    names.split_terminator(',').any(is_mentioned)
}

/// Returns the index that a finding names, if it is about the values of keys.
fn mismatched_index(finding: &str) -> Option<&str> {
    match finding.split_once(IMPRECISE) {
        Some((start, _)) => start.strip_prefix("index "),
        None => Some(
            KEY_MISMATCHES
                .iter()
                .find_map(|it| finding.split_once(it))?
                .1,
        ),
    }
}

/// Returns whether a statement failed because a function, collation or module of the schema is missing.
fn is_missing_extension(error: &(dyn Error + 'static)) -> bool {
    let error = error.downcast_ref::<crate::Error>();
    // SQLite returns this code for a statement that needs a missing function, collation or module.
    error.is_some_and(|error| error.code & 0xff == ERROR)
}

/// Turns that kind of failure into `None`.
fn unless_missing_extension<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_missing_extension(&*error) => Ok(None),
        result => result.map(Some),
    }
}
