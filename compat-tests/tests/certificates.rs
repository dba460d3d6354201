//! `dq-server cert`: openssl accepts the certificates, and a cluster runs with them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use compat_tests::kit::{self, PATIENCE, start};
use compat_tests::needs;
use compat_tests::program::Run;
use compat_tests::servers::{Kind, Options, Server, find_in_path_or_skip};
use compat_tests::tls::Files;

/// Runs a program in a directory. Returns whether it succeeds, and its output.
fn run(program: &Path, dir: &Path, arguments: &str) -> (bool, String) {
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .current_dir(dir)
        .outcome()
}

fn files(dir: &Path, name: &str) -> Files {
    Files {
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
        ca: dir.join("ca.crt"),
    }
}

#[test]
fn a_cluster_runs_with_certificates_that_openssl_accepts() {
    needs!(Kind::Ours);
    let Some(openssl) = find_in_path_or_skip("openssl") else {
        return;
    };
    let program = Kind::Ours.program().expect("it is built");
    let folder = tempfile::tempdir().expect("a directory");
    let dir = folder.path();
    let cert = |arguments: &str| run(&program, dir, &format!("cert {arguments}"));
    let (done, text) = cert("node node1");
    assert!(!done && text.contains("dq-server cert ca"), "{text}");
    for arguments in [
        "ca",
        "node node1 127.0.0.1 db1.example",
        "node node2",
        "node node3",
        "client app1 --days 7",
    ] {
        let (done, text) = cert(arguments);
        assert!(done, "{arguments}: {text}");
    }
    for name in ["ca", "node1", "app1"] {
        let key = dir.join(format!("{name}.key"));
        let mode = fs::metadata(&key).expect("written").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    let before = fs::read(dir.join("ca.key")).expect("it is there");
    let (done, text) = cert("ca");
    assert!(!done && text.contains("ca.crt exists"), "{text}");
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
        let (done, text) = run(&openssl, dir, &verify);
        assert_eq!(done, accepted, "{arguments}: {text}");
    }

    let node = |id: u64, more: &[&str]| {
        let tls = Some(files(dir, &format!("node{id}")));
        let options = Options {
            tls,
            arguments: Vec::new(),
            ..Options::quick(id)
        };
        start(Kind::Ours, options.with(more))
    };
    let first = node(1, &[]);
    let join = ["--join", first.address()];
    let _others: [Server; 2] = [node(2, &join), node(3, &join)];
    let client = files(dir, "app1").arguments().join(" ");
    let status = format!("status --server {} {client}", first.address());
    kit::wait_for(PATIENCE, "three voters", || {
        run(&program, dir, &status)
            .1
            .contains("1 more voter may fail.")
    });
}
