//! Random batches, compared with the same statements in a closure on a second database.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use dq_blackbox::rng::Rng;
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::{self, Sql};
use dq_blackbox::{on_both, or_return};
use dq_client::{
    AsyncPool, Batch, BatchResults, Config, Done, Error, ErrorKind, FromRow, Outcome, Pool, Result,
    RetryPolicy, Row, Step, Value,
};

const SCHEMA: &str = "
    CREATE TABLE item (id INTEGER PRIMARY KEY, value, count INTEGER DEFAULT 2 CHECK (count >= 0), seen DATETIME, ok BOOLEAN);
    CREATE TABLE link (item REFERENCES item ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED, value);
    CREATE TABLE history (item, value);
    CREATE TRIGGER record AFTER DELETE ON item BEGIN INSERT INTO history VALUES (old.id, old.value); END";

/// With recursive triggers, REPLACE adds to the history. So the tables differ if a batch loses these settings.
const SETUP: &str =
    "PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = ON; PRAGMA secure_delete = ON";

// In all statements, `?1` is an id and `?2` is any value.
const WRITES: [&str; 9] = [
    "INSERT INTO item (id, value) VALUES (?1, ?2)",
    "INSERT OR IGNORE INTO item (id, value, seen, ok) VALUES (?1, ?2, ?1, 1);",
    "INSERT OR ROLLBACK INTO item (id, value) VALUES (?1, ?2)",
    "INSERT OR FAIL INTO item (id, value) VALUES (?1, ?2), (?1 + 1, ';')",
    "/* COMMIT; */ replace INTO item (id, value) VALUES (?1, ?2)",
    "INSERT INTO link VALUES (?1, ?2)",
    "UPDATE item SET count = count - 1, value = ?2 WHERE id BETWEEN ?1 AND ?1 + 2",
    "WITH old (id) AS (VALUES (?1), (?1 + 1)) DELETE FROM item WHERE id IN old",
    "DELETE FROM item WHERE id > ?1",
];
const QUERIES: [&str; 6] = [
    "SELECT * FROM item WHERE id = ?1",
    "SELECT *, ?2 AS given FROM item WHERE id >= ?1",
    "SELECT id, zeroblob(3000) FROM item",
    "SELECT last_insert_rowid(), changes(), count(*) FROM history",
    "UPDATE item SET value = ?2 WHERE id < ?1 RETURNING id, value",
    "SELECT count(*) FROM extra",
];
const OTHERS: [&str; 6] = [
    "CREATE TABLE IF NOT EXISTS extra (a)",
    "DROP TABLE extra",
    "SAVEPOINT a",
    "ROLLBACK TO a",
    "RELEASE a",
    "nonsense",
];

#[derive(Debug)]
struct Statement {
    sql: &'static str,
    values: Vec<Value>,
    expected: Option<RangeInclusive<u64>>,
}

impl Statement {
    fn random(random: &mut Rng) -> Statement {
        let list = match random.between(0, 9) {
            0 => &OTHERS[..],
            1..=3 => &QUERIES,
            _ => &WRITES,
        };
        let sql = *random.pick(list);
        let value = match random.between(0, 4) {
            0 => Value::Null,
            1 => Value::Integer(random.word().cast_signed()),
            2 => Value::Real(random.word() as f64 / 7.0),
            3 => Value::Text("ü'".repeat(random.below(9))),
            _ => Value::Blob(random.bytes(11)),
        };
        let mut values = vec![Value::Integer(random.below(12)), value];
        values.truncate(usize::from(sql.contains("?1")) + usize::from(sql.contains("?2")));
        let expected = (list != OTHERS && random.percent(25)).then(|| {
            random
                .pick(&[0..=0, 0..=1, 1..=1, 1..=u64::MAX, 2..=4])
                .clone()
        });
        Statement {
            sql,
            values,
            expected,
        }
    }
}

/// A row with its column names.
#[derive(Debug, PartialEq)]
struct AnyRow(Vec<(String, Value)>);

impl FromRow for AnyRow {
    fn from_row(row: &Row<'_>) -> Result<AnyRow> {
        let columns = row.columns().iter().enumerate();
        let values = columns.map(|(at, column)| Ok((column.name().to_owned(), row.get(at)?)));
        values.collect::<Result<_>>().map(AnyRow)
    }
}

