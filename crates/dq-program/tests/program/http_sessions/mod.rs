//! A request over HTTP, or a script in the shell, behaves as it would on one new SQLite connection.

use dq_blackbox::http::{JSON, begin, get, post, request, start, start_three, start_with};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, cluster, pool, wait_for, wait_until};
use dq_blackbox::{assert_contains, needs};
use serde_json::{Value, json};

mod differential;
mod faults;
mod loads;
mod shell;

/// Tables in which the deletion of a parent cascades.
const FAMILY: &str = "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p ON DELETE CASCADE); \
    INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)";

/// Rebuilds the parent table. With foreign keys on, that deletes the child.
const REBUILD: &str = "CREATE TABLE p2 (id INTEGER PRIMARY KEY); INSERT INTO p2 SELECT * FROM p; DROP TABLE p; \
    ALTER TABLE p2 RENAME TO p";

/// A query that never ends.
const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// Sends statements, and returns their results.
#[track_caller]
fn results(http: &str, path: &str, statements: &Value) -> Vec<Value> {
    let response = post(http, &format!("/db/{path}"), &statements.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    let mut body: Value = serde_json::from_str(&response.body).expect("JSON");
    serde_json::from_value(body["results"].take()).expect("an array")
}

/// Returns the error of each result; empty if it has none.
fn errors(results: &[Value]) -> Vec<&str> {
    let errors = results.iter().map(|result| result["error"].as_str());
    errors.map(Option::unwrap_or_default).collect()
}

/// Waits until the node lists this many statements.
#[track_caller]
fn wait_for_statements(
    server: &Server,
    count: usize,
) -> Vec<dq_client::internals::ActiveStatement> {
    let list = || cluster([server]).statements_at(server.address());
    let list = || list().expect("it answers").expect("it runs dq");
    wait_until(TIMEOUT, list, |all| all.len() == count)
}

fn check_sessions(http: &str, leader: &Server) {
    let pool = pool([leader], "app");
    pool.run(FAMILY);
    for (path, statements) in [
        ("query", json!(["PRAGMA query_only = 0; DELETE FROM c"])),
        ("query", json!(["PRAGMA query_only = 0", "DELETE FROM c"])),
        (
            "query?transaction",
            json!(["PRAGMA query_only = 0", "DELETE FROM c"]),
        ),
        (
            "execute?transaction",
            json!([
                "PRAGMA foreign_keys = OFF",
                REBUILD,
                "PRAGMA foreign_keys = ON",
                "DELETE FROM p"
            ]),
        ),
        (
            "execute",
            json!(["BEGIN", "DELETE FROM absent", "DELETE FROM c", "COMMIT"]),
        ),
        (
            "execute",
            json!([
                "SAVEPOINT s",
                "DELETE FROM absent",
                "DELETE FROM c",
                "RELEASE s"
            ]),
        ),
        (
            "execute",
            json!(["BEGIN IMEDIATE", "DELETE FROM c", "COMMIT"]),
        ),
        (
            "execute",
            json!(["DELETE FROM absent; BEGIN", "DELETE FROM c", "COMMIT"]),
        ),
        (
            "execute?transaction",
            json!(["INSERT OR FAIL INTO p VALUES (2), (1)"]),
        ),
        ("execute", json!(["DELETE FROM c\0 WHERE 0"])),
    ] {
        let results = results(http, path, &statements);
        assert_ne!(errors(&results).last(), Some(&""), "{statements}");
    }
    let rebuilt = results(
        http,
        "execute",
        &json!(["PRAGMA foreign_keys = OFF", REBUILD]),
    );
    assert_eq!(errors(&rebuilt), ["", ""]);
    follow_advice_on_foreign_keys(http);
    let counts = "SELECT (SELECT count(*) FROM p) * 10 + (SELECT count(*) FROM c)";
    assert_eq!(pool.number(counts), 11);

    let insert = json!([["INSERT INTO p VALUES (:id)", {"id": 7}], "SELECT last_insert_rowid()"]);
    assert_eq!(results(http, "request", &insert)[1]["values"], json!([[7]]));
    let traces = json!([
        "SELECT last_insert_rowid(), changes(), total_changes()",
        "PRAGMA foreign_keys"
    ]);
    assert_eq!(
        results(http, "request", &traces)[0]["values"],
        json!([[0, 0, 0]])
    );
}

/// Rebuilds the parent table of [`FAMILY`] in the wrong ways, and then as their errors advise. No row may be lost.
fn follow_advice_on_foreign_keys(http: &str) {
    let (off, on) = ("PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys = ON");
    for path in ["execute", "execute?transaction", "request", "query"] {
        let alone = results(http, path, &json!([off]));
        assert_contains!(
            errors(&alone)[0],
            "first in the same request",
            "with `transaction`"
        );
    }
    let send = |body| results(http, "execute?transaction", &body);
    let steps: Vec<&str> = REBUILD.split(';').collect();
    let late = send(json!([steps[0], off, steps[1], steps[2], steps[3]]));
    assert_contains!(errors(&late)[1], "in the first statement");

    let too_strict = "CREATE TABLE p2 (id INTEGER PRIMARY KEY CHECK (id > 1))";
    let failed = send(json!([off, too_strict, steps[1], steps[2], steps[3]]));
    assert_contains!(errors(&failed)[2], "CHECK");
    assert_eq!(errors(&send(json!([off, REBUILD, on]))), [""; 3]);
    assert_eq!(errors(&send(json!([format!("{off}; {REBUILD}")]))), [""]);
    let orphan = send(json!(["INSERT INTO c VALUES (99)"]));
    assert_contains!(errors(&orphan)[0], "FOREIGN KEY");
}

#[test]
fn request_has_one_session_of_its_own() {
    let (servers, http) = start_three();
    check_sessions(&http[1], &servers[0]);
}

#[test]
#[ignore = "needs C dqlite"]
fn request_has_one_session_when_c_dqlite_leads() {
    needs!(Kind::C);
    let leader = testutil::start(Kind::C, Options::quick(1));
    let (member, http) = start(2);
    add_voters(&cluster([&leader]), std::slice::from_ref(&member));
    check_sessions(&http, &leader);
}

/// Checks a follower that has `--http-foreign-keys off`. Its leader has no such option.
fn check_foreign_keys_off(leader: &Server) {
    let (member, http) = start_with(Options::quick(2).with(&["--http-foreign-keys", "off"]));
    add_voters(&cluster([leader]), std::slice::from_ref(&member));
    let pool = pool([leader], "app");
    pool.run(FAMILY);
    let (off, on) = ("PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys = ON");
    let orphan = "INSERT INTO c VALUES (99)";
    for path in ["execute", "execute?transaction", "request"] {
        let send = |body| results(&http, path, &body);
        assert_contains!(errors(&send(json!([on])))[0], "in the same request");
        assert_contains!(errors(&send(json!([on, orphan])))[1], "FOREIGN KEY");
        // One statement per request, as Alembic sends them.
        for step in REBUILD
            .split(';')
            .chain([off, orphan, "DELETE FROM c WHERE p = 99"])
        {
            assert_eq!(errors(&send(json!([step]))), [""], "{path}: {step}");
        }
        assert_eq!(pool.number("SELECT count(*) FROM c"), 1, "{path}");
    }
    let setting = results(
        &http,
        "query",
        &json!(["SELECT * FROM pragma_foreign_keys"]),
    );
    assert_eq!(setting[0]["values"], json!([[0]]));
    assert!(pool.execute(orphan, ()).is_err(), "only HTTP is affected");
}

#[test]
fn foreign_keys_can_be_off_by_default() {
    check_foreign_keys_off(&start(1).0);
    // SQLite ignores this PRAGMA inside a transaction, and migrations often end with it.
    let (_server, http) = start_with(Options::quick(1).with(&["--http-foreign-keys", "off"]));
    let script = json!([
        FAMILY,
        "BEGIN",
        REBUILD,
        "PRAGMA foreign_keys = ON",
        "COMMIT"
    ]);
    assert_eq!(errors(&results(&http, "execute", &script)), [""; 5]);
}

#[test]
#[ignore = "needs C dqlite"]
fn foreign_keys_can_be_off_when_c_dqlite_leads() {
    needs!(Kind::C);
    check_foreign_keys_off(&testutil::start(Kind::C, Options::quick(1)));
}

#[test]
fn explicit_transaction_must_end_in_its_request() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run(FAMILY);
    let late = json!(["BEGIN", "PRAGMA foreign_keys = OFF", REBUILD, "COMMIT"]);
    let late = results(&http, "execute", &late);
    assert_contains!(errors(&late)[1], "put it before BEGIN");
    let whole = json!(["PRAGMA foreign_keys = OFF", "BEGIN", REBUILD, "COMMIT"]);
    assert_eq!(errors(&results(&http, "execute", &whole)), [""; 4]);
    let open = json!([
        "INSERT INTO p VALUES (2)",
        "INSERT INTO p VALUES (3); BEGIN",
        "DELETE FROM p"
    ]);
    let open = results(&http, "execute", &open);
    let open = errors(&open);
    assert_eq!((open.len(), open[0]), (3, ""));
    assert_contains!(open[1], "rolled back", "statement 2 of the script");
    assert_contains!(open[2], "rolled back");
    assert_eq!(pool.number("SELECT sum(id) FROM p, c"), 6);
}

