//! Each kind of file goes through each way to load it. The result is that of `sqlite3`, or an error and no change.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::http::{parse, send, start};
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Kind, Server, sqlite_extension};
use dq_blackbox::testutil::{Sql, pool};
use dq_blackbox::{assert_contains, needs};
use tempfile::TempDir;

/// In alphabetical order, a child comes before its parent.
const PLAIN: &str = "
CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE);
INSERT INTO parent VALUES (1, 'Müller; it''s'), (2, 'two' || char(10) || '.lines'), (3, x'00ff'), (9, NULL);
DELETE FROM parent WHERE id = 9;
CREATE TABLE child (p REFERENCES parent, net REAL, padding);
INSERT INTO child SELECT nullif(value % 4, 0), value / 2.0, zeroblob(2000) FROM generate_series(1, 40);
CREATE VIEW seen AS SELECT name FROM parent;
CREATE TRIGGER added AFTER INSERT ON child BEGIN UPDATE parent SET name = NULL; SELECT 1; END;";

/// Adds orphans and virtual tables.
const VIRTUAL: &str = "
UPDATE child SET p = 0 WHERE p IS NULL;
CREATE VIRTUAL TABLE five USING fts5 (name, content=parent);
INSERT INTO five (five) VALUES ('rebuild');
CREATE TRIGGER indexed AFTER INSERT ON parent BEGIN INSERT INTO five (rowid, name) VALUES (new.id, new.name); END;
CREATE VIRTUAL TABLE four USING fts4 (body);
INSERT INTO four VALUES ('quick fox');
CREATE VIRTUAL TABLE places USING rtree (id, low, high);
INSERT INTO places VALUES (1, 2, 3);
ANALYZE;";

/// Shell functions for the recipes below. `skew` makes an index as a release with other arithmetic would.
const TOOLS: &str = r#"
dump() { sqlite3 "$1" .dump; }
iterdump() { python3 -X utf8 -c 'import sqlite3; print(*sqlite3.connect("../plain").iterdump(), sep="\n")'; }
crash() { cp ../full in; python3 -c 'import os, sqlite3, sys; db = sqlite3.connect("in"); db.executescript(sys.argv[1]); os._exit(0)' \
    "$1; PRAGMA cache_size = 2; BEGIN; UPDATE child SET net = 0"; }
skew() { cp ../full in; sqlite3 in '.dbconfig defensive off' "CREATE INDEX gross ON child $1; PRAGMA writable_schema = ON;
    UPDATE sqlite_schema SET sql = 'CREATE INDEX gross ON child $2' WHERE name = 'gross'"; }
"#;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Way {
    Import,
    ImportPipe,
    Restore,
    TrustingRestore,
    Exec,
    Http,
    Shell,
    ShellPipe,
}
use Way::{Exec, Http, Import, ImportPipe, Restore, Shell, ShellPipe, TrustingRestore};

const DUMP: &[Way] = &[Import, ImportPipe, Restore, Http, Shell, ShellPipe];
const SHELL: &[Way] = &[Shell, ShellPipe];
const FILE: &[Way] = &[Import, ImportPipe, Restore, Http, Exec];
/// The shell reads only text and runs scripts as they come, and `exec` adopts only plain SQLite files.
const OTHER: &[Way] = &[Import, ImportPipe, Restore, Http];
/// A stream has no room for a second file.
const WITH_JOURNAL: &[Way] = &[Import, Restore, Exec];

/// These keep an index that another SQLite has computed.
const OWN_SQLITE: &[Way] = &[TrustingRestore, Exec];

const REMEDY: Result<&str, &str> = Ok("`REINDEX ");

