//! SQL on dq compared with plain SQLite: the records of `slt/*.slt`, in sqllogictest's format.
//!
//! Each file runs twice: on plain SQLite with a file of its own, which shows that the expected
//! results are SQLite's, and on a dq server through the protocol. Values are written as literals
//! (`1`, `1.5`, `'text'`, `x'00'`, `NULL`), so a type that differs is a difference; errors are
//! `code: text`, and a statement's count is that of changed rows.
//!
//! `DQ_SLT_UPDATE=1` writes the results of plain SQLite into the files.
//!
//! `DQ_SLT_DIR=DIR` with `--ignored` plays more files, such as those of the official corpus of sqllogictest. The results that they
//! record are not used: each statement runs on plain SQLite and on dq, which have to agree.
//!
//! This is a separate test binary because `dq-vfs` configures the SQLite of its process.

#[path = "../../dq-vfs/tests/common/mod.rs"]
mod common;
#[path = "../../dq-vfs/tests/common/stock.rs"]
mod stock;

use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use common::Value;
use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{pool, single};
use dq_blackbox::{needs, restored};
use dq_client::{Connection, ValueRef};
use sqllogictest::{Condition, DB, DBOutput, DefaultColumnType, Record, Runner};
use stock::Stock;

/// The minimum number of files, so that missing ones are noticed.
const FILES_MIN: usize = 5;

/// Least number of records in all files.
const RECORDS_MIN: usize = 400;

fn files() -> Vec<PathBuf> {
    files_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/slt"))
}

/// A failure of SQLite, in the form of both sides.
#[derive(Debug)]
struct SqlError {
    code: i32,
    message: String,
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for SqlError {}

type Output = Result<DBOutput<DefaultColumnType>, SqlError>;

fn output(columns: usize, rows: Vec<Vec<String>>) -> DBOutput<DefaultColumnType> {
    DBOutput::Rows {
        types: vec![DefaultColumnType::Any; columns],
        rows,
    }
}

/// Returns whether a statement is sent as a query: if it begins with one of these words, or has
/// RETURNING.
fn yields_rows(sql: &str) -> bool {
    let upper = sql.trim_start().to_ascii_uppercase();
    let queries = ["SELECT", "WITH", "VALUES", "PRAGMA", "EXPLAIN"];
    let defines = upper.starts_with("CREATE");
    queries.iter().any(|word| upper.starts_with(word)) || (upper.contains("RETURNING") && !defines)
}

fn literal(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(i) | ValueRef::UnixTime(i) => i.to_string(),
        ValueRef::Boolean(b) => b.cast_signed().to_string(),
        ValueRef::Float(f) => format!("{f:?}"),
        ValueRef::Text(t) | ValueRef::Iso8601(t) => {
            format!("'{}'", String::from_utf8_lossy(t).escape_debug())
        }
        ValueRef::Blob(b) => {
            let hex: String = b.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("x'{hex}'")
        }
    }
}

/// A connection to a dq server.
struct Dq(Connection);

impl DB for Dq {
    type Error = SqlError;
    type ColumnType = DefaultColumnType;

    fn run(&mut self, sql: &str) -> Output {
        let to_sql_error = |error: dq_client::Error| SqlError {
            code: error.sqlite_code().unwrap_or(-1),
            message: error.message().to_owned(),
        };
        if !yields_rows(sql) {
            let done = self.0.execute(sql, ()).map_err(to_sql_error)?;
            return Ok(DBOutput::StatementComplete(done.rows_affected));
        }
        let mut rows = self.0.query(sql, ()).map_err(to_sql_error)?;
        let columns = rows.columns().len();
        let mut lines = Vec::new();
        while let Some(row) = rows.next().map_err(to_sql_error)? {
            let value = |i| literal(row.get_ref(i).expect("the column is there"));
            lines.push((0..columns).map(value).collect());
        }
        Ok(output(columns, lines))
    }
}

/// A connection to a file, with SQLite's own VFS.
struct OnFile(Stock);

// SAFETY: SQLite is built with its mutexes, so a connection may move between threads; it is used by one
// at a time, as the type is not `Sync`.
unsafe impl Send for OnFile {}

impl DB for OnFile {
    type Error = SqlError;
    type ColumnType = DefaultColumnType;

    fn run(&mut self, sql: &str) -> Output {
        let rows = self.0.execute(sql).map_err(|error| SqlError {
            code: error.code,
            message: String::from_utf8_lossy(&error.message).into_owned(),
        })?;
        if !yields_rows(sql) {
            let changes = u64::try_from(self.0.changes()).expect("a count");
            return Ok(DBOutput::StatementComplete(changes));
        }
        let value = |value: &Value| {
            literal(match value {
                Value::Null => ValueRef::Null,
                Value::Integer(i) => ValueRef::Integer(*i),
                Value::Float(f) => ValueRef::Float(*f),
                Value::Text(t) => ValueRef::Text(t.as_bytes()),
                Value::Blob(b) => ValueRef::Blob(b),
            })
        };
        let lines: Vec<Vec<_>> = rows
            .iter()
            .map(|row| row.iter().map(value).collect())
            .collect();
        Ok(output(lines.first().map_or(0, Vec::len), lines))
    }
}

