//! Tests of reading and writing with grants.

use dq_vfs::{BindRef, ColumnRef, Db, Step, Version, Write};

use crate::common::{self, Node, Value, code, execute, failure, prepare};

#[test]
fn published_commit_is_visible_to_others() {
    let mut node = Node::new();
    let (mut a, mut b) = (node.open(), node.open());
    node.must(&mut a, "CREATE TABLE t (x); INSERT INTO t VALUES (1), (2)");
    assert_eq!(node.integer(&mut b, "SELECT sum(x) FROM t"), 3);
    node.must(&mut b, "INSERT INTO t VALUES (4)");
    assert_eq!(node.integer(&mut a, "SELECT sum(x) FROM t"), 7);
    assert_eq!(node.log.len(), 3);
}

#[test]
fn write_without_slot_is_busy() {
    let (node, mut db) = Node::with("CREATE TABLE t (x)");
    db.grant(node.read_grant());
    assert_eq!(code(&mut db, "INSERT INTO t VALUES (1)"), 5);
    assert!(db.wanted_write());
    assert!(!db.wanted_write(), "it is reported once");
    assert_eq!(execute(&mut db, "SELECT * FROM t").unwrap().len(), 0);
    assert!(!db.wanted_write());
}

#[test]
fn stale_read_transaction_cannot_write() {
    let mut node = Node::new();
    let (mut a, mut b) = (node.open(), node.open());
    node.must(&mut a, "CREATE TABLE t (x)");
    node.must(&mut a, "BEGIN; SELECT * FROM t");
    node.must(&mut b, "INSERT INTO t VALUES (1)");
    let error = node.run(&mut a, "INSERT INTO t VALUES (2)").unwrap_err();
    assert_eq!(error, failure(517, "database is locked"));
    assert!(!a.autocommit(), "the read transaction stays open");
    let rows = node.must(&mut a, "SELECT * FROM t");
    assert!(rows.is_empty(), "and keeps its snapshot");
    node.must(&mut a, "ROLLBACK");
    node.must(&mut a, "INSERT INTO t VALUES (2)");
    assert_eq!(node.integer(&mut b, "SELECT sum(x) FROM t"), 3);
}

#[test]
fn refused_commit_rolls_back_with_its_code() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    let refuse = Write::Refuse { code: 10250 };
    db.grant(node.grant_with(refuse));
    assert_eq!(code(&mut db, "INSERT INTO t VALUES (1)"), 10250);
    assert!(db.autocommit());
    assert!(db.take_captures().is_empty());
    node.must(&mut db, "BEGIN; INSERT INTO t VALUES (2)");
    db.grant(node.grant_with(refuse));
    assert_eq!(code(&mut db, "COMMIT"), 10250);
    assert!(db.autocommit());
    assert!(db.take_captures().is_empty());
    assert_eq!(node.must(&mut db, "SELECT * FROM t").len(), 0);
    node.must(&mut db, "INSERT INTO t VALUES (3)");
    assert_eq!(node.integer(&mut db, "SELECT x FROM t"), 3);
}

#[test]
fn transaction_commits_once_refusal_ends() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    db.grant(node.grant_with(Write::Refuse { code: 10250 }));
    execute(&mut db, "BEGIN; INSERT INTO t VALUES (1)").unwrap();
    db.release();
    node.must(&mut db, "INSERT INTO t VALUES (2); COMMIT");
    assert_eq!(node.integer(&mut db, "SELECT sum(x) FROM t"), 3);
}

#[test]
fn commit_without_slot_can_be_retried() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x); BEGIN; INSERT INTO t VALUES (1)");
    db.grant(node.read_grant());
    assert_eq!(code(&mut db, "COMMIT"), 5);
    assert!(db.wanted_write() && !db.autocommit());
    node.must(&mut db, "COMMIT");
    assert_eq!(node.integer(&mut db, "SELECT x FROM t"), 1);
}

