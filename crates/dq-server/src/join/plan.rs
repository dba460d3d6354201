//! Decides how a node becomes a member, as a pure function of its directory and of other nodes' responses. The rules
//! are in `proto-spec/identity.md`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dq_client::{Member, Role};
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_wire::{Configuration, Server};

use crate::node::raft::cluster_identity::Membership;
pub use crate::node::raft::cluster_identity::{Meeting, meet, meet_asked};

/// The node that wants to be a member.
#[derive(Debug, Clone)]
pub struct LocalNode {
    /// The node's id.
    pub id: u64,
    /// The address that the node advertises.
    pub address: String,
    /// The members recorded in its directory, if any.
    pub members: Configuration,
    /// The identity of the cluster that its directory belongs to, if there is one.
    pub cluster: Option<ClusterId>,
    /// The generation of its current term.
    pub generation: Generation,
    /// Rejoin after being removed.
    pub rejoin: bool,
    /// Its log is incomplete, so `members` may be long out of date.
    pub is_catching_up: bool,
}

impl LocalNode {
    /// Returns this node with what its state machine knows now.
    pub fn with(&self, known: &Membership) -> LocalNode {
        LocalNode {
            members: known.members.clone(),
            cluster: known.cluster,
            generation: known.generation,
            is_catching_up: known.is_catching_up,
            ..self.clone()
        }
    }

    /// Returns this node as it should approach a cluster. If it started empty, a leader may have sent it a log since, which
    /// must not be brought into another cluster.
    pub fn when_joining(&self, known: &Membership) -> LocalNode {
        if self.members.servers.is_empty() {
            self.with(known)
        } else {
            self.clone()
        }
    }

    /// Returns whether this node is known to be the only member of its cluster.
    pub fn is_alone(&self) -> bool {
        let ids = self.members.servers.iter().map(|server| server.id);
        !self.is_catching_up && ids.eq([self.id])
    }

    /// Returns whether this node leads without any other node's vote, although it has other members.
    fn is_sole_voter_of_several(&self) -> bool {
        let servers = &self.members.servers;
        let voters = servers.iter().filter(|server| server.role == Role::Voter);
        servers.len() > 1 && voters.map(|server| server.id).eq([self.id])
    }

    /// If this node's address has changed, returns the old one from its directory.
    pub fn moved_from(&self) -> Option<&String> {
        let known = &self.members.server(self.id)?.address;
        (*known != self.address).then_some(known)
    }

    /// Returns the other members.
    fn others(&self) -> impl Iterator<Item = &Server> {
        let servers = self.members.servers.iter();
        servers.filter(|server| server.id != self.id)
    }

    /// Returns the addresses of the other members.
    pub fn other_members(&self) -> impl Iterator<Item = &String> {
        self.others().map(|server| &server.address)
    }

    /// Returns whether this node's cluster may be a recovery of the one that was found.
    fn may_replace(&self, found: &Found) -> bool {
        self.cluster.is_some_and(|ours| match found.cluster {
            // The counterpart of `has_later_identity`: the survivor may not have known the identity.
            Some(theirs) if ours.is_first_after_recovery() && !theirs.is_first_after_recovery() => {
                self.is_alone() && found.has_member(self.id, &self.address)
            }
            Some(theirs) => ours.succeeds(theirs),
            // A node with other members may have found one of them.
            None => ours.is_after_recovery() && self.is_alone(),
        })
    }

    /// Returns whether another node has a log of this node's cluster.
    fn shares_cluster_with(&self, other: &NodeView) -> bool {
        other.cluster == self.cluster && !other.members.is_empty()
    }
}

/// A cluster, as its leader describes it.
#[derive(Debug, Clone)]
pub struct Found {
    /// Its members.
    pub members: Vec<Member>,
    /// Its identity, unless C dqlite has created it.
    pub cluster: Option<ClusterId>,
    /// The generation of the leader's log. C dqlite does not report it.
    pub generation: Option<Generation>,
    /// The leader reports that it has data. C dqlite does not say.
    pub has_data: bool,
}

