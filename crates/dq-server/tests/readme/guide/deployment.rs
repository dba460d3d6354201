use std::error::Error;
use std::path::Path;
use std::time::Duration;

use dq_server::{BindAddr, Node};

async fn start(dir: &Path, address: &str, bind: &str, peers: &str) -> Result<Node, Box<dyn Error>> {
    let builder = Node::builder(dir).address(address).bind(BindAddr::parse(bind)?);
    Ok(builder.peers(peers.split(',')).start_async().await?)
}

async fn is_ready(node: &Node) -> bool {
    matches!(tokio::time::timeout(Duration::from_secs(1), node.ready()).await, Ok(Ok(())))
}
