//! A commit that fails is reported, and does not take later writes with it.

use dq_blackbox::go_caller::Caller;
use dq_blackbox::needs;
use dq_blackbox::servers::Kind;
use dq_blackbox::testutil::Sql;
use dq_client::Pool;
use dq_wire::codes::wire::{CONSTRAINT_FOREIGNKEY, ERROR};

use super::{on_each_route, on_library};

const SCHEMA: &str = "CREATE TABLE parent (id INTEGER PRIMARY KEY); CREATE TABLE note (n);
    CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)";

const ORPHAN: &str = "INSERT INTO child VALUES (7)";

const NOTE: &str = "INSERT INTO note VALUES (1)";

const NOTES: &str = "SELECT count(*) FROM note";

fn everywhere(test: impl Fn(&mut Caller, &Pool)) {
    needs!(Kind::Dq, "go");
    let test = |go: &mut Caller, db: &Pool| {
        db.run(SCHEMA);
        test(go, db);
        assert_eq!(db.number("SELECT count(*) FROM child"), 0);
    };
    on_each_route(test);
    on_library(test);
}

#[test]
fn writes_after_a_failed_commit_are_stored() {
    everywhere(|go, db| {
        for method in ["exec", "prepared"] {
            go.ok("begin", "");
            go.ok("exec", ORPHAN);
            go.fails(CONSTRAINT_FOREIGNKEY, "commit", "", &[]);
            // The write lock is free before the program does anything else.
            db.run(NOTE);
            go.ok(method, NOTE);
        }
        for (begin, end) in [("BEGIN", "COMMIT"), ("SAVEPOINT a", "RELEASE a")] {
            go.fails(
                CONSTRAINT_FOREIGNKEY,
                "exec",
                &format!("{begin}; {ORPHAN}; {end}"),
                &[],
            );
            go.ok("exec", NOTE);
            go.fails(
                ERROR,
                "exec",
                &format!("{begin}; {NOTE}; MISTAKE; {end}"),
                &[],
            );
            go.ok("exec", NOTE);
            go.ok("exec", &format!("{begin}; {ORPHAN}"));
            go.fails(CONSTRAINT_FOREIGNKEY, "exec", end, &[]);
            go.ok("exec", NOTE);
            go.ok("exec", begin);
            go.fails(ERROR, "exec", &format!("{NOTE}; MISTAKE; {end}"), &[]);
            go.ok("exec", NOTE);
        }
        assert_eq!(db.number(NOTES), 12);
    });
}

#[test]
fn connection_cannot_go_on_with_a_transaction_whose_commit_has_failed() {
    everywhere(|go, db| {
        go.ok("conn", "");
        let fail = |go: &mut Caller| {
            go.ok("exec", "BEGIN");
            go.ok("exec", ORPHAN);
            go.fails(CONSTRAINT_FOREIGNKEY, "exec", "COMMIT", &[]);
        };
        fail(go);
        go.ok("exec", "ROLLBACK");
        go.ok("exec", NOTE);
        fail(go);
        fail(go);
        assert!(go.call("exec", NOTE, &[]).is_err());
        assert_eq!(db.number(NOTES), 1);
    });
}

#[test]
fn write_that_fails_returns_no_row() {
    everywhere(|go, _| {
        // One message, several, and more than a job's share.
        for count in [1, 2_000, 200_000] {
            let sql = format!(
                "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {count}) \
                 INSERT INTO child SELECT n FROM c RETURNING parent"
            );
            go.fails(CONSTRAINT_FOREIGNKEY, "first", &sql, &[]);
        }
    });
}
