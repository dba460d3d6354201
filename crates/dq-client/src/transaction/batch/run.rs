//! One attempt at a batch: as a single request, or statement by statement if the leader is C dqlite.
//!
//! Those releases of dq have a batch request too, but it checks no row counts, and it resets the session, which would
//! drop the pool's [`Config::setup`](crate::Config::setup).

use dq_wire::batch::{
    self as wire, Counted, Expectation, ROW_COUNT, Results, ScriptResult, UNSUPPORTED,
};

use super::results::{BatchResults, Output};
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::rows::{self, Rows};
use crate::session::{Call, Done, Session};
use crate::sql::Script;
use crate::transaction::TxMode;

/// A valid batch, ready to be sent.
pub(crate) struct BatchRequest {
    pub(super) id: u64,
    /// The number of statements.
    pub(super) count: usize,
    /// Whether its session has to be closed afterwards, because of a PRAGMA.
    pub(super) changes_settings: bool,
    pub(crate) body: Vec<u8>,
}

impl BatchRequest {
    /// Runs the batch on a session that has just been checked out.
    pub(crate) fn run(&self, session: &mut Session) -> Result<BatchResults> {
        if !session.may_check_batches {
            return self.run_in_transaction(session);
        }
        self.send(session)?;
        self.finish(session)
    }

    pub(crate) fn send(&self, session: &mut Session) -> Result<()> {
        // Only its results show that the batch has left no transaction open.
        session.prevent_reuse();
        session.conn().want_receipt();
        session.conn().send_batch(&self.decoded()?)
    }

    /// Receives the response. If that is a failure, this may make further requests.
    pub(crate) fn finish(&self, session: &mut Session) -> Result<BatchResults> {
        match session.conn().receive_results() {
            Ok(results) => {
                let results = self.collect(results);
                if !self.changes_settings {
                    session.allow_reuse();
                }
                results
            }
            Err(error) if error.sqlite_code() == Some(UNSUPPORTED as i32) => {
                session.allow_reuse();
                session.may_check_batches = false;
                self.run_in_transaction(session)
            }
            Err(error) => Err(error),
        }
    }

    fn collect(&self, results: Results<'_>) -> Result<BatchResults> {
        let mut outputs = Vec::with_capacity(self.count);
        for result in results {
            outputs.push(match result.map_err(Error::malformed)?.0 {
                ScriptResult::Failed {
                    code,
                    message,
                    completed: position,
                } => {
                    return Err(failure(code, message, position));
                }
                ScriptResult::Done {
                    last_insert_id,
                    rows_affected,
                } => Output::Done(Done {
                    last_insert_id,
                    rows_affected,
                }),
                ScriptResult::Rows { rows, .. } => {
                    let mut all = rows::Batch::default();
                    all.decode(rows)?;
                    Output::Rows(vec![all])
                }
            });
        }
        if outputs.len() != self.count {
            let message = "the response does not have one result for each statement";
            return Err(Error::new(ErrorKind::Protocol, message).with_outcome(Outcome::Unknown));
        }
        Ok(BatchResults {
            batch: self.id,
            outputs,
        })
    }

    fn run_in_transaction(&self, session: &mut Session) -> Result<BatchResults> {
        let request = self.decoded()?;
        let mut outputs = Vec::with_capacity(self.count);
        let mut transaction = session.begin(TxMode::Immediate)?;
        for (script, expectation) in request.scripts().zip(request.expectations()) {
            match run_statement(&mut transaction, script, expectation) {
                Ok(output) => outputs.push(output),
                Err(error) => {
                    let error = error.with_outcome(transaction.abandon());
                    // A lost connection or leader says nothing about the statement that met it.
                    return Err(if error.ends_connection() {
                        error
                    } else {
                        error.at_statement(outputs.len())
                    });
                }
            }
        }
        transaction.commit()?;
        Ok(BatchResults {
            batch: self.id,
            outputs,
        })
    }

    fn decoded(&self) -> Result<wire::Batch<'_>> {
        wire::Batch::decode(&self.body, false).map_err(Error::malformed)
    }
}

/// Returns the error of a failed batch. `position` counts statements from 1, and is 0 for its BEGIN and COMMIT.
fn failure(code: u64, message: &[u8], position: u32) -> Error {
    let error = match code {
        ROW_COUNT => Error::new(ErrorKind::RowCount, String::from_utf8_lossy(message)),
        _ => Error::failure(code, message).or_use_query(),
    };
    match (position as usize).checked_sub(1) {
        Some(index) => error.at_statement(index).with_outcome(Outcome::NotDone),
        None => error,
    }
}

fn run_statement(
    session: &mut Session,
    script: wire::Script<'_>,
    expectation: Expectation,
) -> Result<Output> {
    let sql = String::from_utf8_lossy(script.sql);
    // The batch has bound the values already, and no longer has their names.
    let values: Vec<_> = script.parameters.map(|(_, value)| value).collect();
    let (parsed, text) = (Script::new(&sql), script.sql);
    let output = match expectation.counted {
        Counted::Changed => {
            session.start(&parsed, Call::ExecSql(text), &values)?;
            Output::Done(session.finish_execute()?)
        }
        Counted::Returned => {
            session.start(&parsed, Call::QuerySql(text), &values)?;
            Output::Rows(Rows::begin(session)?.into_batches()?)
        }
    };
    let checked = expectation.check(output.count());
    checked.map_err(|message| Error::new(ErrorKind::RowCount, message))?;
    Ok(output)
}
