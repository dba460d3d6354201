//! SQL over HTTP, with the paths and formats of rqlite.
//!
//! ```text
//!   JSON ─▶ statement.rs ─▶ one batch request ─▶ sessions.rs ─▶ this node or the leader ─▶ results.rs ─▶ JSON
//! ```
//!
//! The node runs the batch on one SQLite connection that behaves like a new one, and schedules it like any other
//! client's request. `/db/watch` uses a reader in this process instead (`watch.rs`).
//!
//! Invariants:
//! - `/db/query` never writes, so a browser may be led to it without harm.
//! - A request that may have been executed gets status 200 and an error for its statements: rqlite's clients repeat a
//!   request on another node after any other status.
//! - The memory of requests and responses is bounded. So is the number of running requests; the others wait.

mod fallback;
mod results;
mod sessions;
mod statement;
mod types;
mod watch;

use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dq_client::{Config, ErrorKind, InterruptHandle, Outcome};
use dq_server::Node;
use dq_server::internals::Readers;
use dq_wire::batch::Options;
use dq_wire::codes::CANTOPEN;
use dq_wire::codes::wire::READONLY;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::results::{ResultFormat, Results};
use self::sessions::{Lane, QUERIES_MAX, REQUESTS_MAX, Sessions, Turn};
use self::statement::{PARTS_MAX, Statements};
use super::auth::{Access, Level, Permission};
use super::client::{Client, STOPPING};
use super::parameters::Parameters;
use super::quota::{FairSemaphore, Permit, Quota};
use super::response::{Failure, HttpResponse, RESPONSE_MAX, indented, json};
use crate::sql::classify::{StatementKind, controls_transaction};
use crate::sql::errors::explain;
use crate::sql::splitter;
use crate::sql::write_lock::BUSY_TIMEOUT_MS;

/// Maximum blocking threads. Each running request may need one, to find the leader or to send a large request.
pub(super) const THREADS_MAX: usize =
    REQUESTS_MAX + QUERIES_MAX + watch::THREADS_MAX + watch::OPENING_MAX;

/// Maximum bytes of a request body.
const BODY_MAX: usize = 16 << 20;

/// Timeout for receiving a body.
const BODY_TIME: Duration = Duration::from_secs(30);

/// Memory budget in bytes for request bodies and unread responses.
const MEMORY: usize = 256 << 20;

/// Memory budget in bytes for the requests that are running, by [`working_memory`]. Others wait.
const WORKING_MEMORY: usize = 256 << 20;

/// A request that needs no more than this never waits for memory. The number of turns bounds the sum of these.
const WORKING_MEMORY_FREE: usize = 512 << 10;

/// JSON of more than this many bytes is parsed and written on another thread.
const CHUNK: usize = 64 << 10;

/// Default timeout for a request's statements.
const TIME: Duration = Duration::from_secs(60);

/// Marks an unknown outcome. The status is 200, so clients match on this text, and it must not change.
const UNKNOWN: &str = "it may have been carried out all the same";

/// The error of a write whose receipt does not hold its results. It begins like that for results above the limit.
const RESULT_LOST: &str = "carried out, but its answer was lost with the connection to the leader";

/// One of the three SQL routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    Execute,
    Query,
    Request,
}

/// Runs SQL.
#[derive(Debug)]
pub(super) struct Sql {
    sessions: Arc<Sessions>,
    readers: Readers,
    streams: Quota,
    /// Keeps one client from using up the node's watches.
    queries: Quota,
    /// Limits how many watched queries run at once.
    watched: Arc<FairSemaphore>,
    /// Limits how many streams are being opened at once.
    opening: FairSemaphore,
    memory: Quota,
    working_memory: FairSemaphore,
    /// The sequence number of the last `?queue` request.
    sequence: AtomicU64,
    /// Whether a request starts with foreign keys on.
    foreign_keys: bool,
}

impl Sql {
    /// `config` is that of a client of the cluster. `streams` limits the watch streams.
    pub(super) fn new(config: Config, node: &Node, streams: usize, foreign_keys: bool) -> Sql {
        // Requests have a timeout of their own.
        let config = config.request_timeout(None);
        Sql {
            sessions: Sessions::new(config, node.readers().clone(), node.address().to_owned()),
            readers: node.readers().clone(),
            streams: Quota::new(streams),
            queries: Quota::new(watch::WATCHES_MAX),
            watched: Arc::new(FairSemaphore::new(watch::THREADS_MAX)),
            opening: FairSemaphore::new(watch::OPENING_MAX),
            memory: Quota::new(MEMORY),
            working_memory: FairSemaphore::new(WORKING_MEMORY),
            sequence: AtomicU64::new(0),
            foreign_keys,
        }
    }

