//! Sends a commit, on as many connections as it takes to learn its outcome.

use std::time::Instant;

use dq_wire::codes::{LEADERSHIP_LOST, NOT_LEADER};
use dq_wire::pages::{LockStatus, NumberedPage, PageRequest, SEEN_UNKNOWN, VersionId};

use super::resume::{Grant, Resumed};
use super::{
    PageError, PageSession, is_rejection, is_transient, lost_connection, new_commit_id,
    within_transaction,
};
use crate::conn::Conn;
use crate::error::{Error, ErrorKind};

/// The most pages in one request, which keeps it below the smallest request limit of a node.
const PAGES_PER_REQUEST: usize = 128;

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
        pages: &[NumberedPage<'_>],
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
        pages: &[NumberedPage<'_>],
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
        pages: &[NumberedPage<'_>],
    ) -> Result<VersionId, PageError> {
        self.commit_with(base, page_count, pages, Then::Lock)
    }

    fn commit_with(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &[NumberedPage<'_>],
        then: Then,
    ) -> Result<VersionId, PageError> {
        let mut parts = pages.chunks(PAGES_PER_REQUEST);
        let last = parts.next_back().unwrap_or_default();
        let first_grant = self.grant;
        let pins = then == Then::Pin && first_grant.is_some();
        // All attempts name the same one, since any of them may be the one that takes effect.
        let next = (then == Then::Lock).then(new_commit_id).transpose();
        let next = next
            .inspect_err(|_| self.unlock())
            .map_err(within_transaction)?;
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
            for pages in parts.clone().map(<[_]>::to_vec) {
                session.call(&PageRequest::Write { pages }, until, |_| ())?;
            }
            // Checking for a closed connection first keeps the outcome known, even if no leader can be asked.
            if session.conn.as_ref().is_none_or(Conn::is_stale) {
                session.disconnect();
                return Err(lost_connection());
            }
            let commit = PageRequest::Commit {
                base,
                pins,
                page_count,
                total: u32::try_from(pages.len()).unwrap_or(u32::MAX),
                pages: last.to_vec(),
                next: next.filter(|_| session.can_keep_lock()),
                fence: session.client.config().fence.as_deref().cloned(),
            };
            let committed = session.call(&commit, until, |response| {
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
            result = self.retry(attempt);
        }
        if let (Ok(version), Some(id), Some(grant)) = (&result, next, first_grant) {
            self.grant = Some(Grant {
                id,
                base: *version,
                position: kept_at.unwrap_or(grant.position),
                can_keep_lock: kept_at.is_some(),
            });
        } else {
            self.unlock();
        }
        if result.is_ok() {
            self.record_seen(applied.unwrap_or(SEEN_UNKNOWN));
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
            within_transaction(error)
        })
    }
}
