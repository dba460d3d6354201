//! Connections to the leader, for each database.

use dq_client::{AsyncPool, Config, Result};

use super::recent::Recent;
use crate::http::members::Known;

/// Pools by database.
#[derive(Debug)]
pub(super) struct Pools {
    config: Config,
    members: Known,
    writing: Recent<AsyncPool>,
    /// Their sessions refuse to write.
    reading: Recent<AsyncPool>,
}

impl Pools {
    pub(super) fn new(config: Config, members: Known) -> Pools {
        Pools {
            config,
            members,
            writing: Recent::default(),
            reading: Recent::default(),
        }
    }

    /// Returns the pool for a database. May block.
    ///
    /// # Errors
    /// There is no leader, or the name is not valid.
    pub(super) fn get(&self, database: &str, reads_only: bool) -> Result<AsyncPool> {
        let pools = if reads_only {
            &self.reading
        } else {
            &self.writing
        };
        if let Some(pool) = pools.get(database) {
            return Ok(pool);
        }
        let config = if reads_only {
            self.config.clone().setup("PRAGMA query_only = ON")
        } else {
            self.config.clone()
        };
        let pool = config.connect(self.members.store(), database)?;
        Ok(pools.keep(database.to_owned(), pool.into()))
    }

    /// Returns the pool for writes to a database, if it is open.
    pub(super) fn known(&self, database: &str) -> Option<AsyncPool> {
        self.writing.get(database)
    }
}
