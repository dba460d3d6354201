//! Fairness: an ordinary client's small reads and writes are served while greedy clients run. There are one or forty of
//! those, at the same address or another, using the wire protocol or HTTP.
//!
//! The first test applies the session fuzzer's oracle to the real binary. `DQ_SEED` sets the first seed, and
//! `DQ_GREEDY_SECONDS` continues with more. It prints the worst latencies, and fails if `DQ_GREEDY_MS` is set and
//! exceeded.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use dq_blackbox::assert_contains;
use dq_blackbox::http::{JSON, begin, get, post, request, start_with};
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{TIMEOUT, pool, setting, wait_for};
use dq_blackbox::wire::{HANDSHAKE, Wire, connect_from, exec, open, query};

const HERE: Ipv4Addr = Ipv4Addr::LOCALHOST;
const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// What an endless statement computes for each row `n`: nothing, or a single step that would block the event loop.
const STEPS: [&str; 6] = [
    "n",
    "random()",
    "instr(zeroblob(100000) || n, zeroblob(50000) || x'01')",
    "length(randomblob(1000000))",
    "hex(zeroblob(5000)) || n LIKE '%' || replace(hex(zeroblob(500)), '00', '0_') || 'x%'",
    "json_extract('[' || replace(hex(zeroblob(100000)), '00', '1,') || n || ']', '$[#-1]', '$[#-2]')",
];

/// The small requests of the ordinary client.
const SMALL: [&str; 6] = [
    "read",
    "write",
    "new read",
    "new write",
    "HTTP read",
    "HTTP write",
];

#[derive(Debug, Clone, Copy)]
enum Via {
    Wire,
    Http,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    Transaction,
}

/// A node, and its ordinary client.
struct Checker {
    server: Server,
    http: String,
    ordinary: Wire,
}

impl Checker {
    fn start() -> Checker {
        let (server, http) = start_with(Options::default());
        let mut ordinary = Wire::open(&server).expect("opens");
        ordinary.exec("CREATE TABLE t AS SELECT 1 AS a");
        Checker {
            server,
            http,
            ordinary,
        }
    }

    /// Lets greedy clients arrive at once, of which some leave early. Returns the longest time of each of [`SMALL`].
    fn round(&mut self, rng: &mut Rng, via: Via, count: usize, from: Ipv4Addr) -> [Duration; 6] {
        let mut accesses = vec![Access::Read, Access::Write, Access::Transaction];
        // Clients of a single kind take all permits of that kind.
        if rng.percent(75) {
            accesses = vec![*rng.pick(&accesses)];
        }
        let mut greedy: Vec<(TcpStream, Vec<u8>)> = (0..count)
            .map(|number| {
                let (access, step) = (*rng.pick(&accesses), *rng.pick(&STEPS));
                self.greedy(via, from, number, access, step)
            })
            .collect();
        for (stream, request) in &mut greedy {
            stream.write_all(request).expect("sent");
        }
        let mut longest = [Duration::ZERO; 6];
        wait_for(TIMEOUT, "a statement runs", || {
            self.is_served(&mut longest);
            long_statements(&self.server) > 0
        });
        for _ in 0..5 {
            self.is_served(&mut longest);
            if greedy.len() > 1 && rng.percent(30) {
                greedy.swap_remove(rng.below(greedy.len()));
            }
        }
        for (stream, _) in greedy {
            stream.set_nonblocking(true).expect("set");
            let mut response = Vec::new();
            let end = (&stream).read_to_end(&mut response).map_err(|it| it.kind());
            let response = String::from_utf8_lossy(&response);
            let still_runs = (Err(ErrorKind::WouldBlock), "");
            assert_eq!(
                (end, &*response),
                still_runs,
                "a greedy statement has ended"
            );
        }
        // The writes of disconnected clients keep running for 2 s. Only long runs wait for that.
        if accesses == [Access::Read] || setting("DQ_GREEDY_SECONDS").is_some() {
            let has_ended = || long_statements(&self.server) == 0;
            wait_for(TIMEOUT, "the work ends with its clients", has_ended);
        } else {
            *self = Checker::start();
        }
        longest
    }

