//! Forwards reads to the leader. A C dqlite leader provides no read index, so it has to run the statement itself.

use std::sync::Arc;

use dq_client::{MemStore, Member, NodeStore, Params, Pool, Result};

use super::shared::Shared;
use super::{Outcome, Take};

/// The member list for the host application's pools. Once the node has stopped, a search for the leader fails
/// immediately.
pub(super) struct Members {
    pub(super) store: MemStore,
    pub(super) shared: Arc<Shared>,
}

impl NodeStore for Members {
    fn get(&self) -> Result<Vec<Member>> {
        self.shared.check_running()?;
        self.store.get()
    }

    fn set(&self, members: &[Member]) -> Result<()> {
        self.store.set(members)
    }
}

/// Runs a statement on the leader.
pub(super) fn read(pool: &Pool, sql: &str, params: &dyn Params, take: Take<'_>) -> Outcome {
    let mut connection = pool.get()?;
    let mut rows = connection.query(sql, params)?;
    while let Some(row) = rows.next()? {
        take(&row)?;
    }
    Ok(rows.columns().into())
}