/// A command that writes the file `in`, the ways that take it, and a part of their output.
#[rustfmt::skip]
const KINDS: &[(&str, &[Way], Result<&str, &str>)] = &[
    ("cp ../full in", FILE, Ok("")),
    ("cp ../full in; sqlite3 in 'PRAGMA page_size = 1024; VACUUM'", FILE, Ok("")),
    ("gzip <../full >in", OTHER, Ok("")),
    ("crash ''; test -s in-journal; ! cmp -s in ../full", WITH_JOURNAL, Ok("")),
    ("crash 'PRAGMA journal_mode = WAL; DELETE FROM child WHERE p = 0'; test -s in-wal", WITH_JOURNAL, Ok("")),
    ("skew '(round(net * 1.191, 2))' '(round(net * 1.19, 2))'", OWN_SQLITE, REMEDY),
    ("skew '(net * 1.1900000000000002)' '(net * 1.19)'", OWN_SQLITE, REMEDY),
    ("skew '(p) WHERE round(net) > 2' '(p) WHERE round(net) > 3'", OWN_SQLITE, REMEDY),
    ("skew '(round(net * 1.191, 2))' '(round(net * 1.19, 2))'", OTHER, Err("`sqlite3 FILE .dump` instead")),
    ("skew '(round(net * 1.191, 2))' '(round(net * 1.19, 2))'; mv in skewed; dump skewed >in; rm skewed", &[Import], Ok("")),
    ("skew '(p) WHERE net > 2' '(p) WHERE net > 3'", &[Restore, Http], Err("it is corrupt")),
    ("sqlite3 in \"CREATE TABLE u (a COLLATE NOCASE UNIQUE); INSERT INTO u VALUES ('alice'), ('é')\"
      LC_ALL=C sed -i '0,/alice/s//al#ce/' in", &[Restore, Http], Err("it is corrupt")),
    ("skew '(p) WHERE net > 2' '(p) WHERE net > 3'; sqlite3 in 'ALTER TABLE child ADD v AS (1)'", &[Restore], Err("it is corrupt")),
    ("dump ../plain | sed '/^INSERT/d; 3p' >in", &[Shell], Err("rolled back")),
    (r"dump ../plain | sed 's/two/\xe9/' >in", &[Import, Shell], Err("sqlite3 FILE < DUMP")),
    ("dump ../plain >in", DUMP, Ok("")),
    ("dump ../full >in", OTHER, Ok("")),
    ("dump ../full >in", SHELL, Err("dq-server import")),
    // VACUUM puts virtual tables after their shadow tables.
    ("sqlite3 ../full \"VACUUM INTO 'copy'\"; dump copy >in; rm copy", OTHER, Ok("")),
    ("iterdump >in", OTHER, Ok("")),
    ("iterdump >in", SHELL, Err("dq-server import")),
    ("{ echo 'PRAGMA foreign_keys=OFF;'; iterdump; } >in", SHELL, Ok("")),
    ("dump ../full | gzip >in", OTHER, Ok("")),
    ("{ echo 'PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;'; dump ../full; } >in", OTHER, Ok("")),
    ("dump ../full | sed '$d' >in", OTHER, Err("has no COMMIT")),
    ("dump ../plain | sed '$d' >in", SHELL, Err("2: the transaction was not committed")),
    ("dump ../plain | sed '3s/CREATE/CRATE/' >in", DUMP, Err("3: near")),
    ("dump ../plain | sed 4p >in", DUMP, Err("5: UNIQUE")),
    ("dump ../full | sed 's/INTO four_stat/INTO absent/' >in", OTHER, Err("no such table: absent")),
    ("dump ../full | gzip | head -c 500 >in", OTHER, Err("gzip file is damaged")),
    ("head -c 20000 ../full >in", FILE, Err("malformed")),
    ("skew '(net)' '(p)'", &[Restore, Http], Err("it is corrupt")),
    ("cp ../full in", SHELL, Err("dq-server import")),
];

struct Site {
    server: Server,
    http: String,
    dir: TempDir,
}

impl Site {
    fn new() -> Site {
        let ((server, http), dir) = (start(1), TempDir::new().expect("a directory"));
        sqlite3(&dir.path().join("plain"), PLAIN);
        sqlite3(&dir.path().join("full"), &[PLAIN, VIRTUAL].concat());
        Site { server, http, dir }
    }

    /// Runs a command in a new directory, and returns that.
    fn make(&self, name: &str, recipe: &str) -> PathBuf {
        let dir = self.dir.path().join(name);
        fs::create_dir(&dir).expect("created");
        let mut sh = Command::new("sh");
        sh.args(["-ec", &[TOOLS, recipe].concat()])
            .current_dir(&dir)
            .succeeds();
        dir
    }

    /// Loads the file `in` into the database `PREFIXin`. Returns whether that has succeeded, and all output.
    fn load(&self, way: Way, dir: &Path, prefix: &str) -> (bool, String) {
        let command = match way {
            Import => r#""$0" import --database $1in in"#,
            ImportPipe => r#"cat in | "$0" import --database $1in /dev/stdin"#,
            Restore => r#""$0" restore --replace --database $1in in"#,
            TrustingRestore => r#""$0" restore --trust-indexes --database $1in in"#,
            Exec => {
                r#"mkdir db; cp in* db; "$0" exec --preload db --prefix $1 --import -- sqlite3 db/in .tables"#
            }
            Shell => r#""$0" sql --database $1in --file in"#,
            ShellPipe => r#"cat in | "$0" sql --database $1in"#,
            Http => {
                let body = fs::read(dir.join("in")).expect("it is there");
                let head = format!(
                    "POST /db/load?db={prefix}in HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
                    body.len()
                );
                let response = parse(&send(&self.http, &[head.as_bytes(), &body].concat()));
                return (response.status == 200, response.body);
            }
        };
        let mut sh = Command::new("sh");
        sh.args(["-ec", command])
            .arg(Kind::Dq.program().expect("it is built"))
            .arg(prefix);
        sh.env("DQ_SERVER", self.server.address())
            .current_dir(dir)
            .outcome()
    }
}

/// Returns a file's dump, without what depends on the order of its tables or on its writer's kinds of statistics.
fn content(file: &Path) -> Vec<String> {
    let dump = sqlite3(file, ".dump --preserve-rowids");
    let lines = dump.lines().filter(|line| !line.starts_with("ANALYZE"));
    let mut lines: Vec<String> = lines.map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn each_kind_of_file_loads_as_in_sqlite3_or_not_at_all() {
    needs!("sqlite3", "python3", "gzip");
    sqlite_extension();
    let site = Site::new();
    for (number, (recipe, ways, outcome)) in KINDS.iter().enumerate() {
        let dir = site.make(&number.to_string(), recipe);
        let original = fs::read(dir.join("in")).expect("it is there");
        let want = outcome.is_ok().then(|| {
            let oracle = format!(
                "cp ../{number}/in* .; gzip -dcf <in >raw; rm in
                 if [ \"$(head -c 6 raw)\" = SQLite ]; then mv raw in; else sqlite3 -bail in <raw; fi"
            );
            content(&site.make(&format!("{number}-oracle"), &oracle).join("in"))
        });
        for &way in *ways {
            let prefix = format!("{number}-{way:?}-");
            let (succeeds, text) = site.load(way, &dir, &prefix);
            let (Ok(part) | Err(part)) = outcome;
            assert!(
                succeeds == outcome.is_ok() && text.contains(part),
                "{recipe}, {way:?}: {text}"
            );
            let name = format!("{prefix}in");
            let database = pool([&site.server], &name);
            let Some(want) = &want else {
                let objects = database.number("SELECT count(*) FROM sqlite_schema");
                assert_eq!(objects, 0, "{recipe}, {way:?}");
                continue;
            };
            let mut backup = dq_server([
                "backup",
                "--server",
                site.server.address(),
                "--database",
                &name,
            ]);
            backup.arg(dir.join(&name)).succeeds_with(part);
            assert!(content(&dir.join(&name)) == *want, "{recipe}, {way:?}");
            if let Some(remedy) = text.split('`').find(|it| it.starts_with("REINDEX")) {
                database.run(&remedy.replace('\\', ""));
            }
            database.run("INSERT INTO parent (name) VALUES ('new')");
            database.check_integrity();
            database.run("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
        }
        assert!(
            fs::read(dir.join("in")).expect("it is there") == original,
            "{recipe}"
        );
    }
}

#[test]
fn dump_is_added_to_other_tables_whole_or_not_at_all() {
    needs!("sqlite3", "python3");
    let site = Site::new();
    let database = pool([&site.server], "in");
    database.run("CREATE TABLE mine (a)");
    let steps = [
        ("dump ../full", Shell, "dq-server import", 1),
        ("dump ../full", Http, "dq-server import", 1),
        (
            "dump ../full | sed 's/BEGIN TRANSACTION/BEGIN IMMEDIATE/'",
            Shell,
            "dq-server import",
            1,
        ),
        ("iterdump", Http, "", 7),
        (
            "dump ../plain",
            Shell,
            "in:3: table parent already exists",
            7,
        ),
    ];
    for (number, (recipe, way, error, objects)) in steps.into_iter().enumerate() {
        let dir = site.make(&number.to_string(), &format!("({recipe}) >in"));
        let (succeeds, text) = site.load(way, &dir, "");
        assert!(
            succeeds == error.is_empty() && text.contains(error),
            "{recipe}: {text}"
        );
        assert_eq!(
            database.number("SELECT count(*) FROM sqlite_schema"),
            objects,
            "{recipe}"
        );
    }
    assert_eq!(database.number("SELECT count(*) FROM child"), 40);
}

#[test]
fn doubtful_index_replaces_tables_only_if_it_is_trusted() {
    needs!("sqlite3");
    let site = Site::new();
    let database = pool([&site.server], "in");
    database.run("CREATE TABLE mine AS SELECT 7");
    let dir = site.make("skewed", "skew '(round(net * 2))' '(round(net))'");
    for way in [Restore, Http] {
        let (succeeds, text) = site.load(way, &dir, "");
        assert!(
            !succeeds && text.contains("restore --replace --trust-indexes"),
            "{text}"
        );
        assert_eq!(database.number("SELECT * FROM mine"), 7);
    }
    let mut restore = dq_server(["restore", "--replace", "--trust-indexes", "--server"]);
    restore
        .arg(site.server.address())
        .arg(dir.join("in"))
        .succeeds_with("REINDEX");
    database.run("REINDEX");
    assert_eq!(database.number("SELECT count(*) FROM child"), 40);
}

#[test]
fn script_that_begins_like_a_dump_runs_as_usual() {
    needs!("sqlite3");
    let site = Site::new();
    let dir = site.make("script", "");
    let start = ".bail off\nBEGIN TRANSACTION;\nCREATE TABLE t\n(a UNIQUE);\nINSERT INTO t VALUES (1); INSERT INTO t VALUES (1);";
    let middles = [
        "SELECT 5;",
        "INSERT INTO t VALUES (last_insert_rowid() + 1);",
        ".tables",
        "UPDATE t SET a = 2;",
        "CREATE TEMP TABLE t AS SELECT 3;",
    ];
    for (number, middle) in middles.into_iter().enumerate() {
        fs::write(
            dir.join("in"),
            format!("{start}\n{middle}\nCOMMIT; SELECT * FROM t"),
        )
        .expect("written");
        let mut oracle = Command::new("sqlite3");
        let (_, want, _) = oracle
            .args([":memory:", ".read in"])
            .current_dir(&dir)
            .streams();
        let (_, text) = site.load(Shell, &dir, &number.to_string());
        assert_contains!(text, &format!("{want}in:5: UNIQUE"));
    }
}
