//! An embedded node with a damaged file rebuilds itself, and its service reads no older data meanwhile.

use std::fs;
use std::path::Path;

use dq_blackbox::testutil::Sql;
use dq_blackbox::{assert_contains, directory};
use dq_server::{Node, NodeBuilder, StartError};

use crate::common::{TIMEOUT, address};

fn damage_first_segment(dir: &Path) -> String {
    let name = directory::names(dir)
        .into_iter()
        .find(|it| it.starts_with('0'));
    let (name, mut files) = (name.expect("a segment"), directory::files(dir));
    files.get_mut(&name).expect("it is there")[40] ^= 1;
    directory::restore(dir, &files);
    name
}

#[test]
fn first_node_rebuilds_itself_and_bootstraps_no_second_cluster() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), [(); 3].map(|()| address()));
    let path = |n: usize| dir.path().join(n.to_string());
    let builder = |n: usize| -> NodeBuilder {
        let node = Node::builder(path(n)).address(&addresses[n]);
        if n == 0 {
            node
        } else {
            node.join([&addresses[0]])
        }
    };
    let mut nodes = Vec::from_iter((0..3).map(|n| builder(n).start().unwrap()));
    let pool = nodes[1].pool("d");
    dq_blackbox::testutil::wait_for(TIMEOUT, "three voters", || {
        let members = pool.cluster().members().unwrap_or_default();
        members
            .iter()
            .filter(|it| it.role == dq_client::Role::Voter)
            .count()
            == 3
    });
    pool.run("CREATE TABLE t AS SELECT 7 AS n");
    let id = nodes[0].id();
    let read = |node: &Node| {
        node.reader("d")?
            .timeout(TIMEOUT)
            .local()
            .query_one::<i64>("SELECT n FROM t", ())
    };

    nodes.remove(0).stop().unwrap();
    fs::write(path(0).join("dq-node"), "7\n").unwrap();
    let first = builder(0).start().unwrap();
    assert_eq!((first.id(), read(&first).unwrap()), (id, 7));

    first.stop().unwrap();
    fs::write(path(0).join("metadata1"), [0x55; 32]).unwrap();
    let first = builder(0).start().unwrap();
    assert_eq!((first.id(), read(&first).unwrap()), (id, 7));

    // It has neither a log nor a term, and nobody is there to say that it is a member.
    first.stop().unwrap();
    drop((pool, nodes));
    let mut files = directory::files(&path(0));
    files.retain(|name, _| dq_wire::disk::names::FileName::parse(name).is_none());
    directory::restore(&path(0), &files);
    let first = builder(0).start().unwrap();
    first
        .wait_ready(std::time::Duration::from_secs(3))
        .unwrap_err();
    let _others = [1, 2].map(|n| builder(n).start().unwrap());
    first.wait_ready(TIMEOUT).unwrap();
    assert_eq!(read(&first).unwrap(), 7);
}

#[test]
fn single_node_says_what_is_damaged_and_changes_nothing() {
    let (dir, address) = (tempfile::tempdir().unwrap(), address());
    let start = || Node::builder(dir.path()).id(1).address(&address).start();
    let node = start().unwrap();
    node.pool("d").run("CREATE TABLE t (n)");
    node.stop().unwrap();
    let name = damage_first_segment(dir.path());
    let before = directory::files(dir.path());
    let error = start().map(drop).unwrap_err();
    assert!(matches!(error, StartError::Recover(_)), "{error:?}");
    assert_contains!(error.to_string(), &name, "cannot rebuild", "needs a backup");
    assert!(directory::files(dir.path()) == before);
}