#[test]
fn commits_in_one_job_build_on_each_other() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    db.grant(node.grant());
    let sql = "INSERT INTO t VALUES (1); INSERT INTO t SELECT x + 1 FROM t; SELECT sum(x) FROM t";
    assert_eq!(execute(&mut db, sql).unwrap(), [[Value::Integer(3)]]);
    assert_eq!(node.publish(&mut db), 2);
    db.release();
    assert_eq!(node.integer(&mut node.open(), "SELECT count(*) FROM t"), 2);
}

#[test]
fn unpublished_commits_are_discarded() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    db.grant(node.grant());
    let sql = "INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)";
    execute(&mut db, sql).unwrap();
    assert_eq!(db.take_captures().len(), 2);
    assert_eq!(node.must(&mut db, "SELECT * FROM t").len(), 0);
    assert_eq!(db.pinned(), None);
    node.must(&mut db, "INSERT INTO t VALUES (3)");
    assert_eq!(node.integer(&mut db, "SELECT x FROM t"), 3);
}

#[test]
fn special_names_are_rejected() {
    let node = Node::new();
    let (longest, too_long) = ("x".repeat(504), "x".repeat(505));
    for name in ["", ":memory:", "a\0b", "x-wal", "x-journal", &too_long] {
        let error = Db::open(&node.vfs, name.as_bytes(), node.head.clone()).unwrap_err();
        assert_eq!(error.code, 14, "{name:?}");
        assert_eq!(error.message, b"unable to open database file");
    }
    for name in ["/etc/passwd", "../x", "file:x?mode=memory", "é ", &longest] {
        let mut node = Node::new();
        let mut db = Db::open(&node.vfs, name.as_bytes(), node.head.clone()).unwrap();
        node.must(&mut db, "CREATE TABLE t (x)");
        assert_eq!(node.log.len(), 1);
        let listed = node.must(&mut db, "PRAGMA database_list");
        assert_eq!(listed[0][2], Value::from(name));
    }
}

#[test]
fn version_without_pages_cannot_be_opened() {
    let node = Node::new();
    let nothing = Version::from_pages(common::next_number(), []);
    assert_eq!(Db::open(&node.vfs, b"test", nothing).unwrap_err().code, 26);
}

#[test]
fn settings_match_dqlite() {
    let (mut node, mut db) = Node::opened();
    for (pragma, value) in [
        ("journal_mode", Value::from("wal")),
        ("page_size", Value::from(4096)),
        ("encoding", Value::from("UTF-8")),
        ("auto_vacuum", Value::from(0)),
        ("synchronous", Value::from(0)),
        ("foreign_keys", Value::from(1)),
        ("cache_size", Value::from(-2000)),
    ] {
        let rows = node.must(&mut db, &format!("PRAGMA {pragma}"));
        assert_eq!(rows, [[value]], "{pragma}");
    }
    assert_eq!(node.must(&mut db, "PRAGMA mmap_size").len(), 1);
}

#[test]
fn rebinding_same_integer_does_not_reprepare() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (a INTEGER PRIMARY KEY, b)");
    node.must(&mut db, "INSERT INTO t VALUES (1, 'x'), (2, 'y'), (3, 'z')");
    db.grant(node.read_grant());
    let sql = "SELECT b, ?4 FROM t WHERE a >= ?1 AND b <> ?3 LIMIT ?2";
    let mut stmt = prepare(&mut db, sql);
    let mut run = |values: [BindRef<'_>; 4]| {
        for (value, index) in values.into_iter().zip(1..) {
            // Unbound parameters are NULL.
            if value != BindRef::Null {
                stmt.bind(index, value).unwrap();
            }
        }
        let mut rows = 0;
        while stmt.step().unwrap() == Step::Row {
            rows += 1;
            let last = match values[3] {
                BindRef::Integer(value) => ColumnRef::Integer(value),
                _ => ColumnRef::Null,
            };
            assert_eq!(stmt.column(1), last);
        }
        stmt.reset();
        stmt.clear_bindings();
        (rows, stmt.reprepared())
    };
    let text = BindRef::Text(b"none");
    let [one, two, three] = [1, 2, 3].map(BindRef::Integer);
    let (rows, before) = run([one, two, text, one]);
    assert_eq!(rows, 2);
    for _ in 0..3 {
        assert_eq!(run([one, two, text, one]), (2, before));
    }
    assert_eq!(run([two, two, text, BindRef::Null]).0, 2);
    assert_eq!(run([one, one, text, two]).0, 1);
    assert_eq!(run([BindRef::Null, one, text, two]).0, 0);
    assert_eq!(run([one, three, BindRef::Text(b"x"), one]).0, 2);
}

