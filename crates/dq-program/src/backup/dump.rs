//! Writes a database as SQL that `sqlite3` can load too, for `.dump` and `/db/backup?fmt=sql`.

use std::collections::HashMap;
use std::io::{self, Write};

use dq_client::{Pool, Session, TxMode, ValueRef};

use crate::sql::format::{plain, strings};
use crate::sql::literal::{cast_to_text, is_portable, literal, portable, quoted, value};
use crate::sql::splitter::{ended, words};

/// An SQL expression for a value in a dump. It gives an integer, a literal as a text, or the UTF-8 of a text as a blob. `quote`
/// is slow, and would truncate a text at a NUL, but only it knows which digits SQLite reads back as the same real.
const LITERAL: &str =
    "CASE typeof(?) WHEN 'integer' THEN ? WHEN 'text' THEN CAST(? AS BLOB) ELSE quote(?) END";

/// The same for a UTF-16 database, where a cast gives other bytes. A node sends text that contains a NUL as a blob of its UTF-8.
const LITERAL_UTF16: &str =
    "CASE WHEN typeof(?)='text' AND instr(?,char(0)) THEN ? ELSE quote(?) END";

fn has_word(sql: &str, wanted: &str) -> bool {
    words(sql).any(|word| word.eq_ignore_ascii_case(wanted))
}

/// Why a dump is incomplete.
#[derive(Debug)]
pub(crate) enum Error {
    Query(dq_client::Error),
    Output(io::Error),
}

impl From<dq_client::Error> for Error {
    fn from(error: dq_client::Error) -> Error {
        Error::Query(error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Output(error)
    }
}

/// Writes a whole database as SQL, or only these tables and their dependent objects.
pub(crate) fn write_tables(
    pool: &Pool,
    tables: &[String],
    out: &mut dyn Write,
) -> Result<(), Error> {
    let names: Vec<String> = tables.iter().map(|table| literal(table)).collect();
    let names = names.join(",");
    let chosen = match tables {
        [] => "1".to_owned(),
        _ => objects(|name| format!("{name} COLLATE NOCASE IN ({names})")),
    };
    let mut connection = pool.get()?;
    let mut transaction = connection.begin(TxMode::Deferred)?;
    write(&mut transaction, &chosen, true, out)?;
    Ok(out.flush()?)
}

/// Writes the objects whose schema row `s` satisfies `chosen`; without `create`, only their rows. The session must be in a
/// transaction, so that all queries see the same snapshot.
pub(crate) fn write(
    session: &mut Session,
    chosen: &str,
    create: bool,
    out: &mut dyn Write,
) -> Result<(), Error> {
    let mut dump = Dump { session, out };
    if create {
        dump.dump_objects(chosen)
    } else {
        dump.dump_tables(chosen, false)
    }
}

/// Returns a condition on the schema row `s`: `is_chosen` holds for its name or its table's. It also selects a virtual
/// table's shadow tables, which are named after it with one more word.
pub(crate) fn objects(is_chosen: impl Fn(&str) -> String) -> String {
    let [own, table, owner] = ["s.name", "s.tbl_name", "v.name"].map(is_chosen);
    format!(
        "({own} OR {table} OR s.name IN (SELECT d.name FROM pragma_table_list v, pragma_table_list d \
         WHERE v.type = 'virtual' AND ({owner}) AND d.type = 'shadow' \
         AND rtrim(d.name, 'abcdefghijklmnopqrstuvwxyz') = v.name || '_'))"
    )
}

/// A larger value is not copied, since a node that serves the dump may have little memory.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Writes a large result of [`LITERAL`] that [is portable](is_portable) as it is.
fn write_large(out: &mut dyn Write, value: &ValueRef<'_>) -> io::Result<()> {
    let ValueRef::Blob(text) = value else {
        return out.write_all(&plain(value));
    };
    for (index, piece) in text.split(|byte| *byte == b'\'').enumerate() {
        out.write_all(if index == 0 { b"'" } else { b"''" })?;
        out.write_all(piece)?;
    }
    out.write_all(b"'")
}

struct Column {
    quoted_name: String,
    is_generated: bool,
}

struct Dump<'d> {
    session: &'d mut Session,
    out: &'d mut dyn Write,
}

