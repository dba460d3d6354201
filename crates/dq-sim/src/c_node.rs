//! A simulated C dqlite node: the Raft model from `dq-raft`, plus its disk, databases and connections.
//!
//! The disk is a list of entries and a queue of pending writes. A crash applies an arbitrary prefix of the queue. The
//! term and vote are durable immediately, since C dqlite writes them synchronously.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use dq_raft::testing::c_node::{CNode, Options};
use dq_raft::testing::rng::Rng;
use dq_raft::testing::testutil;
use dq_raft::{DiskOp, LogEntry, Message, PeerId, Persist, Recovered, SnapshotMeta};
use dq_server::internals::snapshot;
use dq_vfs::{PAGE_SIZE, Page, PageNo, Version};
use dq_wire::EntryKind;
use dq_wire::command::Command;
use dq_wire::disk::fsm_snapshot::{DatabaseHead, encode_database_head, encode_snapshot_head};

use crate::net::LinkId;
use crate::plan::Plan;

/// Databases by name.
pub(crate) type Databases = BTreeMap<Bytes, Version>;

/// Maximum number of messages queued for a disconnected peer.
pub(crate) const KEPT: usize = 3;

/// The disk of a node, which outlives its processes.
#[derive(Debug, Default)]
pub(crate) struct CDisk {
    pub(crate) durable: Recovered,
    /// The databases of the snapshot.
    pub(crate) databases: Databases,
    /// Pending writes, in order.
    pub(crate) queue: VecDeque<Persist>,
    /// How many queued writes are in flight. Appends that queued up behind the previous write are group-committed.
    pub(crate) in_flight: usize,
    /// The databases of a snapshot that is to be installed.
    pub(crate) arrived: Databases,
    /// The disk has no free space for entries.
    pub(crate) full: bool,
    /// The next write of entries fails.
    pub(crate) fails: bool,
    /// Power is lost after this many more writes.
    pub(crate) cut_in: Option<u64>,
    /// A write has failed. Nothing more is written until the node has been told.
    pub(crate) failed: bool,
}

impl CDisk {
    /// Returns the disk of a node that has bootstrapped a cluster.
    pub(crate) fn of_sole_voter() -> CDisk {
        CDisk {
            durable: testutil::bootstrapped(&testutil::voters(1)),
            ..CDisk::default()
        }
    }

    pub(crate) fn last(&self) -> u64 {
        testutil::last_index(&self.durable)
    }

    /// Returns whether the next write needs free space.
    pub(crate) fn writes(&self) -> bool {
        let needs = |op: &DiskOp| !matches!(op, DiskOp::Truncate { .. } | DiskOp::Prune { .. });
        self.queue.front().is_some_and(|p| p.ops.iter().any(needs))
    }

    fn perform(&mut self, op: DiskOp) {
        if matches!(op, DiskOp::InstallSnapshot { .. }) {
            self.databases = std::mem::take(&mut self.arrived);
        }
        testutil::perform(&mut self.durable, op);
    }

    /// Starts the next batch of writes. Returns false if there is none.
    pub(crate) fn begin(&mut self) -> bool {
        let appends = |p: &&Persist| p.ops.iter().all(|op| matches!(op, DiskOp::Append { .. }));
        let together = self.queue.iter().take_while(appends).count();
        self.in_flight = together.max(1).min(self.queue.len());
        self.in_flight > 0
    }

    /// Completes the in-flight writes, and returns the ID of the last one.
    pub(crate) fn complete(&mut self) -> Option<u64> {
        let count = self.in_flight.min(self.queue.len());
        let done: Vec<Persist> = self.queue.drain(..count).collect();
        let last = done.last().map(|persist| persist.id);
        for op in done.into_iter().flat_map(|persist| persist.ops) {
            self.perform(op);
        }
        last
    }

    /// Fails the first queued write and all writes behind it. Returns its ID, and whether any of them installed a
    /// snapshot.
    pub(crate) fn fail(&mut self) -> Option<(u64, bool)> {
        let first = self.queue.front()?.id;
        let mut installs = false;
        for persist in std::mem::take(&mut self.queue) {
            for op in persist.ops {
                match op {
                    DiskOp::InstallSnapshot { .. } => installs = true,
                    DiskOp::Append { .. } => {}
                    other => self.perform(other),
                }
            }
        }
        self.failed = true;
        Some((first, installs))
    }

    /// Simulates a crash: a random prefix of the queue is applied, and its last append may be torn.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        let mut ops: VecDeque<DiskOp> = self.queue.drain(..).flat_map(|p| p.ops).collect();
        if self.failed {
            ops.retain(|op| matches!(op, DiskOp::Truncate { .. } | DiskOp::Prune { .. }));
        }
        for _ in 0..rng.below(ops.len() as u64 + 1) {
            match ops.pop_front() {
                Some(DiskOp::Append { mut entries }) if rng.chance(300) => {
                    let kept = rng.below(entries.len() as u64) as usize;
                    entries.truncate(kept);
                    self.perform(DiskOp::Append { entries });
                    break;
                }
                Some(op) => self.perform(op),
                None => break,
            }
        }
        self.failed = false;
        self.fails = false;
        self.cut_in = None;
    }
}

/// A queued input for a process.
#[derive(Debug)]
pub(crate) enum CMail {
    Bytes(u64, Bytes),
    Closed(u64),
    Durable(u64),
    /// A write failed. The flag is set if it was installing a snapshot.
    Failed(u64, bool),
    /// A snapshot write finished. The flag says whether it succeeded.
    SnapshotWritten(Box<SnapshotMeta>, bool),
}

