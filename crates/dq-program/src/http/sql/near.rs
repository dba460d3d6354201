//! Readers of this node's data, for queries that have to see everything that was acknowledged.
//!
//! A node answers such queries itself once it has confirmed that it can: a spare has no data, and a leader of C dqlite
//! confirms nothing. Until then, queries go to the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dq_client::Result;
use dq_server::internals::Readers;
use dq_server::{AsyncReader, Reader};
use tokio::task::spawn_blocking;

use super::recent::Recent;
use crate::http::slow::Slow;

/// Longest time for a confirmation. Then the leader is asked for the rows themselves.
const PATIENCE: Duration = Duration::from_secs(2);

/// Readers by database.
#[derive(Debug)]
pub(super) struct Near {
    readers: Readers,
    confirmed: Recent<AsyncReader>,
    is_asking: AtomicBool,
    pub(super) slow: Arc<Slow>,
}

impl Near {
    pub(super) fn new(readers: Readers, slow: Arc<Slow>) -> Near {
        Near {
            readers,
            confirmed: Recent::default(),
            is_asking: AtomicBool::new(false),
            slow,
        }
    }

    /// Returns a reader for data of any age. May block.
    ///
    /// # Errors
    /// The name is not valid, or the node has stopped.
    pub(super) fn any(&self, database: &str) -> Result<Reader> {
        match self.confirmed.get(database) {
            Some(reader) => Ok(reader.blocking()),
            None => self.readers.open(database),
        }
    }

    /// Returns the reader of a database that has confirmed its data before. If there is none, it is looked for beside the
    /// request.
    pub(super) fn confirmed(self: &Arc<Near>, database: &str) -> Option<AsyncReader> {
        let reader = self.confirmed.get(database);
        if reader.is_none() && !self.is_asking.swap(true, Ordering::Relaxed) {
            let (near, database) = (self.clone(), database.to_owned());
            tokio::spawn(async move {
                near.ask(database).await;
                near.is_asking.store(false, Ordering::Relaxed);
            });
        }
        reader
    }

    /// Notes that a confirmation has failed.
    pub(super) fn forget(&self, database: &str) {
        self.confirmed.forget(database);
    }

    async fn ask(&self, database: String) {
        let (readers, name) = (self.readers.clone(), database.clone());
        let Ok(Ok(reader)) = spawn_blocking(move || readers.open(&name)).await else {
            return;
        };
        let reader = AsyncReader::from(reader.timeout(PATIENCE));
        if let Ok(Ok(())) = reader.at_once(|_| Ok(())).await {
            self.confirmed.keep(database, reader);
        }
    }
}
