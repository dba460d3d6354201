//! The outcomes that `dq-client` reports for writes that go wrong, against one C dqlite or dq node: `Ok` if the rows
//! were written, and [`Outcome::NotDone`] if they were not.

use std::thread;
use std::time::Duration;

use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, fails_with, failure, pool, repeat_during, sort};
use dq_blackbox::{on_both, or_return};
use dq_client::{
    AsyncPool, ErrorKind, FromRow, MigrateError, Migration, Outcome, Pool, RetryPolicy, Row, TxMode,
};

/// The way in which SQLite's documentation rebuilds a table.
const REBUILD: &str = "PRAGMA foreign_keys = OFF;
BEGIN TRANSACTION;
CREATE TABLE new_team (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
INSERT INTO new_team SELECT id, name FROM team;
DROP TABLE team;
ALTER TABLE new_team RENAME TO team;
PRAGMA foreign_key_check;
COMMIT;
PRAGMA foreign_keys = ON;";

fn teams(server: &Server, database: &str) -> Pool {
    let pool = pool([server], database);
    pool.run("CREATE TABLE team (id INTEGER PRIMARY KEY, name TEXT, colour TEXT)");
    pool.run("CREATE TABLE player (name TEXT, team INTEGER REFERENCES team ON DELETE CASCADE)");
    pool.run("INSERT INTO team VALUES (1, 'north', 'red')");
    pool.run("INSERT INTO player VALUES ('a', 1), ('b', 1)");
    pool
}

fn migration(name: &'static str, sql: &str) -> Migration {
    Migration {
        name: name.into(),
        sql: sql.to_owned().into(),
    }
}

/// Checks that new connections, and those of the pool, enforce foreign keys.
#[track_caller]
fn check_enforced(pool: &Pool) {
    let connections = [(); 3].map(|()| pool.get().expect("a connection"));
    for mut connection in connections {
        let lost = connection.execute("INSERT INTO player VALUES ('c', 9)", ());
        assert_eq!(failure(lost), (ErrorKind::Constraint, Outcome::NotDone));
    }
}

fn rebuilding_a_table_keeps_the_rows_that_refer_to_it(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    // The recipe as users adapt it for migrations, which may not contain transaction statements.
    let bare = REBUILD
        .replace("BEGIN TRANSACTION;\n", "")
        .replace("COMMIT;\n", "");
    // The form that works in SQLite's shell, where foreign keys are off by default.
    let unasked = bare.replace("PRAGMA foreign_keys = OFF;\n", "");
    for (database, sql) in [("unasked", &*unasked), ("bare", &*bare), ("whole", REBUILD)] {
        let pool = teams(&server, database);
        let count = pool.migrate(&[migration("1_rebuild", sql)]);
        assert_eq!(count.expect("migrated"), 1);
        assert_eq!(pool.number("SELECT count(*) FROM player"), 2);
    }
    let pool = pool([&server], "whole");
    let mut migrations = vec![migration("1_rebuild", REBUILD)];
    let columns = pool.number("SELECT count(*) FROM pragma_table_info('team')");
    assert_eq!(columns, 2);
    check_enforced(&pool);

    // The rebuild loses a team that players refer to.
    let loses = REBUILD.replace("FROM team;", "FROM team WHERE id > 1;");
    let loses = loses.replace("PRAGMA foreign_key_check;\n", "");
    migrations.push(migration("2_loses", &loses));
    match pool.migrate(&migrations).expect_err("rows are lost") {
        MigrateError::Failed { name, error } => {
            assert_eq!(name, "2_loses");
            assert_eq!(sort(&error), (ErrorKind::Constraint, Outcome::NotDone));
            let message = "row 1 of table player refers to a row of team that does not exist";
            assert_eq!(error.message(), message);
        }
        error => panic!("{error}"),
    }
    assert_eq!(pool.number("SELECT count(*) FROM team"), 1);
    check_enforced(&pool);
}

#[test]
fn migration_with_collateral_damage_is_rejected() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    let first = migration("1_coach", "CREATE TABLE coach (name)");
    for (sql, why) in [
        // The players would refer to `old_team`, and be deleted with it.
        (
            "ALTER TABLE team RENAME TO old_team; CREATE TABLE team (id INTEGER PRIMARY KEY); \
             INSERT INTO team SELECT id FROM old_team; DROP TABLE old_team",
            "refers to a row of old_team",
        ),
        ("DROP TABLE dq_migration", "changes the table dq_migration"),
        (
            "UPDATE dq_migration SET name = 'x'",
            "changes the table dq_migration",
        ),
    ] {
        let error = pool.migrate(&[first.clone(), migration("2_harm", sql)]);
        let error = error.expect_err(sql).to_string();
        assert!(error.contains(why), "{sql}: {error}");
        assert_eq!(pool.number("SELECT count(*) FROM player"), 2);
    }
    // A migration that deletes rows expects the deletion to cascade.
    let deletes = migration("2_delete", "DROP TABLE coach; DELETE FROM team");
    assert_eq!(pool.migrate(&[first, deletes]).expect("migrated"), 1);
    assert_eq!(pool.number("SELECT count(*) FROM player"), 0);
}

