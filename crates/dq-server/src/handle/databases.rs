//! Listing and deleting the cluster's databases.

use std::thread;

use dq_client::internals::Attempts;
use dq_client::{DatabaseInfo, Error, Result};
use dq_wire::codes::wire::CANTOPEN;

use super::Node;
use crate::node::request::open::check_name;

/// How the names of dq's own databases begin.
const OWN: &str = ".dq-";

impl Node {
    /// Asks the leader for the cluster's databases, sorted by name. A database is listed from its first write until it is deleted.
    /// dq's own, whose names begin with `.dq-`, are left out.
    ///
    /// # Errors
    /// There is no leader, or it runs C dqlite, or the node has stopped.
    pub fn databases(&self) -> Result<Vec<DatabaseInfo>> {
        let _pass = self.readers().shared().gate.enter()?;
        let (pool, mut attempts) = (self.pool(""), Attempts::on_failover(true));
        loop {
            match pool.cluster().databases() {
                Ok(mut databases) => {
                    databases.retain(|database| !database.name.starts_with(OWN));
                    return Ok(databases);
                }
                Err(error) => thread::sleep(attempts.failed(error.into())?),
            }
        }
    }

    /// Deletes a database on all nodes, if it exists. Its handles stay usable, and see an empty database.
    ///
    /// # Errors
    /// As for any write, or the name is not valid or is one of dq's own.
    pub fn delete_database(&self, name: &str) -> Result<()> {
        check_name(name.as_bytes())?;
        if name.starts_with(OWN) {
            let message =
                format!("{name:?} cannot be deleted: names that begin with {OWN} are dq's own");
            return Err(Error::failure(CANTOPEN, message.as_bytes()));
        }
        // The application's setup may depend on what the database holds, or write to it.
        let config = self.readers().config().setup("");
        let pool = self.readers().pools().pool(config, name.as_bytes());
        pool.execute("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT", ())?;
        Ok(())
    }
}
