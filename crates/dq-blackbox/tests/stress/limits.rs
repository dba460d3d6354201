//! The limits in docs/REFERENCE.md: a value at the limit is accepted, and one above it is rejected with a reason,
//! leaving the connection usable. Time limits and limits on client requests are tested in `dq-fuzz/tests/steps/limits.rs`,
//! and limits on large values in `hostile/memory.rs` and `dq-vfs/src/ffi/alloc.rs`.
//!
//! The ignored tests need gigabytes or depend on timing: `cargo test --workspace --test stress limits:: -- --ignored --test-threads 1`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::thread;
use std::time::Duration;

use dq_blackbox::http::{JSON, get, post, request, send, start_with, talk};
use dq_blackbox::metrics::metric;
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::small_disk::SmallDisk;
use dq_blackbox::testutil::{self, Sql, TIMEOUT, fails_with, single};
use dq_blackbox::tls::{Authority, Flaw};
use dq_blackbox::vitals::Vitals;
use dq_blackbox::wire::{HANDSHAKE, Wire, connect_from, exec, open, prepare, query, query_with};
use dq_blackbox::{assert_contains, or_return};
use dq_client::{Config, Role};
use dq_wire::ValueRef;
use dq_wire::header::Header;
use dq_wire::header::response_type::{DB, RESULT, ROWS, STMT};
use dq_wire::sql::Numbering;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Returns a query whose request has a body of this many bytes.
fn query_of(size: u64) -> String {
    let body = |sql: &str| (query(sql).len() - Header::SIZE) as u64;
    let mut sql = "SELECT 7 -- ".to_owned();
    let left = size.checked_sub(body(&sql)).expect("a large request");
    sql.extend(std::iter::repeat_n('x', left as usize));
    assert_eq!(body(&sql), size);
    sql
}

#[test]
fn limits_match_the_manual() {
    let server = single(&["--client-memory-mib=64"]);
    let pool = testutil::pool([&server], "app");
    let mut wire = Wire::open(&server).expect("opens");
    let sevens = |count: usize, between: &str| vec!["7"; count].join(between);
    let body = |more: u64| query_of((64 << 20) - Header::SIZE as u64 + more);
    let blob = |size: u64| format!("SELECT length(zeroblob({size}))");
    let variable = |number: u32| format!("SELECT coalesce(?{number}, 7)");
    let columns = |count| format!("SELECT count(*) FROM (SELECT {})", sevens(count, ","));
    let like = |length: usize| format!("SELECT 7 WHERE 'x' NOT LIKE '{}'", "y".repeat(length));
    let arguments = |count| format!("SELECT max({})", sevens(count, ","));
    let terms = |count| format!("SELECT {}", sevens(count, "+"));
    let compound = |count: usize| vec!["SELECT 7"; count].join(" UNION ");
    for (taken, refused, code, reason) in [
        (body(0), body(8), 18, "the limit is 64 MiB"),
        (blob(1_000_000_000), blob(1_000_000_001), 18, "too big"),
        (variable(250_000), variable(250_001), 1, "variable number"),
        (columns(2000), columns(2001), 1, "too many columns"),
        (like(50_000), like(50_001), 1, "pattern too complex"),
        (arguments(1000), arguments(1001), 1, "too many arguments"),
        (terms(1000), terms(1001), 1, "maximum depth 1000"),
        (compound(500), compound(501), 1, "too many terms"),
    ] {
        println!("{taken:.60}");
        let values = vec![ValueRef::Null; Numbering::of(&taken).texts().len()];
        wire.expect(&query_with(taken.as_bytes(), &values), ROWS);
        let error = fails_with(code, pool.query_one::<i64>(&refused, ()));
        assert_contains!(error, reason);
        assert_eq!(pool.number("SELECT 5"), 5);
    }
    let open =
        |length: usize| Config::new().connect(testutil::store([&server]), &"n".repeat(length));
    assert!(open(504).is_ok());
    assert_contains!(fails_with(14, open(505)), "505 bytes");
}

