//! The open connections of a port, and what happens at their limit.
//!
//! At the limit, a new connection evicts an idle one, so idle connections never lock a client out. If none is idle, the
//! new one may serve only probes, or is closed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_os::lock;
use tokio::task::{AbortHandle, Id, JoinSet};

use super::client::Client;
use super::router::Scope;

/// Connections reserved for probes while all others have requests in flight.
const RESERVE: usize = 16;

/// The shortest time between two warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Connections {
    scope: Scope,
    limit: usize,
    refusals: Arc<Refusals>,
    tasks: JoinSet<()>,
    /// The connections of each address, by their serial number.
    by_client: HashMap<IpAddr, BTreeMap<u64, Open>>,
    by_task: HashMap<Id, (IpAddr, u64)>,
    next_serial: u64,
    /// How many of them use the reserve.
    probes: usize,
}

struct Open {
    task: AbortHandle,
    client: Arc<Client>,
    scope: Scope,
}

/// The number of connections that have met a limit, and the time of the last warning.
#[derive(Default)]
pub(super) struct Refusals(Mutex<(u64, Option<Instant>)>);

impl Connections {
    pub(super) fn new(scope: Scope, limit: usize, refusals: Arc<Refusals>) -> Connections {
        Connections {
            scope,
            limit,
            refusals,
            tasks: JoinSet::new(),
            by_client: HashMap::new(),
            by_task: HashMap::new(),
            next_serial: 0,
            probes: 0,
        }
    }

    /// Makes room for a new connection. Returns the routes that it may use, or `None` if it has to be closed.
    pub(super) fn admit(&mut self) -> Option<Scope> {
        let reserve = if self.scope == Scope::All { RESERVE } else { 0 };
        if self.by_task.len() + reserve >= self.limit {
            self.refusals.record(self.scope, self.limit);
            if let Some(task) = self.first_to_close() {
                task.abort();
                self.forget(task.id());
            }
        }
        match self.by_task.len() {
            open if open >= self.limit => None,
            open if open - self.probes + reserve >= self.limit => Some(Scope::Probes),
            _ => Some(self.scope),
        }
    }

    /// Serves a connection that has been admitted.
    pub(super) fn spawn(
        &mut self,
        client: Arc<Client>,
        scope: Scope,
        serve: impl Future<Output = ()> + Send + 'static,
    ) {
        let (task, address) = (self.tasks.spawn(serve), client.address());
        self.by_task.insert(task.id(), (address, self.next_serial));
        let own = self.by_client.entry(address).or_default();
        own.insert(
            self.next_serial,
            Open {
                task,
                client,
                scope,
            },
        );
        self.next_serial += 1;
        self.probes += usize::from(scope == Scope::Probes);
    }

    /// Waits for a connection to end. Returns `None` if there is none.
    pub(super) async fn ended(&mut self) -> Option<()> {
        // A connection logs its own errors.
        let ended = self.tasks.join_next_with_id().await?;
        self.forget(ended.map_or_else(|error| error.id(), |(id, ())| id));
        Some(())
    }

    /// Returns an idle connection: the oldest of the client that has the most. Probe connections go last.
    fn first_to_close(&self) -> Option<AbortHandle> {
        let is_idle = |open: &Open| !open.client.is_waiting() && !open.client.is_stream();
        let among = |probes: bool| {
            let oldest = self.by_client.values().filter_map(|own| {
                let mut of_kind = own
                    .iter()
                    .filter(|(_, it)| (it.scope == Scope::Probes) == probes);
                let (serial, open) = of_kind.find(|(_, it)| is_idle(it))?;
                Some(((own.len(), Reverse(serial)), open))
            });
            Some(oldest.max_by_key(|(rank, _)| *rank)?.1.task.clone())
        };
        among(false).or_else(|| among(true))
    }

    fn forget(&mut self, task: Id) {
        if let Some((address, serial)) = self.by_task.remove(&task)
            && let Some(own) = self.by_client.get_mut(&address)
            && let Some(open) = own.remove(&serial)
        {
            self.probes -= usize::from(open.scope == Scope::Probes);
            if own.is_empty() {
                self.by_client.remove(&address);
            }
        }
    }
}

impl Refusals {
    pub(super) fn count(&self) -> u64 {
        lock(&self.0).0
    }

    fn record(&self, scope: Scope, limit: usize) {
        let (count, warned_at) = &mut *lock(&self.0);
        *count += 1;
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let port = if scope == Scope::All {
                "HTTP"
            } else {
                "metrics"
            };
            log::warn!(
                "the {port} port has reached its limit of {limit} connections: closing idle ones, or refusing new ones"
            );
        }
    }
}
