//! Probes members over the client protocol, with one thread per member.

use std::io::{self, Read, Write};
use std::time::Duration;

use dq_raft::log::identity::ClusterId;
use dq_wire::header::{Header, is_identity};
use dq_wire::{NodeReport, Request, Response, Rows, Server, ValueRef};

use crate::io::mailbox::Mailbox;
use crate::io::net::dial::{Connector, Link};
use crate::io::sys::threads;
use crate::node::{Input, Polled, ProbeResponse};

/// The timeout for connecting to a member, and for each response.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// The maximum response size, which is enough for several thousand members.
pub(super) const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Starts probing the members. All responses are delivered in a single message.
pub(crate) fn start(connector: Connector, mailbox: Mailbox, members: Vec<(u64, String)>) {
    let silent = |&(id, _): &(u64, String)| Polled { id, response: None };
    let silent = members.iter().map(silent).collect();
    let failed = mailbox.clone();
    let round = move || {
        let responses = threads::map("dq-poll", &members, |(_, address)| {
            ask(&connector, address).ok()
        });
        let responses = members.iter().zip(responses);
        let polled = responses.map(|(&(id, _), response)| Polled { id, response });
        mailbox.report(Input::Polled(polled.collect()));
    };
    if threads::spawn("dq-poll", &failed, round).is_err() {
        failed.report(Input::Polled(silent));
    }
}

/// Asks a node for its cluster's identity. Returns `None` if it has none, as is the case for C dqlite.
///
/// # Errors
/// The node did not respond, which says nothing about its identity.
pub(crate) fn cluster_of(stream: &mut Link) -> io::Result<Option<ClusterId>> {
    let mut cluster = None;
    exchange(stream, &[Request::Identity], |response| {
        if let Response::Metadata {
            failure_domain: high,
            weight: low,
        } = response
            && is_identity(high)
        {
            cluster = Some(ClusterId([high, low]));
        }
        Ok(())
    })?;
    Ok(cluster)
}

/// The error for a node that belongs to another cluster.
pub(crate) fn foreign() -> io::Error {
    let text =
        "it belongs to another cluster: remove this member, or start it in an empty directory";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Asks the node at `address` for its metadata, its leader, its members, its cluster and its id.
fn ask(connector: &Connector, address: &str) -> io::Result<ProbeResponse> {
    let mut probed = ProbeResponse::default();
    let mut stream = connector.open_as_client(address, TIMEOUT)?;
    let requests = [
        Request::Describe { format: 0 },
        Request::Leader,
        Request::Cluster { format: 1 },
    ];
    exchange(&mut stream, &requests, |response| {
        match response {
            Response::Metadata {
                failure_domain,
                weight,
            } => (probed.failure_domain, probed.weight) = (failure_domain, weight),
            Response::Server { id, .. } => probed.leader = id,
            Response::Servers { list } => {
                let servers = list.iter().map(|entry| Server {
                    id: entry.id,
                    address: String::from_utf8_lossy(entry.address).into_owned(),
                    role: entry.role,
                });
                probed.members.servers = servers.collect();
            }
            _ => {
                return Err(io::Error::other("unexpected response to a probe"));
            }
        }
        Ok(())
    })?;
    probed.cluster = cluster_of(&mut stream)?;
    // C dqlite rejects STATUS or closes the connection, and has responded all the same.
    let _ = exchange(&mut stream, &[Request::Status], |response| {
        if let Response::Rows(rows) = response {
            read_status(rows, &mut probed);
        }
        Ok(())
    });
    Ok(probed)
}

/// Takes the id, the disk's state and whether the node votes from a STATUS response.
fn read_status(mut rows: Rows<'_>, probed: &mut ProbeResponse) {
    let mut row = Vec::new();
    if rows.next_row(&mut row).is_err() {
        return;
    }
    for (name, value) in rows.columns().iter().zip(row) {
        match (*name, value) {
            (b"report", ValueRef::Blob(bytes)) => {
                probed.id = NodeReport::read(bytes).ok().and_then(|report| report.id);
            }
            (b"disk", ValueRef::Text(_)) => probed.has_disk_trouble = true,
            (b"votes", ValueRef::Integer(votes)) => probed.has_no_vote = votes == 0,
            _ => {}
        }
    }
}

/// Reads the next response.
pub(crate) fn receive(stream: &mut impl Read) -> io::Result<(Header, Vec<u8>)> {
    let mut head = [0; Header::SIZE];
    stream.read_exact(&mut head)?;
    let header = Header::decode(&head).map_err(io::Error::other)?;
    let size = header
        .checked_body_size(RESPONSE_BYTES_MAX)
        .map_err(io::Error::other)?;
    let mut body = vec![0; size];
    stream.read_exact(&mut body)?;
    Ok((header, body))
}

/// Sends pipelined requests over the client protocol, and passes each response to `take`.
pub(crate) fn exchange(
    stream: &mut Link,
    requests: &[Request<'_>],
    mut take: impl FnMut(Response<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    for request in requests {
        request.encode(&mut bytes);
    }
    stream.write_all(&bytes)?;
    for _ in requests {
        let (header, body) = receive(stream)?;
        take(Response::decode(&header, &body).map_err(io::Error::other)?)?;
    }
    Ok(())
}
