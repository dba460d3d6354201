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
mod tests {
    use dq_wire::{Role, Server};

    use super::*;

    const A: &str = "10.0.0.1:9000";
    const B: &str = "10.0.0.2:9000";
    const C: &str = "10.0.0.3:9000";

    fn us(id: u64, address: &str, members: &[(u64, &str)]) -> Us {
        let servers = members.iter().map(|(id, address)| Server {
            id: *id,
            address: (*address).to_owned(),
            role: Role::Voter,
        });
        Us {
            id,
            address: address.to_owned(),
            members: Configuration {
                servers: servers.collect(),
            },
            cluster: None,
            rejoin: false,
        }
    }

    fn found(members: &[(u64, &str)]) -> Found {
        let members = members.iter().map(|(id, address)| Member {
            id: *id,
            address: (*address).to_owned(),
            role: Role::Voter,
        });
        Found {
            members: members.collect(),
            cluster: None,
        }
    }

    fn refusal(step: Step) -> String {
        match step {
            Step::Refuse(why) | Step::Wait(why) => why,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the step of a node that answers at its own address, and beside which `others` run.
    fn step(us: &Us, found: &Found, others: &[&str]) -> Step {
        next_step(us, found, false, |address| match address {
            _ if others.contains(&address) => Answers::AnotherNode,
            _ if address == us.address => Answers::ThisNode,
            _ => Answers::NoAnswer,
        })
    }

    #[test]
    fn a_new_node_is_added_and_a_member_goes_on() {
        let cluster = found(&[(1, A), (2, B)]);
        assert_eq!(step(&us(3, C, &[]), &cluster, &[A, B]), Step::Add);
        assert_eq!(step(&us(2, B, &[]), &cluster, &[A]), Step::Done);
        let member = us(2, B, &[(1, A), (2, B)]);
        assert_eq!(step(&member, &cluster, &[A]), Step::Done);
    }

    #[test]
    fn a_new_id_at_a_members_address_takes_its_place() {
        let cluster = found(&[(1, A), (2, B)]);
        let new = us(77, B, &[]);
        assert_eq!(step(&new, &cluster, &[A]), Step::Replace { former: 2 });
        // The node does not reach its own address, as behind some routers: the member may run, and gets time to show it.
        let step = |has_waited| next_step(&new, &cluster, has_waited, |_| Answers::NoAnswer);
        assert!(matches!(step(false), Step::Wait(_)));
        assert_eq!(step(true), Step::Replace { former: 2 });
    }

    #[test]
    fn the_address_of_a_node_that_runs_is_refused_once_it_had_time_to_end() {
        let cluster = found(&[(1, A), (2, B)]);
        let copies = [us(77, B, &[]), us(2, B, &[]), us(2, B, &[(1, A), (2, B)])];
        for us in &copies {
            let step = |has_waited| next_step(us, &cluster, has_waited, |_| Answers::AnotherNode);
            assert!(matches!(step(false), Step::Wait(_)));
            let Step::Refuse(why) = step(true) else {
                panic!("{us:?} goes on");
            };
            for part in [B, "member 2", "--address", "stop it first"] {
                assert!(why.contains(part), "{part}: {why}");
            }
        }
        let why = refusal(step(&us(3, C, &[]), &cluster, &[C]));
        assert!(why.contains(C) && why.contains("--address"), "{why}");
    }

    #[test]
    fn an_id_that_is_taken_is_refused_by_its_address() {
        let cluster = found(&[(1, A), (2, B)]);
        for others in [&[B][..], &[]] {
            let why = refusal(step(&us(2, C, &[]), &cluster, others));
            assert!(why.contains(B) && why.contains("--id"), "{why}");
        }
    }

    #[test]
    fn a_member_that_moved_is_told_from_a_copy() {
        let cluster = found(&[(1, A), (2, B)]);
        let moved = us(2, C, &[(1, A), (2, B)]);
        assert_eq!(step(&moved, &cluster, &[A]), Step::Move);
        // Both names lead here.
        let both = next_step(&moved, &cluster, false, |_| Answers::ThisNode);
        assert_eq!(both, Step::Move);
        let why = refusal(step(&moved, &cluster, &[A, B]));
        assert!(why.contains("copy"), "{why}");
    }

    #[test]
    fn members_that_a_recovery_has_left_out_learn_of_their_end() {
        let all = [(1, A), (2, B), (3, C)];
        let former = ClusterId::new([7 << 16, 9]);
        let heard = |members: &[(u64, &str)], cluster, leader| Heard {
            members: found(members).members,
            cluster,
            leader,
        };
        let mut node = us(2, B, &all);
        for (ours, unrelated) in [(Some(former), ClusterId::new([5 << 16, 9])), (None, former)] {
            node.cluster = ours;
            let recovered = Some(ClusterId::after_recovery(ours, 5));
            let why = left_behind(&node, &heard(&[(1, A)], recovered, 1)).expect("a reason");
            assert!(
                why.contains("node 1 at 10.0.0.1:9000") && why.contains("empty"),
                "{why}"
            );
            for same in [ours, None, Some(unrelated)] {
                assert_eq!(left_behind(&node, &heard(&all, same, 1)), None);
            }
            assert_eq!(
                left_behind(&us(2, B, &[]), &heard(&[(1, A)], recovered, 1)),
                None
            );
        }
        for former in [None, Some(former)] {
            // A node without the identity was left out before it had learnt it, or was added since.
            let recovered = Some(ClusterId::after_recovery(former, 5));
            assert_eq!(meet(None, recovered), Meeting::Doubtful);
            assert!(left_behind(&node, &heard(&[(1, A)], recovered, 1)).is_some());
            assert_eq!(left_behind(&node, &heard(&all, recovered, 1)), None);
        }
        let removed = heard(&[(1, A)], Some(former), 1);
        assert_eq!(left_behind(&node, &removed), None);
    }

    #[test]
    fn a_node_alone_gives_way_to_the_cluster_that_has_it_as_a_member() {
        let mut alone = us(9, A, &[(9, A)]);
        let mut cluster = found(&[(1, A), (2, B), (3, C)]);
        cluster.cluster = Some(ClusterId([2, 2]));
        let Claim::Renew(why) = claimed(&alone, true, &cluster) else {
            panic!("it keeps an empty cluster");
        };
        assert!(why.contains(B) && why.contains(C), "{why}");
        alone.cluster = Some(ClusterId([1, 1]));
        let Claim::End(why) = claimed(&alone, false, &cluster) else {
            panic!("both take writes");
        };
        assert!(why.contains("member 1") && why.contains("export"), "{why}");
        // A client has added it by mistake.
        cluster.members[0].role = Role::Spare;
        assert_eq!(claimed(&alone, false, &cluster), Claim::Ignore);
        let others = found(&[(2, B), (3, C)]);
        assert_eq!(claimed(&alone, true, &others), Claim::Ignore);
        let member = us(1, A, &[(1, A), (4, C)]);
        assert_eq!(claimed(&member, true, &cluster), Claim::Ignore);
        let own = found(&[(1, A)]);
        assert_eq!(claimed(&alone, false, &own), Claim::Ignore);
    }

    #[test]
    fn a_removed_node_stays_out_until_it_is_told_otherwise() {
        let cluster = found(&[(1, A), (2, B)]);
        // Its log may end before the entry of its removal, or with it, and members may have been replaced since.
        for members in [&[(1, A), (2, B), (3, C)][..], &[(1, A), (2, B)], &[(9, A)]] {
            let mut removed = us(3, C, members);
            let why = refusal(step(&removed, &cluster, &[A, B]));
            assert!(why.contains("--rejoin"), "{why}");
            removed.rejoin = true;
            assert_eq!(step(&removed, &cluster, &[A, B]), Step::Add);
        }
    }

    #[test]
    fn a_directory_with_a_cluster_of_its_own_joins_no_other() {
        let cluster = found(&[(1, A), (2, B)]);
        let own = step(&us(3, C, &[(3, C)]), &cluster, &[A, B]);
        assert!(matches!(own, Step::Refuse(_)));
        let why = refusal(own);
        assert!(why.contains("node 3 at 10.0.0.3:9000"), "{why}");
        // The same id at another address: members do not tell the clusters apart, identities do.
        let mut other = us(1, C, &[(1, C), (2, B)]);
        other.cluster = Some(ClusterId([1, 1]));
        let mut cluster = cluster;
        cluster.cluster = Some(ClusterId([2, 2]));
        // Its own cluster needs it, even if only the other one answers.
        let stays = step(&other, &cluster, &[]);
        assert!(matches!(stays, Step::Wait(_)), "{stays:?}");
        cluster.cluster = other.cluster;
        assert_eq!(step(&other, &cluster, &[]), Step::Move);
    }

    #[test]
    fn a_loopback_address_is_not_told_to_other_machines() {
        let local = us(3, "127.0.0.1:9003", &[]);
        let why = refusal(step(&local, &found(&[(1, A)]), &[A]));
        assert!(why.contains("--address"), "{why}");
        let beside = found(&[(1, "127.0.0.1:9001")]);
        assert_eq!(step(&local, &beside, &[]), Step::Add);
        assert_eq!(is_loopback("[::1]:9000"), Some(true));
        assert_eq!(is_loopback("db1.example:9000"), None);
    }

    #[test]
    fn one_of_equal_nodes_begins_the_cluster() {
        let all = [B, A, C].map(str::to_owned);
        let first: Vec<bool> = all.iter().map(|us| begins(us, &all)).collect();
        assert_eq!(first, [false, true, false]);
        assert!(begins(A, &[]));
    }
}
