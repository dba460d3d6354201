//! Page access for `dq-sqlite`, which runs the host application's own SQLite on a database's versions.
//!
//! Pages are read from this node's memory, and confirmed like the queries of a [`Reader`](super::Reader). The write lock
//! and commits go through a session with the leader, wherever it is.

pub(super) mod follower;

use std::sync::Arc;
use std::time::Duration;

use dq_client::internals::pages::{OwnNode, PageClient, PageError, VersionId, Watermark};
use dq_vfs::{PAGE_SIZE, PageNo, ReadAhead, Version};
use dq_wire::codes::{BUSY_SNAPSHOT, IOERR};
use dq_wire::request::FollowerState;

use super::Readers;
use super::guarded::GuardedRead;
use super::mail::ReaderMail;
use super::shared::{Database, ReaderPin, Shared};
use crate::error::{NOT_LEADER, Refusal, SNAPSHOT_TOO_OLD};
use crate::freshness::Need;
use crate::node::databases::change_log::{canonical, version_id};

/// Reads pages of one database for one SQLite connection.
#[derive(Debug)]
pub struct PageReader {
    shared: Arc<Shared>,
    database: Arc<Database>,
    pin: Arc<ReaderPin>,
    /// The versions that the pin is to follow, oldest first.
    commits: Vec<VersionId>,
    read_ahead: ReadAhead,
    /// Set while the pinned version is a head, with the time that a page may wait.
    guarded: Option<(GuardedRead, Duration)>,
    /// SQLite's cache holds the pages of a head.
    has_cached_head: bool,
}

/// A version that a [`PageReader`] has pinned.
#[derive(Debug, Clone, Copy)]
pub struct PinnedVersion {
    /// Its id.
    pub id: VersionId,
    /// Two versions share this number only if one descends from the other.
    pub history: u64,
}

impl From<&Version> for PinnedVersion {
    fn from(version: &Version) -> PinnedVersion {
        PinnedVersion {
            id: version_id(version),
            history: version.schema_id().0,
        }
    }
}

impl From<&Refusal> for PageError {
    fn from(refusal: &Refusal) -> PageError {
        PageError {
            code: refusal.code as i32,
            message: refusal.message.to_owned(),
        }
    }
}

impl OwnNode for Shared {
    fn follower_state(&self) -> Option<FollowerState> {
        // After a stop, the node may have been started again, and have voted.
        self.follower.get().filter(|_| self.check_running().is_ok())
    }
}

impl Readers {
    /// Opens a database for page access, and returns its local reader and the client that reaches the leader.
    ///
    /// # Errors
    /// The name is not valid for a database, or the node has stopped.
    pub fn open_pages(&self, name: &str) -> Result<(PageReader, PageClient), PageError> {
        if let Err(message) = crate::node::request::open::check_name(name.as_bytes()) {
            let message = message.to_string();
            return Err(PageError { code: 14, message });
        }
        let database = self.database(name)?;
        let pin = Arc::new(ReaderPin::without_sqlite(database.name.clone()));
        self.shared.mailbox.send(ReaderMail::ReaderPin(pin.clone()));
        let reader = PageReader {
            shared: self.shared.clone(),
            database,
            pin,
            commits: Vec::new(),
            read_ahead: ReadAhead::default(),
            guarded: None,
            has_cached_head: false,
        };
        Ok((reader, self.page_client().clone()))
    }
}

impl PageReader {
    /// Returns what lets a session state this node's term. While it exists, no other node has its address in memory.
    pub fn node(&self) -> Arc<dyn OwnNode> {
        self.shared.clone()
    }

    /// Has `release` called with the node when it stops, on its event loop. Only the first call for a node counts.
    pub fn on_stop(&self, release: fn(&dyn OwnNode)) {
        self.shared.on_stop.get_or_init(|| release);
    }

    /// Returns the name of the database.
    pub fn database(&self) -> &[u8] {
        &self.database.name
    }

    /// Checks that the node is running.
    ///
    /// # Errors
    /// It has stopped.
    pub fn check_running(&self) -> Result<(), PageError> {
        Ok(self.shared.check_running()?)
    }

    /// Returns whether this node's data is no longer kept current, so that pages have to come from the leader.
    pub fn is_left_behind(&self) -> bool {
        self.shared.sends_away(Need::Seen(0))
    }

    /// Pins a version that includes every write acknowledged so far.
    ///
    /// # Errors
    /// No leader confirms the version in time, the leader runs C dqlite, or the node has stopped.
    pub fn pin(&mut self, timeout: Duration) -> Result<PinnedVersion, PageError> {
        self.shared.check_running()?;
        let database = Some(&self.database.name[..]);
        let waited = self.shared.wait_to_read(database, Need::Latest, timeout);
        let Some(head) = waited.map_err(|error| unconfirmed(error, timeout))? else {
            return Ok(self.pin_local());
        };
        let pinned = self.pin_version(head.version().clone());
        self.guarded = Some((
            GuardedRead::new(&self.shared, &head, Some(timeout)),
            timeout,
        ));
        Ok(pinned)
    }

