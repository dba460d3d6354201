//! Runs three instances of the service on one machine, as in its README, and kills or restarts them under load.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use dq_blackbox::schemas::many_tables;
use dq_blackbox::servers::{Kind, free_address};
use dq_blackbox::testutil::{TIMEOUT, setting, wait_for};
use dq_server::dq_client::{Cluster, Config, MemStore, Pool, Role, Row};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// The least number of notes to write before killing the leader, and again afterwards.
const NOTES: usize = 100;

/// One node of the service, killed when it is dropped.
struct Node {
    command: Command,
    process: Child,
    address: String,
    http: String,
}

impl Node {
    fn spawn(mut command: Command, address: &str, http: &str) -> Node {
        command.args(["--address", address, "--http", http]);
        Node {
            process: command.spawn().expect("it starts"),
            command,
            address: address.to_owned(),
            http: http.to_owned(),
        }
    }

    fn wait_until_ready(&self) {
        wait_for(TIMEOUT, "it is ready", || {
            request_json(&self.http, "GET /notes", "").is_some()
        });
    }

    fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for(TIMEOUT, "it exits", || {
            self.process.try_wait().expect("a child").is_some()
        });
        self.process.wait().expect("it has ended")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        self.process.wait().expect("it has ended");
    }
}

fn free_addresses<const N: usize>() -> [String; N] {
    [(); N].map(|()| free_address().expect("a free port"))
}

/// Starts three nodes, and waits until they are ready.
fn start(dir: &Path) -> Vec<Node> {
    let free = free_addresses::<6>();
    let (nodes, http) = free.split_at(3);
    let start = |(index, (address, http)): (usize, (&String, &String))| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_notes"));
        command.arg("--dir").arg(dir.join(index.to_string()));
        command.args(["--peers", &nodes.join(",")]);
        command.stderr(File::create(dir.join(format!("{index}.log"))).expect("created"));
        Node::spawn(command, address, http)
    };
    let nodes: Vec<Node> = nodes.iter().zip(http).enumerate().map(start).collect();
    nodes.iter().for_each(Node::wait_until_ready);
    let cluster = Cluster::new(Config::new(), MemStore::new([&nodes[0].address]));
    wait_for(TIMEOUT, "all three vote", || {
        cluster
            .members()
            .is_ok_and(|all| all.iter().all(|member| member.role == Role::Voter))
    });
    nodes
}

