//! Probes other nodes about their cluster, and runs the checks that a member makes before starting Raft.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded, unbounded};
use dq_client::internals::NodeStatus;
use dq_client::{Cluster, Config, ErrorKind, MemStore, Member};
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_tls::TlsConfig;

use super::confirmation::{self, Unconfirmed};
use super::plan::{self, Found, NodeView, Responder, Verdict};
use super::{Candidate, LINGER, callers};
use crate::StartError;
use crate::boot::damage::Damage;
use crate::io::net::dial::Dial;
use crate::io::net::listener::Listener;
use crate::io::sys::threads;

/// The timeout for a node's response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before the startup checks are retried.
const PAUSE: Duration = Duration::from_millis(200);

/// How long a damaged node waits for its cluster. If it was the leader, the others may need two elections.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(12);

/// How long it waits if it seems to be a single node. Any member would dial it once a second.
const CALLER_WAIT: Duration = Duration::from_secs(2);

/// The most addresses that it takes from callers, since anyone who can connect can invent them.
const CALLERS_MAX: usize = 64;

/// Probes other nodes over the client protocol.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    client: Config,
    /// This node's id, and the number that identifies this process in STATUS.
    id: u64,
    process: u64,
}

impl Probe {
    pub(super) fn new(client: Config, id: u64, process: u64) -> Probe {
        Probe {
            // On some machines, every lookup takes longer than a probe may.
            client: client
                .names(dq_client::internals::Names::patient())
                .dial_timeout(TIMEOUT)
                .attempt_timeout(TIMEOUT)
                .acquire_timeout(TIMEOUT)
                .request_timeout(Some(Duration::from_secs(30))),
            id,
            process,
        }
    }

    /// Returns a client of the cluster with these members.
    pub(super) fn cluster(&self, members: Vec<Member>) -> Cluster<'static> {
        let addresses = members.into_iter().map(|member| member.address);
        Cluster::new(self.client.clone(), MemStore::new(addresses))
    }

    fn quick(&self) -> Cluster<'static> {
        self.cluster(Vec::new()).timeout(Some(TIMEOUT))
    }

    /// Returns an address for each node behind a name.
    pub(super) fn endpoints(&self, name: &str) -> Vec<String> {
        self.quick().endpoints(name)
    }

    /// Asks a node for its view of the cluster. Returns `None` if it does not respond.
    pub(super) fn cluster_view(&self, address: &str) -> Option<NodeView> {
        NodeView::ask(&self.quick(), address).ok()
    }

    /// Returns the views of the other members that respond in time.
    pub(super) fn member_views(&self, local_node: &plan::LocalNode) -> Vec<NodeView> {
        self.ask_all(
            local_node.other_members().cloned(),
            TIMEOUT,
            Probe::cluster_view,
        )
    }

    /// Returns a node's status (all defaults for C dqlite), or `None` if it does not respond.
    pub(super) fn status(&self, address: &str) -> Option<NodeStatus> {
        let status = self.quick().status_at(address);
        status.ok().map(Option::unwrap_or_default)
    }

    /// Returns who responds at an address.
    pub(super) fn at(&self, address: &str) -> Responder {
        self.status(address)
            .map_or(Responder::Unreachable, |status| self.identify(&status))
    }

    /// Like [`Probe::at`], but distinguishes an unresponsive process from an unreachable address.
    fn at_or_stalled(&self, address: &str, dialer: &dyn Dial) -> Responder {
        if dialer.dial(address, TIMEOUT).is_err() {
            return Responder::Unreachable;
        }
        match self.quick().status_at(address) {
            Ok(status) => self.identify(&status.unwrap_or_default()),
            Err(error) if error.kind() == ErrorKind::Timeout => Responder::Stalled,
            Err(_) => Responder::Unreachable,
        }
    }

    fn identify(&self, status: &NodeStatus) -> Responder {
        if status.process == Some(self.process) {
            Responder::ThisNode
        } else if status.report.id.is_some_and(|id| id != self.id) {
            Responder::AnotherId
        } else {
            Responder::AnotherNode
        }
    }

    /// Probes all addresses concurrently and returns the results that arrive `within` the given time. The threads are
    /// not joined, because a probe takes several requests, each with its own timeout.
    fn ask_all<T: Send + 'static>(
        &self,
        addresses: impl IntoIterator<Item = String>,
        within: Duration,
        ask: impl Fn(&Probe, &str) -> Option<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let deadline = Instant::now() + within;
        let (sender, results) = unbounded();
        for address in addresses {
            let (probe, sender, ask) = (self.clone(), sender.clone(), ask.clone());
            let work = move || drop(sender.send(ask(&probe, &address)));
            // If no thread can be spawned to probe a node, it counts as unresponsive.
            let _ = threads::named_thread("dq-join").spawn(work);
        }
        drop(sender);
        let results = std::iter::from_fn(|| results.recv_deadline(deadline).ok());
        results.flatten().collect()
    }
}

