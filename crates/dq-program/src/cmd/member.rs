//! `dq-server member`: membership changes for operators.

use std::io::Write;

use clap::{Subcommand, ValueEnum};
use dq_client::{Cluster, Role};
use dq_server::internals::dial::check_reachable;

use crate::connect::Target;
use crate::status::Report;
use crate::{Result, membership};

#[derive(Debug, Subcommand)]
pub(crate) enum Member {
    /// Add a node that is running and waiting to be added.
    Add {
        /// Id of the node.
        #[arg(value_parser = node_id)]
        id: u64,
        /// Address of the node: HOST:PORT or @NAME.
        address: String,
        /// Role of the node. With `--roles on` the leader may change it.
        #[arg(long, value_enum, default_value_t = RoleName::Spare)]
        role: RoleName,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a member. It stays out until it is started with --rejoin or in an empty directory.
    Remove {
        /// Id of the member.
        #[arg(value_parser = node_id)]
        id: u64,
        #[command(flatten)]
        target: Target,
        /// Remove the member even if too few of the other voters respond to this command. The leader still refuses if it would
        /// lose its majority.
        #[arg(long)]
        force: bool,
    },
    /// Replace a member with another node, which takes over its role and receives the data before the member is
    /// removed.
    Replace {
        /// Id of the old member.
        #[arg(value_parser = node_id)]
        old: u64,
        /// Id of the new node.
        #[arg(value_parser = node_id)]
        new: u64,
        /// Address of the new node, if it is not yet a member: HOST:PORT or @NAME. It must be running and waiting to be
        /// added.
        address: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Change the address of a member that has moved. dq nodes do this themselves when they start.
    Move {
        /// Id of the member.
        #[arg(value_parser = node_id)]
        id: u64,
        /// New address of the member: HOST:PORT or @NAME.
        address: String,
        #[command(flatten)]
        target: Target,
    },
    /// Change the role of a member. With `--roles on` the leader may change it again.
    Role {
        /// Id of the member.
        #[arg(value_parser = node_id)]
        id: u64,
        /// New role.
        #[arg(value_enum)]
        role: RoleName,
        #[command(flatten)]
        target: Target,
    },
    /// Transfer leadership to a voter.
    Lead {
        /// Id of the voter. Default: the leader chooses.
        #[arg(value_parser = node_id)]
        id: Option<u64>,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum RoleName {
    /// Counts towards the majority, and may lead.
    Voter,
    /// Replicates the data, but does not vote.
    Standby,
    /// Receives no data until it is promoted.
    Spare,
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Role {
        match name {
            RoleName::Voter => Role::Voter,
            RoleName::Standby => Role::Standby,
            RoleName::Spare => Role::Spare,
        }
    }
}

impl Member {
    pub(crate) fn run(&self) -> Result<()> {
        let target = self.target();
        // One client for all requests remembers the other members, in case --server names the one that is removed.
        let cluster = target.cluster()?;
        let done = self.change(&cluster).map_err(|error| {
            let refusal = error.downcast_ref().and_then(dq_client::Error::sqlite_code);
            let reason = refusal.and_then(|_| self.explain_refusal());
            reason.map_or_else(|| target.with_advice(error), Into::into)
        })?;
        let report = Report::of(&cluster, &target.server)?;
        writeln!(std::io::stdout(), "{done}\n\n{report}")?;
        if let Member::Role { id, .. } = self
            && let Some(why) = report.objection_to_role(*id)
        {
            log::warn!("{why}");
        }
        Ok(())
    }

    fn target(&self) -> &Target {
        match self {
            Member::Add { target, .. }
            | Member::Remove { target, .. }
            | Member::Replace { target, .. }
            | Member::Move { target, .. }
            | Member::Role { target, .. }
            | Member::Lead { target, .. } => target,
        }
    }

    /// Returns why the leader has refused the change, if the membership shows it. The protocol's own messages name no node.
    fn explain_refusal(&self) -> Option<String> {
        let id = match self {
            Member::Remove { id, .. } | Member::Move { id, .. } | Member::Role { id, .. } => *id,
            Member::Lead { id, .. } => (*id)?,
            Member::Add { .. } | Member::Replace { .. } => return None,
        };
        let report = self.target().report().ok()?;
        let Some(member) = report.member(id) else {
            return Some(not_a_member(id));
        };
        match self {
            Member::Lead { .. } if report.is_capped(id) => Some(format!(
                "node {id} is capped at standby, so it cannot lead: restart it without --standby-only first"
            )),
            Member::Lead { .. } if member.role != Role::Voter => Some(format!(
                "node {id} is a {}, and only a voter can lead: run `dq-server member role {id} voter` first",
                member.role
            )),
            Member::Lead { .. } if report.leader() == Some(id) => {
                Some(format!("node {id} is already the leader"))
            }
            _ => None,
        }
    }

    /// Applies the change and returns a message for the operator.
    fn change(&self, cluster: &Cluster<'_>) -> Result<String> {
        let target = self.target();
        // For a new voter, the response comes only once it has caught up.
        let patient = target.cluster()?.timeout(None);
        Ok(match self {
            Member::Add {
                id, address, role, ..
            } => {
                check_reachable(address)?;
                patient.add(*id, address, (*role).into())?;
                format!("node {id} at {address} is a member")
            }
            Member::Remove { id, force, .. } => {
                if let Some(why) = target.report()?.objection_to_removal(*id)
                    && !force
                {
                    return Err(why.into());
                }
                membership::remove(cluster, &patient, *id)?;
                format!("node {id} is no longer a member")
            }
            Member::Replace {
                old, new, address, ..
            } => {
                prepare_replacement(target, &patient, *old, *new, address.as_deref())?;
                membership::remove(cluster, &patient, *old)?;
                format!("node {new} has replaced node {old}")
            }
            Member::Move { id, address, .. } => {
                check_reachable(address)?;
                cluster.change_address(*id, address)?;
                format!("node {id} is at {address}")
            }
            Member::Role { id, role, .. } => {
                let role = Role::from(*role);
                membership::assign(&patient, *id, role)?;
                format!("node {id} is a {role}")
            }
            Member::Lead { id, .. } => {
                let is_voter = |member: &&dq_client::Member| member.role == Role::Voter;
                if id.is_none() && cluster.members()?.iter().filter(is_voter).count() < 2 {
                    // This fails for a proxy, which lists only itself.
                    Report::of(cluster, &target.server)?;
                    bail!("the leader is the only voter: no other member can lead");
                }
                cluster.transfer(*id)?;
                "leadership has moved".to_owned()
            }
        })
    }
}

fn node_id(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(
        |_| "expected a node id, not an address or a name: `dq-server status` lists the ids",
    )
}

fn not_a_member(id: u64) -> String {
    format!("node {id} is not a member: `dq-server status` lists the ids")
}

/// Gives `new` at least the role of `old`, and checks that the cluster can do without `old`.
fn prepare_replacement(
    target: &Target,
    patient: &Cluster<'_>,
    old: u64,
    new: u64,
    address: Option<&str>,
) -> Result<()> {
    if old == new {
        bail!("node {old} cannot replace itself");
    }
    let report = target.report()?;
    let role = report.member(old).map(|member| member.role);
    let role = role.ok_or_else(|| not_a_member(old))?;
    let successor = report.seen().iter().find(|seen| seen.member.id == new);
    match (successor, address) {
        (None, None) => bail!("node {new} is not a member: give its address as well"),
        (None, Some(address)) => {
            check_reachable(address)?;
            let members = target.cluster()?.members_at(address);
            let members = members.map_err(|error| {
                format!("node {new} must be running before it is added: {error}")
            })?;
            if !members.is_empty() {
                bail!(
                    "the node at {address} already belongs to a cluster: start it in an empty directory with --join"
                );
            }
            patient.add(new, address, Role::Spare)?;
        }
        // The leader would promote a stopped standby that has the whole log, and could lose its majority by that.
        (Some(seen), _) if seen.silence().is_some() => {
            bail!(
                "the new node does not respond: start node {new} at {}",
                seen.member.address
            )
        }
        (Some(_), _) => {}
    }
    membership::promote(patient, new, role)?;
    if let Some(why) = target.report()?.objection_to_removal(old) {
        bail!("node {new} is now a {role}, but node {old} was not removed: {why}");
    }
    Ok(())
}
