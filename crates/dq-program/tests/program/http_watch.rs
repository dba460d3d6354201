//! Live queries over HTTP: results are pushed as server-sent events whenever they change.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Child, Command};
use std::time::Duration;

use dq_blackbox::http::{
    Response, ask, begin, get, post, request, send, start, start_three, start_with,
};
use dq_blackbox::load::process::Usage;
use dq_blackbox::metrics::metric;
use dq_blackbox::servers::{Options, free_address};
use dq_blackbox::testutil::{self, TIMEOUT};
use dq_blackbox::{assert_contains, needs};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// An open stream of events.
struct Events(BufReader<TcpStream>);

/// The id and the data of an event.
type Event = (String, String);

impl Events {
    fn open(http: &str, queries: &str, last: &str) -> Events {
        // With HTTP/1.0, the content is not in chunks.
        let request = format!(
            "GET /db/watch?{queries} HTTP/1.0\r\nHost: {http}\r\nLast-Event-ID: {last}\r\n\r\n"
        );
        Events::accept(begin(http, &request))
    }

    /// Reads the head of the response to a request that has been sent.
    fn accept(stream: TcpStream) -> Events {
        let mut events = Events(BufReader::new(stream));
        let head: Vec<String> = std::iter::from_fn(|| events.line())
            .take_while(|line| !line.is_empty())
            .collect();
        assert!(head[0].ends_with(" 200 OK"), "{head:?}");
        let kind = "Content-Type: text/event-stream".to_owned();
        assert!(head.contains(&kind), "{head:?}");
        events
    }

    /// Returns the next line, or `None` at the end.
    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let length = self
            .0
            .read_line(&mut line)
            .expect("a line or the end of the stream");
        (length > 0).then(|| line.trim_end().to_owned())
    }

    /// Returns the next event, or `None` at the end.
    fn next(&mut self) -> Option<Event> {
        let mut id = String::new();
        loop {
            let line = self.line()?;
            if let Some(given) = line.strip_prefix("id: ") {
                given.clone_into(&mut id);
            } else if let Some(data) = line.strip_prefix("data: ") {
                return Some((id, data.to_owned()));
            }
        }
    }

    #[track_caller]
    fn expect(&mut self, data: &str) -> String {
        let (id, found) = self.next().expect("an event");
        assert_eq!(found, data);
        id
    }
}

fn execute(http: &str, sql: &str) {
    let response = post(http, "/db/execute", &format!("[{sql:?}]"));
    assert!(
        response.status == 200 && !response.body.contains("error"),
        "{response:?}"
    );
}

fn rows(query: usize, column: &str, values: &str) -> String {
    let types = r#""types":["integer"]"#;
    format!(
        r#"{{"query":{query},"results":[{{"columns":["{column}"],{types},"values":{values}}}]}}"#
    )
}

#[test]
fn watch_streams_changes_and_resumes_on_another_node() {
    let (mut servers, http) = start_three();
    for sql in [
        "CREATE TABLE a (n INTEGER); INSERT INTO a VALUES (1)",
        "CREATE TABLE b (m INTEGER); INSERT INTO b VALUES (2)",
    ] {
        execute(&http[0], sql);
    }

    let queries = "q=SELECT+n+FROM+a&q=SELECT+m+FROM+b";
    let mut events = Events::open(&http[2], queries, "");
    let mut first = [events.next(), events.next()].map(|event| event.expect("two results").1);
    first.sort();
    assert_eq!(first, [rows(0, "n", "[[1]]"), rows(1, "m", "[[2]]")]);
    execute(&http[1], "INSERT INTO a VALUES (3)");
    events.expect(&rows(0, "n", "[[1],[3]]"));
    execute(&http[1], "UPDATE b SET m = 4");
    let last = events.expect(&rows(1, "m", "[[4]]"));

    // The node stops, and the stream ends. Another node sends only what is new.
    servers.pop().expect("three").stop().expect("it stops");
    assert_eq!(events.next(), None);
    execute(&http[0], "UPDATE b SET m = 5");
    let mut events = Events::open(&http[1], queries, &last);
    let last = events.expect(&rows(1, "m", "[[5]]"));
    execute(&http[0], "DELETE FROM a WHERE n = 1");
    events.expect(&rows(0, "n", "[[3]]"));

    // Without a majority it ends, too.
    let fresh = format!("{queries}&level=none&freshness=1s");
    let mut events = Events::open(&http[1], &fresh, &last);
    events.expect(&rows(0, "n", "[[3]]"));
    servers.remove(0).kill().expect("killed");
    assert_eq!(events.next(), None);
}

