//! Sockets: listening, dialling, send queues and TLS.

pub mod address;
pub mod dial;
pub(crate) mod farewell;
pub(crate) mod handshakes;
pub mod listener;
pub(crate) mod pipes;
pub(crate) mod socket;
pub(crate) mod tls;
pub(crate) mod unproven;
