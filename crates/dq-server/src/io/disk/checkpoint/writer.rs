//! Copies the pages of one checkpoint to the page file, and makes them durable.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::OnceLock;

use bytes::Bytes;
use dq_raft::DiskError;
use dq_raft::disk::Disk;
use dq_vfs::{PAGE_SIZE, Page, PageFile, Version};
use dq_wire::disk::names::PAGE_FILE;

use super::Checkpoint;
use super::invariants::NamedSlots;

/// Sync after this many pages (16 MiB), so that the log's small syncs never wait for a whole checkpoint.
const SYNC_PAGES: usize = (16 << 20) / PAGE_SIZE;

/// A write that does not continue the previous one keeps the disk busy like this many more pages.
const SEEK_PAGES: usize = 8;

/// Writes to the page file on one thread.
#[derive(Debug)]
pub(super) struct PageWriter<'a, D: Disk> {
    pub(super) file: PageFile,
    disk: &'a D,
    /// The kernel reports a failed write once for each descriptor, so writers must not share one.
    descriptor: D::File,
    unsynced: usize,
    failed_sync: &'a OnceLock<DiskError>,
    named: NamedSlots,
}

impl<'a, D: Disk> PageWriter<'a, D> {
    pub(super) fn new(
        disk: &'a D,
        file: PageFile,
        failed_sync: &'a OnceLock<DiskError>,
    ) -> io::Result<PageWriter<'a, D>> {
        Ok(PageWriter {
            descriptor: disk.open(PAGE_FILE).map_err(io::Error::other)?,
            named: NamedSlots::read(disk),
            file,
            disk,
            unsynced: 0,
            failed_sync,
        })
    }

    /// Reads a database of `count` pages into the file.
    pub(super) fn receive(&mut self, stream: &mut dyn Read, count: u64) -> io::Result<Version> {
        let count =
            u32::try_from(count).map_err(|_| io::Error::other("a database is too large"))?;
        (self.file.clone()).receive(stream, count, &mut |slots| self.admit(slots))
    }

    /// Returns a checkpoint of `databases` whose pages are durable. `earlier` has the versions of the one before it.
    pub(super) fn store(
        &mut self,
        databases: &[(Bytes, Version)],
        earlier: &BTreeMap<&Bytes, &Version>,
        gives_up: &dyn Fn() -> bool,
    ) -> io::Result<Checkpoint> {
        let random = [dq_os::random(), dq_os::random()].map(u64::to_le_bytes);
        let seal = Version::from_pages(1, [Page::copy_from(random.as_flattened())]);
        let mut checkpoint = Checkpoint {
            file: self.file.clone(),
            seal: self.store_version(&seal, None, gives_up)?,
            databases: Vec::with_capacity(databases.len()),
        };
        let stored = databases.iter().try_for_each(|(name, version)| {
            let stored = self.store_version(version, earlier.get(name).copied(), gives_up)?;
            checkpoint.databases.push((name.clone(), stored));
            Ok(())
        });
        match stored.and_then(|()| self.finish()) {
            Ok(()) => Ok(checkpoint),
            Err(error) => {
                self.file.discard(checkpoint);
                Err(error)
            }
        }
    }

    fn store_version(
        &mut self,
        version: &Version,
        earlier: Option<&Version>,
        gives_up: &dyn Fn() -> bool,
    ) -> io::Result<Version> {
        let file = self.file.clone();
        file.store(version, earlier, &mut |slots| {
            if gives_up() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.admit(slots)
        })
    }

    fn admit(&mut self, slots: &[u32]) -> io::Result<()> {
        self.named.assert_spared(self.disk, slots);
        if self.unsynced >= SYNC_PAGES {
            self.sync()?;
        }
        let seeks = slots.windows(2).filter(|pair| pair[0] + 1 != pair[1]);
        self.unsynced += slots.len() + seeks.count() * SEEK_PAGES;
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.sync()?;
        if !self.file.is_linked()? {
            return Err(io::Error::other(format!("{PAGE_FILE} has been deleted")));
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        let synced = self.disk.sync_data(&self.descriptor);
        synced.map_err(|error| io::Error::other(self.failed_sync.get_or_init(|| error).clone()))
    }
}
