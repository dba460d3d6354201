//! The settings of a node: those of C dqlite's node API, and dq's own.

use dq_raft::log::writer::WriterOptions;
use dq_wire::HostReport;
use dq_wire::header::Header;

use crate::node::request::restore_only::BackupLocation;

/// The number of members to keep in each role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleTargets {
    /// The number of voters: at least 1, and preferably odd.
    pub voters: usize,
    /// The number of standbys.
    pub standbys: usize,
}

impl Default for RoleTargets {
    fn default() -> RoleTargets {
        RoleTargets {
            voters: 3,
            standbys: 3,
        }
    }
}

/// The settings that a node's state machine uses.
#[derive(Debug, Clone)]
pub struct Settings {
    /// This node's id, never 0.
    pub id: u64,
    /// The address advertised to other nodes and clients.
    pub address: String,
    /// How long a writer waits for another connection's open transaction.
    pub busy_timeout_ms: u64,
    /// How long a client may idle in a transaction while another client is waiting to write. 0 means no limit.
    pub idle_transaction_timeout_ms: u64,
    /// How long a statement may run off the event loop before it is interrupted. 0 means no limit.
    pub statement_timeout_ms: u64,
    /// Move a transaction that has only read to the head at its first write, if its queries yield the same there.
    pub refresh_transactions: bool,
    /// Inside a write transaction, report changed rows without waiting for other clients' commits.
    pub early_results: bool,
    /// The minimum number of entries between two snapshots. Without one, snapshots follow the size of the log.
    pub snapshot_threshold: Option<u64>,
    /// How many entries are retained in the log behind a snapshot.
    pub snapshot_trailing: u64,
    /// The size of the data in bytes above which snapshots are checkpoints. `u64::MAX` means never.
    pub checkpoint_above: u64,
    /// A leader also retains what a member that is down will need. Off if the number of entries was given explicitly.
    pub log_awaits_absent: bool,
    /// Retain fewer entries if they take more memory than the snapshot.
    pub snapshot_trailing_dynamic: bool,
    /// The memory budget for all clients' requests, in bytes. Responses have a separate budget of the same size.
    pub client_memory_max: usize,
    /// The memory budget for incoming messages from other nodes, in bytes. A single larger message is still accepted.
    pub peer_memory_max: usize,
    /// The budget for old pages that readers pin, in bytes across all databases. Above it, the oldest reader is
    /// aborted.
    pub old_pages_max: usize,
    /// The memory budget for receipts, in bytes. Above it, the oldest ones are forgotten.
    pub receipt_bytes_max: usize,
    /// Backpressure: no new write starts while more than this many bytes, across all databases, are written but not
    /// applied.
    pub uncommitted_bytes_max: usize,
    /// The maximum transaction size, in bytes of distinct pages.
    pub transaction_bytes_max: usize,
    /// The maximum transaction size while any member might be running C dqlite, which needs it to fit in one entry.
    pub entry_bytes_max: usize,
    /// The size of the largest entry that does not endanger a follower's memory.
    pub entry_bytes_safe: usize,
    /// Unless a member cannot read chunks, transactions above this many bytes of distinct pages are split into them. It is
    /// also the budget that large entries in flight share.
    pub chunks_above: usize,
    /// The size of each chunk in bytes. A chunk holds at least one page.
    pub chunk_bytes: usize,
    /// As leader, replicate pages as deltas. Without this, deltas are purged from the log.
    pub page_deltas: bool,
    /// How many voters and standbys the leader maintains. `None` leaves roles to clients.
    pub roles: Option<RoleTargets>,
    /// Cluster discovery is running, and does its own logging of why the node has not joined.
    pub searches: bool,
    /// The number of nodes that bootstrap the cluster together, or 0 if unknown.
    pub first_members: usize,
    /// The node is reachable from other machines, and knows no other node to ask before it bootstraps an empty directory.
    pub bootstraps_alone: bool,
    /// What is known about the location of the backups when the node starts.
    pub backup_location: BackupLocation,
    /// The I/O layer can check a database's indexes.
    pub checks_indexes: bool,
    /// The version of the node's SQLite.
    pub sqlite_version: u32,
    /// The versions that this node has run with before.
    pub sqlite_versions: Vec<u32>,
    /// Send NULL in columns declared BOOLEAN, DATE, DATETIME or TIMESTAMP as NULL, not as false or an
    /// empty date, even to clients that name a VFS.
    pub null_in_typed_columns: bool,
    /// The programs were written for C dqlite and cannot be changed. So keep its behaviour where dq has a safer one: for
    /// DROP TABLE, for misnumbered and missing parameters, and for a Go transaction that has lost its leader.
    pub follows_c_dqlite: bool,
    /// Whether followers hold leases too, in [`ReadMode::Lease`](dq_raft::ReadMode::Lease).
    pub read_leases: bool,
    /// The failure domain that DESCRIBE reports.
    pub failure_domain: u64,
    /// The weight that DESCRIBE reports until a client sets another.
    pub weight: u64,
    /// The node is capped at standby.
    pub is_capped: bool,
    /// The threshold for the slow statement log.
    pub slow_statement_ms: Option<u64>,
    /// The URL at which the host application serves HTTP, for STATUS.
    pub http_url: Option<String>,
    /// A random number for STATUS, by which this process can recognise itself behind an address. 0 means none.
    pub process: u64,
    /// The latest host report, for STATUS.
    pub host: Option<HostReport>,
    /// The pages exceed the memory limit, so a write takes disk space for them as well as in the log.
    pub spills_pages: bool,
}

