//! CSV and SQL files as people, Windows and spreadsheets save them.

use std::fs;
use std::path::Path;
use std::process::Command;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::Kind;
use dq_blackbox::{assert_contains, or_return, testutil};

use super::{run, shell, start_with_sqlite3};

/// A table as `sqlite3` reads it from a file that is clean.
const CLEAN: &str = "id,name,note\n1,Müller,\"a, b\"\n2,Ann,\n3,\"5\"\" pipe\",x\n";

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn latin(text: &str) -> Vec<u8> {
    let bytes = text.chars().map(u32::from).map(u8::try_from);
    bytes.collect::<Result<_, _>>().expect("a Latin text")
}

fn with_mark(text: &str) -> String {
    format!("\u{feff}{text}")
}

/// The same table, saved in other ways, and the options that it takes.
fn forms() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let semicolons = "id;name;note\n1;Müller;\"a, b\"\n2;Ann;\n3;\"5\"\" pipe\";x\n";
    let tabs = "id\tname\tnote\n1\tMüller\ta, b\n2\tAnn\t\n3\t5\" pipe\tx\n";
    let blank = "\nid,name,note\n\n1,Müller,\"a, b\"\n2,Ann,\n   \n3,\"5\"\" pipe\",x\n\n\n";
    let title =
        "\"Prices,\n2026\"\n\n\nid,name,note\n1,Müller,\"a, b\"\n2,Ann,\n3,\"5\"\" pipe\",x\n";
    let padded = "id,name,note\n1,Müller,\"a, b\",,\n2,Ann,,,\n3,\"5\"\" pipe\",x,,\n";
    let short = "id,name,note\n1,Müller,\"a, b\"\n2,Ann,\n3,\"5\"\" pipe\",x";
    vec![
        ("clean", CLEAN.into(), ""),
        ("no end of the last line", short.into(), ""),
        ("CR LF", CLEAN.replace('\n', "\r\n").into(), ""),
        ("CR", CLEAN.replace('\n', "\r").into(), ""),
        ("a byte order mark", with_mark(CLEAN).into(), ""),
        ("UTF-16", utf16(&with_mark(CLEAN)), ""),
        ("UTF-16 without a mark", utf16(CLEAN), "--encoding utf-16le"),
        ("Windows-1252", latin(CLEAN), "--encoding windows-1252"),
        ("semicolons", semicolons.into(), "--separator ;"),
        (
            "Excel's first line",
            format!("sep=;\r\n{semicolons}").into(),
            "",
        ),
        ("tabs", tabs.into(), "--separator \\t --no-quotes"),
        ("blank rows", blank.into(), ""),
        ("title rows", title.into(), "--skip 3"),
        ("commas behind the rows", padded.into(), ""),
    ]
}

/// Returns what `sqlite3` prints for a file that it imports and a query.
fn sqlite3_output(sqlite3: &Path, file: &Path, query: &str) -> String {
    let import = format!(".import --csv '{}' t", file.display());
    let mut command = Command::new(sqlite3);
    command.args([":memory:", &import, ".mode quote", query]);
    run(&mut command, "").1
}

#[test]
#[ignore = "needs sqlite3"]
fn import_handles_encodings_and_dialects() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("a table.csv");
    fs::write(&file, CLEAN).expect("written");
    let query = "SELECT id, name, note FROM t";
    let want = sqlite3_output(&sqlite3, &file, query);
    assert_eq!(want.lines().count(), 3, "{want}");
    for (form, content, options) in forms() {
        fs::write(&file, content).expect("written");
        let import = format!(".import {options} '{}' t", file.display());
        let script = format!("{import}\n.mode quote\n{query};\nDROP TABLE t;\n");
        let got = run(&mut shell(&server, "forms"), &script);
        assert_eq!(got, (0, want.clone(), String::new()), "{form}");
    }
}

#[test]
#[ignore = "needs sqlite3"]
fn import_columns_match_sqlite3() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("names.csv");
    let query = "SELECT group_concat(name) FROM pragma_table_info('t'); SELECT * FROM t";
    for content in [
        "id,name,name,,\n1,Ann,Lee,,\n",
        "a,A,a_1\n1,2,3\n",
        "one\n1\n\n2\n",
        "\"a b\",\"it's\"\n\"x\ny\",\"\"\n",
    ] {
        fs::write(&file, content).expect("written");
        let want = sqlite3_output(&sqlite3, &file, query);
        let import = format!(".import '{}' t", file.display());
        let script = format!("{import}\n.mode quote\n{query};\nDROP TABLE t;\n");
        let (code, printed, said) = run(&mut shell(&server, "names"), &script);
        assert_eq!((code, printed), (0, want), "{content}{said}");
    }
}