/// Each migration either is refused with the line to add, or leaves this number of players.
fn migrations_neither_lose_children_nor_skip_cascades(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    let cache = "DROP TABLE IF EXISTS cache; CREATE TABLE cache (key);";
    let copy = "CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT id, name FROM team;";
    let swap = "DROP TABLE main.\"TEAM\"; ALTER TABLE new RENAME TO [team];";
    let reset =
        "DROP TABLE IF EXISTS team; CREATE TABLE IF NOT EXISTS team (id INTEGER PRIMARY KEY);";
    let rename_first = "PRAGMA legacy_alter_table = ON; ALTER TABLE team RENAME TO old; \
                        CREATE TABLE team (id INTEGER PRIMARY KEY); INSERT INTO team SELECT id FROM old; DROP TABLE old;";
    let tree = "(id INTEGER PRIMARY KEY, parent REFERENCES tree ON DELETE RESTRICT)";
    let delete = "DELETE FROM team;";
    let trigger =
        "CREATE TABLE log (a); CREATE TRIGGER t AFTER INSERT ON log BEGIN DELETE FROM team; END;";
    // A drop is unclear only where it cascades.
    let kept = (kind == Kind::Dq).then_some(2);
    let cases = [
        (format!("{cache} {delete}"), Some(0)),
        (
            format!("{cache} {delete} INSERT INTO team (name) VALUES ('south')"),
            Some(0),
        ),
        (format!("{copy} {swap}"), Some(2)),
        (
            format!("UPDATE team SET name = 'x'; {cache} {copy} {swap}"),
            Some(2),
        ),
        (
            format!("{copy} {swap} DELETE FROM player WHERE name = 'a'"),
            Some(1),
        ),
        (format!("{rename_first} {cache}"), Some(2)),
        (
            format!("{reset} DROP TABLE player; CREATE TABLE player (name)"),
            Some(0),
        ),
        (format!("{copy} {swap} {delete}"), None),
        (format!("{delete} {copy} {swap}"), None),
        (
            format!("{copy} {swap} REPLACE INTO team VALUES (1, 'x')"),
            None,
        ),
        (format!("{copy} {swap} WITH a AS (SELECT 1) {delete}"), None),
        (
            format!("{copy} {swap} {trigger} INSERT INTO log VALUES (1)"),
            None,
        ),
        (format!("{reset} INSERT INTO team VALUES (1)"), kept),
        // The copy is an archive, or is of a column with the table's name.
        (format!("{copy} {reset} INSERT INTO team VALUES (1)"), kept),
        (
            format!(
                "CREATE TABLE sizes AS SELECT team, count(*) FROM player; {reset} INSERT INTO team VALUES (1)"
            ),
            kept,
        ),
        (
            format!(
                "{copy} {reset} WITH a AS (SELECT id FROM new) INSERT INTO team SELECT id FROM a"
            ),
            None,
        ),
        (
            format!("{copy} {reset} INSERT INTO team SELECT id FROM new; DROP TABLE new"),
            Some(2),
        ),
        (format!("{copy} {swap} {copy} {swap}"), Some(2)),
        (
            format!(
                "CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT 1, 'team'; {swap}"
            ),
            kept,
        ),
        (format!("{delete} DROP TABLE team"), Some(0)),
        (
            "PRAGMA legacy_alter_table = ON; ALTER TABLE team RENAME TO archive; \
             CREATE TABLE team (id INTEGER PRIMARY KEY); INSERT INTO team VALUES (1)"
                .to_owned(),
            None,
        ),
        (
            format!("{rename_first} {delete} INSERT INTO team VALUES (1)"),
            None,
        ),
        (
            format!("SAVEPOINT a; DROP TABLE player; ROLLBACK TO a; {copy} {swap}"),
            None,
        ),
        (
            format!(
                "CREATE TABLE tree {tree}; INSERT INTO tree VALUES (1, NULL), (2, 1); \
                 CREATE TABLE new AS SELECT * FROM tree; DROP TABLE tree; ALTER TABLE new RENAME TO tree"
            ),
            Some(2),
        ),
        (
            format!("PRAGMA foreign_keys = OFF; {reset} INSERT INTO team VALUES (1)"),
            Some(2),
        ),
        (
            format!("PRAGMA foreign_keys = ON; {reset} INSERT INTO team VALUES (1)"),
            Some(if kind == Kind::C { 0 } else { 2 }),
        ),
    ];
    for (number, (sql, players)) in cases.into_iter().enumerate() {
        let pool = teams(&server, &format!("game{number}"));
        match (pool.migrate(&[migration("1", &sql)]), players) {
            (Ok(1), Some(_)) => {}
            (Err(error), None) if error.to_string().contains("`PRAGMA foreign_keys = OFF;`") => {
                assert_eq!(pool.number("SELECT count(colour) FROM team"), 1, "{sql}");
            }
            (result, _) => panic!("{sql}: {result:?}"),
        }
        let left = pool.number("SELECT count(*) FROM player");
        assert_eq!(left, players.unwrap_or(2), "{sql}");
    }
    let archives = [
        copy,
        "UPDATE player SET name = team.name FROM team WHERE id = player.team;",
        "CREATE VIEW teams AS SELECT * FROM team; CREATE TABLE club AS SELECT * FROM teams;",
    ];
    for (number, archive) in archives.into_iter().enumerate() {
        let pool = teams(&server, &format!("archive{number}"));
        let error = pool.migrate(&[migration("1", &format!("{archive} DROP TABLE team"))]);
        let remedy = if kind == Kind::C {
            "`PRAGMA foreign_keys = OFF;`"
        } else {
            "DELETE FROM team"
        };
        dq_blackbox::assert_contains!(error.expect_err("refused").to_string(), remedy);
        assert_eq!(pool.number("SELECT count(*) FROM player"), 2);
    }
    let pool = teams(&server, "dropped");
    let result = pool.migrate(&[migration("1", "DROP TABLE team")]);
    let left = pool.number("SELECT count(*) FROM player");
    match (kind, result, left) {
        (Kind::C, Ok(1), 0) => {}
        (Kind::Dq, Err(error), 2) if error.to_string().contains("DELETE FROM team") => {}
        found => panic!("{found:?}"),
    }
}

