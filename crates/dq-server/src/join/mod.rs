//! Joining a cluster, or beginning one, when a node starts.
//!
//! ```text
//!   ask all addresses that are known (--join, --peers, the members in the directory)
//!     ├─ the cluster has gone on without this node ──▶ end
//!     ├─ a cluster answers ──▶ ask its leader ──▶ plan: add, replace, move, wait, refuse
//!     ├─ all peers answer, none has a cluster ──▶ the first of them begins one
//!     └─ else ──▶ say who does not answer, and ask again
//! ```
//!
//! [`plan`] decides; this module sends the requests, on a thread of its own. Raft does not depend on it: a node that is
//! a member already takes part meanwhile.
//!
//! Nodes may start in any order, so a cluster may appear when this node has found none, or has found another. The thread
//! stays for that. It looks again when this node meets one of another cluster, or one that takes it for a member.

#[doc(hidden)]
pub mod plan;

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dq_client::{Cluster, Config, MemStore, Member, Role};
use dq_raft::FsDisk;
use dq_raft::log::identity::ClusterId;
use dq_raft::log::succession::{self, ENDED_FILE};
use dq_wire::Configuration;

use crate::handle::ready::Founding;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::threads;
use plan::{Answers, Claim, Found, Heard, Step, Us, next_step};

/// Time between two rounds of requests.
const ROUND: Duration = Duration::from_secs(1);

/// Time that a node may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Time that a node which knows of no other waits before it begins a cluster: members of an older cluster, which know
/// this node by its address, dial it once a second.
const QUIET: Duration = Duration::from_millis(1200);

/// Time that another process at this node's address gets to end: a stop may take 9 s.
const LINGER: Duration = Duration::from_secs(10);

/// Time after which an unchanged reason to wait is logged again.
const REMINDER: Duration = Duration::from_secs(60);

/// The settings of the search for a cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct Search {
    /// Members of the cluster to join.
    pub(crate) join: Vec<String>,
    /// All nodes of a cluster, which is begun if there is none.
    pub(crate) peers: Option<Vec<String>>,
    /// Join again after a removal.
    pub(crate) rejoin: bool,
    /// The cluster that is begun, as [`Node::wait_ready`](crate::Node::wait_ready) sees it.
    pub(crate) founding: Founding,
}

impl Search {
    /// Returns the addresses of nodes that may be members.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.join.iter().chain(self.peers.iter().flatten())
    }

    /// Returns whether there are nodes to ask, or a cluster to begin.
    pub(crate) fn is_needed(&self, node: &Candidate) -> bool {
        !self.join.is_empty() || self.peers.is_some() || node.members.servers.len() > 1
    }
}

/// A node at its start, with the members and the cluster in its directory.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) members: Configuration,
    pub(crate) cluster: Option<ClusterId>,
    /// The number that STATUS reports as this process's.
    pub(crate) process: u64,
    /// The directory, and its path.
    pub(crate) disk: FsDisk,
    pub(crate) dir: PathBuf,
}

/// Starts the thread, with a search if the node `searches`. It ends when the sender is dropped. `doubts` are addresses
/// of nodes that this one has met, and that belong to another cluster or take this node for a member.
///
/// # Errors
/// The thread could not be started.
pub(crate) fn start(
    search: Search,
    node: Candidate,
    searches: bool,
    client: Config,
    mailbox: Mailbox,
    doubts: Receiver<String>,
) -> std::io::Result<Sender<()>> {
    let events = mailbox.clone();
    let us = Us {
        id: node.id,
        address: node.address.clone(),
        members: node.members.clone(),
        cluster: node.cluster,
        rejoin: search.rejoin,
    };
    // This node may have had another address before.
    let servers = us.members.servers.iter();
    let known = servers.filter(|server| server.id != us.id);
    let known = known.map(|server| server.address.clone());
    let others = |addresses: Vec<String>| {
        let others = addresses.into_iter().filter(|other| *other != us.address);
        others.collect::<Vec<_>>()
    };
    let mut peers = search.peers.iter().flatten();
    let is_peer = peers.any(|peer| *peer == us.address);
    let joiner = Joiner {
        targets: others(search.join.iter().cloned().chain(known).collect()),
        founding: search.founding,
        is_peer,
        peers: search.peers.map(others),
        us,
        node,
        claimant: None,
        client: client
            .dial_timeout(PATIENCE)
            .attempt_timeout(PATIENCE)
            .acquire_timeout(PATIENCE)
            .request_timeout(Some(Duration::from_secs(30))),
        mailbox,
        searches,
        began: Instant::now(),
        said: None,
    };
    let (running, ended) = bounded(0);
    let work = move || joiner.run(&ended, &doubts);
    threads::spawn("dq-join", &events, work)?;
    Ok(running)
}