impl Found {
    /// Returns whether it has a member with this id at this address.
    fn has_member(&self, id: u64, address: &str) -> bool {
        (self.members.iter()).any(|member| member.id == id && member.address == address)
    }
}

/// A node, as it describes itself.
#[derive(Debug, Clone, Default)]
pub struct NodeView {
    /// The address at which it was probed.
    pub address: String,
    /// Its own id. C dqlite does not report it.
    pub id: Option<u64>,
    /// The members that it knows.
    pub members: Vec<Member>,
    /// The identity of its cluster.
    pub cluster: Option<ClusterId>,
    /// The id of the leader that it knows, or 0.
    pub leader: u64,
    /// Its log is incomplete, so it does not vote, and may not have noticed the end of its leader.
    pub is_catching_up: bool,
    /// The index of its last entry, or 0 for C dqlite.
    pub last_index: u64,
    /// The term of that entry. C dqlite does not report it.
    pub last_term: Option<u64>,
}

impl NodeView {
    /// Returns whether one of the members that it knows has this address.
    pub fn lists(&self, address: &str) -> bool {
        self.members.iter().any(|member| member.address == address)
    }

    /// Returns whether it knows a member with this id at this address.
    pub(super) fn has_member(&self, id: u64, address: &str) -> bool {
        (self.members.iter()).any(|member| member.id == id && member.address == address)
    }

    /// Returns whether it may be a member of the cluster with this identity. Some members know no identity.
    fn may_be_in(&self, cluster: Option<ClusterId>) -> bool {
        match self.cluster {
            Some(_) => self.cluster == cluster,
            // A reinstalled machine may run an empty node of its own at a member's address, and that node leads itself.
            None => self.members.len() > 1,
        }
    }

    /// Returns whether it is this member.
    fn is_member(&self, Server { id, address, .. }: &Server) -> bool {
        // The address may lead to a different node, through a stale DNS name or because the machine has been reused.
        // While such a node catches up, its old configuration may still list this member there.
        self.address == *address
            && self.has_member(*id, address)
            && self.id.is_none_or(|own| own == *id)
    }

    /// Returns whether its log is more up to date than one with this last term and index, so that it knows the members better.
    fn is_ahead_of(&self, log_end: (u64, u64)) -> bool {
        (self.last_term.unwrap_or(log_end.0), self.last_index) > log_end
    }
}

/// Who responds at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Responder {
    /// No node responds.
    Unreachable,
    /// This very process.
    ThisNode,
    /// Another process with this node's id, or one that does not report its id.
    AnotherNode,
    /// A node with another id.
    AnotherId,
    /// A process that accepts connections and does not respond, such as a paused node.
    Stalled,
}

/// The result of the checks before Raft starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The node takes part.
    Start,
    /// Its directory is an old copy. It takes part, but neither votes nor leads until it has caught up.
    CatchUp,
    /// Check again, for this reason.
    Wait(String),
    /// The node does not start this time, for this reason.
    Refuse(String),
    /// The node must never start again, for this reason.
    End(String),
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
        /// The id of the member that lost its directory.
        former: u64,
    },
    /// Ask the leader to change this node's address.
    Move,
    /// Wait, for this reason.
    Wait(String),
    /// Stop the node, for this reason: an operator has to decide.
    Refuse(String),
}