/// Returns whether a snapshot of `bytes` is a checkpoint. A node that has one keeps to them down to half of the threshold,
/// or data near that size would be copied back and forth.
pub(crate) fn wants_checkpoint(above: u64, has_checkpoint: bool, bytes: u64) -> bool {
    bytes > if has_checkpoint { above / 2 } else { above }
}

/// Returns how many bytes the log has allocated in advance.
fn preallocated() -> u64 {
    let log = WriterOptions::default();
    log.segment_size * log.prepared_count as u64
}

impl Settings {
    /// Returns the size of the largest request body that fits into the clients' memory.
    pub(crate) fn request_bytes_max(&self) -> u64 {
        // Only simulations have a smaller budget, to provoke shedding with small requests.
        (self.client_memory_max.max(1 << 20) - Header::SIZE) as u64
    }

    /// Returns how many entries justify a snapshot of small databases.
    pub(crate) fn snapshot_entries(&self) -> u64 {
        self.snapshot_threshold.unwrap_or(1024)
    }

    /// Returns the free space on the data directory's file system in bytes, if it is known.
    pub(crate) fn disk_free(&self) -> Option<u64> {
        // Some FUSE file systems report zeros.
        let host = self.host.as_ref().filter(|host| host.disk_size > Some(0))?;
        host.disk_free
    }

    /// Returns the size of the largest append that fits on a disk that is not full yet, if that is known.
    pub(crate) fn append_max(&self) -> Option<u64> {
        let copies = if self.spills_pages { 2 } else { 1 };
        // Not their sum: after a bulk write, the segments are preallocated anew from the free space.
        Some((self.disk_free()? / copies).max(preallocated()))
    }

    /// Returns whether a commit of this many pages depends on the free space, and that is measured.
    pub(crate) fn needs_measurement(&self, pages: usize) -> bool {
        (pages * dq_vfs::PAGE_SIZE) as u64 > preallocated() && self.disk_free().is_some()
    }

    /// Returns the defaults, which are C dqlite's where it has the setting.
    pub fn new(id: u64, address: impl Into<String>) -> Settings {
        Settings {
            id,
            address: address.into(),
            busy_timeout_ms: 0,
            idle_transaction_timeout_ms: 60_000,
            statement_timeout_ms: 0,
            refresh_transactions: false,
            early_results: false,
            snapshot_threshold: None,
            snapshot_trailing: 8192,
            checkpoint_above: u64::MAX,
            log_awaits_absent: true,
            snapshot_trailing_dynamic: false,
            client_memory_max: 256 << 20,
            peer_memory_max: 64 << 20,
            old_pages_max: 256 << 20,
            receipt_bytes_max: 16 << 20,
            uncommitted_bytes_max: 64 << 20,
            transaction_bytes_max: usize::MAX,
            entry_bytes_max: 256 << 20,
            entry_bytes_safe: usize::MAX,
            chunks_above: 256 << 20,
            // Two chunks fit in one preallocated 8 MiB log segment.
            chunk_bytes: 1020 * dq_vfs::PAGE_SIZE,
            page_deltas: false,
            roles: None,
            searches: false,
            first_members: 0,
            bootstraps_alone: false,
            backup_location: BackupLocation::NotForeign,
            checks_indexes: false,
            sqlite_version: dq_vfs::sqlite_version(),
            sqlite_versions: Vec::new(),
            null_in_typed_columns: true,
            follows_c_dqlite: false,
            read_leases: true,
            failure_domain: 0,
            is_capped: false,
            weight: 0,
            slow_statement_ms: None,
            http_url: None,
            process: 0,
            host: None,
            spills_pages: false,
        }
    }
}
