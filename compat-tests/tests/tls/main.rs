//! Nodes and clients with TLS: a cluster works as without it, certificates of other authorities are refused, and
//! refused clients harm no others.

mod certificates;
mod handshakes;

use std::io::{self, Read, Write};

use compat_tests::conformance::Frame;
use compat_tests::kit::{self, PATIENCE, Sql, start};
use compat_tests::needs;
use compat_tests::servers::{Kind, Options, Server, free_address};
use compat_tests::tls::{Authority, Files, Flaw};
use dq_client::{Cluster, Config, MemStore, Pool, Role};
use dq_wire::header::PROTOCOL_V1;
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
