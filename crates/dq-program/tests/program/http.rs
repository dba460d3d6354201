//! SQL and cluster status over HTTP, and fairness between HTTP clients. rqlite compatibility is tested in
//! `http_rqlite.rs`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use dq_blackbox::http::{
    JSON, Response, ask, begin, crowd, get, parse, post, request, send, start, start_three,
    start_with, talk,
};
use dq_blackbox::metrics::metric;
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, cluster, pool, retry, wait_until};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::{assert_contains, needs};
use dq_client::Role;

/// The response to a statement without rows or changes.
const DONE: &str = r#"{"results":[{}]}"#;

const READY: &str = "[+]node ok\n[+]leader ok\n";

/// Checks that a request has succeeded with this content.
#[track_caller]
fn check(response: &Response, body: &str) {
    assert_eq!((response.status, response.body.as_str()), (200, body));
}

#[track_caller]
fn create_table(http: &str) {
    let response = post(http, "/db/execute", r#"["CREATE TABLE t (a)"]"#);
    check(&response, DONE);
}

#[test]
fn every_node_accepts_rqlite_requests() {
    let (servers, http) = start_three();
    let follower = &http[1];
    let execute = |path: &str, json: &str| post(follower, &format!("/db/execute{path}"), json);
    let create =
        r#"["CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, data BLOB, on_ BOOLEAN)"]"#;
    check(&execute("", create), DONE);
    let insert = r#"[["INSERT INTO t (name, data) VALUES (?, ?)", "first", "x'00ff'"],
        ["INSERT INTO t (name, data, on_) VALUES (:name, :data, :on)", {"name": "second", "data": [1, 2], "on": true}],
        "INSERT INTO t (name) VALUES ('first')", "UPDATE t SET on_ = 0 WHERE id = 1"]"#;
    let unique = r#"{"error":"UNIQUE constraint failed: t.name (code 2067)","error_v2":{"message":"UNIQUE constraint failed: t.name (code 2067)","sqlite":{"code":19,"extended_code":2067}}}"#;
    let want = format!(
        r#"{{"results":[{{"last_insert_id":1,"rows_affected":1}},{{"last_insert_id":2,"rows_affected":1}},{unique},{{"rows_affected":1}}]}}"#
    );
    check(&execute("", insert), &want);

    // Queries in the URL and in the body, at every level, on every node.
    let values = r#""values":[[1,"first","AP8=",false],[2,"second","AQI=",true]]"#;
    let types = r#""types":["integer","text","blob","boolean"]"#;
    let rows =
        format!(r#"{{"results":[{{"columns":["id","name","data","on_"],{types},{values}}}]}}"#);
    for address in &http {
        for level in ["weak", "linearizable", "strong", "none&freshness=0s"] {
            let path = format!("/db/query?level={level}&q=SELECT+*+FROM+t");
            check(&get(address, &path), &rows);
        }
        let ask = || get(address, "/db/query?level=none&q=SELECT%20*%20FROM%20t");
        wait_until(TIMEOUT, ask, |response| response.body == rows);
    }
    let by_name = r#"[["SELECT id FROM t WHERE name = :name", {"name": "second"}], ["SELECT id FROM t WHERE id > ?", 9]]"#;
    check(
        &post(follower, "/db/query?associative", by_name),
        r#"{"results":[{"types":{"id":"integer"},"rows":[{"id":2}]},{"types":{"id":"integer"},"rows":[]}]}"#,
    );

    // A transaction is undone as a whole, and the failure is its last result.
    let failing = r#"["INSERT INTO t (name) VALUES ('third')", "INSERT INTO t (name) VALUES ('first')", "DELETE FROM t"]"#;
    let want = format!(
        r#"{{"results":[{{"last_insert_id":3,"rows_affected":1,"rolled_back":true}},{unique}]}}"#
    );
    check(&execute("?transaction", failing), &want);
    let returning = r#"["DELETE FROM t RETURNING id", "nonsense"]"#;
    let undone = execute("?transaction", returning).body;
    assert_contains!(undone, r#"]],"rolled_back":true},{"error":"#);
    for text in ["COMMIT", "DELETE FROM t; END; DELETE FROM t"] {
        let response = execute("?transaction", &format!("[{text:?}]"));
        assert!(
            response.body.contains("a transaction already"),
            "{response:?}"
        );
    }
    // Reads and writes together.
    let both =
        r#"["INSERT INTO t (name) VALUES ('third') RETURNING id", "SELECT count(*) AS n FROM t"]"#;
    check(
        &post(follower, "/db/request?transaction", both),
        r#"{"results":[{"columns":["id"],"types":["integer"],"values":[[3]]},{"columns":["n"],"types":["integer"],"values":[[3]]}]}"#,
    );
    let timed = post(follower, "/db/request?timings&pretty", r#"["SELECT 1"]"#).body;
    assert!(
        timed.starts_with("{\n    \"results\": [\n        {\n"),
        "{timed}"
    );
    assert_eq!(timed.matches("\"time\": ").count(), 2, "{timed}");

    // Another database, and the default one by its name.
    let other = execute("?db=other", r#"["CREATE TABLE u (a)"]"#);
    check(&other, DONE);
    let missing = r#"{"results":[{"error":"no such table: u","error_v2":{"message":"no such table: u","sqlite":{"code":1,"extended_code":1}}}]}"#;
    check(
        &get(follower, "/db/query?db=app&q=SELECT+*+FROM+u"),
        missing,
    );
    assert_eq!(pool(&servers, "other").number("SELECT count(*) FROM u"), 0);
}

#[test]
#[ignore = "needs C dqlite"]
fn follower_reads_are_fresh_under_a_c_leader() {
    needs!(Kind::C);
    let first = testutil::start(Kind::C, Options::quick(1));
    let (member, http) = start(2);
    add_voters(&cluster([&first]), std::slice::from_ref(&member));
    let pool = pool([&first], "app");
    pool.run("CREATE TABLE t (n); INSERT INTO t VALUES (0)");
    let query = |sql: &str| get(&http, &format!("/db/query?level=none&freshness=0s&q={sql}"));
    for n in 1..50 {
        pool.run(&format!("UPDATE t SET n = {n}"));
        let rows =
            format!(r#"{{"results":[{{"columns":["n"],"types":["integer"],"values":[[{n}]]}}]}}"#);
        check(&query("SELECT+n+FROM+t"), &rows);
    }
    pool.run("CREATE TABLE u (n)");
    let response = query("SELECT+n+FROM+u");
    assert!(!response.body.contains("error"), "{response:?}");
    for sql in [
        "WITH+x+AS+(SELECT+1)+DELETE+FROM+t+RETURNING+n",
        "SELECT+n+FROM+none;DELETE+FROM+t",
        "PRAGMA+user_version=7",
    ] {
        let response = query(sql);
        assert!(response.body.contains("error"), "{sql}: {response:?}");
    }
    assert_eq!(pool.number("SELECT n FROM t"), 49);
    assert_eq!(pool.number("PRAGMA user_version"), 0);
}

#[test]
fn queries_cannot_write_and_leave_nothing_behind() {
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    let refused = r#"{"results":[{"error":"a query cannot write: use /db/execute or /db/request","error_v2":{"message":"a query cannot write: use /db/execute or /db/request","sqlite":{"code":8,"extended_code":8}}}]}"#;
    for sql in [
        "DELETE+FROM+t",
        "INSERT+INTO+t+VALUES+(2)+RETURNING+a",
        "PRAGMA+user_version=7",
        "DROP+TABLE+t",
    ] {
        // A PRAGMA that switches the protection off lasts for no other request, however it is hidden.
        for before in ["", "EXPLAIN+", "%EF%BB%BF", "/**/", ";"] {
            get(&http, &format!("/db/query?q={before}PRAGMA+query_only=0"));
        }
        for more in ["", "&level=none", "&transaction"] {
            check(&get(&http, &format!("/db/query?q={sql}{more}")), refused);
        }
    }
    for sql in [
        "PRAGMA delete_database",
        "SELECT 1; DELETE FROM t",
        "COMMIT",
    ] {
        let twice = format!("[{sql:?}, {sql:?}]");
        let response = post(&http, "/db/query?transaction", &twice);
        assert!(response.body.contains("error"), "{sql}: {response:?}");
    }
    assert_eq!(pool.number("SELECT count(*) FROM t"), 1);
    assert_eq!(pool.number("PRAGMA user_version"), 0);

    // Neither settings nor temporary tables reach the next client.
    for sql in [
        "PRAGMA foreign_keys = OFF; DELETE FROM t",
        "CREATE TEMP TABLE mine (a)",
    ] {
        let done = post(&http, "/db/execute", &format!("[{sql:?}]"));
        assert!(!done.body.contains("error"), "{done:?}");
    }
    let both = r#"["PRAGMA foreign_keys", "SELECT * FROM mine"]"#;
    let response = post(&http, "/db/request", both).body;
    assert_contains!(response, r#""values":[[1]]"#, "no such table: mine");
}

#[test]
fn status_works_with_and_without_a_leader() {
    let (mut servers, http) = start_three();
    let status = get(&http[2], "/status");
    assert!(
        status.body.starts_with(r#"{"cluster":{"leader":1,"#),
        "{status:?}"
    );
    let leader = format!(
        r#""store":{{"leader":{{"node_id":"1","addr":"{}"}}}}}}"#,
        servers[0].address()
    );
    assert!(status.body.ends_with(&leader), "{status:?}");
    let nodes = get(&http[2], "/nodes");
    for (at, (server, http)) in servers.iter().zip(&http).enumerate() {
        let node = format!(
            r#""{0}":{{"id":"{0}","api_addr":"http://{http}","addr":"{1}","#,
            at + 1,
            server.address()
        );
        assert!(nodes.body.contains(&node), "{node}\n{nodes:?}");
    }
    check(&get(&http[1], "/readyz"), READY);
    let fill = r#"["CREATE TABLE t (a)", "INSERT INTO t VALUES (7)"]"#;
    post(&http[1], "/db/execute", fill);
    // The data of this node can be read without the others.
    let has_row = || {
        let response = get(&http[1], "/db/query?level=none&q=SELECT+a+FROM+t");
        response
            .body
            .contains("[[7]]")
            .then_some(())
            .ok_or(response)
    };
    retry(TIMEOUT, has_row);

    servers[0].kill().expect("killed");
    servers[2].kill().expect("killed");
    let ready = || get(&http[1], "/readyz");
    let waiting = wait_until(TIMEOUT, ready, |response| response.status == 503);
    let reason = "[+]node ok\n[-]leader does not exist";
    assert!(waiting.body.starts_with(reason), "{waiting:?}");
    assert_eq!(get(&http[1], "/readyz?noleader").status, 200);
    assert_eq!(get(&http[1], "/livez").status, 200);
    let status = get(&http[1], "/status?pretty");
    assert!(status.body.contains("\"leader\": null"), "{status:?}");
    assert!(status.body.contains(r#""level": "critical""#), "{status:?}");
    let refused = post(&http[1], "/db/execute", r#"["INSERT INTO t VALUES (8)"]"#);
    assert!(
        refused.status == 503 && refused.body.contains("no leader"),
        "{refused:?}"
    );
    has_row().expect("as before");
}

#[test]
fn bad_requests_get_a_status_and_a_reason() {
    let (_server, http) = start(1);
    let with = |headers: &[&str], body: &str| ask(&http, "POST", "/db/execute", headers, body);
    let query = |parameters: &str| get(&http, &format!("/db/query?{parameters}"));
    let execute = |body: &str| post(&http, "/db/execute", body);
    let browser = ["User-Agent: Mozilla/5.0"];
    let other_page = [JSON, "Host: localhost", "Origin: http://evil.example"];
    let endless =
        "q=WITH+RECURSIVE+n(i)+AS+(SELECT+1+UNION+ALL+SELECT+i%2B1+FROM+n)+SELECT+max(i)+FROM+n";
    for (response, status, part) in [
        (execute("[1"), 400, "JSON array of statements"),
        (execute("[]"), 400, "no statements"),
        (get(&http, "/db/query"), 400, "q is missing"),
        (query("q=SELECT+1&timeout=5"), 400, "timeout=5"),
        (query("q=SELECT+1&db=a-wal"), 400, "a-wal"),
        (get(&http, "/db/execute"), 405, "POST"),
        (post(&http, "/status", "[]"), 405, "GET"),
        (get(&http, "/db/load"), 405, "POST"),
        (get(&http, "/boot"), 404, "/boot"),
        (with(&browser, r#"["SELECT 1"]"#), 415, "application/json"),
        (
            with(&[JSON, "Host: evil.example"], "[]"),
            403,
            "evil.example",
        ),
        (with(&other_page, "[]"), 403, "evil.example"),
        (query(&format!("timeout=200ms&{endless}")), 504, "200ms"),
    ] {
        assert_eq!(response.status, status, "{response:?}");
        assert!(response.body.starts_with("{\"error\":\""), "{response:?}");
        assert_contains!(response.body, part);
    }
    let large = "POST /db/execute HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 99999999\r\n\r\n";
    assert!(send(&http, large.as_bytes()).starts_with("HTTP/1.1 413 "));
    let wide = get(&http, "/db/query?q=SELECT+hex(zeroblob(9000000))");
    assert!(wide.body.contains("ask for fewer rows"), "{}", wide.status);

    // Connections that stop in the middle of a request do not keep others out.
    let _silent = crowd(&http, 300, "POST /db/exec");
    assert_eq!(get(&http, "/db/query?q=SELECT+1").status, 200);
}

#[test]
fn disconnect_cancels_the_query() {
    let (server, http) = start(1);
    let statements = |count: usize| {
        let list = || cluster([&server]).statements_at(server.address());
        let list = || list().expect("it answers").expect("it runs dq");
        wait_until(TIMEOUT, list, |all| all.len() == count);
    };
    let body = format!("[{ENDLESS:?}]");
    for path in ["/db/query", "/db/query?level=none"] {
        let stream = begin(&http, &request("POST", path, &[JSON], &body));
        statements(1);
        drop(stream);
        statements(0);
    }
}

#[test]
fn dashboard_lists_slow_statements_without_values() {
    let (server, http) = start_with(Options::quick(1).with(&["--slow-statement-ms", "20"]));
    let page = get(&http, "/");
    assert_contains!(page.head, "Content-Security-Policy: default-src 'none'");
    assert!(page.body.starts_with("<!doctype html>"), "{}", page.body);

    let slow = |name: &str| {
        format!(
            "WITH RECURSIVE {name}(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM {name} WHERE i < 1000000) \
             SELECT max(i), ? FROM {name}"
        )
    };
    let pool = pool([&server], "db");
    let mut connection = pool.get().expect("a connection");
    let found: (i64, String) = connection
        .query_one(&slow("text"), ("secret",))
        .expect("read");
    assert_eq!(found, (1_000_000, "secret".to_owned()));
    let mut prepared = connection.prepare(&slow("prepared")).expect("prepared");
    let rows = prepared
        .query(("secret",))
        .and_then(|mut rows| rows.next().map(|row| row.is_some()));
    assert!(rows.expect("read"));
    let query = format!(r#"[["{}", "secret"]]"#, slow("reader"));
    assert_contains!(post(&http, "/db/query?level=none", &query).body, "1000000");
    let facts = get(&http, "/page.json").body;
    assert_contains!(facts, r#""pattern":"WITH RECURSIVE reader"#);
    for text in [facts, server.log()] {
        for name in ["reader", "text", "prepared"] {
            assert_contains!(text, &format!("RECURSIVE {name}"));
        }
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn http_uses_tls_when_the_node_does() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::new();
    let path = |name: &str| dir.path().join(name);
    let node = authority.issue(&path("node"), &["localhost", "127.0.0.1"], Flaw::None);
    let client = authority.issue(&path("client"), &["localhost"], Flaw::ClientsOnly);
    let stranger = Authority::new().issue(&path("other"), &["localhost"], Flaw::None);
    let metrics = free_address().expect("a port");
    let (_server, http) = start_with(Options::quick(1).tls(&node).with(&["--metrics", &metrics]));
    let headers = ["Host: db.example", JSON];
    let create = request("POST", "/db/execute", &headers, r#"["CREATE TABLE t (a)"]"#);
    let mut secured = client.connect(&http).expect("the certificate is good");
    let response = parse(&talk(&mut secured, create.as_bytes()));
    check(&response, DONE);
    // In TLS 1.3 the client learns of the refusal afterwards.
    if let Ok(mut refused) = stranger.connect(&http) {
        assert_eq!(talk(&mut refused, create.as_bytes()), "");
    }
    assert_eq!(parse(&send(&http, create.as_bytes())).status, 400);
    assert_eq!(get(&metrics, "/readyz").status, 200);
}

#[test]
fn sql_is_off_by_default_on_public_addresses() {
    for (arguments, status) in [(&[][..], 403), (&["--http-sql", "on"], 200)] {
        let http = free_address()
            .expect("a port")
            .replace("127.0.0.1", "0.0.0.0");
        let options = Options::quick(1)
            .with(&["--http", &http, "--insecure"])
            .with(arguments);
        let server = testutil::start(Kind::Dq, options);
        testutil::pool([&server], "payroll").run("CREATE TABLE t (a)");
        assert_eq!(get(&http, "/db/query?q=SELECT+1").status, status);
        assert_eq!(post(&http, "/db/execute", r#"["SELECT 1"]"#).status, status);
        assert_eq!(get(&http, "/status").status, 200);
        // Statement texts are as sensitive as the data.
        let page = get(&http, "/page.json").body;
        let is_hidden = page.contains(r#""statements":null"#);
        assert_eq!(is_hidden, status == 403, "{page}");
        assert_eq!(page.contains("payroll"), status == 200, "{page}");
        for path in ["/status", "/metrics", "/nodes"] {
            assert!(!get(&http, path).body.contains("payroll"), "{path}");
        }
    }
}

/// A query that never ends.
const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

#[test]
fn greedy_clients_do_not_starve_others() {
    // This leaves room for 192 connections.
    let (_server, http) = start_with(Options::quick(1).open_files_max(512));
    create_table(&http);
    // They share one address, like clients behind a proxy, and use every available connection.
    let text = |path: &str, sql: &str| request("POST", path, &[JSON], &format!("[{sql:?}]"));
    let endless = text("/db/query?timeout=5m", ENDLESS);
    let create = format!("CREATE TABLE t AS {ENDLESS}");
    let writes = text("/db/execute?db=other&timeout=5m", &create);
    let half = "POST /db/execute HTTP/1.1\r\nContent-Length: 16000000\r\n\r\n[";
    for (count, text) in [(200, half), (40, &endless), (40, &writes), (200, &endless)] {
        let _held = crowd(&http, count, text);
        for _ in 0..3 {
            check(&get(&http, "/readyz"), READY);
        }
        // When all connections are busy, SQL has to wait for one to finish.
        if count < 100 || text == half {
            let two = get(&http, "/db/query?timeout=1m&q=SELECT+2");
            assert!(two.body.contains("[[2]]"), "{count}: {two:?}");
            let done = post(&http, "/db/execute", r#"["INSERT INTO t VALUES (1)"]"#);
            assert!(done.body.contains("rows_affected"), "{count}: {done:?}");
        }
    }
}

#[test]
fn non_voters_find_the_leader() {
    let (first, http) = start(1);
    create_table(&http);
    let (member, http) = start_with(Options::quick(2).with(&["--join", first.address()]));
    let cluster = cluster([&first]);
    for role in [Role::Standby, Role::Spare] {
        retry(TIMEOUT, || {
            let members = cluster.members().expect("it leads");
            let found = members.iter().find(|known| known.id == member.id());
            match found.map(|found| found.role) {
                Some(found) if found == role => Ok(()),
                Some(_) => Err(cluster.assign(member.id(), role).err()),
                None => Err(None),
            }
        });
        let done = post(&http, "/db/execute", r#"["INSERT INTO t VALUES (1)"]"#);
        assert_contains!(done.body, r#""rows_affected":1"#);
        check(
            &get(&http, "/db/query?q=SELECT+count(*)%3E0+AS+n+FROM+t"),
            r#"{"results":[{"columns":["n"],"types":["integer"],"values":[[1]]}]}"#,
        );
        check(&get(&http, "/readyz"), READY);
        let nodes = get(&http, "/nodes?nonvoters");
        let count = nodes.body.matches("\"api_addr\":\"http").count();
        assert_eq!(count, 2, "{nodes:?}");
    }
}

#[test]
fn hundreds_of_clients_keep_their_connections_and_take_turns() {
    if !crate::http_watch::allow_streams(600) {
        return;
    }
    let (server, http) = start_with(Options::default());
    create_table(&http);
    let body = r#"["INSERT INTO t VALUES (1)"]"#;
    let text = format!(
        "POST /db/execute HTTP/1.1\r\n{JSON}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let clients = Vec::from_iter((0..500).map(|_| begin(&http, "")));
    for _ in 0..2 {
        for mut client in &clients {
            client.write_all(text.as_bytes()).expect("sent");
        }
        for client in &clients {
            let mut response = Vec::new();
            BufReader::new(client)
                .read_until(b']', &mut response)
                .expect("a response");
            assert_contains!(String::from_utf8_lossy(&response), "\"rows_affected\":1");
        }
    }
    assert_eq!(
        pool([&server], "app").number("SELECT count(*) FROM t"),
        1000
    );
    assert_eq!(metric(&http, "dq_connections_refused_total"), 0);
}

#[test]
fn request_that_gets_no_turn_has_no_effect() {
    let (server, http) = start_with(Options::default().with(&["--busy-timeout-ms", "600000"]));
    create_table(&http);
    let mut holder = pool([&server], "app").get().expect("a connection");
    holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
    let text = request(
        "POST",
        "/db/execute?timeout=1h",
        &[JSON],
        r#"["INSERT INTO t VALUES (1)"]"#,
    );
    let waiting = crowd(&http, 200, &text);
    wait_until(
        TIMEOUT,
        || post(&http, "/db/execute?timeout=100ms", r#"["SELECT 1"]"#),
        |it| it.status == 503,
    );
    let late = post(&http, "/db/execute?timeout=100ms", r#"["DROP TABLE t"]"#);
    assert_eq!(late.status, 503);
    assert_contains!(late.body, "not started within 100ms");
    check(
        &post(&http, "/db/execute?db=other", r#"["CREATE TABLE t (a)"]"#),
        DONE,
    );
    let read = get(&http, "/db/query?level=none&q=SELECT+count(*)+FROM+t");
    assert_contains!(read.body, "[[0]]");
    holder.execute("COMMIT", ()).expect("committed");
    for mut client in waiting {
        assert_contains!(talk(&mut client, b""), "\"rows_affected\":1");
    }
}

#[test]
fn connections_beyond_the_limit_are_counted_and_logged_once() {
    let (server, http) = start_with(Options::quick(1).open_files_max(512));
    let _idle = crowd(&http, 220, "");
    wait_until(
        TIMEOUT,
        || metric(&http, "dq_connections_refused_total"),
        |count| *count >= 220 - 192,
    );
    assert_eq!(server.log().matches("limit of 192 connections").count(), 1);
}

#[test]
fn connection_limit_spares_a_response_that_is_being_sent() {
    let (_server, http) = start_with(Options::quick(1).open_files_max(512));
    let path = "/db/query?q=SELECT+hex(zeroblob(7000000))";
    let mut reader = begin(&http, &request("GET", path, &[], ""));
    reader.peek(&mut [0]).expect("the response has begun");
    let _idle = crowd(&http, 220, "");
    wait_until(
        TIMEOUT,
        || metric(&http, "dq_connections_refused_total"),
        |count| *count > 0,
    );
    let body = parse(&talk(&mut reader, b"")).body;
    assert!(
        body.len() > 14_000_000 && body.ends_with("]]}]}"),
        "{} bytes",
        body.len()
    );
}

#[test]
fn sessions_are_kept_for_many_databases_up_to_a_limit() {
    let (_server, http) = start_with(Options::quick(1).open_files_max(1024));
    let visit = |databases: usize| {
        for name in 0..databases {
            let response = post(&http, &format!("/db/execute?db={name}"), r#"["SELECT 1"]"#);
            assert_eq!(response.status, 200, "{response:?}");
        }
    };
    visit(40);
    wait_until(
        TIMEOUT,
        || metric(&http, "dq_connections"),
        |open| *open >= 40,
    );
    visit(300);
    wait_until(
        TIMEOUT,
        || metric(&http, "dq_connections"),
        |open| (180..220).contains(open),
    );
}

/// Starts a request whose first statement commits a row, and whose second never ends. Returns once the row is there.
fn begin_endless_write(server: &Server, http: &str, comment: &str) -> TcpStream {
    let pool = pool([server], "app");
    pool.run("CREATE TABLE begun (a)");
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    let body = format!(r#"["INSERT INTO begun VALUES (1) /*{comment}*/", "{endless}"]"#);
    let stream = begin(http, &request("POST", "/db/execute?timeout=1h", &[], &body));
    wait_until(
        TIMEOUT,
        || pool.number("SELECT count(*) FROM begun"),
        |rows| *rows == 1,
    );
    stream
}

#[test]
fn bulk_requests_wait_for_memory_and_small_ones_do_not() {
    let (server, http) = start(1);
    // These count like a million values, but cost nothing to run.
    let commas = ",".repeat(1_000_000);
    let first = begin_endless_write(&server, &http, &commas);
    let bulk = format!(r#"["INSERT INTO begun VALUES (2) /*{commas}*/"]"#);
    let refused = post(&http, "/db/execute?timeout=100ms", &bulk);
    assert!(
        refused.status == 503 && refused.body.contains("large requests"),
        "{refused:?}"
    );
    let mut second = begin(&http, &request("POST", "/db/execute", &[], &bulk));
    let small = post(&http, "/db/execute", r#"["INSERT INTO begun VALUES (3)"]"#);
    assert_contains!(small.body, r#""last_insert_id":2"#);
    drop(first);
    assert_contains!(talk(&mut second, b""), r#""last_insert_id":3"#);
}

#[test]
fn stopping_node_responds_to_unfinished_requests() {
    let (mut server, http) = start(1);
    let mut write = begin_endless_write(&server, &http, "");
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    let others = [
        ("/db/query", format!(r#"["{endless}"]"#)),
        ("/db/load", format!("CREATE TABLE loaded AS {endless}")),
    ];
    let others = others.map(|(path, body)| begin(&http, &request("POST", path, &[], &body)));
    let running = || cluster([&server]).statements_at(server.address());
    let count = || running().expect("it answers").map(|all| all.len());
    wait_until(TIMEOUT, count, |count| *count == Some(3));
    server.stop().expect("it stops");
    assert_contains!(
        talk(&mut write, b""),
        " 200 ",
        "stopping; it may have been carried out"
    );
    for mut stream in others {
        assert_contains!(talk(&mut stream, b""), " 503 ", "the node is stopping");
    }
}

#[test]
fn leader_and_nodes_need_not_wait_for_a_silent_member() {
    let (server, http) = start(1);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    let added = cluster([&server]).add(2, &address, dq_client::Role::Spare);
    added.expect("added");
    for (path, part) in [
        ("/leader", r#""leader":true"#),
        ("/nodes?nonvoters&timeout=200ms", r#""reachable":false"#),
    ] {
        // One response before the default timeout is proof enough. The pause outlasts the cache.
        testutil::wait_for(TIMEOUT, path, || {
            std::thread::sleep(Duration::from_millis(600));
            let began = Instant::now();
            get(&http, path).body.contains(part) && began.elapsed() < Duration::from_secs(2)
        });
    }
}

#[test]
fn spare_forwards_queries_of_level_none() {
    let leader = testutil::single(&[]);
    pool([&leader], "app").run("CREATE TABLE t AS SELECT 42");
    let (_spare, http) = start_with(Options::quick(2).with(&["--join", leader.address()]));
    let query = || post(&http, "/db/query?level=none", r#"["SELECT * FROM t"]"#);
    let response = wait_until(TIMEOUT, query, |response| response.status == 200);
    assert_contains!(response.body, "[[42]]");
}

/// When DNS fails, open connections keep working, but no node can be dialled.
#[test]
fn readyz_sync_needs_no_new_connection_to_the_leader() {
    let mut proxy = Proxy::start(|link| link.forward_bytes(|_| ()));
    let http = [(); 2].map(|()| free_address().expect("a port"));
    let _servers = testutil::joined([
        proxy.in_front_of(Options::stock(1).with(&["--http", &http[0]])),
        Options::stock(2).with(&["--http", &http[1]]),
    ]);
    let probe = |http: &str| get(http, "/readyz?sync&noleader");
    retry(TIMEOUT, || TcpStream::connect(&http[1]));
    wait_until(TIMEOUT, || probe(&http[1]), |it| it.status == 200);
    proxy.refuse();
    for http in &http {
        check(&probe(http), "[+]node ok\n[+]sync ok\n");
    }
}
