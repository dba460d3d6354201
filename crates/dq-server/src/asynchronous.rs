//! The async API for applications on tokio.
//!
//! ```text
//!   Database ── read() ──▶ AsyncReader ── confirmed by the leader? ─▶ SQLite: short reads on the task's thread,
//!       │                                                             others in turn on read threads
//!       └────── leader() ─▶ AsyncPool ── the client protocol ──▶ the leader, wherever it is
//! ```
//!
//! A read does not occupy a thread while it waits for the leader.

use std::time::Duration;

use dq_client::internals::local::{self, Owned, blocking};
use dq_client::{
    AsyncConnection, AsyncPool, AsyncTransaction, Batch, BatchResults, DatabaseInfo, Done, Error,
    ErrorKind, FromRow, MigrateError, Migration, Params, Pool, Result,
};
use tokio::task::coop;

use crate::freshness::Need;
use crate::handle::ready::POLL_INTERVAL;
use crate::handle::{Node, NodeBuilder, StartError, StopError};
use crate::reader::{CancelOnDrop, Changes, Reader, RowStream, Watch, is_too_long};

/// A database in the cluster. Reads run in this process and writes run on the leader. Created by [`Node::database`].
///
/// Requires the `tokio` feature.
///
/// Clones share their connections, so a web service can keep one in its application state.
///
/// ```
/// use dq_client::Error;
/// use dq_server::Node;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::temporary()?;
/// let db = node.database("bank")?;
///
/// db.execute("CREATE TABLE account (id INTEGER PRIMARY KEY, amount INTEGER)", ()).await?;
/// db.execute("INSERT INTO account VALUES (1, 50)", ()).await?;
/// let left = db
///     .transaction(async |tx| {
///         let amount: i64 = tx.query_one("SELECT amount FROM account WHERE id = ?", (1,)).await?;
///         tx.execute("UPDATE account SET amount = ? WHERE id = ?", (amount - 10, 1)).await?;
///         Ok::<_, Error>(amount - 10)
///     })
///     .await?;
///
/// let accounts: Vec<(i64, i64)> = db.read().query("SELECT id, amount FROM account", ()).await?;
/// assert_eq!(accounts, [(1, left)]);
/// node.stop_async().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Rows as structs
///
/// The derive needs `dq_client` in scope, so import `self` too. Fields are matched to columns by name. A missing column is an error, even for an `Option`, unless the field has `#[dq(default)]`.
/// `Json<T>` stores any serde type as JSON text, and needs the `serde_json` feature.
///
/// ```rust
/// use dq_server::Database;
/// use dq_server::dq_client::{self, FromRow, Json, Result};
///
/// #[derive(FromRow)]
/// struct Customer {
///     #[dq(rename = "owner")]
///     name: String,
///     accounts: Json<Vec<i64>>,
///     #[dq(default)]
///     remark: Option<String>,
/// }
///
/// async fn customers(db: &Database, names: &[&str]) -> Result<Vec<Customer>> {
///     // `json_each` turns one parameter into a list for IN.
///     let sql = "SELECT owner, json_group_array(id) AS accounts FROM account
///                WHERE owner IN (SELECT value FROM json_each(?)) GROUP BY owner";
///     db.read().query(sql, (Json(names),)).await
/// }
/// ```
///
/// # Failed writes
///
/// ```rust
/// use dq_server::Database;
/// use dq_server::dq_client::Outcome;
///
/// /// Returns the message to show to the user.
/// async fn withdraw(db: &Database, id: i64, amount: i64) -> String {
///     let sql = "UPDATE account SET balance = balance - ? WHERE id = ?";
///     match db.execute(sql, (amount, id)).await {
///         Ok(_) => "Done.".to_owned(),
///         Err(error) => match error.outcome() {
///             Outcome::Done => "Done.".to_owned(),
///             Outcome::NotDone => format!("Nothing was withdrawn: {error}"),
///             Outcome::Unknown => "Check your balance before you try again.".to_owned(),
///         },
///     }
/// }
/// ```
///
/// By default, a call gets ten attempts, and a locked database is retried for at most 5 s. A write waits longer for a statement that is still running, such as that of a migration: after 54 s, which is nine tenths of
/// `request_timeout`, it fails as `Busy` and `NotDone`, and the error names that statement. A failed `execute` of several statements is `Unknown` in any case, so prefer a batch.
/// A write waits up to 30 s for a connection to the leader (`acquire_timeout`).
///
/// # Snapshots and streams
///
/// ```rust
/// use std::io::Write;
///
/// use dq_server::Database;
/// use dq_server::dq_client::Result;
///
/// /// Writes a report whose total agrees with its rows.
/// async fn report(db: &Database, out: &mut impl Write) -> Result<()> {
///     let snapshot = db.read().snapshot().await?;
///     let total: i64 = snapshot.query_one("SELECT coalesce(sum(balance), 0) FROM account", ()).await?;
///     writeln!(out, "total: {total}")?;
///
///     let mut rows = snapshot.stream::<(i64, i64)>("SELECT id, balance FROM account", ());
///     while let Some(row) = rows.next().await {
///         let (id, balance) = row?;
///         writeln!(out, "{id}: {balance}")?;
///     }
///     Ok(())
/// }
/// ```
///
/// # Read levels
///
/// A read can trade freshness for speed:
///
/// ```rust
/// use std::time::Duration;
///
/// use dq_server::Database;
/// use dq_server::dq_client::Result;
///
/// async fn totals(db: &Database) -> Result<[i64; 3]> {
///     let sql = "SELECT coalesce(sum(balance), 0) FROM account";
///     let latest = db.read().query_one(sql, ()).await?;
///     let recent = db.read().at_most(Duration::from_millis(100)).query_one(sql, ()).await?;
///     let local = db.read().local().query_one(sql, ()).await?;
///     Ok([latest, recent, local])
/// }
/// ```
///
/// # Waiting for a change
///
/// ```rust
/// use dq_server::Database;
/// use dq_server::dq_client::Result;
///
/// /// Waits until an account holds at least `target`, without polling.
/// async fn wait_for_balance(db: &Database, id: i64, target: i64) -> Result<()> {
///     let mut watch = db.watch("SELECT balance FROM account WHERE id = ?", (id,))?;
///     loop {
///         let balances: Vec<i64> = watch.next().await?;
///         if balances.iter().any(|balance| *balance >= target) {
///             return Ok(());
///         }
///     }
/// }
/// ```
///
/// # Optimistic updates
///
/// To compute a write in Rust, use an optimistic update. Read without a lock, and let the batch check that what you read still holds:
///
/// ```rust
/// use dq_server::Database;
/// use dq_server::dq_client::{Batch, ErrorKind, Result};
///
/// async fn pay_interest(db: &Database, key: &str, id: i64, interest: fn(i64) -> i64) -> Result<()> {
///     loop {
///         let seen: i64 = db.read().query_one("SELECT balance FROM account WHERE id = ?", (id,)).await?;
///         let amount = interest(seen);
///
///         let mut batch = Batch::new();
///         let sql = "UPDATE account SET balance = ? WHERE id = ? AND balance = ?";
///         batch.execute_one(sql, (seen + amount, id, seen));
///         batch.execute("INSERT INTO payment VALUES (?, ?, ?)", (key, id, amount));
///         match db.batch(batch).await {
///             // Another writer has changed the balance, so start again.
///             Err(error) if error.kind() == ErrorKind::RowCount => {}
///             result => return result.map(drop),
///         }
///     }
/// }
/// ```
///
/// # An outbox
///
/// To pass changes on to another system, let a trigger record them in the same transaction:
///
/// ```sql
/// CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, change TEXT NOT NULL);
/// CREATE TRIGGER balance_changed AFTER UPDATE OF balance ON account BEGIN
///     INSERT INTO outbox (change) VALUES (json_object('id', new.id, 'balance', new.balance));
/// END;
/// ```
///
/// A migration that rebuilds a table drops its triggers, as in SQLite, so it has to create them again. One instance at a time sends
/// the rows on. After a failover, some may be sent twice, which the receiver can tell by their ids.
///
/// ```rust
/// use std::time::Duration;
///
/// use dq_server::dq_client::Result;
/// use dq_server::{Database, Node};
///
/// /// Sends each change at least once, in order. Run it on every instance.
/// async fn relay(node: &Node, send: impl AsyncFn(i64, &str) -> Result<()>) -> Result<()> {
///     node.single("outbox", async |lease| {
///         let db = lease.database("bank")?;
///         while let Err(error) = send_changes(&db, &send).await {
///             log::warn!("the outbox has to wait: {error}");
///             tokio::time::sleep(Duration::from_secs(1)).await;
///         }
///         Ok(())
///     })
///     .await
/// }
///
/// async fn send_changes(db: &Database, send: impl AsyncFn(i64, &str) -> Result<()>) -> Result<()> {
///     let mut oldest = db.watch("SELECT id, change FROM outbox ORDER BY id LIMIT 500", ())?;
///     loop {
///         let changes: Vec<(i64, String)> = oldest.next().await?;
///         for (id, change) in &changes {
///             send(*id, change).await?;
///         }
///         if let Some((last, _)) = changes.last() {
///             db.idempotent().execute("DELETE FROM outbox WHERE id <= ?", (last,)).await?;
///         }
///     }
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Database {
    reader: AsyncReader,
    leader: AsyncPool,
}

