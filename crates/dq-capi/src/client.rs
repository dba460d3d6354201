//! A minimal blocking client for a node's requests to its peers: one connection, one request at a time, each with a
//! timeout.
//!
//! Connections must go through the application's connect function, which `dq-client` does not support, so this reuses
//! only its protocol layer.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use dq_client::Member;
use dq_client::protocol::Protocol;
use dq_client::signals::Uninterrupted;
use dq_server::Dial;
use dq_wire::{DecodeError, Request, Response, Role};

/// Timeout for connecting and for each request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request to the cluster failed.
#[derive(Debug)]
pub(crate) enum Error {
    Io(io::Error),
    Decode(DecodeError),
    /// The node store could not be read or written.
    Store(dq_client::Error),
    /// The server responded with FAILURE and this message.
    Failure(String),
    TimedOut,
    Closed,
    UnexpectedResponse,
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
            Error::Io(error) => write!(f, "{error}"),
            Error::Decode(error) => write!(f, "{error}"),
            Error::Store(error) => write!(f, "{error}"),
            Error::Failure(message) => f.write_str(message),
            Error::TimedOut => f.write_str("the request timed out"),
            Error::Closed => f.write_str("the connection was closed"),
            Error::UnexpectedResponse => f.write_str("unexpected response"),
            Error::NoServers => f.write_str("no server is known"),
            Error::NoLeader => f.write_str("no leader is known"),
            Error::LeaderChanged => f.write_str("leadership has just moved"),
            Error::StillLeader => f.write_str("no other server has become leader"),
            Error::NoVoterCandidate => f.write_str("no other server can become a voter"),
            Error::At(address, error) => write!(f, "{address}: {error}"),
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error)
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Error {
        Error::Decode(error)
    }
}

/// A connection to one server.
#[derive(Debug)]
pub(crate) struct Client {
    stream: TcpStream,
    protocol: Protocol,
    out: Vec<u8>,
}

impl Client {
    /// Connects to the server at an address.
    pub(crate) fn connect(dialer: &dyn Dial, address: &str) -> Result<Client, Error> {
        let fd = dialer.dial(address, REQUEST_TIMEOUT)?;
        // `TcpStream` works for any stream socket, and its writes do not raise SIGPIPE.
        let stream = TcpStream::from(fd);
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        let mut out = Vec::new();
        let protocol = Protocol::new(&mut out);
        Ok(Client {
            stream,
            protocol,
            out,
        })
    }

    /// Returns the leader's ID and address, if this server knows them.
    pub(crate) fn leader(&mut self) -> Result<Option<(u64, String)>, Error> {
        self.call(&Request::Leader, |response| match response {
            Response::Server { id: 0, .. } => Some(None),
            Response::Server { id, address } => Some(Some((*id, lossy(address)))),
            _ => None,
        })
    }

    /// Returns the members, as this server knows them.
    pub(crate) fn members(&mut self) -> Result<Vec<Member>, Error> {
        self.call(&Request::Cluster { format: 1 }, |response| match response {
            Response::Servers { list } => Some(
                list.iter()
                    .map(|entry| Member {
                        id: entry.id,
                        address: lossy(entry.address),
                        role: entry.role,
                    })
                    .collect(),
            ),
            _ => None,
        })
    }

    /// Adds a member as a spare. Must be sent to the leader.
    pub(crate) fn add(&mut self, id: u64, address: &str) -> Result<(), Error> {
        let address = address.as_bytes();
        self.command(&Request::Add { id, address })
    }

    /// Assigns a role to a member. Must be sent to the leader.
    pub(crate) fn assign(&mut self, id: u64, role: Role) -> Result<(), Error> {
        let role = role.to_wire();
        self.command(&Request::Assign { id, role })
    }

    /// Transfers leadership to another voter. Must be sent to the leader.
    pub(crate) fn transfer(&mut self, id: u64) -> Result<(), Error> {
        self.command(&Request::Transfer { id })
    }

    fn command(&mut self, request: &Request<'_>) -> Result<(), Error> {
        self.call(request, |response| {
            matches!(response, Response::Empty).then_some(())
        })
    }

    fn call<T>(
        &mut self,
        request: &Request<'_>,
        read: impl FnOnce(&Response<'_>) -> Option<T>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.protocol.send(request, &mut self.out);
        Uninterrupted(&self.stream).write_all(&self.out)?;
        self.out.clear();
        while !self.protocol.is_ready()? {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::TimedOut);
            }
            self.stream.set_read_timeout(Some(left))?;
            let read = Uninterrupted(&self.stream).read(self.protocol.spare());
            match read? {
                0 => return Err(Error::Closed),
                count => self.protocol.filled(count),
            }
        }
        let reply = self.protocol.reply()?;
        match reply.map(|reply| reply.response) {
            Some(Response::Failure { message, .. }) => Err(Error::Failure(lossy(message))),
            Some(response) => read(&response).ok_or(Error::UnexpectedResponse),
            None => Err(Error::UnexpectedResponse),
        }
    }
}

/// Asks these servers in order until one knows the leader. Returns the leader's ID and address, and a connection to it.
pub(crate) fn find_leader<'a>(
    dialer: &dyn Dial,
    addresses: impl IntoIterator<Item = &'a str>,
) -> Result<(u64, String, Client), Error> {
    let mut last = Error::NoServers;
    for address in addresses {
        match leader_through(dialer, address) {
            Ok(found) => return Ok(found),
            Err(error) => last = Error::At(address.to_owned(), Box::new(error)),
        }
    }
    Err(last)
}

fn leader_through(dialer: &dyn Dial, address: &str) -> Result<(u64, String, Client), Error> {
    let mut client = Client::connect(dialer, address)?;
    let (id, leader) = client.leader()?.ok_or(Error::NoLeader)?;
    if leader != address {
        client = Client::connect(dialer, &leader)?;
        // It may have lost its leadership since.
        match client.leader()? {
            Some((now, _)) if now == id => {}
            _ => return Err(Error::LeaderChanged),
        }
    }
    Ok((id, leader, client))
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
