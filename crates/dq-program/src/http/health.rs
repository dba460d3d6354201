//! The state of the node and of the cluster: `/metrics`, `/livez`, `/readyz`, `/status`, `/nodes` and `/leader`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dq_client::internals::KeptConnection;
use dq_client::{Cluster, Config, Member, Role};
use dq_server::Metrics;
use dq_server::internals::{Meter, Readers};
use hyper::StatusCode;
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::cached::Cached;
use super::connections::Refusals;
use super::dashboard::Headline;
use super::dashboard::history::Counters;
use super::parameters::Parameters;
use super::response::{Failure, HttpResponse, METRICS, indented, json, text, with_content};
use crate::connect::{REQUEST_TIMEOUT, within};
use crate::status::{MemberState, Report, ReportJson};

/// How long metrics are cached. Collecting them costs the node as much as a small request.
const METRICS_FRESH: Duration = Duration::from_millis(10);

/// How long the cluster's status is cached, since it takes a request to every member.
const REPORT_FRESH: Duration = Duration::from_millis(500);

/// Time that `/readyz?sync` waits for the node to catch up, unless `timeout` is given, and the interval between checks.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL: Duration = Duration::from_millis(20);

/// How long the leader gets to report the length of its log, even if `timeout` is shorter.
const SYNC_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Serves the status routes.
pub(super) struct Health {
    meter: Meter,
    metrics: Cached<Option<Arc<Metrics>>>,
    cluster: Arc<Cluster<'static>>,
    /// The connection of `/readyz?sync`. Like those of Raft, it outlasts a failure of DNS.
    to_leader: Arc<KeptConnection>,
    /// For clients with other timeouts than `cluster`.
    config: Config,
    readers: Readers,
    pub(super) refusals: Arc<Refusals>,
    /// The node's own address.
    address: String,
    report: Cached<Result<Arc<Report>, String>>,
    /// Reports with a caller's own timeout are not shared, but still made one at a time.
    hurried_report: Cached<Result<Arc<Report>, String>>,
    leader: Cached<Option<Arc<MemberState>>>,
    /// Whether the node has no part in the log, and others have a leader.
    is_spare: Cached<bool>,
}

impl Health {
    /// `cluster` is that of the node with this meter and address.
    pub(super) fn new(
        meter: Meter,
        cluster: Arc<Cluster<'static>>,
        config: Config,
        readers: Readers,
        address: String,
    ) -> Health {
        Health {
            meter,
            metrics: Cached::new(METRICS_FRESH),
            cluster,
            to_leader: Arc::default(),
            config,
            readers,
            refusals: Arc::default(),
            address,
            report: Cached::new(REPORT_FRESH),
            hurried_report: Cached::new(Duration::ZERO),
            leader: Cached::new(REPORT_FRESH),
            is_spare: Cached::new(REPORT_FRESH),
        }
    }

    /// Returns the node's metrics.
    pub(super) async fn read(&self) -> Result<Arc<Metrics>, Failure> {
        let (meter, refusals) = (self.meter.clone(), self.refusals.clone());
        let read = move || {
            let mut metrics = meter.read()?;
            metrics.shell.refused += refusals.count();
            Some(Arc::new(metrics))
        };
        let read = self.metrics.get(read).await;
        read.flatten()
            .ok_or_else(|| Failure::unavailable("the node is not responding"))
    }

    /// Returns the counters of this node and of the leader, which executes what clients send to any node.
    pub(super) async fn counters(&self) -> Vec<Counters> {
        let Ok(metrics) = self.read().await else {
            return Vec::new();
        };
        let mut addresses = vec![(metrics.id, self.address.clone())];
        let leader = metrics.status.leader.clone();
        addresses.extend(leader.filter(|(id, _)| *id != metrics.id));
        let cluster = self.cluster.clone();
        let ask = move || {
            let asked = addresses.into_iter().filter_map(|(id, address)| {
                let status = cluster.status_at(&address).ok()??;
                Some((id, status.report.requests?))
            });
            asked.collect()
        };
        spawn_blocking(ask).await.unwrap_or_default()
    }

    /// Asks every member. `timeout` can shorten the wait for each response.
    async fn report(&self, timeout: Option<Duration>) -> Result<Arc<Report>, Failure> {
        let (cluster, cached) = match timeout.filter(|it| !it.is_zero() && *it < REQUEST_TIMEOUT) {
            Some(timeout) => {
                let config = within(self.config.clone(), timeout);
                let cluster = Cluster::new(config, self.readers.members());
                (Arc::new(cluster), &self.hurried_report)
            }
            None => (self.cluster.clone(), &self.report),
        };
        let own = self.address.clone();
        let ask = move || match Report::of(&cluster, &[own]) {
            Ok(report) => Ok(Arc::new(report)),
            Err(error) => Err(error.to_string()),
        };
        match cached.get(ask).await {
            Some(report) => report.map_err(Failure::unavailable),
            None => Err(Failure::unavailable("cannot query the cluster")),
        }
    }

