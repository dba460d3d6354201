//! Failover detection: closes connections to an unresponsive leader once another node has replaced it.
//!
//! ```text
//!   a request is overdue ── heartbeat on another connection ── answered: the statement is just slow
//!                                │ no response
//!                                v
//!                           search for the leader ── the same node, or none: keep waiting
//!                                │ another node, which a majority confirms
//!                                v
//!                           all connections to the old leader are shut down
//! ```
//!
//! A leader that is cut off from its followers answers heartbeats until it steps down, seconds after it was replaced. So
//! it is also asked for a read index now and then. If that takes long, the other members are asked for a successor.
//!
//! A request is aborted only on proof that its server was deposed, never on a timeout. Shutting down the stream wakes
//! both threads and tasks, whether they are sending or receiving, so this covers every kind of client. An in-flight
//! request fails with an unknown outcome, because the new leader may have committed it. A leader that has stepped down is
//! left to report the outcome itself.
//!
//! There are two exceptions. A client whose embedded node has ended cannot search, so one missed heartbeat ends its
//! requests. And TCP retransmits ever more rarely while the network is cut, so a request can stay stuck for as long again.
//! A page session can resume, so its connection is shut down if the leader answers again, but not that request.
//!
//! The overhead is two atomic stores per request. The thread runs only while there are requests.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use dq_os::{lock, push_live};
use dq_wire::Request;

use super::{Connector, Discovery, Probed, deadline, register, spawn};
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::stream::Stream;

/// The check interval. A request is overdue once two checks have seen it.
const TICK: Duration = Duration::from_millis(25);

/// The interval between read index requests, which cost a round of heartbeats. An election takes at least as long.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);

/// The thread exits after this many checks with no request in flight.
const IDLE_TICKS: u32 = 8;

/// The states of [`Watched::request`].
const NONE: u8 = 0;
const SENT: u8 = 1;
const SEEN: u8 = 2;

/// How long one search lasts while a request could resume, in units of the time that a heartbeat gets. The search goes on
/// at the next check, but its probes wait for TCP too, so only a new heartbeat shows at once that the leader is back.
const SHORT_SEARCH: u32 = 4;

/// The value of [`Watched::patience_ms`] for a request that cannot resume.
const ENDLESS: u64 = u64::MAX;

/// The watched connections of one [`Discovery`].
#[derive(Default)]
pub(super) struct Watchdog {
    connections: Mutex<Vec<Weak<Watched>>>,
    /// Whether the thread exists.
    is_running: Arc<AtomicBool>,
}

/// The state that a connection shares with the watchdog.
#[derive(Debug)]
pub(crate) struct Watched {
    discovery: Weak<Discovery>,
    address: String,
    stream: Arc<Stream>,
    request: AtomicU8,
    /// How long the server must have been silent for the request to count as stuck.
    patience_ms: AtomicU64,
    silence: Mutex<Silence>,
    /// Set once the stream has been shut down.
    verdict: OnceLock<Verdict>,
    is_running: Arc<AtomicBool>,
}

/// Whether the server has missed heartbeats during a request.
#[derive(Debug, Clone, Copy)]
enum Silence {
    None,
    Since(Instant),
    /// It has for too long, and has answered one since. The request has until the next, in case the server was paused.
    Ended,
}

/// Why a connection was shut down.
#[derive(Debug)]
enum Verdict {
    /// This address has the new leader.
    Replaced(String),
    /// No leader can be found any more, for this reason.
    Abandoned(String),
    Stuck,
}

impl Watched {
    /// Lets the following requests be ended if they outlast a silence of the server that is at least this long.
    pub(crate) fn set_patience(&self, patience: Option<Duration>) {
        let ms = patience.map_or(ENDLESS, |it| it.as_millis() as u64);
        self.patience_ms.store(ms, SeqCst);
    }

    fn shut_down(&self, verdict: Verdict) {
        if self.verdict.set(verdict).is_ok() {
            self.stream.shut_down();
        }
    }

    /// Notes that a request is about to be sent.
    pub(crate) fn begin(&self) {
        self.request.store(SENT, SeqCst);
        if self.is_running.load(SeqCst) || self.is_running.swap(true, SeqCst) {
            return;
        }
        let discovery = Weak::clone(&self.discovery);
        if let Err(error) = dq_os::signals::spawn("dq-client-watchdog", move || run(&discovery)) {
            log::debug!("cannot watch the leader: cannot start a thread: {error}");
            self.is_running.store(false, SeqCst);
        }
    }

    /// Notes that the request has ended.
    pub(crate) fn end(&self) {
        self.request.store(NONE, SeqCst);
    }

    /// Returns the error for a connection that was shut down. It has the given kind if another connection may do better.
    pub(crate) fn error(&self, kind: ErrorKind) -> Option<Error> {
        let (kind, why) = match self.verdict.get()? {
            Verdict::Replaced(new) => (kind, format!("{new} has replaced it as the leader")),
            Verdict::Abandoned(ended) => (ErrorKind::Closed, ended.clone()),
            Verdict::Stuck => (kind, "only new connections reach it".to_owned()),
        };
        let message = format!("{} does not respond, and {why}", self.address);
        Some(Error::new(kind, message))
    }
}