/// Sends a request, and returns the connection to read the response from.
fn send(http: &str, request: &str, headers: &str, body: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(http)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // HTTP/1.0 avoids chunked encoding: the body simply ends when the connection closes.
    let length = body.len();
    write!(
        stream,
        "{request} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )?;
    Ok(stream)
}

/// Sends a request, and returns the JSON response if its status is 200.
fn request_json(http: &str, request: &str, body: &str) -> Option<Value> {
    let json = "Content-Type: application/json\r\n";
    let mut response = String::new();
    let mut stream = send(http, request, json, body).ok()?;
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.contains(" 200 OK")
        .then(|| serde_json::from_str(body).expect("JSON"))
}

/// Follows the live query as a browser would, until `done` returns true.
fn follow(http: &str, mut done: impl FnMut(Vec<String>) -> bool) {
    let stream = send(http, "GET /events", "", "").expect("it listens");
    for line in BufReader::new(stream).lines() {
        let line = line.expect("another event");
        if let Some(data) = line.strip_prefix("data: ") {
            let notes: Vec<Value> = serde_json::from_str(data).expect("JSON");
            let text = |note: &Value| note["text"].as_str().expect("a text").to_owned();
            if done(notes.iter().map(text).collect()) {
                return;
            }
        }
    }
    panic!("the events have ended");
}

/// `DQ_NOTES_CLIENTS` sets the number of clients.
#[test]
fn leader_crash_fails_no_request_and_loses_no_note() {
    let clients = setting("DQ_NOTES_CLIENTS").unwrap_or(12) as usize;
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = start(dir.path());
    let cluster = || MemStore::new(nodes.iter().map(|node| node.address.as_str()));
    let pool = Pool::connect(cluster(), "notes").expect("there is a leader");
    pool.execute(&many_tables(300), ()).expect("created");
    let leader = Cluster::new(Config::new(), cluster())
        .leader()
        .expect("there is one");
    let leader = nodes.iter().position(|node| node.address == leader.address);
    let leader = nodes.remove(leader.expect("it is one of them"));

    let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
    let notes = || acknowledged.lock().expect("no panic").clone();
    let is_over = Arc::new(AtomicBool::new(false));
    let write = |writer: usize| {
        let (acknowledged, is_over) = (acknowledged.clone(), is_over.clone());
        let http = nodes[writer % 2].http.clone();
        thread::spawn(move || {
            for number in 0.. {
                if is_over.load(Ordering::Relaxed) {
                    return;
                }
                let text = format!("note {number} of {writer}");
                request_json(&http, "POST /notes", &json!({ "text": text }).to_string())
                    .expect("written");
                acknowledged.lock().expect("no panic").insert(text);
                request_json(&http, "GET /notes", "").expect("listed");
            }
        })
    };
    let writers: Vec<_> = (0..clients).map(write).collect();
    let (events, seen) = mpsc::channel();
    let http = nodes[0].http.clone();
    thread::spawn(move || follow(&http, |notes| events.send(notes).is_err()));

    let wait_for_notes = |count| {
        wait_for(TIMEOUT, &format!("{count} notes"), || {
            notes().len() >= count
        })
    };
    wait_for_notes(NOTES.max(5 * clients));
    drop(leader);
    wait_for_notes(notes().len() + NOTES.max(5 * clients));
    is_over.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().expect("no panic");
    }
    let text = |row: &Row<'_>| row.get::<String>(0);
    let all = pool.query("SELECT text FROM note ORDER BY id DESC", (), text);
    let all = all.expect("another one leads");
    let mut missing = notes();
    missing.retain(|note| !all.contains(note));
    assert!(missing.is_empty(), "acknowledged and lost: {missing:?}");
    // Both the existing subscriber and new ones must see the latest notes.
    while seen.recv_timeout(TIMEOUT).expect("another event") != all[..100] {}
    for node in &nodes {
        follow(&node.http, |notes| notes == all[..100]);
    }

    let get = |path: &str| {
        let mut response = String::new();
        let mut stream = send(&nodes[0].http, &format!("GET {path}"), "", "").expect("it listens");
        stream.read_to_string(&mut response).expect("a response");
        response
    };
    let page = get(&format!("/notes?skip={}", all.len() - 3));
    assert!(page.contains(&format!("x-total-count: {}\r", all.len())));
    assert_eq!(page.matches("\"id\"").count(), 3);
    assert_eq!(get("/export").matches("\"tag\":null}\n").count(), all.len());

    let found =
        request_json(&nodes[0].http, "GET /notes?find=note+0+of+3", "").expect("a response");
    assert_eq!(found[0]["text"], "note 0 of 3");
    let (id, version) = (&found[0]["id"], &found[0]["version"]);
    let change = |id: &Value| {
        let body = json!({ "text": "changed", "version": version });
        Accepted::offer(&nodes[1].http, &format!("PUT /notes/{id}"), &body).expect("it is up")
    };
    assert!(change(id).finish(200).contains("changed"));
    // The version is now outdated.
    change(id).finish(409);
    change(&json!(0)).finish(404);
}

/// A request that the service has accepted by responding with `100 Continue`. Its body has not been sent yet.
struct Accepted {
    stream: TcpStream,
    body: String,
}

