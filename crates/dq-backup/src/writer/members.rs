//! The backup options of the other members, so that those of one node do not decide for the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::NodeStatus;
use dq_client::{Member, Pool, Role};
use dq_os::lock;
use dq_wire::BackupSettings;

use super::Settings;
use crate::Result;
use crate::format::retention::Retention;

/// How long to wait for a majority of the voters, and for the other members. One of those may be a dead leader.
const TIMEOUT: Duration = Duration::from_secs(5);
const GRACE: Duration = Duration::from_millis(250);

/// The options by node id. They are `None` for a node that has only just started.
#[derive(Clone, Default)]
pub(crate) struct Others(pub(super) BTreeMap<u64, Option<BackupSettings>>);

impl Others {
    /// Returns how many backups a writer has to keep, so that no member's number or period is cut short.
    pub(super) fn keep(&self, own: &Settings) -> Result<u32> {
        let mut keep = own.keep;
        for (id, other) in &self.0 {
            let Some(other) = other else {
                bail!("node {id} has not reported its --backup-keep yet");
            };
            let every = Duration::from_millis(other.every_ms);
            keep = keep.max(Retention::of(every, other.keep).count(own.every));
        }
        Ok(keep)
    }

    /// Returns whether a member is known to back up no changes.
    pub(super) fn ignores_changes(&self, id: u64) -> bool {
        matches!(self.0.get(&id), Some(Some(settings)) if settings.changes_every_ms == 0)
    }

    /// Fails if a member encrypts its backups.
    pub(super) fn allow_plaintext(&self) -> Result<()> {
        for (id, other) in &self.0 {
            if let Some(other) = other.as_ref().filter(|it| !it.recipients.is_empty()) {
                let keys = other.recipients.join(",");
                bail!(
                    "node {id} encrypts its backups, so this node writes no plaintext: give it --backup-encrypt-to {keys}"
                );
            }
        }
        Ok(())
    }
}

/// Asks the members. One that does not respond counts with what it said last.
#[derive(Clone, Default)]
pub(super) struct Poll(Arc<Mutex<Others>>);

impl Poll {
    /// Returns what the members have said last.
    pub(super) fn known(&self) -> Others {
        lock(&self.0).clone()
    }

    /// Asks one member.
    pub(super) fn ask_one(
        &self,
        pool: &Pool,
        id: u64,
        address: &str,
    ) -> Result<Option<BackupSettings>> {
        let settings = settings(pool.cluster().timeout(Some(TIMEOUT)).status_at(address)?);
        lock(&self.0).0.insert(id, settings.clone());
        Ok(settings)
    }

    /// # Errors
    /// The options of a majority are not known, so those of node `own` may be the odd ones.
    pub(super) fn ask(&self, pool: &Pool, own: u64) -> Result<Others> {
        let members = pool.cluster().members()?;
        let (sender, responses) = crossbeam_channel::unbounded();
        for Member { id, address, .. } in members.iter().filter(|it| it.id != own).cloned() {
            let (pool, poll, sender) = (pool.clone(), self.clone(), sender.clone());
            thread::Builder::new().spawn(move || {
                if poll.ask_one(&pool, id, &address).is_ok() {
                    // A late response counts the next time.
                    let _ = sender.send(id);
                }
            })?;
        }
        drop(sender);
        let is_majority = |ids: &[u64]| {
            let voters = members.iter().filter(|it| it.role == Role::Voter);
            let known = voters
                .clone()
                .filter(|it| it.id == own || ids.contains(&it.id));
            2 * known.count() > voters.count()
        };
        let (began, mut ids) = (Instant::now(), Vec::new());
        let limit = |ids: &[u64]| if is_majority(ids) { GRACE } else { TIMEOUT };
        while let Ok(id) = responses.recv_deadline(began + limit(&ids)) {
            ids.push(id);
        }
        let mut known = lock(&self.0);
        known
            .0
            .retain(|id, _| members.iter().any(|it| it.id == *id));
        if !is_majority(&Vec::from_iter(known.0.keys().copied())) {
            bail!("too few voters have reported their backup options");
        }
        Ok(known.clone())
    }
}

fn settings(status: Option<NodeStatus>) -> Option<BackupSettings> {
    match status {
        Some(status) => status.report.host?.backup_settings,
        // C dqlite makes no backups.
        None => Some(BackupSettings::default()),
    }
}
