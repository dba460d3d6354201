//! A model of watches: many kinds of query on many kinds of table, each rerun only when a page in its read set changes.
//!
//! After each random transaction, a separate connection runs every query as an oracle. A watch that was not rerun must
//! still have the right rows.

#![allow(unreachable_pub, reason = "a module of tests")]

use dq_vfs::{Db, Error, PageNo, Stmt, Version};

use super::common::{Node, Random, Rows, all_rows};

const SCHEMA: &str = "
    CREATE TABLE note (id INTEGER PRIMARY KEY, parent INT, tag TEXT, text TEXT, size REAL,
        shout TEXT AS (upper(tag)) STORED);
    CREATE INDEX by_tag ON note (tag);
    CREATE INDEX roots ON note (size) WHERE parent IS NULL;
    CREATE INDEX by_beginning ON note (substr(text, 1, 3));
    CREATE TABLE pair (a INT, b INT, value, PRIMARY KEY (a, b)) WITHOUT ROWID;
    CREATE TABLE document (id INTEGER PRIMARY KEY, body TEXT) STRICT;
    CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, what TEXT);
    CREATE TRIGGER logged AFTER UPDATE OF tag ON note BEGIN
        INSERT INTO log (what) VALUES (old.tag || '-' || new.tag);
    END;
    CREATE VIEW heavy AS SELECT id, tag, size FROM note WHERE size > 95;
    CREATE VIRTUAL TABLE words USING fts5 (body);
    CREATE VIRTUAL TABLE word USING fts5vocab (words, 'row');
    CREATE VIRTUAL TABLE old_words USING fts4 (body);
    CREATE VIRTUAL TABLE place USING rtree (id, west, east, south, north);";

/// Kinds of queries.
pub const QUERIES: &[(&str, &str)] = &[
    ("row by key", "SELECT * FROM note WHERE id = 17"),
    ("missing row", "SELECT * FROM note WHERE id = 100000"),
    ("range of keys", "SELECT id, tag FROM note WHERE id BETWEEN 100 AND 110"),
    ("index", "SELECT id, text FROM note WHERE tag = 'ten' ORDER BY id"),
    ("covering index", "SELECT count(*) FROM note WHERE tag = 'six'"),
    ("partial index", "SELECT id FROM note WHERE parent IS NULL AND size < 3 ORDER BY size, id"),
    ("index of an expression", "SELECT id FROM note WHERE substr(text, 1, 3) = 'owl' ORDER BY id"),
    ("two indexes", "SELECT id FROM note WHERE tag = 'one' OR id < 5 ORDER BY id"),
    ("overflow pages", "SELECT id, substr(text, 9000, 20) FROM note WHERE id BETWEEN 40 AND 60"),
    ("generated column", "SELECT shout FROM note WHERE id = 30"),
    ("count", "SELECT count(*) FROM note"),
    ("largest", "SELECT max(id), min(size) FROM note"),
    ("last rows", "SELECT id, tag FROM note ORDER BY id DESC LIMIT 5"),
    ("groups", "SELECT tag, count(*), round(sum(size), 3) FROM note GROUP BY tag HAVING count(*) > 9"),
    ("window", "SELECT id, rank() OVER (ORDER BY size, id) FROM note WHERE tag = 'two'"),
    ("join", "SELECT n.id, p.value FROM note n JOIN pair p ON p.a = n.id WHERE n.tag = 'ten' ORDER BY 1, 2"),
    ("outer join", "SELECT n.id, p.b FROM note n LEFT JOIN pair p ON p.a = n.id WHERE n.id < 9 ORDER BY 1, 2"),
    ("correlated subquery", "SELECT id, (SELECT count(*) FROM note c WHERE c.parent = n.id) FROM note n WHERE id < 9"),
    ("exists", "SELECT EXISTS (SELECT 1 FROM pair WHERE a = 33 AND b > 4)"),
    ("recursion", "WITH RECURSIVE up (id, n) AS (SELECT 90, 0 UNION SELECT parent, n + 1 FROM note JOIN up USING (id)
        WHERE parent IS NOT NULL AND n < 20) SELECT * FROM up"),
    ("union", "SELECT tag FROM note WHERE id < 20 UNION SELECT what FROM log WHERE id < 20"),
    ("view", "SELECT * FROM heavy ORDER BY id"),
    ("without rowid", "SELECT * FROM pair WHERE a = 12"),
    ("json", "SELECT d.id, e.value FROM document d, json_each(d.body, '$.list') e WHERE d.id = 4"),
    ("written by a trigger", "SELECT * FROM log ORDER BY id DESC LIMIT 3"),
    ("sequence", "SELECT seq FROM sqlite_sequence WHERE name = 'log'"),
    ("FTS5", "SELECT rowid, highlight(words, 0, '[', ']') FROM words WHERE words MATCH 'owl NOT fox' ORDER BY rank, rowid"),
    ("FTS5, another word", "SELECT rowid FROM words WHERE words MATCH 'ant AND bee' ORDER BY rowid"),
    ("FTS5, prefix", "SELECT count(*) FROM words WHERE words MATCH 'e*'"),
    ("FTS5, vocabulary", "SELECT * FROM word WHERE term = 'emu'"),
    ("FTS4", "SELECT docid, snippet(old_words) FROM old_words WHERE old_words MATCH 'owl' ORDER BY docid"),
    ("R-tree", "SELECT id FROM place WHERE west > 10 AND east < 30 AND south > 10 AND north < 30 ORDER BY id"),
    ("schema", "SELECT name, sql FROM sqlite_schema ORDER BY name"),
    ("columns", "SELECT name FROM pragma_table_info('pair')"),
    ("pragma", "PRAGMA user_version"),
    ("table that is not always there", "SELECT * FROM extra"),
];