    /// Waits until a request that arrived at `began` may run. It must keep the result until it has its response.
    async fn turn(
        &self,
        endpoint: Endpoint,
        began: Instant,
        parameters: &Parameters,
        access: &Access,
        client: &Client,
    ) -> Result<Turn, Failure> {
        let limit = time(parameters)?;
        let lane = match endpoint {
            Endpoint::Query if max_age(parameters)? == Some(Duration::ZERO) => Lane::Query,
            Endpoint::Query => Lane::StaleQuery,
            Endpoint::Execute | Endpoint::Request => Lane::MayWrite,
        };
        let turn = self.sessions.turn(lane, access, client.address());
        let turn = client.until_stopped(timeout(limit.saturating_sub(began.elapsed()), turn));
        turn.await?.map_err(|_| {
            Failure::unavailable(format!(
                "too many requests at the same time: not started within {limit:?}"
            ))
        })
    }

    /// Serves a query given in the URL.
    pub(super) async fn query(
        &self,
        parameters: &Parameters,
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        match parameters.get("q") {
            Some(sql) if !sql.is_empty() => {
                let began = Instant::now();
                let _turn = self
                    .turn(Endpoint::Query, began, parameters, access, client)
                    .await?;
                let statements = Statements::from_text(sql.as_bytes()).map_err(Failure::bad)?;
                (self.respond(
                    Endpoint::Query,
                    parameters,
                    &statements,
                    began.elapsed(),
                    access,
                    client,
                ))
                .await
            }
            _ => Err(Failure::bad(
                "the parameter q is missing: pass the query in it",
            )),
        }
    }

    /// Serves a request whose body is one script as plain text, or several statements as JSON.
    pub(super) async fn post(
        &self,
        endpoint: Endpoint,
        parameters: &Parameters,
        (body, is_text): (Incoming, bool),
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let Buffer(body, _permit) = self.read_body(body, client).await?;
        let (needed, body) =
            compute(body.len(), move || (working_memory(&body, is_text), body)).await?;
        let (mut _working, began) = (None, Instant::now());
        if needed > WORKING_MEMORY_FREE {
            let turn = self.working_memory.acquire_many(client.address(), needed);
            let turn = client
                .until_stopped(timeout(time(parameters)?, turn))
                .await?;
            _working = Some(turn.map_err(|_| overloaded())?);
        }
        let _turn = self
            .turn(endpoint, began, parameters, access, client)
            .await?;
        let waited = began.elapsed();
        let parse = if is_text {
            Statements::from_text
        } else {
            Statements::from_json
        };
        let statements = compute(body.len(), move || parse(&body));
        let statements = client.until_stopped(statements).await??;
        let statements = statements.map_err(Failure::bad)?;
        self.respond(endpoint, parameters, &statements, waited, access, client)
            .await
    }

    /// Reads the body of a request with SQL.
    pub(super) async fn read_body(
        &self,
        body: Incoming,
        client: &Client,
    ) -> Result<Buffer, Failure> {
        let received = timeout(BODY_TIME, self.receive(body, client));
        let body = client
            .until_stopped(received)
            .await?
            .map_err(Failure::late)??;
        client.request_received();
        Ok(body)
    }

