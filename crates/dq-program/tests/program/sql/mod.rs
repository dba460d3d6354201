//! `dq-server sql` on clusters of both kinds, compared with `sqlite3`.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{self, Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, pool, single, voters};
use dq_blackbox::{assert_contains, needs, or_return};
use dq_client::TxMode;

mod commands;
pub(crate) mod ctrl_c;
mod dumps;
mod files;
mod scripts;

/// Exit status, standard output and standard error of a program.
type Outcome = (i32, String, String);

fn spawn(command: &mut Command) -> Child {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::piped()).spawn().expect("it starts")
}

/// Runs a program with this input.
fn run(command: &mut Command, input: &str) -> Outcome {
    let mut child = spawn(command);
    let mut stdin = child.stdin.take().expect("it is piped");
    stdin.write_all(input.as_bytes()).expect("it reads");
    drop(stdin);
    let output = child.wait_with_output().expect("it ends");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("all of it is text");
    let code = output.status.code().expect("no signal");
    (code, text(output.stdout), text(output.stderr))
}

/// Starts a node, and returns it with the path of `sqlite3`; `None` if one of them cannot run here.
fn start_with_sqlite3(kind: Kind) -> Option<(PathBuf, Server)> {
    servers::find_in_path_or_skip("sqlite3").zip(testutil::node(kind))
}

/// Returns the command `dq-server sql` for a database.
fn shell(server: &Server, database: &str) -> Command {
    dq_server(["sql", "--server", server.address(), "--database", database])
}

const SCRIPT: &str = "\
-- Both programs print the same for these.
CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT, price REAL,
                   data BLOB);
INSERT INTO item VALUES (1, 'first', 1.5, NULL), (2, 'a \"b\", c', 1e300, x'4142'),
  (3, 'ü; -- no comment', -0.25, '');
WITH n AS (SELECT 3 AS id) UPDATE item SET price = -0.5 WHERE id IN n;
PRAGMA foreign_keys=ON;
CREATE TRIGGER twice AFTER INSERT ON item WHEN new.id < 10 BEGIN
  INSERT INTO item VALUES (new.id + 10, new.name, 0, NULL); END;
BEGIN; INSERT INTO item VALUES (4, 'kept', 4, NULL);
COMMIT;
BEGIN;
DELETE FROM item;
ROLLBACK;
CREATE INDEX by_name ON item (name); CREATE VIEW v AS SELECT 1;
SELECT * FROM item;
SELECT 1 WHERE 0;
.headers on
SELECT id, name FROM item;
.mode tabs
SELECT * FROM item;
.mode csv
SELECT * FROM item;
.mode json
SELECT id, name, price, name = 'kept' AS \"is kept\" FROM item WHERE id <> 2;
.mode table
SELECT id, name, price FROM item;
.mode box
SELECT id, name, price FROM item;
.mode column
SELECT id, name, price FROM item;
.mode markdown
SELECT id, name, price FROM item;
.mode line
SELECT id, name, price AS much FROM item;
.mode list
.tables
.schema item
SELECT count(*)
  FROM item";

fn the_same_is_printed(kind: Kind) {
    let (sqlite3, server) = or_return!(start_with_sqlite3(kind));
    let want = run(Command::new(&sqlite3).arg(":memory:"), SCRIPT);
    let got = run(&mut shell(&server, "same"), SCRIPT);
    assert_eq!(got, (0, want.1, String::new()));

    // The error names the line of a failed statement, and the others run.
    let script = ".bail off\nSELECT 1;\n.nothing\nSELECT 2,\n nope; SELECT 3;\n\nINSERT INTO item VALUES (1);";
    let (code, printed, said) = run(&mut shell(&server, "same"), script);
    assert_eq!((code, printed.as_str()), (1, "1\n3\n"));
    let locations = said.lines().filter_map(|line| line.split(": ").next());
    let locations: Vec<&str> = locations.collect();
    assert_eq!(locations, ["stdin:3", "stdin:4", "stdin:7"], "{said}");
    assert_contains!(said, "no such column: nope");
    let once = ["--bail", "-c", "BEGIN; DELETE FROM item; x; SELECT 1"];
    let (code, printed, said) = run(shell(&server, "same").args(once), "");
    assert_eq!((code, printed.as_str()), (1, ""), "{said}");
    let count = ["--mode", "json", "-c", "SELECT count(*) AS n FROM item"];
    let counted = run(shell(&server, "same").args(count), "");
    assert_eq!(counted.1, "[{\"n\":5}]\n", "it was rolled back");
}

