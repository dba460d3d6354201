//! Questions to other nodes about their cluster, and the checks that a node with members makes before raft starts.

use std::time::{Duration, Instant};

use crossbeam_channel::unbounded;
use dq_client::{Cluster, Config, MemStore, Member, NodeStatus};
use dq_raft::log::identity::ClusterId;

use super::Candidate;
use super::plan::{self, Answers, Found, Heard};
use crate::io::threads;

/// Time that a node may take to answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

/// Asks other nodes over the client protocol.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    client: Config,
    /// This node's id, and the number that STATUS reports as this process's.
    id: u64,
    process: u64,
}

impl Probe {
    pub(super) fn new(client: Config, node: &Candidate) -> Probe {
        Probe {
            client: client
                .dial_timeout(PATIENCE)
                .attempt_timeout(PATIENCE)
                .acquire_timeout(PATIENCE)
                .request_timeout(Some(Duration::from_secs(30))),
            id: node.id,
            process: node.process,
        }
    }

    /// Returns a client of the cluster with these members.
    pub(super) fn cluster(&self, members: Vec<Member>) -> Cluster<'static> {
        let addresses = members.into_iter().map(|member| member.address);
        Cluster::new(self.client.clone(), MemStore::new(addresses))
    }

    fn quick(&self) -> Cluster<'static> {
        self.cluster(Vec::new()).timeout(Some(PATIENCE))
    }

    /// Asks a node what it knows; `None` if it does not answer.
    pub(super) fn hear(&self, address: &str) -> Option<Heard> {
        Heard::ask(&self.quick(), address).ok()
    }

    /// Returns what the other members of this node's configuration know, as far as they answer in time.
    pub(super) fn hear_members(&self, us: &plan::Us) -> Vec<Heard> {
        self.ask_all(us.other_members().cloned(), Probe::hear)
    }

    /// Returns a node's status, with all defaults for C dqlite; `None` if it does not answer.
    pub(super) fn status(&self, address: &str) -> Option<NodeStatus> {
        let status = self.quick().status_at(address);
        status.ok().map(Option::unwrap_or_default)
    }

    /// Returns what answers at an address.
    pub(super) fn at(&self, address: &str) -> Answers {
        match self.status(address) {
            None => Answers::NoAnswer,
            Some(status) if status.process == Some(self.process) => Answers::ThisNode,
            Some(status) if status.report.id.is_some_and(|id| id != self.id) => Answers::AnotherId,
            Some(_) => Answers::AnotherNode,
        }
    }

    /// Asks all addresses at once, and returns the results that arrive within [`PATIENCE`]. The threads are not waited
    /// for, because name resolution has no time limit.
    fn ask_all<T: Send + 'static>(
        &self,
        addresses: impl IntoIterator<Item = String>,
        ask: fn(&Probe, &str) -> Option<T>,
    ) -> Vec<T> {
        let deadline = Instant::now() + PATIENCE;
        let (sender, results) = unbounded();
        for address in addresses {
            let (probe, sender) = (self.clone(), sender.clone());
            let work = move || drop(sender.send(ask(&probe, &address)));
            // Without a thread to ask it, a node counts as silent.
            let _ = threads::named_thread("dq-join").spawn(work);
        }
        drop(sender);
        let results = std::iter::from_fn(|| results.recv_deadline(deadline).ok());
        results.flatten().collect()
    }
}

impl Heard {
    /// Asks the node at `address` what it knows.
    ///
    /// # Errors
    /// It does not answer.
    pub fn ask(client: &Cluster<'_>, address: &str) -> dq_client::Result<Heard> {
        let mut heard = Heard {
            address: address.to_owned(),
            members: client.members_at(address)?,
            ..Heard::default()
        };
        if !heard.members.is_empty() {
            heard.cluster = client.identity_at(address)?.map(ClusterId);
            heard.leader = client.leader_at(address)?.map_or(0, |leader| leader.id);
        }
        Ok(heard)
    }
}

/// Returns a cluster, as its leader describes it.
pub(super) fn find(cluster: &Cluster<'_>) -> dq_client::Result<Found> {
    let members = cluster.members()?;
    let leader = cluster.leader()?;
    let cluster = cluster.identity_at(&leader.address)?.map(ClusterId);
    Ok(Found { members, cluster })
}

/// Checks that a node may take part in raft: its cluster has not gone on without it, and it is not a copy of a sole voter
/// that is running. Members that do not answer are met again later.
///
/// # Errors
/// The reason why the node must not start, and the next step.
pub(crate) fn check_before_start(node: &Candidate, client: Config) -> Result<(), String> {
    let (probe, us) = (Probe::new(client, node), node.describe(false));
    let heard = probe.hear_members(&us);
    if let Some(why) = plan::left_behind(&us, &heard) {
        return Err(node.end(&why));
    }
    let answers = probe.ask_all(
        plan::addresses_of_original(&us, &heard),
        |probe, address| Some((address.to_owned(), probe.at(address))),
    );
    let objection = answers
        .iter()
        .find_map(|(address, there)| plan::objection_as_copy(&us, address, *there));
    objection.map_or(Ok(()), Err)
}
