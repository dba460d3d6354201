//! Metrics over HTTP: valid text, correct numbers, and misbehaving clients that harm no others.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::TcpStream;

use dq_blackbox::http::{crowd, get, parse, post, send};
use dq_blackbox::metrics::{Samples, scrape};
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, add_voters, cluster, pool, retry, wait_until};
use dq_client::Pool;

/// Starts a server. Returns it with the address of its metrics.
fn start(id: u64) -> (Server, String) {
    let metrics = free_address().expect("a port");
    let options = Options::quick(id).with(&["--metrics", &metrics]);
    (testutil::start(Kind::Dq, options), metrics)
}

/// Scrapes until `holds` is true.
fn wait(address: &str, what: &str, holds: impl Fn(&Samples) -> bool) {
    retry(TIMEOUT, || {
        let samples = scrape(address);
        holds(&samples).then_some(()).ok_or((what, samples))
    });
}

#[test]
fn metrics_track_node_activity() {
    let (server, metrics) = start(1);
    let pool = pool([&server], "db");
    pool.run("CREATE TABLE t (a UNIQUE)");
    // The samples may be a little old.
    wait(&metrics, "the table", |samples| {
        samples["dq_requests_total{type=\"exec_sql\"}"] > 0.0
            && samples["dq_transactions_total"] > 0.0
    });
    let before = scrape(&metrics);
    for a in 0..3 {
        pool.run_with("INSERT INTO t VALUES (?)", (a,));
    }
    let twice = pool.execute("INSERT INTO t VALUES (1)", ());
    assert!(twice.is_err());
    assert_eq!(pool.rows::<i64>("SELECT a FROM t").len(), 3);
    let asked = |samples: &Samples| samples["dq_requests_total{type=\"query_sql\"}"];
    wait(&metrics, "counted", |samples| {
        asked(samples) > asked(&before)
    });
    let after = scrape(&metrics);

    let moved = |name: &str| after[name] - before.get(name).copied().unwrap_or(0.0);
    for (name, by) in [
        ("dq_transactions_total", 3.0),
        ("dq_requests_total{type=\"exec_sql\"}", 4.0),
        ("dq_requests_total{type=\"query_sql\"}", 1.0),
        ("dq_failures_total{code=\"2067\"}", 1.0),
        ("dq_request_seconds_count{type=\"exec\"}", 4.0),
        ("dq_request_seconds_bucket{type=\"exec\",le=\"+Inf\"}", 4.0),
        ("dq_request_seconds_count{type=\"query\"}", 1.0),
        ("dq_last_index", 3.0),
        ("dq_applied_index", 3.0),
        ("dq_leaderships_total", 0.0),
        ("dq_term", 0.0),
    ] {
        assert_eq!(moved(name), by, "{name}");
    }
    assert!(moved("dq_request_seconds_sum{type=\"exec\"}") > 0.0);
    assert!((1.0..=3.0).contains(&moved("dq_log_write_seconds_count")));
    assert!(moved("dq_log_written_bytes_total") > 3.0 * 4096.0);
    assert!(moved("dq_loop_turn_seconds_count") > 0.0);
    for (name, level) in [
        ("dq_leading", 1.0),
        ("dq_leader_id", 1.0),
        ("dq_databases", 1.0),
        ("dq_sessions", 1.0),
        ("dq_waiting{for=\"write\"}", 0.0),
        ("dq_waiting{for=\"commit\"}", 0.0),
        ("dq_disk_full", 0.0),
    ] {
        assert_eq!(after[name], level, "{name}");
    }
    for name in [
        "dq_memory_bytes{part=\"pages\"}",
        "dq_memory_bytes{part=\"log\"}",
        "dq_disk_bytes{part=\"log\"}",
        "dq_disk_free_bytes",
        "dq_connections",
        "dq_database_bytes",
    ] {
        assert!(after[name] > 0.0, "{name}");
    }
    let member = format!(
        "dq_member{{id=\"1\",address=\"{}\",role=\"voter\"}}",
        server.address()
    );
    assert_eq!(after[&member], 1.0);
    // The names listed in proto-spec/metrics.md, and no others.
    let documented = include_str!("../../../../proto-spec/metrics.md");
    let documented: BTreeSet<&str> = documented
        .split('`')
        .take_while(|text| !text.contains("## Metrics of a volume"))
        .filter(|word| word.starts_with("dq_") && !word.contains([':', '=', '(']))
        .map(|word| word.split('{').next().expect("a name"))
        .collect();
    let body = get(&metrics, "/metrics").body;
    let exported = body.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let exported: BTreeSet<&str> = exported.filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(exported, documented);
    check_dashboard(&pool, &exported);
    let alerts = include_str!("../../../../scripts/package/alerts.yml");
    let conditions: Vec<&str> = alerts
        .lines()
        // The tests of volumes check the metrics of `exec`.
        .filter(|line| line.contains("expr:") && !line.contains("dq_volume_"))
        .collect();
    assert!(conditions.len() >= 9);
    check_names(&conditions, &exported);
}

