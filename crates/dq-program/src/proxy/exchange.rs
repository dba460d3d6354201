//! Passes one request to the leader and its response back, while watching the client.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::RetryOn;
use dq_client::internals::relay::{Commits, Relay, Route};
use dq_client::{Error, ErrorKind};
use dq_wire::header::INTERRUPT_WRITE;
use dq_wire::{Header, Request, Response, RowsEncoder, RowsEnd};

use super::client::Client;
use super::failure::Failure;
use super::held::Held;
use super::{PATIENCE, Proxy};

/// How often a request in flight checks whether it should give up.
const TICK: Duration = Duration::from_millis(100);

/// The pause after a leader has turned a new session away, as it does while it hands over.
const CONNECT_PAUSE: Duration = Duration::from_millis(10);

/// How long LEADER waits for an election. Told that there is no leader, go-dqlite backs off for up to a second.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// How long it waits at most. Python asks only three times, and go-dqlite allows 15 s for the response.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(10);

/// A client's request, through all its attempts.
pub(super) struct Call<'a, 'c> {
    proxy: &'a Proxy,
    route: &'a Route,
    pub(super) client: &'a mut Client<'c>,
    pub(super) began: Instant,
}

/// Why an attempt has no response.
pub(super) enum Broken {
    /// The session on the leader has ended. The error has the request's outcome.
    Leader(Error),
    /// Another attempt would not help.
    Call(Failure),
    /// The same, but the proxy has dropped part of the response, so the session on the leader has to end.
    Response(Failure),
}

impl<'a, 'c> Call<'a, 'c> {
    pub(super) fn new(proxy: &'a Proxy, route: &'a Route, client: &'a mut Client<'c>) -> Self {
        Call {
            proxy,
            route,
            client,
            began: Instant::now(),
        }
    }

    /// Returns whether there is a leader, or one appears in time.
    ///
    /// A client that lists several proxies waits for this one's response, so a proxy that may be cut off gives it soon. It
    /// cannot always tell, which is why it also does so once the outage has lasted longer than any call waits.
    ///
    /// If all members refuse connections, they are down or behind a firewall. Go and Python ask alike, so the proxy's
    /// `address` decides: one on the program's own machine is the only one that it lists.
    pub(super) fn await_leader(&self, is_patient: bool, address: &str) -> bool {
        let is_local = (address.parse()).is_ok_and(|it: SocketAddr| it.ip().is_loopback());
        let leadership = &self.proxy.leadership;
        while !leadership.wait(LEADER_WAIT) {
            if !is_patient
                || self.route.is_cut_off(is_local)
                || self.began.elapsed() >= LEADER_WAIT_MAX
                || leadership.lost_for() >= PATIENCE
                || self.client.has_stopped_sending()
                || self.proxy.connections.is_stopping()
            {
                return false;
            }
        }
        true
    }

    /// Connects to the leader and calls `begin`, and does both again if that leader is lost meanwhile.
    pub(super) fn connect<T>(
        &self,
        mut begin: impl FnMut(Relay) -> dq_client::Result<T>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let relay = self.route.connect(deadline, &|| self.gives_up());
            match relay.and_then(&mut begin) {
                Ok(done) => return Ok(done),
                Err(error) if !RetryOn::Failover.allows(&error, true) => {
                    return Err(Failure::passed_on(error));
                }
                Err(error) if Instant::now() >= deadline || self.gives_up() => {
                    return Err(Failure::not_run(error));
                }
                Err(error) => log::debug!("cannot begin a session: {error}"),
            }
            thread::sleep(CONNECT_PAUSE);
        }
    }

    /// Sends the client's request, and passes on its response. The last part stays in the client's output, and this returns
    /// the offset at which its last message begins there. If the connection is lost, the response comes from the request's
    /// receipt.
    pub(super) fn exchange(
        &mut self,
        relay: &mut Relay,
        request: &Request<'_>,
        commits: Commits,
    ) -> Result<usize, Broken> {
        relay.send(request, commits)?;
        self.receive(relay, |client, relay| {
            if let Some(db) = client.interrupt()
                && (is_query(request) || db == INTERRUPT_WRITE)
            {
                relay.interrupt(db);
            }
            if client.has_sent_all() {
                relay.half_close();
            }
            Ok(())
        })
    }

    /// Responds as to a statement that has no rows and changes none. Returns the offset of the response.
    pub(super) fn succeed(&mut self, request: &Request<'_>) -> usize {
        let start = self.client.output.len();
        if is_query(request) {
            let rows = RowsEncoder::begin(Vec::new(), []).finish(RowsEnd::Done);
            self.client.output.extend(rows);
        } else {
            self.client.respond(&Response::Result {
                last_insert_id: 0,
                rows_affected: 0,
            });
        }
        start
    }

    /// Sends a request that commits nothing and whose response is one message. Returns that message, which the client does
    /// not get.
    pub(super) fn ask(
        &mut self,
        relay: &mut Relay,
        request: &Request<'_>,
    ) -> Result<Vec<u8>, Broken> {
        relay.send(request, Commits::Never)?;
        let last = self.receive(relay, |client, _| {
            if client.has_sent_all() && client.has_left() {
                return Err(Failure::Close);
            }
            Ok(())
        })?;
        Ok(self.client.output.split_off(last))
    }

    /// Passes on a response. Before each wait, `react` acts on what the client has sent meanwhile.
    fn receive(
        &mut self,
        relay: &mut Relay,
        react: impl Fn(&Client<'_>, &mut Relay) -> Result<(), Failure>,
    ) -> Result<usize, Broken> {
        let mut held = Held::new();
        loop {
            let taken = relay.take(&mut self.client.output);
            if relay.is_holding_back() {
                held.take(self.client)?;
            } else {
                held.release(self.client)?;
            }
            let waited = match taken {
                Ok(Some(last)) => return Ok(last),
                Ok(None) => {
                    self.client.flush().map_err(Failure::from)?;
                    react(self.client, relay)?;
                    match self.why_hopeless() {
                        Some(why) => Err(Error::new(ErrorKind::NoLeader, why)),
                        None => relay.wait(self.client.interest(), TICK),
                    }
                }
                Err(error) => Err(error),
            };
            match waited {
                Ok(events) => self.client.read_ahead(events)?,
                Err(error) => relay.recover(error, &|| self.gives_up())?,
            }
        }
    }

    /// Returns why a request should no longer wait for its response. A slow statement is no reason.
    fn why_hopeless(&self) -> Option<String> {
        if self.proxy.connections.is_out_of_time() {
            return Some("the proxy is stopping".to_owned());
        }
        let is_over =
            self.began.elapsed() >= PATIENCE && self.proxy.leadership.lost_for() >= PATIENCE;
        is_over.then(|| format!("no leader for {} s", PATIENCE.as_secs()))
    }

    fn gives_up(&self) -> bool {
        self.client.has_left() || self.why_hopeless().is_some()
    }
}

fn is_query(request: &Request<'_>) -> bool {
    matches!(request, Request::Query { .. } | Request::QuerySql { .. })
}

/// Decodes a response message. Returns `None` if there is none, or it is invalid.
pub(super) fn decode(message: &[u8]) -> Option<Response<'_>> {
    let header = Header::decode(message).ok()?;
    Response::decode(&header, &message[Header::SIZE..]).ok()
}

impl From<Error> for Broken {
    fn from(error: Error) -> Broken {
        Broken::Leader(error)
    }
}

impl From<Failure> for Broken {
    fn from(failure: Failure) -> Broken {
        Broken::Call(failure)
    }
}
