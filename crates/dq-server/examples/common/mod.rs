//! The cluster that the benchmarks run on.

use std::error::Error;
use std::net::TcpListener;
use std::path::Path;

use dq_client::{Cluster, Config, MemStore, Role};
use dq_server::{Node, ReadMode};

/// Starts three voters in this process, with their directories in `dir`. The first one leads.
pub(crate) fn three_nodes(dir: &Path, mode: ReadMode) -> Result<Vec<Node>, Box<dyn Error>> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let node = Node::builder(dir.join(id.to_string())).id(id);
        nodes.push(node.address(address).read_mode(mode).start()?);
    }
    for node in &nodes[1..] {
        let store = MemStore::new(nodes.iter().map(Node::address));
        Cluster::new(Config::new(), store).add(node.id(), node.address(), Role::Voter)?;
    }
    Ok(nodes)
}
