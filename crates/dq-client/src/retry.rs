//! The rule that decides whether a failed request may run again, and the backoff and combined outcome of several attempts.

use std::time::{Duration, Instant};

use dq_wire::codes::{AUTH, TOOBIG};

use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::obstacle::Obstacle;

/// The failures that a client retries. These are all the differences between dq's clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryOn {
    /// A lost connection or leader. HTTP and the shell report a locked database or a missing leader after one wait.
    Failover,
    /// The same, and also a locked database or a missing leader. The pools wait for those again.
    Transient,
    /// Like `Failover`, for page sessions, where [`ErrorKind::Closed`] means that the client itself cannot continue.
    FailoverUnlessClosed,
    /// Only a locked database, for a caller that stays on its session.
    Busy,
    /// Anything that needs no action from the user, whatever its outcome. A volume has no caller to report a failure
    /// to, and its fence rejects a write that arrives twice.
    AllButRefusals,
}

impl RetryOn {
    /// Returns whether a request that has failed with `error` may run again. A read counts as idempotent.
    pub fn allows(self, error: &Error, is_idempotent: bool) -> bool {
        use ErrorKind::{Busy, Closed, Io, LeadershipLost, NoLeader, NotLeader, Timeout};
        let is_safe = match error.outcome() {
            _ if error.is_foreign => false,
            Outcome::NotDone => true,
            Outcome::Unknown => is_idempotent,
            Outcome::Done => false,
        };
        let kind = error.kind();
        let is_failover = matches!(kind, NotLeader | LeadershipLost | Io | Timeout | Closed);
        match self {
            RetryOn::Failover => is_safe && is_failover,
            RetryOn::Transient => is_safe && (is_failover || matches!(kind, Busy | NoLeader)),
            RetryOn::FailoverUnlessClosed => is_safe && is_failover && kind != Closed,
            RetryOn::Busy => is_safe && kind == Busy,
            RetryOn::AllButRefusals => match error.sqlite_code() {
                Some(code) => !matches!(code & 0xff, AUTH | TOOBIG),
                None => error.obstacle() != Some(Obstacle::CertificateRevoked),
            },
        }
    }
}

/// The default for [`RetryPolicy::locked_max`]. A server with a busy timeout has already made the call wait that long.
const LOCKED_MAX: Duration = Duration::from_secs(5);

/// Controls when and how often a failed call is retried.
///
/// Only transient failures are retried, such as a missing or changed leader, a busy database or a lost connection. The
/// call must also be known to have had no effect, unless the policy is [idempotent](RetryPolicy::idempotent).
///
/// After a [request timeout](crate::Config::request_timeout), the call is only retried on another server, since the
/// same one would be just as slow again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct RetryPolicy {
    pub(crate) attempts: u32,
    pub(crate) idempotent: bool,
    pub(crate) pause_min: Duration,
    pub(crate) pause_max: Duration,
    /// A call that finds the database locked is no longer retried after this long.
    pub(crate) locked_max: Duration,
}

impl Default for RetryPolicy {
    /// Ten attempts, with exponential backoff from 10 ms to 1 s.
    fn default() -> RetryPolicy {
        RetryPolicy {
            attempts: 10,
            idempotent: false,
            pause_min: Duration::from_millis(10),
            pause_max: Duration::from_secs(1),
            locked_max: LOCKED_MAX,
        }
    }
}

impl RetryPolicy {
    /// Returns a policy that never retries.
    pub fn never() -> RetryPolicy {
        RetryPolicy::attempts(1)
    }

    /// Returns a policy that makes up to `attempts` attempts (at least 1), with the default backoff.
    pub fn attempts(attempts: u32) -> RetryPolicy {
        RetryPolicy {
            attempts: attempts.max(1),
            ..RetryPolicy::default()
        }
    }

    /// Also retries calls whose outcome is unknown. Use this only for calls that are safe to execute twice. If the
    /// retries fail too, the outcome remains unknown. A call that is known to have committed is never retried.
    pub fn idempotent(mut self) -> RetryPolicy {
        self.idempotent = true;
        self
    }

    /// Returns the pause after the `failed`th failed attempt, counted from 1.
    fn pause(&self, failed: u32) -> Duration {
        let factor = 2u32.saturating_pow(failed.saturating_sub(1));
        self.pause_min.saturating_mul(factor).min(self.pause_max)
    }
}

/// The error of a failed attempt.
#[derive(Debug)]
pub enum AttemptError {
    /// The error's kind and outcome decide whether to retry.
    MaybeTransient(Error),
    /// Not retried, whatever the error's kind.
    Permanent(Error),
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> AttemptError {
        AttemptError::MaybeTransient(error)
    }
}

/// The retry state of one call.
#[derive(Debug)]
pub struct Attempts {
    on: RetryOn,
    policy: RetryPolicy,
    failed: u32,
    began: Instant,
    /// The error of an earlier attempt that may have taken effect, or else of one that was ruled out.
    earlier: Option<Error>,
    /// The servers on which an attempt has timed out.
    slow_servers: Vec<String>,
}

