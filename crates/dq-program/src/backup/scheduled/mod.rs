//! Scheduled backups (`--backup-to`), which the leader takes for the whole cluster.
//!
//! ```text
//!   leader? ─▶ newest backup in the target old enough? ─▶ current versions ─▶ files, checked
//!                                                                                   │
//!   delete old backups ◀─ final name ◀─ still leader, and no newer backup there? ◀──┘
//! ```
//!
//! The target is the schedule's only state, so the next leader simply continues. A target belongs to one cluster
//! (`owner.rs`).
//!
//! Clocks may be wrong, so backups dated in the future count as the oldest and never delay the next one. A continuous
//! backup has a schedule of its own (`streams.rs`), and names each backup after the newest, whatever its clock says.
//!
//! A backup always contains all databases, and never the membership.

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::Args;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_client::Pool;
use dq_raft::log::identity::{CLUSTER_FILE, ClusterId};
use dq_server::internals::node::replay::Databases;
use dq_server::{Meter, Node};
use dq_vfs::{PAGE_SIZE, Vfs};
use indicatif::{HumanBytes, ProgressBar};

use super::continuous::Position;
use super::continuous::ticker::{HEARTBEAT, Ticker};
use super::stored::Stored;
use super::write::{StagingDir, at, parent};
use crate::Result;
use owner::Owner;
use reporter::Reporter;
use retention::obsolete;
use target::{Entry, State, Target};

mod owner;
pub(super) mod reporter;
mod retention;
#[cfg(feature = "s3")]
pub(crate) mod s3;
mod streams;
pub(super) mod target;

/// Maximum interval between checks of whether this node leads.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The range of `--backup-every`.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The minimum of `--backup-changes-every`.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// How long a stopping leader waits for a successor, as in [`Node::stop`].
const HAND_OVER: Duration = Duration::from_secs(5);

/// Maximum delay before retrying a failed backup. Also the clock skew tolerated between nodes.
pub(super) const RETRY: Duration = Duration::from_secs(5 * 60);

/// Bytes that a backup leaves free on the data directory's disk.
const FREE_MIN: u64 = 512 << 20;

const REPAIR: &str = "see \"Repair a corrupt database\" in docs/OPERATING.md";

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// Back up all databases regularly, to this directory or to s3://BUCKET/PREFIX. The leader takes the backups, so
    /// every node needs the same option and access to the same directory. `dq-server restore` loads one.
    #[arg(long, value_name = "DIR|URL", value_parser = target::parse)]
    backup_to: Option<target::Location>,
    /// Time between two backups, such as 30m, 6h or 1d.
    #[arg(long, value_name = "DURATION", default_value = "1d", requires = "backup_to", value_parser = interval)]
    backup_every: Duration,
    /// Number of good backups to keep. Older ones are deleted after a new one is complete.
    #[arg(long, value_name = "NUMBER", default_value_t = 7, requires = "backup_to",
          value_parser = clap::value_parser!(u32).range(1..))]
    backup_keep: u32,
    /// Also back up what has changed this often, such as 1s, so that `dq-server restore --at` can go back to any time in
    /// the last --backup-keep × --backup-every. Each new leader then starts with a full backup.
    #[arg(long, value_name = "DURATION", requires = "backup_to", value_parser = tick_interval)]
    backup_changes_every: Option<Duration>,
}

fn tick_interval(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(interval) if (TICK_INTERVAL_MIN..=HEARTBEAT).contains(&interval) => Ok(interval),
        Ok(_) => Err("the duration has to be from 10ms to 1m"),
        Err(_) => Err("a duration is a number with a unit, such as 1s or 10s"),
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(interval) if (INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) => Ok(interval),
        Ok(_) => Err("the duration has to be from one second to one year".to_owned()),
        Err(_) => Err("a duration is a number with a unit, such as 30m, 6h or 1d".to_owned()),
    }
}

/// A handle to the backup thread. Dropping it stops the thread, and a backup in progress stays unfinished.
pub(crate) struct Backups {
    _stop: Sender<()>,
    cancel_uploads: Box<dyn Fn()>,
    ticker: Option<Arc<Ticker>>,
}

impl Backups {
    /// Stops the node, and backs up its last changes.
    pub(crate) fn stop_node(&self, node: Node) -> Result<()> {
        let Some(ticker) = &self.ticker else {
            return Ok(node.stop()?);
        };
        node.hand_over(HAND_OVER);
        ticker.flush();
        let stopped = node.stop_and_keep_socket();
        ticker.drain();
        Ok(stopped.map(drop)?)
    }
}