#[test]
fn error_in_explicit_transaction_is_reported() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a UNIQUE)");
    let error = |sql: &str| errors(&results(&http, "execute", &json!([sql])))[0].to_owned();
    let misspelt = error("BEGIN; INSERT INTO t VALUES (1); DELETE FROM u; COMMIT");
    assert_contains!(misspelt, "no such table: u", "rolled back");
    let conflict = "BEGIN; INSERT INTO t VALUES (1); INSERT OR ROLLBACK INTO t VALUES (1); COMMIT";
    let undone = error(conflict);
    assert!(
        undone.contains("UNIQUE") && !undone.contains("executed"),
        "{undone}"
    );
    let partly = error(&format!("INSERT INTO t VALUES (7); {conflict}"));
    assert_contains!(partly, "UNIQUE", "statement 2 of the script", "executed");
    assert_eq!(pool.number("SELECT sum(a) FROM t"), 7);
}

#[test]
fn oversized_result_tells_the_outcome_of_its_transaction() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    // These fit as values, but not as JSON.
    for large in ["zeroblob(14000000)", "printf('%.3000000c', char(1))"] {
        let body = json!(["INSERT INTO t VALUES (1)", format!("SELECT {large}")]);
        let undone = results(&http, "request?transaction", &body);
        assert_eq!(
            errors(&undone),
            ["", "the result has more than 16 MiB: ask for fewer rows"]
        );
        assert_eq!(pool.number("SELECT count(*) FROM t"), 0);
    }
    // The node does not know that blobs become arrays. Once it has committed, the rows must not turn into an error.
    let blob = "SELECT CAST(printf('%.4300000c', 'x') AS BLOB)";
    let body = json!(["INSERT INTO t VALUES (1)", blob]);
    let done = results(&http, "request?transaction&blob_array", &body);
    assert_eq!(errors(&done), ["", ""]);
    assert_eq!(pool.number("SELECT count(*) FROM t"), 1);
    check_repeated_names(&http, &server);
}

