//! Stops a node without leaving its last changes out of the backup.
//!
//! A node leaves them to the leader if the cluster goes on. That leader does the same when it stops, so the duty ends with a
//! node that has no successor. It stores the changes, or reports that it could not.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dq_client::{Member, Pool};
use dq_server::Node;
use dq_server::internals::LastState;
use dq_vfs::{Access, ColumnRef, Db, Step, Vfs, Write};
use dq_wire::codes::ERROR;
use dq_wire::lease;

use super::members::Others;
use super::reporter::Reporter;
use super::ticker::Ticker;
use super::{Context, Local, Ownership, POLL_INTERVAL, Progress, Sample, Source, Writer, caught};
use crate::archive::owner::Owner;
use crate::format::position::Run;
use crate::{Result, is_user_data};

/// How long a stopping leader waits for the first full backup of its stream.
const BASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the last changes may take once the node has stopped. Kubernetes kills a process 30 s after the signal.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node that does not lead waits for another one to store them.
const PATIENCE: Duration = Duration::from_secs(2);

impl Writer {
    /// Stops the node, and backs up its last changes.
    pub(crate) fn stop_node(&self, local: &Local, node: Node) -> Result<()> {
        let Some(ticker) = &self.ticker else {
            return Ok(node.stop()?);
        };
        // Only a leader can begin a stream, and a successor may never come.
        if ticker.prepare_to_stop() {
            self.wait_for_base(ticker);
        }
        let (last, led) = (node.meter().last_state(), local.term().is_some());
        let stopped = node.stop();
        let stored = match last.try_recv() {
            Ok(state) => self.store_last(ticker, Stopped::new(state, local), led),
            Err(_) => Err("the node had already stopped".into()),
        };
        stopped?;
        stored.map_err(|why| {
            let store = &self.context.store;
            format!("the node has stopped, but {store} may lack its last changes, so keep its data directory: {why}").into()
        })
    }

    /// Waits a few seconds for the first full backup of a new stream, whose ticks are of no use without it.
    fn wait_for_base(&self, ticker: &Ticker) {
        let (reporter, began) = (&self.context.reporter, Instant::now());
        let lacks_base = |run: Run| run.first == 0 && !reporter.has_base(run);
        while ticker.position().is_some_and(|tick| lacks_base(tick.run))
            && !reporter.is_failing()
            && began.elapsed() < BASE_TIMEOUT
        {
            self.context.sleep(POLL_INTERVAL);
        }
    }

    fn store_last(&self, ticker: &Ticker, stopped: Stopped, led: bool) -> Result<()> {
        let (context, began) = (&self.context, Instant::now());
        let (state, mut sample) = (&stopped.state, stopped.sample()?);
        sample.versions.retain(|name, _| is_user_data(name));
        let is_empty = sample.versions.is_empty();
        let closed = ticker.close(sample);
        ticker.drain();
        // The queue is also empty after its ticks were given up.
        let reporter = &context.reporter;
        let is_stored = closed
            .is_some_and(|it| reporter.last_stored() == Some(it) && reporter.has_base(it.run));
        let has_successor =
            (state.other_leader).is_some_and(|id| !stopped.others.ignores_changes(id));
        if is_stored || (is_empty && closed.is_none()) || (has_successor && state.is_leader_current)
        {
            return Ok(());
        }
        let patience = PATIENCE * u32::from(has_successor || !led);
        let may_lag = state.other_leader.is_some() && state.has_unapplied_entries;
        let source = Arc::new(stopped);
        let last = Arc::new(Context {
            reporter: Reporter::new(source.clone()),
            ownership: Ownership::new(
                context.store.clone(),
                source.clone(),
                context.settings.given,
            ),
            source,
            store: context.store.clone(),
            settings: context.settings.clone(),
            scratch: context.scratch.clone(),
            stop: context.stop.clone(),
        });
        // A request to a bucket is repeated for minutes.
        let (sender, result) = crossbeam_channel::bounded(1);
        thread::Builder::new()
            .name("dq-last-tick".to_owned())
            .spawn(move || {
                let stored =
                    caught(|| Ticker::new(last, Duration::ZERO).store_last_state(patience));
                let _ = sender.send(stored.map_err(|error| error.to_string()));
            })?;
        let stored = result.recv_deadline(began + STORE_TIMEOUT);
        match stored.unwrap_or_else(|_| Err("the location does not respond".to_owned())) {
            Err(why) if has_successor => {
                log::warn!("leaving the last changes to the next leader: {why}");
                Ok(())
            }
            Ok(()) if may_lag && !has_successor => {
                bail!("its leader stores no changes, and may have committed further ones")
            }
            stored => Ok(stored?),
        }
    }
}

/// A cluster, as a node last saw it.
struct Stopped {
    state: LastState,
    others: Others,
}

impl Stopped {
    fn new(state: LastState, local: &Local) -> Stopped {
        // A node reports that it has no backups just after its start, and the leader may last have been asked then.
        let mut members = state.membership.members.servers.iter();
        if let Some(leader) = members.find(|it| Some(it.id) == state.other_leader)
            && local.poll.known().ignores_changes(leader.id)
        {
            // Without a response, its last one stands.
            let _ = local.poll.ask_one(&local.pool, leader.id, &leader.address);
        }
        let others = local.poll.known();
        Stopped { state, others }
    }
}

impl Source for Stopped {
    fn term(&self) -> Option<u64> {
        None
    }

    fn sample(&self) -> Result<Sample> {
        Ok(Sample {
            term: None,
            index: self.state.index,
            versions: self.state.databases.iter().cloned().collect(),
            taken: self.state.taken,
        })
    }

    fn owner(&self) -> Result<Owner> {
        let membership = &self.state.membership;
        let members = membership.members.servers.iter().map(|server| Member {
            id: server.id,
            address: server.address.clone(),
            role: server.role,
        });
        Ok(Owner::new(membership.cluster, members.collect()))
    }

    fn others(&self) -> Result<Others> {
        Ok(self.others.clone())
    }

    fn records(&self, table: &str, column: &str) -> Result<Vec<String>> {
        let name = lease::DATABASE.as_bytes();
        let Some(pin) = self.sample()?.versions.remove(name) else {
            return Ok(Vec::new());
        };
        let (mut db, write) = (Db::open(&Vfs::register()?, name, pin.clone())?, Write::None);
        db.grant(Access { pin, write });
        let mut query = match db.prepare(format!("SELECT {column} FROM {table}").as_bytes()) {
            // There is no such table.
            Err(error) if error.code == ERROR => return Ok(Vec::new()),
            prepared => prepared?.stmt.expect("the text holds a statement"),
        };
        let mut rows = Vec::new();
        while query.step()? == Step::Row {
            if let ColumnRef::Text(text) = query.column(0) {
                rows.push(String::from_utf8_lossy(text).into_owned());
            }
        }
        Ok(rows)
    }

    fn leases(&self) -> Result<Pool> {
        Err("the cluster has not begun its backups".into())
    }

    fn report(&self, _: &Progress) {}
}
