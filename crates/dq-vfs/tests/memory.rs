//! Unused pages and versions are freed. The counters are process-wide, so these tests run one at a time.

mod common;

use std::sync::{Mutex, MutexGuard, PoisonError};

use common::{Node, Random, next_number, prepare};
use dq_vfs::{Page, PageNo, Step, Version, live_pages, resident_bytes};

static SERIAL: Mutex<()> = Mutex::new(());

fn serial() -> MutexGuard<'static, ()> {
    SERIAL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Allowance for the pages of empty databases created elsewhere, and the page of zeros.
const SLACK: usize = 8;

#[track_caller]
fn check_live_below(end: usize) {
    let live = live_pages();
    assert!(live < end, "{live} pages are live, not fewer than {end}");
}

#[test]
fn pages_are_freed_with_the_last_reference() {
    let _serial = serial();
    let before = live_pages();
    {
        let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
        for _ in 0..50 {
            node.must(&mut db, "INSERT INTO t VALUES (zeroblob(100000))");
        }
        let versions = [node.head.clone(), node.head.clone()];
        assert!(live_pages() >= before + node.head.page_count() as usize);
        drop(versions);
    }
    check_live_below(before + SLACK + 1);
}

#[test]
fn idle_connection_pins_nothing() {
    let _serial = serial();
    let (mut node, mut writer) =
        Node::with("CREATE TABLE t (x); INSERT INTO t VALUES (zeroblob(4000000))");
    let mut idle: Vec<_> = (0..10).map(|_| node.open()).collect();
    for db in &mut idle {
        node.must(db, "SELECT length(x) FROM t");
        assert_eq!(db.pinned(), None);
    }
    node.log.clear();
    let full = live_pages();
    assert!(full > 900);
    node.must(&mut writer, "DELETE FROM t; VACUUM");
    node.log.clear();
    check_live_below(full - 900);
}

#[test]
fn reader_pins_version_until_statement_ends() {
    let _serial = serial();
    let (mut node, mut writer) =
        Node::with("CREATE TABLE t (x); INSERT INTO t VALUES (1), (zeroblob(4000000))");
    let mut reader = node.open();
    reader.grant(node.read_grant());
    let mut stmt = prepare(&mut reader, "SELECT length(x) FROM t");
    assert_eq!(stmt.step().unwrap(), Step::Row);
    reader.release();
    let pinned = node.head.number();
    node.must(&mut writer, "DELETE FROM t; VACUUM");
    node.log.clear();
    assert_eq!(reader.pinned(), Some(pinned));
    let held = live_pages();
    assert_eq!(stmt.step().unwrap(), Step::Row);
    assert_eq!(stmt.column(0), dq_vfs::ColumnRef::Integer(4_000_000));
    stmt.reset();
    assert_eq!(reader.pinned(), None);
    check_live_below(held - 900);
}

#[test]
fn large_transaction_retains_no_pages() {
    let _serial = serial();
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    node.must(&mut db, "INSERT INTO t VALUES (zeroblob(4000000))");
    let mut other = node.open();
    node.must(&mut other, "DELETE FROM t; VACUUM");
    node.log.clear();
    check_live_below(200);
    drop(db);
}

#[test]
fn shrink_drops_frames_safely() {
    let _serial = serial();
    let (mut node, mut db) = Node::with("CREATE TABLE t (x)");
    for i in 0..100 {
        node.must(&mut db, "INSERT INTO t VALUES (1)");
        if i % 3 == 0 {
            db.shrink();
        }
        assert_eq!(node.read(&mut db, "SELECT x FROM t").unwrap().len(), i + 1);
    }
    node.log.clear();
    db.shrink();
    assert!(live_pages() <= node.head.page_count() as usize + SLACK);
    node.must(&mut db, "BEGIN IMMEDIATE; INSERT INTO t VALUES (2)");
    db.shrink();
    node.must(&mut db, "INSERT INTO t VALUES (3); COMMIT");
    node.check_integrity(&mut db);
}

#[test]
fn memory_returns_to_the_operating_system() {
    let _serial = serial();
    let before = resident_bytes();
    let pages = 20_000;
    let mut version = Version::empty(next_number());
    let content: Vec<_> = (2..=pages)
        .map(|n| (PageNo(n), Page::copy_from(&n.to_be_bytes())))
        .collect();
    version = version.successor(next_number(), &content, pages);
    drop(content);
    let full = resident_bytes();
    assert!(full >= pages as usize * 4096);
    // Keep one page in a hundred, so that hardly any slab is completely free.
    let mut random = Random::new(3);
    let kept: Vec<Page> = version
        .pages()
        .filter(|_| random.one_in(100))
        .cloned()
        .collect();
    drop(version);
    let after = resident_bytes();
    assert!(
        after < before + (kept.len() + 2000) * 4096,
        "{before}, {full}, {after}"
    );
    #[cfg(target_os = "linux")]
    {
        // The kernel's count: each remaining page takes its own 4096 bytes, and each slab the page with its
        // counts.
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        let resident: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
        assert!(
            resident < 15_000,
            "{resident} pages of the process are resident"
        );
    }
    let contents: Vec<_> = kept.iter().map(|page| page.bytes()[..4].to_vec()).collect();
    drop(Version::from_pages(next_number(), kept.iter().cloned()));
    for (page, bytes) in kept.iter().zip(contents) {
        assert_eq!(page.bytes()[..4], bytes);
    }
}

/// A process is limited to 65,530 mappings, and needs some for other things.
#[cfg(target_os = "linux")]
#[test]
fn pages_use_few_mappings() {
    let _serial = serial();
    let mappings = || {
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        maps.lines().count()
    };
    let before = mappings();
    let pages: Vec<Page> = (0..255 * 100).map(|_| Page::copy_from(&[1])).collect();
    let more = mappings() - before;
    assert!(more < 50, "{more} mappings for {} pages", pages.len());
}
