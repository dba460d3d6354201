//! A driver's `ROLLBACK` after dq has failed its transaction.

use dq_sqlite::{NOT_DONE, OUTCOME_UNKNOWN};

use crate::cluster::{code, number, run, script};
use crate::proxy::{Fault, OldLeader, behind_proxy};

#[test]
fn rollback_succeeds_once_after_a_failed_commit() {
    let (next_fault, cluster) = behind_proxy(OldLeader::Both);
    let db = cluster.open(1, "d");
    run(&db, "CREATE TABLE t (n)");
    for (fault, expected) in [
        (Fault::Refusal, NOT_DONE),
        (Fault::LostRequest, OUTCOME_UNKNOWN),
    ] {
        // A change of the schema also expires the driver's cached statements.
        for change in ["INSERT INTO t VALUES (1)", "CREATE TABLE u (n)"] {
            let fail = || {
                *next_fault.lock().unwrap() = Some(fault);
                let sql = format!("BEGIN; SAVEPOINT s; {change}; COMMIT");
                assert_eq!(code(script(&db, &sql)), expected);
            };
            for sql in ["ROLLBACK", "/* to */ rollback Transaction;"] {
                let mut rollback = db.prepare(sql).unwrap();
                fail();
                assert_eq!(code(script(&db, "ROLLBACK TO s")), 1);
                assert_eq!(code(script(&db, "COMMIT")), 1);
                assert_eq!(number(&db, "SELECT count(*) FROM t"), 0);
                assert_eq!(code(rollback.execute(())), 0, "{change}: {sql}");
                assert!(db.is_autocommit());
                assert_eq!(code(rollback.execute(())), 1);
            }

            // A driver that has noticed sends none.
            fail();
            run(&db, "BEGIN; COMMIT");
            assert_eq!(code(script(&db, "ROLLBACK")), 1);
        }
    }
}
