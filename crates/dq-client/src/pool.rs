//! The connection pool.
//!
//! ```text
//!   get() ── idle session, still usable ──────────────┐
//!     │ none, and fewer than `pool_size` open         ├──> Connection ── drop ──> idle, or closed
//!     ├── find the leader, OPEN ──────────────────────┘
//!     └── else wait for one to come back
//! ```
//!
//! On checkout, the pool checks the socket to see that the server has not closed it. A session that has been idle for
//! over a second also gets a health check, in which the server must confirm that it is still the leader, and lists the
//! members. A session returns to the pool only if it has no outstanding response, no open transaction, no changed
//! setting and no fatal error.
//!
//! [`Pool::execute`], [`Pool::query`] and [`Pool::transaction`] retry statements that are known to have had no effect
//! (see [`RetryPolicy`]). A write that loses its response first asks the leader whether it has committed. If even
//! that leaves the outcome unknown, the caller decides.

mod connection;
mod group;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

pub use self::connection::Connection;
use self::group::Idle;
pub use self::group::PoolGroup;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::gate::{Gate, Pass};
use crate::leader::{self, Connector, IsCancelled};
use crate::params::Params;
use crate::retry::{AttemptError, Attempts, RetryPolicy};
use crate::roster::{Contact, Greeting};
use crate::row::{FromRow, Row};
use crate::session::{Done, Session, no_row};
use crate::sql::Script;
use crate::store::NodeStore;
use crate::transaction::batch::{Batch, BatchRequest, BatchResults};
use crate::transaction::scope::{self, TransactionScope};
use crate::transaction::{Transaction, TxMode};

/// After this much idle time, the server must confirm that it is still the leader.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// After this long without a new connection, idle ones make room for it.
const MAKE_ROOM_AFTER: Duration = Duration::from_millis(250);

/// A thread-safe pool of connections to one database, which follows the leader and retries transient failures.
///
/// Cloning is cheap, and clones share the same connections.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
    retry: RetryPolicy,
}

struct Inner {
    group: Arc<PoolGroup>,
    connector: Arc<Connector>,
    /// The node that serves the sessions, if they are read-only and do not follow the leader.
    node: Option<String>,
    /// Clients in other languages use names that are not UTF-8.
    database: Vec<u8>,
    state: Mutex<State>,
    /// Signalled when a session comes back or is closed.
    returned: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Unused sessions, the most recently used one last.
    idle: Vec<Idle>,
    /// Number of sessions, including idle ones and those being opened.
    open: usize,
    /// Number of threads that wait for a session.
    waiters: usize,
}

impl State {
    /// Removes the idle sessions for which `is_old` holds, given the time of their last use.
    fn remove_oldest(&mut self, is_old: impl Fn(Instant) -> bool) -> Vec<Idle> {
        let count = self.idle.iter().take_while(|it| is_old(it.since)).count();
        self.open -= count;
        self.idle.drain(..count).collect()
    }
}

impl Pool {
    /// Creates a pool with the default settings for a database in the cluster whose members are in `store`. Use
    /// [`Config::connect`] for other settings.
    ///
    /// This finds the leader and opens the database, so configuration errors surface immediately.
    ///
    /// # Errors
    /// Fails if no leader is found in time or the database cannot be opened.
    pub fn connect(store: impl NodeStore + 'static, database: &str) -> Result<Pool> {
        Config::new().connect(store, database)
    }

    pub(crate) fn new(config: Config, store: impl NodeStore + 'static, database: &[u8]) -> Pool {
        PoolGroup::new(config.clone(), store, 0).pool(config, database)
    }

    fn in_group(
        group: &Arc<PoolGroup>,
        config: Config,
        database: &[u8],
        node: Option<String>,
    ) -> Pool {
        let retry = config.retry;
        let inner = Inner {
            group: Arc::clone(group),
            connector: group.discovery.connector(config),
            node,
            database: database.to_owned(),
            state: Mutex::default(),
            returned: Condvar::new(),
        };
        Pool {
            inner: Arc::new(inner),
            retry,
        }
    }

