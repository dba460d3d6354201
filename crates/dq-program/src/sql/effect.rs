//! What the words of a statement tell about its rows, and about its transaction.

use super::splitter::words;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Transaction {
    None,
    /// Open, with the savepoint that began it, if one did.
    Open(Option<String>),
    Lost,
}

/// The effect of a successful statement on the transaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Begins,
    Commits,
    RollsBack,
    Savepoint(String),
    Release(String),
}

/// The effect of a statement, as far as its words tell. SQLite decides whether there are columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nature {
    /// It changes nothing, so it can be repeated if its answer is lost.
    Reads,
    /// It may change something, and has columns.
    Answers,
    /// It has no columns. C dqlite 1.11.1 does not accept it as a query.
    Acts,
}

impl Nature {
    pub(crate) fn of(sql: &str) -> Nature {
        let words: Vec<String> = words(sql).map(str::to_ascii_uppercase).collect();
        let has = |list: &[&str]| words.iter().any(|word| list.contains(&word.as_str()));
        match words.first().map_or("", String::as_str) {
            "SELECT" | "VALUES" | "EXPLAIN" => Nature::Reads,
            "PRAGMA" => Nature::Answers,
            "WITH" if !has(&["DELETE", "INTO", "UPDATE"]) => Nature::Reads,
            "WITH" | "INSERT" | "REPLACE" | "UPDATE" | "DELETE" if has(&["RETURNING"]) => {
                Nature::Answers
            }
            _ => Nature::Acts,
        }
    }
}

/// Returns whether a statement begins or ends a transaction.
pub(crate) fn controls_transaction(sql: &str) -> bool {
    Effect::of(sql) != Effect::None
}

impl Effect {
    pub(super) fn of(sql: &str) -> Effect {
        let mut words = words(sql).map(str::to_ascii_uppercase);
        let first = words.next().unwrap_or_default();
        // Names of savepoints may be quoted, and are compared without regard to case.
        let name = || {
            let text = sql.trim_end_matches(|c: char| c == ';' || c.is_whitespace());
            let name = text.rsplit(char::is_whitespace).next().unwrap_or_default();
            name.trim_matches(['"', '\'', '`', '[', ']'])
                .to_ascii_lowercase()
        };
        match first.as_str() {
            "BEGIN" => Effect::Begins,
            "COMMIT" | "END" => Effect::Commits,
            "ROLLBACK" if words.all(|word| word != "TO") => Effect::RollsBack,
            "SAVEPOINT" => Effect::Savepoint(name()),
            "RELEASE" => Effect::Release(name()),
            _ => Effect::None,
        }
    }

    /// Returns the transaction after the statement has succeeded.
    pub(super) fn on(self, before: Transaction) -> Transaction {
        match (self, before) {
            (Effect::Begins, _) => Transaction::Open(None),
            (Effect::Commits | Effect::RollsBack, _) => Transaction::None,
            (Effect::Savepoint(name), Transaction::None) => Transaction::Open(Some(name)),
            (Effect::Release(name), Transaction::Open(Some(first))) if name == first => {
                Transaction::None
            }
            (_, before) => before,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a transaction is open after these statements.
    fn is_open(statements: &[&str]) -> bool {
        let after = |before, sql: &&str| Effect::of(sql).on(before);
        statements.iter().fold(Transaction::None, after) != Transaction::None
    }

    #[test]
    fn transactions_are_followed_through_their_statements() {
        for statements in [
            &["/* a */ begin immediate;"][..],
            &["BEGIN", "SAVEPOINT a", "ROLLBACK TO a", "RELEASE a"],
        ] {
            assert!(is_open(statements), "{statements:?}");
        }
        for statements in [
            &["BEGIN", "SAVEPOINT a", "COMMIT;"][..],
            &["BEGIN", "ROLLBACK TRANSACTION"],
            &[
                "SAVEPOINT \"A\";",
                "SAVEPOINT b",
                "RELEASE b",
                "RELEASE a ;",
            ],
            &["CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END;"],
        ] {
            assert!(!is_open(statements), "{statements:?}");
        }
    }

    #[test]
    fn statements_are_known_by_their_words() {
        let check = |nature, statements: &[&str]| {
            for sql in statements {
                assert_eq!(Nature::of(sql), nature, "{sql}");
            }
        };
        let reads = [
            "-- a\nselect 1",
            "/* a */ VALUES (1)",
            "EXPLAIN DELETE FROM t",
            "WITH a AS (SELECT replace('', 'into', '')) SELECT * FROM a",
        ];
        check(Nature::Reads, &reads);
        let answers = [
            "PRAGMA table_info(t)",
            "PRAGMA analysis_limit=400",
            "WITH a AS (SELECT 1) DELETE FROM t RETURNING a",
            "INSERT INTO t VALUES (1) returning *",
        ];
        check(Nature::Answers, &answers);
        let acts = [
            "WITH a AS (SELECT 1) REPLACE INTO t SELECT * FROM a",
            "INSERT INTO t VALUES ('returning')",
            "CREATE TABLE t AS SELECT 1",
            "COMMIT",
            "-- nothing",
        ];
        check(Nature::Acts, &acts);
    }
}
