//! The failure matrix: every kind of transaction, under every PRAGMA that affects the VFS, with every end of its commit.
//!
//! A plain SQLite database runs the transactions that should have taken effect, and is the oracle.

use std::time::Duration;

use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN};
use rusqlite::Connection;
use rusqlite::backup::Backup;
use rusqlite::types::Value;

use crate::cluster::{assert_intact, code, reason, run, script};
use crate::proxy::{Fault, Resuming, behind_proxy};

const PRAGMAS: [&str; 10] = [
    "synchronous = OFF",
    "synchronous = EXTRA",
    "journal_mode = OFF",
    "journal_mode = DELETE",
    "journal_mode = MEMORY",
    "locking_mode = EXCLUSIVE",
    "cache_size = 5",
    "wal_autocheckpoint = 1",
    "mmap_size = 100000000",
    "secure_delete = ON",
];

pub(crate) const SETUP: &str = "PRAGMA auto_vacuum = FULL; VACUUM;
    CREATE TABLE t (id INTEGER PRIMARY KEY, text TEXT); CREATE TABLE other (n);
    WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < 60)
    INSERT INTO t SELECT x, printf('%01000d', x) FROM c";

type Transaction = fn(&Connection) -> rusqlite::Result<()>;

pub(crate) const TRANSACTIONS: [(&str, Transaction); 8] = [
    ("autocommit", |db| {
        script(db, "INSERT INTO t (text) VALUES ('new')")
    }),
    ("schema", |db| {
        script(
            db,
            "BEGIN; CREATE TABLE u (a); CREATE INDEX i ON t (text); INSERT INTO u VALUES (1); COMMIT",
        )
    }),
    ("spill", |db| {
        let sql = "PRAGMA cache_size = 5; BEGIN; UPDATE t SET text = text || text;
                   INSERT INTO t (text) SELECT text FROM t; UPDATE t SET text = 'x' || text; COMMIT";
        script(db, sql)
    }),
    ("savepoint", |db| {
        let sql =
            "BEGIN; DELETE FROM t WHERE id < 5; SAVEPOINT s; UPDATE t SET text = text || text;
                   ROLLBACK TO s; UPDATE t SET text = 'y' WHERE id = 50; COMMIT";
        script(db, sql)
    }),
    ("vacuum", |db| script(db, "VACUUM")),
    ("shrink", |db| script(db, "DELETE FROM t WHERE id > 3")),
    ("backup", |db| {
        let from = Connection::open_in_memory()?;
        script(
            &from,
            "CREATE TABLE t (id, text); CREATE TABLE other (n); INSERT INTO t VALUES (1, 2)",
        )?;
        // SAFETY: the handle outlives this second owner, which does not close it.
        let mut to = unsafe { Connection::from_handle(db.handle()) }?;
        let backup = Backup::new(&from, &mut to)?;
        backup.run_to_completion(1000, Duration::ZERO, None)
    }),
    ("open cursor", |db| {
        let mut statement = db.prepare("SELECT id FROM t")?;
        let mut rows = statement.query(())?;
        rows.next()?;
        script(db, "UPDATE t SET text = 'z' WHERE id > 30")
    }),
];

pub(crate) fn content(db: &Connection) -> Vec<Vec<Value>> {
    let sql = "SELECT name, sql FROM sqlite_schema UNION ALL SELECT * FROM t UNION ALL SELECT n, 0 FROM other ORDER BY 1";
    let mut statement = db.prepare(sql).unwrap();
    let rows = statement.query_map((), |row| Ok(vec![row.get(0)?, row.get(1)?]));
    rows.unwrap().map(Result::unwrap).collect()
}

#[test]
fn failed_commits_are_errors_and_leave_the_connection_usable() {
    // All of these commits would succeed if they could resume.
    let (next_fault, cluster) = behind_proxy(Resuming::Fails);
    let outcomes = [
        (None, 0, true),
        (Some(Fault::Refusal), NOT_DONE, false),
        (Some(Fault::LostResponse), OUTCOME_UNKNOWN, true),
        (Some(Fault::LostRequest), OUTCOME_UNKNOWN, false),
    ];
    // One outcome for each setting and transaction, in rotation, covers every pair of the three. Four cover every triple.
    let count = dq_blackbox::testutil::setting("DQ_OUTCOMES").unwrap_or(1) as usize;
    for (row, pragma) in PRAGMAS.into_iter().enumerate() {
        for (column, (name, transaction)) in TRANSACTIONS.into_iter().enumerate() {
            let rotated = outcomes.into_iter().cycle().skip(row + column);
            for (fault, expected, takes_effect) in rotated.take(count.min(outcomes.len())) {
                let case = format!("{pragma}, {name}, {fault:?}");
                let database = case.replace(|c: char| !c.is_alphanumeric(), "_");
                let (db, on_leader) = (cluster.open(1, &database), cluster.open(0, &database));
                let oracle = Connection::open_in_memory().unwrap();
                run(&on_leader, SETUP);
                run(&oracle, SETUP);
                run(&db, &format!("PRAGMA {pragma}"));

                *next_fault.lock().unwrap() = fault;
                assert_eq!(code(transaction(&db)), expected, "{case}");
                assert_eq!(*next_fault.lock().unwrap(), None, "{case}");
                assert!(db.is_autocommit(), "{case}");
                assert_eq!(reason(&db).is_empty(), fault.is_none(), "{case}");
                if takes_effect {
                    transaction(&oracle).unwrap();
                }
                assert!(content(&db) == content(&oracle), "{case}");

                // The node's own SQLite and then this connection build on the result.
                let insert = "INSERT INTO other VALUES (1)";
                cluster.node(0).pool(&database).execute(insert, ()).unwrap();
                run(&db, insert);
                run(&oracle, &format!("{insert}; {insert}"));
                for db in [&db, &on_leader] {
                    assert!(content(db) == content(&oracle), "{case}");
                    assert_intact(db);
                }
            }
        }
    }
}
