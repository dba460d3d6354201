//! In-process reads for the host application.
//!
//! ```text
//!   Reader::query ─▶ is the data current? ─▶ idle connection ─▶ SQLite, on this thread ─▶ rows
//!                     │ unknown               (connection.rs)        │
//!                     ▼                                              ▼
//!            event loop: one request for all         newest version, shared and immutable
//!                     │ the leader runs C dqlite
//!                     ▼
//!            connection to the leader (leader.rs)
//! ```
//!
//! This is MVCC: committed versions are immutable and shared by all threads (`shared.rs`), so writers never wait for
//! readers. A query only needs the event loop to find out whether a newer version may exist elsewhere.
//!
//! Invariants:
//! - The version is pinned after the event loop confirms the read, so it is recent enough.
//! - A query never sees state that earlier queries left on its connection.
//!
//! Readers cannot write. Instead of transactions, they have snapshots (`snapshot.rs`).

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dq_client::internals::pages::PageClient;
use dq_client::internals::{PoolGroup, Roster, local};
use dq_client::{Column, Config, Error, ErrorKind, FromRow, NodeStore, Params, Pool, Result, Row};
use dq_os::lock;

pub use changes::Changes;
#[cfg(feature = "tokio")]
pub(crate) use connection::is_too_long;
use connection::{Connection, Pace, ReadSet};
#[cfg(feature = "tokio")]
pub(crate) use interrupter::CancelOnDrop;
pub use interrupter::Interrupter;
use mail::ReaderMail;
use pools::OwnNode;
#[cfg(feature = "tokio")]
pub use row_stream::RowStream;
use shared::{Database, Shared};
use snapshot::Snapshot;
#[cfg(feature = "tokio")]
pub use stream::WatchStream;
#[cfg(feature = "tokio")]
use threads::warm_up;
pub use watch::Watch;

use crate::freshness::Need;
use crate::handle::open_file_limit;
use crate::in_flight::Head;
use crate::node::request::open::check_name;

mod allowance;
mod changes;
mod connection;
mod guarded;
mod interrupter;
pub mod invalidation;
mod leader;
#[cfg(feature = "tokio")]
mod long_run;
pub(crate) mod mail;
mod own_writes;
pub mod pages;
mod point_read;
pub(crate) mod pools;
pub(crate) mod registry;
mod result_hash;
#[cfg(feature = "tokio")]
mod row_stream;
pub(crate) mod shared;
mod snapshot;
#[cfg(feature = "tokio")]
mod stream;
#[cfg(feature = "tokio")]
mod threads;
mod wait;
mod watch;

/// How many idle connections a database may keep even if the node's readers exceed their memory limit.
const IDLE_MIN: usize = 16;

/// How long a read waits for a leader by default.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// A callback for each row of a statement. An error stops the statement.
type Take<'a> = &'a mut dyn FnMut(&Row<'_>) -> Result<()>;

/// The columns of a completed statement, or its error.
type Outcome = Result<Arc<[Column]>>;

/// Queries a running node's database in this process. The SQL runs on the calling thread, without a connection to the
/// leader.
///
/// Reads are linearizable, even on followers: a query sees every write acknowledged to any client before it started. To
/// ensure this, a follower asks the leader for its read index, and the leader confirms its leadership with a quorum.
/// Concurrent queries share that round trip. A node with a [lease](crate::ReadMode::Lease) or a sole voter needs none.
/// [`Reader::at_most`] and [`Reader::local`] need fewer round trips or none, but may miss the latest writes. A C dqlite
/// leader does not support these requests, so queries are forwarded to it and other statements fail.
///
/// [`NodeBuilder::statement_timeout`](crate::NodeBuilder::statement_timeout) does not apply, since queries run on your
/// own threads. Clones are cheap and share their connections. In async code, call it where blocking is allowed, such as
/// in tokio's `spawn_blocking`.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = dq_server::Node::temporary()?;
/// let pool = node.pool("notes");
/// pool.execute("CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT)", ())?;
/// pool.execute("INSERT INTO note VALUES (1, 'first')", ())?;
///
/// let notes = node.reader("notes")?;
/// let texts: Vec<String> =
///     notes.query("SELECT text FROM note WHERE id = ?", (1,), |row| row.get("text"))?;
/// assert_eq!(texts, ["first"]);
/// # drop(pool);
/// # node.stop()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Reader {
    shared: Arc<Shared>,
    database: Arc<Database>,
    need: Need,
    timeout: Duration,
    interrupter: Option<Interrupter>,
    pace: Pace,
    /// The version on which a task's read has been admitted already.
    head: Option<Head>,
    /// The version that all its queries read.
    snapshot: Option<Arc<Snapshot>>,
    leader: Pool,
}

