//! Helpers for tests of embedded nodes.

#![allow(dead_code, reason = "each test file uses its part")]
#![allow(unreachable_pub, reason = "a module of tests")]

use std::time::Duration;

use dq_client::{MemStore, Pool};
use dq_server::{Node, NodeBuilder, ReadMode, TemporaryCluster};
use tempfile::TempDir;

/// A generous timeout for events that take milliseconds on an idle machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns an address with a free port.
pub fn address() -> String {
    dq_blackbox::servers::free_address().expect("a free port")
}

/// Returns the builder of a node with its own directory and port.
pub fn builder(id: u64) -> (NodeBuilder, TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    (Node::builder(dir.path()).id(id).address(address()), dir)
}

/// Returns a pool of connections to the database `d`.
pub fn connect(node: &Node) -> Pool {
    Pool::connect(MemStore::new([node.address()]), "d").expect("the settings are fine")
}

#[track_caller]
pub fn execute(pool: &Pool, sql: &str) {
    pool.execute(sql, ()).expect(sql);
}

pub fn alone() -> (Node, TempDir, Pool) {
    alone_with(|builder| builder)
}

pub fn alone_with(settings: impl FnOnce(NodeBuilder) -> NodeBuilder) -> (Node, TempDir, Pool) {
    let (builder, dir) = builder(1);
    let node = settings(builder).start().expect("it starts");
    let pool = connect(&node);
    (node, dir, pool)
}

/// Starts a node from a task, and waits until it leads.
#[cfg(feature = "tokio")]
pub async fn alone_async() -> (Node, TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = Node::builder(dir.path()).address(address());
    let node = builder.start_async().await.expect("it starts");
    node.ready().await.expect("it leads");
    (node, dir)
}

/// Starts three voters, and returns them with a pool of connections to their leader.
pub fn three(mode: ReadMode) -> (TemporaryCluster, Vec<Node>, Pool) {
    // This makes the election timeout 4.5 s, so that a busy machine causes no election.
    let latency = Duration::from_millis(300);
    let cluster =
        TemporaryCluster::start_with(3, |_, node| node.read_mode(mode).network_latency(latency));
    let cluster = cluster.expect("it starts");
    let nodes = Vec::from_iter((0..3).map(|index| cluster.node(index).expect("it runs")));
    let store = MemStore::new(nodes.iter().map(Node::address));
    let pool = Pool::connect(store, "d").expect("the settings are fine");
    (cluster, nodes, pool)
}