impl Attempts {
    pub(crate) fn new(policy: RetryPolicy) -> Attempts {
        Attempts {
            on: RetryOn::Transient,
            policy,
            failed: 0,
            began: Instant::now(),
            earlier: None,
            slow_servers: Vec::new(),
        }
    }

    /// Begins a call that is retried only after a [failover](RetryOn::Failover), with the default backoff.
    pub fn on_failover(is_idempotent: bool) -> Attempts {
        let mut attempts = Attempts::new(RetryPolicy::default());
        (attempts.on, attempts.policy.idempotent) = (RetryOn::Failover, is_idempotent);
        attempts
    }

    /// Checks that the next attempt may run on this server. One that has timed out but still takes connections is alive,
    /// so the statement is slow, and restarting it would only repeat the load.
    pub(crate) fn check_server(&self, address: &str) -> Result<(), AttemptError> {
        if self.slow_servers.iter().any(|slow| slow == address) {
            let message = format!(
                "{address}: timeout: if the statement needs more time, raise `Config::request_timeout`"
            );
            return Err(AttemptError::Permanent(Error::new(
                ErrorKind::Timeout,
                message,
            )));
        }
        Ok(())
    }

    /// Records a failed attempt, and returns the delay before the next one.
    ///
    /// # Errors
    /// Returns the final error, with the combined outcome of all attempts, if the call should not be retried.
    pub fn failed(&mut self, failed: AttemptError) -> Result<Duration> {
        let (pause, error) = match failed {
            AttemptError::MaybeTransient(error) => {
                let has_waited = error.kind() == ErrorKind::Busy
                    && self.began.elapsed() >= self.policy.locked_max;
                let may_retry = self.on.allows(&error, self.policy.idempotent);
                (
                    self.next_pause().filter(|_| may_retry && !has_waited),
                    error,
                )
            }
            AttemptError::Permanent(error) => (None, error),
        };
        let error = match &self.earlier {
            Some(earlier) => error.after(earlier),
            None => error,
        };
        let Some(pause) = pause else {
            return Err(error);
        };
        log::debug!("{error}");
        self.slow_servers
            .extend(error.slow_server().map(str::to_owned));
        if error.outcome() != Outcome::NotDone || error.is_ruled_out {
            self.earlier = Some(error);
        }
        Ok(pause)
    }

    /// Like [`Attempts::failed`], for a rolled-back attempt that failed with the application's error type.
    ///
    /// # Errors
    /// Returns the final error if the call should not be retried. If an earlier attempt may have taken effect, its
    /// error is returned, since the application's error cannot convey that.
    #[cfg(feature = "tokio")]
    pub(crate) fn rolled_back<E: From<Error>>(
        &mut self,
        error: E,
        is_transient: bool,
        slow_server: Option<String>,
    ) -> Result<Duration, E> {
        self.slow_servers.extend(slow_server);
        let pause = self.next_pause().filter(|_| is_transient);
        let is_in_doubt = |earlier: &mut Error| earlier.outcome() != Outcome::NotDone;
        pause.ok_or_else(|| self.earlier.take_if(is_in_doubt).map_or(error, E::from))
    }

    /// Counts a failed attempt. Returns the pause before the next one, or `None` if it was the last.
    fn next_pause(&mut self) -> Option<Duration> {
        self.failed += 1;
        (self.failed < self.policy.attempts).then(|| self.policy.pause(self.failed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let policy = RetryPolicy::default();
        assert_eq!(policy.pause(1), Duration::from_millis(10));
        assert_eq!(policy.pause(2), Duration::from_millis(20));
        assert_eq!(policy.pause(7), Duration::from_millis(640));
        assert_eq!(policy.pause(8), Duration::from_secs(1));
        assert_eq!(policy.pause(u32::MAX), Duration::from_secs(1));
    }

    #[test]
    fn attempts_are_at_least_one() {
        assert_eq!(RetryPolicy::attempts(0).attempts, 1);
    }

    #[test]
    fn busy_retries_stop_after_the_lock_timeout() {
        let error = |kind| Error::new(kind, "").into();
        let mut attempts = Attempts::new(RetryPolicy::default());
        assert!(attempts.failed(error(ErrorKind::Busy)).is_ok());
        attempts.began -= LOCKED_MAX;
        assert!(attempts.failed(error(ErrorKind::Busy)).is_err());
        assert!(attempts.failed(error(ErrorKind::Io)).is_ok());
    }

    #[test]
    fn dead_connection_is_retried_once_the_write_is_ruled_out() {
        let dead = || Error::new(ErrorKind::Timeout, "").with_outcome(Outcome::Unknown);
        for on in [RetryOn::Failover, RetryOn::Transient] {
            assert!(!on.allows(&dead(), false));
            assert!(on.allows(&dead().not_committed(), false));
        }
    }
}
