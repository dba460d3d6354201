//! Many statements in one request, for the shell of `dq-server` and for volumes. Not part of the public API.

use dq_wire::batch::{self, Batch, Options, Results, ScriptResult, UNSUPPORTED};

use super::{Call, Session};
use crate::error::{Error, Result};
use crate::params::to_wire;
use crate::sql::Script;
use crate::value::Parameter;

impl Session {
    /// Executes an encoded batch on a session that has no open transaction. The batch must not leave one either.
    ///
    /// # Errors
    /// The error of the request, or that of the first script that fails.
    #[doc(hidden)]
    pub fn execute_encoded(&mut self, body: &[u8]) -> Result<()> {
        self.conn
            .send_batch(&Batch::decode(body, false).map_err(Error::malformed)?)?;
        let (_, error) = self.conn.receive_results().and_then(count)?;
        error.map_or(Ok(()), Err)
    }

    /// Executes INSERT, UPDATE and DELETE statements in the open transaction, exactly as consecutive calls to
    /// [`Session::execute`] would. Stops at the first statement that fails or has result columns.
    ///
    /// Returns the number of statements that succeeded, and the error of the next one if it failed. Returns `None`,
    /// with nothing executed, if the server does not support batches.
    ///
    /// # Errors
    /// Fails if the transaction or the session has ended.
    #[doc(hidden)]
    pub fn execute_each(&mut self, statements: &[&str]) -> Result<Option<(usize, Option<Error>)>> {
        self.execute_each_waiting(statements, 0)
    }

    /// Like [`Session::execute_each`], but waits at least this long for another client's transaction. The first statement
    /// may be BEGIN.
    ///
    /// # Errors
    /// Fails if the transaction or the session has ended.
    #[doc(hidden)]
    pub fn execute_each_waiting(
        &mut self,
        statements: &[&str],
        busy_timeout_ms: u32,
    ) -> Result<Option<(usize, Option<Error>)>> {
        let statements = Vec::from_iter(statements.iter().map(|sql| (*sql, Vec::new())));
        self.run_each(&statements, busy_timeout_ms)
    }

    /// Like [`Session::execute_each`], with values for each statement's `?`.
    ///
    /// # Errors
    /// Fails if a value cannot be sent, or if the transaction or the session has ended.
    #[doc(hidden)]
    pub fn execute_each_with(
        &mut self,
        statements: &[(&str, Vec<Parameter<'_>>)],
    ) -> Result<Option<(usize, Option<Error>)>> {
        self.run_each(statements, 0)
    }

    fn run_each(
        &mut self,
        statements: &[(&str, Vec<Parameter<'_>>)],
        busy_timeout_ms: u32,
    ) -> Result<Option<(usize, Option<Error>)>> {
        let options = Options {
            busy_timeout_ms,
            stop_on_error: true,
            stop_at_rows: true,
            ..Options::default()
        };
        let mut body = options.begin();
        for (sql, values) in statements {
            let values = to_wire(values)?.into_iter().map(|value| (None, value));
            batch::put_script(&mut body, sql.as_bytes(), values);
        }
        let first = Script::new(statements.first().map_or("", |(sql, _)| sql));
        self.start(
            &first,
            Call::Batch(&Batch::decode(&body, false).map_err(Error::malformed)?),
            &[],
        )?;
        let ran = self.conn.receive_results().and_then(count);
        match ran {
            Ok((count, Some(error))) => Ok(Some((count, Some(self.fail(error))))),
            Err(error) if error.sqlite_code() != Some(UNSUPPORTED as i32) => Err(self.fail(error)),
            ran => {
                self.succeed();
                Ok(ran.ok())
            }
        }
    }
}

/// Returns the number of results before the first error, and that error.
fn count(results: Results<'_>) -> Result<(usize, Option<Error>)> {
    let mut count = 0;
    for result in results {
        if let (ScriptResult::Failed { code, message, .. }, _) = result.map_err(Error::malformed)? {
            return Ok((count, Some(Error::failure(code, message))));
        }
        count += 1;
    }
    Ok((count, None))
}