/// Returns the next step towards joining the cluster that was found. `at` probes an address. `has_waited` says whether
/// enough time has passed for a stopping process to have exited.
pub fn next_step(
    local_node: &LocalNode,
    found: &Found,
    has_waited: bool,
    at: impl Fn(&str) -> Responder,
) -> Step {
    if local_node.may_replace(found) {
        return Step::Wait(format!(
            "the cluster from before the recovery seems to be running, with {}: stop those nodes, or start them in empty \
             directories",
            list(&found.members)
        ));
    }
    if let Some(why) = foreign(local_node, found) {
        // A member of a multi-node cluster stays in it, even if another cluster responds. So does a node whose former
        // member was recovered on its own and is still in its --peers.
        let is_offshoot = (local_node.cluster.zip(found.cluster))
            .is_some_and(|(ours, theirs)| theirs.succeeds(ours));
        return if local_node.is_alone() && !is_offshoot {
            Step::Refuse(why)
        } else {
            Step::Wait(why)
        };
    }
    let LocalNode { id, address, .. } = local_node;
    let here = at(address);
    let neighbour = found.members.iter().find(|m| m.address == *address);
    if here == Responder::AnotherId && neighbour.is_some_and(|member| member.id == *id) {
        // DNS can lag after a restart with new IP addresses, which is no reason for a member to stop.
        return Step::Wait(format!(
            "{address} reaches a different node, so the other members cannot connect to this one: if this persists, \
             correct the DNS record"
        ));
    }
    if matches!(here, Responder::AnotherNode | Responder::AnotherId) {
        let why = occupied(address, neighbour);
        return if has_waited {
            Step::Refuse(why)
        } else {
            Step::Wait(why)
        };
    }
    // A spare has no log, and neither has a node that is being rebuilt.
    let was_member = !local_node.members.servers.is_empty() || local_node.cluster.is_some();
    let by_id = found.members.iter().find(|member| member.id == *id);
    if let Some(member) = by_id {
        return if member.address == *address {
            Step::Done
        } else {
            elsewhere(local_node, &member.address, at(&member.address))
        };
    }
    if let Some(why) = unreachable(local_node, found) {
        return Step::Refuse(why);
    }
    if was_member && !local_node.rejoin {
        return Step::Wait(format!(
            "node {id} was removed from the cluster: to add it again, start it with --rejoin (NodeBuilder::rejoin), \
             or in an empty directory"
        ));
    }
    match neighbour {
        // The member may be running and merely unreachable from this node.
        Some(member) if here == Responder::Unreachable && !has_waited => Step::Wait(format!(
            "{address} is the address of member {}, but no node responds there, not even this one. Unless that \
             changes in the next few seconds, this node will replace that member",
            member.id
        )),
        // The cluster has never seen this node's id, so it will not expect it to have the entries that the old member
        // acknowledged.
        Some(member) => Step::Replace { former: member.id },
        None => Step::Add,
    }
}

/// Returns the error for an address at which another node is running.
fn occupied(address: &str, neighbour: Option<&Member>) -> String {
    match neighbour {
        Some(Member { id, .. }) => format!(
            "{address} is in use by member {id}: give this node a different --address. To replace member {id}, stop \
             it first"
        ),
        None => format!(
            "another node is running at {address}: give this node a different --address, or stop the other one"
        ),
    }
}

/// Returns the step for a node whose id the cluster has at a different address.
fn elsewhere(local_node: &LocalNode, former: &str, there: Responder) -> Step {
    let id = local_node.id;
    let has_log = !local_node.members.servers.is_empty();
    match (has_log, there) {
        (false, Responder::AnotherNode) => Step::Refuse(format!(
            "id {id} belongs to the member at {former}, which is running: give this node a different --id, or omit \
             --id to get a random one"
        )),
        (false, _) => Step::Refuse(format!(
            "id {id} belongs to the member at {former}, which does not respond: give this node a different --id. To \
             replace that member, remove it first"
        )),
        (true, Responder::AnotherNode) => Step::Refuse(copied(id, former)),
        (true, _) => Step::Move,
    }
}

fn copied(id: u64, address: &str) -> String {
    format!(
        "node {id} is already running at {address}, and this directory is a copy of that node's: stop that node, or \
         start this one in an empty directory without --id"
    )
}

