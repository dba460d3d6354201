//! Leader discovery.
//!
//! ```text
//!   last known leader ── "I am the leader" ───────────────────────────> connection
//!        │ anything else, or no response yet
//!        v
//!   a round: all members in the store, voters first, at most 10 at once
//!        ├── "I am the leader" ───────────────────────────────────────> connection
//!        ├── "B is the leader" ── B is added to the round
//!        └── anything else: recorded for the error message
//!        v
//!   the next round, until the caller's deadline
//! ```
//!
//! As in go-dqlite, a server counts as the leader if the leader address it reports equals the string that the client
//! dialled. If it reports a different one (say the store has a host name and the configuration an IP address), the
//! client dials that address and asks again. With [`Config::read_only`], the first member that knows a leader is used.
//!
//! The same round trip asks for the server's members and identity. Whatever a server says counts only if the [`Roster`]
//! admits it.
//!
//! Each probe runs on its own thread and rounds start on a timer, so an unresponsive member delays nobody: rounds skip
//! it until its probe times out. Concurrent callers share the rounds, and all wake up when one succeeds.
//!
//! [`watchdog`] handles requests that are already in flight when the leader stops responding.

pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dq_os::lock;
use dq_wire::header::CLIENT_EXACT_REFUSALS;
use dq_wire::{Request, Response};

use self::watchdog::Watchdog;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::obstacle::Obstacle;
use crate::roster::{Contact, FOREIGN, Greeting, Roster};
use crate::store::NodeStore;

/// How long a leader may take to respond, on top of the network's delay, before the other members are asked.
const SUSPECT_AFTER: Duration = Duration::from_millis(100);

/// The round trips of a probe: TCP, TLS, LEADER and CLIENT.
const PROBE_ROUND_TRIPS: u32 = 4;

/// The delay between rounds is the time without a leader divided by this. Polling therefore lengthens an outage by
/// about 3% at most, and backs off during a long one.
const BACKOFF_DIVISOR: u32 = 32;

/// A search is discarded if no caller has continued it for at least this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// Returns whether the caller has stopped waiting. It is polled once per round.
pub(crate) type IsCancelled<'a> = &'a dyn Fn() -> bool;

/// The leader, as reported by a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The leader's node ID.
    pub id: u64,
    /// The leader's address in the cluster configuration.
    pub address: String,
}

/// Opens connections to the leader, with one client's rights and timeouts.
pub(crate) struct Connector {
    pub(crate) config: Config,
    discovery: Arc<Discovery>,
}

/// Finds the leader and follows leadership changes, for any number of [`Connector`]s.
pub(crate) struct Discovery {
    /// How to reach and probe the members.
    config: Config,
    roster: Roster,
    state: Mutex<State>,
    watchdog: Watchdog,
}

#[derive(Default)]
struct State {
    leader: Option<String>,
    /// Round-trip time to the last known leader.
    round_trip: Duration,
    /// The callers that wait for a leader. Each has its own condition, so that a new connection wakes only its owner.
    waiters: Vec<Arc<Condvar>>,
    /// The connection on which a probe found the leader, kept until a caller takes it.
    found: Option<Conn>,
    search: Option<Search>,
    /// Sequence number of the current search. Late results from earlier searches may be stale, and are ignored.
    searches: u64,
}

/// The rounds since a leader last responded.
struct Search {
    began: Instant,
    last_round: Instant,
    /// The addresses of this round, and those of them that have not been probed yet.
    round: BTreeSet<String>,
    queue: VecDeque<String>,
    in_flight: BTreeSet<String>,
    /// The last error of each address, and its time. The kind is [`ErrorKind::NoLeader`] if the server has responded.
    errors: BTreeMap<String, (Error, Instant)>,
}

/// A server's response to a probe.
enum Probed {
    Leads {
        conn: Box<Conn>,
        round_trip: Duration,
    },
    Follows(Leader),
    /// It names no leader, but these members may.
    Leaderless(Vec<String>),
    Foreign(Obstacle),
}

impl Connector {
    pub(crate) fn new(config: Config, roster: Roster) -> Arc<Connector> {
        Discovery::new(config.clone(), roster).connector(config)
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.discovery.roster
    }

    /// Returns a connection to the leader. Its requests fail as soon as the watchdog finds that the leader was
    /// replaced.
    ///
    /// # Errors
    /// Returns [`ErrorKind::NoLeader`], with the last error from each address, if no leader is found before `deadline`,
    /// or as soon as all of them say that the certificate is revoked. Also fails if the store cannot be read.
    pub(crate) fn connect(&self, deadline: Instant) -> Result<Conn> {
        self.connect_unless(deadline, &|| false)
    }

