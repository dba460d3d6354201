//! Generates random databases with every kind of schema object and unusual names and values, as `sqlite3` scripts.
//!
//! Some statements in a script fail, because the generator does not track the exact schema. The rest define the
//! database.

use std::fmt::Write;

use crate::rng::Rng;

const NAMES: [&str; 24] = [
    "t",
    "T2",
    "select",
    "a b",
    "quo\"te",
    "quo'te",
    "é",
    "%41",
    "1st",
    "-",
    "[b]",
    "a.b",
    "`tick`",
    "tab\there",
    "new\nline",
    "docs",
    "docs_stat",
    "docs_content",
    "docs_data",
    "docs_config",
    "docs_segments",
    "place",
    "place_node",
    "sqlit_sequence",
];

const COLUMNS: [(&str, &str); 20] = [
    ("a", ""),
    ("b", "INTEGER"),
    ("c", "TEXT COLLATE NOCASE"),
    ("d", "REAL DEFAULT 1.5"),
    ("e", "BLOB"),
    ("f", "NUMERIC CHECK (f IS NOT 3)"),
    ("g", "INT NOT NULL DEFAULT (1 + 1)"),
    ("h", "DATETIME DEFAULT CURRENT_TIMESTAMP"),
    ("k", "UNIQUE"),
    ("rowid", "TEXT"),
    ("oid", "INT"),
    ("_rowid_", ""),
    ("order", "VARCHAR(10) DEFAULT 'x''y'"),
    ("p", "REFERENCES t (a) ON DELETE CASCADE"),
    ("q\"r", "BOOLEAN"),
    ("é", "ANY"),
    ("id", "INTEGER PRIMARY KEY"),
    ("id", "INTEGER PRIMARY KEY AUTOINCREMENT"),
    ("id", "INTEGER PRIMARY KEY DESC"),
    ("id", "TEXT PRIMARY KEY"),
];

const GENERATED: [&str; 3] = [
    "",
    ", virt AS (abs(1) + 1)",
    ", stored TEXT AS ('s' || 1) STORED",
];

const VALUES: [&str; 18] = [
    "NULL",
    "0",
    "3",
    "-9223372036854775808",
    "9223372036854775807",
    "1.5",
    "-0.0",
    "1e300",
    "9e999",
    "''",
    "'text'",
    "'12'",
    "'ü😀'",
    "'a' || char(0) || 'b'",
    "x''",
    "x'00ff'",
    "zeroblob(9000)",
    "CAST(x'ff41' AS TEXT)",
];

const CONTENTLESS_FTS4: &str = "fts4(a, content='')";

const MODULES: [&str; 9] = [
    "fts5(a, b)",
    "fts5(a, content='')",
    "fts5(a, prefix='1 2', detail=none, columnsize=0)",
    "fts5(a, content='t', content_rowid='b')",
    "fts4(a, b, notindexed=b)",
    CONTENTLESS_FTS4,
    "fts3(a)",
    "rtree(id, a, b)",
    "rtree_i32(id, a, b, +extra TEXT)",
];

/// A script under construction, with the tables and columns created so far.
struct Text {
    rng: Rng,
    sql: String,
    tables: Vec<(String, Vec<String>)>,
}

