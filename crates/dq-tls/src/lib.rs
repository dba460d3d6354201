//! Mutual TLS between the nodes of a cluster and for their clients.
//!
//! ```no_run
//! let from_secret = dq_tls::TlsConfig::from_secret_file("/etc/dq/secret")?;
//! let tls = dq_tls::TlsConfig::from_pem("node1.crt", "node1.key", "ca.crt")?;
//! tls.check_node()?; // a node cannot use a client-only certificate
//! # Ok::<(), dq_tls::TlsError>(())
//! ```
//!
//! Both sides present a certificate, and each must be signed by a certificate authority (CA) that the other trusts. One
//! certificate and one set of CAs serve both incoming and outgoing connections, as in go-dqlite's `app`, whose nodes
//! and clients are compatible. TLS 1.2 and 1.3 are provided by rustls. Session resumption is disabled, so that every
//! new connection is verified against the current files.
//!
//! ```text
//!   TlsConfig ── a secret (secret.rs) or PEM files (files.rs), reloaded when they change (config.rs)
//!      ├── server()   for the accepting side
//!      ├── client()   for the connecting side
//!      └── connect()  handshake on a blocking socket: Session (session.rs)
//!   certificate verification: verify.rs     error messages: explain.rs     expiry warnings: expiry.rs
//!   key exchange: groups.rs                 open connections after a reload: trust.rs
//!   which secret is the newer one: rotation.rs
//! ```
//!
//! A client certificate may state its holder's rights ([`Peer`]), and a revocation list withdraws certificates. That list
//! is in the CAs' file, or [in one of its own](TlsConfig::revocation_list).
//!
//! # Supported certificates
//!
//! - **Keys** of nodes and clients can be ECDSA (P-256 or P-384), Ed25519, or RSA with 2048, 3072 or 4096 bits, and must not have a
//!   passphrase. RSA makes handshakes slow.
//! - **Signatures.** Certificates must be X.509 version 3. A CA can sign them using ECDSA (P-256 or P-384) with SHA-256 or SHA-384,
//!   Ed25519, or RSA (2048 to 8192 bits) with SHA-256, SHA-384 or SHA-512. P-521, ECDSA with SHA-512, SHA-1 and keys of type RSA-PSS
//!   are not supported.
//!
//! # Revocation
//!
//! - A missing or broken list is an error at startup. At a reload, the previous list stays in use and the node logs a warning. When
//!   you remove a CA from `--tls-ca`, remove its list from `--tls-crl` too.
//! - A revoked intermediate CA is no longer trusted, even if `--tls-ca` contains it, but the CAs below it have to be removed from
//!   that file. Open connections that never presented it stay open.
//! - A new list takes effect even if the node's other TLS files have become unusable. It replaces the old list, and the node warns if
//!   a revocation has vanished.

#![forbid(unsafe_code)]

mod config;
mod environment;
mod expiry;
mod explain;
mod files;
mod groups;
mod peer;
mod revocation;
mod rotation;
mod secret;
mod session;
mod trust;
mod verify;

pub use config::{TlsConfig, TlsError};
pub use environment::is_insecure_in_env;
pub use expiry::Expiry;
pub use explain::{cause, explain, is_tls};
pub use peer::Peer;
pub use revocation::Revocations;
pub use rustls::server::Acceptor;
pub use rustls::{
    AlertDescription, CertificateError, ClientConnection, Connection, Error, ServerConnection,
};
pub use secret::Secret;
pub use session::Session;
pub use trust::Trust;

/// Returns the cryptography that rustls uses.
#[allow(
    deprecated,
    reason = "it has no post-quantum key exchange, as SECURITY.md says"
)]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::CryptoProvider {
        kx_groups: groups::GROUPS.to_vec(),
        ..rustls::crypto::ring::default_provider()
    }
}
