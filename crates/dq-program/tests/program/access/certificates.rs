//! How certificates state rights.

use std::fs;

use dq_blackbox::testutil::{fails_with, wait_for_log};
use dq_blackbox::{assert_contains, needs};
use dq_client::TlsConfig;
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::*;

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Issues a certificate as another tool might: with no key usages, and with any bytes as its URIs.
fn issue(ca: &Ca, name: &str, uris: &[&[u8]]) -> Files {
    let tagged = |tag: u8, bytes: &[u8]| [&[tag, bytes.len() as u8], bytes].concat();
    let mut names = tagged(0x82, b"dq");
    names.extend(uris.iter().flat_map(|uri| tagged(0x86, uri)));
    let mut params = named(name);
    let names = CustomExtension::from_oid_content(&[2, 5, 29, 17], tagged(0x30, &names));
    params.custom_extensions.push(names);
    sign(ca, name, &params)
}

fn sign(ca: &Ca, name: &str, params: &CertificateParams) -> Files {
    let signs = fs::read_to_string(ca.path("ca.key")).expect("it is there");
    let issuer = Issuer::new(
        named("dq authority"),
        KeyPair::from_pem(&signs).expect("a key"),
    );
    let (files, key) = (ca.files(name), KeyPair::generate().expect("a key"));
    let certificate = params.signed_by(&key, &issuer).expect("it signs");
    fs::write(&files.cert, certificate.pem()).expect("written");
    fs::write(&files.key, key.serialize_pem()).expect("written");
    files
}

/// Asks for the leader with a client that does not look at its own certificate.
fn ask_leader(files: &Files, server: &Server) -> io::Result<Frame> {
    let read = |path| CertificateDer::from_pem_file(path).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(read(&files.ca)).expect("a CA");
    let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
    #[allow(deprecated, reason = "the same provider as in dq-tls")]
    let config = ClientConfig::builder().with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![read(&files.cert)], key);
    let name = "dq".try_into().expect("a name");
    let connection = ClientConnection::new(config.expect("they match").into(), name);
    let socket = std::net::TcpStream::connect(server.address())?;
    let mut stream = StreamOwned::new(connection.expect("a connection"), socket);
    stream.write_all(&[&PROTOCOL_V1.to_le_bytes()[..], &encoded(&Request::Leader)].concat())?;
    Frame::read(stream)
}

#[test]
fn client_from_an_earlier_release_may_name_another_cluster() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let ca = Ca::new();
    let server = ca.single(&[]);
    for (usages, is_admitted) in [
        (vec![ClientAuth], true),
        (vec![ClientAuth, ServerAuth], false),
    ] {
        let mut params = CertificateParams::new(["other".to_owned()]).expect("a name");
        params.extended_key_usages = usages;
        assert_eq!(
            ask_leader(&sign(&ca, "old", &params), &server).is_ok(),
            is_admitted
        );
    }
}

#[test]
fn malformed_rights_grant_nothing() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let good = issue(&ca, "good", &[b"spiffe://example/app", b"dq:read:sales"]);
    ask_leader(&good, &server).expect("a response");
    for (uri, shown) in [
        (&b"dq:raed:sales"[..], "dq:raed:sales"),
        (b"dq:read:", "dq:read:"),
        (b"DQ:read:sales*", "DQ:read:sales*"),
        (b"dq:read:\xff", "dq:read:\\xff"),
    ] {
        for uris in [&[uri][..], &[b"dq:admin", uri]] {
            let files = issue(&ca, "typo", uris);
            assert!(ask_leader(&files, &server).is_err(), "{shown}");
            let error =
                TlsConfig::from_pem(files.cert, files.key, files.ca).expect_err("malformed");
            assert_contains!(
                error,
                &format!("typo.crt: subjectAltName: malformed right \"{shown}\"")
            );
        }
    }
    let logged = "the certificate of \"typo\": subjectAltName: malformed right \"dq:raed:sales\"";
    wait_for_log(TIMEOUT, &server, logged);
}

#[test]
fn certificate_with_rights_is_never_a_node() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    issue(&ca, "plain", &[])
        .config()
        .check_node()
        .expect("it has every usage");
    let files = issue(&ca, "root", &[b"dq:admin"]);
    assert_contains!(
        files.config().check_node().expect_err("a client"),
        "it states rights"
    );
    let (id, address) = (2, b"127.0.0.1:1");
    let mut wire = Wire::with_tls(&files, &server).expect("connected");
    assert!(failure_of(&mut wire, &encoded(&Request::Connect { id, address })).is_err());
    wait_for_log(TIMEOUT, &server, "it presented a client certificate");
}

