//! Decides whether a cluster may write to a store, and delete from it.
//!
//! It has to be the [`Owner`], and its log must not be behind the store's latest state, as it is after a boot from an old
//! machine image. Such a log soon grows past the stored index again, so the cluster records that it was refused. The
//! refusal names the owner's [`Claim`], and thereby ends when the operator deletes the marker file.

use std::sync::{Arc, Mutex};

use dq_os::lock;
use dq_raft::log::identity::CLUSTER_FILE;

use super::Source;
use super::witness::Witness;
use crate::archive::lineage::Lineage;
use crate::archive::owner::{Claim, Owner};
use crate::format::entry::State;
use crate::format::manifest::Manifest;
use crate::format::position::Position;
use crate::format::retention::Retention;
use crate::format::time::Time;
use crate::store::Store;
use crate::unavailable::{Response, Unavailable};
use crate::{Result, is_user_data};

/// The table of the claims under which the cluster was refused.
const REFUSALS: &str = "backup_refusals";

pub(crate) struct Ownership {
    store: Arc<dyn Store>,
    source: Arc<dyn Source>,
    /// The retention that this writer was given.
    given: Retention,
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
    /// The last term in which this node has led.
    led: Option<Led>,
}

struct Led {
    term: u64,
    witness: Witness,
    /// The claim that the witness has been compared with. A mount can put another store in the place of the first.
    compared: Option<String>,
    is_recorded: bool,
}

/// The latest state in a store.
pub(super) struct Latest {
    /// The name of its run, or of its backup if that has no stream.
    pub(super) name: String,
    pub(super) index: u64,
    pub(super) time: Time,
    pub(super) tick: Option<Position>,
}