/// Returns the statements that make the database of a seed.
pub fn database(seed: u64) -> String {
    let mut text = Text {
        rng: Rng::new(seed),
        sql: String::new(),
        tables: Vec::new(),
    };
    text.settings();
    for _ in 0..text.rng.below(30) {
        text.statement();
    }
    text.end();
    text.sql
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl Text {
    fn add(&mut self, sql: &str) {
        self.sql.push_str(sql);
        self.sql.push_str(";\n");
    }

    fn name(&mut self) -> String {
        quoted(self.rng.pick::<&str>(&NAMES))
    }

    /// Returns a table that may exist.
    fn table(&mut self) -> (String, Vec<String>) {
        if self.tables.is_empty() {
            (self.name(), vec!["a".to_owned()])
        } else {
            self.rng.pick(&self.tables).clone()
        }
    }

    fn settings(&mut self) {
        let page_size = 512 << self.rng.below(8);
        if self.rng.percent(40) {
            self.add(&format!("PRAGMA page_size = {page_size}"));
        }
        if self.rng.percent(30) {
            let encoding = *self.rng.pick(&["UTF-16le", "UTF-16be"]);
            self.add(&format!("PRAGMA encoding = '{encoding}'"));
        }
        let vacuum = *self.rng.pick(&["NONE", "NONE", "FULL", "INCREMENTAL"]);
        self.add(&format!("PRAGMA auto_vacuum = {vacuum}"));
        if self.rng.percent(30) {
            self.add("PRAGMA ignore_check_constraints = ON");
        }
        // The file is a database, even if all other statements fail.
        let (version, id) = (self.rng.word() as i32, self.rng.word() as i32);
        self.add(&format!("PRAGMA user_version = {version}"));
        if self.rng.percent(50) {
            self.add(&format!("PRAGMA application_id = {id}"));
        }
    }

    fn statement(&mut self) {
        match self.rng.below(20) {
            0..=4 => self.create_table(),
            5..=9 => self.insert(),
            10 => self.create_virtual(),
            11 | 12 => self.create_index(),
            13 => {
                let (name, (table, columns)) = (self.name(), self.table());
                let column = self.rng.pick(&columns).clone();
                self.add(&format!(
                    "CREATE VIEW {name} AS SELECT {column} AS x FROM {table}"
                ));
            }
            14 => self.create_trigger(),
            15 => {
                let (table, _) = self.table();
                self.add(&format!("DROP TABLE {table}"));
            }
            16 => {
                let (table, _) = self.table();
                self.add(&format!("DELETE FROM {table} WHERE rowid % 2 = 0"));
            }
            17 | 18 => self.alter(),
            _ => self.add("ANALYZE"),
        }
    }

    fn create_table(&mut self) {
        let name = self.name();
        let mut columns: Vec<String> = Vec::new();
        let mut list = String::new();
        for _ in 0..=self.rng.below(6) {
            let (column, kind) = *self.rng.pick(&COLUMNS);
            if !columns.contains(&quoted(column)) {
                columns.push(quoted(column));
                let comma = if list.is_empty() { "" } else { ", " };
                let _ = write!(list, "{comma}{} {kind}", quoted(column));
            }
        }
        let generated = self.rng.pick(&GENERATED);
        let end = *self.rng.pick(&["", "", "", "WITHOUT ROWID", "STRICT"]);
        self.add(&format!("CREATE TABLE {name}({list}{generated}) {end}"));
        self.tables.push((name, columns));
        self.insert();
    }

    fn insert(&mut self) {
        let (table, columns) = self.table();
        let columns: Vec<String> = columns
            .into_iter()
            .filter(|_| self.rng.percent(80))
            .collect();
        if columns.is_empty() {
            return self.add(&format!("INSERT INTO {table} DEFAULT VALUES"));
        }
        for _ in 0..=self.rng.below(4) {
            let values: Vec<&str> = columns.iter().map(|_| *self.rng.pick(&VALUES)).collect();
            let (columns, values) = (columns.join(", "), values.join(", "));
            self.add(&format!("INSERT INTO {table}({columns}) VALUES ({values})"));
        }
    }

    fn create_virtual(&mut self) {
        let (name, module) = (self.name(), *self.rng.pick(&MODULES));
        // SQLite itself cannot drop such a table: FTS4 puts the name into a `--` comment, which the newline ends.
        if module == CONTENTLESS_FTS4 && name.contains('\n') {
            return;
        }
        self.add(&format!("CREATE VIRTUAL TABLE {name} USING {module}"));
        for (id, a) in [(1, "2"), (5, "7"), (9, "'the quick brown fox'")] {
            self.add(&format!("INSERT INTO {name}(rowid, a) VALUES ({id}, {a})"));
            self.add(&format!(
                "INSERT INTO {name}(id, a, b) VALUES ({id}, {a}, 8)"
            ));
        }
    }

    fn create_index(&mut self) {
        let (name, (table, columns)) = (self.name(), self.table());
        let column = self.rng.pick(&columns).clone();
        let key = match self.rng.below(4) {
            // Values that are the same in each release of SQLite, and in each encoding.
            0 => format!("substr(typeof({column}), 2), abs(1)"),
            1 => format!("{column} COLLATE RTRIM DESC"),
            _ => column.clone(),
        };
        let condition = if self.rng.percent(30) {
            format!("WHERE {column} IS NOT NULL")
        } else {
            String::new()
        };
        self.add(&format!(
            "CREATE INDEX {name} ON {table}({key}) {condition}"
        ));
    }

    fn create_trigger(&mut self) {
        let (name, (table, _), (other, _)) = (self.name(), self.table(), self.table());
        let event = *self
            .rng
            .pick(&["AFTER INSERT", "BEFORE DELETE", "INSTEAD OF UPDATE"]);
        self.add(&format!(
            "CREATE TRIGGER {name} {event} ON {table} BEGIN DELETE FROM {other} WHERE 0; SELECT ';'; END"
        ));
    }

    fn alter(&mut self) {
        let ((table, columns), name) = (self.table(), self.name());
        let column = self.rng.pick(&columns).clone();
        let change = match self.rng.below(4) {
            0 => format!("RENAME TO {name}"),
            1 => format!("RENAME COLUMN {column} TO renamed"),
            2 => "ADD COLUMN added INT NOT NULL DEFAULT 5".to_owned(),
            _ => format!("DROP COLUMN {column}"),
        };
        self.add(&format!("ALTER TABLE {table} {change}"));
    }

    fn end(&mut self) {
        match self.rng.below(6) {
            0 => self.add("VACUUM"),
            1 => self.add("PRAGMA journal_mode = WAL"),
            _ => {}
        }
    }
}

/// Returns a script that creates this many tables as a large application has them, each with two indexes and a trigger.
pub fn many_tables(count: usize) -> String {
    let columns: String = (0..12)
        .map(|i| format!(", column_{i} TEXT NOT NULL DEFAULT ''"))
        .collect();
    let table = |i| {
        format!(
        "CREATE TABLE t{i} (id INTEGER PRIMARY KEY, name TEXT UNIQUE{columns});
         CREATE INDEX i{i} ON t{i} (column_0, column_1);
         CREATE TRIGGER g{i} AFTER UPDATE ON t{i} WHEN new.name != old.name BEGIN INSERT INTO t0 (name) VALUES (old.name); END;"
    )
    };
    format!(
        "BEGIN; {} COMMIT",
        (0..count).map(table).collect::<String>()
    )
}
