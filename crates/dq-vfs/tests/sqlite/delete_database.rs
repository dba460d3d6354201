//! Tests of `PRAGMA delete_database`, which works as in dqlite since 1.18.3.

use dq_vfs::{PageNo, Write};

use crate::common::{Node, code, execute, failure, prepare};

const DELETE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

fn filled() -> (Node, dq_vfs::Db) {
    let (mut node, mut db) =
        Node::with("CREATE TABLE t (x); INSERT INTO t VALUES (zeroblob(50000))");
    let fields = "PRAGMA user_version = 7; PRAGMA application_id = 8";
    node.must(&mut db, fields);
    (node, db)
}

#[test]
fn delete_empties_database_for_all_connections() {
    let (mut node, mut db) = filled();
    let mut other = node.open();
    node.must(&mut other, "SELECT count(*) FROM t");
    node.must(&mut db, DELETE);
    let write_set = node.log.last().unwrap();
    assert!(write_set.delete_database);
    assert_eq!((write_set.pages.len(), write_set.page_count), (1, 1));
    assert!(node.head.is_empty_database());
    let page = node.head.page(PageNo(1)).unwrap().bytes();
    assert_eq!(page[28..32], [0; 4], "the size field marks the deletion");
    assert_eq!(page[100..108], [0x0d, 0, 0, 0, 0, 0x10, 0, 0]);
    for db in [&mut db, &mut other] {
        assert_eq!(node.integer(db, "SELECT count(*) FROM sqlite_schema"), 0);
        assert_eq!(node.code(db, "SELECT * FROM t"), 1);
        assert_eq!(node.integer(db, "PRAGMA user_version"), 0);
        node.check_integrity(db);
    }
}

#[test]
fn write_after_delete_recreates_database() {
    let (mut node, mut db) = filled();
    let mut other = node.open();
    node.must(&mut db, DELETE);
    node.must(&mut other, "CREATE TABLE u (y); INSERT INTO u VALUES (5)");
    assert!(!node.head.is_empty_database());
    assert_eq!(node.integer(&mut db, "SELECT y FROM u"), 5);
    node.must(&mut db, "INSERT INTO u VALUES (6)");
    assert_eq!(node.integer(&mut other, "SELECT sum(y) FROM u"), 11);
    node.head.quick_check(&node.vfs).unwrap();
}

#[test]
fn delete_is_visible_in_the_same_job() {
    let (mut node, mut db) = filled();
    let sql = format!("{DELETE}; CREATE TABLE u (y); INSERT INTO u VALUES (1); SELECT * FROM u");
    assert_eq!(node.integer(&mut db, &sql), 1);
    let tables = node.must(&mut node.open(), "SELECT name FROM sqlite_schema");
    assert_eq!(tables, [["u".into()]]);
    node.must(&mut db, "INSERT INTO u VALUES (2)");
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM u"), 2);
}

#[test]
fn delete_needs_a_write_transaction() {
    let (mut node, mut db) = filled();
    let text = "PRAGMA delete_database must be run in a write transaction. \
                 Use BEGIN IMMEDIATE to start one.";
    for sql in ["PRAGMA delete_database", "BEGIN; PRAGMA delete_database"] {
        let error = node.run(&mut db, sql).unwrap_err();
        assert_eq!(error, failure(1, text), "{sql}");
    }
    node.must(&mut db, "ROLLBACK");
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM t"), 1);
}

#[test]
fn delete_that_cannot_do_what_was_asked_fails() {
    let (mut node, mut db) = filled();
    for sql in [
        "PRAGMA delete_database; INSERT INTO t VALUES (2)",
        "PRAGMA delete_database; CREATE TABLE u (y)",
        "PRAGMA delete_database; PRAGMA user_version = 9",
        "INSERT INTO t VALUES (3); PRAGMA delete_database",
        "SAVEPOINT a; PRAGMA delete_database; ROLLBACK TO a",
        "PRAGMA delete_database = 1",
        "PRAGMA temp.delete_database",
    ] {
        let error = node
            .run(&mut db, &format!("BEGIN IMMEDIATE; {sql}"))
            .unwrap_err();
        let text = String::from_utf8(error.message).unwrap();
        assert!(text.contains("PRAGMA delete_database"), "{sql}: {text}");
        // A program may ignore the error.
        let _ = node.run(&mut db, "COMMIT");
        assert_ne!(node.integer(&mut db, "SELECT count(*) FROM t"), 0, "{sql}");
    }
}

