//! What the SQL of a request does to its session's transaction, which the protocol does not tell.

use dq_client::relay::Commits;

use crate::sql::classify::{Effect, StatementKind};
use crate::sql::splitter::statements;

/// The transaction of a session, as the leader has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transaction {
    None,
    /// Open since a BEGIN.
    Begun,
    /// Open, but a savepoint may have begun it, so that RELEASE would commit.
    Releasable,
    /// The leader has to be asked.
    Unknown,
}

/// The effect of a request with any number of statements.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Script {
    pub(super) commits: Commits,
    /// The transaction if it succeeds.
    pub(super) after: Transaction,
    /// A statement begins or ends a transaction or a savepoint.
    pub(super) controls_transaction: bool,
    /// The effect of its statement, if it has exactly one.
    pub(super) only: Option<Effect>,
}

impl Transaction {
    /// Returns the state after a statement that has succeeded.
    pub(super) fn after(self, effect: &Effect) -> Transaction {
        match (effect, self) {
            (Effect::Begins, _) => Transaction::Begun,
            (Effect::Commits | Effect::RollsBack, _) => Transaction::None,
            (Effect::Savepoint(_), Transaction::None | Transaction::Unknown) => {
                Transaction::Releasable
            }
            (Effect::Release(_), Transaction::Releasable) => Transaction::Unknown,
            _ => self,
        }
    }
}

impl Script {
    pub(super) fn new(sql: &str, before: Transaction) -> Script {
        let (mut after, mut only, mut count) = (before, None, 0);
        let (mut may_commit, mut controls_transaction) = (false, false);
        for statement in statements(sql) {
            let effect = Effect::of(statement);
            may_commit |= match (&effect, after) {
                (Effect::Commits, _) => true,
                (Effect::Release(_), state) => state != Transaction::Begun,
                (Effect::None, Transaction::None | Transaction::Unknown) => {
                    StatementKind::of(statement) != StatementKind::Query
                }
                _ => false,
            };
            controls_transaction |= effect != Effect::None;
            after = after.after(&effect);
            count += 1;
            only = (count == 1).then_some(effect);
        }
        let commits = match (may_commit, count) {
            (false, _) => Commits::Never,
            (true, 1) => Commits::Once,
            (true, _) => Commits::Repeatedly,
        };
        Script {
            commits,
            after,
            controls_transaction,
            only,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_outlast_its_connection_counts_as_a_commit() {
        use Commits::{Never, Once, Repeatedly};
        use Transaction::{Begun, None, Releasable, Unknown};
        let trigger = "CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END";
        for (before, sql, commits, after) in [
            (None, " ; -- nothing", Never, None),
            (None, "WITH a AS (SELECT 1) SELECT * FROM a", Never, None),
            (None, "WITH a AS (SELECT 1) DELETE FROM t", Once, None),
            (None, "SELECT ';commit'; DELETE FROM t", Repeatedly, None),
            (None, trigger, Once, None),
            (None, ";/**/begin; DELETE FROM t", Never, Begun),
            (None, "BEGIN; DELETE FROM t; END", Repeatedly, None),
            (None, "SAVEPOINT a", Never, Releasable),
            (Begun, trigger, Never, Begun),
            (Begun, "COMMIT;", Once, None),
            (Begun, "ROLLBACK", Never, None),
            (Begun, "ROLLBACK TO a; DELETE FROM t", Never, Begun),
            (Begun, "ROLLBACK; DELETE FROM t", Repeatedly, None),
            (Begun, "SAVEPOINT a; RELEASE a", Never, Begun),
            (Releasable, "RELEASE a", Once, Unknown),
        ] {
            let script = Script::new(sql, before);
            assert_eq!((script.commits, script.after), (commits, after), "{sql}");
        }
    }
}
