//! Binds the parameters of a request to its statements, by position.

use dq_wire::ParamsBuf;
use dq_wire::codes::wire::{ERROR, IOERR, RANGE};
use dq_wire::sql::{Numbering, has_numbered_name};

use super::handle::Prepared;
use super::run::Run;
use super::{Outcome, TypedNull, bindable};
use crate::sql;

/// Refuses SQL in which a parameter such as `$2` would not get the second value.
pub(super) fn check_numbers(sql: &[u8]) -> Result<(), Outcome> {
    if !has_numbered_name(sql) {
        return Ok(());
    }
    let why = Numbering::of(&String::from_utf8_lossy(sql)).misnumbered();
    why.map_or(Ok(()), |why| Err(Outcome::failed(RANGE, &why)))
}

impl Run<'_> {
    /// Refuses a request whose parameters would get other values than the client means, or none. `first` is its first
    /// statement, and `script` is all of its SQL if it has more.
    pub(super) fn check_parameters(
        &self,
        first: &mut Prepared,
        script: Option<&[u8]>,
        params: &ParamsBuf,
    ) -> Result<(), Outcome> {
        // dq's own client makes these checks itself, and alone knows whether it has ordered the values by their names.
        if self.rights.follows_c_dqlite || self.rights.typed_null == TypedNull::Exact {
            return Ok(());
        }
        let expected = match script.map(sql::until_nul) {
            Some(script) if !script.iter().any(|byte| b"?$:@#".contains(byte)) => 0,
            // Its later statements cannot be prepared before the earlier ones have run.
            Some(script) => {
                check_numbers(script)?;
                Numbering::of(&String::from_utf8_lossy(script))
                    .texts()
                    .len()
            }
            None => {
                let count = first.stmt.param_count();
                if count > 0 && !first.is_well_numbered {
                    check_numbers(first.stmt.sql())?;
                    first.is_well_numbered = true;
                }
                count
            }
        };
        let given = params.count();
        // A plan is often asked for without values.
        if expected <= given || sql::is_explain(first.stmt.sql()) {
            return Ok(());
        }
        let plural = if expected == 1 { "" } else { "s" };
        let why = format!(
            "{expected} parameter{plural} in the SQL, {given} given: pass a value for each, also for NULL"
        );
        Err(Outcome::failed(RANGE, &why))
    }

    /// Binds as many values as the statement has parameters. A query has to take all that are left.
    pub(super) fn bind(
        &mut self,
        prepared: &mut Prepared,
        params: &mut ParamsBuf,
        is_query: bool,
    ) -> Result<(), Outcome> {
        let failed = || {
            if is_query {
                Outcome::failed(IOERR, "leader exec failed")
            } else {
                Outcome::failed(ERROR, "bind parameters")
            }
        };
        let stmt = &mut prepared.stmt;
        let mut record = self.transcript.parameters_of(stmt);
        for index in 1..=stmt.param_count() {
            let Some(value) = params.next_value() else {
                break;
            };
            let value = value.map_err(|_| failed())?;
            record(value);
            let value = bindable(value).ok_or_else(failed)?;
            stmt.bind(index, value).map_err(|_| failed())?;
        }
        if is_query && params.remaining() > 0 {
            return Err(failed());
        }
        Ok(())
    }
}
