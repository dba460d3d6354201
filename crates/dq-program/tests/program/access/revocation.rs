//! Revocation lists.

use std::fs;

use dq_blackbox::servers::{find_in_path_or_skip, free_address};
use dq_blackbox::testutil::{retry, wait_for, wait_for_log};
use dq_blackbox::{assert_contains, needs, or_return};

use super::*;

#[track_caller]
fn is_revoked(ca: &Ca, name: &str, server: &Server) {
    retry(TIMEOUT, || {
        match ca.cluster(name, server).describe(server.address()) {
            Err(error) if error.message().contains("our certificate has been revoked") => Ok(()),
            other => Err(other),
        }
    });
}

#[test]
fn revocation_closes_connections_and_rolls_back() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let mut reader = open_sales(&ca.files("reader"), &server);
    let mut writer = open_sales(&ca.files("writer"), &server);
    assert_eq!(execute(&mut writer, "BEGIN; DELETE FROM t"), None);

    ca.cert("revoke writer.crt")
        .succeeds_with("revoked writer.crt");
    wait_for_log(TIMEOUT, &server, "refused \"writer\" at 127.0.0.1:");
    assert!(failure_of(&mut writer, &exec("COMMIT")).is_err());
    is_revoked(&ca, "writer", &server);
    wait_for_log(
        TIMEOUT,
        &server,
        "refused the revoked certificate of \"writer\"",
    );
    assert_eq!(
        failure_of(&mut reader, &query("SELECT 1")).expect("still open"),
        None
    );
    let admin = ca.pool("admin", &server, "sales");
    assert_eq!(admin.run("UPDATE t SET a = 2").rows_affected, 1);

    // Earlier entries stay in the list.
    ca.cert("revoke reader").succeeds_with("with 2 revoked");
    ca.cert("revoke reader").succeeds_with("already revoked");
    is_revoked(&ca, "reader", &server);
    is_revoked(&ca, "writer", &server);
}

#[test]
fn revoked_node_receives_no_more_data() {
    let ca = Ca::new();
    let servers = ca.three();
    let mut uninformed = ca.files("admin");
    uninformed.ca = ca.path("before.crt");
    fs::copy(ca.path("ca.crt"), &uninformed.ca).expect("copied");
    let config = Config::new()
        .tls(uninformed.config())
        .acquire_timeout(TIMEOUT);
    let cluster = Cluster::new(config, testutil::store([&servers[0]]));
    let leader = retry(TIMEOUT, || cluster.leader()).id;
    let (revoked, others): (Vec<_>, Vec<_>) =
        servers.iter().partition(|it| it.id() == leader % 3 + 1);
    ca.cert(&format!("revoke node{}", revoked[0].id()))
        .succeeds();
    // A node whose own certificate is listed still applies the list.
    wait_for_log(TIMEOUT, revoked[0], "the certificate has been revoked");
    for server in &others {
        is_revoked(&ca, &format!("node{}", revoked[0].id()), server);
    }
    wait_for(TIMEOUT, "the leader has lost the node", || {
        let status = |it: &&Server| cluster.status_at(it.address()).ok().flatten();
        let mut statuses = others.iter().filter_map(status);
        statuses.any(|it| it.silent.contains(&revoked[0].id()))
    });
    ca.pool("admin", others[0], "later")
        .run_until_done("CREATE TABLE IF NOT EXISTS t (a)");
    // This client has no revocation list, so it still talks to the node.
    testutil::fails_with(1002, cluster.dump_from(revoked[0].address(), "later"));
    let informed = ca
        .cluster("admin", revoked[0])
        .describe(revoked[0].address());
    assert_contains!(
        informed.expect_err("it is revoked"),
        "its certificate has been revoked"
    );
}

#[test]
fn revocation_does_not_wait_for_a_half_done_renewal() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let own = fs::read(ca.path("node1.crt")).expect("it is there");
    fs::copy(ca.path("node2.crt"), ca.path("node1.crt")).expect("copied");
    wait_for_log(TIMEOUT, &server, "the old ones stay in use");
    ca.cert("revoke writer").succeeds();
    is_revoked(&ca, "writer", &server);
    assert_eq!(ca.pool("reader", &server, "sales").number("SELECT 1"), 1);
    fs::write(ca.path("node1.crt"), own).expect("written");
    wait_for_log(TIMEOUT, &server, "node1.crt: read again");
}

#[test]
fn ca_file_keeps_its_owner_and_gets_no_empty_list() {
    use std::os::unix::fs::{MetadataExt, chown};

    let ca = Ca::new();
    let file = ca.path("ca.crt");
    let owner = || file.metadata().map(|it| (it.uid(), it.gid())).unwrap();
    // Without root, it stays this user's.
    let _ = chown(&file, Some(65534), Some(65534));
    let before = (fs::read(&file).unwrap(), owner());
    ca.cert("revoke").succeeds();
    assert_eq!(fs::read(&file).unwrap(), before.0);
    ca.cert("revoke writer").succeeds();
    assert_eq!(owner(), before.1);
}