    /// Like [`Connector::connect`], but a cancellation ends the search.
    pub(crate) fn connect_unless(
        &self,
        deadline: Instant,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Conn> {
        let mut conn = self
            .discovery
            .find(deadline, is_cancelled)?
            .restricted(&self.config)?;
        conn.set_timeout(self.config.request_timeout)?;
        // A read-only session is not tied to the leader.
        if !self.config.read_only {
            watchdog::watch(&self.discovery, &mut conn);
        }
        Ok(conn)
    }

    /// Forgets the last known leader if it is at this address.
    pub(crate) fn forget_leader(&self, address: &str) {
        self.discovery.forget_leader(address);
    }
}

impl Discovery {
    pub(crate) fn new(config: Config, roster: Roster) -> Arc<Discovery> {
        Arc::new(Discovery {
            config,
            roster,
            state: Mutex::default(),
            watchdog: Watchdog::default(),
        })
    }

    pub(crate) fn connector(self: &Arc<Self>, config: Config) -> Arc<Connector> {
        let discovery = Arc::clone(self);
        Arc::new(Connector { config, discovery })
    }

    fn forget_leader(&self, address: &str) {
        lock(&self.state).leader.take_if(|leader| leader == address);
    }

    /// Returns false if the current search has heard from most addresses, and none names a leader, so that the lack of one
    /// is not this client's alone.
    ///
    /// A refused connection comes from a stopped node or from a firewall. It counts if another member responds, or with
    /// `trusts_refusals`.
    pub(crate) fn is_cut_off(&self, trusts_refusals: bool) -> bool {
        let state = lock(&self.state);
        let Some(search) = &state.search else {
            return true;
        };
        let pending = search.in_flight.iter().chain(&search.queue);
        let all = BTreeSet::from_iter(search.errors.keys().chain(pending));
        let errors = || search.errors.values().map(|(error, _)| error);
        let responses = || errors().filter(|it| it.kind() == ErrorKind::NoLeader);
        let refusals = errors().filter(|it| it.is_connection_refused()).count();
        let mut heard = responses().count();
        if heard > 0 || trusts_refusals {
            heard += refusals;
        }
        // Until their election timeout, followers also name a leader that has stopped.
        let names_leader = responses().any(|it| it.obstacle() != Some(Obstacle::KnowsNoLeader));
        2 * heard <= all.len() || names_leader && refusals == 0
    }

    /// Returns the time within which a healthy leader responds to a probe.
    fn suspect_after(&self) -> Duration {
        lock(&self.state).suspect_after()
    }

    fn find(self: &Arc<Self>, deadline: Instant, is_cancelled: IsCancelled<'_>) -> Result<Conn> {
        let mut state = lock(&self.state);
        let is_first = state.waiters.is_empty();
        let changed = Arc::new(Condvar::new());
        state.waiters.push(Arc::clone(&changed));
        drop(state);
        let found = self.wait_for_leader(deadline, is_cancelled, is_first, &changed);
        let mut state = lock(&self.state);
        state.waiters.retain(|it| !Arc::ptr_eq(it, &changed));
        if state.waiters.is_empty() {
            state.found = None;
        }
        found
    }

