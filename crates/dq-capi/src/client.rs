//! A node's requests to its peers: `dq-client` over the application's connect function, with the C library's messages.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use dq_client::{Cluster, Config, Leader, MemStore};
use dq_server::internals::Dial;
use dq_server::internals::dial::Tunnel;

/// Timeout for connecting and for each request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request to the cluster failed.
#[derive(Debug)]
pub(crate) enum Error {
    Request(dq_client::Error),
    /// The node store could not be read or written.
    Store(dq_client::Error),
    NoServers,
    NoLeader,
    LeaderChanged,
    /// This node is still reported as the leader after a transfer.
    StillLeader,
    NoVoterCandidate,
    /// The error from the last of several servers that were tried.
    At(String, Box<Error>),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Request(error) => {
                let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
                match cause.map(|cause| (cause.kind(), cause)) {
                    Some((io::ErrorKind::WouldBlock, _)) => f.write_str("the request timed out"),
                    Some((io::ErrorKind::UnexpectedEof, _)) => {
                        f.write_str("the connection was closed")
                    }
                    Some((_, cause)) => write!(f, "{cause}"),
                    None => f.write_str(error.message()),
                }
            }
            Error::Store(error) => write!(f, "{error}"),
            Error::NoServers => f.write_str("no server is known"),
            Error::NoLeader => f.write_str("no leader is known"),
            Error::LeaderChanged => f.write_str("leadership has just moved"),
            Error::StillLeader => f.write_str("no other server has become leader"),
            Error::NoVoterCandidate => f.write_str("no other server can become a voter"),
            Error::At(address, error) => write!(f, "{address}: {error}"),
        }
    }
}

impl From<dq_client::Error> for Error {
    fn from(error: dq_client::Error) -> Error {
        Error::Request(error)
    }
}

/// Returns a client for requests to given addresses. It knows no members.
pub(crate) fn through(dialer: Arc<dyn Dial>) -> Cluster<'static> {
    let config = Config::new()
        .tunnel(Arc::new(Tunnel(dialer)))
        .dial_timeout(REQUEST_TIMEOUT)
        .request_timeout(Some(REQUEST_TIMEOUT));
    Cluster::new(config, MemStore::new([""; 0]))
}

/// Asks these servers in order until one knows the leader. Unlike [`Cluster::leader`], this leaves no thread behind that
/// could still call the connect function.
pub(crate) fn find_leader<'a>(
    cluster: &Cluster<'_>,
    addresses: impl IntoIterator<Item = &'a str>,
) -> Result<Leader, Error> {
    let mut last = Error::NoServers;
    for address in addresses {
        match leader_through(cluster, address) {
            Ok(found) => return Ok(found),
            Err(error) => last = Error::At(address.to_owned(), Box::new(error)),
        }
    }
    Err(last)
}

fn leader_through(cluster: &Cluster<'_>, address: &str) -> Result<Leader, Error> {
    let leader = cluster.leader_at(address)?.ok_or(Error::NoLeader)?;
    // It may have lost its leadership since.
    if leader.address != address
        && cluster.leader_at(&leader.address)?.map(|now| now.id) != Some(leader.id)
    {
        return Err(Error::LeaderChanged);
    }
    Ok(leader)
}
