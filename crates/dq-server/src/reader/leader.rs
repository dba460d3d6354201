//! Forwards reads to the leader. A C dqlite leader provides no read index, so it has to run the statement itself.

use dq_client::{Params, Pool};

use super::{Outcome, Take};

/// Runs a statement on the leader.
pub(super) fn read(pool: &Pool, sql: &str, params: &dyn Params, take: Take<'_>) -> Outcome {
    let mut connection = pool.get()?;
    let mut rows = connection.query(sql, params)?;
    while let Some(row) = rows.next()? {
        take(&row)?;
    }
    Ok(rows.columns().into())
}