impl Database {
    pub(crate) fn new(reader: Reader, leader: Pool) -> Database {
        Database {
            reader: reader.into(),
            leader: leader.into(),
        }
    }

    /// Returns a reader of this node's copy. On leaders and followers alike, its queries see every write acknowledged
    /// before they started.
    pub fn read(&self) -> &AsyncReader {
        &self.reader
    }

    /// Returns the pool of connections to the leader. Use it for writes that return rows, for prepared statements, and
    /// for anything else that needs a connection.
    pub fn leader(&self) -> &AsyncPool {
        &self.leader
    }

    /// Runs one or more statements that return no rows, on the leader.
    ///
    /// # Errors
    /// As [`AsyncPool::execute`].
    pub fn execute(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Done>> + Send {
        self.leader.execute(sql, params)
    }

    /// Runs a [`Batch`] on the leader as one write transaction, in a single request. Prefer this to
    /// [`Database::transaction`], which blocks other writers during each of its round trips.
    ///
    /// # Errors
    /// As [`AsyncPool::batch`].
    pub async fn batch(&self, batch: Batch) -> Result<BatchResults> {
        self.leader.batch(batch).await
    }

    /// Runs a write transaction on the leader. See [`AsyncPool::transaction`]. It is retried only if it definitely did
    /// not take effect, and `f` may therefore run more than once.
    ///
    /// # Errors
    /// The error from `f`, or from the last attempt.
    pub async fn transaction<T, E, F>(&self, f: impl FnMut(AsyncConnection) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.leader.transaction(f).await
    }

    /// Begins a write transaction on the leader; see [`AsyncPool::begin`].
    ///
    /// # Errors
    /// As [`AsyncPool::begin`].
    pub async fn begin(&self) -> Result<AsyncTransaction> {
        self.leader.begin().await
    }

    /// Returns a handle for idempotent writes, which are also retried when their outcome is unknown.
    #[must_use = "this database stays as it is"]
    pub fn idempotent(&self) -> Database {
        Database {
            reader: self.reader.clone(),
            leader: self.leader.idempotent(),
        }
    }

    /// Applies the pending migrations and returns how many there were. Every node may call this at startup, since each
    /// migration is applied exactly once.
    ///
    /// # Errors
    /// As [`Pool::migrate`](dq_client::Pool::migrate).
    pub async fn migrate(&self, migrations: &[Migration]) -> Result<usize, MigrateError> {
        self.leader.migrate(migrations).await
    }

    /// Watches a query. [`Watch::next`] returns its rows, and returns them again whenever a write through any node
    /// changes them.
    ///
    /// ```no_run
    /// # async fn show(db: dq_server::Database) -> dq_client::Result<()> {
    /// let mut notes = db.watch("SELECT text FROM note WHERE tag = ?", ("home",))?;
    /// loop {
    ///     let texts: Vec<String> = notes.next().await?;
    ///     println!("{texts:?}");
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Reader::watch`].
    pub fn watch(&self, sql: &str, params: impl Params) -> Result<Watch> {
        self.reader.watch(sql, params)
    }

    /// Subscribes to the changes that this node applies to the database from now on.
    pub fn changes(&self) -> Changes {
        self.reader.reader.changes()
    }
}

/// A [`Reader`] for tasks on tokio: reads a database in this process. Part of a [`Database`].
///
/// Requires the `tokio` feature.
///
/// A lookup by row id or unique key runs on the task's thread if it took less than 100 µs last time. Other queries take turns
/// on the node's read threads, and are interrupted if their future is dropped.
#[derive(Debug, Clone)]
pub struct AsyncReader {
    reader: Reader,
    /// The reader used on the task's thread.
    short: Reader,
}

impl AsyncReader {
    /// Returns a reader with bounded staleness: its queries may miss writes acknowledged less than `age` before they
    /// started. See [`Reader::at_most`].
    #[must_use = "this reader stays as it is"]
    pub fn at_most(&self, age: Duration) -> AsyncReader {
        self.reader.at_most(age).into()
    }

    /// Returns a reader of this node's data, however stale it is. See [`Reader::local`].
    #[must_use = "this reader stays as it is"]
    pub fn local(&self) -> AsyncReader {
        self.reader.local().into()
    }

    /// Returns a reader that waits this long for a leader. The default is 10 s.
    #[must_use = "this reader stays as it is"]
    pub fn timeout(&self, timeout: Duration) -> AsyncReader {
        self.reader.timeout(timeout).into()
    }

    /// Returns a reader whose queries all see the same version of the database; see [`Reader::snapshot`].
    ///
    /// # Errors
    /// As [`Reader::snapshot`].
    pub async fn snapshot(&self) -> Result<AsyncReader> {
        Ok(self.reader.snapshot_async().await?.into())
    }

    /// Starts one statement, and returns its rows as a stream. The query stays only about 2 MB or four rows ahead of you, so a result of any
    /// size takes little memory.
    ///
    /// Until it ends or is dropped, the stream has a thread, and keeps its version as a [snapshot](Reader::snapshot) does. That version is
    /// chosen at some point before the first row, so stream from a snapshot if later writes must not appear.
    pub fn stream<T: FromRow>(&self, sql: &str, params: impl Params) -> RowStream<T> {
        RowStream::start(&self.reader, sql, local::owned(sql, &params))
    }

    /// Watches a query; see [`Reader::watch`].
    ///
    /// # Errors
    /// As [`Reader::watch`].
    pub fn watch(&self, sql: &str, params: impl Params) -> Result<Watch> {
        self.reader.watch(sql, params)
    }

    /// Runs one statement and returns its rows.
    ///
    /// # Errors
    /// As [`Reader::query`].
    pub fn query<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Vec<T>>> + Send {
        self.run(sql, local::owned(sql, &params), |reader, sql, values| {
            reader.query(sql, values, T::from_row)
        })
    }

    /// Runs one statement and returns its only row.
    ///
    /// # Errors
    /// As [`Reader::query_one`].
    pub fn query_one<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<T>> + Send {
        self.run(sql, local::owned(sql, &params), |reader, sql, values| {
            reader.query_one(sql, values)
        })
    }

    /// Runs one statement and returns its only row, if there is one.
    ///
    /// # Errors
    /// As [`Reader::query_optional`].
    pub fn query_optional<T: FromRow + Send + 'static>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> impl Future<Output = Result<Option<T>>> + Send {
        self.run(sql, local::owned(sql, &params), |reader, sql, values| {
            reader.query_optional(sql, values)
        })
    }

    /// Runs queries on this thread if they are known to be short.
    ///
    /// # Errors
    /// The queries may take longer than microseconds. Run them on a blocking thread with the returned reader, which
    /// times them to find out whether later runs can be inline.
    #[doc(hidden)]
    #[expect(clippy::result_large_err, reason = "the inner result is as large")]
    pub async fn at_once<T>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T>,
    ) -> Result<Result<T>, Reader> {
        let head = match self.reader.confirmed().await {
            // The leader runs C dqlite or this node is left behind, so the query has to be forwarded.
            Err(error) if error.kind() == ErrorKind::Unsupported => return Err(self.blocking()),
            Err(error) => return Ok(Err(error)),
            Ok(head) => head,
        };
        // The local data is now recent enough.
        let read = match head {
            None => read(&self.short),
            Some(_) => read(&self.short.on(head.clone())),
        };
        if read.as_ref().is_err_and(is_too_long) {
            return Err(self.reader.on(head).timed());
        }
        // Otherwise a task that only reads would never yield.
        coop::consume_budget().await;
        Ok(read)
    }

    /// Returns the reader to use on blocking threads.
    #[doc(hidden)]
    pub fn blocking(&self) -> Reader {
        self.reader.timed()
    }

    async fn run<T: Send + 'static>(
        &self,
        sql: &str,
        values: Result<Owned>,
        query: fn(&Reader, &str, &Owned) -> Result<T>,
    ) -> Result<T> {
        let values = values?;
        let reader = match self.at_once(|reader| query(reader, sql, &values)).await {
            Ok(outcome) => return outcome.map_err(local::of_read),
            Err(reader) => reader,
        };
        let (text, ending) = (sql.to_owned(), CancelOnDrop::default());
        let reader = reader.or_interrupter(&ending.0);
        let stays_local = reader.stays_local();
        let read = move || query(&reader, &text, &values);
        let outcome = if stays_local {
            self.reader.in_turn(sql, read).await?
        } else {
            blocking(read).await?
        };
        outcome.map_err(local::of_read)
    }
}

impl From<Reader> for AsyncReader {
    fn from(reader: Reader) -> AsyncReader {
        let short = reader.short();
        AsyncReader { reader, short }
    }
}

impl NodeBuilder {
    /// The async version of [`NodeBuilder::start`].
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`NodeBuilder::start`].
    pub async fn start_async(self) -> Result<Node, StartError> {
        let started = blocking(move || self.start()).await;
        started.unwrap_or_else(|error| Err(StartError::Io(std::io::Error::other(error))))
    }
}

impl Node {
    /// Waits without a timeout until the node is ready. See [`Node::wait_ready`]. The node logs what it is waiting for.
    ///
    /// Each call checks again, so within `tokio::time::timeout` it also serves as a readiness probe.
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Node::wait_ready`], except `NoLeader`.
    pub async fn ready(&self) -> Result<()> {
        let (shared, mut has_warned) = (self.readers().shared(), false);
        loop {
            match shared.wait_async(Need::Latest, ROUND).await {
                Err(error) if error.kind() == ErrorKind::NoLeader => {
                    // The node itself logs every other reason. Being a spare is only a problem for those who wait.
                    if shared.is_spare() && !std::mem::replace(&mut has_warned, true) {
                        log::warn!("node {}: {error}", self.id());
                    }
                }
                // The leader runs C dqlite, so readers forward their queries to it.
                Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        loop {
            if self.on_blocking_thread(Node::missing_voters).await? == 0 {
                return Ok(());
            }
            local::clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a handle to a database, which is created by its first write. Call this once and clone the handle.
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// The name is not a valid database name, or the node has stopped.
    pub fn database(&self, name: &str) -> Result<Database> {
        Ok(Database::new(self.reader(name)?, self.pool(name)))
    }

    /// The async version of [`Node::databases`].
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Node::databases`].
    pub async fn databases_async(&self) -> Result<Vec<DatabaseInfo>> {
        self.on_blocking_thread(Node::databases).await
    }

    /// The async version of [`Node::delete_database`]. Dropping the future does not cancel it.
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Node::delete_database`].
    pub async fn delete_database_async(&self, name: &str) -> Result<()> {
        let name = name.to_owned();
        (self.on_blocking_thread(move |node| node.delete_database(&name))).await
    }

    async fn on_blocking_thread<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Node) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // A forked child may wait for ever for a blocking thread.
        self.readers().shared().gate.check_process()?;
        let node = self.clone();
        blocking(move || call(&node)).await?
    }

    /// The async version of [`Node::stop`]. Dropping a node instead would block the thread until it has stopped.
    ///
    /// Requires the `tokio` feature.
    ///
    /// # Errors
    /// As [`Node::stop`].
    pub async fn stop_async(self) -> Result<(), StopError> {
        // A forked child may wait for ever for a blocking thread.
        let gate = &self.readers().shared().gate;
        gate.check_process().map_err(StopError::new)?;
        let stopped = blocking(move || self.stop()).await;
        stopped.unwrap_or_else(|error| Err(StopError::new(error)))
    }
}

/// The interval at which [`Node::ready`] retries.
const ROUND: Duration = Duration::from_secs(15);
