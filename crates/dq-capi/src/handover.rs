//! Graceful shutdown: a node hands over its leadership, then its vote.
//!
//! 1. If it is the leader, it transfers leadership to another reachable voter. If there is none, it first promotes a
//!    reachable member.
//! 2. If it is a voter, it asks the new leader to promote a reachable non-voter and to demote this node to a spare.
//!
//! As in C dqlite, the handover fails if no other member can take over, but only after transferring everything it can.
//! Members that run dq are preferred in both steps.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Cluster, Member};
use dq_raft::ChangeError;
use dq_server::internals::Dial;
use dq_wire::{Request, Role};

use crate::client::{self, Error, find_leader};
use crate::code::{self, error};

/// How long to wait for a new leader.
const ELECTION_WAIT: Duration = Duration::from_secs(10);

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A pending handover by a running node.
#[derive(Debug)]
pub(crate) struct Handover {
    /// Connects to this node and the others.
    pub(crate) dialer: Arc<dyn Dial>,
    pub(crate) id: u64,
    pub(crate) address: String,
}

impl Handover {
    pub(crate) fn run(self) -> code::Result<()> {
        hand_over(self.dialer, self.id, &self.address)
            .map_err(|why| error(format!("handover: {why}")))
    }
}

/// Hands over the leadership and vote of the node with this ID and address.
fn hand_over(dialer: Arc<dyn Dial>, id: u64, address: &str) -> Result<(), Error> {
    let cluster = &client::through(Arc::clone(&dialer));
    let leads = cluster.leader_at(address)?.is_some_and(|it| it.id == id);
    let mut members = cluster.members_at(address)?;
    let this = members.iter().find(|server| server.id == id);
    if this.is_none_or(|server| server.role != Role::Voter) {
        return Ok(());
    }
    let mut promoted = false;
    if leads {
        let voter = |server: &&Member| server.role == Role::Voter;
        let next = match best_reachable(cluster, members.iter().filter(voter), id) {
            Some(next) => next,
            None => {
                let next = candidate(cluster, &members, id)?;
                assign(cluster, address, next.id, Role::Voter)?;
                promoted = true;
                next
            }
        };
        cluster.command_at(address, &Request::Transfer { id: next.id })?;
    }
    let deadline = Instant::now() + ELECTION_WAIT;
    let leader = retry(deadline, || {
        let others = members.iter().map(|server| server.address.as_str());
        match find_leader(cluster, others)? {
            // The response may predate the transfer.
            leader if leader.id == id => Err(Error::StillLeader),
            leader => Ok(leader),
        }
    })?;
    log::info!("node {id}: {} is now the leader", leader.id);
    if !promoted {
        members = cluster.members_at(&leader.address)?;
        let next = candidate(cluster, &members, id)?;
        // The leader responds once the member has caught up, and would refuse a second request.
        let patient = client::through(dialer).timeout(Some(ELECTION_WAIT));
        retry(deadline, || {
            assign(&patient, &leader.address, next.id, Role::Voter)
        })?;
    }
    // A slow promotion must not use up the time for this.
    let deadline = Instant::now() + ELECTION_WAIT;
    retry(deadline, || demote(cluster, &leader.address, id))
}

fn assign(cluster: &Cluster<'_>, leader: &str, id: u64, role: Role) -> Result<(), Error> {
    let role = role.to_wire();
    Ok(cluster.command_at(leader, &Request::Assign { id, role })?)
}

/// Asks the leader at `address` to make a member a spare. Its role management may have done that already.
fn demote(cluster: &Cluster<'_>, address: &str, id: u64) -> Result<(), Error> {
    let is_spare = |member: &Member| (member.id, member.role) == (id, Role::Spare);
    // The member list includes uncommitted changes. Only this refusal shows that there are none.
    let is_bad_role = |message: &str| message == ChangeError::BadRole.message();
    match assign(cluster, address, id, Role::Spare) {
        Err(Error::Request(why))
            if is_bad_role(why.message()) && cluster.members_at(address)?.iter().any(is_spare) =>
        {
            Ok(())
        }
        assigned => assigned,
    }
}

/// Retries a step until the deadline. An election takes time, and a new leader accepts no membership change until it
/// has committed an entry in its term.
fn retry<T>(deadline: Instant, mut step: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    loop {
        match step() {
            Err(_) if Instant::now() < deadline => thread::sleep(RETRY_DELAY),
            done => return done,
        }
    }
}

/// Returns a member that can replace this node as a voter. Standbys come before spares, since they already have the data.
fn candidate(cluster: &Cluster<'_>, members: &[Member], id: u64) -> Result<Member, Error> {
    let with = |role: Role| members.iter().filter(move |server| server.role == role);
    best_reachable(cluster, with(Role::Standby).chain(with(Role::Spare)), id)
        .ok_or(Error::NoVoterCandidate)
}

/// Returns the first of these servers, other than this node, that responds and runs dq, or else the first that responds.
fn best_reachable<'a>(
    cluster: &Cluster<'_>,
    servers: impl Iterator<Item = &'a Member>,
    id: u64,
) -> Option<Member> {
    let mut first = None;
    for server in servers.filter(|it| it.id != id && cluster.leader_at(&it.address).is_ok()) {
        if matches!(cluster.status_at(&server.address), Ok(Some(_))) {
            return Some(server.clone());
        }
        first.get_or_insert(server);
    }
    first.cloned()
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use dq_server::internals::PlainDialer;

    use super::*;
    use crate::node::NodeObject;

    fn address(id: u64) -> String {
        format!("@dq-handover-{}-{id}", std::process::id())
    }

    /// Demotes node 1 when the handover connects to node 2 as the leader, and counts how often that succeeds.
    #[derive(Debug, Default)]
    struct Forestalling(AtomicUsize);

    impl Dial for Forestalling {
        fn dial(&self, to: &str, timeout: Duration) -> io::Result<OwnedFd> {
            if to == address(2) {
                let plain = client::through(Arc::new(PlainDialer));
                let find = || find_leader(&plain, [&*address(2), &*address(1)]);
                let leader = retry(Instant::now() + ELECTION_WAIT, find).unwrap();
                if leader.id == 2 && assign(&plain, to, 1, Role::Spare).is_ok() {
                    self.0.fetch_add(1, Ordering::Relaxed);
                }
            }
            PlainDialer.dial(to, timeout)
        }
    }

    #[test]
    fn handover_succeeds_if_the_node_has_just_been_demoted() {
        let nodes = [1, 2].map(|id| {
            let dir = tempfile::tempdir().unwrap();
            let mut node = NodeObject::new(id, address(id), dir.path().into());
            node.bind(&address(id)).unwrap();
            node.start().unwrap();
            (node, dir)
        });
        let plain = client::through(Arc::new(PlainDialer));
        let second = address(2);
        let add = Request::Add {
            id: 2,
            address: second.as_bytes(),
        };
        plain.command_at(&address(1), &add).unwrap();
        let dialer = Arc::new(Forestalling::default());
        hand_over(dialer.clone(), 1, &address(1)).unwrap();
        assert_eq!(dialer.0.load(Ordering::Relaxed), 1);

        // The last voter gets the same refusal, but keeps its role.
        assert!(demote(&plain, &address(2), 2).is_err());
        // A former leader lists the spare too, but cannot confirm that this is committed.
        assert!(demote(&plain, &address(1), 1).is_err());
        for (mut node, _dir) in nodes {
            node.stop().unwrap();
        }
    }
}
