//! The reasons why a node has not joined or bootstrapped a cluster yet. Discovery logs them and retries.

use std::fmt;
use std::net::IpAddr;

use crate::node::BootstrapError;

/// Why a round of discovery made no progress.
#[derive(Debug)]
pub(super) enum Waiting {
    /// These addresses did not respond.
    NoResponse {
        addresses: Vec<String>,
        /// This node's own address, and the loopback address that it resolves to. That often explains the silence.
        loopback: Option<(String, IpAddr)>,
    },
    /// `--join` names only this node's own address.
    JoinsItself { address: String },
    /// None of the nodes in `--join` has a cluster.
    NoCluster { addresses: Vec<String> },
    /// Another peer bootstraps the cluster.
    NotFirstPeer,
    /// This node's address is not in `--peers`.
    NotAPeer { address: String, peers: Vec<String> },
    /// A request to the cluster failed.
    Request(dq_client::Error),
    /// The plan says to wait, for this reason.
    Plan(String),
    /// The state machine refused to bootstrap a cluster.
    Bootstrap(BootstrapError),
    /// The event loop did not respond to a request.
    EventLoopBusy,
}

impl From<dq_client::Error> for Waiting {
    fn from(error: dq_client::Error) -> Waiting {
        Waiting::Request(error)
    }
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Waiting::NoResponse {
                addresses,
                loopback,
            } => {
                write!(f, "waiting for a response from {}", addresses.join(", "))?;
                match loopback {
                    Some((address, ip)) => write!(
                        f,
                        ". On this machine, {address} resolves to the loopback address {ip}, which other machines \
                         cannot reach: correct /etc/hosts, or set --address to this machine's network address"
                    ),
                    None => Ok(()),
                }
            }
            Waiting::JoinsItself { address } => write!(
                f,
                "--join {address} is this node's own address: pass the address of a member, or omit --join to \
                 bootstrap a new cluster"
            ),
            Waiting::NoCluster { addresses } => write!(
                f,
                "waiting for {} to bootstrap or join a cluster",
                addresses.join(", ")
            ),
            Waiting::NotFirstPeer => f.write_str(
                "waiting for the peer whose address sorts first to bootstrap the cluster",
            ),
            Waiting::NotAPeer { address, peers } => write!(
                f,
                "--address {address} is not in --peers {}, so this node waits for them to bootstrap a cluster. If it \
                 is one of them, spell its address the same way in both options",
                peers.join(",")
            ),
            Waiting::Request(error) => write!(f, "{error}"),
            Waiting::Plan(why) => f.write_str(why),
            Waiting::Bootstrap(error) => write!(f, "{error}"),
            Waiting::EventLoopBusy => f.write_str(
                "cannot join or bootstrap a cluster yet, because the event loop is not responding",
            ),
        }
    }
}
