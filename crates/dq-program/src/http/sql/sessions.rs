//! Sends a batch to the node that can run it: a query to this node if its data is recent enough, anything else to the
//! leader. Sessions are pooled per database and level of access, and restricted to both when they are opened. The node
//! keeps their users apart.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use dq_client::internals::batch::{self, Encoded};
use dq_client::internals::{Attempts, RetryOn};
use dq_client::{Config, Error, ErrorKind, Pool, Result};
use dq_os::lock;
use dq_server::internals::Readers;
use dq_wire::batch::{NO_LEADER, Options};
use tokio::sync::OwnedSemaphorePermit;

use super::fallback;
use crate::http::auth::{Access, Level};
use crate::http::quota::FairSemaphore;

/// The number of requests that may write and run at once. Others wait.
pub(super) const REQUESTS_MAX: usize = 256;

/// The same for one database and level of access, so that a locked database cannot hold up the others.
const DATABASE_REQUESTS_MAX: usize = 160;

/// The number of queries that run at once, and again of those that accept stale data. Each kind has its own turns, since it
/// can succeed while the others wait for a lock or a leader.
pub(super) const QUERIES_MAX: usize = 160;

/// The number of requests for one database that are in flight to the leader. Others wait.
const POOL_SIZE: usize = 96;

/// The same for clients that may only read. Their queries seldom need the leader, so their pools take little from those
/// of writers.
const READER_POOL_SIZE: usize = 16;

/// The number of queries that run at once after two disconnects each. A node closes connections when their responses
/// exceed its memory together, and would do so again if all were repeated at once.
const REPEATS_MAX: usize = 4;

/// The sessions of all databases.
#[derive(Debug)]
pub(super) struct Sessions {
    config: Config,
    /// The address of this node.
    address: String,
    databases: Mutex<HashMap<(String, Level), Arc<Database>>>,
    running: FairSemaphore,
    queries: FairSemaphore,
    stale_queries: FairSemaphore,
    repeats: FairSemaphore,
    /// Whether this node's last attempt to confirm that it has all acknowledged writes succeeded. A spare never can,
    /// and neither can a follower of C dqlite.
    is_current: AtomicBool,
    is_probing: AtomicBool,
    readers: Readers,
}

#[derive(Debug)]
struct Database {
    running: FairSemaphore,
    leader: Pool,
    in_flight: FairSemaphore,
    /// Read-only sessions on this node.
    local: Pool,
}

/// Counts a request as running until it is dropped.
pub(super) struct Turn {
    _of_node: [OwnedSemaphorePermit; 2],
    _of_database: Option<([OwnedSemaphorePermit; 2], Arc<Database>)>,
}

/// The queue in which a request waits for its turn.
pub(super) enum Lane {
    MayWrite,
    Query,
    StaleQuery,
}

impl Sessions {
    pub(super) fn new(config: Config, readers: Readers, address: String) -> Arc<Sessions> {
        Arc::new(Sessions {
            config,
            address,
            databases: Mutex::default(),
            running: FairSemaphore::new(REQUESTS_MAX),
            queries: FairSemaphore::new(QUERIES_MAX),
            stale_queries: FairSemaphore::new(QUERIES_MAX),
            repeats: FairSemaphore::new(REPEATS_MAX),
            is_current: AtomicBool::new(false),
            is_probing: AtomicBool::new(false),
            readers,
        })
    }

    /// Waits until a client's request may run.
    pub(super) async fn turn(&self, lane: Lane, access: &Access, client: IpAddr) -> Turn {
        let (turns, _of_database) = match lane {
            Lane::Query => (&self.queries, None),
            Lane::StaleQuery => (&self.stale_queries, None),
            Lane::MayWrite => {
                let database = self.database(access);
                let permits = database.running.acquire(client).await;
                (&self.running, Some((permits, database)))
            }
        };
        Turn {
            _of_node: turns.acquire(client).await,
            _of_database,
        }
    }

