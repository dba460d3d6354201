//! Node startup: recovers the data directory and builds the state machine from it.
//!
//! The code is generic over the disk, so the event loop, the simulator and the fuzzers all start nodes the same way.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use dq_raft::disk::Disk;
use dq_raft::log::identity::{self, ClusterId};
use dq_raft::log::rebuild::{self, Rebuild};
use dq_raft::log::recover::Analysis;
use dq_raft::log::succession::{self, ENDED_FILE};
use dq_raft::{
    DataDir, Driver, LogWriter, Options, ReadMode, ReadOptions, RecoverError, RecoverOptions,
    SnapshotMeta,
};
use dq_vfs::Vfs;
use dq_wire::Configuration;
use dq_wire::disk::names::{PAGE_FILE, SnapshotName};

use crate::config::Settings;
use crate::handle::Fault;
use crate::handle::StartError;
use crate::io::disk::checkpoint::list::{self, Opener};
use crate::io::disk::checkpoint::{Checkpoint, Checkpoints, hard_links, name_of};
use crate::io::disk::erasure_marker;
use crate::io::disk::lease_file;
use crate::node::databases::apply::Databases;
use crate::node::leader::indexes::is_snapshot_of_c;
use crate::node::{Replica, Start};
use crate::offline;
use damage::Doubt;
pub use stale::stale_segment;

pub(crate) mod damage;
pub(crate) mod stale;

/// Describes the node that is starting, and how to recover its directory.
#[derive(Debug)]
pub struct Boot<'a> {
    /// The node's id and its Raft settings.
    pub raft: Options,
    /// The node's address.
    pub address: &'a str,
    /// The path of the data directory, for messages.
    pub path: &'a Path,
    /// How reads are confirmed.
    pub read_mode: ReadMode,
    /// The term in which to bootstrap a new cluster if the directory is empty, or `None` not to bootstrap one.
    pub bootstrap: Option<u64>,
    /// Whether an address other than the listed one means that the directory was moved or copied. It does not in the C
    /// library, where the application may translate addresses.
    pub detects_moves: bool,
    /// Options for log recovery.
    pub recover: RecoverOptions,
}

/// A recovered data directory.
pub struct Loaded<D: Disk> {
    /// The Raft driver, holding the recovered log and metadata.
    pub driver: Driver,
    /// The writer for new log entries.
    pub writer: LogWriter<D>,
    /// Term and vote on disk.
    pub hard_state: (u64, u64),
    /// The latest configuration in the directory, or an empty one.
    pub members: Configuration,
    /// The addresses of the clusters that this one was recovered from.
    pub earlier_addresses: BTreeSet<String>,
    /// The cluster's identity, if it has one.
    pub cluster: Option<ClusterId>,
    /// The directory's latest rebuild.
    pub rebuild: Option<Rebuild>,
    /// A sign of damage, for which the node should consult its cluster before it starts.
    pub doubt: Option<Doubt>,
    databases: Databases,
    snapshot: Option<SnapshotMeta>,
    is_checkpoint: bool,
    is_erasing: bool,
    has_crashed: bool,
    checkpoint: Option<(SnapshotName, Checkpoint)>,
}

