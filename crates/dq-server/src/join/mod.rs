//! Cluster discovery: joining or bootstrapping a cluster when a node starts.
//!
//! ```text
//!   probe all known addresses (--join, --peers, the members in the directory)
//!     ├─ a cluster responds ──▶ ask its leader ──▶ plan: add, replace, move, wait, refuse
//!     ├─ all peers respond, none has a cluster ──▶ one of them bootstraps it
//!     └─ otherwise ──▶ log who does not respond, and retry
//! ```
//!
//! [`plan`] makes the decisions, and this module sends the requests on a dedicated thread. A node that is already a
//! member takes part in Raft meanwhile, once it has passed [`check_before_start`].
//!
//! Nodes may start in any order, so a cluster can appear after this node has found none, or a different one. The thread
//! therefore keeps running, and checks again whenever this node encounters a node of another cluster or one that lists
//! it as a member.

mod callers;
pub mod confirmation;
pub mod plan;
mod probe;
mod waiting;

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dq_client::{Cluster, Config, Member, Role};
use dq_raft::FsDisk;
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_raft::log::succession::{self, ENDED_FILE};
use dq_wire::Configuration;

use crate::handle::ready::Bootstrap;
use crate::io::mailbox::{Mail, Mailbox};
use crate::io::sys::threads;
use plan::{LocalNode, NodeView, Step, next_step};
use probe::{Probe, TIMEOUT};
pub(crate) use probe::{await_confirmation, check_before_start};
use waiting::Waiting;

/// The interval between rounds of probes.
const ROUND: Duration = Duration::from_secs(1);

/// How long a node that knows no others waits before bootstrapping. If an existing cluster lists its address, that
/// cluster's members dial it once a second.
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(1200);

/// How long another process with this node's address or id gets to exit or to start. A stop can take 9 s.
const LINGER: Duration = Duration::from_secs(10);

/// How long to wait before logging the same reason again.
const REMINDER: Duration = Duration::from_secs(60);

/// The settings for cluster discovery.
#[derive(Debug, Clone, Default)]
pub(crate) struct Search {
    /// Members of the cluster to join.
    pub(crate) join: Vec<String>,
    /// All nodes of the cluster, which is bootstrapped if it does not exist.
    pub(crate) peers: Option<Vec<String>>,
    /// Rejoin after being removed.
    pub(crate) rejoin: bool,
    /// The node is capped at standby.
    pub(crate) is_capped: bool,
    /// The bootstrap state shared with [`Node::wait_ready`](crate::Node::wait_ready).
    pub(crate) founding: Bootstrap,
}

impl Search {
    /// Returns the addresses of nodes that may be members.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.join.iter().chain(self.peers.iter().flatten())
    }

    /// Makes a node join these members, or its peers, instead of ever bootstrapping a cluster.
    pub(crate) fn only_join(&mut self, members: &[String]) {
        self.join.extend(self.peers.take().into_iter().flatten());
        self.join.extend_from_slice(members);
    }

    /// Returns whether there are nodes to probe or a cluster to bootstrap.
    pub(crate) fn is_needed(&self, node: &Candidate) -> bool {
        !self.join.is_empty() || self.peers.is_some() || node.members.servers.len() > 1
    }
}

/// A starting node, with the members and cluster identity found in its directory.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) members: Configuration,
    pub(crate) cluster: Option<ClusterId>,
    /// The generation of its current term.
    pub(crate) generation: Generation,
    /// Its log is known to be incomplete.
    pub(crate) is_catching_up: bool,
    /// The term and the index of its last entry.
    pub(crate) log_end: (u64, u64),
    /// The addresses of the clusters that its cluster was recovered from.
    pub(crate) earlier_addresses: BTreeSet<String>,
    /// The number that identifies this process in STATUS.
    pub(crate) process: u64,
    /// The directory, and its path.
    pub(crate) disk: FsDisk,
    pub(crate) dir: PathBuf,
}

impl Candidate {
    fn describe(&self, rejoin: bool) -> LocalNode {
        LocalNode {
            id: self.id,
            address: self.address.clone(),
            members: self.members.clone(),
            cluster: self.cluster,
            generation: self.generation,
            rejoin,
            is_catching_up: self.is_catching_up,
        }
    }

    /// Records in the directory why the node must not run, so that later starts are refused even if no other node
    /// responds. Returns the message for the operator.
    fn end(&self, why: &str) -> String {
        if let Err(error) = succession::set_end(&self.disk, why) {
            log::warn!(
                "node {}: cannot record why it stopped in dq-ended: {error}",
                self.id
            );
        }
        format!("{}: {why}", self.dir.join(ENDED_FILE).display())
    }
}