    /// Reads a body. Memory is reserved as data arrives, whatever `Content-Length` claims.
    async fn receive(&self, mut body: Incoming, client: &Client) -> Result<Buffer, Failure> {
        let too_large = || {
            let message = format!("a request is limited to {} MiB", BODY_MAX >> 20);
            Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message)
        };
        if body.size_hint().lower() > BODY_MAX as u64 {
            return Err(too_large());
        }
        let permit = self.memory.try_acquire(client.address(), 0);
        let (mut bytes, mut permit) = (Vec::new(), permit.ok_or_else(overloaded)?);
        while let Some(frame) = body.frame().await {
            let Ok(part) = frame.map_err(Failure::incomplete)?.into_data() else {
                continue;
            };
            let size = bytes.len() + part.len();
            if size > BODY_MAX {
                return Err(too_large());
            }
            if !permit.grow(size - permit.amount()) {
                return Err(overloaded());
            }
            bytes.extend_from_slice(&part);
        }
        Ok(Buffer(bytes, Some(permit)))
    }

    /// Runs statements. The time that they have `waited` for their turn counts against their timeout.
    async fn respond(
        &self,
        endpoint: Endpoint,
        parameters: &Parameters,
        statements: &Statements,
        waited: Duration,
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        if parameters.has("raft_index") {
            return Err(Failure::bad(
                "raft_index is not supported: leave it out; every level but `none` sees all acknowledged writes",
            ));
        }
        // rqlite's shell sends all SQL to `/db/request`, so it serves a reader for as long as nothing writes.
        let is_reader = endpoint == Endpoint::Request && access.level() == Level::Read;
        let endpoint = if is_reader { Endpoint::Query } else { endpoint };
        let form = ResultFormat::of(parameters);
        let mut results = Results::new(form);
        let options = Options {
            read_only: endpoint == Endpoint::Query,
            isolated: true,
            transaction: parameters.has("transaction"),
            foreign_keys_off: !self.foreign_keys,
            timings: form.timings,
            names_in_rows: form.associative,
            qualify_columns: endpoint != Endpoint::Execute && parameters.has("qualify_columns"),
            rows_limit: RESPONSE_MAX as u32,
            busy_timeout_ms: BUSY_TIMEOUT_MS,
            max_age_ms: max_age(parameters)?.map_or(u32::MAX, |age| {
                age.as_millis().min(u128::from(u32::MAX - 1)) as u32
            }),
            client: Some(client.address()),
            ..Options::default()
        };
        let database = access.database();
        let limit = time(parameters)?;
        let mut has_sent_writes = false;
        let ran = {
            // Pinned here, so that the wrappers do not copy this large future.
            let run = pin!(self.run(endpoint, access, statements, options, &mut has_sent_writes));
            client
                .until_stopped(timeout(limit.saturating_sub(waited), run))
                .await
        };
        let unknown = |reason: &str| format!("{reason}; {UNKNOWN}");
        // Otherwise some statements may have failed, and only their results say which.
        let is_atomic = options.transaction || statements.count == 1;
        let outcome = match ran {
            Ok(Ok(Ok(encoded))) => {
                check_refusals(&encoded, access, is_reader)?;
                Ok(encoded)
            }
            Ok(Ok(Err(error))) if is_atomic && error.outcome() == Outcome::Done => {
                Err(RESULT_LOST.to_owned())
            }
            Ok(Ok(Err(error))) if has_sent_writes && error.outcome() != Outcome::NotDone => {
                Err(unknown(&explain(&error)))
            }
            Ok(Ok(Err(error))) => return Err(refused(database, &error)),
            Ok(Err(_)) if has_sent_writes => {
                Err(unknown(&format!("not finished within {limit:?}")))
            }
            Ok(Err(_)) => {
                let message = format!("not finished within {limit:?}");
                return Err(Failure::new(StatusCode::GATEWAY_TIMEOUT, message));
            }
            Err(_) if has_sent_writes => Err(unknown(STOPPING)),
            Err(stopping) => return Err(stopping),
        };
        // A queued request is executed immediately, which is a stronger guarantee than rqlite's.
        let is_queued = endpoint == Endpoint::Execute && parameters.has("queue");
        let sequence = is_queued.then(|| self.sequence.fetch_add(1, Ordering::Relaxed) + 1);
        let options = Options {
            read_only: !has_sent_writes,
            ..options
        };
        let (count, is_pretty) = (statements.count, parameters.has("pretty"));
        let out = compute(outcome.as_ref().map_or(count, Vec::len), move || {
            match outcome {
                Ok(encoded) => results.add_all(&encoded, &options),
                Err(message) => results.repeat_error(&message, count),
            }
            let out = results.finish(sequence);
            if is_pretty { indented(&out) } else { out }
        });
        let out = out.await?;
        let permit = self.memory.try_acquire(client.address(), out.len());
        if permit.is_none() && !has_sent_writes {
            return Err(overloaded());
        }
        Ok(json(Bytes::from_owner(Buffer(out, permit))))
    }

    /// Returns the encoded results of the statements. `has_sent_writes` is set while they may have written.
    async fn run(
        &self,
        endpoint: Endpoint,
        access: &Access,
        statements: &Statements,
        options: Options,
        has_sent_writes: &mut bool,
    ) -> dq_client::Result<Vec<u8>> {
        let client = options.client.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
        let (sessions, age) = (&self.sessions, options.max_age_ms);
        let encode = |options| Arc::new(statements.encode(&options));
        // Queries alone need neither the leader for their level nor the write lock for their transaction.
        if endpoint == Endpoint::Request
            && (options.transaction || age > 0)
            && self.are_queries(access, statements, client).await
        {
            let batch = encode(Options {
                read_only: true,
                ..options
            });
            let run = sessions.run(access, batch, &options, client, has_sent_writes);
            let encoded = run.await?;
            // `PRAGMA optimize` finds out only while it runs that it has to write.
            if !results::error_codes(&encoded).any(|code| code == Some(READONLY)) {
                return Ok(encoded);
            }
        }
        let run = sessions.run(access, encode(options), &options, client, has_sent_writes);
        run.await
    }

    /// Returns whether no statement writes, according to SQLite on this node. Nothing runs. In doubt the answer is no.
    async fn are_queries(&self, access: &Access, statements: &Statements, client: IpAddr) -> bool {
        let options = Options {
            read_only: true,
            isolated: true,
            prepare_only: true,
            max_age_ms: u32::MAX,
            client: Some(client),
            ..Options::default()
        };
        let batch = statements.encode(&options);
        let Ok(encoded) = self.sessions.run_here(access, batch).await else {
            return false;
        };
        let mut codes = results::error_codes(&encoded);
        // The local schema may be stale. Then `DROP TRIGGER IF EXISTS` compiles to a read-only no-op, and a query may not
        // compile at all, so the keywords have to agree.
        statements.texts().all(|sql| {
            let mut parts = splitter::split(&sql);
            match codes.next() {
                None | Some(Some(READONLY)) => false,
                Some(None) => parts.all(|it| {
                    StatementKind::of(&it.sql) != StatementKind::NoRows
                        || controls_transaction(&it.sql)
                }),
                Some(Some(_)) => parts.all(|it| StatementKind::of(&it.sql) == StatementKind::Query),
            }
        })
    }
}

