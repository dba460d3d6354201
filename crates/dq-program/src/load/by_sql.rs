//! Copies an SQLite file into a database with INSERTs, where its pages cannot be sent or the node has to build the indexes.
//!
//! Tables and their rows come first, then the objects that would slow the INSERTs down or fire on them: indexes, views
//! and triggers.
//!
//! Virtual tables (full text, R-trees) keep their data in shadow tables. Creating the virtual table creates these too,
//! and they are then filled from the file.

use std::error::Error;

use dq_client::Session;
use dq_vfs::Step;
use indicatif::ProgressBar;

use super::{Options, hint};
use crate::Result;
use crate::sql::format::strings;
use crate::sql::insert_batch::Batch;
use crate::sql::literal::{literal, quoted};
use crate::sql::{STATEMENT_BYTES_MAX, write_lock};
use crate::sqlite_file::{Counts, Kind, SqliteFile, Table};

/// With `--in-parts`, commit after this many bytes. Each row may change a page in every index, and a transaction may
/// change only 256 MiB of pages if a member runs C dqlite.
const PART_BYTES: usize = 16 << 20;

/// Session settings under which every row of the file is accepted. As in SQLite's own dumps, a row may precede the row
/// that it refers to.
const SETTINGS: [&str; 2] = ["foreign_keys=OFF", "ignore_check_constraints=ON"];

/// C dqlite (1.11.1 at least) fails with code 522 once a transaction outgrows SQLite's page cache.
pub(super) const LARGE_CACHE: &str = "PRAGMA cache_size=-65536";

/// Lists a database's tables, virtual ones first, since dropping those also drops their shadow tables.
const EXISTING: &str = "SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view') \
                        AND (name NOT LIKE 'sqlite\\_%' ESCAPE '\\' OR name LIKE 'sqlite\\_stat%' ESCAPE '\\') \
                        ORDER BY type = 'table', sql NOT LIKE 'CREATE VIRTUAL%'";

/// Prepares a session for [`copy`], before its transaction begins.
pub(super) fn configure(target: &mut Session) -> dq_client::Result<()> {
    target.execute_batch(LARGE_CACHE)?;
    (SETTINGS.iter()).try_for_each(|it| target.execute_batch(&format!("PRAGMA {it}")))
}

/// Returns whether SQL can put the file's tables in place of the database's. It cannot for an extension's virtual table.
pub(super) fn is_possible(file: &mut SqliteFile, target: &mut Session) -> Result<bool> {
    configure(target)?;
    write_lock::begin(target)?;
    let is_possible = create_tables(file, target, true).is_ok();
    let _ = target.execute("ROLLBACK", ());
    Ok(is_possible)
}

/// Copies a file within the session's open transaction. With `in_parts`, it commits that and begins further ones.
pub(super) fn copy(
    file: &mut SqliteFile,
    target: &mut Session,
    options: Options,
    bar: &ProgressBar,
) -> Result<Counts> {
    let tables = create_tables(file, target, options.replace)?;
    let part = options.in_parts.then_some(0);
    let mut loader = Loader {
        file,
        target,
        part,
        bar,
    };
    loader.load(&tables)
}

fn create_tables(file: &mut SqliteFile, target: &mut Session, replace: bool) -> Result<Vec<Table>> {
    if replace {
        let existing = strings(&mut target.query(EXISTING, ())?)?;
        for object in existing {
            let (kind, name) = (&object[0], &object[1]);
            let dropped = target.execute(&format!("DROP {kind} IF EXISTS {}", quoted(name)), ());
            dropped.map_err(|error| format!("cannot drop {kind} {name}: {error}"))?;
        }
    }
    let tables = file.tables()?;
    for table in tables.iter().filter(|table| table.kind != Kind::Shadow) {
        let made = target.execute(&table.sql, ());
        made.map_err(|error| table_error(table, &error))?;
    }
    Ok(tables)
}

struct Loader<'l> {
    file: &'l mut SqliteFile,
    target: &'l mut Session,
    /// Bytes since the last commit, if parts are committed.
    part: Option<usize>,
    bar: &'l ProgressBar,
}

