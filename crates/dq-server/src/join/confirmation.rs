//! Decides whether a node with a damaged file may give up its data, as a pure function of other nodes' responses.
//!
//! It may if its cluster works without it. Raft's safety does not depend on that, because the node will not vote until it has
//! caught up. But if the others cannot elect a leader, its remaining files may be the best copy that an operator has.

use dq_client::{Member, Role};
use dq_raft::log::generation::Generation;

use super::plan::NodeView;
use crate::boot::damage::Damage;

/// Why a cluster has not been confirmed. Each message says what to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unconfirmed {
    /// This may change soon.
    NotYet(String),
    /// Waiting does not help.
    Never(String),
}

/// Returns the leader of the damaged node's cluster, provided that a majority of the voters follows it without that node.
///
/// # Errors
/// These `views` show no such leader.
pub fn confirm<'a>(node: &Damage, views: &'a [NodeView]) -> Result<&'a NodeView, Unconfirmed> {
    let ours = || views.iter().filter(|view| is_in_cluster(node, view));
    if let Some(NodeView { address, .. }) = ours().find(|view| view.id == Some(node.id)) {
        return Err(Unconfirmed::Never(format!(
            "node {} is already running at {address}, so this directory is a copy: start in an empty one",
            node.id
        )));
    }
    let Some(leader) = ours().find(|view| has_majority_without(node, view, views)) else {
        let why = match views.iter().find(|view| !is_in_cluster(node, view)) {
            Some(other) if !other.members.is_empty() && ours().next().is_none() => format!(
                "the node at {} belongs to another cluster, and no member responds",
                other.address
            ),
            _ => "they have no leader with a majority of the voters".to_owned(),
        };
        return Err(Unconfirmed::NotYet(format!(
            "{why}: start the other members, and then this node again"
        )));
    };
    let is_doubted = |member: &Member| Some(member.id) == node.doubted_id;
    if !leader.has_member(node.id, &node.address) || leader.members.iter().any(is_doubted) {
        return Err(Unconfirmed::Never(format!(
            "the leader at {} does not know this directory's node at {}: start in an empty directory",
            leader.address, node.address
        )));
    }
    Ok(leader)
}

fn is_in_cluster(node: &Damage, view: &NodeView) -> bool {
    let generation = view.last_term.map(Generation::of);
    !view.members.is_empty()
        && match node.cluster.zip(view.cluster) {
            Some((ours, theirs)) => ours == theirs,
            None => (node.generation.zip(generation)).is_none_or(|(ours, theirs)| ours == theirs),
        }
}

/// Returns whether `leader` leads, and enough other voters say so. Those that are catching up do not count, or the members
/// could give up their data one after the other.
fn has_majority_without(node: &Damage, leader: &NodeView, views: &[NodeView]) -> bool {
    let follows = |voter: &&Member| {
        views.iter().any(|view| {
            let is_voter = view.address == voter.address && view.id.is_none_or(|id| id == voter.id);
            let has_log = is_in_cluster(node, view) && !view.is_catching_up;
            is_voter && has_log && view.leader == leader.leader
        })
    };
    let voters = leader.members.iter().filter(|it| it.role == Role::Voter);
    let others = voters.clone().filter(|voter| voter.id != node.id);
    leader.has_member(leader.leader, &leader.address)
        && 2 * others.filter(follows).count() > voters.count()
}

#[cfg(test)]
mod tests {
    use dq_raft::log::identity::ClusterId;

    use super::*;

    const OURS: Option<ClusterId> = Some(ClusterId([1, 1]));

    fn damaged(id: u64) -> Damage {
        Damage {
            file: "open-1".to_owned(),
            detail: String::new(),
            id,
            address: id.to_string(),
            doubted_id: None,
            cluster: OURS,
            generation: Some(Generation::FIRST),
            members: Default::default(),
            previous: None,
        }
    }

    /// Returns the views of the `running` members of a cluster that node 1 leads. It has one standby, after its voters.
    fn views(voters: u64, running: &[u64]) -> Vec<NodeView> {
        let member = |id: u64| Member {
            id,
            address: id.to_string(),
            role: if id <= voters {
                Role::Voter
            } else {
                Role::Standby
            },
        };
        let view = |&id: &u64| NodeView {
            address: id.to_string(),
            id: Some(id),
            members: (1..=voters + 1).map(member).collect(),
            cluster: OURS,
            leader: 1,
            last_term: Some(3),
            ..NodeView::default()
        };
        running.iter().map(view).collect()
    }

    /// Returns the address of the leader, or whether to keep waiting.
    fn outcome(node: &Damage, views: &[NodeView]) -> Result<String, bool> {
        let leader = confirm(node, views).map_err(|why| matches!(why, Unconfirmed::NotYet(_)))?;
        Ok(leader.address.clone())
    }

    #[test]
    fn leader_needs_a_majority_without_the_damaged_node() {
        for (id, voters, running, is_confirmed) in [
            (3, 3, &[2, 1][..], true),
            (3, 3, &[1, 4], false),
            (3, 3, &[2, 4], false),
            (1, 3, &[2, 3], false),
            (5, 5, &[1, 2], false),
            (5, 5, &[1, 2, 4], true),
            (2, 2, &[1, 3], false),
            (1, 1, &[2], false),
            (2, 1, &[1], true),
            (1, 1, &[], false),
        ] {
            let wanted = if is_confirmed {
                Ok("1".to_owned())
            } else {
                Err(true)
            };
            let found = outcome(&damaged(id), &views(voters, running));
            assert_eq!(found, wanted, "{id} of {voters} with {running:?}");
        }
    }

    #[test]
    fn follower_counts_only_with_this_clusters_whole_log() {
        let changes: [fn(&mut NodeView); 5] = [
            |view| view.is_catching_up = true,
            |view| view.leader = 0,
            |view| view.id = Some(9),
            |view| view.cluster = Some(ClusterId([2, 2])),
            |view| (view.cluster, view.last_term) = (None, Some(u64::from(u32::MAX))),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut views = views(3, &[1, 2]);
            change(&mut views[1]);
            assert_eq!(outcome(&damaged(3), &views), Err(true), "{number}");
        }
    }

    #[test]
    fn copy_or_former_member_is_refused_at_once() {
        let (copy, removed) = (damaged(3), damaged(9));
        assert_eq!(outcome(&copy, &views(3, &[1, 2, 3])), Err(false));
        assert_eq!(outcome(&removed, &views(3, &[1, 2])), Err(false));
        let moved = Damage {
            address: "elsewhere".to_owned(),
            ..damaged(3)
        };
        assert_eq!(outcome(&moved, &views(3, &[1, 2])), Err(false));
        let exchanged = Damage {
            doubted_id: Some(4),
            ..damaged(3)
        };
        assert_eq!(outcome(&exchanged, &views(3, &[1, 2])), Err(false));
    }
}
