//! A lease in an ordinary table, for work that one instance does at a time. `proto-spec/lease.md` has the protocol, and why it is
//! safe.
//!
//! The holder increments a counter. A standby that sees it stand still first challenges the holder, and takes over if
//! that gets no response either. The challenge is a write, so the holder loses no time while nobody can write.
//!
//! Clocks only decide when the holder's work has to pause. The data is protected by the leader, which checks the [`Fence`] of each
//! commit. Deadlines are times of [`now_ms`].

use std::time::Duration;

use dq_os::clock::now_ms;
use dq_wire::catalog::{CHALLENGE, LEASE};
use dq_wire::codes::{ERROR, FULL};
use dq_wire::lease::Fence;

use crate::config::Config;
use crate::error::Result;
use crate::pool::Pool;
use crate::retry::RetryPolicy;

/// How often a standby reads the lease.
pub const POLL: Duration = Duration::from_millis(250);

/// Renewals per duration. The following times are multiples of their interval.
const INTERVALS: u64 = 7;
const BEFORE_CHALLENGE: u64 = 2;
const AFTER_CHALLENGE: u64 = INTERVALS - BEFORE_CHALLENGE;
/// The holder pauses this much before a standby may start.
const MARGIN: u64 = 1;
/// A renewal on a dead connection must leave time for another one.
const REQUEST_TIMEOUT: u64 = 3;

const READ: &str = "SELECT holder, counter, duration_ms, (name, holder, counter) IN challenge FROM lease WHERE name = ?";
const ACQUIRE: &str = "INSERT INTO lease VALUES (?1, ?2, 0, ?3) ON CONFLICT (name) DO UPDATE
    SET holder = ?2, counter = counter + 1, duration_ms = ?3 WHERE holder = ?4 AND counter = ?5";
/// It also brings back a row that has been deleted.
const RENEW: &str = "INSERT INTO lease VALUES (?1, ?2, 0, ?3) ON CONFLICT (name) DO UPDATE
    SET counter = counter + 1 WHERE holder = ?2 AND duration_ms > 0";
const RELEASE: &str = "UPDATE lease SET duration_ms = 0 WHERE name = ? AND holder = ?";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Row {
    holder: String,
    counter: i64,
    /// 0 if the lease is free.
    duration_ms: u64,
    is_challenged: bool,
}

/// The result of [`Candidate::renew`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// This instance is the holder, and may work until this time, or until an earlier deadline that is later.
    Until(u64),
    /// Another instance has taken over.
    Lost,
    /// The cluster has not responded.
    Unknown,
}

/// An instance that wants the lease.
#[derive(Debug, Clone)]
pub struct Candidate {
    pool: Pool,
    /// Replaces `pool` once this instance holds the lease. A standby can wait longer, as it must behind large commits.
    holder_pool: Pool,
    name: String,
    /// Unique to this candidate.
    id: String,
    duration_ms: u64,
    /// The row that was last read, and when the wait for its holder began.
    seen: Row,
    seen_since: u64,
    is_failing: bool,
}

impl Candidate {
    /// Returns a candidate for the lease with this name. It does not connect yet.
    ///
    /// `place` tells an operator where it runs. `connect` makes a pool of [`DATABASE`](dq_wire::lease::DATABASE) from `config`,
    /// whose request timeout is that of a standby.
    pub fn new(
        name: String,
        place: &str,
        duration: Duration,
        config: Config,
        connect: impl Fn(Config) -> Pool,
    ) -> Candidate {
        let duration_ms = duration.as_millis() as u64;
        let config = config.retry(RetryPolicy::never());
        let timeout = Duration::from_millis(intervals(REQUEST_TIMEOUT, duration_ms));
        let timeout = config.request_timeout.map_or(timeout, |it| it.min(timeout));
        let holder_config = config.clone().request_timeout(Some(timeout));
        Candidate {
            pool: connect(config),
            holder_pool: connect(holder_config.refresh_interval(Config::new().refresh_interval)),
            name,
            id: format!("{place}/{}/{:016x}", std::process::id(), dq_os::random()),
            duration_ms,
            seen: Row::default(),
            seen_since: 0,
            is_failing: false,
        }
    }

