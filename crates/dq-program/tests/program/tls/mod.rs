//! TLS for nodes and clients: a cluster works as it does without TLS, certificates from other CAs are rejected, and
//! rejected clients do not affect others.

mod certificates;
mod groups;
mod handshakes;
mod secret;

use std::io::{self, Read, Write};

use dq_blackbox::assert_contains;
use dq_blackbox::servers::{Kind, Options, Server, free_address};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, start};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_blackbox::wire::Frame;
use dq_client::{Cluster, Config, Pool, Role};
use dq_wire::header::PROTOCOL_V1;
use dq_wire::{Request, Response};
use tempfile::TempDir;

fn config(files: &Files) -> Config {
    Config::new()
        .tls(files.config())
        .acquire_timeout(TIMEOUT)
        .request_timeout(Some(TIMEOUT))
}

fn pool<'s>(files: &Files, servers: impl IntoIterator<Item = &'s Server>) -> Pool {
    testutil::pool_with(config(files), servers, "db")
}

/// Starts node 1, which leads.
fn single(files: &Files) -> Server {
    start(Kind::Dq, Options::default().tls(files))
}

/// Returns a certificate for this machine from an authority of its own, with its directory.
fn certificate() -> (TempDir, Files) {
    let dir = TempDir::new().expect("a directory");
    let files = Authority::new().issue(dir.path(), &["127.0.0.1"], Flaw::None);
    (dir, files)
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
        Response::Servers { list } => Ok(list.iter().filter(|it| it.role == Role::Voter).count()),
        other => Err(io::Error::other(format!("{other:?}"))),
    }
}

fn is_alive(files: &Files, server: &Server) {
    assert_eq!(pool(files, [server]).number("SELECT 1"), 1);
}

fn wait_for(what: &str, holds: impl FnMut() -> bool) {
    testutil::wait_for(TIMEOUT, what, holds);
}

/// Checks that a client with these settings is rejected with the reason.
#[track_caller]
fn is_refused(config: Config, server: &Server, why: &str) {
    let response = Cluster::new(config, testutil::store([server])).describe(server.address());
    assert_contains!(response.expect_err("it is not let in"), why);
}

#[test]
fn tls_cluster_fails_over_and_sends_snapshots() {
    let dir = TempDir::new().expect("a directory");
    let authority = Authority::new();
    let names = ["127.0.0.1", "node.example"];
    let files = |name: &str| authority.issue(&dir.path().join(name), &names, Flaw::None);
    let client = authority.issue(&dir.path().join("client"), &names, Flaw::ClientsOnly);
    let node = |id: u64, join: &[&str]| {
        let options = Options::with_roles(id)
            .tls(&files(&format!("node{id}")))
            .with(&["--snapshot-threshold=16", "--snapshot-trailing=16"])
            .with(&["--tls-node-name=node.example"]);
        start(Kind::Dq, options.with(join))
    };
    let mut servers = vec![node(1, &[])];
    let filler = pool(&client, &servers);
    filler.run("CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB)");
    for _ in 0..40 {
        filler.run("INSERT INTO t (body) VALUES (randomblob(100000))");
    }
    // More than a TLS record can hold, in either direction.
    let large = vec![0x5a_u8; 3 << 20];
    filler.run_with("INSERT INTO t (body) VALUES (?)", (large.clone(),));
    let bodies: Vec<Vec<u8>> = filler.rows("SELECT body FROM t ORDER BY id");
    assert_eq!(bodies.len(), 41);
    assert!(bodies.last() == Some(&large), "it came back as it went");
    // The beginning of the log is gone, so they need a snapshot.
    servers.extend([2, 3].map(|id| node(id, &["--join", servers[0].address()])));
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
    first.run_until_done("INSERT INTO t (body) VALUES (zeroblob(1))");
    let count = first.number("SELECT count(*) FROM t");
    assert!(count >= 42, "nothing is lost");
    servers[index].start_again().expect("it comes back");
    wait_for("it is a follower", || {
        servers[index]
            .probe_leader()
            .is_ok_and(|leader| !leader.is_empty() && leader != servers[index].address())
    });
}