/// Returns the addresses to probe before Raft starts: those of the other members. A recovered node at a new address
/// also probes the `earlier` ones from its directory and command line.
pub fn addresses_to_hear<'a>(
    local_node: &'a LocalNode,
    earlier: impl Iterator<Item = &'a String>,
) -> BTreeSet<String> {
    let is_recovered = local_node.cluster.is_some_and(ClusterId::is_after_recovery);
    let earlier = earlier.filter(|_| is_recovered && local_node.moved_from().is_some());
    let all = local_node.other_members().chain(earlier);
    all.filter(|other| **other != local_node.address)
        .cloned()
        .collect()
}

/// Returns the addresses to check before Raft starts, in case this directory is a copy and the original is still
/// running.
///
/// Only a sole voter needs this check, because it becomes leader immediately, in a term that the original also uses.
/// Any other copy would need votes, and would not get them.
pub fn addresses_of_original(local_node: &LocalNode, views: &[NodeView]) -> BTreeSet<String> {
    if !local_node.is_sole_voter_of_several() {
        return BTreeSet::new();
    }
    let ours = views
        .iter()
        .filter(|view| view.cluster == local_node.cluster);
    let listed = ours
        .flat_map(|view| &view.members)
        .filter(|member| member.id == local_node.id);
    let all = listed
        .map(|member| &member.address)
        .chain(local_node.moved_from())
        .chain([&local_node.address]);
    all.cloned().collect()
}

/// Decides whether a node may take part in Raft, given the `views` from [`addresses_to_hear`] and the `responses`
/// from [`addresses_of_original`]. `has_waited` says whether a node that started at the same time would be listening by
/// now. `log_end` is the term and index of this node's last entry.
pub fn verdict(
    local_node: &LocalNode,
    log_end: (u64, u64),
    views: &[NodeView],
    responses: &[(String, Responder)],
    has_waited: bool,
) -> Verdict {
    if let Some(why) = left_behind(local_node, log_end, views) {
        return Verdict::End(why);
    }
    if let Some(why) = maybe_left_behind(local_node, views) {
        return Verdict::Refuse(why);
    }
    if let Some(why) = objection_to_move(local_node, views) {
        return Verdict::Refuse(why);
    }
    if !local_node.is_sole_voter_of_several() {
        return Verdict::Start;
    }
    let find = |wanted| responses.iter().find(|(_, there)| *there == wanted);
    if let Some((address, _)) = find(Responder::AnotherNode) {
        return Verdict::Refuse(copied(local_node.id, address));
    }
    let is_later = |other: &&NodeView| {
        // Without its term, a longer log may merely end in entries that a deposed leader never committed.
        let follows_another = other.leader != 0 && other.leader != local_node.id;
        other.is_ahead_of(log_end) && (other.last_term.is_some() || follows_another)
    };
    let mut later = views.iter().filter(is_later);
    if later.any(|other| has_other_voter(local_node, other)) {
        return Verdict::CatchUp;
    }
    match (local_node.moved_from(), find(Responder::Stalled)) {
        (Some(former), _) if !has_waited => Verdict::Wait(format!(
            "has moved from {former}: waiting a few seconds, in case this directory is a copy and the original starts \
             there"
        )),
        (_, Some((address, _))) => Verdict::Refuse(format!(
            "{address}, the other address of node {}, accepts connections but does not respond, so this directory may \
             be a copy of a running node's: stop that process, and start this node again. Another service, or --http, can \
             have that address once the move is complete",
            local_node.id
        )),
        _ => Verdict::Start,
    }
}

/// Decides whether a single node may start, given the `views` of the `peers` on its command line and of its former
/// address. It has no members to ask, so only those can show that its directory is a copy.
pub(super) fn verdict_of_peers(
    local_node: &LocalNode,
    peers: &BTreeSet<String>,
    views: &[NodeView],
    has_waited: bool,
) -> Verdict {
    let is_original =
        |view: &&NodeView| local_node.shares_cluster_with(view) && view.id == Some(local_node.id);
    if let Some(original) = views.iter().find(is_original) {
        return Verdict::Refuse(copied(local_node.id, &original.address));
    }
    let is_silent_peer = |former: &&String| {
        peers.contains(*former) && views.iter().all(|view| view.address != **former)
    };
    match local_node.moved_from().filter(is_silent_peer) {
        Some(former) if !has_waited => Verdict::Wait(format!(
            "waiting a few seconds for its peer {former}, in case this directory is a copy of that node's"
        )),
        _ => Verdict::Start,
    }
}

