//! The connections to the cluster for one database, which read through the shared cache.

use crate::cache::{Cache, View};
use crate::read_ahead::ReadAhead;
use crate::source::convert;
use crate::{CommitPages, Error, NOT_COMMITTED, PAGE_SIZE, Pinned, Reads, Source, VersionId};
use dq_client::internals::pages::{LockOwner, PageClient, PageSession, Unconfirmed, Update};
use std::sync::Arc;
use std::time::Duration;

/// The source of a process that reaches the nodes over the network.
pub struct Session {
    reader: PageSession,
    writer: PageSession,
    /// Whether the pin came with the lock or a commit, and so belongs to `writer`.
    is_pinned_by_writer: bool,
    /// The cache misses under such a pin.
    writer_misses: u64,
    /// The version that was last pinned or committed.
    latest: View,
    /// The pinned version, if a commit has left the pin behind.
    behind: Option<View>,
    /// The history of the previous transaction's version.
    history: Option<u64>,
    read_ahead: ReadAhead,
    /// The grant of the last write that changed nothing.
    unconfirmed: Option<Unconfirmed>,
}

impl Session {
    /// Creates a session, which connects lazily.
    pub fn new(client: &PageClient, database: &str, cache: &Arc<Cache>) -> Session {
        let (reader, writer) = client.reader_and_writer(database);
        Session {
            reader,
            writer,
            is_pinned_by_writer: false,
            writer_misses: 0,
            latest: View::new(cache, database),
            behind: None,
            history: None,
            read_ahead: ReadAhead::default(),
            unconfirmed: None,
        }
    }

    /// Chooses what [`Source::pin`] takes for the latest version. Called between transactions.
    pub fn set_reads(&mut self, reads: Reads) {
        self.reader.set_reads(reads);
        self.writer.set_reads(reads);
        self.latest.set_local(reads == Reads::Local);
    }

    /// Makes the lock wait for the leader's confirmation even with local reads, for a caller that cannot fail a write
    /// which has changed nothing.
    pub fn confirm_locks(&mut self) {
        self.writer.confirm_locks(true);
    }

    /// Gives up the pin that [`Source::pin`] took, but keeps the position in the lock's queue.
    pub fn unpin(&mut self) {
        self.reader.release();
        self.latest.drop_private_pages();
    }

    /// The name of the database.
    pub fn database(&self) -> &str {
        self.latest.database()
    }

    /// Sets for whom the write lock is taken, if that is another process.
    pub fn with_owner(mut self, owner: Arc<LockOwner>) -> Session {
        self.writer.set_owner(owner);
        self
    }

    fn adopt(&mut self, Update { version, changes }: Update, is_writer: bool) -> Pinned {
        let changes: Option<Vec<_>> = (changes.as_ref()).map(|all| {
            all.iter()
                .map(|(number, page)| (*number, page.as_deref()))
                .collect()
        });
        self.latest.advance(version, changes.as_deref());
        (self.is_pinned_by_writer, self.behind) = (is_writer, None);
        self.writer_misses = 0;
        // The node has compared with the cache's version, which another connection may have moved past a replacement.
        let is_descendant = changes.is_some() && self.history == self.latest.history();
        self.history = self.latest.history();
        Pinned {
            version,
            is_descendant,
        }
    }
}

impl Source for Session {
    fn pin(&mut self) -> Result<Pinned, Error> {
        let update = self
            .reader
            .pin(self.latest.move_to_head())
            .map_err(convert)?;
        Ok(self.adopt(update, false))
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        if !self.writer.is_queued() {
            // With local reads the leader is not confirmed, so it must at least have what the nearest node has.
            self.reader.catch_up().map_err(convert)?;
            // Not while a LOCK is in flight, whose response is relative to this version.
            self.latest.move_to_head();
        }
        let granted = self
            .writer
            .lock_and_pin(self.latest.version(), wait)
            .map_err(convert)?;
        Ok(granted.map(|update| self.adopt(update, true)))
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        self.writer.upgrade(base).map_err(convert)
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        let session = if self.is_pinned_by_writer {
            &self.writer
        } else {
            &self.reader
        };
        let view = self.behind.as_ref().unwrap_or(&self.latest);
        // A page of another version would reach every connection of the process.
        if session.pinned() != view.version() {
            return Err(Error::new(NOT_COMMITTED, "the transaction has no pin"));
        }
        if view.read(number, page) {
            self.read_ahead.record_hit(number);
            return Ok(());
        }
        let block = self.read_ahead.block(number, view.sizes());
        let (first, last) = view.trim(block, number).into_inner();
        let mut is_found = false;
        let mut take = |received, content: &[u8; PAGE_SIZE]| {
            if received == number {
                (*page, is_found) = (*content, true);
            }
            view.insert(received, content);
        };
        let (reader, writer, count) = (&mut self.reader, &mut self.writer, last - first + 1);
        if self.is_pinned_by_writer {
            // A node that lags has usually caught up a round trip later. One that has not is asked ever more rarely.
            self.writer_misses += 1;
            if self.writer_misses.is_power_of_two() {
                reader.share_pin(writer);
            }
            if !reader.read_for(writer, first, count, &mut take) {
                (writer.read_around(number, first, count, &mut take)).map_err(convert)?;
            }
        } else {
            (reader.read_around(number, first, count, &mut take)).map_err(convert)?;
        }
        if !is_found {
            return Err(Error::new(
                NOT_COMMITTED,
                format!("the node did not send page {number}"),
            ));
        }
        Ok(())
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let version = self
            .writer
            .commit_and_pin(base, page_count, pages)
            .map_err(convert)?;
        // An open cursor would otherwise keep every page that its own connection replaces.
        if self.writer.pinned() == Some(version) {
            self.reader.release();
            (self.is_pinned_by_writer, self.behind) = (true, None);
            self.writer_misses = 0;
        } else {
            self.behind.get_or_insert_with(|| self.latest.duplicate());
        }
        let changes = (0..pages.count()).map(|index| pages.page(index));
        let changes = Vec::from_iter(changes.map(|(number, page)| (number, page.in_memory())));
        let is_on_latest = self.latest.version() == Some(base);
        self.latest
            .advance(version, is_on_latest.then_some(&changes));
        self.history = self.latest.history();
        // The commit stands even if no node responds. The next local read then waits for it.
        let _ = self.reader.catch_up();
        Ok(version)
    }

    fn end_unchanged(&mut self) -> Result<(), Error> {
        self.unconfirmed = self.writer.unconfirmed();
        self.unlock();
        Ok(())
    }

    fn confirm_unchanged(&mut self) -> Result<(), Error> {
        let grant = self.unconfirmed.take();
        grant.map_or(Ok(()), |grant| self.writer.confirm(grant).map_err(convert))
    }

    fn unlock(&mut self) {
        self.writer.unlock();
    }

    fn release(&mut self) {
        self.writer.release();
        self.reader.release();
        self.behind = None;
        self.latest.drop_private_pages();
    }
}