#[test]
fn delete_takes_effect_only_if_it_runs() {
    let (mut node, mut db) = filled();
    node.must(&mut db, "BEGIN IMMEDIATE; EXPLAIN PRAGMA delete_database");
    db.grant(node.grant());
    let mut prepared = prepare(&mut db, "PRAGMA delete_database");
    node.must(&mut db, "COMMIT");
    db.grant(node.grant());
    prepared.step().unwrap_err();
    drop(prepared);
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM t"), 1);

    let sql =
        "BEGIN IMMEDIATE; SAVEPOINT a; PRAGMA delete_database; SELECT * FROM t; RELEASE a; COMMIT";
    node.must(&mut db, sql);
    assert!(node.head.is_empty_database());
}

#[test]
fn delete_fails_after_spilled_changes() {
    let (mut node, mut db) = filled();
    let sql = "PRAGMA cache_size = 5; BEGIN; INSERT INTO t VALUES (zeroblob(500000)); \
               PRAGMA delete_database";
    let error = node.run(&mut db, sql).unwrap_err();
    let text = "PRAGMA delete_database must be the only statement run in the transaction.";
    assert_eq!(error, failure(1, text));
    node.must(&mut db, "COMMIT");
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM t"), 2);
}

#[test]
fn rollback_cancels_delete() {
    let (mut node, mut db) = filled();
    let commits = node.log.len();
    node.must(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database; ROLLBACK");
    db.grant(node.grant());
    execute(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database").unwrap();
    db.rollback();
    assert_eq!(node.publish(&mut db), 0);
    assert_eq!(node.log.len(), commits);
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM t"), 1);
}

#[test]
fn refused_commit_deletes_nothing() {
    let (mut node, mut db) = filled();
    for write in [Write::Refuse { code: 10250 }, Write::None] {
        node.must(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database");
        db.grant(node.grant_with(write));
        assert!(execute(&mut db, "COMMIT").is_err(), "{write:?}");
        assert!(db.take_captures().is_empty());
        assert!(db.autocommit());
    }
    assert_eq!(node.integer(&mut db, "SELECT count(*) FROM t"), 1);
}

#[test]
fn open_reader_keeps_its_snapshot() {
    let (mut node, mut db) = filled();
    let mut reader = node.open();
    node.must(&mut reader, "BEGIN; SELECT * FROM t");
    node.must(&mut db, DELETE);
    assert_eq!(node.integer(&mut reader, "SELECT length(x) FROM t"), 50000);
    node.must(&mut reader, "COMMIT");
    assert!(node.run(&mut reader, "SELECT * FROM t").is_err());
}

#[test]
fn open_cursor_keeps_reading_but_cannot_write() {
    let (mut node, mut db) = filled();
    node.must(&mut db, "INSERT INTO t VALUES (1), (2)");
    db.grant(node.grant());
    let mut cursor = prepare(&mut db, "SELECT length(x) FROM t");
    assert_eq!(cursor.step().unwrap(), dq_vfs::Step::Row);
    execute(&mut db, DELETE).unwrap();
    assert_eq!(node.publish(&mut db), 1);
    assert_eq!(cursor.step().unwrap(), dq_vfs::Step::Row);
    assert_eq!(code(&mut db, "INSERT INTO t VALUES (3)") & 0xff, 5);
    drop(cursor);
    assert_eq!(node.integer(&mut db, "PRAGMA page_count"), 1);
}