    /// Returns a handle to this pool for calls that are safe to execute twice. It shares the pool's connections, but
    /// also retries calls whose outcome is unknown.
    ///
    /// ```no_run
    /// # fn example(pool: &dq_client::Pool) -> dq_client::Result<()> {
    /// pool.idempotent().execute("UPDATE note SET text = ? WHERE id = ?", ("new", 7))?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "this returns a new handle and does not modify the pool"]
    pub fn idempotent(&self) -> Pool {
        Pool {
            inner: Arc::clone(&self.inner),
            retry: self.retry.idempotent(),
        }
    }

    /// Checks out a connection to the leader. Dropping it returns it to the pool.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Timeout`] if no connection becomes free in time, and [`ErrorKind::NoLeader`] if no leader
    /// is found in time. Also fails if the database cannot be opened.
    pub fn get(&self) -> Result<Connection> {
        self.get_unless(&|| false)
    }

    /// Like [`Pool::get`], but a cancellation ends the search for a leader.
    #[doc(hidden)]
    pub fn get_unless(&self, is_cancelled: IsCancelled<'_>) -> Result<Connection> {
        let _pass = self.enter()?;
        self.get_until(self.acquire_deadline(), is_cancelled)
    }

    /// Like [`Pool::get_unless`], for a call that has already [entered](Pool::enter).
    pub(crate) fn get_until(
        &self,
        deadline: Instant,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Connection> {
        // None of the caller's statements has been sent yet.
        self.find(deadline, is_cancelled)
            .map_err(|error| error.with_outcome(Outcome::NotDone))
    }

    pub(crate) fn acquire_deadline(&self) -> Instant {
        leader::deadline(self.config().acquire_timeout)
    }

    fn find(&self, deadline: Instant, is_cancelled: IsCancelled<'_>) -> Result<Connection> {
        loop {
            let mut connection = match self.take(deadline)? {
                Some(idle) => match self.confirm(idle) {
                    Some(connection) => connection,
                    None => continue,
                },
                None => match self.open(deadline, is_cancelled)? {
                    Ok(connection) => connection,
                    // The server has lost its leadership since the search.
                    Err(error) if error.ends_connection() && Instant::now() < deadline => {
                        log::debug!("open: {error}");
                        thread::sleep(self.config().backoff_min);
                        continue;
                    }
                    Err(error) => return Err(error),
                },
            };
            self.refresh(&mut connection);
            if !connection.is_closed() {
                return Ok(connection);
            }
        }
    }

    /// Executes one or more statements that return no rows; see [`Session::execute`].
    ///
    /// Statements that had no effect are retried according to [`Config::retry`].
    ///
    /// # Errors
    /// See [`Session::execute`]. SQL that begins a transaction without ending it is rejected, because the next call may
    /// get a different connection. So is a PRAGMA that changes a setting of the connection, unless other statements
    /// follow it in this call. It then applies only to those. Use [`Config::setup`] for settings that should last.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<Done> {
        self.retry(self.admit(sql)?, |connection| {
            Ok(connection.execute(sql, &params)?)
        })
    }

