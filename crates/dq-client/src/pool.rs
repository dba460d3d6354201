//! A pool of sessions with the leader.
//!
//! ```text
//!   get() ── idle session, still usable ──────────────┐
//!     │ none, and fewer than `pool_size` open         ├──> Connection ── drop ──> idle, or closed
//!     ├── find the leader, OPEN ──────────────────────┘
//!     └── else wait for one to come back
//! ```
//!
//! A session is usable if the server has not closed its connection, which the socket's state shows.
//! After a second without use, the server must also confirm that it still leads. A session goes back
//! to the pool only if it expects no response, has no open transaction, and no error has ended it.
//!
//! [`Pool::execute`], [`Pool::query`] and [`Pool::transaction`] retry statements that were certainly
//! not carried out (see [`RetryPolicy`]). If the outcome of a write is unknown, the caller decides.

mod connection;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

pub use self::connection::Connection;
use crate::cluster::{self, Cluster};
use crate::config::Config;
use crate::conn::Conn;
use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::leader::{self, Connector};
use crate::params::Params;
use crate::retry::{Attempts, Failed, RetryPolicy};
use crate::row::{FromRow, Row};
use crate::session::{Done, Session, no_row};
use crate::sql::Script;
use crate::store::NodeStore;
use crate::transaction::inside::{self, Inside};
use crate::transaction::{Transaction, TxMode};

/// Idle time after which a server has to confirm that it leads.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// A pool of sessions with the leader, which threads may share. Clones use the same sessions.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
    retry: RetryPolicy,
}

struct Inner {
    connector: Arc<Connector>,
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
    /// Time of the last update of the node store.
    refreshed: Option<Instant>,
}

#[derive(Debug)]
struct Idle {
    session: Session,
    since: Instant,
}

impl Pool {
    /// Creates a pool for a database of the cluster whose members are in `store`, with default settings;
    /// [`Config::connect`] takes others. Finds the leader and opens the database, so that configuration
    /// errors show at once.
    ///
    /// # Errors
    /// No leader was found in time, or the database cannot be opened.
    pub fn connect(store: impl NodeStore + 'static, database: &str) -> Result<Pool> {
        Config::new().connect(store, database)
    }

    pub(crate) fn new(config: Config, store: impl NodeStore + 'static, database: &[u8]) -> Pool {
        let retry = config.retry;
        let inner = Inner {
            connector: Connector::new(config, Box::new(store)),
            database: database.to_owned(),
            state: Mutex::default(),
            returned: Condvar::new(),
        };
        Pool {
            inner: Arc::new(inner),
            retry,
        }
    }

    /// Returns this pool for calls that may be carried out twice: those whose outcome is unknown are repeated as well. It
    /// shares the connections.
    ///
    /// ```no_run
    /// # fn example(pool: &dq_client::Pool) -> dq_client::Result<()> {
    /// pool.idempotent().execute("UPDATE note SET text = ? WHERE id = ?", ("new", 7))?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "this pool stays as it is"]
    pub fn idempotent(&self) -> Pool {
        Pool {
            inner: Arc::clone(&self.inner),
            retry: self.retry.idempotent(),
        }
    }

    /// Returns a session with the leader. It goes back to the pool when it is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`]: all connections stayed in use. [`ErrorKind::NoLeader`]: no leader was found
    /// in time. Other errors: the database cannot be opened.
    pub fn get(&self) -> Result<Connection> {
        // Nothing that the caller wants has been sent yet.
        self.find()
            .map_err(|error| error.with_outcome(Outcome::NotDone))
    }

