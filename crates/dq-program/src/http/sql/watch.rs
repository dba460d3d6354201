//! Live queries: results are sent again whenever they change, as server-sent events that browsers read with
//! `EventSource`.
//!
//! ```text
//!   id: 2f1e0c3b5a697887-0      hashes of the results so far: a client that reconnects with it gets only changes
//!   data: {"query":0,"results":[{"columns":["n"],"types":["integer"],"values":[[1]]}]}
//! ```
//!
//! A stream ends when the node stops, or when no leader confirms that the rows are current. Browsers then reconnect, to
//! whichever node their address resolves to.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dq_client::{Error, ErrorKind, ValueRef};
use dq_os::lock;
use dq_server::{Interrupter, Reader, Watch};
use dq_wire::batch::too_large;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::results::{ResultFormat, Results, describe};
use super::{Buffer, Sql, TIME, types};
use crate::http::auth::Access;
use crate::http::client::Client;
use crate::http::parameters::Parameters;
use crate::http::quota::{FairSemaphore, Quota};
use crate::http::response::{Failure, HttpResponse, RESPONSE_MAX, unbuffered};
use crate::http::stream::{Stream, StreamWriter};

/// Maximum streams being opened at once. After a restart, all browsers reconnect together.
pub(super) const OPENING_MAX: usize = 4;

/// The node's limit on watches.
pub(super) const WATCHES_MAX: usize = 10_000;

/// Maximum queries per stream.
const QUERIES_MAX: usize = 16;

/// Maximum watched queries running at once.
pub(super) const THREADS_MAX: usize = 4;

/// Keep-alive interval, for proxies that close idle connections.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// One query of a stream.
struct Query {
    number: usize,
    sql: String,
    form: ResultFormat,
    reader: Reader,
    watch: Watch,
}

/// The client's event stream, shared by all of its queries.
struct EventStream {
    out: StreamWriter,
    /// The hash of the last result of each query, 0 before the first.
    seen: Mutex<Vec<u64>>,
    threads: Arc<FairSemaphore>,
    memory: Quota,
    address: std::net::IpAddr,
}

/// Cancels a stream's queries when it is dropped.
#[derive(Default)]
struct CancelOnDrop(Interrupter);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.interrupt();
    }
}

impl Sql {
    /// Responds with a stream of results. `last` is the id of the last event that the client received.
    pub(in crate::http) async fn watch(
        &self,
        parameters: &Parameters,
        last: Option<&str>,
        access: &Access,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let texts: Vec<String> = parameters.all("q").map(str::to_owned).collect();
        if texts.is_empty() || texts.iter().any(String::is_empty) {
            return Err(Failure::bad(
                "the parameter q is missing: pass the query in it",
            ));
        }
        if parameters.has("qualify_columns") {
            return Err(Failure::bad(
                "a stream does not support qualify_columns: name the columns with AS",
            ));
        }
        if texts.len() > QUERIES_MAX {
            let message = format!("a stream is limited to {QUERIES_MAX} queries");
            return Err(Failure::bad(message));
        }
        let Some(permit) = self.streams.try_acquire(client.address(), 1) else {
            let message = "too many streams: put several queries into one, use another node, or raise --http-streams";
            return Err(Failure::unavailable(message));
        };
        let Some(watches) = self.queries.try_acquire(client.address(), texts.len()) else {
            return Err(Failure::unavailable(
                "too many watched queries: use another node",
            ));
        };
        client.begin_stream(permit);
        let end = CancelOnDrop::default();
        let readers = self.readers.clone();
        let database = access.database().to_owned();
        let (interrupter, max_age) = (end.0.clone(), super::max_age(parameters)?);
        let seen = parse_id(last, texts.len());
        let (form, known) = (ResultFormat::of(parameters), seen.clone());
        let opening = self.opening.acquire(client.address()).await;
        let begin = move || {
            let _opening = opening;
            let reader =
                (readers.open(&database)).map_err(|error| super::refused(&database, &error))?;
            let reader = reader.interrupter(&interrupter);
            let reader = match max_age {
                None => reader.local(),
                Some(age) => reader.at_most(age),
            };
            let queries = texts.into_iter().zip(known).enumerate();
            let query = |(number, (sql, seen))| Query::new(number, sql, seen, form, &reader);
            queries.map(query).collect::<Result<Vec<_>, _>>()
        };
        let queries = spawn_blocking(begin).await.map_err(Failure::internal)??;

        let (out, content) = Stream::new();
        let stream = Arc::new(EventStream {
            out,
            seen: Mutex::new(seen),
            threads: self.watched.clone(),
            memory: self.memory.clone(),
            address: client.address(),
        });
        let stopping = client.stopping();
        tokio::spawn(async move {
            let _held = (end, watches);
            tokio::select! {
                why = follow(queries, &stream) => {
                    log::debug!("HTTP: stream closed: {why}");
                    // The client may be gone.
                    let _ = stream.out.send(format!(": {why}\n\n").into()).await;
                }
                () = stream.out.closed() => {}
                () = stopping => {}
            }
        });
        Ok(unbuffered("text/event-stream", content))
    }
}

