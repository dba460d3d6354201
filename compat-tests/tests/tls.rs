//! Nodes and clients with TLS: a cluster works as without it, certificates of other authorities are refused, and
//! refused clients harm no others.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

use compat_tests::conformance::Frame;
use compat_tests::hostile::Wire;
use compat_tests::kit::{self, PATIENCE, Sql, start};
use compat_tests::needs;
use compat_tests::program::Run;
use compat_tests::servers::{Kind, Options, Server, find_in_path_or_skip, free_address};
use compat_tests::tls::{Authority, Files, Flaw, Secured};
use dq_client::{Cluster, Config, MemStore, Pool, Role};
use dq_wire::header::{Header, PROTOCOL_V1};
use dq_wire::raft_rpc::encode_connect;
use dq_wire::{Request, Response};
use tempfile::TempDir;

fn config(files: &Files) -> Config {
    Config::new()
        .tls(files.config())
        .acquire_timeout(PATIENCE)
        .request_timeout(Some(PATIENCE))
}

fn pool<'s>(files: &Files, servers: impl IntoIterator<Item = &'s Server>) -> Pool {
    kit::pool_with(config(files), servers, "db")
}

/// Starts node 1, which leads.
fn single(files: &Files) -> Server {
    start(Kind::Ours, with_tls(files))
}

fn with_tls(files: &Files) -> Options {
    Options {
        tls: Some(files.clone()),
        ..Options::default()
    }
}

/// Returns the number of voters that this very node knows.
fn voters(files: &Files, server: &Server) -> io::Result<usize> {
    count_voters(files.connect(server.address())?)
}

/// Returns the number of voters that the node at the other end of this connection knows.
fn count_voters(mut stream: impl Read + Write) -> io::Result<usize> {
    let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
    Request::Cluster { format: 1 }.encode(&mut bytes);
    stream.write_all(&bytes)?;
    match Frame::read(stream)?.response().map_err(io::Error::other)? {
        Response::Servers { list } => Ok(list
            .iter()
            .filter(|server| server.role == Role::Voter)
            .count()),
        other => Err(io::Error::other(format!("{other:?}"))),
    }
}

fn is_alive(files: &Files, server: &Server) {
    let pool = pool(files, [server]);
    let one = pool.query("SELECT 1", (), |row| row.get::<i64>(0));
    assert_eq!(one.expect("served"), [1]);
}

fn wait_for(what: &str, holds: impl FnMut() -> bool) {
    kit::wait_for(PATIENCE, what, holds);
}

/// Returns the error for a client with these settings.
fn refusal(config: Config, server: &Server) -> String {
    let cluster = Cluster::new(config, MemStore::new([server.address()]));
    let error = cluster
        .describe(server.address())
        .expect_err("it is not let in");
    error.to_string()
}

#[test]
fn a_cluster_with_tls_survives_its_leader_and_sends_snapshots() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let authority = Authority::new();
    let names = ["127.0.0.1", "node.example"];
    let files = |name: &str| authority.issue(&dir.path().join(name), &names, Flaw::None);
    let client = authority.issue(&dir.path().join("client"), &[], Flaw::ClientsOnly);
    let node = |id: u64, join: Option<&Server>| {
        let options = Options {
            arguments: Vec::new(),
            tls: Some(files(&format!("node{id}"))),
            ..Options::quick(id)
        };
        let options = options.with(&[
            "--snapshot-threshold=16",
            "--snapshot-trailing=16",
            "--tls-node-name=node.example",
        ]);
        let join = join.map(|first| ["--join", first.address()]);
        start(
            Kind::Ours,
            options.with(join.as_ref().map_or(&[], |join| join)),
        )
    };
    let mut servers = vec![node(1, None)];
    let filler = pool(&client, &servers);
    filler.run("CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB)");
    for _ in 0..40 {
        filler.run("INSERT INTO t (body) VALUES (randomblob(100000))");
    }
    // More than a TLS record can hold, in either direction.
    let large = vec![0x5a_u8; 3 << 20];
    filler.run_with("INSERT INTO t (body) VALUES (?)", (large.clone(),));
    let bodies = filler.query("SELECT body FROM t ORDER BY id", (), |row| {
        row.get::<Vec<u8>>(0)
    });
    let bodies = bodies.expect("read");
    assert_eq!(bodies.len(), 41);
    assert!(bodies.last() == Some(&large), "it came back as it went");
    // The beginning of the log is gone, so they need a snapshot.
    servers.push(node(2, Some(&servers[0])));
    servers.push(node(3, Some(&servers[0])));
    // All nodes have to know: one that only has the change in its log uses the configuration before it.
    wait_for("three nodes vote", || {
        servers
            .iter()
            .all(|server| voters(&client, server).is_ok_and(|count| count == 3))
    });
    for server in &servers[1..] {
        let log = server.log();
        assert!(log.contains("snapshot"), "none was received: {log}");
    }

    let first = pool(&client, &servers);
    let leader = first.cluster().leader().expect("there is a leader");
    let index = servers
        .iter()
        .position(|server| server.address() == leader.address)
        .expect("one of ours");
    servers[index].kill().expect("killed");
    wait_for("another leads and takes writes", || {
        first
            .execute("INSERT INTO t (body) VALUES (zeroblob(1))", ())
            .is_ok()
    });
    let count = first.query("SELECT count(*) FROM t", (), |row| row.get::<i64>(0));
    assert!(count.expect("read") >= vec![42], "nothing is lost");
    servers[index].start_again().expect("it comes back");
    wait_for("it is a follower", || {
        servers[index]
            .probe_leader()
            .is_ok_and(|leader| !leader.is_empty() && leader != servers[index].address())
    });
}