#[test]
fn vanished_revocation_is_logged() {
    let ca = Ca::new();
    let before = fs::read(ca.path("ca.crt")).expect("it is there");
    ca.cert("revoke writer").succeeds();
    let server = start(Kind::Dq, Options::with_roles(1).tls(&ca.files("node1")));
    is_revoked(&ca, "writer", &server);
    fs::write(ca.path("ca.crt"), before).expect("written");
    wait_for_log(TIMEOUT, &server, "lacks 1 of the previous revocations");

    // As with a CA of 0.10.0, only ca.crl has the first one now.
    ca.cert("revoke reader").succeeds_with("with 2 revoked");
    is_revoked(&ca, "writer", &server);
    fs::remove_file(ca.path("ca.crl")).expect("removed");
    ca.cert("revoke outsider").succeeds_with("with 3 revoked");
    let text = fs::read_to_string(ca.path("ca.crt")).expect("it is there");
    assert_eq!(text.matches("BEGIN X509 CRL").count(), 1);
}

#[test]
fn revoked_page_client_is_not_told_to_retry() {
    let ca = Ca::new();
    ca.cert("revoke writer").succeeds();
    let server = ca.single(&[]);
    let client = dq_client::internals::pages::PageClient::new(
        ca.config("writer"),
        testutil::store([&server]),
    );
    let read = client.reader("sales").pin(None).expect_err("revoked");
    let write = client.writer("sales").lock(TIMEOUT).expect_err("revoked");
    assert_eq!((read.code, write.code), (14, 14));
    assert_contains!(read, "has been revoked");
}

#[test]
fn revoked_client_does_not_wait_for_a_leader() {
    let ca = Ca::new();
    ca.cert("revoke writer").succeeds();
    let server = ca.single(&[]);
    let config = ca.config("writer").acquire_timeout(TIMEOUT);
    let connect = || config.connect(testutil::store([&server]), "sales");
    let waited = testutil::time(|| drop(connect().expect_err("revoked")));
    assert!(waited < TIMEOUT, "it searched until its deadline");

    let mut shell = ca.command("writer", &server, "sql");
    let (succeeds, text) = shell.args(["--database=sales", "SELECT 1"]).outcome();
    let error = text.lines().last().expect("an error");
    assert_contains!(error, "our certificate has been revoked");
    assert!(!succeeds && !error.contains("no leader"), "{text}");
    assert_eq!(error.matches(server.address()).count(), 1, "{text}");
}

/// Returns broken lists, each with a part of its error message.
fn broken_lists(ca: &Ca) -> Vec<(Vec<u8>, &'static str)> {
    let good = fs::read(ca.path("ca.crl")).expect("it is there");
    // Its CA has the same name, but another key.
    let foreign = fs::read(Ca::new().path("ca.crl")).expect("it is there");
    let garbage = b"-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n";
    vec![
        (Vec::new(), "holds no revocation list"),
        (
            fs::read(ca.path("reader.crt")).expect("it is there"),
            "holds no revocation list",
        ),
        (good[..good.len() / 2].to_vec(), "list 1 is truncated"),
        (
            [&good, &garbage[..]].concat(),
            "list 2 is not a well-formed",
        ),
        ([&good, &b"-----BEG"[..]].concat(), "is not valid PEM"),
        ([&good, &b"\x30\x00"[..]].concat(), "is not valid PEM"),
        ([&good, &b" "[..], &good].concat(), "is not valid PEM"),
        (foreign, "list 1 is not signed by any of the trusted CAs"),
    ]
}

#[test]
fn broken_list_fails_the_start_and_is_ignored_at_a_reload() {
    let ca = Ca::new();
    ca.cert("revoke writer").succeeds();
    let server = ca.single(&[]);
    let list = ca.path("ca.crl");
    let run = || {
        let mut run = dq_server(["run", "--address", &free_address().expect("an address")]);
        run.arg("--dir")
            .arg(ca.path("data"))
            .arg("--tls-crl")
            .arg(&list);
        run.args(ca.files("node2").arguments());
        run
    };
    for (bytes, why) in broken_lists(&ca) {
        fs::write(&list, &bytes).expect("written");
        let why = format!("ca.crl: {why}");
        run().fails_with(&why);
        ca.cert("revoke reader").fails_with(&why);
        assert!(fs::read(&list).expect("it is there") == bytes);
        wait_for_log(TIMEOUT, &server, &why);
        is_revoked(&ca, "writer", &server);
        assert_eq!(
            ca.pool("reader", &server, "sales")
                .number("SELECT a FROM t"),
            1
        );
    }
    fs::remove_file(&list).expect("removed");
    run().fails_with("ca.crl: No such file");
    wait_for_log(TIMEOUT, &server, "ca.crl: No such file");
    is_revoked(&ca, "writer", &server);

    ca.cert("revoke node2").succeeds();
    run().fails_with("it has been revoked");
}

