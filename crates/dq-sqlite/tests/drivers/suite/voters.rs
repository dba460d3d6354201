//! Starts a cluster of embedded nodes. Unlike `TemporaryCluster`, it lets a test choose the directory, and tell each dialer
//! its node's address.

use std::path::Path;

use dq_server::dq_client::{Cluster, Config, MemStore, Role};
use dq_server::internals::BoundSocket;
use dq_server::{BindAddr, Node, NodeBuilder};

/// Starts voters with the ids from 1. `settings` also gets the node's address.
pub(super) fn start(
    dir: &Path,
    size: u64,
    settings: impl Fn(NodeBuilder, String) -> NodeBuilder,
) -> Vec<Node> {
    let any_port = BindAddr::parse("127.0.0.1:0").expect("an address");
    let mut nodes: Vec<Node> = Vec::new();
    for id in 1..=size {
        let socket = BoundSocket::bind(&any_port).expect("a free port");
        let address = socket.local_addr().to_string();
        let builder = Node::builder(dir.join(id.to_string())).id(id).roles(None);
        let builder = settings(builder.address(&address), address);
        let node = builder.start_on(socket).expect("the node starts");
        if let Some(first) = nodes.first() {
            let cluster = Cluster::new(Config::new(), MemStore::new([first.address()]));
            let added = cluster.add(id, node.address(), Role::Voter);
            added.expect("the node becomes a voter");
        }
        nodes.push(node);
    }
    nodes
}