    /// Executes a query and maps each row with `f`. Pass [`FromRow::from_row`] to get values, tuples or structs.
    ///
    /// Statements that had no effect are retried according to [`Config::retry`], as is a SELECT whose connection was
    /// lost. Nothing is retried once the first row has been passed to `f`.
    ///
    /// ```no_run
    /// use dq_client::{FromRow, Pool};
    ///
    /// # fn example(pool: &Pool) -> dq_client::Result<()> {
    /// let lengths = pool.query("SELECT text FROM note", (), |row| {
    ///     Ok(row.get::<String>("text")?.len())
    /// })?;
    /// let all: Vec<(i64, String)> = pool.query("SELECT id, text FROM note", (), FromRow::from_row)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the error of the statement or of `f`.
    pub fn query<T>(
        &self,
        sql: &str,
        params: impl Params,
        mut f: impl FnMut(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.retry(self.admit(sql)?, |connection| {
            let rows = connection.query(sql, &params)?;
            let mut results = Vec::new();
            let mut is_seen = false;
            let done = rows.each(|row| {
                is_seen = true;
                results.push(f(row)?);
                Ok(())
            });
            match done {
                Ok(()) => Ok(results),
                Err(error) if is_seen => Err(AttemptError::Permanent(error)),
                Err(error) => Err(AttemptError::MaybeTransient(error)),
            }
        })
    }

    /// Executes a query that must return exactly one row. Retried like [`Pool::query`].
    ///
    /// # Errors
    /// See [`Session::query_one`].
    pub fn query_one<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<T> {
        self.query_optional(sql, params)?.ok_or_else(no_row)
    }

    /// Executes a query that must return at most one row. Retried like [`Pool::query`].
    ///
    /// # Errors
    /// See [`Session::query_optional`].
    pub fn query_optional<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<Option<T>> {
        self.retry(self.admit(sql)?, |connection| {
            Ok(connection.query_optional(sql, &params)?)
        })
    }

    /// Runs a [`Batch`] as one write transaction, in a single request. It is retried according to [`Config::retry`] if
    /// it had no effect.
    ///
    /// If the leader runs C dqlite, the statements are sent one by one, as in
    /// [`Pool::transaction`]. That is slower, but has the same results.
    ///
    /// # Errors
    /// If a statement fails or has an unexpected row count, the batch is rolled back, and [`Error::statement`] says
    /// which one it was. [`Error::outcome`] applies to the whole batch.
    pub fn batch(&self, batch: Batch) -> Result<BatchResults> {
        let (request, policy) = self.admit_batch(batch)?;
        self.retry(policy, |connection| Ok(request.run(connection)?))
    }

    /// Runs `f` in a write transaction, between `BEGIN IMMEDIATE` and `COMMIT`. If `f` returns an error, the
    /// transaction is rolled back.
    ///
    /// **`f` may run more than once.** Nothing takes effect before COMMIT, so after an earlier transient failure the
    /// whole transaction is retried according to `policy`. If COMMIT fails with an unknown outcome, only an
    /// [idempotent](RetryPolicy::idempotent) policy retries.
    ///
    /// # Errors
    /// Returns the error of the last attempt. Because of the rollback, errors from `f` report [`Outcome::NotDone`],
    /// unless an earlier attempt may have committed.
    pub fn transaction<T>(
        &self,
        policy: RetryPolicy,
        f: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.transaction_after(policy, |_| Ok(()), f)
    }

    /// Like [`Pool::transaction`], but each attempt first calls `prepare`, which may only change session state.
    pub(crate) fn transaction_after<T>(
        &self,
        policy: RetryPolicy,
        mut prepare: impl FnMut(&mut Session) -> Result<()>,
        mut f: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        scope::check(self.identity(), || true)?;
        self.retry(policy, |connection| {
            prepare(connection).map_err(|error| error.with_outcome(Outcome::NotDone))?;
            let mut transaction = connection.begin(TxMode::Immediate)?;
            let guard = TransactionScope::enter(self.identity());
            let result = f(&mut transaction);
            drop(guard);
            match result {
                Ok(value) => {
                    transaction.commit()?;
                    Ok(value)
                }
                Err(error) => {
                    let outcome = transaction.abandon();
                    Err(error.with_outcome(outcome).into())
                }
            }
        })
    }

    /// Returns the cluster that this pool connects to.
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster::of(&self.inner.connector)
    }

    /// Returns the settings of this pool.
    pub(crate) fn config(&self) -> &Config {
        &self.inner.connector.config
    }

    /// Returns whether any connection is open, idle or not.
    #[doc(hidden)]
    pub fn has_connections(&self) -> bool {
        self.lock().open > 0
    }

    /// Returns the pool's group if a checkout would have to contact the leader, and not just wait for a connection to
    /// come back.
    #[cfg(feature = "tokio")]
    pub(crate) fn group_if_connecting(&self) -> Option<&PoolGroup> {
        let state = self.lock();
        let is_exhausted = state.open - state.idle.len() >= self.config().pool_size;
        (self.follows_leader() && !is_exhausted).then_some(&self.inner.group)
    }

    fn follows_leader(&self) -> bool {
        self.inner.node.is_none()
    }

    fn needs_confirmation(&self, idle: &Idle) -> bool {
        self.follows_leader() && idle.since.elapsed() >= CONFIRM_AFTER
    }

