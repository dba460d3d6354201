//! The writer of scheduled and continuous backups. It runs in the leader (`--backup-to`) or in a client (`backup
//! --follow`), which differ only in their [`Source`].
//!
//! One thread schedules and makes the full backups. A continuous backup adds two, which take ticks and store them.
//!
//! ```text
//!                ┌───────── resume ◀───────────────┐
//!                ▼                                 │
//!   source ─▶ ticker ─▶ queue ─▶ uploader ─▶ changes/, hashes/ ─┐
//!                │                                              ├─▶ history ─▶ replay ─▶ files
//!                └─ one tick's versions ─▶ scheduler ─▶ NAME/ ──┘
//! ```

mod expiry;
pub(crate) mod follow;
mod full;
mod members;
mod ownership;
mod reporter;
mod resume;
mod scheduler;
mod scrub;
mod source;
mod standing_by;
mod stop;
mod take_over;
#[cfg(test)]
pub(crate) mod tests;
mod ticker;
mod uploader;
mod witness;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_wire::BackupSettings;

pub(crate) use self::ownership::Ownership;
pub(crate) use self::reporter::Progress;
use self::reporter::Reporter;
use self::scheduler::Scheduler;
pub(crate) use self::source::{Local, Sample, Source};
pub(crate) use self::standing_by::StandingBy;
pub use self::take_over::TakeOver;
use crate::Result;
use crate::format::encryption::Recipient;
use crate::format::entry::State;
use crate::format::manifest::Manifest;
use crate::format::packing::Packing;
use crate::format::retention::Retention;
use crate::format::timing::HEARTBEAT;
use crate::store::Store;
use crate::writer::ticker::Ticker;

/// How often a node checks whether it leads. A new leader's writes are not covered until it has.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The range of `--backup-every`.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The minimum of `--backup-changes-every`.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The warning of a writer that gives up on its last tick.
pub const INCOMPLETE: &str = "stopping, although the last changes may not be backed up";

/// Checks the time between two ticks.
pub fn check_tick_interval(interval: Duration) -> Result<Duration, &'static str> {
    let is_valid = (TICK_INTERVAL_MIN..=HEARTBEAT).contains(&interval);
    is_valid
        .then_some(interval)
        .ok_or("the duration has to be from 10ms to 1m")
}

/// Checks the time between two full backups.
pub fn check_interval(interval: Duration) -> Result<Duration, &'static str> {
    let is_valid = (INTERVAL_MIN..=INTERVAL_MAX).contains(&interval);
    is_valid
        .then_some(interval)
        .ok_or("the duration has to be from one second to one year")
}

/// What a writer does.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The time between two full backups.
    pub every: Duration,
    /// The number of good full backups to keep.
    pub keep: u32,
    /// Which of those two were given, and so replace the retention that the store has recorded.
    pub given: Retention,
    /// The time between two ticks, if the backup is continuous.
    pub changes_every: Option<Duration>,
    /// Whether full backups are compressed.
    pub compress: bool,
    /// The keys to encrypt to. Without any, backups are plaintext.
    pub recipients: Vec<Recipient>,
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
    pub(crate) source: Arc<dyn Source>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) settings: Settings,
    pub(crate) reporter: Reporter,
    pub(crate) ownership: Ownership,
    /// A local directory that no other writer uses.
    pub(crate) scratch: PathBuf,
    stop: Receiver<()>,
}

impl Context {
    /// Returns the current state of the databases that belong in backups.
    pub(crate) fn sample(&self) -> Result<Sample> {
        let mut sample = self.source.sample()?;
        sample.versions.retain(|name, _| super::is_user_data(name));
        Ok(sample)
    }

    /// Fails if this writer would write plaintext, although another member would not.
    pub(crate) fn check_members(&self) -> Result<()> {
        match self.settings.recipients[..] {
            [] => self.source.others()?.allow_plaintext(),
            _ => Ok(()),
        }
    }

    /// Waits, and returns whether the writer is still running.
    pub(crate) fn sleep(&self, duration: Duration) -> bool {
        self.stop.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}

/// A handle to a writer's threads. Dropping it stops them, and a backup in progress stays unfinished.
pub struct Writer {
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
            ownership: Ownership::new(store.clone(), source.clone(), settings.given),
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
    pub fn flush(&self) -> bool {
        // The first attempt may end the run, as after a pause of the process.
        let flush = |it: &Ticker| {
            (0..2)
                .take_while(|_| it.prepare_to_stop())
                .any(|_| it.flush())
        };
        self.ticker.as_deref().is_none_or(flush)
    }

    /// Waits a few seconds for the remaining ticks to be stored, and returns whether they can be restored.
    pub fn drain(&self) -> bool {
        // The scheduler may still be checking a run that has just begun.
        let is_restorable =
            |_| self.context.sleep(POLL_INTERVAL) && self.context.reporter.is_restorable();
        self.ticker.as_deref().is_none_or(Ticker::drain) && (0..50).any(is_restorable)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.context.store.cancel_uploads();
    }
}

/// Fails if a writer would add plaintext to a store whose newest valid manifest has recipients.
pub(crate) fn check_encryption(store: &dyn Store, recipients: &[Recipient]) -> Result<()> {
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
pub(crate) fn caught<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    let caught = catch_unwind(AssertUnwindSafe(run));
    caught.unwrap_or_else(|_| Err("this is a bug in dq; please report the panic above".into()))
}
