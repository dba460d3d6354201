//! `--single` and `--volume`: a lease in an ordinary table. `proto-spec/lease.md` has the protocol, and why it is safe.
//!
//! The holder increments a counter. A standby that sees it stand still first challenges the holder, and takes over if
//! that gets no response either. The challenge is a write, so the holder loses no time while nobody can write.
//!
//! Clocks only decide when the [guard](super::guard) pauses the program. The data is protected by the leader, which
//! checks the [`Fence`] of each commit.

use std::ffi::OsString;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use clap::Parser;
use dq_client::internals::Roster;
use dq_client::{Config, Pool, RetryPolicy};
use dq_wire::codes::{ERROR, FULL};
pub(super) use dq_wire::lease::DATABASE;
use dq_wire::lease::{CREATE, Fence};
use nix::sys::signal::Signal;

use super::guard::{Control, now_ms};
use super::{Exec, TICK};
use crate::Result;
use crate::cmd::volume::instances;
use crate::connect::{LEADER_TIMEOUT, REFRESH_INTERVAL, Target, Tls, quick};

/// How often a standby reads the lease.
pub(super) const POLL: Duration = Duration::from_millis(250);

/// Renewals per duration. The following times are multiples of their interval.
const INTERVALS: u64 = 7;
const BEFORE_CHALLENGE: u64 = 2;
const AFTER_CHALLENGE: u64 = INTERVALS - BEFORE_CHALLENGE;
/// The holder pauses this much before a standby may start.
const MARGIN: u64 = 1;
/// A renewal on a dead connection must leave time for another one.
const REQUEST_TIMEOUT: u64 = 3;

/// The trigger turns the first attempt to take a held lease into a challenge.
const CREATE_CHALLENGES: &str = "
CREATE TABLE IF NOT EXISTS challenge (name TEXT PRIMARY KEY, holder TEXT NOT NULL, counter INTEGER NOT NULL);
CREATE TRIGGER IF NOT EXISTS challenge_first BEFORE UPDATE OF holder ON lease
WHEN old.duration_ms > 0 AND new.holder <> old.holder AND (old.name, old.holder, old.counter) NOT IN challenge
BEGIN
    UPDATE lease SET counter = old.counter + 1 WHERE name = old.name;
    DELETE FROM challenge WHERE name = old.name;
    INSERT INTO challenge VALUES (old.name, old.holder, old.counter + 1);
    SELECT RAISE(IGNORE);
END";
const READ: &str = "SELECT holder, counter, duration_ms, (name, holder, counter) IN challenge FROM lease WHERE name = ?";
const ACQUIRE: &str = "INSERT INTO lease VALUES (?1, ?2, 0, ?3) ON CONFLICT (name) DO UPDATE
    SET holder = ?2, counter = counter + 1, duration_ms = ?3 WHERE holder = ?4 AND counter = ?5";
/// It also brings back a row that has been deleted.
const RENEW: &str = "INSERT INTO lease VALUES (?1, ?2, 0, ?3) ON CONFLICT (name) DO UPDATE
    SET counter = counter + 1 WHERE holder = ?2 AND duration_ms > 0";
const RELEASE: &str = "UPDATE lease SET duration_ms = 0 WHERE name = ? AND holder = ?";

#[derive(Clone, Default, PartialEq, Eq)]
struct Row {
    holder: String,
    counter: i64,
    /// 0 if the lease is free.
    duration_ms: u64,
    is_challenged: bool,
}

/// An instance that wants the lease.
#[derive(Clone)]
pub(super) struct Candidate {
    pool: Pool,
    /// Replaces `pool` once this instance holds the lease. A standby can wait longer, as it must behind large commits.
    holder_pool: Pool,
    name: String,
    /// Unique to this process.
    id: String,
    duration_ms: u64,
    /// The row that was last read, and when the wait for its holder began.
    seen: Row,
    seen_since: u64,
    is_failing: bool,
}

impl Candidate {
    /// Does not connect yet.
    pub(super) fn new(exec: &Exec, name: &str) -> Result<Candidate> {
        let duration_ms = exec.lease.as_millis() as u64;
        let timeout = Duration::from_millis(intervals(REQUEST_TIMEOUT, duration_ms));
        let config = quick(exec.target.tls.client()?).retry(RetryPolicy::never());
        let pool = |config: Config, timeout| {
            let config = config.request_timeout(Some(timeout));
            config.connect_lazy(exec.target.store(), DATABASE)
        };
        let random = dq_os::random();
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Ok(Candidate {
            pool: pool(
                config.clone().refresh_interval(REFRESH_INTERVAL),
                LEADER_TIMEOUT,
            ),
            holder_pool: pool(config, timeout.min(LEADER_TIMEOUT)),
            name: format!("{}{name}", exec.prefix),
            id: format!("{}/{}/{random:016x}", host.trim(), std::process::id()),
            duration_ms,
            seen: Row::default(),
            seen_since: 0,
            is_failing: false,
        })
    }

