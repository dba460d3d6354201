//! Cluster identity: bootstrapping a cluster, assigning its id, and rejecting nodes that belong to another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_raft::{Message, PeerId, ReceiveError};
use dq_vfs::Version;
use dq_wire::Configuration;
use dq_wire::raft_rpc::Greeting;

use crate::config::Settings;
use crate::node::{Output, Raft, Replica};

/// The maximum number of nodes whose rejection or greeting is remembered. Anyone who can connect can invent ids.
const REMEMBERED_MAX: usize = 64;

/// A node's view of its cluster.
#[derive(Debug, Clone)]
pub struct Membership {
    /// The members. Empty if the node has no log.
    pub members: Configuration,
    /// The identity of the cluster, if it has one.
    pub cluster: Option<ClusterId>,
    /// The generation of the current term.
    pub generation: Generation,
    /// No database has been written.
    pub is_empty: bool,
    /// The log is incomplete, so the member list may be long out of date.
    pub is_catching_up: bool,
    /// The term and the index of the last entry.
    pub log_end: (u64, u64),
}

/// The result of comparing cluster identities before opening a stream to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meeting {
    /// Possibly the same cluster. C dqlite has no identities, and a node without a log has none yet.
    Same,
    /// Possibly the same cluster, but it may have been recovered without this node.
    Doubtful,
    /// A different cluster. No stream is opened, because two leaders with the same members would keep deposing each
    /// other.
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

/// Like [`meet`], given the result of asking the other node.
///
/// # Errors
/// It did not respond. Its identity is then unknown, so no stream is opened.
pub fn meet_asked<E>(
    ours: Option<ClusterId>,
    response: Result<Option<ClusterId>, E>,
) -> Result<Meeting, E> {
    response.map(|theirs| meet(ours, theirs))
}

/// Why a node does not bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum BootstrapError {
    /// Another node lists this one as a member of its cluster, whose leader will send it the log.
    AlreadyMember {
        /// The other node's id.
        id: u64,
        /// The other node's address.
        address: String,
    },
}

impl fmt::Display for BootstrapError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BootstrapError::AlreadyMember { id, address } = self;
        write!(
            f,
            "not bootstrapping a cluster, because node {id} at {address} lists this node as a member. Its data \
             directory is empty, so it waits for the leader to send the log"
        )
    }
}

impl std::error::Error for BootstrapError {}

/// What a peer said about its cluster's identity when it opened a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerIdentity {
    /// It sent no greeting, like C dqlite.
    Unstated,
    /// It has no identity.
    Missing,
    /// It has this one.
    Named(ClusterId),
}

impl PeerIdentity {
    pub(crate) fn of(greeting: Option<Greeting<'_>>) -> PeerIdentity {
        match greeting.map(|greeting| greeting.cluster) {
            None => PeerIdentity::Unstated,
            Some(None) => PeerIdentity::Missing,
            Some(Some(id)) => PeerIdentity::Named(ClusterId(id)),
        }
    }

    fn named(self) -> Option<ClusterId> {
        match self {
            PeerIdentity::Named(id) => Some(id),
            PeerIdentity::Unstated | PeerIdentity::Missing => None,
        }
    }
}

/// What this node knows about its cluster's identity.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    known: Option<ClusterId>,
    /// The identity to assign if the cluster has none yet.
    fresh: Option<ClusterId>,
    /// A node that listed this one as a member of its cluster while this one had no log.
    claimed_by: Option<(u64, String)>,
    /// The address of a node for the I/O layer to investigate: it lists this node as a member, or is a member with a
    /// different identity.
    pub(crate) claimant: Option<String>,
    /// The cluster of each node that greeted this one while it had no log, by node id.
    greeted: BTreeMap<u64, ClusterId>,
    /// Nodes whose rejection has been logged.
    refused: BTreeSet<u64>,
    /// Generations whose rejection has been logged.
    refused_generations: BTreeSet<Generation>,
}

impl Identity {
    /// Returns the level at which to log that node `id` is refused. Only the first time is a warning.
    fn refusal_level(&mut self, id: u64) -> log::Level {
        if self.refused.len() < REMEMBERED_MAX && self.refused.insert(id) {
            log::Level::Warn
        } else {
            log::Level::Debug
        }
    }

    /// Reports the last node that claimed this one to the I/O layer, once.
    pub(crate) fn report(&mut self, out: &mut VecDeque<Output>) {
        if let Some(address) = self.claimant.take() {
            out.push_back(Output::Claimed(address));
        }
    }
}

impl Raft {
    /// Passes a message to Raft. A leader that contradicts the committed log stops this node only if it has named this
    /// node's identity, or if the cluster never had one.
    pub(crate) fn receive(
        &mut self,
        now: u64,
        from: &PeerId,
        theirs: PeerIdentity,
        message: Message,
    ) -> Result<(), ReceiveError> {
        let is_trusted = match self.members.cluster.known {
            Some(ours) => theirs == PeerIdentity::Named(ours),
            None => Generation::of(self.driver.log_end().0) == Generation::FIRST,
        };
        self.members.has_heard_c_last = theirs == PeerIdentity::Unstated;
        if self.members.has_heard_c_last {
            self.members.on_dq.remove(&from.id);
        } else if self.driver.configuration().server(from.id).is_some() {
            self.members.on_dq.insert(from.id);
        }
        self.driver.receive_from(now, from, message, is_trusted)
    }

