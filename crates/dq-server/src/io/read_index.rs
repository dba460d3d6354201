//! Requests the leader's read index, over the client protocol, on a thread that keeps its connection.

use std::io;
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

/// Lower and upper bound of the time that the leader may take to answer.
const PATIENCE_MS: (u64, u64) = (100, 3000);

/// The address of the leader, and the identity of its cluster.
type Question = (String, Option<ClusterId>);

/// Requests to the leader; the node makes one at a time.
#[derive(Debug)]
pub(crate) struct Questions {
    way: Connector,
    patience: Duration,
    mailbox: Mailbox,
    /// The thread, once there was a request.
    thread: Option<Sender<Question>>,
}

/// An open connection to a leader.
#[derive(Debug)]
struct Line {
    address: String,
    link: Link,
}

impl Questions {
    /// Creates the queue; the thread starts with the first request. A leader that does not answer within an election
    /// timeout most likely no longer leads.
    pub(crate) fn new(way: Connector, election_timeout_ms: u64, mailbox: Mailbox) -> Questions {
        let (least, most) = PATIENCE_MS;
        Questions {
            way,
            patience: Duration::from_millis(election_timeout_ms.clamp(least, most)),
            mailbox,
            thread: None,
        }
    }

    /// Sends a request to the leader at this address, if it is of this cluster; the answer comes as mail.
    pub(crate) fn ask(&mut self, address: String, cluster: Option<ClusterId>) {
        if self.thread.is_none() {
            self.thread = self.start();
        }
        let question = (address, cluster);
        let thread = self.thread.as_ref();
        if thread.is_none_or(|thread| thread.send(question).is_err()) {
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

/// Sends requests to leaders until there are no more.
fn answer(queue: &Receiver<Question>, way: &Connector, patience: Duration, mailbox: &Mailbox) {
    let mut open: Option<Line> = None;
    for (address, cluster) in queue {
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
                // The leader's name may have led to another node, so it is resolved again.
                open = (index != Err(NoReadIndex::Later)).then_some(line);
                index
            }
            Err(error) => {
                log::debug!("the leader does not say what is newest: {error}");
                Err(NoReadIndex::Later)
            }
        };
        mailbox.report(Input::ReadIndex(index));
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
                // C dqlite refuses the schema, or takes it for LEADER.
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
    use std::sync::Arc;

    use dq_wire::Header;

    use super::*;
    use crate::io::dial::PlainDialer;
    use crate::io::mailbox::Mail;

    /// Reads a request, and answers it.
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
    fn a_connection_is_kept_until_it_breaks_and_each_answer_is_told_apart() {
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
            // C dqlite's answer to an unknown schema.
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
}
