//! What a mount knows about the cluster: its databases by file name, and idle sessions.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use std::{io, thread};

use dq_client::internals::Roster;
use dq_client::internals::pages::{PageClient, Reads};
use dq_os::lock;
use dq_sqlite_vfs::{Cache, Error, PAGE_SIZE, Session, Source, VersionId};
use fuser::{Errno, INodeNo};

use crate::inode::{DATABASE_BITS, Part, VIEW_PREFIX, ViewId};
use crate::lock_reaper::LockReaper;
use crate::{Options, Result, Supervisor};

/// Web frameworks open a connection for each request, which would otherwise have to connect to a node.
const IDLE_SESSIONS_MAX: usize = 8;
/// SQLite and programs repeat a failed call many times.
const REPEAT_REPORT_AFTER: Duration = Duration::from_secs(5);
/// How soon the databases that other clients create appear in the directory.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
const SQLITE_FULL: i32 = 13;

pub(crate) struct Cluster {
    pub(crate) client: PageClient,
    pub(crate) reads: Reads,
    leader: dq_client::Cluster<'static>,
    prefix: String,
    cache: Arc<Cache>,
    pub(crate) supervisor: Arc<dyn Supervisor>,
    pub(crate) reaper: LockReaper,
    /// Whether a database has been opened.
    pub(crate) is_used: AtomicBool,
    databases: Mutex<Databases>,
    /// The most recently used session is last.
    idle: Mutex<Vec<Session>>,
    last_report: Mutex<Option<(String, Instant)>>,
}

#[derive(Default)]
struct Databases {
    all: Vec<Arc<Database>>,
    by_name: HashMap<String, Arc<Database>>,
}

/// A file name that is a database, or is likely to become one.
pub(crate) struct Database {
    pub(crate) number: usize,
    pub(crate) name: String,
    pub(crate) status: Mutex<Status>,
}

/// The latest that was seen of a database.
#[derive(Clone, Copy)]
pub(crate) struct Status {
    /// The inode number that `stat` reports.
    pub(crate) identity: INodeNo,
    pub(crate) is_stored: bool,
    /// Whether SQLite has created it here. The cluster stores nothing before the first commit.
    pub(crate) is_created: bool,
    pub(crate) modified: SystemTime,
    version: Option<VersionId>,
    observed_at: Option<Instant>,
}

impl Status {
    pub(crate) fn exists(&self) -> bool {
        self.is_stored || self.is_created
    }

    /// Whether the database has content, and was seen within the last second.
    pub(crate) fn is_recent(&self) -> bool {
        self.is_stored
            && self
                .observed_at
                .is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }

    pub(crate) fn size(&self) -> u64 {
        let version = self.version.filter(|_| self.is_stored);
        version.map_or(0, |version| {
            u64::from(version.page_count) * PAGE_SIZE as u64
        })
    }
}

impl Database {
    pub(crate) fn status(&self) -> Status {
        *lock(&self.status)
    }

    pub(crate) fn observe(&self, version: VersionId) {
        let mut status = lock(&self.status);
        status.observed_at = Some(Instant::now());
        // A database that does not exist is served as one page.
        status.is_stored |= version.page_count > 1;
        if status.version.replace(version) != Some(version) {
            status.modified = SystemTime::now();
        }
    }
}

impl Cluster {
    pub(crate) fn new(
        options: Options,
        roster: Roster,
        supervisor: Arc<dyn Supervisor>,
    ) -> io::Result<Arc<Cluster>> {
        let cluster = Cluster {
            client: PageClient::new(options.config.clone(), roster.clone()),
            reads: options.reads,
            leader: dq_client::Cluster::new(options.config, roster),
            prefix: options.prefix,
            cache: Cache::new(options.cache_pages),
            supervisor,
            reaper: LockReaper::start()?,
            is_used: AtomicBool::new(false),
            databases: Mutex::default(),
            idle: Mutex::default(),
            last_report: Mutex::default(),
        };
        let cluster = Arc::new(cluster);
        let weak = Arc::downgrade(&cluster);
        thread::Builder::new()
            .name("dq-mount-list".to_owned())
            .spawn(move || {
                loop {
                    thread::sleep(LIST_INTERVAL);
                    let Some(cluster) = weak.upgrade() else {
                        return;
                    };
                    // The last list stays. Whoever uses a database reports the outage.
                    let _ = cluster.list();
                }
            })?;
        Ok(cluster)
    }

