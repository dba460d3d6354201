//! The options of a VFS, the URI parameters that override them, and what is logged.

use std::sync::{Mutex, Once};
use std::time::Duration;

use dq_sqlite::{Options, Reads};
use rusqlite::Connection;

use crate::cluster::{Cluster, code, number, reason, run, script};
use crate::proxy::{Fault, Resuming, behind_proxy};

struct Log(Mutex<Vec<String>>);

impl log::Log for Log {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target().starts_with("dq_sqlite")
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            self.0.lock().unwrap().push(record.args().to_string());
        }
    }

    fn flush(&self) {}
}

/// Runs `act`, and returns how many lines with this text the crate has logged.
pub(crate) fn logged(text: &str, act: impl FnOnce()) -> usize {
    static LOG: Log = Log(Mutex::new(Vec::new()));
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        log::set_logger(&LOG).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
    });
    act();
    LOG.0
        .lock()
        .unwrap()
        .iter()
        .filter(|line| line.contains(text))
        .count()
}

#[test]
fn options_apply_unless_the_uri_overrides_them() {
    let cluster = Cluster::start(2, |node| node);
    let options = Options::new()
        .immediate(true)
        .reads(Reads::Local)
        .group_commit(true);
    options.register_as(cluster.node(1), "tuned").unwrap();
    let open = |parameters| Connection::open(format!("file:d?vfs=tuned{parameters}")).unwrap();
    let other = cluster.open(0, "d");
    other.busy_timeout(Duration::ZERO).unwrap();
    run(&open(""), "CREATE TABLE t AS SELECT 1 AS n");
    for (parameters, expected) in [
        ("", 5),
        ("&dq_immediate=off", 0),
        ("&dq_immediate=true", 5),
        ("&mode=ro", 0),
    ] {
        let db = open(parameters);
        run(&db, "BEGIN; SELECT * FROM t");
        assert_eq!(
            code(script(&other, "UPDATE t SET n = 1")),
            expected,
            "{parameters}"
        );
    }

    let db = open("");
    run(&db, "ATTACH 'e' AS e; CREATE TABLE e.t (n)");
    run(&other, "ATTACH 'e' AS e");
    for (value, expected) in [("ON", 0), ("0", 5), ("'true'", 0), ("no", 5), ("1", 0)] {
        run(
            &db,
            &format!("PRAGMA Query_Only = {value}; BEGIN; SELECT * FROM main.t, e.t"),
        );
        assert_eq!(number(&db, "PRAGMA query_only") == 1, expected == 0);
        for sql in ["UPDATE main.t SET n = 1", "DELETE FROM e.t"] {
            assert_eq!(code(script(&other, sql)), expected, "{value}: {sql}");
        }
        run(&db, "COMMIT");
    }

    // Only a local read works without a leader.
    cluster.stop(0);
    assert_eq!(number(&open(""), "SELECT n FROM t"), 1);
}

#[test]
fn invalid_option_is_refused_by_name() {
    let cluster = Cluster::start(1, |node| node);
    dq_sqlite::register_as(cluster.node(0), "strict").unwrap();
    let open = |parameter| code(Connection::open(format!("file:d?vfs=strict&{parameter}")));
    for (parameter, expected, message) in [
        (
            "dq_group_commit=maybe",
            14,
            r#"dq_group_commit must be 1 or 0, not "maybe""#,
        ),
        ("dq_immediate", 14, r#"dq_immediate must be 1 or 0, not """#),
        (
            "dq_reads=near",
            14,
            r#"dq_reads must be linearizable or local, not "near""#,
        ),
        ("dq_groupcommit=1", 0, "dq_groupcommit is ignored"),
    ] {
        assert_eq!(logged(message, || assert_eq!(open(parameter), expected)), 1);
    }
    assert_eq!(open("dq_group_commit=TRUE&dq_immediate=no&other=x"), 0);
}

#[test]
fn failed_commit_of_returning_is_reported_and_logged() {
    let (next_fault, cluster) = behind_proxy(Resuming::Fails);
    let db = cluster.open(1, "returning");
    run(&db, "CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let insert = "INSERT INTO t DEFAULT VALUES RETURNING id";
    let failures = logged(r#"a commit to the database "returning" has failed"#, || {
        // These are the two remedies in the guide.
        for sql in [insert.to_owned(), format!("BEGIN; {insert}; COMMIT")] {
            *next_fault.lock().unwrap() = Some(Fault::Refusal);
            assert_eq!(code(script(&db, &sql)), dq_sqlite::NOT_DONE);
        }
    });
    assert_eq!((failures, number(&db, "SELECT count(*) FROM t")), (2, 0));
}

#[test]
fn strict_returning_refuses_before_the_lock() {
    let cluster = Cluster::start(1, |node| node);
    let options = Options::new().timeout(Duration::MAX);
    options.register_as(cluster.node(0), "refusing").unwrap();
    let db = Connection::open("file:d?vfs=refusing").unwrap();
    run(&db, "CREATE TABLE s AS SELECT 1 AS n");
    for sql in [
        "INSERT INTO s VALUES ('secret') RETURNING n",
        "/* a comment makes it read first */ update s SET n = 2 returning *",
        "WITH c AS (SELECT 1) DELETE FROM s RETURNING n",
    ] {
        let locks = cluster.requests("page_lock");
        let refusals = logged("strict_returning refuses", || ());
        assert_eq!(code(script(&db, sql)), 3, "{sql}");
        assert_eq!(logged("strict_returning refuses", || ()), refusals + 1);
        assert!(reason(&db).contains("between BEGIN and COMMIT"));
        assert!(!reason(&db).contains("secret"));
        assert_eq!(cluster.requests("page_lock"), locks);
        assert_eq!(number(&db, "SELECT sum(n) FROM s"), 1);
        run(
            &db,
            &format!("EXPLAIN {sql}; BEGIN; {sql}; ROLLBACK; SAVEPOINT a; {sql}; ROLLBACK"),
        );
    }
    run(&db, "INSERT INTO s VALUES ('RETURNING'); ALTER TABLE s ADD m CHECK (m > 0); ALTER TABLE s RENAME TO r;
              PRAGMA incremental_vacuum; PRAGMA optimize; PRAGMA journal_mode = WAL; VACUUM");
}
