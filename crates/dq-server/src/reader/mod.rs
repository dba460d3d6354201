//! Reads in the program's own process.
//!
//! ```text
//!   Reader::query ─▶ is it the newest? ──▶ idle connection ─▶ SQLite, on this thread ─▶ rows
//!                     │ not known             (connection.rs)        │
//!                     ▼                                              ▼
//!            event loop: asks for all that wait      newest version, shared and immutable
//!                     │ the leader runs C dqlite
//!                     ▼
//!            connection to the leader (leader.rs)
//! ```
//!
//! A version that is committed and applied here is shared by all threads (`shared.rs`), so a query needs the event
//! loop only to find out whether a newer one may exist elsewhere. Writers never wait for a reader.
//!
//! Invariants:
//! - The event loop's answer comes before the version is taken, so the version is new enough.
//! - A query does not see the state that earlier queries have left in its connection.
//!
//! Left out: transactions over several queries, and writing.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dq_client::{Column, Config, ErrorKind, FromRow, MemStore, Params, Pool, Result, Row, local};

pub use changes::Changes;
#[cfg(feature = "tokio")]
pub(crate) use connection::is_too_long;
use connection::{Connection, Noted, Pace};
#[cfg(feature = "tokio")]
pub(crate) use interrupter::EndOnDrop;
pub use interrupter::Interrupter;
use leader::Members;
use shared::{Database, Shared};
#[cfg(feature = "tokio")]
pub use stream::WatchStream;
pub use watch::Watch;

use crate::io::mailbox::Mail;
use crate::io::threads::lock;

mod changes;
mod connection;
mod interrupter;
mod leader;
#[cfg(feature = "tokio")]
mod long_run;
mod point_read;
pub(crate) mod shared;
#[cfg(feature = "tokio")]
mod stream;
mod sum;
mod watch;

/// Connections that are kept for each database; while more threads read, others are opened for them.
const IDLE_MAX: usize = 16;

/// Default time that a read waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Gets the rows of a statement, up to its first error.
type Take<'a> = &'a mut dyn FnMut(&Row<'_>) -> Result<()>;

/// The columns of a statement that has run, or its error.
type Outcome = Result<Arc<[Column]>>;

/// Reads a database of a running node in this process: SQL on the calling thread, without a connection to the leader.
///
/// A query sees everything that was acknowledged to any client of the cluster before it began, on followers too. For
/// that a follower asks the leader, and the leader is confirmed by a majority, as for clients: one round trip, which
/// all queries that wait at the same time share. A leader with [leases](crate::ReadMode::Lease), or the only voter,
/// needs no round trip. [`Reader::at_most`] and [`Reader::local`] need fewer or none, and may miss the newest
/// changes. If the leader runs C dqlite, it does not support these requests: it runs the query itself, over a
/// connection, and other statements than queries fail.
///
/// [`NodeBuilder::statement_timeout`](crate::NodeBuilder::statement_timeout) does not apply: queries run on the
/// program's own threads. Clones are cheap and share their connections. From asynchronous code, call it where
/// blocking is allowed, as with tokio's `spawn_blocking`; [`Reader::local`] never waits for the network.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
/// let node = dq_server::Node::builder(dir.path()).id(1).address(address).start()?;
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
    freshness: Freshness,
    timeout: Duration,
    interrupter: Option<Interrupter>,
    pace: Pace,
    leader: Pool,
}

/// Opens readers of all databases of a node. Clones are cheap, and stay valid after the node has stopped.
#[derive(Debug, Clone)]
pub struct Readers {
    shared: Arc<Shared>,
    /// Settings of the connections to the leader.
    config: Arc<Config>,
    known: Arc<[String]>,
}

impl Readers {
    pub(crate) fn new(shared: Arc<Shared>, config: Config, known: Vec<String>) -> Readers {
        Readers {
            shared,
            config: Arc::new(config),
            known: known.into(),
        }
    }

    /// See [`Node::pool`](crate::Node::pool).
    pub(crate) fn pool(&self, database: &str) -> Pool {
        let store = Members {
            store: MemStore::new(self.known.iter().cloned()),
            shared: self.shared.clone(),
        };
        Config::clone(&self.config).connect_lazy(store, database)
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Returns the addresses of nodes that may know the leader, this one's first.
    #[doc(hidden)]
    pub fn known(&self) -> &[String] {
        &self.known
    }

    /// See [`Node::reader`](crate::Node::reader).
    ///
    /// # Errors
    /// The name is not valid for a database, or the node has stopped.
    pub fn open(&self, database: &str) -> Result<Reader> {
        let name = database.as_bytes().to_vec().into();
        let answer = self.shared.mailbox.ask(|reply| Mail::Reader(name, reply));
        let found = answer.recv().map_err(|_| self.shared.stopped())?;
        Reader::open(self.shared.clone(), found, self.pool(database))
    }
}

#[derive(Debug, Clone, Copy)]
enum Freshness {
    /// Everything that is applied here.
    Local,
    /// Everything that was acknowledged this long before the read; zero for a linearizable one.
    AtMost(Duration),
}

impl Reader {
    /// Returns a reader with a first connection, which SQLite refuses for some names.
    fn open(shared: Arc<Shared>, database: Arc<Database>, leader: Pool) -> Result<Reader> {
        let connection = Connection::open(&shared, &database)?;
        let reader = Reader {
            shared,
            database,
            freshness: Freshness::AtMost(Duration::ZERO),
            timeout: TIMEOUT,
            interrupter: None,
            pace: Pace::Free,
            leader,
        };
        reader.keep(connection);
        Ok(reader)
    }