fn open_from(server: &Server, host: u8) -> io::Result<Wire> {
    let mut wire = Wire::connect_from(server, Ipv4Addr::new(127, 0, 0, host))?;
    wire.shake_hands()?;
    Ok(wire)
}

/// Checks that a node with this open file limit accepts exactly `count` connections.
fn check_connections(open_files: u32, arguments: &[&str], count: usize) {
    let options = Options::default().open_files_max(open_files);
    let server = testutil::start(Kind::Dq, options.with(arguments));
    // The connection that has waited for the start may still count.
    let open = |number: usize| {
        // One address has too few ports for all.
        let from = 1 + (number / 10_000) as u8;
        testutil::retry(TIMEOUT, || open_from(&server, from))
    };
    let mut clients: Vec<Wire> = (0..count).map(open).collect();
    Wire::open(&server).expect_err("one too many");
    let reached = format!("limit of {count} connections reached");
    testutil::wait_for_log(TIMEOUT, &server, &reached);
    for client in &mut clients {
        client.query("SELECT 1");
    }
    clients.pop();
    open(0);
}

#[test]
fn connections_are_limited_by_open_files() {
    check_connections(64 + 100, &[], 100);
}

#[test]
#[ignore = "needs more than 1,024 open files"]
fn http_keeps_its_share_of_the_open_files() {
    let http = free_address().expect("a port");
    let arguments = ["--http", &http, "--http-streams", "100"];
    check_connections(768 + 100 + 900, &arguments, 900);
}

#[test]
#[ignore = "takes up to 5 GB; reaches the limit of 65,536 where a process may open more files than that"]
fn connections_are_limited_to_65536() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).expect("has a limit");
    let files = most.min(70_000);
    setrlimit(Resource::RLIMIT_NOFILE, files, most).expect("may be raised");
    check_connections(files as u32, &[], (files as usize - 64).min(65_536));
}

#[test]
fn member_list_is_limited_to_1_mib() {
    let server = single(&[]);
    let cluster = testutil::cluster([&server]);
    // Abstract sockets with names that are too long for one: nothing is connected to.
    let address = |id: u64, length: usize| format!("@{id:0width$}", width = length - 1);
    let add = |id: u64, length: usize| cluster.add(id, &address(id, length), Role::Spare);
    // The list has a head of 9 bytes, and 10 bytes for each member in addition to its address.
    let mut left = (1 << 20) - 9 - 10 - server.address().len();
    let mut id = 100;
    while left > 4000 {
        add(id, 3000).expect("added");
        (id, left) = (id + 1, left - 3010);
    }
    assert_contains!(fails_with(1, add(id, left - 10 + 1)), "1 MiB");
    add(id, left - 10).expect("it fits");
}

/// Starts an endless statement from each address. Checks that all but one run, and that the last starts when others
/// end.
fn check_long_statements(hosts: impl Iterator<Item = u8>, writes: bool) {
    let (server, http) = with_http(&[]);
    let count =
        "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c";
    let request = if writes {
        // A statement this long does not start on the event loop.
        let comment = "x".repeat(70_000);
        exec(format!("CREATE TABLE t AS {count} -- {comment}"))
    } else {
        query(count)
    };
    let begin = |(number, host): (usize, u8)| {
        let mut wire = Wire::connect_from(&server, Ipv4Addr::new(127, 0, 0, host)).expect("open");
        wire.send(&HANDSHAKE).expect("sent");
        wire.expect(&open(format!("db{number}").as_bytes()), DB);
        wire.send(&request).expect("sent");
        wire
    };
    let mut clients: Vec<Wire> = hosts.enumerate().map(begin).collect();
    let waiting = || metric(&http, "dq_waiting{for=\"thread\"}");
    let threads = || Vitals::of(&server).expect("runs").threads;
    testutil::wait_for(TIMEOUT, "one keeps waiting", || {
        threads() >= clients.len() && (0..10).all(|_| waiting() == 1)
    });
    clients.drain(..2);
    testutil::wait_for(TIMEOUT, "it leaves the queue", || waiting() == 0);
}