    /// Returns the retry policy for a transaction.
    #[cfg(feature = "tokio")]
    pub(crate) fn transaction_policy(&self) -> RetryPolicy {
        self.retry
    }

    /// Returns an ID shared by all handles to this pool.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.inner).addr()
    }

    /// Begins a call, which must keep the result until it returns. Fails if the pool's embedded node is stopping.
    pub(crate) fn enter(&self) -> Result<Option<Pass>> {
        self.config().gate.as_ref().map(Gate::enter).transpose()
    }

    /// Validates the SQL and returns its retry policy. Reads can be retried even if their outcome is unknown.
    ///
    /// Rejects a write that would deadlock with the enclosing transaction, and a script that leaves a transaction open,
    /// since that would be rolled back when the connection is released. Also rejects a setting that no statement follows.
    pub(crate) fn admit(&self, sql: &str) -> Result<RetryPolicy> {
        let script = Script::new(sql);
        if script.leaves_transaction_open() {
            let message = "a transaction cannot span several calls of a pool: use `transaction` or `begin`, or end it \
                           with COMMIT in the same call";
            return Err(Error::new(ErrorKind::Sql, message));
        }
        (script.settings())
            .check(", or put it before the statements that need it, in the same call")?;
        scope::check(self.identity(), || script.takes_write_lock())?;
        let mut policy = self.retry;
        policy.idempotent |= script.is_read_only();
        Ok(policy)
    }

    /// Like [`Pool::admit`], for a batch. Also returns its request.
    pub(crate) fn admit_batch(&self, batch: Batch) -> Result<(BatchRequest, RetryPolicy)> {
        scope::check(self.identity(), || true)?;
        let mut policy = self.retry;
        policy.idempotent |= batch.is_read_only();
        Ok((batch.into_request()?, policy))
    }

    /// Runs each attempt on a connection from the pool.
    pub(crate) fn retry<T>(
        &self,
        policy: RetryPolicy,
        mut attempt: impl FnMut(&mut Session) -> Result<T, AttemptError>,
    ) -> Result<T> {
        let _pass = self.enter()?;
        let mut attempts = Attempts::new(policy);
        loop {
            let connection = self.get_until(self.acquire_deadline(), &|| false);
            let connection = connection.map_err(AttemptError::Permanent);
            let result = connection.and_then(|mut connection| {
                attempts.check_server(connection.address())?;
                attempt(&mut connection)
            });
            match result {
                Ok(value) => return Ok(value),
                Err(failed) => thread::sleep(attempts.failed(failed)?),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        dq_os::lock(&self.inner.state)
    }

    /// Returns a connection if one is available without blocking.
    #[cfg(feature = "tokio")]
    pub(crate) fn get_now(&self) -> Option<Connection> {
        if self.is_refresh_due(*dq_os::lock(&self.inner.group.refreshed)) {
            return None;
        }
        let idle = self
            .lock()
            .idle
            .pop_if(|idle| !self.needs_confirmation(idle))?;
        self.confirm(idle)
    }

    /// Returns an idle session, or `None` if the caller may open a new one, which is already counted.
    fn take(&self, deadline: Instant) -> Result<Option<Idle>> {
        let config = self.config();
        let mut state = self.lock();
        loop {
            let now = Instant::now();
            state.remove_oldest(|since| now - since >= config.idle_timeout);
            if let Some(idle) = state.idle.pop() {
                return Ok(Some(idle));
            }
            if state.open < config.pool_size {
                state.open += 1;
                return Ok(None);
            }
            if now >= deadline {
                return Err(all_in_use(config.pool_size));
            }
            state.waiters += 1;
            let waited = self.inner.returned.wait_timeout(state, deadline - now);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.waiters -= 1;
        }
    }

    /// Checks an idle session, and closes it if it is no longer usable.
    fn confirm(&self, idle: Idle) -> Option<Connection> {
        let config = self.config();
        let needs_confirmation = self.needs_confirmation(&idle);
        let mut connection = Connection::new(self, Some(idle.session));
        let good = if connection.is_stale() || connection.has_old_credentials() {
            false
        } else if !needs_confirmation {
            true
        } else {
            let conn = connection.conn();
            // Use a short timeout, leaving time to find another server if this one hangs.
            let asked = (conn.set_timeout(Some(config.probe_timeout())))
                .and_then(|()| Greeting::ask_with_leader(conn))
                .and_then(|greeting| Ok((greeting, leader::receive_leader(conn)?)));
            let leads = match asked {
                Ok((greeting, Some(leader)))
                    if config.read_only || leader.address == conn.address() =>
                {
                    self.learn(conn, greeting)
                }
                _ => false,
            };
            leads && conn.set_timeout(config.request_timeout).is_ok()
        };
        if !good {
            connection.conn().mark_broken();
            return None;
        }
        Some(connection)
    }

    /// Opens a session in the slot that [`Pool::take`] reserved. Only the inner error is worth another attempt.
    fn open(&self, deadline: Instant, is_cancelled: IsCancelled<'_>) -> Result<Result<Connection>> {
        let mut connection = Connection::new(self, None);
        if let Some(node) = &self.inner.node {
            let config = self.config();
            let conn = Conn::connect(config, node, config.dial_timeout, config.request_timeout)?;
            let session = Session::open(conn.restricted(config)?, &self.inner.database, true)?;
            connection.session = Some(session);
            return Ok(Ok(connection));
        }
        let began = Instant::now();
        let each_round = || {
            if began.elapsed() >= MAKE_ROOM_AFTER {
                self.inner.group.make_room();
            }
            is_cancelled()
        };
        let conn = self.inner.connector.connect_unless(deadline, &each_round)?;
        Ok(self.begin(conn).map(|session| {
            connection.session = Some(session);
            connection
        }))
    }

    /// Opens the database on a connection to the leader.
    fn begin(&self, conn: Conn) -> Result<Session> {
        let config = self.config();
        let mut session = Session::open(conn, &self.inner.database, config.read_only)?;
        match &config.fence {
            _ if config.read_only => {}
            Some(fence) => session.conn().set_fence(fence)?,
            None => session.conn().limit_lock_waits(),
        }
        if let Some(sql) = &config.setup {
            session.set_up(sql)?;
        }
        let Inner {
            connector,
            database,
            ..
        } = &*self.inner;
        session.conn().resolve_through(connector, database);
        Ok(session)
    }

    /// Learns the members from an open session. Returns false if the client has moved to another cluster since.
    fn learn(&self, conn: &Conn, mut greeting: Greeting) -> bool {
        let (config, roster) = (self.config(), self.inner.connector.roster());
        greeting.is_c = !conn.has_exact_refusals;
        let contact = if config.read_only {
            Contact::Follower
        } else {
            Contact::Leader
        };
        roster.admit(config, conn.address(), &greeting, contact)
    }

    fn is_refresh_due(&self, refreshed: Option<Instant>) -> bool {
        let is_old = |last: Instant| last.elapsed() >= self.config().refresh_interval;
        self.follows_leader() && refreshed.is_none_or(is_old)
    }

    /// Asks for the members once per refresh interval, and saves them then or after a search has found new ones.
    fn refresh(&self, connection: &mut Connection) {
        let is_due = {
            let mut refreshed = dq_os::lock(&self.inner.group.refreshed);
            let is_due = self.is_refresh_due(*refreshed);
            if is_due {
                *refreshed = Some(Instant::now());
            }
            is_due
        };
        let mut ask = || {
            let conn = connection.conn();
            let greeting = Greeting::ask(conn)?;
            if !self.learn(conn, greeting) {
                conn.mark_broken();
            }
            Ok(())
        };
        let asked = if is_due { ask() } else { Ok(()) };
        if let Err(error) = asked.and_then(|()| self.inner.connector.roster().save(is_due)) {
            log::warn!("cannot update the node store: {error}");
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("database", &String::from_utf8_lossy(&self.inner.database))
            .finish_non_exhaustive()
    }
}

pub(crate) fn all_in_use(pool_size: usize) -> Error {
    let message = format!(
        "all {pool_size} connections are in use: release one, or raise `Config::pool_size`, unless they are waiting for the write lock, which `dq-server statements` shows"
    );
    Error::new(ErrorKind::Timeout, message)
}
