//! Deferred deallocation: a thread that drops something large frees only a bounded part of it, because on a node's
//! event loop a long pause would stall every client.

mod common;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use common::{Node, execute, next_number, prepare};
use dq_vfs::{Db, Page, Version, free_in_background, live_pages, pages_freed_here};

/// Number of pages that are dropped, and how many of them the dropping thread may free itself.
const LARGE: usize = 20_000;
const AT_ONCE: u64 = 3_000;

/// More pages than SQLite keeps in its cache, where they are not counted.
const CACHED: usize = 2_000;

/// Serialises the tests, because the live page count is process-wide.
fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    free_in_background();
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `end`, which releases at least `LARGE` pages, and checks that another thread frees them.
#[track_caller]
fn ends_large(end: impl FnOnce()) {
    let (freed, live) = (pages_freed_here(), live_pages());
    end();
    let freed = pages_freed_here() - freed;
    assert!(freed < AT_ONCE, "this thread has freed {freed} pages");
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
fn a_version() {
    let _turn = turn();
    let pages = (0..LARGE).map(|_| Page::copy_from(&[1]));
    let version = Version::from_pages(next_number(), pages);
    ends_large(|| drop(version));
}

#[test]
fn the_version_before_a_deletion() {
    let _turn = turn();
    let (mut node, mut db) = in_large_transaction();
    node.must(&mut db, "COMMIT");
    node.log.clear();
    ends_large(|| {
        node.must(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    });
    assert!(node.head.holds_nothing());
}

#[test]
fn a_transaction_that_is_rolled_back() {
    let _turn = turn();
    let (mut node, mut db) = in_large_transaction();
    ends_large(|| {
        node.must(&mut db, "ROLLBACK");
    });
    assert_eq!(node.must(&mut db, "SELECT * FROM t"), Vec::<Vec<_>>::new());
}

#[test]
fn a_transaction_whose_client_is_gone() {
    let _turn = turn();
    let (node, mut db) = in_large_transaction();
    db.grant(node.read_grant());
    let mut cursor = prepare(&mut db, "SELECT rowid FROM t");
    cursor.step().unwrap();
    ends_large(|| {
        drop(db);
        drop(cursor);
    });
}

#[test]
fn a_commit_that_is_given_up() {
    let _turn = turn();
    let (mut node, mut db) = in_large_transaction();
    db.grant(node.grant());
    execute(&mut db, "COMMIT").unwrap();
    drop(db.take_captures());
    ends_large(|| {
        db.grant(node.read_grant());
        db.release();
    });
    assert_eq!(node.must(&mut db, "SELECT * FROM t"), Vec::<Vec<_>>::new());
}