    pub(super) async fn metrics(&self) -> Result<HttpResponse, Failure> {
        Ok(with_content(METRICS, self.read().await?.to_string()))
    }

    /// Tells a supervisor whether to restart the node: only if its event loop hangs.
    pub(super) async fn livez(&self) -> Result<HttpResponse, Failure> {
        self.read().await?;
        Ok(text(StatusCode::OK, "[+]node ok\n"))
    }

    /// Tells a load balancer whether the node can serve: it needs a leader and must be able to store writes, unless
    /// `noleader` is given. With `sync` it also needs the data, which a spare never has.
    pub(super) async fn readyz(&self, parameters: &Parameters) -> Result<HttpResponse, Failure> {
        let timeout = if parameters.has("sync") {
            Some(parameters.duration("timeout")?.unwrap_or(SYNC_TIMEOUT))
        } else {
            None
        };
        let metrics = self.read().await?;
        let status = &metrics.status;
        let knows_leader = status.leading || status.leader.is_some();
        let ready = if parameters.has("noleader") {
            "[+]node ok\n"
        } else if let Some(why) = metrics.levels.cannot_store {
            let lines = format!("[+]node ok\n[-]store {why}\n");
            return Ok(text(StatusCode::SERVICE_UNAVAILABLE, lines));
        } else if knows_leader || timeout.is_none() && self.is_spare().await {
            "[+]node ok\n[+]leader ok\n"
        } else if timeout.is_some() && status.waits_because.is_none() {
            // Perhaps a spare. The search for its leader could outlast the timeout, and `sync` fails anyway.
            "[+]node ok\n"
        } else {
            let why = status.waits_because.as_deref().unwrap_or("not known yet");
            let lines = format!("[+]node ok\n[-]leader does not exist: {why}\n");
            return Ok(text(StatusCode::SERVICE_UNAVAILABLE, lines));
        };
        let Some(timeout) = timeout else {
            return Ok(text(StatusCode::OK, ready));
        };
        Ok(match self.catch_up(timeout).await {
            Ok(()) => text(StatusCode::OK, format!("{ready}[+]sync ok\n")),
            Err(why) => text(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{ready}[-]sync {why}\n"),
            ),
        })
    }

    /// Waits until the node has applied all that the leader has in its log now.
    async fn catch_up(&self, timeout: Duration) -> Result<(), String> {
        let began = Instant::now();
        let status = || async {
            let metrics = self
                .read()
                .await
                .map_err(|_| "the node is not responding")?;
            Ok::<_, &str>(metrics.status.clone())
        };
        let own = status().await?;
        let (_, leader) = own.leader.ok_or(
            "the node is not receiving data: it is a spare, has not joined yet, or knows no leader",
        )?;
        let goal = if own.leading {
            own.last_index
        } else {
            // C dqlite does not tell, but sends all that a follower lacks at once.
            (self.last_index_at(leader, timeout).await?).unwrap_or(own.last_index.max(1))
        };
        loop {
            let applied = status().await?.applied_index;
            if applied >= goal {
                return Ok(());
            }
            if began.elapsed() >= timeout {
                return Err(format!("the node has applied {applied} of {goal} entries"));
            }
            tokio::time::sleep(SYNC_POLL).await;
        }
    }

