//! SQL over HTTP, with the paths and forms of rqlite.
//!
//! ```text
//!   body ─▶ statement.rs ─▶ quick.rs, or job.rs on a thread (threads.rs) ─▶ results.rs ─▶ answer
//!                             │ work.rs, with dq-client: the leader, wherever it is
//!                             └ Reader: this node, for queries, and again after each change (watch.rs)
//! ```
//!
//! Invariants:
//! - `/db/query` never writes, so a browser may be led to it without harm.
//! - A request that may have been carried out is answered with status 200 and an error for its statements: rqlite's
//!   clients repeat a request on another node after any other status.
//! - The memory of requests and answers is bounded, and so is the number of requests at work.

mod group;
mod job;
mod near;
mod pools;
mod quick;
mod recent;
mod results;
mod runners;
mod statement;
mod stop;
mod threads;
mod types;
mod watch;
mod work;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dq_client::{AsyncPool, Config};
use dq_server::Node;
use dq_server::internals::Readers;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use tokio::time::timeout;

pub(super) use self::job::refused;
use self::job::{Job, Level};
use self::near::Near;
use self::pools::Pools;
use self::results::{Form, Results};
use self::statement::Statement;
use self::threads::{Lost, Threads};
use super::answer::{Answer, DEFECT, Failure, indented, json};
use super::client::Client;
use super::members::Known;
use super::parameters::Parameters;
use super::places::{Place, Places};
use super::slow::Slow;
use crate::sql::link::Nature;

/// Threads of the runtime at work at the same time: each connection may wait for a write.
pub(super) const THREADS_MAX: usize = super::CONNECTIONS_MAX + watch::THREADS_MAX;

/// Connections to the leader at the same time.
pub(super) const SESSIONS_MAX: usize = (threads::READERS_MAX + POOL_SIZE) * recent::RECENT_MAX;

/// Connections of a pool: one for each place of the writes to a database.
const POOL_SIZE: usize = threads::WRITERS_MAX + WRITES_MAX;

const _: () = assert!(POOL_SIZE >= threads::READERS_MAX);

/// Single statements that write to one database at the same time.
const WRITES_MAX: usize = 64;

/// Largest body of a request, bytes.
const BODY_MAX: usize = 16 << 20;

/// Longest time for a body to arrive.
const BODY_TIME: Duration = Duration::from_secs(30);

/// Memory for bodies, and for answers that wait to be read, bytes.
const MEMORY: usize = 256 << 20;

/// Memory that a body takes at once while it arrives, bytes.
const ROOM: usize = 64 << 10;

/// Time for the statements of a request, unless `timeout` is given.
const TIME: Duration = Duration::from_secs(60);

/// The meaning of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Execute,
    Query,
    Request,
}

/// Runs SQL.
#[derive(Debug)]
pub(super) struct Sql {
    pools: Arc<Pools>,
    near: Arc<Near>,
    readers: Readers,
    /// The database of requests that name none.
    database: String,
    threads: Threads,
    /// Places for single statements that write, which take no thread. Each database has its own, so that long writes
    /// hold up no other database; the number of connections bounds their sum.
    writes: Places<String>,
    /// Turns to wait for one of these: no client has all places of a database.
    turns: Places<(IpAddr, String)>,
    streams: Places,
    /// Places for the queries of streams, while they run.
    watched: Places,
    memory: Places,
    /// Number of the last request that a client wanted to queue.
    sequence: AtomicU64,
}

impl Sql {
    /// `config` is that of a client of the cluster.
    pub(super) fn new(config: Config, node: &Node, database: String, slow: Arc<Slow>) -> Sql {
        let config = config
            .pool_size(POOL_SIZE)
            // Requests have a limit of their own.
            .request_timeout(None);
        Sql {
            pools: Arc::new(Pools::new(config, Known::new(node))),
            near: Arc::new(Near::new(node.readers().clone(), slow)),
            readers: node.readers().clone(),
            database,
            threads: Threads::new(),
            writes: Places::with_share(usize::MAX, WRITES_MAX),
            turns: Places::with_share(usize::MAX, WRITES_MAX - WRITES_MAX / 4),
            streams: Places::new(watch::STREAMS_MAX),
            watched: Places::new(watch::THREADS_MAX),
            memory: Places::new(MEMORY),
            sequence: AtomicU64::new(0),
        }
    }

    /// Answers a query in the URL.
    pub(super) async fn query(
        &self,
        parameters: &Parameters,
        client: &Client,
    ) -> Result<Answer, Failure> {
        match parameters.get("q") {
            Some(sql) if !sql.is_empty() => {
                let statements = vec![Statement::plain(sql)];
                self.run(Way::Query, parameters, statements, client).await
            }
            _ => Err(Failure::bad("the parameter q is missing: a query")),
        }
    }

    /// Answers a request with statements in its body: one as a `text`, or several as JSON.
    pub(super) async fn post(
        &self,
        way: Way,
        parameters: &Parameters,
        (body, is_text): (Incoming, bool),
        client: &Client,
    ) -> Result<Answer, Failure> {
        let body = timeout(BODY_TIME, self.receive(body, client)).await;
        let body = body.map_err(Failure::late)??;
        client.has_asked();
        let statements = if is_text {
            statement::text(&body.0)
        } else {
            statement::parse(&body.0)
        };
        let statements = statements.map_err(Failure::bad)?;
        self.run(way, parameters, statements, client).await
    }