#[test]
fn long_statements_are_limited_per_kind_and_address() {
    for writes in [false, true] {
        check_long_statements(1..=128 + 1, writes);
        check_long_statements(std::iter::repeat_n(1, 64 + 1), writes);
    }
}

fn with_http(arguments: &[&str]) -> (Server, String) {
    start_with(Options::default().with(arguments))
}

#[test]
fn pages_over_the_memory_limit_spill_to_disk() {
    let (server, http) = with_http(&["--memory", "4M"]);
    let pool = testutil::pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    // The log keeps a few replaced pages.
    pool.run("INSERT INTO t VALUES (zeroblob(1000 * 4092))");
    assert_eq!(metric(&http, "dq_page_file_bytes"), 0);
    pool.run("INSERT INTO t VALUES (printf('%.*c', 25 * 4092, 'x'))");
    assert!((1..=25 * 4096).contains(&metric(&http, "dq_page_file_bytes")));
    let letters = "SELECT length(a) FROM t WHERE rowid = 2 AND trim(a, 'x') = ''";
    assert_eq!(pool.number(letters), 25 * 4092);
}

#[test]
fn log_entries_over_the_cache_limit_are_read_from_disk() {
    const LIMIT: u64 = 1 << 20;
    let (server, http) = with_http(&["--log-memory-kib", "1024"]);
    let pool = testutil::pool([&server], "app");
    pool.run("CREATE TABLE t (a)");
    let held = || metric(&http, "dq_memory_bytes{part=\"log\"}");
    let write = || pool.run("INSERT INTO t VALUES (zeroblob(10 * 4092))");
    let before = held();
    write();
    let entry = held() - before;
    // Entries differ by a page.
    let rows = (LIMIT - before) / entry - 1;
    for _ in 1..rows {
        write();
    }
    assert!(held() >= before + rows * entry, "all entries stay");
    for _ in 0..3 {
        write();
    }
    // The metric counts the positions of the entries too.
    testutil::wait_for(TIMEOUT, "the oldest entries go", || held() <= LIMIT + 4096);
    let servers = [server, testutil::start_as(2, &Options::default())];
    testutil::add_voters(&testutil::cluster(&servers), &servers[1..]);
    testutil::retry(TIMEOUT, || testutil::cluster(&servers).transfer(Some(2)));
    let count = testutil::pool(&servers[1..], "app").number("SELECT count(*) FROM t");
    assert_eq!(count, rows as i64 + 3);
    assert_eq!(metric(&http, "dq_snapshot_index"), 0);
}

#[test]
fn sqlite_memory_limit_closes_the_largest_client() {
    let (server, http) = with_http(&["--client-memory-mib", "8"]);
    let held = || metric(&http, "dq_memory_bytes{part=\"sqlite\"}");
    // Half a MiB of parameters.
    let statement = prepare(0, b"SELECT ?9999");
    let [mut small, mut large] = [(); 2].map(|()| Wire::open(&server).expect("opens"));
    small.expect(&statement, STMT);
    large.expect(&statement, STMT);
    let before = held();
    large.expect(&statement, STMT);
    let each = held() - before;
    for _ in 0..((8 << 20) - held()) / each {
        large.expect(&statement, STMT);
    }
    large.query("SELECT 1");
    large.send(&statement).expect("sent");
    assert!(large.is_hung_up());
    small.expect(&statement, STMT);
}

#[test]
fn temp_tables_over_the_memory_limit_need_disk_space() {
    let disk = or_return!(SmallDisk::mount_or_skip("512m"));
    let server = testutil::start(Kind::Dq, Options::default().parent_dir(disk.path()));
    let mut wire = Wire::open(&server).expect("opens");
    let mut failure = |mib: u32| {
        // SQLite's cache has 2 MB of the table.
        let sql = format!("CREATE TEMP TABLE t AS SELECT zeroblob({mib} << 20); DROP TABLE t");
        let response = wire.ask(&exec(&sql)).expect("answered");
        response.failure().map(|(code, _)| code)
    };
    assert_eq!([63, 67].map(&mut failure), [None, Some(13)]);
    disk.resize("640m");
    assert_eq!(failure(67), None);
}

