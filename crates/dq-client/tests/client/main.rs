//! The client against scripted servers.

#[cfg(feature = "tokio")]
mod asynchronous;
mod batches;
mod derive;
mod derive_errors;
#[cfg(feature = "tokio")]
mod failover;
mod failures;
mod fake;
mod identity;
mod outcomes;