fn raw(server: &Server) -> TcpStream {
    let stream = TcpStream::connect(server.address()).expect("connects");
    stream.set_read_timeout(Some(PATIENCE)).expect("set");
    stream
}

/// Reads until the server ends the connection, in any way.
fn ends(mut stream: TcpStream) {
    match stream.read_to_end(&mut Vec::new()) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

#[test]
fn unfinished_handshakes_end_in_time_and_make_room_for_others() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let server = small(&files);
    let half: Vec<TcpStream> = (0..100)
        .map(|_| {
            let mut stream = raw(&server);
            stream.write_all(&[22, 3, 1, 2, 0, 1]).expect("sent");
            stream
        })
        .collect();
    is_alive(&files, &server);
    half.into_iter().for_each(ends);
    let log = server.log();
    assert!(log.contains("too many handshakes"), "{log}");
}

/// Starts a server with room for 64 connections, of which 32 may be TLS handshakes.
fn small(files: &Files) -> Server {
    let options = Options {
        open_files_max: Some(128),
        ..with_tls(files)
    };
    start(Kind::Ours, options)
}

/// Source of silent connections; other clients are at 127.0.0.1.
const OTHER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Opens many silent connections, of which the server keeps `kept` at most.
fn flood(server: &Server, source: Ipv4Addr, kept: usize) -> Vec<Wire> {
    let silent: Vec<Wire> = (0..100)
        .map(|_| Wire::connect_from(server, source).expect("connects"))
        .collect();
    wait_for("the server closes silent connections", || {
        let is_open = |wire: &&Wire| !wire.is_closed().expect("asked");
        silent.iter().filter(is_open).count() <= kept
    });
    silent
}

/// Calls `then` once the server has taken part in the handshake.
struct Interrupted<'s, F> {
    stream: &'s TcpStream,
    then: Option<F>,
}

impl<F: FnOnce()> Read for Interrupted<'_, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(into)?;
        if let Some(then) = self.then.take() {
            then();
        }
        Ok(count)
    }
}

impl<F> Write for Interrupted<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

#[test]
fn silent_handshakes_of_one_address_end_no_others() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let server = small(&files);
    let stream = raw(&server);
    let mut silent = flood(&server, OTHER, 32);
    let interrupted = Interrupted {
        stream: &stream,
        // From the same address now; but this handshake has begun.
        then: Some(|| silent.extend(flood(&server, Ipv4Addr::LOCALHOST, 32))),
    };
    let limit = |left| stream.set_read_timeout(Some(left));
    let session = files
        .config()
        .connect(server.address(), interrupted, limit, PATIENCE)
        .expect("the oldest connection is still there");
    let oldest = Secured { stream, session };
    assert_eq!(count_voters(oldest).expect("served"), 1);
}

#[test]
fn silent_handshakes_make_room_when_all_connections_are_taken() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let server = small(&files);
    let mut clients: Vec<Secured> = (0..48)
        .map(|_| files.connect(server.address()).expect("connects"))
        .collect();
    for client in &mut clients {
        client.write_all(&PROTOCOL_V1.to_le_bytes()).expect("sent");
    }
    let _silent = flood(&server, OTHER, 16);
    assert_eq!(voters(&files, &server).expect("served at once"), 1);
}

