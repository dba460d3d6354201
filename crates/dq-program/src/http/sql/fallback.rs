//! Emulates a batch on a leader that runs C dqlite, which does not support batches.
//!
//! The statements are sent one by one on one connection. Such a leader cannot report what state they left there, so the
//! connection is never reused. Nor can it classify a statement, so that is done by keywords.

use std::sync::Arc;
use std::time::Instant;

use dq_client::internals::RetryOn;
use dq_client::internals::batch::Encoded;
use dq_client::{
    Bindings, Connection, Error, ErrorKind, Outcome, Parameter, Params, Result, Session, ValueRef,
};
use dq_wire::batch::{self, Batch, Options, ResultsEncoder, Script};
use dq_wire::codes::wire::ERROR;
use tokio::task::spawn_blocking;

use super::{CloseOnDrop, READONLY, UNKNOWN, types};
use crate::sql::classify::{StatementKind, controls_transaction, foreign_keys};
use crate::sql::splitter::begins_with;
use crate::sql::write_lock::retry_busy;
use crate::sql::{errors, splitter};

const NOT_RUN: &str = "not run: the connection to the leader was lost";

const FULL: &str = "the answer is too large: this statement and the rest have not run";

/// The results, and the size of the column names that their rows will repeat.
type Output<'o> = (&'o mut ResultsEncoder, &'o mut usize);

/// Returns the results as a dq node would encode them.
///
/// # Errors
/// The session ended, and nothing took effect.
pub(super) async fn run(mut connection: Connection, batch: Arc<Encoded>) -> Result<Vec<u8>> {
    let _guard = CloseOnDrop(connection.interrupt_handle());
    let results = spawn_blocking(move || {
        let results = run_scripts(&mut connection, &batch);
        connection.close();
        results
    });
    let internal = || Error::failure(10, crate::http::response::INTERNAL_ERROR.as_bytes());
    results.await.unwrap_or_else(|_| Err(internal()))
}

fn run_scripts(session: &mut Session, encoded: &Encoded) -> Result<Vec<u8>> {
    let batch = Batch::decode(&encoded.body, encoded.read_only).map_err(Error::malformed)?;
    let options = batch.options;
    let mut out = ResultsEncoder::default();
    let empty = out.size();
    let keys = ForeignKeys::of(&batch);
    if keys.are_off {
        session.execute("PRAGMA foreign_keys = OFF", ())?;
    }
    if options.transaction {
        let mode = if options.read_only { "" } else { " IMMEDIATE" };
        retry_busy(options.busy_timeout_ms, || {
            session.execute(&format!("BEGIN{mode}"), ())
        })?;
    }
    let mut names_size = 0;
    for (index, script) in batch.scripts().enumerate() {
        if out.size() > 5 * options.rows_limit as usize && !options.transaction {
            out.failed(ERROR, FULL.as_bytes(), 0);
            break;
        }
        if session.is_closed() && index > 0 && !options.transaction && !options.read_only {
            out.failed(ERROR, NOT_RUN.as_bytes(), 0);
            continue;
        }
        let (began, mut completed) = (Instant::now(), 0);
        let output = (&mut out, &mut names_size);
        let done = match keys.refusal {
            Some((at, message)) if at == index => Err(Error::new(ErrorKind::Sql, message)),
            _ => run_script(session, script, &options, output, &mut completed),
        };
        let Err(error) = done else {
            out.set_duration(began.elapsed().as_micros() as u64);
            continue;
        };
        let has_no_effect = options.read_only || options.transaction;
        let is_in_doubt = !has_no_effect && error.outcome() == Outcome::Unknown;
        let is_first = index == 0 && completed == 0;
        if RetryOn::Failover.allows(&error, has_no_effect) && (has_no_effect || is_first) {
            return Err(Error::new(error.kind(), error.to_string()));
        }
        let completed = if options.transaction { 0 } else { completed };
        fail(&mut out, &error, is_in_doubt, completed);
        if options.transaction || options.stop_on_error {
            return Ok(out.finish().split_off(empty));
        }
        // Without their BEGIN, the following statements would commit one by one.
        if statements(script)
            .iter()
            .any(|sql| controls_transaction(sql))
        {
            for _ in batch
                .scripts()
                .skip(index + 1)
                .take(options.rows_limit as usize / batch::NOT_RUN.len())
            {
                out.failed(ERROR, batch::NOT_RUN.as_bytes(), 0);
            }
            break;
        }
    }
    if options.transaction
        && let Err(error) = session.execute("COMMIT", ())
    {
        if RetryOn::Failover.allows(&error, options.read_only) {
            return Err(error);
        }
        out.truncate(empty);
        fail(&mut out, &error, error.outcome() == Outcome::Unknown, 0);
    }
    Ok(out.finish().split_off(empty))
}

fn statements(script: Script<'_>) -> Vec<String> {
    let text = String::from_utf8_lossy(script.sql);
    splitter::split(&text).map(|it| it.sql).collect()
}