impl Watchdog {
    /// Returns the connections that are open.
    fn connections(&self) -> Vec<Arc<Watched>> {
        let all = lock(&self.connections);
        let open = all.iter().filter_map(Weak::upgrade);
        open.filter(|conn| conn.verdict.get().is_none()).collect()
    }

    fn has_requests(&self) -> bool {
        let all = self.connections();
        all.iter().any(|conn| conn.request.load(SeqCst) != NONE)
    }

    /// Marks the requests in flight as seen. Returns the servers of those that had been seen before.
    fn overdue(&self) -> Vec<String> {
        let mut servers = Vec::new();
        for conn in self.connections() {
            let before = conn.request.compare_exchange(SENT, SEEN, SeqCst, SeqCst);
            if before.is_ok() {
                *lock(&conn.silence) = Silence::None;
            }
            if before == Err(SEEN) && !servers.contains(&conn.address) {
                servers.push(conn.address.clone());
            }
        }
        servers
    }

    /// Ends the overdue requests to a silent server, after the embedded node has ended.
    fn abandon(&self, address: &str, ended: &Error) {
        for conn in self.connections() {
            if conn.address == address && conn.request.load(SeqCst) == SEEN {
                conn.shut_down(Verdict::Abandoned(ended.to_string()));
            }
        }
    }

    /// Returns the connections to a server whose request is overdue, and could resume on another.
    fn resumable(&self, address: &str) -> Vec<Arc<Watched>> {
        let mut all = self.connections();
        all.retain(|conn| {
            conn.address == address
                && conn.request.load(SeqCst) == SEEN
                && conn.patience_ms.load(SeqCst) != ENDLESS
        });
        all
    }

    fn shut_down(&self, address: &str, successor: &str) {
        log::debug!("{address} does not respond, and {successor} has replaced it as the leader");
        for conn in self.connections() {
            if conn.address == address {
                conn.shut_down(Verdict::Replaced(successor.to_owned()));
            }
        }
    }
}

impl Connector {
    /// Returns what one of its connections shares with the watchdog.
    pub(crate) fn watched(&self, conn: &Conn) -> Weak<Watched> {
        let (all, stream) = (self.discovery.watchdog.connections(), conn.shared_stream());
        let found = all.iter().find(|it| Arc::ptr_eq(&it.stream, &stream));
        found.map(Arc::downgrade).unwrap_or_default()
    }
}

/// Watches a connection to the leader for as long as it is open.
pub(super) fn watch(discovery: &Arc<Discovery>, conn: &mut Conn) {
    let watched = Arc::new(Watched {
        discovery: Arc::downgrade(discovery),
        address: conn.address().to_owned(),
        stream: conn.shared_stream(),
        request: AtomicU8::new(NONE),
        patience_ms: AtomicU64::new(ENDLESS),
        silence: Mutex::new(Silence::None),
        verdict: OnceLock::new(),
        is_running: Arc::clone(&discovery.watchdog.is_running),
    });
    push_live(
        &mut lock(&discovery.watchdog.connections),
        Arc::downgrade(&watched),
        |it| it.strong_count() > 0,
    );
    conn.set_watched(watched);
}

fn run(discovery: &Weak<Discovery>) {
    let (mut heartbeats, mut idle_ticks, mut pause) = (None, 0, TICK);
    let mut confirm_at = deadline(CONFIRM_INTERVAL);
    loop {
        thread::sleep(pause);
        let Some(discovery) = discovery.upgrade() else {
            return;
        };
        let watchdog = &discovery.watchdog;
        pause = TICK;
        // A busy client may not open a connection for days, while its members move.
        discovery.roster.look_ahead(&discovery.config);
        let confirms = Instant::now() >= confirm_at;
        for address in watchdog.overdue() {
            match check(&discovery, &address, confirms, &mut heartbeats) {
                Ok(true) => pause = super::SUSPECT_AFTER,
                Ok(false) => {}
                Err(error) => log::debug!("{address} does not respond: {error}"),
            }
            if confirms {
                confirm_at = deadline(CONFIRM_INTERVAL);
            }
        }
        idle_ticks = if watchdog.has_requests() {
            0
        } else {
            idle_ticks + 1
        };
        if idle_ticks >= IDLE_TICKS {
            watchdog.is_running.store(false, SeqCst);
            // A request that began just before that store has not started a thread.
            if !watchdog.has_requests() || watchdog.is_running.swap(true, SeqCst) {
                return;
            }
        }
    }
}

