//! The empty file that says that an [erasure](crate::node::databases::snapshots::erasure) is pending.

use std::sync::Mutex;

use dq_os::lock;
use dq_raft::FsDisk;
use dq_raft::disk::Disk;

const FILE: &str = "dq-erasing";

#[derive(Debug)]
pub(super) struct ErasureMarker {
    disk: FsDisk,
    /// Whether the file exists, or `None` once the directory may belong to another node.
    exists: Mutex<Option<bool>>,
}

impl ErasureMarker {
    pub(super) fn new(disk: FsDisk) -> ErasureMarker {
        let exists = Mutex::new(Some(is_in(&disk)));
        ErasureMarker { disk, exists }
    }

    /// Creates or removes the file. The next snapshot makes that durable. After a failure, the next call tries again.
    pub(super) fn set(&self, is_pending: bool) {
        if let Some(exists) = lock(&self.exists).as_mut().filter(|it| **it != is_pending) {
            let changed = if is_pending {
                self.disk.create(FILE).map(drop)
            } else {
                self.disk.remove(FILE)
            };
            if let Err(error) = changed {
                log::debug!("{error}");
            }
            *exists = is_in(&self.disk);
        }
    }

    /// Ends all changes.
    pub(super) fn close(&self) {
        *lock(&self.exists) = None;
    }
}

/// Returns whether a directory has the file.
pub(crate) fn is_in(disk: &impl Disk) -> bool {
    disk.open(FILE).is_ok()
}