#[test]
fn a_node_that_others_can_reach_without_tls_warns() {
    needs!(Kind::Ours);
    for (host, warns) in [("127.0.0.1", false), ("0.0.0.0", true)] {
        let address = free_address().expect("one is free");
        let (_, port) = address.rsplit_once(':').expect("a port");
        let options = Options {
            arguments: vec![format!("--bind={host}:{port}")],
            address: Some(address.clone()),
            ..Options::default()
        };
        let server = Server::start(Kind::Ours, options).expect("starts");
        wait_for("it says where it listens", || {
            server.log().contains("listening on")
        });
        let log = server.log();
        assert_eq!(
            log.contains("can read and erase all databases"),
            warns,
            "{log}"
        );
    }
}

#[test]
fn a_clients_certificate_is_not_taken_for_a_nodes() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let authority = Authority::new();
    let node = authority.issue(&path("node"), &["127.0.0.1"], Flaw::None);
    let client = authority.issue(&path("client"), &["127.0.0.1"], Flaw::ClientsOnly);
    let server = single(&node);
    // As a client it has full access, and clients change the members.
    is_alive(&client, &server);
    let cluster = Cluster::new(config(&client), MemStore::new([server.address()]));
    cluster.add(2, "127.0.0.1:1", Role::Spare).expect("added");

    // The node closes the connection of a member that sends nonsense.
    let connect_as_node = |files: &Files| {
        let mut bytes = Vec::new();
        encode_connect(&mut bytes, 2, b"127.0.0.1:1");
        bytes.extend([0xff; 64]);
        let mut connection = files.connect(server.address()).expect("connects");
        connection.write_all(&bytes).expect("sent");
        ends(connection.stream);
    };
    connect_as_node(&client);
    let log = server.log();
    assert!(log.contains("its certificate is a client's"), "{log}");
    assert!(!log.contains("closed a node's connection"), "{log}");
    connect_as_node(&node);
    let log = server.log();
    assert!(log.contains("closed a node's connection"), "{log}");
    cluster.remove(2).expect("removed");

    let refuses = |files: &Files, arguments: &[&str]| {
        let options = with_tls(files).with(arguments);
        let error = Server::start(Kind::Ours, options).expect_err("no node has such a certificate");
        let error = error.to_string();
        assert!(error.contains("do not vouch for it"), "{error}");
    };
    refuses(&client, &[]);
    refuses(&node, &["--tls-node-name", "node.example"]);
}

#[test]
fn clients_without_a_trusted_certificate_are_refused() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let (ours, other) = (Authority::new(), Authority::new());
    let good = ours.issue(&path("good"), &["127.0.0.1"], Flaw::None);
    let server = single(&good);

    let told = refusal(Config::new(), &server);
    assert!(told.contains("with TLS only"), "{told}");

    let foreign = other.issue(&path("foreign"), &["127.0.0.1"], Flaw::None);
    let told = refusal(Config::new().tls(foreign.config()), &server);
    assert!(told.contains("none of the known authorities"), "{told}");

    // These trust the server, but the server does not trust them.
    let believing = |mut files: Files| {
        files.ca.clone_from(&good.ca);
        Config::new().tls(files.config())
    };
    let told = refusal(believing(foreign), &server);
    assert!(told.contains("does not trust our certificate"), "{told}");
    let expired = ours.issue(&path("expired"), &["127.0.0.1"], Flaw::Expired);
    let told = refusal(believing(expired.clone()), &server);
    assert!(told.contains("finds our certificate expired"), "{told}");
    let servers_only = ours.issue(&path("servers"), &["127.0.0.1"], Flaw::ServersOnly);
    let told = refusal(believing(servers_only.clone()), &server);
    assert!(told.contains("does not trust our certificate"), "{told}");

    // The server's certificate is for another host, and not for the name in the client's own either.
    let elsewhere = ours.issue(&path("elsewhere"), &["node.example"], Flaw::None);
    let misplaced = single(&elsewhere);
    let told = refusal(Config::new().tls(good.config()), &misplaced);
    assert!(told.contains("for another name"), "{told}");
    // But sides that share a certificate need no host names.
    is_alive(&elsewhere, &misplaced);

    let plain = Server::start_single(Kind::Ours).expect("starts");
    let told = refusal(Config::new().tls(good.config()), &plain);
    assert!(told.contains("does the other side talk TLS?"), "{told}");

    is_alive(&good, &server);
    let log = server.log();
    assert!(
        log.contains("is refused: a connection without TLS"),
        "{log}"
    );

    for flawed in [expired, servers_only] {
        let error =
            Server::start(Kind::Ours, with_tls(&flawed)).expect_err("such a node is of no use");
        let error = error.to_string();
        assert!(error.contains("do not vouch for it"), "{error}");
    }
}