impl Accepted {
    /// Returns `None` if the instance does not accept the request.
    fn offer(http: &str, request: &str, body: &Value) -> Option<Accepted> {
        const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
        let (mut stream, body) = (TcpStream::connect(http).ok()?, body.to_string());
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        let head = format!(
            "{request} HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\nExpect: 100-continue\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).ok()?;
        let mut response = [0; CONTINUE.len()];
        stream.read_exact(&mut response).ok()?;
        assert_eq!(response, CONTINUE);
        Some(Accepted { stream, body })
    }

    /// Completes the request, checks its status, and returns the body of the response.
    #[track_caller]
    fn finish(mut self, status: u16) -> String {
        let mut response = String::new();
        self.stream.write_all(self.body.as_bytes()).expect("sent");
        self.stream
            .read_to_string(&mut response)
            .expect("a response");
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{response:?}"
        );
        response
            .split_once("\r\n\r\n")
            .expect("a body")
            .1
            .to_owned()
    }
}

/// Adds, edits and lists a note. As a load balancer would, it sends each request to the first instance that accepts it.
fn use_service(instances: &[String]) {
    let write = |request: &str, body: Value| -> Value {
        let offer = |http: &String| Accepted::offer(http, request, &body);
        let accepted = instances.iter().find_map(offer).expect("two are up");
        serde_json::from_str(&accepted.finish(200)).expect("JSON")
    };
    let note = write("POST /notes", json!({ "text": "new" }));
    let edit = json!({ "text": "edited", "version": note["version"] });
    write(&format!("PUT /notes/{}", note["id"]), edit);
    let list = |http: &String| {
        let stream = send(http, "GET /notes", "", "").ok()?;
        BufReader::new(stream).lines().next()?.ok()
    };
    let status = instances.iter().find_map(list).expect("two are up");
    assert_eq!(status, "HTTP/1.0 200 OK");
}

/// Restarts an instance while it has an event stream and an unfinished request, which adds one note.
fn restart(node: &mut Node) {
    let mut events = send(&node.http, "GET /events", "", "").expect("it listens");
    events.read_exact(&mut [0]).expect("the stream begins");
    let slow = Accepted::offer(&node.http, "POST /notes", &json!({ "text": "slow" }));
    let pid = Pid::from_raw(node.process.id().cast_signed());
    kill(pid, Signal::SIGTERM).expect("it runs");
    events
        .read_to_end(&mut Vec::new())
        .expect("the stream ends");
    wait_for(TIMEOUT, "the port is closed", || {
        TcpStream::connect(&node.http).is_err()
    });
    slow.expect("it was accepted").finish(200);
    assert!(node.wait_for_exit().success());
    node.process = node.command.spawn().expect("it starts");
    node.wait_until_ready();
}

