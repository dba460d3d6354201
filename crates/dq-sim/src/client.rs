//! A simulated client, which speaks the wire protocol on one link.
//!
//! Workloads are `async` functions that the world polls whenever something happens to their client. Nothing else wakes
//! them, so there is no executor and the waker is a no-op.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use dq_raft::testing::rng::Rng;
use dq_server::internals::node::Input;
use dq_wire::{PROTOCOL_V1, ParamsBuf, Request, Value, ValueRef};

use crate::checks::history::{History, Outcome};
use crate::plan::MS;
use crate::workload::pages::Observations;
pub(crate) use replies::{Failure, Reply, take_reply};
use replies::{Frame, take_frame};
pub(crate) use sql::params;

mod pages;
mod replies;
mod sql;

/// An action that a client requests from the world.
#[derive(Debug)]
pub(crate) enum Command {
    /// Open a link to a node, by its address.
    Connect(String),
    Send(Bytes),
    /// Delay what was just sent by this much more.
    Delay(u64),
    Close,
    /// Poll again at this time.
    WakeAt(u64),
}

/// An event on a client's link.
#[derive(Debug)]
pub(crate) enum Incoming {
    Connected,
    Bytes(Bytes),
    /// The link broke or could not be opened.
    Broken,
}

/// The phase of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The cluster is being formed.
    #[default]
    Setup,
    /// Faults happen.
    Chaos,
    /// Faults have ended; the cluster has to work again.
    Healing,
    /// Clients finish.
    Stopping,
    /// The databases are read and checked.
    Verify,
    Done,
}

/// State that all clients of a run share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) phase: Phase,
    /// The nodes' addresses, node 1 first.
    pub(crate) addresses: Vec<String>,
    /// The nodes' ids, in the same order. A replaced node has a new one.
    pub(crate) ids: Vec<u64>,
    /// Nodes that have to be added before they start.
    pub(crate) outside: BTreeSet<u64>,
    /// Members excluded by a recovery that have not returned yet.
    pub(crate) left_out: BTreeSet<u64>,
    /// A member must be removed and another one added.
    pub(crate) needs_reconfiguration: bool,
    /// The clients' operation histories, by database.
    pub(crate) histories: BTreeMap<&'static str, History>,
    pub(crate) formed: bool,
    /// The backup location is another cluster's, and the administrator has yet to begin its restore.
    pub(crate) awaits_restore: bool,
    /// All nodes are voters again.
    pub(crate) restored: bool,
    /// The final reads are complete.
    pub(crate) verified: bool,
    /// Operations completed since the faults ended, by client.
    pub(crate) response_counts: Vec<u64>,
    /// Clients that have finished.
    pub(crate) ended: usize,
    /// Number of acknowledged database deletions.
    pub(crate) deleted: u64,
    /// What page clients are checked against, and what they have done.
    pub(crate) pages: Observations,
    /// Coverage counters of the other clients.
    pub(crate) events: BTreeMap<&'static str, u64>,
    /// Responses to HANDOVER, each with the node and the incarnation that has asked.
    pub(crate) handovers: Vec<(usize, u64, Input<'static>)>,
    /// See [`Plan::bursts`](crate::Plan::bursts).
    pub(crate) bursts: (u64, u64),
    /// Print requests and responses.
    pub(crate) verbose: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Closed,
    Connecting,
    Up,
}

/// The client's side of its link.
#[derive(Debug)]
pub(crate) struct Port {
    /// The virtual time in microseconds.
    pub(crate) now: u64,
    /// Actions for the world.
    pub(crate) commands: Vec<Command>,
    /// The deadline of the current wait. An earlier wakeup belongs to a previous wait.
    pub(crate) until: u64,
    rng: Rng,
    state: State,
    buffer: BytesMut,
    open: bool,
    hint: Option<String>,
}

impl Port {
    /// Returns a client without a link.
    pub(crate) fn new(rng: Rng) -> Port {
        Port {
            now: 0,
            commands: Vec::new(),
            until: 0,
            rng,
            state: State::Closed,
            buffer: BytesMut::new(),
            open: false,
            hint: None,
        }
    }

    /// Handles an event on the link.
    pub(crate) fn take(&mut self, incoming: Incoming) {
        match incoming {
            Incoming::Connected => self.state = State::Up,
            Incoming::Bytes(bytes) => self.buffer.extend_from_slice(&bytes),
            Incoming::Broken => {
                self.state = State::Closed;
                self.open = false;
            }
        }
    }
}

/// The result of a request that an INTERRUPT followed.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    /// The rows received.
    pub(crate) rows: Vec<Vec<Value>>,
    /// The request's final response, or `None` if its rows were cut short.
    pub(crate) end: Option<Result<Reply, Failure>>,
}