    /// Returns what the commits of this instance have to carry.
    pub(super) fn fence(&self) -> Fence {
        Fence {
            lease: self.name.clone().into(),
            holder: self.id.clone().into(),
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the options of a [`Release`] of this instance's lease.
    pub(super) fn release_options(&self, target: &Target) -> Result<Vec<OsString>> {
        let options = [("lease", &self.name), ("holder", &self.id)];
        let mut options =
            Vec::from(options.map(|(name, value)| format!("--{name}={value}").into()));
        for (variable, value) in target.tls.variables()? {
            options.push(
                variable
                    .replace("DQ_", "--")
                    .replace('_', "-")
                    .to_lowercase()
                    .into(),
            );
            options.extend((variable != "DQ_INSECURE").then_some(value));
        }
        Ok(options)
    }

    /// Makes other requests between two attempts. If they fail or are slow, so may the holder's renewals be.
    pub(super) fn meanwhile<T, E>(
        &mut self,
        requests: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let sent = now_ms();
        let result = requests();
        self.is_failing |= result.is_err();
        if self.seen.is_challenged {
            self.seen_since +=
                (now_ms() - sent).saturating_sub(intervals(1, self.seen.duration_ms));
        }
        result
    }

    /// Takes the lease if it is free, and then sets the deadline. A standby outlasts any outage of the cluster.
    pub(super) fn try_acquire(&mut self, control: &Control) -> bool {
        let result = self.acquire_if_free(control);
        self.note(result) == Some(true)
    }

    fn acquire_if_free(&mut self, control: &Control) -> dq_client::Result<bool> {
        let sent = now_ms();
        // If the row has vanished, its holder needs time to bring it back.
        let row = self.read()?.unwrap_or(Row {
            duration_ms: self.seen.duration_ms,
            ..Row::default()
        });
        let now = now_ms();
        // It is our own after an attempt whose outcome was unknown.
        let is_held = row.duration_ms > 0 && row.holder != self.id;
        if is_held && row.holder != self.seen.holder && !row.holder.is_empty() {
            log::info!("standing by: {} has the lease {:?}", row.holder, self.name);
        }
        let wait = match &row {
            row if row.holder.is_empty() => INTERVALS,
            row if row.is_challenged => AFTER_CHALLENGE,
            _ => BEFORE_CHALLENGE,
        };
        // The holder cannot respond during an outage, so the last wait before a takeover starts again after one.
        if row != self.seen || self.is_failing && wait != BEFORE_CHALLENGE {
            (self.seen, self.seen_since) = (row.clone(), now);
        } else if wait != BEFORE_CHALLENGE {
            // Whatever has delayed this read may have delayed the holder too.
            self.seen_since += (now - sent).saturating_sub(intervals(1, row.duration_ms));
        }
        if is_held && now - self.seen_since < intervals(wait, row.duration_ms) {
            return Ok(false);
        }
        let duration_ms = self.duration_ms as i64;
        let values = (&self.name, &self.id, duration_ms, row.holder, row.counter);
        let deadline = self.deadline(now, INTERVALS);
        // After a late response, the lease may already have passed on.
        let is_acquired =
            self.pool.execute(ACQUIRE, values)?.rows_affected == 1 && now_ms() < deadline;
        if is_acquired {
            self.pool = self.holder_pool.clone();
            control.set_deadline(deadline);
            log::info!("acquired the lease {:?}", self.name);
        }
        Ok(is_acquired)
    }

    fn renew_until_lost(mut self, control: &Control) {
        let ahead = intervals(INTERVALS - MARGIN - 1, self.duration_ms);
        // An instance that has failed may hang on its disk before it can release the lease.
        while control.check().is_ok() {
            let due = control.deadline().saturating_sub(ahead);
            thread::sleep(TICK);
            if now_ms() >= due {
                self.renew_or_end(control);
            }
        }
    }

    fn renew_or_end(&mut self, control: &Control) {
        if self.renew(control) == Some(false) {
            let name = &self.name;
            control.end(format!(
                "another instance has taken over the lease {name:?}"
            ));
        }
    }

    /// Moves the deadline if it can. Returns whether this instance is still the holder, if it finds out.
    fn renew(&mut self, control: &Control) -> Option<bool> {
        let sent = now_ms();
        let values = (&self.name, &self.id, self.duration_ms as i64);
        let result = self.with_tables(|| self.pool.execute(RENEW, values));
        let is_full = result
            .as_ref()
            .is_err_and(|it| it.sqlite_code() == Some(FULL));
        let safe_for = match self.note(result) {
            Some(done) if done.rows_affected == 1 => INTERVALS,
            Some(_) => return Some(false),
            None if is_full => match self.read().ok()?? {
                row if row.holder != self.id => return Some(false),
                row if row.is_challenged => return Some(true),
                _ => AFTER_CHALLENGE,
            },
            None => return None,
        };
        control.set_deadline(self.deadline(sent, safe_for).max(control.deadline()));
        Some(true)
    }

    fn read(&self) -> dq_client::Result<Option<Row>> {
        let row: Option<(String, i64, i64, bool)> =
            self.with_tables(|| self.pool.query_optional(READ, (&self.name,)))?;
        Ok(
            row.map(|(holder, counter, duration_ms, is_challenged)| Row {
                holder,
                counter,
                duration_ms: duration_ms.try_into().unwrap_or(0),
                is_challenged,
            }),
        )
    }

    /// Makes a request, and creates the tables if it misses them.
    fn with_tables<T>(&self, request: impl Fn() -> dq_client::Result<T>) -> dq_client::Result<T> {
        match request() {
            Err(error) if error.sqlite_code() == Some(ERROR) => {
                let create = format!("BEGIN IMMEDIATE; {CREATE}; {CREATE_CHALLENGES}; COMMIT");
                self.pool.execute(&create, ()).and_then(|_| request())
            }
            result => result,
        }
    }

    /// Returns when to pause, if no standby can start for `safe_for` intervals after a request was sent.
    fn deadline(&self, sent: u64, safe_for: u64) -> u64 {
        sent + intervals(safe_for - MARGIN, self.duration_ms)
    }

    /// Logs the first of a series of errors.
    fn note<T>(&mut self, result: dq_client::Result<T>) -> Option<T> {
        if let (Err(error), false) = (&result, self.is_failing) {
            log::info!("retrying a request for the lease {:?}: {error}", self.name);
        }
        self.is_failing = result.is_err();
        result.ok()
    }
}

/// Returns the length of `count` intervals between renewals, in milliseconds.
fn intervals(count: u64, duration_ms: u64) -> u64 {
    duration_ms / INTERVALS * count
}

/// A lease that is being renewed. Dropping it lets a standby start at once.
pub(super) struct Lease {
    holder: Candidate,
    control: Arc<Control>,
}

impl Lease {
    pub(super) fn keep(holder: Candidate, control: Arc<Control>) -> Result<Lease> {
        let lease = Lease {
            holder: holder.clone(),
            control: control.clone(),
        };
        let thread = thread::Builder::new().name("dq-lease".to_owned());
        thread.spawn(move || holder.renew_until_lost(&control))?;
        Ok(lease)
    }

    /// Fails if the program has been killed and the lease is lost. A mount kills a program whose commit the fence has
    /// refused, perhaps before a renewal has found out why.
    pub(super) fn explain(&mut self, status: u8) -> Result<u8> {
        if status == 128 + Signal::SIGKILL as u8 {
            self.holder.renew_or_end(&self.control);
            self.control.check_not_killed()?;
        }
        Ok(status)
    }

    /// Renews the lease now, and returns whether the cluster has confirmed it.
    pub(super) fn confirm(&mut self) -> bool {
        self.holder.renew(&self.control) == Some(true)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Candidate { pool, name, id, .. } = &self.holder;
        // Otherwise it is lost, or the cluster does not respond.
        if !self.control.is_expired()
            && let Err(error) = pool.execute(RELEASE, (name, id))
        {
            log::warn!("cannot release the lease {name:?}, so it has to expire: {error}");
        }
    }
}

/// What the guard needs to release the lease of an `exec` that has died.
#[derive(Parser)]
#[command(no_binary_name = true)]
pub(super) struct Release {
    #[command(flatten)]
    tls: Tls,
    #[arg(long)]
    lease: String,
    #[arg(long)]
    holder: String,
}

impl Release {
    /// Takes the result of [`Candidate::release_options`].
    pub(super) fn run(options: &[OsString], roster: Roster) -> Result<()> {
        let Release { tls, lease, holder } = Release::try_parse_from(options)?;
        let pool = quick(tls.client()?).connect_lazy(roster, DATABASE);
        if pool.execute(RELEASE, (&lease, &holder))?.rows_affected == 1 {
            log::info!("released the lease {lease:?}");
        }
        instances::remove(&pool, &holder);
        Ok(())
    }
}