impl Ownership {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        source: Arc<dyn Source>,
        given: Retention,
    ) -> Ownership {
        Ownership {
            store,
            source,
            given,
            known: Mutex::default(),
            claimant: Mutex::default(),
        }
    }

    /// Checks that the store holds neither another cluster's backups, nor later data of this one.
    pub(crate) fn check(&self) -> Result<()> {
        let known = &mut *lock(&self.known);
        let Some(owner) = self.read_owner(known)? else {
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
        let Some(before) = self.read_owner(known)? else {
            let id = format!("{:016x}", dq_os::random());
            let witnesses = self.witnesses(&id, known)?;
            let claimed = self.state_ahead(&witnesses).and_then(|inherited| {
                (own.claim, own.retention) = (
                    Claim { id, inherited },
                    self.given.after(Retention::default()),
                );
                Ok(hand_over(store, &own)?)
            });
            claimed.inspect_err(|_| self.record_witness(known))?;
            self.accept(&own.claim, &witnesses, known);
            if let Err(error) = self.end_restore_only() {
                log::debug!("cannot check for an unfinished restore: {error}");
            }
            *lock(&self.claimant) = Some(own);
            return Ok(());
        };
        before.check(&own)?;
        self.check_log(&before, known)?;
        (own.cluster, own.claim) = (own.cluster.or(before.cluster), before.claim.clone());
        own.retention = self.given.after(before.retention);
        // A locked bucket refuses this, but the old file still matches.
        if own != before
            && let Err(error) = own.write(store)
        {
            log::warn!("cannot update {CLUSTER_FILE}: {error}");
        }
        let lineage = Lineage::of(store, own.tenure())?;
        if let Some(tenure) = own.tenure().filter(|_| !lineage.is_recorded())
            && let Err(error) = lineage.pass_on(store, &tenure)
        {
            log::warn!("cannot record what the cluster has inherited in {store}: {error}");
        }
        *lock(&self.claimant) = Some(own);
        Ok(())
    }

    /// Checks that the store's latest state is one of the cluster that a stopped node was part of. That node may lag.
    pub(crate) fn check_stopped(&self) -> Result<()> {
        let (store, source) = (&*self.store, &*self.source);
        const NOT_BEGUN: &str = "the cluster has not begun its backups there";
        let owner = Owner::read(store)?.ok_or(NOT_BEGUN)?;
        owner.check(&source.owner()?)?;
        if self.was_refused(&owner.claim)? {
            return gone_back();
        }
        let latest = latest(store)?.filter(|it| Some(&it.name) != owner.claim.inherited.as_ref());
        let latest = latest.ok_or(NOT_BEGUN)?;
        match Witness::recorded(source)? {
            Some(witness) if witness.is_behind(store, &latest)? => gone_back(),
            _ => Ok(()),
        }
    }

    /// Returns whether another cluster has taken the store since the last claim. It asks only the store, so that a writer can
    /// store the last changes of a cluster that is gone.
    pub(crate) fn is_lost(&self) -> Response<bool> {
        let both = Owner::read(&*self.store)?.zip(lock(&self.claimant).clone());
        Ok(both.is_some_and(|(owner, own)| owner.check(&own).is_err()))
    }

    /// Returns the [tenure](Owner::tenure) under which this writer has last claimed the store.
    pub(super) fn tenure(&self) -> Option<String> {
        lock(&self.claimant).as_ref()?.tenure()
    }

    /// Returns the retention of the store.
    pub(super) fn retention(&self) -> Response<Retention> {
        let recorded = Owner::read(&*self.store)?.map(|it| it.retention);
        Ok(self.given.after(recorded.unwrap_or_default()))
    }

    fn read_owner(&self, known: &mut Known) -> Response<Option<Owner>> {
        if let Some(start) = self.source.term_start()
            && known.led.as_ref().is_none_or(|it| it.term != start.term)
        {
            known.led = Some(Led {
                term: start.term,
                witness: Witness::of(start),
                compared: None,
                is_recorded: false,
            });
        }
        Owner::read(&*self.store).inspect_err(|_| self.record_witness(known))
    }

    /// Leaves the comparison to a later leader, unless this one has made it.
    fn record_witness(&self, known: &mut Known) {
        let source = &*self.source;
        let is_due = |led: &&mut Led| led.compared.is_none() && !led.is_recorded;
        // A node without any database can still give way to the cluster that it belongs to.
        if let Some(led) = known.led.as_mut().filter(is_due)
            && let Ok(sample) = source.sample()
            && sample.term == Some(led.term)
            && sample.versions.keys().any(|name| is_user_data(name))
        {
            led.is_recorded = led.witness.record(source).is_ok();
        }
    }

    fn check_log(&self, owner: &Owner, known: &mut Known) -> Result<()> {
        let (claim, term) = (&owner.claim, self.source.term());
        // A follower's log may lag.
        if term.is_none() || term == known.current_in {
            return Ok(());
        }
        if known.refused.as_ref() != Some(&claim.id) && !self.was_refused(claim)? {
            let witnesses = self.witnesses(&claim.id, known)?;
            let ahead = self.state_ahead(&witnesses)?;
            if ahead.is_none() || ahead == claim.inherited {
                known.current_in = term;
                self.accept(claim, &witnesses, known);
                return Ok(());
            }
            known.refused = Some(claim.id.clone());
            // Not in the store, since this may be a copy whose original still writes there.
            if let Err(error) = self.record_refusal(claim) {
                log::warn!("cannot record that the cluster's log has gone back: {error}");
            }
        }
        gone_back()
    }

    /// Lets applications in for good if a restore was given up, now that the cluster has a location of its own.
    fn end_restore_only(&self) -> Result<()> {
        let rows = self
            .source
            .records("restore", "CAST(keeps_others_out AS TEXT)")?;
        if rows.iter().any(|it| it == "1") {
            let sql = "UPDATE restore SET keeps_others_out = FALSE";
            self.source.leases()?.execute(sql, ())?;
        }
        Ok(())
    }

    /// Returns the witnesses that the store with this claim has yet to be compared with.
    fn witnesses(&self, claim: &str, known: &Known) -> Result<Witnesses> {
        let term = self.source.term();
        let is_due = |led: &&Led| Some(led.term) == term && led.compared.as_deref() != Some(claim);
        let Some(led) = known.led.as_ref().filter(is_due) else {
            return Ok(Witnesses::default());
        };
        Ok(Witnesses {
            term,
            own: Some(led.witness),
            recorded: Witness::recorded(&*self.source)?,
        })
    }

    /// Notes that these witnesses have nothing against a claim.
    fn accept(&self, claim: &Claim, witnesses: &Witnesses, known: &mut Known) {
        if let Some(led) = known.led.as_mut().filter(|_| witnesses.own.is_some()) {
            led.compared = Some(claim.id.clone());
        }
        // Full disks must not stop the backups.
        if witnesses.recorded.is_some()
            && let Err(error) = Witness::forget(&*self.source)
        {
            log::warn!("cannot record that the cluster's log has been checked: {error}");
        }
    }

    /// Returns the name of the store's latest run or backup, if that is not part of the cluster's log.
    fn state_ahead(&self, witnesses: &Witnesses) -> Result<Option<String>> {
        // The store is read first, since another writer may be adding to it.
        let Some(latest) = latest(&*self.store)? else {
            return Ok(None);
        };
        let unconfirmed = || Unavailable("no quorum has confirmed this leader".to_owned());
        let own = self.source.confirmed_index()?.ok_or_else(unconfirmed)?;
        // The leader of a term in between may have had any clock.
        if witnesses.term.is_some() && witnesses.term != self.source.term() {
            return Err(unconfirmed().into());
        }
        let mut is_ahead = own < latest.index;
        for witness in [witnesses.own, witnesses.recorded].into_iter().flatten() {
            is_ahead = is_ahead || witness.is_behind(&*self.store, &latest)?;
        }
        Ok(is_ahead.then_some(latest.name))
    }

    fn was_refused(&self, claim: &Claim) -> Result<bool> {
        Ok(self.source.records(REFUSALS, "claim")?.contains(&claim.id))
    }

    fn record_refusal(&self, claim: &Claim) -> Result<()> {
        let leases = self.source.leases()?;
        leases.execute(dq_wire::catalog::BACKUP_REFUSALS, ())?;
        leases.execute(
            &format!("INSERT OR IGNORE INTO {REFUSALS} VALUES (?)"),
            (&claim.id,),
        )?;
        Ok(())
    }
}

