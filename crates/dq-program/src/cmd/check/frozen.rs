//! The directory of a running node as it was at one moment, although the node renames, deletes and extends its files.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use dq_raft::disk::{Cause, Disk, Listed, Operation};
use dq_raft::log::last_nonzero;
use dq_raft::log::synced::SYNCED_FILE;
use dq_raft::{DiskError, FsDisk};
use dq_wire::disk::names::FileName;
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Opening the files takes milliseconds, and the node changes them a few times a second at most.
const ATTEMPTS: usize = 200;

#[derive(Debug, Clone)]
pub(super) struct Frozen {
    live: FsDisk,
    listing: Vec<Listed>,
    files: BTreeMap<String, FrozenFile>,
}

#[derive(Debug, Clone)]
pub(super) enum FrozenFile {
    Open(Arc<<FsDisk as Disk>::File>),
    /// The content of a segment that is still being written.
    Copy(Bytes),
}

impl Frozen {
    pub(super) fn of(live: &FsDisk) -> Result<Frozen, DiskError> {
        if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
            // The soft limit is enough for several gigabytes of log.
            let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
        }
        let mut frozen = Frozen::open_all(live);
        for _ in 1..ATTEMPTS {
            if !frozen.as_ref().is_err_and(DiskError::is_not_found) {
                break;
            }
            frozen = Frozen::open_all(live);
        }
        frozen?.copy_open_segments()
    }

    fn open_all(live: &FsDisk) -> Result<Frozen, DiskError> {
        let names = |listing: &[Listed]| {
            let names = listing.iter().map(|file| file.name.clone());
            let mut names = Vec::from_iter(names.filter(|name| is_frozen(name)));
            names.sort();
            names
        };
        let (listing, mut files) = (live.list()?, BTreeMap::new());
        for name in names(&listing) {
            let file = FrozenFile::Open(Arc::new(live.open(&name)?));
            files.insert(name, file);
        }
        // A listing can miss a file that is renamed meanwhile.
        if names(&live.list()?) != names(&listing) {
            return Err(DiskError::new(
                Operation::List,
                ".",
                Cause::Os(Errno::ENOENT as i32),
            ));
        }
        let live = live.clone();
        Ok(Frozen {
            live,
            listing,
            files,
        })
    }

    /// Copies the newest first, because a segment is complete once the next one has been begun.
    fn copy_open_segments(mut self) -> Result<Frozen, DiskError> {
        let counter = |name: &String| match FileName::parse(name)? {
            FileName::OpenSegment { counter } => Some((counter, name.clone())),
            _ => None,
        };
        let open = BTreeMap::from_iter(self.files.keys().filter_map(counter));
        for name in open.into_values().rev() {
            // The first read may have passed a place just before it was written. The second finds all that precedes the
            // last byte that the first has seen.
            let first = self.read(&name, u64::MAX)?;
            let used = last_nonzero(&first).map_or(0, |last| last + 1);
            let mut content = self.read(&name, u64::MAX)?;
            content.truncate(used);
            content.resize(first.len(), 0);
            self.files.insert(name, FrozenFile::Copy(content.into()));
        }
        Ok(self)
    }
}

fn is_frozen(name: &str) -> bool {
    matches!(
        FileName::parse(name),
        Some(
            FileName::OpenSegment { .. }
                | FileName::ClosedSegment { .. }
                | FileName::Snapshot(_)
                | FileName::SnapshotMeta(_)
        )
    )
}

fn read_only<T>(operation: Operation) -> Result<T, DiskError> {
    Err(DiskError::new(
        operation,
        ".",
        Cause::Os(Errno::EROFS as i32),
    ))
}

impl Disk for Frozen {
    type File = FrozenFile;

    fn list(&self) -> Result<Vec<Listed>, DiskError> {
        Ok(self.listing.clone())
    }

    fn open(&self, name: &str) -> Result<FrozenFile, DiskError> {
        if name == SYNCED_FILE {
            // It has moved on since the log was copied.
            return Err(DiskError::new(
                Operation::Open,
                name,
                Cause::Os(Errno::ENOENT as i32),
            ));
        }
        match self.files.get(name) {
            Some(file) => Ok(file.clone()),
            None => Ok(FrozenFile::Open(Arc::new(self.live.open(name)?))),
        }
    }

    fn size(&self, file: &FrozenFile) -> Result<u64, DiskError> {
        match file {
            FrozenFile::Open(file) => self.live.size(file),
            FrozenFile::Copy(content) => Ok(content.len() as u64),
        }
    }

    fn read_at(
        &self,
        file: &FrozenFile,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, DiskError> {
        match file {
            FrozenFile::Open(file) => self.live.read_at(file, offset, buffer),
            FrozenFile::Copy(content) => {
                let rest = content.get(offset as usize..).unwrap_or_default();
                let count = rest.len().min(buffer.len());
                buffer[..count].copy_from_slice(&rest[..count]);
                Ok(count)
            }
        }
    }

    fn view(&self, name: &str, size_max: u64) -> Result<Bytes, DiskError> {
        match self.files.get(name) {
            Some(FrozenFile::Copy(content)) => Ok(content.clone()),
            // A mapping takes no memory, so it is preferred while the file still has its name.
            _ => (self.live.view(name, size_max))
                .or_else(|_| self.read(name, size_max).map(Bytes::from)),
        }
    }

    fn directory(&self) -> Option<&Path> {
        self.live.directory()
    }

    fn create(&self, _: &str) -> Result<FrozenFile, DiskError> {
        read_only(Operation::Create)
    }

    fn lock(&self, _: &str) -> Result<FrozenFile, DiskError> {
        read_only(Operation::Lock)
    }

    fn allocate(&self, _: &FrozenFile, _: u64) -> Result<(), DiskError> {
        read_only(Operation::Allocate)
    }

    fn write_at(&self, _: &FrozenFile, _: u64, _: &[IoSlice<'_>]) -> Result<(), DiskError> {
        read_only(Operation::Write)
    }

    fn sync_data(&self, _: &FrozenFile) -> Result<(), DiskError> {
        read_only(Operation::Sync)
    }

    fn truncate(&self, _: &FrozenFile, _: u64) -> Result<(), DiskError> {
        read_only(Operation::Truncate)
    }

    fn rename(&self, _: &str, _: &str) -> Result<(), DiskError> {
        read_only(Operation::Rename)
    }

    fn remove(&self, _: &str) -> Result<(), DiskError> {
        read_only(Operation::Remove)
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        read_only(Operation::Sync)
    }
}
