//! The page source of a connection in a node's process: local versions for reading, and the leader for writing.

mod databases;
mod returning;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use dq_client::internals::pages::{PageSession, Unconfirmed, VersionId};
use dq_server::Node;
use dq_server::internals::Readers;
use dq_server::internals::pages::{PageReader, PinnedVersion};
use dq_sqlite_vfs::{CommitPages, Error, PAGE_SIZE, Parameters, Pinned, Provider, Source};
use dq_vfs::Version;

use self::databases::Database;
use crate::import::forgotten;
use crate::turns::{Change, TURN_PAGES, Writer};
use crate::writers::{Finished, Grant, Writers};
use crate::{NOT_DONE, Options, Reads, convert};

/// Opens the databases of a node.
pub(crate) struct NodeProvider {
    readers: Readers,
    directory: Arc<Path>,
    options: Options,
    is_temporary: bool,
}

impl NodeProvider {
    pub(crate) fn new(node: &Node, options: Options) -> NodeProvider {
        NodeProvider {
            readers: node.readers().clone(),
            directory: node.meter().directory().into(),
            options,
            is_temporary: node.is_temporary(),
        }
    }
}

impl Provider for NodeProvider {
    fn open(&self, name: &str, parameters: Parameters) -> Result<Box<dyn Source>, Error> {
        let options = Options {
            reads: parameters.reads.unwrap_or(self.options.reads),
            has_group_commit: parameters
                .has_group_commit
                .unwrap_or(self.options.has_group_commit),
            ..self.options
        };
        let (local, client) = self.readers.open_pages(name).map_err(convert)?;
        // Tests run beside the developer's own file.
        if !self.is_temporary {
            forgotten::check(name, &local, &client, options.timeout)?;
        }
        let (database, writers) = Database::open(name, options, &local, client);
        Ok(Box::new(NodeSource {
            id: writers.add_connection(),
            directory: self.directory.clone(),
            database,
            writers,
            options,
            joins: false,
            local,
            leader: None,
            is_remote: false,
            stage: Stage::Reading,
            holding: None,
            history: None,
            last_remote: None,
            unconfirmed: None,
        }))
    }

    fn supports_group_commit(&self) -> bool {
        true
    }

    fn ignored(&self, message: &str) {
        log::warn!("{message}");
    }

    fn is_immediate(&self) -> bool {
        self.options.is_immediate
    }

    /// SQLite's own message is only "unable to open database file".
    fn refused(&self, error: &Error) {
        log::error!("cannot open a database: {}", error.message);
    }
}

struct NodeSource {
    /// The node's data directory.
    directory: Arc<Path>,
    database: Arc<Database>,
    writers: Arc<Writers>,
    id: Writer,
    options: Options,
    /// Whether the next transaction may commit together with others.
    joins: bool,
    local: PageReader,
    /// The session with which the transaction holds the lock alone, or reads from the leader.
    leader: Option<PageSession>,
    /// Whether pages come from the leader, because this node lacks the version.
    is_remote: bool,
    stage: Stage,
    /// See [`Writers::holders`].
    holding: Option<Arc<()>>,
    /// The history of the last version that was pinned.
    history: Option<u64>,
    /// That version, if it was the leader's.
    last_remote: Option<VersionId>,
    /// The grant of the last write that changed nothing.
    unconfirmed: Option<Unconfirmed>,
}

/// What a connection has to do with the other writers of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing. It may hold the lock alone.
    Reading,
    Queued,
    InTurn,
}

impl NodeSource {
    /// With local reads, brings this node and the watermark level with each other.
    fn catch_up(&self) -> Result<(), Error> {
        if self.writers.reads != Reads::Local || self.local.is_left_behind() {
            return Ok(());
        }
        let watermark = self.writers.client.watermark();
        self.local
            .await_watermark(watermark, self.options.timeout)
            .map_err(convert)
    }

    fn session(&mut self) -> &mut PageSession {
        self.leader.get_or_insert_with(|| self.writers.session())
    }

    fn adopt(&mut self, version: VersionId, history: Option<u64>) -> Pinned {
        self.last_remote = None;
        let before = std::mem::replace(&mut self.history, history);
        Pinned {
            version,
            is_descendant: history.is_some() && history == before,
        }
    }

