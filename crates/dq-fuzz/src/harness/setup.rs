//! Node settings for the harness.

use dq_raft::Compression;
use dq_server::RoleTargets;
use dq_server::internals::Settings;

/// The memory budget for all connections' requests, and separately for their responses.
pub const MEMORY_MAX: usize = 1 << 20;

/// Settings of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    pub id: u64,
    /// Bootstrap a new cluster if the disk is empty.
    pub bootstrap: bool,
    /// Followers grant leases.
    pub lease: bool,
    /// The failure detector is on.
    pub failure_detector: bool,
    /// Snapshots are compressed.
    pub compress: bool,
    /// The leader manages roles.
    pub roles: bool,
    /// Take frequent snapshots and keep so little of the log that followers are served from disk or need a snapshot.
    pub short_log: bool,
    /// The leader writes page deltas.
    pub page_deltas: bool,
    /// Stale transactions are refreshed.
    pub refresh_transactions: bool,
    /// Changed rows are reported before earlier commits are durable.
    pub early_results: bool,
    /// Run all statements on workers instead of the event loop.
    pub move_jobs: bool,
    /// The statement timeout, or 0 for none.
    pub statement_timeout_ms: u64,
}

impl Setup {
    /// Derives the settings from one fuzzed byte.
    pub fn of(byte: u8, bootstrap: bool) -> Setup {
        Setup {
            id: 1,
            bootstrap,
            lease: byte & 1 != 0,
            failure_detector: false,
            compress: byte & 2 == 0,
            roles: byte & 4 != 0,
            short_log: byte & 8 != 0,
            page_deltas: byte & 64 != 0,
            refresh_transactions: byte & 128 != 0,
            early_results: byte & 128 != 0,
            move_jobs: byte & 32 != 0,
            statement_timeout_ms: 0,
        }
    }

    /// Returns the settings of a sole voter that runs all statements on workers.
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
    settings.transaction_bytes_max = 4 << 20;
    settings.chunks_above = 1 << 20;
    settings.uncommitted_bytes_max = 2 << 20;
    settings.old_pages_max = 4 << 20;
    let entries = if setup.short_log { 3 } else { 16 };
    settings.snapshot_threshold = Some(entries);
    settings.snapshot_trailing = entries;
    settings.log_awaits_absent = false;
    settings.statement_timeout_ms = setup.statement_timeout_ms;
    settings.page_deltas = setup.page_deltas;
    settings.refresh_transactions = setup.refresh_transactions;
    settings.early_results = setup.early_results;
    settings.roles = setup.roles.then(RoleTargets::default);
    settings
}