impl Drop for Backups {
    fn drop(&mut self) {
        (self.cancel_uploads)();
    }
}

impl Schedule {
    /// Opens the target if `--backup-to` is set, without connecting.
    ///
    /// # Errors
    /// The S3 settings are invalid or incomplete.
    pub(crate) fn target(&self, dir: &Path) -> Result<Option<Target>> {
        let location = self.backup_to.as_ref();
        location
            .map(|location| Target::open(location, dir))
            .transpose()
    }

    /// Starts the backup thread if there is a target.
    ///
    /// # Errors
    /// The thread cannot be started. A problem with the target is only logged, since the node can serve without backups.
    pub(crate) fn start(
        &self,
        target: Option<Target>,
        node: &Node,
        dir: &Path,
    ) -> Result<Option<Backups>> {
        let Some(target) = target else {
            return Ok(None);
        };
        let cancel_uploads = target.canceller();
        let reporter = Arc::new(Reporter::new(node.meter().clone()));
        let start =
            |every| Ticker::start(node, every, target.clone(), dir.into(), reporter.clone());
        let ticker = self.backup_changes_every.map(start).transpose()?;
        let worker = Worker {
            target,
            every: self.backup_every,
            keep: self.backup_keep as usize,
            vfs: Vfs::register()?,
            meter: node.meter().clone(),
            // Only used for cluster requests, so the database is never opened.
            pool: node.pool("none"),
            dir: dir.to_owned(),
            reporter,
            ticker: ticker.clone(),
            published: Cell::default(),
        };
        let (sender, stop) = bounded(0);
        std::thread::Builder::new()
            .name("dq-backup".to_owned())
            .spawn(move || worker.run(&stop))?;
        Ok(Some(Backups {
            _stop: sender,
            cancel_uploads,
            ticker,
        }))
    }
}

struct Worker {
    target: Target,
    every: Duration,
    keep: usize,
    vfs: Arc<Vfs>,
    meter: Meter,
    pool: Pool,
    dir: PathBuf,
    reporter: Arc<Reporter>,
    /// Present if the backup is continuous.
    ticker: Option<Arc<Ticker>>,
    /// The last such backup that this node has made.
    published: Cell<Option<Entry>>,
}

impl Worker {
    fn run(self, stop: &Receiver<()>) {
        if let Err(error) = caught(|| self.target.prepare().and_then(|()| self.newest())) {
            let target = &self.target;
            log::error!("cannot back up to {target} while this node leads: {error}");
        }
        if let Some(ticker) = &self.ticker {
            return self.run_with(ticker, stop);
        }
        // The time of the next attempt, while this node leads.
        let mut next: Option<SystemTime> = None;
        loop {
            let now = SystemTime::now();
            next = match next {
                _ if !self.leads() => None,
                Some(next) if is_ahead(next, now, self.every) => Some(next),
                _ => Some(self.back_up_if_due(now)),
            };
            // A backup may have taken a while.
            let left = |next: SystemTime| next.duration_since(SystemTime::now());
            let wait = next.map_or(POLL_INTERVAL, |next| left(next).unwrap_or_default());
            if stop.recv_timeout(wait.min(POLL_INTERVAL).min(self.every))
                != Err(RecvTimeoutError::Timeout)
            {
                return;
            }
        }
    }

    fn leads(&self) -> bool {
        self.meter.status().is_some_and(|status| status.leading)
    }

    /// Returns the databases to back up, or `None` if the node is not responding.
    fn databases(&self) -> Option<Databases> {
        let mut databases = self.meter.databases()?;
        databases.retain(|(name, _)| super::is_user_data(name));
        Some(databases)
    }

    fn has_databases(&self) -> bool {
        self.databases().is_some_and(|all| !all.is_empty())
    }

    /// Makes a backup if the newest one is old enough. Returns the time of the next attempt.
    fn back_up_if_due(&self, now: SystemTime) -> SystemTime {
        // Treat a panic as a failed backup, since the next one may succeed.
        let attempt = caught(|| match self.newest()? {
            Some(newest) if now < newest.time + self.every => {
                // The warning must outlast a restart or a change of leader.
                let failure = (newest.state == State::Corrupt).then(|| {
                    format!(
                        "{} has a corrupt database, which `dq-server backup` names; {REPAIR}",
                        newest.name()
                    )
                });
                Ok((newest.time.min(now) + self.every, failure))
            }
            newest => {
                if self.back_up(now, newest)? {
                    Ok((now + self.every, None))
                } else {
                    // Another node leads, or there are no databases yet.
                    Ok((now + POLL_INTERVAL, None))
                }
            }
        });
        match attempt {
            Ok((next, failure)) => {
                self.reporter.set_failure(failure);
                next
            }
            Err(error) => {
                let wait = if self.leads() {
                    RETRY.min(self.every)
                } else {
                    POLL_INTERVAL
                };
                self.failed(&*error, wait);
                now + wait
            }
        }
    }

