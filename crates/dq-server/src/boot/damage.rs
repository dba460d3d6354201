//! A directory in which the disk has damaged a file: what the node still knows, and how it heals once its cluster has been
//! [confirmed](crate::join::confirmation).

use std::collections::{BTreeMap, BTreeSet};

use dq_raft::disk::Disk;
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::{self, ClusterId, IDENTITY_FILE};
use dq_raft::log::rebuild::Rebuild;
use dq_raft::log::{damage, succession};
use dq_raft::{DiskError, EntryKind, Recovered, SnapshotError};
use dq_vfs::PageNo;
use dq_wire::disk::metadata::Metadata;
use dq_wire::disk::names::{FileName, PAGE_FILE};
use dq_wire::{Command, Configuration};

use crate::handle::Fault;
use crate::handle::StartError;
use crate::io::disk::checkpoint::Verifier;
use crate::join::plan::NodeView;
use crate::node::databases::apply::Databases;

/// The least time between two rebuilds, in seconds. A disk that fails more often needs an operator, and each rebuild deletes
/// the files that the one before has set aside.
const INTERVAL_MIN: u64 = 24 * 3600;

/// A node with a damaged file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The name of the file.
    pub file: String,
    /// What is wrong with it.
    pub detail: String,
    /// The node's id.
    pub id: u64,
    /// The address that the node advertises.
    pub address: String,
    /// Another id that the id file names, which is then thought to be damaged.
    pub doubted_id: Option<u64>,
    /// The identity of the node's cluster, if it has one.
    pub cluster: Option<ClusterId>,
    /// The generation of its term, if that can be read.
    pub generation: Option<Generation>,
    /// The members according to the intact files, which may be out of date or empty.
    pub members: Configuration,
    /// The directory's latest rebuild.
    pub previous: Option<Rebuild>,
}

/// A sign of damage that does not keep a node from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Doubt {
    /// The configuration has another id at the node's address, and lacks its own.
    Id,
    /// The log has a delta for a damaged page, so the node would stop at that entry.
    DeltaBase(String),
}

/// Why a node examines its directory.
#[derive(Debug, Clone, Copy)]
pub enum Symptom<'a> {
    /// The start has failed.
    Error(&'a StartError),
    /// It has not, but leaves a doubt.
    Doubt(&'a Doubt),
}

impl Damage {
    /// Returns the damage behind a symptom, or `None` if something else is wrong. `configured` is the id that the node was
    /// given, if any. Nothing is changed.
    pub fn find<D: Disk>(
        disk: &D,
        symptom: Symptom<'_>,
        configured: Option<u64>,
        address: &str,
    ) -> Option<Damage> {
        let data = match symptom {
            Symptom::Error(error) if let Some(Fault::Recover(error)) = error.fault() => {
                Some((damage::in_log(disk, error)?, error.to_string()))
            }
            Symptom::Error(error) if let Some(Fault::Snapshot(error)) = error.fault() => {
                let file = damage::in_snapshot(disk, error).or_else(|| in_page_file(disk, error));
                Some((file?, error.to_string()))
            }
            Symptom::Doubt(Doubt::DeltaBase(detail)) => Some((PAGE_FILE, detail.clone())),
            Symptom::Error(StartError::Foreign(_)) | Symptom::Doubt(Doubt::Id) => None,
            Symptom::Error(_) => return None,
        };
        if succession::end(disk) != Ok(None) {
            return None;
        }
        let (recorded, known) = (identity::read(disk).ok()?, damage::configurations(disk));
        let (file, detail, id) = match data {
            Some((file, detail)) => (file, detail, recorded.or(configured)?),
            None => {
                let detail = format!("{IDENTITY_FILE} does not hold this node's id");
                (
                    IDENTITY_FILE,
                    detail,
                    damage::lost_id(disk, &known, address)?,
                )
            }
        };
        // The files of another node are not ours to set aside, damaged or not.
        if configured.is_some_and(|configured| configured != id) {
            return None;
        }
        Some(Damage {
            generation: term(disk)
                .filter(|_| !is_metadata(file))
                .map(Generation::of),
            file: file.to_owned(),
            detail,
            id,
            address: address.to_owned(),
            doubted_id: recorded.filter(|recorded| *recorded != id),
            cluster: match ClusterId::read(disk) {
                Err(error) if error.is_unreadable() => None,
                read => read.ok()?,
            },
            members: known.into_iter().next().unwrap_or_default(),
            previous: Rebuild::last(disk).ok()?,
        })
    }

    /// Returns whether healing takes a rebuild. The id file can simply be written again.
    pub fn needs_rebuild(&self) -> bool {
        self.file != IDENTITY_FILE
    }

    /// Returns why the node must not be rebuilt at this time, in seconds since the Unix epoch, whatever its cluster says.
    pub fn objection(&self, now: u64) -> Option<String> {
        let previous = self.previous.as_ref().filter(|_| self.needs_rebuild())?;
        // The clock may have been set back.
        (now.abs_diff(previous.time) < INTERVAL_MIN).then(|| {
            "it has already done that in the last 24 hours, so its disk is probably failing: replace the disk".to_owned()
        })
    }

    /// Heals the directory, so that the node can start and catch up from this `leader`, which has confirmed the cluster.
    ///
    /// # Errors
    /// Any disk error. The next start finds the same damage, or completes the job.
    pub fn heal<D: Disk>(&self, disk: &D, leader: &NodeView, now: u64) -> Result<(), DiskError> {
        let Damage { id, detail, .. } = self;
        if !self.needs_rebuild() {
            log::warn!(
                "node {id}: {detail}: restoring it from the list of members; check the disk"
            );
            return identity::write(disk, *id);
        }
        let others = leader.members.iter().filter(|member| member.id != *id);
        let rebuild = Rebuild {
            time: now,
            count: self.previous.as_ref().map_or(0, |it| it.count) + 1,
            goal: (leader.last_term).map_or((0, 0), |term| (term, leader.last_index)),
            keeps_vote: !is_metadata(&self.file),
            members: others.map(|member| member.address.clone()).collect(),
        };
        log::error!(
            "node {id}: {detail}: rebuilding from the other members; the old files are kept as {}*; check the disk",
            rebuild.prefix()
        );
        rebuild.begin(disk)
    }
}

/// Returns the page file if damage to its seal and to some pages has caused this error.
fn in_page_file<D: Disk>(disk: &D, error: &SnapshotError) -> Option<&'static str> {
    matches!(error, SnapshotError::Corrupt { file, .. } if file == PAGE_FILE).then_some(())?;
    let snapshots =
        disk.list()
            .ok()?
            .into_iter()
            .filter_map(|file| match FileName::parse(&file.name)? {
                FileName::Snapshot(name) => Some(name),
                _ => None,
            });
    Verifier::is_partly_damaged(disk, snapshots.max()?).then_some(PAGE_FILE)
}

