//! Requests the read index from the leader over the client protocol. A node serves one request of a connection at
//! a time, so each slot has its own thread and persistent connection.
//!
//! It is not a Raft message, because C dqlite closes a Raft stream that carries an unknown message, but merely returns an
//! error for an unknown client request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dq_raft::log::identity::ClusterId;
use dq_wire::request::FollowerState;
use dq_wire::{Request, Response};

use super::probe;
use crate::error::NOT_LEADER;
use crate::io::mailbox::Mailbox;
use crate::io::net::dial::{Connector, Link};
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::raft::cluster_identity::{Meeting, meet};
use crate::node::request::read_confirmation::{NoReadIndex, READ_INDEX_SLOTS};

/// The lower and upper bound for the request timeout.
const TIMEOUT_MS: (u64, u64) = (100, 3000);

/// The address of the leader, the identity of its cluster, this node's state, and whether it still waits for the
/// response. The thread that clears that flag reports the result, so a late response is never mistaken for the response
/// to the next request.
type Target = (
    String,
    Option<ClusterId>,
    Option<FollowerState>,
    Arc<AtomicBool>,
);

/// Sends read index requests to the leader. The node has at most one in flight per slot.
#[derive(Debug)]
pub(crate) struct ReadIndexClient {
    connector: Connector,
    timeout: Duration,
    mailbox: Mailbox,
    slots: [Slot; READ_INDEX_SLOTS],
    /// The id of the last known leader.
    leader: u64,
}

#[derive(Debug, Default)]
struct Slot {
    /// The channel to the thread, which starts with the first request.
    thread: Option<Sender<Target>>,
    /// The flag of the last request.
    is_pending: Arc<AtomicBool>,
}

/// An open connection to a leader.
#[derive(Debug)]
struct LeaderConnection {
    address: String,
    link: Link,
}

impl ReadIndexClient {
    /// Creates the client. A leader that does not respond within an election timeout has most likely lost its
    /// leadership.
    pub(crate) fn new(
        connector: Connector,
        election_timeout_ms: u64,
        mailbox: Mailbox,
    ) -> ReadIndexClient {
        let (least, most) = TIMEOUT_MS;
        ReadIndexClient {
            connector,
            timeout: Duration::from_millis(election_timeout_ms.clamp(least, most)),
            mailbox,
            slots: Default::default(),
            leader: 0,
        }
    }

    /// Records the node's leader, or 0 if it knows none. A request in flight to an earlier leader fails immediately. That
    /// leader may never respond, so its thread is abandoned.
    pub(crate) fn follow(&mut self, leader: u64) {
        if leader == 0 || std::mem::replace(&mut self.leader, leader) == leader {
            return;
        }
        for (slot, Slot { thread, is_pending }) in self.slots.iter_mut().enumerate() {
            *thread = None;
            if is_pending.swap(false, Ordering::SeqCst) {
                self.mailbox
                    .report(Input::ReadIndex(slot, Err(NoReadIndex::Later)));
            }
        }
    }

    /// Sends a request to the leader at this address, provided that it belongs to `cluster`. The response arrives as
    /// mail.
    pub(crate) fn ask(
        &mut self,
        slot: usize,
        address: String,
        cluster: Option<ClusterId>,
        state: Option<FollowerState>,
    ) {
        let thread = self.slots[slot].thread.take().or_else(|| self.start(slot));
        let is_pending = Arc::new(AtomicBool::new(true));
        let target = (address, cluster, state, Arc::clone(&is_pending));
        if thread.as_ref().is_some_and(|it| it.send(target).is_ok()) {
            self.slots[slot] = Slot { thread, is_pending };
        } else {
            self.mailbox
                .report(Input::ReadIndex(slot, Err(NoReadIndex::Later)));
        }
    }

    fn start(&self, slot: usize) -> Option<Sender<Target>> {
        let (read_index, queue) = unbounded();
        let (connector, timeout, mailbox) =
            (self.connector.clone(), self.timeout, self.mailbox.clone());
        let work = move || serve(slot, &queue, &connector, timeout, &mailbox);
        match threads::spawn("dq-read-index", &self.mailbox, work) {
            Ok(_) => Some(read_index),
            Err(error) => {
                log::warn!(
                    "cannot ask the leader for its read index: cannot start a thread: {error}"
                );
                None
            }
        }
    }
}

/// The thread's main loop, which runs until the channel closes.
fn serve(
    slot: usize,
    queue: &Receiver<Target>,
    connector: &Connector,
    timeout: Duration,
    mailbox: &Mailbox,
) {
    let mut open: Option<LeaderConnection> = None;
    for (address, cluster, state, is_pending) in queue {
        let kept = open.take_if(|connection| connection.address == address);
        // The leader may have closed an idle connection.
        let serve = kept.and_then(|mut connection| Some((connection.ask(state).ok()?, connection)));
        let serve = match serve {
            Some(serve) => Ok(serve),
            None => LeaderConnection::open(connector, address, cluster, timeout)
                .and_then(|mut connection| Ok((connection.ask(state)?, connection))),
        };
        let index = match serve {
            Ok((index, connection)) => {
                // Reconnect after "not leader", because the leader's host name may have resolved to another node.
                open = (index != Err(NoReadIndex::Later)).then_some(connection);
                index
            }
            Err(error) => {
                log::debug!("cannot get the read index from the leader: {error}");
                Err(NoReadIndex::Later)
            }
        };
        if is_pending.swap(false, Ordering::SeqCst) {
            mailbox.report(Input::ReadIndex(slot, index));
        }
    }
}

