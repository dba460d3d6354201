//! Hands a store to the cluster that has been restored from it, unless its [`Owner`] still writes there.
//!
//! Neither sign of that is enough alone. The owner's members may be out of reach, and a store with daily backups hardly ever
//! changes.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use dq_client::{Cluster, Member};
use dq_raft::log::identity::ClusterId;

use super::ownership::{hand_over, latest};
use crate::Result;
use crate::archive::lineage::Lineage;
use crate::archive::owner::{Claim, Owner};
use crate::format::position::Position;
use crate::format::timing::HEARTBEAT;
use crate::store::Store;

/// How long a store that has just changed is watched, and how late an idle writer's tick may be.
const WATCH: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(500);

/// A store whose owner seems to be gone.
pub struct TakeOver {
    store: Arc<dyn Store>,
    /// What it held when the check began.
    end: End,
}

/// The last tick, and the time of the last full backup.
#[derive(PartialEq)]
struct End(Option<Position>, Option<SystemTime>);

impl TakeOver {
    /// Checks that `cluster` may take over a store. That can take a minute if the store has changed within the last one.
    ///
    /// # Errors
    /// The owner still writes there, or the store or the cluster cannot be reached.
    pub fn check(store: Arc<dyn Store>, cluster: &Cluster<'_>) -> Result<TakeOver> {
        let (own, id) = (describe(cluster)?, store.id()?);
        let take_over = TakeOver {
            end: End::of(&*store)?,
            store,
        };
        if let Some(owner) = Owner::read(&*take_over.store)? {
            let writes =
                |it: &&str| writes_at(cluster, it, &owner, &own, id.as_deref()).unwrap_or(false);
            if let Some(address) = owner.addresses().find(writes) {
                return Err(take_over.refusal(&format!("its member {address} is running")));
            }
        }
        take_over.watch()?;
        Ok(take_over)
    }

    /// Returns whether `cluster` owns a store already.
    pub fn is_done(store: &dyn Store, cluster: &Cluster<'_>) -> Result<bool> {
        let own = describe(cluster)?;
        Ok(Owner::read(store)?.is_some_and(|owner| owner.check(&own).is_ok()))
    }

    /// Makes `cluster` the owner.
    ///
    /// # Errors
    /// The store has changed since the check, or cannot be written.
    pub fn complete(self, cluster: &Cluster<'_>) -> Result<()> {
        self.check_unchanged()?;
        claim_for(&*self.store, describe(cluster)?)
    }

    /// Waits for as long as a living writer could take to add to the store. The owner may be alive even if the new cluster has all
    /// its addresses, since every Kubernetes has the same names.
    fn watch(&self) -> Result<()> {
        let End(tick, backup) = self.end;
        let left = |time: SystemTime| {
            (HEARTBEAT + WATCH).saturating_sub(time.elapsed().unwrap_or_default())
        };
        let for_tick = tick.map(|it| left(it.time.into())).unwrap_or_default();
        let for_backup = backup.map(left).unwrap_or_default().min(WATCH);
        let wait = for_backup.max(for_tick);
        if wait > WATCH {
            let (store, seconds) = (&self.store, wait.as_secs());
            log::warn!("{store} has changed within the last minute: watching it for {seconds} s");
        }
        let until = Instant::now() + wait;
        while Instant::now() < until {
            thread::sleep(POLL);
            self.check_unchanged()?;
        }
        Ok(())
    }

    fn check_unchanged(&self) -> Result<()> {
        if End::of(&*self.store)? != self.end {
            return Err(self.refusal("it has just added to the backups"));
        }
        Ok(())
    }

    fn refusal(&self, evidence: &str) -> Box<dyn std::error::Error> {
        format!(
            "cannot take over {}: the cluster that owns it still writes there ({evidence}): stop its backups, or restore \
             without --take-over and give the new cluster its own location",
            self.store
        )
        .into()
    }
}

impl End {
    fn of(store: &dyn Store) -> Result<End> {
        let lineage = Lineage::read(store)?;
        let tick = lineage.runs(store)?.end(store)?.map(|(tick, _)| tick);
        let backups = lineage.backups_up_to_newest(store)?;
        Ok(End(tick, backups.last().map(|entry| entry.time)))
    }
}

/// Makes a cluster the owner, whoever that has been.
pub(super) fn claim_for(store: &dyn Store, mut cluster: Owner) -> Result<()> {
    // The new cluster's log is shorter than the one that the stored states came from.
    cluster.claim = Claim {
        id: format!("{:016x}", dq_os::random()),
        inherited: latest(store)?.map(|it| it.name),
    };
    cluster.retention = Owner::read(store)?.map_or_default(|it| it.retention);
    Ok(hand_over(store, &cluster)?)
}

fn describe(cluster: &Cluster<'_>) -> Result<Owner> {
    let leader = cluster.leader()?.address;
    Ok(describe_at(cluster, &leader)?)
}

fn describe_at(cluster: &Cluster<'_>, address: &str) -> dq_client::Result<Owner> {
    let members: Vec<Member> = cluster.members_at(address)?;
    Ok(Owner::new(
        cluster.identity_at(address)?.map(ClusterId),
        members,
    ))
}

/// Asks a member of `owner` whether its cluster backs up to the store with this id.
fn writes_at(
    cluster: &Cluster<'_>,
    address: &str,
    owner: &Owner,
    own: &Owner,
    store: Option<&str>,
) -> dq_client::Result<bool> {
    let found = describe_at(cluster, address)?;
    // A node that is left over has no leader, and makes no backups.
    if own.check(&found).is_ok()
        || owner.check(&found).is_err()
        || cluster.leader_at(address)?.is_none()
    {
        return Ok(false);
    }
    let host = cluster
        .status_at(address)?
        .and_then(|it| it.report.host)
        .unwrap_or_default();
    let used = host.backup_settings.and_then(|it| it.store);
    Ok(used.is_some() && used.as_deref() == store)
}
