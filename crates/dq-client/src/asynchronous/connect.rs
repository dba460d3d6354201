//! Gets a connection for a task.
//!
//! Opening or checking a connection blocks, so only a limited number of a group's tasks do that at once. The wait for a
//! turn runs in a task of its own. The caller's future may go unpolled for a long time, as in a buffered stream, and must
//! not hold a turn meanwhile.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::clock;
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{Connection, Pool};

/// Checks out a connection. `permit` is kept until the checkout has ended, even if the future is dropped.
pub(super) async fn connect<P: Send + 'static>(pool: &Pool, permit: P) -> Result<(Connection, P)> {
    if let Some(connection) = pool.get_now() {
        return Ok((connection, permit));
    }
    let (pool, deadline) = (pool.clone(), pool.acquire_deadline());
    let (sender, connected) = oneshot::channel();
    let held = clock::hold();
    let is_paused = held.is_some();
    tokio::spawn(async move {
        let mut turn = None;
        if let Some(group) = pool.group_if_connecting() {
            // At the deadline it goes on without a turn, so that the error names the cause.
            let acquire = Arc::clone(&group.connecting).acquire_owned();
            let left = deadline.saturating_duration_since(Instant::now());
            turn = clock::timeout(left, acquire).await;
        }
        let check_out = move || {
            let connection = pool.get_until(deadline, &|| sender.is_closed());
            drop(turn);
            // If the caller has gone, the connection returns to the pool.
            let _ = sender.send(connection.map(|connection| (connection, permit)));
        };
        if is_paused {
            // A blocking task would stop the clock for the whole search for a leader, so that no timeout of the caller's
            // could expire. If there is no thread, the sender is dropped, and the call fails.
            let _ = std::thread::Builder::new().spawn(check_out);
        } else {
            tokio::task::spawn_blocking(check_out);
        }
    });
    let ended = |_| Error::new(ErrorKind::Closed, "the runtime is shutting down");
    connected.await.map_err(ended)?
}