/// A factory for readers of a node's databases. Clones are cheap, and remain valid after the node has stopped.
#[derive(Debug, Clone)]
pub struct Readers {
    shared: Arc<Shared>,
    /// Settings of the connections to the leader.
    config: Arc<Config>,
    known: Arc<[String]>,
    roster: Roster,
    pools: Arc<OnceLock<Arc<PoolGroup>>>,
    page_client: Arc<OnceLock<PageClient>>,
}

impl Readers {
    pub(crate) fn new(shared: Arc<Shared>, config: Config, id: u64, known: Vec<String>) -> Readers {
        let known: Arc<[String]> = known.into();
        Readers {
            roster: Roster::of_node(OwnNode {
                id,
                known: known.clone(),
                shared: shared.clone(),
            }),
            config: Arc::new(
                config
                    .gate(shared.gate.clone())
                    .progress(shared.progress.clone()),
            ),
            shared,
            known,
            pools: Arc::default(),
            page_client: Arc::default(),
        }
    }

    /// See [`Node::pool`](crate::Node::pool).
    pub(crate) fn pool(&self, database: &str) -> Pool {
        self.pools().pool(self.config(), database.as_bytes())
    }

    /// Returns the settings of the node's pools.
    pub(crate) fn config(&self) -> Config {
        Config::clone(&self.config)
    }

    /// Makes the clients with these settings count as this node's own, whose writes its watches include.
    pub fn observe(&self, config: Config) -> Config {
        self.shared.mailbox.send(ReaderMail::Activate);
        config.progress(self.shared.progress.clone())
    }

    /// Records that the leader has answered such a client's local read in this node's place.
    pub fn note_forwarded(&self) {
        self.shared.note_forwarded();
    }

    /// Waits until a local read would not go back behind those answers. Returns false if it has to go to the leader too.
    #[cfg(feature = "tokio")]
    pub async fn catch_up_with_forwarded(&self) -> bool {
        self.shared.catch_up_async().await.is_ok()
    }

    /// Returns the group of the pools in this node's process.
    pub fn pools(&self) -> &Arc<PoolGroup> {
        self.pools.get_or_init(|| {
            let idle_max = pools::idle_connections_max(open_file_limit());
            let group = PoolGroup::new(Config::clone(&self.config), self.members(), idle_max);
            pools::start_sweeping(&self.shared, &group);
            group
        })
    }

    fn page_client(&self) -> &PageClient {
        let new = || PageClient::new(Config::clone(&self.config), self.members());
        self.page_client.get_or_init(new)
    }

    /// Returns a node store that begins with the leader that this node knows. Clients that use it stay within this
    /// node's cluster.
    pub fn members(&self) -> impl NodeStore + use<> {
        self.roster.clone()
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Returns the addresses of nodes that may know the leader, starting with this one.
    pub fn known(&self) -> &[String] {
        &self.known
    }

    /// See [`Node::reader`](crate::Node::reader).
    ///
    /// # Errors
    /// The name is not valid for a database, or the node has stopped.
    pub fn open(&self, database: &str) -> Result<Reader> {
        check_name(database.as_bytes())?;
        let found = self.database(database)?;
        Reader::open(self.shared.clone(), found, self.pool(database))
    }

    fn database(&self, name: &str) -> Result<Arc<Database>> {
        let name = name.as_bytes().to_vec().into();
        let response = self
            .shared
            .mailbox
            .ask(|reply| ReaderMail::Reader(name, reply));
        response.recv().map_err(|_| self.shared.stopped())
    }
}

impl Reader {
    /// Creates a reader and makes sure that it has a connection, which fails if the setup does.
    fn open(shared: Arc<Shared>, database: Arc<Database>, leader: Pool) -> Result<Reader> {
        let reader = Reader {
            shared,
            database,
            need: Need::Latest,
            timeout: TIMEOUT,
            interrupter: None,
            pace: Pace::Free,
            head: None,
            snapshot: None,
            leader,
        };
        reader.keep(reader.connection()?);
        Ok(reader)
    }