    /// Runs a batch, and returns its encoded results. `options` are those of the batch. Dropping the future stops
    /// the batch; `has_sent_writes` then says whether it may have written.
    ///
    /// # Errors
    /// The batch has failed as a whole.
    pub(super) async fn run(
        self: &Arc<Sessions>,
        access: &Access,
        batch: Arc<Encoded>,
        options: &Options,
        client: IpAddr,
        has_sent_writes: &mut bool,
    ) -> Result<Vec<u8>> {
        let (database, max_age_ms) = (self.database(access), options.max_age_ms);
        let (mut disconnects, mut turn) = (0, None);
        let is_local = match max_age_ms {
            _ if !batch.read_only => false,
            0 => self.is_current(&database),
            _ => self.readers.catch_up_with_forwarded().await,
        };
        if is_local {
            match self.run_locally(&database, &batch).await {
                Err(error) if max_age_ms > 0 && error.message() == NO_LEADER => {
                    let message = "stale read: this node has no leader to confirm its data";
                    return Err(Error::new(ErrorKind::NoLeader, message));
                }
                Err(error) if RetryOn::Failover.allows(&error, true) => {
                    log::debug!("HTTP: sending the query to the leader instead: {error}");
                    disconnects += u32::from(is_disconnect(&error));
                    self.is_current.store(false, Ordering::Relaxed);
                }
                done => return done,
            }
        }
        let _permit = database.in_flight.acquire(client).await;
        let mut attempts = Attempts::on_failover(batch.read_only);
        loop {
            match run_on_leader(&database.leader, &batch, options, has_sent_writes).await {
                // A C dqlite leader cannot restrict a session or qualify columns, but may still confirm that this node is current.
                Err(error) if batch.read_only && error.kind() == ErrorKind::Unsupported => {
                    return self.run_locally(&database, &batch).await.or(Err(error));
                }
                Err(error) => {
                    disconnects += u32::from(batch.read_only && is_disconnect(&error));
                    let pause = attempts.failed(error.into())?;
                    *has_sent_writes = false;
                    if disconnects == 2 && turn.is_none() {
                        turn = Some(self.repeats.acquire(client).await);
                    }
                    tokio::time::sleep(pause).await;
                }
                done => {
                    if batch.read_only && max_age_ms > 0 {
                        self.readers.note_forwarded();
                    }
                    return done;
                }
            }
        }
    }

    /// Runs a read-only batch on this node, and nowhere else.
    ///
    /// # Errors
    /// The batch has failed as a whole.
    pub(super) async fn run_here(&self, access: &Access, batch: Encoded) -> Result<Vec<u8>> {
        let database = self.database(access);
        self.run_locally(&database, &Arc::new(batch)).await
    }

    /// Waits until this node has all acknowledged writes.
    async fn confirm(&self, database: &Database) -> Result<()> {
        let empty = Arc::new(Encoded {
            body: Options::default().begin(),
            read_only: true,
        });
        self.run_locally(database, &empty).await.map(drop)
    }

    async fn run_locally(&self, database: &Database, batch: &Arc<Encoded>) -> Result<Vec<u8>> {
        let (_, results) = batch::run(batch::get(&database.local).await?, batch).await?;
        results.ok_or_else(|| Error::new(ErrorKind::Unsupported, "this node runs no batches"))
    }

    /// Returns whether to send a query to this node. If not, finds out in the background whether that has changed: a
    /// spare takes seconds to refuse.
    fn is_current(self: &Arc<Sessions>, database: &Arc<Database>) -> bool {
        let is_current = self.is_current.load(Ordering::Relaxed);
        if !is_current && !self.is_probing.swap(true, Ordering::Relaxed) {
            let (sessions, database) = (self.clone(), database.clone());
            tokio::spawn(async move {
                let is_current = sessions.confirm(&database).await.is_ok();
                sessions.is_current.store(is_current, Ordering::Relaxed);
                sessions.is_probing.store(false, Ordering::Relaxed);
            });
        }
        is_current
    }

    fn database(&self, access: &Access) -> Arc<Database> {
        let (name, level) = (access.database(), access.level());
        let (key, mut all) = ((name.to_owned(), level), lock(&self.databases));
        if let Some(database) = all.get(&key) {
            return database.clone();
        }
        // Forget unused databases before the map grows.
        if all.len() == all.capacity() {
            all.retain(|_, it| {
                Arc::strong_count(it) > 1
                    || it.leader.has_connections()
                    || it.local.has_connections()
            });
            let kept = all.len();
            all.reserve(kept);
        }
        let config = |size| level.restrict(&self.config, name).pool_size(size);
        let (pools, name) = (self.readers.pools(), name.as_bytes());
        let database = Arc::new(Database {
            running: FairSemaphore::new(DATABASE_REQUESTS_MAX),
            leader: pools.pool(config(pool_size(level)), name),
            in_flight: FairSemaphore::new(pool_size(level)),
            local: pools.pool_at(config(usize::MAX), name, &self.address),
        });
        all.insert(key, database.clone());
        database
    }
}

fn pool_size(level: Level) -> usize {
    match level {
        Level::Read => READER_POOL_SIZE,
        Level::Write | Level::Admin => POOL_SIZE,
    }
}

async fn run_on_leader(
    pool: &Pool,
    batch: &Arc<Encoded>,
    options: &Options,
    has_sent_writes: &mut bool,
) -> Result<Vec<u8>> {
    let connection = batch::get(pool).await?;
    *has_sent_writes = !batch.read_only;
    match batch::run(connection, batch).await? {
        (_, Some(results)) => Ok(results),
        (_, None) if options.qualify_columns => {
            *has_sent_writes = false;
            let message = "the leader runs C dqlite, which cannot honour qualify_columns: transfer the leadership, or name \
                           the columns with AS";
            Err(Error::new(ErrorKind::Unsupported, message))
        }
        (connection, None) => fallback::run(connection, batch.clone()).await,
    }
}

fn is_disconnect(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Closed | ErrorKind::Io)
}
