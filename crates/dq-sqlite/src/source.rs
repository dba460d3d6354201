//! The page source of a connection in a node's process: local versions for reading, and the leader for writing.

use std::time::Duration;

use dq_client::pages::{PageError, PageSession, Reads, VersionId};
use dq_server::internals::Readers;
use dq_server::reader::pages::{PageReader, PinnedVersion};
use dq_sqlite_vfs::{Error, PAGE_SIZE, Pinned, Provider, Source};

/// Opens the databases of a node.
pub(crate) struct NodeProvider(pub(crate) Readers);

impl Provider for NodeProvider {
    fn open(&self, database: &str) -> Result<Box<dyn Source>, Error> {
        let (local, leader) = self.0.open_pages(database).map_err(convert)?;
        Ok(Box::new(NodeSource {
            local,
            leader,
            history: None,
        }))
    }
}

struct NodeSource {
    local: PageReader,
    leader: PageSession,
    /// The history of the last version that was pinned.
    history: Option<u64>,
}

impl NodeSource {
    /// With local reads, brings this node and the watermark level with each other.
    fn catch_up(&self) -> Result<(), Error> {
        if !self.leader.is_local() || self.local.is_left_behind() {
            return Ok(());
        }
        self.local
            .await_watermark(self.leader.watermark())
            .map_err(convert)
    }

    /// Starts a transaction whose pages come from the leader.
    fn pin_remote(&mut self) -> Result<Pinned, Error> {
        self.history = None;
        Ok(Pinned {
            version: self.leader.pin(None).map_err(convert)?.version,
            is_descendant: false,
        })
    }

    fn adopt(&mut self, pinned: PinnedVersion) -> Pinned {
        Pinned {
            version: pinned.id,
            is_descendant: self.history.replace(pinned.history) == Some(pinned.history),
        }
    }
}

impl Source for NodeSource {
    fn set_reads(&mut self, reads: Reads) {
        self.leader.set_reads(reads);
    }

    fn pin(&mut self) -> Result<Pinned, Error> {
        if self.local.is_left_behind() {
            return self.pin_remote();
        }
        let pinned = if self.leader.is_local() {
            self.catch_up()?;
            self.local.pin_local()
        } else {
            self.local.pin().map_err(convert)?
        };
        Ok(self.adopt(pinned))
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        if !self.leader.is_queued() {
            self.catch_up()?;
        }
        let Some(locked) = self.leader.lock(wait).map_err(convert)? else {
            return Ok(None);
        };
        if self.local.is_left_behind() {
            // The lock keeps the leader at this version, unless it is lost with the connection.
            let pinned = self.pin_remote().inspect_err(|_| self.leader.release())?;
            if pinned.version == locked {
                return Ok(Some(pinned));
            }
            self.leader.release();
            return Ok(None);
        }
        if let Some(pinned) = self.local.pin_locked(locked) {
            return Ok(Some(self.adopt(pinned)));
        }
        // This node lags. It catches up without the lock, and the busy handler decides whether to try again.
        self.leader.unlock();
        self.local.pin().map_err(convert)?;
        self.local.release();
        Ok(None)
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        self.leader.upgrade(base).map_err(convert)
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        if self.leader.pinned().is_some() {
            page.fill(0);
            let mut take = |_, content: &[u8; PAGE_SIZE]| *page = *content;
            return self.leader.read(number, 1, &mut take).map_err(convert);
        }
        self.local.read(number, page).map_err(convert)
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &[(u32, &[u8; PAGE_SIZE])],
    ) -> Result<VersionId, Error> {
        let version = self
            .leader
            .commit(base, page_count, pages)
            .map_err(convert)?;
        // The commit stands even if this node is cut off. The next read then waits for it.
        let _ = self.catch_up();
        self.local.follow(version);
        Ok(version)
    }

    /// This crate's API promises [`crate::NOT_DONE`], from which the Rust drivers recover.
    fn keeps_failed_commit_open(&self) -> bool {
        false
    }

    fn unlock(&mut self) {
        self.leader.unlock();
    }

    fn release(&mut self) {
        self.leader.release();
        self.local.release();
    }
}

fn convert(error: PageError) -> Error {
    Error::new(error.code, error.message)
}
