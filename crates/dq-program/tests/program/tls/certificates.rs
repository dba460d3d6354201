//! Which certificates a node accepts, how they are renewed, and the steps of the manual.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, find_in_path_or_skip};
use dq_blackbox::testutil::{self, Sql, TIMEOUT};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_blackbox::{assert_contains, needs};
use dq_client::{Cluster, Config, MemStore, Role};
use dq_wire::raft_rpc::encode_connect;
use tempfile::TempDir;

use super::handshakes::ends;
use super::{certificate, config, is_alive, is_refused, pool, single, wait_for};

const DISTRUSTED: &str = "does not trust our certificate";

/// Checks that a node refuses a certificate as its own.
#[track_caller]
fn does_not_start(files: &Files, arguments: &[&str]) {
    let started = Server::start(Kind::Dq, Options::default().tls(files).with(arguments));
    assert_contains!(
        started.expect_err("it is of no use"),
        "not accepted as a node certificate"
    );
}

#[test]
fn client_certificate_cannot_act_as_a_node() {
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
    assert_contains!(log, "it presented a client certificate");
    assert!(!log.contains("closed a node's connection"), "{log}");
    connect_as_node(&node);
    let log = server.log();
    assert_contains!(log, "closed a node's connection");
    cluster.remove(2).expect("removed");

    does_not_start(&client, &[]);
    does_not_start(&node, &["--tls-node-name", "node.example"]);
}

#[test]
fn clients_without_a_trusted_certificate_are_refused() {
    let dir = TempDir::new().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let (ours, other) = (Authority::new(), Authority::new());
    let good = ours.issue(&path("good"), &["127.0.0.1"], Flaw::None);
    let server = single(&good);

    is_refused(Config::new(), &server, "with TLS only");
    for command in ["health --address", "sql --database app --server"] {
        let mut command = dq_server(command.split(' '));
        command
            .arg(server.address())
            .fails_with("pass --secret-file");
    }

    let trusting = |files: &Files| Config::new().tls(files.config());
    let foreign = other.issue(&path("foreign"), &["127.0.0.1"], Flaw::None);
    is_refused(trusting(&foreign), &server, "not issued by a trusted CA");

    // These trust the server, but the server does not trust them.
    let believing = |mut files: Files| {
        files.ca.clone_from(&good.ca);
        trusting(&files)
    };
    is_refused(believing(foreign), &server, DISTRUSTED);
    let expired = ours.issue(&path("expired"), &["127.0.0.1"], Flaw::Expired);
    is_refused(
        believing(expired.clone()),
        &server,
        "says that our certificate has expired",
    );
    let servers_only = ours.issue(&path("servers"), &["127.0.0.1"], Flaw::ServersOnly);
    is_refused(believing(servers_only.clone()), &server, DISTRUSTED);

    // The server's certificate is for another host, and not for the name in the client's own either.
    let elsewhere = ours.issue(&path("elsewhere"), &["node.example"], Flaw::None);
    let misplaced = single(&elsewhere);
    is_refused(trusting(&good), &misplaced, "for another name");
    // But sides that share a certificate need no host names.
    is_alive(&elsewhere, &misplaced);

    let plain = Server::start_single(Kind::Dq).expect("starts");
    is_refused(trusting(&good), &plain, "does the other side use TLS?");

    is_alive(&good, &server);
    assert_contains!(server.log(), " refused ", ": a connection without TLS");

    for flawed in [expired, servers_only] {
        does_not_start(&flawed, &[]);
    }
}

#[test]
fn running_node_reloads_valid_certificates() {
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
    complains("the private key does not match the certificate");
    write(&files.key, &good_key);
    let foreign = std::fs::read(&new_client.ca).expect("read");
    let good_ca = std::fs::read(&files.ca).expect("read");
    write(&files.ca, &foreign);
    complains("not accepted as a node certificate");
    assert!(!server.log().contains("read again"));
    write(&files.ca, &good_ca);

    let moved = new.issue(&server_dir, &names, Flaw::None);
    assert_eq!(moved.cert, files.cert);
    wait_for("clients of the new authority get in", || {
        new_client.connect(server.address()).is_ok()
    });
    is_alive(&new_client, &server);
    assert!(server.log().contains("read again"));
    is_refused(config(&old_client), &server, "not issued by a trusted CA");
    wait_for("the old authority's connection is closed", || {
        server.log().contains("no longer trusted")
    });
    drop(before);
}

#[test]
fn sighup_reloads_certificates_without_exiting() {
    let (_dir, files) = certificate();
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

    let plain = Server::start_single(Kind::Dq).expect("starts");
    plain.reload().expect("it runs");
    logs(&plain, "there are no certificates to reload", 1);
    plain.wait_leader(plain.address()).expect("it still leads");
}

#[test]
#[ignore = "needs the dqlite shell"]
fn shared_self_signed_certificate_works_until_it_expires() {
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
    is_refused(config(&believing), &server, DISTRUSTED);
    let expired = Files::self_signed(&dir.path().join("expired"), "cluster", Flaw::Expired);
    let error = expired.config().check_node().expect_err("it is over");
    assert_contains!(error, "not valid now");
}

/// Returns the commands in a section of docs/SECURITY.md, by numbered step.
fn documented_steps(section: &str) -> Vec<String> {
    let document = include_str!("../../../../../docs/SECURITY.md");
    let (_, rest) = document
        .split_once(&format!("### {section}\n"))
        .expect("it is there");
    let section = rest.split("\n#").next().expect("some text");
    let mut steps = Vec::<String>::new();
    for line in section.lines() {
        if line.starts_with(|c: char| c.is_ascii_digit()) {
            steps.push(String::new());
        }
        if let (Some(step), Some(command)) = (steps.last_mut(), line.strip_prefix("       ")) {
            *step += &format!("{command}\n");
        }
    }
    assert!(steps.iter().all(|step| !step.is_empty()));
    steps
}

#[test]
#[ignore = "needs the dqlite shell"]
fn documented_steps_produce_working_certificates() {
    needs!("dqlite");
    let dir = TempDir::new().expect("a directory");
    let steps = documented_steps("Issue certificates");
    let [authority, node, client, start, connect] = &steps[..] else {
        panic!("{steps:?}");
    };
    let program = Kind::Dq.program().expect("it is built");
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
    let warning = "node1.crt: a certificate expires in 5 days";
    testutil::wait_for_log(TIMEOUT, &server, warning);
}