#[derive(Debug, PartialEq)]
enum Output<D = Done, R = Vec<AnyRow>> {
    Done(D),
    Rows(R),
}

/// The failed statement's index, and the error's kind and code.
type Failure = (Option<usize>, ErrorKind, Option<i32>);

fn in_batch(
    statements: &[Statement],
    run: impl FnOnce(Batch) -> Result<BatchResults>,
) -> Result<Vec<Output>, Failure> {
    let mut batch = Batch::new();
    let mut steps: Vec<Output<Step<_>, Step<_>>> = Vec::new();
    for Statement {
        sql,
        values,
        expected,
    } in statements
    {
        let step = if QUERIES.contains(sql) {
            Output::Rows(batch.query(sql, values))
        } else {
            Output::Done(batch.execute(sql, values))
        };
        match (&step, expected.clone()) {
            (Output::Rows(step), Some(count)) => batch.expect_rows(*step, count),
            (Output::Done(step), Some(count)) => batch.expect_rows(*step, count),
            (_, None) => {}
        }
        steps.push(step);
    }
    let results = run(batch).map_err(|error| {
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
        (error.statement(), error.kind(), error.sqlite_code())
    })?;
    let output = |step| match step {
        Output::Done(step) => Output::Done(results.get(step).expect("a result")),
        Output::Rows(step) => Output::Rows(results.get(step).expect("rows")),
    };
    Ok(steps.into_iter().map(output).collect())
}

fn in_closure(statements: &[Statement], pool: &Pool) -> Result<Vec<Output>, Failure> {
    let mut outputs = Vec::new();
    let done = pool.transaction(RetryPolicy::never(), |tx| {
        for Statement {
            sql,
            values,
            expected,
        } in statements
        {
            let (count, output) = if QUERIES.contains(sql) {
                let rows = tx.query(sql, values)?.collect()?;
                (rows.len() as u64, Output::Rows(rows))
            } else {
                let done = tx.execute(sql, values)?;
                (done.rows_affected, Output::Done(done))
            };
            if expected
                .as_ref()
                .is_some_and(|range| !range.contains(&count))
            {
                return Err(Error::new(ErrorKind::RowCount, "unexpected"));
            }
            outputs.push(output);
        }
        Ok(())
    });
    let index = Some(outputs.len()).filter(|index| *index < statements.len());
    done.map_err(|error| (index, error.kind(), error.sqlite_code()))?;
    Ok(outputs)
}

fn random_batches_match_closures(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    let [batches, closures] = ["batches", "closures"].map(|name| {
        let pool = testutil::pool_with(Config::new().setup(SETUP), [&server], name);
        pool.run(SCHEMA);
        pool
    });
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let tasks = AsyncPool::from(batches.clone());
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    let (mut random, mut endings) = (Rng::new(seed), HashSet::new());
    for round in 0..400 {
        let statements = (0..random.between(0, 6)).map(|_| Statement::random(&mut random));
        let statements: Vec<_> = statements.collect();
        let got = in_batch(&statements, |batch| match round % 2 {
            0 => runtime.block_on(tasks.batch(batch)),
            _ => batches.batch(batch),
        });
        let context = format!("seed {seed}, round {round}: {statements:?}");
        assert_eq!(got, in_closure(&statements, &closures), "{context}");
        for table in ["item", "link", "history"] {
            let sql = format!("SELECT * FROM {table}");
            assert_eq!(
                batches.rows::<AnyRow>(&sql),
                closures.rows(&sql),
                "{context}"
            );
        }
        endings.insert(got.err().map(|(index, kind, _)| (index.is_some(), kind)));
    }
    for ending in [
        None,
        Some((true, ErrorKind::RowCount)),
        Some((true, ErrorKind::Sql)),
        Some((true, ErrorKind::Constraint)),
        Some((false, ErrorKind::Constraint)),
    ] {
        assert!(
            endings.contains(&ending),
            "seed {seed} never gives {ending:?}"
        );
    }
}

on_both! {
    random_batches_match_closures:
        random_batches_match_closures_on_c, random_batches_match_closures_on_ours;
}
