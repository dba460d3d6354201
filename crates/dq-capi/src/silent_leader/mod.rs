//! `DQ_RESET_SILENT_LEADER`: ends the process's own connections to a leader that has gone silent and has been replaced.
//!
//! go-dqlite dials the leader itself, so the library cannot answer a call that waits for a frozen process or a machine
//! without power. But it shares a process with those sockets. Once it shuts them down, the application behaves as after
//! a crash of the leader.
//!
//! ```text
//!   Watcher    follows who leads, and decides
//!     ├── probe     one thread and one connection for each watched member: does it answer, and whom does it name?
//!     └── sockets   finds the process's TCP connections to an address, and shuts them down
//! ```
//!
//! A voter or standby learns of an election from its node, and probes only the leader. A spare gets no heartbeats, so it
//! probes all voters, and believes the one that names itself.
//!
//! While a replaced leader is silent, its connections are reset. That includes new ones, because go-dqlite dials the old
//! leader again, and waits for it even after it has found the new one. One that still responds, as after a planned handover,
//! stays watched until its process ends, since idle connections in the application's pools still lead to it.

mod probe;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dq_client::internals::FileStore;
use dq_client::{Member, NodeStore};
use dq_server::internals::threads::named_thread;
use dq_server::internals::{Dial, Meter};
use dq_server::{Node, Status};
use dq_wire::Role;
use dq_wire::{Server, cluster_yaml};

use probe::Probe;

/// The interval at which the watcher runs.
const TICK: Duration = Duration::from_millis(100);

/// How long a connection to a silent member may go without receiving anything, beyond one round trip. The delay lets
/// a probe get through once the member is back.
const QUIET: Duration = Duration::from_millis(250);

/// For how long connections are reset, from the election or the member's last response after it.
const WINDOW: Duration = Duration::from_secs(60);

/// After this many ticks without a leader that confirms its role, a node considers that it may have become a spare.
const LOST_TICKS: u64 = 50;

/// Stored member lists are read at most once in this many ticks.
const STORED_TICKS: u64 = 10;