/// Checks that the metrics in these expressions exist.
fn check_names(expressions: &[impl AsRef<str>], exported: &BTreeSet<&str>) {
    let words = expressions.iter().flat_map(|text| {
        text.as_ref()
            .split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
    });
    for name in words.filter(|word| word.starts_with("dq_")) {
        let family = name.strip_suffix("_bucket").unwrap_or(name);
        assert!(exported.contains(family), "{name}");
    }
}

/// Checks that the dashboard is valid JSON, and shows metrics that exist. The database reads the JSON.
fn check_dashboard(pool: &Pool, exported: &BTreeSet<&str>) {
    let dashboard = include_str!("../../../../scripts/package/grafana.json");
    let queries = "SELECT value FROM json_tree(?) WHERE key IN ('expr', 'query')";
    let queries = pool.query(queries, (dashboard,), |row| row.get::<String>(0));
    let queries = queries.expect("valid JSON");
    assert!(queries.len() > 20);
    check_names(&queries, exported);
}

#[test]
fn metrics_show_replication_lag_and_elections() {
    let (mut servers, metrics): (Vec<Server>, Vec<String>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    let pool = pool(&servers[..1], "db");
    pool.run("CREATE TABLE t (a)");
    let lag = |id: u64| format!("dq_member_lag_entries{{id=\"{id}\"}}");
    wait(&metrics[0], "caught up", |s| {
        s[&lag(2)] == 0.0 && s[&lag(3)] == 0.0
    });
    servers[1].pause().expect("frozen");
    for _ in 0..5 {
        pool.run("INSERT INTO t VALUES (1)");
    }
    wait(&metrics[0], "lagging", |s| {
        s[&lag(2)] >= 5.0 && s[&lag(3)] == 0.0
    });
    servers[1].resume().expect("thawed");
    wait(&metrics[0], "caught up", |s| s[&lag(2)] == 0.0);
    let follower = scrape(&metrics[1]);
    assert_eq!(
        (follower["dq_leading"], follower["dq_leader_id"]),
        (0.0, 1.0)
    );
    assert!(!follower.contains_key(&lag(3)), "only the leader knows");
    let term = follower["dq_term"];

    servers[0].kill().expect("killed");
    let both = || [scrape(&metrics[1]), scrape(&metrics[2])];
    let after = wait_until(TIMEOUT, both, |both| {
        both.iter().any(|samples| samples["dq_leading"] == 1.0)
    });
    for samples in after {
        if samples["dq_leading"] == 1.0 {
            assert!(samples["dq_term"] > term);
            assert!(samples["dq_leaderships_total"] >= 1.0);
            assert!(
                samples["dq_leader_changes_total"] >= 2.0,
                "the first one, and itself"
            );
        }
    }
}

#[test]
fn slow_and_hostile_scrapers_do_not_block_others() {
    let (server, metrics) = start(1);
    let pool = pool([&server], "db");
    pool.run("CREATE TABLE t (a)");

    assert_eq!(get(&metrics, "/metrics?x=1").status, 200);
    for path in ["/livez", "/readyz"] {
        assert_eq!(get(&metrics, path).status, 200);
    }
    // Only these paths are served here, whatever else is served elsewhere.
    for path in ["/", "/status", "/db/query?q=SELECT%201"] {
        assert_eq!(get(&metrics, path).status, 404);
    }
    assert_eq!(post(&metrics, "/metrics", "").status, 405);
    for (request, status) in [
        (&b" / HTTP/1.1\r\n\r\n"[..], 400),
        (b"\xff\x00\xfe\r\n\r\n", 400),
        (b"GET /metrics HTTP/1.0\n\n", 200),
    ] {
        assert_eq!(parse(&send(&metrics, request)).status, status);
    }
    let endless = send(&metrics, &vec![b'x'; 1 << 20]);
    assert!(endless.is_empty() || endless.contains(" 431 "), "{endless}");

    // Many that send nothing, or only the beginning, or do not read the response.
    let mut silent: Vec<TcpStream> = Vec::new();
    for round in 0..20 {
        for begins in ["", "GET /metr", "GET /metrics HTTP/1.1\r\n\r\n"] {
            silent.extend(crowd(&metrics, 1, begins));
        }
        assert_eq!(scrape(&metrics)["dq_leading"], 1.0);
        pool.run_with("INSERT INTO t VALUES (?)", (round,));
    }
    // The oldest connections were closed to admit the last scrape. Do not wait for the 30 s after which any silent one is.
    let mut first = &silent[0];
    first
        .set_read_timeout(Some(std::time::Duration::from_secs(10)))
        .expect("set");
    let gone = first.read(&mut [0]);
    assert!(
        matches!(gone, Ok(0)) || gone.is_err_and(|e| e.kind() != std::io::ErrorKind::WouldBlock)
    );
}

#[test]
fn database_counts_only_once_it_is_written() {
    let (server, metrics) = start(1);
    let mut unwritten = pool([&server], "absent").get().expect("a connection");
    assert_eq!(
        unwritten.query_one::<i64>("SELECT 1", ()).expect("it runs"),
        1
    );
    pool([&server], "app").run("CREATE TABLE t (a)");
    wait(&metrics, "the table", |samples| {
        samples["dq_database_bytes"] >= 8192.0
    });
    let samples = scrape(&metrics);
    assert_eq!(
        (samples["dq_databases"], samples["dq_database_bytes"]),
        (1.0, 8192.0)
    );
}