    /// Returns whether SQLite has to drop its page cache, even if that is of the pinned version. Call it after each pin.
    ///
    /// Versions are named by their content, so a head can have the name of the cached version, whose pages would bypass the guard.
    /// The next version may have the head's name too, although the read has fallen back. And even if it has not, `PRAGMA
    /// data_version` has to change after the commit, which it does whenever the cache is dropped.
    pub fn take_must_reread(&mut self) -> bool {
        let is_head = self.guarded.is_some();
        let was_head = std::mem::replace(&mut self.has_cached_head, is_head);
        is_head || was_head
    }

    /// Waits until the pinned version is known to be committed, so that a write can be based on it.
    ///
    /// # Errors
    /// Code 517 if the transaction reads an earlier version instead, and otherwise as [`PageReader::pin`].
    pub fn await_commit(&mut self) -> Result<(), PageError> {
        if let Some((read, timeout)) = &mut self.guarded {
            read.decide()
                .map_err(|error| unconfirmed(error, *timeout))?;
            if read.has_fallen_back() {
                return Err(PageError {
                    code: BUSY_SNAPSHOT,
                    message: "another write was in progress when the transaction began".to_owned(),
                });
            }
        }
        self.guarded = None;
        Ok(())
    }

    /// Waits until this node has applied everything that its connections with local reads have seen.
    ///
    /// # Errors
    /// As [`PageReader::pin`], but a node that has done so needs no leader.
    pub fn await_watermark(
        &self,
        watermark: &Watermark,
        timeout: Duration,
    ) -> Result<(), PageError> {
        self.shared.check_running()?;
        let catch_up = |seen| {
            self.shared.wait(Need::Seen(seen), timeout)?;
            Ok((self.shared.standing().applied.unwrap_or(0), ()))
        };
        (watermark.read(catch_up)).map_err(|error| unconfirmed(error, timeout))
    }

    /// Returns this node's committed version, without pinning it.
    pub fn applied(&self) -> Version {
        canonical(self.database.newest())
    }

    /// Pins the result of [`PageReader::applied`], which may be [overlaid](Version::overlaid).
    pub fn pin_version(&mut self, version: Version) -> PinnedVersion {
        self.release();
        let pinned = PinnedVersion::from(&version);
        self.pin.begin_at(version);
        pinned
    }

    /// Pins this node's committed version.
    pub fn pin_local(&mut self) -> PinnedVersion {
        self.release();
        PinnedVersion::from(&self.pin.begin(&self.database))
    }

    /// Moves the pin to a version that this connection has committed, or reads from the leader, once this node has
    /// applied it. An open cursor would otherwise keep every page that its own connection replaces.
    pub fn follow(&mut self, committed: VersionId) {
        self.commits.push(committed);
        self.catch_up();
    }

    /// Returns whether there is a pin, which may have come from [`PageReader::follow`].
    pub fn is_pinned(&mut self) -> bool {
        self.catch_up();
        self.pin.version().is_some()
    }

    fn catch_up(&mut self) {
        if self.commits.is_empty() {
            return;
        }
        self.pin.advance(&self.shared, &self.database, |newest| {
            let newest = version_id(newest);
            let found = self.commits.iter().position(|id| *id == newest);
            found.map(|at| drop(self.commits.drain(..=at))).is_some()
        });
    }

    /// Copies a page of the pinned version. Pages beyond its end are zeros.
    ///
    /// # Errors
    /// The node has taken the pin away because it kept too many old pages, or the page is damaged.
    pub fn read(&mut self, number: u32, into: &mut [u8; PAGE_SIZE]) -> Result<(), PageError> {
        self.catch_up();
        let version = self.pin.version().ok_or(&SNAPSHOT_TOO_OLD)?;
        if let Some((read, timeout)) = &mut self.guarded
            && let Some(page) =
                (read.page(PageNo(number))).map_err(|error| unconfirmed(error, *timeout))?
        {
            *into = *page.bytes();
            return Ok(());
        }
        self.read_ahead.record(&version, PageNo(number));
        let version = canonical(version);
        let page = version.read(&self.database.name, PageNo(number));
        match page.map_err(|page| PageError {
            code: IOERR,
            message: page.to_string(),
        })? {
            Some(page) => into.copy_from_slice(page.bytes()),
            None => into.fill(0),
        }
        Ok(())
    }

    /// Gives up the pin, if there is one.
    pub fn release(&mut self) {
        self.commits.clear();
        self.guarded = None;
        self.pin.end(&self.shared);
    }
}

fn unconfirmed(error: dq_client::Error, timeout: Duration) -> PageError {
    match error.kind() {
        dq_client::ErrorKind::NoLeader => PageError {
            code: NOT_LEADER.code as i32,
            message: format!(
                "no leader has confirmed within {timeout:?} that this node's data is current: check that a \
                     majority is running, and that this node is not a spare"
            ),
        },
        _ => error.into(),
    }
}

impl Drop for PageReader {
    fn drop(&mut self) {
        self.release();
    }
}
