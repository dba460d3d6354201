//! Joining a cluster, or beginning one, when a node starts.
//!
//! ```text
//!   ask all addresses that are known (--join, --peers, the members in the directory)
//!     ├─ a cluster answers ──▶ ask its leader ──▶ plan: add, replace, move, wait, refuse
//!     ├─ all peers answer, none has a cluster ──▶ the first of them begins one
//!     └─ else ──▶ say who does not answer, and ask again
//! ```
//!
//! [`plan`] decides; this module sends the requests, on a thread of its own. A node that is a member
//! already takes part in raft meanwhile, once it has passed [`check_before_start`].
//!
//! Nodes may start in any order, so a cluster may appear when this node has found none, or has found another. The thread
//! stays for that. It looks again when this node meets one of another cluster, or one that takes it for a member.

#[doc(hidden)]
pub mod plan;
mod probe;

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dq_client::{Config, Member, Role, endpoints};
use dq_raft::FsDisk;
use dq_raft::log::identity::ClusterId;
use dq_raft::log::succession::{self, ENDED_FILE};
use dq_wire::Configuration;

use crate::handle::ready::Founding;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::threads;
use plan::{Heard, Step, Us, next_step};
pub(crate) use probe::check_before_start;
use probe::{PATIENCE, Probe};

/// Time between two rounds of requests.
const ROUND: Duration = Duration::from_secs(1);

/// Time that a node which knows of no other waits before it begins a cluster: members of an older cluster, which know
/// this node by its address, dial it once a second.
const QUIET: Duration = Duration::from_millis(1200);

/// Time that another process with this node's address or id gets to end, or to start: a stop may take 9 s.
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
    /// Its log is known to be incomplete.
    pub(crate) is_catching_up: bool,
    /// The term and the index of its last entry.
    pub(crate) log_end: (u64, u64),
    /// The addresses of all members that its log has ever named.
    pub(crate) earlier_addresses: BTreeSet<String>,
    /// The number that STATUS reports as this process's.
    pub(crate) process: u64,
    /// The directory, and its path.
    pub(crate) disk: FsDisk,
    pub(crate) dir: PathBuf,
}

impl Candidate {
    fn describe(&self, rejoin: bool) -> Us {
        Us {
            id: self.id,
            address: self.address.clone(),
            members: self.members.clone(),
            cluster: self.cluster,
            rejoin,
            is_catching_up: self.is_catching_up,
        }
    }