#[test]
fn import_rejects_ambiguous_files_and_suggests_an_option() {
    let server = testutil::single(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("doubtful.csv");
    let (semicolon, comma, tab) = ("--separator ';'", "--separator ','", "--separator '\\t'");
    let (no_quotes, skip) = ("--no-quotes", "--skip 1");
    let (one_value, all_rows) = ("line 1 is one value", "line 1 and the rows after it");
    for (content, reason, option, rows) in [
        (&b"a;b\n1;2\n"[..], one_value, semicolon, "1|2"),
        (b"a;b\n1;2\n", one_value, comma, "1;2"),
        (
            b"a,b\n1,\"2\n3,4\n",
            "line 2, column 3",
            no_quotes,
            "1|\"2\n3|4",
        ),
        (
            b"a,b\n1,\"2\"3\n",
            "line 2, column 6",
            no_quotes,
            "1|\"2\"3",
        ),
        (b"a,b\n1, \"2\"\n", "line 2, column 4", "--trim", "1|2"),
        (
            b"\"a\";\"b\"\n\"1\";\"2\"\n",
            "line 1, column 4",
            semicolon,
            "1|2",
        ),
        (b"a;b,c\n1;2,5\n", all_rows, semicolon, "1|2,5"),
        (b"a;b,c\n1;2,5\n", all_rows, comma, "1;2|5"),
        (b"a\tb,c\n1\t2\n", all_rows, tab, "1|2"),
        (
            b"a,b\n1,\"2\n3,\"4\"\n",
            "a quote in line 2 is not closed",
            no_quotes,
            "1|\"2\n3|\"4\"",
        ),
        (b"a,b\n1\n", "line 2 has 1 fields", "--fill", "1|"),
        (
            b"T,,\na,b,c\n1,2,3\n",
            "line 1 has names for",
            skip,
            "1|2|3",
        ),
        (b"\"a\"\t,b\n1,2\n", "imported: --trim", "--trim", "1|2"),
        (b"a,b\tc\n\"1\"\t\"2\"\n", "line 2, column 4", tab, "1|2"),
        (
            b"Title\na,b;c,d\n1,2,3\n",
            "If line 2 (a,b;c,d)",
            skip,
            "1|2|3",
        ),
        (
            b"Title\n1\t2\n",
            "line 2 and the rows after it",
            comma,
            "1\t2",
        ),
        (b"Title\na,b\n1,2\n", "line 2 has 2 fields", skip, "1|2"),
        (
            b"Bank,,\nAccount,7,\n\n\"To\nday\",,\na,b,c\n1,2,\n4,5,6\n",
            "If line 6 (a,b,c)",
            "--skip 4",
            "1|2|\n4|5|6",
        ),
        (
            b"Account,7\nName,x\nNote\na,2024,2025\n1,2,3\n",
            "If line 4 (a,2024,2025)",
            "--skip 3",
            "1|2|3",
        ),
        (b"a,b\n\"1,0\"\t,2\n", "imported: --trim", "--trim", "1,0|2"),
        (
            b"a\n1\n2 \xFC\n",
            "line 3, column 3",
            "--encoding windows-1252",
            "1\n2 ü",
        ),
        (
            b"a\n1\n\0\n",
            "line 3, column 1",
            "--encoding utf-8",
            "1\n\0",
        ),
        (
            b"a\0,\0b\0\n\x001\0,\x002\0",
            "line 1, column 2: there is a NUL",
            "--encoding utf-16le",
            "1|2",
        ),
    ] {
        fs::write(&file, content).expect("written");
        let import = |option| format!(".import {option} '{}' t", file.display());
        let script = format!(
            ".bail off\n{}\nSELECT count(*) FROM sqlite_schema;",
            import("")
        );
        let (code, printed, said) = run(&mut shell(&server, "doubt"), &script);
        assert_eq!((code, printed.as_str()), (1, "0\n"), "{said}");
        assert!(said.contains(reason) && said.contains(option), "{said}");
        let script = format!("{}\nSELECT * FROM t;\nDROP TABLE t;\n", import(option));
        let want = (0, format!("{rows}\n"), String::new());
        assert_eq!(run(&mut shell(&server, "doubt"), &script), want, "{option}");
    }
}

#[test]
fn import_reports_the_line_of_a_rejected_row() {
    let server = testutil::single(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("twice.csv");
    // Rows are sent in several parts, of which the last one is not full.
    for (line, conflict) in [
        (300, "ABORT"),
        (998, "ABORT"),
        (19_000, "ABORT"),
        (29_999, "FAIL"),
        (300, "FAIL"),
        (300, "ROLLBACK"),
    ] {
        let row = |number| format!("{},x\n", number - usize::from(number == line));
        let rows: String = (2..30_000).map(row).collect();
        fs::write(&file, format!("\n{rows}")).expect("written");
        let script = format!(
            ".bail off\nCREATE TABLE t(a UNIQUE ON CONFLICT {conflict}, b);\n.import '{}' t\nSELECT count(*) FROM t;\nDROP TABLE t;\n",
            file.display()
        );
        let (code, printed, said) = run(&mut shell(&server, "twice"), &script);
        assert_eq!((code, printed.as_str()), (1, "0\n"), "{said}");
        // Without its transaction, the shell knows only the part that has failed.
        let want = match conflict {
            "ROLLBACK" => "from line 252 on: UNIQUE constraint failed".to_owned(),
            _ => format!("line {line}: UNIQUE constraint failed"),
        };
        assert!(said.contains(&want), "{conflict}: {said}");
    }
}

#[test]
fn import_honours_the_row_separator() {
    let server = testutil::single(&[]);
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, "a,b;1,2;3,4;\n").expect("written");
    let path = file.path().display();
    let script = format!(
        ".separator , ;\n.import '{path}' t\nSELECT b FROM t;\n.import --skip 9 '{path}' t\n"
    );
    let said = "t: the file has no rows after --skip 9\n";
    let got = run(&mut shell(&server, "ends"), &script);
    assert_eq!(got, (0, "2;4;".to_owned(), said.to_owned()));
}

#[test]
fn errors_name_causes_that_sqlite_does_not() {
    let server = testutil::single(&[]);
    for (sql, cause) in [
        ("-- From a web page.\nSELECT\u{a0}1", "a no-break space"),
        ("PRAGMA writable_schema=ON", "dq-server import"),
    ] {
        let (code, _, said) = run(shell(&server, "causes").args(["-c", sql]), "");
        assert!(code == 1 && said.contains(cause), "{said}");
    }
}

#[test]
fn sql_files_are_read_in_any_saved_form() {
    let server = testutil::single(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("a.sql");
    let text = "-- Größe\nCREATE TABLE t(a);\nCREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1; SELECT 2; END;\n\
                INSERT INTO t VALUES('ü');\nSELECT a FROM t;\nDROP TABLE t;\n";
    for (form, content, options) in [
        ("clean", text.into(), &[][..]),
        ("CR LF", text.replace('\n', "\r\n").into(), &[]),
        ("a byte order mark", with_mark(text).into(), &[]),
        ("UTF-16", utf16(&with_mark(text)), &[]),
        (
            "files with marks, joined",
            format!("\u{feff}.bail on\n{text}")
                .replace('\n', "\n\u{feff}")
                .into(),
            &[],
        ),
        ("Windows-1252", latin(text), &["--encoding", "windows-1252"]),
    ] {
        fs::write(&file, &content).expect("written");
        let mut command = shell(&server, "sql");
        let got = run(command.args(options).arg("-f").arg(&file), "");
        assert_eq!(got, (0, "ü\n".to_owned(), String::new()), "{form}");
    }
}

#[test]
fn unreadable_sql_is_refused_with_its_line_and_a_remedy() {
    let server = testutil::single(&[]);
    let file = tempfile::NamedTempFile::new().expect("a file");
    let text = "BEGIN; CREATE TABLE t(a); -- one\nINSERT INTO t VALUES('ö');\nCOMMIT;\n";
    let mut half = utf16(&with_mark(text));
    let at = half.iter().position(|byte| *byte == 0xF6).expect("an ö");
    half[at + 1] = 0xD8;
    let returns = text.replace('\n', "\r").into_bytes();
    for (content, cause, option, conversion) in [
        (
            latin(text),
            "2: byte 0xF6",
            "--encoding windows-1252",
            "-f windows-1252",
        ),
        (
            utf16(text),
            "1: there is a NUL",
            "--encoding utf-16le",
            "-f utf-16le",
        ),
        (half, "2: byte 0xF6 is not UTF-16LE", "--encoding", "iconv"),
        (returns, "1: a carriage return", "LF", "LF"),
    ] {
        fs::write(&file, content).expect("written");
        let (succeeds, said) = shell(&server, "app").arg("-f").arg(file.path()).outcome();
        assert!(!succeeds);
        assert_contains!(said, cause, option);
        let mut import = dq_server(["import", "--database=app", "--server", server.address()]);
        let (succeeds, said) = import.arg(file.path()).outcome();
        assert!(!succeeds);
        assert_contains!(said, cause, conversion);
        assert_eq!(run(&mut shell(&server, "app"), ".tables").1, "");
    }
}

#[test]
fn seed_script_keeps_its_counters_and_foreign_keys() {
    let server = testutil::single(&[]);
    let script = ".bail off\nCREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES(5);
        BEGIN TRANSACTION; CREATE TABLE a (p); INSERT INTO a VALUES(last_insert_rowid()); COMMIT;
        BEGIN; CREATE TABLE b (p REFERENCES p); INSERT INTO b VALUES(7); INSERT INTO b VALUES(5), (5); COMMIT;
        SELECT p, changes(), last_insert_rowid() FROM a;";
    let (code, printed, said) = run(&mut shell(&server, "seed"), script);
    assert_eq!((code, printed.as_str()), (1, "5|2|2\n"));
    assert_contains!(said, "stdin:4: FOREIGN KEY");
}

#[test]
fn migration_with_foreign_keys_off_keeps_its_counters() {
    let server = testutil::single(&[]);
    let script =
        "PRAGMA foreign_keys=OFF; CREATE TABLE p (id INTEGER PRIMARY KEY); INSERT INTO p VALUES(5);
        BEGIN TRANSACTION; CREATE INDEX i ON p (id); COMMIT;
        BEGIN; CREATE TABLE a AS SELECT last_insert_rowid(); INSERT INTO a VALUES(6); COMMIT;
        SELECT * FROM a;";
    let outcome = run(&mut shell(&server, "migration"), script);
    assert_eq!(outcome, (0, "5\n6\n".to_owned(), String::new()));
}

#[test]
fn failed_import_keeps_the_transaction_or_reports_its_loss() {
    let server = testutil::single(&[]);
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("f"), "1\n2\n").expect("written");
    // Returns the messages of a script, and the rows of `mark` that it has committed.
    let play = |database: &str, column: &str, script: &str| {
        let script = format!(
            ".bail off\nPRAGMA foreign_keys = ON; CREATE TABLE mark (m PRIMARY KEY);\nCREATE TABLE t (a INTEGER {column});\n{script}"
        );
        let (code, _, said) = run(shell(&server, database).current_dir(&dir), &script);
        assert_eq!(code, 1, "{said}");
        let rows = "SELECT m FROM mark UNION ALL SELECT a FROM t;";
        (said, run(&mut shell(&server, database), rows).1)
    };
    let import =
        "INSERT INTO mark VALUES ('before');\n.import f t\nINSERT INTO mark VALUES ('then');\n";

    let (said, rows) = play(
        "commit",
        "REFERENCES mark DEFERRABLE INITIALLY DEFERRED",
        import,
    );
    assert_eq!(
        said,
        "stdin:5: FOREIGN KEY constraint failed (code 787); nothing was imported\n"
    );
    assert_eq!(rows, "before\nthen\n");

    let within = format!("BEGIN;\n{import}RELEASE \".import\";\nCOMMIT;\n");
    let (said, rows) = play("row", "CHECK (a < 2)", &within);
    assert_contains!(said, "nothing was imported\nstdin:8: no such savepoint");
    assert_eq!(rows, "before\nthen\n");

    let within = format!("INSERT INTO t VALUES (2);\nBEGIN;\n{import}COMMIT;\n");
    let (said, rows) = play("all", "UNIQUE ON CONFLICT ROLLBACK", &within);
    assert_contains!(said, "nothing was imported; the transaction is lost");
    assert_eq!(rows, "2\n");
}

/// Imports this text into the table `t` of a node with these options, and returns the exit status and the errors.
fn import_into_keyed_table(options: &[&str], text: &str) -> (i32, String) {
    let server = testutil::single(options);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("t.csv");
    fs::write(&file, text).expect("written");
    let script = format!(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, text);\n.import '{}' t\n",
        file.display()
    );
    let (status, _, errors) = run(&mut shell(&server, "app"), &script);
    (status, errors)
}

#[test]
fn row_near_the_limit_of_a_request_is_imported_after_small_ones() {
    let row = |id, size| format!("{id},{}\n", "x".repeat(size));
    let text = String::from_iter((1..=200).map(|id| row(id, 1000))) + &row(201, 8_250_000);
    let outcome = import_into_keyed_table(&["--client-memory-mib=8"], &text);
    assert_eq!(outcome, (0, String::new()));
}

#[test]
fn refused_row_is_reported_before_a_much_later_fault_of_the_file() {
    let rows = (1..3000).map(|line| format!("{},x\n", if line == 100 { 1 } else { line }));
    let rows = String::from_iter(rows);
    for fault in ["3000,x,extra\n", "3000,\"never closed\n"] {
        let (status, errors) = import_into_keyed_table(&[], &format!("{rows}{fault}"));
        assert_eq!(status, 1);
        assert_contains!(errors, "line 100: UNIQUE constraint failed");
    }
}