    fn find(&self) -> Result<Connection> {
        let deadline = leader::deadline(self.config().acquire_timeout);
        loop {
            let mut connection = match self.take(deadline)? {
                Some(idle) => match self.confirm(idle) {
                    Some(connection) => connection,
                    None => continue,
                },
                None => match self.open(deadline)? {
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

    /// Runs one or more statements that return no rows; see [`Session::execute`].
    ///
    /// # Errors
    /// As [`Session::execute`]. Statements that were not carried out are retried as [`Config::retry`] says. A text that
    /// begins a transaction has to end it, too: the next call may get another connection.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<Done> {
        self.retry(self.admit(sql)?, || {
            let mut connection = self.get().map_err(Failed::ForGood)?;
            Ok(connection.execute(sql, &params)?)
        })
    }

    /// Runs one statement and converts each of its rows with `f`, which may be [`FromRow::from_row`].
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
    /// The statement or `f` fails. Statements that were not carried out are retried as [`Config::retry`]
    /// says, and so is a SELECT whose connection was lost, until the first row has been passed to `f`.
    pub fn query<T>(
        &self,
        sql: &str,
        params: impl Params,
        mut f: impl FnMut(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.retry(self.admit(sql)?, || {
            let mut connection = self.get().map_err(Failed::ForGood)?;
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
                Err(error) if is_seen => Err(Failed::ForGood(error)),
                Err(error) => Err(Failed::PerhapsForNow(error)),
            }
        })
    }

    /// Runs one statement that returns exactly one row.
    ///
    /// # Errors
    /// As [`Session::query_one`]. Retried like [`Pool::query`].
    pub fn query_one<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<T> {
        self.query_optional(sql, params)?.ok_or_else(no_row)
    }

    /// Runs one statement that returns at most one row.
    ///
    /// # Errors
    /// As [`Session::query_optional`]. Retried like [`Pool::query`].
    pub fn query_optional<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<Option<T>> {
        self.retry(self.admit(sql)?, || {
            let mut connection = self.get().map_err(Failed::ForGood)?;
            Ok(connection.query_optional(sql, &params)?)
        })
    }

    /// Runs a write transaction: `BEGIN IMMEDIATE`, the statements of `f`, `COMMIT`. An error of `f`
    /// rolls it back.
    ///
    /// Nothing takes effect before COMMIT, so an attempt that fails earlier is retried as a whole: `f`
    /// may run more than once. If COMMIT fails with an unknown outcome, only an
    /// [idempotent](RetryPolicy::idempotent) policy retries.
    ///
    /// # Errors
    /// The error of the last attempt. Errors returned by `f` have the outcome [`Outcome::NotDone`], since
    /// the transaction is rolled back, unless an earlier attempt may have committed.
    pub fn transaction<T>(
        &self,
        policy: RetryPolicy,
        f: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.transaction_after(policy, |_| Ok(()), f)
    }

    /// As [`Pool::transaction`], but each attempt begins with `prepare`, which changes nothing but the session.
    pub(crate) fn transaction_after<T>(
        &self,
        policy: RetryPolicy,
        mut prepare: impl FnMut(&mut Session) -> Result<()>,
        mut f: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        inside::check(self.identity(), || true)?;
        self.retry(policy, || {
            let mut connection = self.get().map_err(Failed::ForGood)?;
            prepare(&mut connection).map_err(|error| error.with_outcome(Outcome::NotDone))?;
            let mut transaction = connection.begin(TxMode::Immediate)?;
            let inside = Inside::enter(self.identity());
            let result = f(&mut transaction);
            drop(inside);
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

    /// Returns the retry policy for a transaction.
    #[cfg(feature = "tokio")]
    pub(crate) fn transaction_policy(&self) -> RetryPolicy {
        self.retry
    }

    /// Returns a number that only pools with the same connections share.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.inner).addr()
    }

    /// Refuses a statement that would wait for the transaction in whose function it is called, and a text whose
    /// transaction would be rolled back when its connection returns. Returns the text's retry policy: reads may be
    /// repeated even if their outcome is unknown.
    pub(crate) fn admit(&self, sql: &str) -> Result<RetryPolicy> {
        let script = Script::new(sql);
        if script.leaves_transaction_open() {
            let message = "a transaction cannot span several calls of a pool: use `transaction` or `begin`, or end it \
                           with COMMIT in the same call";
            return Err(Error::new(ErrorKind::Sql, message));
        }
        inside::check(self.identity(), || script.takes_write_lock())?;
        let mut policy = self.retry;
        policy.idempotent |= script.is_read_only();
        Ok(policy)
    }

    fn retry<T>(
        &self,
        policy: RetryPolicy,
        mut attempt: impl FnMut() -> Result<T, Failed>,
    ) -> Result<T> {
        let mut attempts = Attempts::new(policy);
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(failed) => thread::sleep(attempts.failed(failed)?),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        crate::lock(&self.inner.state)
    }

    /// Returns a connection that can be used at once, if there is one.
    #[cfg(feature = "tokio")]
    pub(crate) fn get_now(&self) -> Option<Connection> {
        let mut state = self.lock();
        if self.is_refresh_due(&state) {
            return None;
        }
        let idle = state
            .idle
            .pop_if(|idle| idle.since.elapsed() < CONFIRM_AFTER)?;
        drop(state);
        self.confirm(idle)
    }

    /// Returns an idle session, or `None` if the caller may open a new one, which is already counted.
    fn take(&self, deadline: Instant) -> Result<Option<Idle>> {
        let config = self.config();
        let mut state = self.lock();
        loop {
            // The sessions that have been idle for longest are at the front.
            let now = Instant::now();
            let idle_too_long = |idle: &&Idle| now - idle.since >= config.idle_timeout;
            let expired = state.idle.iter().take_while(idle_too_long).count();
            state.idle.drain(..expired);
            state.open -= expired;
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
            let waited = self.inner.returned.wait_timeout(state, deadline - now);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Checks an idle session, and closes it if it is no longer usable.
    fn confirm(&self, idle: Idle) -> Option<Connection> {
        let config = self.config();
        let mut connection = Connection {
            pool: self.clone(),
            session: Some(idle.session),
        };
        let good = if connection.is_stale() {
            false
        } else if idle.since.elapsed() < CONFIRM_AFTER {
            true
        } else {
            let conn = connection.conn();
            // If the server hangs, there has to be time left to find another one.
            let asked = conn
                .set_timeout(Some(config.probe_timeout()))
                .and_then(|()| leader::leader(conn));
            let leads = matches!(asked, Ok(Some(leader)) if config.read_only || leader.address == conn.address());
            leads && conn.set_timeout(config.request_timeout).is_ok()
        };
        if !good {
            connection.conn().mark_broken();
            return None;
        }
        Some(connection)
    }

    /// Opens a session that [`Pool::take`] has counted. The outer error means that the search for the leader has ended.
    fn open(&self, deadline: Instant) -> Result<Result<Connection>> {
        let mut connection = Connection {
            pool: self.clone(),
            session: None,
        };
        let conn = self.inner.connector.connect(deadline)?;
        Ok(self.begin(conn).map(|session| {
            connection.session = Some(session);
            connection
        }))
    }

    /// Opens the database on a connection to the leader.
    fn begin(&self, conn: Conn) -> Result<Session> {
        let config = self.config();
        let mut session = Session::open(conn, &self.inner.database, config.read_only)?;
        if let Some(sql) = &config.setup {
            session.execute_batch(sql)?;
        }
        Ok(session)
    }

    fn is_refresh_due(&self, state: &State) -> bool {
        let is_old = |last: Instant| last.elapsed() >= self.config().refresh_interval;
        state.refreshed.is_none_or(is_old)
    }

    /// Updates the node store from the leader once per refresh interval.
    fn refresh(&self, connection: &mut Connection) {
        {
            let mut state = self.lock();
            if !self.is_refresh_due(&state) {
                return;
            }
            state.refreshed = Some(Instant::now());
        }
        let members = cluster::members(connection.conn());
        if let Err(error) = members.and_then(|members| self.inner.connector.store.set(&members)) {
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
    let message = format!("all {pool_size} connections are in use");
    Error::new(ErrorKind::Timeout, message)
}
