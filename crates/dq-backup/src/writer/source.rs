//! Where a writer gets the databases from.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dq_client::Pool;
use dq_os::lock;
use dq_server::internals::metrics::BackupMetrics;
use dq_server::internals::{BackupLocation, Meter, TermStart};
use dq_server::{Node, Reader};
use dq_wire::BackupSettings;

use super::members::{Others, Poll};
use super::{Progress, Settings};
use crate::Result;
use crate::archive::owner::Owner;
use crate::format::tick::Versions;

/// How long a quorum may take to confirm a sample.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

const SILENT: &str = "the node is not responding";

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

    /// Returns whether the samples of all terms are states of one cluster. A client may have reached another.
    fn is_one_cluster(&self) -> bool {
        false
    }

    /// Returns the log index, if it is known to cover everything that was committed before the call.
    fn confirmed_index(&self) -> Result<Option<u64>> {
        let sample = self.sample()?;
        Ok(sample.term.map(|_| sample.index))
    }

    fn owner(&self) -> Result<Owner>;

    /// Returns the databases whose indexes C dqlite has computed, and that the leader has yet to check.
    fn databases_of_c(&self) -> Result<Vec<Vec<u8>>> {
        Ok(Vec::new())
    }

    /// Returns the options of the other members, if this writer is one.
    fn others(&self) -> Result<Others> {
        Ok(Others::default())
    }

    /// Returns the data directory, if this writer is a node.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Returns the beginning of the term, if this writer is a node that leads.
    fn term_start(&self) -> Option<TermStart> {
        None
    }

    /// Returns a text for each row of a table that writers keep beside the leases, which no restore replaces.
    fn records(&self, table: &str, column: &str) -> Result<Vec<String>> {
        let leases = self.leases()?;
        let exists = "SELECT count(*) FROM sqlite_schema WHERE name = ?";
        if leases.query_one::<i64>(exists, (table,))? == 0 {
            return Ok(Vec::new());
        }
        Ok(
            leases.query(&format!("SELECT {column} FROM {table}"), (), |row| {
                row.get(0)
            })?,
        )
    }

    /// Connects to the database of the leases.
    fn leases(&self) -> Result<Pool>;

    /// Shows the operator how the backups are doing.
    fn report(&self, progress: &Progress);
}

/// The node in this process, which writes backups while it leads.
pub(crate) struct Local {
    pub(super) id: u64,
    directory: PathBuf,
    pub(super) settings: BackupSettings,
    pub(super) poll: Poll,
    pub(super) meter: Meter,
    /// Its reads are confirmed by a quorum.
    reader: Reader,
    leases: Pool,
    /// Only used for cluster requests, so its database is never opened.
    pub(super) pool: Pool,
    /// The last report, or `None` once the writer is detached.
    reported: Mutex<Option<BackupMetrics>>,
}

impl Local {
    pub(crate) fn new(node: &Node, directory: &Path, settings: &Settings) -> Result<Local> {
        Ok(Local {
            id: node.id(),
            directory: directory.to_owned(),
            settings: settings.to_wire(),
            poll: Poll::default(),
            meter: node.meter().clone(),
            reader: node.reader("none")?.timeout(CONFIRM_TIMEOUT),
            leases: node.pool(dq_wire::lease::DATABASE),
            pool: node.pool("none"),
            reported: Mutex::new(Some(BackupMetrics::default())),
        })
    }

    /// Tells the node whose location it has, unless the writer is detached.
    pub(crate) fn report_location(&self, location: BackupLocation) {
        if lock(&self.reported).is_some() {
            self.meter.set_backup_location(location);
        }
    }

    /// Ends the writer's turn and its reports for good, since its threads may outlive it. A node that goes on must not
    /// appear to be backed up.
    pub(crate) fn detach(&self) {
        const WHY: &str =
            "the program has dropped its `Backup`, so nothing is backed up while this node leads";
        let mut metrics = lock(&self.reported).take().unwrap_or_default();
        metrics.failures += 1;
        self.meter.set_backup_settings(BackupSettings::default());
        self.meter.set_backup_location(BackupLocation::NotForeign);
        self.meter.set_backups(metrics);
        self.meter.set_backup_failure(Some(WHY.to_owned()));
        if self.meter.status().is_some() {
            log::warn!("{WHY}");
        }
    }
}

impl Source for Local {
    fn term(&self) -> Option<u64> {
        let status = self.meter.status()?;
        (status.leading && lock(&self.reported).is_some()).then_some(status.term)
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

    fn is_one_cluster(&self) -> bool {
        true
    }

    fn owner(&self) -> Result<Owner> {
        let cluster = self.meter.cluster_id().ok_or(SILENT)?;
        Ok(Owner::new(cluster, self.pool.cluster().members()?))
    }

    fn databases_of_c(&self) -> Result<Vec<Vec<u8>>> {
        Ok(self.pool.cluster().databases_of_c_dqlite()?)
    }

    fn others(&self) -> Result<Others> {
        self.poll.ask(&self.pool, self.id)
    }

    fn term_start(&self) -> Option<TermStart> {
        self.meter.term_start()
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.directory)
    }

    fn leases(&self) -> Result<Pool> {
        Ok(self.leases.clone())
    }

    fn report(&self, progress: &Progress) {
        let mut reported = lock(&self.reported);
        let Some(metrics) = &mut *reported else {
            return;
        };
        *metrics = progress.metrics;
        let mut settings = self.settings.clone();
        settings.store.clone_from(&progress.store);
        self.meter.set_backup_settings(settings);
        self.meter.set_backups(progress.metrics);
        self.meter.set_backup_failure(progress.failure.clone());
    }
}
