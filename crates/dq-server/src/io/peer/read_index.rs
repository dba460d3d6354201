//! Requests the read index from the leader over the client protocol. A node serves one request of a connection at
//! a time, so each slot has its own persistent connection. The event loop writes and reads them. Only dialling takes a thread.
//!
//! It is not a Raft message, because C dqlite closes a Raft stream that carries an unknown message, but merely returns an
//! error for an unknown client request.

use std::io;
use std::time::Duration;

use dq_raft::log::identity::ClusterId;
use dq_wire::request::FollowerState;
use dq_wire::{Header, Request, Response};
use mio::{Registry, Token};

use super::probe::{self, RESPONSE_BYTES_MAX};
use crate::error::NOT_LEADER;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::net::dial::{Connector, Link};
use crate::io::net::listener::Stream;
use crate::io::net::socket::Socket;
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::raft::cluster_identity::{Meeting, meet};
use crate::node::request::read_confirmation::{NoReadIndex, READ_INDEX_SLOTS};

/// The lower and upper bound for the request timeout.
const TIMEOUT_MS: (u64, u64) = (100, 3000);

/// The token of the first slot's connection. The others follow, far above the ids of connections.
pub(crate) const FIRST_TOKEN: usize = usize::MAX - READ_INDEX_SLOTS;

/// Sends read index requests to the leader. The node has at most one in flight per slot, and gets one result for each, as mail.
#[derive(Debug)]
pub(crate) struct ReadIndexClient {
    connector: Connector,
    timeout_ms: u64,
    mailbox: Mailbox,
    slots: [Slot; READ_INDEX_SLOTS],
    /// The id of the last known leader.
    leader: u64,
    /// How many dials have been started.
    dials: u64,
    /// No request times out before this time.
    deadline: Option<u64>,
}

/// A request for the read index.
#[derive(Debug)]
pub(crate) struct Question {
    /// The address of the leader.
    pub address: String,
    /// The cluster that it has to belong to.
    pub cluster: Option<ClusterId>,
    pub state: Option<FollowerState>,
}

#[derive(Debug, Default)]
struct Slot {
    /// It is closed whenever a request fails, so a late response is never mistaken for the response to the next one.
    connection: Option<Connection>,
    request: Option<(Question, Stage)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The dial with this number is running.
    Dialling(u64),
    Sent {
        until: u64,
        /// The connection was idle before, so the leader may have closed it meanwhile.
        was_idle: bool,
    },
}