#[test]
fn watch_rejects_bad_requests_and_waits_for_missing_tables() {
    let (_server, http) = start(1);
    let check = |response: &Response, status: u16, part: &str| {
        assert_eq!(response.status, status, "{response:?}");
        assert_contains!(response.body, part);
    };
    let many = "&q=SELECT+1".repeat(17);
    for (query, part) in [
        ("", "q is missing"),
        ("q=", "q is missing"),
        ("q=SELECT+1&q=", "q is missing"),
        (&many[1..], "16 queries"),
        ("q=SELEC+1", "only queries"),
        ("q=SELECT+1+FROM", "incomplete input"),
        ("q=SELECT+1;SELECT+2", "tail"),
        ("q=CREATE+TABLE+t+(n)", "only queries"),
        ("q=PRAGMA+user_version=3", "only queries"),
        ("q=SELECT+?", "parameter"),
        ("q=SELECT+1&db=a-wal", "a-wal"),
        ("q=SELECT+1&level=none&freshness=5", "freshness=5"),
    ] {
        check(&get(&http, &format!("/db/watch?{query}")), 400, part);
    }
    check(&post(&http, "/db/watch?q=SELECT+1", "[]"), 405, "GET");
    let from = ["Host: localhost", "Origin: http://evil.example"];
    let other = ask(&http, "GET", "/db/watch?q=SELECT+1", &from, "");
    check(&other, 403, "evil.example");

    let mut events = Events::open(&http, "q=SELECT+n+FROM+t", "nonsense");
    events.expect(r#"{"query":0,"results":[{"error":"no such table: t","error_v2":{"message":"no such table: t","sqlite":{"code":1,"extended_code":1}}}]}"#);
    execute(&http, "CREATE TABLE t (n INTEGER)");
    events.expect(r#"{"query":0,"results":[{"columns":["n"],"types":["integer"]}]}"#);
    execute(&http, "INSERT INTO t VALUES (7)");
    events.expect(&rows(0, "n", "[[7]]"));
}

#[test]
fn watches_do_not_starve_other_requests() {
    let (_server, http) = start_with(Options::quick(1).with(&["--http-streams", "200"]));
    let endless =
        "q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+SELECT+n%2B1+FROM+c)+SELECT+max(n)+FROM+c";
    let mut open = Vec::new();
    let refused = loop {
        // The head comes before the first result.
        let request = format!("GET /db/watch?{endless} HTTP/1.0\r\nHost: {http}\r\n\r\n");
        let mut stream = BufReader::new(begin(&http, &request));
        let mut line = String::new();
        stream.read_line(&mut line).expect("a response");
        open.push(stream);
        if !line.contains(" 200 ") {
            break line;
        }
    };
    assert_contains!(refused, " 503 ");
    assert_eq!(open.len(), 150 + 1, "three quarters, and the refused one");
    assert_eq!(get(&http, "/db/query?q=SELECT+1").status, 200);
    drop(open);
    // Disconnecting clients free their slots.
    testutil::wait_for(TIMEOUT, "a free stream slot", || {
        std::thread::sleep(Duration::from_millis(20));
        let stream = request("HEAD", "/db/watch?q=SELECT+1", &["Host: localhost"], "");
        send(&http, stream.as_bytes()).starts_with("HTTP/1.1 200")
    });
}

/// Lets this process open `count` streams, and returns whether a node may as well.
pub(crate) fn allow_streams(count: u64) -> bool {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("may be raised");
    let is_enough = hard >= 4 * count;
    if !is_enough {
        dq_blackbox::servers::skip(&format!("{count} streams need more than {hard} open files"));
    }
    is_enough
}

/// Opens streams of table `a` in bursts, as browsers do after a restart, and reads their first results.
fn open_many(http: &str, count: usize, values: &str) -> Vec<Events> {
    let request = format!("GET /db/watch?q=SELECT+n+FROM+a HTTP/1.0\r\nHost: {http}\r\n\r\n");
    let mut all = Vec::new();
    while all.len() < count {
        let burst: Vec<TcpStream> = (0..250).map(|_| begin(http, &request)).collect();
        all.extend(burst.into_iter().map(Events::accept));
    }
    for events in &mut all {
        events.expect(&rows(0, "n", values));
    }
    all
}

const TWO_TABLES: &str = "CREATE TABLE a (n INTEGER); INSERT INTO a VALUES (1); CREATE TABLE b (m INTEGER); INSERT INTO b VALUES (1)";

#[test]
fn streams_by_the_thousand_ignore_other_tables_and_all_get_changes() {
    if !allow_streams(2000) {
        return;
    }
    // Default timeouts, so that a slow machine does not end the streams.
    let (_server, http) = start_with(Options::default());
    execute(&http, TWO_TABLES);
    let mut all = open_many(&http, 2000, "[[1]]");
    let runs = || metric(&http, "dq_watch_runs_total");
    testutil::wait_for(TIMEOUT, "the first runs", || runs() >= 2000);
    for _ in 0..20 {
        execute(&http, "UPDATE b SET m = m + 1");
    }
    execute(&http, "UPDATE a SET n = 2");
    for events in &mut all {
        events.expect(&rows(0, "n", "[[2]]"));
    }
    assert!(
        runs() <= 2 * 2000,
        "only the write to their table reruns them"
    );
    drop(all);
    testutil::wait_for(TIMEOUT, "no watches", || metric(&http, "dq_watches") == 0);
}

#[test]
fn streams_stay_within_the_open_file_limit() {
    let (server, http) = start_with(Options::quick(1).open_files_max(1024));
    assert_contains!(
        server.log(),
        "116 can be watch streams",
        "from 1024 to 32704"
    );
    let _open: Vec<Events> = (0..87)
        .map(|_| Events::open(&http, "q=SELECT+1", ""))
        .collect();
    let refused = get(&http, "/db/watch?q=SELECT+1");
    assert_eq!(refused.status, 503);
    assert_contains!(refused.body, "--http-streams");
}

/// Prints the memory and CPU time that idle streams cost.
#[test]
#[ignore = "a benchmark"]
fn idle_streams_benchmark() {
    const WRITES: u32 = 2000;
    if !allow_streams(2000) {
        return;
    }
    // Two nodes take turns, so that other load on the machine affects both alike.
    let nodes = [0, 2000].map(|count| {
        let (server, http) = start_with(Options::default());
        execute(&http, TWO_TABLES);
        let streams = open_many(&http, count, "[[1]]");
        (server, http, streams)
    });
    for round in 1..=5 {
        for (server, http, streams) in &nodes {
            let cpu_us = || Usage::of(&[server.pid().expect("it runs")]).cpu_us;
            let start = cpu_us();
            std::thread::sleep(Duration::from_secs(if round == 1 { 15 } else { 0 }));
            let before = cpu_us();
            let time = testutil::time(|| {
                (0..WRITES).for_each(|_| execute(http, "UPDATE b SET m = m + 1"));
            });
            println!(
                "round {round}, {} streams: {} KiB, {} us of CPU in the pause; per write {:?}, {} us of CPU",
                streams.len(),
                server.memory_kib("VmRSS").expect("it runs"),
                before - start,
                time / WRITES,
                (cpu_us() - before) / u64::from(WRITES),
            );
        }
    }
}

/// nginx with default settings, which serves a node below `/dq/`.
struct Nginx {
    process: Child,
    address: String,
    _directory: tempfile::TempDir,
}

impl Nginx {
    fn start(http: &str) -> Nginx {
        let directory = tempfile::tempdir().expect("a directory");
        let address = free_address().expect("a port");
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}}
            http {{
                access_log off;
                client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
                server {{ listen {address}; location /dq/ {{ proxy_pass http://{http}/; }} }}
            }}"
        );
        std::fs::write(directory.path().join("nginx.conf"), config).expect("written");
        let mut command = Command::new("nginx");
        command
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(directory.path());
        let nginx = Nginx {
            process: command.spawn().expect("nginx starts"),
            address,
            _directory: directory,
        };
        testutil::retry(TIMEOUT, || TcpStream::connect(&nginx.address));
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_passes_events_on_at_once() {
    needs!("nginx");
    let (_server, http) = start(1);
    let nginx = Nginx::start(&http);
    execute(&http, TWO_TABLES);
    let request = "GET /dq/db/watch?q=SELECT+n+FROM+a HTTP/1.0\r\nHost: notes.example\r\n\r\n";
    let mut events = Events::accept(begin(&nginx.address, request));
    events.expect(&rows(0, "n", "[[1]]"));
    execute(&http, "UPDATE a SET n = 2");
    events.expect(&rows(0, "n", "[[2]]"));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_serves_the_dashboard_below_a_path() {
    needs!("nginx");
    let (_server, http) = start(1);
    let nginx = Nginx::start(&http);
    assert_contains!(get(&nginx.address, "/dq/").body, r#"src="page/main.js""#);
    for path in ["page/main.js", "page.json", "status"] {
        assert_eq!(get(&nginx.address, &format!("/dq/{path}")).status, 200);
    }
    for (site, status) in [
        ("same-origin", 200),
        ("same-site", 403),
        ("cross-site", 403),
    ] {
        let headers = [
            "Host: notes.example",
            "Origin: https://notes.example",
            &format!("Sec-Fetch-Site: {site}"),
            "Content-Type: application/json",
        ];
        let response = ask(
            &nginx.address,
            "POST",
            "/dq/db/request",
            &headers,
            r#"["SELECT 1"]"#,
        );
        assert_eq!(response.status, status, "{response:?}");
    }
}
