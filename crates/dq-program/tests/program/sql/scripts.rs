//! The scripts of `scripts.sql` give their recorded rows through each way in, however they are spelled.

use std::fs;

use dq_blackbox::assert_contains;
use dq_blackbox::http::{post, start, start_with};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, pool, setting, single};
use dq_client::Pool;
use dq_wire::sql::{Lexeme, lexemes};

use super::shell;

/// Returns the rows of all tables, in the form that `scripts.sql` records.
fn content(database: &Pool) -> String {
    let queries = database.rows::<(String, String)>(
        "SELECT lower(name), (SELECT group_concat(format('quote(\"%w\")', c.name), '||'',''||') FROM pragma_table_info(l.name) c) \
         FROM pragma_table_list l WHERE schema = 'main' AND type IN ('table', 'virtual') AND name NOT GLOB 'sqlite_*' ORDER BY 1",
    );
    let table = |(name, row)| {
        let rows = database.rows::<String>(&format!("SELECT {row} FROM \"{name}\" ORDER BY 1"));
        format!(" {name}({})", rows.join(" "))
    };
    queries.into_iter().map(table).collect()
}

/// Runs each script as `spell` writes it.
fn check_scripts(label: &str, mut spell: impl FnMut(&str) -> String) {
    let ((server, http), dir) = (start(1), tempfile::tempdir().expect("a directory"));
    let cases = include_str!("scripts.sql").split("\n-- # ");
    for (index, case) in cases.enumerate().skip(1) {
        let (title, script) = case.split_once('\n').expect("a script");
        let field = |name: &str| script.lines().find_map(|line| line.strip_prefix(name));
        let parts: Vec<String> = script.split("-- next file\n").map(&mut spell).collect();
        let (before, whole) = (field("-- before: "), parts.concat());
        let write = |name: &str, sql: &str| {
            fs::write(dir.path().join(name), sql).expect("written");
            dir.path().join(name)
        };
        for way in ["shell", "lenient", "http", "import"] {
            let goes_on = field("-- bail off: ");
            if way == "import" && before.is_some() || way == "lenient" && goes_on.is_none() {
                continue;
            }
            // A deleted database keeps its encoding until the node has seen its last connection close.
            let name = format!("{way}{index}");
            let database = pool([&server], &name);
            before.map(|sql| database.run(sql));
            let (succeeds, said) = match way {
                "shell" | "lenient" => {
                    let mut shell = shell(&server, &name);
                    if way == "lenient" {
                        shell.arg("-f").arg(write("lenient", ".bail off\n"));
                    }
                    for (number, part) in parts.iter().enumerate() {
                        shell.arg("-f").arg(write(&number.to_string(), part));
                    }
                    shell.outcome()
                }
                "http" => {
                    let response = post(&http, &format!("/db/load?db={name}"), &whole);
                    (response.status == 200, response.body)
                }
                _ => dq_server(["import", "--server", server.address(), "--database", &name])
                    .arg(write("whole", &whole))
                    .outcome(),
            };
            let database = pool([&server], &name);
            let got = if succeeds { "ok" } else { "fails" }.to_owned() + &content(&database);
            let want = match way {
                "shell" => None,
                "lenient" => goes_on,
                _ => field("-- load: "),
            };
            let want = want.or(field("-- gives: "));
            assert_eq!(
                Some(&*got),
                want,
                "{title}, {way}, {label}:\n{whole}\n{said}"
            );
            if let Some(advice) = field("-- says: ").filter(|_| way == "shell") {
                assert_contains!(said, advice);
            }
            database.check_integrity();
            database.run("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
        }
    }
}

/// Changes the spaces, letter case, comments and line ends of SQL.
fn respell(sql: &str, rng: &mut Rng) -> String {
    let end = *rng.pick(&["\n", "\r\n"]);
    let comment = format!(" -- it's; COMMIT{end}");
    let gaps = ["", "", " ", "\t ", end, "/* VALUES( ; */", &comment];
    let (mut text, mut needs_gap, mut was_mark) = (String::new(), false, true);
    for (lexeme, span) in lexemes(sql.as_bytes()) {
        if lexeme.is_blank() {
            needs_gap = true;
            continue;
        }
        let is_mark = matches!(lexeme, Lexeme::Other(b'(' | b')' | b',' | b';' | b'='));
        if is_mark || was_mark {
            text += *rng.pick(&gaps);
        } else if needs_gap {
            text += *rng.pick(&gaps[2..]);
        }
        (needs_gap, was_mark) = (false, is_mark);
        // Names keep their case, since `sqlite_sequence` compares them exactly.
        let is_lowered = lexeme == Lexeme::Word && rng.percent(50);
        let token = &sql[span];
        text += &if is_lowered {
            token.to_lowercase()
        } else {
            token.to_owned()
        };
    }
    text
}

#[test]
fn scripts_give_their_recorded_rows() {
    check_scripts("as written", str::to_owned);
}

/// `DQ_SEED` chooses the first spelling, `DQ_SEEDS` their number.
#[test]
fn respelled_scripts_give_the_same_rows() {
    let first = setting("DQ_SEED").unwrap_or(1);
    for seed in first..first + setting("DQ_SEEDS").unwrap_or(1) {
        let mut rng = Rng::new(seed);
        check_scripts(&format!("seed {seed}"), |sql| respell(sql, &mut rng));
    }
}

#[test]
fn failed_dump_names_its_line_and_the_advice_works() {
    let server = single(&[]);
    let dump = "BEGIN TRANSACTION;\nCREATE TABLE c(a REFERENCES p);\nINSERT INTO c VALUES(1), (2);\n\
                CREATE TABLE p(a PRIMARY KEY);\nINSERT INTO p VALUES(1);\nCOMMIT;";
    let (_, said) = shell(&server, "app").arg(dump).outcome();
    assert_contains!(said, "-c:3: no such table: main.p", "`dq-server import`");
    shell(&server, "app")
        .arg("\nBEGIN TRANSACTION;\nCREATE TABLE t(a);")
        .fails_with("-c:2: the transaction was not committed");
    let advice = said.split('`').nth(3).expect("advice");
    shell(&server, "app").args([advice, dump]).succeeds();
    assert_eq!(content(&pool([&server], "app")), " c(1 2) p(1)");
}

#[test]
fn vacuum_of_a_load_affects_only_what_precedes_it() {
    let (server, http) = start(1);
    let load = |name: &str, sql: &str| {
        let response = post(&http, &format!("/db/load?db={name}"), sql);
        assert_eq!(response.status, 200, "{}", response.body);
        pool([&server], name)
            .rows::<(i64, i64)>("SELECT t.rowid, auto_vacuum FROM t, pragma_auto_vacuum")
    };
    let fill = "CREATE TABLE t(a); INSERT INTO t(rowid) VALUES(7);";
    let last = format!("{fill} PRAGMA auto_vacuum=FULL; VACUUM; ANALYZE;");
    assert_eq!(load("last", &last), [(1, 1)]);
    assert_eq!(load("first", &format!("VACUUM; {fill}")), [(7, 0)]);
}

/// Loads SQL into the database `app` with `import` or `restore`, and returns what the command says.
#[track_caller]
fn load_with(command: &str, server: &Server, sql: &str) -> String {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, sql).expect("written");
    let (succeeds, said) = dq_server(command.split(' '))
        .args(["--server", server.address(), "--database=app"])
        .arg(file.path())
        .outcome();
    assert!(succeeds, "{said}");
    said
}