/// Returns whether a node of this cluster knows another voter. If its log is more up to date, that proves that a sole
/// voter's directory is an old copy: only the sole voter can have promoted that member, and it stores a change before
/// sending it.
fn has_other_voter(local_node: &LocalNode, other: &NodeView) -> bool {
    let is_ours = match (local_node.cluster, other.cluster) {
        (Some(ours), Some(theirs)) => ours == theirs,
        // A recovery's entry is not necessarily ahead of the logs of the members that it excluded.
        (Some(ours), None) if ours.is_after_recovery() => false,
        _ => other.has_member(local_node.id, &local_node.address),
    };
    let is_other_voter = |member: &Member| member.role == Role::Voter && member.id != local_node.id;
    is_ours && other.members.iter().any(is_other_voter)
}

/// Returns an error if an operator recovered the cluster without `local_node` after it lost its quorum. Raft cannot detect
/// this, and the excluded members could still form a majority among themselves (split brain).
///
/// Recovering any copy of a directory produces a later identity, so only the word of a current member counts. `log_end`
/// is the term and index of this node's last entry.
pub fn left_behind(
    local_node: &LocalNode,
    log_end: (u64, u64),
    views: &[NodeView],
) -> Option<String> {
    let is_current = |member: &Server| {
        // This node may have missed the member's removal.
        let knows_better = |third: &NodeView| {
            let is_informed = third.leader != 0 || third.is_ahead_of(log_end);
            third.cluster == local_node.cluster
                && is_informed
                && !third.has_member(member.id, &member.address)
        };
        !views.iter().any(knows_better)
    };
    let is_member = |other: &NodeView| {
        let mut members = local_node.others();
        members.any(|member| other.is_member(member) && is_current(member))
    };
    let mut witnesses = views
        .iter()
        .filter(|other| !local_node.is_catching_up && is_member(other));
    let witness = witnesses.find(|other| has_later_identity(local_node, other))?;
    Some(format!(
        "the cluster was recovered from another directory, and now consists of {}: move this directory aside, and \
         start node {} in an empty one. If the recovery was a mistake, stop those nodes and delete this file",
        list(&witness.members),
        local_node.id
    ))
}

/// Returns an error if a recovery of this cluster has a node with a new id at a member's address, and no member is running.
///
/// This is for recoveries that [`left_behind`] does not believe, because none of their nodes is a member here. That is
/// either the real cluster, whose recovered node has moved or been replaced, or a copy for testing that has reused a
/// machine. Nothing tells them apart. So this node does not start, but neither does it stop a cluster that is running.
pub(super) fn maybe_left_behind(local_node: &LocalNode, views: &[NodeView]) -> Option<String> {
    let is_ours = |view: &NodeView| local_node.shares_cluster_with(view);
    if local_node.is_catching_up || views.iter().any(is_ours) {
        return None;
    }
    let is_later = |theirs: ClusterId| match local_node.cluster {
        Some(ours) => theirs.succeeds(ours),
        None => theirs.is_after_recovery(),
    };
    let is_replacement = |view: &NodeView| {
        let mut known = local_node.others();
        let member = known.find(|server| server.address == view.address);
        view.lists(&view.address)
            && member.is_some_and(|member| !view.has_member(member.id, &view.address))
    };
    let other = views.iter().find(|view| {
        view.cluster.is_some_and(is_later)
            && is_replacement(view)
            && !view.has_member(local_node.id, &local_node.address)
    })?;
    Some(format!(
        "{address}, the address of a member, now belongs to a cluster that was recovered from this one: {}. If that is \
         the real cluster, node {} must not run: move its directory aside, and start it in an empty one. If it is a \
         copy, stop its node at {address}",
        list(&other.members),
        local_node.id,
        address = other.address
    ))
}

