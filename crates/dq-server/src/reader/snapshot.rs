//! A version that a reader keeps for several queries.

use std::sync::Arc;

use dq_client::Result;
use dq_vfs::Version;

use super::Reader;
use super::connection::too_old;
use super::mail::ReaderMail;
use super::shared::{ReaderPin, Shared};

/// A pinned version. It counts towards the limit on old pages like a query, and the event loop takes it away at that limit.
#[derive(Debug)]
pub(super) struct Snapshot {
    pin: Arc<ReaderPin>,
    shared: Arc<Shared>,
}

impl Snapshot {
    pub(super) fn version(&self) -> Result<Version> {
        self.pin.version().ok_or_else(too_old)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.pin.end(&self.shared);
    }
}

impl Reader {
    /// Returns a reader whose queries all see the same version of the database, which is as fresh as a query of this reader would be
    /// now. It takes no lock, and its queries need no leader. The version is released when the last clone is dropped.
    ///
    /// The node keeps the pages that later writes replace. If they exceed
    /// [`NodeBuilder::old_pages_memory`](crate::NodeBuilder::old_pages_memory), the snapshot's queries fail with code 10. Watches
    /// that are made from a snapshot follow the database as usual.
    ///
    /// # Errors
    /// `NoLeader` and `Closed` as for [`Reader::query`]. `Unsupported` if queries would be forwarded to the leader, as they are when that
    /// runs C dqlite.
    pub fn snapshot(&self) -> Result<Reader> {
        self.shared.check_running()?;
        if self.snapshot.is_none() {
            self.shared.wait(self.need, self.timeout)?;
        }
        self.pinned()
    }

    /// Like [`Reader::snapshot`], for a task.
    #[cfg(feature = "tokio")]
    pub(crate) async fn snapshot_async(&self) -> Result<Reader> {
        self.shared.check_running()?;
        if self.snapshot.is_none() {
            self.shared.wait_async(self.need, self.timeout).await?;
        }
        self.pinned()
    }

    fn pinned(&self) -> Result<Reader> {
        let mut reader = self.clone();
        if reader.snapshot.is_none() {
            self.check_has_data()?;
            let pin = Arc::new(ReaderPin::without_sqlite(self.database.name.clone()));
            pin.begin(&self.database);
            self.shared.mailbox.send(ReaderMail::ReaderPin(pin.clone()));
            let shared = self.shared.clone();
            reader.snapshot = Some(Arc::new(Snapshot { pin, shared }));
        }
        Ok(reader)
    }
}
