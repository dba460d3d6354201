//! Passes one request to the leader and its response back, while watching the client.

use std::thread;
use std::time::{Duration, Instant};

use dq_client::relay::{Commits, Relay, Route};
use dq_client::{Error, ErrorKind, RetryOn};
use dq_wire::{Header, Request, Response};

use super::client::Client;
use super::failure::Failure;
use super::{PATIENCE, Proxy};

/// How often a request in flight checks whether it should give up.
const TICK: Duration = Duration::from_millis(100);

/// The pause after a leader has turned a new session away, as it does while it hands over.
const CONNECT_PAUSE: Duration = Duration::from_millis(10);

/// A client's request, through all its attempts.
pub(super) struct Call<'a, 'c> {
    proxy: &'a Proxy,
    route: &'a Route,
    pub(super) client: &'a mut Client<'c>,
    began: Instant,
}

/// Why an attempt has no response.
pub(super) enum Broken {
    /// The session on the leader has ended. The error has the request's outcome.
    Leader(Error),
    /// Another attempt would not help.
    Call(Failure),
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

    /// Sends a request, and passes on its response. The last part stays in the client's output, and this returns the offset
    /// at which its last message begins there. If the connection is lost, the response comes from the request's receipt.
    pub(super) fn exchange(
        &mut self,
        relay: &mut Relay,
        request: &Request<'_>,
        commits: Commits,
    ) -> Result<usize, Broken> {
        let is_query = matches!(request, Request::Query { .. } | Request::QuerySql { .. });
        relay.send(request, commits)?;
        loop {
            let error = match relay.take(&mut self.client.output) {
                Ok(Some(last)) => return Ok(last),
                Ok(None) => match self.wait(relay, is_query)? {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                Err(error) => error,
            };
            relay.recover(error, &|| self.gives_up())?;
        }
    }

    /// Like [`Call::exchange`], for a request of the proxy's own whose response is one message. Returns that message, which
    /// the client does not get.
    pub(super) fn ask(
        &mut self,
        relay: &mut Relay,
        request: &Request<'_>,
    ) -> Result<Vec<u8>, Broken> {
        let last = self.exchange(relay, request, Commits::Never)?;
        Ok(self.client.output.split_off(last))
    }

    /// Sends the rows so far, passes on what the client has asked for meanwhile, and waits for either side.
    fn wait(&mut self, relay: &mut Relay, is_query: bool) -> Result<Result<(), Error>, Failure> {
        self.client.flush()?;
        if let Some(why) = self.why_hopeless() {
            return Ok(Err(Error::new(ErrorKind::NoLeader, why)));
        }
        if is_query && self.client.has_interrupt() {
            relay.interrupt();
        }
        if self.client.has_sent_all() {
            relay.half_close();
        }
        match relay.wait(self.client.interest(), TICK) {
            Ok(events) => self.client.read_ahead(events).map(Ok),
            Err(error) => Ok(Err(error)),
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