/// Starts the discovery thread, which exits when the returned sender is dropped. It begins with a search if `searches`
/// is set. `doubts` delivers the addresses of nodes that belong to another cluster or list this node as a member.
///
/// # Errors
/// The thread could not be spawned.
pub(crate) fn start(
    search: Search,
    node: Candidate,
    searches: bool,
    client: Config,
    mailbox: Mailbox,
    doubts: Receiver<String>,
) -> std::io::Result<Sender<()>> {
    let events = mailbox.clone();
    let local_node = node.describe(search.rejoin);
    let known = local_node.other_members().cloned();
    let others = |addresses: Vec<String>| {
        let others = addresses
            .into_iter()
            .filter(|other| *other != local_node.address);
        others.collect::<Vec<_>>()
    };
    let mut peers = search.peers.iter().flatten();
    let is_peer = peers.any(|peer| *peer == local_node.address);
    let joiner = Joiner {
        targets: others(search.join.iter().cloned().chain(known).collect()),
        founding: search.founding,
        is_peer,
        peers: search.peers.map(others),
        probe: Probe::new(client, node.id, node.process),
        local_node,
        node,
        claimant: None,
        inherited_role: None,
        is_capped: search.is_capped,
        mailbox,
        searches,
        began: Instant::now(),
        last_logged: None,
    };
    let (running, ended) = bounded(0);
    let work = move || joiner.run(&ended, &doubts);
    threads::spawn("dq-join", &events, work)?;
    Ok(running)
}

/// If a host name resolves only to loopback addresses on this machine, returns the first. Installers often write such
/// entries to /etc/hosts.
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
    local_node: LocalNode,
    node: Candidate,
    /// The addresses of possible members, excluding this node.
    targets: Vec<String>,
    /// The other nodes of the cluster to bootstrap.
    peers: Option<Vec<String>>,
    /// This node's own address is in the peer list.
    is_peer: bool,
    founding: Bootstrap,
    /// The last node that listed this one as a member while it had no cluster.
    claimant: Option<String>,
    /// The role of the member that this node has replaced, if the leader does not assign roles itself.
    inherited_role: Option<Role>,
    is_capped: bool,
    probe: Probe,
    mailbox: Mailbox,
    /// The node is not a member yet.
    searches: bool,
    /// When the search started.
    began: Instant,
    /// The last reason logged, and when.
    last_logged: Option<(String, Instant)>,
}

impl Joiner {
    fn run(mut self, ended: &Receiver<()>, doubts: &Receiver<String>) {
        loop {
            if self.searches {
                match self.round() {
                    Ok(done) => self.searches = !done,
                    Err(why) => self.log_reason(why.to_string()),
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
                    self.recheck(address);
                    // Rate-limit, because nodes that disagree keep encountering each other.
                    if ended.recv_timeout(ROUND) != Err(crossbeam_channel::RecvTimeoutError::Timeout) {
                        return;
                    }
                }
            }
        }
    }

    /// Probes all nodes once and takes one step. Returns true when there is nothing left to do.
    fn round(&mut self) -> Result<bool, Waiting> {
        let peers = self.peers.iter().flatten();
        let asked: BTreeSet<&str> = self
            .targets
            .iter()
            .chain(peers)
            .map(String::as_str)
            .collect();
        let asked = Vec::from_iter(asked);
        // If no thread can be spawned to probe a node, it counts as unresponsive for this round.
        let responses = threads::map("dq-join", &asked, |name| {
            let views = threads::map("dq-join", &self.probe.endpoints(name), |address| {
                self.probe.cluster_view(address)
            });
            let views: Vec<NodeView> = views.into_iter().flatten().collect();
            (!views.is_empty()).then_some(views)
        });
        let mut silent: Vec<&str> = (asked.iter().zip(&responses))
            .filter(|(_, response)| response.is_none())
            .map(|(address, _)| *address)
            .collect();
        let mut views: Vec<NodeView> = responses.into_iter().flatten().flatten().collect();
        if let Some(claimant) = self.claimant.as_deref()
            && plan::asks_claimant(claimant, &asked, &views)
        {
            match self.probe.cluster_view(claimant) {
                // This node was not told to join that cluster, so ignore it unless it lists our address.
                Some(response) => {
                    views.extend(response.lists(&self.local_node.address).then_some(response))
                }
                None => silent.push(claimant),
            }
        }
        let members = plan::members_to_ask(&self.local_node, &views);
        if !members.is_empty() {
            return self.approach(members);
        }
        if !self.local_node.members.servers.is_empty() {
            // No other member responds. Raft waits for them, and the state machine logs that.
            return Ok(self.targets.is_empty());
        }
        if let Some(why) = self.ambiguous_peer() {
            self.mailbox.send(Mail::Refused(why));
            return Ok(true);
        }
        if !silent.is_empty() {
            let own = &self.local_node.address;
            return Err(Waiting::NoResponse {
                addresses: silent.into_iter().map(str::to_owned).collect(),
                loopback: loopback_name(own).map(|ip| (own.clone(), ip)),
            });
        }
        self.check_may_bootstrap(&asked)?;
        if self.peers.as_ref().is_some_and(|peers| peers.is_empty()) {
            thread::sleep(BOOTSTRAP_DELAY.saturating_sub(self.began.elapsed()));
        }
        if self.is_capped {
            let why = "a node with --standby-only (NodeBuilder::standby_only) cannot start a cluster: leave it out of --peers, and \
                       start it with --join";
            self.mailbox.send(Mail::Refused(why.to_owned()));
            return Ok(true);
        }
        self.bootstrap().map(|()| true)
    }