#[test]
fn only_commands_load_a_dump_that_exceeds_the_statement_timeout() {
    let (server, http) = start_with(Options::quick(1).with(&["--statement-timeout=300ms"]));
    // The costly expression stands for a large table, which grows until this machine needs long enough.
    let mut dumps = (5..16).map(|power| {
        format!(
            "BEGIN TRANSACTION; CREATE TABLE t(a); {} CREATE INDEX i ON t(length(hex(zeroblob(2000000 + a)))); COMMIT;",
            "INSERT INTO t VALUES(1);".repeat(1 << power)
        )
    });
    let times_out = |dump: &String| {
        let response = post(&http, &format!("/db/load?db={}", dump.len()), dump);
        response.body.contains("statement timeout")
    };
    let dump = dumps.find(times_out).expect("the limit holds");
    // Changing the setting sends the load to a scratch file on the node.
    let endless = "CREATE TABLE t(a); PRAGMA foreign_keys=ON;
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n;";
    assert!(times_out(&endless.to_owned()));
    for command in ["import", "restore --replace"] {
        let rows = dump.matches("INSERT").count();
        assert_contains!(load_with(command, &server, &dump), &format!(" {rows} row"));
        assert_eq!(
            pool([&server], "app").rows::<String>("SELECT name FROM sqlite_schema"),
            ["t", "i"]
        );
    }
}

#[test]
fn edited_dump_is_rolled_back_where_it_fails() {
    let server = single(&[]);
    let run = |before: &str, middle: &str| {
        let sql = format!(
            "{before}BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p);\n{middle}\nCOMMIT;"
        );
        let (_, said) = shell(&server, "app").arg(sql).outcome();
        let database = pool([&server], "app");
        let content = content(&database);
        database.run("DROP TABLE IF EXISTS c");
        (said, content)
    };
    let keys_off = "PRAGMA foreign_keys=OFF;";
    let (said, left) = run(keys_off, "INSERT INTO c VALUES(1);\n.read absent");
    assert_contains!(said, "-c:3: absent", "the whole transaction is rolled back");
    assert_eq!(left, "");

    let child_first = r#"INSERT INTO "c" VALUES(1); CREATE TABLE p(a PRIMARY KEY); INSERT INTO "p" VALUES(2); UPDATE p SET a = 1;"#;
    assert_contains!(run("", child_first).0, keys_off);
    assert_eq!(run(keys_off, child_first).1, " c(1) p(1)");
}

#[test]
fn replacing_tables_keeps_the_header_that_the_script_sets() {
    let server = single(&[]);
    pool([&server], "app").run("CREATE TABLE old(a)");
    let sql = "PRAGMA encoding='UTF-16le'; PRAGMA auto_vacuum=2; CREATE TABLE t AS SELECT 'a' a;";
    load_with("restore --replace", &server, sql);
    let found = pool([&server], "app")
        .rows::<(String, i64)>("SELECT hex(a), auto_vacuum FROM t, pragma_auto_vacuum");
    assert_eq!(found, [("6100".to_owned(), 2)]);
}

#[test]
fn import_keeps_the_encoding_of_an_emptied_database() {
    let server = single(&[]);
    let app = pool([&server], "app");
    app.run("PRAGMA encoding='UTF-16le'; CREATE TABLE old(a); DROP TABLE old");
    load_with("import", &server, "CREATE TABLE t AS SELECT 'a' a;");
    assert_eq!(app.rows::<String>("SELECT hex(a) FROM t"), ["6100"]);
}