/// The witnesses of this term, and of an earlier one that could not be checked.
#[derive(Default)]
struct Witnesses {
    term: Option<u64>,
    own: Option<Witness>,
    recorded: Option<Witness>,
}

fn gone_back() -> Result<()> {
    bail!(
        "the backups there have later data than this cluster, whose log has gone back, as after a start from an old \
         image or an empty disk: first restore what you need, and then delete {CLUSTER_FILE} there"
    )
}

/// Makes a cluster with a new claim the owner, and the heir of the last one.
pub(super) fn hand_over(store: &dyn Store, owner: &Owner) -> Response<()> {
    let last = Lineage::read(store)?;
    let inherit = || {
        // A locked bucket refuses to replace the record, and the order of the names then has to do.
        if let Err(error) = last.pass_on(store, &owner.claim.id) {
            log::warn!("cannot record what the cluster inherits in {store}: {error}");
        }
    };
    if last.tenure.is_some() {
        inherit();
        return owner.write(store);
    }
    // The next leader may have claimed a new store meanwhile. What it has stored before this claim replaces its own is inherited.
    owner.write(store).inspect(|()| inherit())
}

/// Returns the latest state of the owner's lineage, if its log index is known.
pub(super) fn latest(store: &dyn Store) -> Response<Option<Latest>> {
    let lineage = Lineage::read(store)?;
    let tick = lineage.runs(store)?.end(store)?.map(|(tick, _)| tick);
    let mut backups = lineage.backups_up_to_newest(store)?.into_iter();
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
        return Ok(manifest.index.map(|index| Latest {
            name: entry.name(),
            index,
            time: entry.time.into(),
            tick: None,
        }));
    }
    Ok(tick.map(|tick| Latest {
        name: tick.run.into(),
        index: tick.index,
        time: tick.time,
        tick: Some(tick),
    }))
}
