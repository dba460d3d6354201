//! The client against scripted servers.

#[cfg(feature = "tokio")]
mod asynchronous;
mod batches;
#[cfg(feature = "tokio")]
mod failover;
mod failures;
mod fake;
mod outcomes;