/// Checks on a server with an overdue request, and returns whether it responds. `heartbeats` is the connection of the
/// last check. With `confirms`, a response is not enough if the server has lost its majority to another.
fn check(
    discovery: &Arc<Discovery>,
    address: &str,
    confirms: bool,
    heartbeats: &mut Option<Conn>,
) -> Result<bool> {
    // A single-member cluster has no node to fail over to.
    let members = discovery.members();
    let is_alone = matches!(&members, Ok(all) if all.iter().all(|it| it == address));
    let can_resume = !discovery.watchdog.resumable(address).is_empty();
    if is_alone && !can_resume {
        return Ok(true);
    }
    let open = heartbeats.take().filter(|conn| conn.address() == address);
    let sent = Instant::now();
    if let Ok(mut conn) = heartbeat(discovery, address, open) {
        record_answer(discovery, address);
        match (confirms && !is_alone).then(|| conn.call(&Request::ReadIndex).map(drop)) {
            None | Some(Ok(())) => *heartbeats = Some(conn),
            Some(Err(error)) if error.kind() == ErrorKind::Timeout => {
                if let Some(successor) = find_successor(discovery, address)? {
                    lock(&discovery.state).leader = Some(successor.clone());
                    discovery.watchdog.shut_down(address, &successor);
                    return Ok(false);
                }
            }
            // It has stepped down, or runs C dqlite.
            Some(Err(_)) => {}
        }
        return Ok(true);
    }
    discovery.forget_leader(address);
    if let Some(ended) = members.err().filter(|it| it.kind() == ErrorKind::Closed) {
        discovery.watchdog.abandon(address, &ended);
        return Err(ended);
    }
    for conn in discovery.watchdog.resumable(address) {
        let mut silence = lock(&conn.silence);
        if matches!(*silence, Silence::None) {
            *silence = Silence::Since(sent);
        }
    }
    let mut timeout = discovery.config.probe_timeout();
    if can_resume {
        timeout = timeout.min(SHORT_SEARCH * discovery.suspect_after());
    }
    let mut leader = discovery.find(deadline(timeout), &|| false)?;
    if leader.address() == address {
        record_answer(discovery, address);
        *heartbeats = Some(leader);
        return Ok(true);
    }
    if let Err(error) = confirm(&mut leader) {
        discovery.forget_leader(leader.address());
        return Err(error);
    }
    discovery.watchdog.shut_down(address, leader.address());
    Ok(false)
}

/// Notes that a server has answered, and ends the requests that are stuck although it does.
fn record_answer(discovery: &Discovery, address: &str) {
    for conn in discovery.watchdog.resumable(address) {
        let patience = Duration::from_millis(conn.patience_ms.load(SeqCst));
        let mut silence = lock(&conn.silence);
        match *silence {
            Silence::Since(since) if since.elapsed() >= patience => *silence = Silence::Ended,
            Silence::Since(_) | Silence::None => *silence = Silence::None,
            Silence::Ended => {
                log::debug!("{address} responds again, but not on a connection from before");
                // The probes of the search are stuck in the same way, and its rounds would skip this server.
                let mut state = lock(&discovery.state);
                state.search = None;
                state.wake_all();
                drop(state);
                conn.shut_down(Verdict::Stuck);
            }
        }
    }
}

/// Returns the address of a confirmed leader other than `old`. The ordinary search would settle for that one's claim.
fn find_successor(discovery: &Arc<Discovery>, old: &str) -> Result<Option<String>> {
    let (sender, found) = mpsc::channel();
    let mut others = BTreeSet::from_iter(discovery.members()?);
    others.remove(old);
    for member in others {
        let (discovery, old, sender) = (Arc::clone(discovery), old.to_owned(), sender.clone());
        let ask = move || {
            let probed = match discovery.probe(&member) {
                Ok(Probed::Follows(leader)) if leader.address != old => {
                    discovery.probe(&leader.address)
                }
                probed => probed,
            };
            if let Ok(Probed::Leads { mut conn, .. }) = probed
                && confirm(&mut conn).is_ok()
            {
                // Fails if another thread was faster.
                let _ = sender.send(conn.address().to_owned());
            }
        };
        spawn(ask).map_err(|error| Error::io("cannot start a thread", error))?;
    }
    drop(sender);
    let timeout = CONFIRM_INTERVAL + 2 * discovery.suspect_after();
    Ok(found.recv_timeout(timeout).ok())
}

fn heartbeat(discovery: &Discovery, address: &str, open: Option<Conn>) -> Result<Conn> {
    let timeout = discovery.suspect_after();
    let mut conn = match open {
        Some(conn) => conn,
        None => (discovery.roster).connect(&discovery.config, address, timeout, Some(timeout))?,
    };
    conn.set_timeout(Some(timeout))?;
    register(&mut conn)?;
    Ok(conn)
}

/// Confirms a node's claim to leadership with a read index request, since it could itself be a stale leader.
fn confirm(leader: &mut Conn) -> Result<()> {
    match leader.call(&Request::ReadIndex) {
        // C dqlite does not support the request, so we have to trust its claim.
        Err(error) if matches!(error.kind(), ErrorKind::Protocol | ErrorKind::Sql) => Ok(()),
        confirmed => confirmed.map(drop),
    }
}
