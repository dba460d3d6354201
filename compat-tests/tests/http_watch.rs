//! Live queries over HTTP: results are pushed as server-sent events whenever they change.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Duration;

use compat_tests::http::{Response, ask, begin, get, post, request, send, start, start_three};
use compat_tests::servers::Kind;
use compat_tests::testutil::{self, TIMEOUT};
use compat_tests::{assert_contains, needs};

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
        let mut events = Events(BufReader::new(begin(http, &request)));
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
        let length = self.0.read_line(&mut line).expect("it goes on or ends");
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
    needs!(Kind::Dq);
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
    needs!(Kind::Dq);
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
    events.expect(r#"{"query":0,"results":[{"error":"no such table: t"}]}"#);
    execute(&http, "CREATE TABLE t (n INTEGER)");
    events.expect(r#"{"query":0,"results":[{"columns":["n"],"types":["integer"]}]}"#);
    execute(&http, "INSERT INTO t VALUES (7)");
    events.expect(&rows(0, "n", "[[7]]"));
}

#[test]
fn watches_do_not_starve_other_requests() {
    needs!(Kind::Dq);
    let (_server, http) = start(1);
    let endless =
        "q=WITH+RECURSIVE+c(n)+AS+(SELECT+1+UNION+ALL+SELECT+n%2B1+FROM+c)+SELECT+max(n)+FROM+c";
    let mut open = Vec::new();
    let refused = loop {
        // The head comes before the first result.
        let request = format!("GET /db/watch?{endless} HTTP/1.0\r\nHost: {http}\r\n\r\n");
        let mut stream = BufReader::new(begin(&http, &request));
        let mut line = String::new();
        stream.read_line(&mut line).expect("an answer");
        open.push(stream);
        if !line.contains(" 200 ") {
            break line;
        }
    };
    assert_contains!(refused, " 503 ");
    assert!(open.len() > 40, "{}", open.len());
    assert_eq!(get(&http, "/db/query?q=SELECT+1").status, 200);
    drop(open);
    // Disconnecting clients free their slots.
    testutil::wait_for(TIMEOUT, "a place", || {
        std::thread::sleep(Duration::from_millis(20));
        let stream = request("HEAD", "/db/watch?q=SELECT+1", &["Host: localhost"], "");
        send(&http, stream.as_bytes()).starts_with("HTTP/1.1 200")
    });
}
