//! A node takes the key share that a client offers, without asking for a second ClientHello.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;

use dq_blackbox::servers::{Kind, Options, free_address};
use dq_blackbox::testutil::{TIMEOUT, retry, start};
use dq_blackbox::tls::Files;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, NamedGroup, RootCertStore,
    SupportedProtocolVersion,
};

use super::certificate;

#[allow(deprecated, reason = "the same provider as in dq-tls")]
fn offering(
    files: &Files,
    version: &'static SupportedProtocolVersion,
    groups: &[&'static dyn SupportedKxGroup],
) -> Arc<ClientConfig> {
    let read = |path| CertificateDer::from_pem_file(path).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(read(&files.ca)).expect("a CA");
    let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
    let provider = CryptoProvider {
        kx_groups: groups.to_vec(),
        ..rustls::crypto::ring::default_provider()
    };
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .expect("supported")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![read(&files.cert)], key);
    config.expect("they match").into()
}

/// Returns the group of a handshake, which must have needed only one ClientHello.
#[track_caller]
fn negotiate(config: Arc<ClientConfig>, address: &str) -> NamedGroup {
    let name = "127.0.0.1".try_into().expect("a name");
    let mut connection = ClientConnection::new(config, name).expect("a connection");
    let mut socket = retry(TIMEOUT, || TcpStream::connect(address));
    socket.set_read_timeout(Some(TIMEOUT)).expect("set");
    socket.set_nodelay(true).expect("set");
    // The node has to put the ClientHello together before it can choose.
    let mut hello = Vec::new();
    connection.write_tls(&mut hello).expect("written");
    for piece in hello.chunks(16) {
        socket.write_all(piece).expect("sent");
    }
    connection.complete_io(&mut socket).expect("a handshake");
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
    let group = connection.negotiated_key_exchange_group();
    group.expect("it is complete").name()
}

#[test]
fn first_group_of_the_client_is_taken() {
    let (_dir, files) = certificate();
    let http = free_address().expect("a port");
    let options = Options::default().tls(&files).with(&["--http", &http]);
    let server = start(Kind::Dq, options);
    for address in [server.address(), &http] {
        for groups in [
            // Go's order.
            &[X25519, SECP256R1, SECP384R1][..],
            // A client that prefers the slowest.
            &[SECP384R1, X25519, SECP256R1],
            &[SECP256R1, SECP384R1],
            &[SECP384R1],
        ] {
            for version in rustls::ALL_VERSIONS {
                let group = negotiate(offering(&files, version, groups), address);
                assert_eq!(group, groups[0].name(), "{version:?}");
            }
        }
        let own = files.config().client();
        assert_eq!(negotiate(own, address), NamedGroup::X25519);
    }
}
