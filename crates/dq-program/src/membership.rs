//! Membership changes that take several requests, for `dq-server member` and for HTTP.

use std::time::{Duration, Instant};

use dq_client::{Cluster, ErrorKind, Member, Role};
use dq_raft::ChangeError;

use crate::Result;
use crate::status::Report;

/// How often a change is tried again, and after what pause, if another one gets in its way.
const RETRIES: usize = 50;
const PAUSE: Duration = Duration::from_millis(100);

/// How long a change of role waits for another change, which may include sending all data to a new voter.
const OTHER_CHANGE_WAIT: Duration = Duration::from_secs(300);

/// Refuses a removal that would stop the cluster. This allows more than `member remove`, because HTTP has no `--force`.
pub(crate) fn check_removal(cluster: &Cluster<'_>, id: u64) -> Result<()> {
    let report = Report::of(cluster, &[cluster.leader()?.address])?;
    match report.objection_to_removal(id) {
        Some(why) if report.depends_on(id) => Err(why.into()),
        _ => Ok(()),
    }
}

/// Removes a member. A leader first hands over, and if it is the only voter, another member is promoted for that.
///
/// `patient` makes the promotion, to which the leader responds only once that member has caught up.
pub(crate) fn remove(cluster: &Cluster<'_>, patient: &Cluster<'_>, id: u64) -> Result<()> {
    let mut was_listed = false;
    with_current_members(cluster, |members| {
        if members.iter().any(|member| member.id == id) {
            was_listed = true;
        } else if was_listed {
            return Ok(());
        }
        let voters = members.iter().filter(|member| member.role == Role::Voter);
        if voters.map(|member| member.id).eq([id]) {
            let addresses = Vec::from_iter(members.iter().map(|member| member.address.clone()));
            let successor = Report::of(cluster, &addresses)?.successor_of(id)?;
            patient.assign(successor, Role::Voter)?;
        }
        if cluster.leader()?.id == id
            && let Err(error) = cluster.transfer(None)
        {
            // A leader can also remove itself, at the cost of an election.
            log::debug!("node {id} has not handed over: {error}");
        }
        Ok(cluster.remove(id)?)
    })
}

/// Gives a member this role, unless it has it. A node that replaces another asks for that one's role by itself, so this
/// waits for a change in progress.
pub(crate) fn assign(patient: &Cluster<'_>, id: u64, role: Role) -> Result<()> {
    let mut busy_since = None;
    loop {
        // The member list includes uncommitted changes, so it only counts once the leader has said that none is open.
        let Err(error) = patient.assign(id, role) else {
            return Ok(());
        };
        if error.kind() != ErrorKind::Busy {
            let is_refusal = error.sqlite_code() == Some(ChangeError::BadRole.code() as i32);
            let has_role = |it: &Member| (it.id, it.role) == (id, role);
            return if is_refusal && patient.members()?.iter().any(has_role) {
                Ok(())
            } else {
                Err(error.into())
            };
        }
        let since = busy_since.get_or_insert_with(|| {
            log::info!("waiting for another change of the membership");
            Instant::now()
        });
        if since.elapsed() >= OTHER_CHANGE_WAIT {
            return Err(error.into());
        }
        std::thread::sleep(PAUSE);
    }
}

/// Gives a member at least this role.
pub(crate) fn promote(patient: &Cluster<'_>, id: u64, role: Role) -> Result<()> {
    with_current_members(patient, |members| {
        let has_role = |it: &Member| it.id == id && [role, Role::Voter].contains(&it.role);
        if role != Role::Spare && !members.iter().any(has_role) {
            patient.assign(id, role)?;
        }
        Ok(())
    })
}

/// Makes a change that depends on the member list. The leader assigns roles too, so the change starts over if it fails
/// while another is in progress, or after the list has changed.
fn with_current_members(
    cluster: &Cluster<'_>,
    mut change: impl FnMut(&[Member]) -> Result<()>,
) -> Result<()> {
    let mut members = cluster.members()?;
    for _ in 0..RETRIES {
        let Err(error) = change(&members) else {
            return Ok(());
        };
        let kind = error.downcast_ref().map(dq_client::Error::kind);
        let is_busy = matches!(kind, Some(ErrorKind::Busy | ErrorKind::NotLeader));
        std::thread::sleep(PAUSE);
        match cluster.members() {
            Ok(current) if is_busy || current != members => members = current,
            _ => return Err(error),
        }
    }
    change(&members)
}
