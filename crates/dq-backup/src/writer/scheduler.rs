//! Decides when a full backup is due. The store is the schedule's only state, so the next writer simply continues.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use dq_vfs::Vfs;

use super::full::{REPAIR, size};
use super::scrub::Scrub;
use super::ticker::Ticker;
use super::{Context, POLL_INTERVAL, caught, check_encryption};
use crate::Result;
use crate::archive::lineage::{self, Lineage};
use crate::archive::owner::Owner;
use crate::archive::runs::Runs;
use crate::archive::stored::Stored;
use crate::format::entry::{Entry, State};
use crate::format::position::Position;
use crate::format::timing::RETRY;
use crate::unavailable::Unavailable;

/// How often a writer checks that the store still has the last full backup, and the ticks since then.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// How often it looks for another writer, and makes room if backups are failing.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How often a leader asks the other members for their options.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest delay before another attempt, and how often a directory's id is read.
const SECOND: Duration = Duration::from_secs(1);

/// A full backup is due early once the ticks since the last one exceed both this many bytes and the data.
pub(super) const REPLAY_BYTES_MIN: u64 = 256 << 20;

pub(super) struct Scheduler {
    pub(super) context: Arc<Context>,
    pub(super) vfs: Arc<Vfs>,
    /// Present if the backup is continuous.
    pub(super) ticker: Option<Arc<Ticker>>,
    pub(super) verified: Option<Verified>,
    pub(super) scrub: Scrub,
    /// The delay after the next failure of a continuous backup.
    backoff: Duration,
    /// When the store last proved usable while there was nothing to back up.
    probed: Option<Instant>,
    /// The cluster as it was last seen, and when it was last asked for.
    owner: Option<Owner>,
    owner_asked: Instant,
}

/// Ticks that have been seen to follow a full backup, and need not be listed again.
pub(super) struct Verified {
    base: Position,
    end: Position,
    pub(super) bytes: u64,
}

impl Scheduler {
    pub(super) fn new(context: Arc<Context>) -> Result<Scheduler> {
        let ticker = |every| Arc::new(Ticker::new(context.clone(), every));
        Ok(Scheduler {
            ticker: context.settings.changes_every.map(ticker),
            context,
            vfs: Vfs::register()?,
            verified: None,
            scrub: Scrub::default(),
            backoff: SECOND,
            probed: None,
            owner: None,
            owner_asked: Instant::now(),
        })
    }

    pub(super) fn run(mut self) {
        let context = self.context.clone();
        let (store, reporter) = (&context.store, &context.reporter);
        if let Err(error) = caught(|| self.clear_scratch().and_then(|()| self.newest())) {
            log::error!("cannot back up to {store} while this node leads: {error}");
        }
        let [began, mut attempt, mut upkept, mut identify, mut asked] = [Instant::now(); 5];
        let (mut turn, mut is_identified) = (None, true);
        while context.sleep(POLL_INTERVAL) {
            let now = Instant::now();
            if now >= identify {
                let id = store.ensure_id();
                if std::mem::replace(&mut is_identified, id.is_ok())
                    && let Err(error) = &id
                {
                    log::warn!("cannot read the id of {store}: {error}");
                }
                reporter.set_store(id.unwrap_or_default());
                // Requests to a bucket cost money, and only nodes that start together race to give it an id. But a leader
                // that still reports a failure after an outage loses the lead.
                identify = now
                    + match store.local() {
                        None if is_identified => (now - began).clamp(SECOND, UPKEEP_INTERVAL),
                        _ => SECOND,
                    };
            }
            let Some(term) = context.source.term() else {
                continue;
            };
            if now - asked >= MEMBERS_INTERVAL {
                asked = now;
                self.review_members();
            }
            if now - upkept >= UPKEEP_INTERVAL.min(context.settings.every) {
                upkept = now;
                if let Err(error) = caught(|| self.upkeep()) {
                    log::warn!("cannot check the backups in {store}: {error}");
                }
            }
            let current = (term, reporter.last_stored().map(|tick| tick.run));
            if turn.replace(current) != Some(current) || now >= attempt || self.has_new_members() {
                let wait = self.attempt().min(REVIEW_INTERVAL);
                attempt = Instant::now() + wait;
            }
        }
    }