/// Checks that the column names in associative rows count before the commit. Needs a table `t` with one row.
fn check_repeated_names(http: &str, leader: &Server) {
    let query = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT i AS {} FROM n",
        "x".repeat(1000)
    );
    let body = json!(["DELETE FROM t", query]);
    let undone = results(http, "request?transaction&associative", &body);
    assert_contains!(errors(&undone)[1], "ask for fewer rows");
    assert_eq!(pool([leader], "app").number("SELECT count(*) FROM t"), 1);
    assert_eq!(
        errors(&results(http, "request?transaction", &body)),
        [""; 2]
    );
}

#[test]
fn request_runs_each_query_once() {
    let (server, http) = start_with(Options::quick(1).with(&["--statement-timeout", "300"]));
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let body = json!([ENDLESS, "INSERT INTO t VALUES (1)"]);
    let mixed = results(&http, "request?level=none", &body);
    assert_contains!(errors(&mixed)[0], "statement timeout");
    assert_eq!(errors(&mixed)[1], "");
    let body = json!(["SELECT abs(-9223372036854775808)", "DELETE FROM t"]);
    let undone = results(&http, "request?transaction", &body);
    assert_eq!(errors(&undone), ["integer overflow"]);
    assert_contains!(
        dq_blackbox::metrics::text(&http),
        "dq_failures_total{code=\"1\"} 1\n",
        "dq_failures_total{code=\"9\"} 1\n"
    );
    // Preparing a PRAGMA executes it, which must not show.
    let body = json!(["PRAGMA foreign_keys", "PRAGMA foreign_keys = OFF"]);
    let read = results(&http, "request?level=none", &body);
    assert_eq!(read[0]["values"], json!([[1]]));
    // SQLite calls this one read-only.
    pool.run("CREATE INDEX i ON t (a)");
    let body = json!(["SELECT * FROM t WHERE a = 1", "PRAGMA optimize"]);
    assert_eq!(
        errors(&results(&http, "request?level=none", &body)),
        [""; 2]
    );
    assert_eq!(pool.number("SELECT count(*) FROM t, sqlite_stat1"), 1);
}