impl Boot<'_> {
    /// Recovers a directory. If it belongs to another node or is corrupt, it is left unchanged.
    ///
    /// # Errors
    /// The [`StartError`] variants that concern the data directory.
    pub fn load<D: Disk>(self, dir: &DataDir<D>) -> Result<Loaded<D>, StartError> {
        let (disk, id) = (dir.disk(), self.raft.id);
        let now = self.recover.now_nanos;
        rebuild::finish(disk).map_err(StartError::disk)?;
        let rebuild = Rebuild::last(disk).map_err(StartError::disk)?;
        let mut is_set_aside =
            succession::finish_setting_aside(disk, now).map_err(StartError::disk)?;
        if let Some(why) = succession::end(disk).map_err(StartError::disk)? {
            is_set_aside = offline::set_aside_if_unused(disk, id, now).map_err(StartError::disk)?;
            if !is_set_aside {
                let file = self.path.join(ENDED_FILE);
                return Err(StartError::Foreign(format!("{}: {why}", file.display())));
            }
        }
        if is_set_aside {
            log::warn!(
                "node {id}: joining the cluster that lists it as a member; its old log is kept in the aside-* files"
            );
        }
        let recorded = identity::read(disk).map_err(StartError::disk)?;
        let options = RecoverOptions {
            // Do not repair a directory until we know that it is ours.
            auto_recovery: self.recover.auto_recovery && recorded.is_none_or(|owner| owner == id),
            ..self.recover.clone()
        };
        if let Some(directory) = disk.directory() {
            hard_links::unshare(directory).map_err(StartError::Io)?;
        }
        let inspect = |found: &Analysis| {
            let inspected = self.inspect(disk, recorded, found)?;
            match found.refusal(&options) {
                Some(refusal) => Err(StartError::from(refusal)),
                None => Ok((inspected, found.has_crashed, found.committed())),
            }
        };
        let mut opened = dir.recover_after(&options, inspect);
        if let Some(Fault::Snapshot(damage)) = opened.as_ref().err().and_then(StartError::fault)
            && damage.may_be_set_aside()
        {
            let second = dir.recover_after(&options.without_newest_snapshot(damage), inspect);
            match second.as_ref().err().and_then(StartError::fault) {
                // The first error names the cause.
                Some(Fault::Recover(RecoverError::Corrupt { .. }) | Fault::Snapshot(_)) => {}
                _ => opened = second,
            }
        }
        let (mut recovered, mut writer, ((databases, checkpoint), has_crashed, committed)) =
            opened?;
        if disk.directory().is_some() && disk.open(PAGE_FILE).is_ok() {
            // An older snapshot may be a checkpoint, whose slots are about to be reused or deleted.
            writer.remove_older_snapshots().map_err(StartError::disk)?;
        }
        if let Some(term) = (self.bootstrap).filter(|_| recovered.term == 0 && rebuild.is_none()) {
            drop(writer);
            dir.bootstrap_in_term(id, self.address, term, &self.recover)?;
            (recovered, writer) = dir.recover(&self.recover)?;
        }
        writer.keep_mark().map_err(StartError::disk)?;
        if self.detects_moves {
            identity::note_move(&mut recovered, id, self.address);
        }
        let members = identity::configuration(&recovered).unwrap_or_default();
        if recorded != Some(id)
            && let Err(error) = identity::write(disk, id)
        {
            // The node can run without it.
            log::warn!("node {id}: cannot store its id in the directory: {error}");
        }
        // The fallback for a corrupt lease file: no dq node grants a longer lease than this.
        let longest = ReadOptions::lease_ms(&self.raft);
        let promised = lease_file::read(disk, longest).map_err(StartError::disk)?;
        let reads = ReadOptions {
            mode: self.read_mode,
            lease_found_ms: promised,
            lease_bound_ms: promised,
        };
        let cluster = match ClusterId::read(disk) {
            // Only another member can say what the file holds. A single node would draw a new identity, and lose its backups.
            Err(error) if error.is_unreadable() && members.servers.len() != 1 => None,
            read => read.map_err(StartError::disk)?,
        };
        let about_deltas = || Doubt::about_deltas(&recovered, &databases);
        let doubt = checkpoint.as_ref().and_then(|_| about_deltas());
        Ok(Loaded {
            doubt: doubt.or_else(|| Doubt::about_id(&members, id, self.address)),
            rebuild,
            writer,
            hard_state: (recovered.term, recovered.vote),
            members,
            earlier_addresses: match cluster {
                Some(_) => {
                    succession::earlier_addresses(disk, &recovered).map_err(StartError::disk)?
                }
                None => BTreeSet::new(),
            },
            cluster,
            databases,
            is_checkpoint: checkpoint.is_some(),
            is_erasing: erasure_marker::is_in(dir.disk()),
            has_crashed,
            checkpoint,
            snapshot: recovered.snapshot.clone(),
            driver: Driver::new(self.raft, recovered)
                .map_err(|error| StartError::Corrupt(error.to_string()))?
                .with_committed(committed)
                .with_reads(reads),
        })
    }

    /// Checks that the directory belongs to this node and has no stale segment, and loads its snapshot. Runs before
    /// recovery changes any file.
    fn inspect<D: Disk>(
        &self,
        disk: &D,
        recorded: Option<u64>,
        analysis: &Analysis,
    ) -> Result<(Databases, Option<(SnapshotName, Checkpoint)>), StartError> {
        let found = &analysis.recovered;
        if let Some(why) = identity::objection(recorded, self.raft.id, self.address, found) {
            // An objection begins with the name of the identity file.
            return Err(StartError::Foreign(format!(
                "{}/{why}",
                self.path.display()
            )));
        }
        let newest = found.snapshot.as_ref().map(name_of);
        let checkpoint = newest.filter(|name| list::is_checkpoint(disk, *name));
        let checkpoint = checkpoint.map(|name| Ok((name, list::load(disk, name, Opener::Node)?)));
        let checkpoint = checkpoint.transpose().map_err(StartError::snapshot)?;
        let databases = match &checkpoint {
            Some((_, checkpoint)) => checkpoint.databases.clone(),
            None => stale::initial_state(disk, analysis).map_err(StartError::snapshot)?,
        };
        match stale::find(analysis, databases.clone()) {
            Some(stale) => Err(stale.error().into()),
            None => Ok((databases, checkpoint)),
        }
    }
}