    /// Reads a body. It takes as much memory as has arrived, whatever its head promises.
    async fn receive(&self, mut body: Incoming, client: &Client) -> Result<Held, Failure> {
        let too_large = || {
            let message = format!("a request has {} MiB at most", BODY_MAX >> 20);
            Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message)
        };
        if body.size_hint().lower() > BODY_MAX as u64 {
            return Err(too_large());
        }
        let (mut bytes, mut room) = (Vec::new(), self.room(ROOM, client)?);
        while let Some(frame) = body.frame().await {
            let Ok(part) = frame.map_err(Failure::incomplete)?.into_data() else {
                continue;
            };
            let size = bytes.len() + part.len();
            if size > BODY_MAX {
                return Err(too_large());
            }
            let more = size.saturating_sub(room.count()).next_multiple_of(ROOM);
            if !room.grow(more) {
                return Err(crowded());
            }
            bytes.extend_from_slice(&part);
        }
        Ok(Held(bytes, Some(room)))
    }

    /// Returns room for so many bytes.
    fn room(&self, bytes: usize, client: &Client) -> Result<Place, Failure> {
        let room = self.memory.try_take_many(client.address(), bytes);
        room.ok_or_else(crowded)
    }

    async fn run(
        &self,
        way: Way,
        parameters: &Parameters,
        mut statements: Vec<Statement>,
        client: &Client,
    ) -> Result<Answer, Failure> {
        let form = Form::of(parameters);
        // A queued request is carried out at once, which promises more.
        let queued = way == Way::Execute && parameters.has("queue");
        let count = statements.len();
        statements.iter_mut().for_each(Statement::replace_setting);
        let reads = |statement: &Statement| Nature::of(&statement.sql) == Nature::Reads;
        let way = match way {
            // It has the places of queries, and their level.
            Way::Request if statements.iter().all(reads) => Way::Query,
            way => way,
        };
        let job = Job {
            statements,
            way,
            level: level(parameters)?,
            transaction: parameters.has("transaction") && (count > 1 || way != Way::Query),
            database: parameters.get("db").unwrap_or(&self.database).to_owned(),
            form,
            sequence: queued.then(|| self.sequence.fetch_add(1, Ordering::Relaxed) + 1),
            pools: self.pools.clone(),
            near: self.near.clone(),
            reader: None,
        };
        let (limit, sequence) = (time(parameters)?, job.sequence);
        let done = timeout(limit, self.carry_out(job, client.address()));
        let why = match done.await {
            Ok(Ok(out)) => return self.answer(way, parameters, out?, client),
            Ok(Err(Lost)) => DEFECT.to_owned(),
            Err(_) => format!("not finished within {limit:?}"),
        };
        if way == Way::Query {
            return Err(Failure::new(StatusCode::GATEWAY_TIMEOUT, why));
        }
        let mut results = Results::new(form);
        for _ in 0..count {
            results.error(&format!("{why}; it may have been carried out all the same"));
        }
        self.answer(way, parameters, results.finish(sequence), client)
    }

    async fn carry_out(
        &self,
        mut job: Job,
        client: IpAddr,
    ) -> Result<Result<Vec<u8>, Failure>, Lost> {
        if job.way == Way::Query {
            if let Some(out) = job.read_at_once().await {
                return Ok(out);
            }
            let work = move |stop| job.carry_out(&stop);
            return self.threads.read(client, work).await;
        }
        if job.is_one_write() {
            let pool = match self.pool(&job.database, client).await? {
                Ok(pool) => pool,
                Err(error) => return Ok(Err(job::refused(&job.database, &error))),
            };
            let _turn = self.turns.take((client, job.database.clone())).await;
            let _place = self.writes.take(job.database.clone()).await;
            return Ok(job.write(pool).await);
        }
        let database = job.database.clone();
        let work = move |stop| job.carry_out(&stop);
        self.threads.write((client, &database), work).await
    }

    /// Returns the pool for writes to a database. Only opening it takes a thread: a long first write must not keep one.
    async fn pool(
        &self,
        database: &str,
        client: IpAddr,
    ) -> Result<dq_client::Result<AsyncPool>, Lost> {
        if let Some(pool) = self.pools.known(database) {
            return Ok(Ok(pool));
        }
        let (pools, name) = (self.pools.clone(), database.to_owned());
        let open = move |_| pools.get(&name, false);
        self.threads.write((client, database), open).await
    }

    fn answer(
        &self,
        way: Way,
        parameters: &Parameters,
        out: Vec<u8>,
        client: &Client,
    ) -> Result<Answer, Failure> {
        let out = if parameters.has("pretty") {
            indented(&out)
        } else {
            out
        };
        let room = match self.room(out.len(), client) {
            Err(failure) if way == Way::Query => return Err(failure),
            room => room.ok(),
        };
        Ok(json(Bytes::from_owner(Held(out, room))))
    }
}

/// The body of a request or an answer, with the room that it takes.
struct Held(
    Vec<u8>,
    #[allow(dead_code, reason = "dropping it is its use")] Option<Place>,
);

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

fn crowded() -> Failure {
    Failure::unavailable("too many large requests at the same time")
}

/// Returns the level that a client asks for. As in rqlite, case does not matter, and unknown ones are weak.
fn level(parameters: &Parameters) -> Result<Level, Failure> {
    let level = parameters.get("level").unwrap_or_default();
    Ok(if level.eq_ignore_ascii_case("none") {
        Level::Here(parameters.duration("freshness")?)
    } else {
        Level::Newest
    })
}

/// Returns the longest time for the statements of a request.
fn time(parameters: &Parameters) -> Result<Duration, Failure> {
    let given = [
        parameters.duration("timeout")?,
        parameters.duration("db_timeout")?,
    ];
    let given = given.into_iter().flatten().filter(|time| !time.is_zero());
    Ok(given.min().unwrap_or(TIME))
}
