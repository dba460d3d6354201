//! A page that the disk has damaged, under a program's own SQLite.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use dq_blackbox::directory;
use dq_blackbox::testutil::wait_for;

use crate::cluster::{self, Cluster, TIMEOUT, code, number, run};

const BALANCE: &str = "SELECT CAST(substr(x, 9) AS INTEGER) FROM account";

/// Returns a cluster whose second node, or its only one, has a balance of 9000 on disk instead of 1000.
fn with_flipped_bit(size: u64) -> (Cluster, usize) {
    let cluster = Cluster::start(size, |node| {
        node.checkpoint_above(Some(0))
            .snapshot_threshold(4)
            .snapshot_trailing(4)
    });
    let node = usize::from(size > 1);
    let (db, dir) = (cluster.open(0, "d"), cluster.directory(node));
    run(
        &db,
        "CREATE TABLE account AS SELECT 'balance=' || 1000 AS x; CREATE TABLE busy AS SELECT 0 AS x",
    );
    for _ in 0..2 {
        let before = directory::snapshots(&dir).pop();
        wait_for(TIMEOUT, "a checkpoint", || {
            run(&db, "UPDATE busy SET x = randomblob(20000)");
            directory::snapshots(&dir).pop() > before
        });
    }
    flip_bit(&dir.join("dq-pages"));
    (cluster, node)
}

fn flip_bit(path: &Path) {
    let content = fs::read(path).unwrap();
    let at = content.windows(12).position(|it| it == b"balance=1000");
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(b"9", at.unwrap() as u64 + 8).unwrap();
}

#[test]
fn read_waits_for_the_repair() {
    let (cluster, node) = with_flipped_bit(3);
    assert_eq!(number(&cluster.open(node, "d"), BALANCE), 1000);
    wait_for(TIMEOUT, "the repair is counted", || {
        cluster.node(node).metrics().unwrap().shell.repaired_pages == 1
    });
}

#[test]
fn single_node_returns_an_error_and_goes_on() {
    let (cluster, node) = with_flipped_bit(1);
    let db = cluster.open(node, "d");
    assert_eq!(code(db.execute_batch(BALANCE)), 10);
    assert!(cluster::reason(&db).contains(r#"page 2 of database "d" is damaged"#));
    let read = cluster
        .node(node)
        .reader("d")
        .unwrap()
        .query_one::<i64>(BALANCE, ());
    assert_eq!(read.unwrap_err().sqlite_code(), Some(10));
    run(&db, "UPDATE busy SET x = 1");
}