#[test]
fn script_stops_at_its_first_error() {
    let (server, dir) = (single(&[]), tempfile::tempdir().expect("a directory"));
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t AS SELECT 7 a");
    let script = "BEGIN;\nDELETE FROM t;\nSELECT nope;\nCOMMIT;\nDROP TABLE t;\n";
    std::fs::write(dir.path().join("x.sql"), script).expect("written");
    let said = "no such column: nope; the whole transaction is rolled back\n\
                note: the rest was not run; `.bail off` continues after errors\n";
    for (arguments, input, want) in [
        (&[][..], script, format!("stdin:3: {said}")),
        (&[script, "DROP TABLE t"], "", format!("-c:3: {said}")),
        (
            &["-f", "x.sql", "-f", "x.sql"],
            "",
            format!("x.sql:3: {said}"),
        ),
        (
            &[],
            ".read x.sql\nDROP TABLE t;\n",
            format!("x.sql:3: {said}"),
        ),
        (
            &[".no", "DROP TABLE t"],
            "",
            "-c:1: unknown command .no: see .help\n".to_owned(),
        ),
    ] {
        let got = run(
            shell(&server, "app").current_dir(&dir).args(arguments),
            input,
        );
        assert_eq!(got, (1, String::new(), want));
        assert_eq!(pool.number("SELECT a FROM t"), 7);
    }
}

#[test]
#[ignore = "needs script"]
fn error_at_the_prompt_ends_only_a_file_or_what_was_entered_at_once() {
    needs!("script");
    let (server, dir) = (single(&[]), tempfile::tempdir().expect("a directory"));
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let fails = "INSERT INTO t VALUES (1);\nnope;\nINSERT INTO t VALUES (100);\n";
    std::fs::write(dir.path().join("bare.sql"), fails).expect("written");
    std::fs::write(
        dir.path().join("whole.sql"),
        format!("BEGIN;\n{fails}COMMIT;\n"),
    )
    .expect("written");
    let program = Kind::Dq.program().expect("it is built");
    let shell = format!(
        "{} sql --server {} --database app",
        program.display(),
        server.address()
    );
    let mut command = Command::new("script");
    command.args(["-qec", &shell, "/dev/null"]);
    command
        .env("TERM", "xterm")
        .env("HOME", dir.path())
        .current_dir(&dir);
    for (typed, sum) in [
        ("BEGIN;\nnope;\nINSERT INTO t VALUES (2); COMMIT;", 2),
        // What was pasted or entered at once stops at its error.
        (
            "\x1b[200~INSERT INTO t VALUES (1);\nBEGIN;\nnope;\nDELETE FROM t;\nCOMMIT;\x1b[201~\nCOMMIT;",
            1,
        ),
        ("INSERT INTO t VALUES (1); nope; DELETE FROM t;", 1),
        (".bail off\nnope; INSERT INTO t VALUES (2);", 2),
        (".read whole.sql\nINSERT INTO t VALUES (2);", 2),
        // A transaction that was typed is the user's to end.
        (
            "BEGIN;\n.read bare.sql\nINSERT INTO t VALUES (2); COMMIT;",
            3,
        ),
    ] {
        let (code, printed, _) = run(&mut command, &format!("{typed}\n.quit\n"));
        assert_eq!(
            (code, pool.number("SELECT sum(a) FROM t")),
            (0, sum),
            "{printed}"
        );
        pool.run("DELETE FROM t");
    }
    // Typed input has no prompt if the output is piped. It goes on after an error, but not with a pasted transaction.
    let mut piped = Command::new("script");
    piped.args(["-qec", &format!("{shell} | cat"), "/dev/null"]);
    run(
        &mut piped,
        "nope;\nINSERT INTO t VALUES (2);\nBEGIN;\nnope;\nDELETE FROM t;\nCOMMIT;\n.quit\n",
    );
    assert_eq!(pool.number("SELECT count(*) FROM t"), 1);
}

/// Returns what the shell prints for these values of a date column.
fn printed_dates(address: &str, values: &str) -> String {
    let sql = format!(
        "CREATE TABLE day (a DATETIME); INSERT INTO day VALUES {values}; SELECT a FROM day"
    );
    dq_server([
        "sql",
        "--server",
        address,
        "--database",
        "app",
        "--mode=quote",
        &sql,
    ])
    .succeeds()
}