    /// Reports a failed attempt, of which the next follows after `wait`.
    fn failed(&self, error: &dyn std::error::Error, wait: Duration) {
        if !self.leads() {
            // The next leader deletes unfinished files.
            log::info!("backup abandoned, since this node no longer leads: {error}");
            return;
        }
        self.reporter.backup_failed(error.to_string());
        log::error!(
            "backup to {} failed: {error}; the next attempt is in {}",
            self.target,
            humantime::format_duration(Duration::from_secs(wait.as_secs()))
        );
    }

    /// Returns the newest backup, and reports the time of the newest good one.
    fn newest(&self) -> Result<Option<Entry>> {
        if let Err(error) = self.check_owner() {
            self.reporter.set_last_good(None);
            return Err(error);
        }
        let mut entries = self.target.list()?;
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.time));
        // A backup dated in the future, by a wrong clock, would stall the schedule.
        let limit = SystemTime::now() + self.every.min(RETRY);
        entries.retain(|entry| entry.time <= limit || self.ticker.is_some());
        let newest = |is_counted: fn(State) -> bool| {
            let mut counted = entries.iter().filter(|entry| is_counted(entry.state));
            counted
                .find(|entry| {
                    // A store that cannot be read must not stop the backups, or hide their age.
                    self.has_its_files(entry).unwrap_or_else(|error| {
                        log::warn!("cannot check backup {}: {error}", entry.name());
                        true
                    })
                })
                .copied()
        };
        let good = newest(|state| state == State::Good);
        self.reporter
            .set_last_good(good.map(|entry| self.time_of(&entry)));
        Ok(newest(|state| state != State::Unfinished))
    }

    /// Returns when a backup was made. In a continuous backup, its name may be ahead of the clock.
    fn time_of(&self, entry: &Entry) -> SystemTime {
        let backup = Stored::of(&self.target, &entry.name());
        let position = self.ticker.as_ref().and_then(|_| backup.position().ok()?);
        position.map_or(entry.time, |position| position.time.into())
    }

    fn has_its_files(&self, entry: &Entry) -> Result<bool> {
        Stored::of(&self.target, &entry.name()).has_its_files()
    }

    /// Checks that the target does not hold another cluster's backups.
    fn check_owner(&self) -> Result<()> {
        let Some(owner) = self.target.owner()? else {
            return Ok(());
        };
        let is_ours = match owner.is(self.cluster_id()?) {
            Some(is_ours) => is_ours,
            None if !self.leads() => true,
            None => owner.had(&self.members()?),
        };
        if !is_ours {
            bail!(
                "the backups there are those of another cluster, or of this one before a recovery: give this one its \
                 own location, or, if the other one is gone, first restore what you need, and then delete \
                 {CLUSTER_FILE} there"
            );
        }
        Ok(())
    }

    /// Marks the target as owned by this cluster.
    fn claim(&self) -> Result<()> {
        self.check_owner()?;
        let before = self.target.owner()?;
        let known = before.as_ref().and_then(|owner| owner.cluster);
        let owner = Owner {
            cluster: self.cluster_id()?.or(known),
            members: self.members()?,
        };
        if before.as_ref() == Some(&owner) {
            Ok(())
        } else {
            self.target.set_owner(&owner)
        }
    }

    fn cluster_id(&self) -> Result<Option<ClusterId>> {
        let id = self.meter.cluster_id();
        id.ok_or_else(|| "the node is not responding".into())
    }

    /// Returns id and address of each member.
    fn members(&self) -> Result<Vec<String>> {
        let members = self.pool.cluster().members()?.into_iter();
        let mut members: Vec<String> = members
            .map(|member| format!("{} {}", member.id, member.address))
            .collect();
        members.sort();
        Ok(members)
    }

    /// Writes, checks and publishes a backup. Returns false if there is nothing to back up, or another node leads.
    fn back_up(&self, now: SystemTime, before: Option<Entry>) -> Result<bool> {
        let current = || self.databases().ok_or("the node is not responding");
        if current()?.is_empty() {
            return Ok(false);
        }
        self.claim()?;
        let entries = self.target.list()?;
        self.delete_interrupted(&entries);
        // Only now, so that a target that does not respond pins no pages.
        let (position, databases) = match self.ticker.as_deref().map(Ticker::begin_backup) {
            Some(Some((position, databases))) => (Some(position), databases),
            Some(None) => return Ok(false),
            None => (None, current()?),
        };
        let bytes = size(&databases);
        // Names give the order of the streams, so a slow clock must not put this one before its predecessor.
        let names = entries.iter().map(|entry| entry.time);
        let earliest = position.map_or(now, |_| names.fold(now, SystemTime::max));
        let time = retention::free_time(earliest, &entries);
        let stage = self.target.stage(time);
        check_free_space(parent(&stage), &self.dir, bytes)?;
        let mut directory = self.target.create_stage(time)?;
        directory.set_position(position);
        let corrupt = self.write(&mut directory, databases)?;
        let state = if corrupt.is_empty() {
            State::Good
        } else {
            State::Corrupt
        };
        let entry = Entry { time, state };
        let is_wanted = || Ok(self.leads() && self.newest()? == before);
        if !self.target.publish(directory, &entry, is_wanted)? {
            log::info!("backup abandoned: another node leads, and will take the next one");
            return Ok(false);
        }
        self.replace_old(&entry, position)?;
        self.newest()?;
        let name = entry.name();
        if !self.target.list()?.contains(&entry) {
            bail!(
                "{name} was complete, and has vanished: does another program delete files there?"
            );
        }
        if !corrupt.is_empty() {
            bail!(
                "{name} has all databases, but these are corrupt: {}; repair them, {REPAIR}",
                corrupt.join(", ")
            );
        }
        let took = now.elapsed().unwrap_or_default().as_secs_f32();
        let (target, size) = (&self.target, HumanBytes(bytes));
        log::info!("backup {name} is in {target}: {size}, written in {took:.1} s");
        Ok(true)
    }

    /// Writes the databases and returns the corrupt ones.
    fn write(&self, directory: &mut StagingDir, databases: Databases) -> Result<Vec<String>> {
        let mut corrupt = Vec::new();
        for (name, version) in databases {
            let written = directory.write(&self.vfs, &name, &version, &ProgressBar::hidden())?;
            let name = String::from_utf8_lossy(&name);
            if let Some(warning) = written.warning {
                log::warn!("database {name:?} is usable, but SQLite's check reports: {warning}");
            }
            if let Some(corruption) = written.corruption {
                corrupt.push(format!("{name:?} ({corruption})"));
            }
        }
        Ok(corrupt)
    }

    /// Leaves out the backups that must be neither counted nor deleted. They stay for the operator to look at.
    fn subject_to_retention(&self, mut entries: Vec<Entry>, newest: &Entry) -> Vec<Entry> {
        entries.sort_by_key(|entry| entry.time);
        let mut follows_manifest = false;
        // A backup that has lost files, or its manifest, must not displace an intact one.
        entries.retain(|entry| {
            if entry.state != State::Good || entry == newest {
                return true;
            }
            let backup = Stored::of(&self.target, &entry.name());
            let has_manifest = backup.manifest().is_ok_and(|manifest| manifest.is_some());
            follows_manifest |= has_manifest;
            let is_whole = backup.has_its_files().unwrap_or_else(|error| {
                log::warn!(
                    "cannot check backup {}, so it is kept: {error}",
                    entry.name()
                );
                false
            });
            is_whole && (has_manifest || !follows_manifest || entry.time > newest.time)
        });
        // One that only lacks its marker can be restored, so it stays until enough good ones are newer.
        let good = entries.iter().filter(|entry| entry.state == State::Good);
        let mut good = good.filter(|entry| entry.time <= newest.time);
        let oldest_kept = good.nth_back(self.keep - 1).map(|entry| entry.time);
        entries.retain(|entry| {
            entry.state != State::Unfinished
                || oldest_kept.is_some_and(|oldest| entry.time < oldest)
                || Stored::unmarked(&self.target, entry).is_none()
        });
        entries
    }

    /// Deletes what interrupted backups have left, since the next one may need the space.
    fn delete_interrupted(&self, entries: &[Entry]) {
        for entry in entries {
            if entry.state == State::Unfinished
                && Stored::unmarked(&self.target, entry).is_none()
                && let Err(error) = self.target.delete(entry)
            {
                log::warn!("cannot delete {} in {}: {error}", entry.name(), self.target);
            }
        }
    }

    /// Deletes the backups that a new one makes obsolete, provided that it is whole. A node that led while it was being
    /// written may have taken it for a leftover.
    fn replace_old(&self, newest: &Entry, position: Option<Position>) -> Result<()> {
        let name = newest.name();
        let is_whole = self.has_its_files(newest);
        if !matches!(is_whole, Ok(false))
            && let Some((ticker, position)) = self.ticker.as_ref().zip(position)
        {
            ticker.published();
            self.reporter.published(position);
            self.published.set(Some(*newest));
        }
        match is_whole {
            Ok(true) => self.delete_old(newest),
            Ok(false) => {
                if let Err(error) = self.target.delete(newest) {
                    log::warn!("cannot delete {name} in {}: {error}", self.target);
                }
                bail!(
                    "{name} lost files while it was being written, so the older backups are kept"
                );
            }
            Err(error) => {
                log::warn!("cannot check backup {name}, so the older ones are kept: {error}")
            }
        }
        Ok(())
    }

    fn delete_old(&self, newest: &Entry) {
        let deleted = self.target.list().and_then(|listed| {
            let entries = self.subject_to_retention(listed, newest);
            // Also on a node that lacks --backup-changes-every, which must not delete what the others have promised.
            let is_dated_right = |entry: &Entry| entry.time <= newest.time + RETRY;
            let needed = self.oldest_needed(entries.iter().copied().filter(is_dated_right))?;
            let mut obsolete = obsolete(entries.clone(), newest, self.keep);
            obsolete.retain(|entry| {
                entry.state == State::Unfinished
                    || !is_dated_right(entry)
                    || needed.is_none_or(|needed| entry.time < needed)
            });
            // One backup that cannot be deleted must not keep the older ones.
            let mut result = Ok(());
            for entry in obsolete {
                match self.target.delete(&entry) {
                    Ok(()) => log::debug!("deleted backup {}", entry.name()),
                    Err(error) => result = Err(error),
                }
            }
            // A backup that only stays for the operator to look at must not keep its ticks forever.
            let keeps_ticks = |entry: &Entry| {
                entries.contains(entry) || needed.is_none_or(|needed| entry.time >= needed)
            };
            result.and(self.delete_old_ticks(keeps_ticks))
        });
        if let Err(error) = deleted {
            log::warn!("cannot delete old backups in {}: {error}", self.target);
        }
    }
}