fn name_of(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default();
    stem.to_string_lossy().into_owned()
}

#[test]
fn plain_sqlite_has_the_recorded_results() {
    let files = files();
    assert!(files.len() >= FILES_MIN, "{} files", files.len());
    let update = std::env::var_os("DQ_SLT_UPDATE").is_some();
    let mut records = 0;
    for file in files {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("stock.db");
        let mut runner = Runner::new(|| {
            let path = path.clone();
            async move { Ok(OnFile(Stock::open(&path))) }
        });
        if update {
            let (normalize, validate, types) = (
                sqllogictest::default_normalizer,
                sqllogictest::default_validator,
                sqllogictest::default_column_validator,
            );
            let updated = pin!(runner.update_test_file(&file, " ", validate, normalize, types));
            // Nothing in it waits.
            match updated.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(done) => done.expect("the file is written"),
                Poll::Pending => panic!("a synchronous driver waits"),
            }
        } else if let Err(error) = runner.run_file(&file) {
            panic!("{error}");
        }
        let text = std::fs::read_to_string(&file).expect("it was read a moment ago");
        let is_record = |line: &&str| line.starts_with("statement ") || line.starts_with("query ");
        records += text.lines().filter(is_record).count();
    }
    println!("{records} records");
    assert!(records >= RECORDS_MIN, "{records} records");
}

#[test]
fn dq_has_the_same_results_as_plain_sqlite() {
    run_files_on_dq();
}

#[test]
#[ignore = "needs sqlite3"]
fn resulting_databases_survive_backup_and_restore() {
    needs!("sqlite3");
    restored::check_all(&run_files_on_dq());
}

/// Checks the results of each file in a database of its own, and returns the server.
fn run_files_on_dq() -> Server {
    let server = single(&[]);
    let mut failures = Vec::new();
    for file in files() {
        let pool = pool([&server], &name_of(&file));
        let mut runner = Runner::new(|| async { Ok(Dq(pool.get().expect("the database opens"))) });
        if let Err(error) = runner.run_file(&file) {
            failures.push(error.to_string());
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    server
}

/// Returns the test files under a directory, recursively.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let is_test = |path: &PathBuf| {
        path.extension()
            .is_some_and(|end| end == "test" || end == "slt")
    };
    let files = restored::files(directory).into_values();
    files.filter(is_test).collect()
}

/// Returns the statements of a file that are meant for SQLite, each with its line.
fn statements_of(file: &Path) -> Vec<(String, String)> {
    let text = std::fs::read_to_string(file).expect("the file can be read");
    // The official files have comments after conditions, which the parser rejects.
    let is_condition = |line: &str| line.starts_with("onlyif ") || line.starts_with("skipif ");
    let lines = text.lines().map(|line| match line.split_once('#') {
        Some((condition, _)) if is_condition(line) => condition.trim_end(),
        _ => line,
    });
    let text = lines.collect::<Vec<_>>().join("\n");
    let name = file.display().to_string();
    let records = sqllogictest::parse_with_name::<DefaultColumnType>(&text, name.as_str());
    let mut statements = Vec::new();
    // Conditions apply to the next record. The parser keeps those of `halt` for the statement behind it.
    let mut applies = true;
    for record in records.unwrap_or_else(|error| panic!("{error}")) {
        match record {
            Record::Condition(Condition::OnlyIf { label }) => applies &= label == "sqlite",
            Record::Condition(Condition::SkipIf { label }) => applies &= label != "sqlite",
            Record::Comment(_) | Record::Newline => {}
            Record::Halt { .. } if applies => break,
            Record::Statement { loc, sql, .. } | Record::Query { loc, sql, .. } if applies => {
                statements.push((loc.to_string(), sql));
            }
            _ => applies = true,
        }
    }
    statements
}

#[test]
#[ignore = "needs a corpus in DQ_SLT_DIR"]
fn dq_matches_plain_sqlite_on_an_external_corpus() {
    let directory = std::env::var_os("DQ_SLT_DIR").expect("DQ_SLT_DIR is set");
    let files = files_below(Path::new(&directory));
    assert!(!files.is_empty(), "no files in {}", directory.display());
    let server = single(&[]);
    let mut count = 0;
    for (number, file) in files.iter().enumerate() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut plain = OnFile(Stock::open(&dir.path().join("stock.db")));
        let connection = pool([&server], &format!("slt-{number}")).get();
        let mut ours = Dq(connection.expect("the database opens"));
        for (location, sql) in statements_of(file) {
            let text = |output: Output| match output {
                Ok(DBOutput::Rows { rows, .. }) => format!("{rows:?}"),
                Ok(DBOutput::StatementComplete(count)) => format!("{count} rows changed"),
                Ok(_) => unreachable!("neither connection has other outputs"),
                Err(error) => error.to_string(),
            };
            let (want, got) = (text(plain.run(&sql)), text(ours.run(&sql)));
            assert_eq!(got, want, "{location}: {sql}");
            count += 1;
        }
    }
    println!("{count} statements of {} files", files.len());
    assert!(count > 0, "the files have no statements for SQLite");
}
