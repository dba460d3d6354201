//! How old a local read can be, and what a node says if it cannot catch up.

use std::thread;
use std::time::Duration;

use dq_blackbox::testutil::wait_for;
use dq_client::ErrorKind;
use dq_server::{Node, ReadMode, RoleTargets};

use crate::common::{TIMEOUT, alone_with, builder, execute, three};

const READ: &str = "SELECT n FROM counter";

/// The timeout of calls that cannot succeed.
const BRIEFLY: Duration = Duration::from_millis(100);

fn read(node: &Node) -> dq_client::Result<i64> {
    let reader = node.reader("d")?.timeout(TIMEOUT);
    reader.local().query_one(READ, ())
}

#[test]
fn catching_up_shows_every_acknowledged_write_or_fails() {
    let (cluster, nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter AS SELECT 0 AS n");
    for (n, node) in (1..=30).zip(nodes.iter().cycle()) {
        execute(&pool, "UPDATE counter SET n = n + 1");
        node.catch_up(TIMEOUT).unwrap();
        assert_eq!(read(node).unwrap(), n);
    }
    (1..3).for_each(|index| cluster.kill(index).unwrap());
    let failure = || nodes[0].catch_up(BRIEFLY).unwrap_err().kind();
    assert_eq!(failure(), ErrorKind::NoLeader);
    nodes[0].clone().stop_and_keep_socket().unwrap();
    assert_eq!(failure(), ErrorKind::Closed);
}

#[test]
fn catching_up_needs_a_read_mode_that_confirms_the_leader() {
    let (node, _dir, _) = alone_with(|node| node.read_mode(ReadMode::Leader));
    let error = node.catch_up(TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

#[test]
fn restart_takes_no_read_back_in_time() {
    let (cluster, nodes, pool) = three(ReadMode::Quorum);
    execute(&pool, "CREATE TABLE counter AS SELECT 7 AS n");
    let restart = || {
        cluster.kill(2).unwrap();
        cluster.restart(2).unwrap()
    };
    nodes[2].catch_up(TIMEOUT).unwrap();
    let node = restart();
    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(read(&node).unwrap(), 7));
        #[cfg(feature = "tokio")]
        scope.spawn(|| {
            let reader = node.database("d").unwrap().read().local();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let n: i64 = runtime.block_on(reader.query_one(READ, ())).unwrap();
            assert_eq!(n, 7);
        });
        let mut watch = node.reader("d").unwrap().local().watch(READ, ()).unwrap();
        assert_eq!(watch.wait::<i64>(TIMEOUT).unwrap(), Some(vec![7]));
    });

    (0..2).for_each(|index| cluster.kill(index).unwrap());
    let node = restart();
    let reader = node.reader("d").unwrap().local().timeout(BRIEFLY);
    let mut watch = reader.watch(READ, ()).unwrap();
    assert_eq!(watch.wait::<i64>(BRIEFLY).unwrap(), None);
    for error in [
        reader.query_one::<i64>(READ, ()).unwrap_err(),
        watch.wait::<i64>(TIMEOUT).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::NoLeader, "{error}");
        assert!(error.message().contains("has restarted"), "{error}");
    }
    cluster.restart(0).unwrap();
    node.wait_ready(TIMEOUT).unwrap();
    cluster.kill(0).unwrap();
    assert_eq!(
        reader.query_one::<i64>(READ, ()).unwrap(),
        7,
        "it needs no leader again"
    );
    assert_eq!(watch.wait::<i64>(TIMEOUT).unwrap(), Some(vec![7]));
}

#[test]
fn spare_says_why_it_is_not_ready() {
    let (voters, standbys) = (1, 0);
    let (first, _dir, _) = alone_with(|node| node.roles(RoleTargets { voters, standbys }));
    let (spare, _dir) = builder(2);
    let spare = spare.join([first.address()]).start().unwrap();
    wait_for(TIMEOUT, "the error names the cause", || {
        let why = spare.wait_ready(BRIEFLY).unwrap_err().to_string();
        why.contains("this node is a spare") && why.contains("NodeBuilder::roles")
    });
}
