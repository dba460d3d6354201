//! Classifies statements by their keywords, for what the wire protocol cannot tell a client: whether a statement may be
//! retried, and whether a transaction is open.

use dq_wire::sql::{Lexeme, lexemes};

use super::splitter::{is_in, words};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Transaction {
    None,
    /// Open. If a savepoint began it, this lists the savepoints, since releasing the first one commits.
    Open(Vec<String>),
    Lost,
}

/// The effect of a successful statement on the transaction.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    None,
    Begins,
    Commits,
    RollsBack,
    Savepoint(String),
    Release(String),
    RollsBackTo(String),
}

/// What a statement does, judging by its keywords. SQLite still decides whether it has result columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatementKind {
    /// It changes nothing, so it can be retried if its response is lost.
    Query,
    /// It may change something, and has result columns.
    WriteWithRows,
    /// It has no result columns. C dqlite 1.11.1 does not accept it as a query.
    NoRows,
}

impl StatementKind {
    pub(crate) fn of(sql: &str) -> StatementKind {
        let has = |list: &[&str]| words(sql).any(|word| is_in(list, word));
        match words(sql)
            .next()
            .unwrap_or("")
            .to_ascii_uppercase()
            .as_str()
        {
            "SELECT" | "VALUES" | "EXPLAIN" => StatementKind::Query,
            "PRAGMA" => StatementKind::WriteWithRows,
            "WITH" if !has(&["DELETE", "INTO", "UPDATE"]) => StatementKind::Query,
            "WITH" | "INSERT" | "REPLACE" | "UPDATE" | "DELETE" if has(&["RETURNING"]) => {
                StatementKind::WriteWithRows
            }
            _ => StatementKind::NoRows,
        }
    }
}

/// Returns whether a statement begins or ends a transaction.
pub(crate) fn controls_transaction(sql: &str) -> bool {
    Effect::of(sql) != Effect::None
}

/// Returns a PRAGMA's name in lower case, and its argument. SQLite executes some PRAGMAs even under EXPLAIN.
pub(crate) fn pragma(sql: &str) -> Option<(String, Option<&str>)> {
    let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    let mut tokens = tokens.map(|(_, span)| &sql[span]);
    let first = tokens.find(|token| !is_in(&["EXPLAIN", "QUERY", "PLAN"], token))?;
    if !first.eq_ignore_ascii_case("PRAGMA") {
        return None;
    }
    let (mut name, mut next) = (tokens.next()?, tokens.next());
    if next == Some(".") {
        (name, next) = (tokens.next()?, tokens.next());
    }
    let argument = tokens.find(|token| *token != "+");
    let argument = argument.filter(|_| matches!(next, Some("=" | "(")));
    let quotes = ['"', '\'', '`', '[', ']'];
    let argument = argument.map(|argument| argument.trim_matches(quotes));
    Some((name.trim_matches(quotes).to_ascii_lowercase(), argument))
}

/// Returns the value that a statement assigns to `PRAGMA foreign_keys`, if any.
pub(crate) fn foreign_keys(sql: &str) -> Option<bool> {
    let (name, argument) = pragma(sql)?;
    (name == "foreign_keys").then_some(dq_vfs::is_true(argument?.as_bytes()))
}

impl Effect {
    pub(crate) fn of(sql: &str) -> Effect {
        let mut words = words(sql).map(str::to_ascii_uppercase);
        let first = words.next().unwrap_or_default();
        match first.as_str() {
            "BEGIN" => Effect::Begins,
            "COMMIT" | "END" => Effect::Commits,
            "ROLLBACK" if words.all(|word| word != "TO") => Effect::RollsBack,
            "ROLLBACK" => Effect::RollsBackTo(last_name(sql)),
            "SAVEPOINT" => Effect::Savepoint(last_name(sql)),
            "RELEASE" => Effect::Release(last_name(sql)),
            _ => Effect::None,
        }
    }

    /// Returns the transaction after the statement has succeeded.
    pub(crate) fn on(self, before: Transaction) -> Transaction {
        let mut names = match (&self, before) {
            (Effect::Begins, _) => return Transaction::Open(Vec::new()),
            (Effect::Commits | Effect::RollsBack, _) => return Transaction::None,
            (Effect::Savepoint(_), Transaction::None) => Vec::new(),
            (_, Transaction::Open(names)) if !names.is_empty() => names,
            (_, before) => return before,
        };
        // Names can be reused, and refer to the newest savepoint.
        let newest = |name: &String| names.iter().rposition(|other| other == name);
        match self {
            Effect::Savepoint(name) => names.push(name),
            Effect::Release(name) => names.truncate(newest(&name).unwrap_or(usize::MAX)),
            Effect::RollsBackTo(name) => {
                names.truncate(newest(&name).map_or(usize::MAX, |at| at + 1))
            }
            Effect::None | Effect::Begins | Effect::Commits | Effect::RollsBack => {}
        }
        if names.is_empty() {
            Transaction::None
        } else {
            Transaction::Open(names)
        }
    }
}