/// Returns whether another node's cluster is a recovery of this node's.
fn has_later_identity(local_node: &LocalNode, other: &NodeView) -> bool {
    let Some(theirs) = other.cluster else {
        return false;
    };
    // The identity alone does not show which cluster was recovered, if that cluster had none or the node did not know
    // it yet. A shared member has to show it, and there must be a leader, because a lagging member has an outdated
    // list.
    let is_shared = |member: &Server| other.has_member(member.id, &member.address);
    let may_be_ours =
        theirs.is_after_recovery() && other.leader != 0 && local_node.others().any(is_shared);
    match local_node.cluster {
        Some(ours) if theirs.is_first_after_recovery() && !ours.is_first_after_recovery() => {
            may_be_ours
        }
        Some(ours) => theirs.succeeds(ours),
        // A member of the recovered cluster may not know the identity yet, but it is in that cluster's generation. A log
        // that an earlier release recovered is still in its old generation, and then only the id can tell.
        None => {
            let is_later = other.last_term.map(Generation::of) > Some(local_node.generation);
            let is_listed = other
                .members
                .iter()
                .any(|member| member.id == local_node.id);
            may_be_ours && (is_later || !is_listed)
        }
    }
}

/// Returns an error if a single-node cluster must stop because `found`, a cluster with a leader, has a member at its
/// address. Typically that cluster's first node lost its directory, restarted before the others, found no cluster and
/// bootstrapped a new one. Both would accept writes (split brain).
///
/// A cluster that lists this node as a spare never had its log. If this node has data, the mistake is on that cluster's
/// side.
pub fn claimed(local_node: &LocalNode, is_empty: bool, found: &Found) -> Option<String> {
    // Ids prove nothing, since most clusters have a node 1.
    let listed = found
        .members
        .iter()
        .find(|member| member.address == local_node.address)?;
    // This is empty if the leader has just removed itself and left the cluster to this node.
    let others = list(found.members.iter().filter(|member| *member != listed));
    let is_mistaken = local_node.may_replace(found) || listed.role == Role::Spare && !is_empty;
    (local_node.is_alone() && !others.is_empty() && !is_mistaken).then(|| {
        format!(
            "the cluster of {others} lists {} as member {id}, but this directory holds a different cluster or an old \
             copy. If it has no databases, restart the node to join that cluster. Otherwise, export the databases \
             that you need and start the node in an empty directory, or remove member {id} from that cluster and \
             delete this file",
            local_node.address,
            id = listed.id
        )
    })
}

/// Returns the reasons not to recover a directory of this `cluster` with the `wanted` members. There is one for the
/// cluster itself and for each other recovery of it that still has a leader (or enough voters to elect one) and a member
/// at one of those addresses, because its nodes would stop on encountering the recovered one.
pub fn objections_to_recovery(
    cluster: Option<ClusterId>,
    wanted: &Configuration,
    views: &[NodeView],
) -> BTreeSet<String> {
    let is_wanted = |member: &&Member| {
        wanted
            .servers
            .iter()
            .any(|server| server.address == member.address)
    };
    // A single node without an identity may be all that remains of a cluster that had none.
    let has_no_lineage = cluster.is_none_or(ClusterId::is_first_after_recovery);
    let is_single =
        |view: &&NodeView| has_no_lineage && view.cluster.is_none() && view.members.len() == 1;
    let singles = views.iter().filter(is_single);
    working_clusters(cluster, views)
        .chain(singles.filter_map(|view| with_majority(std::iter::once(view))))
        .filter_map(|working| {
            let member = working.members.iter().find(is_wanted)?;
            Some(still_dialled(working, member))
        })
        .collect()
}

