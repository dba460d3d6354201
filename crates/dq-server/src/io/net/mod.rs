//! Sockets: listening, dialling, send queues and TLS.

pub mod dial;
pub mod listener;
pub(crate) mod local_user;
pub(crate) mod socket;
pub(crate) mod tls;
