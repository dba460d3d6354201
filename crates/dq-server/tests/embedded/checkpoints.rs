//! Several page files in one process, and pages that outlive their node.

use std::fs;
use std::path::Path;

use dq_blackbox::directory;
use dq_blackbox::testutil::{Sql, wait_for};
use dq_server::Node;
use dq_server::internals::offline;
use dq_vfs::{PAGE_SIZE, Version, Vfs};

use crate::common::{TIMEOUT, address};

fn start(dir: &Path, address: &str) -> Node {
    let builder = Node::builder(dir)
        .id(1)
        .address(address)
        .snapshot_threshold(4)
        .snapshot_trailing(4);
    builder
        .checkpoint_above(Some(0))
        .start()
        .expect("it starts")
}

/// Gives every row this letter, until two checkpoints have been taken.
fn fill(node: &Node, dir: &Path, letter: char) {
    let pool = node.pool("d");
    pool.run(
        "CREATE TABLE IF NOT EXISTS t AS WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 100)
         SELECT '' AS x FROM c",
    );
    for _ in 0..2 {
        let before = directory::snapshots(dir).pop();
        wait_for(TIMEOUT, "a checkpoint", || {
            pool.run(&format!(
                "UPDATE t SET x = printf('%.3000c', '{letter}') || random()"
            ));
            directory::snapshots(dir)
                .pop()
                .is_some_and(|it| Some(it) != before)
        });
    }
}

fn letters(node: &Node) -> Vec<String> {
    node.pool("d").check_integrity();
    node.pool("d")
        .rows("SELECT DISTINCT substr(x, 1, 1) FROM t")
}

fn contents(version: &Version) -> Vec<[u8; PAGE_SIZE]> {
    version.pages().map(|page| *page.bytes()).collect()
}

#[test]
fn nodes_in_one_process_keep_their_own_pages() {
    let places =
        ['a', 'b'].map(|letter| (tempfile::tempdir().expect("a directory"), address(), letter));
    let nodes = places
        .each_ref()
        .map(|(dir, address, _)| start(dir.path(), address));
    for (node, (dir, _, letter)) in nodes.iter().zip(&places) {
        fill(node, dir.path(), *letter);
    }
    for (node, (dir, address, letter)) in nodes.into_iter().zip(places) {
        node.stop().expect("it stops");
        assert!(dir.path().join("dq-pages").exists());
        assert_eq!(letters(&start(dir.path(), &address)), [letter.to_string()]);
    }
}

#[test]
fn node_restarts_on_a_replaced_directory() {
    let (dir, address) = (tempfile::tempdir().expect("a directory"), address());
    let node = start(dir.path(), &address);
    fill(&node, dir.path(), 'a');
    node.stop().expect("it stops");
    let copy = directory::files(dir.path());

    let node = start(dir.path(), &address);
    fill(&node, dir.path(), 'b');
    // It keeps the last version, and with it the old file.
    let _reader = node.reader("d").expect("it opens");
    node.stop().expect("it stops");
    directory::restore(dir.path(), &copy);

    let node = start(dir.path(), &address);
    assert_eq!(letters(&node), ["a"]);
    fill(&node, dir.path(), 'c');
    node.stop().expect("it stops");
    assert_eq!(letters(&start(dir.path(), &address)), ["c"]);
}

#[test]
fn slots_are_reused_only_after_an_earlier_reader_has_gone() {
    let (dir, address) = (tempfile::tempdir().expect("a directory"), address());
    let size = || {
        fs::metadata(dir.path().join("dq-pages"))
            .expect("it is there")
            .len()
    };
    let node = start(dir.path(), &address);
    fill(&node, dir.path(), 'a');
    node.stop().expect("it stops");
    // A checkpoint alone, without the log, so that all its pages are in the file.
    let disk = dq_server::internals::directory::look(dir.path()).expect("it is there");
    let vfs = Vfs::register().expect("SQLite starts");
    let (_, held) = offline::databases_at(&disk, 0, &vfs)
        .expect("it is read")
        .remove(0);
    let (before, shared_size) = (contents(&held), size());

    let node = start(dir.path(), &address);
    for letter in ['b', 'c'] {
        fill(&node, dir.path(), letter);
    }
    assert!(contents(&held) == before);
    let grown_size = size();
    assert!(grown_size > shared_size);
    drop(held);
    wait_for(TIMEOUT, "the file shrinks", || {
        fill(&node, dir.path(), 'd');
        size() < grown_size
    });
}