    /// Updates the configuration if this leader's address has changed.
    pub(crate) fn correct_address(&mut self, now: u64, settings: &Settings) {
        let Settings { id, address, .. } = settings;
        let known = self.driver.configuration().server(*id);
        if known.is_none_or(|server| server.address == *address) {
            return;
        }
        match self.driver.change_address(now, *id, address) {
            Ok(_) => log::info!("node {id}: changed its address in the cluster to {address}"),
            Err(error) => {
                log::warn!("node {id}: cannot change its address in the cluster: {error}")
            }
        }
    }
}

impl Replica {
    /// Sets the identity stored in the directory (`known`), and the one to assign if the cluster has none (`fresh`).
    /// Without `fresh`, clusters bootstrapped by this node have no identity.
    pub fn identify(&mut self, known: Option<ClusterId>, fresh: Option<ClusterId>) {
        self.raft.members.cluster.known = known;
        self.raft.members.cluster.fresh = fresh;
    }

    /// Keeps a node that has not been started from voting and leading until a leader has sent it the current log.
    pub fn mark_as_old_copy(&mut self) {
        log::warn!(
            "node {}: its directory is an old copy, from when it was the only voter; no vote until the leader has sent \
             the full log",
            self.settings.id
        );
        self.raft.driver.mark_as_old_copy();
    }

    /// Returns this node's view of its cluster.
    pub fn known_cluster(&self) -> Membership {
        Membership {
            members: self.raft.driver.configuration().clone(),
            cluster: self.cluster_id(),
            generation: Generation::of(self.raft.driver.term()),
            is_empty: self.is_blank(),
            is_catching_up: self.raft.driver.has_lost_log(),
            log_end: self.raft.driver.log_end(),
        }
    }

    /// Returns whether no database has been written.
    fn is_blank(&self) -> bool {
        let committed = self.databases.by_name.values().map(|db| &db.committed);
        let heads = self.leadership.heads().map(|head| &head.version);
        committed.chain(heads).all(Version::holds_nothing)
    }