    /// `is_urgent` is set for the first waiter, whose first round should not sit out a long backoff.
    fn wait_for_leader(
        self: &Arc<Self>,
        deadline: Instant,
        is_cancelled: IsCancelled<'_>,
        mut is_urgent: bool,
        changed: &Arc<Condvar>,
    ) -> Result<Conn> {
        let mut dial: Option<(String, Receiver<Conn>)> = None;
        let began = Instant::now();
        let mut rounds_from = began;
        let mut state = lock(&self.state);
        // Always try a known leader, even if the caller's deadline has passed.
        let deadline = match state.leader {
            Some(_) => deadline.max(rounds_from + state.suspect_after()),
            None => deadline,
        };
        loop {
            if let Some(conn) = state.found.take() {
                return Ok(conn);
            }
            match dial.as_ref().map(|(_, result)| result.try_recv()) {
                Some(Ok(conn)) => return Ok(conn),
                Some(Err(TryRecvError::Disconnected)) => dial = None,
                Some(Err(TryRecvError::Empty)) | None => {}
            }
            let now = Instant::now();
            let is_revoked = (state.search.as_ref()).is_some_and(|it| it.is_revoked_since(began));
            if now >= deadline || is_cancelled() || is_revoked {
                return Err(state.no_leader(&self.config, &self.roster));
            }
            match state.leader.clone() {
                None => rounds_from = now,
                Some(leader) if dial.as_ref().is_some_and(|(to, _)| *to == leader) => {}
                Some(leader) => {
                    dial = Some((leader.clone(), self.dial(leader, Arc::clone(changed))?));
                    rounds_from = now + state.suspect_after();
                }
            }
            let due = state.until_next_round(&self.config, now, is_urgent);
            let pause = due.max(rounds_from.saturating_duration_since(now));
            state = if pause.is_zero() {
                is_urgent = false;
                self.start_round(state)?
            } else {
                let waited = changed.wait_timeout(state, pause.min(deadline - now));
                waited.unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }

    /// Connects to the last known leader in the background. If that fails, the leader is forgotten, and the channel
    /// closes.
    fn dial(self: &Arc<Self>, address: String, caller: Arc<Condvar>) -> Result<Receiver<Conn>> {
        let (sender, result) = mpsc::channel();
        let discovery = Arc::clone(self);
        let spawned = spawn(move || {
            let probed = discovery.probe(&address);
            let mut state = lock(&discovery.state);
            let is_current = state.leader.as_ref() == Some(&address);
            match probed {
                Ok(Probed::Leads { conn, round_trip }) => {
                    if is_current {
                        (state.round_trip, state.search) = (round_trip, None);
                    }
                    // Fails if the caller no longer needs it.
                    let _ = sender.send(*conn);
                }
                _ if is_current => {
                    log::debug!("the last leader, {address}, is gone");
                    state.leader = None;
                    state.wake_all();
                }
                _ => {}
            }
            drop(sender);
            caller.notify_one();
        });
        spawned.map_err(|error| Error::io("cannot start a thread", error))?;
        Ok(result)
    }

    fn start_round<'c>(
        self: &'c Arc<Self>,
        mut state: MutexGuard<'c, State>,
    ) -> Result<MutexGuard<'c, State>> {
        state.begin_round(&self.config, Instant::now());
        // The store may block.
        drop(state);
        let members = self.members();
        let mut state = lock(&self.state);
        match members {
            Ok(members) => self.enqueue(&mut state, members),
            Err(error) => {
                // Wake the other callers so that they get this error immediately too.
                state.search = None;
                state.wake_all();
                return Err(error);
            }
        }
        Ok(state)
    }

    /// Returns the addresses to ask: voters, standbys, spares.
    fn members(&self) -> Result<Vec<String>> {
        let mut members = self.roster.get()?;
        members.sort_by_key(|member| member.role.to_wire());
        Ok(members.into_iter().map(|member| member.address).collect())
    }

    /// Adds addresses to the current round, and starts as many probes as may run.
    fn enqueue(self: &Arc<Self>, state: &mut State, addresses: impl IntoIterator<Item = String>) {
        let number = state.searches;
        let Some(search) = &mut state.search else {
            return;
        };
        for address in addresses {
            if !search.in_flight.contains(&address) && search.round.insert(address.clone()) {
                search.queue.push_back(address);
            }
        }
        while search.in_flight.len() < self.config.probes
            && let Some(address) = search.queue.pop_front()
        {
            let (discovery, target) = (Arc::clone(self), address.clone());
            match spawn(move || discovery.probe_address(number, &target)) {
                Ok(()) => drop(search.in_flight.insert(address)),
                Err(error) => {
                    let error = Error::io("cannot start a thread", error);
                    search.errors.insert(address, (error, Instant::now()));
                }
            }
        }
    }

    /// Probes one address for search `number`. If it is a name with several IP addresses, they are added to the round.
    fn probe_address(self: &Arc<Self>, number: u64, address: &str) {
        let current = || Some(lock(&self.state)).filter(|state| state.searches == number);
        let expand = || {
            let until = deadline(self.config.probe_timeout());
            let all = (self.config.names).endpoints(address, until, self.roster.old_addresses());
            if let Some(mut state) = current() {
                self.enqueue(&mut state, all);
            }
        };
        // An in-process node and a tunnel must be reachable even if DNS is down.
        let needs_lookup = self.config.entrance.is_none() && self.config.tunnel.is_none();
        if needs_lookup {
            expand();
        }
        let probed = self.probe(address);
        if !needs_lookup && !matches!(probed, Ok(Probed::Leads { .. })) {
            expand();
        }
        let Some(mut state) = current() else {
            return;
        };
        let Some(search) = &mut state.search else {
            return;
        };
        let responds = |text: &str| Error::new(ErrorKind::NoLeader, text);
        let (error, named) = match probed {
            Ok(Probed::Leads { conn, round_trip }) => {
                state.leader = Some(address.to_owned());
                (state.round_trip, state.search) = (round_trip, None);
                state.found = (!state.waiters.is_empty()).then_some(*conn);
                return state.wake_all();
            }
            Ok(Probed::Follows(Leader { address, .. })) => (
                responds(&format!("reports that {address} is the leader")),
                vec![address],
            ),
            Ok(Probed::Leaderless(members)) => (
                responds("knows no leader").with_obstacle(Some(Obstacle::KnowsNoLeader)),
                members,
            ),
            Ok(Probed::Foreign(it)) => (responds(FOREIGN).with_obstacle(Some(it)), Vec::new()),
            Err(error) => (error, Vec::new()),
        };
        log::debug!("{address}: {error}");
        search.in_flight.remove(address);
        (search.errors).insert(address.to_owned(), (error, Instant::now()));
        self.enqueue(&mut state, named);
    }