/// Turns a panic, which has already been logged, into an error.
pub(super) fn caught<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    let caught = catch_unwind(AssertUnwindSafe(run));
    caught
        .unwrap_or_else(|_| Err("this is a bug in dq-server; please report the panic above".into()))
}

fn size(databases: &Databases) -> u64 {
    let pages = databases.iter().map(|(_, version)| version.page_count());
    pages.map(u64::from).sum::<u64>() * PAGE_SIZE as u64
}

/// Checks for free space, so that a backup does not fill a disk, least of all the node's own.
pub(super) fn check_free_space(directory: &Path, data: &Path, bytes: u64) -> Result<()> {
    let device = |path: &Path| Some(path.metadata().ok()?.dev());
    let system =
        nix::sys::statvfs::statvfs(directory).map_err(|error| at(directory, &error.into()))?;
    let free = system.blocks_available() as u64 * system.fragment_size() as u64;
    let needed = if device(directory) == device(data) {
        bytes + FREE_MIN
    } else {
        bytes
    };
    if free < needed {
        let (directory, free, needed) = (directory.display(), HumanBytes(free), HumanBytes(needed));
        bail!(
            "{directory} has {free} free, and a backup needs {needed}: free some space there; if you delete old \
             backups for that, lower --backup-keep as well"
        );
    }
    Ok(())
}