/// Returns the best-informed node of each cluster that has a leader or enough voters to elect one. Only `cluster`
/// counts, and those that may be related to it through recoveries.
fn working_clusters(
    cluster: Option<ClusterId>,
    views: &[NodeView],
) -> impl Iterator<Item = &NodeView> {
    let others = views.iter().filter_map(|view| view.cluster);
    let others =
        others.filter(move |theirs| cluster.is_none_or(|ours| ours.may_be_related(*theirs)));
    let all = others.map(Some).chain([cluster]);
    all.flat_map(move |id| working_parts(id, views)).flatten()
}

/// Returns the best-informed node of the cluster with this identity, if that cluster is working. The nodes without an
/// identity may be among its members, or may form a second working cluster.
fn working_parts(cluster: Option<ClusterId>, views: &[NodeView]) -> [Option<&NodeView>; 2] {
    let nodes = || views.iter().filter(|view| view.may_be_in(cluster));
    let named = with_majority(nodes().filter(|view| view.cluster.is_some()));
    let unnamed = with_majority(nodes().filter(|view| view.cluster.is_none()));
    match (named, unnamed) {
        (Some(one), Some(other)) if one.members != other.members => [named, unnamed],
        _ => [with_majority(nodes()), None],
    }
}

/// Returns an error if a recovered node has moved to an address that `recover` would have refused.
fn objection_to_move(local_node: &LocalNode, views: &[NodeView]) -> Option<String> {
    let ours = local_node.cluster.filter(|ours| ours.is_after_recovery());
    let (recovered_at, ours) = local_node.moved_from().zip(ours)?;
    let is_other_cluster = |view: &&NodeView| match view.cluster {
        Some(theirs) => theirs != ours,
        None => ours.is_first_after_recovery(),
    };
    let others: Vec<NodeView> = views.iter().filter(is_other_cluster).cloned().collect();
    let is_us =
        |member: &&Member| member.id == local_node.id && member.address == local_node.address;
    let why = working_clusters(Some(ours), &others)
        .find_map(|working| Some(still_dialled(working, working.members.iter().find(is_us)?)))?;
    Some(format!(
        "this directory was recovered with the address {recovered_at}, but {why}"
    ))
}

/// Returns the best-informed of these nodes of one cluster, provided that the cluster has a leader or enough voters to
/// elect one.
fn with_majority<'a>(nodes: impl Iterator<Item = &'a NodeView>) -> Option<&'a NodeView> {
    let has_log = |view: &&NodeView| !view.members.is_empty() && !view.is_catching_up;
    let nodes: Vec<&NodeView> = nodes.filter(has_log).collect();
    let leads = |view: &&NodeView| view.has_member(view.leader, &view.address);
    let has_majority = |view: &&NodeView| {
        let voters = view
            .members
            .iter()
            .filter(|member| member.role == Role::Voter);
        let running = voters
            .clone()
            .filter(|voter| nodes.iter().any(|other| other.address == voter.address));
        2 * running.count() > voters.count()
    };
    let all = || nodes.iter().copied();
    (all().find(leads))
        .or_else(|| all().find(|view| view.leader != 0))
        .or_else(|| all().find(has_majority))
}

fn still_dialled(working: &NodeView, Member { id, address, .. }: &Member) -> String {
    if working.members.len() == 1 {
        return format!(
            "node {id} is running at {address} as a cluster of its own, and may have newer data: stop it first, or use \
             a different address"
        );
    }
    format!(
        "the cluster at {} still has a majority (or had one seconds ago) and lists {address} as member {id}, so its \
         nodes would shut down permanently: use a different address, or run `dq-server member remove {id}` there \
         first",
        working.address
    )
}

/// Returns whether to probe `claimant`, a node that lists this one as a member, given the `views` of the nodes that were
/// `asked`. A cluster that this node was told to join comes before one that merely lists its address.
pub fn asks_claimant(claimant: &str, asked: &[&str], views: &[NodeView]) -> bool {
    let has_cluster = views.iter().any(|view| !view.members.is_empty());
    !has_cluster && !asked.contains(&claimant)
}