    /// Returns a reader with bounded staleness: its queries may miss writes acknowledged less than `age` before they
    /// started. It only contacts the leader if no reader on this node has done so within that time.
    #[must_use = "this reader stays as it is"]
    pub fn at_most(&self, age: Duration) -> Reader {
        let age = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        Reader {
            need: if age == 0 {
                Need::Latest
            } else {
                Need::Within(age)
            },
            ..self.clone()
        }
    }

    /// Returns a reader of this node's data, however stale it is. On a partitioned follower, the data is as old as the
    /// last contact with the leader. It sends no requests, so it works without a leader.
    ///
    /// It never returns older data than before a restart of the node. So after one, queries wait until the node has caught up
    /// with a leader, and fail with `NoLeader` if that outlasts both their timeout and 10 s.
    ///
    /// Only a node that has become a spare, or cannot store the log, forwards these queries to the leader. While there is
    /// a leader, its own answers afterwards are not older than those.
    #[must_use = "this reader stays as it is"]
    pub fn local(&self) -> Reader {
        Reader {
            need: Need::Any,
            ..self.clone()
        }
    }

    /// Returns a reader that waits this long for a leader. The default is 10 s.
    #[must_use = "this reader stays as it is"]
    pub fn timeout(&self, timeout: Duration) -> Reader {
        Reader {
            timeout,
            ..self.clone()
        }
    }

    /// Like [`Reader::interrupter`], unless the reader already has one.
    #[cfg(feature = "tokio")]
    pub(crate) fn or_interrupter(&self, interrupter: &Interrupter) -> Reader {
        match self.interrupter {
            Some(_) => self.clone(),
            None => self.interrupter(interrupter),
        }
    }

    /// Returns a reader whose queries another thread can cancel through `interrupter`. They then fail with code 9.
    #[must_use = "this reader stays as it is"]
    pub fn interrupter(&self, interrupter: &Interrupter) -> Reader {
        Reader {
            interrupter: Some(interrupter.clone()),
            ..self.clone()
        }
    }