    async fn last_index_at(
        &self,
        leader: String,
        timeout: Duration,
    ) -> Result<Option<u64>, String> {
        let (cluster, kept) = (self.cluster.clone(), self.to_leader.clone());
        let asked = spawn_blocking(move || cluster.poll_status(&leader, &kept));
        let asked = tokio::time::timeout(timeout.max(SYNC_TIMEOUT_MIN), asked).await;
        let asked = asked.map_err(|_| "timed out waiting for the leader")?;
        match asked.map_err(|error| error.to_string())? {
            Ok(status) => Ok(status.map(|it| it.last_index)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns whether the node is a spare, which gets no messages of a leader, but finds it for its clients.
    async fn is_spare(&self) -> bool {
        let (cluster, own) = (self.cluster.clone(), self.address.clone());
        let ask = move || {
            let members = cluster.members_at(&own);
            members.is_ok_and(|members| members.is_empty()) && cluster.leader().is_ok()
        };
        self.is_spare.get(ask).await.unwrap_or(false)
    }

    /// Serves the report of `dq-server status --json`.
    pub(super) async fn status(&self, parameters: &Parameters) -> Result<HttpResponse, Failure> {
        let report = self.report(None).await?;
        let leader = report.leader().and_then(|id| report.member(id));
        let leader = StoreLeader {
            node_id: leader
                .map(|leader| leader.id.to_string())
                .unwrap_or_default(),
            addr: leader.map_or("", |leader| &leader.address),
        };
        let status = Status {
            cluster: report.to_json(),
            headline: Headline::of(&report),
            store: Store { leader },
        };
        let Some(key) = parameters.get("key").filter(|key| !key.is_empty()) else {
            return Ok(form(&status, parameters));
        };
        let all = serde_json::to_value(&status).map_err(Failure::internal)?;
        let part = key.split('.').try_fold(&all, |part, name| part.get(name));
        part.map(|part| form(part, parameters)).ok_or_else(|| {
            let message = format!("the status has no key {key:?}: leave it out to see all");
            Failure::new(StatusCode::NOT_FOUND, message)
        })
    }

    /// Lists the voters (with `nonvoters`, all members) as rqlite does: keyed by id or, with `ver=2`, as an array.
    pub(super) async fn nodes(&self, parameters: &Parameters) -> Result<HttpResponse, Failure> {
        let report = self.report(parameters.duration("timeout")?).await?;
        let leader = report.leader();
        let is_wanted =
            |seen: &&MemberState| seen.member.role == Role::Voter || parameters.has("nonvoters");
        let wanted = report.seen().iter().filter(is_wanted);
        let nodes = wanted.map(|seen| (seen.member.id, node(seen, leader)));
        Ok(if parameters.get("ver") == Some("2") {
            let nodes = nodes.map(|(_, node)| node).collect();
            form(&NodeList { nodes }, parameters)
        } else {
            form(&nodes.collect::<BTreeMap<_, _>>(), parameters)
        })
    }

    /// The leader, in the form of `/nodes`. It does not wait for other members.
    pub(super) async fn leader(&self, parameters: &Parameters) -> Result<HttpResponse, Failure> {
        let (cluster, meter) = (self.cluster.clone(), self.meter.clone());
        let find = move || {
            let confirm = |(id, address)| {
                let role = Role::Voter;
                let seen = MemberState::ask(&cluster, Member { id, address, role });
                seen.leads().then(|| Arc::new(seen))
            };
            // A spare knows no leader, and has to search like a client.
            let search = || cluster.leader().ok().map(|it| (it.id, it.address));
            let known = meter.status().and_then(|status| status.leader);
            known.and_then(confirm).or_else(|| confirm(search()?))
        };
        match self.leader.get(find).await.flatten() {
            Some(seen) => Ok(form(&node(&seen, Some(seen.member.id)), parameters)),
            None => Err(Failure::unavailable("there is no leader")),
        }
    }
}

/// The body of `/status`. `store.leader` is where rqlite's clients look for the leader.
#[derive(Serialize)]
struct Status<'r> {
    cluster: ReportJson<'r>,
    headline: Headline,
    store: Store<'r>,
}

#[derive(Serialize)]
struct Store<'r> {
    leader: StoreLeader<'r>,
}

#[derive(Serialize)]
struct StoreLeader<'r> {
    node_id: String,
    addr: &'r str,
}

#[derive(Serialize)]
struct NodeList<'r> {
    nodes: Vec<NodeJson<'r>>,
}

/// A member in rqlite's format.
#[derive(Serialize)]
struct NodeJson<'r> {
    id: String,
    api_addr: &'r str,
    addr: &'r str,
    version: Option<&'r str>,
    voter: bool,
    reachable: bool,
    leader: bool,
    error: Option<&'r str>,
}

fn node(seen: &MemberState, leader: Option<u64>) -> NodeJson<'_> {
    let (member, node) = (&seen.member, seen.node.as_ref());
    let url = node.and_then(|node| node.http_url.as_deref());
    NodeJson {
        id: member.id.to_string(),
        api_addr: url.unwrap_or_default(),
        addr: &member.address,
        version: node.map(|node| node.version.as_str()),
        voter: member.role == Role::Voter,
        // Without a URL, clients have no way to reach it.
        reachable: seen.silence().is_none() && url.is_some(),
        leader: leader == Some(member.id),
        error: seen.silence(),
    }
}

fn form(value: &impl Serialize, parameters: &Parameters) -> HttpResponse {
    let out = crate::json::to_string(value);
    if parameters.has("pretty") {
        json(indented(out.as_bytes()))
    } else {
        json(out)
    }
}