/// Returns the members that these nodes know. If any node is in our cluster, the others are ignored, because `--peers`
/// may name machines that have long since been repurposed.
pub fn members_to_ask(local_node: &LocalNode, views: &[NodeView]) -> Vec<Member> {
    let is_ours =
        |view: &NodeView| local_node.cluster.is_some() && view.cluster == local_node.cluster;
    let has_ours = views.iter().any(is_ours);
    let views = views.iter().filter(|view| !has_ours || is_ours(view));
    views.flat_map(|view| view.members.clone()).collect()
}

/// Formats a list of members.
fn list<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let name = |member: &Member| format!("node {} at {}", member.id, member.address);
    let names: Vec<String> = members.into_iter().map(name).collect();
    names.join(", ")
}

/// Returns whether the log of `local_node` belongs to the cluster that was found.
///
/// The identities decide, or else the generations. Where clusters share the first generation, their logs can differ in
/// entries of the same index and term, which Raft cannot detect. The members then have to show it.
fn belongs_to(local_node: &LocalNode, found: &Found) -> bool {
    let LocalNode {
        id,
        address,
        generation,
        ..
    } = local_node;
    let is_other_generation = found.generation.is_some_and(|theirs| theirs != *generation);
    let has_moved = || (local_node.moved_from()).is_some_and(|old| found.has_member(*id, old));
    match (local_node.cluster, found.cluster, &found.members[..]) {
        (Some(ours), Some(theirs), _) => ours == theirs,
        (None, Some(_), _) if is_other_generation => false,
        // As on a Raft stream, members that know each other stay together even if their generations differ.
        _ if found.has_member(*id, address) => true,
        _ if is_other_generation || local_node.is_alone() => false,
        _ if found.generation > Some(Generation::FIRST) => true,
        // A reinstalled machine may run a node of its own, even with the id and the address of the member that it had.
        (ours, theirs, [only]) => ours == theirs && found.has_data && only.id != *id,
        // Nothing tells two such clusters apart, since all the members that this node knows may have been replaced.
        (None, None, _) => true,
        _ => has_moved(),
    }
}

/// Returns why the directory of `local_node` does not belong to the cluster that was found.
fn foreign(local_node: &LocalNode, found: &Found) -> Option<String> {
    if local_node.members.servers.is_empty() || belongs_to(local_node, found) {
        return None;
    }
    let Some(alone) = local_node
        .members
        .server(local_node.id)
        .filter(|_| local_node.is_alone())
    else {
        return Some(format!(
            "found what seems to be a different cluster, with {}. If that is the real one, move this directory aside, and \
             start node {} in an empty one. Otherwise, stop those nodes",
            list(&found.members),
            local_node.id
        ));
    };
    Some(format!(
        "this directory has a cluster of its own (node {} at {}) and cannot join the one of {}: to keep its data, \
         start this node without --peers and --join. To join that cluster instead, move this directory aside, and \
         start the node in an empty one",
        alone.id,
        alone.address,
        list(&found.members)
    ))
}

/// Returns an error if this node advertises a loopback address that members on other machines cannot reach.
fn unreachable(local_node: &LocalNode, found: &Found) -> Option<String> {
    let elsewhere = found
        .members
        .iter()
        .find(|member| is_loopback(&member.address) == Some(false))?;
    (is_loopback(&local_node.address) == Some(true)).then(|| {
        format!(
            "{} is a loopback address, and the member at {} cannot reach it: set --address to this machine's network \
             address",
            local_node.address, elsewhere.address
        )
    })
}

/// Returns whether an address is a loopback address, or `None` for a host name, which is not resolved here.
pub(crate) fn is_loopback(address: &str) -> Option<bool> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    if host == "localhost" {
        return Some(true);
    }
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(ip.is_loopback())
}

/// Returns whether this node bootstraps the cluster, once all `peers` have responded and none has one. The node whose
/// address sorts first as a string does, which each node can work out by itself.
pub fn begins(local_node: &str, peers: &[String]) -> bool {
    peers.iter().all(|peer| local_node <= peer.as_str())
}

#[cfg(test)]
mod tests;
