//! A proxy in front of a node, which makes the next commit fail.

use std::io::{self, Write};
use std::net::Shutdown;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use dq_blackbox::proxy::{Link, Proxy};
use dq_blackbox::wire::Frame;
use dq_server::BindAddr;
use dq_wire::pages::{LockMode, LockStatus, Notification, PageRequest, PageResponse, message_type};

use crate::cluster::Cluster;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The client loses its lock, so the node rejects the commit.
    Refusal,
    /// The node commits, but the connection breaks before the response.
    LostResponse,
    /// The connection breaks before the commit arrives.
    LostRequest,
    /// The same, but the node does not notice.
    HalfOpen,
}

/// What happens to a transaction that tries to resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resuming {
    Works,
    /// The leader seems to have forgotten its outcome.
    Fails,
}

/// The fault that the next commit takes.
pub(crate) type NextFault = Arc<Mutex<Option<Fault>>>;

/// Starts two nodes, with a proxy in front of the leader.
pub(crate) fn behind_proxy(resuming: Resuming) -> (NextFault, Cluster) {
    let next_fault = NextFault::default();
    let fault = Arc::clone(&next_fault);
    let proxy = Proxy::start(move |link| {
        link.for_each_request(|request| forward(link, request, &fault, resuming))?;
        link.forward_bytes(|_| {})
    });
    (next_fault, start_with(&proxy, 1, 2))
}

/// Starts a cluster in which the node with this id is behind the proxy.
pub(crate) fn start_with(proxy: &Proxy, proxied: u64, size: u64) -> Cluster {
    Cluster::start_each(size, |id, node| {
        if id != proxied {
            return node;
        }
        (node.address(&proxy.address)).bind(BindAddr::Tcp(proxy.node.parse().unwrap()))
    })
}

pub(crate) fn forward(
    link: &Link,
    frame: &Frame,
    fault: &NextFault,
    resuming: Resuming,
) -> io::Result<()> {
    let request = PageRequest::from_message(&frame.header, &frame.body);
    if let Some(Ok(PageRequest::Lock { mode, .. })) = request
        && let (LockMode::Resume(base, _), Resuming::Fails) = (mode, resuming)
    {
        let (mut response, mut bytes) = (PageResponse::of(base), Vec::new());
        response.status = Some(LockStatus::Unknown);
        response.encode(&mut bytes);
        return (&link.client).write_all(&bytes);
    }
    let is_commit = frame.header.kind == message_type::COMMIT;
    let fault = fault.lock().unwrap().take_if(|_| is_commit);
    match fault {
        Some(Fault::Refusal) => {
            let mut unlock = Vec::new();
            PageRequest::Notify(Notification::Unlock).encode(&mut unlock);
            link.send(&unlock)?;
        }
        Some(Fault::LostResponse) => link.loses_response.store(true, Ordering::SeqCst),
        Some(Fault::LostRequest) => return Err(io::ErrorKind::ConnectionAborted.into()),
        Some(Fault::HalfOpen) => {
            link.client.shutdown(Shutdown::Both)?;
            io::copy(&mut &link.node, &mut io::sink())?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        None => {}
    }
    link.send(&frame.to_bytes())
}