#[test]
fn alternating_writers_ignore_stale_frames() {
    let mut node = Node::new();
    let mut dbs = [node.open(), node.open()];
    node.must(
        &mut dbs[0],
        "CREATE TABLE t (n, filler); INSERT INTO t VALUES (0, NULL)",
    );
    for db in &mut dbs {
        node.must(db, "PRAGMA cache_size = 2; PRAGMA cache_spill = 2");
    }
    let plain = "UPDATE t SET n = n + 1";
    // Some transactions spill frames and then roll them back.
    let spilled = "BEGIN; UPDATE t SET n = n + 1; SAVEPOINT s; \
                   UPDATE t SET n = -1, filler = zeroblob(40000); ROLLBACK TO s; COMMIT";
    for n in 1..=200 {
        let db = &mut dbs[n as usize % 2];
        node.must(db, if n % 7 == 0 { spilled } else { plain });
        assert_eq!(node.integer(db, "SELECT n FROM t"), n);
    }
    let is_intact = "SELECT integrity_check = 'ok' FROM pragma_integrity_check";
    assert_eq!(node.integer(&mut dbs[0], is_intact), 1);
}

#[test]
fn reprepared_statement_gets_new_columns() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x); INSERT INTO t VALUES (1)");
    let sql = "SELECT * FROM t WHERE x IS NOT ?";
    db.grant(node.read_grant());
    let mut stmt = prepare(&mut db, sql);
    assert_eq!((stmt.column_count(), stmt.reprepared()), (1, 0));
    node.must(&mut node.open(), "ALTER TABLE t ADD COLUMN y");
    db.grant(node.read_grant());
    assert_eq!(stmt.step(), Ok(Step::Row));
    assert_eq!((stmt.column_count(), stmt.reprepared()), (2, 1));
    assert_eq!((stmt.sql(), stmt.param_count()), (sql.as_bytes(), 1));
}

#[test]
fn emptied_database_keeps_its_encoding() {
    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    for (first, second, bytes) in [("UTF-8", "UTF-16le", "61"), ("UTF-16le", "UTF-8", "6100")] {
        for empty in ["DROP TABLE old", delete] {
            for (begin, commit) in [("", ""), ("BEGIN IMMEDIATE;", "; COMMIT")] {
                let (mut node, _) = Node::with(&format!(
                    "PRAGMA encoding = '{first}'; CREATE TABLE old (a); {empty}"
                ));
                let fill = format!(
                    "{begin} PRAGMA encoding = '{second}'; CREATE TABLE t AS SELECT 'a' a{commit}"
                );
                node.must(&mut node.open(), &fill);
                let stored = node.must(&mut node.open(), "SELECT hex(a) FROM t");
                assert_eq!(stored, [[Value::from(bytes)]], "{empty}; {fill}");
            }
        }
    }
}

#[test]
fn vacuum_lets_an_emptied_database_change_its_encoding() {
    let (mut node, _) = Node::with("CREATE TABLE old (a); DROP TABLE old; VACUUM");
    let fill = "PRAGMA encoding = 'UTF-16le'; CREATE TABLE t AS SELECT 'a' a";
    node.must(&mut node.open(), fill);
    let stored = node.must(&mut node.open(), "SELECT hex(a) FROM t");
    assert_eq!(stored, [[Value::from("6100")]]);
}