#[test]
fn a_running_node_takes_new_certificates_if_they_are_valid() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let (old, new) = (Authority::new(), Authority::new());
    let names = ["127.0.0.1"];
    let server_dir = dir.path().join("server");
    let files = old.issue(&server_dir, &names, Flaw::None);
    let old_client = old.issue(&dir.path().join("old"), &names, Flaw::None);
    let new_client = new.issue(&dir.path().join("new"), &names, Flaw::None);
    let server = single(&files);
    let before = pool(&old_client, [&server]);
    before.run("CREATE TABLE t (id INTEGER PRIMARY KEY)");

    let write = |path: &Path, bytes: &[u8]| std::fs::write(path, bytes).expect("written");
    let complains = |what: &str| {
        wait_for(what, || {
            is_alive(&old_client, &server);
            server.log().contains(what)
        });
    };
    let good_key = std::fs::read(&files.key).expect("read");
    write(&files.key, b"");
    complains("holds no private key");
    write(&files.key, &std::fs::read(&new_client.key).expect("read"));
    complains("the key is not that of the certificate");
    write(&files.key, &good_key);
    let foreign = std::fs::read(&new_client.ca).expect("read");
    let good_ca = std::fs::read(&files.ca).expect("read");
    write(&files.ca, &foreign);
    complains("do not vouch for it");
    assert!(!server.log().contains("read again"));
    write(&files.ca, &good_ca);

    let moved = new.issue(&server_dir, &names, Flaw::None);
    assert_eq!(moved.cert, files.cert);
    wait_for("clients of the new authority get in", || {
        new_client.connect(server.address()).is_ok()
    });
    is_alive(&new_client, &server);
    assert!(server.log().contains("read again"));
    let told = refusal(config(&old_client), &server);
    assert!(told.contains("none of the known authorities"), "{told}");
    // Existing connections stay.
    before
        .execute("INSERT INTO t DEFAULT VALUES", ())
        .expect("still served");
}

#[test]
fn sighup_reads_certificates_again_and_ends_no_node() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let authority = Authority::new();
    let files = authority.issue(&dir.path().join("server"), &["127.0.0.1"], Flaw::None);
    let mut server = single(&files);
    let logs = |server: &Server, text: &str, count: usize| {
        wait_for(text, || server.log().matches(text).count() == count);
    };
    for count in 1..=2 {
        // Without a new connection, and even if the files have not changed.
        server.reload().expect("it runs");
        logs(&server, "read again", count);
    }
    let key = std::fs::read(&files.key).expect("read");
    std::fs::write(&files.key, b"").expect("written");
    for count in 1..=2 {
        server.reload().expect("it runs");
        logs(&server, "the old ones stay in use", count);
    }
    std::fs::write(&files.key, key).expect("written");
    is_alive(&files, &server);
    server.stop().expect("it stops");

    let plain = Server::start_single(Kind::Ours).expect("starts");
    plain.reload().expect("it runs");
    logs(&plain, "there are no certificates to read again", 1);
    plain.wait_leader(plain.address()).expect("it still leads");
}

#[test]
fn one_self_signed_certificate_serves_all_while_it_is_valid() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let files = Files::self_signed(&dir.path().join("one"), "cluster", Flaw::None);
    let server = single(&files);
    is_alive(&files, &server);
    if let Some(shell) = find_in_path_or_skip("dqlite") {
        let text = Command::new(shell)
            .arg("--cert")
            .arg(&files.cert)
            .arg("--key")
            .arg(&files.key)
            .args(["-s", server.address(), "db", "SELECT 6 * 7"])
            .succeeds();
        assert_eq!(text.trim(), "42");
    }
    // A different certificate of the same name.
    let other = Files::self_signed(&dir.path().join("other"), "cluster", Flaw::None);
    let believing = Files {
        ca: files.ca.clone(),
        ..other
    };
    let told = refusal(config(&believing), &server);
    assert!(told.contains("does not trust our certificate"), "{told}");
    let expired = Files::self_signed(&dir.path().join("expired"), "cluster", Flaw::Expired);
    let error = expired.config().check_node().expect_err("it is over");
    assert!(error.to_string().contains("not valid now"), "{error}");
}