/// What the `PRAGMA foreign_keys` statements of a batch amount to, by the rules of a node that runs batches.
struct ForeignKeys {
    /// They are off from the start, or switched off before a transaction's first write.
    are_off: bool,
    /// The index of the first script in which the PRAGMA cannot take effect, and its error.
    refusal: Option<(usize, &'static str)>,
}

impl ForeignKeys {
    fn of(batch: &Batch<'_>) -> ForeignKeys {
        let numbered = |(at, script)| statements(script).into_iter().map(move |sql| (at, sql));
        let mut all = batch.scripts().enumerate().flat_map(numbered).peekable();
        let default = !batch.options.foreign_keys_off;
        let mut keys = ForeignKeys {
            are_off: !default,
            refusal: None,
        };
        let mut has_writes = false;
        while keys.refusal.is_none()
            && let Some((at, sql)) = all.next()
        {
            let is_last = all.peek().is_none();
            match foreign_keys(&sql) {
                None if begins_with(&sql, &["PRAGMA"]) => {}
                None => has_writes |= StatementKind::of(&sql) != StatementKind::Query,
                Some(on) if on != default && is_last && !has_writes => {
                    keys.refusal = Some((at, batch::LONE_FOREIGN_KEYS));
                }
                Some(on) if !batch.options.transaction || on != keys.are_off => {}
                Some(on) if is_last && (on || !default) => {}
                Some(_) if has_writes => keys.refusal = Some((at, batch::LATE_FOREIGN_KEYS)),
                Some(on) => keys.are_off = !on,
            }
        }
        keys
    }
}

fn fail(out: &mut ResultsEncoder, error: &Error, is_in_doubt: bool, completed: u32) {
    if is_in_doubt {
        let message = format!("{}; {UNKNOWN}", errors::explain(error));
        return out.failed(ERROR, message.as_bytes(), completed);
    }
    let code = error.sqlite_code().map_or(ERROR, |code| code as u64);
    out.failed(code, error.message().as_bytes(), completed);
}

fn run_script(
    session: &mut Session,
    script: Script<'_>,
    options: &Options,
    (out, names_size): Output<'_>,
    completed: &mut u32,
) -> Result<()> {
    let mut statements = statements(script);
    if statements.iter().any(|sql| controls_transaction(sql)) {
        let message = "BEGIN, COMMIT, ROLLBACK and savepoints need a leader that runs a newer dq: \
                       use the parameter transaction";
        return Err(Error::new(ErrorKind::Sql, message));
    }
    if !script.parameters.0.is_empty() && statements.len() != 1 {
        // Only the server knows how many of the values each statement takes.
        statements = vec![String::from_utf8_lossy(script.sql).into_owned()];
    }
    let (mark, names_mark) = (out.size(), *names_size);
    out.done(0, 0);
    for sql in &statements {
        if options.read_only {
            // A single statement cannot both switch this off and write, and a query is a single statement.
            session.execute("PRAGMA query_only = ON", ())?;
        }
        let done = retry_busy(options.busy_timeout_ms, || {
            out.truncate(mark);
            *names_size = names_mark;
            let values = Values(script.parameters);
            run_statement(session, sql, values, options, (&mut *out, &mut *names_size))
        });
        if done.is_err() {
            out.truncate(mark);
            *names_size = names_mark;
            return done;
        }
        *completed += 1;
    }
    Ok(())
}

fn run_statement(
    session: &mut Session,
    sql: &str,
    values: Values<'_>,
    options: &Options,
    (out, names_size): Output<'_>,
) -> Result<()> {
    let kind = StatementKind::of(sql);
    if kind != StatementKind::NoRows || options.read_only {
        let types = types::of_session(session, sql);
        match session.query(sql, &values) {
            Err(error) if errors::has_no_columns(&error) && options.read_only => {
                return Err(Error::failure(READONLY, error.message().as_bytes()));
            }
            Err(error) if errors::has_no_columns(&error) => {}
            Err(error) => return Err(error),
            Ok(rows) => {
                let writes = kind != StatementKind::Query;
                return collect(rows, &types, writes, options, (out, names_size));
            }
        }
    }
    let done = session.execute(sql, &values)?;
    let inserts = begins_with(sql, &["INSERT", "REPLACE", "WITH"]);
    match done.rows_affected {
        changes @ 1.. if inserts => out.done(done.last_insert_id, changes),
        changes if begins_with(sql, &["UPDATE", "DELETE"]) => out.done(0, changes),
        _ => out.done(0, 0),
    }
    Ok(())
}

fn collect(
    mut rows: dq_client::Rows<'_>,
    types: &[String],
    writes: bool,
    options: &Options,
    (out, names_size): Output<'_>,
) -> Result<()> {
    let columns = rows.columns().to_vec();
    if columns.is_empty() {
        out.done(0, 0);
        return Ok(());
    }
    let declared = |at: usize| types.get(at).map_or(&b""[..], String::as_bytes);
    let named = columns.iter().enumerate();
    out.begin_rows(
        writes,
        named.map(|(at, it)| (it.name().as_bytes(), declared(at))),
    );
    let limit = options.rows_limit as usize;
    let names = columns.iter().filter(|_| options.names_in_rows);
    let row_overhead: usize = names.map(|it| it.name().len()).sum();
    // Values take up to four times as much space here as in JSON.
    let mut fits = out.size() <= 4 * limit;
    // Whether a write succeeded is known only after its last row.
    while (fits || writes)
        && let Some(row) = rows.next()?
    {
        if fits {
            out.push_row((0..columns.len()).map(|at| row.get_ref(at).unwrap_or(ValueRef::Null)));
            *names_size += row_overhead;
            fits = out.size() <= 4 * limit && *names_size <= limit;
        }
    }
    if !fits {
        let message = batch::too_large(limit, writes && !options.transaction);
        return Err(Error::new(ErrorKind::Sql, message));
    }
    out.end_rows();
    Ok(())
}

struct Values<'a>(batch::Parameters<'a>);

impl Params for Values<'_> {
    fn bindings(&self) -> Result<Bindings<'_>> {
        let (mut ordered, mut named) = (Vec::new(), Vec::new());
        for (name, value) in self.0 {
            let value = Parameter::Borrowed(value);
            match name {
                Some(name) => named.push((str::from_utf8(name).unwrap_or_default(), value)),
                None => ordered.push(value),
            }
        }
        Ok(if named.is_empty() {
            Bindings::Ordered(ordered)
        } else {
            Bindings::Named(named)
        })
    }
}