    /// Records in the directory why the node must not run, so that a later start is refused even if nobody answers.
    /// Returns the message for the operator.
    fn end(&self, why: &str) -> String {
        if let Err(error) = succession::set_end(&self.disk, why) {
            log::warn!(
                "node {}: cannot write dq-ended, the reason of its end: {error}",
                self.id
            );
        }
        format!("{}: {why}", self.dir.join(ENDED_FILE).display())
    }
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
    let us = node.describe(search.rejoin);
    let known = us.other_members().cloned();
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
        probe: Probe::new(client, &node),
        us,
        node,
        claimant: None,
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
    probe: Probe,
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
        let asked: BTreeSet<&str> = self
            .targets
            .iter()
            .chain(peers)
            .map(String::as_str)
            .collect();
        let asked = Vec::from_iter(asked);
        // Without a thread to ask it, a node counts as silent until the next round.
        let answers = threads::map("dq-join", &asked, |name| {
            let heard = threads::map("dq-join", &endpoints(name), |address| {
                self.probe.hear(address)
            });
            let heard: Vec<Heard> = heard.into_iter().flatten().collect();
            (!heard.is_empty()).then_some(heard)
        });
        let mut silent: Vec<&str> = (asked.iter().zip(&answers))
            .filter(|(_, answer)| answer.is_none())
            .map(|(address, _)| *address)
            .collect();
        let mut heard: Vec<Heard> = answers.into_iter().flatten().flatten().collect();
        if let Some(claimant) = self
            .claimant
            .as_deref()
            .filter(|claimant| !asked.contains(claimant))
        {
            match self.probe.hear(claimant) {
                // Nobody has asked this node to join that cluster, unless it has a member here.
                Some(answer) => heard.extend(answer.lists(&self.us.address).then_some(answer)),
                None => silent.push(claimant),
            }
        }
        let members = plan::members_to_ask(&self.us, &heard);
        if !members.is_empty() {
            return self.approach(members);
        }
        if !self.us.members.servers.is_empty() {
            // None of the other members answers; raft waits for them, and the node logs that.
            return Ok(self.targets.is_empty());
        }
        if let Some(why) = self.ambiguous_peer() {
            self.mailbox.send(Mail::Refused(why));
            return Ok(true);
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

    /// Returns why `--peers` cannot begin a cluster, if a name in it stands for several nodes. The nodes could not agree
    /// on the first one, nor tell whether all have answered.
    fn ambiguous_peer(&self) -> Option<String> {
        let own = self.is_peer.then_some(&self.us.address);
        let name = self.peers.as_ref()?.iter().chain(own).find(|name| {
            let endpoints = endpoints(name);
            // One machine may have several addresses too.
            let processes = || {
                let statuses =
                    threads::map("dq-join", &endpoints, |address| self.probe.status(address));
                statuses
                    .into_iter()
                    .flatten()
                    .map(|status| status.process)
                    .collect::<BTreeSet<_>>()
            };
            endpoints.len() > 1 && (!self.is_peer || processes().len() > 1)
        })?;
        Some(format!(
            "--peers {name} stands for several addresses: list each node by its own --address; a name for all nodes \
             works with --join, once there is a cluster"
        ))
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
        // Without this node in the list, all nodes compare the same addresses only if each is listed by its own.
        let is_own_address = |peer: &String| {
            let status = self.probe.status(peer);
            status.is_some_and(|status| status.report.address.is_none_or(|own| own == *peer))
        };
        if !plan::begins(&self.us.address, peers)
            || !self.is_peer && !peers.iter().all(is_own_address)
        {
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

    /// Takes the next step towards joining the cluster with these members.
    fn approach(&self, members: Vec<Member>) -> Result<bool, String> {
        let cluster = self.probe.cluster(members);
        let text = |error: dq_client::Error| error.to_string();
        let found = probe::find(&cluster).map_err(text)?;
        let Us { id, address, .. } = &self.us;
        let has_waited = self.began.elapsed() >= LINGER;
        match next_step(&self.us, &found, has_waited, |address| {
            self.probe.at(address)
        }) {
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
        let us = Us {
            members: known.members,
            cluster: known.cluster,
            is_catching_up: known.is_catching_up,
            ..self.us.clone()
        };
        let Some(heard) = self.probe.hear(&address) else {
            return;
        };
        let why = if us.is_alone() {
            let is_other = |member: &Member| member.address != us.address;
            let others = heard.members.into_iter().filter(is_other).collect();
            // Without a leader they take no writes.
            let found = probe::find(&self.probe.cluster(others)).ok();
            found.and_then(|found| plan::claimed(&us, known.is_empty, &found))
        } else {
            // The other members may know better, so they are asked before the node ends.
            plan::left_behind(&us, known.log_end, &[heard])
                .and_then(|_| plan::left_behind(&us, known.log_end, &self.probe.hear_members(&us)))
        };
        if let Some(why) = why {
            self.mailbox.send(Mail::Refused(self.node.end(&why)));
        }
    }

    /// Learns the identity of the cluster that has added this node, which was waiting for that.
    fn learn(&self, address: &str) {
        let us = |member: &Member| member.id == self.us.id && member.address == self.us.address;
        let heard = self
            .probe
            .hear(address)
            .filter(|heard| heard.members.iter().any(us));
        if let Some(id) = heard.and_then(|heard| heard.cluster) {
            self.mailbox.send(Mail::Cluster(id));
        }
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