    /// Asks a server who the leader is, and registers with it if it is the leader. In read-only mode, knowing a leader
    /// is enough.
    fn probe(&self, address: &str) -> Result<Probed> {
        let (config, timeout) = (&self.config, self.config.probe_timeout());
        let mut conn = self
            .roster
            .connect(config, address, timeout, Some(timeout))?;
        let began = Instant::now();
        let mut greeting = Greeting::ask_with_leader(&mut conn)?;
        let greeted = began.elapsed();
        let contact = match receive_leader(&mut conn)? {
            Some(leader) if leader.address == address => Contact::Leader,
            Some(_) if config.read_only => Contact::Follower,
            // A proxy that has not reached its cluster yet looks like a new one.
            None if greeting.is_new() => return Ok(Probed::Leaderless(Vec::new())),
            _ if !(self.roster).admit(config, address, &greeting, Contact::Passing) => {
                return Ok(Probed::Foreign(self.roster.obstacle(&greeting)));
            }
            Some(leader) => return Ok(Probed::Follows(leader)),
            None => {
                // Only voters name the leader, and all those that the client knows may have been replaced.
                let follows = self.roster.has_cluster() && !config.read_only;
                let members = greeting.members.into_iter().filter(|_| follows);
                return Ok(Probed::Leaderless(members.map(|it| it.address).collect()));
            }
        };
        let asked = Instant::now();
        register(&mut conn)?;
        // Take the faster of the two requests, in case the server stalled during one.
        let round_trip = asked.elapsed().min(greeted);
        greeting.is_c = !conn.has_exact_refusals;
        if !self.roster.admit(config, address, &greeting, contact) {
            return Ok(Probed::Foreign(self.roster.obstacle(&greeting)));
        }
        let conn = Box::new(conn);
        Ok(Probed::Leads { conn, round_trip })
    }
}

impl Search {
    /// Returns whether every address has rejected the certificate as revoked. Earlier errors may concern another file.
    fn is_revoked_since(&self, since: Instant) -> bool {
        let is_revoked = |address: &String| {
            self.errors.get(address).is_some_and(|(error, at)| {
                *at >= since && error.obstacle() == Some(Obstacle::CertificateRevoked)
            })
        };
        let pending = self.in_flight.iter().chain(&self.queue);
        !self.errors.is_empty() && self.errors.keys().chain(pending).all(is_revoked)
    }
}

impl State {
    fn wake_all(&self) {
        self.waiters.iter().for_each(|waiter| waiter.notify_one());
    }

    fn suspect_after(&self) -> Duration {
        SUSPECT_AFTER + PROBE_ROUND_TRIPS * self.round_trip
    }

    fn until_next_round(&self, config: &Config, now: Instant, is_urgent: bool) -> Duration {
        let Some(search) = &self.search else {
            return Duration::ZERO;
        };
        let outage = search.last_round - search.began;
        let pause = backoff(config, if is_urgent { Duration::ZERO } else { outage });
        pause.saturating_sub(now - search.last_round)
    }

    fn begin_round(&mut self, config: &Config, now: Instant) {
        // An abandoned search's results are stale, so start over.
        let abandoned_after = config.backoff_max.saturating_mul(2).max(ABANDONED_AFTER);
        match &mut self.search {
            Some(search) if now - search.last_round < abandoned_after => {
                search.last_round = now;
                search.round = search.queue.iter().cloned().collect();
            }
            search => {
                self.searches += 1;
                *search = Some(Search {
                    began: now,
                    last_round: now,
                    round: BTreeSet::new(),
                    queue: VecDeque::new(),
                    in_flight: BTreeSet::new(),
                    errors: BTreeMap::new(),
                });
            }
        }
    }

