//! Heals a directory in which a start has found a damaged file, if the node's cluster works without it.

use std::time::SystemTime;

use dq_os::disk::Space;
use dq_raft::disk::{Disk, Listed};
use dq_raft::log::recover::Suspect;
use dq_raft::log::synced::SYNCED_FILE;
use dq_raft::{DataDir, RecoverError, SnapshotError};
use dq_wire::disk::names::{FileName, PAGE_FILE};

use super::Fault;
use super::{NodeBuilder, StartError, load};
use crate::boot::damage::{Damage, Symptom};
use crate::io::net::listener::Listener;
use crate::join;
use crate::metrics::unix_seconds;

/// A locked directory with a damaged file.
pub(super) struct Patient {
    dir: DataDir,
    damage: Damage,
}

impl NodeBuilder {
    /// Returns the node's directory, if a damaged file explains the symptom.
    pub(super) fn examine(&self, symptom: Symptom<'_>) -> Option<Patient> {
        if matches!(
            symptom,
            Symptom::Error(StartError::Directory(_) | StartError::Io(_))
        ) {
            return None;
        }
        let dir = load::open(&self.dir).ok()?;
        let damage = Damage::find(dir.disk(), symptom, self.id, &self.settings.address)?;
        Some(Patient { dir, damage })
    }

    /// Heals the directory once the cluster is confirmed. Returns why it has not, in which case nothing was changed.
    ///
    /// # Errors
    /// The disk failed while the directory was being changed.
    pub(super) fn heal(
        &self,
        Patient { dir, damage }: &Patient,
        listener: &Listener,
    ) -> Result<Option<String>, StartError> {
        let now = || unix_seconds(SystemTime::now());
        let objection = damage.objection(now());
        if let Some(why) = objection.or_else(|| self.lack_of_space(dir, damage)) {
            return Ok(Some(why));
        }
        log::warn!(
            "node {}: {}: asking the other members",
            damage.id,
            damage.detail
        );
        let (given, port) = (self.search.addresses(), (listener, self.tls.as_ref()));
        match join::await_confirmation(damage, given, self.peer_client(), port) {
            Ok(leader) => damage.heal(dir.disk(), &leader, now()).map(|()| None),
            Err(why) => Ok(Some(why)),
        }
        .map_err(StartError::disk)
    }

    /// Returns an objection if the data would not fit beside the files that are set aside.
    fn lack_of_space(&self, dir: &DataDir, damage: &Damage) -> Option<String> {
        let files = dir.disk().list().ok().filter(|_| damage.needs_rebuild())?;
        let names = || files.iter().map(|it| (FileName::parse(&it.name), it));
        let is_snapshot = |(name, _): &(_, &Listed)| matches!(name, Some(FileName::Snapshot(_)));
        let snapshot = names().filter(is_snapshot).map(|(_, file)| file.size).max();
        // A leader that still has the whole log sends that instead of its snapshot.
        let rest = names().filter(|(name, file)| match name {
            Some(FileName::ClosedSegment { .. } | FileName::OpenSegment { .. }) => true,
            _ => file.name == PAGE_FILE,
        });
        let needed = snapshot.unwrap_or(0) + rest.map(|(_, file)| file.size).sum::<u64>();
        let previous = damage.previous.as_ref().map(|it| it.prefix());
        let is_deleted = |file: &&Listed| {
            previous
                .as_ref()
                .is_some_and(|it| file.name.starts_with(it))
        };
        let freed: u64 = files.iter().filter(is_deleted).map(|it| it.size).sum();
        let lacking = needed.checked_sub(Space::at(&self.dir).ok()?.free + freed)?;
        Some(format!(
            "the disk has no room for a second copy of the data: free {} MiB, and start the node again",
            lacking.div_ceil(1 << 20)
        ))
    }
}

/// Adds to the error of a start why its corrupt file does not count as damaged.
pub(super) fn not_damage(mut error: StartError) -> StartError {
    if let Some((file, detail)) = error.corruption()
        && file != SYNCED_FILE
    {
        *detail += "; the node does not rebuild itself, because the cause may be a wrong copy or a newer release instead of the disk";
    }
    error
}

impl Patient {
    /// Returns the error of a start that has found this damage, with the reason why it could not be healed.
    pub(super) fn refusal(self, error: StartError, why: &str) -> StartError {
        let detail = format!(
            "{error}; the node cannot rebuild itself from the other members, because {why}"
        );
        let file = self.damage.file;
        match error.fault() {
            Some(Fault::Recover(RecoverError::Corrupt { suspect, .. })) => RecoverError::Corrupt {
                file,
                detail,
                suspect: *suspect,
            }
            .into(),
            Some(Fault::Recover(_)) => {
                let suspect = Suspect::None;
                RecoverError::Corrupt {
                    file,
                    detail,
                    suspect,
                }
                .into()
            }
            Some(Fault::Snapshot(_)) => {
                StartError::snapshot(SnapshotError::Corrupt { file, detail })
            }
            // The id file was only suspected, and the error has its own advice.
            _ => error,
        }
    }
}