#[test]
fn rights_can_be_required() {
    let ca = Ca::new();
    let server = ca.single(&["--tls-require-rights"]);
    assert!(ask_leader(&ca.files("unstated"), &server).is_err());
    wait_for_log(
        TIMEOUT,
        &server,
        "the certificate of \"unstated\": it states no rights",
    );
    // It is valid for every usage, and so for a node too.
    assert!(ask_leader(&issue(&ca, "plain", &[]), &server).is_err());
    for name in ["reader", "admin", "node2"] {
        assert_eq!(ca.pool(name, &server, "sales").number("SELECT a FROM t"), 1);
    }
}

#[test]
fn cert_client_states_the_given_rights() {
    let ca = Ca::new();
    let server = ca.single(&[]);
    let mut mixed = ca.cert("client mixed --read sales,other --write");
    mixed.arg("größe 1%.db").succeeds();
    ca.pool("mixed", &server, "größe 1%.db")
        .run("CREATE TABLE t (a)");
    for database in ["sales", "other"] {
        let pool = ca.pool("mixed", &server, database);
        assert_eq!(pool.number("SELECT a FROM t"), 1);
        fails_with(23, pool.execute("DELETE FROM t", ()));
    }
    ca.cert("client everywhere --write *").succeeds();
    ca.pool("everywhere", &server, "new")
        .run("CREATE TABLE t (a)");
    fails_with(23, ca.cluster("everywhere", &server).remove(99));

    // An unset shell variable must not give a certificate with all rights.
    ca.cert("client empty --read=")
        .fails_with("give the name of a database");
    ca.cert("client pattern --read sales*")
        .fails_with("patterns are not supported");
    ca.cert("node node9 --read sales").fails_with("--read");
}

#[test]
#[ignore = "needs openssl"]
fn nodes_without_usages_still_require_rights_of_nameless_clients() {
    needs!("openssl");
    let ca = Ca::new();
    issue(&ca, "node1", &[]);
    let request = "req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -CA ca.crt -CAkey ca.key \
                   -subj /CN=bare -keyout bare.key -out bare.crt -addext basicConstraints=CA:FALSE";
    Command::new("openssl")
        .args(request.split(' '))
        .current_dir(ca.0.path())
        .succeeds();
    let server = ca.single(&["--tls-require-rights"]);
    wait_for_log(TIMEOUT, &server, "set --tls-node-name");
    ask_leader(&issue(&ca, "node2", &[]), &server).expect("a node");
    // Refusals are logged at a limited rate, so any stray connection can hide the first one.
    dq_blackbox::testutil::wait_for(TIMEOUT, "the reason in the log", || {
        assert!(ask_leader(&ca.files("bare"), &server).is_err());
        server.log().contains("\"bare\": it states no rights")
    });
}

#[test]
fn ca_bundle_is_read_whole_or_refused() {
    let cas = [Ca::new(), Ca::new()];
    let [old, new] = cas
        .each_ref()
        .map(|ca| fs::read_to_string(ca.path("ca.crt")).expect("it is there"));
    let load = |ca: &Ca, bundle: &[u8]| {
        let (files, path) = (ca.files("admin"), ca.path("bundle.crt"));
        fs::write(&path, bundle).expect("written");
        TlsConfig::from_pem(files.cert, files.key, path)
    };
    for bundle in [
        format!("{}{new}", old.trim_end()),
        format!("\u{feff}{old}\u{feff}{new}"),
        format!("subject=old\n{old}# -----BEGIN CERTIFICATE-----\n{new}").replace('\n', "\r\n"),
    ] {
        for ca in &cas {
            let tls = load(ca, bundle.as_bytes()).expect(&bundle);
            tls.check_client().expect(&bundle);
        }
    }
    let der = CertificateDer::from_pem_slice(new.as_bytes()).expect("PEM");
    for second in [
        format!("  {new}").as_bytes(),
        new.replace("CERTIFICATE", "TRUSTED CERTIFICATE").as_bytes(),
        &new.as_bytes()[40..],
        &der,
    ] {
        let loaded = load(&cas[0], &[old.as_bytes(), second].concat());
        assert_contains!(loaded.expect_err("one is lost"), "only some of its");
    }
}

#[test]
fn cert_refuses_the_key_of_another_ca() {
    let (ca, other) = (Ca::new(), Ca::new());
    fs::copy(other.path("ca.key"), ca.path("ca.key")).expect("copied");
    for arguments in ["client new --admin", "node new"] {
        ca.cert(arguments)
            .fails_with("does not accept certificates");
        assert!(!ca.path("new.crt").exists());
    }
}
