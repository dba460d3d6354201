//! Corrupt databases, as from a bad snapshot or a malicious peer. They must cause errors but never a crash, and all
//! nodes must end up with the same pages.
//!
//! `DQ_SEED` and `DQ_VFS_STEPS` set the seed and the length of the random test.

use dq_vfs::{Db, Page, PageNo, Version};

use crate::common::{Node, Random, execute, next_number, seed_and_steps};

/// Returns a valid database with tables, an index, overflow pages and free pages.
fn intact() -> Node {
    let (node, _) = Node::with(
        "PRAGMA auto_vacuum = 1; VACUUM; CREATE TABLE t (k INTEGER PRIMARY KEY, v); \
         CREATE INDEX i ON t (v); CREATE TABLE u (x PRIMARY KEY) WITHOUT ROWID; \
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
         INSERT INTO t SELECT i, printf('%.*c', i * 20, 'x') FROM n; \
         INSERT INTO u SELECT v FROM t WHERE k < 50; DELETE FROM t WHERE k % 5 = 0",
    );
    node
}

/// Returns the same database with a few changed bytes.
fn corrupt(version: &Version, random: &mut Random) -> Version {
    let mut version = version.clone();
    for _ in 0..1 + random.below(3) {
        let last = u64::from(version.page_count());
        let number = PageNo(if random.one_in(3) {
            1
        } else {
            1 + random.below(last) as u32
        });
        let mut bytes = *version.page(number).unwrap().bytes();
        for _ in 0..1 + random.below(20) {
            // Favour the start of the page, where the file and page headers are.
            let end = if random.one_in(2) { 120 } else { 4096 };
            let value = random.next() as u8;
            bytes[random.below(end) as usize] = if random.one_in(3) { 255 } else { value };
        }
        let size = if random.one_in(10) {
            1 + random.below(last)
        } else {
            last
        } as u32;
        version = version.successor(next_number(), &[(number, Page::copy_from(&bytes))], size);
    }
    version
}

#[test]
fn corrupt_databases_fail_cleanly() {
    let (seed, steps) = seed_and_steps(60);
    println!("DQ_SEED={seed} DQ_VFS_STEPS={steps}");
    let mut random = Random::new(seed);
    let mut node = intact();
    let intact = node.head.clone();
    let mut errors = 0;
    for _ in 0..steps {
        node.head = corrupt(&intact, &mut random);
        errors += u64::from(node.head.quick_check(&node.vfs).is_err());
        let Ok(mut db) = Db::open(&node.vfs, b"corrupt", node.head.clone()) else {
            continue;
        };
        for sql in [
            "PRAGMA integrity_check",
            "SELECT sum(length(v)), count(*) FROM t; SELECT max(x) FROM u",
            "INSERT INTO t (v) VALUES (zeroblob(30000)); DELETE FROM t WHERE k < 9",
            "UPDATE t SET v = k || v; DELETE FROM u",
            "DROP TABLE t",
            "PRAGMA incremental_vacuum",
            "VACUUM",
        ] {
            db.grant(node.grant());
            let _ = execute(&mut db, sql);
            let mut head = node.head.clone();
            for write_set in db.take_captures() {
                // The node refuses write sets that fail this check; all others must apply.
                if !head.check_size(&write_set.pages, write_set.page_count) {
                    break;
                }
                let applied = head.apply(next_number(), &write_set.pages).unwrap();
                head = head.successor(next_number(), &write_set.pages, write_set.page_count);
                assert_eq!(applied.fingerprint(), head.fingerprint());
                db.published(&head);
            }
            db.release();
            db.rollback();
        }
        assert_can_be_deleted(&mut node);
    }
    assert!(errors > steps / 3, "{errors} of {steps} were found corrupt");
}

#[test]
fn random_bytes_are_not_a_database() {
    let mut random = Random::new(5);
    let mut node = Node::new();
    for _ in 0..50 {
        let bytes: Vec<u8> = (0..4096).map(|_| random.next() as u8).collect();
        let version = Version::from_pages(next_number(), [Page::copy_from(&bytes)]);
        assert!(version.quick_check(&node.vfs).is_err());
        assert!(version.check_schema(&node.vfs).is_err());
        node.head = version;
        let mut db = node.open();
        for sql in ["SELECT * FROM sqlite_schema", "CREATE TABLE t (a)"] {
            assert_eq!(node.code(&mut db, sql) & 0xff, 11, "{sql}");
        }
        assert_can_be_deleted(&mut node);
    }
}

#[test]
fn check_schema_detects_corrupt_schema() {
    let mut node = intact();
    assert_eq!(node.head.check_schema(&node.vfs), Ok(()));
    let mut page = *node.head.page(PageNo(1)).unwrap().bytes();
    let create = b"CREATE TABLE t";
    let at = page
        .windows(create.len())
        .position(|it| it == create)
        .unwrap();
    page[at..at + 6].copy_from_slice(b"BREAKS");
    let pages = [(PageNo(1), Page::copy_from(&page))];
    node.head = (node.head).successor(next_number(), &pages, node.head.page_count());
    let error = node.head.check_schema(&node.vfs).unwrap_err();
    assert_eq!(error.code & 0xff, 11, "{error}");
    let text = String::from_utf8_lossy(&error.message);
    assert!(text.contains("malformed database schema"), "{text}");
    assert_can_be_deleted(&mut node);
}

/// Deletes the database on a new connection, and uses it again.
fn assert_can_be_deleted(node: &mut Node) {
    let mut db = node.open();
    node.must(&mut db, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    assert!(node.head.is_empty_database());
    node.must(&mut db, "CREATE TABLE again (a)");
    assert_eq!(node.head.quick_check(&node.vfs), Ok(()));
}