#[test]
fn rollback_to_is_refused_for_keys_of_the_same_migration() {
    let server = testutil::single(&[]);
    let sql = "CREATE TABLE team (id INTEGER PRIMARY KEY); CREATE TABLE player (team REFERENCES team ON DELETE CASCADE); \
               SAVEPOINT a; DROP TABLE player; ROLLBACK TO a; \
               CREATE TABLE new AS SELECT * FROM team; DROP TABLE team; ALTER TABLE new RENAME TO team";
    let error = pool([&server], "game").migrate(&[migration("1", sql)]);
    let error = error.expect_err("refused").to_string();
    assert!(error.contains("ROLLBACK TO may bring back"), "{error}");
}

#[test]
fn rename_first_rebuild_is_rejected_without_child_rows() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    pool.run("DELETE FROM player");
    let sql = "ALTER TABLE team RENAME TO Old; CREATE TABLE team (id INTEGER PRIMARY KEY, name); \
               INSERT INTO team SELECT id, name FROM old; DROP TABLE old";
    let error = pool.migrate(&[migration("1", sql)]).expect_err("refused");
    assert!(
        error.to_string().contains("player would refer to old"),
        "{error}"
    );

    let repair = "DROP TABLE player; CREATE TABLE player (name, team REFERENCES team)";
    let history = [
        migration("1", REBUILD),
        migration("2", sql),
        migration("3", repair),
    ];
    assert_eq!(pool.migrate(&history).expect("migrated"), 3);
    pool.run("INSERT INTO player VALUES ('a', 1)");
}

#[test]
fn edited_migration_is_accepted_with_the_statement_in_the_error() {
    let server = testutil::single(&[]);
    let pool = pool([&server], "app");
    let [old, new] =
        ["a", "a /* edited */"].map(|it| [migration("it's", &format!("CREATE TABLE t ({it})"))]);
    pool.migrate(&old).expect("migrated");
    let error = pool.migrate(&new).expect_err("changed").to_string();
    pool.run(&error[error.find("UPDATE").expect("a statement")..]);
    assert_eq!(pool.migrate(&new).expect("accepted"), 0);
    pool.migrate(&old).expect_err("the new text is recorded");
}

