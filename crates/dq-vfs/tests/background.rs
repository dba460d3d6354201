//! Deferred deallocation: a thread that drops something large frees only a bounded part of it, because on a node's
//! event loop a long pause would stall every client.

mod common;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use common::{Node, execute, next_number, prepare};
use dq_vfs::{Db, Page, Version, free_in_background, live_pages, pages_freed_here};

/// Number of pages that are dropped, and how many of them the dropping thread may free itself.
const LARGE: usize = 20_000;
const INLINE_MAX: u64 = 3_000;

/// More pages than SQLite keeps in its cache, where they are not counted.
const CACHED: usize = 2_000;

/// Serialises the tests, because the live page count is process-wide.
fn serial() -> MutexGuard<'static, ()> {
    static SERIAL: Mutex<()> = Mutex::new(());
    free_in_background();
    SERIAL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `end`, which releases at least `LARGE` pages, and checks that another thread frees them.
#[track_caller]
fn assert_freed_in_background(end: impl FnOnce()) {
    let (freed, live) = (pages_freed_here(), live_pages());
    end();
    let freed = pages_freed_here() - freed;
    assert!(freed < INLINE_MAX, "this thread has freed {freed} pages");
    let began = Instant::now();
    while live_pages() > live - LARGE {
        let left = live_pages();
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "{left} of {live} pages are left"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns a database with an empty table, and a connection with an open transaction of more than `LARGE` pages.
fn in_large_transaction() -> (Node, Db) {
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    let bytes = (LARGE + CACHED) * 4096;
    let insert = format!("INSERT INTO t VALUES (zeroblob({bytes}))");
    node.must(&mut db, &format!("BEGIN; {insert}"));
    (node, db)
}

#[test]
fn dropped_version() {
    let _serial = serial();
    let pages = (0..LARGE).map(|_| Page::copy_from(&[1]));
    let version = Version::from_pages(next_number(), pages);
    assert_freed_in_background(|| drop(version));
}

#[test]
fn deleted_database() {
    let _serial = serial();
    let (mut node, mut db) = in_large_transaction();
    node.must(&mut db, "COMMIT");
    node.log.clear();
    assert_freed_in_background(|| {
        node.must(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    });
    assert!(node.head.holds_nothing());
}

#[test]
fn rolled_back_transaction() {
    let _serial = serial();
    let (mut node, mut db) = in_large_transaction();
    assert_freed_in_background(|| {
        node.must(&mut db, "ROLLBACK");
    });
    assert_eq!(node.must(&mut db, "SELECT * FROM t"), Vec::<Vec<_>>::new());
}

#[test]
fn closed_connection() {
    let _serial = serial();
    let (node, mut db) = in_large_transaction();
    db.grant(node.read_grant());
    let mut cursor = prepare(&mut db, "SELECT rowid FROM t");
    cursor.step().unwrap();
    assert_freed_in_background(|| {
        drop(db);
        drop(cursor);
    });
}

#[test]
fn discarded_commit() {
    let _serial = serial();
    let (mut node, mut db) = in_large_transaction();
    db.grant(node.grant());
    execute(&mut db, "COMMIT").unwrap();
    drop(db.take_captures());
    assert_freed_in_background(|| {
        db.grant(node.read_grant());
        db.release();
    });
    assert_eq!(node.must(&mut db, "SELECT * FROM t"), Vec::<Vec<_>>::new());
}