impl LeaderConnection {
    fn open(
        connector: &Connector,
        address: String,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> io::Result<LeaderConnection> {
        let mut connector = connector.clone();
        connector.cluster = cluster;
        let mut link = connector.open_as_client(&address, timeout)?;
        if cluster.is_some() && meet(cluster, probe::cluster_of(&mut link)?) != Meeting::Same {
            return Err(probe::foreign());
        }
        Ok(LeaderConnection { address, link })
    }

    fn ask(&mut self, state: Option<FollowerState>) -> io::Result<Result<u64, NoReadIndex>> {
        let mut serve = Err(NoReadIndex::Unsupported);
        let request = state.map_or(Request::ReadIndex, Request::FollowerReadIndex);
        probe::exchange(&mut self.link, &[request], |response| {
            serve = match response {
                Response::Metadata { failure_domain, .. } => Ok(failure_domain),
                Response::Failure { code, .. } if code == NOT_LEADER.code => {
                    Err(NoReadIndex::Later)
                }
                // C dqlite either rejects the schema or mistakes the request for LEADER.
                _ => Err(NoReadIndex::Unsupported),
            };
            Ok(())
        })?;
        Ok(serve)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use dq_wire::Header;

    use super::*;
    use crate::io::mailbox::Mail;
    use crate::io::net::dial::PlainDialer;

    /// Reads a request and sends `response`.
    fn serve_one(stream: &mut TcpStream, response: &Response<'_>) {
        let mut request = [0; Header::SIZE + 8];
        stream.read_exact(&mut request).expect("a request");
        let header = Header::decode(&request).expect("a header");
        let asked = Request::decode(&header, &request[Header::SIZE..]);
        assert_eq!(asked, Ok(Request::ReadIndex));
        let mut bytes = Vec::new();
        response.encode(&mut bytes);
        stream.write_all(&bytes).expect("it is read");
    }

    fn accept(listener: &TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().expect("a connection");
        stream.read_exact(&mut [0; 8]).expect("the protocol");
        stream
    }

    #[test]
    fn client_reuses_connection_and_classifies_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        let leader = std::thread::spawn(move || {
            let failure = |code| Response::Failure { code, message: b"" };
            let index = Response::Metadata {
                failure_domain: 7,
                weight: 1,
            };
            let mut stream = accept(&listener);
            serve_one(&mut stream, &index);
            serve_one(&mut stream, &failure(NOT_LEADER.code));
            drop(stream);
            // C dqlite's response to an unknown schema.
            serve_one(&mut accept(&listener), &failure(1005));
        });
        let (mailbox, mail) = Mailbox::detached();
        let connector = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
        let mut read_index = ReadIndexClient::new(connector, 3000, mailbox);
        let mut ask = || {
            read_index.ask(0, address.clone(), None, None);
            match mail.recv() {
                Ok(Mail::Input(Input::ReadIndex(0, serve))) => serve,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(ask(), Ok(7));
        assert_eq!(ask(), Err(NoReadIndex::Later));
        assert_eq!(ask(), Err(NoReadIndex::Unsupported));
        leader.join().expect("no panic");
        assert_eq!(ask(), Err(NoReadIndex::Later), "nothing listens");
    }

    #[test]
    fn leader_change_fails_request_in_flight() {
        let listen = || TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = |at: &TcpListener| at.local_addr().expect("it is bound").to_string();
        let index = |failure_domain| Response::Metadata {
            failure_domain,
            weight: 1,
        };
        let (old, new) = (listen(), listen());
        let (mailbox, mail) = Mailbox::detached();
        let connector = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
        let mut read_index = ReadIndexClient::new(connector, 3000, mailbox);
        read_index.follow(2);
        read_index.ask(0, address(&old), None, None);
        let mut late = accept(&old);
        read_index.follow(0);
        read_index.follow(2);
        assert!(mail.try_recv().is_err(), "the leader is the same");
        read_index.follow(3);
        let failed = mail.try_recv();
        assert!(matches!(
            failed,
            Ok(Mail::Input(Input::ReadIndex(0, Err(_))))
        ));

        read_index.ask(0, address(&new), None, None);
        serve_one(&mut late, &index(7));
        assert_eq!(late.read(&mut [0]).expect("the thread ends"), 0);
        serve_one(&mut accept(&new), &index(9));
        assert!(matches!(
            mail.recv(),
            Ok(Mail::Input(Input::ReadIndex(0, Ok(9))))
        ));
    }
}
