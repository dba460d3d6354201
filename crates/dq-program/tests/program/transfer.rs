//! Import and export of databases as SQLite files: `dq-server import` and `export`. The content
//! stays the same, as the `sqlite3` shell reads it.

use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Kind, Server, find_in_path_or_skip};
use dq_blackbox::testutil::{Sql, pool, single};
use dq_blackbox::{directory, needs, or_return};
use tempfile::TempDir;

/// A schema with every kind of object, and values for which the protocol has no type.
const SCHEMA: &str = "
PRAGMA page_size = 1024;
CREATE TABLE plain (a, b TEXT, c REAL, \"d e\" BLOB DEFAULT x'01', \"select\" DATETIME);
INSERT INTO plain VALUES (1, 'one', 1.5, x'00ff', '2026-01-01'), (NULL, '', -0.0, x'', 7),
    (9223372036854775807, 'a' || char(0) || 'b', 1e300, zeroblob(5000), NULL),
    ('text', CAST(x'80ff' AS TEXT), 2, 'text', 1.25);
DELETE FROM plain WHERE a = 1;
CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, v BOOLEAN CHECK (v < 5));
INSERT INTO counted (v) VALUES (0), (1), (2);
DELETE FROM counted WHERE id = 3;
CREATE TABLE child (p REFERENCES parent (k), n INT AS (p || 'x') STORED);
INSERT INTO child VALUES ('k'), ('orphan');
CREATE TABLE parent (k TEXT PRIMARY KEY, \"rowid\" INT) WITHOUT ROWID;
INSERT INTO parent VALUES ('k', 5), ('a', 1);
CREATE TABLE strict (x INT, y ANY) STRICT;
INSERT INTO strict VALUES (1, '1'), (2, 2);
CREATE TABLE many (x);
INSERT INTO many SELECT value || hex(zeroblob(300)) FROM generate_series(1, 5000);
CREATE UNIQUE INDEX by_v ON counted (v DESC) WHERE v > 0;
CREATE INDEX by_expression ON plain (lower(b));
CREATE VIEW seen AS SELECT b FROM plain;
CREATE TRIGGER instead INSTEAD OF INSERT ON seen BEGIN INSERT INTO plain (b) VALUES (new.b); END;
CREATE TRIGGER after_insert AFTER INSERT ON counted BEGIN UPDATE parent SET \"rowid\" = 0; END;
CREATE VIRTUAL TABLE words USING fts5 (text);
INSERT INTO words VALUES ('the quick brown fox'), ('jumps over');
CREATE VIRTUAL TABLE places USING rtree (id, x0, x1);
INSERT INTO places VALUES (1, 2, 3), (7, 0, 100);
ANALYZE;
PRAGMA user_version = 42;
PRAGMA application_id = 7;
";

/// Returns SQLite's dump of a file, after an integrity check.
fn content(file: &Path) -> String {
    assert_eq!(sqlite3(file, "PRAGMA integrity_check"), "ok\n");
    let pragmas = "SELECT * FROM pragma_user_version, pragma_application_id; \
                   SELECT * FROM words('quick'); SELECT * FROM places WHERE x0 < 1;";
    let dump = sqlite3(file, ".dump --preserve-rowids");
    // One table for each kind of statistics that the SQLite which wrote the file supports. VACUUM moves virtual tables
    // behind others.
    let mut lines: Vec<&str> = dump.lines().collect();
    lines.retain(|line| *line != "ANALYZE sqlite_schema;");
    lines.sort();
    sqlite3(file, pragmas) + &lines.join("\n")
}

struct Files {
    dir: TempDir,
}

impl Files {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn import(&self, server: &Server, database: &str, name: &str) -> Command {
        let mut command = dq_server(["import", "--server", server.address()]);
        command.args(["--database", database]).arg(self.path(name));
        command
    }

    fn export(&self, from: &[&str], database: &str, name: &str) -> Command {
        let mut command = dq_server(["export", "--database", database, "--out"]);
        command.arg(self.path(name)).args(from);
        command
    }
}

fn files() -> Option<Files> {
    find_in_path_or_skip("sqlite3")?;
    let dir = tempfile::tempdir().expect("a directory");
    Some(Files { dir })
}

#[test]
#[ignore = "needs sqlite3"]
fn imported_databases_are_exported_unchanged() {
    let files = or_return!(files());
    let mut server = single(&["--snapshot-threshold=4", "--snapshot-trailing=4"]);
    sqlite3(&files.path("made"), SCHEMA);
    let made = content(&files.path("made"));
    files
        .import(&server, "db", "made")
        .succeeds_with("tables, ");
    // Over itself, it is the same again.
    let file = files.path("made");
    let restore = ["restore", "--replace", "--database", "db", "--server"];
    dq_server(restore)
        .arg(server.address())
        .arg(file)
        .succeeds();

    let online = ["--server", server.address()];
    files.export(&online, "db", "online").succeeds();
    assert_eq!(content(&files.path("online")), made);
    // A file without a WAL, which opens on a read-only disk.
    assert_eq!(
        sqlite3(&files.path("online"), "PRAGMA journal_mode"),
        "delete\n"
    );
    files
        .export(&online, "db", "online")
        .fails_with("already exists");
    let (done, text) = files.export(&online, "other", "none").outcome();
    assert!(!done && !files.path("none").exists(), "{text}");

    let dir = server.data_dir();
    let offline = ["--dir", &dir.to_string_lossy()];
    let process = format!("process {}", server.pid().expect("it runs"));
    files.export(&offline, "db", "running").fails_with(&process);
    // In a snapshot, and in entries after it.
    let pool = pool([&server], "db");
    for a in 0..6 {
        pool.run_with("INSERT INTO strict VALUES (?, 'later')", (a,));
    }
    for (name, crash) in [("crashed", true), ("stopped", false)] {
        if crash {
            server.kill().expect("killed")
        } else {
            server.stop().expect("stops")
        }
        let before = directory::files(&dir);
        files.export(&offline, "db", name).succeeds();
        assert!(directory::files(&dir) == before, "it only reads");
        server.start_again().expect("it starts");
    }
    let crashed = content(&files.path("crashed"));
    assert_eq!(crashed, content(&files.path("stopped")));
    assert_eq!(crashed.matches("'later'").count(), 6);
    let inserted = "DELETE FROM strict WHERE y = 'later'";
    sqlite3(&files.path("crashed"), inserted);
    assert_eq!(content(&files.path("crashed")), made);
    server.stop().expect("stops");
    files
        .export(&offline, "other", "none")
        .fails_with("the databases are: db");
}

#[test]
#[ignore = "needs sqlite3"]
fn import_and_export_work_with_c_servers() {
    let files = or_return!(files());
    needs!(Kind::C);
    let mut server = Server::start_single(Kind::C).expect("starts");
    sqlite3(&files.path("made"), SCHEMA);
    let online = ["--server", server.address()];
    let (done, text) = files.import(&server, "db", "made").outcome();
    assert!(done, "{text}");
    let made = content(&files.path("made"));
    files.export(&online, "db", "online").succeeds();
    assert_eq!(content(&files.path("online")), made);
    let (done, text) = files.export(&online, "none", "none").outcome();
    assert!(!done && !files.path("none").exists(), "{text}");
    server.kill().expect("killed");
    let dir = server.data_dir();
    let offline = ["--dir", &dir.to_string_lossy()];
    files.export(&offline, "db", "crashed").succeeds();
    assert_eq!(content(&files.path("crashed")), made);
}

#[test]
fn dump_with_a_large_blob_is_imported() {
    let dir = tempfile::tempdir().expect("a directory");
    let (server, dump) = (single(&[]), dir.path().join("dump.sql"));
    let blob = "5a".repeat(33 << 20);
    let sql = format!("CREATE TABLE t (a);\nINSERT INTO t VALUES (X'{blob}');\n");
    std::fs::write(&dump, sql).expect("written");
    dq_server(["import", "--server", server.address(), "--database", "db"])
        .arg(dump)
        .succeeds();
    assert_eq!(
        pool([&server], "db").number("SELECT length(a) FROM t"),
        33 << 20
    );
}

#[test]
#[ignore = "needs sqlite3"]
fn failed_import_leaves_nothing_behind() {
    let files = or_return!(files());
    let server = single(&[]);
    let pool = pool([&server], "db");
    let tables = || pool.number("SELECT count(*) FROM sqlite_schema");
    let text = "no database at all, but long enough".repeat(40);
    std::fs::write(files.path("text"), text).expect("written");
    for (name, sql, why) in [
        ("text", "", "not a database"),
        ("text", "", "line 1: near \"no\""),
        ("missing", "", "missing does not exist"),
        // A row that violates its own table's constraints.
        (
            "broken",
            "CREATE TABLE good (a); INSERT INTO good VALUES (1); CREATE TABLE t (a);
             INSERT INTO t VALUES (NULL); PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = 'CREATE TABLE t (a NOT NULL)' WHERE name = 't';",
            "NOT NULL",
        ),
    ] {
        if !sql.is_empty() {
            sqlite3(&files.path(name), sql);
        }
        files.import(&server, "db", name).fails_with(why);
        assert_eq!(tables(), 0, "{name}");
    }
    pool.run("CREATE TABLE mine (a)");
    sqlite3(&files.path("good"), "CREATE TABLE other (a)");
    files
        .import(&server, "db", "good")
        .fails_with("is not empty");
    assert_eq!(tables(), 1);
    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    pool.run(delete);
    files.import(&server, "db", "good").succeeds();
    assert_eq!(tables(), 1);
}
