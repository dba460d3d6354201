//! The writer of scheduled and continuous backups. It runs in the leader (`--backup-to`) or in a client (`backup
//! --follow`), which differ only in their [`Source`].
//!
//! One thread schedules and makes the full backups. A continuous backup adds two, which take ticks and store them.

mod expiry;
mod full;
mod members;
mod owner;
mod ownership;
mod reporter;
mod retention;
mod scheduler;
mod scrub;
mod source;
#[cfg(test)]
pub(super) mod tests;

use std::ffi::OsStr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Args, Command};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_server::Node;
use dq_wire::BackupSettings;

pub(crate) use self::owner::Owner;
pub(crate) use self::ownership::Ownership;
pub(crate) use self::reporter::Progress;
use self::reporter::Reporter;
use self::scheduler::Scheduler;
pub(crate) use self::source::{Sample, Source, Versions};
use super::continuous::ticker::{HEARTBEAT, Ticker};
use super::encryption::Recipient;
use super::manifest::Manifest;
use super::packing::Packing;
use super::store::{self, Location, State, Store};
use crate::Result;

/// How often a node checks whether it leads. A new leader's writes are not covered until it has.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The range of `--backup-every`.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The minimum of `--backup-changes-every`.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// How long a stopping leader waits for a successor, as in [`Node::stop`].
const HAND_OVER: Duration = Duration::from_secs(5);

/// Maximum delay before retrying a failed backup. Also the clock skew tolerated between nodes.
pub(super) const RETRY: Duration = Duration::from_secs(5 * 60);

pub(super) const INCOMPLETE: &str = "stopping, although the last changes may not be backed up";

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// Back up all databases regularly, to this directory or to s3://BUCKET/PREFIX. The leader takes the backups, so
    /// every node needs the same option and access to the same directory. `dq-server restore` loads one.
    #[arg(long, value_name = "DIR|URL", value_parser = store::parse)]
    backup_to: Option<Location>,
    /// Time between two backups, such as 30m, 6h or 1d.
    #[arg(long, value_name = "DURATION", default_value = "1d", requires = "backup_to", value_parser = interval)]
    backup_every: Duration,
    /// Number of good backups to keep. Older ones are deleted after a new one is complete.
    #[arg(long, value_name = "NUMBER", default_value_t = 7, requires = "backup_to",
          value_parser = clap::value_parser!(u32).range(1..))]
    backup_keep: u32,
    /// Also back up changes at this interval, such as 1s. `dq-server restore --at` can then go back to any time since
    /// the oldest backup that is kept.
    #[arg(long, value_name = "DURATION", requires = "backup_to", value_parser = tick_interval)]
    backup_changes_every: Option<Duration>,
    /// Compress full backups with zstd.
    #[arg(long, requires = "backup_to")]
    backup_compress: bool,
    /// Encrypt backups to these comma-separated public keys from `age-keygen`. Any one of the private keys restores them.
    #[arg(long, value_name = "KEY", value_delimiter = ',', requires = "backup_to", value_parser = PublicKey,
          hide_env_values = true)]
    backup_encrypt_to: Vec<Recipient>,
}

/// Parses a public key. Its errors leave out the value, which may be the private key.
#[derive(Clone)]
pub(super) struct PublicKey;

impl TypedValueParser for PublicKey {
    type Value = Recipient;

    fn parse_ref(
        &self,
        command: &Command,
        option: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Recipient, clap::Error> {
        let parsed = Recipient::parse.parse_ref(command, option, value);
        parsed.map_err(|mut error| {
            error.insert(
                ContextKind::InvalidValue,
                ContextValue::String("(not shown)".to_owned()),
            );
            error
        })
    }
}

pub(super) fn tick_interval(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(interval) if (TICK_INTERVAL_MIN..=HEARTBEAT).contains(&interval) => Ok(interval),
        Ok(_) => Err("the duration has to be from 10ms to 1m"),
        Err(_) => Err("a duration is a number with a unit, such as 1s or 10s"),
    }
}

pub(super) fn interval(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(interval) if (INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) => Ok(interval),
        Ok(_) => Err("the duration has to be from one second to one year".to_owned()),
        Err(_) => Err("a duration is a number with a unit, such as 30m, 6h or 1d".to_owned()),
    }
}

impl Schedule {
    /// Opens the store if `--backup-to` is set, without connecting.
    ///
    /// # Errors
    /// The S3 settings are invalid or incomplete.
    pub(crate) fn store(&self, dir: &Path) -> Result<Option<Arc<dyn Store>>> {
        self.backup_to
            .as_ref()
            .map(|it| it.for_writing(Some(dir)))
            .transpose()
    }

    /// Starts a node's writer if there is a store.
    pub(crate) fn start(
        &self,
        store: Option<Arc<dyn Store>>,
        node: &Node,
        dir: &Path,
    ) -> Result<Option<Writer>> {
        let Some(store) = store else { return Ok(None) };
        let settings = Settings {
            every: self.backup_every,
            keep: self.backup_keep,
            changes_every: self.backup_changes_every,
            compress: self.backup_compress,
            recipients: self.backup_encrypt_to.clone(),
        };
        let source = source::Local::new(node, dir, &*store, &settings)?;
        // The leader needs these options, even if the store does not respond.
        source.report(&Progress::default());
        Writer::start(Arc::new(source), store, settings, dir).map(Some)
    }
}

/// What a writer does. See [`Schedule`].
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) every: Duration,
    pub(crate) keep: u32,
    pub(crate) changes_every: Option<Duration>,
    pub(crate) compress: bool,
    pub(crate) recipients: Vec<Recipient>,
}