    /// Pins the leader's version, and learns whether it descends from the last one. If each version seemed unrelated,
    /// SQLite would find another schema cookie at every attempt to run a statement, and give up.
    fn pin_remote(&mut self) -> Result<Pinned, Error> {
        let known = self.last_remote.or_else(|| {
            let latest = PinnedVersion::from(&self.writers.latest(&self.local));
            (self.history == Some(latest.history)).then_some(latest.id)
        });
        let update = self.session().pin(known).map_err(convert)?;
        let (version, is_descendant) = (update.version, update.changes.is_some());
        self.history = self.history.filter(|_| is_descendant);
        (self.is_remote, self.last_remote) = (true, Some(version));
        Ok(Pinned {
            version,
            is_descendant,
        })
    }

    fn pin_granted(&mut self, version: Version) -> Pinned {
        let PinnedVersion { id, history } = self.local.pin_version(version);
        self.adopt(id, Some(history))
    }

    /// Leaves the turn, if it is in one. Returns its version if a group has committed the transaction. Otherwise the
    /// lock, if any, is now that of `leader`.
    fn leave_turn(&mut self, change: Option<Change<'_>>) -> Result<Option<VersionId>, Error> {
        self.holding = None;
        match std::mem::replace(&mut self.stage, Stage::Reading) {
            Stage::Reading => return Ok(None),
            Stage::Queued if self.writers.leave(self.id) => return Ok(None),
            Stage::Queued | Stage::InTurn => {}
        }
        // A later version can have the schema cookie of one that was lost, and another schema.
        let finished = self.writers.finish(self.id, change);
        match finished.inspect_err(|_| self.history = None)? {
            Finished::Committed(version) => Ok(Some(version)),
            Finished::Alone(session) => {
                self.leader = Some(*session);
                Ok(None)
            }
        }
    }

    /// Gives up the lock of `leader`, and the session itself unless the transaction reads through it.
    fn unlock_session(&mut self) {
        match self.leader.take_if(|_| !self.is_remote) {
            Some(session) => self.writers.put_back(session),
            None => self.leader.iter_mut().for_each(PageSession::unlock),
        }
    }
}

impl Source for NodeSource {
    fn node_directory(&self) -> Option<&Path> {
        Some(&self.directory)
    }

    /// Such a connection could copy pending rows to another database, whose commit a lost group cannot stop.
    fn set_has_attached(&mut self, has_attached: bool) {
        self.joins = self.options.has_group_commit && !has_attached;
    }

    fn pin(&mut self) -> Result<Pinned, Error> {
        self.local.check_running().map_err(convert)?;
        self.database.await_holder(self.options)?;
        if self.local.is_left_behind() {
            return self.pin_remote();
        }
        let PinnedVersion { id, history } = if self.writers.reads == Reads::Local {
            self.catch_up()?;
            self.local.pin_local()
        } else {
            self.local.pin(self.options.timeout).map_err(convert)?
        };
        Ok(self.adopt(id, Some(history)))
    }

    fn must_reread(&mut self) -> bool {
        self.local.take_must_reread()
    }

    fn lock(&mut self, wait: Duration) -> Result<Option<Pinned>, Error> {
        self.local.check_running().map_err(convert)?;
        if self.stage != Stage::Queued {
            self.catch_up()?;
            self.writers.enqueue(self.id, self.joins);
        }
        self.stage = Stage::Reading;
        let Some(grant) = (self.writers).lock(self.id, wait, &self.local)? else {
            self.stage = Stage::Queued;
            return Ok(None);
        };
        self.holding = Some(self.writers.holders.clone());
        let pinned = match grant {
            Grant::Turn(version) => {
                self.stage = Stage::InTurn;
                self.pin_granted(version)
            }
            Grant::Remote(session, version, history) => {
                (self.leader, self.is_remote) = (Some(*session), true);
                self.local.follow(version);
                // The grant only relates the version to this node's, which may be older than the leader remembers.
                if history.is_none() && self.last_remote.is_some() {
                    let pinned = self.pin_remote()?;
                    if pinned.version != version {
                        return Err(Error::new(
                            NOT_DONE,
                            "the write lock was lost before the transaction began",
                        ));
                    }
                    pinned
                } else {
                    let pinned = self.adopt(version, history);
                    self.last_remote = Some(version);
                    pinned
                }
            }
        };
        self.local.check_running().map_err(convert)?;
        Ok(Some(pinned))
    }

