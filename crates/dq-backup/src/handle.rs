//! The public handle to a node's backups, and its builder.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dq_server::Node;

use crate::format::encryption::Recipient;
use crate::format::retention::Retention;
use crate::store::{self, Location, Store};
use crate::writer::{
    Local, Progress, Settings, Source, StandingBy, Writer, check_interval, check_tick_interval,
};

/// The running backups of a node. It does not keep the node running.
///
/// End it with [`Backup::stop_node`]. Dropping it ends the backups without storing the last changes, which a node that is
/// still running reports as a failure.
#[must_use = "the backups end when this handle is dropped"]
pub struct Backup {
    source: Arc<Local>,
    writer: Writer,
    standing_by: Option<StandingBy>,
    /// The backup is continuous, and [`Backup::stop_node`] has not been called.
    owes_last_changes: bool,
}

impl Backup {
    /// Returns a builder for backups in an existing directory that all nodes share, or in `s3://BUCKET/PREFIX`. Backups
    /// of this cluster that are already there are continued.
    ///
    /// S3 requires the `s3` feature, and takes its settings from the `AWS_…` environment variables. It uses the process's
    /// default rustls provider, and makes *ring* the default if there is none, so install your own before the start.
    pub fn builder(location: impl AsRef<Path>) -> BackupBuilder {
        let text = location.as_ref().to_str();
        BackupBuilder {
            location: text.map_or(Err("it is not valid UTF-8".to_owned()), store::parse),
            retention: Retention::default(),
            changes_every: Some(Duration::from_secs(1)),
            compress: false,
            recipients: Vec::new(),
        }
    }

    /// Stops the node as [`Node::stop`] does, and stores the last changes, unless the cluster goes on and its leader will. That
    /// can take ten seconds. If only full backups are made, this neither makes one nor finishes one.
    ///
    /// # Errors
    /// As [`Node::stop`]. It also fails if the backup may lack the last changes, which are then still in the data directory.
    pub fn stop_node(mut self, node: Node) -> Result<(), Error> {
        (self.owes_last_changes, self.standing_by) = (false, None);
        (self.writer.stop_node(&self.source, node)).map_err(Error::new)
    }

    /// The async version of [`Backup::stop_node`].
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Backup::stop_node`].
    #[cfg(feature = "tokio")]
    pub async fn stop_node_async(self, node: Node) -> Result<(), Error> {
        let stopping = tokio::task::spawn_blocking(move || self.stop_node(node));
        stopping.await.map_err(Error::new)?
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.source.detach();
        if self.owes_last_changes {
            log::warn!(
                "the backup has ended without an orderly stop through `Backup::stop_node`, so it may lack the last changes"
            );
        }
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").finish_non_exhaustive()
    }
}

/// The settings of a [`Backup`]. They are the `--backup-…` options of `dq-server run`, with the same defaults.
#[derive(Debug, Clone)]
#[must_use]
pub struct BackupBuilder {
    location: Result<Location, String>,
    retention: Retention,
    changes_every: Option<Duration>,
    compress: bool,
    /// Parsed at once, so that a private key that was given by mistake is not kept.
    recipients: Vec<Result<Recipient, &'static str>>,
}

impl BackupBuilder {
    /// Sets the time between two full backups, from one second to one year. Default: one day.
    pub fn every(mut self, interval: Duration) -> Self {
        self.retention.every = Some(interval);
        self
    }

    /// Sets how many good full backups are kept, with the changes since the oldest. Default: 7, or more if an earlier writer
    /// of the location has kept more.
    pub fn keep(mut self, count: u32) -> Self {
        self.retention.keep = Some(count);
        self
    }

    /// Sets how often the changes are stored, from 10 ms to one minute. With `None`, only full backups are made, and `dq-server
    /// restore --at` cannot go back to the times between them. Default: one second.
    pub fn changes_every(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.changes_every = interval.into();
        self
    }

    /// Sets whether full backups are compressed with zstd. Default: false.
    pub fn compress(mut self, compress: bool) -> Self {
        self.compress = compress;
        self
    }

    /// Encrypts the backups to a public key from `age-keygen`. Call it once for each key. Any one of the private keys
    /// restores them.
    ///
    /// Without the `encryption` feature, the start fails.
    pub fn encrypt_to(mut self, public_key: impl AsRef<str>) -> Self {
        self.recipients.push(Recipient::parse(public_key.as_ref()));
        self
    }

    /// Starts the backups of a node, which need not be ready yet. This waits neither for the cluster nor for the store, so
    /// async code can call it too.
    ///
    /// Call it before the first write. If the cluster is empty and the location belongs to another one, it then takes only a restore.
    ///
    /// # Errors
    /// A setting or an `AWS_…` variable is invalid, and the message names it; the node has backups already; or a thread
    /// cannot be started. A store that is missing, full or unreachable is not an error: the backups keep trying, and
    /// report it in the log, in the metrics and in `dq-server status`.
    pub fn start(self, node: &Node) -> Result<Backup, Error> {
        let dir = node.meter().directory();
        let (settings, store) = self.open(Some(dir))?;
        // They would share the scratch directory and the status report.
        if node.meter().has_backups() {
            return Err(Error::new(
                "this node has backups already: for a second location, run `dq-server backup --follow`",
            ));
        }
        let source = Arc::new(Local::new(node, dir, &settings).map_err(Error::new)?);
        // The leader needs these options, even if the store does not respond.
        source.report(&Progress::default());
        let owes_last_changes = settings.changes_every.is_some();
        let started = Writer::start(source.clone(), store, settings, dir)
            .and_then(|writer| Ok((StandingBy::start(&source, &writer)?, writer)));
        let (standing_by, writer) = started
            .inspect_err(|_| source.detach())
            .map_err(Error::new)?;
        Ok(Backup {
            source,
            writer,
            standing_by: Some(standing_by),
            owes_last_changes,
        })
    }

    /// Checks the settings, and opens the store without connecting.
    pub(crate) fn open(self, dir: Option<&Path>) -> Result<(Settings, Arc<dyn Store>), Error> {
        let keep = Some(self.retention.keep()).filter(|keep| *keep > 0);
        let changes_every = self.changes_every.map(check_tick_interval).transpose();
        let recipients: Result<_, _> = self.recipients.into_iter().collect();
        let settings = Settings {
            every: named("every", check_interval(self.retention.every()))?,
            given: self.retention,
            keep: named("keep", keep.ok_or("it has to be at least 1"))?,
            changes_every: named("changes_every", changes_every)?,
            compress: self.compress,
            recipients: named("encrypt_to", recipients)?,
        };
        let store = named("location", self.location)?.for_writing(dir);
        Ok((settings, store.map_err(Error::new)?))
    }
}

fn named<T>(setting: &str, checked: Result<T, impl fmt::Display>) -> Result<T, Error> {
    checked.map_err(|why| Error(format!("invalid backup setting `{setting}`: {why}")))
}

/// Why backups could not be started, or why their node did not stop cleanly.
#[derive(Debug)]
pub struct Error(String);

impl Error {
    fn new(why: impl fmt::Display) -> Error {
        Error(why.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}
