//! The simulated delays of the network and the disks, and the check that a turn really had slow syncs.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::NamedTempFile;

use crate::network::delay_check::Delayed;
use crate::network::machines::Machines;
use crate::preload;

/// The time of a round trip, and of a sync, as between data centres in one region.
pub(super) const DELAY_US: u32 = 2000;

/// The same within a data centre.
pub(super) const SHORT_DELAY_US: u32 = 300;

/// The data is in memory, so that a sync takes only the time that is added to it.
pub(super) const MEMORY: &str = "/dev/shm";

/// The library that delays syncs.
pub(super) struct SlowSync(PathBuf);

impl SlowSync {
    pub(super) fn build(dir: &Path) -> io::Result<SlowSync> {
        preload::build(dir, "dq-slow-sync", include_str!("slow_sync.c")).map(SlowSync)
    }

    /// Makes a program's syncs slow, and counts them.
    pub(super) fn apply(&self, command: &mut Command, syncs: &SyncCounter) {
        command
            .env("LD_PRELOAD", &self.0)
            .env("SYNC_US", syncs.delay_us.to_string())
            .env("SYNC_COUNTER", syncs.file.path());
    }
}

/// Counts the delayed syncs of a cluster's members.
pub(super) struct SyncCounter {
    file: NamedTempFile,
    delay_us: f64,
}

impl SyncCounter {
    /// A sync on these machines takes as long as a round trip between them.
    pub(super) fn new(machines: &Machines) -> io::Result<SyncCounter> {
        Ok(SyncCounter {
            file: NamedTempFile::new_in(MEMORY)?,
            delay_us: machines.wanted_us(),
        })
    }

    pub(super) fn total(&self) -> io::Result<u64> {
        Ok(self.file.as_file().metadata()?.len())
    }

    /// Returns the syncs since the total was `before`. A load that writes must have had some.
    pub(super) fn of_writes_since(&self, before: u64) -> io::Result<u64> {
        match self.total()? - before {
            0 => Err(io::Error::other("no sync was delayed")),
            syncs => Ok(syncs),
        }
    }
}
