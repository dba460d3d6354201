//! Where a writer gets the databases from.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dq_client::Pool;
use dq_server::{Meter, Node, Reader};
use dq_vfs::Version;

use super::{Owner, Progress};
use crate::Result;

/// How long a quorum may take to confirm a sample.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

const SILENT: &str = "the node is not responding";

/// All databases at one moment, by name.
pub(crate) type Versions = BTreeMap<Bytes, Version>;

/// A committed state of the cluster.
pub(crate) struct Sample {
    /// As in [`Source::term`], but `None` unless the state is known to be the cluster's latest.
    pub(crate) term: Option<u64>,
    /// The applied log index.
    pub(crate) index: u64,
    pub(crate) versions: Versions,
    /// The versions hold no later commit.
    pub(crate) taken: Instant,
}

/// A cluster, as seen by one of its nodes or by a client.
pub(crate) trait Source: Send + Sync {
    /// Returns a number while this process should write backups. When it changes, the writer starts over from the store.
    fn term(&self) -> Option<u64>;

    fn sample(&self) -> Result<Sample>;

    fn owner(&self) -> Result<Owner>;

    /// Connects to the database of the leases.
    fn leases(&self) -> Result<Pool>;

    /// Shows the operator how the backups are doing.
    fn report(&self, progress: &Progress);
}

/// The node in this process, which writes backups while it leads.
pub(super) struct Local {
    meter: Meter,
    /// Its reads are confirmed by a quorum.
    reader: Reader,
    leases: Pool,
    /// Only used for cluster requests, so its database is never opened.
    pool: Pool,
}

impl Local {
    pub(super) fn new(node: &Node) -> Result<Local> {
        Ok(Local {
            meter: node.meter().clone(),
            reader: node.reader("none")?.timeout(CONFIRM_TIMEOUT),
            leases: node.pool(dq_wire::lease::DATABASE),
            pool: node.pool("none"),
        })
    }
}

impl Source for Local {
    fn term(&self) -> Option<u64> {
        let status = self.meter.status()?;
        status.leading.then_some(status.term)
    }

    fn sample(&self) -> Result<Sample> {
        let asked = Instant::now();
        let read = self.reader.for_each("SELECT 1", (), |_| Ok(()));
        let (status, databases) = self.meter.databases_with_status().ok_or(SILENT)?;
        let taken = Instant::now();
        // The process may have been paused after the read.
        let is_confirmed = read.is_ok() && taken - asked <= 2 * CONFIRM_TIMEOUT;
        Ok(Sample {
            term: (status.leading && is_confirmed).then_some(status.term),
            index: status.applied_index,
            versions: databases.into_iter().collect(),
            taken,
        })
    }

    fn owner(&self) -> Result<Owner> {
        let cluster = self.meter.cluster_id().ok_or(SILENT)?;
        Ok(Owner::new(cluster, self.pool.cluster().members()?))
    }

    fn leases(&self) -> Result<Pool> {
        Ok(self.leases.clone())
    }

    fn report(&self, progress: &Progress) {
        self.meter.set_backup_store(progress.store.clone());
        self.meter.set_backups(progress.metrics);
        self.meter.set_backup_failure(progress.failure.clone());
    }
}