impl NodeView {
    /// Asks the node at `address` for its view of the cluster.
    ///
    /// # Errors
    /// It does not respond.
    pub fn ask(client: &Cluster<'_>, address: &str) -> dq_client::Result<NodeView> {
        let mut view = NodeView {
            address: address.to_owned(),
            members: client.members_at(address)?,
            ..NodeView::default()
        };
        if !view.members.is_empty() {
            view.cluster = client.identity_at(address)?.map(ClusterId);
            view.leader = client.leader_at(address)?.map_or(0, |leader| leader.id);
            let status = client.status_at(address)?.unwrap_or_default();
            view.id = status.report.id;
            view.is_catching_up = status.has_no_vote;
            (view.last_index, view.last_term) = (status.last_index, status.report.last_term);
        }
        Ok(view)
    }
}

/// Returns a cluster, as its leader describes it.
pub(super) fn find(cluster: &Cluster<'_>) -> dq_client::Result<Found> {
    // Everything has to come from one node. A second search for the leader could end in another cluster that has a
    // member's address, such as this node's own.
    let leader = cluster.leader()?;
    let members = cluster.members_at(&leader.address)?;
    let status = cluster.status_at(&leader.address)?.unwrap_or_default();
    Ok(Found {
        members,
        cluster: cluster.identity_at(&leader.address)?.map(ClusterId),
        generation: status.report.last_term.map(Generation::of),
        has_data: status.database_bytes > 0,
    })
}

/// Checks that a node may take part in Raft (see [`plan::verdict`]). `given` are the addresses on its command line.
/// Members that do not respond now are checked when they are encountered later. Returns true if the directory is an old
/// copy.
///
/// # Errors
/// Why the node must not start, and what to do about it.
pub(crate) fn check_before_start<'a>(
    node: &'a Candidate,
    given: impl Iterator<Item = &'a String>,
    client: Config,
    dialer: &Arc<dyn Dial>,
) -> Result<bool, StartError> {
    let (probe, local_node) = (
        Probe::new(client, node.id, node.process),
        node.describe(false),
    );
    if let Some(former) = local_node.moved_from() {
        log::warn!(
            "node {}: its address has changed from {former} to {}; if no leader is elected, restart it with the former \
             --address",
            node.id,
            node.address
        );
    }
    let peers: BTreeSet<String> = given.filter(|it| **it != node.address).cloned().collect();
    let asked = plan::addresses_to_hear(&local_node, peers.iter().chain(&node.earlier_addresses));
    let (began, mut is_logged) = (Instant::now(), false);
    loop {
        let has_waited = began.elapsed() >= LINGER;
        let views = probe.ask_all(asked.iter().cloned(), TIMEOUT, Probe::cluster_view);
        let (former, dialer) = (local_node.moved_from().cloned(), dialer.clone());
        let look = move |probe: &Probe, address: &str| {
            // At its present address, a proxy may be waiting for this very node.
            let there = if former.as_deref() == Some(address) {
                probe.at_or_stalled(address, &*dialer)
            } else {
                probe.at(address)
            };
            Some((address.to_owned(), there))
        };
        let responses = probe.ask_all(
            plan::addresses_of_original(&local_node, &views),
            2 * TIMEOUT,
            look,
        );
        let mut verdict = plan::verdict(&local_node, node.log_end, &views, &responses, has_waited);
        if verdict == Verdict::Start && local_node.is_alone() && !peers.is_empty() {
            let asked = BTreeSet::from_iter(peers.iter().chain(local_node.moved_from()).cloned());
            let views = probe.ask_all(asked, TIMEOUT, Probe::cluster_view);
            verdict = plan::verdict_of_peers(&local_node, &peers, &views, has_waited);
        }
        match verdict {
            Verdict::Start => return Ok(false),
            Verdict::CatchUp => return Ok(true),
            Verdict::Refuse(why) => return Err(StartError::Foreign(why)),
            Verdict::End(why) => return Err(StartError::Foreign(node.end(&why))),
            Verdict::Wait(why) => {
                if !std::mem::replace(&mut is_logged, true) {
                    log::info!("node {}: {why}", local_node.id);
                }
                thread::sleep(PAUSE);
            }
        }
    }
}

