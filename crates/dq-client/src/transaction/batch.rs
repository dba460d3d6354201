//! Batches: transactions whose statements are known in advance, and go to the leader in one request.
//!
//! This file builds and validates a batch, `batch/run.rs` runs it, and `batch/results.rs` converts what it returned.

mod results;
mod run;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};

use dq_wire::batch::{Counted, Expectation, Options, put_expectations, put_script};
use dq_wire::header::BODY_SIZE_HARD_MAX;
use dq_wire::sql::begins_with;

use crate::error::{Error, ErrorKind, Result};
use crate::params::Params;
use crate::row::FromRow;
use crate::session::Done;
use crate::sql::{Kind, ParameterNames, Script, Settings, sets_foreign_keys};
use crate::value::without_nul;
use results::Output;
pub use results::{BatchResults, Step};
pub(crate) use run::BatchRequest;

/// The limit on the rows that a batch returns, in bytes. The leader keeps all of them in memory until it has committed.
const ROWS_BYTES_MAX: u32 = 16 << 20;

/// How many different SQL strings a batch remembers. SQL with inline values never recurs.
const ANALYSED_MAX: usize = 256;

/// The statements of a transaction that is sent to the leader in one request. Run it with
/// [`Pool::batch`](crate::Pool::batch).
///
/// The leader never waits for the client during a batch, so concurrent batches are much faster than transactions in
/// closures. Statements run in order, and each sees the changes of the earlier ones. If one fails, or changes or returns
/// an unexpected number of rows, the whole batch is rolled back.
///
/// ```no_run
/// use dq_client::{Batch, Pool, Result};
///
/// /// Returns the sender's new balance.
/// fn transfer(pool: &Pool, from: i64, to: i64, amount: i64) -> Result<i64> {
///     let mut batch = Batch::new();
///     let debit = "UPDATE account SET balance = balance - ?1 WHERE id = ?2 AND balance >= ?1";
///     batch.execute_one(debit, (amount, from));
///     batch.execute_one("UPDATE account SET balance = balance + ? WHERE id = ?", (amount, to));
///     let balance = batch.query_one("SELECT balance FROM account WHERE id = ?", (from,));
///     pool.batch(batch)?.get(balance)
/// }
/// ```
///
/// Each call adds exactly one statement, which must not be `BEGIN`, `COMMIT` or `ROLLBACK`, or set
/// `PRAGMA foreign_keys`. Such mistakes, and wrong parameters, are reported when you run the batch, and nothing is sent.
/// The queries of a batch can return 16 MiB in total.
#[must_use = "a batch does nothing until you pass it to a pool's `batch` method"]
pub struct Batch {
    /// Unique in this process, so that a step cannot be used with another batch.
    id: u64,
    statements: Vec<Entry>,
    /// The encoded SQL and parameters.
    scripts: Vec<u8>,
    analysed: BTreeMap<Box<str>, Analysis>,
    settings: Settings,
    /// The first mistake in building the batch.
    error: Option<Error>,
}

/// What is needed to add a SQL string again.
struct Analysis {
    /// The statement within the string.
    span: Range<usize>,
    parameters: ParameterNames,
    effect: Effect,
}

struct Entry {
    expectation: Expectation,
    effect: Effect,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    /// An INSERT, UPDATE or DELETE. SQLite counts the changed rows of no other statement.
    ChangesRows,
    Other,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Batch {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Batch {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            statements: Vec::new(),
            scripts: Vec::new(),
            analysed: BTreeMap::new(),
            settings: Settings::default(),
            error: None,
        }
    }

