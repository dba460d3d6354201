//! One request, as a thread carries it out.

use std::sync::Arc;
use std::time::Duration;

use dq_server::Reader;

use super::near::Near;
use super::pools::Pools;
use super::results::{Form, Results};
use super::statement::Statement;
use super::stop::Stop;
use super::work::{self, Trouble, Work};
use super::{Failure, Way};

/// How new the data that a query reads have to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// The data of this node; with a duration, at least everything that was acknowledged so long ago.
    Here(Option<Duration>),
    /// Everything that was acknowledged.
    Newest,
}

/// The statements of a request, and all that is needed to answer it.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) statements: Vec<Statement>,
    pub(super) way: Way,
    pub(super) level: Level,
    /// All statements are one transaction.
    pub(super) transaction: bool,
    pub(super) database: String,
    pub(super) form: Form,
    pub(super) sequence: Option<u64>,
    pub(super) pools: Arc<Pools>,
    pub(super) near: Arc<Near>,
    /// A reader that sees what the client asks for, if that is known.
    pub(super) reader: Option<Reader>,
}

impl Job {
    /// Runs the statements, and returns their results as JSON.
    ///
    /// # Errors
    /// Nothing was carried out.
    pub(super) fn carry_out(&self, stop: &Stop) -> Result<Vec<u8>, Failure> {
        let refused = |error| refused(&self.database, &error);
        let reads_only = self.way == Way::Query;
        let mut results = Results::new(self.form);
        let work = Work {
            statements: &self.statements,
            reads_only,
            stop,
        };
        let reader = match (&self.reader, self.level) {
            (Some(reader), _) => Some(reader.clone()),
            (None, Level::Here(age)) if reads_only => {
                let reader = self.near.any(&self.database).map_err(refused)?;
                Some(match age {
                    Some(age) => reader.at_most(age),
                    None => reader.local(),
                })
            }
            _ => None,
        };
        if let Some(reader) = reader {
            let reader = reader.interrupter(stop.readers());
            let ended = |sql: &str, took| self.near.slow.note(&self.database, sql, took);
            if let Err(error) = work::here(&self.statements, &reader, &mut results, ended) {
                if work::is_leaderless(&error) && results.is_empty() {
                    return Err(Failure::unavailable(error));
                }
                results.error(&Trouble::Client(error).text(true));
            }
            return Ok(results.finish(self.sequence));
        }
        let pool = (self.pools.get(&self.database, reads_only)).map_err(refused)?;
        if self.transaction {
            work.together(pool.blocking(), &mut results)?
        } else {
            work.separately(pool.blocking(), &mut results)?
        }
        Ok(results.finish(self.sequence))
    }
}

/// Returns the answer to a request whose database cannot be opened.
pub(in crate::http) fn refused(database: &str, error: &dq_client::Error) -> Failure {
    use dq_client::ErrorKind::{Sql, Type};

    match error.kind() {
        Sql | Type => Failure::bad(format!("database {database:?}: {error}")),
        _ => Failure::unavailable(error),
    }
}
