//! The simulated delays of the network and the disks, and the check that a turn really had slow syncs.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::NamedTempFile;

use crate::preload;

/// The time of a round trip, and of a sync.
pub(super) const DELAY_US: u32 = 2000;

/// The data is in memory, so that a sync takes only the time that is added to it.
pub(super) const MEMORY: &str = "/dev/shm";

/// The library that delays syncs.
pub(super) struct SlowSync(PathBuf);

impl SlowSync {
    pub(super) fn build(dir: &Path) -> io::Result<SlowSync> {
        preload::build(dir, "dq-slow-sync", include_str!("slow_sync.c")).map(SlowSync)
    }

    /// Makes a program's syncs slow, and counts them.
    pub(super) fn apply(&self, command: &mut Command, counter: &SyncCounter) {
        command
            .env("LD_PRELOAD", &self.0)
            .env("SYNC_US", DELAY_US.to_string())
            .env("SYNC_COUNTER", counter.0.path());
    }
}

/// Counts the delayed syncs of a cluster's members.
pub(super) struct SyncCounter(NamedTempFile);

impl SyncCounter {
    pub(super) fn new() -> io::Result<SyncCounter> {
        NamedTempFile::new_in(MEMORY).map(SyncCounter)
    }

    pub(super) fn total(&self) -> io::Result<u64> {
        Ok(self.0.as_file().metadata()?.len())
    }

    /// Returns the syncs since the total was `before`. A load that writes must have had some.
    pub(super) fn of_writes_since(&self, before: u64) -> io::Result<u64> {
        match self.total()? - before {
            0 => Err(io::Error::other("no sync was delayed")),
            syncs => Ok(syncs),
        }
    }
}
