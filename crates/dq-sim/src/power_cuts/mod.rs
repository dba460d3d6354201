//! Cuts the power at every step of a node's checkpoints, and checks that the directory has all that was acknowledged.
//!
//! A seed picks a sequence of writes, checkpoints, received snapshots and restarts for the storage of one node. The data
//! crosses the threshold in both directions. Every state of the disk on the way loses its unsynced writes, to the page file
//! and to the log alike, and is then read in full.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::disk::Disk;
use dq_raft::log::recover::analyze;
use dq_raft::testing::rng::Rng;
use dq_raft::testing::sim_disk::{Loss, SimDisk};
use dq_raft::testing::testutil;
use dq_raft::{
    Compression, DataDir, DiskOp, EntryKind, Persist, ReadMode, SnapshotMeta, discard_snapshot,
};
use dq_server::internals::checkpoint::{Checkpoints, name_of};
use dq_server::internals::node::Input;
use dq_server::internals::node::apply::{self, Databases};
use dq_server::internals::node::databases::FINGERPRINT_TAG;
use dq_server::internals::storage::{self, DiskWork, Log};
use dq_server::internals::{Boot, offline, snapshot};
use dq_vfs::{PAGE_SIZE, Page, Version, Vfs};
use dq_wire::disk::names::PAGE_FILE;
use dq_wire::sqlite_header::PAGE_COUNT;

use crate::host::recover_options;
use disk::MirroredDisk;

mod disk;

const NAMES: [&str; 2] = ["one", "two"];
const PAGES_MAX: u64 = 16;
const CHECKPOINT_ABOVE: u64 = 12 * PAGE_SIZE as u64;
const SEGMENT_SIZE: u64 = 32 << 10;
const ACTIONS: usize = 30;

/// How often each thing has happened, and the number of power cuts.
pub type Coverage = BTreeMap<&'static str, u64>;

/// Runs a seed.
///
/// # Errors
/// What is wrong after a power cut.
pub fn run(seed: u64) -> Result<Coverage, String> {
    let mut run = Run {
        rng: Rng::new(seed),
        vfs: Vfs::register().expect("SQLite starts"),
        node: Node::start(SimDisk::new())?,
        databases: Databases::new(),
        history: BTreeMap::from([(1, Databases::new())]),
        coverage: Coverage::new(),
    };
    // Nothing is acknowledged before the bootstrap has ended.
    run.node.disk.take_steps();
    for _ in 0..ACTIONS {
        let acknowledged = run.node.log.writer.last_index();
        run.act();
        if run.rng.percent(50) {
            run.tidy();
        }
        let crashed = run.cut_power_at_each_step(acknowledged)?;
        if run.rng.percent(10) {
            run.restart(crashed)?;
        }
    }
    Ok(run.coverage)
}

/// The storage of a running node.
struct Node {
    disk: MirroredDisk,
    log: Log<MirroredDisk>,
    checkpoints: Checkpoints<MirroredDisk>,
    /// A snapshot that has been written, and not yet published.
    unpublished: Option<DiskWork>,
    _lock: DataDir<MirroredDisk>,
}

impl Node {
    fn start(simulated: SimDisk) -> Result<Node, String> {
        let disk = MirroredDisk::new(simulated);
        let dir = DataDir::with_disk(disk.clone()).expect("it is not locked");
        let boot = Boot {
            raft: testutil::options(1),
            address: &testutil::address(1),
            path: Path::new("data"),
            read_mode: ReadMode::Quorum,
            bootstrap: Some(1),
            detects_moves: false,
            recover: recover_options(SEGMENT_SIZE),
        };
        let mut loaded = boot.load(&dir).map_err(|why| format!("no start: {why}"))?;
        let checkpoints = loaded.checkpoints(&disk, CHECKPOINT_ABOVE);
        Ok(Node {
            log: Log::new(loaded.writer).beside(&checkpoints),
            disk,
            checkpoints,
            unpublished: None,
            _lock: dir,
        })
    }