    /// Returns an error if a name in `--peers` resolves to several nodes. The nodes could then neither agree on which
    /// one bootstraps nor tell whether all have responded.
    fn ambiguous_peer(&self) -> Option<String> {
        let own = self.is_peer.then_some(&self.local_node.address);
        let name = self.peers.as_ref()?.iter().chain(own).find(|name| {
            let endpoints = self.probe.endpoints(name);
            // A single machine may also have several addresses.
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
            "--peers {name} resolves to several addresses: list each node by its own --address. A name for all nodes \
             works with --join, once the cluster exists"
        ))
    }

    /// Checks whether this node should bootstrap the cluster, given that none of the probed nodes has one.
    fn check_may_bootstrap(&self, asked: &[&str]) -> Result<(), Waiting> {
        let address = self.local_node.address.clone();
        let Some(peers) = &self.peers else {
            return Err(match asked {
                [] => Waiting::JoinsItself { address },
                _ => Waiting::NoCluster {
                    addresses: asked.iter().copied().map(str::to_owned).collect(),
                },
            });
        };
        // If this node is not in the list, all nodes only compare the same addresses if each is listed under its
        // advertised one.
        let is_own_address = |peer: &String| {
            let status = self.probe.status(peer);
            status.is_some_and(|status| status.report.address.is_none_or(|own| own == *peer))
        };
        if !plan::begins(&address, peers) || !self.is_peer && !peers.iter().all(is_own_address) {
            return Err(if self.is_peer {
                Waiting::NotFirstPeer
            } else {
                let peers = peers.clone();
                Waiting::NotAPeer { address, peers }
            });
        }
        Ok(())
    }

    /// Takes the next step towards joining the cluster with these members.
    fn approach(&mut self, members: Vec<Member>) -> Result<bool, Waiting> {
        let cluster = self.probe.cluster(members);
        let found = probe::find(&cluster)?;
        let LocalNode { id, address, .. } = &self.local_node;
        let has_waited = self.began.elapsed() >= LINGER;
        let known = self.mailbox.ask(Mail::Membership).recv_timeout(TIMEOUT);
        let known = known.map_err(|_| Waiting::EventLoopBusy)?;
        let joining = self.local_node.when_joining(&known);
        if self.local_node.members.servers.is_empty() && joining.is_alone() {
            // It has joined, and the other members have left before a round could confirm that. Whatever runs at their
            // addresses now is not the cluster that the operator meant, and is no reason to stop the last member.
            return Ok(true);
        }
        match next_step(&joining, &found, has_waited, |address| {
            self.probe.at(address)
        }) {
            Step::Done => {
                if let Some(id) = found.cluster {
                    self.mailbox.send(Mail::Cluster(id));
                }
                let own = found.members.iter().find(|member| member.id == *id);
                if let Some(own) = own {
                    self.take_inherited_role(&cluster, own.role)?;
                }
                return Ok(true);
            }
            Step::Add => {
                cluster.add(*id, address, Role::Spare)?;
                self.take_inherited_role(&cluster, Role::Spare)?;
            }
            Step::Replace { former } => {
                log::info!("node {id}: replacing node {former}, which had the same address");
                let leader = cluster.status_at(&cluster.leader()?.address)?;
                if leader.is_none_or(|status| status.report.voters_wanted.is_none()) {
                    let former = found.members.iter().find(|member| member.id == former);
                    self.inherited_role = former.map(|member| member.role);
                }
                cluster.remove(former)?;
                cluster.add(*id, address, Role::Spare)?;
                self.take_inherited_role(&cluster, Role::Spare)?;
            }
            Step::Move => {
                cluster.change_address(*id, address)?;
                log::info!("node {id}: the cluster has recorded its new address {address}");
                return Ok(false);
            }
            Step::Wait(why) => return Err(Waiting::Plan(why)),
            Step::Refuse(why) => {
                self.mailbox.send(Mail::Refused(why));
                return Ok(true);
            }
        }
        // From now on, this node has been removed if the cluster does not list it.
        if let Some(id) = found.cluster {
            self.mailbox.send(Mail::Cluster(id));
        }
        log::info!("node {id}: joined the cluster");
        Ok(false)
    }

