//! The source of a SQLite connection: borrows a session from the process, and another after a fork.

use crate::process::Process;
use crate::{directory, settings, stderr};
use dq_sqlite_vfs::{
    CommitPages, Error, NOT_COMMITTED, PAGE_SIZE, Parameters, Pinned, Provider, Reads, Session,
    Source, VersionId,
};
use std::time::Duration;

/// The cluster that the environment names.
pub(crate) struct Cluster;

impl Provider for Cluster {
    fn open(&self, database: &str, parameters: Parameters) -> Result<Box<dyn Source>, Error> {
        #[cfg(target_os = "linux")]
        dq_sqlite_vfs::usage::report();
        Ok(Box::new(Remote {
            database: database.to_owned(),
            reads: parameters.reads.unwrap_or(settings::reads()?),
            session: None,
            has_pinned: false,
        }))
    }

    fn is_immediate(&self) -> bool {
        settings::is_immediate()
    }

    fn ignored(&self, message: &str) {
        stderr::report(message);
    }

    fn refused(&self, error: &Error) {
        stderr::report(&error.message);
    }
}

struct Remote {
    database: String,
    reads: Reads,
    session: Option<(&'static Process, Session)>,
    /// Whether the session's previous version is also this connection's.
    has_pinned: bool,
}

impl Remote {
    /// Takes the session out, unless it belongs to the parent process.
    fn take_session(&mut self) -> Option<(&'static Process, Session)> {
        let (process, session) = self.session.take()?;
        if process.is_current() {
            return Some((process, session));
        }
        std::mem::forget(session);
        None
    }

    /// The session for a new transaction.
    fn session(&mut self) -> Result<&mut Session, Error> {
        let parent = self.session.as_ref().map(|(process, _)| *process);
        let session = match self.take_session() {
            Some(session) => session,
            None => {
                let process = Process::current().inspect_err(report)?;
                if let Some(parent) = parent {
                    process.continue_from(parent);
                }
                self.has_pinned = false;
                (process, process.take_session(&self.database))
            }
        };
        let (_, session) = self.session.insert(session);
        session.set_reads(self.reads);
        Ok(session)
    }

    /// The session of the current transaction, unless that started in the parent process.
    fn own_session(&mut self) -> Option<&mut Session> {
        self.session
            .as_mut()
            .filter(|(process, _)| process.is_current())
            .map(|(_, session)| session)
    }

    fn transaction(&mut self) -> Result<&mut Session, Error> {
        let message = "the transaction started before fork(), and belongs to the parent process";
        self.own_session()
            .ok_or_else(|| Error::new(NOT_COMMITTED, message))
    }

    fn adopt(&mut self, mut pinned: Pinned) -> Result<Pinned, Error> {
        directory::check_was_visible(&self.database, pinned.version.page_count)
            .inspect_err(report)
            .inspect_err(|_| self.release())?;
        pinned.is_descendant &= std::mem::replace(&mut self.has_pinned, true);
        Ok(pinned)
    }
}

/// Explains why a transaction cannot start. Connecting is lazy, so this is where a wrong setting shows.
fn report(error: &Error) {
    if error.code & 0xff != dq_wire::codes::BUSY {
        stderr::report(&error.message);
    }
}

impl Source for Remote {
    fn pin(&mut self) -> Result<Pinned, Error> {
        let pinned = self.session()?.pin().inspect_err(report)?;
        self.adopt(pinned)
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        let granted = self.session()?.lock(wait).inspect_err(report)?;
        granted.map(|pinned| self.adopt(pinned)).transpose()
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        self.transaction()?.upgrade(base)
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        self.transaction()?.read(number, page)
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let committed = self.transaction()?.commit(base, page_count, pages);
        // SQLite's own message would not mention a lost lease.
        committed.inspect_err(|error| {
            if error.code == dq_wire::codes::READONLY {
                report(error);
            }
        })
    }

    fn end_unchanged(&mut self) -> Result<(), Error> {
        self.own_session().map_or(Ok(()), Session::end_unchanged)
    }

    fn confirm_unchanged(&mut self) -> Result<(), Error> {
        self.own_session()
            .map_or(Ok(()), Session::confirm_unchanged)
    }

    fn unlock(&mut self) {
        if let Some(session) = self.own_session() {
            session.unlock();
        }
    }

    fn release(&mut self) {
        if let Some(session) = self.own_session() {
            session.release();
        }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        if let Some((process, mut session)) = self.take_session() {
            session.release();
            process.return_session(session);
        }
    }
}