/// Returns the address of a host name that is a loopback address on this machine, as installers write it into /etc/hosts.
fn loopback_name(address: &str) -> Option<IpAddr> {
    let (host, _) = address.rsplit_once(':')?;
    if host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return None;
    }
    let mut found = address.to_socket_addrs().ok()?.map(|found| found.ip());
    let first = found.next()?;
    (first.is_loopback() && found.all(|ip| ip.is_loopback())).then_some(first)
}

struct Joiner {
    us: Us,
    node: Candidate,
    /// Addresses of nodes that may be members, without this node's.
    targets: Vec<String>,
    /// The other nodes of a cluster that is to be begun.
    peers: Option<Vec<String>>,
    /// This node was given as one of them.
    is_peer: bool,
    founding: Founding,
    /// The last node that took this one for a member while it had no cluster.
    claimant: Option<String>,
    client: Config,
    mailbox: Mailbox,
    /// The node is not a member yet.
    searches: bool,
    /// The time at which the search began.
    began: Instant,
    /// The reason that was logged last, and the time.
    said: Option<(String, Instant)>,
}

impl Joiner {
    fn run(mut self, ended: &Receiver<()>, doubts: &Receiver<String>) {
        loop {
            if self.searches {
                match self.round() {
                    Ok(done) => self.searches = !done,
                    Err(why) => self.say(why),
                }
            }
            let next = if self.searches {
                crossbeam_channel::after(ROUND)
            } else {
                crossbeam_channel::never()
            };
            select! {
                recv(ended) -> _ => return,
                recv(next) -> _ => {}
                recv(doubts) -> address => {
                    let Ok(address) = address else { return };
                    self.look_again(address);
                    // Nodes that cannot agree meet again and again.
                    if ended.recv_timeout(ROUND) != Err(crossbeam_channel::RecvTimeoutError::Timeout) {
                        return;
                    }
                }
            }
        }
    }

    /// Asks all nodes once and takes a step. Returns true when nothing is left to do; the error is the reason why the
    /// node waits.
    fn round(&mut self) -> Result<bool, String> {
        let peers = self.peers.iter().flatten();
        let asked = self.targets.iter().chain(peers).chain(&self.claimant);
        let asked: BTreeSet<&str> = asked.map(String::as_str).collect();
        let asked = Vec::from_iter(asked);
        // Without a thread to ask it, a node counts as silent until the next round.
        let answers = threads::map("dq-join", &asked, |address| self.hear(address));
        let mut heard = answers.iter().flatten();
        if let Some(why) = heard.find_map(|heard| plan::left_behind(&self.us, heard)) {
            self.end(&why);
            return Ok(true);
        }
        let silent: Vec<&str> = (asked.iter().zip(&answers))
            .filter(|(_, answer)| answer.is_none())
            .map(|(address, _)| *address)
            .collect();
        let members = answers.iter().flatten().flat_map(|heard| &heard.members);
        let members: Vec<Member> = members.cloned().collect();
        if !members.is_empty() {
            return self.approach(members);
        }
        if !self.us.members.servers.is_empty() {
            // None of the other members answers; raft waits for them, and the node logs that.
            return Ok(self.targets.is_empty());
        }
        if !silent.is_empty() {
            let here = loopback_name(&self.us.address).map(|ip| {
                format!(
                    "; {} is {ip} here, a loopback address that no other machine reaches: correct /etc/hosts, or give \
                     --address the address of this machine",
                    self.us.address
                )
            });
            return Err(format!(
                "waits for {}: no answer from there{}",
                silent.join(", "),
                here.unwrap_or_default()
            ));
        }
        self.check_begins(&asked)?;
        if self.peers.as_ref().is_some_and(|peers| peers.is_empty()) {
            thread::sleep(QUIET.saturating_sub(self.began.elapsed()));
        }
        self.begin()
    }

