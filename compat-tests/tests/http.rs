//! SQL and the state of a cluster over HTTP, and clients that want more than their share. Tests of rqlite's interface are
//! in `http_rqlite.rs`.

use std::io::Write;
use std::net::TcpStream;

use compat_tests::http::{Answer, get, parse, post, request, send, talk};
use compat_tests::kit::{self, PATIENCE, Sql, add_voters, cluster, pool, retry};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server, free_address};
use compat_tests::tls::{Authority, Flaw};
use dq_client::Role;

/// Starts a server. Returns it with the address of its HTTP.
fn start(id: u64) -> (Server, String) {
    let http = free_address().expect("a port");
    let options = Options::quick(id).with(&["--http", &http]);
    (kit::start(Kind::Ours, options), http)
}

/// Starts three voters, the first of which leads. Returns them with the addresses of their HTTP.
fn start_three() -> (Vec<Server>, Vec<String>) {
    let (servers, http): (Vec<Server>, Vec<String>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    (servers, http)
}

/// Checks the content of an answer.
#[track_caller]
fn check(answer: &Answer, status: u16, body: &str) {
    assert_eq!((answer.status, answer.body.as_str()), (status, body));
}

#[test]
fn every_node_runs_sql_in_the_forms_of_rqlite() {
    needs!(Kind::Ours);
    let (servers, http) = start_three();
    let follower = &http[1];
    let execute = |path: &str, json: &str| post(follower, &format!("/db/execute{path}"), json);
    let create =
        r#"["CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, data BLOB, on_ BOOLEAN)"]"#;
    check(&execute("", create), 200, r#"{"results":[{}]}"#);
    let insert = r#"[["INSERT INTO t (name, data) VALUES (?, ?)", "first", "x'00ff'"],
        ["INSERT INTO t (name, data, on_) VALUES (:name, :data, :on)", {"name": "second", "data": [1, 2], "on": true}],
        "INSERT INTO t (name) VALUES ('first')", "UPDATE t SET on_ = 0 WHERE id = 1"]"#;
    let unique = r#"{"error":"UNIQUE constraint failed: t.name (code 2067)"}"#;
    let want = format!(
        r#"{{"results":[{{"last_insert_id":1,"rows_affected":1}},{{"last_insert_id":2,"rows_affected":1}},{unique},{{"rows_affected":1}}]}}"#
    );
    check(&execute("", insert), 200, &want);

    // Queries in the URL and in the body, at every level, on every node.
    let values = r#""values":[[1,"first","AP8=",false],[2,"second","AQI=",true]]"#;
    let types = r#""types":["integer","text","blob","boolean"]"#;
    let rows =
        format!(r#"{{"results":[{{"columns":["id","name","data","on_"],{types},{values}}}]}}"#);
    for address in &http {
        for level in ["weak", "linearizable", "strong", "none&freshness=0s"] {
            let path = format!("/db/query?level={level}&q=SELECT+*+FROM+t");
            check(&get(address, &path), 200, &rows);
        }
        retry(PATIENCE, || {
            let answer = get(address, "/db/query?level=none&q=SELECT%20*%20FROM%20t");
            (answer.body == rows).then_some(()).ok_or(answer)
        });
    }
    let by_name = r#"[["SELECT id FROM t WHERE name = :name", {"name": "second"}], ["SELECT id FROM t WHERE id > ?", 9]]"#;
    check(
        &post(follower, "/db/query?associative", by_name),
        200,
        r#"{"results":[{"types":{"id":"integer"},"rows":[{"id":2}]},{"types":{"id":"integer"},"rows":[]}]}"#,
    );

    // A transaction is undone as a whole, and the failure is its last result.
    let failing = r#"["INSERT INTO t (name) VALUES ('third')", "INSERT INTO t (name) VALUES ('first')", "DELETE FROM t"]"#;
    let want = format!(r#"{{"results":[{{"last_insert_id":3,"rows_affected":1}},{unique}]}}"#);
    check(&execute("?transaction", failing), 200, &want);
    for text in ["COMMIT", "DELETE FROM t; END; DELETE FROM t"] {
        let answer = execute("?transaction", &format!("[{text:?}]"));
        assert!(answer.body.contains("not for HTTP"), "{answer:?}");
    }
    // Reads and writes together.
    let both =
        r#"["INSERT INTO t (name) VALUES ('third') RETURNING id", "SELECT count(*) AS n FROM t"]"#;
    check(
        &post(follower, "/db/request?transaction", both),
        200,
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
    check(&other, 200, r#"{"results":[{}]}"#);
    let missing = r#"{"results":[{"error":"no such table: u"}]}"#;
    check(
        &get(follower, "/db/query?db=app&q=SELECT+*+FROM+u"),
        200,
        missing,
    );
    assert_eq!(pool(&servers, "other").number("SELECT count(*) FROM u"), 0);
}

#[test]
fn a_member_reads_the_newest_data_although_c_dqlite_leads() {
    needs!(Kind::C, Kind::Ours);
    let first = kit::start(Kind::C, Options::quick(1));
    let (member, http) = start(2);
    add_voters(&cluster([&first]), std::slice::from_ref(&member));
    let pool = pool([&first], "app");
    pool.run("CREATE TABLE t (n); INSERT INTO t VALUES (0)");
    let query = |sql: &str| get(&http, &format!("/db/query?level=none&freshness=0s&q={sql}"));
    for n in 1..50 {
        pool.run(&format!("UPDATE t SET n = {n}"));
        let rows =
            format!(r#"{{"results":[{{"columns":["n"],"types":["integer"],"values":[[{n}]]}}]}}"#);
        check(&query("SELECT+n+FROM+t"), 200, &rows);
    }
    pool.run("CREATE TABLE u (n)");
    let answer = query("SELECT+n+FROM+u");
    assert!(!answer.body.contains("error"), "{answer:?}");
    for sql in [
        "WITH+x+AS+(SELECT+1)+DELETE+FROM+t+RETURNING+n",
        "SELECT+n+FROM+none;DELETE+FROM+t",
        "PRAGMA+user_version=7",
    ] {
        let answer = query(sql);
        assert!(answer.body.contains("error"), "{sql}: {answer:?}");
    }
    assert_eq!(pool.number("SELECT n FROM t"), 49);
    assert_eq!(pool.number("PRAGMA user_version"), 0);
}

#[test]
fn queries_cannot_write_and_leave_nothing_behind() {
    needs!(Kind::Ours);
    let (server, http) = start(1);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    let refused =
        r#"{"results":[{"error":"a query cannot write: use /db/execute or /db/request"}]}"#;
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
            check(
                &get(&http, &format!("/db/query?q={sql}{more}")),
                200,
                refused,
            );
        }
    }
    for sql in [
        "PRAGMA delete_database",
        "SELECT 1; DELETE FROM t",
        "COMMIT",
    ] {
        let answer = post(
            &http,
            "/db/query?transaction",
            &format!("[{sql:?}, {sql:?}]"),
        );
        assert!(answer.body.contains("error"), "{sql}: {answer:?}");
    }
    assert_eq!(pool.number("SELECT count(*) FROM t"), 1);
    assert_eq!(pool.number("PRAGMA user_version"), 0);

    // Neither settings nor temporary tables reach the next client.
    for sql in ["PRAGMA foreign_keys = OFF", "CREATE TEMP TABLE mine (a)"] {
        let done = post(&http, "/db/execute", &format!("[{sql:?}]"));
        assert!(!done.body.contains("error"), "{done:?}");
    }
    let answer = post(
        &http,
        "/db/request",
        r#"["PRAGMA foreign_keys", "SELECT * FROM mine"]"#,
    );
    assert!(answer.body.contains(r#""values":[[1]]"#), "{answer:?}");
    assert!(answer.body.contains("no such table: mine"), "{answer:?}");
}

#[test]
fn the_state_of_a_cluster_is_told_with_and_without_a_leader() {
    needs!(Kind::Ours);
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
    check(&get(&http[1], "/readyz"), 200, "[+]node ok\n[+]leader ok\n");
    post(
        &http[1],
        "/db/execute",
        r#"["CREATE TABLE t (a)", "INSERT INTO t VALUES (7)"]"#,
    );
    // The data of this node can be read without the others.
    let has_row = || {
        let answer = get(&http[1], "/db/query?level=none&q=SELECT+a+FROM+t");
        answer.body.contains("[[7]]").then_some(()).ok_or(answer)
    };
    retry(PATIENCE, has_row);

    servers[0].kill().expect("killed");
    servers[2].kill().expect("killed");
    let waiting = retry(PATIENCE, || {
        let answer = get(&http[1], "/readyz");
        (answer.status == 503)
            .then_some(answer.clone())
            .ok_or(answer)
    });
    assert!(
        waiting
            .body
            .starts_with("[+]node ok\n[-]leader does not exist"),
        "{waiting:?}"
    );
    assert_eq!(get(&http[1], "/readyz?noleader").status, 200);
    assert_eq!(get(&http[1], "/livez").status, 200);
    let status = get(&http[1], "/status?pretty");
    assert!(status.body.contains("\"leader\": null"), "{status:?}");
    let refused = post(&http[1], "/db/execute", r#"["INSERT INTO t VALUES (8)"]"#);
    assert!(
        refused.status == 503 && refused.body.contains("no leader"),
        "{refused:?}"
    );
    has_row().expect("as before");
}

#[test]
fn mistakes_get_a_status_and_a_reason() {
    needs!(Kind::Ours);
    let (_server, http) = start(1);
    let with = |headers: &[&str], body: &str| {
        parse(&send(
            &http,
            request("POST", "/db/execute", headers, body).as_bytes(),
        ))
    };
    let json = "Content-Type: application/json";
    for (answer, status, part) in [
        (
            post(&http, "/db/execute", "[1"),
            400,
            "JSON array of statements",
        ),
        (post(&http, "/db/execute", "[]"), 400, "no statements"),
        (get(&http, "/db/query"), 400, "q is missing"),
        (
            get(&http, "/db/query?q=SELECT+1&timeout=5"),
            400,
            "timeout=5",
        ),
        (get(&http, "/db/query?q=SELECT+1&db=a-wal"), 400, "a-wal"),
        (get(&http, "/db/execute"), 405, "POST"),
        (post(&http, "/status", "[]"), 405, "GET"),
        (get(&http, "/db/load"), 405, "POST"),
        (get(&http, "/boot"), 404, "/boot"),
        (
            with(&["User-Agent: Mozilla/5.0"], r#"["SELECT 1"]"#),
            415,
            "application/json",
        ),
        (
            with(&[json, "Host: evil.example"], "[]"),
            403,
            "evil.example",
        ),
        (
            with(
                &[json, "Host: localhost", "Origin: http://evil.example"],
                "[]",
            ),
            403,
            "evil.example",
        ),
        (
            get(
                &http,
                "/db/query?timeout=200ms&q=WITH+RECURSIVE+n(i)+AS+(SELECT+1+UNION+ALL+SELECT+i%2B1+FROM+n)+SELECT+max(i)+FROM+n",
            ),
            504,
            "200ms",
        ),
    ] {
        assert_eq!(answer.status, status, "{answer:?}");
        assert!(
            answer.body.starts_with("{\"error\":\"") && answer.body.contains(part),
            "{answer:?}"
        );
    }
    let large = "POST /db/execute HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 99999999\r\n\r\n";
    assert!(send(&http, large.as_bytes()).starts_with("HTTP/1.1 413 "));
    let wide = get(&http, "/db/query?q=SELECT+hex(zeroblob(9000000))");
    assert!(wide.body.contains("ask for fewer rows"), "{}", wide.status);

    // Connections that stop in the middle of a request do not keep others out.
    let mut silent = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(&http).expect("it listens");
        // The oldest may be gone already.
        let _ = stream.write_all(b"POST /db/exec");
        silent.push(stream);
    }
    assert_eq!(get(&http, "/db/query?q=SELECT+1").status, 200);
}

#[test]
fn a_client_that_leaves_ends_its_query() {
    needs!(Kind::Ours);
    let (_server, http) = start(1);
    let sessions = |count: usize| {
        let line = format!("\ndq_sessions {count}\n");
        retry(PATIENCE, || {
            let metrics = get(&http, "/metrics").body;
            metrics.contains(&line).then_some(()).ok_or(metrics)
        });
    };
    sessions(0);
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    let body = format!("[{endless:?}]");
    let text = request(
        "POST",
        "/db/query",
        &["Content-Type: application/json"],
        &body,
    );
    let mut stream = TcpStream::connect(&http).expect("it listens");
    stream.write_all(text.as_bytes()).expect("sent");
    sessions(1);
    drop(stream);
    sessions(0);
}

#[test]
fn the_page_lists_slow_statements_without_their_values() {
    needs!(Kind::Ours);
    let http = free_address().expect("a port");
    let options = Options::quick(1).with(&["--http", &http, "--slow-statement-ms", "20"]);
    let server = kit::start(Kind::Ours, options);
    let page = get(&http, "/");
    assert!(
        page.head
            .contains("Content-Security-Policy: default-src 'none'"),
        "{}",
        page.head
    );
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
    assert!(
        post(&http, "/db/query?level=none", &query)
            .body
            .contains("1000000")
    );
    let facts = get(&http, "/page.json").body;
    for text in [facts, server.log()] {
        assert!(text.contains("RECURSIVE reader"), "{text}");
        assert!(
            text.contains("RECURSIVE text") && text.contains("RECURSIVE prepared"),
            "{text}"
        );
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn http_speaks_tls_where_the_node_does() {
    needs!(Kind::Ours);
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::new();
    let node = authority.issue(
        &dir.path().join("node"),
        &["localhost", "127.0.0.1"],
        Flaw::None,
    );
    let client = authority.issue(
        &dir.path().join("client"),
        &["localhost"],
        Flaw::ClientsOnly,
    );
    let stranger = Authority::new().issue(&dir.path().join("other"), &["localhost"], Flaw::None);
    let (http, metrics) = (
        free_address().expect("a port"),
        free_address().expect("a port"),
    );
    let options = Options {
        tls: Some(node),
        ..Options::quick(1).with(&["--http", &http, "--metrics", &metrics])
    };
    let _server = kit::start(Kind::Ours, options);
    let create = request(
        "POST",
        "/db/execute",
        &["Host: db.example", "Content-Type: application/json"],
        r#"["CREATE TABLE t (a)"]"#,
    );
    let mut secured = client.connect(&http).expect("the certificate is good");
    let answer = parse(&talk(&mut secured, create.as_bytes()));
    check(&answer, 200, r#"{"results":[{}]}"#);
    // In TLS 1.3 the client learns of the refusal afterwards.
    if let Ok(mut refused) = stranger.connect(&http) {
        assert_eq!(talk(&mut refused, create.as_bytes()), "");
    }
    assert!(!send(&http, create.as_bytes()).starts_with("HTTP"));
    assert_eq!(get(&metrics, "/readyz").status, 200);
}

#[test]
fn sql_is_off_where_other_machines_reach_the_port() {
    needs!(Kind::Ours);
    for (arguments, status) in [(&[][..], 403), (&["--http-sql", "on"], 200)] {
        let http = free_address()
            .expect("a port")
            .replace("127.0.0.1", "0.0.0.0");
        let options = Options::quick(1).with(&["--http", &http]).with(arguments);
        let _server = kit::start(Kind::Ours, options);
        assert_eq!(get(&http, "/db/query?q=SELECT+1").status, status);
        assert_eq!(post(&http, "/db/execute", r#"["SELECT 1"]"#).status, status);
        assert_eq!(get(&http, "/status").status, 200);
        // The texts of statements are data.
        let page = get(&http, "/page.json").body;
        let is_hidden = page.contains(r#""statements":null"#);
        assert_eq!(is_hidden, status == 403, "{page}");
    }
}

/// A query that never ends.
const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

#[test]
fn greedy_clients_leave_places_for_others() {
    needs!(Kind::Ours);
    let (_server, http) = start(1);
    let json = ["Content-Type: application/json"];
    check(
        &post(&http, "/db/execute", r#"["CREATE TABLE t (a)"]"#),
        200,
        r#"{"results":[{}]}"#,
    );
    // All have the same address, as clients behind a proxy, and as many connections as there are.
    let endless = request(
        "POST",
        "/db/query?timeout=5m",
        &json,
        &format!("[{ENDLESS:?}]"),
    );
    let writes = request(
        "POST",
        "/db/execute?db=other&timeout=5m",
        &json,
        &format!("[{:?}]", format!("CREATE TABLE t AS {ENDLESS}")),
    );
    let half = "POST /db/execute HTTP/1.1\r\nContent-Length: 16000000\r\n\r\n[";
    for (count, text) in [(200, half), (40, &endless), (40, &writes), (150, &endless)] {
        let mut held = Vec::new();
        for _ in 0..count {
            let mut stream = TcpStream::connect(&http).expect("it listens");
            // It may be closed already.
            let _ = stream.write_all(text.as_bytes());
            held.push(stream);
        }
        for _ in 0..3 {
            check(&get(&http, "/readyz"), 200, "[+]node ok\n[+]leader ok\n");
        }
        // With all connections at work, SQL has to wait until one ends.
        if count < 100 || text == half {
            let two = get(&http, "/db/query?timeout=1m&q=SELECT+2");
            assert!(two.body.contains("[[2]]"), "{count}: {two:?}");
            let done = post(&http, "/db/execute", r#"["INSERT INTO t VALUES (1)"]"#);
            assert!(done.body.contains("rows_affected"), "{count}: {done:?}");
        }
    }
}

#[test]
fn members_without_a_vote_find_the_leader() {
    needs!(Kind::Ours);
    let (first, http) = start(1);
    check(
        &post(&http, "/db/execute", r#"["CREATE TABLE t (a)"]"#),
        200,
        r#"{"results":[{}]}"#,
    );
    let http = free_address().expect("a port");
    let arguments = ["--http", &http, "--join", first.address()];
    let member = kit::start(Kind::Ours, Options::quick(2).with(&arguments));
    let cluster = cluster([&first]);
    for role in [Role::Standby, Role::Spare] {
        retry(PATIENCE, || {
            let members = cluster.members().expect("it leads");
            let found = members.iter().find(|known| known.id == member.id());
            match found.map(|found| found.role) {
                Some(found) if found == role => Ok(()),
                Some(_) => Err(cluster.assign(member.id(), role).err()),
                None => Err(None),
            }
        });
        let done = post(&http, "/db/execute", r#"["INSERT INTO t VALUES (1)"]"#);
        assert!(
            done.body.contains(r#""rows_affected":1"#),
            "{role:?}: {done:?}"
        );
        check(
            &get(&http, "/db/query?q=SELECT+count(*)%3E0+AS+n+FROM+t"),
            200,
            r#"{"results":[{"columns":["n"],"types":["integer"],"values":[[1]]}]}"#,
        );
        check(&get(&http, "/readyz"), 200, "[+]node ok\n[+]leader ok\n");
        let nodes = get(&http, "/nodes?nonvoters");
        assert_eq!(
            nodes.body.matches("\"api_addr\":\"http").count(),
            2,
            "{nodes:?}"
        );
    }
}