    fn persist(&mut self, op: DiskOp) {
        let work = DiskWork::Persist(Persist {
            id: 1,
            ops: vec![op],
        });
        self.log.write([work], drop).expect("no fault");
    }
}

struct Run {
    rng: Rng,
    vfs: Arc<Vfs>,
    node: Node,
    /// What the node serves, which is partly in its page file.
    databases: Databases,
    /// The data at each index, in memory, so that it keeps no slot from being reused.
    history: BTreeMap<u64, Databases>,
    coverage: Coverage,
}

impl Run {
    fn act(&mut self) {
        match self.rng.below(10) {
            0..4 => self.write(),
            4 | 5 => self.receive(),
            _ => match self.node.unpublished.take() {
                Some(work) => self.publish(work),
                None => self.take_snapshot(),
            },
        }
    }

    fn write(&mut self) {
        let name = self.rng.pick(&NAMES).as_bytes();
        let base = self.databases.iter().find(|(known, _)| known == name);
        let tx_id = base.map_or(0, |(_, base)| FINGERPRINT_TAG | base.fingerprint());
        let size = self.random_size();
        // A database that grows can have gaps.
        let numbers = (1..=size).filter(|no| [1, size].contains(no) || self.rng.percent(30));
        let numbers = Vec::from_iter(numbers);
        let mut command = dq_wire::encode_frames_header(name, tx_id, numbers.iter().copied());
        numbers
            .iter()
            .for_each(|_| command.extend(self.random_page(size)));
        let index = self.node.log.writer.last_index() + 1;
        let entry = testutil::entry(index, 1, EntryKind::Command, Bytes::from(command).into());
        let mut in_memory = self.history[&(index - 1)].clone();
        for databases in [&mut self.databases, &mut in_memory] {
            apply::replay([&entry], databases).expect("it fits");
        }
        self.history.insert(index, in_memory);
        self.node.persist(DiskOp::Append {
            entries: vec![entry],
        });
    }

    fn take_snapshot(&mut self) {
        let meta = Box::new(meta_at(self.node.log.writer.last_index()));
        let (to, databases) = (
            (&self.node.disk, &self.node.checkpoints),
            &mut self.databases,
        );
        let (taken, space) = (databases.clone(), Default::default());
        // A node can miss a relocation.
        let relocates = self.rng.percent(70);
        let report = |input| {
            let Input::PagesStored(relocations) = input else {
                panic!("{input:?}");
            };
            for (name, version) in databases.iter_mut().filter(|_| relocates) {
                if let Some(it) = relocations.iter().find(|it| it.name == *name) {
                    version.relocate(&it.original, &it.stored);
                }
            }
        };
        let written = storage::write_snapshot_or_checkpoint(
            to,
            meta,
            taken,
            Compression::Lz4,
            &space,
            report,
        );
        self.node.unpublished = Some(written.expect("no fault"));
    }

    fn publish(&mut self, work: DiskWork) {
        let DiskWork::Publish(meta) = &work else {
            panic!("{work:?}");
        };
        let (name, snapshot_index) = (name_of(meta), meta.index);
        self.node.log.write([work], drop).expect("no fault");
        if snapshot::is_checkpoint(&self.node.disk, name) {
            self.count("checkpoints");
        }
        self.node.persist(DiskOp::Prune {
            snapshot_index,
            trailing: 0,
        });
    }

    fn tidy(&mut self) {
        let had_page_file = self.node.disk.open(PAGE_FILE).is_ok();
        self.node.checkpoints.tidy();
        if had_page_file && self.node.disk.open(PAGE_FILE).is_err() {
            self.count("deleted page files");
        }
    }