#[test]
#[ignore = "takes 6 GB"]
fn row_is_limited_to_2_gib() {
    let server = single(&[]);
    let mut wire = Wire::open(&server).expect("opens");
    let row = |bytes: u64| {
        let rest = bytes - 2_000_000_000;
        query(format!(
            "SELECT zeroblob(1e9), zeroblob(1e9), zeroblob({rest})"
        ))
    };
    assert_eq!(wire.refusal(&row((2 << 30) + 1)).0, 18);
    assert!(wire.expect(&row(2 << 30), ROWS).body.len() > 2 << 30);
}

#[test]
#[ignore = "takes 1 GB"]
fn transaction_is_limited_to_256_mib_while_a_member_is_down() {
    let server = single(&[]);
    let silent = free_address().expect("a port");
    let added = testutil::cluster([&server]).add(2, &silent, Role::Standby);
    added.expect("a standby need not answer");
    let mut wire = Wire::open(&server).expect("opens");
    wire.exec("CREATE TABLE t (a)");
    // The first page and the table's change too.
    let insert = |pages: u32| {
        let bytes = (pages - 2) * 4092 + 1000;
        exec(format!("INSERT INTO t VALUES (zeroblob({bytes}))"))
    };
    let (code, message) = wire.refusal(&insert(65_537));
    assert!(code == 13 && message.contains("node 2"), "{code} {message}");
    wire.expect(&insert(65_536), RESULT);
    let pool = testutil::pool([&server], "hostile.db");
    assert_eq!(pool.number("PRAGMA page_count"), 65_536);
}

#[test]
#[ignore = "writes 2 GiB"]
fn http_upload_is_limited_to_1_gib() {
    let (server, http) = with_http(&[]);
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("small.db");
    let made = rusqlite::Connection::open(&path).expect("opens");
    (made.execute_batch("CREATE TABLE t AS SELECT 7")).expect("written");
    let file = std::fs::read(&path).expect("it is there");
    let status = |size: u64| {
        let mut stream = TcpStream::connect(&http).expect("it listens");
        let binary = ["Content-Type: application/octet-stream"];
        let head = request("POST", "/db/load", &binary, "");
        let head = head.replace("Length: 0", &format!("Length: {size}"));
        // The header of a database tells its pages.
        let body = file.as_slice().chain(io::repeat(0)).take(size);
        io::copy(&mut head.as_bytes().chain(body), &mut stream).expect("sent");
        talk(&mut stream, b"")[9..12].to_owned()
    };
    assert_eq!([(1 << 30) + 1, 1 << 30].map(status), ["413", "200"]);
    assert_eq!(
        testutil::pool([&server], "app").number("SELECT * FROM t"),
        7
    );
}