#[test]
fn request_on_a_stale_node_sends_conditional_ddl_to_the_leader() {
    let (leader, _) = start(1);
    let (_spare, http) = start_with(Options::quick(2).with(&["--join", leader.address()]));
    let pool = pool([&leader], "app");
    pool.run("CREATE TABLE t (a); CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END");
    // A spare has no data, so for its SQLite this does nothing.
    let done = results(
        &http,
        "request?level=none",
        &json!(["DROP TRIGGER IF EXISTS g"]),
    );
    assert_eq!(errors(&done), [""]);
    assert_eq!(pool.number("SELECT count(*) FROM sqlite_schema"), 1);
}

#[test]
fn transaction_keeps_the_write_lock_across_temp_writes() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (0)");
    let staged = "CREATE TEMP TABLE s (a); INSERT INTO s SELECT a + 1 FROM t; UPDATE t SET a = (SELECT a FROM s)";
    let explicit = format!("BEGIN IMMEDIATE; {staged}; COMMIT");
    let increment = |path, sql: &str| {
        for _ in 0..25 {
            assert_eq!(errors(&results(&http, path, &json!([sql]))), [""]);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| increment("request?transaction", staged));
            scope.spawn(|| increment("execute", &explicit));
        }
    });
    assert_eq!(pool.number("SELECT a FROM t"), 100);
}

#[test]
#[ignore = "needs C dqlite"]
fn every_statement_has_a_result_when_c_dqlite_is_lost() {
    needs!(Kind::C);
    let mut leader = testutil::start(Kind::C, Options::quick(1));
    let (member, http) = start(2);
    add_voters(&cluster([&leader]), std::slice::from_ref(&member));
    let pool = pool([&leader], "app");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    check_repeated_names(&http, &leader);
    let body = json!(vec!["INSERT INTO t VALUES (1)"; 50_000]);
    std::thread::scope(|scope| {
        let sent = scope.spawn(|| results(&http, "execute", &body));
        let count = || pool.number("SELECT count(*) FROM t");
        wait_until(TIMEOUT, count, |count| *count > 1);
        leader.kill().expect("killed");
        let results = sent.join().expect("no panic");
        let errors = errors(&results);
        assert_eq!((errors.len(), errors[0]), (50_000, ""));
        assert_contains!(errors[49_999], "not run");
    });
}

#[test]
fn query_reads_the_journal_mode() {
    let (_server, http) = start(1);
    let body = json!([
        "PRAGMA journal_mode",
        "pragma main.journal_mode;",
        "PRAGMA journal_mode = 'off'"
    ]);
    let results = results(&http, "query", &body);
    let mode = json!({"columns": ["journal_mode"], "types": ["text"], "values": [["wal"]]});
    assert_eq!([&results[0], &results[1]], [&mode; 2]);
    assert_contains!(errors(&results)[2], "not authorized");
}

#[test]
fn parameters_must_match() {
    let (_server, http) = start(1);
    let wrong = json!([
        ["SELECT ?"],
        ["SELECT ?, ?", 1, 2, 3],
        ["SELECT :a, :b", {"a": 1}],
        ["SELECT :a", {"a": 1, "b": 2}],
        ["SELECT @a; SELECT :b, $a", {"a": 1, ":b": 2}],
    ]);
    let results = results(&http, "query", &wrong);
    let want = [
        "1 parameter in the SQL, 0 given",
        "2 parameters in the SQL, 3 given",
        "no value for parameter :b",
        "no parameter b in the SQL",
        "",
    ];
    assert_eq!(errors(&results), want);
    assert_eq!(results[4]["values"], json!([[2, 1]]));
}

