//! `dq-server health`: a liveness probe for container runtimes.

use std::env;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use clap::Args;
use dq_client::{Cluster, MemStore};

use crate::Result;
use crate::connect::{Tls, quick};

#[derive(Debug, Args)]
pub(crate) struct Health {
    /// Address of the node. If it equals DQ_ADDRESS and DQ_BIND is set, the listening address is tried first, so the name
    /// does not have to resolve.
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
        let leader = match self.local_address() {
            // A certificate without a DNS name is valid only for the advertised address.
            Some(local) => cluster
                .leader_at(&local)
                .or_else(|error| cluster.leader_at(&self.address).map_err(|_| error))?,
            None => cluster.leader_at(&self.address)?,
        };
        let text = match leader {
            Some(leader) => format!("node {} at {} leads", leader.id, leader.address),
            None => "the node is up, but knows no leader".to_owned(),
        };
        Ok(writeln!(io::stdout(), "{text}")?)
    }

    /// Returns where the node listens, if it is the one that this environment configures. A pod's name may not resolve
    /// until this check has passed.
    fn local_address(&self) -> Option<String> {
        if env::var("DQ_ADDRESS").ok()? != self.address {
            return None;
        }
        let bind = env::var("DQ_BIND").ok().filter(|bind| !bind.is_empty())?;
        Some(match bind.parse::<SocketAddr>() {
            Ok(wildcard) if wildcard.ip().is_unspecified() => {
                let loopback: IpAddr = match wildcard {
                    SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                };
                SocketAddr::new(loopback, wildcard.port()).to_string()
            }
            _ => bind,
        })
    }
}