#[test]
#[ignore = "depends on the clock"]
fn http_head_and_body_time_out_after_30_s_each() {
    let (_server, http) = with_http(&[]);
    let text = request("POST", "/db/query", &[JSON], r#"["SELECT 1"]"#);
    // The status of the response, if the request pauses at the end of its head and at the end of its body.
    let status = |pauses: [u64; 2]| {
        let mut stream = TcpStream::connect(&http).expect("it listens");
        let (head, rest) = text
            .as_bytes()
            .split_at(text.find('[').expect("a body") - 1);
        let (body, end) = rest.split_at(rest.len() - 1);
        for (part, seconds) in [head, body].into_iter().zip(pauses) {
            stream.write_all(part).expect("sent");
            thread::sleep(Duration::from_secs(seconds));
        }
        talk(&mut stream, end).get(9..12).map(str::to_owned)
    };
    let found = thread::scope(|scope| {
        let all = [[29, 29], [31, 0], [0, 31]].map(|pauses| scope.spawn(move || status(pauses)));
        all.map(|one| one.join().expect("no panic"))
    });
    let wanted = [Some("200"), None, Some("408")];
    assert_eq!(found.each_ref().map(Option::as_deref), wanted);
}

#[test]
#[ignore = "depends on the clock, and needs more than 2,048 open files"]
fn tls_handshakes_are_limited_in_time_and_number() {
    let directory = tempfile::tempdir().expect("a directory");
    let files = Authority::new().issue(directory.path(), &["127.0.0.1"], Flaw::None);
    let options = Options::default().tls(&files).open_files_max(4096);
    let server = testutil::start(Kind::Dq, options);
    let connect = || TcpStream::connect(server.address()).expect("it listens");
    let [early, late] = [connect(), connect()];
    let shakes_hands = |stream: &TcpStream, seconds| {
        thread::sleep(Duration::from_secs(seconds));
        let limit = |left| stream.set_read_timeout(Some(left));
        let config = files.config();
        (config.connect(server.address(), stream, limit, TIMEOUT)).is_ok()
    };
    assert!(shakes_hands(&early, 9));
    assert!(!shakes_hands(&late, 2));

    let connect = || Wire::connect(&server).expect("it listens");
    let mut silent: Vec<Wire> = (0..1024).map(|_| connect()).collect();
    let closed = |silent: &[Wire]| {
        thread::sleep(Duration::from_secs(1));
        let is_closed = |wire: &&Wire| wire.is_closed().expect("asked");
        silent.iter().filter(is_closed).count()
    };
    assert_eq!(closed(&silent), 0);
    silent.push(connect());
    assert_eq!(closed(&silent), 1);
}

#[test]
fn http_requests_and_responses_are_limited_in_size() {
    let (_server, http) = with_http(&[]);
    let status = |request: String| send(&http, request.as_bytes())[9..12].to_owned();
    let head = |size: usize| {
        let path = |more| format!("/db/query?q=SELECT+1{}", "+".repeat(more));
        let with = |more| request("GET", &path(more), &[], "");
        with(size - with(0).len())
    };
    assert_eq!(
        [head(64 << 10), head((64 << 10) + 1)].map(status),
        ["200", "431"]
    );

    let body = format!(r#"["SELECT 1"]{}"#, " ".repeat((16 << 20) - 12));
    let taken = request("POST", "/db/query", &[JSON], &body);
    let (announced, _) = taken.split_once('[').expect("a body");
    let refused = announced.replace("16777216", "16777217");
    assert_eq!([taken, refused].map(status), ["200", "413"]);

    let parts = |count: usize| {
        let body = format!(r#"[["SELECT 1"{}]]"#, ",0".repeat(count - 1));
        post(&http, "/db/query", &body).status
    };
    assert_eq!([1_000_000, 1_000_001].map(parts), [200, 400]);

    let is_refused = |size: usize| {
        let path = format!("/db/query?q=SELECT+hex(zeroblob({}))", size / 2);
        get(&http, &path).body.contains("ask for fewer rows")
    };
    assert_eq!([(16 << 20) - 100, 16 << 20].map(is_refused), [false, true]);
}

#[test]
fn http_streams_and_their_queries_are_limited_in_number() {
    let (_server, http) = with_http(&["--http-streams", "64"]);
    let mut open = Vec::new();
    let mut watch = |from: u8, queries: usize| {
        let socket = connect_from(&http, Ipv4Addr::new(127, 0, 0, from));
        let mut stream = TcpStream::from(socket.expect("it listens"));
        let path = format!("/db/watch?{}", vec!["q=SELECT+1"; queries].join("&"));
        let text = request("GET", &path, &[], "");
        stream.write_all(text.as_bytes()).expect("sent");
        let mut line = String::new();
        BufReader::new(&stream)
            .read_line(&mut line)
            .expect("a response");
        open.push(stream);
        line[9..12].to_owned()
    };
    assert_eq!([17, 16].map(|queries| watch(1, queries)), ["400", "200"]);
    for (from, more) in [(1, 47), (2, 16)] {
        for _ in 0..more {
            assert_eq!(watch(from, 1), "200");
        }
        assert_eq!(watch(from, 1), "503");
    }
}