#[test]
fn removed_ca_is_distrusted_although_its_list_remains() {
    let (ca, old) = (Ca::new(), Ca::new());
    let read = |ca: &Ca, name| fs::read(ca.path(name)).expect("it is there");
    let own = read(&ca, "ca.crt");
    for name in ["ca.crt", "ca.crl"] {
        fs::write(ca.path(name), [read(&ca, name), read(&old, name)].concat()).expect("written");
    }
    fs::write(old.path("ca.crt"), &own).expect("written");
    let server = ca.single(&[]);
    let is_admitted = || old.cluster("admin", &server).describe(server.address());
    retry(TIMEOUT, is_admitted);
    fs::write(ca.path("ca.crt"), own).expect("written");
    wait_for(TIMEOUT, "it is refused", || is_admitted().is_err());
    wait_for_log(TIMEOUT, &server, "a restart would fail");
}

#[test]
#[ignore = "needs openssl"]
fn revoked_intermediate_is_distrusted_although_it_is_in_the_ca_file() {
    needs!("openssl");
    let ca = Ca::new();
    for arguments in [
        "-CA ca.crt -CAkey ca.key -subj /CN=middle -keyout middle.key -out middle.crt",
        "-CA middle.crt -CAkey middle.key -subj /CN=leaf -keyout leaf.key -out leaf.crt \
         -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:dq",
    ] {
        let key = "req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256";
        let mut openssl = Command::new("openssl");
        openssl.args(key.split(' ')).args(arguments.split(' '));
        openssl.current_dir(ca.0.path()).succeeds();
    }
    let both = ["ca.crt", "middle.crt"].map(|name| fs::read(ca.path(name)).expect("it is there"));
    fs::write(ca.path("ca.crt"), both.concat()).expect("written");
    let server = ca.single(&[]);
    let is_admitted = || ca.cluster("leaf", &server).describe(server.address());
    retry(TIMEOUT, is_admitted);
    let root = tempfile::tempdir().expect("a directory");
    fs::write(root.path().join("ca.crt"), &both[0]).expect("written");
    fs::copy(ca.path("ca.key"), root.path().join("ca.key")).expect("copied");
    ca.cert("revoke middle --ca").arg(root.path()).succeeds();
    fs::copy(root.path().join("ca.crl"), ca.path("ca.crl")).expect("copied");
    wait_for(TIMEOUT, "it is refused", || is_admitted().is_err());
}

#[test]
fn revoke_takes_only_certificates_of_its_ca() {
    let (ca, other) = (Ca::new(), Ca::new());
    let before = fs::read(ca.path("ca.crl")).expect("it is there");
    let mut foreign = ca.cert("revoke reader");
    foreign
        .arg(other.path("reader.crt"))
        .fails_with("was not issued by the CA");
    ca.cert("revoke ca")
        .fails_with("is the CA's own certificate");
    ca.cert("revoke nobody").fails_with("nobody: No such file");
    assert!(fs::read(ca.path("ca.crl")).expect("it is there") == before);
}

#[test]
#[ignore = "needs openssl"]
fn lists_are_interchangeable_with_openssl() {
    let program = or_return!(find_in_path_or_skip("openssl"));
    let ca = Ca::new();
    let openssl = |arguments: &str| {
        let mut command = Command::new(&program);
        command.args(arguments.split(' ')).current_dir(ca.0.path());
        command
    };
    ca.cert("revoke writer").succeeds();
    let verify = "verify -x509_strict -crl_check -CAfile ca.crt -CRLfile ca.crl";
    openssl(&format!("{verify} reader.crt")).succeeds();
    openssl(&format!("{verify} writer.crt")).fails_with("certificate revoked");

    // Without a CRL number, openssl writes a list of version 1.
    let config = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\ndefault_crl_days = 1\n";
    fs::write(ca.path("config"), config).expect("written");
    fs::write(ca.path("index"), "").expect("written");
    let as_ca = "ca -config config -cert ca.crt -keyfile ca.key";
    openssl(&format!("{as_ca} -revoke reader.crt")).succeeds();
    openssl(&format!("{as_ca} -gencrl -out list.pem")).succeeds();
    openssl("crl -in list.pem -outform DER -out ca.crl").succeeds();
    // The same root with a critical policy, and as version 1.
    openssl("x509 -x509toreq -in ca.crt -signkey ca.key -out ca.csr").succeeds();
    fs::write(ca.path("policy"), "certificatePolicies=critical,1.2.3.4").expect("written");
    for extensions in [" -extfile policy", ""] {
        let sign = "x509 -req -in ca.csr -signkey ca.key -out ca.crt";
        openssl(&format!("{sign}{extensions}")).succeeds();
        dq_tls::Revocations::from_files(&ca.path("ca.crl"), &ca.path("ca.crt")).expect(extensions);
    }
    let server = ca.single(&[]);
    is_revoked(&ca, "reader", &server);
    assert_contains!(ca.command("writer", &server, "status").succeeds(), "leads");
}
