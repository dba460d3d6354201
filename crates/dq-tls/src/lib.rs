//! TLS between the nodes of a cluster and for their clients.
//!
//! ```no_run
//! let tls = dq_tls::TlsConfig::from_pem("node1.crt", "node1.key", "ca.crt")?;
//! tls.check_node()?; // a client's certificate is of no use to a node
//! # Ok::<(), dq_tls::TlsError>(())
//! ```
//!
//! It is mutual: both sides present a certificate, and each has to be signed by an authority that the other trusts. One
//! certificate and one set of authorities serve both directions, as with go-dqlite's `app`, whose nodes and clients are
//! compatible. Versions 1.2 and 1.3, by rustls; no session is resumed, so that each new connection is checked with the
//! present files.
//!
//! ```text
//!   TlsConfig ── files (config.rs), read again when they change
//!      ├── server()   for the accepting side
//!      ├── client()   for the connecting side
//!      └── connect()  the handshake of a blocking socket: Session (session.rs)
//!   validation of certificates: trust.rs     texts of errors: explain.rs     warnings: expiry.rs
//! ```
//!
//! Left out: revocation lists. To exclude a client, let its certificate expire, or replace the authority.

#![forbid(unsafe_code)]

mod config;
mod expiry;
mod explain;
mod session;
mod trust;

pub use config::{TlsConfig, TlsError};
pub use expiry::Expiry;
pub use explain::{explain, is_tls};
pub use rustls::{ClientConnection, Connection, ServerConnection};
pub use session::Session;
