//! Outgoing traffic to other nodes: Raft streams, probes and read index requests.

mod handover;
mod keepalive;
pub(crate) mod page_source;
pub(crate) mod probe;
pub(crate) mod read_index;
pub mod reconnect;
pub(crate) mod stream;
