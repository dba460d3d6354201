//! `dq-server cert`: openssl accepts the certificates, and a cluster runs with them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use dq_blackbox::or_return;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server, find_in_path_or_skip};
use dq_blackbox::testutil::{self, TIMEOUT, start};
use dq_blackbox::tls::Files;

/// Returns a command that runs a program in a directory.
fn command(program: &Path, dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).current_dir(dir);
    command
}

fn files(dir: &Path, name: &str) -> Files {
    Files {
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
        ca: dir.join("ca.crt"),
    }
}

#[test]
#[ignore = "needs openssl"]
fn generated_certificates_work_with_openssl_and_a_cluster() {
    let openssl = or_return!(find_in_path_or_skip("openssl"));
    let program = Kind::Dq.program().expect("it is built");
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path();
    let cert = |arguments: &str| command(&program, dir, &format!("cert {arguments}"));
    cert("node node1").fails_with("dq-server cert ca");
    for arguments in [
        "ca",
        "node node1 127.0.0.1 db1.example",
        "node node2",
        "node node3",
        "client app1 --days 7 --admin",
    ] {
        cert(arguments).succeeds();
    }
    for name in ["ca", "node1", "app1"] {
        let key = dir.join(format!("{name}.key"));
        let mode = fs::metadata(&key).expect("written").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    let before = fs::read(dir.join("ca.key")).expect("it is there");
    cert("ca").fails_with("ca.crt exists");
    assert!(fs::read(dir.join("ca.key")).expect("it is there") == before);

    for (arguments, accepted) in [
        ("-purpose sslserver node1.crt", true),
        ("-purpose sslclient node1.crt", true),
        ("-purpose sslclient app1.crt", true),
        ("-purpose sslserver app1.crt", false),
        ("-verify_ip 127.0.0.1 node1.crt", true),
        ("-verify_ip 127.0.0.2 node1.crt", false),
        ("-verify_hostname db1.example node1.crt", true),
        ("-verify_hostname dq app1.crt", true),
    ] {
        let verify = format!("verify -x509_strict -CAfile ca.crt {arguments}");
        let (done, text) = command(&openssl, dir, &verify).outcome();
        assert_eq!(done, accepted, "{arguments}: {text}");
    }

    let node = |id: u64, more: &[&str]| {
        let options = Options::with_roles(id).tls(&files(dir, &format!("node{id}")));
        start(Kind::Dq, options.with(more))
    };
    let first = node(1, &[]);
    let join = ["--join", first.address()];
    let _others: [Server; 2] = [node(2, &join), node(3, &join)];
    let client = files(dir, "app1").arguments().join(" ");
    let status = format!("status --server {} {client}", first.address());
    testutil::wait_for(TIMEOUT, "three voters", || {
        let (_, text) = command(&program, dir, &status).outcome();
        text.contains("Healthy. The cluster tolerates the loss of 1 voter.")
    });
}
