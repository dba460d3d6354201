//! The plan by which a node becomes a member, as a function of its directory and of other nodes' answers.

use std::net::IpAddr;

use dq_client::{Member, Role};
use dq_raft::log::identity::ClusterId;
use dq_wire::Configuration;

/// The node that wants to be a member.
#[derive(Debug, Clone)]
pub struct Us {
    /// The node's id.
    pub id: u64,
    /// The address that the node advertises.
    pub address: String,
    /// The members in its directory; none in an empty directory.
    pub members: Configuration,
    /// The identity of the cluster that its directory belongs to, if there is one.
    pub cluster: Option<ClusterId>,
    /// Join again after a removal.
    pub rejoin: bool,
}

/// A cluster, as its leader describes it.
#[derive(Debug, Clone)]
pub struct Found {
    pub members: Vec<Member>,
    pub cluster: Option<ClusterId>,
}

/// A node, as it describes itself.
#[derive(Debug, Clone, Default)]
pub struct Heard {
    /// The members that it knows.
    pub members: Vec<Member>,
    /// The identity of its cluster.
    pub cluster: Option<ClusterId>,
    /// The id of the leader that it knows, or 0.
    pub leader: u64,
}

/// The process that answers at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answers {
    NoAnswer,
    ThisNode,
    AnotherNode,
}

/// The next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The node is a member, at its address.
    Done,
    /// Ask the leader to add it.
    Add,
    /// Ask the leader to remove the member that had this address, and to add this node.
    Replace {
        /// Id of the member whose directory is gone.
        former: u64,
    },
    /// Ask the leader to change this node's address.
    Move,
    /// Wait, for this reason.
    Wait(String),
    /// Stop the node, for this reason: an operator has to decide.
    Refuse(String),
}

/// Returns the next step towards being a member of a cluster that was found. `at` tells what answers at an address. The
/// node `has_waited` for long enough that a process which was about to end has ended.
pub fn next_step(us: &Us, found: &Found, has_waited: bool, at: impl Fn(&str) -> Answers) -> Step {
    if let (Some(ours), Some(theirs)) = (us.cluster, found.cluster)
        && ours.succeeds(theirs)
    {
        return Step::Wait(format!(
            "{} still run in the cluster from before the recovery of this one: stop them, or start them in empty \
             directories",
            list(&found.members)
        ));
    }
    if let Some(why) = foreign(us, found) {
        // A member of a cluster with other members stays in it, even if another cluster answers.
        return match us.members.servers.len() {
            1 => Step::Refuse(why),
            _ => Step::Wait(why),
        };
    }
    let Us { id, address, .. } = us;
    let here = at(address);
    let neighbour = found.members.iter().find(|m| m.address == *address);
    if here == Answers::AnotherNode {
        let why = occupied(address, neighbour);
        return if has_waited {
            Step::Refuse(why)
        } else {
            Step::Wait(why)
        };
    }
    let has_log = !us.members.servers.is_empty();
    let by_id = found.members.iter().find(|member| member.id == *id);
    if let Some(member) = by_id {
        return if member.address == *address {
            Step::Done
        } else {
            elsewhere(us, &member.address, at(&member.address))
        };
    }
    if let Some(why) = unreachable(us, found) {
        return Step::Refuse(why);
    }
    if has_log && !us.rejoin {
        return Step::Wait(format!(
            "node {id} was removed from the cluster: it stays out until it is started with --rejoin, or in an empty \
             directory"
        ));
    }
    match neighbour {
        // The member may run, and this node alone may not reach it.
        Some(member) if here == Answers::NoAnswer && !has_waited => Step::Wait(format!(
            "{address} is the address of member {}, and no node answers there, this one included: takes its place in a \
             moment",
            member.id
        )),
        // The cluster never knew this node's id, so it does not rely on entries that the member had acknowledged.
        Some(member) => Step::Replace { former: member.id },
        None => Step::Add,
    }
}

/// Returns why this node cannot have its address, where another one runs.
fn occupied(address: &str, neighbour: Option<&Member>) -> String {
    match neighbour {
        Some(Member { id, .. }) => format!(
            "{address} is the address of member {id}, which runs there: give this node an --address of its own; to \
             replace member {id}, stop it first"
        ),
        None => format!(
            "another node runs at {address}: give this node an --address of its own, or stop the other one"
        ),
    }
}

/// Returns the step of a node whose id the cluster knows at another address.
fn elsewhere(us: &Us, former: &str, there: Answers) -> Step {
    let id = us.id;
    let has_log = !us.members.servers.is_empty();
    match (has_log, there) {
        (false, Answers::AnotherNode) => Step::Refuse(format!(
            "id {id} is that of the member at {former}, which runs: give this node another --id, or none, and one is \
             drawn"
        )),
        (false, _) => Step::Refuse(format!(
            "id {id} is that of the member at {former}, which does not answer: give this node another --id; if it \
             takes that member's place, remove the member first"
        )),
        (true, Answers::AnotherNode) => Step::Refuse(format!(
            "node {id} runs at {former} already, and this directory is a copy of its own: stop that node, or start \
             this one in an empty directory without --id"
        )),
        (true, _) => Step::Move,
    }
}

/// What a node learns from the identity of another one's cluster, before it opens a stream to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meeting {
    /// It may be the same cluster: C dqlite has no identities, and a node without a log has none yet.
    Same,
    /// The same, but it may have been recovered without this node.
    Doubtful,
    /// It is another one. Two leaders with the same members would depose each other, so there is no stream.
    Foreign,
}

