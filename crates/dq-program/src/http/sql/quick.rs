//! Requests that need no thread: queries that took microseconds the last time, and single statements that write.

use std::time::Instant;

use dq_client::AsyncPool;
use dq_server::internals::leaves_no_trace;

use super::job::{Job, Level};
use super::results::Results;
use super::statement::Statement;
use super::work::{self, Trouble};
use super::{Failure, Way};
use crate::sql::link::{Nature, controls_transaction};
use crate::sql::splitter;

/// Queries of one request that run on the task's thread.
const QUERIES_MAX: usize = 4;

impl Job {
    /// Answers queries at once. `None`: they are for a thread that may block.
    pub(super) async fn read_at_once(&mut self) -> Option<Result<Vec<u8>, Failure>> {
        let is_plain = |statement: &Statement| leaves_no_trace(statement.sql.as_bytes());
        let is_near = !self.transaction
            && self.statements.len() <= QUERIES_MAX
            && self.statements.iter().all(is_plain);
        if !is_near {
            return None;
        }
        let reader = self.near.confirmed(&self.database)?;
        let reader = match self.level {
            Level::Here(Some(age)) => reader.at_most(age),
            Level::Here(None) => reader.local(),
            Level::Newest => reader,
        };
        let read = reader.at_once(|reader| {
            let mut results = Results::new(self.form);
            // A query that takes long is run again on a thread, which notes it.
            work::here(&self.statements, reader, &mut results, |_, _| {})?;
            Ok(results.finish(self.sequence))
        });
        match read.await {
            Ok(Ok(out)) => Some(Ok(out)),
            Ok(Err(error)) => {
                log::debug!("HTTP: the leader is asked instead: {error}");
                self.near.forget(&self.database);
                None
            }
            Err(reader) => {
                self.reader = Some(reader);
                None
            }
        }
    }

    /// Returns whether the request is a single statement that writes and returns no rows. Others are for a thread that may
    /// block.
    pub(super) fn is_one_write(&self) -> bool {
        let [statement] = &self.statements[..] else {
            return false;
        };
        let mut parts = splitter::split(&statement.sql);
        self.way != Way::Query
            && Nature::of(&statement.sql) == Nature::Acts
            && work::is_harmless(&statement.sql, false)
            && parts.next().is_some()
            && parts.next().is_none()
            && !controls_transaction(&statement.sql)
    }

    /// Runs the statement of [`Job::is_one_write`].
    ///
    /// # Errors
    /// There is no leader, and it was not carried out.
    pub(super) async fn write(&self, pool: AsyncPool) -> Result<Vec<u8>, Failure> {
        let (statement, since) = (&self.statements[0], Instant::now());
        let mut results = Results::new(self.form);
        match pool.execute(&statement.sql, &statement.values).await {
            Ok(done) => work::acted(&statement.sql, done, since, &mut results),
            Err(error) if work::is_leaderless(&error) => return Err(Failure::unavailable(error)),
            Err(error) => results.error(&Trouble::Client(error).text(false)),
        }
        Ok(results.finish(self.sequence))
    }
}