#[test]
fn declared_types_do_not_change_what_is_printed() {
    let server = single(&[]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE plain (a, b, c, d); CREATE TABLE t (a DATETIME, b DATE, c TIMESTAMP, d BOOLEAN)");
    for value in [
        "''",
        "NULL",
        "'soon'",
        "'2026-01-02T03:04:05Z'",
        "0",
        "-7",
        "1.5",
        "x''",
    ] {
        let row = format!("VALUES ({value}, {value}, {value}, {value})");
        pool.run(&format!("INSERT INTO plain {row}; INSERT INTO t {row}"));
    }
    for mode in ["list", "csv", "json", "quote", "insert", "line", "table"] {
        let [typed, plain] = ["t", "plain"].map(|table| {
            let query = format!("SELECT * FROM {table}");
            shell(&server, "app")
                .args(["--mode", mode, ".nullvalue ?", &query])
                .succeeds()
        });
        assert_eq!(typed, plain, "{mode}");
    }
    let proxy = testutil::proxy([&server]);
    assert_eq!(printed_dates(proxy.address(), "(''), (NULL)"), "''\nNULL\n");
}

#[test]
#[ignore = "needs C dqlite"]
fn null_date_of_c_dqlite_is_printed_as_null() {
    let server = or_return!(testutil::node(Kind::C));
    assert_eq!(printed_dates(server.address(), "(NULL)"), "NULL\n");
}

#[test]
fn transaction_is_skipped_if_begin_fails() {
    let server = single(&[]);
    let pool = pool([&server], "busy");
    pool.run("CREATE TABLE t (a)");
    let mut session = pool.get().expect("a session");
    let writer = session.begin(TxMode::Immediate).expect("it is free");
    let script =
        ".bail off\nBEGIN IMMEDIATE;\nINSERT INTO t VALUES (1);\nCOMMIT;\nSELECT count(*) FROM t;";
    let (code, printed, said) = run(&mut shell(&server, "busy"), script);
    assert_eq!((code, printed.as_str()), (1, "0\n"), "{said}");
    let said: Vec<&str> = said.lines().collect();
    let begins = [
        "stdin:2: database is locked",
        "stdin:3: the transaction is lost",
        "stdin:4: nothing was committed",
    ];
    for (line, begin) in begins.iter().enumerate() {
        assert!(said[line].starts_with(begin), "{said:?}");
    }
    drop(writer);
}

#[test]
#[ignore = "needs C dqlite"]
fn a_cluster_of_c_dqlite_prints_what_sqlite3_prints() {
    the_same_is_printed(Kind::C);
}

#[test]
#[ignore = "needs sqlite3"]
fn a_cluster_of_dq_prints_what_sqlite3_prints() {
    the_same_is_printed(Kind::Dq);
}

#[test]
#[ignore = "needs sqlite3"]
fn dump_and_import_preserve_everything() {
    let (sqlite3, server) = or_return!(start_with_sqlite3(Kind::Dq));
    let dir = tempfile::tempdir().expect("a directory");
    let csv = dir.path().join("a file.csv");
    std::fs::write(&csv, "id,\"the name\"\n1,\"a\nb\"\n2,c\n").expect("written");
    let file = csv.display();
    let script = format!(
        ".bail off\n.import '{file}' new\n.import --skip 1 '{file}' new\nSELECT count(*), max(id) FROM new;\n\
         CREATE TABLE three(a, b, c);\n.import '{file}' three\nSELECT count(*) FROM three;\n"
    );
    let (code, printed, said) = run(&mut shell(&server, "first"), &script);
    assert_eq!((code, printed.as_str()), (1, "4|2\n0\n"), "{said}");
    assert_contains!(
        said,
        "line 1 has 2 fields, but table three has 3 columns; nothing was imported"
    );

    let more = "CREATE TABLE odd(\"a b\" INTEGER PRIMARY KEY AUTOINCREMENT, x, twice AS (x || x), y BOOLEAN);
        INSERT INTO odd(x, y) VALUES (CAST(x'610062' AS TEXT), NULL), ('it''s', 0), (0.1, 1), (x'00', 7);
        DELETE FROM odd WHERE x = 0.1;
        CREATE VIRTUAL TABLE words USING fts5(t);
        INSERT INTO words VALUES ('some words'), ('others');
        CREATE VIEW v AS SELECT count(*) FROM odd;";
    let silent = (0, String::new(), String::new());
    assert_eq!(run(&mut shell(&server, "first"), more), silent);
    let dump = run(shell(&server, "first").args(["-c", ".dump"]), "");
    assert_eq!((dump.0, dump.2.as_str()), (0, ""));
    assert_eq!(run(&mut shell(&server, "second"), &dump.1), silent);
    let query = "SELECT hex(x), hex(twice), y FROM odd; SELECT seq FROM sqlite_sequence;
        SELECT * FROM v; SELECT count(*) FROM new; SELECT t FROM words WHERE words MATCH 'some';";
    let want =
        "610062|610062610062|\n69742773|6974277369742773|0\n00|0000|7\n4\n3\n4\nsome words\n";
    for database in ["first", "second"] {
        assert_eq!(run(&mut shell(&server, database), query).1, want);
    }
    let script = format!("{}{query}", dump.1);
    let loaded = run(Command::new(&sqlite3).arg(":memory:"), &script);
    assert_eq!(loaded, (0, want.to_owned(), String::new()));
    let (_, listed, _) = run(shell(&server, "second").args(["-c", ".databases"]), "");
    let names = listed.lines().filter_map(|line| line.split('|').next());
    let names: Vec<&str> = names.collect();
    assert_eq!(names, ["first", "second"]);
}

#[test]
fn shell_follows_the_leader_only_between_transactions() {
    // A transfer has to finish within an election timeout, for which a short one leaves a busy machine no room.
    let servers = voters(&[Kind::Dq; 3], &Options::default().id(1));
    let first = servers[0].address();
    let lead = |id: &str| dq_server(["member", "lead", id, "--server", first]).succeeds();
    let mut child = spawn(&mut shell(&servers[0], "followed"));
    let mut input = child.stdin.take().expect("it is piped");
    let mut output = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    let mut ask = |sql: &str| {
        writeln!(input, "{sql}").expect("it reads");
        output.next().expect("it answers").expect("it is text")
    };
    let first = ask(".bail off\nCREATE TABLE t (a); INSERT INTO t VALUES (1) RETURNING a;");
    assert_eq!(first, "1");
    lead("2");
    assert_eq!(ask("INSERT INTO t VALUES (2) RETURNING a;"), "2");
    assert_eq!(ask("BEGIN; INSERT INTO t VALUES (3) RETURNING a;"), "3");
    lead("3");
    // The rest of the transaction is skipped, the statements after it are not.
    let rest =
        "INSERT INTO t VALUES (4);\nINSERT INTO t VALUES (5);\nCOMMIT; SELECT sum(a) FROM t;";
    assert_eq!(ask(rest), "3");
    drop(input);
    let ended = child.wait_with_output().expect("it ends");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1));
    for line in ["stdin:5: ", "stdin:6: ", "stdin:7: nothing was committed"] {
        let is_there = said.lines().any(|found| found.starts_with(line));
        assert!(is_there, "{line}: {said}");
    }
}

