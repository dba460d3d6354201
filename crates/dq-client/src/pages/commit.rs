//! Sends a commit, on as many connections as it takes to learn its outcome.

use std::thread;
use std::time::{Duration, Instant};

use dq_wire::codes::{LEADERSHIP_LOST, NOT_LEADER};
use dq_wire::pages::{
    LockStatus, NumberedPage, PageRequest, PageResponse, SEEN_UNKNOWN, VersionId,
};

use super::client::GRACE;
use super::resume::{Grant, Resumed};
use super::{
    CommitPages, PATIENCE, PATIENCE_PER_PAGE, PageError, PageSession, is_rejection, is_transient,
    lost_connection, new_commit_id, within_transaction,
};
use crate::conn::Conn;
use crate::error::{Error, ErrorKind};
use crate::obstacle::Obstacle;

/// The most pages in one request, which keeps it below the smallest request limit of a node.
const PAGES_PER_REQUEST: usize = 128;

/// The most pages that are sent without waiting for a response. They take 8 MiB to encode.
const PAGES_PER_ROUND_TRIP: usize = 16 * PAGES_PER_REQUEST;

/// A commit gets this much extra time for each page, which allows for replication at 2 MB/s.
const COMMIT_TIME_PER_PAGE: Duration = Duration::from_millis(2);

/// What a session wants to have after a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Then {
    Nothing,
    Pin,
    Lock,
}

impl PageSession {
    /// Commits pages in ascending order, and gives up the lock whatever the result. Returns the new version once a
    /// quorum has stored it.
    ///
    /// # Errors
    /// Code 10506 if the transaction may have been committed. Any other code means that it was not.
    pub fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, PageError> {
        self.commit_with(base, page_count, pages, Then::Nothing)
    }

