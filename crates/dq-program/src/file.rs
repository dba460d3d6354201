//! Reads an SQLite database file.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use dq_vfs::{ColumnRef, Db, Step, Stmt, Vfs};

use crate::names::quoted;

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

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

/// An open database file.
pub(crate) struct SqliteFile(Db);

impl SqliteFile {
    /// Opens a file. A file that is no database fails at the first statement.
    pub(crate) fn open(vfs: &Arc<Vfs>, path: &Path) -> Result<SqliteFile> {
        Ok(SqliteFile(Db::open_file(vfs, path)?))
    }

    /// Checks the whole file for damage with SQLite.
    ///
    /// # Errors
    /// The first damage found.
    pub(crate) fn check(&mut self) -> Result<()> {
        // A client may have switched the constraints off.
        self.run("PRAGMA ignore_check_constraints = ON")?;
        let found = self.texts("PRAGMA integrity_check(1)")?;
        match found.first().and_then(|row| row.first()) {
            Some(text) if text == "ok" => Ok(()),
            Some(text) => Err(text.as_str().into()),
            None => Err("SQLite gives no reason".into()),
        }
    }

    pub(crate) fn prepare(&mut self, sql: &str) -> Result<Stmt> {
        let prepared = self.0.prepare(sql.as_bytes())?;
        Ok(prepared.stmt.ok_or("an empty statement")?)
    }

    pub(crate) fn run(&mut self, sql: &str) -> Result<()> {
        let mut stmt = self.prepare(sql)?;
        while stmt.step()? == Step::Row {}
        Ok(())
    }

    /// Returns the rows of a query as texts; NULL becomes an empty text.
    pub(crate) fn texts(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        let mut stmt = self.prepare(sql)?;
        let mut rows = Vec::new();
        while stmt.step()? == Step::Row {
            let column = |index| match stmt.column(index) {
                ColumnRef::Text(text) | ColumnRef::Blob(text) => {
                    Ok(String::from_utf8(text.to_vec())?)
                }
                ColumnRef::Integer(number) => Ok(number.to_string()),
                ColumnRef::Float(number) => Ok(number.to_string()),
                ColumnRef::Null => Ok(String::new()),
            };
            let row: Result<Vec<String>> = (0..stmt.column_count()).map(column).collect();
            rows.push(row?);
        }
        Ok(rows)
    }

    pub(crate) fn tables(&mut self) -> Result<Vec<Table>> {
        let sql = "SELECT s.name, s.sql, l.type, l.wr FROM sqlite_schema s \
                   JOIN pragma_table_list l ON l.schema = 'main' AND l.name = s.name \
                   WHERE s.type = 'table' AND s.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                   ORDER BY s.rowid";
        let mut tables = Vec::new();
        for row in self.texts(sql)? {
            let [name, sql, kind, without_rowid] = <[String; 4]>::try_from(row)
                .map_err(|_| "SQLite answers with other columns than it was asked for")?;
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

    /// Returns the stored columns of a table, quoted; with the row id, if no column is an alias of it.
    pub(crate) fn columns(&mut self, table: &Table) -> Result<Vec<String>> {
        let name = table.name.replace('\'', "''");
        let sql = format!("SELECT name, type, pk, hidden FROM pragma_table_xinfo('{name}')");
        let rows = self.texts(&sql)?;
        let keys = rows.iter().filter(|row| row[2] != "0").count();
        // A key with an index of its own (`INTEGER PRIMARY KEY DESC`) is no row id.
        let sql = format!("SELECT 1 FROM pragma_index_list('{name}') WHERE origin = 'pk'");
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
