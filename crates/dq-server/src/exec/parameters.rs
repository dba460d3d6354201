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

/// Returns whether SQL may have several statements.
pub(super) fn may_be_script(sql: &[u8]) -> bool {
    sql.contains(&b';') && !sql::is_blank(&sql[sql.iter().take_while(|it| **it != b';').count()..])
}

/// Refuses SQL that has more parameters than values.
fn check_count(sql: &[u8], expected: usize, params: &ParamsBuf) -> Result<(), Outcome> {
    let given = params.count();
    // A plan is often asked for without values.
    if expected <= given || sql::is_explain(sql) {
        return Ok(());
    }
    let plural = if expected == 1 { "" } else { "s" };
    let why = format!(
        "{expected} parameter{plural} in the SQL, {given} given: pass a value for each, also for NULL"
    );
    Err(Outcome::failed(RANGE, &why))
}

impl Run<'_> {
    /// dq's own client makes the checks itself, and alone knows whether it has ordered the values by their names.
    fn checks_parameters(&self) -> bool {
        !self.rights.follows_c_dqlite && self.rights.typed_null != TypedNull::Exact
    }

    /// Refuses a statement whose parameters would get other values than the client means, or none.
    pub(super) fn check_parameters(
        &self,
        prepared: &mut Prepared,
        params: &ParamsBuf,
    ) -> Result<(), Outcome> {
        let count = prepared.stmt.param_count();
        if count == 0 || !self.checks_parameters() {
            return Ok(());
        }
        if !prepared.is_well_numbered {
            check_numbers(prepared.stmt.sql())?;
            prepared.is_well_numbered = true;
        }
        check_count(prepared.stmt.sql(), count, params)
    }

    /// The same for a script, of which nothing is prepared yet, since preparing a PRAGMA runs it.
    pub(super) fn check_script(&self, script: &[u8], params: &ParamsBuf) -> Result<(), Outcome> {
        let script = sql::until_nul(script);
        if !self.checks_parameters() || !script.iter().any(|byte| b"?$:@#".contains(byte)) {
            return Ok(());
        }
        check_numbers(script)?;
        let count = Numbering::of(&String::from_utf8_lossy(script))
            .texts()
            .len();
        check_count(script, count, params)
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