    /// Checks that it is this node's turn to begin a cluster, when none of the nodes that were asked has one.
    fn check_begins(&self, asked: &[&str]) -> Result<(), String> {
        let Some(peers) = &self.peers else {
            let address = &self.us.address;
            return Err(match asked {
                [] => format!(
                    "--join {address} is this node: name a member, or leave it out to begin a cluster"
                ),
                _ => format!("{} has no cluster yet: waits for one", asked.join(", ")),
            });
        };
        if !plan::begins(&self.us.address, peers) {
            return Err(if self.is_peer {
                "waits for the first of the peers to begin the cluster".to_owned()
            } else {
                format!(
                    "--address {} is none of --peers {}: waits for them to begin a cluster; if it is one of them, write \
                 it in the same way",
                    self.us.address,
                    peers.join(",")
                )
            });
        }
        Ok(())
    }

    /// Asks a node what it knows; `None` if it does not answer.
    fn hear(&self, address: &str) -> Option<Heard> {
        let cluster = self.cluster(Vec::new()).timeout(Some(PATIENCE));
        let mut heard = Heard {
            members: cluster.members_at(address).ok()?,
            ..Heard::default()
        };
        // Only a node with a log can be left behind.
        if !heard.members.is_empty() && !self.us.members.servers.is_empty() {
            heard.cluster = cluster.identity_at(address).ok()?.map(ClusterId);
            let leader = cluster.leader_at(address).ok()?;
            heard.leader = leader.map_or(0, |leader| leader.id);
        }
        Some(heard)
    }