#[test]
fn statement_timeout_fails_one_statement_once() {
    let (server, http) = start_with(Options::quick(1).with(&["--statement-timeout", "1000"]));
    let create = format!("CREATE TABLE u AS {ENDLESS}");
    let results = results(&http, "execute", &json!([create, "CREATE TABLE t (a)"]));
    assert_contains!(errors(&results)[0], "statement timeout of 1000 ms");
    assert_eq!(
        pool([&server], "app").number("SELECT count(*) FROM sqlite_schema"),
        1
    );
    assert_contains!(
        dq_blackbox::metrics::text(&http),
        "dq_failures_total{code=\"9\"} 1\n"
    );
    let query = self::results(&http, "request?transaction", &json!([ENDLESS]));
    assert_contains!(errors(&query)[0], "statement timeout of 1000 ms");
    assert_contains!(
        dq_blackbox::metrics::text(&http),
        "dq_failures_total{code=\"9\"} 2\n"
    );
}

#[test]
fn batch_stops_when_its_client_leaves() {
    let (servers, http) = start_three();
    let pool = pool(&servers, "app");
    pool.run("CREATE TABLE t (a)");
    let body = json!([
        "INSERT INTO t VALUES (1)",
        ENDLESS,
        "INSERT INTO t VALUES (100)"
    ]);
    let text = request("POST", "/db/request", &[JSON], &body.to_string());
    for http in &http[..2] {
        let stream = begin(http, &text);
        wait_for(TIMEOUT, "the query runs", || {
            let listed = wait_for_statements(&servers[0], 1).remove(0);
            assert_eq!(
                listed.client, "127.0.0.1",
                "the client of HTTP, not the node"
            );
            listed.sql.as_deref() == Some(ENDLESS)
        });
        // The query does not hold the write lock.
        pool.run("INSERT INTO t VALUES (1)");
        drop(stream);
        wait_for_statements(&servers[0], 0);
    }
    let late = results(&http[1], "request?timeout=500ms", &body);
    assert_contains!(errors(&late)[0], "500ms", "may have been carried out");
    wait_for_statements(&servers[0], 0);
    assert_eq!(pool.number("SELECT count(*) FROM t WHERE a = 100"), 0);
}

#[test]
fn write_waits_for_another_transaction() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let mut holder = pool.get().expect("a connection");
    holder.execute("BEGIN IMMEDIATE", ()).expect("it is free");
    let body = json!(["INSERT INTO t VALUES (1)", "SELECT count(*) FROM t"]);
    let locked = results(&http, "request", &body);
    assert_contains!(errors(&locked)[0], "database is locked");
    assert_eq!(locked[1]["values"], json!([[0]]));
    // A transaction of queries takes no lock.
    let read = results(
        &http,
        "request?transaction",
        &json!(["SELECT 1", "SELECT 2"]),
    );
    assert_eq!(errors(&read), ["", ""]);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| results(&http, "request", &body));
        wait_for_statements(&server, 2);
        holder.execute("COMMIT", ()).expect("committed");
        assert_eq!(errors(&waiting.join().expect("no panic")), ["", ""]);
    });
}

#[test]
fn response_stays_within_its_limit() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run(&format!("CREATE TABLE t ({})", "x".repeat(100_000)));
    let escaped = "SELECT printf('%.*c', 3000000, char(1))";
    for statements in [json!(vec!["SELECT * FROM t"; 300]), json!([escaped])] {
        let body = post(&http, "/db/query?pretty", &statements.to_string()).body;
        assert!(body.len() < 17 << 20, "{} bytes", body.len());
        assert!(body[body.len().saturating_sub(400)..].contains("ask for fewer rows"));
    }
    let returning = json!(["INSERT INTO t VALUES (1), (2) RETURNING zeroblob(9000000)"]);
    let undone = results(&http, "execute?transaction", &returning);
    assert_contains!(errors(&undone)[0], "ask for fewer rows");
    let undone = results(&http, "execute", &json!(["BEGIN", returning[0], "COMMIT"]));
    assert_contains!(errors(&undone)[1], "ask for fewer rows", "rolled back");
    let done = results(&http, "execute", &returning);
    assert_contains!(errors(&done)[0], "carried out, but");
    assert_eq!(pool.number("SELECT count(*) FROM t"), 2);

    // Rows that take several jobs of the node.
    let many = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000) \
        SELECT i, printf('%.*c', 1000, 'x') FROM n";
    let rows = &results(&http, "query", &json!([many]))[0]["values"];
    assert_eq!((&rows[2999][0], &rows[3000]), (&json!(3000), &Value::Null));
}

