//! The search for the leader.
//!
//! ```text
//!   last known leader ── "I lead" ────────────────────────────────────> connection
//!        │ no
//!        v
//!   all members of the store, voters first, at most 10 at once
//!        ├── "I lead" ──────────────────────────────────────────────> connection
//!        ├── "B leads" ── ask B ── "I lead" ───────────────────────> connection
//!        └── anything else: becomes part of the error
//!        │ no leader found
//!        v
//!   pause (10 ms, doubling up to 1 s), then again until the caller's deadline
//! ```
//!
//! This is go-dqlite's algorithm. A server leads if it reports the address that the client dialled,
//! compared as text. If the leader reports another address (the store has a host name, the
//! configuration an IP address), the client dials that one and asks again.
//!
//! With [`Config::read_only`], the first member that knows a leader is taken, whichever it is.
//!
//! A client runs only one search over all members at a time. Other threads wait for it, and then try
//! the leader that it found. When a search has ended, its remaining threads end by themselves, within
//! their time limits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use dq_wire::{Request, Response};

use crate::address::endpoints;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Result};
use crate::lock;
use crate::store::{MemStore, Member, NodeStore};

/// The leader, as reported by a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// Node id.
    pub id: u64,
    /// Address in the cluster's configuration.
    pub address: String,
}

/// Connects to the leader, again after each change of leadership.
pub(crate) struct Connector {
    pub(crate) config: Config,
    pub(crate) store: Box<dyn NodeStore>,
    /// The members that the store contained at the first search.
    seeds: Mutex<Vec<Member>>,
    last_leader: Mutex<Option<String>>,
    search: Mutex<()>,
}

impl Connector {
    pub(crate) fn new(config: Config, store: Box<dyn NodeStore>) -> Connector {
        Connector {
            config,
            store,
            seeds: Mutex::new(Vec::new()),
            last_leader: Mutex::new(None),
            search: Mutex::new(()),
        }
    }

    /// Returns a connection to the leader, ready for requests.
    ///
    /// # Errors
    /// [`ErrorKind::NoLeader`]: no leader was found before `deadline`; the message has the last error of
    /// each address. Other errors: the store cannot be read.
    pub(crate) fn connect(&self, deadline: Instant) -> Result<Conn> {
        let mut pause = self.config.backoff_min;
        let mut last_error = None;
        loop {
            let error = match self.attempt(deadline) {
                Ok(mut conn) => {
                    *lock(&self.last_leader) = Some(conn.address().to_owned());
                    conn.set_timeout(self.config.request_timeout)?;
                    return Ok(conn);
                }
                Err(error) if error.kind() != ErrorKind::NoLeader => return Err(error),
                Err(error) => error,
            };
            log::debug!("{error}");
            let now = Instant::now();
            if now >= deadline {
                // The deadline has cut this attempt short: the error of the one before has more details.
                return Err(last_error.unwrap_or(error));
            }
            thread::sleep(pause.min(deadline - now));
            pause = (pause * 2).min(self.config.backoff_max);
            last_error = Some(error);
        }
    }

    /// Forgets the last known leader, which has stopped leading.
    pub(crate) fn forget_leader(&self) {
        *lock(&self.last_leader) = None;
    }

    fn attempt(&self, deadline: Instant) -> Result<Conn> {
        let last_leader = || lock(&self.last_leader).clone();
        let before = last_leader();
        if let Some(address) = &before
            && let Some(conn) = self.try_leader(address)
        {
            return Ok(conn);
        }
        let _one_search = lock(&self.search);
        // Another thread may have found a new leader while this one waited for the lock.
        if let Some(address) = last_leader().filter(|address| Some(address) != before.as_ref())
            && let Some(conn) = self.try_leader(&address)
        {
            return Ok(conn);
        }
        let mut members = self.store.get()?;
        // The first members are always asked too: all members in the store may have left the cluster
        // since its last update.
        let mut seeds = lock(&self.seeds);
        if seeds.is_empty() {
            seeds.clone_from(&members);
        }
        let is_known = |seed: &Member| members.iter().any(|member| member.address == seed.address);
        let gone: Vec<Member> = seeds
            .iter()
            .filter(|seed| !is_known(seed))
            .cloned()
            .collect();
        members.extend(gone);
        drop(seeds);
        let end = deadline.min(self::deadline(self.config.attempt_timeout));
        search(&self.config, members, end)
    }

    fn try_leader(&self, address: &str) -> Option<Conn> {
        let asked = ask(&self.config, address);
        asked
            .and_then(|(conn, leader)| introduce(&self.config, conn, leader.as_ref()))
            .inspect_err(|error| log::debug!("last leader {address}: {error}"))
            .ok()
    }
}

