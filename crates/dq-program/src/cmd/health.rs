//! `dq-server health`: a liveness probe for container runtimes.

use std::io::{self, Write};

use clap::Args;
use dq_client::{Cluster, MemStore};

use crate::Result;
use crate::connect::{Tls, quick};

#[derive(Debug, Args)]
pub(crate) struct Health {
    /// Address of the node.
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    #[command(flatten)]
    tls: Tls,
}

impl Health {
    /// Asks the node who leads. A node without a leader counts as healthy, since restarting it would not help.
    pub(crate) fn run(&self) -> Result<()> {
        let config = quick(self.tls.client()?);
        let cluster = Cluster::new(config, MemStore::new([self.address.clone()]));
        let text = match cluster.leader_at(&self.address)? {
            Some(leader) => format!("node {} at {} leads", leader.id, leader.address),
            None => "the node is up, but knows no leader".to_owned(),
        };
        Ok(writeln!(io::stdout(), "{text}")?)
    }
}
