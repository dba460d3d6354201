//! Synthetic data of several shapes, and the files that jobs read it from.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use dq_client::Value;
use rusqlite::Connection;

use super::Result;

const WORDS: [&str; 15] = [
    "red", "green", "blue", "parcel", "letter", "invoice", "refund", "late", "early", "north",
    "south", "express", "weekend", "café", "straße",
];

/// What the rows look like. At the same size, all shapes have about as many bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// Three numbers and two short texts.
    Sales,
    /// The same twenty times over.
    WideRows,
    /// A text of 7 kB.
    LongTexts,
    /// Sales, in tables of 200 rows.
    ManyTables,
}

impl Shape {
    pub(super) const ALL: [Shape; 4] = [
        Shape::Sales,
        Shape::WideRows,
        Shape::LongTexts,
        Shape::ManyTables,
    ];

    /// Returns what the name of a job ends with.
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Shape::Sales => "",
            Shape::WideRows => ", wide rows",
            Shape::LongTexts => ", long texts",
            Shape::ManyTables => ", many tables",
        }
    }
}

/// The rows of the table `t0`, or of several like it. The first column is the key, from 1 on.
pub(super) struct Data {
    pub(super) shape: Shape,
    /// The number of rows that sales would have.
    pub(super) size: usize,
    pub(super) rows: Vec<Vec<Value>>,
    /// Creates `t0`.
    pub(super) create: String,
    /// Inserts a row into it, from parameters.
    pub(super) insert: String,
    dir: PathBuf,
}

/// Returns a number that looks random, and is the same in every run.
fn scattered(number: usize, below: usize) -> usize {
    let mixed = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) as usize % below
}

impl Data {
    /// Makes the data, and writes its files into a directory.
    pub(super) fn new(shape: Shape, size: usize, dir: &Path) -> Result<Data> {
        let (groups, words, count) = match shape {
            Shape::Sales | Shape::ManyTables => (1, 8, size),
            Shape::WideRows => (20, 8, size / 20),
            Shape::LongTexts => (1, 1000, size / 100),
        };
        let group = |seed: usize| {
            let note = (0..words).map(|at| WORDS[scattered(seed * words + at, WORDS.len())]);
            [
                Value::Integer(scattered(seed, 5000) as i64),
                Value::Text(format!("city {}", scattered(seed + 1, 300))),
                Value::Real(scattered(seed + 2, 1_000_000) as f64 / 100.0),
                Value::Text(Vec::from_iter(note).join(" ")),
            ]
        };
        let row = |key: usize| {
            let values = (0..groups).flat_map(|at| group(3 * (key * groups + at)));
            Vec::from_iter([Value::Integer(key as i64)].into_iter().chain(values))
        };
        let columns = (0..groups).map(|at| {
            format!(", customer{at} INTEGER, city{at} TEXT, amount{at} REAL, note{at} TEXT")
        });
        let data = Data {
            shape,
            size,
            rows: (1..=count.max(1)).map(row).collect(),
            create: format!(
                "CREATE TABLE t0 (id INTEGER PRIMARY KEY{});",
                String::from_iter(columns)
            ),
            insert: format!("INSERT INTO t0 VALUES (?{})", ", ?".repeat(4 * groups)),
            dir: dir.to_owned(),
        };
        data.write_files()?;
        Ok(data)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The rows that are inserted with a commit each.
    pub(super) fn singles(&self) -> &[Vec<Value>] {
        &self.rows[..self.rows.len().div_ceil(50)]
    }

    /// The rows of one request or response of HTTP, which has to stay below 16 MiB.
    pub(super) fn quarter(&self) -> &[Vec<Value>] {
        &self.rows[..self.rows.len().div_ceil(4)]
    }

    /// The keys that are looked up.
    pub(super) fn keys(&self) -> impl Iterator<Item = i64> {
        (0..self.rows.len().div_ceil(10)).map(|at| 1 + scattered(at, self.rows.len()) as i64)
    }

    fn write_files(&self) -> Result<()> {
        let transaction = |rows| format!("BEGIN;\n{}COMMIT;\n", self.script(rows));
        let dump = transaction(&self.rows);
        let source = Connection::open(self.file("source.db"))?;
        // Given the whole dump, SQLite would copy its rest for each statement.
        dump.lines().try_for_each(|sql| source.execute_batch(sql))?;
        let csv = self.rows.iter().map(|row| list(row, "") + "\n");
        let lookups = self
            .keys()
            .map(|key| format!("SELECT * FROM t0 WHERE id = {key};\n"));
        let request = self
            .quarter()
            .iter()
            .map(|row| format!(",[\"{}\",{}]", self.insert, list(row, "\"")));
        for (name, content) in [
            ("dump.sql", dump),
            ("quarter.sql", transaction(self.quarter())),
            (
                "quarter.json",
                format!("[\"{}\"{}]", self.create, String::from_iter(request)),
            ),
            ("singles.sql", self.script(self.singles())),
            ("lookups.sql", lookups.collect()),
            ("rows.csv", csv.collect()),
        ] {
            fs::write(self.file(name), content)?;
        }
        Ok(())
    }

    /// Returns SQL that creates the tables, and inserts these rows one by one.
    fn script(&self, rows: &[Vec<Value>]) -> String {
        let per_table = if self.shape == Shape::ManyTables {
            200
        } else {
            rows.len()
        };
        let mut script = String::new();
        for (table, rows) in rows.chunks(per_table).enumerate() {
            script += &(self.create.replace("TABLE t0", &format!("TABLE t{table}")) + "\n");
            for row in rows {
                let _ = writeln!(script, "INSERT INTO t{table} VALUES({});", list(row, "'"));
            }
        }
        script
    }
}

/// Joins a row's values with commas. No text has a character that would need an escape.
fn list(row: &[Value], quote: &str) -> String {
    let values = row.iter().map(|value| match value {
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => format!("{number:?}"),
        Value::Text(text) => format!("{quote}{text}{quote}"),
        _ => unreachable!("the rows have only numbers and texts"),
    });
    Vec::from_iter(values).join(",")
}
