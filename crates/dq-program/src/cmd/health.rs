//! `dq-server health`: a liveness probe for container runtimes.

use std::env;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use dq_client::{Cluster, Config, MemStore, TlsConfig};
use dq_wire::codes::{CANTOPEN, ERROR};

use crate::Result;
use crate::cmd::run::config_file::{self, SERVICE_FILE};
use crate::cmd::running::{self, Running};
use crate::connect::{Tls, for_command, quick};

#[derive(Debug, Args)]
pub(crate) struct Health {
    /// Address of the node or proxy. If the environment or the configuration file gives this node a bind address, that is tried
    /// first, so the host name does not have to resolve. Default: the configured node, or else the only node or proxy that
    /// is running, as in a container. Without this option, a running node also supplies its bind address and credentials.
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Configuration file of the node, for the addresses and credentials that are not set otherwise. Without
    /// this option and --address, /etc/dq/dq-server.toml is used.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    tls: Tls,
}

impl Health {
    /// Asks the node or proxy who leads. One without a leader counts as healthy, since restarting it would not help.
    /// The exception is a proxy whose cluster has been replaced.
    pub(crate) fn run(&self) -> Result<()> {
        // Whoever passes the address also says how to connect, and may be testing just that.
        let is_passed = env::args_os().any(|argument| {
            argument == "--address" || argument.as_encoded_bytes().starts_with(b"--address=")
        });
        let mut beside = if is_passed {
            Vec::new()
        } else {
            running::all()
        };
        beside.retain(|it| it.address == self.address);
        let running = beside.pop();
        let config = quick(self.client(running.as_ref())?);
        let cluster = Cluster::new(config, MemStore::new([self.address.clone()]));
        let ask = |address: &str| -> dq_client::Result<_> {
            let leader = cluster.leader_at(address)?;
            Ok((leader, cluster.status_at(address).err()))
        };
        let bind = running
            .and_then(|it| it.bind)
            .or_else(|| self.configured_bind());
        let (leader, refusal) = match bind.map(reachable) {
            Some(local) if local == self.address => ask(&local)?,
            // A certificate without a DNS name is valid only for the advertised address.
            Some(local) => ask(&local).or_else(|error| ask(&self.address).map_err(|_| error))?,
            None => ask(&self.address)?,
        };
        // A proxy names itself as the leader. Unlike any node, it refuses STATUS with one of these codes.
        let is_proxy = match refusal.as_ref().map(|it| (it.sqlite_code(), it.message())) {
            Some((Some(CANTOPEN), why)) => bail!("the proxy has lost its cluster: {why}"),
            refusal => matches!(refusal, Some((Some(ERROR), _))),
        };
        let text = match (leader, is_proxy) {
            (Some(_), true) => "the proxy is up, and reaches a leader".to_owned(),
            (None, true) => "the proxy is up, but reaches no leader: its log says why".to_owned(),
            (Some(leader), false) => format!("node {} at {} leads", leader.id, leader.address),
            (None, false) => "the node is up, but knows no leader".to_owned(),
        };
        Ok(writeln!(io::stdout(), "{text}")?)
    }

    /// Returns the settings with which to reach this process, or an address whose process is unknown.
    fn client(&self, running: Option<&Running>) -> Result<Config> {
        Ok(match running {
            // A proxy's certificate is for the nodes. It listens without TLS.
            Some(Running { is_proxy: true, .. }) => for_command(),
            Some(Running {
                tls: Some([cert, key, ca]),
                ..
            }) if self.tls.config()?.is_none() => {
                for_command().tls(TlsConfig::from_pem(cert, key, ca)?)
            }
            Some(Running {
                secret_file: Some(file),
                ..
            }) if self.tls.config()?.is_none() => {
                for_command().tls(TlsConfig::from_secret_file(file)?)
            }
            _ => self.tls.client()?,
        })
    }

    /// Returns where the node listens, if it is the one that `run` would start here. A pod's name may not resolve
    /// until this check has passed.
    fn configured_bind(&self) -> Option<String> {
        let file = self.config.as_deref().unwrap_or(Path::new(SERVICE_FILE));
        let mut configured = config_file::strings(file).unwrap_or_default();
        let mut setting = |variable: &str, key: &str| {
            let value = env::var(variable).ok().or_else(|| configured.remove(key));
            value.filter(|value| !value.is_empty())
        };
        if setting("DQ_ADDRESS", "address")? != self.address {
            return None;
        }
        setting("DQ_BIND", "bind")
    }
}

/// Replaces a wildcard in a bind address with the loopback address.
fn reachable(bind: String) -> String {
    match bind.parse::<SocketAddr>() {
        Ok(wildcard) if wildcard.ip().is_unspecified() => {
            let loopback: IpAddr = match wildcard {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            };
            SocketAddr::new(loopback, wildcard.port()).to_string()
        }
        _ => bind,
    }
}
