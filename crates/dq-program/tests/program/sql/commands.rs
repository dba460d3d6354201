//! Dot commands and dumps, compared with those of `sqlite3`.

use std::process::Command;

use dq_blackbox::servers::Kind;
use dq_blackbox::{assert_contains, or_return, testutil};

use super::{Outcome, run, shell, start_with_sqlite3};

const SETTINGS: &str = "\
CREATE TABLE item(id INTEGER PRIMARY KEY, name TEXT, price REAL, data BLOB);
CREATE INDEX by_name ON item(name);
CREATE TABLE \"order\"(a UNIQUE);
INSERT INTO item VALUES(1,'it''s',1.5,NULL),(2,'a;b',2.0,x'4142'),(3,NULL,-0.25,''),(4,'a long name of it',1,1);
.indexes
.indexes item
.indexes nothing
.print a \"b\\tc\" 'd\\te' f
.nullvalue nil
SELECT * FROM item;
.mode csv
.separator ;
SELECT * FROM item WHERE id > 2;
.separator \"\\t\" \"#\\n\"
SELECT 1, 'a;b';
.mode list
SELECT 1, 2;
.mode quote
SELECT * FROM item;
.headers yes
SELECT id, name FROM item WHERE id = 1;
.mode insert
SELECT id, name FROM item;
.headers no
.mode insert \"my table\"
SELECT * FROM item WHERE id < 3;
.mode column
.width 2 6 -8
SELECT id, name, price FROM item;
.mode table
SELECT id, name, price FROM item;
.mode markdown
SELECT id, name, price FROM item;
.width 0
.mode list
.changes on
UPDATE item SET price = 1 WHERE id < 3;
SELECT 5;
.changes off
EXPLAIN QUERY PLAN SELECT * FROM item;
EXPLAIN QUERY PLAN SELECT a FROM \"order\" WHERE a IN (SELECT id FROM item) UNION SELECT 1 ORDER BY 1;
PRAGMA analysis_limit=400;
PRAGMA user_version=3;
PRAGMA user_version;
# The words of a statement do not say whether it has rows.
PRAGMA count_changes=1;
UPDATE item SET price = 2;
PRAGMA count_changes=0;
.mode tab
SELECT 1, 2;
.mode col
SELECT 1 AS a;
.mode list
.once FILE
SELECT 'in the file';
SELECT 'behind it';
.output FILE
SELECT 'in the file again';
.output
SELECT 'the end';
";

#[test]
#[ignore = "needs sqlite3"]
fn settings_work_as_in_sqlite3() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("out put");
    let script = SETTINGS.replace("FILE", &format!("'{}'", file.display()));
    let mut outcomes =
        [&mut Command::new(sqlite3), &mut shell(&server, "settings")].map(|command| {
            let outcome = run(command, &script);
            let written = std::fs::read_to_string(&file).expect("it is written");
            (outcome, written)
        });
    assert_eq!(outcomes[0].1, "in the file again\n");
    // The other shell counts the rows of its whole process.
    for ((_, printed, _), _) in &mut outcomes {
        *printed = printed.replace("total_changes: 7", "total_changes: 6");
    }
    assert_eq!(outcomes[1], outcomes[0]);
}

#[test]
fn shell_switches_databases_and_stops_on_request() {
    let server = testutil::single(&[]);
    let script = "CREATE TABLE first(a);\n.open other\nCREATE TABLE second(a);\n.tables\n\
                  .bail off\n.bail on\nnothing;\nSELECT 'never';\n";
    let (code, printed, said) = run(&mut shell(&server, "app"), script);
    assert_eq!((code, printed.as_str()), (1, "second\n"), "{said}");
    let lines: Vec<&str> = said.lines().collect();
    assert!(lines.len() == 1 && said.starts_with("stdin:7: "), "{said}");
    for (lines, status, why) in [
        (
            "BEGIN;\n.open other\nCOMMIT;",
            1,
            "stdin:3: a transaction is open",
        ),
        (".open --new other", 1, ".open NAME"),
        (".op other-wal", 1, "stdin:2: "),
        (".exit now", 1, "now"),
        (".quit 1", 1, ".quit"),
        (".exit 3", 3, ""),
        (".exit 0", 0, ""),
    ] {
        let script = format!(".bail off\n{lines}\n.print never\nDROP TABLE first;\n");
        let (code, printed, said) = run(&mut shell(&server, "app"), &script);
        assert_eq!((code, printed.as_str()), (status, ""), "{lines}: {said}");
        assert_contains!(said, why);
    }
    let (_, printed, _) = run(shell(&server, "app").args(["-c", ".tables"]), "");
    assert_eq!(printed, "first\n");
}

