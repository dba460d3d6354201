//! Decides whether a cluster may write to a store, and delete from it.
//!
//! It has to be the [`Owner`], and its log must not be behind the store's latest state, as it is after a boot from an old
//! machine image. Such a log soon grows past the stored index again, so the cluster records that it was refused. The
//! refusal names the owner's [`Claim`], and thereby ends when the operator deletes the marker file.

use std::sync::{Arc, Mutex};

use dq_raft::log::identity::CLUSTER_FILE;

use super::Source;
use super::owner::{Claim, Owner};
use crate::continuous::runs::Runs;
use crate::manifest::Manifest;
use crate::store::{Response, State, Store, Unavailable, random};
use crate::{Result, lock};

pub(crate) struct Ownership {
    store: Arc<dyn Store>,
    source: Arc<dyn Source>,
    /// Locked during each check, so that none overlaps with a new claim.
    known: Mutex<Known>,
    /// The cluster that has last claimed the store through this writer.
    claimant: Mutex<Option<Owner>>,
}

#[derive(Default)]
struct Known {
    /// The term in which the log was found to be current, since the last call of [`Ownership::claim`].
    current_in: Option<u64>,
    /// The claim under which it was found to be behind, in case that could not be recorded.
    refused: Option<String>,
}

impl Ownership {
    pub(crate) fn new(store: Arc<dyn Store>, source: Arc<dyn Source>) -> Ownership {
        Ownership {
            store,
            source,
            known: Mutex::default(),
            claimant: Mutex::default(),
        }
    }

    /// Checks that the store holds neither another cluster's backups, nor later data of this one.
    pub(crate) fn check(&self) -> Result<()> {
        let known = &mut *lock(&self.known);
        let Some(owner) = Owner::read(&*self.store)? else {
            return Ok(());
        };
        owner.check(&self.source.owner()?)?;
        self.check_log(&owner, known)
    }

    /// Like [`Ownership::check`], and also marks the store as this cluster's.
    pub(crate) fn claim(&self) -> Result<()> {
        let (store, known) = (&*self.store, &mut *lock(&self.known));
        // A machine snapshot that includes memory takes the log back without a change of term.
        known.current_in = None;
        let mut own = self.source.owner()?;
        let Some(before) = Owner::read(store)? else {
            own.claim = Claim {
                id: format!("{:016x}", random()),
                inherited: self.state_ahead()?,
            };
            own.write(store)?;
            *lock(&self.claimant) = Some(own);
            return Ok(());
        };
        before.check(&own)?;
        self.check_log(&before, known)?;
        (own.cluster, own.claim) = (own.cluster.or(before.cluster), before.claim.clone());
        // A locked bucket refuses this, but the old file still matches.
        if own != before
            && let Err(error) = own.write(store)
        {
            log::warn!("cannot update the members in {CLUSTER_FILE}: {error}");
        }
        *lock(&self.claimant) = Some(own);
        Ok(())
    }

    /// Returns whether another cluster has taken the store since the last claim. It asks only the store, so that a writer can
    /// store the last changes of a cluster that is gone.
    pub(crate) fn is_lost(&self) -> Response<bool> {
        let both = Owner::read(&*self.store)?.zip(lock(&self.claimant).clone());
        Ok(both.is_some_and(|(owner, own)| owner.check(&own).is_err()))
    }

    fn check_log(&self, owner: &Owner, known: &mut Known) -> Result<()> {
        let (claim, term) = (&owner.claim, self.source.term());
        // A follower's log may lag.
        if term.is_none() || term == known.current_in {
            return Ok(());
        }
        if known.refused.as_ref() != Some(&claim.id) && !self.source.was_refused(&claim.id)? {
            let ahead = self.state_ahead()?;
            if ahead.is_none() || ahead == claim.inherited {
                known.current_in = term;
                return Ok(());
            }
            known.refused = Some(claim.id.clone());
            // Not in the store, since this may be a copy whose original still writes there.
            if let Err(error) = self.source.record_refusal(&claim.id) {
                log::warn!("cannot record that the cluster's log has gone back: {error}");
            }
        }
        bail!(
            "the backups there have later data than this cluster, whose log has gone back, as after a start from an old \
             image or an empty disk: first restore what you need, and then delete {CLUSTER_FILE} there"
        )
    }

    /// Returns the name of the store's latest run or backup, if the cluster's log has not reached its index.
    fn state_ahead(&self) -> Result<Option<String>> {
        // The store is read first, since another writer may be adding to it.
        let Some((name, stored)) = latest(&*self.store)? else {
            return Ok(None);
        };
        let unconfirmed = || Unavailable("no quorum has confirmed this leader".to_owned());
        let own = self.source.confirmed_index()?.ok_or_else(unconfirmed)?;
        Ok((own < stored).then_some(name))
    }
}

/// Returns the name of the run or the backup with the latest state, and the log index of that state if it is known.
pub(super) fn latest(store: &dyn Store) -> Response<Option<(String, u64)>> {
    let tick = Runs::list(store)?.end(store)?.map(|(tick, _)| tick);
    let mut backups = store.backups()?.into_iter();
    while let Some(entry) = backups.rfind(|it| it.state != State::Unfinished)
        && tick.is_none_or(|tick| tick.time < entry.time.into())
    {
        // A backup that cannot be read must neither stop the next ones, nor hide the earlier ones.
        let content = store.manifest(&entry.name()).unwrap_or_default();
        let Ok(manifest) = Manifest::decode(&content.unwrap_or_default()) else {
            continue;
        };
        if manifest.changes.is_some() {
            break;
        }
        return Ok(manifest.index.map(|index| (entry.name(), index)));
    }
    Ok(tick.map(|tick| (tick.run.into(), tick.index)))
}
