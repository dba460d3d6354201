//! The statement classifier, with the parts and the tests that need SQLite.

pub(crate) use dq_wire::sql::{Effect, StatementKind, Transaction, controls_transaction, pragma};
use dq_wire::sql::{begins_with, is_in, lexemes};

/// Returns the value that a statement assigns to `PRAGMA foreign_keys`, if any.
pub(crate) fn foreign_keys(sql: &str) -> Option<bool> {
    switch(sql, "foreign_keys")
}

/// Returns the value that a statement assigns to this boolean PRAGMA, if any.
pub(crate) fn switch(sql: &str, wanted: &str) -> Option<bool> {
    let (name, argument) = pragma(sql)?;
    (name == wanted).then_some(dq_vfs::is_true(argument?.as_bytes()))
}

/// Returns whether a statement is a PRAGMA that stores no data.
pub(crate) fn is_setting(sql: &str) -> bool {
    let writes = ["application_id", "delete_database", "user_version"];
    pragma(sql).is_some_and(|(name, _)| !is_in(&writes, &name))
}

/// Returns whether a statement may change the database by itself, unlike a COMMIT.
pub(crate) fn may_write(sql: &str) -> bool {
    StatementKind::of(sql) != StatementKind::Query && !controls_transaction(sql) && !is_setting(sql)
}

/// Returns the tokens of a statement, without white space and comments.
pub(crate) fn tokens(sql: &str) -> impl Iterator<Item = &str> {
    let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    tokens.map(|(_, span)| &sql[span])
}

/// Returns whether a token is this keyword or name, in any letter case and any quotes.
pub(crate) fn is_named(token: &str, name: &str) -> bool {
    name.eq_ignore_ascii_case(token.trim_matches(['"', '\'', '`', '[', ']']))
}

/// Returns whether a statement starts with these tokens.
pub(crate) fn starts(sql: &str, head: &[&str]) -> bool {
    let mut tokens = tokens(sql);
    head.iter()
        .all(|name| tokens.next().is_some_and(|it| is_named(it, name)))
}

/// Returns whether running a statement calls this function without arguments. Of the definitions, only CREATE TABLE AS
/// evaluates its expressions.
pub(crate) fn calls(sql: &str, name: &str) -> bool {
    let head = || tokens(sql).take_while(|token| *token != "(");
    let has = |keyword| head().any(|token| is_in(&[keyword], token));
    let mut before = ["", ""];
    sql.to_ascii_lowercase().contains(name)
        && (!begins_with(sql, &["CREATE"]) || has("TABLE") && has("AS"))
        && tokens(sql).any(|token| {
            let [word, open] = before;
            before = [open, token];
            (open, token) == ("(", ")") && is_named(word, name)
        })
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
