//! Takes samples of a cluster over the network. While its log stands still, a sample costs one request.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_client::internals::Roster;
use dq_client::internals::pages::{Observer, PageClient};
use dq_client::{Cluster, Config, Pool};
use dq_os::lock;
use dq_raft::log::identity::ClusterId;
use dq_server::internals::metrics::BackupMetrics;

use super::mirror::Mirror;
use crate::archive::owner::Owner;
use crate::format::tick::Versions;
use crate::store::Store;
use crate::writer::{Ownership, Progress, Sample, Settings, Source, Writer, check_encryption};
use crate::{Result, is_user_data};

/// A sample that takes longer to pin is taken again. The process may have been paused, and its time would be wrong.
const PIN_TIME_MAX: Duration = Duration::from_secs(5);

/// A cluster, as seen by a client.
pub struct RemoteSource {
    config: Config,
    roster: Roster,
    client: PageClient,
    /// Advances when the leader may have another history, so that the writer checks the store again. An election does
    /// not advance it.
    term: AtomicU64,
    state: Mutex<State>,
    metrics: Mutex<BackupMetrics>,
}

#[derive(Default)]
struct State {
    leader: Option<Observer>,
    /// The cluster at the time of the last connection.
    owner: Option<Owner>,
    /// The log index of the last sample.
    index: u64,
    /// Its versions, unless the connection has been lost since.
    versions: Option<Versions>,
    mirrors: BTreeMap<Vec<u8>, Mirror>,
}

impl RemoteSource {
    /// Finds the leader.
    pub fn connect(config: Config, servers: &[String]) -> Result<RemoteSource> {
        let roster = Roster::new(servers);
        let source = RemoteSource {
            client: PageClient::new(config.clone(), roster.clone()),
            roster,
            config,
            term: AtomicU64::new(0),
            state: Mutex::default(),
            metrics: Mutex::default(),
        };
        source.with_leader(|_, _| Ok(()))?;
        Ok(source)
    }

    /// Starts a writer, unless the store belongs to another cluster or must not get plaintext.
    pub fn start_writer(
        self: &Arc<Self>,
        store: Arc<dyn Store>,
        settings: Settings,
        scratch: &Path,
    ) -> Result<Writer> {
        Ownership::new(store.clone(), self.clone(), settings.given).check()?;
        check_encryption(&*store, &settings.recipients)?;
        Writer::start(self.clone(), store, settings, scratch)
    }

    /// Returns what the writer has last reported.
    pub fn metrics(&self) -> BackupMetrics {
        *lock(&self.metrics)
    }

    /// Makes an attempt on the current connections, and if that fails, one on new connections.
    fn with_leader<T>(
        &self,
        attempt: impl Fn(&mut State, &mut Observer) -> Result<T>,
    ) -> Result<T> {
        let state = &mut *lock(&self.state);
        if let Some(mut leader) = state.leader.take() {
            match attempt(state, &mut leader) {
                Ok(result) => {
                    state.leader = Some(leader);
                    return Ok(result);
                }
                Err(error) => log::info!("looking for the leader again: {error}"),
            }
        }
        state.versions = None;
        let mut leader = Observer::connect(&self.client)?;
        let owner = Some(owner(&mut leader)?);
        if leader.read_index()? < state.index || owner != state.owner {
            self.term.fetch_add(1, Ordering::SeqCst);
            (state.owner, state.index) = (owner, 0);
        }
        let result = attempt(state, &mut leader)?;
        log::info!("following the leader at {}", leader.address());
        state.leader = Some(leader);
        Ok(result)
    }
}

fn owner(leader: &mut Observer) -> Result<Owner> {
    let cluster = leader.identity()?.map(ClusterId);
    Ok(Owner::new(cluster, leader.members()?))
}

impl State {
    /// Brings the mirrors up to date, and returns their versions and when those were pinned.
    fn catch_up(&mut self, leader: &mut Observer) -> Result<(Versions, Instant)> {
        let index = leader.read_index()?;
        if let Some(versions) = self.versions.as_ref().filter(|_| index == self.index) {
            return Ok((versions.clone(), Instant::now()));
        }
        // The next leader may be a member that has only just joined.
        leader.members()?;
        let names = leader.databases()?;
        let mut old = std::mem::take(&mut self.mirrors);
        for name in names.into_iter().filter(|name| is_user_data(name)) {
            let mirror = old.remove(&name).unwrap_or_else(Mirror::new);
            self.mirrors.insert(name, mirror);
        }
        let cached = self
            .mirrors
            .iter()
            .map(|(name, it)| (&name[..], it.pinned()));
        let updates = leader.pin(index, &cached.collect())?;
        let (mut versions, taken) = (Versions::new(), Instant::now());
        for ((name, mirror), update) in self.mirrors.iter_mut().zip(updates) {
            mirror.set_pinned(update);
            let version = mirror.complete(|numbers, take| Ok(leader.read(name, numbers, take)?))?;
            leader.release(name);
            // It may have been deleted since it was listed.
            if !version.holds_nothing() {
                versions.insert(name.clone().into(), version);
            }
        }
        (self.index, self.versions) = (index, Some(versions.clone()));
        Ok((versions, taken))
    }
}

impl Source for RemoteSource {
    fn term(&self) -> Option<u64> {
        Some(self.term.load(Ordering::SeqCst))
    }

    fn sample(&self) -> Result<Sample> {
        self.with_leader(|state, leader| {
            loop {
                let asked = Instant::now();
                let (versions, taken) = state.catch_up(leader)?;
                if taken - asked <= PIN_TIME_MAX {
                    return Ok(Sample {
                        term: self.term(),
                        index: state.index,
                        versions,
                        taken,
                    });
                }
            }
        })
    }

    fn confirmed_index(&self) -> Result<Option<u64>> {
        self.with_leader(|_, leader| Ok(Some(leader.read_index()?)))
    }

    fn owner(&self) -> Result<Owner> {
        self.with_leader(|_, leader| owner(leader))
    }

    fn databases_of_c(&self) -> Result<Vec<Vec<u8>>> {
        Ok(Cluster::new(self.config.clone(), self.roster.clone()).databases_of_c_dqlite()?)
    }

    fn leases(&self) -> Result<Pool> {
        let (config, roster) = (self.config.clone(), self.roster.clone());
        Ok(config.connect(roster, dq_wire::lease::DATABASE)?)
    }

    fn report(&self, progress: &Progress) {
        *lock(&self.metrics) = progress.metrics;
    }
}