/// Returns whether the next attempt is still in the future. If it is further away than any attempt is ever planned, the
/// clock has been set back.
fn is_ahead(next: SystemTime, now: SystemTime, every: Duration) -> bool {
    now < next && next <= now + every.max(POLL_INTERVAL)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    #[test]
    fn schedule_survives_a_clock_set_back() {
        let at = |hour: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hour * 3600);
        let day = Duration::from_secs(24 * 3600);
        assert!(is_ahead(at(24), at(0), day));
        assert!(!is_ahead(at(24), at(24), day));
        assert!(!is_ahead(at(48), at(0), day));
        assert!(is_ahead(
            at(0) + POLL_INTERVAL,
            at(0),
            Duration::from_secs(1)
        ));
    }

    /// Returns a node that leads a cluster of one.
    pub(crate) fn node(dir: &Path) -> Node {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        drop(listener);
        let node = Node::builder(dir).id(1).address(address).start();
        node.expect("it starts")
    }

    fn worker(node: &Node, dir: PathBuf, to: PathBuf, every: Duration) -> Worker {
        Worker {
            target: Target::Directory(to),
            every,
            keep: 1,
            vfs: Vfs::register().expect("registered"),
            meter: node.meter().clone(),
            pool: node.pool("none"),
            dir,
            reporter: Arc::new(Reporter::new(node.meter().clone())),
            ticker: None,
            published: Cell::default(),
        }
    }

    #[test]
    fn leftovers_are_deleted_before_the_next_backup_succeeds() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, to) = (dir.path().join("data"), dir.path().join("to"));
        let [good, left] = ["2020-01-01T00-00-00Z", "2020-01-02T00-00-00Z.unfinished"];
        for name in [good, left] {
            std::fs::create_dir_all(to.join(name)).expect("a backup");
            std::fs::write(to.join(name).join("app"), "a database").expect("written");
        }
        let node = node(&data);
        node.pool("app")
            .execute("CREATE TABLE t (a)", ())
            .expect("created");
        let worker = worker(&node, data, to, RETRY);
        // It is abandoned, because the good backup seems to have appeared meanwhile.
        assert!(!worker.back_up(SystemTime::now(), None).expect("no error"));
        assert_eq!(
            worker.target.list().expect("listed"),
            [Entry::parse(good).expect("a name")]
        );
    }

    #[test]
    fn backup_that_lost_files_does_not_replace_an_intact_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, to) = (dir.path().join("data"), dir.path().join("to"));
        std::fs::create_dir(&to).expect("created");
        let node = node(&data);
        node.pool("app")
            .execute("CREATE TABLE t (a)", ())
            .expect("created");
        let worker = worker(&node, data, to, RETRY);
        let [intact, emptied] = ["2020-01-01T00-00-00Z", "2020-01-02T00-00-00Z"]
            .map(|name| Entry::parse(name).expect("a name"));
        for entry in [intact, emptied] {
            let mut stage = worker.target.create_stage(entry.time).expect("created");
            let databases = worker.meter.databases().expect("it responds");
            worker.write(&mut stage, databases).expect("written");
            if entry == emptied {
                std::fs::remove_file(stage.path().join("app")).expect("deleted");
            }
            let published = worker.target.publish(stage, &entry, || Ok(true));
            assert!(published.expect("no error"));
            assert_eq!(worker.replace_old(&entry, None).is_ok(), entry == intact);
            assert_eq!(worker.target.list().expect("listed"), [intact]);
        }
    }

    #[test]
    fn deleted_backup_is_told_from_an_outage() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, to) = (dir.path().join("data"), dir.path().join("to"));
        let (node, name) = (node(&data), "2020-01-01T00-00-00Z");
        let worker = worker(&node, data, to.clone(), RETRY);
        worker.published.set(Entry::parse(name));
        assert!(!worker.has_lost_last_backup());
        std::fs::create_dir(&to).expect("created");
        assert!(worker.has_lost_last_backup());
        std::fs::create_dir(to.join(name)).expect("created");
        assert!(worker.has_lost_last_backup());
        std::fs::write(to.join(name).join("app"), "a database").expect("written");
        assert!(!worker.has_lost_last_backup());
    }

    #[test]
    fn schedule_survives_a_panic() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, to) = (dir.path().join("data"), dir.path().join("to"));
        let now = SystemTime::now();
        let newest = Entry {
            time: now - Duration::from_secs(60),
            state: State::Good,
        };
        std::fs::create_dir_all(to.join(newest.name())).expect("a backup");
        std::fs::write(to.join(newest.name()).join("app"), "a database").expect("written");
        let node = node(&data);
        // Adding this interval to a time overflows, and so panics.
        let worker = worker(&node, data, to, Duration::MAX);
        assert_eq!(worker.back_up_if_due(now), now + RETRY);
        let metrics = worker.meter.read().and_then(|metrics| metrics.backups);
        assert_eq!(metrics.map(|backups| backups.failures), Some(1));
    }

    #[test]
    fn intervals_have_a_unit() {
        assert_eq!(interval("6h"), Ok(Duration::from_secs(6 * 3600)));
        for text in ["6", "0s", "10ms", "2000years", "often"] {
            assert!(interval(text).is_err(), "{text}");
        }
    }
}