    /// Returns what the commits of this instance have to carry.
    pub fn fence(&self) -> Fence {
        Fence {
            lease: self.name.clone().into(),
            holder: self.id.clone().into(),
        }
    }

    /// Returns the name of the lease.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns what stands for this instance in the lease.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Makes other requests between two attempts. If they fail or are slow, so may the holder's renewals be.
    ///
    /// # Errors
    /// That of the requests.
    pub fn meanwhile<T, E>(&mut self, requests: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let sent = now_ms();
        let result = requests();
        self.is_failing |= result.is_err();
        if self.seen.is_challenged {
            self.seen_since +=
                (now_ms() - sent).saturating_sub(intervals(1, self.seen.duration_ms));
        }
        result
    }

    /// Takes the lease if it is free, and returns the deadline. A standby outlasts any outage of the cluster.
    pub fn try_acquire(&mut self) -> Option<u64> {
        let result = self.acquire_if_free();
        self.note(result).flatten()
    }

    fn acquire_if_free(&mut self) -> Result<Option<u64>> {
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
            return Ok(None);
        }
        let duration_ms = self.duration_ms as i64;
        let values = (&self.name, &self.id, duration_ms, row.holder, row.counter);
        let deadline = self.deadline(now, INTERVALS);
        // After a late response, the lease may already have passed on.
        let is_acquired =
            self.pool.execute(ACQUIRE, values)?.rows_affected == 1 && now_ms() < deadline;
        if is_acquired {
            self.pool = self.holder_pool.clone();
            log::info!("acquired the lease {:?}", self.name);
        }
        Ok(is_acquired.then_some(deadline))
    }

    /// Returns when the renewal of a lease with this deadline is due.
    pub fn renewal_due(&self, deadline: u64) -> u64 {
        deadline.saturating_sub(intervals(INTERVALS - MARGIN - 1, self.duration_ms))
    }

    /// Tries once to renew the lease.
    pub fn renew(&mut self) -> Renewal {
        let sent = now_ms();
        let values = (&self.name, &self.id, self.duration_ms as i64);
        let result = self.with_tables(|| self.pool.execute(RENEW, values));
        let is_full = result
            .as_ref()
            .is_err_and(|it| it.sqlite_code() == Some(FULL));
        let safe_for = match self.note(result) {
            Some(done) if done.rows_affected == 1 => INTERVALS,
            Some(_) => return Renewal::Lost,
            None if is_full => match self.read() {
                Ok(Some(row)) if row.holder != self.id => return Renewal::Lost,
                Ok(Some(row)) if row.is_challenged => return Renewal::Until(0),
                Ok(Some(_)) => AFTER_CHALLENGE,
                Ok(None) | Err(_) => return Renewal::Unknown,
            },
            None => return Renewal::Unknown,
        };
        Renewal::Until(self.deadline(sent, safe_for))
    }

    /// Lets a standby start at once. Returns whether this instance was still the holder.
    ///
    /// # Errors
    /// The cluster has not taken the write.
    pub fn release(&self) -> Result<bool> {
        release(&self.pool, &self.name, &self.id)
    }

    fn read(&self) -> Result<Option<Row>> {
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
    fn with_tables<T>(&self, request: impl Fn() -> Result<T>) -> Result<T> {
        match request() {
            Err(error) if error.sqlite_code() == Some(ERROR) => {
                let create = format!("BEGIN IMMEDIATE; {LEASE}; {CHALLENGE}; COMMIT");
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
    fn note<T>(&mut self, result: Result<T>) -> Option<T> {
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

/// Like [`Candidate::release`], on behalf of any holder.
///
/// # Errors
/// The cluster has not taken the write.
pub fn release(pool: &Pool, name: &str, holder: &str) -> Result<bool> {
    Ok(pool.execute(RELEASE, (name, holder))?.rows_affected == 1)
}
