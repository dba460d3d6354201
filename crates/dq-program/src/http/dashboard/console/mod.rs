//! The SQL console: runs a script on the shell's connection, and streams what happens as lines of JSON.
//!
//! Only the page uses these routes, so their format can change with it.
//!
//! - The page names each run. An id runs at most once, because a browser repeats a request whose connection has ended
//!   without a response.
//! - An empty line every second tells the page that a slow statement is no lost node.
//! - A script stops when it is cancelled, when its client leaves, and when the node stops.

mod script;
mod table;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use dq_client::Config;
use dq_os::lock;
use dq_server::Node;
use dq_server::internals::Readers;
use hyper::StatusCode;
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};

use self::script::Script;
use crate::http::auth::Access;
use crate::http::client::Client;
use crate::http::parameters::Parameters;
use crate::http::quota::Quota;
use crate::http::response::{Failure, HttpResponse, json, unbuffered};
use crate::http::sql::Buffer;
use crate::http::stream::{Stream, StreamWriter};
use crate::shell::{Activity, GRACE, Link, SharedInterrupt};

/// How many scripts may run at once.
const RUNS_MAX: usize = 16;

/// Threads needed: one for each script, and one to interrupt it.
pub(in crate::http) const THREADS_MAX: usize = 2 * RUNS_MAX;

/// How many ids are remembered after their scripts have ended.
const IDS_MAX: usize = 1000;

/// The length of an id. It is random, since whoever knows it can cancel the script.
const ID_LENGTH: usize = 32;

/// The longest pause in a response.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// The pause before a cancellation is repeated, since it does nothing if it comes just before its statement.
const CANCEL_AGAIN: Duration = Duration::from_millis(100);

/// Serves the console.
pub(in crate::http) struct Console {
    config: Config,
    readers: Readers,
    running: Quota,
    /// The ids of the latest scripts, each with the means to cancel it while it runs.
    runs: Mutex<VecDeque<(String, Weak<Notify>)>>,
}

impl Console {
    /// `config` is that of a client of the cluster.
    pub(in crate::http) fn new(config: Config, node: &Node, foreign_keys: bool) -> Console {
        let mut config = config.request_timeout(None).pool_size(1);
        if !foreign_keys {
            config = config.setup("PRAGMA foreign_keys = OFF");
        }
        Console {
            config,
            readers: node.readers().clone(),
            running: Quota::new(RUNS_MAX),
            runs: Mutex::default(),
        }
    }

    /// Starts a script. Unless the parameter `create` is given, it does not write to a database without tables.
    pub(in crate::http) fn run(
        &self,
        text: Buffer,
        parameters: &Parameters,
        access: &Arc<Access>,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let permit = self.running.try_acquire(client.address(), 1);
        let permit = permit.ok_or_else(|| Failure::unavailable("too many scripts are running"))?;
        let cancelled = self.register(id(parameters)?)?;
        let config = access.level().restrict(&self.config, access.database());
        let pool = config.connect_lazy(self.readers.members(), access.database());
        let (interrupt, (events, lines)) = (SharedInterrupt::default(), mpsc::channel(1));
        let link = Link::new(pool, interrupt.clone());
        let is_stopping = Arc::<AtomicBool>::default();
        let script = Script::new(link, access.clone(), events, is_stopping.clone());
        let (may_create, held) = (parameters.has("create"), (permit, client.keep()));
        let running = spawn_blocking(move || {
            let _held = held;
            script.run(text.as_ref(), may_create);
        });
        let ((out, content), stopping) = (Stream::new(), client.stopping());
        tokio::spawn(async move {
            let stop = async {
                tokio::select! {
                    () = cancelled.notified() => {}
                    () = out.closed() => {}
                    () = stopping => is_stopping.store(true, Ordering::Relaxed),
                }
            };
            tokio::join!(forward(lines, &out), supervise(running, stop, &interrupt));
        });
        Ok(unbuffered("application/jsonl", content))
    }

    /// Cancels a script. Its own response says how it has ended.
    pub(in crate::http) fn cancel(&self, parameters: &Parameters) -> Result<HttpResponse, Failure> {
        let (wanted, runs) = (id(parameters)?, lock(&self.runs));
        let run = runs.iter().find(|(id, _)| id == wanted);
        let (_, cancelled) = run.ok_or_else(|| Failure::bad("there is no script with this id"))?;
        if let Some(cancelled) = cancelled.upgrade() {
            cancelled.notify_one();
        }
        Ok(json("{}"))
    }

    /// Remembers a new id, and returns the signal that cancels its script.
    fn register(&self, id: &str) -> Result<Arc<Notify>, Failure> {
        let mut runs = lock(&self.runs);
        if runs.iter().any(|(known, _)| known == id) {
            let message = "this script has been started already";
            return Err(Failure::new(StatusCode::CONFLICT, message));
        }
        if runs.len() >= IDS_MAX
            && let Some(ended) = runs.iter().position(|(_, it)| it.strong_count() == 0)
        {
            runs.remove(ended);
        }
        let cancelled = Arc::default();
        runs.push_back((id.to_owned(), Arc::downgrade(&cancelled)));
        Ok(cancelled)
    }
}

fn id(parameters: &Parameters) -> Result<&str, Failure> {
    let id = parameters.get("id").filter(|id| id.len() == ID_LENGTH);
    id.ok_or_else(|| Failure::bad(format!("the parameter id needs {ID_LENGTH} characters")))
}

/// Passes a script's lines on, until it ends or its client leaves.
async fn forward(mut lines: mpsc::Receiver<Bytes>, out: &StreamWriter) {
    let heartbeat = Some(Bytes::from_static(b"\n"));
    while let Some(line) = (timeout(HEARTBEAT, lines.recv()).await).unwrap_or(heartbeat.clone())
        && out.send(line).await.is_ok()
    {}
}

/// Waits until a script has ended, and ends it if `stop` resolves first.
async fn supervise(
    mut running: JoinHandle<()>,
    stop: impl Future<Output = ()>,
    interrupt: &SharedInterrupt,
) {
    tokio::select! {
        _ = &mut running => return,
        () = stop => lock(interrupt).state = Activity::Interrupted,
    }
    let patience = Instant::now() + GRACE;
    loop {
        let interrupt = interrupt.clone();
        // If this attempt fails, the next one follows.
        let _ = spawn_blocking(move || end_statement(&interrupt, patience)).await;
        if timeout(CANCEL_AGAIN, &mut running).await.is_ok() {
            return;
        }
    }
}

/// Tries once to end the running statement.
fn end_statement(interrupt: &SharedInterrupt, patience: Instant) {
    let handle = lock(interrupt).handle.clone();
    match handle {
        Some(handle) if Instant::now() >= patience => handle.give_up(),
        Some(handle) => _ = handle.cancel(),
        None => {}
    }
}