#[derive(Debug)]
struct Connection {
    address: String,
    socket: Socket,
    received: Vec<u8>,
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
            timeout_ms: election_timeout_ms.clamp(least, most),
            mailbox,
            slots: Default::default(),
            leader: 0,
            dials: 0,
            deadline: None,
        }
    }

    /// Records the node's leader, or 0 if it knows none. A request in flight to an earlier leader fails immediately, since that
    /// leader may never respond.
    pub(crate) fn follow(&mut self, leader: u64) {
        if leader != 0 && std::mem::replace(&mut self.leader, leader) != leader {
            (0..READ_INDEX_SLOTS).for_each(|slot| self.finish(slot, Err(NoReadIndex::Later)));
        }
    }

    /// Sends a request in a slot that is free.
    pub(crate) fn ask(&mut self, now: u64, slot: usize, question: Question, registry: &Registry) {
        match &self.slots[slot].connection {
            Some(connection) if connection.address == question.address => {
                self.send(now, slot, (question, true), registry)
            }
            _ => self.dial(slot, question),
        }
    }

    fn dial(&mut self, slot: usize, question: Question) {
        self.dials += 1;
        let (number, address, mailbox) =
            (self.dials, question.address.clone(), self.mailbox.clone());
        let (mut connector, timeout) = (
            self.connector.clone(),
            Duration::from_millis(self.timeout_ms),
        );
        connector.cluster = question.cluster;
        self.slots[slot] = Slot {
            connection: None,
            request: Some((question, Stage::Dialling(number))),
        };
        let dial = move || {
            mailbox.send(Mail::LeaderDialled(
                number,
                open(&connector, &address, timeout),
            ));
        };
        if let Err(error) = threads::spawn("dq-dial-leader", &self.mailbox, dial) {
            log::warn!("cannot ask the leader for its read index: cannot start a thread: {error}");
            self.finish(slot, Err(NoReadIndex::Later));
        }
    }

    /// Handles the result of a dial, unless its request has failed meanwhile.
    pub(crate) fn dialled(
        &mut self,
        now: u64,
        number: u64,
        link: io::Result<Link>,
        registry: &Registry,
    ) {
        let awaits =
            |slot: &Slot| matches!(slot.request, Some((_, Stage::Dialling(it))) if it == number);
        let Some(slot) = self.slots.iter().position(awaits) else {
            return;
        };
        let socket = link.and_then(Link::into_parts).and_then(|(stream, tls)| {
            let mut socket = Socket::new(Stream::Tcp(mio::net::TcpStream::from_std(stream)), tls);
            socket.register(registry, Token(FIRST_TOKEN + slot))?;
            Ok(socket)
        });
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => return self.broke(slot, &error),
        };
        let (question, _) = self.slots[slot]
            .request
            .take()
            .expect("it waits for this dial");
        self.slots[slot].connection = Some(Connection {
            address: question.address.clone(),
            socket,
            received: Vec::new(),
        });
        self.send(now, slot, (question, false), registry);
    }

    fn send(
        &mut self,
        now: u64,
        slot: usize,
        (question, was_idle): (Question, bool),
        registry: &Registry,
    ) {
        let mut bytes = Vec::new();
        (question
            .state
            .map_or(Request::ReadIndex, Request::FollowerReadIndex))
        .encode(&mut bytes);
        let (
            until,
            Slot {
                connection,
                request,
            },
        ) = (now + self.timeout_ms, &mut self.slots[slot]);
        *request = Some((question, Stage::Sent { until, was_idle }));
        self.deadline.get_or_insert(until);
        let socket = &mut connection.as_mut().expect("the slot is connected").socket;
        socket.push(bytes.into());
        if let Err(error) = socket.flush_watched(registry) {
            self.broke(slot, &error);
        }
    }

    /// Handles an event on a slot's connection.
    pub(crate) fn event(&mut self, slot: usize, registry: &Registry) {
        let Slot {
            connection: Some(connection),
            request,
        } = &mut self.slots[slot]
        else {
            return;
        };
        let flushed = connection.socket.flush_watched(registry);
        match flushed.and_then(|()| connection.receive()) {
            Ok(None) => {}
            Ok(Some(index)) if request.is_some() => self.finish(slot, index),
            Ok(Some(_)) => self.broke(slot, &io::Error::other("a response without a request")),
            Err(error) => self.broke(slot, &error),
        }
    }

    /// Returns the time at which [`ReadIndexClient::tick`] is due.
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.deadline
    }

    /// Fails the requests that have timed out.
    pub(crate) fn tick(&mut self, now: u64) {
        if self.deadline.take_if(|at| *at <= now).is_none() {
            return;
        }
        for slot in 0..READ_INDEX_SLOTS {
            match self.slots[slot].request {
                Some((_, Stage::Sent { until, .. })) if until <= now => {
                    self.finish(slot, Err(NoReadIndex::Later))
                }
                Some((_, Stage::Sent { until, .. })) => {
                    self.deadline = Some(self.deadline.map_or(until, |at| at.min(until)))
                }
                _ => {}
            }
        }
    }

    fn broke(&mut self, slot: usize, error: &io::Error) {
        let was_idle = |(_, stage): &mut (Question, Stage)| {
            matches!(stage, Stage::Sent { was_idle: true, .. })
        };
        if let Some((question, _)) = self.slots[slot].request.take_if(was_idle) {
            return self.dial(slot, question);
        }
        log::debug!("cannot get the read index from the leader: {error}");
        self.finish(slot, Err(NoReadIndex::Later));
    }

    /// Reports the result of a slot's request, if it has one.
    fn finish(&mut self, slot: usize, index: Result<u64, NoReadIndex>) {
        // This includes "not leader", because the leader's host name may have resolved to another node.
        if index == Err(NoReadIndex::Later) {
            self.slots[slot].connection = None;
        }
        if self.slots[slot].request.take().is_some() {
            self.mailbox.report(Input::ReadIndex(slot, index));
        }
    }
}

fn open(connector: &Connector, address: &str, timeout: Duration) -> io::Result<Link> {
    let (mut link, cluster) = (
        connector.open_as_client(address, timeout)?,
        connector.cluster,
    );
    if cluster.is_some() && meet(cluster, probe::cluster_of(&mut link)?) != Meeting::Same {
        return Err(probe::foreign());
    }
    Ok(link)
}

impl Connection {
    /// Reads what has arrived, and returns the response once it is complete.
    fn receive(&mut self) -> io::Result<Option<Result<u64, NoReadIndex>>> {
        let mut buffer = [0; 256];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.received.extend(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.socket.has_more(false) => continue,
                Err(_) => return Ok(None),
            }
            let Some((head, body)) = self.received.split_at_checked(Header::SIZE) else {
                continue;
            };
            let header = Header::decode(head).map_err(io::Error::other)?;
            let size = header
                .checked_body_size(RESPONSE_BYTES_MAX)
                .map_err(io::Error::other)?;
            if body.len() < size {
                continue;
            }
            let index = match Response::decode(&header, &body[..size]).map_err(io::Error::other)? {
                Response::Metadata { failure_domain, .. } => Ok(failure_domain),
                Response::Failure { code, .. } if code == NOT_LEADER.code => {
                    Err(NoReadIndex::Later)
                }
                // C dqlite either rejects the schema or mistakes the request for LEADER.
                _ => Err(NoReadIndex::Unsupported),
            };
            self.received.clear();
            return Ok(Some(index));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::Arc;

    use super::*;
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

    fn index(failure_domain: u64) -> Response<'static> {
        let weight = 1;
        Response::Metadata {
            failure_domain,
            weight,
        }
    }

    fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        (listener, address)
    }

    /// A client with the parts of an event loop that it needs. Its time stands at 0.
    struct Fixture {
        poll: mio::Poll,
        mail: crossbeam_channel::Receiver<Mail>,
        client: ReadIndexClient,
    }

    impl Fixture {
        fn new() -> Fixture {
            let (mailbox, mail) = Mailbox::detached();
            let connector = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
            let client = ReadIndexClient::new(connector, 3000, mailbox);
            let poll = mio::Poll::new().expect("made");
            Fixture { poll, mail, client }
        }

        fn ask(&mut self, address: &str) {
            let (address, cluster, state) = (address.to_owned(), None, None);
            let question = Question {
                address,
                cluster,
                state,
            };
            self.client.ask(0, 0, question, self.poll.registry());
        }

        /// Runs the loop until it has handled one mail, and returns that if it is a result.
        fn next(&mut self) -> Option<Result<u64, NoReadIndex>> {
            let mut events = mio::Events::with_capacity(8);
            loop {
                match self.mail.try_recv() {
                    Ok(Mail::Input(Input::ReadIndex(0, index))) => return Some(index),
                    Ok(Mail::LeaderDialled(number, link)) => {
                        self.client.dialled(0, number, link, self.poll.registry());
                        return None;
                    }
                    Ok(other) => panic!("{other:?}"),
                    Err(_) => {}
                }
                self.poll
                    .poll(&mut events, Some(Duration::from_millis(1)))
                    .expect("polled");
                for event in &events {
                    self.client
                        .event(event.token().0 - FIRST_TOKEN, self.poll.registry());
                }
            }
        }

        fn result(&mut self) -> Result<u64, NoReadIndex> {
            std::iter::repeat_with(|| self.next())
                .flatten()
                .next()
                .expect("it repeats")
        }
    }

    #[test]
    fn client_reuses_connection_and_classifies_responses() {
        let (listener, address) = listen();
        let leader = std::thread::spawn(move || {
            let failure = |code| Response::Failure { code, message: b"" };
            let mut stream = accept(&listener);
            serve_one(&mut stream, &index(7));
            serve_one(&mut stream, &failure(NOT_LEADER.code));
            drop(stream);
            // C dqlite's response to an unknown schema.
            serve_one(&mut accept(&listener), &failure(1005));
            serve_one(&mut accept(&listener), &index(8));
        });
        let mut fixture = Fixture::new();
        let mut ask = || {
            fixture.ask(&address);
            fixture.result()
        };
        assert_eq!(ask(), Ok(7));
        assert_eq!(ask(), Err(NoReadIndex::Later));
        assert_eq!(ask(), Err(NoReadIndex::Unsupported));
        assert_eq!(ask(), Ok(8), "the leader has closed the idle connection");
        leader.join().expect("no panic");
        assert_eq!(ask(), Err(NoReadIndex::Later), "nothing listens");
    }

    #[test]
    fn leader_change_fails_request_in_flight() {
        let ((old, old_address), (new, new_address)) = (listen(), listen());
        let mut fixture = Fixture::new();
        fixture.client.follow(2);
        fixture.ask(&old_address);
        assert_eq!(fixture.next(), None);
        let mut late = accept(&old);
        serve_one(&mut late, &index(7));
        fixture.client.follow(0);
        fixture.client.follow(2);
        assert!(fixture.mail.is_empty(), "the leader is the same");
        fixture.client.follow(3);
        assert_eq!(fixture.next(), Some(Err(NoReadIndex::Later)));

        fixture.ask(&new_address);
        assert_eq!(fixture.next(), None);
        serve_one(&mut accept(&new), &index(9));
        assert_eq!(fixture.result(), Ok(9));
    }

    #[test]
    fn silent_leader_times_out_and_loses_its_connection() {
        let (listener, address) = listen();
        let mut fixture = Fixture::new();
        fixture.ask(&address);
        assert_eq!(fixture.next(), None);
        let mut silent = accept(&listener);
        assert_eq!(fixture.client.deadline(), Some(3000));
        fixture.client.tick(2999);
        assert!(fixture.mail.is_empty());
        fixture.client.tick(3000);
        assert_eq!(fixture.next(), Some(Err(NoReadIndex::Later)));
        assert_eq!(fixture.client.deadline(), None);
        let request = silent.read_to_end(&mut Vec::new()).expect("it is closed");
        assert_eq!(request, Header::SIZE + 8);
    }
}
