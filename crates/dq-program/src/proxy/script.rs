//! What the SQL of a request does to its session's transaction, which the protocol does not tell.

use dq_client::internals::relay::Commits;
use dq_wire::sql::{Effect, StatementKind, Transaction, is_deferred_begin};

use crate::sql::classify::switch;
use crate::sql::splitter::statements;

/// The effect of a request with any number of statements.
pub(super) struct Script {
    pub(super) commits: Commits,
    /// The transaction if it succeeds.
    pub(super) after: Transaction,
    /// A statement begins or ends a transaction or a savepoint.
    pub(super) controls_transaction: bool,
    /// The effect of its first statement.
    pub(super) first: Effect,
    /// It has exactly one statement.
    pub(super) is_single: bool,
    /// That is a deferred BEGIN.
    pub(super) only_begins: bool,
    /// What it last assigns to `PRAGMA defer_foreign_keys`.
    pub(super) defers_keys: Option<bool>,
}

impl Script {
    pub(super) fn new(sql: &str, before: &Transaction) -> Script {
        let (mut after, mut first, mut count) = (before.clone(), None, 0);
        let (mut may_commit, mut controls_transaction) = (false, false);
        let mut defers_keys = None;
        for statement in statements(sql) {
            defers_keys = switch(statement, "defer_foreign_keys").or(defers_keys);
            let effect = Effect::of(statement);
            controls_transaction |= effect != Effect::None;
            let rolls_back = effect == Effect::RollsBack;
            after = effect.on(after);
            // Whatever leaves no transaction open has committed, unless it had nothing to commit.
            may_commit |= matches!(after, Transaction::None | Transaction::Unknown)
                && !rolls_back
                && StatementKind::of(statement) != StatementKind::Query;
            count += 1;
            first.get_or_insert(statement);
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
            first: first.map_or(Effect::None, Effect::of),
            is_single: count == 1,
            only_begins: controls_transaction && count == 1 && is_deferred_begin(sql),
            defers_keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_outlast_its_connection_counts_as_a_commit() {
        use Commits::{Never, Once, Repeatedly};
        use Transaction::{None, Open, Releasable, Unknown};
        let open = |names: &[&str]| Open(names.iter().map(|it| it.to_string()).collect());
        let trigger = "CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END";
        for (before, sql, commits, after) in [
            (None, " ; -- nothing", Never, None),
            (None, "WITH a AS (SELECT 1) SELECT * FROM a", Never, None),
            (None, "WITH a AS (SELECT 1) DELETE FROM t", Once, None),
            (None, "SELECT ';commit'; DELETE FROM t", Repeatedly, None),
            (None, trigger, Once, None),
            (None, ";/**/begin; DELETE FROM t", Never, open(&[])),
            (None, "BEGIN; DELETE FROM t; END", Repeatedly, None),
            (None, "SAVEPOINT a", Never, open(&["a"])),
            (open(&["a", "b"]), "RELEASE b", Never, open(&["a"])),
            (open(&["a", "b"]), "RELEASE [A]", Once, None),
            (open(&[]), trigger, Never, open(&[])),
            (open(&[]), "COMMIT;", Once, None),
            (open(&[]), "ROLLBACK", Never, None),
            (open(&[]), "ROLLBACK TO a; DELETE FROM t", Never, open(&[])),
            (open(&[]), "ROLLBACK; DELETE FROM t", Repeatedly, None),
            (open(&[]), "SAVEPOINT a; RELEASE a", Never, open(&[])),
            (Releasable, "RELEASE a", Once, Unknown),
        ] {
            let script = Script::new(sql, &before);
            assert_eq!((script.commits, script.after), (commits, after), "{sql}");
        }
    }
}