    /// Returns whether the members of a cluster without an identity have changed. The store knows such a cluster only by
    /// its members, so an attempt has to record them before the last of the old ones is replaced.
    fn has_new_members(&mut self) -> bool {
        let has_identity = self.owner.as_ref().is_some_and(|it| it.cluster.is_some());
        if has_identity || self.owner_asked.elapsed() < SECOND {
            return false;
        }
        let asked = self.context.source.owner();
        self.owner_asked = Instant::now();
        asked.is_ok_and(|owner| {
            let is_new = owner.cluster.is_none() && self.owner.as_ref() != Some(&owner);
            self.owner = Some(owner);
            is_new
        })
    }

    /// Stops the ticks if they are plaintext, and another member has been given a key.
    pub(super) fn review_members(&self) {
        if let Ok(others) = self.context.source.others()
            && let Some(ticker) = &self.ticker
            && self.context.settings.recipients.is_empty()
            && others.allow_plaintext().is_err()
        {
            ticker.end_run();
        }
    }

    pub(super) fn upkeep(&self) -> Result<()> {
        self.is_in_charge()?;
        // The store may be full, even for a bridge.
        if self.context.reporter.is_failing()
            && let Some(newest) = self.newest()?
            && !self.scrub.damaged.contains(&newest)
        {
            self.delete_old(&newest, Some(SystemTime::now()))?;
        }
        Ok(())
    }

    pub(super) fn is_in_charge(&self) -> Result<bool> {
        match &self.ticker {
            _ if self.context.source.term().is_none() => Ok(false),
            Some(ticker) => ticker.is_in_charge(),
            None => Ok(true),
        }
    }

    /// Makes a backup if one is due, reports a failure, and returns the time until the next attempt.
    pub(super) fn attempt(&mut self) -> Duration {
        // Treat a panic as a failed backup, since the next one may succeed.
        let error = match caught(|| self.back_up_if_due()) {
            Ok(wait) => {
                self.backoff = SECOND;
                return wait;
            }
            Err(error) => error,
        };
        let context = &self.context;
        if context.source.term().is_none() {
            log::info!("backup abandoned, since this node no longer leads: {error}");
            return SECOND;
        }
        // Changes may be waiting for this backup.
        let wait = self.ticker.as_ref().map_or(RETRY, |_| self.backoff);
        let wait = wait.min(context.settings.every);
        self.backoff = RETRY.min(2 * self.backoff);
        context.reporter.backup_failed(error.to_string());
        log::error!(
            "backup to {} failed: {error}; the next attempt is in {}",
            context.store,
            humantime::format_duration(Duration::from_secs(wait.as_secs()))
        );
        wait
    }

    pub(super) fn back_up_if_due(&mut self) -> Result<Duration> {
        let context = self.context.clone();
        let (every, stored) = (context.settings.every, context.reporter.last_stored());
        let bytes = size(&context.sample()?.versions);
        // The operator of a new cluster should learn of a bad location before there is data to lose.
        if bytes == 0
            && self
                .probed
                .is_none_or(|time| time.elapsed() >= every.min(REVIEW_INTERVAL))
        {
            self.newest()?;
            context.reporter.set_failure(None);
            self.probed = Some(Instant::now());
        }
        if bytes == 0 || (self.ticker.is_some() && stored.is_none()) {
            return Ok(SECOND);
        }
        context.ownership.claim()?;
        let tenure = context.ownership.tenure();
        if (self.ticker.as_ref()).is_some_and(|it| it.end_run_unless_under(tenure.as_ref())) {
            return Ok(SECOND);
        }
        let newest = self.newest()?;
        let mut made = newest.map(|entry| entry.time);
        if let Some(end) = stored {
            let runs = lineage::runs(&*context.store)?;
            // The tick is from an earlier term, or another writer has taken over.
            if runs.highest() > Some(end.run) {
                return self.is_in_charge().map(|_| SECOND);
            }
            self.verified = self.verify(&runs, newest, end)?;

            let short = self
                .verified
                .as_ref()
                .filter(|it| it.bytes <= bytes.max(REPLAY_BYTES_MIN));
            made = short.map(|it| it.base.time.into());
        }
        let now = SystemTime::now();
        let is_intact = match newest.filter(|_| stored.is_none() || self.verified.is_some()) {
            Some(entry) => self.scrub.is_intact(&context, entry, stored, now),
            None => Ok(false),
        };
        if let Ok(is_intact) = is_intact {
            made = made.filter(|_| is_intact);
            context
                .reporter
                .set_restorable(stored.filter(|_| is_intact).map(|it| it.run));
        }
        // A backup dated in the future, by a wrong clock, must not stall the schedule.
        if let Some((entry, made)) = newest.zip(made.filter(|made| *made <= now + every))
            && let Ok(wait) = (made + every).duration_since(now)
            && self.is_up_to_date(&entry)?
        {
            // Only now, since a backup that cannot be read must not stop the next one.
            is_intact?;
            // The warning must outlast a restart or a change of leader.
            let name = entry.name();
            let warning = || {
                format!("{name} has a corrupt database, which `dq-server backup` names; {REPAIR}")
            };
            context
                .reporter
                .set_failure((entry.state == State::Corrupt).then(warning));
            return Ok(wait);
        }
        context.check_members()?;
        match check_encryption(&*context.store, &context.settings.recipients) {
            // A backup that cannot be read, such as an archived one, must not stop the next ones.
            Err(error) if error.is::<Unavailable>() => {
                log::warn!("cannot check whether the last backup is encrypted: {error}")
            }
            checked => checked?,
        }
        let is_made = self.back_up(now, newest)?;
        context.reporter.set_failure(None);
        Ok(if is_made {
            every.saturating_sub(now.elapsed().unwrap_or_default())
        } else {
            5 * SECOND
        })
    }

