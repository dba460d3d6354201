//! The settings of a node: those of C dqlite's node API, and dq's own.

use dq_wire::HostReport;

use crate::roles::RoleTargets;

/// Settings of a node that its state machine reads.
#[derive(Debug, Clone)]
pub struct Settings {
    /// This node's id, never 0.
    pub id: u64,
    /// The address that other nodes and clients get.
    pub address: String,
    /// Time that a writer waits for another connection's open transaction, ms.
    pub busy_timeout_ms: u64,
    /// Time that a client may leave its transaction open between requests while another client waits to write, ms; 0 for
    /// no limit.
    pub idle_transaction_timeout_ms: u64,
    /// Time that a statement may run beside the event loop before it is interrupted, ms; 0 for no limit.
    pub statement_timeout_ms: u64,
    /// Entries applied since the last snapshot at which a new one is taken.
    pub snapshot_threshold: u64,
    /// Entries kept in the log behind a snapshot.
    pub snapshot_trailing: u64,
    /// Keep fewer of them if they take more memory than the snapshot.
    pub snapshot_trailing_dynamic: bool,
    /// Largest request body, bytes.
    pub request_bytes_max: u64,
    /// Memory for the requests of all clients together, and the same again for the answers to them, bytes.
    pub client_memory_max: usize,
    /// Memory for messages that arrive from other nodes, together, bytes; a single larger one is accepted.
    pub peer_memory_max: usize,
    /// Bytes of old pages that are kept for readers, over all databases; above it the oldest reader is ended.
    pub old_pages_max: usize,
    /// Bytes that may have been executed and not yet applied, over all databases; above it no new write starts.
    pub uncommitted_bytes_max: usize,
    /// Largest transaction, in bytes of distinct pages.
    pub transaction_bytes_max: usize,
    /// Largest transaction while a member does not run dq, or may not: C dqlite needs it in a single entry.
    pub entry_bytes_max: usize,
    /// Transactions above this take several entries if all members run dq, bytes of distinct pages.
    pub pieces_above: usize,
    /// Bytes of pages in each of these entries, at least one page.
    pub piece_bytes: usize,
    /// The numbers of voters and standbys that the leader maintains; `None` leaves roles to clients.
    pub roles: Option<RoleTargets>,
    /// A search for a cluster runs beside the node, and logs reasons that keep the node out of it.
    pub searches: bool,
    /// The number of nodes that begin the cluster together; 0 if unknown.
    pub first_members: usize,
    /// Send NULL in columns declared BOOLEAN, DATE, DATETIME or TIMESTAMP as NULL, not as false or an
    /// empty date.
    pub null_in_typed_columns: bool,
    /// The failure domain that DESCRIBE reports.
    pub failure_domain: u64,
    /// The weight that DESCRIBE reports until a client sets another.
    pub weight: u64,
    /// Duration from which requests are logged and listed as slow, ms.
    pub slow_statement_ms: Option<u64>,
    /// The URL where the program serves HTTP, for STATUS.
    pub http_url: Option<String>,
    /// A random number for STATUS, by which this process recognizes itself behind an address; 0 for none.
    pub process: u64,
    /// The last report about the machine and the process, for STATUS.
    pub host: Option<HostReport>,
}

impl Settings {
    /// Returns the defaults, which are C dqlite's where it has the setting.
    pub fn new(id: u64, address: impl Into<String>) -> Settings {
        Settings {
            id,
            address: address.into(),
            busy_timeout_ms: 0,
            idle_transaction_timeout_ms: 60_000,
            statement_timeout_ms: 0,
            snapshot_threshold: 1024,
            snapshot_trailing: 8192,
            snapshot_trailing_dynamic: false,
            request_bytes_max: dq_wire::header::BODY_SIZE_DEFAULT_MAX,
            client_memory_max: 256 << 20,
            peer_memory_max: 64 << 20,
            old_pages_max: 256 << 20,
            uncommitted_bytes_max: 64 << 20,
            transaction_bytes_max: usize::MAX,
            entry_bytes_max: 256 << 20,
            pieces_above: 256 << 20,
            // Two of them fit in a segment of the log, 8 MiB, whose space is reserved in advance.
            piece_bytes: 1020 * dq_vfs::PAGE_SIZE,
            roles: None,
            searches: false,
            first_members: 0,
            null_in_typed_columns: false,
            failure_domain: 0,
            weight: 0,
            slow_statement_ms: None,
            http_url: None,
            process: 0,
            host: None,
        }
    }
}
