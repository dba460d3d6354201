//! rqlite's interface over HTTP, and its clients, which use it unchanged.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use dq_blackbox::http::{ask, begin, get, parse, post, send, start, start_three, start_with};
use dq_blackbox::metrics::metric;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, find_in_path, find_in_path_or_skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, build_go, cluster, pool, wait_until};
use dq_blackbox::{assert_contains, needs, or_return};

/// Runs statements and returns the response body.
fn run(http: &str, path: &str, json: &str) -> String {
    let response = post(http, path, json);
    assert_eq!(response.status, 200, "{response:?}");
    response.body
}

#[test]
fn columns_report_declared_types() {
    let (_servers, http) = start_three();
    let create = r#"["CREATE TABLE t (at DATETIME, day DATE, name VARCHAR(9), price DECIMAL(5, 2), a)",
        "INSERT INTO t VALUES ('2026-01-02 03:04:05', 1767323045, x'6162', 1.5, 'x'), ('soon', NULL, 'b', 2, x'00')"]"#;
    run(&http[0], "/db/execute", create);
    let rows = r#"["2026-01-02T03:04:05Z","2026-01-02T03:04:05Z","ab",1.5,"x"],["soon",null,"b",2,"AA=="]"#;
    let types = r#""types":["datetime","date","varchar(9)","decimal(5, 2)","text"]"#;
    let want = format!(
        r#"{{"results":[{{"columns":["at","day","name","price","a"],{types},"values":[{rows}]}}]}}"#
    );
    for http in &http {
        for path in ["/db/query", "/db/query?transaction", "/db/request"] {
            assert_eq!(run(http, path, r#"["SELECT * FROM t"]"#), want, "{path}");
        }
        let local = || get(http, "/db/query?level=NONE&q=SELECT+*+FROM+t").body;
        wait_until(TIMEOUT, local, |found| *found == want);
    }
    // In the transaction that declares them, too.
    let both = r#"["CREATE TABLE u (at DATE)", "INSERT INTO u VALUES ('x') RETURNING at, 1 AS n", "SELECT at FROM u WHERE 0"]"#;
    assert_eq!(
        run(&http[1], "/db/request?transaction", both),
        r#"{"results":[{},{"columns":["at","n"],"types":["date","integer"],"values":[["x",1]]},{"columns":["at"],"types":["date"]}]}"#
    );
}

#[test]
fn columns_are_qualified_with_their_tables() {
    let (_server, http) = start(1);
    run(
        &http,
        "/db/execute",
        r#"["CREATE TABLE a AS SELECT 1 id; CREATE TABLE b AS SELECT 2 id"]"#,
    );
    let join = r#"["SELECT *, y.id AS other, 3 AS n FROM a x, b y"]"#;
    for path in ["/db/query?", "/db/query?level=none&", "/db/request?"] {
        let rows = run(&http, &format!("{path}associative&qualify_columns"), join);
        assert_contains!(rows, r#"[{"a.id":1,"b.id":2,"b.other":2,"n":3}]"#);
        assert_contains!(run(&http, path, join), r#"["id","id","other","n"]"#);
    }
}

#[test]
fn parameters_that_cannot_be_honoured_are_refused() {
    needs!(Kind::C);
    let leader = testutil::start(Kind::C, Options::quick(1));
    let (member, http) = start(2);
    add_voters(&cluster([&leader]), std::slice::from_ref(&member));
    for (name, status) in [("qualify_columns", 503), ("raft_index", 400)] {
        let response = post(
            &http,
            &format!("/db/request?{name}"),
            r#"["CREATE TABLE t (a)"]"#,
        );
        assert!(
            response.status == status && response.body.contains(name),
            "{response:?}"
        );
    }
    assert_eq!(
        pool([&leader], "app").number("SELECT count(*) FROM sqlite_schema"),
        0
    );
    assert_eq!(
        get(&http, "/db/watch?q=SELECT+1&qualify_columns").status,
        400
    );
}

#[test]
fn query_explains_a_write_without_running_it() {
    let (_server, http) = start(1);
    run(&http, "/db/execute", r#"["CREATE TABLE t AS SELECT 7 a"]"#);
    let explain = r#"["EXPLAIN QUERY PLAN DELETE FROM t WHERE a", "SELECT a FROM t"]"#;
    assert_contains!(run(&http, "/db/query", explain), "SCAN t", "[[7]]");
}

#[test]
fn status_key_selects_a_part() {
    let (_server, http) = start(1);
    let id = || get(&http, "/status?key=store.leader.node_id").body;
    wait_until(TIMEOUT, id, |id| id.trim() == r#""1""#);
    assert_eq!(get(&http, "/status?key=store.absent").status, 404);
}

#[test]
fn content_type_is_optional_and_other_levels_are_weak() {
    let (_server, http) = start(1);
    let send = |path: &str, headers: &[&str], body: &str| ask(&http, "POST", path, headers, body);
    let response = send("/db/request", &[], r#"["SELECT 1 AS n"]"#);
    let one = r#"{"results":[{"columns":["n"],"types":["integer"],"values":[[1]]}]}"#;
    assert_eq!((response.status, response.body.as_str()), (200, one));
    assert_contains!(response.head, "\r\nX-Rqlite-Version: v");
    let response = send("/db/query", &["Content-Type: text/plain"], "SELECT 1 AS n");
    assert_eq!(response.body, one);
    for parameters in [
        "level=Strong&timeout=1.5s",
        "level=best&db_timeout=0&timeout=0",
        "timeout=20000000us",
    ] {
        let response = get(&http, &format!("/db/query?q=SELECT+1+AS+n&{parameters}"));
        assert_eq!(response.body, one, "{parameters}");
    }
    // SQLAlchemy's first query.
    let response = get(&http, "/db/query?q=PRAGMA+read_uncommitted");
    assert!(response.body.contains(r#""values":[[0]]"#), "{response:?}");
}

#[test]
fn changes_of_one_request_share_log_entries() {
    let (server, http) = start(1);
    let commits = || metric(&http, "dq_commit_index");
    let create = r#"["CREATE TABLE t (a INTEGER PRIMARY KEY ON CONFLICT ROLLBACK, b UNIQUE)",
        "CREATE TABLE child (a REFERENCES t DEFERRABLE INITIALLY DEFERRED)"]"#;
    run(&http, "/db/execute", create);
    let before = commits();
    let insert = |n: i64| {
        let b = if n == 250 { 7 } else { n };
        format!("\"INSERT INTO t (b) VALUES ({b})\"")
    };
    let inserts: Vec<String> = (0..500).map(insert).collect();
    let response = run(&http, "/db/execute", &format!("[{}]", inserts.join(",")));
    let failed = r#"{"error":"UNIQUE constraint failed: t.b (code 2067)","error_v2":{"message":"UNIQUE constraint failed: t.b (code 2067)","sqlite":{"code":19,"extended_code":2067}}},{"last_insert_id":251,"rows_affected":1}"#;
    assert!(response.contains(failed), "the others stay: {response}");
    let pool = pool([&server], "app");
    assert_eq!(pool.number("SELECT count(*) FROM t"), 499);
    // How many fit into one depends on the machine's speed.
    assert!(commits() - before < 100, "{} commits", commits() - before);

    // One statement rolls back the whole transaction, and one fails only at commit. Neither affects the others.
    for (wrong, error) in [
        (
            "INSERT INTO t VALUES (1, -1)",
            "UNIQUE constraint failed: t.a",
        ),
        (
            "INSERT INTO child VALUES (9999)",
            "FOREIGN KEY constraint failed",
        ),
    ] {
        let count = pool.number("SELECT count(*) FROM t");
        let body = format!(
            r#"["INSERT INTO t (b) VALUES ('a{count}')", "{wrong}", "INSERT INTO t (b) VALUES ('b{count}')"]"#
        );
        let response = run(&http, "/db/execute", &body);
        assert_eq!(
            response.matches("\"rows_affected\":1").count(),
            2,
            "{response}"
        );
        assert!(response.contains(error), "{response}");
        assert_eq!(pool.number("SELECT count(*) FROM t"), count + 2);
    }
    assert_eq!(pool.number("SELECT count(*) FROM child"), 0);
}

/// Gets a file. HTTP/1.0 has no chunks, so the content is all that follows the head.
fn download(http: &str, path: &str) -> (String, Vec<u8>) {
    let mut stream = begin(http, &format!("GET {path} HTTP/1.0\r\n\r\n"));
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("read");
    let end = response.windows(4).position(|part| part == b"\r\n\r\n");
    let content = response.split_off(end.expect("a head") + 4);
    (String::from_utf8(response).expect("text"), content)
}

const BINARY: &str = "application/octet-stream";

/// Posts a file, as rqlite's shell does.
fn upload(http: &str, path: &str, kind: &str, content: &[u8]) -> String {
    let head = format!(
        "POST {path} HTTP/1.1\r\nConnection: close\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\r\n",
        content.len()
    );
    parse(&send(http, &[head.as_bytes(), content].concat())).body
}

#[test]
fn backup_and_load_support_files_and_sql() {
    let (servers, http) = start_three();
    let create = r#"["CREATE TABLE t (a INTEGER PRIMARY KEY, b)", "CREATE TABLE u (a REFERENCES t)",
        "INSERT INTO t VALUES (1, 'it''s'), (2, randomblob(900000))", "INSERT INTO u VALUES (1)"]"#;
    run(&http[1], "/db/execute", create);
    for http in &http {
        let (head, file) = download(http, "/db/backup");
        assert!(
            head.starts_with("HTTP/1.0 200") && head.contains(BINARY),
            "{head}"
        );
        assert!(file.starts_with(b"SQLite format 3\0") && file.len() > 900_000);
        let loaded = upload(http, "/db/load?db=file", BINARY, &file);
        assert_eq!(loaded, r#"{"results":[]}"#);
        let (_, sql) = download(http, "/db/backup?fmt=sql");
        let text = String::from_utf8_lossy(&sql);
        assert!(text.contains("CREATE TABLE u") && text.ends_with("COMMIT;\n"));
        let dropped = r#"["DROP TABLE IF EXISTS u", "DROP TABLE IF EXISTS t"]"#;
        run(http, "/db/execute?db=sql", dropped);
        let sql = [&sql[..], b"PRAGMA foreign_keys=ON;"].concat();
        let loaded = upload(http, "/db/load?db=sql", "text/plain", &sql);
        assert_eq!(loaded, r#"{"results":[{}]}"#);
        for name in ["file", "sql"] {
            let sum = "SELECT sum(length(b)) + (SELECT count(*) FROM u) FROM t";
            assert_eq!(pool(&servers, name).number(sum), 900_005, "{name}");
        }
    }
    let (_, sql) = download(&http[0], "/db/backup?fmt=sql&tables=u");
    assert!(!String::from_utf8_lossy(&sql).contains("CREATE TABLE t"));
    // All or nothing.
    let (_, mut file) = download(&http[0], "/db/backup");
    file[100 * 4096..101 * 4096].fill(0xee);
    let loaded = upload(&http[0], "/db/load?db=file", BINARY, &file);
    assert_contains!(loaded, "nothing was replaced");
    let twice = b"INSERT INTO u VALUES (2);\nINSERT INTO t VALUES (1, 1);";
    let loaded = upload(&http[0], "/db/load?db=sql", "text/plain", twice);
    assert_contains!(loaded, "line 2: UNIQUE constraint failed");
    assert_eq!(pool(&servers, "sql").number("SELECT count(*) FROM u"), 1);
    let loaded = upload(&http[0], "/db/load", "text/plain", b"\nSELECT '\xFC';");
    assert_contains!(loaded, "line 2: byte 0xFC is not UTF-8", "iconv -f");
    assert!(!loaded.contains("--encoding"), "HTTP has no such option");
    for path in ["/db/backup?db=none", "/db/backup?db=none&compress&vacuum"] {
        let (head, _) = download(&http[0], path);
        assert!(head.starts_with("HTTP/1.0 4"), "{path}: {head}");
    }
}

#[test]
fn stepdown_and_member_removal_work() {
    let (_servers, http) = start_three();
    let leader = |http: &str| get(http, "/leader").body;
    let first = leader(&http[2]);
    assert!(
        first.starts_with(r#"{"id":"1","api_addr":"http://"#),
        "{first}"
    );
    assert_eq!(run(&http[2], "/leader", r#"{"id": "2"}"#), "{}");
    let is_second = |found: &String| found.starts_with(r#"{"id":"2","#);
    wait_until(TIMEOUT, || leader(&http[0]), is_second);
    let remove = |body: &str| ask(&http[0], "DELETE", "/remove", &[], body);
    for wrong in [
        "",
        "{}",
        r#"{"id": 3}"#,
        r#"{"id": "3", "x": ""}"#,
        r#"{"id": "x"}"#,
    ] {
        assert_eq!(remove(wrong).status, 400, "{wrong}");
    }
    assert_eq!(remove(r#"{"id": "3"}"#).status, 200);
    // All members are asked twice a second at most.
    let nodes = || get(&http[0], "/nodes?ver=2&nonvoters").body;
    wait_until(TIMEOUT, nodes, |all| all.matches("\"addr\"").count() == 2);
}

/// Runs a client on the HTTP of a follower: without passwords, and as a user who is restricted to one database.
fn smoke(mut client: Command) {
    let mut restricted = Command::new(client.get_program());
    restricted.args(client.get_args());
    let (servers, http) = start_three();
    client.arg(&http[2]).succeeds_with("all passed");
    drop(servers);

    let users = tempfile::NamedTempFile::new().expect("a file");
    let user = r#"[{"username": "app", "password": "dummy", "perms": ["query", "execute", "status"], "databases": ["app"]}]"#;
    std::fs::write(&users, user).expect("written");
    let option = ["--http-auth", users.path().to_str().expect("text")];
    let start = |id| start_with(Options::quick(id).with(&option));
    let (servers, http): (Vec<_>, Vec<_>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    assert_eq!(get(&http[2], "/db/query?q=SELECT+1").status, 401);
    restricted
        .args([&http[2], "app:dummy"])
        .succeeds_with("all passed");
}

#[test]
fn rqlite_python_client_works() {
    let mut client = or_return!(testutil::python("pyrqlite"));
    client.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/rqlite.py"));
    smoke(client);
}

#[test]
fn rqlite_sqlalchemy_dialect_works() {
    let mut client = or_return!(testutil::python("sqlalchemy-rqlite"));
    client.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/rqlite_sqlalchemy.py"));
    smoke(client);
}

#[test]
fn rqlite_go_client_and_golang_migrate_work() {
    let go = or_return!(find_in_path_or_skip("go"));
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let program = build_go(&go, "rqlite", &directory).unwrap_or_else(|error| panic!("{error}"));
    smoke(Command::new(program));
}

#[test]
fn rqlite_javascript_client_works() {
    let (Some(node), Some(npm)) = (find_in_path("node"), find_in_path("npm")) else {
        dq_blackbox::servers::skip("no node and npm in PATH");
        return;
    };
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("js");
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    for name in ["package.json", "package-lock.json", "rqlite.cjs"] {
        std::fs::copy(source.join(name), directory.path().join(name)).expect("copied");
    }
    let (code, _, why) = Command::new(npm)
        .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
        .current_dir(&directory)
        .streams();
    if code != Some(0) {
        return dq_blackbox::servers::skip(&format!("npm cannot install the client: {why}"));
    }
    let mut client = Command::new(node);
    client.arg(directory.path().join("rqlite.cjs"));
    smoke(client);
}

#[test]
fn followers_are_never_stale_except_at_level_none() {
    let (servers, http) = start_three();
    let pool = pool(&servers, "fresh");
    pool.run("CREATE TABLE t AS SELECT 0 AS n");
    let levels = ["", "weak", "linearizable", "strong", "auto"];
    for (n, level) in (1..=200).zip(levels.iter().cycle()) {
        let follower = 1 + n % 2;
        // The write commits without this follower.
        servers[follower].pause().expect("paused");
        let update = format!("UPDATE t SET n = {n}");
        pool.run_until_done(&update);
        servers[follower].resume().expect("resumed");
        let path = format!("/db/query?db=fresh&level={level}&q=SELECT+n+FROM+t");
        let response = wait_until(
            TIMEOUT,
            || get(&http[follower], &path),
            |it| it.status != 503,
        );
        assert!(
            response.body.contains(&format!("[[{n}]]")),
            "level {level:?}, write {n}: {response:?}"
        );
    }
}