    /// Receives other data, which Raft either installs or discards.
    fn receive(&mut self) {
        let sent = Vec::from_iter(NAMES.map(|name| {
            let size = self.random_size();
            let pages = (0..size).map(|_| Page::copy_from(&self.random_page(size)));
            (Bytes::from(name), Version::from_pages(1, pages))
        }));
        let data = Vec::from_iter(snapshot::image(&sent).flatten()).concat();
        let meta = meta_at(self.node.log.writer.last_index() + 5);
        let begun = self.node.checkpoints.begin(data.len() as u64);
        let Some(begun) = begun.expect("no fault") else {
            return;
        };
        let (meta, received) = begun
            .receive(meta, &mut Cursor::new(data))
            .expect("no fault");
        if self.rng.percent(30) {
            return discard_snapshot(&self.node.disk, &meta);
        }
        self.count("installed checkpoints");
        self.history.insert(meta.index, sent);
        self.databases = received;
        self.node.persist(DiskOp::InstallSnapshot { meta });
    }

    /// Returns one of the disks that a power cut has left.
    fn cut_power_at_each_step(&mut self, acknowledged: u64) -> Result<SimDisk, String> {
        let steps = self.node.disk.take_steps();
        let mut crashed = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            let is_over = number + 1 == steps.len();
            let least = if is_over {
                self.node.log.writer.last_index()
            } else {
                acknowledged
            };
            for loss in [Loss::Everything, Loss::Random(self.rng.word())] {
                let disk = step.fork();
                disk.power_cut(loss);
                self.count("power cuts");
                let checked = self.check(&MirroredDisk::new(disk.fork()), least);
                checked.map_err(|why| format!("{why}, after losing {loss:?} at step {number}"))?;
                if loss == Loss::Everything && disk.open(PAGE_FILE).is_ok() {
                    let started = Node::start(disk.fork())?;
                    (self.check(&started.disk, least))
                        .map_err(|why| format!("{why}, after a start"))?;
                }
                crashed.push(disk);
            }
        }
        Ok(self.rng.pick(&crashed).clone())
    }

    fn check(&self, disk: &MirroredDisk, acknowledged: u64) -> Result<(), String> {
        let analysis = analyze(disk, &recover_options(SEGMENT_SIZE));
        let analysis = analysis.map_err(|why| why.to_string())?;
        let (last, _) = analysis.last_entry();
        if last < acknowledged {
            return Err(format!("the log ends at {last}, before {acknowledged}"));
        }
        for name in analysis.snapshots() {
            snapshot::examine_snapshot(disk, *name).map_err(|why| why.to_string())?;
        }
        let found = offline::databases_at(disk, last, &self.vfs).map_err(|why| why.to_string())?;
        if contents(&found) != contents(&self.history[&last]) {
            return Err(format!("the data at {last} is wrong"));
        }
        Ok(())
    }

    fn restart(&mut self, crashed: SimDisk) -> Result<(), String> {
        self.count("restarts");
        self.node = Node::start(crashed)?;
        let last = self.node.log.writer.last_index();
        self.history.split_off(&(last + 1));
        self.databases = self.history[&last].clone();
        self.cut_power_at_each_step(last).map(drop)
    }

    fn random_size(&mut self) -> u32 {
        let most = if self.rng.percent(40) { 3 } else { PAGES_MAX };
        self.rng.between(2, most) as u32
    }

    /// Returns a page that can be the first of a database with `size` pages.
    fn random_page(&mut self, size: u32) -> Vec<u8> {
        let mut page = self.rng.word().to_le_bytes().repeat(PAGE_SIZE / 8);
        page[PAGE_COUNT..][..4].copy_from_slice(&size.to_be_bytes());
        page
    }

    fn count(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }
}

fn meta_at(index: u64) -> SnapshotMeta {
    testutil::snapshot(index, 1, &testutil::voters(1))
}

fn contents(databases: &Databases) -> BTreeMap<&Bytes, Vec<&Page>> {
    let pages = databases
        .iter()
        .map(|(name, it)| (name, it.pages().collect()));
    pages.collect()
}