/// Sends results until the stream has to end, and returns the reason.
async fn follow(queries: Vec<Query>, stream: &Arc<EventStream>) -> String {
    let mut running = JoinSet::new();
    for query in queries {
        running.spawn(query.follow(stream.clone()));
    }
    let mut heartbeat = interval(HEARTBEAT);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(ended) = running.join_next() => {
                return ended.unwrap_or_else(|error| error.to_string());
            }
            // The first tick is immediate, so that the client knows that it is connected.
            _ = heartbeat.tick() => {
                if let Err(why) = stream.out.send(Bytes::from_static(b":\n\n")).await {
                    return why.to_owned();
                }
            }
        }
    }
}

impl Query {
    /// Refuses a statement that can never return rows.
    fn new(
        number: usize,
        sql: String,
        seen: u64,
        form: ResultFormat,
        reader: &Reader,
    ) -> Result<Query, Failure> {
        let refused = |error| Failure::bad(describe(&error, true));
        match reader.is_query(&sql) {
            Ok(true) => {}
            Ok(false) => {
                let message = "only queries can be watched: SELECT, WITH or VALUES";
                return Err(Failure::bad(message));
            }
            // The table may be created later.
            Err(error) if error.message().starts_with("no such") => {}
            Err(error) => return Err(refused(error)),
        }
        let mut watch = reader.watch(&sql, ()).map_err(|error| match error.kind() {
            ErrorKind::Busy | ErrorKind::Closed => Failure::unavailable(error),
            _ => refused(error),
        })?;
        *watch.seen() = Some(seen).filter(|seen| *seen != 0);
        Ok(Query {
            number,
            sql,
            form,
            reader: reader.local(),
            watch,
        })
    }

    /// Sends the results of one query until that fails, and returns the reason.
    async fn follow(mut self, stream: Arc<EventStream>) -> String {
        loop {
            if let Err(error) = self.watch.due().await {
                return error.to_string();
            }
            let permit = stream.threads.acquire(stream.address).await;
            let run = spawn_blocking(move || {
                let _permit = permit;
                let content = self.run();
                (self, content)
            });
            let content = match timeout(TIME, run).await {
                Ok(Ok((query, content))) => {
                    self = query;
                    content
                }
                Ok(Err(error)) => return error.to_string(),
                Err(_) => return format!("a query has not finished within {TIME:?}"),
            };
            if let Some(content) = content
                && let Err(why) = stream.send(self.number, *self.watch.seen(), content).await
            {
                return why;
            }
        }
    }

    /// Runs the query, and returns its result if it is new.
    fn run(&mut self) -> Option<Vec<u8>> {
        let (mut results, began) = (Results::new(self.form), Instant::now());
        let mut table = results.table(types::of_reader(&self.reader, &self.sql));
        let too_large = |_| Error::new(ErrorKind::Sql, too_large(RESPONSE_MAX, false));
        let columns = self.watch.run(&mut |row: &dq_client::Row<'_>| {
            let value = |at| row.get_ref(at).unwrap_or(ValueRef::Null);
            let columns = row.columns().iter().enumerate();
            let cells = columns.map(|(at, column)| (column.name(), value(at)));
            table.row(cells).map_err(too_large)
        })?;
        let written = columns.and_then(|columns| {
            let names: Vec<String> = columns.iter().map(|it| it.name().to_owned()).collect();
            table.end(&names, began.elapsed()).map_err(too_large)
        });
        if let Err(error) = written {
            results = Results::new(self.form);
            results.error(&describe(&error, true), error.sqlite_code());
        }
        Some(results.finish(None))
    }
}

impl EventStream {
    /// Sends a result, waiting for the client to read earlier ones.
    async fn send(&self, number: usize, hash: Option<u64>, content: Vec<u8>) -> Result<(), String> {
        let id = {
            let mut seen = lock(&self.seen);
            seen[number] = hash.unwrap_or_default();
            id(&seen)
        };
        // Insert the query's number as the first key of the result object.
        let mut event = format!("id: {id}\ndata: {{\"query\":{number},").into_bytes();
        event.extend_from_slice(&content[1..]);
        event.extend_from_slice(b"\n\n");
        let permit = self.memory.try_acquire(self.address, event.len());
        if permit.is_none() {
            return Err("too many large requests at the same time".to_owned());
        }
        let sent = self
            .out
            .send(Bytes::from_owner(Buffer(event, permit)))
            .await;
        sent.map_err(str::to_owned)
    }
}

fn id(seen: &[u64]) -> String {
    let hashes: Vec<String> = seen.iter().map(|hash| format!("{hash:x}")).collect();
    hashes.join("-")
}

/// Returns the hashes in an event id. A malformed id counts as no results seen.
fn parse_id(id: Option<&str>, count: usize) -> Vec<u64> {
    let parts = id.unwrap_or_default().split('-');
    let seen: Result<Vec<u64>, _> = parts.map(|part| u64::from_str_radix(part, 16)).collect();
    match seen {
        Ok(seen) if seen.len() == count => seen,
        _ => vec![0; count],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_id_round_trips() {
        let seen = [0, 7, u64::MAX];
        assert_eq!(id(&seen), "0-7-ffffffffffffffff");
        assert_eq!(parse_id(Some(&id(&seen)), 3), seen);
        assert_eq!(parse_id(None, 3), [0; 3]);
        for other in ["", "1-2", "1-2-x", "1-2-3-4", "\u{e4}"] {
            assert_eq!(parse_id(Some(other), 3), [0; 3], "{other:?}");
        }
    }
}