/// Returns the name at the end of a statement as SQLite compares it: without quotes, and in lower case.
fn last_name(sql: &str) -> String {
    let mut name = String::new();
    let mut before = Lexeme::Space;
    for (lexeme, span) in lexemes(sql.as_bytes()) {
        let text = &sql[span];
        match lexeme {
            Lexeme::Word => text.clone_into(&mut name),
            Lexeme::Quote(end) => {
                let inner = text[1..].strip_suffix(end).unwrap_or(&text[1..]);
                let is_doubled = before == lexeme;
                name = if is_doubled {
                    name + end + inner
                } else {
                    inner.to_owned()
                };
            }
            Lexeme::Space | Lexeme::Comment(_) | Lexeme::Other(_) => {}
        }
        before = lexeme;
    }
    name.to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use dq_vfs::{Access, Db, Version, Vfs, Write};

    use super::*;

    const STATEMENTS: [&str; 14] = [
        "/* a */ begin immediate;",
        "COMMIT;",
        "ROLLBACK TRANSACTION",
        "SAVEPOINT \"A\";",
        "SAVEPOINT [b a]",
        "SAVEPOINT \"b\"\"a\" /* c */",
        "RELEASE a -- b\n;",
        "RELEASE SAVEPOINT'b a'",
        "RELEASE `b\"a`",
        "ROLLBACK TO a",
        "ROLLBACK TRANSACTION TO SAVEPOINT \"B A\"",
        "END",
        "SELECT 'begin'",
        "CREATE TEMP TRIGGER IF NOT EXISTS t AFTER INSERT ON u BEGIN SELECT 1; END;",
    ];

    fn succeeds(db: &mut Db, sql: &str) -> bool {
        let prepared = db.prepare(sql.as_bytes()).expect(sql);
        prepared.stmt.expect("a statement").step().is_ok()
    }

    /// Checks every successful continuation of these statements by up to `more` others, and returns how many there
    /// were.
    fn compare(db: &mut Db, before: &mut Vec<&'static str>, more: usize) -> usize {
        succeeds(db, "ROLLBACK");
        if !before.iter().all(|sql| succeeds(db, sql)) {
            return 0;
        }
        let after = |before, sql: &&str| Effect::of(sql).on(before);
        let transaction = before.iter().fold(Transaction::None, after);
        assert_eq!(
            transaction == Transaction::None,
            db.autocommit(),
            "{before:?}"
        );
        let mut count = 1;
        let is_over = !before.is_empty() && db.autocommit();
        for sql in STATEMENTS.iter().filter(|_| more > 0 && !is_over) {
            before.push(sql);
            count += compare(db, before, more - 1);
            before.pop();
        }
        count
    }

    #[test]
    fn transaction_state_matches_sqlite() {
        let vfs = Vfs::register().expect("SQLite starts");
        let pin = Version::empty(1);
        let mut db = Db::open(&vfs, b"d", pin.clone()).expect("it opens");
        db.grant(Access {
            pin,
            write: Write::Slot { head: 1 },
        });
        assert!(succeeds(&mut db, "CREATE TEMP TABLE u (a)"));
        assert!(compare(&mut db, &mut Vec::new(), 5) > 10_000);
    }

    #[test]
    fn foreign_keys_pragma_is_read_as_sqlite_reads_it() {
        let vfs = Vfs::register().expect("SQLite starts");
        let pin = Version::empty(1);
        let mut db = Db::open(&vfs, b"d", pin.clone()).expect("it opens");
        let write = Write::None;
        db.grant(Access { pin, write });
        for name in [
            "foreign_keys",
            "main . \"Foreign_Keys\"",
            "/* a */ [foreign_keys]",
        ] {
            for value in [
                "=ON", "= 'yes'", "(true)", "=+2", "=off", "(0)", "=-1", "=never",
            ] {
                let sql = format!("PRAGMA {name}{value};");
                assert!(succeeds(&mut db, &sql));
                let read = db.prepare(b"PRAGMA foreign_keys").expect("valid");
                let mut read = read.stmt.expect("a statement");
                read.step().expect("a row");
                let is_on = read.column(0) == dq_vfs::ColumnRef::Integer(1);
                assert_eq!(foreign_keys(&sql), Some(is_on), "{sql}");
            }
        }
        assert_eq!(foreign_keys("PRAGMA foreign_keys; x"), None);
    }

    #[test]
    fn statement_kind_follows_keywords() {
        let check = |kind, statements: &[&str]| {
            for sql in statements {
                assert_eq!(StatementKind::of(sql), kind, "{sql}");
            }
        };
        let reads = [
            "-- a\nselect 1",
            "/* a */ VALUES (1)",
            "EXPLAIN DELETE FROM t",
            "WITH a AS (SELECT replace('', 'into', '')) SELECT * FROM a",
        ];
        check(StatementKind::Query, &reads);
        let with_rows = [
            "PRAGMA table_info(t)",
            "PRAGMA analysis_limit=400",
            "WITH a AS (SELECT 1) DELETE FROM t RETURNING a",
            "INSERT INTO t VALUES (1) returning *",
        ];
        check(StatementKind::WriteWithRows, &with_rows);
        let acts = [
            "WITH a AS (SELECT 1) REPLACE INTO t SELECT * FROM a",
            "INSERT INTO t VALUES ('returning')",
            "CREATE TABLE t AS SELECT 1",
            "COMMIT",
            "-- nothing",
        ];
        check(StatementKind::NoRows, &acts);
    }
}
