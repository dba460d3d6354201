//! Loads and dumps are complete, or they fail.

use std::io::Read;
use std::process::Command;

use dq_blackbox::http::{Response, begin, get, parse, post, send, start, start_three, start_with};
use dq_blackbox::program::{Run, dq_server, sqlite3};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, cluster, pool, wait_for};
use dq_blackbox::{assert_contains, needs, schemas};
use serde_json::json;

use super::{FAMILY, errors, results};

/// Opens a transaction that has a deferred violation of a foreign key.
const DEFERS: &str =
    "PRAGMA foreign_keys=ON; BEGIN; PRAGMA defer_foreign_keys=ON; INSERT INTO c VALUES (2);";

fn load(http: &str, database: &str, content: &[u8]) -> Response {
    let head = format!(
        "POST /db/load?db={database} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        content.len()
    );
    parse(&send(http, &[head.as_bytes(), content].concat()))
}

/// Gets a backup as a proxy does, and checks that it has the length that its head states.
#[track_caller]
fn download(http: &str, parameters: &str) -> Vec<u8> {
    let mut stream = begin(
        http,
        &format!("GET /db/backup?{parameters} HTTP/1.0\r\n\r\n"),
    );
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("read");
    let end = response.windows(4).position(|part| part == b"\r\n\r\n");
    let content = response.split_off(end.expect("a head") + 4);
    let head = String::from_utf8_lossy(&response);
    assert_contains!(
        head,
        " 200 ",
        &format!("Content-Length: {}\r\n", content.len())
    );
    content
}

#[test]
fn parameter_database_must_name_the_database_in_use() {
    let (server, http) = start(1);
    pool([&server], "app").run("CREATE TABLE mine AS SELECT 7");
    let drop = r#"["DROP TABLE mine"]"#;
    for response in [
        post(&http, "/db/load?database=staging", "DROP TABLE mine"),
        post(&http, "/db/execute?database=staging", drop),
        post(&http, "/db/request?database=app&database=staging", drop),
        get(&http, "/db/query?q=SELECT+1&db=staging&database=app"),
        get(&http, "/db/watch?q=SELECT+1&database=staging"),
        get(&http, "/db/backup?database=staging"),
    ] {
        assert_eq!(response.status, 400);
        assert_contains!(response.body, "db=NAME");
    }
    for path in ["readyz", "livez", "metrics", "status", "nodes", "leader"] {
        let response = get(&http, &format!("/{path}?database=staging"));
        assert_eq!(response.status, 200, "{path}: {}", response.body);
    }
    for same in ["database=app", "db=other&database=other", "database="] {
        assert_eq!(
            get(&http, &format!("/db/query?q=SELECT+1&{same}")).status,
            200
        );
    }
    assert_eq!(pool([&server], "app").number("SELECT * FROM mine"), 7);
}