/// A client, as its workload sees it.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    pub(crate) index: usize,
    /// The database that it opens.
    pub(crate) database: &'static str,
    /// The VFS name with which it opens the database.
    pub(crate) vfs: &'static [u8],
    pub(crate) port: Rc<RefCell<Port>>,
    pub(crate) shared: Rc<RefCell<Shared>>,
    /// The request timeout.
    pub(crate) timeout: u64,
    /// Keep the link open when the node closes the database.
    pub(crate) sticky: bool,
}

impl Client {
    pub(crate) fn phase(&self) -> Phase {
        self.shared.borrow().phase
    }

    /// Returns whether the workload may continue.
    pub(crate) fn should_continue(&self) -> bool {
        self.phase() < Phase::Stopping
    }

    /// Returns the virtual time in microseconds.
    pub(crate) fn now(&self) -> u64 {
        self.port.borrow().now
    }

    /// Returns a random number below `end`.
    pub(crate) fn below(&self, end: u64) -> u64 {
        self.port.borrow_mut().rng.below(end)
    }

    /// Runs `act` on the history of its database.
    pub(crate) fn history<T>(&self, act: impl FnOnce(&mut History) -> T) -> T {
        let histories = &mut self.shared.borrow_mut().histories;
        act(histories.entry(self.database).or_default())
    }

    /// Advances the history's logical clock and returns its value.
    pub(crate) fn tick(&self) -> u64 {
        self.history(History::tick)
    }

    /// Reports a consistency violation.
    pub(crate) fn report_violation(&self, what: impl Into<String>) {
        self.history(|h| h.report_violation(what.into()));
    }

    /// Allocates a token and records the start of its INSERT.
    pub(crate) fn begin_token(&self) -> i64 {
        let token = self.history(History::unique);
        self.history(|h| h.token_began(token));
        token
    }

    /// Records the outcome of the INSERTs of these tokens.
    pub(crate) fn end_tokens(&self, tokens: &[i64], outcome: Outcome) {
        self.history(|h| {
            tokens
                .iter()
                .for_each(|token| h.token_ended(*token, outcome))
        });
    }

    /// Returns the same client and link, for another database.
    pub(crate) fn with_database(&self, database: &'static str) -> Client {
        Client {
            database,
            ..self.clone()
        }
    }

    /// Counts an event that a test wants to have covered.
    pub(crate) fn count(&self, event: &'static str) {
        *self.shared.borrow_mut().events.entry(event).or_default() += 1;
    }

    /// Counts a completed operation, for the liveness check.
    pub(crate) fn progress(&self) {
        self.shared.borrow_mut().response_counts[self.index] += 1;
    }

    pub(crate) async fn sleep(&self, micros: u64) {
        let until = self.now() + micros;
        self.wait(until, |_| None::<()>).await;
    }

    /// Sleeps for a random think time averaging `mean`, and then until the next burst if this one is over.
    pub(crate) async fn think(&self, mean: u64) {
        let micros = self.below(2 * mean) + 1;
        self.sleep(micros).await;
        let (period, busy) = self.shared.borrow().bursts;
        let past = self.now() % period;
        if past >= busy {
            let micros = period - past + self.below(busy);
            self.sleep(micros).await;
        }
    }

    /// Backs off after a conflict. Most transactions conflict during a burst, so once the faults have ended, the
    /// backoff is long enough to outlast it.
    pub(crate) async fn back_off(&self, mean: u64) {
        if self.phase() <= Phase::Chaos {
            return self.think(mean).await;
        }
        let micros = self.below(2 * mean.max(30 * MS)) + MS;
        self.sleep(micros).await;
    }

    /// Waits until the closure returns a value or the deadline passes.
    async fn wait<T>(
        &self,
        until: u64,
        mut check: impl FnMut(&mut Port) -> Option<T>,
    ) -> Option<T> {
        {
            let port = &mut *self.port.borrow_mut();
            port.until = until;
            port.commands.push(Command::WakeAt(until));
        }
        poll_fn(|_| {
            let port = &mut *self.port.borrow_mut();
            match check(port) {
                Some(found) => Poll::Ready(Some(found)),
                None if port.now >= until => Poll::Ready(None),
                None => Poll::Pending,
            }
        })
        .await
    }

    pub(crate) fn close(&self) {
        let port = &mut *self.port.borrow_mut();
        port.commands.push(Command::Close);
        port.state = State::Closed;
        port.open = false;
        port.buffer.clear();
    }