/// Compares the identity of this node's cluster with that of another node's.
pub fn meet(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Meeting {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Meeting::Foreign,
        (None, Some(theirs)) if theirs.is_after_recovery() => Meeting::Doubtful,
        _ => Meeting::Same,
    }
}

/// Returns why the cluster of `us` has gone on without it, if another node tells that: an operator has given it other
/// members, as the majority was lost.
///
/// Raft does not notice. The members that were left out still have a majority among themselves.
pub fn left_behind(us: &Us, other: &Heard) -> Option<String> {
    let theirs = other.cluster.filter(|_| !us.members.servers.is_empty())?;
    // The identity does not tell which cluster was recovered, as that had none, or the node did not know it yet. So a
    // common member has to tell it, and there has to be a leader: a member that lags knows an old list.
    let may_be_ours = theirs.is_after_recovery() && other.leader != 0 && {
        let mut members = other.members.iter().filter(|member| member.id != us.id);
        members.any(|member| {
            let known = us.members.server(member.id);
            known.is_some_and(|known| known.address == member.address)
        })
    };
    let is_later = match us.cluster {
        Some(ours) if theirs.is_first_after_recovery() && !ours.is_first_after_recovery() => {
            may_be_ours
        }
        Some(ours) => theirs.succeeds(ours),
        // A node that joined after the recovery may not know the identity yet.
        None => may_be_ours && other.members.iter().all(|member| member.id != us.id),
    };
    is_later.then(|| {
        format!(
            "the cluster was recovered, and goes on without the data in this directory, as {}: move the directory \
             aside, and start node {} in an empty one",
            list(&other.members),
            us.id
        )
    })
}

/// What a node does that is alone in its cluster, and that another cluster has as a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// It goes on.
    Ignore,
    /// It ends, for this reason, and joins that cluster at its next start: its own is empty.
    Renew(String),
    /// It ends, for this reason, and an operator has to decide.
    End(String),
}

/// Returns what to do about another cluster, which has a leader. Usually the directory of its first node was lost, and
/// that node started before the others did: it found no cluster, and began one. Both would take writes.
///
/// A cluster that has this node as a spare has never had its log: then that is the mistake.
pub fn claimed(us: &Us, is_empty: bool, found: &Found) -> Claim {
    let is_alone = us.members.servers.len() == 1 && us.members.server(us.id).is_some();
    let mut members = found.members.iter();
    let listed = members.find(|member| member.id == us.id || member.address == us.address);
    let Some(listed) = listed.filter(|_| is_alone) else {
        return Claim::Ignore;
    };
    let others = found.members.iter().filter(|member| *member != listed);
    let others = list(others);
    if others.is_empty() {
        // The leader that has just removed itself, and left the cluster to this node.
        return Claim::Ignore;
    }
    let who = format!(
        "{others} have {} as member {} of their cluster",
        us.address, listed.id
    );
    if is_empty {
        return Claim::Renew(format!(
            "{who}, and this node has begun another one, which is empty: start it again, and it joins them"
        ));
    }
    let replaces = us
        .cluster
        .zip(found.cluster)
        .is_some_and(|(ours, theirs)| ours.succeeds(theirs));
    if replaces || listed.role == Role::Spare {
        return Claim::Ignore;
    }
    Claim::End(format!(
        "{who}, and this directory has another one, or an old copy: export its databases if they are needed, and start \
         this node in an empty directory; or remove member {} there, and this file",
        listed.id
    ))
}

/// Returns members as text.
fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let name = |member: &Member| format!("node {} at {}", member.id, member.address);
    let names: Vec<String> = members.into_iter().map(name).collect();
    names.join(", ")
}

/// Returns why the directory of `us` does not belong to the cluster that was found.
fn foreign(us: &Us, found: &Found) -> Option<String> {
    if us.members.servers.is_empty() {
        return None;
    }
    let same = match (us.cluster, found.cluster) {
        (Some(ours), Some(theirs)) => ours == theirs,
        // Without identities the members decide: clusters that have one in common are the same. So are those of which
        // all members were replaced, but a cluster of this node alone is its own.
        _ => {
            us.members.servers.len() > 1
                || us.members.server(us.id).is_none()
                || us.members.servers.iter().any(|server| {
                    let mut members = found.members.iter();
                    members.any(|member| member.id == server.id && member.address == server.address)
                })
        }
    };
    if same {
        return None;
    }
    let [alone] = &us.members.servers[..] else {
        return Some(format!(
            "{} belong to another cluster than this node: if they should belong to this one, start them in empty \
             directories",
            list(&found.members)
        ));
    };
    Some(format!(
        "this directory has a cluster of its own (node {} at {}) and does not join another: start this node in an \
         empty directory, or without --join",
        alone.id, alone.address
    ))
}

/// Returns why other members could not reach this node: a loopback address is a different machine for each machine.
fn unreachable(us: &Us, found: &Found) -> Option<String> {
    let elsewhere = found
        .members
        .iter()
        .find(|member| is_loopback(&member.address) == Some(false))?;
    (is_loopback(&us.address) == Some(true)).then(|| {
        format!(
            "{} is a loopback address, and the member at {} cannot reach it: give --address the address of this \
             machine",
            us.address, elsewhere.address
        )
    })
}

/// Returns whether an address names the machine itself; `None` for host names, which are not resolved here.
fn is_loopback(address: &str) -> Option<bool> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    if host == "localhost" {
        return Some(true);
    }
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(ip.is_loopback())
}

/// Returns whether this node begins the cluster, when all `peers` have answered and none of them has one: the node
/// with the first address does, as each of them finds out by itself.
pub fn begins(us: &str, peers: &[String]) -> bool {
    peers.iter().all(|peer| us <= peer.as_str())
}

#[cfg(test)]
mod tests;
