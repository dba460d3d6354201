//! Listing and deleting the cluster's databases.

use dq_client::{DatabaseInfo, Error, Result, RetryPolicy};
use dq_wire::catalog::{PREFIX, is_internal};
use dq_wire::codes::wire::CANTOPEN;

use super::Node;
use crate::freshness::Need;
use crate::node::request::open::check_name;
use crate::reader::TIMEOUT;

impl Node {
    /// Returns the cluster's databases, sorted by name, as fresh as a read. A database is listed from its first write until it is deleted.
    /// dq's own, whose names begin with `.dq-`, are left out.
    ///
    /// # Errors
    /// `NoLeader` and `Closed` as for a read. `Unsupported` if the leader runs C dqlite.
    pub fn databases(&self) -> Result<Vec<DatabaseInfo>> {
        let _pass = self.readers().shared().gate.enter()?;
        // A leader that is cut off would list its own state too, so this is a read like any other.
        (self.readers().shared()).wait(Need::Latest, TIMEOUT)?;
        self.pool("").cluster().databases_at(self.address())
    }

    /// Deletes a database on all nodes, if it exists. Its handles stay usable, and see an empty database.
    ///
    /// # Errors
    /// As for any write, or the name is not valid or is one of dq's own.
    pub fn delete_database(&self, name: &str) -> Result<()> {
        check_name(name.as_bytes())?;
        if is_internal(name.as_bytes()) {
            let message =
                format!("{name:?} cannot be deleted: names that begin with {PREFIX} are dq's own");
            return Err(Error::failure(CANTOPEN, message.as_bytes()));
        }
        // The application's setup may depend on what the database holds, or write to it.
        let config = self.readers().config().setup("");
        let pool = self.readers().pools().pool(config, name.as_bytes());
        pool.transaction(RetryPolicy::default(), |tx| {
            tx.execute_batch("PRAGMA delete_database")
        })?;
        Ok(())
    }
}