#[test]
fn unknown_parameter_is_refused_where_it_could_change_the_result() {
    let (server, http) = start(1);
    pool([&server], "app").run("CREATE TABLE mine AS SELECT 7");
    let json = r#"["DELETE FROM mine"]"#;
    for (method, path, body, name) in [
        ("POST", "/db/execute?transactions", json, "transactions"),
        ("POST", "/db/execute?timings&atomic=true", json, "atomic"),
        ("POST", "/db/request?Transaction", json, "Transaction"),
        ("POST", "/db/load?bd=other", "DELETE FROM mine", "bd"),
        ("GET", "/db/backup?dbname=other", "", "dbname"),
        ("GET", "/db/query?q=SELECT+1&DB=other", "", "DB"),
        ("GET", "/db/query?q=SELECT+1&db_name=other", "", "db_name"),
        ("POST", "/leader?id=2", "", "id"),
        ("DELETE", "/remove?dry_run", r#"{"id": "2"}"#, "dry_run"),
    ] {
        let response = dq_blackbox::http::ask(&http, method, path, &[], body);
        assert_eq!(response.status, 400, "{path}");
        assert_contains!(response.body, &format!("unknown parameter `{name}`"));
    }
    // Browsers and libraries add parameters to get around caches.
    let read = get(&http, "/db/query?q=SELECT+*+FROM+mine&_=17");
    assert_contains!(read.body, "[[7]]");
    let known =
        "&transaction&timings&level=weak&redirect&retries=1&noparse&norwrandom&wait&database=app&";
    let written = post(&http, &format!("/db/execute?{known}"), json);
    assert_contains!(written.body, r#""rows_affected":1"#);
}

#[test]
fn load_honours_or_refuses_transactions_and_pragmas() {
    let (server, http) = start(1);
    let check = "SELECT (SELECT count(*) FROM p) * 10 + (SELECT count(*) FROM c)";
    for (number, (script, want)) in [
        ("PRAGMA foreign_keys=ON;\nDELETE FROM p;", Ok(0)),
        ("DELETE FROM p; PRAGMA foreign_keys=ON;", Ok(1)),
        ("BEGIN; PRAGMA foreign_keys=ON; DELETE FROM p; END -- a", Ok(1)),
        ("BEGIN; DELETE FROM c; COMMIT; BEGIN; DELETE FROM p; ROLLBACK; INSERT INTO p VALUES (2)", Ok(20)),
        ("SAVEPOINT a; DELETE FROM c; SAVEPOINT b; DELETE FROM p; ROLLBACK TO b; COMMIT;", Ok(10)),
        ("INSERT INTO c SELECT 1 WHERE hex('a\rb') = '610D62';", Ok(12)),
        ("DELETE FROM c;\nBEGIN;\nDELETE FROM p;\n", Err("line 2 has no COMMIT")),
        ("DELETE FROM c; SELECT 1 WHERE 0; INSERT INTO p VALUES (2);", Ok(20)),
        ("DELETE FROM c;\nINSERT OR ROLLBACK INTO p VALUES (1);\nDELETE FROM p;", Err("line 2: UNIQUE")),
        ("SAVEPOINT a; DELETE FROM c;", Err("no COMMIT")),
        ("BEGIN; ROLLBACK; DELETE FROM c; DELETE FROM absent;", Err("no such table")),
        ("DELETE FROM c; ROLLBACK;", Err("no transaction is active")),
        ("BEGIN; DELETE FROM c; BEGIN; COMMIT;", Err("within a transaction")),
        ("DELETE FROM c;\nPRAGMA foreign_keys=ON;\nDELETE FROM p;", Err("line 3: PRAGMA foreign_keys")),
        ("BEGIN; DELETE FROM c;\nEND garbage;", Err("line 2: near")),
        ("BEGIN garbage; DELETE FROM c; END;", Err("syntax error")),
        ("BEGIN; ROLLBACK garbage; DELETE FROM c;", Err("syntax error")),
        ("PRAGMA foreign_keys=ON garbage; DELETE FROM c;", Err("syntax error")),
        ("BEGIN IMMEDIATE TRANSACTION a; DELETE FROM c; END TRANSACTION a;", Ok(10)),
        (&format!("{DEFERS} INSERT INTO p VALUES (2); COMMIT; INSERT INTO p VALUES (3);"), Ok(32)),
        (&format!("{DEFERS} ROLLBACK; INSERT INTO p VALUES (3);"), Ok(21)),
        (&format!("{DEFERS} COMMIT;"), Err("FOREIGN KEY")),
        (&format!("{DEFERS} COMMIT; INSERT INTO p VALUES (2);"), Err("FOREIGN KEY")),
        (&format!("{DEFERS} INSERT INTO p VALUES (2); PRAGMA defer_foreign_keys=OFF; COMMIT;"), Ok(22)),
        (&format!("{DEFERS} DELETE FROM c; COMMIT; BEGIN; INSERT INTO c VALUES (2); INSERT INTO p VALUES (2); END;"), Err("FOREIGN KEY")),
        (&format!("{DEFERS} COMMIT; PRAGMA defer_foreign_keys=OFF;"), Err("FOREIGN KEY")),
        ("PRAGMA foreign_keys=ON; PRAGMA defer_foreign_keys=ON; PRAGMA user_version=1; INSERT INTO c VALUES (2);", Err("line 1: FOREIGN KEY")),
        (&format!("{DEFERS} ROLLBACK; INSERT INTO c VALUES (3);"), Err("FOREIGN KEY")),
    ]
    .into_iter()
    .enumerate()
    {
        let pool = pool([&server], &number.to_string());
        pool.run(FAMILY);
        let response = load(&http, &number.to_string(), script.as_bytes());
        assert_eq!(response.status == 200, want.is_ok(), "{script}: {response:?}");
        if let Err(reason) = want {
            assert_contains!(response.body, reason, "nothing was loaded");
        }
        assert_eq!(pool.number(check), want.unwrap_or(11), "{script}");
    }
}

/// Waits until a load is past its BEGIN, and so holds the write lock.
fn wait_for_load(leader: &Server) {
    wait_for(TIMEOUT, "the load has the lock", || {
        let all = cluster([leader]).statements_at(leader.address());
        let all = all.expect("it answers").expect("it runs dq");
        all.iter()
            .any(|it| it.sql.as_ref().is_none_or(|sql| sql.contains("INSERT")))
    });
}

/// Starts a node whose writers wait only if their request says so.
fn start_without_busy_timeout() -> (Server, String) {
    start_with(Options::quick(1).with(&["--busy-timeout-ms=0"]))
}

#[test]
fn writers_wait_during_a_load() {
    let (server, http) = start_without_busy_timeout();
    let mut writer = pool([&server], "app").get().expect("a session");
    writer.execute("CREATE TABLE t (a)", ()).expect("created");
    let script = "INSERT INTO t VALUES (1); PRAGMA user_version = 1;\n".repeat(1000);
    std::thread::scope(|scope| {
        let loading = scope.spawn(|| load(&http, "app", script.as_bytes()));
        while !loading.is_finished() {
            writer
                .execute("DELETE FROM t WHERE 0", ())
                .expect("it waits");
        }
        assert_eq!(loading.join().expect("no panic").status, 200);
    });
}

#[test]
fn loads_and_restores_wait_for_an_open_transaction() {
    let (server, http) = start_without_busy_timeout();
    let pool = pool([&server], "app");
    pool.run(FAMILY);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("app");
    std::fs::write(&file, download(&http, "")).expect("written");
    let script = || load(&http, "app", b"DELETE FROM c");
    let restore = || {
        let mut command = dq_server(["restore", "--replace", "--server", server.address()]);
        command.arg(&file).outcome().0
    };
    let mut holder = pool.get().expect("a session");
    let mut beside_transaction = |work: &(dyn Fn() -> bool + Sync)| {
        holder.execute_batch("BEGIN IMMEDIATE").expect("begun");
        std::thread::scope(|scope| {
            let working = scope.spawn(work);
            super::wait_for_statements(&server, 2);
            holder.execute_batch("COMMIT").expect("committed");
            assert!(working.join().expect("no panic"));
        });
        pool.number("SELECT count(*) FROM c")
    };
    assert_eq!(beside_transaction(&|| script().status == 200), 0);
    assert_eq!(beside_transaction(&restore), 1);

    holder.execute_batch("BEGIN IMMEDIATE").expect("begun");
    let response = script();
    assert_eq!(response.status, 503);
    assert_contains!(response.body, "database is locked", "nothing was loaded");
}

#[test]
fn load_on_a_silent_follower_gives_way_to_writers() {
    let (servers, http) = start_three();
    let pool = pool(&servers[..1], "app");
    pool.run("CREATE TABLE t (a)");
    // Each PRAGMA takes a round trip of its own.
    let script = "INSERT INTO t VALUES (1); PRAGMA user_version = 1;\n".repeat(100_000);
    std::thread::scope(|scope| {
        let loading = scope.spawn(|| load(&http[1], "app", script.as_bytes()));
        let write = || pool.execute("DELETE FROM t WHERE 0", ());
        wait_for_load(&servers[0]);
        servers[1].pause().expect("it runs");
        write().expect("it waits");
        servers[1].resume().expect("it runs");
        let response = loading.join().expect("no panic");
        assert_contains!(response.body, "nothing was loaded");
    });
    // The node's own idle transaction timeout is a minute.
    assert_contains!(servers[0].log(), "idle in an open transaction for 5000 ms");
    assert_eq!(pool.number("SELECT count(*) FROM t"), 0);
}

/// Returns a dump in the form of sqlite3 3.53, for a table with this key.
fn dump_with_counter(key: &str) -> String {
    format!(
        "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE t(id {key});\nINSERT INTO t VALUES(1);\n\
         PRAGMA writable_schema=ON;\nCREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);\nDELETE FROM sqlite_sequence;\n\
         INSERT INTO sqlite_sequence VALUES('t',5);\nPRAGMA writable_schema=OFF;\nCOMMIT;\n"
    )
}

#[test]
fn dump_of_recent_sqlite3_loads_with_its_counters() {
    let (server, http) = start(1);
    for (name, key) in [("a", "INTEGER PRIMARY KEY AUTOINCREMENT"), ("b", "")] {
        let response = load(&http, name, dump_with_counter(key).as_bytes());
        assert_eq!(response.status, 200, "{response:?}");
        let pool = pool([&server], name);
        assert_eq!(pool.number("SELECT seq FROM sqlite_sequence"), 5);
        assert_eq!(pool.number("SELECT count(*) FROM sqlite_schema"), 2);
    }
    let virtual_table =
        b"PRAGMA writable_schema=ON;\nINSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)\
        VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts5(a)');";
    let response = load(&http, "b", virtual_table);
    assert_contains!(
        response.body,
        "line 2",
        "nothing was loaded",
        "dq-server import"
    );
}

#[test]
fn script_for_an_empty_database_is_confined_and_keeps_its_header() {
    let (server, http) = start(1);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("other");
    std::fs::write(&file, "").expect("written");
    let (app, path) = (pool([&server], "app"), file.display());
    app.run("PRAGMA user_version = 7");
    for sql in [
        format!("ATTACH '{path}' AS other"),
        format!("ATTACH '' || '{path}' AS other"),
        format!("VACUUM INTO '{path}'"),
        format!("SELECT load_extension('{path}')"),
        "SELECT fts3_tokenizer('simple')".to_owned(),
    ] {
        // Writing to the schema takes the script to a scratch file.
        let script = format!(
            "CREATE TABLE t (a); PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE 0;\n{sql}"
        );
        let response = load(&http, "app", script.as_bytes());
        assert_contains!(response.body, "line 2: ", "authoriz", "nothing was loaded");
    }
    let script =
        b"CREATE TABLE t (a); PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE 0; VACUUM";
    assert_eq!(load(&http, "app", script).status, 200);
    assert_eq!(app.number("PRAGMA user_version"), 7);
}

#[test]
fn abandoned_script_makes_way_for_the_next_load() {
    let (_server, http) = start(1);
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n";
    // On the leader, and on a scratch file.
    for start in ["", "PRAGMA writable_schema=ON; DELETE FROM sqlite_schema;"] {
        let request =
            dq_blackbox::http::request("POST", "/db/load", &[], &[start, endless].concat());
        let status = || load(&http, "other", b"").status;
        let mut clients = Vec::new();
        wait_for(TIMEOUT, "it runs", || {
            clients.push(begin(&http, &request));
            (0..20).all(|_| status() == 503)
        });
        drop(clients);
        wait_for(TIMEOUT, "it has ended", || status() == 200);
    }
}

#[test]
fn shell_loads_a_dump_of_recent_sqlite3() {
    let server = testutil::single(&[]);
    let dump = dump_with_counter("INTEGER PRIMARY KEY AUTOINCREMENT");
    dq_server([
        "sql",
        "--server",
        server.address(),
        "--database=app",
        "--bail",
        &dump,
    ])
    .succeeds();
    assert_eq!(
        pool([&server], "app").number("SELECT seq FROM sqlite_sequence"),
        5
    );
}

#[test]
#[ignore = "needs gzip"]
fn compressed_backups_load_unless_they_are_damaged() {
    needs!("gzip");
    let (server, http) = start(1);
    pool([&server], "app").run(FAMILY);
    let tables = |name| pool([&server], name).number("SELECT count(*) FROM sqlite_schema");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("restored.gz");
    for format in ["sql", "binary"] {
        let packed = download(&http, &format!("compress&fmt={format}"));
        std::fs::write(&file, &packed).expect("written");
        let plain = Command::new("gzip").arg("-dc").arg(&file).output();
        assert!(plain.expect("it runs").stdout == download(&http, &format!("fmt={format}")));

        let mut wrong_checksum = packed.clone();
        wrong_checksum[packed.len() - 8] ^= 1;
        for damaged in [&wrong_checksum, &packed[..packed.len() - 1], &packed[..40]] {
            let response = load(&http, format, damaged);
            assert_contains!(response.body, "gzip file is damaged");
            assert_eq!((response.status, tables(format)), (400, 0));
        }
        assert_eq!(
            (load(&http, format, &packed).status, tables(format)),
            (200, 2)
        );
    }
    let command = |name| dq_server([name, "--server", server.address()]);
    command("restore").arg(&file).succeeds();
    assert_eq!(tables("restored"), 2);
    let input = std::fs::File::open(&file).expect("it is there");
    command("sql")
        .arg("--database=app")
        .stdin(input)
        .fails_with("zcat");
}

#[test]
fn vacuumed_backup_has_no_deleted_rows() {
    let (server, http) = start(1);
    let app = pool([&server], "app");
    app.run("CREATE TABLE t (a); INSERT INTO t VALUES (7), (printf('%.*c', 50000, 'x'))");
    app.run("DELETE FROM t WHERE a <> 7");
    let vacuumed = download(&http, "vacuum");
    assert_eq!(vacuumed.len(), 2 * 4096);
    assert!(!String::from_utf8_lossy(&vacuumed).contains("xxx"));
    assert!(download(&http, "").len() > 50_000);
    assert_eq!(load(&http, "copy", &vacuumed).status, 200);
    assert_eq!(pool([&server], "copy").number("SELECT a FROM t"), 7);
}

#[test]
fn oversized_load_is_refused_before_its_body() {
    let (_server, http) = start(1);
    let head = b"POST /db/load HTTP/1.1\r\nConnection: close\r\nContent-Length: 5000000000\r\nExpect: 100-continue\r\n\r\n";
    assert_eq!(parse(&send(&http, head)).status, 413);
}

#[test]
fn download_of_some_tables_never_has_the_others() {
    let (server, http) = start(1);
    pool([&server], "app").run(
        "CREATE TABLE product (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO product VALUES (1);
         CREATE TABLE customer (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO customer VALUES (1); ANALYZE",
    );
    for query in [
        "tables=product",
        "tables=product&vacuum",
        "fmt=sql&tables=",
        "fmt=sql&tables=,",
    ] {
        assert_eq!(
            get(&http, &format!("/db/backup?{query}")).status,
            400,
            "{query}"
        );
    }
    let dump = String::from_utf8(download(&http, "fmt=sql&tables=product")).expect("text");
    assert!(
        dump.contains("product") && !dump.contains("customer"),
        "{dump}"
    );
}

#[test]
fn dump_of_a_missing_name_is_not_found() {
    let (server, http) = start(1);
    pool([&server], "app").run(FAMILY);
    for names in ["db=absent", "tables=absent", "tables=p,absent"] {
        let response = get(&http, &format!("/db/backup?fmt=sql&{names}"));
        assert!(
            response.status == 404 && response.body.contains("absent"),
            "{response:?}"
        );
    }
    assert!(download(&http, "fmt=sql&tables=P").ends_with(b"COMMIT;\n"));
}

#[test]
#[ignore = "needs sqlite3"]
fn sessions_survive_a_load_with_another_encoding() {
    needs!("sqlite3");
    let (_server, http) = start(1);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    sqlite3(&file, "PRAGMA encoding = 'UTF-16le'; CREATE TABLE t (a)");
    results(&http, "execute", &json!(["CREATE TABLE t (a)"]));
    for _ in 0..2 {
        for path in ["request", "query?level=none"] {
            assert_eq!(
                errors(&results(&http, path, &json!(["SELECT * FROM t"]))),
                [""]
            );
        }
        assert_eq!(
            load(&http, "app", &std::fs::read(&file).expect("read")).status,
            200
        );
    }
}

/// `DQ_SEED` chooses the first database, `DQ_SEEDS` their number.
#[test]
#[ignore = "needs sqlite3"]
fn dumps_of_random_databases_load() {
    needs!("sqlite3");
    let (_server, http) = start(1);
    let dir = tempfile::tempdir().expect("a directory");
    let first = testutil::setting("DQ_SEED").unwrap_or(1);
    let random =
        (first..first + testutil::setting("DQ_SEEDS").unwrap_or(40)).map(schemas::database);
    let external = "CREATE TABLE note_content (id INTEGER PRIMARY KEY, a); INSERT INTO note_content VALUES (1, 'b');
        CREATE VIRTUAL TABLE note USING fts5(a, content=note_content, content_rowid=id);
        CREATE TABLE docs_stat (mine); INSERT INTO docs_stat VALUES (1); CREATE VIRTUAL TABLE docs USING fts4(a);";
    for (seed, sql) in (first..).zip(random.chain([external.to_owned()])) {
        let (file, script) = (dir.path().join(seed.to_string()), dir.path().join("script"));
        std::fs::write(&script, sql).expect("written");
        // It continues after a statement fails.
        let input = std::fs::File::open(&script).expect("it is there");
        Command::new("sqlite3").arg(&file).stdin(input).streams();
        let loaded = load(
            &http,
            &format!("a{seed}"),
            &std::fs::read(&file).expect("read"),
        );
        assert_eq!(loaded.status, 200, "seed {seed}: {loaded:?}");
        assert!(download(&http, &format!("db=a{seed}")).starts_with(b"SQLite format 3"));

        let dump = download(&http, &format!("fmt=sql&db=a{seed}"));
        let text = String::from_utf8_lossy(&dump);
        let loaded = load(&http, &format!("b{seed}"), &dump);
        assert_eq!(loaded.status, 200, "seed {seed}: {loaded:?}\n{text:.3000}");
        if text.contains("CREATE") {
            let again = download(&http, &format!("fmt=sql&db=b{seed}"));
            let (before, mut after) = (sorted(&text), sorted(&String::from_utf8_lossy(&again)));
            // A virtual table gets back a shadow table that was dropped from the original.
            after.retain(|line| before.binary_search(line).is_ok());
            let difference = before.iter().zip(&after).find(|(a, b)| a != b);
            assert!(before == after, "seed {seed}: {difference:?}");
        }
    }
}

/// Returns the lines of a dump in an order that does not depend on when each table was created.
fn sorted(dump: &str) -> Vec<String> {
    let mut lines: Vec<String> = dump.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}