impl Dump<'_> {
    fn dump_objects(&mut self, chosen: &str) -> Result<(), Error> {
        writeln!(self.out, "PRAGMA foreign_keys=OFF;")?;
        writeln!(self.out, "BEGIN TRANSACTION;")?;
        self.dump_tables(chosen, true)?;
        let others = self.list(&format!(
            "SELECT sql FROM sqlite_schema s WHERE sql IS NOT NULL AND type <> 'table' AND {chosen} ORDER BY rowid"
        ))?;
        for sql in others {
            writeln!(self.out, "{}", ended(&sql))?;
        }
        Ok(writeln!(self.out, "COMMIT;")?)
    }

    /// Writes the tables' rows and, with `create`, their CREATE statements.
    fn dump_tables(&mut self, chosen: &str, create: bool) -> Result<(), Error> {
        // Creating a virtual table creates its shadow tables, which are then filled like any other.
        let tables = texts(
            self.session,
            &format!(
                "SELECT s.name, s.sql, l.type FROM sqlite_schema s \
             JOIN pragma_table_list l ON l.schema = 'main' AND l.name = s.name \
             WHERE s.type = 'table' AND {chosen} ORDER BY l.type <> 'virtual', s.name LIKE 'sqlite\\_%' ESCAPE '\\', s.rowid"
            ),
        )?;
        let columns = self.columns(chosen)?;
        let is_utf8 = self.list("PRAGMA encoding")? == ["UTF-8"];
        for table in &tables {
            let [name, sql, kind] = &table[..] else {
                continue;
            };
            let before = match (kind.as_str(), name.as_str()) {
                (_, "sqlite_stat1") => {
                    "ANALYZE sqlite_schema;\nDELETE FROM sqlite_stat1;".to_owned()
                }
                // It outlives the last table with AUTOINCREMENT, but cannot be created without one.
                (_, "sqlite_sequence") if create && !self.has_autoincrement()? => continue,
                // The virtual table may have created it, or not yet, or a different one: a user's table can have such a name.
                ("shadow", _) if create => {
                    format!("DROP TABLE IF EXISTS {};\n{}", quoted(name), ended(sql))
                }
                ("shadow", _) | (_, "sqlite_sequence") => format!("DELETE FROM {};", quoted(name)),
                // SQLite creates these itself.
                (_, name) if name.starts_with("sqlite_") => continue,
                _ if create => ended(sql),
                _ => String::new(),
            };
            if !before.is_empty() {
                writeln!(self.out, "{before}")?;
            }
            if kind == "virtual" {
                continue;
            }
            let ignores_checks = has_word(sql, "CHECK") && self.violates_checks(name)?;
            if ignores_checks {
                writeln!(self.out, "PRAGMA ignore_check_constraints=ON;")?;
            }
            let columns = columns.get(name).map_or(&[][..], Vec::as_slice);
            self.dump_rows(name, columns, is_utf8)?;
            if ignores_checks {
                writeln!(self.out, "PRAGMA ignore_check_constraints=OFF;")?;
            }
        }
        Ok(())
    }

    fn has_autoincrement(&mut self) -> Result<bool, Error> {
        let tables = self.list("SELECT sql FROM sqlite_schema WHERE type = 'table'")?;
        Ok(tables.iter().any(|sql| has_word(sql, "AUTOINCREMENT")))
    }

    /// Returns whether a table may have rows that were written while its CHECK constraints were ignored.
    fn violates_checks(&mut self, table: &str) -> Result<bool, Error> {
        let found = match self.list(&format!("PRAGMA quick_check({})", literal(table))) {
            // The table needs a collation or function that the node lacks.
            Err(Error::Query(error))
                if error.sqlite_code().is_some_and(|code| code & 0xff == 1) =>
            {
                return Ok(true);
            }
            found => found?,
        };
        Ok(found
            .iter()
            .any(|line| line.starts_with("CHECK constraint")))
    }

    /// Returns the columns of each chosen table, except virtual tables, whose module the node may lack.
    fn columns(&mut self, chosen: &str) -> Result<HashMap<String, Vec<Column>>, Error> {
        let sql = format!(
            "SELECT s.name, c.name, c.hidden FROM sqlite_schema s, pragma_table_xinfo(CASE WHEN s.rootpage > 0 THEN s.name END) c \
             WHERE s.type = 'table' AND {chosen} ORDER BY s.rowid, c.cid"
        );
        let mut columns: HashMap<String, Vec<Column>> = HashMap::new();
        for row in texts(self.session, &sql)? {
            columns.entry(row[0].clone()).or_default().push(Column {
                quoted_name: quoted(&row[1]),
                is_generated: row[2] != "0",
            });
        }
        Ok(columns)
    }

    fn dump_rows(&mut self, table: &str, columns: &[Column], is_utf8: bool) -> Result<(), Error> {
        let stored = columns.iter().filter(|column| !column.is_generated);
        let stored = Vec::from_iter(stored.map(|column| column.quoted_name.as_str()));
        let list = if stored.len() == columns.len() {
            String::new()
        } else {
            format!("({})", stored.join(","))
        };
        let head = format!("INSERT INTO {}{list} VALUES(", quoted(table));
        let template = if is_utf8 { LITERAL } else { LITERAL_UTF16 };
        let values = stored.iter().map(|name| template.replace('?', name));
        let values = values.collect::<Vec<_>>().join(",");
        let sql = format!("SELECT {values} FROM {}", quoted(table));
        let mut line = Vec::new();
        let mut rows = self.session.query(&sql, ())?;
        while let Some(row) = rows.next()? {
            line.clear();
            line.extend_from_slice(head.as_bytes());
            for index in 0..stored.len() {
                line.extend_from_slice(if index > 0 { b"," } else { b"" });
                let found = row.get_ref(index)?;
                if let ValueRef::Blob(large) | ValueRef::Text(large) = found
                    && large.len() > LINE_BYTES_MAX
                    && is_portable(large)
                {
                    self.out.write_all(&std::mem::take(&mut line))?;
                    write_large(self.out, &found)?;
                    continue;
                }
                line.extend_from_slice(&match found {
                    ValueRef::Blob(text) if text.contains(&0) => cast_to_text(text).into(),
                    ValueRef::Blob(text) => portable(value(&ValueRef::Text(text))),
                    literal => portable(plain(&literal)),
                });
            }
            line.extend_from_slice(b");\n");
            self.out.write_all(&line)?;
        }
        Ok(())
    }

    /// Returns the first column of a query's rows.
    fn list(&mut self, sql: &str) -> Result<Vec<String>, Error> {
        let rows = texts(self.session, sql)?.into_iter();
        Ok(rows.filter_map(|row| row.into_iter().next()).collect())
    }
}

fn texts(session: &mut Session, sql: &str) -> dq_client::Result<Vec<Vec<String>>> {
    strings(&mut session.query(sql, ())?)
}
