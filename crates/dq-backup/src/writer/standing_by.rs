//! What every node with backups does, whether it leads or not.
//!
//! It tells the node whose location it has, so that an empty cluster takes only a restore if that is another cluster's. And it
//! takes the lead from a node that would make no backups.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dq_client::Role;
use dq_server::internals::BackupLocation;
use dq_wire::BackupSettings;

use super::{Context, Local, POLL_INTERVAL, Source, Writer};
use crate::archive::owner::Owner;
use crate::{Result, is_user_data};

const SECOND: Duration = Duration::from_secs(1);

/// How often the owner of a bucket is read. Requests cost money.
const BUCKET_INTERVAL: Duration = Duration::from_secs(5);

/// How often a leader that makes backups is asked again.
const LEADER_INTERVAL: Duration = Duration::from_secs(15);

/// For how long the first request to the location may hang, as on a lost NFS server, before that counts as a failure.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// How long a leader may lack backups, which a service starts a moment after its node. The time doubles while transfers follow
/// each other, since this node may be unable to lead.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
const PATIENCE_MAX: Duration = Duration::from_secs(320);

/// A handle to the threads. Dropping it stops them.
pub(crate) struct StandingBy {
    _stop: Sender<()>,
}

#[derive(Clone)]
struct Duties {
    local: Arc<Local>,
    context: Arc<Context>,
    stop: Receiver<()>,
}

impl StandingBy {
    pub(crate) fn start(local: &Arc<Local>, writer: &Writer) -> Result<StandingBy> {
        let (_stop, stop) = bounded(0);
        let (local, context) = (local.clone(), writer.context.clone());
        local.report_location(BackupLocation::Unknown);
        let duties = Duties {
            local,
            context,
            stop,
        };
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        let copy = duties.clone();
        named("dq-backup-owner").spawn(move || copy.watch_owner())?;
        named("dq-backup-lead").spawn(move || duties.watch_leader())?;
        Ok(StandingBy { _stop })
    }
}

impl Duties {
    /// Waits, and returns whether to go on.
    fn sleep(&self, duration: Duration) -> bool {
        self.stop.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }

    /// Runs for as long as the answer can matter. Another cluster may yet claim the location of an empty one.
    fn watch_owner(&self) {
        let store = &*self.context.store;
        let interval = store.local().map_or(BUCKET_INTERVAL, |_| SECOND);
        let mut reported = BackupLocation::Unknown;
        loop {
            let location = match Owner::read_if_valid(store) {
                Ok(Some(Ok(owner))) => self.compare_with(&owner),
                Ok(Some(Err(why))) => Some(BackupLocation::Foreign(format!(
                    "this new cluster takes only a restore, because its backup location may belong to another: {why}"
                ))),
                // An outage does not undo what has been read.
                Err(_) if reported != BackupLocation::Unknown => Some(reported.clone()),
                Ok(None) | Err(_) => Some(BackupLocation::NotForeign),
            };
            let Some(location) = location else { return };
            if location != reported {
                self.local.report_location(location.clone());
                reported = location;
            }
            if (reported == BackupLocation::NotForeign && self.has_data()) || !self.sleep(interval)
            {
                return;
            }
        }
    }

    /// Waits until the node knows its own cluster. Returns `None` if it stops first.
    fn compare_with(&self, owner: &Owner) -> Option<BackupLocation> {
        let own = loop {
            let has_leader = self
                .local
                .meter
                .status()
                .is_some_and(|it| it.leader.is_some());
            if has_leader && let Ok(own) = self.local.owner() {
                break own;
            }
            self.sleep(POLL_INTERVAL).then_some(())?;
        };
        let (store, name) = (&self.context.store, owner.name());
        Some(match owner.check(&own) {
            Ok(()) => BackupLocation::NotForeign,
            Err(_) => BackupLocation::Foreign(format!(
                "this new cluster takes only a restore, because its backup location {store} belongs to {name}: if that \
                 one is lost, run `dq-server restore --latest --take-over`. To start without its data, delete dq-cluster \
                 there, or give this one another location"
            )),
        })
    }

    fn has_data(&self) -> bool {
        let state = self.local.meter.databases_with_status();
        state.is_some_and(|(_, databases)| databases.iter().any(|(name, _)| is_user_data(name)))
    }

    fn watch_leader(&self) {
        let (mut term, mut due, mut lacking_since) = (0, Instant::now(), None);
        let (mut patience, mut last_transfer) = (PATIENCE_MIN, Instant::now());
        let began = Instant::now();
        while self.sleep(SECOND / 4) {
            if began.elapsed() > SILENCE_MAX && self.context.reporter.has_no_news() {
                let why = format!("{} does not respond", self.context.store);
                log::error!("cannot back up: {why}");
                self.context.reporter.backup_failed(why);
            }
            let status = self.local.meter.status().unwrap_or_default();
            let Some((id, address)) = status.leader.filter(|(id, _)| *id != self.local.id) else {
                lacking_since = None;
                continue;
            };
            let now = Instant::now();
            if std::mem::replace(&mut term, status.term) == status.term && now < due {
                continue;
            }
            due = now + SECOND;
            let lack = match self.what_leader_lacks(id, &address) {
                Ok(Some(lack)) => lack,
                Ok(None) => {
                    (lacking_since, due) = (None, now + LEADER_INTERVAL);
                    continue;
                }
                // Raft replaces a leader that cannot be reached.
                Err(_) => continue,
            };
            // Time does not count against the leader while this node could do no better, as in an outage of the store.
            if !self.is_ready_to_lead() {
                lacking_since = None;
                continue;
            }
            let now = Instant::now();
            if now - last_transfer > 2 * PATIENCE_MAX {
                patience = PATIENCE_MIN;
            }
            if now - *lacking_since.get_or_insert(now) >= patience {
                log::warn!("taking the lead from node {id}, which {lack}");
                if let Err(error) = self.local.pool.cluster().transfer(Some(self.local.id)) {
                    log::warn!("cannot take the lead from node {id}: {error}");
                }
                (lacking_since, last_transfer) = (None, now);
                patience = PATIENCE_MAX.min(2 * patience);
            }
        }
    }

    /// Returns what keeps the leader from making this node's backups. The order of the checks keeps two nodes from taking the
    /// lead from each other.
    fn what_leader_lacks(&self, id: u64, address: &str) -> Result<Option<&'static str>> {
        let local = &self.local;
        let Some(theirs) = local.poll.ask_one(&local.pool, id, address)? else {
            return Ok(None);
        };
        let abilities = |it: &BackupSettings, has_store| {
            [
                it.is_on(),
                !it.recipients.is_empty(),
                has_store,
                it.changes_every_ms > 0,
            ]
        };
        let lacks = [
            "runs without --backup-to",
            "runs without --backup-encrypt-to",
            "cannot read its backup location",
            "makes only full backups",
        ];
        let both = abilities(&local.settings, true)
            .into_iter()
            .zip(abilities(&theirs, theirs.store.is_some()));
        let difference = both.zip(lacks).find(|((own, theirs), _)| own != theirs);
        Ok(difference.and_then(|((own, _), lack)| own.then_some(lack)))
    }

    fn is_ready_to_lead(&self) -> bool {
        let members = self.local.pool.cluster().members().unwrap_or_default();
        let votes = (members.iter()).any(|it| it.id == self.local.id && it.role == Role::Voter);
        votes && matches!(self.context.store.id(), Ok(Some(_))) && self.sleep(Duration::ZERO)
    }
}