/// The body of a request or a response, with the permit for its memory.
pub(super) struct Buffer(Vec<u8>, Option<Permit>);

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Closes a connection when it is dropped, which stops the statements on it.
pub(super) struct CloseOnDrop(pub(super) InterruptHandle);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let handle = self.0.clone();
        // This waits for a request that is being sent.
        spawn_blocking(move || handle.close());
    }
}

/// Estimates the bytes that a request takes while it runs, apart from rows. Its batch is copied on the way to the node, and
/// each statement or value adds padding and a result, however short its JSON is.
fn working_memory(body: &[u8], is_text: bool) -> usize {
    // Commas in strings only make the estimate larger.
    let commas = || body.iter().filter(|byte| **byte == b',').count();
    let parts = if is_text { 1 } else { commas() + 1 };
    4 * body.len() + 128 * parts.min(PARTS_MAX)
}

/// Runs `f`, whose cost depends on this many bytes, without blocking the other connections.
async fn compute<T: Send + 'static>(
    bytes: usize,
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    if bytes <= CHUNK {
        return Ok(f());
    }
    spawn_blocking(f).await.map_err(Failure::internal)
}

/// Logs a statement that the node has refused. `is_reader` is set for a reader's `/db/request`, which fails as a whole if
/// it would have written.
fn check_refusals(encoded: &[u8], access: &Access, is_reader: bool) -> Result<(), Failure> {
    if access.level() == Level::Admin {
        return Ok(());
    }
    if let Some(why) = results::refusal(encoded) {
        access.log_refused_statement(&why);
        if is_reader {
            return Err(access.refusal(Permission::Execute));
        }
    } else if is_reader && results::error_codes(encoded).any(|code| code == Some(READONLY)) {
        return Err(access.refuse(Permission::Execute));
    }
    Ok(())
}

/// Returns the response to a request that had no effect.
pub(super) fn refused(database: &str, error: &dq_client::Error) -> Failure {
    if error.sqlite_code() == Some(CANTOPEN) || error.kind() == ErrorKind::Type {
        Failure::bad(format!("database {database:?}: {error}"))
    } else {
        Failure::unavailable(error)
    }
}

fn overloaded() -> Failure {
    Failure::unavailable("too many large requests at the same time")
}

/// Returns how stale a query's data may be, or `None` for no limit. As in rqlite, the level is case-insensitive, and an
/// unknown one is not an error.
fn max_age(parameters: &Parameters) -> Result<Option<Duration>, Failure> {
    match parameters.get("level") {
        Some(level) if level.eq_ignore_ascii_case("none") => parameters.duration("freshness"),
        _ => Ok(Some(Duration::ZERO)),
    }
}

/// Returns the timeout for a request's statements.
fn time(parameters: &Parameters) -> Result<Duration, Failure> {
    let given = [
        parameters.duration("timeout")?,
        parameters.duration("db_timeout")?,
    ];
    let given = given.into_iter().flatten().filter(|time| !time.is_zero());
    Ok(given.min().unwrap_or(TIME))
}