    /// Runs one statement and converts each of its rows with `f`.
    ///
    /// # Errors
    /// The statement or `f` fails. The [`dq_client::ErrorKind`] is one of:
    ///
    /// - `NoLeader`: no leader confirmed in time that the data is recent enough. A spare receives no data, so only
    ///   [`Reader::local`] works there;
    /// - `Unsupported`: the leader runs C dqlite, and the statement is not a query;
    /// - `Sql` with code 8: the statement writes;
    /// - `Sql` with code 10: it ran for so long that the old pages it pinned exceeded
    ///   [`NodeBuilder::old_pages_memory`](crate::NodeBuilder::old_pages_memory);
    /// - `Type`: the number of parameters is wrong, or a value has the wrong type;
    /// - `Closed`: the node has stopped.
    pub fn query<T>(
        &self,
        sql: &str,
        params: impl Params,
        mut f: impl FnMut(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut results = Vec::new();
        self.read(sql, &params, &mut |row| {
            results.push(f(row)?);
            Ok(())
        })?;
        Ok(results)
    }

    /// Runs one statement and passes each of its rows to `f`. Returns the columns, even if there are no rows.
    ///
    /// # Errors
    /// As [`Reader::query`].
    pub fn for_each(
        &self,
        sql: &str,
        params: impl Params,
        mut f: impl FnMut(&Row<'_>) -> Result<()>,
    ) -> Result<Arc<[Column]>> {
        self.read(sql, &params, &mut f)
    }

    /// Like [`Reader::for_each`], for a callback with an error type of its own.
    ///
    /// # Errors
    /// The error of `f`, which ends the statement, or as [`Reader::query`].
    pub fn try_for_each<E: From<Error>>(
        &self,
        sql: &str,
        params: impl Params,
        mut f: impl FnMut(&Row<'_>) -> Result<(), E>,
    ) -> Result<Arc<[Column]>, E> {
        let mut own = None;
        let outcome = self.for_each(sql, params, |row| {
            f(row).map_err(|error| {
                own = Some(error);
                Error::new(ErrorKind::Closed, "the callback has failed")
            })
        });
        own.map_or_else(|| Ok(outcome?), Err)
    }

    /// Runs one statement and returns its only row.
    ///
    /// # Errors
    /// As [`Reader::query`]. `RowCount`: there is no row, or more than one.
    pub fn query_one<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<T> {
        self.query_optional(sql, params)?.ok_or_else(local::no_row)
    }

    /// Runs one statement and returns its only row, if there is one.
    ///
    /// # Errors
    /// As [`Reader::query`]. `RowCount`: there is more than one row.
    pub fn query_optional<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<Option<T>> {
        let mut only = None;
        self.read(sql, &params, &mut |row| match only {
            Some(_) => Err(local::several_rows()),
            None => {
                only = Some(T::from_row(row)?);
                Ok(())
            }
        })?;
        Ok(only)
    }

    /// Watches a query. The [`Watch`] returns its rows, and returns them again whenever a write through any node
    /// changes them.
    ///
    /// # Errors
    /// `Type`: the number of parameters is wrong. `Busy`: the node already has 10,000 watches. `Closed`: the node has
    /// stopped. `Sql`: the statement can never return rows, because it writes, has a syntax error or is not a single
    /// query. Other query errors, such as a missing table, are delivered as results of the watch.
    pub fn watch(&self, sql: &str, params: impl Params) -> Result<Watch> {
        let live = Reader {
            snapshot: None,
            ..self.clone()
        };
        Watch::new(&live, sql, &params)
    }

    /// Subscribes to the changes that this node applies to the database from now on.
    pub fn changes(&self) -> Changes {
        Changes::new(self.shared.clone(), self.database.clone())
    }

    /// Returns a local reader for the thread of a task. Queries that may take longer than microseconds are
    /// refused before they start (see [`is_too_long`]), and should be run with [`Reader::timed`].
    #[cfg(feature = "tokio")]
    pub(crate) fn short(&self) -> Reader {
        Reader {
            pace: Pace::Short,
            ..self.local()
        }
    }

    /// Returns a reader for a blocking thread. It times each query to decide whether the next run can be inline.
    #[cfg(feature = "tokio")]
    pub(crate) fn timed(&self) -> Reader {
        Reader {
            pace: Pace::Timed,
            ..self.clone()
        }
    }

    /// Runs a read of `sql` on the node's read threads, when it gets its turn. A panic propagates to the task.
    #[cfg(feature = "tokio")]
    pub(crate) async fn in_turn<T: Send + 'static>(
        &self,
        sql: &str,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        self.shared.gate.check_process()?;
        let (threads, _held) = (&self.shared.read_threads, local::clock::hold());
        let result = threads.run(&self.database.name, sql, read).await?;
        Ok(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    /// Returns whether a query runs here without waiting for another node.
    #[cfg(feature = "tokio")]
    pub(crate) fn stays_local(&self) -> bool {
        let is_admitted = || self.shared.admit(Need::Any) == crate::freshness::Verdict::Now;
        self.snapshot.is_some() || self.need == Need::Any && is_admitted()
    }

    /// Returns a local reader that reads this head, if there is one.
    #[cfg(feature = "tokio")]
    pub(crate) fn on(&self, head: Option<Head>) -> Reader {
        Reader {
            head,
            ..self.local()
        }
    }

    /// Waits until [`Reader::on`] is fresh enough for this reader, and returns its argument.
    #[cfg(feature = "tokio")]
    pub(crate) async fn confirmed(&self) -> Result<Option<Head>> {
        if self.snapshot.is_some() {
            return Ok(None);
        }
        let database = Some(&self.database.name[..]);
        let head = (self.shared)
            .wait_to_read_async(database, self.need, self.timeout)
            .await?;
        self.check_has_data().map(|()| head)
    }

    fn check_has_data(&self) -> Result<()> {
        if self.is_sent_away() {
            let message = "this node does not replicate data";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }

    fn is_sent_away(&self) -> bool {
        self.need == Need::Any && self.shared.sends_away(Need::Any)
    }

    fn read(&self, sql: &str, params: &dyn Params, take: Take<'_>) -> Outcome {
        let bindings = params.bindings()?;
        self.shared.check_not_stopped()?;
        if let Some(snapshot) = &self.snapshot {
            let version = snapshot.version()?;
            return self.with_connection(|connection| {
                connection.read_version(version, sql, &bindings, self.pace, take)
            })?;
        }
        // A short query runs on a task, which has waited already and must not block.
        let (may_block, mut head) = (self.pace != Pace::Short, self.head.clone());
        if may_block && head.is_none() {
            let database = Some(&self.database.name[..]);
            let waited = self.shared.wait_to_read(database, self.need, self.timeout);
            let needs_leader =
                (waited.as_ref()).is_err_and(|it| it.kind() == ErrorKind::Unsupported);
            if (needs_leader || self.is_sent_away()) && self.is_query(sql)? {
                let outcome = leader::read(&self.leader, sql, params, take);
                self.shared.note_forwarded();
                return outcome;
            }
            // Only queries can be forwarded, and a local read does not fail for being behind.
            head = if needs_leader && self.need == Need::Any {
                None
            } else {
                waited?
            };
        }
        self.with_connection(|connection| match &head {
            None => connection.read(&self.database, sql, &bindings, self.pace, take),
            Some(head) => {
                let timeout = may_block.then_some(self.timeout);
                connection.read_head((head, timeout), sql, &bindings, self.pace, take)
            }
        })?
    }

    /// Runs one statement on the local data. Also returns its read set, unless it could not start.
    fn read_with_read_set(
        &self,
        sql: &str,
        params: &dyn Params,
        take: Take<'_>,
    ) -> (Outcome, Option<ReadSet>) {
        let read = params.bindings().and_then(|bindings| {
            self.with_connection(|connection| {
                connection.read_with_read_set(&self.database, sql, &bindings, self.pace, take)
            })
        });
        match read {
            Ok((outcome, read_set)) => (outcome, Some(read_set)),
            Err(error) => (Err(error), None),
        }
    }

    /// Runs `work` with a connection that the reader's interrupter can cancel.
    fn with_connection<T>(&self, work: impl FnOnce(&mut Connection) -> T) -> Result<T> {
        let mut connection = self.connection()?;
        let running = (self.interrupter.as_ref())
            .map(|interrupter| interrupter.begin(connection.interrupt_handle()));
        let done = work(&mut connection);
        let interrupted = running.is_some_and(|running| running.end());
        if connection.settle() && !interrupted {
            self.keep(connection);
        }
        Ok(done)
    }

    /// Returns whether a statement is read-only and leaves no state on its connection.
    ///
    /// # Errors
    /// It writes, or cannot be prepared.
    #[doc(hidden)]
    pub fn is_query(&self, sql: &str) -> Result<bool> {
        let mut connection = self.connection()?;
        let is_query = connection.is_query(&self.database, sql);
        self.keep(connection);
        is_query
    }

    /// Returns an idle connection, or a new one.
    fn connection(&self) -> Result<Connection> {
        let idle = lock(&self.database.idle).pop();
        match idle {
            Some(connection) => Ok(connection),
            None if self.pace == Pace::Short => Err(connection::too_long()),
            None => warm_up(&self.database.name, || {
                Connection::open(&self.shared, &self.database)
            }),
        }
    }

    fn keep(&self, mut connection: Connection) {
        connection.idle_sweeps = 0;
        let mut idle = lock(&self.database.idle);
        if idle.len() < IDLE_MIN || self.shared.has_spare_memory() {
            idle.push(connection);
        }
    }
}

/// Only the reads of tasks take turns.
#[cfg(not(feature = "tokio"))]
fn warm_up<T>(_database: &[u8], work: impl FnOnce() -> T) -> T {
    work()
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("database", &self.database.name)
            .field("need", &self.need)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}