    /// Asks the leader which databases exist, or with local reads the nearest node.
    pub(crate) fn list(&self) -> dq_client::Result<()> {
        // Taken first, so that a database created meanwhile does not seem deleted.
        let mut unlisted = lock(&self.databases).by_name.clone();
        unlisted.retain(|_, database| database.status().is_stored);
        let names = match self.reads {
            Reads::Local => self.client.local_database_names()?,
            // The second attempt waits for the next leader.
            _ => self
                .leader
                .database_names()
                .or_else(|_| self.leader.database_names())?,
        };
        let names = names
            .iter()
            .filter_map(|name| str::from_utf8(name).ok()?.strip_prefix(&self.prefix));
        for database in names
            .filter(|name| may_be_database(name))
            .flat_map(|name| self.add(name))
        {
            lock(&database.status).is_stored = true;
            unlisted.remove(&database.name);
        }
        // Either it was deleted, or the list is outdated, as that of a new leader can be.
        for database in unlisted.values() {
            if let Ok(version) = self.latest(&database.name) {
                lock(&database.status).is_stored = version.page_count > 1;
            }
        }
        Ok(())
    }

    /// The databases that are known to exist.
    pub(crate) fn existing(&self) -> Vec<Arc<Database>> {
        let mut all = lock(&self.databases).all.clone();
        all.retain(|database| database.status().exists());
        all
    }

    pub(crate) fn get(&self, view: ViewId) -> Result<Arc<Database>> {
        lock(&self.databases)
            .all
            .get(view.database)
            .cloned()
            .ok_or(Errno::ENOENT)
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<Database>> {
        lock(&self.databases).by_name.get(name).cloned()
    }

    pub(crate) fn add(&self, name: &str) -> Result<Arc<Database>> {
        let mut databases = lock(&self.databases);
        if let Some(database) = databases.by_name.get(name) {
            return Ok(database.clone());
        }
        let number = databases.all.len();
        if number >= 1 << DATABASE_BITS {
            return Err(Errno::ENOSPC);
        }
        let status = Mutex::new(Status {
            identity: ViewId::top(number).inode(Part::Database),
            is_stored: false,
            is_created: false,
            modified: SystemTime::now(),
            version: None,
            observed_at: None,
        });
        let database = Arc::new(Database {
            number,
            name: name.to_owned(),
            status,
        });
        databases.all.push(database.clone());
        databases.by_name.insert(name.to_owned(), database.clone());
        Ok(database)
    }

    pub(crate) fn refresh(&self, database: &Database) -> Result<Status> {
        let version = self.latest(&database.name);
        database.observe(version.map_err(|error| self.fail(&database.name, &error))?);
        Ok(database.status())
    }

    fn latest(&self, name: &str) -> Result<VersionId, Error> {
        let mut session = self.take_session(name);
        let version = session.pin()?.version;
        self.return_session(session);
        Ok(version)
    }

    pub(crate) fn may_write(&self, name: &str) -> bool {
        self.client.may_write(&format!("{}{name}", self.prefix))
    }

    pub(crate) fn take_session(&self, name: &str) -> Session {
        let name = format!("{}{name}", self.prefix);
        let mut idle = lock(&self.idle);
        match idle.iter().rposition(|session| session.database() == name) {
            Some(index) => idle.remove(index),
            None => {
                let mut session = Session::new(&self.client, &name, &self.cache);
                session.set_reads(self.reads);
                session.confirm_locks();
                session
            }
        }
    }

    pub(crate) fn return_session(&self, mut session: Session) {
        session.release();
        let mut idle = lock(&self.idle);
        idle.push(session);
        if idle.len() > IDLE_SESSIONS_MAX {
            idle.remove(0);
        }
    }

    /// Reports an error, and returns the number from which SQLite derives the closest code.
    pub(crate) fn fail(&self, name: &str, error: &Error) -> Errno {
        if dq_wire::codes::is_busy(error.code) {
            return Errno::EAGAIN;
        }
        self.report(format!("{name}: {}", error.message));
        // On EIO, SQLite would call the database corrupt.
        if error.code == SQLITE_FULL {
            Errno::ENOSPC
        } else {
            Errno::ENOLINK
        }
    }

    pub(crate) fn refuse(&self, name: &str, reason: &str) -> Errno {
        self.report(format!("{name}: {reason}"));
        Errno::EPERM
    }

    pub(crate) fn report(&self, message: String) {
        let mut last = lock(&self.last_report);
        if !last
            .as_ref()
            .is_some_and(|(text, at)| *text == message && at.elapsed() < REPEAT_REPORT_AFTER)
        {
            self.supervisor.report(&message);
            *last = Some((message, Instant::now()));
        }
    }
}

pub(crate) fn may_be_database(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
        && name.len() <= 255
        && !name.contains('/')
        && !name.starts_with(VIEW_PREFIX)
        && Part::of(name).1 == Part::Database
}