#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) link: LinkId,
    /// Bytes of an incomplete message.
    pub(crate) buffer: BytesMut,
    /// The protocol version has been received.
    pub(crate) greeted: bool,
    /// The peer at the other end, or `None` for a client.
    pub(crate) peer: Option<PeerId>,
    /// The snapshot being received: the leader's term, its metadata and its size.
    pub(crate) arriving: Option<(u64, SnapshotMeta, u64)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stream {
    Idle,
    Dialling(u64),
    /// The last dial failed. Retry at this time.
    Waiting(u64),
    Connected(LinkId),
    /// The connection broke, which the node only notices when it next sends.
    Broken,
}

/// The outbound connection state for a peer.
#[derive(Debug)]
pub(crate) struct CPeer {
    pub(crate) address: String,
    pub(crate) stream: Stream,
    /// Messages waiting for the connection, with their encodings.
    pub(crate) waiting: VecDeque<(Message, Vec<Bytes>)>,
}

#[derive(Debug)]
pub(crate) struct CProcess {
    pub(crate) node: CNode,
    /// The applied databases.
    pub(crate) databases: Databases,
    /// The input queue.
    pub(crate) mail: VecDeque<CMail>,
    pub(crate) conns: BTreeMap<u64, Conn>,
    pub(crate) next_conn: u64,
    pub(crate) peers: BTreeMap<u64, CPeer>,
    pub(crate) attempts: u64,
    pub(crate) disk_busy: bool,
    /// The local time at which it transfers leadership away.
    pub(crate) leads_until: Option<u64>,
    /// The databases of the snapshot that is being received.
    pub(crate) arriving: Option<Databases>,
}

impl CProcess {
    /// Starts a node from its disk.
    pub(crate) fn boot(id: u64, plan: &Plan, seed: u64, disk: &CDisk, local: u64) -> CProcess {
        let options = Options {
            id,
            election_ms: plan.election_ms,
            heartbeat_ms: plan.heartbeat_ms,
            seed,
            snapshot_threshold: plan.snapshot_threshold,
            snapshot_trailing: plan.snapshot_trailing,
            transfers_early: seed % 2 == 1,
        };
        CProcess {
            node: CNode::new(options, &disk.durable, local),
            databases: disk.databases.clone(),
            mail: VecDeque::new(),
            conns: BTreeMap::new(),
            next_conn: 1,
            peers: BTreeMap::new(),
            attempts: 0,
            disk_busy: false,
            leads_until: None,
            arriving: None,
        }
    }

    /// Applies an entry's pages to its database, taking the new size from the header on page 1.
    pub(crate) fn apply(&mut self, entry: &LogEntry) -> Result<(), String> {
        if entry.kind != EntryKind::Command {
            return Ok(());
        }
        let bytes = entry.payload.to_bytes();
        let command = Command::decode(&bytes).map_err(|error| error.to_string())?;
        let frames = match command {
            Command::Frames(frames) => frames,
            Command::Piece(_) | Command::Deltas(_) => {
                return Err("a command that it does not know".to_owned());
            }
            Command::Undo { .. } | Command::Open { .. } | Command::Checkpoint { .. } => {
                return Ok(());
            }
        };
        let pages: Vec<(PageNo, Page)> = frames
            .pages()
            .map(|(number, page)| (PageNo(number), Page::copy_from(page)))
            .collect();
        let name = Bytes::copy_from_slice(frames.name);
        let base = self.version(&name);
        let first = pages.iter().rfind(|(number, _)| number.0 == 1);
        let size = first.and_then(|(_, page)| page.bytes()[28..32].try_into().ok());
        let size = size.map_or(base.page_count(), |size| u32::from_be_bytes(size).max(1));
        self.databases.insert(name, base.successor(0, &pages, size));
        Ok(())
    }

    fn version(&self, name: &Bytes) -> Version {
        let found = self.databases.get(name).cloned();
        found.unwrap_or_else(|| Version::empty(0))
    }
}

/// Encodes a snapshot with some pages in a WAL, as C dqlite before 1.17 does. Their stale copies in the main file are
/// filled with garbage, to catch readers that use them.
pub(crate) fn encode_snapshot(databases: &Databases, rng: &mut Rng) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_snapshot_head(&mut bytes, databases.len() as u64);
    for (name, version) in databases {
        let count = version.page_count();
        let in_wal = rng.below(4).min(count);
        let mut wal = vec![0; if in_wal > 0 { 32 } else { 0 }];
        let mut main = Vec::new();
        for (number, page) in (1..).zip(version.pages()) {
            if number + in_wal <= count {
                main.extend_from_slice(page.bytes());
                continue;
            }
            main.extend_from_slice(&[0xee; PAGE_SIZE]);
            let commit = if number == count { count } else { 0 };
            wal.extend_from_slice(&number.to_be_bytes());
            wal.extend_from_slice(&commit.to_be_bytes());
            wal.extend_from_slice(&[0; 16]);
            wal.extend_from_slice(page.bytes());
        }
        let head = DatabaseHead {
            name,
            main_size: main.len() as u64,
            wal_size: wal.len() as u64,
        };
        encode_database_head(&mut bytes, &head);
        bytes.extend([main, wal].concat());
    }
    bytes
}

pub(crate) fn decode_snapshot(bytes: &[u8]) -> Result<Databases, String> {
    let databases = snapshot::read_snapshot(&mut &bytes[..]).map_err(|error| error.to_string())?;
    Ok(databases.into_iter().collect())
}
