//! What the SQL of a request does to its session's transaction, which the protocol does not tell.

use dq_client::relay::Commits;
use dq_wire::sql;

use crate::sql::classify::{Effect, StatementKind};
use crate::sql::splitter::statements;

/// The transaction of a session, as the leader has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Transaction {
    None,
    /// Open since a BEGIN.
    Begun,
    /// Open since the first of these savepoints.
    Saved(Vec<String>),
    /// Open after a script that has failed at an unknown point, so any RELEASE may commit it.
    Releasable,
    /// The leader has to be asked.
    Unknown,
}

/// The effect of a request with any number of statements.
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
    pub(super) fn after(self, effect: Effect) -> Transaction {
        let before = match (&effect, self) {
            (Effect::Begins, _) => return Transaction::Begun,
            (Effect::Commits | Effect::RollsBack, _) => return Transaction::None,
            (Effect::Release(_), Transaction::Releasable) => return Transaction::Unknown,
            (Effect::Savepoint(_), Transaction::Unknown) => return Transaction::Releasable,
            (_, Transaction::None) => sql::Transaction::None,
            (_, Transaction::Saved(names)) => sql::Transaction::Open(names),
            (_, unchanged) => return unchanged,
        };
        match effect.on(before) {
            sql::Transaction::Open(names) => Transaction::Saved(names),
            sql::Transaction::None | sql::Transaction::Lost => Transaction::None,
        }
    }
}

impl Script {
    pub(super) fn new(sql: &str, before: &Transaction) -> Script {
        let (mut after, mut only, mut count) = (before.clone(), None, 0);
        let (mut may_commit, mut controls_transaction) = (false, false);
        for statement in statements(sql) {
            let effect = Effect::of(statement);
            controls_transaction |= effect != Effect::None;
            let rolls_back = effect == Effect::RollsBack;
            after = after.after(effect);
            // Whatever leaves no transaction open has committed, unless it had nothing to commit.
            may_commit |= matches!(after, Transaction::None | Transaction::Unknown)
                && !rolls_back
                && StatementKind::of(statement) != StatementKind::Query;
            count += 1;
            only = (count == 1).then_some(statement);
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
            only: only.map(Effect::of),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_outlast_its_connection_counts_as_a_commit() {
        use Commits::{Never, Once, Repeatedly};
        use Transaction::{Begun, None, Releasable, Saved, Unknown};
        let saved = |names: &[&str]| Saved(names.iter().map(|it| it.to_string()).collect());
        let trigger = "CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END";
        for (before, sql, commits, after) in [
            (None, " ; -- nothing", Never, None),
            (None, "WITH a AS (SELECT 1) SELECT * FROM a", Never, None),
            (None, "WITH a AS (SELECT 1) DELETE FROM t", Once, None),
            (None, "SELECT ';commit'; DELETE FROM t", Repeatedly, None),
            (None, trigger, Once, None),
            (None, ";/**/begin; DELETE FROM t", Never, Begun),
            (None, "BEGIN; DELETE FROM t; END", Repeatedly, None),
            (None, "SAVEPOINT a", Never, saved(&["a"])),
            (saved(&["a", "b"]), "RELEASE b", Never, saved(&["a"])),
            (saved(&["a", "b"]), "RELEASE [A]", Once, None),
            (Begun, trigger, Never, Begun),
            (Begun, "COMMIT;", Once, None),
            (Begun, "ROLLBACK", Never, None),
            (Begun, "ROLLBACK TO a; DELETE FROM t", Never, Begun),
            (Begun, "ROLLBACK; DELETE FROM t", Repeatedly, None),
            (Begun, "SAVEPOINT a; RELEASE a", Never, Begun),
            (Releasable, "RELEASE a", Once, Unknown),
        ] {
            let script = Script::new(sql, &before);
            assert_eq!((script.commits, script.after), (commits, after), "{sql}");
        }
    }
}
