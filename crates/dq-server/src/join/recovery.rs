//! Decides what `recover` does to a directory. The command and the simulator share this, and contact the old members
//! in their own ways.

use dq_raft::disk::{Disk, DiskError};
use dq_raft::log::identity::ClusterId;
use dq_raft::log::succession;
use dq_raft::{DataDir, RecoverError, RecoverOptions, Recovered};
use dq_wire::{Configuration, Server};

use super::plan::{NodeView, objections_to_recovery, working_member};

/// A recovery that has been checked, but not yet applied.
#[derive(Debug)]
pub struct RecoveryPlan<'a> {
    /// The reasons to refuse it, unless the operator insists.
    pub objections: Vec<String>,
    members: &'a Configuration,
    /// The old cluster is still working, so the result is a separate cluster and not its successor.
    is_fork: bool,
}

impl<'a> RecoveryPlan<'a> {
    /// Checks a recovery with these `members`, given the `views` of the nodes that respond at the
    /// [affected addresses](succession::affected_addresses).
    ///
    /// # Errors
    /// Any disk error.
    pub fn new<D: Disk>(
        disk: &D,
        recovered: &Recovered,
        members: &'a Configuration,
        views: &[NodeView],
    ) -> Result<Self, DiskError> {
        let cluster = ClusterId::read(disk)?;
        // The nodes of a working cluster would conclude that this recovery has replaced them.
        let objections = objections_to_recovery(cluster, members, views);
        let is_fork = objections.is_empty() && working_member(cluster, views).is_some();
        let doubtful = succession::doubtful_survivor(disk, recovered, members)?;
        let doubt = doubtful.filter(|_| !is_fork).map(unknown_to_copies);
        Ok(RecoveryPlan {
            objections: objections.into_iter().chain(doubt).collect(),
            members,
            is_fork,
        })
    }

    /// Recovers the directory, whatever the objections. Returns the index and term of the new entry.
    ///
    /// # Errors
    /// See [`RecoverError`]. It is safe to retry.
    pub fn apply<D: Disk>(
        &self,
        dir: &DataDir<D>,
        random: u64,
        options: &RecoverOptions,
    ) -> Result<(u64, u64), RecoverError> {
        if self.is_fork {
            succession::fork_cluster(dir, self.members, random, options)
        } else {
            succession::replace_members(dir, self.members, random, options)
        }
    }
}

fn unknown_to_copies(Server { id, address, .. }: &Server) -> String {
    format!(
        "an earlier run of recover did not list node {id} at {address}, so copies from that run might keep accepting \
         writes next to the new cluster: delete those copies before you use --force"
    )
}