    fn no_leader(&self, config: &Config, roster: &Roster) -> Error {
        // A tunnel resolves names by itself, if they are host names at all.
        let trouble = |at: &str| config.names.trouble(at).filter(|_| config.tunnel.is_none());
        let Some(search) = &self.search else {
            let trouble = self.leader.as_deref().and_then(trouble);
            let trouble = trouble.map(|it| format!(" ({it})")).unwrap_or_default();
            let message = format!("no leader: timed out waiting for a response{trouble}");
            return Error::new(ErrorKind::NoLeader, message);
        };
        let silent = |at| (at, format!("{at}: timed out waiting for a response"));
        let mut lines = BTreeMap::from_iter(search.in_flight.iter().map(silent));
        for (at, (error, _)) in &search.errors {
            // Errors of a connection begin with its address already.
            let (prefix, error) = (format!("{at}: "), error.to_string());
            lines.insert(at, format!("{prefix}{}", error.trim_start_matches(&prefix)));
        }
        for (at, line) in &mut lines {
            // The probe may still be waiting for the lookup, or have failed at an old address.
            if let Some(trouble) = trouble(at).filter(|it| !line.ends_with(it)) {
                *line = format!("{line} ({trouble})");
            }
        }
        if lines.is_empty() {
            return Error::new(ErrorKind::NoLeader, "the node store is empty");
        }
        let errors = || search.errors.values().map(|(error, _)| error);
        let responses = || errors().filter(|it| it.kind() == ErrorKind::NoLeader);
        let has_response = responses().next().is_some();
        let cause = if errors().any(Error::is_tls) && !has_response {
            "cannot connect with TLS"
        } else {
            "no leader"
        };
        let lines = Vec::from_iter(lines.into_values()).join("; ");
        // While one of its own members responds, the client only has to wait.
        let is_among_strangers =
            has_response && responses().all(|it| it.obstacle().is_some_and(Obstacle::is_foreign));
        let obstacles = errors().filter_map(Error::obstacle);
        let obstacle = (obstacles.filter(|it| is_among_strangers || !it.is_foreign())).max();
        let advice = if is_among_strangers {
            roster.advice()
        } else {
            ""
        };
        Error::new(ErrorKind::NoLeader, format!("{cause}: {lines}{advice}")).with_obstacle(obstacle)
    }
}

/// Returns the pause between two rounds, after this time without a leader.
fn backoff(config: &Config, outage: Duration) -> Duration {
    (outage / BACKOFF_DIVISOR).clamp(config.backoff_min, config.backoff_max)
}

fn spawn(probe: impl FnOnce() + Send + 'static) -> io::Result<()> {
    dq_os::signals::spawn("dq-client-probe", probe)
}

/// Sends CLIENT, which any server answers immediately and accepts repeatedly.
fn register(conn: &mut Conn) -> Result<()> {
    let id = CLIENT_EXACT_REFUSALS;
    let response = conn.call(&Request::Client { id })?.response;
    let is_echoed = response == Response::Welcome { heartbeat_ms: id };
    conn.has_exact_refusals = is_echoed;
    Ok(())
}

/// Requests the leader from a server. Only voters report one.
pub(crate) fn leader(conn: &mut Conn) -> Result<Option<Leader>> {
    conn.send(&Request::Leader)?;
    receive_leader(conn)
}

pub(crate) fn receive_leader(conn: &mut Conn) -> Result<Option<Leader>> {
    if let Response::Server { id, address } = conn.receive()?.response
        && let Ok(address) = String::from_utf8(address.to_vec())
    {
        return Ok((!address.is_empty()).then_some(Leader { id, address }));
    }
    conn.mark_broken();
    let message = "the leader's address is not valid UTF-8";
    Err(Error::new(ErrorKind::Protocol, message))
}

/// Returns the point in time after `timeout`.
pub(crate) fn deadline(timeout: Duration) -> Instant {
    let now = Instant::now();
    // Timeouts that `Instant` cannot represent become one year.
    now.checked_add(timeout)
        .unwrap_or(now + Duration::from_secs(365 * 24 * 3600))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_the_outage() {
        let config = Config::new();
        let after = |ms| backoff(&config, Duration::from_millis(ms)).as_millis();
        assert_eq!([0, 100, 640, 60_000].map(after), [10, 10, 20, 1000]);
        let (mut outage, mut rounds) = (Duration::ZERO, 0);
        while outage < Duration::from_secs(600) {
            outage += backoff(&config, outage);
            rounds += 1;
        }
        assert!(rounds < 800, "{rounds} rounds in ten minutes");
    }
}