    /// Returns the connection of a greedy client, and its request. Each one that writes has a database of its own.
    fn greedy(
        &self,
        via: Via,
        from: Ipv4Addr,
        number: usize,
        access: Access,
        step: &str,
    ) -> (TcpStream, Vec<u8>) {
        let rows = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c)";
        let endless = format!("{rows} SELECT count({step}) FROM c");
        let (database, sql) = match access {
            Access::Read => ("read".to_owned(), endless),
            _ => (
                format!("written-{number}"),
                format!("CREATE TABLE t AS {endless}"),
            ),
        };
        if let Via::Http = via {
            let (path, first) = match access {
                Access::Read => ("query?", ""),
                Access::Write => ("execute?", ""),
                Access::Transaction => ("execute?transaction&", r#""CREATE TABLE u (a)", "#),
            };
            let path = format!("/db/{path}db={database}&timeout=1h");
            let body = format!(r#"[{first}"{sql}"]"#);
            let text = request("POST", &path, &[JSON], &body);
            return (connect(&self.http, from), text.into_bytes());
        }
        let mut stream = connect(self.server.address(), from);
        let opening = [&HANDSHAKE[..], &open(database.as_bytes())].concat();
        stream.write_all(&opening).expect("sent");
        stream.read_exact(&mut [0; 16]).expect("the database");
        let request = match access {
            Access::Read => query(&sql),
            Access::Write => exec(&sql),
            Access::Transaction => exec(format!("BEGIN; CREATE TABLE u (a); {sql}")),
        };
        (stream, request)
    }

    /// Makes each of the [`SMALL`] requests, and updates the worst latencies.
    fn is_served(&mut self, longest: &mut [Duration; 6]) {
        let read = "SELECT a FROM t WHERE rowid = 1";
        let write = "INSERT INTO t VALUES (1)";
        let on_wire = |wire: &mut Wire, writes| {
            if writes {
                wire.exec(write);
            } else {
                wire.query(read);
            }
        };
        let over_http = |path: &str, sql: &str, wanted: &str| {
            let path = format!("/db/{path}?db=hostile.db");
            let response = post(&self.http, &path, &format!(r#"["{sql}"]"#)).body;
            assert!(response.contains(wanted), "{response}");
        };
        for (number, longest) in longest.iter_mut().enumerate() {
            let began = Instant::now();
            match number {
                0 | 1 => on_wire(&mut self.ordinary, number == 1),
                2 | 3 => on_wire(&mut Wire::open(&self.server).expect("opens"), number == 3),
                4 => over_http("query", read, r#""values":[[1]]"#),
                _ => over_http("execute", write, r#""rows_affected":1"#),
            }
            *longest = began.elapsed().max(*longest);
        }
        assert_eq!(get(&self.http, "/readyz").status, 200);
    }
}

/// Returns a connection that is reset on drop. After a plain close, the node would wait to see if the client still
/// reads.
fn connect(address: &str, from: Ipv4Addr) -> TcpStream {
    let socket = connect_from(address, from).expect("it listens");
    socket.set_linger(Some(Duration::ZERO)).expect("set");
    socket.into()
}

/// Returns the number of running statements and open transactions.
fn long_statements(server: &Server) -> usize {
    let listed = dq_server(["statements", "--json", "--server", server.address()]).succeeds();
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).expect("an array");
    listed.len()
}

#[test]
fn ordinary_client_is_not_starved() {
    let end = Instant::now() + Duration::from_secs(setting("DQ_GREEDY_SECONDS").unwrap_or(0));
    let mut checker = Checker::start();
    let mut slowest = 0;
    println!("longest times in ms: {SMALL:?}");
    for seed in setting("DQ_SEED").unwrap_or(1).. {
        let mut rng = Rng::new(seed);
        for via in [Via::Wire, Via::Http] {
            for (count, from) in [(1, HERE), (1, ELSEWHERE), (40, HERE), (40, ELSEWHERE)] {
                print!("seed {seed}, {count} at {from} by {via:?}: ");
                let times = checker.round(&mut rng, via, count, from);
                let times = times.map(|time| time.as_millis() as u64);
                println!("{times:?}");
                slowest = times.into_iter().fold(slowest, u64::max);
            }
        }
        if Instant::now() >= end {
            break;
        }
    }
    let most = setting("DQ_GREEDY_MS").unwrap_or(u64::MAX);
    assert!(slowest <= most, "a response took {slowest} ms");
}

/// Waits until `count` writes are queued at the leader.
#[track_caller]
fn wait_for_writers(http: &str, count: usize) {
    let line = format!("dq_waiting{{for=\"write\"}} {count}");
    wait_for(TIMEOUT, &line, || {
        get(http, "/metrics").body.contains(&line)
    });
}

#[test]
fn http_writes_blocked_on_one_database_do_not_starve_another() {
    let (server, http) = start_with(Options::quick(1).with(&["--busy-timeout-ms", "600000"]));
    let locked = "/db/execute?db=hostile.db";
    let other = "/db/execute?db=other&timeout=10s";
    for path in [locked, other] {
        post(&http, path, r#"["CREATE TABLE t (a)"]"#);
    }
    let mut holder = Wire::open(&server).expect("opens");
    holder.exec("BEGIN IMMEDIATE");
    let insert = r#"["INSERT INTO t VALUES (1)"]"#;
    let text = request("POST", locked, &[&format!("Host: {http}"), JSON], insert);
    let _waiting: Vec<TcpStream> = (0..70).map(|_| begin(&http, &text)).collect();
    wait_for_writers(&http, 70);
    let written = post(&http, other, insert).body;
    assert_contains!(written, "\"rows_affected\":1");
}

#[test]
fn http_writes_blocked_on_many_databases_do_not_starve_another() {
    let (server, http) = start_with(Options::quick(1).with(&["--busy-timeout-ms", "600000"]));
    let single = r#"["CREATE TABLE t (a)"]"#;
    let several = r#"["CREATE TABLE u (a)", "CREATE TABLE v (a)"]"#;
    let mut held = Vec::new();
    for (name, body) in [("a", single), ("b", single), ("c", several), ("d", several)] {
        let mut holder = pool([&server], name).get().expect("a connection");
        holder.execute("BEGIN IMMEDIATE", ()).expect("begun");
        let path = format!("/db/execute?db={name}");
        let text = request("POST", &path, &[JSON], body);
        let waiting = (0..20).map(|_| begin(&http, &text));
        held.push((holder, waiting.collect::<Vec<_>>()));
    }
    wait_for_writers(&http, 80);
    for body in [single, several] {
        let written = post(&http, "/db/execute?db=other&timeout=10s", body).body;
        assert!(!written.contains("error"), "{written}");
    }
}