    /// Returns a reader whose queries may miss changes that were acknowledged less than `age` before they began. It
    /// asks the leader only if no reader of this node has done so within this time.
    #[must_use = "this reader stays as it is"]
    pub fn at_most(&self, age: Duration) -> Reader {
        Reader {
            freshness: Freshness::AtMost(age),
            ..self.clone()
        }
    }

    /// Returns a reader of this node's data, however old: on a follower that is cut off, as old as the last contact.
    /// It sends no requests, so it works without a leader.
    #[must_use = "this reader stays as it is"]
    pub fn local(&self) -> Reader {
        Reader {
            freshness: Freshness::Local,
            ..self.clone()
        }
    }

    /// Returns a reader that waits this long for a leader; 10 s unless set.
    #[must_use = "this reader stays as it is"]
    pub fn timeout(&self, timeout: Duration) -> Reader {
        Reader {
            timeout,
            ..self.clone()
        }
    }

    /// As [`Reader::interrupter`], unless the reader has one already.
    #[cfg(feature = "tokio")]
    pub(crate) fn or_interrupter(&self, interrupter: &Interrupter) -> Reader {
        match self.interrupter {
            Some(_) => self.clone(),
            None => self.interrupter(interrupter),
        }
    }

    /// Returns a reader whose queries another thread can end through this interrupter. They then fail with code 9.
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
    /// The statement or `f` fails. Of the kinds of [`dq_client::ErrorKind`]:
    ///
    /// - `NoLeader`: no leader has confirmed in time that the data are new enough. A spare gets no data, so there only
    ///   [`Reader::local`] works;
    /// - `Unsupported`: the leader is a node of C dqlite, and the statement is not a query;
    /// - `Sql` with code 8: the statement writes; with code 10: it has lasted so long that the old pages kept for it
    ///   exceed [`NodeBuilder::old_pages_memory`](crate::NodeBuilder::old_pages_memory);
    /// - `Type`: the number of parameters is wrong, or a value is of another type;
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

    /// Runs one statement and passes each of its rows to `f`. Returns the columns, which a result without rows has as
    /// well.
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

    /// Watches a query: the program gets its rows, and again whenever they have changed, on whichever node. See
    /// [`Watch`].
    ///
    /// # Errors
    /// `Type`: the number of parameters is wrong. `Busy`: the node has 10,000 watches. `Closed`: the node has stopped.
    /// `Sql`: the statement can never return rows here, as it writes, has a syntax error, or is not a single query. Other
    /// errors of the query, such as a missing table, are results of the watch.
    pub fn watch(&self, sql: &str, params: impl Params) -> Result<Watch> {
        Watch::new(self, sql, &params)
    }

    /// Returns a value that wakes when this node has applied a change to the database, from now on.
    pub fn changes(&self) -> Changes {
        Changes::new(self.shared.clone(), self.database.clone())
    }

    /// Returns a reader of what is here for the thread of a task: queries that may take longer than microseconds are
    /// refused before they start (see [`is_too_long`]), and are for [`Reader::timed`].
    #[cfg(feature = "tokio")]
    pub(crate) fn short(&self) -> Reader {
        Reader {
            pace: Pace::Short,
            ..self.local()
        }
    }

    /// Returns a reader for a thread that may block. The time that a query takes decides whether the next one can be
    /// short.
    #[cfg(feature = "tokio")]
    pub(crate) fn timed(&self) -> Reader {
        Reader {
            pace: Pace::Timed,
            ..self.clone()
        }
    }

    /// Returns when [`Reader::local`] sees what this reader has to.
    #[cfg(feature = "tokio")]
    pub(crate) async fn confirmed(&self) -> Result<()> {
        match self.freshness {
            Freshness::AtMost(age) => self.shared.confirmed(age, self.timeout).await,
            Freshness::Local => Ok(()),
        }
    }

    fn read(&self, sql: &str, params: &dyn Params, take: Take<'_>) -> Outcome {
        let bindings = params.bindings()?;
        self.shared.check_running()?;
        if let Freshness::AtMost(age) = self.freshness
            && let Err(error) = self.shared.confirm(age, self.timeout)
        {
            return if error.kind() == ErrorKind::Unsupported && self.is_query(sql)? {
                leader::read(&self.leader, sql, params, take)
            } else {
                Err(error)
            };
        }
        self.with_connection(|connection| {
            connection.read(&self.database, sql, &bindings, self.pace, take)
        })?
    }

    /// Runs one statement on what is here, and returns what it has read, unless it did not begin.
    fn read_noted(
        &self,
        sql: &str,
        params: &dyn Params,
        take: Take<'_>,
    ) -> (Outcome, Option<Noted>) {
        let read = params.bindings().and_then(|bindings| {
            self.with_connection(|connection| {
                connection.read_noted(&self.database, sql, &bindings, self.pace, take)
            })
        });
        match read {
            Ok((outcome, noted)) => (outcome, Some(noted)),
            Err(error) => (Err(error), None),
        }
    }

    /// Lends a connection, whose statements the reader's interrupter can end.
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

    /// Returns whether a statement only reads, and leaves nothing behind.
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
            None => Connection::open(&self.shared, &self.database),
        }
    }

    fn keep(&self, connection: Connection) {
        let mut idle = lock(&self.database.idle);
        if idle.len() < IDLE_MAX {
            idle.push(connection);
        }
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("database", &self.database.name)
            .field("freshness", &self.freshness)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}