    /// Opens a link to this node, in one attempt.
    pub(crate) async fn connect(&self, address: &str) -> bool {
        self.close();
        {
            let port = &mut *self.port.borrow_mut();
            port.state = State::Connecting;
            port.commands.push(Command::Connect(address.to_owned()));
        }
        let ended = |port: &mut Port| (port.state != State::Connecting).then_some(port.state);
        if self.wait(self.now() + self.timeout, ended).await != Some(State::Up) {
            self.close();
            return false;
        }
        self.send(PROTOCOL_V1.to_le_bytes().to_vec()).is_ok()
    }

    /// Sends a request and waits for its response. Closes the link on a timeout.
    pub(crate) async fn call(&self, request: &Request<'_>) -> Result<Reply, Failure> {
        self.trace(|| {
            let text = match request {
                Request::ExecSql { sql, .. } | Request::QuerySql { sql, .. } => {
                    String::from_utf8_lossy(sql).into_owned()
                }
                other => format!("{other:?}"),
            };
            format!("sends {text:.150}")
        });
        let reply = self.round_trip(encoded(request)).await;
        self.trace(|| format!("receives {:.150}", format!("{reply:?}")));
        reply
    }

    /// Prints a trace line in verbose mode.
    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.shared.borrow().verbose {
            let now = self.now() as f64 / 1e6;
            println!("{now:>12.6} c{} {}", self.index, line());
        }
    }

    async fn round_trip(&self, request: Vec<u8>) -> Result<Reply, Failure> {
        self.send(request)?;
        let reply = self.next_reply().await;
        if let Err(failure) = &reply
            && failure.ends_session()
            && !self.sticky
        {
            self.close();
        }
        reply
    }

    /// Sends encoded requests without waiting for earlier responses.
    pub(crate) fn send(&self, bytes: Vec<u8>) -> Result<(), Failure> {
        let port = &mut *self.port.borrow_mut();
        if port.state != State::Up {
            return Err(Failure::Unknown);
        }
        port.commands.push(Command::Send(bytes.into()));
        Ok(())
    }

    /// Sends a request that the network holds back for a while.
    pub(crate) fn send_late(&self, bytes: Vec<u8>, micros: u64) {
        if self.send(bytes).is_ok() {
            self.port.borrow_mut().commands.push(Command::Delay(micros));
        }
    }

    /// Waits for the next response, in request order. Closes the link on a timeout.
    pub(crate) async fn next_reply(&self) -> Result<Reply, Failure> {
        let until = self.now() + self.timeout;
        let mut rows = Vec::new();
        let check = |port: &mut Port| match take_reply(&mut port.buffer, &mut rows) {
            None if port.state == State::Up => None,
            reply => Some(reply),
        };
        match self.wait(until, check).await.flatten() {
            Some(Err(Failure::Unknown)) | None => {
                self.close();
                Err(Failure::Unknown)
            }
            Some(reply) => reply,
        }
    }

    /// Sends a request, then an INTERRUPT once `after` ROWS messages have arrived, and waits for the final EMPTY.
    pub(crate) async fn interrupted(
        &self,
        request: &Request<'_>,
        after: usize,
    ) -> Result<Exchange, Failure> {
        self.trace(|| format!("sends {request:?} and interrupts after {after}"));
        self.send(encoded(request))?;
        let until = self.now() + self.timeout;
        let (mut exchange, mut messages, mut interrupted) = (Exchange::default(), 0, false);
        let ended = loop {
            if !interrupted && (messages >= after || exchange.end.is_some()) {
                interrupted = true;
                // If the link is broken, the wait below ends with whatever has been received.
                let _ = self.send(encoded(&Request::Interrupt { db: 0 }));
            }
            let frame = self.wait(until, |port| match take_frame(&mut port.buffer) {
                None if port.state == State::Up => None,
                frame => Some(frame),
            });
            match frame.await.flatten() {
                Some(Frame::Rows(mut rows, done)) if exchange.end.is_none() => {
                    exchange.rows.append(&mut rows);
                    exchange.end = done.then(|| Ok(Reply::Rows(Vec::new())));
                    messages += 1;
                }
                Some(Frame::Reply(Ok(Reply::Empty))) if interrupted => break true,
                Some(Frame::Reply(reply)) if exchange.end.is_none() => {
                    exchange.end = Some(reply);
                }
                Some(frame) => {
                    self.report_violation(format!("{frame:?} after the end of a request"));
                    break false;
                }
                None => break false,
            }
        };
        self.trace(|| {
            let Exchange { rows, end } = &exchange;
            format!(
                "receives {} rows and {end:?}, all of it {ended}",
                rows.len()
            )
        });
        let refused = matches!(&exchange.end, Some(Err(failure)) if failure.ends_session());
        if refused || !ended {
            self.close();
        }
        if ended || exchange.end.is_some() {
            Ok(exchange)
        } else {
            Err(Failure::Unknown)
        }
    }
}

pub(crate) fn encoded(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    bytes
}