    /// Checks that the store has all ticks from a full backup to `end`.
    fn verify(
        &self,
        runs: &Runs,
        backup: Option<Entry>,
        end: Position,
    ) -> Result<Option<Verified>> {
        let store = &*self.context.store;
        let Some(base) = backup.map_or(Ok(None), |it| self.backup(&it).position())? else {
            return Ok(None);
        };
        let known = self
            .verified
            .as_ref()
            .filter(|it| (it.base, it.end.run) == (base, end.run));
        let (from, bytes) = known.map_or((base, 0), |it| (it.end, it.bytes));
        let ticks = runs.between(store, &from, &end)?;
        let bytes = ticks.map(|ticks| bytes + ticks.iter().map(|tick| tick.size).sum::<u64>());
        Ok(bytes.map(|bytes| Verified { base, end, bytes }))
    }

    /// Returns whether a backup is encrypted as the settings ask, since the old key may have been lost. It also has to be
    /// this owner's, so that earlier releases can tell a predecessor's backups from foreign ones.
    fn is_up_to_date(&self, entry: &Entry) -> Result<bool> {
        let (context, manifest) = (&self.context, self.backup(entry).manifest()?);
        let (packing, owner) = manifest
            .map(|it| (it.packing, it.owner))
            .unwrap_or_default();
        Ok(packing.recipients == context.settings.packing().recipients
            && (owner.is_none() || owner == context.ownership.tenure()))
    }

    /// Returns the newest backup that has its files, and reports the time of the newest good one.
    pub(super) fn newest(&self) -> Result<Option<Entry>> {
        let context = &self.context;
        if let Err(error) = context.ownership.check() {
            // An outage says nothing about the backups.
            if !error.is::<Unavailable>() {
                context.reporter.set_last_good(None);
            }
            return Err(error);
        }
        // A continuous backup is named after its predecessor, even if that puts it ahead of the clock.
        let limit = SystemTime::now() + context.settings.every.min(RETRY);
        let mut entries = Lineage::read(&*context.store)?.backups_up_to_newest(&*context.store)?;
        entries.retain(|it| {
            it.state != State::Unfinished && (it.time <= limit || self.ticker.is_some())
        });
        let has_its_files = |entry: &Entry| {
            // A backup that cannot be read must not stop the next ones, or hide their age.
            self.backup(entry).has_its_files().unwrap_or_else(|error| {
                log::warn!("cannot check backup {}: {error}", entry.name());
                true
            })
        };
        let mut whole = entries.into_iter().rev().filter(has_its_files).peekable();
        let newest = whole.peek().copied();
        let good =
            whole.find(|entry| entry.state == State::Good && !self.scrub.damaged.contains(entry));
        context.reporter.set_last_good(good.map(|entry| {
            let position = self.backup(&entry).position().unwrap_or_default();
            position.map_or(entry.time, |position| position.time.into())
        }));
        Ok(newest)
    }

    pub(super) fn backup(&self, entry: &Entry) -> Stored {
        Stored::of(&self.context.store, &entry.name())
    }
}
