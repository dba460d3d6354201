//! Binds the parameters of a request to its statements, by position.

use dq_vfs::Stmt;
use dq_wire::ParamsBuf;
use dq_wire::codes::wire::{ERROR, IOERR, RANGE};

use super::handle::Prepared;
use super::run::Run;
use super::{Outcome, TypedNull, bindable};
use crate::sql;

/// Returns the first parameter `$N` of a statement that would not get the Nth value. SQLite takes `$N` for a name, and
/// numbers it by where it first appears. A script may also count on from the `taken` values of its earlier statements.
pub(super) fn misnumbered(stmt: &Stmt, taken: usize) -> Option<String> {
    if stmt.param_count() == 0 || !stmt.sql().contains(&b'$') {
        return None;
    }
    let first_wrong = |offset| {
        (1..=stmt.param_count()).find_map(|index| {
            let digits = stmt.param_name(index)?.strip_prefix(b"$")?;
            let number: usize = str::from_utf8(digits).ok()?.parse().ok()?;
            (number != offset + index).then_some((number, index))
        })
    };
    let (number, index) = first_wrong(0)?;
    (taken == 0 || first_wrong(taken).is_some()).then(|| {
        format!(
            "${number} would get the statement's value {index}, because SQLite numbers such a parameter by where it first \
             appears: write ?{number} instead, and the same for the others"
        )
    })
}

impl Run<'_> {
    /// Binds as many values as the statement has parameters. A query has to take all that are left.
    pub(super) fn bind(
        &mut self,
        prepared: &mut Prepared,
        params: &mut ParamsBuf,
        is_query: bool,
    ) -> Result<(), Outcome> {
        // dq's own client makes these checks itself, and alone knows whether it has ordered the values by their names.
        if !self.rights.follows_c_dqlite && self.rights.typed_null != TypedNull::Exact {
            check(prepared, params).map_err(|why| Outcome::failed(RANGE, &why))?;
        }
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

/// Refuses parameters that would get other values than the client means, or none.
fn check(prepared: &mut Prepared, params: &ParamsBuf) -> Result<(), String> {
    let (stmt, given) = (&prepared.stmt, params.count());
    let taken = given - params.remaining();
    let expected = taken + stmt.param_count();
    // A plan is often asked for without values.
    if expected > given && !sql::is_explain(stmt.sql()) {
        let plural = if expected == 1 { "" } else { "s" };
        return Err(format!(
            "{expected} parameter{plural} in the SQL, {given} given: pass a value for each, also for NULL"
        ));
    }
    if !prepared.is_well_numbered {
        misnumbered(stmt, taken).map_or(Ok(()), Err)?;
        prepared.is_well_numbered = taken == 0;
    }
    Ok(())
}