/// Returns the commands in a section of docs/OPERATING.md, by numbered step.
fn documented_steps(section: &str) -> Vec<String> {
    let document = include_str!("../../docs/OPERATING.md");
    let (_, rest) = document
        .split_once(&format!("### {section}\n"))
        .expect("it is there");
    let section = rest.split("\n## ").next().expect("some text");
    let steps = section
        .split('\n')
        .fold(Vec::<String>::new(), |mut steps, line| {
            if line.starts_with(|c: char| c.is_ascii_digit()) {
                steps.push(String::new());
            }
            if let (Some(step), Some(command)) = (steps.last_mut(), line.strip_prefix("       ")) {
                step.push_str(command);
                step.push('\n');
            }
            steps
        });
    assert!(steps.iter().all(|step| !step.is_empty()));
    steps
}

#[test]
fn the_documented_steps_give_certificates_to_a_node_and_its_clients() {
    needs!(Kind::Ours);
    if find_in_path_or_skip("dqlite").is_none() {
        return;
    }
    let dir = TempDir::new().expect("a directory");
    let steps = documented_steps("Issue certificates");
    let [authority, node, client, start, connect] = &steps[..] else {
        panic!("{steps:?}");
    };
    let program = Kind::Ours.program().expect("it is built");
    let run = |commands: &str, address: &str| {
        let commands = commands
            .replace("10.0.0.1:9000", address)
            .replace("10.0.0.1", "127.0.0.1")
            .replace("dq-server ", &format!("{} ", program.display()));
        let (succeeds, text) = Command::new("sh")
            .args(["-e", "-c", &commands])
            .current_dir(dir.path())
            .outcome();
        assert!(succeeds, "{commands}: {text}");
        text
    };
    let short = node.replace("cert node", "cert node --days 5");
    for step in [authority, &short, client] {
        run(step, "");
    }
    assert!(start.contains("--tls-cert node1.crt --tls-key node1.key --tls-ca ca.crt"));
    let file = |name| dir.path().join(name);
    let files = Files {
        cert: file("node1.crt"),
        key: file("node1.key"),
        ca: file("ca.crt"),
    };
    let server = single(&files);
    let text = run(connect, server.address());
    assert!(text.contains("leads") && text.contains("42"), "{text}");
    kit::wait_for_log(
        PATIENCE,
        &server,
        "node1.crt: a certificate expires in 5 days",
    );
}

#[test]
fn hostile_tls_connections_harm_no_other_client() {
    needs!(Kind::Ours);
    let dir = TempDir::new().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    let server = single(&files);
    // Garbage: from the first byte, behind a record's header, and a record of zeros.
    for garbage in [
        &[0x55; 4096][..],
        &[22, 3, 1, 0x40, 0, 0xff, 0xff, 0xff, 0xff],
        &[22, 3, 3, 0, 0, 22, 3, 3, 0, 0, 22, 3, 3, 0, 0],
        &[21, 3, 3, 0, 2, 2, 40],
    ] {
        let mut stream = raw(&server);
        stream.write_all(garbage).expect("sent");
        stream.shutdown(Shutdown::Write).expect("shut down");
        ends(stream);
    }
    is_alive(&files, &server);

    // An accepted client that then sends unencrypted records.
    let secured = files.connect(server.address()).expect("connects");
    (&secured.stream)
        .write_all(
            &[23, 3, 3, 0, 32]
                .into_iter()
                .chain([7; 32])
                .collect::<Vec<u8>>(),
        )
        .expect("sent");
    ends(secured.stream);

    // A truncated record, and the end.
    let secured = files.connect(server.address()).expect("connects");
    (&secured.stream)
        .write_all(&[23, 3, 3, 0x40, 0, 1, 2, 3])
        .expect("sent");
    secured.stream.shutdown(Shutdown::Write).expect("shut down");
    ends(secured.stream);

    // Endless key updates.
    let secured = files.connect(server.address()).expect("connects");
    let (mut stream, mut connection) = (secured.stream, secured.session.into_inner());
    let flood = (0..100_000).try_for_each(|_| {
        connection
            .refresh_traffic_keys()
            .map_err(io::Error::other)?;
        while connection.wants_write() {
            connection.write_tls(&mut stream)?;
        }
        Ok::<(), io::Error>(())
    });
    assert!(flood.is_err(), "a server that has enough of it hangs up");
    is_alive(&files, &server);
}
