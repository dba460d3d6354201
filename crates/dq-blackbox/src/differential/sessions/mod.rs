//! Differential testing against SQLite itself: random sessions must give the same rows, counters and error messages.
//!
//! Unlike the comparison with C dqlite, this includes statements of up to 100,000 rows, which dq moves between threads.
//! It also exercises per-connection state: `last_insert_rowid()`, `changes()`, `total_changes()`, temporary tables,
//! pending deferred constraints, and FTS5 and R-tree indexes. And it compares the query plans that a new connection
//! derives from ANALYZE statistics. A session's connections (up to three) take turns, so the order of events is
//! deterministic. The tolerated differences are listed in docs/REFERENCE.md and proto-spec/client.md.
//!
//! ```text
//!   seed ──> program ──┬─ sqlite ──> outcomes ─┐
//!            (Steps)   └─ server ──> outcomes ─┴─ compare ──> shrink ──> the steps that matter
//! ```

mod program;
mod server;
mod sqlite;

use std::fmt;
use std::ops::Add;

use self::program::{Program, Step};
use super::shrink::shrink;

/// The outcome of a step.
#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    /// The statement returned no rows because none were asked for.
    Done {
        last_insert_rowid: i64,
        changes: u64,
    },
    /// The rows.
    Rows(Vec<Vec<Cell>>),
    /// The error message.
    Refused(String),
    /// SQLite and dq differ on whether this step has to wait for another connection's transaction.
    Skipped,
}

impl Outcome {
    /// The outcome of a step that is blocked by another connection's transaction. SQLite has already started such a
    /// statement, which resets `changes()` to 0, while dq has not. The client therefore reconnects, which resets both.
    fn locked() -> Outcome {
        Outcome::Refused("database is locked".to_owned())
    }
}

/// A value.
#[derive(Debug, Clone, PartialEq)]
enum Cell {
    Null,
    Integer(i64),
    Real(f64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

/// The counts of a session.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// Steps that were compared.
    pub steps: usize,
    /// Steps that both refused.
    pub refused: usize,
    /// Rows that were returned or changed.
    pub rows: u64,
}

impl Add for Counts {
    type Output = Counts;

    fn add(self, other: Counts) -> Counts {
        Counts {
            steps: self.steps + other.steps,
            refused: self.refused + other.refused,
            rows: self.rows + other.rows,
        }
    }
}

/// Runs a random session on the server at `address` and on SQLite, and compares the outcomes.
///
/// # Errors
/// The first difference, with the steps that lead to it; or the server does not respond.
pub fn compare(address: &str, seed: u64) -> Result<Counts, String> {
    let Program { connections, steps } = Program::new(seed);
    let mut runs = 0;
    let mut run = |steps: &[Step]| {
        runs += 1;
        let steps = steps.to_vec();
        let program = Program { connections, steps };
        compare_once(address, &format!("session-{seed}-{runs}"), &program)
    };
    match run(&steps)? {
        Ok(counts) => Ok(counts),
        Err(how) => {
            let (left, how) = shrink(steps, how, |fewer| run(fewer).map(Result::err))?;
            let left: Vec<_> = left.iter().map(Step::to_string).collect();
            Err(format!("seed {seed}:\n{}\n{how}", left.join("\n")))
        }
    }
}

/// Returns the counts, or the first difference. The outer error is about the server.
fn compare_once(
    address: &str,
    database: &str,
    program: &Program,
) -> Result<Result<Counts, Difference>, String> {
    let theirs = sqlite::play(program).map_err(|error| format!("{database}: SQLite: {error}"))?;
    let ours = server::play(address, database, program, &theirs)
        .map_err(|error| format!("{database}: our server: {error}"))?;
    let mut counts = Counts::default();
    for (at, (ours, theirs)) in ours.into_iter().zip(theirs).enumerate() {
        if ours != theirs {
            let step = program.steps[at].to_string();
            return Ok(Err(Difference { step, ours, theirs }));
        }
        counts.steps += usize::from(ours != Outcome::Skipped);
        match ours {
            Outcome::Done { changes, .. } => counts.rows += changes,
            Outcome::Rows(rows) => counts.rows += rows.len() as u64,
            Outcome::Refused(_) => counts.refused += 1,
            Outcome::Skipped => {}
        }
    }
    Ok(Ok(counts))
}

/// A step with two outcomes.
struct Difference {
    step: String,
    ours: Outcome,
    theirs: Outcome,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { step, ours, theirs } = self;
        write!(f, "outcomes differ: {step}")?;
        if let (Outcome::Rows(ours), Outcome::Rows(theirs)) = (ours, theirs) {
            let at = ours
                .iter()
                .zip(theirs)
                .position(|(one, other)| one != other);
            let at = at.unwrap_or(ours.len().min(theirs.len()));
            return write!(
                f,
                "\n  ours:   {} rows, row {at} is {:?}\n  SQLite: {} rows, row {at} is {:?}",
                ours.len(),
                ours.get(at),
                theirs.len(),
                theirs.get(at)
            );
        }
        let short = |outcome: &Outcome| match outcome {
            Outcome::Rows(rows) => format!("{} rows", rows.len()),
            other => format!("{other:?}"),
        };
        write!(
            f,
            "\n  ours:   {}\n  SQLite: {}",
            short(ours),
            short(theirs)
        )
    }
}