impl<D: Disk> Loaded<D> {
    /// Returns the addresses of the other members, if the node is being rebuilt and has no log yet. It then has to find them
    /// again, and must not bootstrap a cluster of its own.
    pub fn members_to_rejoin(&self) -> Option<&[String]> {
        let rebuild = self.rebuild.as_ref()?;
        self.members.servers.is_empty().then_some(&rebuild.members)
    }

    /// Returns the keeper of the directory's page file, which writes checkpoints of more than `above` bytes.
    ///
    /// # Panics
    /// If the loaded checkpoint has already been given to another.
    pub fn checkpoints(&mut self, disk: &D, above: u64) -> Checkpoints<D> {
        assert_eq!(self.is_checkpoint, self.checkpoint.is_some());
        Checkpoints::new(disk.clone(), above, self.checkpoint.take())
    }

    /// Returns the state machine, not yet started, and the log writer. `fresh` is the identity to assign if the cluster
    /// has none yet.
    pub fn machine(
        self,
        settings: Settings,
        vfs: Arc<Vfs>,
        fresh: Option<ClusterId>,
    ) -> (Replica, LogWriter<D>) {
        // A program that embeds the C library has crashed with its node, and sends nothing again.
        let expects_repeats = self.has_crashed && !settings.follows_c_dqlite;
        let has_snapshot_of_c = self.snapshot.as_ref().is_some_and(is_snapshot_of_c);
        // Commits would wait for a capped node's lease.
        let driver = if settings.is_capped {
            self.driver.with_cap()
        } else if settings.read_leases {
            self.driver.with_read_leases()
        } else {
            self.driver
        };
        let mut machine = Replica::new(Start {
            settings,
            vfs,
            driver,
            databases: self.databases,
            snapshot: self.snapshot,
        });
        if !expects_repeats {
            machine.expect_no_repeats_from_log();
        }
        if has_snapshot_of_c {
            machine.loaded_snapshot_of_c();
        }
        if self.is_checkpoint {
            machine.loaded_checkpoint();
        }
        if self.is_erasing {
            machine.resume_erasure();
        }
        if let Some(rebuild) = self.rebuild {
            machine.resume_rebuild(rebuild.goal);
        }
        machine.identify(self.cluster, fresh);
        (machine, self.writer)
    }
}