#[test]
fn level_none_waits_for_the_replay_or_fails() {
    let (mut servers, http) = start_three();
    pool(&servers, "app").run("CREATE TABLE t AS SELECT 42");
    let query = |sql: &str| get(&http[1], &format!("/db/query?db=app&level=none&q={sql}")).body;
    let read = || query("SELECT+*+FROM+t");
    wait_until(TIMEOUT, read, |body| body.contains("[[42]]"));
    let start = |servers: &mut [Server]| {
        testutil::start_all(servers);
        testutil::retry(TIMEOUT, || std::net::TcpStream::connect(&http[1]));
    };
    testutil::kill_all(&mut servers[1..2]);
    start(&mut servers[1..2]);
    assert_contains!(read(), "[[42]]");

    testutil::kill_all(&mut servers);
    start(&mut servers[1..2]);
    let refused = get(&http[1], "/db/query?db=app&level=none&q=SELECT+1");
    assert_eq!(refused.status, 503, "{refused:?}");
    start(&mut servers[..1]);
    wait_until(TIMEOUT, read, |body| body.contains("[[42]]"));
}

#[test]
fn level_none_catches_up_with_what_the_leader_has_answered() {
    let (leader, _) = start(1);
    let (node, http) = start_with(Options::quick(2).with(&["--join", leader.address()]));
    pool([&leader], "app").run("CREATE TABLE t AS SELECT 42");
    let read = || get(&http, "/db/query?db=app&level=none&q=SELECT+*+FROM+t").body;
    assert_contains!(read(), "[[42]]");
    let role = dq_wire::Role::Standby;
    cluster([&leader]).assign(node.id(), role).unwrap();
    let is_current = || get(&http, "/readyz?sync").status == 200;
    wait_for(TIMEOUT, "the node has the data", is_current);

    let batches = || {
        let samples = dq_blackbox::metrics::scrape(&http);
        samples[r#"dq_requests_total{type="query_sql"}"#]
    };
    // The node knows that it has caught up, and asks nobody.
    for _ in 0..2 {
        let before = batches();
        assert_contains!(read(), "[[42]]");
        assert_eq!(batches() - before, 1.0);
    }
}

#[test]
fn freshness_without_a_leader_is_a_stale_read() {
    let (mut servers, http) = start_three();
    let query = |age: &str| {
        get(
            &http[1],
            &format!("/db/query?q=SELECT+1&level=none&freshness={age}"),
        )
    };
    wait_until(TIMEOUT, || query("1ms"), |response| response.status == 200);
    servers[0].kill().expect("killed");
    servers[2].kill().expect("killed");
    wait_until(
        TIMEOUT,
        || get(&http[1], "/readyz"),
        |response| response.status == 503,
    );
    let stale = query("1ms");
    assert!(
        stale.status == 503 && stale.body.contains("stale read"),
        "{stale:?}"
    );
    assert_eq!(query("1h").status, 200);
    let reads = results(&http[1], "request?level=none", &json!(["SELECT 1"]));
    assert_eq!(errors(&reads), [""]);
    let body = json!(["SELECT * FROM absent", "PRAGMA user_version"]);
    let reads = results(&http[1], "request?level=none", &body);
    assert_eq!(errors(&reads), ["no such table: absent", ""]);
    // The leader may have the table.
    let body = r#"["SELECT * FROM absent; DELETE FROM absent"]"#;
    let write = post(&http[1], "/db/request?level=none&timeout=200ms", body);
    assert_eq!(write.status, 504, "{write:?}");
    // A write that has reached no leader is not in doubt, so a client may try another node.
    let write = post(
        &http[1],
        "/db/execute?timeout=200ms",
        r#"["CREATE TABLE t (a)"]"#,
    );
    assert_eq!(write.status, 504, "{write:?}");
}

#[test]
fn dollar_numbers_are_bound_by_name_in_any_order() {
    let (_server, http) = start(1);
    let body = json!([["SELECT $2 - $1", {"1": 1, "$2": 3}]]).to_string();
    for path in ["/db/query", "/db/query?level=none", "/db/request"] {
        assert_contains!(post(&http, path, &body).body, r#""values":[[2]]"#);
    }
}