    fn cluster(&self, members: Vec<Member>) -> Cluster<'static> {
        let addresses = members.into_iter().map(|member| member.address);
        Cluster::new(self.client.clone(), MemStore::new(addresses))
    }

    /// Returns the cluster with these members, as its leader describes it.
    fn find(cluster: &Cluster<'_>) -> dq_client::Result<Found> {
        let members = cluster.members()?;
        let leader = cluster.leader()?;
        let cluster = cluster.identity_at(&leader.address)?.map(ClusterId);
        Ok(Found { members, cluster })
    }

    /// Returns what answers at an address.
    fn at(&self, address: &str) -> Answers {
        let cluster = self.cluster(Vec::new()).timeout(Some(PATIENCE));
        match cluster.status_at(address) {
            Err(_) => Answers::NoAnswer,
            Ok(Some(status)) if status.process == Some(self.node.process) => Answers::ThisNode,
            Ok(_) => Answers::AnotherNode,
        }
    }

    /// Takes the next step towards joining the cluster with these members.
    fn approach(&self, members: Vec<Member>) -> Result<bool, String> {
        let cluster = self.cluster(members);
        let text = |error: dq_client::Error| error.to_string();
        let found = Joiner::find(&cluster).map_err(text)?;
        let Us { id, address, .. } = &self.us;
        let has_waited = self.began.elapsed() >= LINGER;
        match next_step(&self.us, &found, has_waited, |address| self.at(address)) {
            Step::Done => {
                if let Some(id) = found.cluster {
                    self.mailbox.send(Mail::Cluster(id));
                }
                return Ok(true);
            }
            Step::Add => cluster.add(*id, address, Role::Spare).map_err(text)?,
            Step::Replace { former } => {
                log::info!("node {id}: takes the place of node {former}, which had its address");
                cluster.remove(former).map_err(text)?;
                cluster.add(*id, address, Role::Spare).map_err(text)?;
            }
            Step::Move => {
                cluster.change_address(*id, address).map_err(text)?;
                log::info!("node {id}: the cluster knows its new address {address}");
                return Ok(false);
            }
            Step::Wait(why) => return Err(why),
            Step::Refuse(why) => {
                self.mailbox.send(Mail::Refused(why));
                return Ok(true);
            }
        }
        log::info!("node {id}: joined the cluster");
        Ok(false)
    }

    fn begin(&self) -> Result<bool, String> {
        self.founding.begin();
        let answer = self.mailbox.ask(Mail::Begin);
        let begun = answer
            .recv_timeout(Duration::from_secs(30))
            .unwrap_or_else(|_| Err("the node does not answer".to_owned()));
        if begun.is_err() {
            self.founding.end();
        }
        begun.map(|()| true)
    }

    /// Looks whether this node still belongs where it is, after it has met the node at `address`.
    fn look_again(&mut self, address: String) {
        let Ok(known) = self.mailbox.ask(Mail::Membership).recv_timeout(PATIENCE) else {
            return;
        };
        if known.members.servers.is_empty() {
            if !self.searches {
                self.learn(&address);
            }
            // A search asks it too.
            self.claimant = Some(address);
            return;
        }
        (self.us.members, self.us.cluster) = (known.members, known.cluster);
        let Some(heard) = self.hear(&address) else {
            return;
        };
        if let Some(why) = plan::left_behind(&self.us, &heard) {
            return self.end(&why);
        }
        // Without a leader they take no writes.
        let is_other =
            |member: &Member| member.id != self.us.id && member.address != self.us.address;
        let others = heard.members.into_iter().filter(is_other).collect();
        let Ok(found) = Joiner::find(&self.cluster(others)) else {
            return;
        };
        match plan::claimed(&self.us, known.is_empty, &found) {
            Claim::Ignore => {}
            Claim::End(why) => self.end(&why),
            Claim::Renew(why) => {
                if let Err(error) = succession::renew_at_next_start(&self.node.disk) {
                    let id = self.us.id;
                    return log::warn!("node {id}: cannot join the cluster at {address}: {error}");
                }
                self.mailbox.send(Mail::Refused(why));
            }
        }
    }

    /// Learns the identity of the cluster that has added this node, which was waiting for that.
    fn learn(&self, address: &str) {
        let cluster = self.cluster(Vec::new()).timeout(Some(PATIENCE));
        let us = |member: &Member| member.id == self.us.id && member.address == self.us.address;
        if cluster
            .members_at(address)
            .is_ok_and(|members| members.iter().any(us))
            && let Ok(Some(id)) = cluster.identity_at(address)
        {
            self.mailbox.send(Mail::Cluster(ClusterId(id)));
        }
    }

    /// Ends the node. Its directory says why, so that a later start does not begin where this one ends.
    fn end(&self, why: &str) {
        if let Err(error) = succession::set_end(&self.node.disk, why) {
            let id = self.us.id;
            log::warn!("node {id}: cannot write dq-ended, the reason of its end: {error}");
        }
        let file = self.node.dir.join(ENDED_FILE);
        self.mailbox
            .send(Mail::Refused(format!("{}: {why}", file.display())));
    }

    /// Logs a reason to wait: from a second after the start on, when it has changed, and once a minute.
    fn say(&mut self, why: String) {
        let known = self.said.as_ref();
        let repeated = known.is_some_and(|(said, at)| *said == why && at.elapsed() < REMINDER);
        if repeated || self.began.elapsed() < ROUND {
            return;
        }
        log::warn!("node {}: {why}", self.us.id);
        self.said = Some((why, Instant::now()));
    }
}