    /// Asks the leader to promote this node from its `current` role to the inherited one. A future voter is a standby
    /// first, so that it keeps receiving data if the promotion times out, and `status --wait` waits for it.
    fn take_inherited_role(&self, cluster: &Cluster<'_>, current: Role) -> dq_client::Result<()> {
        // A capped node gets the data under any leader, and in doing so tells it of the cap.
        let wanted = self
            .is_capped
            .then_some(Role::Standby)
            .or(self.inherited_role);
        let steps: &[Role] = match (current, wanted) {
            (Role::Spare, Some(Role::Voter)) => &[Role::Standby, Role::Voter],
            (Role::Spare, Some(Role::Standby)) => &[Role::Standby],
            (Role::Standby, Some(Role::Voter)) => &[Role::Voter],
            _ => &[],
        };
        steps
            .iter()
            .try_for_each(|role| cluster.assign(self.local_node.id, *role))
    }

    /// Asks the event loop to bootstrap a cluster.
    fn bootstrap(&self) -> Result<(), Waiting> {
        self.founding.begin();
        let response = self.mailbox.ask(Mail::Begin);
        let result = match response.recv_timeout(Duration::from_secs(30)) {
            Ok(result) => result.map_err(Waiting::Bootstrap),
            Err(_) => Err(Waiting::EventLoopBusy),
        };
        result.inspect_err(|_| self.founding.end())
    }

    /// Checks whether this node is still in the right cluster, after it encountered the node at `address`.
    fn recheck(&mut self, address: String) {
        let Ok(known) = self.mailbox.ask(Mail::Membership).recv_timeout(TIMEOUT) else {
            return;
        };
        if known.members.servers.is_empty() {
            if !self.searches {
                self.learn(&address);
            }
            // Include it in the next round of probes.
            self.claimant = Some(address);
            return;
        }
        let local_node = self.local_node.with(&known);
        let Some(view) = self.probe.cluster_view(&address) else {
            return;
        };
        let why = if local_node.is_alone() {
            let is_other = |member: &Member| member.address != local_node.address;
            let others = view.members.into_iter().filter(is_other).collect();
            // Without a leader, that cluster accepts no writes and can be ignored.
            let found = probe::find(&self.probe.cluster(others)).ok();
            found.and_then(|found| {
                // Members may have joined during the search, and then it can find this node's own cluster.
                let known = self
                    .mailbox
                    .ask(Mail::Membership)
                    .recv_timeout(TIMEOUT)
                    .ok()?;
                plan::claimed(&self.local_node.with(&known), known.is_empty, &found)
            })
        } else {
            if let Some(why) = plan::maybe_left_behind(&local_node, std::slice::from_ref(&view)) {
                self.log_reason(why);
            }
            // The other members may have newer information, so ask them before stopping the node.
            plan::left_behind(&local_node, known.log_end, &[view]).and_then(|_| {
                plan::left_behind(
                    &local_node,
                    known.log_end,
                    &self.probe.member_views(&local_node),
                )
            })
        };
        if let Some(why) = why {
            self.mailbox.send(Mail::Refused(self.node.end(&why)));
        }
    }

    /// Learns the identity of the cluster that added this node while it was waiting to be added.
    fn learn(&self, address: &str) {
        let is_local = |member: &Member| {
            member.id == self.local_node.id && member.address == self.local_node.address
        };
        let view = self
            .probe
            .cluster_view(address)
            .filter(|view| view.members.iter().any(is_local));
        if let Some(id) = view.and_then(|view| view.cluster) {
            self.mailbox.send(Mail::Cluster(id));
        }
    }

    /// Logs why the node is waiting: not during the first second, then whenever the reason changes, and once a minute.
    fn log_reason(&mut self, why: String) {
        let known = self.last_logged.as_ref();
        let repeated =
            known.is_some_and(|(last_logged, at)| *last_logged == why && at.elapsed() < REMINDER);
        if repeated || self.began.elapsed() < ROUND {
            return;
        }
        log::warn!("node {}: {why}", self.local_node.id);
        self.last_logged = Some((why, Instant::now()));
    }
}