/// Asks all members in parallel, and returns the first connection to a leader.
fn search(config: &Config, mut members: Vec<Member>, deadline: Instant) -> Result<Conn> {
    if members.is_empty() {
        return Err(Error::new(ErrorKind::NoLeader, "the node store is empty"));
    }
    // Voters, standbys, spares.
    members.sort_by_key(|member| member.role.to_wire());
    let threads = members.len().min(config.probes);
    let queue: VecDeque<String> = members.into_iter().map(|member| member.address).collect();
    let queue = Arc::new(Mutex::new(queue));
    let decided = Arc::new(AtomicBool::new(false));
    let (sender, found) = mpsc::channel();
    for _ in 0..threads {
        let (queue, decided, sender) = (Arc::clone(&queue), Arc::clone(&decided), sender.clone());
        let config = config.clone();
        let spawned = thread::Builder::new()
            .name("dq-client-probe".to_owned())
            .spawn(move || {
                while !decided.load(Ordering::Relaxed) {
                    let Some(address) = lock(&queue).pop_front() else {
                        break;
                    };
                    let result = probe_name(&config, &address, deadline);
                    // Fails if the search has ended; the connection is not needed then.
                    let _ = sender.send((address, result));
                }
            });
        if let Err(error) = spawned {
            return Err(Error::io("cannot start a thread", error));
        }
    }
    drop(sender);
    let mut reasons = Vec::new();
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        match found.recv_timeout(remaining) {
            Ok((_, Ok(conn))) => {
                decided.store(true, Ordering::Relaxed);
                return Ok(conn);
            }
            Ok((address, Err(error))) => reasons.push(format!("{address}: {error}")),
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                reasons.push("others: no answer in time".to_owned());
                break;
            }
        }
    }
    decided.store(true, Ordering::Relaxed);
    let message = format!("no leader: {}", reasons.join("; "));
    Err(Error::new(ErrorKind::NoLeader, message))
}

/// Asks the member at `address`, or all that it stands for if it is a name with several IP addresses.
fn probe_name(config: &Config, address: &str, deadline: Instant) -> Result<Conn> {
    // The node in this process must be reachable without a name server.
    let mut direct = config.entrance.is_some().then(|| probe(config, address));
    if let Some(found) = direct.take_if(|direct| direct.is_ok()) {
        return found;
    }
    match endpoints(address) {
        all if all.len() > 1 => search(config, MemStore::new(all).get()?, deadline),
        _ => direct.unwrap_or_else(|| probe(config, address)),
    }
}

/// Asks one member, and then the leader that it reports.
fn probe(config: &Config, address: &str) -> Result<Conn> {
    let (conn, leader) = ask(config, address)?;
    match leader {
        Some(leader) if leader.address != address && !config.read_only => {
            drop(conn);
            let (conn, confirmed) = ask(config, &leader.address)?;
            introduce(config, conn, confirmed.as_ref())
        }
        leader => introduce(config, conn, leader.as_ref()),
    }
}

/// Connects to a server and requests the leader.
fn ask(config: &Config, address: &str) -> Result<(Conn, Option<Leader>)> {
    let timeout = config.probe_timeout();
    let mut conn = Conn::connect(config, address, timeout, Some(timeout))?;
    let leader = leader(&mut conn)?;
    Ok((conn, leader))
}

/// Requests the leader from a server. Only voters report one.
pub(crate) fn leader(conn: &mut Conn) -> Result<Option<Leader>> {
    if let Response::Server { id, address } = conn.call(&Request::Leader)?.response
        && let Ok(address) = String::from_utf8(address.to_vec())
    {
        return Ok((!address.is_empty()).then_some(Leader { id, address }));
    }
    conn.mark_broken();
    let message = "the leader's address is no text";
    Err(Error::new(ErrorKind::Protocol, message))
}

/// Registers the client with the server, if it is the leader, or any node that knows one will do.
fn introduce(config: &Config, mut conn: Conn, leader: Option<&Leader>) -> Result<Conn> {
    match leader {
        None => Err(Error::new(ErrorKind::NoLeader, "knows no leader")),
        Some(leader) if leader.address != conn.address() && !config.read_only => {
            let message = format!("says that {} leads", leader.address);
            Err(Error::new(ErrorKind::NotLeader, message))
        }
        Some(_) => {
            conn.call(&Request::Client { id: 0 })?;
            Ok(conn)
        }
    }
}

/// Returns the point in time after `timeout`.
pub(crate) fn deadline(timeout: Duration) -> Instant {
    let now = Instant::now();
    // Timeouts that `Instant` cannot represent become one year.
    now.checked_add(timeout)
        .unwrap_or(now + Duration::from_secs(365 * 24 * 3600))
}
