//! This node's cluster: its identity, its beginning, and this node's address in it.

use std::collections::{BTreeSet, VecDeque};

use dq_raft::log::identity::ClusterId;
use dq_vfs::Version;
use dq_wire::Configuration;

use super::{Node, Output, Raft};
use crate::config::Settings;
use crate::node::session::Conn;

/// The members and the cluster that a node knows.
#[derive(Debug, Clone)]
pub struct Membership {
    /// The members; none without a log.
    pub members: Configuration,
    /// The identity of the cluster, if it has one.
    pub cluster: Option<ClusterId>,
    /// No database has been written.
    pub is_empty: bool,
}

/// The identity of this node's cluster, as far as known.
#[derive(Debug, Default)]
pub(super) struct Identity {
    known: Option<ClusterId>,
    /// The identity for a cluster that has none yet.
    fresh: Option<ClusterId>,
    /// The identity is known and not on disk.
    unstored: bool,
    /// A node that took this one for a member of its cluster, while this one had none.
    claimed_by: Option<(u64, String)>,
    /// The address of the last such node, also of one that met this node alone in a cluster.
    claimant: Option<String>,
    /// Members that a recovery has left out. They may still run, and lead.
    left_out: BTreeSet<u64>,
    /// Those that have tried to, and that the log names.
    refused: BTreeSet<u64>,
}

impl Identity {
    /// Tells the host of a new identity, and of the last node that has claimed this one, once.
    pub(super) fn report(&mut self, out: &mut VecDeque<Output>) {
        if std::mem::take(&mut self.unstored) {
            out.extend(self.known.map(Output::StoreCluster));
        }
        if let Some(address) = self.claimant.take() {
            out.push_back(Output::Claimed(address));
        }
    }
}

impl Raft {
    /// Tells the members the new address of a leader that has moved.
    pub(super) fn correct_address(&mut self, now: u64, settings: &Settings) {
        let Settings { id, address, .. } = settings;
        let known = self.driver.configuration().server(*id);
        if known.is_none_or(|server| server.address == *address) {
            return;
        }
        match self.driver.change_address(now, *id, address) {
            Ok(_) => log::info!("node {id}: its address is {address} from now on"),
            Err(error) => log::warn!("node {id}: the cluster keeps its former address: {error}"),
        }
    }
}

impl Node {
    /// Sets the identity that the directory has, and one for a cluster without. Without the second, clusters that
    /// this node begins have none.
    pub fn identify(&mut self, known: Option<ClusterId>, fresh: Option<ClusterId>) {
        self.raft.members.cluster.known = known;
        self.raft.members.cluster.fresh = fresh;
    }

    /// Sets the members that a recovery of the directory has left out.
    pub fn leave_out(&mut self, ids: BTreeSet<u64>) {
        self.raft.members.cluster.left_out = ids;
    }

    /// Returns the members and the cluster that this node knows.
    pub fn known_cluster(&self) -> Membership {
        Membership {
            members: self.raft.driver.configuration().clone(),
            cluster: self.cluster_id(),
            is_empty: self.is_blank(),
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
            self.raft.members.cluster.unstored = true;
        }
    }

    /// Begins a cluster of which this node is the only member.
    ///
    /// # Errors
    /// Another node takes this one for a member of its cluster, whose leader will send it the data.
    pub fn begin_cluster(&mut self, now: u64) -> Result<(), String> {
        self.now = now;
        if self.raft.driver.last_index() > 0 {
            return Ok(());
        }
        if let Some((id, address)) = &self.raft.members.cluster.claimed_by {
            return Err(format!(
                "begins no cluster: node {id} at {address} has this node as a member, whose directory is gone; waits \
                 for the leader to send the data"
            ));
        }
        self.raft.members.expected = self.settings.first_members;
        self.raft.driver.bootstrap(now, &self.settings.address);
        self.drive();
        self.serve_runnable();
        Ok(())
    }

    /// Returns whether another node may send raft messages on the stream that it has opened. Otherwise the stream ends.
    pub(super) fn admits(&mut self, conn: &mut Conn, id: u64, address: &str) -> bool {
        let members = self.raft.driver.configuration();
        let is_stranger = members.server(id).is_none();
        let is_first = members.servers.len() == 1 && members.server(self.settings.id).is_some();
        // The first node of a cluster that gets a lost log again is alone in its first entries.
        let is_alone = is_first && !self.raft.driver.has_lost_log();
        let cluster = &mut self.raft.members.cluster;
        if !is_stranger {
            return true;
        }
        if cluster.left_out.contains(&id) {
            // Its log would replace what this node has acknowledged since.
            let is_news = cluster.refused.insert(id);
            log::log!(
                if is_news {
                    log::Level::Warn
                } else {
                    log::Level::Debug
                },
                "node {}: refused node {id} at {address}, which the recovery of this cluster has left out: stop it",
                self.settings.id
            );
            self.hang_up(conn);
            return false;
        }
        if members.servers.is_empty() || is_alone {
            cluster.claimant = Some(address.to_owned());
        }
        if self.raft.driver.last_index() == 0 {
            cluster.claimed_by = Some((id, address.to_owned()));
        }
        // Entries of two clusters may have the same index and term, so that raft takes them for the same. The search looks
        // which cluster is to go on; nodes without one follow.
        let follows = !is_alone || cluster.fresh.is_none();
        if !follows {
            self.hang_up(conn);
        }
        follows
    }

    /// Gives a cluster its identity as soon as it has something that another cluster must not replace: a database, or
    /// another member (`grows`). Only its first server does so, before any change of the members: so there is never a
    /// second identity.
    pub(super) fn name_cluster(&mut self, grows: bool) {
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