/// The running watcher of one node. Dropping it ends the watcher and closes its connections.
#[derive(Debug)]
pub(crate) struct Watch {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    /// Starts watching. Returns `None` if that is not possible here, and logs why once per process.
    pub(crate) fn start(node: &Node, dialer: Arc<dyn Dial>) -> Option<Watch> {
        static WARNING: Once = Once::new();
        let mut watcher = Watcher::new(node, dialer);
        let (stop, stopped) = mpsc::channel();
        let run = move || {
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(TICK) {
                watcher.tick();
            }
        };
        match sockets::check_support().and_then(|()| named_thread("dq-reset").spawn(run)) {
            Ok(thread) => Some(Watch {
                stop,
                thread: Some(thread),
            }),
            Err(why) => {
                WARNING.call_once(|| log::warn!("DQ_RESET_SILENT_LEADER has no effect: {why}"));
                None
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Both fail only if the thread has panicked. It never calls the connect function, so the wait is short.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct Watcher {
    id: u64,
    address: String,
    meter: Meter,
    dialer: Arc<dyn Dial>,
    ticks: u64,
    /// The term and leader that the node last reported. A demoted node goes on reporting its last leader, so only a
    /// change is news.
    followed: Option<(u64, u64)>,
    /// The address of the last elected leader, unless that is this node.
    leader: Option<String>,
    /// When its election became known here.
    elected_at: Instant,
    /// The tick at which the leader last confirmed its role.
    confirmed_at: u64,
    /// Whether the log has named the leader.
    is_announced: bool,
    members: Vec<Member>,
    /// By address.
    probes: BTreeMap<String, Probe>,
    /// The former leaders to which the application may still have connections, by address.
    replaced: BTreeMap<String, Replaced>,
}

impl Watcher {
    fn new(node: &Node, dialer: Arc<dyn Dial>) -> Watcher {
        Watcher {
            id: node.id(),
            address: node.address().to_owned(),
            meter: node.meter().clone(),
            dialer,
            ticks: 0,
            followed: None,
            leader: None,
            elected_at: Instant::now(),
            confirmed_at: 0,
            is_announced: false,
            members: Vec::new(),
            probes: BTreeMap::new(),
            replaced: BTreeMap::new(),
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        // The application runs on if its node has failed, and is then served like that of a spare.
        let status = self.meter.status().unwrap_or_default();
        for probe in self.probes.values() {
            probe.tick();
            if let Some(members) = probe.take_members() {
                self.members = members;
            }
        }
        let is_lost = self.ticks - self.confirmed_at > LOST_TICKS;
        if (is_lost || self.members.is_empty()) && self.ticks % STORED_TICKS == 1 {
            self.add_stored_members();
        }
        // A spare is not sent its own demotion. But unlike a node without a majority, it finds nothing wrong.
        let may_be_spare = self.is_listed_as_spare() || (is_lost && status.waits_because.is_none());
        let asks_voters = may_be_spare && !status.leading;
        self.follow_leader(&status, asks_voters);
        let (id, probes) = (self.id, &self.probes);
        self.replaced.retain(|address, replaced| {
            let probe = probes.get(address);
            probe.is_some_and(|probe| replaced.tick(id, address, probe))
        });
        self.update_probes(asks_voters);
    }

    fn is_listed_as_spare(&self) -> bool {
        let own = self.members.iter().find(|member| member.id == self.id);
        own.is_none_or(|own| own.role == Role::Spare)
    }

    /// Adds the members that the data directory knows. A node that has always been a spare has no log, and only the
    /// lists that go-dqlite's `app` and `dqlite_server` keep there.
    fn add_stored_members(&mut self) {
        let dir = self.meter.directory();
        let logged = self.meter.read().map(|metrics| metrics.levels.members);
        let logged = logged.into_iter().flatten().map(|member| Member {
            id: member.id,
            address: member.address,
            role: member.role,
        });
        // Their owners report a file that cannot be read.
        let yaml = fs::read_to_string(dir.join("cluster.yaml")).unwrap_or_default();
        let of_go = cluster_yaml::parse(&yaml).into_iter().flatten();
        let of_go = of_go.map(|Server { id, address, role }| Member { id, address, role });
        let of_c = FileStore::new(dir.join("node-store")).get();
        for member in of_go.chain(of_c.into_iter().flatten()).chain(logged) {
            if !self.members.contains(&member) {
                self.members.push(member);
            }
        }
    }

    fn follow_leader(&mut self, status: &Status, asks_voters: bool) {
        let current = self.leader.as_ref().and_then(|it| self.probes.get(it));
        let is_confirmed = current.and_then(Probe::led_at).is_some();
        // The last word of a leader that has just gone silent is that it leads.
        let is_news = |probe: &Probe| probe.led_at().is_some_and(|at| at > self.elected_at);
        let claimant = self.probes.iter().find(|(_, probe)| is_news(probe));
        let claimant = claimant.map(|(address, _)| address.clone());
        if is_confirmed || status.leading {
            self.confirmed_at = self.ticks;
        }
        if let Some(leader) = &self.leader
            && is_confirmed
            && !std::mem::replace(&mut self.is_announced, true)
        {
            log::info!("node {}: watching the leader {leader}", self.id);
        }
        if let Some((id, address)) = &status.leader
            && self.followed != Some((status.term, *id))
        {
            self.followed = Some((status.term, *id));
            self.elected((*id != self.id).then(|| address.clone()));
        } else if asks_voters && !is_confirmed && claimant.is_some() {
            self.elected(claimant);
        }
    }

    fn elected(&mut self, leader: Option<String>) {
        if leader == self.leader {
            return;
        }
        self.elected_at = Instant::now();
        self.is_announced = false;
        if let Some(former) = std::mem::replace(&mut self.leader, leader)
            && let Some(probe) = self.probes.get(&former)
        {
            self.replaced.insert(former, Replaced::new(probe));
        }
        if let Some(leader) = &self.leader {
            self.replaced.remove(leader);
        }
    }

    fn update_probes(&mut self, asks_voters: bool) {
        let is_asked = |member: &&Member| asks_voters && member.role == Role::Voter;
        let voters = self.members.iter().filter(is_asked).map(|it| &it.address);
        let leaders = self.leader.iter().chain(self.replaced.keys());
        let mut wanted: BTreeSet<&String> = voters.chain(leaders).collect();
        wanted.remove(&self.address);
        self.probes.retain(|address, _| wanted.remove(address));
        for address in wanted {
            match Probe::start(address, Arc::clone(&self.dialer)) {
                Ok(probe) => drop(self.probes.insert(address.clone(), probe)),
                Err(why) => log::debug!("node {}: cannot probe {address}: {why}", self.id),
            }
        }
    }
}

/// A former leader.
struct Replaced {
    /// When it was replaced, or has last responded since.
    since: Instant,
    /// Its [signs of life](Probe::signs_of_life) at that time.
    signs_of_life: u64,
    /// When each connection that is still being established was first seen, by cookie. The kernel does not tell.
    connecting: BTreeMap<u64, Instant>,
    /// The number of connections that have been reset.
    count: usize,
    has_failed: bool,
}

impl Replaced {
    fn new(probe: &Probe) -> Replaced {
        Replaced {
            since: Instant::now(),
            signs_of_life: probe.signs_of_life(),
            connecting: BTreeMap::new(),
            count: 0,
            has_failed: false,
        }
    }

    /// Resets the connections to it if it is silent. Returns whether to go on.
    fn tick(&mut self, id: u64, address: &str, probe: &Probe) -> bool {
        let is_alive = probe.signs_of_life() != self.signs_of_life;
        if is_alive && self.count == 0 && probe.is_connected() {
            *self = Replaced::new(probe);
            return true;
        }
        if is_alive || self.since.elapsed() > WINDOW {
            let state = if is_alive { "back" } else { "still silent" };
            if self.count > 0 {
                log::info!(
                    "node {id}: the former leader {address} is {state}; stopped resetting connections after {}",
                    self.count
                );
            }
            return false;
        }
        if !probe.is_silent() {
            return true;
        }
        match self.reset(probe) {
            Ok(0) => {}
            Ok(count) => {
                let level = match self.count {
                    0 => log::Level::Warn,
                    _ => log::Level::Debug,
                };
                log::log!(
                    level,
                    "node {id}: the former leader {address} is silent; reset {count} of this process's connections to it"
                );
                self.count += count;
            }
            // The cause may pass, as when descriptors have run out.
            Err(why) if !std::mem::replace(&mut self.has_failed, true) => log::warn!(
                "node {id}: cannot reset the connections to the silent former leader {address}: {why}"
            ),
            Err(_) => {}
        }
        true
    }

    fn reset(&mut self, probe: &Probe) -> io::Result<usize> {
        let mut connections = sockets::connected_to(&probe.endpoints()?)?;
        let (now, limit) = (Instant::now(), QUIET + probe.round_trip());
        let seen = std::mem::take(&mut self.connecting);
        connections.retain(|connection| {
            let quiet = connection.quiet.unwrap_or_else(|| {
                let since = seen.get(&connection.cookie).copied().unwrap_or(now);
                self.connecting.insert(connection.cookie, since);
                now - since
            });
            quiet >= limit
        });
        sockets::shut_down(&connections)
    }
}