impl Settings {
    fn to_wire(&self) -> BackupSettings {
        let mut wire = BackupSettings::default();
        wire.every_ms = self.every.as_millis() as u64;
        wire.changes_every_ms = self.changes_every.unwrap_or_default().as_millis() as u64;
        (wire.keep, wire.compress) = (self.keep, self.compress);
        wire.recipients = self.packing().recipients;
        wire
    }

    fn packing(&self) -> Packing {
        Packing::new(self.compress, &self.recipients)
    }
}

/// What a writer's threads share.
pub(crate) struct Context {
    pub(super) source: Arc<dyn Source>,
    pub(super) store: Arc<dyn Store>,
    pub(super) settings: Settings,
    pub(super) reporter: Reporter,
    pub(super) ownership: Ownership,
    /// A local directory that no other writer uses.
    scratch: PathBuf,
    stop: Receiver<()>,
}

impl Context {
    /// Returns the current state of the databases that belong in backups.
    pub(super) fn sample(&self) -> Result<Sample> {
        let mut sample = self.source.sample()?;
        sample.versions.retain(|name, _| super::is_user_data(name));
        Ok(sample)
    }

    /// Fails if this writer would write plaintext, although another member would not.
    pub(super) fn check_members(&self) -> Result<()> {
        match self.settings.recipients[..] {
            [] => self.source.others()?.allow_plaintext(),
            _ => Ok(()),
        }
    }

    /// Waits, and returns whether the writer is still running.
    pub(super) fn sleep(&self, duration: Duration) -> bool {
        self.stop.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}

/// A handle to a writer's threads. Dropping it stops them, and a backup in progress stays unfinished.
pub(crate) struct Writer {
    _stop: Sender<()>,
    context: Arc<Context>,
    ticker: Option<Arc<Ticker>>,
}

impl Writer {
    /// # Errors
    /// A thread cannot be started. A problem with the store is only reported, and the writer keeps trying.
    pub(crate) fn start(
        source: Arc<dyn Source>,
        store: Arc<dyn Store>,
        settings: Settings,
        scratch: &Path,
    ) -> Result<Writer> {
        let (sender, stop) = bounded(0);
        let scheduler = Scheduler::new(Arc::new(Context {
            reporter: Reporter::new(source.clone()),
            ownership: Ownership::new(store.clone(), source.clone()),
            source,
            store,
            settings,
            scratch: scratch.to_owned(),
            stop,
        }))?;
        let (context, ticker) = (scheduler.context.clone(), scheduler.ticker.clone());
        let named = |name: &str| std::thread::Builder::new().name(name.to_owned());
        named("dq-backup").spawn(move || scheduler.run())?;
        if let Some((taking, uploading)) = ticker.clone().zip(ticker.clone()) {
            named("dq-ticks").spawn(move || taking.take_ticks())?;
            named("dq-uploads").spawn(move || uploading.upload())?;
        }
        Ok(Writer {
            _stop: sender,
            context,
            ticker,
        })
    }

    /// Takes the last tick. Returns false if it should have, and could not.
    pub(crate) fn flush(&self) -> bool {
        // The first attempt may end the run, as after a pause of the process.
        let flush = |it: &Ticker| {
            (0..2)
                .take_while(|_| it.prepare_to_stop())
                .any(|_| it.flush())
        };
        self.ticker.as_deref().is_none_or(flush)
    }

    /// Waits a few seconds for the remaining ticks to be stored, and returns whether they can be restored.
    pub(crate) fn drain(&self) -> bool {
        // The scheduler may still be checking a run that has just begun.
        let is_restorable =
            |_| self.context.sleep(POLL_INTERVAL) && self.context.reporter.is_restorable();
        self.ticker.as_deref().is_none_or(Ticker::drain) && (0..50).any(is_restorable)
    }

    /// Stops the node, and backs up its last changes.
    pub(crate) fn stop_node(&self, node: Node) -> Result<()> {
        let Some(ticker) = &self.ticker else {
            return Ok(node.stop()?);
        };
        // Only a leader can begin a run, and a successor may never come.
        if !ticker.prepare_to_stop() {
            log::warn!("{INCOMPLETE}");
        }
        node.hand_over(HAND_OVER);
        ticker.flush();
        let stopped = node.stop_and_keep_socket();
        ticker.drain();
        Ok(stopped.map(drop)?)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.context.store.cancel_uploads();
    }
}

/// Fails if a writer would add plaintext to a store whose newest valid manifest has recipients.
pub(super) fn check_encryption(store: &dyn Store, recipients: &[Recipient]) -> Result<()> {
    if !recipients.is_empty() {
        return Ok(());
    }
    let entries = store.backups()?;
    for entry in entries
        .iter()
        .rev()
        .filter(|it| it.state != State::Unfinished)
    {
        let content = store.manifest(&entry.name())?.unwrap_or_default();
        let Ok(manifest) = Manifest::decode(&content) else {
            continue;
        };
        let keys = manifest.packing.recipients.join(",");
        if keys.is_empty() {
            break;
        }
        bail!(
            "the backups in {store} are encrypted to {keys}: add --backup-encrypt-to (with --follow, --encrypt-to), or \
             use another location for unencrypted backups"
        );
    }
    Ok(())
}

/// Turns a panic, which has already been logged, into an error.
pub(super) fn caught<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    let caught = catch_unwind(AssertUnwindSafe(run));
    caught
        .unwrap_or_else(|_| Err("this is a bug in dq-server; please report the panic above".into()))
}
