//! Starts a cluster of embedded nodes.
//!
//! Tests of other packages include this file. It is not part of `dq-blackbox`, because some of them link another SQLite.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use dq_server::dq_client::{Cluster, Config, MemStore, Role};
use dq_server::{BindAddr, BoundSocket, Node, NodeBuilder, StartError};

/// This makes the election timeout 4.5 s, so that a busy machine causes no election.
const LATENCY: Duration = Duration::from_millis(300);

/// Starts voters with the ids from 1, of which the first leads. `launch` gives each one an address and starts it.
pub(crate) fn start(
    dir: &Path,
    size: u64,
    launch: impl Fn(u64, NodeBuilder) -> Result<Node, StartError>,
) -> Vec<Node> {
    start_with_default_timeouts(dir, size, |id, node| {
        launch(id, node.network_latency(LATENCY))
    })
}

/// Like [`start`], for tests of faults. On a busy machine, the leader may change at any time.
pub(crate) fn start_with_default_timeouts(
    dir: &Path,
    size: u64,
    launch: impl Fn(u64, NodeBuilder) -> Result<Node, StartError>,
) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for id in 1..=size {
        let builder = Node::builder(directory(dir, id)).id(id).bootstrap(id == 1);
        // With automatic roles, the leader of a pair would demote the other voter after a few seconds.
        let builder = if size == 2 {
            builder.roles(None)
        } else {
            builder
        };
        let node = launch(id, builder).expect("the node starts");
        if let Some(first) = nodes.first() {
            let cluster = Cluster::new(Config::new(), MemStore::new([first.address()]));
            let added = cluster.add(id, node.address(), Role::Voter);
            added.expect("the node becomes a voter");
        }
        nodes.push(node);
    }
    nodes
}

/// Starts a stopped voter again.
pub(crate) fn restart(dir: &Path, id: u64, address: &str) -> Node {
    let builder = Node::builder(directory(dir, id)).id(id).address(address);
    builder
        .network_latency(LATENCY)
        .start()
        .expect("the node starts again")
}

fn directory(dir: &Path, id: u64) -> PathBuf {
    dir.join(id.to_string())
}

/// Binds a free port, and returns it with its address. Once its node has stopped, any other test may get that port.
pub(crate) fn bind() -> (BoundSocket, String) {
    let any_port = BindAddr::parse("127.0.0.1:0").expect("an address");
    let socket = BoundSocket::bind(&any_port).expect("a free port");
    let address = socket.local_addr().to_string();
    (socket, address)
}
