//! Reads an SQLite database file.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dq_vfs::{ColumnRef, Db, Step, Stmt, Vfs};

use crate::Result;
use crate::sql::literal::{literal, quoted};

/// SQLITE_ERROR, which SQLite returns for a statement that needs a missing function, collation or module.
const ERROR: i32 = 1;

/// Selects the application's tables from `sqlite_schema s` and `pragma_table_list l`.
const TABLES: &str = "FROM sqlite_schema s \
                      JOIN pragma_table_list l ON l.schema = 'main' AND l.name = s.name \
                      WHERE s.type = 'table' AND s.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                      ORDER BY s.rowid";

/// A table of the file.
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) sql: String,
    pub(crate) kind: Kind,
    pub(crate) without_rowid: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Plain,
    Virtual,
    /// Holds the data of a virtual table.
    Shadow,
}

/// The amount of data in a file.
pub(crate) struct Counts {
    pub(crate) tables: usize,
    pub(crate) rows: u64,
}

/// An open database file.
pub(crate) struct SqliteFile {
    db: Db,
    vfs: Arc<Vfs>,
    path: PathBuf,
}

impl SqliteFile {
    /// Opens a file. If it is not a database, the first statement fails.
    pub(crate) fn open(vfs: &Arc<Vfs>, path: &Path) -> Result<SqliteFile> {
        Ok(SqliteFile {
            db: Db::open_file(vfs, path)?,
            vfs: Arc::clone(vfs),
            path: path.to_owned(),
        })
    }

    /// Runs SQLite's integrity check on the whole file. A finding that does not mean corruption is returned as a
    /// warning: ordinary SQL can leave a full-text index out of date, and a schema may need an extension's functions.
    ///
    /// # Errors
    /// The first corruption found.
    pub(crate) fn check(&mut self) -> Result<Option<String>> {
        let Err(warning) = self.verify(b"PRAGMA integrity_check(1)") else {
            return Ok(None);
        };
        let text = warning.to_string();
        if is_missing_extension(&*warning) {
            let mut plain = SqliteFile {
                db: Db::open_file_without_modules(&self.vfs, &self.path)?,
                vfs: Arc::clone(&self.vfs),
                path: self.path.clone(),
            };
            return plain.check_pages().map(|()| Some(text));
        }
        if !self.is_about_external_content(&text)? {
            return Err(warning);
        }
        for row in self.rows(format!("PRAGMA integrity_check({})", i32::MAX).as_bytes())? {
            let finding = String::from_utf8_lossy(&row[0]);
            if !self.is_about_external_content(&finding)? {
                return Err(finding.into());
            }
        }
        Ok(Some(text))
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

    /// Runs the most thorough check that works without the missing extension.
    fn check_pages(&mut self) -> Result<()> {
        for sql in ["PRAGMA integrity_check(1)", "PRAGMA quick_check(1)"] {
            if unless_missing_extension(self.verify(sql.as_bytes()))?.is_some() {
                return Ok(());
            }
        }
        // Even the quick check needs the indexes' collations. Checking `sqlite_schema` also covers the freelist.
        let each = "SELECT 'PRAGMA quick_check(' || quote(name) || ')' FROM sqlite_schema WHERE type = 'table'";
        self.verify(b"PRAGMA quick_check(sqlite_schema)")?;
        for row in self.rows(each.as_bytes())? {
            unless_missing_extension(self.verify(&row[0]))?;
        }
        Ok(())
    }

    /// Runs one of SQLite's checks, and returns its first finding as an error.
    fn verify(&mut self, sql: &[u8]) -> Result<()> {
        // A client may have switched the constraints off.
        self.run("PRAGMA ignore_check_constraints = ON")?;
        match self.rows(sql)?.first().and_then(|row| row.first()) {
            Some(text) if text == b"ok" => Ok(()),
            Some(text) => Err(String::from_utf8_lossy(text).into()),
            None => Err("SQLite gives no reason".into()),
        }
    }

    pub(crate) fn prepare(&mut self, sql: impl AsRef<[u8]>) -> Result<Stmt> {
        let prepared = self.db.prepare(sql.as_ref())?;
        Ok(prepared.stmt.ok_or("an empty statement")?)
    }

    pub(crate) fn run(&mut self, sql: &str) -> Result<()> {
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
    pub(crate) fn texts(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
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

    /// Counts the tables, and the rows of those that can be read without an extension.
    pub(crate) fn count(&mut self) -> Result<Counts> {
        let sql = format!(
            "SELECT l.type, s.rootpage, format('SELECT count(*) FROM \"%w\" NOT INDEXED', s.name) {TABLES}"
        );
        let mut counts = Counts { tables: 0, rows: 0 };
        for table in self.rows(sql.as_bytes())? {
            counts.tables += usize::from(table[0] != b"shadow");
            if table[1] != b"0"
                && let Some(rows) = unless_missing_extension(self.rows(&table[2]))?
            {
                counts.rows += str::from_utf8(&rows[0][0])?.parse::<u64>()?;
            }
        }
        Ok(counts)
    }

    pub(crate) fn tables(&mut self) -> Result<Vec<Table>> {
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
    pub(crate) fn columns(&mut self, table: &Table) -> Result<Vec<String>> {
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

/// Returns whether a statement failed because a function, collation or module of the schema is missing.
fn is_missing_extension(error: &(dyn Error + 'static)) -> bool {
    let error = error.downcast_ref::<dq_vfs::Error>();
    error.is_some_and(|error| error.code & 0xff == ERROR)
}

/// Turns that kind of failure into `None`.
fn unless_missing_extension<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_missing_extension(&*error) => Ok(None),
        result => result.map(Some),
    }
}