/// Waits for the cluster of a damaged node to [confirm](confirmation::confirm) that it works, and returns its leader. `given`
/// are the addresses on the node's command line.
///
/// # Errors
/// Why the cluster is not confirmed, and what to do about it.
pub(crate) fn await_confirmation<'a>(
    node: &Damage,
    given: impl Iterator<Item = &'a String>,
    client: Config,
    (listener, tls): (&Listener, Option<&TlsConfig>),
) -> Result<NodeView, String> {
    let members = node.members.servers.iter().map(|it| &it.address);
    let mut asked = BTreeSet::from_iter(given.cloned());
    asked.extend(members.chain([&node.address]).cloned());
    let ((called, addresses), (waiting, ended)) = (bounded(CALLERS_MAX), bounded::<()>(0));
    thread::scope(|scope| {
        let _waiting = waiting;
        let listen = || callers::listen(listener, tls, &called, &ended);
        let spawned = threads::named_thread("dq-join").spawn_scoped(scope, listen);
        spawned.map_err(|error| format!("no thread can be started: {error}"))?;
        ask_until_confirmed(node, &Probe::new(client, node.id, 0), asked, &addresses)
    })
}

fn ask_until_confirmed(
    node: &Damage,
    probe: &Probe,
    mut asked: BTreeSet<String>,
    callers: &Receiver<String>,
) -> Result<NodeView, String> {
    let (began, asked_max) = (Instant::now(), asked.len() + CALLERS_MAX);
    loop {
        let room = asked_max.saturating_sub(asked.len());
        asked.extend(callers.try_iter().take(room));
        // The node's own address is always among them, in case its original runs there.
        let is_alone = asked.len() == 1;
        let wait = if is_alone && node.members.servers.len() == 1 {
            CALLER_WAIT
        } else {
            CONFIRMATION_WAIT
        };
        if is_alone && began.elapsed() >= wait {
            return Err(
                "it knows none, and none has called: a single node needs a backup".to_owned(),
            );
        }
        let views = probe.ask_all(asked.iter().cloned(), TIMEOUT, Probe::cluster_view);
        match confirmation::confirm(node, &views) {
            Ok(leader) => return Ok(leader.clone()),
            Err(Unconfirmed::NotYet(_)) if is_alone || began.elapsed() < wait => {}
            Err(Unconfirmed::NotYet(why) | Unconfirmed::Never(why)) => return Err(why),
        }
        asked.extend(
            views
                .into_iter()
                .flat_map(|it| it.members)
                .map(|it| it.address),
        );
        thread::sleep(PAUSE);
    }
}