const TAGS: [&str; 12] = [
    "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven",
    "twelve",
];

const WORDS: [&str; 12] = [
    "ant", "bee", "cat", "dog", "eel", "emu", "elk", "fox", "gnu", "hen", "owl", "yak",
];

/// A query with the rows and pages of its last run.
pub struct Watch {
    name: &'static str,
    sql: &'static str,
    stmt: Option<Stmt>,
    rows: Result<Rows, Error>,
    pages: Vec<PageNo>,
    runs: u64,
    pub changes: u64,
}

impl Watch {
    fn new((name, sql): (&'static str, &'static str)) -> Watch {
        Watch {
            name,
            sql,
            stmt: None,
            rows: Ok(Vec::new()),
            pages: Vec::new(),
            runs: 0,
            changes: 0,
        }
    }

    /// Runs the query, reusing its prepared statement.
    fn run(&mut self, db: &mut Db, version: &Version) {
        db.grant_noted(version.clone(), usize::MAX);
        let rows = self.rows(db);
        self.pages = db.take_noted().expect("no limit");
        db.release();
        self.runs += 1;
        self.changes += u64::from(rows != self.rows);
        self.rows = rows;
    }

    fn rows(&mut self, db: &mut Db) -> Result<Rows, Error> {
        let mut stmt = match self.stmt.take() {
            Some(stmt) => stmt,
            None => db.prepare(self.sql.as_bytes())?.stmt.expect("a statement"),
        };
        let rows = all_rows(&mut stmt)?;
        stmt.reset();
        self.stmt = Some(stmt);
        Ok(rows)
    }
}

/// Runs `steps` transactions and returns the watches.
pub fn run(seed: u64, steps: u64) -> Vec<Watch> {
    let mut random = Random::new(seed);
    let mut node = Node::new();
    let (mut writer, mut watcher, mut oracle) = (node.open(), node.open(), node.open());
    if random.one_in(2) {
        // Auto-vacuum relocates pages when others are freed.
        node.must(&mut writer, "PRAGMA auto_vacuum = FULL; VACUUM");
    }
    node.must(&mut writer, SCHEMA);
    let mut watches: Vec<Watch> = QUERIES.iter().copied().map(Watch::new).collect();
    for watch in &mut watches {
        watch.run(&mut watcher, &node.head);
    }
    for step in 0..steps {
        let before = node.head.clone();
        let sql = transaction(&mut random, step);
        let _ = node.run(&mut writer, &sql);
        writer.rollback();
        let changed = before.changes_to(&node.head);
        for watch in &mut watches {
            let was_read = |page| watch.pages.binary_search(page).is_ok();
            if changed.iter().any(was_read) {
                watch.run(&mut watcher, &node.head);
            }
            let rows = node.read(&mut oracle, watch.sql);
            let name = watch.name;
            assert_eq!(
                watch.rows, rows,
                "{name}: seed {seed}, transaction {step}: {sql:.200}"
            );
        }
    }
    for watch in &watches {
        let (name, runs, changes) = (watch.name, watch.runs, watch.changes);
        println!("{name}: {runs} runs, {changes} changes");
        assert!(runs < steps, "{name} is run again after every transaction");
    }
    watches
}