    /// Like [`PageSession::commit`], and also tries to pin the new version. [`PageSession::pinned`] tells whether it did.
    ///
    /// # Errors
    /// As [`PageSession::commit`].
    pub fn commit_and_pin(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, PageError> {
        self.commit_with(base, page_count, pages, Then::Pin)
    }

    /// Like [`PageSession::commit`], but a success starts another transaction, on the new version. If the lock could
    /// not be kept for it, that transaction resumes like one that has lost its connection.
    ///
    /// # Errors
    /// As [`PageSession::commit`].
    pub fn commit_and_keep(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, PageError> {
        self.commit_with(base, page_count, pages, Then::Lock)
    }

    fn commit_with(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
        then: Then,
    ) -> Result<VersionId, PageError> {
        let (fences, _locks) = self.client.fences().inspect_err(|_| self.unlock())?;
        let total = pages.count();
        let last_round = total.saturating_sub(1) / PAGES_PER_ROUND_TRIP * PAGES_PER_ROUND_TRIP;
        let (mut buffer, mut unreadable) = (Vec::new(), None);
        let first_grant = self.grant;
        let pins = then == Then::Pin && first_grant.is_some();
        // All attempts name the same one, since any of them may be the one that takes effect.
        let next = (then == Then::Lock).then(new_commit_id);
        let (mut is_in_doubt, mut applied, mut kept_at) = (false, None, None);
        let mut attempt = |session: &mut PageSession, until| {
            if session.holder.is_none() {
                match session.resume_write(until)? {
                    Resumed::Committed(version) => return Ok(version),
                    Resumed::NotCommitted(locked) => {
                        is_in_doubt = false;
                        locked?;
                    }
                }
            }
            // No other connection can help, and the leader discards what it has got so far at the unlock.
            let mut give_up =
                |error: PageError| Error::new(ErrorKind::Closed, &unreadable.insert(error).message);
            for first in (0..last_round).step_by(PAGES_PER_ROUND_TRIP) {
                let round = pages.load(first..first + PAGES_PER_ROUND_TRIP, &mut buffer);
                let round = round.map_err(&mut give_up)?;
                session.call_all(round.chunks(PAGES_PER_REQUEST).map(write), |_| ())?;
            }
            let round = (pages.load(last_round..total, &mut buffer)).map_err(give_up)?;
            let mut parts = round.chunks(PAGES_PER_REQUEST);
            let last = parts.next_back().unwrap_or_default();
            // Checking for a closed connection first keeps the outcome known, even if no leader can be asked.
            if session.conn.as_ref().is_none_or(Conn::is_stale) {
                session.disconnect();
                return Err(lost_connection());
            }
            let commit = PageRequest::Commit {
                base,
                pins,
                page_count,
                total: u32::try_from(total).unwrap_or(u32::MAX),
                pages: last.to_vec(),
                next,
                fences: fences.clone(),
            };
            let requests = parts.map(write).chain([commit]);
            let committed = session.call_all(requests, |response| {
                applied = response.applied;
                if let Some(LockStatus::Granted(position)) = response.status {
                    (applied, kept_at) = (Some(position.index), Some(position));
                }
                response.version
            });
            if kept_at.is_none() {
                session.holder = None;
            }
            match &committed {
                Ok(version) if pins => session.set_snapshot(*version),
                Ok(_) => {}
                Err(error) => {
                    is_in_doubt = error.sqlite_code() != Some(NOT_LEADER) && !is_rejection(error)
                }
            }
            committed
        };
        // A large commit may take longer than the timeout, which therefore starts again when its connection breaks.
        let until = self.deadline();
        let mut result = match self.holder {
            Some(_) => attempt(self, until),
            None => Err(lost_connection()),
        };
        let can_resume = |error: &Error| {
            is_transient(error) && (error.kind() != ErrorKind::Timeout || Instant::now() < until)
        };
        if self.grant.is_some() && result.as_ref().is_err_and(can_resume) {
            result = self.retry(&mut attempt);
        }
        let may_pass = |error: &Error| {
            is_transient(error)
                || error.kind() == ErrorKind::NoLeader
                    && error.obstacle() != Some(Obstacle::CertificateRevoked)
        };
        while self.grant.is_some() && result.as_ref().is_err_and(may_pass) && pages.must_wait() {
            thread::sleep(self.client.config().backoff_min);
            result = self.retry(&mut attempt);
        }
        if let (Ok(version), Some(id), Some(grant)) = (&result, next, first_grant) {
            self.grant = Some(Grant {
                id,
                base: *version,
                position: kept_at.unwrap_or(grant.position),
                is_held: kept_at.is_some(),
                is_confirmed: true,
            });
        } else {
            self.unlock();
        }
        if result.is_ok() {
            self.record_seen(applied.unwrap_or(SEEN_UNKNOWN));
            match (&self.client.config().progress, applied) {
                (Some(progress), Some(index)) => progress.note_index(index),
                (Some(progress), None) => progress.note_page_commit(),
                (None, _) => {}
            }
        }
        result.map_err(|error| {
            if is_in_doubt {
                let message =
                    format!("the transaction may or may not have been committed: {error}");
                return PageError {
                    code: LEADERSHIP_LOST,
                    message,
                };
            }
            unreadable.unwrap_or_else(|| within_transaction(error))
        })
    }

    /// Sends requests of a commit in one round trip. Returns the first error, or passes the last response to `take`.
    fn call_all<'p, T>(
        &mut self,
        requests: impl Iterator<Item = PageRequest<'p>>,
        take: impl FnOnce(PageResponse<'_>) -> T,
    ) -> crate::Result<T> {
        let requests = Vec::from_iter(requests);
        let replication = match requests.last() {
            Some(PageRequest::Commit { total, .. }) => COMMIT_TIME_PER_PAGE * *total,
            _ => Duration::ZERO,
        };
        // Rounded down, so that a small commit need not change its socket's timeout.
        let extra = Duration::from_millis(replication.as_millis() as u64 / 50 * 50);
        let timeout = self.timeout.max(GRACE).saturating_add(extra);
        let pages = requests.iter().map(|request| match request {
            PageRequest::Write { pages } | PageRequest::Commit { pages, .. } => pages.len() as u32,
            _ => 0,
        });
        let patience = PATIENCE + PATIENCE_PER_PAGE * pages.sum::<u32>() + replication;
        // Without a grant, the outcome could not be learnt on another connection.
        let patience = self.grant.map(|_| patience);
        let result = self.on_connection_with(patience, |client, conn| {
            conn.set_timeout(Some(timeout))?;
            conn.send_pipelined(&requests)?;
            for later in (1..requests.len()).rev() {
                if let Err(error) = client.receive(conn, true, |_| ()) {
                    // A refusal has ended the transaction, so the node refuses the rest. The rollback needs the pin.
                    if !(0..later).all(|_| matches!(conn.receive_unless_refused(), Ok(None))) {
                        conn.mark_broken();
                    }
                    return Err(error);
                }
                conn.expect_another();
            }
            client.receive(conn, true, take)
        });
        if self.conn.as_ref().is_some_and(Conn::is_broken) {
            self.disconnect();
        }
        result
    }
}

fn write<'p>(pages: &[NumberedPage<'p>]) -> PageRequest<'p> {
    let pages = pages.to_vec();
    PageRequest::Write { pages }
}