#[test]
fn migration_may_contain_queries() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    let sql = "DELETE FROM player; SELECT json(name) FROM team";
    pool.migrate(&[migration("1", sql)]).expect_err("not JSON");
    let sql = "SELECT 1; SELECT 2; DELETE FROM player WHERE name = 'a' -- one\n; SELECT 3";
    assert_eq!(pool.migrate(&[migration("1", sql)]).expect("migrated"), 1);
    assert_eq!(pool.number("SELECT count(*) FROM player"), 1);
}

#[test]
fn scripts_and_migrations_follow_a_transfer() {
    let servers = testutil::voters(&[Kind::Dq; 3], &Options::default());
    let (pool, cluster) = (pool(&servers, "app"), testutil::cluster(&servers));
    let transfer = || {
        // The pool trusts a connection that has just been used.
        pool.number("SELECT 1");
        testutil::retry(testutil::TIMEOUT, || cluster.transfer(None));
    };
    transfer();
    let schema = [migration("1", "CREATE TABLE t (n)")];
    assert_eq!(pool.migrate(&schema).expect("migrated"), 1);
    for sql in [
        "BEGIN; INSERT INTO t VALUES (1); COMMIT",
        "INSERT INTO t VALUES (10); INSERT INTO t VALUES (100)",
    ] {
        transfer();
        pool.execute(sql, ()).expect(sql);
    }
    assert_eq!(pool.number("SELECT sum(n) FROM t"), 111);
}

#[test]
fn migration_waits_for_a_concurrent_one() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    let mut other = pool.get().expect("a connection");
    let transaction = other.begin(TxMode::Immediate).expect("begun");
    thread::scope(|scope| {
        let waits =
            scope.spawn(|| pool.migrate(&[migration("1_coach", "CREATE TABLE coach (name)")]));
        // Longer than an ordinary call waits, and than the server lets it.
        thread::sleep(Duration::from_secs(7));
        transaction.commit().expect("committed");
        assert_eq!(waits.join().expect("no panic").expect("migrated"), 1);
    });
}

#[test]
fn pool_rejects_a_script_that_would_not_commit() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for sql in [
        "BEGIN",
        "BEGIN; DELETE FROM player",
        "SAVEPOINT a; DELETE FROM player;",
        "SAVEPOINT a; SAVEPOINT a; DELETE FROM player; RELEASE a",
    ] {
        let of_tasks = runtime.block_on(AsyncPool::from(pool.clone()).execute(sql, ()));
        for done in [pool.execute(sql, ()), of_tasks] {
            assert_eq!(failure(done), (ErrorKind::Sql, Outcome::NotDone));
        }
    }
    assert_eq!(pool.number("SELECT count(*) FROM player"), 2);
    pool.run("SAVEPOINT a; SAVEPOINT b; SAVEPOINT a; ROLLBACK TO b; RELEASE a");
    pool.run("SAVEPOINT a; DELETE FROM player; RELEASE a");
    assert_eq!(pool.number("SELECT count(*) FROM player"), 0);
}

/// SQL that makes the numbers from 1 to 2,000, more than fit into the first batch of rows.
const NUMBERS: &str = "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)";

/// (C dqlite does not undo such a statement if its client has got rows.)
#[test]
fn write_that_fails_at_its_commit_gives_no_row() {
    let server = testutil::single(&[]);
    let pool = teams(&server, "game");
    pool.run("CREATE TABLE match (team INTEGER REFERENCES team DEFERRABLE INITIALLY DEFERRED)");
    let insert = format!("{NUMBERS} INSERT INTO match SELECT i FROM n RETURNING team");
    let first = |row: &Row<'_>| row.get::<i64>(0);
    let mut connection = pool.get().expect("a connection");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let of_tasks = AsyncPool::from(pool.clone());
    for found in [
        failure(connection.query_row(&insert, (), first)),
        failure(connection.query_optional::<i64>(&insert, ())),
        failure(connection.query(&insert, ()).map(drop)),
        failure(pool.query(&insert, (), String::from_row)),
        failure(runtime.block_on(of_tasks.query_one::<i64>(&insert, ()))),
    ] {
        assert_eq!(found, (ErrorKind::Constraint, Outcome::NotDone));
    }
    assert_eq!(pool.number("SELECT count(*) FROM match"), 0);

    // A successful write is committed even if the application reads only its first row.
    pool.run("DROP TABLE match");
    pool.run("CREATE TABLE match (team)");
    let row = connection.query_row(&insert, (), first).expect("inserted");
    assert_eq!(row, Some(1));
    let rows = connection.query(&insert, ()).expect("rows");
    drop(rows);
    let text = connection.query_row(&insert, (), String::from_row);
    assert_eq!(failure(text), (ErrorKind::Type, Outcome::Done));
    assert_eq!(pool.number("SELECT count(*) FROM match"), 6000);
}

