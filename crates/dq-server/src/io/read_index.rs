//! Requests the read index from the leader over the client protocol, using a dedicated thread with a persistent
//! connection.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dq_raft::log::identity::ClusterId;
use dq_wire::{Request, Response};

use super::dial::{Connector, Link};
use super::mailbox::Mailbox;
use super::poll;
use super::threads;
use crate::error::NOT_LEADER;
use crate::join::plan::{self, Meeting};
use crate::node::Input;
use crate::node::reads::NoReadIndex;

/// The lower and upper bound for the request timeout.
const PATIENCE_MS: (u64, u64) = (100, 3000);

/// The address of the leader, the identity of its cluster, and whether the node still waits for the response. Whoever
/// clears that flag reports the result, so a late response is never mistaken for the response to the next request.
type Question = (String, Option<ClusterId>, Arc<AtomicBool>);

/// Sends read index requests to the leader. The node has at most one in flight.
#[derive(Debug)]
pub(crate) struct Questions {
    way: Connector,
    patience: Duration,
    mailbox: Mailbox,
    /// The channel to the thread, which starts with the first request.
    thread: Option<Sender<Question>>,
    /// The flag of the last request.
    is_pending: Arc<AtomicBool>,
    /// The id of the last known leader.
    leader: u64,
}

/// An open connection to a leader.
#[derive(Debug)]
struct Line {
    address: String,
    link: Link,
}

impl Questions {
    /// Creates the client. A leader that does not respond within an election timeout has most likely lost its
    /// leadership.
    pub(crate) fn new(way: Connector, election_timeout_ms: u64, mailbox: Mailbox) -> Questions {
        let (least, most) = PATIENCE_MS;
        Questions {
            way,
            patience: Duration::from_millis(election_timeout_ms.clamp(least, most)),
            mailbox,
            thread: None,
            is_pending: Arc::default(),
            leader: 0,
        }
    }

    /// Records the node's leader, or 0 if it knows none. A request in flight to an earlier leader fails immediately. That
    /// leader may never respond, so its thread is abandoned.
    pub(crate) fn follow(&mut self, leader: u64) {
        if leader == 0 || std::mem::replace(&mut self.leader, leader) == leader {
            return;
        }
        if self.is_pending.swap(false, Ordering::SeqCst) {
            self.thread = None;
            self.mailbox
                .report(Input::ReadIndex(Err(NoReadIndex::Later)));
        }
    }

    /// Sends a request to the leader at this address, provided that it belongs to `cluster`. The response arrives as
    /// mail.
    pub(crate) fn ask(&mut self, address: String, cluster: Option<ClusterId>) {
        if self.thread.is_none() {
            self.thread = self.start();
        }
        self.is_pending = Arc::new(AtomicBool::new(true));
        let question = (address, cluster, Arc::clone(&self.is_pending));
        let thread = self.thread.as_ref();
        if thread.is_none_or(|thread| thread.send(question).is_err()) {
            self.is_pending.store(false, Ordering::SeqCst);
            self.mailbox
                .report(Input::ReadIndex(Err(NoReadIndex::Later)));
        }
    }

    fn start(&self) -> Option<Sender<Question>> {
        let (questions, queue) = unbounded();
        let (way, patience, mailbox) = (self.way.clone(), self.patience, self.mailbox.clone());
        let work = move || answer(&queue, &way, patience, &mailbox);
        match threads::spawn("dq-read-index", &self.mailbox, work) {
            Ok(_) => Some(questions),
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
fn answer(queue: &Receiver<Question>, way: &Connector, patience: Duration, mailbox: &Mailbox) {
    let mut open: Option<Line> = None;
    for (address, cluster, is_pending) in queue {
        let kept = open.take_if(|line| line.address == address);
        // The leader may have closed an idle connection.
        let answer = kept.and_then(|mut line| Some((line.ask().ok()?, line)));
        let answer = match answer {
            Some(answer) => Ok(answer),
            None => Line::open(way, address, cluster, patience)
                .and_then(|mut line| Ok((line.ask()?, line))),
        };
        let index = match answer {
            Ok((index, line)) => {
                // Reconnect after "not leader", because the leader's host name may have resolved to another node.
                open = (index != Err(NoReadIndex::Later)).then_some(line);
                index
            }
            Err(error) => {
                log::debug!("cannot get the read index from the leader: {error}");
                Err(NoReadIndex::Later)
            }
        };
        if is_pending.swap(false, Ordering::SeqCst) {
            mailbox.report(Input::ReadIndex(index));
        }
    }
}

impl Line {
    fn open(
        way: &Connector,
        address: String,
        cluster: Option<ClusterId>,
        patience: Duration,
    ) -> io::Result<Line> {
        let mut link = way.open_as_client(&address, patience)?;
        if cluster.is_some() && plan::meet(cluster, poll::cluster_of(&mut link)?) != Meeting::Same {
            return Err(poll::foreign());
        }
        Ok(Line { address, link })
    }

    fn ask(&mut self) -> io::Result<Result<u64, NoReadIndex>> {
        let mut answer = Err(NoReadIndex::Unsupported);
        poll::converse(&mut self.link, &[Request::ReadIndex], |response| {
            answer = match response {
                Response::Metadata { failure_domain, .. } => Ok(failure_domain),
                Response::Failure { code, .. } if code == NOT_LEADER.code => {
                    Err(NoReadIndex::Later)
                }
                // C dqlite either rejects the schema or mistakes the request for LEADER.
                _ => Err(NoReadIndex::Unsupported),
            };
            Ok(())
        })?;
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use dq_wire::Header;

    use super::*;
    use crate::io::dial::PlainDialer;
    use crate::io::mailbox::Mail;

    /// Reads a request and sends `response`.
    fn answer_one(stream: &mut TcpStream, response: &Response<'_>) {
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
            answer_one(&mut stream, &index);
            answer_one(&mut stream, &failure(NOT_LEADER.code));
            drop(stream);
            // C dqlite's response to an unknown schema.
            answer_one(&mut accept(&listener), &failure(1005));
        });
        let (mailbox, mail) = Mailbox::detached();
        let way = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
        let mut questions = Questions::new(way, 3000, mailbox);
        let mut ask = || {
            questions.ask(address.clone(), None);
            match mail.recv() {
                Ok(Mail::Input(Input::ReadIndex(answer))) => answer,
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
        let way = Connector::new(1, "127.0.0.1:1", Arc::new(PlainDialer), None);
        let mut questions = Questions::new(way, 3000, mailbox);
        questions.follow(2);
        questions.ask(address(&old), None);
        let mut late = accept(&old);
        questions.follow(0);
        questions.follow(2);
        assert!(mail.try_recv().is_err(), "the leader is the same");
        questions.follow(3);
        let failed = mail.try_recv();
        assert!(matches!(failed, Ok(Mail::Input(Input::ReadIndex(Err(_))))));

        questions.ask(address(&new), None);
        answer_one(&mut late, &index(7));
        assert_eq!(late.read(&mut [0]).expect("the thread ends"), 0);
        answer_one(&mut accept(&new), &index(9));
        assert!(matches!(
            mail.recv(),
            Ok(Mail::Input(Input::ReadIndex(Ok(9))))
        ));
    }
}
