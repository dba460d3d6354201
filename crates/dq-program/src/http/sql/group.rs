//! Changes of one request that are committed together: each commit waits for the disks of a majority.
//!
//! The effect is that of statements on their own. One that fails undoes itself only. If SQLite undoes the whole
//! transaction instead (`ON CONFLICT ROLLBACK`), or refuses to commit it (a deferred foreign key), the statements run
//! again, one by one.

use std::time::{Duration, Instant};

use dq_client::{Error, ErrorKind, Outcome, Pool, TxMode};

use super::results::Results;
use super::statement::Statement;
use super::work::{Trouble, Work, is_leaderless, run};
use crate::http::answer::Failure;
use crate::sql::splitter::{self, begins_with};

/// Time after which the statements so far are committed, so that other writers wait no longer than that.
const TIME: Duration = Duration::from_millis(100);

/// First words of statements that have the same effect within a transaction.
const CHANGES: [&str; 7] = [
    "ALTER", "CREATE", "DELETE", "DROP", "INSERT", "REPLACE", "UPDATE",
];

/// Returns the number of statements at the beginning that can be committed together.
pub(super) fn length(statements: &[Statement]) -> usize {
    let is_change = |statement: &&Statement| {
        begins_with(&statement.sql, &CHANGES) && splitter::split(&statement.sql).nth(1).is_none()
    };
    statements.iter().take_while(is_change).count()
}

impl Work<'_> {
    /// Runs changes, and returns the number of those that have a result. 0 if they have to run one by one.
    ///
    /// # Errors
    /// There is no leader, and nothing was carried out.
    pub(super) fn grouped(
        &self,
        pool: &Pool,
        statements: &[Statement],
        results: &mut Results,
    ) -> Result<usize, Failure> {
        let mark = results.mark();
        let mut failed = 0;
        loop {
            let (error, committed) = match self.group(pool, statements, results) {
                Ok(count) => return Ok(count),
                Err(failure) => failure,
            };
            results.cut(mark);
            failed += 1;
            if is_leaderless(&error) && results.is_empty() {
                return Err(Failure::unavailable(error));
            }
            // Nothing takes effect before the end.
            if self.again(&error, committed == 0, failed) {
                continue;
            }
            if error.outcome() == Outcome::NotDone {
                return Ok(0);
            }
            let text = Trouble::Client(error).text(false);
            for _ in 0..committed {
                results.error(&text);
            }
            return Ok(committed);
        }
    }

    /// Runs and commits changes, and returns their number. An error comes with the number of those that may have been
    /// committed.
    fn group(
        &self,
        pool: &Pool,
        statements: &[Statement],
        results: &mut Results,
    ) -> Result<usize, (Error, usize)> {
        let lost = |error| (error, 0);
        let mut connection = self.connect(pool).map_err(lost)?;
        let began = Instant::now();
        let mut transaction = connection.begin(TxMode::Immediate).map_err(lost)?;
        let mut count = 0;
        for statement in statements {
            let mark = results.mark();
            match run(&mut transaction, statement, results) {
                Ok(()) => {}
                // SQLite has undone the transaction, or the session has ended.
                Err(Trouble::Client(error)) if !is_of_statement(&error) => {
                    drop(transaction);
                    self.release(connection);
                    return Err((error, 0));
                }
                Err(trouble) => {
                    results.cut(mark);
                    results.error(&trouble.text(false));
                }
            }
            count += 1;
            if began.elapsed() > TIME {
                break;
            }
        }
        let committed = transaction.commit();
        self.release(connection);
        committed.map(|()| count).map_err(|error| (error, count))
    }
}

/// Returns whether an error undoes its own statement only.
fn is_of_statement(error: &Error) -> bool {
    use ErrorKind::{Constraint, Sql, Type};
    matches!(error.kind(), Constraint | Sql | Type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_changes_are_committed_together() {
        let count = |statements: &[&str]| {
            let statements = statements.iter().copied().map(Statement::plain);
            length(&statements.collect::<Vec<_>>())
        };
        let (insert, delete) = ("insert into t values (1);", "/* a */ DELETE FROM t");
        assert_eq!(count(&[insert, delete, "SELECT 1"]), 2);
        for sql in [
            "SELECT 1",
            "PRAGMA foreign_keys = OFF",
            "VACUUM",
            "BEGIN",
            "INSERT INTO t VALUES (1); PRAGMA foreign_keys = OFF",
            "",
        ] {
            assert_eq!(count(&[sql, "DELETE FROM t"]), 0, "{sql}");
        }
    }
}