    /// Returns the identity of the cluster, if it has one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.raft.members.cluster.known
    }

    /// Sets the identity of the cluster that this node has joined.
    pub fn join_cluster(&mut self, id: ClusterId) {
        if self.raft.members.cluster.known.is_none() {
            self.raft.members.cluster.known = Some(id);
            self.out.push_back(Output::StoreCluster(id));
        }
    }

    /// Bootstraps a cluster with this node as its only member.
    ///
    /// # Errors
    /// See [`BootstrapError`].
    pub fn begin_cluster(&mut self, now: u64) -> Result<(), BootstrapError> {
        self.now = now;
        if self.raft.driver.last_index() > 0 {
            return Ok(());
        }
        if let Some((id, address)) = self.raft.members.cluster.claimed_by.clone() {
            return Err(BootstrapError::AlreadyMember { id, address });
        }
        self.raft.members.expected = self.settings.first_members;
        let fresh = self.raft.members.cluster.fresh;
        let term = fresh.map_or(1, ClusterId::first_term);
        (self.raft.driver).bootstrap_in_term(now, &self.settings.address, term);
        self.raft.mark_due();
        self.serve_runnable();
        Ok(())
    }

    /// Returns whether node `id` at `address` may send Raft messages on the stream it opened. C dqlite sends no greeting.
    pub(crate) fn admits(
        &mut self,
        id: u64,
        address: &str,
        greeting: Option<Greeting<'_>>,
    ) -> bool {
        let (local, driver) = (&self.settings, &self.raft.driver);
        let members = driver.configuration();
        let member = members.server(id);
        // While a cluster's first node catches up, its early entries also list it as the only member.
        let is_alone = members
            .servers
            .iter()
            .map(|server| server.id)
            .eq([local.id])
            && !driver.has_lost_log();
        let cluster = &mut self.raft.members.cluster;
        let theirs = PeerIdentity::of(greeting).named();
        let means_us =
            greeting.is_none_or(|g| g.to == local.id || g.dialled == local.address.as_bytes());
        if member.is_none() && means_us {
            if members.servers.is_empty() || is_alone {
                cluster.claimant = Some(address.to_owned());
            }
            if driver.last_index() == 0 {
                cluster.claimed_by = Some((id, address.to_owned()));
            }
        }
        let why = if let Some(Greeting { to, dialled, .. }) = greeting.filter(|g| g.to != local.id)
        {
            format!(
                "it expects node {to} at {:?}, but reached this node; if this persists, correct the DNS record or replace node {to}",
                String::from_utf8_lossy(dialled)
            )
        } else if meet(cluster.known, theirs) == Meeting::Foreign {
            "it belongs to another cluster: stop it, or remove this address from its members"
                .to_owned()
        } else if member.is_none() && is_alone && cluster.fresh.is_some() {
            // Entries of two different clusters can share an index and term, and Raft would treat them as identical.
            "this node has a cluster of its own".to_owned()
        } else {
            cluster.refused.remove(&id);
            let learns =
                cluster.known.is_none() && cluster.fresh.is_some() && driver.last_index() == 0;
            if learns && cluster.greeted.len() < REMEMBERED_MAX {
                cluster.greeted.extend(theirs.map(|theirs| (id, theirs)));
            }
            return true;
        };
        let level = cluster.refusal_level(id);
        log::log!(
            level,
            "node {}: refused node {id} at {address}: {why}",
            local.id
        );
        false
    }

    /// Returns whether a message in this `term` may come from this node's cluster. `theirs` is the identity that the
    /// sender announced.
    ///
    /// A term of another generation is taken as proof of another cluster, unless the sender is known to be a member. C
    /// dqlite adopts the term of any stray message, and the cluster then has to follow it in order to stay together. A node
    /// with an identity makes no exception for generations before that of its log, so that its responses do not spread its
    /// term to another cluster.
    pub(crate) fn admits_term(&mut self, from: &PeerId, theirs: PeerIdentity, term: u64) -> bool {
        let (driver, cluster) = (&self.raft.driver, &mut self.raft.members.cluster);
        let generation = Generation::of(term);
        // A node without a log is in term 0 and belongs to no generation. The C library follows any term.
        let is_exempt = term == 0 || driver.last_index() == 0 || cluster.fresh.is_none();
        if is_exempt || generation == Generation::of(driver.term()) {
            return true;
        }
        let PeerId { id, address } = from;
        let member = driver.configuration().server(*id);
        let (last_term, _) = driver.log_end();
        let may_follow = generation >= Generation::of(last_term) || cluster.known.is_none();
        let is_member = match theirs.named() {
            Some(theirs) => cluster.known == Some(theirs),
            None => may_follow && member.is_some_and(|member| member.address == *address),
        };
        if !is_member {
            let logged = &mut cluster.refused_generations;
            let is_new = logged.len() < REMEMBERED_MAX && logged.insert(generation);
            log::log!(
                if is_new {
                    log::Level::Warn
                } else {
                    log::Level::Debug
                },
                "node {}: refused node {id} at {address}: its term {term} shows that it belongs to another cluster, or that \
                 only one of the two has been recovered. If one of them is left over, stop it. If both are current members \
                 and only one has a dq-cluster file, copy it to the other",
                self.settings.id
            );
        }
        is_member
    }

    /// Returns whether this node considers the vote request of a `candidate` that says it has no identity.
    ///
    /// Raft votes for unknown candidates, since its own configuration may be out of date. But in the first generation,
    /// this one may be left over from a cluster that had the same addresses, and would overwrite the log if it won. An
    /// unknown leader is still followed, so that a lagging node can catch up.
    pub(crate) fn may_vote_without_identity(&mut self, candidate: &PeerId) -> bool {
        let PeerId { id, address } = candidate;
        let (driver, cluster) = (&self.raft.driver, &mut self.raft.members.cluster);
        let member = driver.configuration().server(*id);
        let is_known = member.is_some_and(|member| member.address == *address);
        if is_known || cluster.known.is_none() || Generation::of(driver.term()) > Generation::FIRST
        {
            return true;
        }
        let level = cluster.refusal_level(*id);
        log::log!(
            level,
            "node {}: no vote for node {id} at {address}, which is not a known member and has no cluster identity: if it \
             is from another cluster, stop it. If it was added while this node was down, copy this node's dq-cluster file \
             into its directory and restart it",
            self.settings.id
        );
        false
    }

    /// Adopts the identity of the leader that sends this node its first entries. Cluster discovery would learn it too,
    /// but only if the nodes it contacts are still up.
    pub(crate) fn adopt_leaders_cluster(&mut self) {
        let (greeted, driver) = (&mut self.raft.members.cluster.greeted, &self.raft.driver);
        if !greeted.is_empty() && driver.last_index() > 0 {
            let theirs = std::mem::take(greeted).remove(&driver.leader_id());
            if let Some(theirs) = theirs {
                self.join_cluster(theirs);
            }
        }
    }

    /// Assigns the cluster its identity as soon as it has something that another cluster must not overwrite: a
    /// database, or a second member (`grows`). Only the first server does this, before any membership change, so a
    /// cluster never gets two identities.
    pub(crate) fn assign_cluster_id(&mut self, grows: bool) {
        let (configuration, index) = self.raft.driver.committed_configuration();
        let is_alone = index == 1 && configuration.servers.len() == 1;
        if !self.is_serving() || self.raft.members.cluster.known.is_some() || !is_alone {
            return;
        }
        let in_use = grows || !self.is_blank();
        if let Some(fresh) = self.raft.members.cluster.fresh.filter(|_| in_use) {
            self.join_cluster(fresh);
        }
    }
}