fn is_metadata(file: &str) -> bool {
    matches!(
        FileName::parse(file),
        Some(FileName::Metadata1 | FileName::Metadata2)
    )
}

/// Returns the highest term in the metadata files.
fn term<D: Disk>(disk: &D) -> Option<u64> {
    let read = |name: FileName| {
        let content = disk.read(&name.to_string(), Metadata::SIZE as u64).ok()?;
        Some(Metadata::decode(&content).ok()?.term)
    };
    read(FileName::Metadata1).max(read(FileName::Metadata2))
}

impl Doubt {
    /// Returns the doubt about a node's id, if its configuration gives reason for one.
    pub(super) fn about_id(members: &Configuration, id: u64, address: &str) -> Option<Doubt> {
        let is_taken = members.servers.iter().any(|it| it.address == address);
        (is_taken && members.server(id).is_none()).then_some(Doubt::Id)
    }

    /// Looks for a delta in the log whose old page is a damaged one of the checkpoint. It reads only those pages that the
    /// log has not replaced by then, which are few.
    pub(super) fn about_deltas(log: &Recovered, checkpoint: &Databases) -> Option<Doubt> {
        let covered = log.snapshot.as_ref().map_or(0, |it| it.index);
        let commands = || {
            let entries = log.entries.iter();
            let entries = entries.filter(|it| it.index > covered && it.kind == EntryKind::Command);
            entries.map(|it| (it.index, it.payload.to_bytes()))
        };
        if !commands().any(|(_, bytes)| dq_wire::command::begins_deltas(&bytes)) {
            return None;
        }
        let databases = checkpoint.iter();
        let mut databases =
            BTreeMap::from_iter(databases.map(|(name, it)| (&name[..], (it, BTreeSet::new()))));
        commands().find_map(|(index, bytes)| {
            let frames = match Command::decode(&bytes).ok()? {
                Command::Frames(frames) => frames,
                Command::Piece(chunk) => chunk.frames,
                Command::Deltas(deltas) => {
                    let (version, replaced) = databases.get_mut(deltas.name)?;
                    let mut numbers = deltas.page_numbers();
                    let page = numbers.find(|no| replaced.insert(*no) && !version.is_intact(PageNo(*no)))?;
                    let name = String::from_utf8_lossy(deltas.name);
                    return Some(Doubt::DeltaBase(format!(
                        "entry {index} needs page {page} of database {name:?}, which is damaged in {PAGE_FILE}"
                    )));
                }
                _ => return None,
            };
            let (_, replaced) = databases.get_mut(frames.name)?;
            replaced.extend(frames.pages().map(|(number, _)| number));
            None
        })
    }
}