#[test]
fn rolling_restart_fails_no_accepted_request() {
    const USERS: usize = 12;
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = start(dir.path());
    let instances: Vec<String> = nodes.iter().map(|node| node.http.clone()).collect();
    let notes = AtomicUsize::new(0);
    let wait_for_load = || {
        let goal = notes.load(Ordering::Relaxed) + 2 * USERS;
        wait_for(TIMEOUT, "more notes", || {
            notes.load(Ordering::Relaxed) >= goal
        });
    };
    thread::scope(|scope| {
        // Every node is restarted, so at least one is the leader at the time.
        let operator = Arc::new(scope.spawn(|| {
            for node in &mut nodes {
                wait_for_load();
                restart(node);
            }
            wait_for_load();
        }));
        for user in 0..USERS {
            let (operator, notes, mut instances) = (operator.clone(), &notes, instances.clone());
            instances.rotate_left(user % 3);
            scope.spawn(move || {
                while !operator.is_finished() {
                    use_service(&instances);
                    notes.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    let pool = Pool::connect(MemStore::new([&nodes[0].address]), "notes").expect("a leader");
    let sql = "SELECT sum(text = 'new'), sum(text = 'edited'), sum(text = 'slow') FROM note";
    let stored: (usize, usize, usize) = pool.query_one(sql, ()).expect("read");
    assert_eq!(stored, (0, notes.into_inner(), 3));
}

#[test]
fn instance_exits_when_its_node_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = start(dir.path());
    // Its log cannot create the next segment, whatever its number. Some of these exist already.
    for number in 1..20 {
        let _ = fs::create_dir(dir.path().join(format!("0/open-{number}")));
    }
    let members = MemStore::new(nodes.iter().map(|node| &node.address));
    let pool = Pool::connect(members, "filler").expect("a leader");
    for table in 0..4 {
        let sql = format!("CREATE TABLE IF NOT EXISTS t{table} AS SELECT zeroblob(4000000)");
        pool.idempotent().execute(&sql, ()).expect("two are left");
    }
    assert_eq!(nodes[0].wait_for_exit().code(), Some(1));
    let log = fs::read_to_string(dir.path().join("0.log")).expect("read");
    assert!(log.contains("Error: StopError"), "{log}");
}

#[test]
fn readiness_needs_a_majority_but_liveness_does_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = start(dir.path());
    let http = nodes[0].http.clone();
    let responds = |request: &str, status: &str| {
        let stream = send(&http, request, "", "").expect("it listens");
        let line = BufReader::new(stream).lines().next().expect("a response");
        line.expect("it is text").contains(status)
    };
    wait_for(TIMEOUT, "it is ready", || responds("GET /readyz", " 200 "));
    nodes.truncate(1);
    wait_for(TIMEOUT, "it is not", || responds("GET /readyz", " 503 "));
    assert!(responds("GET /livez", " 200 ") && responds("GET /metrics", " 200 "));
}

/// As in a new pod, the node's own address leads nowhere, and its peers are missing.
#[test]
fn instance_binds_elsewhere_and_stops_before_it_is_ready() {
    let dir = tempfile::tempdir().expect("a directory");
    let [address, bind, peer, http] = free_addresses();
    let mut command = Command::new(env!("CARGO_BIN_EXE_notes"));
    command.env("DQ_DIR", dir.path()).env("DQ_BIND", &bind);
    command.env("DQ_PEERS", format!("{address},{peer}"));
    let mut node = Node::spawn(command, &address, &http);
    wait_for(TIMEOUT, "it listens", || TcpStream::connect(&bind).is_ok());
    let pid = Pid::from_raw(node.process.id().cast_signed());
    kill(pid, Signal::SIGTERM).expect("it runs");
    assert_eq!(node.wait_for_exit().code(), Some(0));
}

#[test]
fn dq_server_joins_and_serves_live_queries() {
    let dir = tempfile::tempdir().expect("a directory");
    let nodes = start(dir.path());
    let [address, http] = free_addresses();
    let mut command = Command::new(Kind::Dq.program().expect("dq-server is built"));
    command.arg("run").arg("--dir").arg(dir.path().join("3"));
    command.args(["--join", &nodes[0].address]);
    let log = File::create(dir.path().join("3.log")).expect("created");
    command
        .stdout(log.try_clone().expect("a descriptor"))
        .stderr(log);
    let member = Node::spawn(command, &address, &http);
    let watch = "GET /db/watch?db=notes&q=SELECT+text+FROM+note";
    let is_event = |line: &String| line.starts_with("data: ");
    let mut events = None;
    wait_for(TIMEOUT, "the first rows are sent", || {
        let stream = send(&member.http, watch, "", "").ok();
        events = stream.map(|stream| BufReader::new(stream).lines().map_while(Result::ok));
        let first = events.as_mut().and_then(|lines| lines.find(is_event));
        first.is_some_and(|rows| rows.contains("\"columns\""))
    });
    request_json(&nodes[1].http, "POST /notes", r#"{"text": "milk"}"#).expect("written");
    let next = events.and_then(|mut lines| lines.find(is_event));
    let next = next.expect("another event");
    assert!(next.contains("milk"), "{next}");
}