    /// Adds a statement that returns no rows.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Step<Done> {
        self.add(sql, &params, Counted::Changed, Output::done)
    }

    /// Adds an INSERT, UPDATE or DELETE that must change exactly one row.
    pub fn execute_one(&mut self, sql: &str, params: impl Params) -> Step<Done> {
        let step = self.execute(sql, params);
        self.expect_rows(step, 1..=1);
        step
    }

    /// Adds a statement that returns rows: a query, or a write with `RETURNING`.
    pub fn query<T: FromRow>(&mut self, sql: &str, params: impl Params) -> Step<Vec<T>> {
        self.add(sql, &params, Counted::Returned, Output::all_rows)
    }

    /// Adds a statement that must return exactly one row.
    pub fn query_one<T: FromRow>(&mut self, sql: &str, params: impl Params) -> Step<T> {
        let step = self.add(sql, &params, Counted::Returned, Output::one_row);
        self.expect_rows(step, 1..=1);
        step
    }

    /// Adds a statement that must return at most one row.
    pub fn query_optional<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Step<Option<T>> {
        let step = self.add(sql, &params, Counted::Returned, Output::optional_row);
        self.expect_rows(step, ..=1);
        step
    }

    /// Requires the number of rows that a statement changes, or for a query returns, to be in a range. Otherwise the
    /// batch is rolled back, and fails with [`ErrorKind::RowCount`].
    ///
    /// As in [`Done::rows_affected`], changes made by triggers and foreign key actions do not count.
    ///
    /// ```
    /// let mut batch = dq_client::Batch::new();
    /// let sql = "UPDATE seat SET guest = ? WHERE id IN (?, ?) AND guest IS NULL";
    /// let booking = batch.execute(sql, ("Ada", 14, 15));
    /// batch.expect_rows(booking, 2..=2);
    /// ```
    pub fn expect_rows<T>(&mut self, step: Step<T>, count: impl RangeBounds<u64>) {
        let narrowed = step.index_in(self.id).and_then(|index| {
            let narrowed = self.statements[index].narrow(&count);
            narrowed.map_err(|error| error.at_statement(index))
        });
        if let Err(error) = narrowed {
            self.error.get_or_insert(error);
        }
    }

    fn add<T>(
        &mut self,
        sql: &str,
        params: &dyn Params,
        counted: Counted,
        convert: fn(&Output) -> Result<T>,
    ) -> Step<T> {
        let index = self.statements.len();
        let effect = self.encode(sql, params).unwrap_or_else(|error| {
            self.error.get_or_insert(error.at_statement(index));
            Effect::Other
        });
        let (min, max) = (0, u64::MAX);
        let expectation = Expectation { counted, min, max };
        self.statements.push(Entry {
            expectation,
            effect,
        });
        Step::new(self.id, index, convert)
    }

    fn encode(&mut self, sql: &str, params: &dyn Params) -> Result<Effect> {
        if let Some(known) = self.analysed.get(sql) {
            let bindings = params.bindings()?;
            let values = known.parameters.bind(&bindings)?.into_iter();
            let text = &sql[known.span.clone()];
            self.settings.add(text);
            put_script(
                &mut self.scripts,
                text.as_bytes(),
                values.map(|value| (None, value)),
            );
            return Ok(known.effect);
        }
        without_nul(sql)?;
        let script = Script::new(sql);
        let [statement] = script.statements() else {
            let count = script.statements().len();
            let message = format!("the SQL has {count} statements: add exactly one with each call");
            return Err(Error::new(ErrorKind::Sql, message));
        };
        let writes = ["INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"];
        let effect = match statement.kind {
            Kind::Begin | Kind::Commit | Kind::Rollback => {
                let message = "a batch is already a transaction: remove BEGIN, COMMIT and ROLLBACK";
                return Err(Error::new(ErrorKind::Sql, message));
            }
            Kind::Select => Effect::Reads,
            Kind::Other if begins_with(statement.text, &writes) => Effect::ChangesRows,
            // Otherwise a batch that rebuilds a table would delete the rows that reference it.
            Kind::Other if sets_foreign_keys(statement.text) => {
                let message = "PRAGMA foreign_keys has no effect in a batch: use a migration or `Config::setup`";
                return Err(Error::new(ErrorKind::Sql, message));
            }
            Kind::Other | Kind::Savepoint | Kind::Release => Effect::Other,
        };
        let bindings = params.bindings()?;
        let values = script
            .bind(&bindings)?
            .into_iter()
            .map(|value| (None, value));
        self.settings.add(statement.text);
        put_script(&mut self.scripts, statement.text.as_bytes(), values);
        if self.analysed.len() < ANALYSED_MAX {
            let start = statement.text.as_ptr().addr() - sql.as_ptr().addr();
            let analysis = Analysis {
                span: start..start + statement.text.len(),
                parameters: script.parameter_names(),
                effect,
            };
            self.analysed.insert(sql.into(), analysis);
        }
        Ok(effect)
    }

    /// Returns whether all statements are queries that do not write.
    pub(crate) fn is_read_only(&self) -> bool {
        self.statements.iter().all(|it| it.effect == Effect::Reads)
    }

    /// Returns the request, or the first mistake in the batch.
    pub(crate) fn into_request(self) -> Result<BatchRequest> {
        if let Some(error) = self.error {
            return Err(error);
        }
        (self.settings).check(", or add it before the statements that need it")?;
        let options = Options {
            transaction: true,
            checked: true,
            rows_limit: ROWS_BYTES_MAX,
            ..Options::default()
        };
        let mut body = options.begin();
        put_expectations(&mut body, self.statements.iter().map(|it| it.expectation));
        let size = body.len() + self.scripts.len();
        // A server would close the connection, which leaves the outcome unknown.
        if size as u64 > BODY_SIZE_HARD_MAX {
            let message = format!("the batch has {size} bytes, which is too large for a request");
            return Err(Error::new(ErrorKind::Sql, message));
        }
        body.extend_from_slice(&self.scripts);
        Ok(BatchRequest {
            id: self.id,
            count: self.statements.len(),
            changes_settings: self.settings.outlast_call(),
            body,
        })
    }
}

impl Entry {
    /// Restricts the acceptable row counts to those that are also in `count`.
    fn narrow(&mut self, count: &impl RangeBounds<u64>) -> Result<()> {
        let Expectation { counted, min, max } = &mut self.expectation;
        if *counted == Counted::Changed && self.effect != Effect::ChangesRows {
            let message = "only an INSERT, UPDATE or DELETE can be expected to change rows";
            return Err(Error::new(ErrorKind::Sql, message));
        }
        let first = match count.start_bound() {
            Bound::Included(first) => Some(*first),
            Bound::Excluded(before) => before.checked_add(1),
            Bound::Unbounded => Some(0),
        };
        let last = match count.end_bound() {
            Bound::Included(last) => Some(*last),
            Bound::Excluded(end) => end.checked_sub(1),
            Bound::Unbounded => Some(u64::MAX),
        };
        let common = first
            .zip(last)
            .map(|(first, last)| (first.max(*min), last.min(*max)));
        let impossible = || Error::new(ErrorKind::Sql, "no row count can meet the expectation");
        (*min, *max) = common
            .filter(|(min, max)| min <= max)
            .ok_or_else(impossible)?;
        Ok(())
    }
}

impl Default for Batch {
    fn default() -> Batch {
        Batch::new()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch")
            .field("statements", &self.statements.len())
            .field("error", &self.error)
            .finish_non_exhaustive()
    }
}