fn transaction_cannot_continue_after_automatic_rollback(kind: Kind) {
    let server = or_return!(testutil::node(kind));
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a UNIQUE)");
    pool.run("INSERT INTO t VALUES (1)");
    pool.run(
        "CREATE TRIGGER no_nine BEFORE INSERT ON t WHEN new.a = 9 BEGIN \
         SELECT RAISE (ROLLBACK, 'no nine'); END",
    );
    for (fails, continues) in [
        ("INSERT INTO t VALUES (1)", true),
        ("INSERT OR FAIL INTO t VALUES (1)", true),
        ("INSERT INTO absent VALUES (1)", true),
        ("INSERT OR ROLLBACK INTO t VALUES (1)", false),
        ("INSERT INTO t VALUES (9)", false),
    ] {
        let insert = |tx: &mut dq_client::Transaction<'_>| {
            tx.execute("INSERT INTO t VALUES (2)", ())?;
            tx.execute(fails, ()).expect_err(fails);
            tx.execute("INSERT INTO t VALUES (3)", ())?;
            tx.execute("INSERT INTO t VALUES (4)", ())
        };
        let done = pool.transaction(RetryPolicy::default(), insert);
        let rows = pool.number("SELECT count(*) FROM t WHERE a > 1");
        match done {
            Ok(_) => assert_eq!((rows, continues), (3, true), "{fails}"),
            Err(error) => {
                assert_eq!((rows, continues), (0, false), "{fails}: {error}");
                assert_eq!(sort(&error), (ErrorKind::RolledBack, Outcome::NotDone));
            }
        }
        pool.run("DELETE FROM t WHERE a > 1");
        // The connection is fine.
        let mut connection = pool.get().expect("a connection");
        let transaction = connection.begin(TxMode::Immediate).expect("begun");
        transaction.commit().expect("committed");
    }
}

/// (C dqlite notices an INTERRUPT only afterwards.)
#[test]
fn query_can_be_interrupted_before_its_first_row() {
    let server = testutil::single(&[]);
    let pool = pool([&server], "app");
    let mut connection = pool.get().expect("a connection");
    let handle = connection.interrupt_handle();
    let interrupt = || {
        handle.interrupt().expect("sent");
        thread::sleep(Duration::from_millis(5));
    };
    repeat_during([interrupt], || {
        let sql = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
        fails_with(9, connection.query_one::<i64>(sql, ()));
    });
    let one = connection.query_one::<i64>("SELECT 1", ());
    assert_eq!(one.expect("the connection is still good"), 1);
}

/// (C dqlite sends the part before the NUL.)
#[test]
fn text_with_nul_is_readable_only_as_bytes() {
    let server = testutil::single(&[]);
    let pool = pool([&server], "app");
    pool.run("CREATE TABLE t (a TEXT, d DATE)");
    pool.run("INSERT INTO t VALUES ('a' || char(0) || 'b', 'a' || char(0))");
    let both: (Vec<u8>, Vec<u8>) = pool.query_one("SELECT a, d FROM t", ()).expect("read");
    assert_eq!(both, (b"a\0b".to_vec(), b"a\0".to_vec()));
    for sql in ["SELECT a FROM t", "SELECT d FROM t"] {
        let error = pool.query_one::<String>(sql, ()).expect_err(sql);
        assert_eq!(sort(&error), (ErrorKind::Type, Outcome::Done));
    }
}

on_both! {
    migrations_neither_lose_children_nor_skip_cascades: migration_cascades_on_c, migration_cascades_on_ours;
    rebuilding_a_table_keeps_the_rows_that_refer_to_it: rebuilding_a_table_on_c, rebuilding_a_table_on_ours;
    transaction_cannot_continue_after_automatic_rollback: rolled_back_on_c, rolled_back_on_ours;
}