    fn upgrade(&mut self, base: VersionId) -> Result<(), Error> {
        self.local.check_running().map_err(convert)?;
        self.local.await_commit().map_err(convert)?;
        // A turn of this process holds the lock like any other writer, so only the leader has to be asked.
        let upgraded = self.session().upgrade(base).map_err(convert);
        upgraded.inspect_err(|_| self.unlock_session())?;
        self.leader
            .iter()
            .for_each(|it| self.writers.record_grant(it));
        self.holding = Some(self.writers.holders.clone());
        if let Some(session) = self.leader.take_if(|_| self.joins && !self.is_remote) {
            self.leader = self.writers.upgraded(self.id, session, base, &self.local);
            if self.leader.is_none() {
                self.stage = Stage::InTurn;
            }
        }
        Ok(())
    }

    fn read(&mut self, number: u32, page: &mut [u8; PAGE_SIZE]) -> Result<(), Error> {
        // A node that only lagged has usually caught up a round trip later.
        self.is_remote = self.is_remote && !self.local.is_pinned();
        if self.is_remote {
            page.fill(0);
            let mut take = |_, content: &[u8; PAGE_SIZE]| *page = *content;
            return self.session().read(number, 1, &mut take).map_err(convert);
        }
        self.local.read(number, page).map_err(convert)
    }

    fn commit(
        &mut self,
        base: VersionId,
        page_count: u32,
        pages: &dyn CommitPages,
    ) -> Result<VersionId, Error> {
        let (size, mut buffer) = (pages.count(), Vec::new());
        let is_small = size <= TURN_PAGES;
        // Even a few pages may have spilled, and no other writer may see them unless all come back.
        let loaded = pages.load(0..if is_small { size } else { 0 }, &mut buffer);
        let loaded = loaded.inspect_err(|_| self.unlock()).map_err(convert)?;
        let change = Change {
            page_count,
            size,
            pages: &loaded,
        };
        let version = match self.leave_turn(Some(change))? {
            Some(version) => version,
            None => {
                let result = self.session().commit(base, page_count, pages);
                self.unlock_session();
                let version = result.map_err(convert)?;
                if is_small {
                    self.writers.committed(base, version, &loaded);
                }
                version
            }
        };
        // The commit stands even if this node is cut off. The next read then waits for it.
        let _ = self.catch_up();
        self.local.follow(version);
        Ok(version)
    }

    /// This crate's API promises [`NOT_DONE`].
    fn keeps_failed_commit_open(&self) -> bool {
        false
    }

    fn begin_failed(&self, error: &Error) {
        // Each of these has waited for the timeout, which limits their rate.
        if error.code == NOT_DONE {
            log::warn!(
                "a statement on the database {:?} was not run: {error}",
                self.writers.database
            );
        }
    }

    fn trace_replaced(&self, error: &Error) {
        log::warn!(
            "a transaction on the database {:?} has failed: {error}. To let its ROLLBACK succeed, dq has removed the \
             connection's trace callback, if it had one",
            self.writers.database
        );
    }

    fn allow_returning(&self, sql: &str) -> Result<(), Error> {
        if self.options.is_returning_strict {
            return Err(returning::refuse(sql));
        }
        Ok(())
    }

    fn commit_failed(&self, error: &Error) {
        log::error!(
            "a commit to the database {:?} has failed: {error}",
            self.writers.database
        );
    }

    fn end_unchanged(&mut self) -> Result<(), Error> {
        let result = self.leave_turn(None);
        // In a turn, only the writer that takes the session over can have run on an unconfirmed grant.
        self.unconfirmed = self.leader.as_ref().and_then(PageSession::unconfirmed);
        self.unlock_session();
        result.map(drop)
    }

    fn confirm_unchanged(&mut self) -> Result<(), Error> {
        let Some(grant) = self.unconfirmed.take() else {
            return Ok(());
        };
        self.writers.wants_confirmation.store(true, SeqCst);
        let result = self.session().confirm(grant);
        self.unlock_session();
        result.map_err(convert)
    }

    fn unlock(&mut self) {
        // Only a transaction that has not begun to write ends here, and SQLite takes no error from it.
        if let Err(error) = self.end_unchanged() {
            let database = &self.writers.database;
            log::error!(
                "a transaction on the database {database:?} may have read data that was not stored: {error}"
            );
        }
    }

    fn release(&mut self) {
        self.is_remote = false;
        self.unlock();
        self.local.release();
    }
}

impl Drop for NodeSource {
    fn drop(&mut self) {
        self.release();
        self.writers.remove_connection(self.id);
        self.database.linger(&self.local);
    }
}