impl Loader<'_> {
    /// Copies the rows of these tables, and the other objects.
    fn load(&mut self, tables: &[Table]) -> Result<Counts> {
        let mut rows = 0;
        for table in tables {
            if table.kind == Kind::Shadow {
                let name = quoted(&table.name);
                let sql = match self.sql_of(&table.name)? {
                    Some(sql) if sql == table.sql => format!("DELETE FROM {name}"),
                    // A table may have such a name without being part of the virtual table.
                    Some(_) => format!("DROP TABLE {name}; {}", table.sql),
                    None => table.sql.clone(),
                };
                let made = self.target.execute(&sql, ());
                made.map_err(|error| table_error(table, &error))?;
            }
            if table.kind != Kind::Virtual {
                let loaded = self.load_rows(table);
                rows += loaded.map_err(|error| table_error(table, &*error))?;
            }
        }
        self.load_statistics()?;
        let others = "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND type <> 'table' \
                      ORDER BY rowid";
        for row in self.file.texts(others)? {
            let sql = &row[0];
            let made = self.target.execute(sql, ());
            made.map_err(|error| format!("{error}{}: {sql}", hint(&error)))?;
            // An index may be as large as its table.
            self.sent(PART_BYTES)?;
        }
        for pragma in ["user_version", "application_id"] {
            let value = &self.file.texts(&format!("PRAGMA {pragma}"))?[0][0];
            (self.target).execute_batch(&format!("PRAGMA {pragma}={value}"))?;
        }
        let tables = tables.iter().filter(|it| it.kind != Kind::Shadow).count();
        Ok(Counts { tables, rows })
    }

    /// Returns the SQL of a table in the database, if there is one of this name.
    fn sql_of(&mut self, name: &str) -> Result<Option<String>> {
        let name = literal(name);
        let sql = format!("SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = {name}");
        Ok(self.target.query_row(&sql, (), |row| row.get(0))?)
    }

    /// Copies the highest row ids ever used, and the results of ANALYZE.
    fn load_statistics(&mut self) -> Result<()> {
        // SQLite creates each of these tables on first use, and keeps it when it is empty.
        for (name, create) in [
            (
                "sqlite_sequence",
                "CREATE TABLE \"dq-first\"(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE \"dq-first\"",
            ),
            ("sqlite_stat1", "ANALYZE sqlite_schema"),
            ("sqlite_stat4", "ANALYZE sqlite_schema"),
        ] {
            let exists = format!("SELECT 1 FROM sqlite_schema WHERE name = '{name}'");
            if self.file.texts(&exists)?.is_empty() {
                continue;
            }
            if self.sql_of(name)?.is_none() {
                self.target.execute(create, ())?;
            }
            // The server's SQLite may be built without these statistics.
            if self.sql_of(name)?.is_some() {
                self.target.execute(&format!("DELETE FROM {name}"), ())?;
                self.load_rows(&Table {
                    name: name.to_owned(),
                    sql: String::new(),
                    kind: Kind::Plain,
                    without_rowid: false,
                })?;
            }
        }
        Ok(())
    }

    /// Copies a table's rows, and returns their number.
    fn load_rows(&mut self, table: &Table) -> Result<u64> {
        let columns = self.file.columns(table)?;
        let list = columns.join(",");
        let name = quoted(&table.name);
        let mut rows = self.file.prepare(format!("SELECT {list} FROM {name}"))?;
        let mut batch = Batch::new(&name, &list);
        let mut count = 0;
        while rows.step()? == Step::Row {
            count += 1;
            self.bar.inc(1);
            let size = rows.row_size();
            if size > *STATEMENT_BYTES_MAX {
                bail!("row {count} has {size} bytes, more than a request can hold");
            }
            let row = (0..columns.len()).map(|index| rows.column(index));
            batch.add(self.target, row, size)?;
            self.sent(size)?;
        }
        batch.send(self.target)?;
        Ok(count)
    }

    /// Counts the bytes sent, and commits the current part once it is large enough.
    fn sent(&mut self, bytes: usize) -> Result<()> {
        if let Some(part) = &mut self.part {
            *part += bytes;
            if *part >= PART_BYTES {
                *part = 0;
                self.target.execute_batch("COMMIT")?;
                write_lock::begin(self.target)?;
            }
        }
        Ok(())
    }
}

/// Returns the error message for a table.
fn table_error(table: &Table, error: &(dyn Error + 'static)) -> String {
    format!("table {}: {error}{}", table.name, hint(error))
}