#[test]
#[ignore = "needs script"]
fn busy_error_ends_the_transaction_of_a_file_read_at_the_prompt() {
    needs!("script");
    let server = single(&[]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let mut holder = pool.get().expect("it connects");
    holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
    let dir = tempfile::tempdir().expect("a directory");
    let script = "BEGIN;\nINSERT INTO t VALUES (1);\nCOMMIT;\n";
    std::fs::write(dir.path().join("x.sql"), script).expect("written");
    let program = Kind::Dq.program().expect("it is built");
    let (program, address) = (program.display(), server.address());
    let shell = format!("{program} sql --server {address} --database app");
    let mut command = Command::new("script");
    command.args(["-qec", &shell, "/dev/null"]);
    command.env("TERM", "xterm").env("HOME", dir.path());
    let (_, printed, _) = run(command.current_dir(&dir), ".bail off\n.read x.sql\n.quit\n");
    assert_contains!(printed, "is locked", "x.sql:3: nothing was committed");
    let pasted = "BEGIN;\nINSERT INTO t VALUES (1); SELECT 1;\nCOMMIT;\n.quit\n";
    assert_contains!(run(&mut command, pasted).1, "nothing was committed");
}

#[test]
fn foreign_keys_are_turned_off_before_begin_or_not_at_all() {
    let server = single(&[]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE p (a PRIMARY KEY); CREATE TABLE c (a REFERENCES p ON DELETE CASCADE)");
    pool.run("INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)");
    let late = "BEGIN;\nPRAGMA foreign_keys = OFF;\nDELETE FROM p;\nCOMMIT;\n";
    assert_contains!(run(&mut shell(&server, "app"), late).2, "before BEGIN");
    assert_eq!(pool.number("SELECT count(*) FROM p"), 1);
    run(
        &mut shell(&server, "app"),
        &format!("PRAGMA foreign_keys = OFF;\n{late}"),
    );
    assert_eq!(pool.number("SELECT count(*) FROM p"), 0);
    assert_eq!(pool.number("SELECT count(*) FROM c"), 1);
}

#[test]
fn busy_import_ends_the_transaction_of_a_script() {
    let server = single(&[]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let mut holder = pool.get().expect("it connects");
    holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("new.csv"), "1\n").expect("written");
    let script = ".bail off\nBEGIN;\n.import --csv new.csv t\nCOMMIT;\n";
    let (_, _, said) = run(shell(&server, "app").current_dir(&dir), script);
    assert_contains!(said, "is locked", "stdin:4: nothing was committed");
}

#[test]
#[ignore = "needs script"]
fn multiline_statement_prompts_for_each_line() {
    needs!("script");
    let server = single(&[]);
    let program = Kind::Dq.program().expect("it is built");
    let shell = format!(
        "stty columns 30; {} sql --server {} --database lines",
        program.display(),
        server.address()
    );
    let mut command = Command::new("script");
    let home = tempfile::tempdir().expect("a directory");
    // It gives the shell a terminal.
    command.args(["-qec", &shell, "/dev/null"]);
    command.env("TERM", "xterm").env("HOME", home.path());
    let typed = "SELECT 6 *\n7 AS answer,\n'one two three four five' AS words;\n.quit\n";
    let (code, printed, _) = run(&mut command, typed);
    assert_eq!(code, 0, "{printed}");
    assert_contains!(printed, "lines> ", "  ...> ", "| 42     | one two three f");
}

#[test]
fn hints_name_a_missing_database_and_a_forbidden_statement() {
    let server = single(&[]);
    pool([&server], "app").run("CREATE TABLE t (a)");
    let script = ".bail off\nSELECT * FROM u;\nATTACH 'x' AS x;\n.open ap\nCREAT; SELECT * FROM t;\nDELETE FROM t;\n";
    let errors = "stdin:2: no such table: u\n\
                  stdin:3: not authorized (code 23); dq does not allow this statement\n\
                  stdin:5: near \"CREAT\": syntax error\n\
                  stdin:5: no such table: t; database \"ap\" is empty or does not exist, but there is \"app\"\n\
                  stdin:6: no such table: t\n";
    assert_eq!(run(&mut shell(&server, "app"), script).2, errors);
}

#[test]
fn commands_fail_with_a_plain_error() {
    let (server, dir) = (single(&[]), tempfile::tempdir().expect("a directory"));
    for command in [
        "sql --database app --file absent",
        "import --database app absent",
        "restore absent",
        "check absent",
        "member remove 7",
    ] {
        let mut program = dq_server(command.split(' '));
        program.current_dir(&dir).env("DQ_SERVER", server.address());
        let (code, _, errors) = run(&mut program, "");
        let is_plain = errors.starts_with("error: ") && !errors.contains("Usage:");
        assert!(code != 0 && is_plain, "{command}: {errors}");
    }
}

#[test]
fn missing_database_gets_its_near_match() {
    let server = dq_blackbox::testutil::single(&[]);
    dq_blackbox::testutil::pool([&server], "shop.db").run("CREATE TABLE t (n)");
    for (name, is_near) in [("shop", true), ("SOHP.db", true), ("blog", false)] {
        let sql = [
            "sql",
            "--server",
            server.address(),
            "--database",
            name,
            "SELECT * FROM t",
        ];
        let (_, text) = dq_blackbox::program::dq_server(sql).ends();
        assert_contains!(text, "is empty or does not exist");
        assert_eq!(text.contains("but there is \"shop.db\""), is_near, "{text}");
    }
}