#[test]
#[ignore = "needs sqlite3"]
fn dump_loads_in_both_shells() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let silent: Outcome = (0, String::new(), String::new());
    let make = "CREATE TABLE user1(x); CREATE TABLE user2(x); CREATE INDEX i2 ON user2(x); CREATE TABLE item(x);
        INSERT INTO user1 VALUES('a'||char(13,10)||'b'),(char(13)),('it''s \\r'||char(13)),('x'||char(10)||'.quit'),
          (CAST(x'27e427' AS TEXT)),(CAST(x'6100ff' AS TEXT)),(''),(NULL),(0.1),(x'0d0a'),(9e999),('ü'),
          (printf('''%.70000c''''', 'x')),(printf('%.70000c', 'x')||char(13)),(zeroblob(40000));
        INSERT INTO item SELECT x FROM user1;";
    assert_eq!(run(&mut shell(&server, "first"), make), silent);
    let query = "SELECT typeof(x), hex(x) FROM user1; SELECT name FROM sqlite_schema ORDER BY 1;";
    for (patterns, names) in [
        ("", "i2\nitem\nuser1\nuser2\n"),
        (" user%", "i2\nuser1\nuser2\n"),
    ] {
        let command = format!(".dump{patterns}");
        let dump = run(shell(&server, "first").args(["-c", &command]), "");
        assert_eq!((dump.0, dump.2.as_str()), (0, ""));
        let values = "SELECT typeof(x), hex(x) FROM user1;";
        let want = run(&mut shell(&server, "first"), values).1 + names;
        let script = format!("{}{query}", dump.1);
        let loaded = run(Command::new(&sqlite3).arg(":memory:"), &script);
        assert_eq!(loaded, (0, want.clone(), String::new()));
        let database = format!("copy{}", patterns.len());
        assert_eq!(run(&mut shell(&server, &database), &script), loaded);
        // As after a file transfer that converts line endings.
        let windows = format!("{}{query}", dump.1.replace('\n', "\r\n"));
        let loaded = run(Command::new(&sqlite3).arg(":memory:"), &windows);
        assert_eq!(loaded.0, 0, "{}", loaded.2);
    }
    let (code, printed, said) = run(shell(&server, "first").args(["-c", ".dump --nope"]), "");
    assert_eq!((code, printed.as_str()), (1, ""));
    assert_contains!(said, "no option --nope");
}

#[test]
#[ignore = "needs sqlite3"]
fn dump_includes_virtual_table_rows_and_terminates_comments() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let make = "CREATE VIRTUAL TABLE note USING fts5(text); INSERT INTO note VALUES('hello world');
        CREATE VIRTUAL TABLE note_old USING fts5(text); CREATE TABLE note_tag(a);
        CREATE VIEW v AS SELECT 1 -- comment\n; CREATE INDEX i ON note_tag(a) /* not closed";
    assert_eq!(run(&mut shell(&server, "first"), make).2, "");
    let query = "SELECT * FROM note('hello'); SELECT count(*) FROM sqlite_schema;";
    for (database, dump, objects) in [("all", ".dump", 15), ("some", ".dump note", 6)] {
        let script = run(shell(&server, "first").arg(dump), "").1 + query;
        let want = (0, format!("hello world\n{objects}\n"), String::new());
        assert_eq!(run(Command::new(&sqlite3).arg(":memory:"), &script), want);
        assert_eq!(run(&mut shell(&server, database), &script), want);
    }
}

#[test]
fn errors_in_a_long_transaction_report_their_lines() {
    let server = testutil::single(&[]);
    let mut script = ".bail off\nCREATE TABLE t(a UNIQUE); BEGIN;\n".to_owned();
    for number in 3..=5000 {
        // Two lines are the same as the ones before.
        let value = number - i32::from(number == 777 || number == 4000);
        script += &format!("INSERT INTO t VALUES({value});\n");
    }
    script += "COMMIT;\nSELECT count(*) FROM t;\n";
    let (code, printed, said) = run(&mut shell(&server, "long"), &script);
    assert_eq!((code, printed.as_str()), (1, "4996\n"), "{said}");
    let locations: Vec<&str> = said
        .lines()
        .filter_map(|line| line.split(": ").next())
        .collect();
    assert_eq!(locations, ["stdin:777", "stdin:4000"], "{said}");
}
