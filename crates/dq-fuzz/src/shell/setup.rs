//! The settings of a node in a harness.

use dq_raft::Compression;
use dq_server::RoleTargets;
use dq_server::internals::Settings;

/// Bound on the memory of requests, and of answers, of all connections in a harness.
pub const MEMORY_MAX: usize = 1 << 20;

/// Largest request body.
const REQUEST_MAX: u64 = 2 << 20;

/// Settings of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    pub id: u64,
    /// An empty disk becomes a cluster of its own.
    pub bootstrap: bool,
    /// Followers grant leases.
    pub lease: bool,
    /// Snapshots are compressed.
    pub compress: bool,
    /// The leader manages roles.
    pub roles: bool,
    /// Snapshots are frequent, and so little of the log is kept that followers are served from disk, or get a snapshot.
    pub short_log: bool,
    /// Statements of all clients run beside the event loop.
    pub move_jobs: bool,
    /// Longest time of a statement, ms; 0 for no limit.
    pub statement_timeout_ms: u64,
}

impl Setup {
    /// Returns the settings that a byte chooses.
    pub fn of(byte: u8, bootstrap: bool) -> Setup {
        Setup {
            id: 1,
            bootstrap,
            lease: byte & 1 != 0,
            compress: byte & 2 == 0,
            roles: byte & 4 != 0,
            short_log: byte & 8 != 0,
            move_jobs: byte & 32 != 0,
            statement_timeout_ms: 0,
        }
    }

    /// Returns the settings of a sole voter whose statements run beside the event loop.
    pub fn with_workers() -> Setup {
        Setup::of(32, true)
    }

    pub(super) fn compression(self) -> Compression {
        if self.compress {
            Compression::Lz4
        } else {
            Compression::Raw
        }
    }
}

pub(super) fn settings(setup: Setup) -> Settings {
    let mut settings = Settings::new(setup.id, "1");
    settings.client_memory_max = MEMORY_MAX;
    settings.request_bytes_max = REQUEST_MAX;
    settings.transaction_bytes_max = 4 << 20;
    settings.pieces_above = 1 << 20;
    settings.uncommitted_bytes_max = 2 << 20;
    settings.old_pages_max = 4 << 20;
    let entries = if setup.short_log { 3 } else { 16 };
    settings.snapshot_threshold = entries;
    settings.snapshot_trailing = entries;
    settings.statement_timeout_ms = setup.statement_timeout_ms;
    settings.roles = setup.roles.then(RoleTargets::default);
    settings
}