/// Returns a random transaction. Some fail.
fn transaction(random: &mut Random, step: u64) -> String {
    let few = if random.one_in(10) {
        1 + random.below(20)
    } else {
        1
    };
    let statements: Vec<String> = (0..few).map(|_| statement(random, step)).collect();
    if random.one_in(200) {
        "VACUUM".to_owned()
    } else {
        format!("BEGIN; {}; COMMIT", statements.join("; "))
    }
}

fn statement(random: &mut Random, step: u64) -> String {
    let id = 1 + random.below(150);
    let tag = TAGS[random.below(12) as usize];
    let (x, y) = (random.below(100), random.below(100));
    match random.below(20) {
        0..=4 => {
            let parent = if random.one_in(3) { "NULL".to_owned() } else { random.below(id).to_string() };
            let text = text(random);
            format!("INSERT OR REPLACE INTO note VALUES ({id}, {parent}, '{tag}', '{text}', {x}.5)")
        }
        5 => format!("UPDATE note SET tag = '{tag}' WHERE id = {id}"),
        6 => format!("UPDATE note SET text = '{}' WHERE id = {id}", text(random)),
        7 => format!(
            "DELETE FROM note WHERE id BETWEEN {id} AND {id} + {}",
            x / 10
        ),
        8 | 9 => format!(
            "INSERT OR REPLACE INTO pair VALUES ({x}, {}, {step})",
            y / 10
        ),
        10 => format!("DELETE FROM pair WHERE a = {x}"),
        11 => {
            let id = id % 20;
            format!("INSERT OR REPLACE INTO document VALUES ({id}, '{{\"list\": [{x}, {y}]}}')")
        }
        12 | 13 => {
            let text = text(random);
            format!("INSERT OR REPLACE INTO words (rowid, body) VALUES ({id}, '{text}')")
        }
        14 => format!("DELETE FROM words WHERE rowid = {id}"),
        15 => {
            let text = text(random);
            format!("INSERT OR REPLACE INTO old_words (docid, body) VALUES ({id}, '{text}')")
        }
        16 | 17 => format!(
            "INSERT OR REPLACE INTO place VALUES ({id}, {x}, {}, {y}, {})",
            x + 3,
            y + 3
        ),
        18 if x < 50 => format!("DELETE FROM place WHERE id = {id}"),
        // SQLite overwrites a value of the same length in place, so for a long one only an overflow page changes.
        18 => format!(
            "UPDATE note SET text = substr(text, 1, 8999) || printf('%07d', {step}) || substr(text, 9007)
             WHERE id BETWEEN 40 AND 60 AND length(text) > 9100"
        ),
        _ => rare(random, step),
    }
}

fn rare(random: &mut Random, step: u64) -> String {
    let statements = [
        "CREATE TABLE extra (x)",
        "INSERT INTO extra VALUES (1)",
        "DROP TABLE extra",
        "CREATE INDEX by_size ON note (size)",
        "DROP INDEX by_size",
        "INSERT INTO words (words) VALUES ('optimize')",
        "INSERT INTO words (words) VALUES ('rebuild')",
        "DELETE FROM log WHERE id % 2",
        "PRAGMA user_version",
    ];
    match statements[random.below(statements.len() as u64) as usize] {
        "PRAGMA user_version" => format!("PRAGMA user_version = {step}"),
        statement => statement.to_owned(),
    }
}

/// Returns a few words; sometimes enough for several overflow pages.
fn text(random: &mut Random) -> String {
    let count = if random.one_in(10) {
        1_000 + random.below(5_000)
    } else {
        1 + random.below(12)
    };
    let words = (0..count).map(|_| WORDS[random.below(12) as usize]);
    words.collect::<Vec<_>>().join(" ")
}
